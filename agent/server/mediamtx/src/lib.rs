//! MediaMTX: its API, sampled; sessions disconnected; streams kept warm.
//!
//! [`MediaMtx`] looks at the server once a second. A look is whole or it is a [`ServerProblem`]: a listing of which a
//! page is missing is never taken as complete, since a session that is not seen looks like one that has left.
//! [`Warmer`] keeps streams open by reading them.
//!
//! Reference: <https://mediamtx.org/docs/references/control-api>; shapes of v1.20.1 stand in `tests/`.

mod acting;
pub mod camera;
mod certificate;
pub mod checks;
mod client;
mod clients;
mod closing;
pub mod file;
#[doc(hidden)]
pub mod fuzzing;
mod listing;
mod looking;
mod openness;
mod paths_by_file;
mod pulls;
pub mod recorded;
mod removed_paths;
pub mod rtsp;
pub mod settings;
mod warm_reader;
mod warmer;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use hyper::Method;
use mtxfleet_node::server::sample::{FileWord, OwnFile, PathSample, Protocol, ServerProblem, ServerSample};
use mtxfleet_sys::clock::Clock;
use tokio::sync::{Mutex, watch};
use url::Url;

pub use client::SettingsError;
pub use clients::ClientSession;
pub use looking::look_at_server;
pub use mtxfleet_config_reader::Credentials;
pub use mtxfleet_sys::rfc3339;
pub use paths_by_file::PathsByFile;
pub use pulls::{MARK, MARK_KEY, Pulls, camera_path};
pub use recorded::{Deletable, KEPT_AT_MOST};
pub use removed_paths::{Configurations, RemovedPaths};
pub use warmer::{Warmer, WarmerSettings};

use self::client::Client;
use self::listing::PROTOCOLS;
use self::paths_by_file::Marks;
use mtxfleet_wire::Mono;

/// A list of a protocol that is off (the server answers 404) is asked again after this long. A new connection to the
/// API, which a restart of the server makes, asks for all of them at once.
const ASK_AGAIN: Duration = Duration::from_secs(60);

/// Its configuration is read so often, since it takes up a file that was changed and keeps its connections; with many paths in it
/// less often, as MediaMTX writes 2 KiB for each.
const READ_EVERY: Duration = Duration::from_secs(5);
const FOR_EACH_PATH: Duration = Duration::from_millis(50);

/// A server that answered oddly and then not at all is taken for one that takes its time; after so long it is away.
const ODD_FOR: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub struct MediaMtxSettings {
    /// `http://host:port` of the control API.
    pub api: Url,
    /// For a server whose `authInternalUsers` asks them of whoever uses `action: api`.
    pub credentials: Option<Credentials>,
    /// Bound on a whole look at the server, or on one disconnection.
    pub timeout: Duration,
}

/// The control API of the MediaMTX beside this agent. Keeps one connection for looking and one for acting, so that a
/// disconnection does not wait for a listing.
#[derive(Debug)]
pub struct MediaMtx {
    timeout: Duration,
    has_credentials: bool,
    looking: Mutex<Looking>,
    acting: Mutex<Client>,
    /// Held while the paths of cameras are changed, and while its file is.
    pub configuring: Mutex<()>,
    /// Held after a change of its file, while it would not notice another.
    pub deaf: Arc<Mutex<()>>,
    pub file_word: watch::Sender<FileWord>,
    /// Changes whenever the server may have been started again, and answers.
    starts: watch::Sender<u64>,
    /// As they were compared last. Changes when a look finds others.
    marks: watch::Sender<Marks>,
    /// Its port for RTSP through TLS where it speaks nothing else, as last seen; 0 where it does.
    pub tls_only_at: Arc<AtomicU16>,
    known_users: Mutex<clients::KnownUsers>,
}

#[derive(Debug)]
struct Looking {
    client: Client,
    /// Which of its connections the last look went through.
    connection: u64,
    /// For each of [`PROTOCOLS`]: until when its list is not asked, as its protocol is off.
    off_until: [Option<Mono>; PROTOCOLS.len()],
    /// How many sessions of each kind the last look, or glance, saw.
    counts: [usize; PROTOCOLS.len()],
    /// Until when its configuration is believed to be as it was read last.
    configured_until: Option<Mono>,
    own_file: Arc<OwnFile>,
    certificate: certificate::CertificateProbe,
    marks: watch::Sender<Marks>,
    /// What was odd about the last answer, if it was, and when that was.
    odd: Option<(Mono, String)>,
}

impl MediaMtx {
    /// Opens no connection yet.
    ///
    /// # Errors
    /// When `api` is not an `http` URL with a host, or holds credentials of its own.
    pub fn new(settings: MediaMtxSettings) -> Result<Self, SettingsError> {
        let client = || Client::new(&settings.api, settings.credentials.as_ref());
        let marks = watch::Sender::default();
        Ok(Self {
            timeout: settings.timeout,
            has_credentials: settings.credentials.is_some(),
            looking: Mutex::new(Looking {
                client: client()?,
                connection: 0,
                off_until: Default::default(),
                counts: Default::default(),
                configured_until: None,
                own_file: Arc::default(),
                certificate: certificate::CertificateProbe::default(),
                marks: marks.clone(),
                odd: None,
            }),
            acting: Mutex::new(client()?),
            configuring: Mutex::default(),
            deaf: Arc::default(),
            file_word: watch::Sender::default(),
            starts: watch::Sender::default(),
            marks,
            tls_only_at: Arc::default(),
            known_users: Mutex::default(),
        })
    }

    /// Its file has changed.
    pub async fn read_again(&self) {
        self.looking.lock().await.configured_until = None;
    }

    /// All paths, and all sessions of the protocols that are on.
    ///
    /// # Errors
    /// [`ServerProblem::Away`] without connection or without the whole answer in time; [`ServerProblem::Odd`] when
    /// what comes is not what MediaMTX says, or was not lately and nothing has come since. The next call starts afresh.
    pub async fn sample(&self, clock: &Clock) -> Result<ServerSample, ServerProblem> {
        let at = clock.mono();
        let look = async {
            let mut looking = self.looking.lock().await;
            let seen = looking.look(at).await;
            looking.odd = if let Err(ServerProblem::Odd(why)) = &seen { Some((at, why.clone())) } else { None };
            if seen.is_ok() {
                let connection = looking.connection;
                self.starts.send_if_modified(|known| std::mem::replace(known, connection) != connection);
            }
            seen
        };
        match tokio::time::timeout(self.timeout, look).await {
            Ok(sample) => sample.map(|mut sample| {
                self.tls_only_at.store(sample.own_file.tls_only_at.unwrap_or_default(), Ordering::Relaxed);
                let word = self.file_word.borrow();
                if *word != FileWord::default() {
                    Arc::make_mut(&mut sample.own_file).word.clone_from(&word);
                }
                sample
            }),
            // MediaMTX answers wrong credentials after a pause of up to 4 s: that is no absence.
            Err(_) => Err(match &self.looking.lock().await.odd {
                Some((answered, why)) if at.since(*answered) < ODD_FOR => ServerProblem::Odd(why.clone()),
                _ => self.too_late(),
            }),
        }
    }

    /// Whether the number of sessions is another than at the last look: a fraction of a look's work. What goes wrong is for
    /// the next look to find.
    pub async fn glance(&self, clock: &Clock) -> bool {
        let at = clock.mono();
        let glance = async { self.looking.lock().await.glance(at).await };
        tokio::time::timeout(self.timeout, glance).await.is_ok_and(|seen| seen.unwrap_or(false))
    }

    /// Disconnects one session. One that is gone already is no error.
    ///
    /// # Errors
    /// As [`Self::sample`]; the session may have been disconnected all the same.
    pub async fn disconnect(&self, protocol: Protocol, session: &str) -> Result<(), ServerProblem> {
        if session.is_empty() || !session.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
            return Err(ServerProblem::Odd(format!("{session:?} is no session id")));
        }
        let path = format!("/v3/{}/kick/{session}", listing::list(protocol));
        self.ask(Method::POST, path, "").await.map(drop)
    }

    /// The exchange that ran out of time was dropped with its connection.
    fn too_late(&self) -> ServerProblem {
        ServerProblem::Away(format!(
            "no whole answer within {:?}{}",
            self.timeout,
            // internal/auth of MediaMTX pauses up to 4 s after wrong credentials.
            if self.has_credentials {
                "; it also pauses so after a wrong mediamtx.user or mediamtx.password"
            } else {
                ""
            }
        ))
    }
}

impl Looking {
    async fn look(&mut self, at: Mono) -> Result<ServerSample, ServerProblem> {
        let paths = listing::paths(&mut self.client).await?.ok_or_else(|| {
            ServerProblem::Odd("404 for /v3/paths/list: does mediamtx.api point at MediaMTX's control API?".to_owned())
        })?;
        // A glance may have opened it.
        let connection = self.client.connections();
        if std::mem::replace(&mut self.connection, connection) != connection {
            self.off_until = Default::default();
            (self.configured_until, self.own_file) = (None, Arc::default());
        }
        let mut sessions = Vec::new();
        for protocol in PROTOCOLS {
            let off_until = &mut self.off_until[protocol as usize];
            if off_until.is_some_and(|until| at < until) {
                continue;
            }
            match listing::sessions(&mut self.client, protocol).await? {
                Some(mut of_kind) => {
                    self.counts[protocol as usize] = of_kind.len();
                    sessions.append(&mut of_kind);
                }
                None => *off_until = Some(at + ASK_AGAIN),
            }
        }
        if self.configured_until.is_none_or(|until| at >= until) {
            self.read_configuration(at, &paths).await?;
        }
        Ok(ServerSample { at, paths, sessions, own_file: Arc::clone(&self.own_file) })
    }

    async fn read_configuration(&mut self, at: Mono, paths: &[PathSample]) -> Result<(), ServerProblem> {
        // What it does not say is no illness.
        let mut file = openness::read(&mut self.client, &mut self.certificate).await.unwrap_or_default();
        let marks = match listing::own_file(&mut self.client, &mut file).await {
            Err(ServerProblem::Odd(_)) => Marks::new(),
            read => read?,
        };
        // London has UTC in winter: a server that was started then is known by a camera that came in summer, also when that has gone.
        file.has_local_time |= self.own_file.has_local_time || paths.iter().any(|path| path.has_local_time);
        // Whoever shares it need not compare.
        if *self.own_file != file {
            self.own_file = Arc::new(file);
        }
        self.configured_until = Some(at + (READ_EVERY + FOR_EACH_PATH * marks.len() as u32).min(ASK_AGAIN));
        self.marks.send_if_modified(|known| std::mem::replace(known, marks) != *known);
        Ok(())
    }

    async fn glance(&mut self, at: Mono) -> Result<bool, ServerProblem> {
        let mut changed = false;
        for protocol in PROTOCOLS {
            if self.off_until[protocol as usize].is_some_and(|until| at < until) {
                continue;
            }
            let count = listing::count(&mut self.client, protocol).await?.unwrap_or(0);
            changed |= std::mem::replace(&mut self.counts[protocol as usize], count) != count;
        }
        Ok(changed)
    }
}
