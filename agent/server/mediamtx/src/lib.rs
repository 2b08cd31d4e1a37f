//! The agent's adapter for the local MediaMTX server. It polls the control API, disconnects
//! sessions, manages the paths of pulled cameras, and keeps streams open ahead of a move.
//!
//! [`MediaMtx`] samples the server once per second. A sample is either complete or a
//! [`ServerProblem`]. A partial listing is never used, because a session missing from it would look
//! as if it had disconnected. [`Warmer`] keeps streams open by reading them.
//!
//! The API is documented at <https://mediamtx.org/docs/references/control-api>. Example responses
//! from v1.20.1 are in `tests/`.
//!
//! The main modules are:
//!
//! - Control API: `client`, `poller`, `listing`, `commands` and `closing`.
//! - Pulled cameras: `pulls`, `paths_by_file`, `removed_paths` and `camera` (diagnosis).
//! - Configuration: `settings`, `file`, `reload` and `security`.
//! - RTSP requests: `rtsp`, `checks` (health checks), `warmer` and `warm_reader`.
//! - Recordings: `recording_rules` and `recorded`.

pub mod camera;
mod certificate;
pub mod checks;
mod client;
mod clients;
mod closing;
mod commands;
mod disabled;
pub mod file;
#[doc(hidden)]
pub mod fuzzing;
mod hls_sessions;
mod listing;
mod paths_by_file;
mod poller;
mod pulls;
pub mod recorded;
pub mod recording_rules;
mod reload;
mod removed_paths;
pub mod rtsp;
mod security;
pub mod settings;
pub mod version;
mod warm_reader;
mod warmer;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering};
use std::time::Duration;

use hyper::Method;
use mtxfleet_node::server::sample::{
    FileStatus, OwnFile, PathSample, Protocol, ServerProblem, ServerSample,
};
use mtxfleet_sys::clock::Clock;
use tokio::sync::{Mutex, watch};
use url::Url;

pub use client::SettingsError;
pub use clients::ClientSession;
pub use mtxfleet_config_reader::Credentials;
pub use mtxfleet_sys::rfc3339;
pub use paths_by_file::PathsByFile;
pub use poller::poll_server;
pub use pulls::{MARK, MARK_KEY, Pulls, camera_path};

pub use removed_paths::{Configurations, RemovedPaths};
pub use warmer::{Warmer, WarmerSettings};

use self::client::Client;
use self::hls_sessions::HlsSessions;
use self::listing::PROTOCOLS;
use self::paths_by_file::Marks;
use mtxfleet_wire::Mono;

/// How long to wait before requesting the session list of a disabled protocol (404) again. A new
/// API connection, as after a restart of MediaMTX, resets this wait.
const DISABLED_PROTOCOL_RETRY: Duration = Duration::from_secs(60);

/// How often MediaMTX's configuration is read. Polling is necessary because MediaMTX reloads a
/// changed file without closing API connections. The interval grows with the number of paths,
/// because each adds 2 KiB to the response.
const CONFIG_POLL_INTERVAL: Duration = Duration::from_secs(5);
const CONFIG_POLL_DELAY_PER_PATH: Duration = Duration::from_millis(50);

/// MediaMTX copies its whole configuration for every request that concerns it, and finishes that
/// work even if the client has given up. Retries after a fixed timeout would keep a busy server
/// with many paths overloaded.
const CONFIG_TIMEOUT_PER_PATH: Duration = Duration::from_millis(10);

/// For this long after an unexpected response, a timeout is reported as that unexpected response
/// again. After this time, a timeout means that MediaMTX is unreachable.
const BAD_RESPONSE_MEMORY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub struct MediaMtxSettings {
    /// The URL of the control API, as `http://host:port`.
    pub api: Url,
    /// Credentials for a server whose `authInternalUsers` requires them for `action: api`.
    pub credentials: Option<Credentials>,
    /// The timeout for listing all paths and sessions. Other requests get extra time for each path.
    pub timeout: Duration,
}

/// A client for the control API of the local MediaMTX. It uses separate connections for polling and
/// for commands, so that a command never waits for a listing.
#[derive(Debug)]
pub struct MediaMtx {
    timeout: Duration,
    /// The number of paths at the last poll.
    path_count: AtomicU32,
    has_credentials: bool,
    poller: Mutex<Poller>,
    commands: Mutex<Client>,
    /// Held while camera paths or the configuration file are being changed.
    pub configuring: Mutex<()>,

    pub file_status: watch::Sender<FileStatus>,
    /// The retentions that the configuration file leaves to the agent.
    pub expiry: watch::Sender<Option<mediamtx_config::Expiry>>,
    /// Whether recording is paused, so that the paths of new cameras must not record either.
    pub is_paused: std::sync::atomic::AtomicBool,
    /// The cameras whose settings MediaMTX has refused, which must stay out of its file.
    pub refused_cameras: watch::Sender<std::collections::BTreeSet<mtxfleet_wire::StreamName>>,
    /// Whether the last attempt to update the configuration file has failed.
    pub is_file_outdated: std::sync::atomic::AtomicBool,
    /// Asks the writer of the configuration file for an update. It drops each request when done.
    pub file_updates:
        std::sync::OnceLock<tokio::sync::mpsc::Sender<tokio::sync::oneshot::Sender<()>>>,
    /// The paths that the operator has removed from the configuration file. The end of a drain must
    /// not restore them.
    pub dropped_paths: watch::Sender<BTreeSet<String>>,
    /// Changes whenever the server responds on a new connection, which means that it may have
    /// restarted.
    starts: watch::Sender<u64>,
    /// The paths in MediaMTX's configuration at the last poll, each with the setting value (its
    /// mark) that shows whether an agent added it. Receivers are notified of changes.
    marks: watch::Sender<Marks>,
    /// MediaMTX's RTSPS port if it accepts only TLS, or 0 if it accepts plain RTSP.
    pub tls_only_at: Arc<AtomicU16>,
    known_users: Mutex<clients::KnownUsers>,
}

#[derive(Debug)]
struct Poller {
    client: Client,
    /// The sequence number of the connection that the last poll used.
    connection: u64,
    /// For each of [`PROTOCOLS`], the time until which its session list is not requested, because
    /// the protocol is disabled in MediaMTX.
    off_until: [Option<Mono>; PROTOCOLS.len()],
    /// The most recent session count for each protocol.
    counts: [usize; PROTOCOLS.len()],
    hls: HlsSessions,
    /// The time until which the cached configuration is considered current.
    configured_until: Option<Mono>,
    own_file: Arc<OwnFile>,
    certificate: certificate::CertificateProbe,
    marks: watch::Sender<Marks>,
    /// The time and description of the last response, if it was unexpected.
    bad_response: Option<(Mono, String)>,
}

impl MediaMtx {
    /// Creates the client without connecting.
    ///
    /// # Errors
    /// Fails if `api` is not an `http` URL with a host, or if it contains credentials.
    pub fn new(settings: MediaMtxSettings) -> Result<Self, SettingsError> {
        let client = || Client::new(&settings.api, settings.credentials.as_ref());
        let marks = watch::Sender::default();
        Ok(Self {
            timeout: settings.timeout,
            path_count: AtomicU32::default(),
            has_credentials: settings.credentials.is_some(),
            poller: Mutex::new(Poller {
                client: client()?,
                connection: 0,
                off_until: Default::default(),
                counts: Default::default(),
                hls: HlsSessions::default(),
                configured_until: None,
                own_file: Arc::default(),
                certificate: certificate::CertificateProbe::default(),
                marks: marks.clone(),
                bad_response: None,
            }),
            commands: Mutex::new(client()?),
            configuring: Mutex::default(),

            file_status: watch::Sender::default(),
            expiry: watch::Sender::default(),
            is_paused: false.into(),
            refused_cameras: watch::Sender::default(),
            is_file_outdated: false.into(),
            file_updates: std::sync::OnceLock::new(),
            dropped_paths: watch::Sender::default(),
            starts: watch::Sender::default(),
            marks,
            tls_only_at: Arc::default(),
            known_users: Mutex::default(),
        })
    }

    /// Makes the next sample read the configuration again. Call this after the configuration file
    /// has changed.
    pub async fn invalidate_configuration(&self) {
        self.poller.lock().await.configured_until = None;
    }

    /// Lists all paths, and all sessions of the enabled protocols.
    ///
    /// # Errors
    /// Returns [`ServerProblem::Unreachable`] if the connection fails or the sample times out.
    /// Returns [`ServerProblem::UnexpectedResponse`] for an unexpected response, or for a timeout
    /// shortly after one. The next call starts from scratch.
    pub async fn sample(&self, clock: &Clock) -> Result<ServerSample, ServerProblem> {
        let at = clock.mono();
        let mut poller = self.poller.lock().await;
        let answer = match self.poll(&mut poller, at).await {
            Ok(answer) => answer,
            // MediaMTX delays its response to wrong credentials by up to 4 s, and such a timeout
            // must not be reported as MediaMTX being unreachable.
            Err(timeout) => {
                return Err(match &poller.bad_response {
                    Some((answered, why)) if at.since(*answered) < BAD_RESPONSE_MEMORY => {
                        ServerProblem::UnexpectedResponse(why.clone())
                    }
                    _ => self.timeout_error(timeout),
                });
            }
        };
        poller.bad_response = match &answer {
            Err(ServerProblem::UnexpectedResponse(why)) => Some((at, why.clone())),
            _ => None,
        };

        let mut sample = answer?;
        let connection = poller.connection;
        self.starts
            .send_if_modified(|known| std::mem::replace(known, connection) != connection);
        self.tls_only_at.store(
            sample.own_file.tls_only_at.unwrap_or_default(),
            Ordering::Relaxed,
        );

        if let Some(expiry) = self.expiry_for(&sample.own_file) {
            Arc::make_mut(&mut sample.own_file).retentions = recording_rules::retentions(&expiry);
        }
        let status = self.file_status.borrow();
        if *status != FileStatus::default() {
            Arc::make_mut(&mut sample.own_file)
                .status
                .clone_from(&status);
        }
        Ok(sample)
    }

    /// Reads the lists, and the configuration if it is due. The outer error is an expired timeout.
    async fn poll(
        &self,
        poller: &mut Poller,
        at: Mono,
    ) -> Result<Result<ServerSample, ServerProblem>, Duration> {
        let listed = tokio::time::timeout(self.timeout, poller.read_lists(at))
            .await
            .map_err(|_| self.timeout)?;
        let Ok(sample) = listed else {
            return Ok(listed);
        };
        self.path_count
            .store(sample.paths.len() as u32, Ordering::Relaxed);
        if poller.configured_until.is_some_and(|until| at < until) {
            return Ok(Ok(sample));
        }

        let timeout = self.configuration_timeout();
        let read = tokio::time::timeout(timeout, poller.read_configuration(at, &sample.paths))
            .await
            .map_err(|_| timeout)?;
        Ok(read.map(|()| ServerSample {
            own_file: Arc::clone(&poller.own_file),
            ..sample
        }))
    }

    fn configuration_timeout(&self) -> Duration {
        self.timeout + CONFIG_TIMEOUT_PER_PATH * self.path_count.load(Ordering::Relaxed)
    }

    /// Returns whether any session count other than that of HLS has changed since the last poll. This
    /// is much cheaper than a full sample. Errors are ignored, because the next sample reports them.
    pub async fn session_count_changed(&self, clock: &Clock) -> bool {
        let at = clock.mono();
        let session_count_changed =
            async { self.poller.lock().await.session_count_changed(at).await };
        tokio::time::timeout(self.timeout, session_count_changed)
            .await
            .is_ok_and(|seen| seen.unwrap_or(false))
    }

    /// Disconnects one session. It is not an error if the session no longer exists.
    ///
    /// # Errors
    /// The same as for [`Self::sample`]. The session may have been disconnected despite an error.
    pub async fn disconnect(&self, protocol: Protocol, session: &str) -> Result<(), ServerProblem> {
        if session.is_empty()
            || !session
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-')
        {
            return Err(ServerProblem::UnexpectedResponse(format!(
                "{session:?} is not a valid session ID"
            )));
        }
        let path = format!("/v3/{}/kick/{session}", listing::list(protocol));
        self.request(Method::POST, path, "").await.map(drop)
    }

    /// Builds the error for a timeout. The timed-out request has been dropped together with its
    /// connection.
    fn timeout_error(&self, timeout: Duration) -> ServerProblem {
        ServerProblem::Unreachable(format!(
            "no complete response within {timeout:?}{}",
            // MediaMTX's `internal/auth` pauses for up to 4 s after wrong credentials.
            if self.has_credentials {
                "; MediaMTX also delays its response if mediamtx.user or mediamtx.password is wrong"
            } else {
                ""
            }
        ))
    }
}

impl Poller {
    async fn read_lists(&mut self, at: Mono) -> Result<ServerSample, ServerProblem> {
        let paths = listing::paths(&mut self.client).await?.ok_or_else(|| {
            ServerProblem::UnexpectedResponse(
                "404 for /v3/paths/list: does mediamtx.api point at MediaMTX's control API?"
                    .to_owned(),
            )
        })?;

        // Compare with the connection of the last poll, because a session count check may also have
        // opened a new connection since then. A new connection may mean that MediaMTX has
        // restarted.
        let connection = self.client.connections();
        if std::mem::replace(&mut self.connection, connection) != connection {
            self.off_until = Default::default();
            self.hls = HlsSessions::default();
            self.configured_until = None;
            self.own_file = Arc::default();
        }

        let mut sessions = Vec::new();
        let mut unlisted = Vec::new();
        // HLS comes first, so that little time passes in which a stream could start.
        let others = PROTOCOLS.into_iter().filter(|it| *it != Protocol::Hls);
        for protocol in [Protocol::Hls].into_iter().chain(others) {
            if self.off_until[protocol as usize].is_some_and(|until| at < until) {
                continue;
            }
            if protocol == Protocol::Hls
                && let Some(mut known) = self.hls.reuse(&paths, at)
            {
                sessions.append(&mut known);
                continue;
            }
            match listing::sessions(&mut self.client, protocol).await? {
                Some(mut of_kind) => {
                    if protocol == Protocol::Hls {
                        self.hls.last = Some((at, of_kind.clone()));
                    }
                    self.counts[protocol as usize] = of_kind.len();
                    sessions.append(&mut of_kind);
                }
                None => unlisted.push(protocol),
            }
        }

        disabled::confirm(&mut self.client, &unlisted).await?;
        for protocol in unlisted {
            self.off_until[protocol as usize] = Some(at + DISABLED_PROTOCOL_RETRY);
        }

        Ok(ServerSample {
            at,
            paths,
            sessions,
            own_file: Arc::clone(&self.own_file),
        })
    }

    async fn read_configuration(
        &mut self,
        at: Mono,
        paths: &[PathSample],
    ) -> Result<(), ServerProblem> {
        // A failure to read the global settings does not make the server unhealthy.
        let mut file = security::read(&mut self.client, &mut self.certificate)
            .await
            .unwrap_or_default();
        let marks = match listing::own_file(&mut self.client, &mut file).await {
            Err(ServerProblem::UnexpectedResponse(_)) => Marks::new(),
            read => read?,
        };

        // Once MediaMTX has been seen to use a local time zone, remember that. In a zone such as
        // London, winter timestamps look like UTC. Only a path created in summer then reveals the
        // zone, and that path may disappear.
        file.has_local_time |=
            self.own_file.has_local_time || paths.iter().any(|path| path.has_local_time);

        // Replace the `Arc` only on a change, so that consumers can compare pointers.
        if *self.own_file != file {
            self.own_file = Arc::new(file);
        }
        self.configured_until = Some(
            at + (CONFIG_POLL_INTERVAL + CONFIG_POLL_DELAY_PER_PATH * marks.len() as u32)
                .min(DISABLED_PROTOCOL_RETRY),
        );
        self.marks
            .send_if_modified(|known| std::mem::replace(known, marks) != *known);
        Ok(())
    }

    async fn session_count_changed(&mut self, at: Mono) -> Result<bool, ServerProblem> {
        let mut changed = false;
        // Without the paths, it is unknown whether HLS sessions can be listed safely.
        for protocol in PROTOCOLS.into_iter().filter(|it| *it != Protocol::Hls) {
            if self.off_until[protocol as usize].is_some_and(|until| at < until) {
                continue;
            }
            let count = listing::count(&mut self.client, protocol)
                .await?
                .unwrap_or(0);
            changed |= std::mem::replace(&mut self.counts[protocol as usize], count) != count;
        }
        Ok(changed)
    }
}
