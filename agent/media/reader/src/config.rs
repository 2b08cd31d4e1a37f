//! The configuration of a stream, and its validation.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mtxfleet_redis::{OpenError, Redis};
use mtxfleet_rtsp::tls::Tls;
pub use mtxfleet_rtsp::tls::Trust;
use mtxfleet_wire::{ClusterName, RegistryKeys, StreamName, WorkerId, fnv1a, rendezvous_score};
use url::Url;

use crate::connector::Connector;
pub use crate::connector::Credentials;
use crate::following::Follow;
use crate::shared_redis::SharedRedis;
pub use crate::target::Via;

mod checkpoints;

pub use checkpoints::Checkpoints;

/// The maximum value of [`StreamConfig::buffer`]. For most cameras, this many frames would not fit
/// in memory anyway.
pub(crate) const MAX_BUFFER: usize = 65_536;

/// The minimum value of [`StreamConfig::latest`]. A busy machine can take this long to wake the
/// application, so a lower limit would skip frames needlessly.
const MIN_LATEST: Duration = Duration::from_millis(100);

/// The settings for [`crate::Stream::open`]. Start from [`StreamConfig::new`] and override fields
/// as needed.
#[derive(Clone)]
pub struct StreamConfig {
    /// The camera's path on the servers, such as `cam1` or `site/cam1`.
    pub stream: String,
    /// This worker's name. It must be unique among running processes and stay the same across
    /// restarts.
    pub worker: String,
    /// The stable URL, which is an RTSP address that outlives individual nodes, usually the load
    /// balancer's. It has no path, for example `rtsp://live.example:9554`.
    ///
    /// It may include a user and password. With `rtsps://`, every leg uses TLS, so the node
    /// addresses that agents advertise must be RTSPS ports too.
    pub url: String,
    /// The cluster name from the agents' configuration.
    pub cluster: String,
    /// The Redis URL: `redis://[user:password@]host:port`, or `rediss://` for TLS. For Redis
    /// Cluster, name any member.
    ///
    /// The worker sends its reports through Redis while Redis is reachable. It receives drain
    /// notices through Redis only while no agent responds.
    pub redis: Option<String>,
    /// A PEM file of CA certificates to trust for `rediss://` instead of the system's. A
    /// self-signed server certificate also works if it is marked `CA:FALSE`. The file is read for
    /// each connection.
    pub redis_authority: Option<PathBuf>,
    /// The `http://host:port` URLs of some agents. The worker receives drain notices from one of
    /// them, and sends its reports to them if Redis is unavailable.
    ///
    /// If a move command arrives through Redis, the worker moves only to a node that one of these
    /// agents confirms. Without agents, the worker moves by reconnecting to `url`.
    pub agents: Vec<String>,
    /// The bearer token for reports to agents and for `/v1/recordings` and `/v1/playback`.
    pub worker_token: Option<String>,
    pub via: Via,
    pub credentials: Option<Credentials>,
    /// A file that contains only the password. It overrides the password in `credentials` or `url`.
    /// The file is read for each connection, so an expiring JSON Web Token can be renewed while the
    /// stream runs.
    pub password_file: Option<PathBuf>,
    /// A file that contains only the worker token. It overrides `worker_token` and is read for each
    /// request.
    pub worker_token_file: Option<PathBuf>,
    /// The server certificates to trust for `rtsps://`. [`Trust::Authorities`] also applies to
    /// `https://` agents.
    pub trust: Trust,
    /// How many frames (1 to 65,536) are queued for a slow application before reading pauses. The
    /// server then buffers a little more (512 packets by default in MediaMTX) and drops the rest.
    /// Dropped frames are read from the recording or reported as lost.
    pub buffer: usize,
    /// The maximum lag for an application that may be slower than its camera. The minimum is 0.1 s.
    /// With `None`, every frame is delivered, however late.
    ///
    /// Frames that are older than this, relative to the newest frame, are skipped and counted in
    /// [`crate::Frame::skipped`]. Delivery resumes at a keyframe. If the value is shorter than the
    /// keyframe interval, the application may have to wait for the next keyframe, unless it uses
    /// [`crate::Stream::next_to_decode`].
    ///
    /// Recordings and checkpoints are not available in this mode, because both deliver old frames.
    pub latest: Option<Duration>,
    /// Keep each frame's RTP packets ([`crate::Frame::packets`]), for applications that forward
    /// them. Frames are then not depacketized, and [`crate::Frame::data`] holds the raw payloads
    /// for every codec. Parameter sets are not inserted into keyframes.
    /// [`crate::Frame::parameter_sets`] says whether a keyframe contains them.
    pub rtp_packets: bool,
    /// Set this if the stream is forwarded to viewers instead of decoded. Requires `rtp_packets`.
    ///
    /// Every track and every packet is delivered, including incomplete frames. If a leg delivers no
    /// video, it is replaced by a leg to the ingestion node that owns the stream.
    #[doc(hidden)]
    pub transparent: bool,
    /// The number of legs to keep open, 1 (the default) or 2. Two legs read from different nodes,
    /// so a node crash causes no pause, but traffic doubles. Two legs require `agents` and
    /// `Via::Direct`.
    pub redundancy: u8,
    /// Read directly from the stream's owner instead of `url`, without waiting for drain notices.
    /// See [`StreamConfig::following`].
    pub follow: Option<Follow>,
    /// Chooses the address and credentials of each leg, overriding `url` and `credentials`.
    #[doc(hidden)]
    pub connector: Option<Arc<dyn Connector>>,
    /// Save the worker's position so that it resumes after the last processed frame when it
    /// restarts. Requires `redis`, a journal, or both. With `None`, the stream always starts live.
    pub checkpoints: Option<Checkpoints>,
    /// Fill gaps from the ingestion nodes' recordings. They are read through `agents` with
    /// `worker_token`, so at least one agent is required.
    pub recordings: bool,
    /// How long live frames wait for a recording that delivers no new frames. After that, the gap
    /// is reported and live frames continue.
    pub recording_timeout: Duration,
    /// How long [`crate::Stream::open`] tries before it fails. The timeout is tripled once a server
    /// has confirmed that the stream exists, because a camera may send as few as three frames per
    /// minute.
    pub open_timeout: Duration,
    /// How long a new leg may take to deliver its first packet. A node that must first pull the
    /// stream sends nothing until the next keyframe.
    ///
    /// The timeout is extended for cameras that are known to be slow. While no leg delivers frames,
    /// the timeout also doubles each time a server does not answer in time, up to four times this
    /// value.
    pub leg_timeout: Duration,
    /// The timeout for a handover: how long the stitch may take to align all tracks of a new leg
    /// with the old leg, while both legs are open.
    pub cover_timeout: Duration,
    /// A leg is replaced if its node neither delivers packets nor answers requests for this long.
    pub silence_timeout: Duration,
    /// How long an open stream tries to reconnect before it ends with [`crate::Error::Gone`].
    /// `None` retries forever.
    pub give_up_after: Option<Duration>,
}

impl StreamConfig {
    /// Creates a configuration with the defaults: no Redis, no agents, [`Via::Direct`], a 256-frame
    /// buffer and a 15 s open timeout.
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
            transparent: false,
            redundancy: 1,
            follow: None,
            connector: None,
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

    /// Creates a configuration for a relay that knows the stream's owner. The stream is read
    /// directly from the owner with `credentials`, and moves when the owner changes. It keeps RTP
    /// packets, uses no Redis, agents or recordings, and never gives up.
    #[must_use]
    pub fn following(
        stream: impl Into<String>,
        follow: Follow,
        credentials: Option<Credentials>,
    ) -> Self {
        let worker = follow.node.to_string();
        Self {
            follow: Some(follow),
            credentials,
            rtp_packets: true,
            recordings: false,
            // The URL and cluster name are placeholders, because legs connect directly to the
            // owner.
            ..Self::new(stream, worker, "rtsp://owner.invalid", "none")
        }
    }

    /// Validates the configuration without opening a stream.
    ///
    /// # Errors
    /// [`crate::Error::Config`], listing every problem found.
    pub fn check(&self) -> Result<(), crate::Error> {
        CheckedConfig::try_from(self.clone())
            .map(drop)
            .map_err(crate::Error::Config)
    }
}

impl std::fmt::Debug for StreamConfig {
    /// Omits the token, the password and the Redis URL, which may contain a password.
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

/// A validated [`StreamConfig`].
#[derive(Clone)]
pub(crate) struct CheckedConfig {
    /// The original configuration. Where a setting also has a parsed field in this struct, use that
    /// field instead.
    pub given: StreamConfig,
    pub stream: StreamName,
    pub worker: WorkerId,
    /// The configured RTSP URL (usually the load balancer's) without path, user or password.
    pub base: Url,
    pub cluster: ClusterName,
    pub keys: RegistryKeys,
    pub redis: Option<SharedRedis>,
    /// The agents' URLs, sorted by descending rendezvous hash score. Each worker and stream gets
    /// its own order, which spreads the load over the agents.
    pub agents: Vec<Url>,
    /// A hash of the cluster, Redis, agent and token settings. Streams with the same hash can share
    /// connections.
    pub connection_key: u64,
    /// The worker token as it was at startup. Use [`Self::token`] for the current value.
    pub worker_token: Option<String>,
    /// The credentials at startup. Use [`Self::current_credentials`] for the current value.
    pub credentials: Option<Credentials>,
    /// The TLS settings for `rtsps://`, or `None` for plain RTSP.
    pub tls: Option<Tls>,
    /// Whether requests to agents include the RTSP credentials. It becomes true once an agent has
    /// asked for them.
    pub sends_credentials: Arc<std::sync::atomic::AtomicBool>,
    /// True if gaps can be filled from recordings.
    pub recordings: bool,
}

impl CheckedConfig {
    /// Returns the credentials for a new connection, rereading `password_file`.
    pub fn current_credentials(&self) -> Option<Credentials> {
        let renewed = self
            .given
            .password_file
            .as_deref()
            .and_then(|file| read_secret(file).ok());
        let login = self.credentials.clone()?;
        Some(Credentials {
            password: renewed.unwrap_or(login.password),
            ..login
        })
    }

    /// Returns the token for a request to an agent, rereading `worker_token_file`.
    pub fn token(&self) -> Option<String> {
        let renewed = self
            .given
            .worker_token_file
            .as_deref()
            .and_then(|file| read_secret(file).ok());
        renewed.or_else(|| self.worker_token.clone())
    }
}

impl TryFrom<StreamConfig> for CheckedConfig {
    /// All problems found, one per line.
    type Error = String;

    fn try_from(raw: StreamConfig) -> Result<Self, String> {
        let mut faults = Vec::new();
        let stream = note(
            &mut faults,
            StreamName::new(raw.stream.clone()).map_err(|e| e.to_string()),
        );
        let worker = note(
            &mut faults,
            WorkerId::new(raw.worker.clone()).map_err(|e| e.to_string()),
        );
        let cluster = note(
            &mut faults,
            ClusterName::new(raw.cluster.clone()).map_err(|e| e.to_string()),
        );
        let base = note(&mut faults, base_url(&raw.url));
        let is_rtsps = base
            .as_ref()
            .is_some_and(|(url, _)| url.scheme() == "rtsps");
        let is_for_agents = matches!(raw.trust, Trust::Authorities(_))
            && raw.agents.iter().any(|url| url.starts_with("https://"));
        let tls = base
            .as_ref()
            .filter(|_| is_rtsps || is_for_agents)
            .and_then(|(url, _)| {
                let tls = Tls::new(&raw.trust, url.host_str().unwrap_or_default());
                note(&mut faults, tls.map_err(|fault| format!("trust: {fault}")))
            });

        if raw.trust != Trust::Machine && base.is_some() && !is_rtsps && !is_for_agents {
            faults.push("trust: applies only to rtsps:// URLs".to_owned());
        }
        let redis_key =
            fnv1a(format!("{cluster:?} {:?} {:?}", raw.redis, raw.redis_authority).as_bytes());
        let token = (&raw.worker_token, &raw.worker_token_file);
        let connection_key = fnv1a(format!("{redis_key} {:?} {token:?}", raw.agents).as_bytes());
        let mut secret = |name: &str, file: Option<&Path>| {
            let file = file?;
            note(
                &mut faults,
                read_secret(file).map_err(|fault| format!("{name}: {}: {fault}", file.display())),
            )
        };

        let password = secret("password_file", raw.password_file.as_deref());
        let worker_token = secret("worker_token_file", raw.worker_token_file.as_deref())
            .or(raw.worker_token.clone());
        if raw.redis_authority.is_some() && raw.redis.is_none() {
            faults.push(
                "redis_authority: has no effect without redis; set redis or remove redis_authority"
                    .to_owned(),
            );
        }

        let redis = raw.redis.as_deref().and_then(|url| {
            let opened =
                Redis::open(url, raw.redis_authority.as_deref()).map_err(|fault| match fault {
                    OpenError::Url(_) => format!("redis: it {fault}"),
                    _ => format!("redis_authority: {fault}"),
                });
            note(&mut faults, opened)
        });
        let mut agents: Vec<Url> = raw
            .agents
            .iter()
            .filter_map(|url| note(&mut faults, agent_url(url)))
            .collect();

        if raw.buffer == 0 || raw.buffer > MAX_BUFFER {
            faults.push(format!("buffer: must be 1 to {MAX_BUFFER} frames"));
        }
        if raw.latest.is_some_and(|latest| latest < MIN_LATEST) {
            faults.push(format!(
                "latest: must be at least {MIN_LATEST:?}, or almost every frame would be skipped"
            ));
        }
        if raw.latest.is_some() && raw.checkpoints.is_some() {
            faults.push(
                "latest: cannot be combined with checkpoints, which deliver every frame".to_owned(),
            );
        }

        let limits = [
            ("leg_timeout", raw.leg_timeout),
            ("cover_timeout", raw.cover_timeout),
            ("silence_timeout", raw.silence_timeout),
        ];
        for (name, _) in limits.iter().filter(|(_, limit)| limit.is_zero()) {
            faults.push(format!("{name}: must be greater than 0"));
        }

        if !matches!(raw.redundancy, 1 | 2) {
            faults.push("redundancy: must be 1 or 2".to_owned());
        }
        if raw.redundancy == 2 && (raw.agents.is_empty() || raw.via == Via::StableUrl) {
            faults.push(
                "redundancy: 2 needs agents, and Via::Direct, to find a second node".to_owned(),
            );
        }
        if raw.follow.is_some() && raw.redundancy == 2 {
            faults.push(
                "redundancy: must be 1 when following an owner, because a stream has only \
                     one owner"
                    .to_owned(),
            );
        }

        if let Some(rules) = &raw.checkpoints {
            if rules.every_frames == 0 || rules.every.is_zero() {
                faults
                    .push("checkpoints: every_frames and every must be greater than 0".to_owned());
            }
            if rules.journal.is_none() && raw.redis.is_none() {
                faults.push("checkpoints: require redis or a journal directory".to_owned());
            }
        }

        let (Some(stream), Some(worker), Some(cluster), Some((base, in_url)), true) =
            (stream, worker, cluster, base, faults.is_empty())
        else {
            return Err(faults.join("\n"));
        };

        let mut credentials = match (raw.credentials.clone(), in_url) {
            (Some(given), Some(in_url)) if given.user.is_empty() => Some(Credentials {
                user: in_url.user,
                ..given
            }),
            (given, in_url) => given.or(in_url),
        };
        if let Some(password) = password {
            credentials.get_or_insert_default().password = password;
        }

        let score =
            |agent: &Url| rendezvous_score(&format!("{worker}/{stream}"), agent.as_str(), 1.0);
        agents.sort_by(|a, b| score(b).total_cmp(&score(a)));
        let keys = RegistryKeys::new(&cluster);
        Ok(Self {
            stream,
            worker,
            base,
            redis: redis.map(|redis| SharedRedis::new(redis_key, redis, keys.workers())),
            keys,
            cluster,
            sends_credentials: Arc::default(),
            recordings: raw.recordings && !agents.is_empty() && raw.latest.is_none(),
            agents,
            connection_key,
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

/// Reads a secret from a file. The file may be empty or missing during rotation, so this falls back
/// to the last value that the process read from it.
fn read_secret(file: &Path) -> Result<String, String> {
    static LAST: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());
    first_line(file)
        .inspect(|secret| drop(crate::lock(&LAST).insert(file.to_owned(), secret.clone())))
        .or_else(|fault| crate::lock(&LAST).get(file).cloned().ok_or(fault))
}

fn first_line(file: &Path) -> Result<String, String> {
    let text = std::fs::read(file)
        .and_then(mtxfleet_wire::decode_text)
        .map_err(|error| error.to_string())?;
    let secret = text.lines().next().unwrap_or_default().trim();
    if secret.is_empty() {
        Err("the file is empty".to_owned())
    } else {
        Ok(secret.to_owned())
    }
}

/// Parses the configured RTSP URL and splits off its credentials.
fn base_url(text: &str) -> Result<(Url, Option<Credentials>), String> {
    let wanted = "use rtsp://host:port without the stream name";
    let mut url = Url::parse(text).map_err(|e| format!("url: {e}; {wanted}"))?;
    if !matches!(url.scheme(), "rtsp" | "rtsps") || url.host().is_none() {
        return Err(format!(
            "url: must begin with rtsp:// or rtsps:// and have a host; {wanted}"
        ));
    }
    if !matches!(url.path(), "" | "/") || url.query().is_some() || url.fragment().is_some() {
        return Err(format!(
            "url: must have no path or query, because the stream is a separate setting; {wanted}"
        ));
    }

    let credentials =
        (!url.username().is_empty() || url.password().is_some()).then(|| Credentials {
            user: decoded(url.username()),
            password: decoded(url.password().unwrap_or_default()),
        });
    let cleared = url.set_username("").and_then(|()| url.set_password(None));
    cleared.map_err(|()| format!("url: cannot extract the user and password; {wanted}"))?;
    Ok((url, credentials))
}

fn decoded(text: &str) -> String {
    percent_encoding::percent_decode_str(text)
        .decode_utf8_lossy()
        .into_owned()
}

fn agent_url(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|e| format!("agent {text:?}: {e}; use http://host:port"))?;
    if !matches!(url.scheme(), "http" | "https") || url.host().is_none() {
        return Err(format!("agent {text:?}: use http://host:port"));
    }
    Ok(url)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn streams_of_one_worker_spread_over_agents() {
        let first = |camera: u32| {
            let agents = ["a", "b", "c", "d"]
                .map(|host| format!("http://{host}:8780"))
                .to_vec();
            let config = StreamConfig::new(format!("cam{camera}"), "w", "rtsp://127.0.0.1", "lab");
            let settings =
                CheckedConfig::try_from(StreamConfig { agents, ..config }).expect("valid");
            settings.agents[0].clone()
        };
        assert_eq!((0..100).map(first).collect::<HashSet<Url>>().len(), 4);
    }

    #[test]
    fn all_problems_are_reported_together() {
        let bad = StreamConfig {
            agents: vec!["ftp://x".into()],
            redis: Some("redis://127.0.0.1".into()),
            redis_authority: Some("/ca.pem".into()),
            buffer: 0,
            silence_timeout: Duration::ZERO,
            ..StreamConfig::new("", "a worker", "rtsp://live.example/cam1", "lab")
        };
        let faults = CheckedConfig::try_from(bad).err().expect("refused");
        let tls = "redis_authority: a certificate authority requires TLS";
        for part in [
            "stream name",
            "worker id",
            "no path",
            tls,
            "ftp://x",
            "buffer",
            "silence_timeout",
        ] {
            assert!(faults.contains(part), "{part} is missing in:\n{faults}");
        }

        let no_url = StreamConfig {
            redis: Some("not a url".into()),
            ..StreamConfig::new("cam1", "w", "rtsp://h", "lab")
        };
        assert!(
            CheckedConfig::try_from(no_url)
                .is_err_and(|faults| faults.contains("redis: it is not a Redis URL"))
        );

        let endless = StreamConfig {
            buffer: usize::MAX,
            ..StreamConfig::new("cam1", "w", "rtsp://live.example", "lab")
        };
        assert!(
            CheckedConfig::try_from(endless).is_err(),
            "the buffer size is limited"
        );
    }

    #[test]
    fn credentials_are_extracted_from_the_url() {
        let config =
            StreamConfig::new("cam1", "w", "rtsp://ann:se%20cret@live.example:9554", "lab");
        let settings = CheckedConfig::try_from(config).expect("accepted");
        assert_eq!(settings.base.as_str(), "rtsp://live.example:9554");
        let found = settings.credentials.expect("found");
        assert_eq!(
            (found.user.as_str(), found.password.as_str()),
            ("ann", "se cret")
        );
    }

    #[test]
    fn password_file_can_be_rotated() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let write = |password: &str| std::fs::write(file.path(), password).expect("written");
        let config = StreamConfig::new("cam1", "w", "rtsp://ann:old@h", "lab");
        let config = StreamConfig {
            password_file: Some(file.path().to_owned()),
            ..config
        };
        let fault = CheckedConfig::try_from(config.clone())
            .err()
            .expect("an empty password file is rejected");
        assert!(fault.starts_with("password_file: "), "{fault}");

        write("first\n");
        let settings = CheckedConfig::try_from(config).expect("accepted");
        let login = || {
            settings
                .current_credentials()
                .map(|login| (login.user, login.password))
                .expect("credentials are configured")
        };
        assert_eq!(login(), ("ann".to_owned(), "first".to_owned()));

        write("second");
        assert_eq!(login().1, "second");
        write("");
        assert_eq!(
            login().1,
            "second",
            "an empty file keeps the previous password"
        );
    }

    #[test]
    fn password_is_accepted_without_a_user() {
        let password = |text: &str| {
            Some(Credentials {
                user: String::new(),
                password: text.to_owned(),
            })
        };
        for (url, credentials, expected) in [
            ("rtsp://:token@h", None, ("", "token")),
            ("rtsp://h", password("token"), ("", "token")),
            ("rtsp://ann:old@h", password("new"), ("ann", "new")),
        ] {
            let config = StreamConfig {
                credentials,
                ..StreamConfig::new("cam1", "w", url, "lab")
            };
            let found = CheckedConfig::try_from(config)
                .expect("accepted")
                .credentials
                .expect("found");
            assert_eq!(
                (found.user.as_str(), found.password.as_str()),
                expected,
                "{url}"
            );
        }
    }
}
