//! What a stream needs to be opened, and its checking.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mtxfleet_redis::{OpenError, Redis};
use mtxfleet_wire::{ClusterName, RegistryKeys, StreamName, WorkerId, fnv1a, rendezvous_score};
use url::Url;

use crate::checkpoint::Checkpoints;
use crate::entrance::Entrance;
use crate::following::Follow;
use crate::shared_redis::SharedRedis;
use crate::tls::Tls;
pub use crate::tls::Trust;

/// Frames that may wait in the channel to the application; far more than memory holds of most cameras.
pub(crate) const LARGEST_BUFFER: usize = 65_536;

/// A busy machine may take so long to wake the application up.
const SHORTEST_LATEST: Duration = Duration::from_millis(100);

/// How a worker reaches the nodes that a draining node names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Via {
    /// By the node's own address; the stable URL only when every candidate fails.
    #[default]
    Direct,
    /// Through the stable URL, which by then leads elsewhere: for workers that see only the load balancer.
    StableUrl,
}

/// User name and password for RTSP.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// Empty: as in the URL, if that has one.
    pub user: String,
    /// Or a JSON web token, with any user.
    pub password: String,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}

/// What [`crate::Stream::open`] needs. Begin with [`StreamConfig::new`] and change fields as needed.
#[derive(Clone)]
pub struct StreamConfig {
    /// The camera: its path on the servers, such as `cam1` or `site/cam1`.
    pub stream: String,
    /// This worker's own name, the same after a restart. Two processes must not share one.
    pub worker: String,
    /// The stable URL without the stream: `rtsp://live.example:9554`. User and password may stand in it. With
    /// `rtsps://` every leg goes through TLS: the addresses of nodes that the agents tell must then be those of their
    /// RTSPS ports too.
    pub url: String,
    /// Name of the fleet, as in the agents' configuration.
    pub cluster: String,
    /// `redis://[user:password@]host:port`, or `rediss://` for TLS; any server of a cluster. Reports go through it
    /// while it is there, and notices come through it while no agent answers.
    pub redis: Option<String>,
    /// PEM file of the authorities that may vouch for a server behind `rediss://` (none: those that this machine trusts); a
    /// self-signed certificate is its own if it is marked `CA:FALSE`. Read again for each connection.
    pub redis_authority: Option<PathBuf>,
    /// `http://host:port` of some agents: notices come from one of them, and reports go there without
    /// Redis. Of orders that come by Redis only those nodes count that one of these agents knows; without agents such orders lead
    /// through the stable URL.
    pub agents: Vec<String>,
    /// Bearer token for what is told to agents, and for `/v1/recordings` and `/v1/playback`.
    pub worker_token: Option<String>,
    pub via: Via,
    pub credentials: Option<Credentials>,
    /// File with the password alone, in the place of the one in `credentials` or `url`. Read again for each connection, so that it
    /// may be renewed while a stream goes on: a JSON web token does not last.
    pub password_file: Option<PathBuf>,
    /// The same for `worker_token`.
    pub worker_token_file: Option<PathBuf>,
    /// Which servers are trusted behind `rtsps://`. [`Trust::Authorities`] count for `agents` behind `https://`, too.
    pub trust: Trust,
    /// Frames kept for an application that is behind, 1 to 65,536. When as many wait, reading pauses; the server then keeps some
    /// (512 packets by MediaMTX's default) and throws away the rest, which comes from the recording, or else is told as lost.
    pub buffer: usize,
    /// Newest first, for an application that may be slower than its camera: frames are left out, so that what it gets is at
    /// most so much older than the newest frame that came; 0.1 s or more (none: it gets every frame, however late). It goes on
    /// at keyframes, which a decoder needs: below the time between two of them, it may have to wait for the next (not with
    /// [`crate::Stream::next_to_decode`]).
    /// [`crate::Frame::skipped`] tells how many are missing. Recordings are not read, and there are no checkpoints, since both bring
    /// back what is old.
    pub latest: Option<Duration>,
    /// Frames give their RTP packets ([`crate::Frame::packets`]), for who sends them on; no frame is put together then:
    /// [`crate::Frame::data`] holds the payloads, whatever the codec. A keyframe's are as they came: whether parameter sets are
    /// among them, [`crate::Frame::parameter_sets`] says.
    pub rtp_packets: bool,
    /// Legs that read at all times, 1 or 2 (1): with two, each at another node, the crash of one costs no pause. Needs
    /// `agents`, which say where nodes are, and `Via::Direct`; doubles the traffic.
    pub redundancy: u8,
    /// The stream is read from its owner, not through `url`, and no notice is waited for: see [`StreamConfig::following`].
    pub follow: Option<Follow>,
    /// Says where legs connect, and as whom, in the place of `url` and `credentials`.
    #[doc(hidden)]
    pub entrance: Option<Arc<dyn Entrance>>,
    /// Where the worker is with the stream is kept, in Redis and in a journal on disk: one that starts again goes on
    /// after the last frame that it finished with (none: it begins at the live end). Needs `redis`, a journal, or both.
    pub checkpoints: Option<Checkpoints>,
    /// Frames that no leg brings are read from the recordings of the ingestion nodes, through `agents`, with
    /// `worker_token`. Needs at least one agent.
    pub recordings: bool,
    /// While live frames wait for what a recording still has to give: how long no new frame of it may come before they go
    /// on without, and the gap is told.
    pub recording_timeout: Duration,
    /// How long [`crate::Stream::open`] tries before it fails. Three times as long once a server has the stream, since its
    /// camera may take three pictures a minute.
    pub open_timeout: Duration,
    /// How long a new leg may take until its first packet; a node that must fetch the stream starts at a keyframe. A camera
    /// that is known to be slow has longer.
    pub leg_timeout: Duration,
    /// How long a new leg may run beside the old one until every track is joined.
    pub cover_timeout: Duration,
    /// A leg that delivers nothing for this long is taken for dead and replaced. To be longer than the camera's
    /// longest pause between two pictures.
    pub silence_timeout: Duration,
    /// How long an opened stream tries to come back before it ends with [`crate::Error::Gone`]; `None` is for ever.
    pub give_up_after: Option<Duration>,
}

impl StreamConfig {
    /// A configuration with the defaults: no Redis, no agents, [`Via::Direct`], 256 frames, 15 s to open.
    #[must_use]
    pub fn new(
        stream: impl Into<String>,
        worker: impl Into<String>,
        url: impl Into<String>,
        cluster: impl Into<String>,
    ) -> Self {
        Self {
            stream: stream.into(),
            worker: worker.into(),
            url: url.into(),
            cluster: cluster.into(),
            redis: None,
            redis_authority: None,
            agents: Vec::new(),
            worker_token: None,
            via: Via::default(),
            credentials: None,
            password_file: None,
            worker_token_file: None,
            trust: Trust::default(),
            buffer: 256,
            latest: None,
            rtp_packets: false,
            redundancy: 1,
            follow: None,
            entrance: None,
            checkpoints: None,
            recordings: true,
            recording_timeout: Duration::from_secs(5),
            open_timeout: Duration::from_secs(15),
            leg_timeout: Duration::from_secs(10),
            cover_timeout: Duration::from_secs(20),
            silence_timeout: Duration::from_secs(6),
            give_up_after: None,
        }
    }

    /// For who knows the stream's owner, and serves it on: read from there with these credentials, and moved when the owner
    /// changes. Gives up nothing but what is said otherwise: no Redis, no agents, no recordings, RTP packets.
    #[must_use]
    pub fn following(stream: impl Into<String>, follow: Follow, credentials: Option<Credentials>) -> Self {
        let worker = follow.node.to_string();
        Self {
            follow: Some(follow),
            credentials,
            rtp_packets: true,
            recordings: false,
            // Neither is used: legs go to owners, as pulls of the node.
            ..Self::new(stream, worker, "rtsp://owner.invalid", "none")
        }
    }

    /// Whether [`crate::Stream::open`] would take it, for who opens streams later than it is configured.
    ///
    /// # Errors
    /// [`crate::Error::Config`] with every fault at once.
    pub fn check(&self) -> Result<(), crate::Error> {
        CheckedConfig::try_from(self.clone()).map(drop).map_err(crate::Error::Config)
    }
}

impl std::fmt::Debug for StreamConfig {
    /// Without token, password, and Redis URL, which may hold one.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StreamConfig")
            .field("stream", &self.stream)
            .field("worker", &self.worker)
            .field("cluster", &self.cluster)
            .field("redis", &self.redis.is_some())
            .field("agents", &self.agents)
            .field("via", &self.via)
            .finish_non_exhaustive()
    }
}

/// A [`StreamConfig`] that was checked.
#[derive(Clone)]
pub(crate) struct CheckedConfig {
    /// For all that needs no other form than it was given in. What has a field here is read from that.
    pub given: StreamConfig,
    pub stream: StreamName,
    pub worker: WorkerId,
    /// Without path, user or password.
    pub base: Url,
    pub cluster: ClusterName,
    pub keys: RegistryKeys,
    pub redis: Option<SharedRedis>,
    /// Highest rendezvous score first: each stream of each worker has an order of its own, and so they spread.
    pub agents: Vec<Url>,
    /// Alike for streams that speak with the same fleet through the same Redis and agents.
    pub speaks_by: u64,
    /// As at the start; see [`Self::token`].
    pub worker_token: Option<String>,
    /// As at the start; see [`Self::login`].
    pub credentials: Option<Credentials>,
    /// `None` for RTSP without it.
    pub tls: Option<Tls>,
    /// An agent has asked for the login.
    pub shows_login: Arc<std::sync::atomic::AtomicBool>,
    /// Frames can be had from recordings.
    pub recordings: bool,
}

impl CheckedConfig {
    /// For a new connection.
    pub fn login(&self) -> Option<Credentials> {
        let renewed = self.given.password_file.as_deref().and_then(|file| secret_in(file).ok());
        let login = self.credentials.clone()?;
        Some(Credentials { password: renewed.unwrap_or(login.password), ..login })
    }

    /// For a request to an agent.
    pub fn token(&self) -> Option<String> {
        let renewed = self.given.worker_token_file.as_deref().and_then(|file| secret_in(file).ok());
        renewed.or_else(|| self.worker_token.clone())
    }
}

impl TryFrom<StreamConfig> for CheckedConfig {
    /// Every fault, one a line.
    type Error = String;

    fn try_from(raw: StreamConfig) -> Result<Self, String> {
        let mut faults = Vec::new();
        let stream = note(&mut faults, StreamName::new(raw.stream.clone()).map_err(|e| e.to_string()));
        let worker = note(&mut faults, WorkerId::new(raw.worker.clone()).map_err(|e| e.to_string()));
        let cluster = note(&mut faults, ClusterName::new(raw.cluster.clone()).map_err(|e| e.to_string()));
        let base = note(&mut faults, base_url(&raw.url));
        let is_rtsps = base.as_ref().is_some_and(|(url, _)| url.scheme() == "rtsps");
        let is_for_agents =
            matches!(raw.trust, Trust::Authorities(_)) && raw.agents.iter().any(|url| url.starts_with("https://"));
        let tls = base.as_ref().filter(|_| is_rtsps || is_for_agents).and_then(|(url, _)| {
            let tls = Tls::new(&raw.trust, url.host_str().unwrap_or_default());
            note(&mut faults, tls.map_err(|fault| format!("trust: {fault}")))
        });
        if raw.trust != Trust::Machine && base.is_some() && !is_rtsps && !is_for_agents {
            faults.push("trust: only rtsps:// has servers to be trusted".to_owned());
        }
        let led_by = fnv1a(format!("{cluster:?} {:?} {:?}", raw.redis, raw.redis_authority).as_bytes());
        let token = (&raw.worker_token, &raw.worker_token_file);
        let speaks_by = fnv1a(format!("{led_by} {:?} {token:?}", raw.agents).as_bytes());
        let mut secret = |name: &str, file: Option<&Path>| {
            let file = file?;
            note(&mut faults, secret_in(file).map_err(|fault| format!("{name}: {}: {fault}", file.display())))
        };
        let password = secret("password_file", raw.password_file.as_deref());
        let worker_token = secret("worker_token_file", raw.worker_token_file.as_deref()).or(raw.worker_token.clone());
        if raw.redis_authority.is_some() && raw.redis.is_none() {
            faults.push("redis_authority: without redis it does nothing; give that, or take it away".to_owned());
        }
        let redis = raw.redis.as_deref().and_then(|url| {
            let opened = Redis::open(url, raw.redis_authority.as_deref()).map_err(|fault| match fault {
                OpenError::Url(_) => format!("redis: it {fault}"),
                _ => format!("redis_authority: {fault}"),
            });
            note(&mut faults, opened)
        });
        let mut agents: Vec<Url> = raw.agents.iter().filter_map(|url| note(&mut faults, agent_url(url))).collect();
        if raw.buffer == 0 || raw.buffer > LARGEST_BUFFER {
            faults.push(format!("buffer: 1 to {LARGEST_BUFFER} frames"));
        }
        if raw.latest.is_some_and(|latest| latest < SHORTEST_LATEST) {
            faults.push(format!("latest: {SHORTEST_LATEST:?} or more, or hardly any frame would be new enough"));
        }
        if raw.latest.is_some() && raw.checkpoints.is_some() {
            faults.push("latest: without checkpoints, which bring back every frame".to_owned());
        }
        let limits = [
            ("leg_timeout", raw.leg_timeout),
            ("cover_timeout", raw.cover_timeout),
            ("silence_timeout", raw.silence_timeout),
        ];
        for (name, _) in limits.iter().filter(|(_, limit)| limit.is_zero()) {
            faults.push(format!("{name}: longer than 0, or no leg lasts"));
        }
        if !matches!(raw.redundancy, 1 | 2) {
            faults.push("redundancy: 1 or 2".to_owned());
        }
        if raw.redundancy == 2 && (raw.agents.is_empty() || raw.via == Via::StableUrl) {
            faults.push("redundancy: 2 needs agents, and Via::Direct, to find a second node".to_owned());
        }
        if raw.follow.is_some() && raw.redundancy == 2 {
            faults.push("redundancy: 1 where an owner is followed, since there is one".to_owned());
        }
        if let Some(rules) = &raw.checkpoints {
            if rules.every_frames == 0 || rules.every.is_zero() {
                faults.push("checkpoints: every_frames and every are over 0".to_owned());
            }
            if rules.journal.is_none() && raw.redis.is_none() {
                faults.push("checkpoints: they need redis, or a folder for the journal, to be kept in".to_owned());
            }
        }
        let (Some(stream), Some(worker), Some(cluster), Some((base, in_url)), true) =
            (stream, worker, cluster, base, faults.is_empty())
        else {
            return Err(faults.join("\n"));
        };
        let mut credentials = match (raw.credentials.clone(), in_url) {
            (Some(given), Some(in_url)) if given.user.is_empty() => Some(Credentials { user: in_url.user, ..given }),
            (given, in_url) => given.or(in_url),
        };
        if let Some(password) = password {
            credentials.get_or_insert_default().password = password;
        }
        let score = |agent: &Url| rendezvous_score(&format!("{worker}/{stream}"), agent.as_str(), 1.0);
        agents.sort_by(|a, b| score(b).total_cmp(&score(a)));
        let keys = RegistryKeys::new(&cluster);
        Ok(Self {
            stream,
            worker,
            base,
            redis: redis.map(|redis| SharedRedis::new(led_by, redis, keys.workers())),
            keys,
            cluster,
            shows_login: Arc::default(),
            recordings: raw.recordings && !agents.is_empty() && raw.latest.is_none(),
            agents,
            speaks_by,
            worker_token,
            credentials,
            tls: tls.filter(|_| is_rtsps),
            given: raw,
        })
    }
}

fn note<T>(faults: &mut Vec<String>, checked: Result<T, String>) -> Option<T> {
    checked.map_err(|fault| faults.push(fault)).ok()
}

/// While a file is being renewed it may be empty or missing: then what this process read there last counts, also for a new stream.
fn secret_in(file: &Path) -> Result<String, String> {
    static LAST: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());
    first_line(file)
        .inspect(|secret| drop(crate::lock(&LAST).insert(file.to_owned(), secret.clone())))
        .or_else(|fault| crate::lock(&LAST).get(file).cloned().ok_or(fault))
}

fn first_line(file: &Path) -> Result<String, String> {
    let text = std::fs::read(file).and_then(mtxfleet_wire::text_of).map_err(|error| error.to_string())?;
    let secret = text.lines().next().unwrap_or_default().trim();
    if secret.is_empty() { Err("there is nothing in it".to_owned()) } else { Ok(secret.to_owned()) }
}

/// The stable URL without its credentials, and those.
fn base_url(text: &str) -> Result<(Url, Option<Credentials>), String> {
    let wanted = "write rtsp://host:port, without the stream";
    let mut url = Url::parse(text).map_err(|e| format!("url: {e}; {wanted}"))?;
    if !matches!(url.scheme(), "rtsp" | "rtsps") || url.host().is_none() {
        return Err(format!("url: it must begin with rtsp:// or rtsps:// and have a host; {wanted}"));
    }
    if !matches!(url.path(), "" | "/") || url.query().is_some() || url.fragment().is_some() {
        return Err(format!("url: no path and no query, the stream has its own field; {wanted}"));
    }
    let credentials = (!url.username().is_empty() || url.password().is_some())
        .then(|| Credentials { user: decoded(url.username()), password: decoded(url.password().unwrap_or_default()) });
    let cleared = url.set_username("").and_then(|()| url.set_password(None));
    cleared.map_err(|()| format!("url: user and password cannot be taken from it; {wanted}"))?;
    Ok((url, credentials))
}

fn decoded(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn agent_url(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|e| format!("agent {text:?}: {e}; write http://host:port"))?;
    if !matches!(url.scheme(), "http" | "https") || url.host().is_none() {
        return Err(format!("agent {text:?}: write http://host:port"));
    }
    Ok(url)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn the_streams_of_one_worker_spread_over_the_agents() {
        let first = |camera: u32| {
            let agents = ["a", "b", "c", "d"].map(|host| format!("http://{host}:8780")).to_vec();
            let config = StreamConfig::new(format!("cam{camera}"), "w", "rtsp://127.0.0.1", "lab");
            let settings = CheckedConfig::try_from(StreamConfig { agents, ..config }).expect("valid");
            settings.agents[0].clone()
        };
        assert_eq!((0..100).map(first).collect::<HashSet<Url>>().len(), 4);
    }

    #[test]
    fn every_fault_is_told_at_once() {
        let bad = StreamConfig {
            agents: vec!["ftp://x".into()],
            redis: Some("redis://127.0.0.1".into()),
            redis_authority: Some("/ca.pem".into()),
            buffer: 0,
            silence_timeout: Duration::ZERO,
            ..StreamConfig::new("", "a worker", "rtsp://live.example/cam1", "lab")
        };
        let faults = CheckedConfig::try_from(bad).err().expect("refused");
        let tls = "redis_authority: an authority is for TLS";
        for part in ["stream name", "worker id", "no path", tls, "ftp://x", "buffer", "silence_timeout"] {
            assert!(faults.contains(part), "{part} is missing in:\n{faults}");
        }
        let no_url =
            StreamConfig { redis: Some("not a url".into()), ..StreamConfig::new("cam1", "w", "rtsp://h", "lab") };
        assert!(CheckedConfig::try_from(no_url).is_err_and(|faults| faults.contains("redis: it is no Redis address")));
        let endless =
            StreamConfig { buffer: usize::MAX, ..StreamConfig::new("cam1", "w", "rtsp://live.example", "lab") };
        assert!(CheckedConfig::try_from(endless).is_err(), "no channel is so large");
    }

    #[test]
    fn credentials_in_the_url_are_used_and_never_sent_in_it() {
        let config = StreamConfig::new("cam1", "w", "rtsp://ann:se%20cret@live.example:9554", "lab");
        let settings = CheckedConfig::try_from(config).expect("accepted");
        assert_eq!(settings.base.as_str(), "rtsp://live.example:9554");
        let found = settings.credentials.expect("found");
        assert_eq!((found.user.as_str(), found.password.as_str()), ("ann", "se cret"));
    }

    #[test]
    fn a_password_may_be_renewed_in_its_file_while_a_stream_goes_on() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let write = |password: &str| std::fs::write(file.path(), password).expect("written");
        let config = StreamConfig::new("cam1", "w", "rtsp://ann:old@h", "lab");
        let config = StreamConfig { password_file: Some(file.path().to_owned()), ..config };
        let fault = CheckedConfig::try_from(config.clone()).err().expect("there is none in it");
        assert!(fault.starts_with("password_file: "), "{fault}");
        write("first\n");
        let settings = CheckedConfig::try_from(config).expect("accepted");
        let login = || settings.login().map(|login| (login.user, login.password)).expect("there is one");
        assert_eq!(login(), ("ann".to_owned(), "first".to_owned()));
        write("second");
        assert_eq!(login().1, "second");
        write("");
        assert_eq!(login().1, "second", "it is being written");
    }

    #[test]
    fn a_password_counts_without_a_user() {
        let password = |text: &str| Some(Credentials { user: String::new(), password: text.to_owned() });
        for (url, credentials, expected) in [
            ("rtsp://:token@h", None, ("", "token")),
            ("rtsp://h", password("token"), ("", "token")),
            ("rtsp://ann:old@h", password("new"), ("ann", "new")),
        ] {
            let config = StreamConfig { credentials, ..StreamConfig::new("cam1", "w", url, "lab") };
            let found = CheckedConfig::try_from(config).expect("accepted").credentials.expect("found");
            assert_eq!((found.user.as_str(), found.password.as_str()), expected, "{url}");
        }
    }
}
