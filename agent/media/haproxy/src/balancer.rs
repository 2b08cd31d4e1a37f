//! The loop: hears an agent, looks at HAProxy, writes its files and tells it what has changed.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mediamtx_config::Haproxy;
use mtxfleet_proxy::agents::Agents;
use mtxfleet_proxy::fleet::{Fleet, SAVED_FILE, server_name};
use mtxfleet_proxy::process::{Process, RtspSettings};
use mtxfleet_wire::{Mono, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::certificate;
use crate::files::replace;
use crate::following::Following;
use crate::live::{self, Server};
use crate::opener::Opener;
use crate::program::{Program, Running};
use crate::settings::{Frontends, TRUSTED, description, trusted};

/// A launched node is in HAProxy after this and two checks of its agent at most.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// HAProxy waits for the first agent so long; then it is started with what is known from before.
const HEAR_FIRST: Duration = Duration::from_secs(3);

/// A reload that did not help is not tried again before.
const RELOAD_AGAIN: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Config {
    /// `http://host:port` of any agents; one that answers is enough.
    pub agents: Vec<String>,
    /// Sent to them as a bearer token.
    pub token: Option<String>,
    pub frontends: Frontends,
    /// Holds HAProxy's file, its sockets and what is known.
    pub dir: PathBuf,
    pub haproxy: PathBuf,
    /// What serves RTSP: this program's own file, or one that runs it.
    pub rtsp: PathBuf,
    /// For recordings.
    pub worker_token_file: Option<PathBuf>,
    /// Where the figures of RTSP are.
    pub metrics: Option<SocketAddr>,
}

/// Why the balancer cannot start; HAProxy is as it was.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("HAProxy cannot be set up so")]
    Setting(#[from] mediamtx_config::InvalidSetting),
    #[error("no client for HTTP")]
    Http(#[from] reqwest::Error),
    #[error("the folder {0} cannot be used; name one with --dir")]
    Folder(PathBuf, #[source] io::Error),
    #[error("HAProxy has nothing to show; --certificate names a PEM file with the certificate and its key")]
    Certificate(#[source] io::Error),
    #[error("HAProxy is not started")]
    Taken(#[source] io::Error),
}

/// What outlasts this program.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SavedFleet {
    pub fleet: Fleet,
    following: Following,
}

impl SavedFleet {
    /// At the start of a process to which so many agents were `named`; nothing where none was saved.
    pub fn read(dir: &Path, named: usize) -> Self {
        let text = std::fs::read_to_string(dir.join(SAVED_FILE)).unwrap_or_default();
        let saved: Self = serde_json::from_str(&text).unwrap_or_default();
        Self { fleet: saved.fleet.after_start(named), ..saved }
    }
}

#[derive(Debug)]
pub struct Balancer {
    frontends: Frontends,
    dir: PathBuf,
    agents: Agents,
    opener: Option<Opener>,
    program: Program,
    rtsp: Process,
    known: SavedFleet,
    /// HAProxy does ([`Running::hashes_ids`]).
    hashes_ids: bool,
    /// What HAProxy has, or had when it ran last.
    servers: Vec<Server>,
    description: String,
    /// As the description has it; empty where there is no TLS.
    certificate: String,
    /// As it was seen last.
    renewed: String,
    started: Instant,
    /// HAProxy has, since then.
    has_run: bool,
    reloaded: Option<Instant>,
    /// What was wrong at the last look, said once.
    last_error: String,
}

impl Balancer {
    /// Reads what was known before.
    ///
    /// # Errors
    /// [`Error`].
    pub fn new(config: Config) -> Result<Self, Error> {
        let Config { agents, token, frontends, dir, haproxy, rtsp, worker_token_file, metrics } = config;
        let failed = |error| Error::Folder(dir.clone(), error);
        std::fs::create_dir_all(&dir).map_err(failed)?;
        let dir = dir.canonicalize().map_err(failed)?;
        let certificate = certificate_of(&frontends).map_err(Error::Certificate)?;
        let of_rtsp = RtspSettings {
            name: frontends.name.clone(),
            agents: agents.clone(),
            token: token.clone(),
            worker_token_file,
            binds: frontends.rtsp().filter(|_| !frontends.rtsp_by_haproxy).collect(),
            certificate: frontends.tls.as_ref().map(|tls| tls.certificate.clone()),
            send_proxy: frontends.send_proxy,
            max_connections: frontends.max_connections,
            metrics,
            program: RtspSettings::this_program().map_err(failed)?,
        };
        let program = Program::new(&haproxy, &dir);
        Ok(Self {
            description: description(&frontends, &dir, &certificate)?,
            renewed: certificate.clone(),
            certificate,
            agents: Agents::new(&agents, token)?,
            opener: Opener::new(&frontends)?,
            hashes_ids: program.hashes_ids(),
            program,
            rtsp: Process::new(rtsp, &dir, of_rtsp),
            known: SavedFleet::read(&dir, agents.len()),
            servers: live::servers(&std::fs::read_to_string(dir.join("servers.state")).unwrap_or_default()),
            started: Instant::now(),
            has_run: false,
            reloaded: None,
            last_error: String::new(),
            frontends,
            dir,
        })
    }

    /// Follows the fleet for ever, unless another HAProxy is where its own is to be. Dropping it leaves HAProxy as it is, at work.
    pub async fn run(mut self) -> Error {
        let mut ticks = interval(LOOK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let failed = self.follow().await.err();
            let message = failed.as_ref().map(ToString::to_string).unwrap_or_default();
            // A HAProxy that was only just ended lets go of its ports before the second look.
            if let Some(error) = failed.filter(|error| error.kind() == io::ErrorKind::AddrInUse && !self.has_run)
                && message == self.last_error
            {
                return Error::Taken(error);
            }
            if message != self.last_error && !message.is_empty() {
                tracing::warn!("{message}");
            }
            self.last_error = message;
        }
    }

    async fn follow(&mut self) -> io::Result<()> {
        let (heard, running) = tokio::join!(self.agents.ask(&self.known.fleet), self.program.look());
        let (now, running) = (Mono(self.started.elapsed()), running?);
        let is_led = heard.as_ref().is_ok_and(|view| self.known.fleet.is_led_by(self.agents.last(), &view.cluster));
        if let (Ok(view), true) = (&heard, is_led) {
            self.known.fleet.hear(now, view);
        }
        let renewal = self.look_at_certificates();
        if let Some(Running { servers, hashes_ids, .. }) = &running {
            self.has_run = true;
            self.hashes_ids = *hashes_ids;
            self.servers.clone_from(servers);
            let is_up = |name: &str| servers.iter().any(|server| server.name == name && server.is_up);
            self.known.fleet.forget(|id| is_up(&server_name(id)));
        }
        // Before HAProxy is told that RTSP is not its own any more.
        let has_others = running.as_ref().is_some_and(|running| running.description != self.description);
        let rtsp = self.rtsp.tend(has_others).await;
        if running.is_none() && !self.rtsp.has_run() {
            // Another balancer has the ports: HAProxy is not to be beside it either.
            rtsp.as_ref().map_err(|error| io::Error::new(error.kind(), error.to_string()))?;
        }
        match running {
            // Nobody has said yet whom it is to have.
            Some(_) if self.known.fleet.nodes.is_empty() => {}
            Some(running) => self.tell(now, &running).await?,
            None if is_led || now >= Mono(HEAR_FIRST) => {
                let written = self.write();
                let started = self.program.start(self.frontends.binds());
                written.and(started)?;
            }
            None => {}
        }
        self.open_ahead(now).await;
        rtsp?;
        match heard {
            Err(error) if !self.known.fleet.is_fresh(now) => {
                let error = mtxfleet_wire::with_causes(&error);
                Err(io::Error::other(format!("no agent answers, and HAProxy keeps what it has: {error}")))
            }
            // The fleet is followed all the same, with the certificate that HAProxy has.
            _ => renewal,
        }
    }

    /// Once a draining node's viewers are cut, what they watch is open elsewhere.
    async fn open_ahead(&mut self, now: Mono) {
        let Some(opener) = &mut self.opener else { return };
        let draining: BTreeSet<&NodeId> = self.known.fleet.draining().collect();
        if opener.is_due(now, !draining.is_empty())
            && let Ok(streams) = self.agents.played_at(&draining).await
        {
            opener.open(streams);
        }
    }

    /// A renewed one is taken once it was the same twice: whoever writes it may be in the middle of that.
    fn look_at_certificates(&mut self) -> io::Result<()> {
        let found = certificate_of(&self.frontends).map(|found| {
            if found == self.renewed {
                self.certificate.clone_from(&found);
            }
            self.renewed = found;
        });
        let all = self.certificate.clone() + &trusted(&self.settings(), &self.known.fleet);
        self.description = description(&self.frontends, &self.dir, &all).map_err(io::Error::other)?;
        found
    }

    /// HAProxy may be started by anybody at any time: its files are written before it is told.
    async fn tell(&mut self, now: Mono, running: &Running) -> io::Result<()> {
        let fleet = &self.known.fleet;
        let wanted = self.settings().live_servers();
        let must_reload = running.description != self.description || live::must_reload(&running.servers, &wanted);
        let orders = self.known.following.step(now, fleet, &wanted, &running.servers);
        // A full disk keeps nobody from a node that is well.
        let written = self.write();
        // A worker that refuses the new settings leaves the old one at work, which is to follow the fleet all the same.
        if must_reload && written.is_ok() && self.reloaded.is_none_or(|reloaded| reloaded.elapsed() >= RELOAD_AGAIN) {
            self.reloaded = Some(Instant::now());
            tracing::info!("HAProxy is told to reload, with other settings");
            return self.program.reload().await;
        }
        for order in orders {
            let answer = self.program.tell(&order).await?;
            tracing::info!(answer, "HAProxy was told: {order}");
        }
        written
    }

    fn settings(&self) -> Haproxy {
        let settings = self.frontends.settings(&self.known.fleet, &self.dir);
        Haproxy { description: Some(self.description.clone()), hashes_ids: self.hashes_ids, ..settings }
    }

    fn write(&self) -> io::Result<()> {
        let in_folder = |error: io::Error| {
            io::Error::new(error.kind(), format!("cannot write HAProxy's files in {}: {error}", self.dir.display()))
        };
        self.write_files().map_err(in_folder)
    }

    fn write_files(&self) -> io::Result<()> {
        let fleet = &self.known.fleet;
        let settings = self.settings();
        let wanted = settings.live_servers();
        let starts = self.known.following.starts(fleet, &wanted, &self.servers);
        replace(&self.dir.join(SAVED_FILE), &serde_json::to_string(&self.known)?)?;
        replace(&self.dir.join("servers.state"), &live::state_file(&starts))?;
        replace(&self.dir.join(TRUSTED), &trusted(&settings, fleet))?;
        replace(&self.dir.join("haproxy.cfg"), &settings.render().map_err(io::Error::other)?)
    }
}

/// Empty where nobody comes through TLS.
fn certificate_of(frontends: &Frontends) -> io::Result<String> {
    frontends.tls.as_ref().map_or_else(|| Ok(String::new()), |tls| certificate::read(Path::new(&tls.certificate)))
}
