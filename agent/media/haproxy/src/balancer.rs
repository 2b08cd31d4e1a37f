//! The supervisor's main loop. It polls an agent and HAProxy, writes HAProxy's files, and sends it
//! the changes.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mediamtx_config::Haproxy;
use mtxfleet_proxy::agents::Agents;
use mtxfleet_proxy::control_files::{DrainFile, Presence, set_faults};
use mtxfleet_proxy::drain::DrainSettings;
use mtxfleet_proxy::fleet::{Fleet, SAVED_FILE, server_name};
use mtxfleet_proxy::process::{Ports, Process, RtspSettings};
use mtxfleet_proxy::{certificate, offline};
use mtxfleet_wire::Role;
use mtxfleet_wire::{Mono, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::files::replace;
use crate::live::{self, Server};
use crate::program::{Program, Running};
use crate::reconcile::Reconciler;
use crate::settings::{Frontends, TRUSTED, description, trusted};
use crate::warmer::HlsWarmer;

/// The interval of the main loop. A new node gets traffic after at most this interval plus two
/// agent checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long to wait for a first response from an agent. After that, HAProxy is started with the
/// saved fleet.
const STARTUP_WAIT: Duration = Duration::from_secs(3);

const START_TIMEOUT: Duration = Duration::from_secs(20);

/// The minimum time between reloads, in case a reload did not have the intended effect.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Config {
    /// The URLs of some agents, as `http://host:port`. One reachable agent is enough.
    pub agents: Vec<String>,
    /// The bearer token for requests to the agents.
    pub token: Option<String>,
    pub frontends: Frontends,
    /// The directory for HAProxy's configuration, its sockets and the saved fleet.
    pub dir: PathBuf,
    pub haproxy: PathBuf,
    /// The program to start as the RTSP proxy process. It is this executable or a wrapper that runs
    /// it.
    pub rtsp: PathBuf,
    /// The file with the worker token, which is needed to read recordings.
    pub worker_token_file: Option<PathBuf>,
    /// The address on which the RTSP process serves its metrics.
    pub metrics: Option<SocketAddr>,
    /// The address on which the RTSP process serves `/readyz` and `/livez`.
    pub health: Option<SocketAddr>,
    pub drain: DrainSettings,
    pub relocation: Option<mtxfleet_proxy::relocation::RelocationSettings>,
    /// The number of the RTSP process's media threads.
    pub threads: Option<NonZeroUsize>,
}

/// The reason why the balancer cannot start. A running HAProxy is not affected.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("invalid HAProxy settings")]
    Setting(#[from] mediamtx_config::InvalidSetting),
    #[error("cannot create the HTTP client")]
    Http(#[from] reqwest::Error),
    #[error("cannot use the directory {0}; choose another with --dir")]
    Directory(PathBuf, #[source] io::Error),
    #[error(
        "cannot load the TLS certificate; --certificate must name a PEM file with the \
         certificate and its key"
    )]
    Certificate(#[source] io::Error),
    #[error("cannot start HAProxy")]
    AddressInUse(#[source] io::Error),
    #[error("the balancer did not start: {0}")]
    NotStarted(String),
}

/// The state that is saved across restarts of the balancer.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SavedFleet {
    pub fleet: Fleet,
    following: Reconciler,
}

impl SavedFleet {
    /// Loads the saved state, or returns an empty one if none was saved. `agent_count` is the
    /// number of configured agents.
    pub fn read(dir: &Path, agent_count: usize) -> Self {
        let text = std::fs::read_to_string(dir.join(SAVED_FILE)).unwrap_or_default();
        let saved: Self = serde_json::from_str(&text).unwrap_or_default();
        Self {
            fleet: saved.fleet.after_start(agent_count),
            ..saved
        }
    }
}

#[derive(Debug)]
pub struct Balancer {
    frontends: Frontends,
    dir: PathBuf,
    agents: Agents,
    warmer: Option<HlsWarmer>,
    program: Program,
    rtsp: Process,
    known: SavedFleet,
    /// Whether this HAProxy version positions servers in its consistent hash by a hash of their IDs
    /// (see [`Running::hashes_ids`]).
    hashes_ids: bool,
    has_lua: bool,
    /// The servers that HAProxy has, or had when it last ran.
    servers: Vec<Server>,
    description: String,
    /// The TLS certificate that HAProxy should use, or an empty string without TLS. It is part of
    /// the `description` hash, so a change reloads HAProxy.
    certificate: String,
    /// The TLS certificate that was on disk at the last poll. A renewed certificate is used only
    /// after two polls have read the same content.
    renewed: String,
    started: Instant,
    /// Whether HAProxy has been seen running since this process started.
    has_run: bool,
    has_checked_for_updates: bool,
    reloaded: Option<Instant>,
    /// The error from the last poll, so that a persistent error is logged only once.
    last_error: String,
    /// Holds the file lock that tells the RTSP process that the balancer has not been stopped.
    _running: std::fs::File,
}

impl Balancer {
    /// Creates a balancer and loads its saved state.
    ///
    /// # Errors
    /// Returns an [`Error`] if the directory, the certificate or the settings cannot be used.
    pub fn new(config: Config) -> Result<Self, Error> {
        let Config {
            agents,
            token,
            frontends,
            dir,
            haproxy,
            rtsp,
            worker_token_file,
            metrics,
            health,
            drain,
            relocation,
            threads,
        } = config;

        let failed = |error| Error::Directory(dir.clone(), error);
        std::fs::create_dir_all(&dir).map_err(failed)?;
        let dir = dir.canonicalize().map_err(failed)?;
        let certificate = certificate_of(&frontends).map_err(Error::Certificate)?;
        // A supervisor that kept retrying would count as running, and hide the error from the fleet.
        frontends
            .tls
            .iter()
            .try_for_each(|tls| certificate::check(&tls.certificate))
            .map_err(Error::Certificate)?;
        let running = Presence::Supervisor.announce(&dir).map_err(failed)?;
        if DrainFile::read(&dir).is_some_and(|drain| drain.until_restart) {
            DrainFile::remove(&dir).map_err(failed)?;
        }

        let warmer = HlsWarmer::new(&frontends, worker_token_file.clone())?;
        let rtsp_settings = RtspSettings {
            name: frontends.name.clone(),
            agents: agents.clone(),
            token: token.clone(),
            worker_token_file,
            binds: frontends
                .proxied()
                .filter(|_| !frontends.rtsp_by_haproxy)
                .collect(),
            certificate: frontends.tls.as_ref().map(|tls| tls.certificate.clone()),
            send_proxy: frontends.send_proxy,
            read_from_distribution: frontends.read_from_distribution,
            rtmp_port: frontends.rtmp_port,
            distribution_rtmp_port: frontends.rtmp_port_of(Role::Distribution),
            urls: frontends.urls(),
            offers: frontends.offers(),
            udp_port: frontends.udp_port,
            srt: frontends.srt,
            max_connections: frontends.max_connections,
            metrics,
            health,
            ports: Ports {
                for_cameras: frontends.ingestion.or(frontends.ingestion_rtmp).is_some(),
                for_viewers: frontends
                    .distribution
                    .or(frontends.distribution_rtmp)
                    .is_some(),
                in_haproxy: frontends.binds().next().is_some(),
            },
            haproxy_binds: frontends.binds().collect(),
            drain,
            relocation,
            threads,
            program: RtspSettings::executable_id().map_err(failed)?,
        };

        let program = Program::new(&haproxy, &dir);
        Ok(Self {
            description: description(&frontends, &dir, &certificate)?,
            renewed: certificate.clone(),
            certificate,
            agents: Agents::new(&agents, token)?,
            warmer,
            hashes_ids: program.hashes_ids(),
            has_lua: program.has_lua(),
            program,
            rtsp: Process::new(rtsp, &dir, rtsp_settings),
            known: SavedFleet::read(&dir, agents.len()),
            servers: live::servers(
                &std::fs::read_to_string(dir.join("servers.state")).unwrap_or_default(),
            ),
            started: Instant::now(),
            has_run: false,
            has_checked_for_updates: false,
            reloaded: None,
            last_error: String::new(),
            _running: running,
            frontends,
            dir,
        })
    }

    /// Returns once the RTSP proxy and HAProxy are running.
    ///
    /// # Errors
    /// Fails with the reason if they do not start in time.
    pub async fn start(&mut self) -> Result<(), Error> {
        loop {
            self.poll().await?;
            if self.rtsp.has_run() && (self.has_run || DrainFile::read(&self.dir).is_some()) {
                return Ok(());
            }
            if self.started.elapsed() > START_TIMEOUT {
                let reason = Some(self.last_error.as_str()).filter(|error| !error.is_empty());
                return Err(Error::NotStarted(
                    reason
                        .unwrap_or("the log lines above give the reason")
                        .to_owned(),
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Keeps HAProxy in sync with the fleet. It returns only if another process has taken HAProxy's
    /// ports. Dropping the future leaves HAProxy running.
    pub async fn run(mut self) -> Error {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if let Err(error) = self.poll().await {
                return error;
            }
        }
    }

    async fn poll(&mut self) -> Result<(), Error> {
        let failed = self.follow().await.err();
        let message = failed.as_ref().map(ToString::to_string).unwrap_or_default();

        // If HAProxy has just stopped, it releases its ports before the next poll. So fail only if
        // the same error occurs twice in a row.
        if let Some(error) =
            failed.filter(|error| error.kind() == io::ErrorKind::AddrInUse && !self.has_run)
            && message == self.last_error
        {
            return Err(Error::AddressInUse(error));
        }

        if message != self.last_error && !message.is_empty() {
            tracing::warn!("{message}");
        }
        self.last_error = message;
        Ok(())
    }

    async fn follow(&mut self) -> io::Result<()> {
        let (response, running) =
            tokio::join!(self.agents.poll(&self.known.fleet), self.program.poll());
        let now = Mono(self.started.elapsed());
        let running = running?;
        let is_our_fleet = response.as_ref().is_ok_and(|view| {
            self.known
                .fleet
                .accepts_response_from(self.agents.last(), view)
        });
        if let (Ok(view), true) = (&response, is_our_fleet) {
            self.known.fleet.merge(now, view);
        }
        self.agents.remove_displaced(&mut self.known.fleet);

        let renewal = self.poll_certificates();
        if let Some(Running {
            servers,
            hashes_ids,
            ..
        }) = &running
        {
            self.has_run = true;
            self.hashes_ids = *hashes_ids;
            self.servers.clone_from(servers);
            let is_up = |name: &str| {
                servers
                    .iter()
                    .any(|server| server.name == name && server.is_up)
            };
            self.known.fleet.forget(|id| is_up(&server_name(id)));
        }

        // Update the RTSP proxy process before HAProxy, because the proxy must have taken over the
        // RTSP ports if HAProxy is about to be reloaded without them.
        let has_other_settings = running
            .as_ref()
            .is_some_and(|running| running.description != self.description);
        let rtsp = self.rtsp.ensure_running(has_other_settings).await;
        set_faults(&self.dir, &self.faults(now, running.as_ref()));
        let are_ports_taken = rtsp
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);

        // Do not start HAProxy if another balancer has the ports, or if a drain has closed them.
        if running.is_none() && !self.rtsp.has_run() && are_ports_taken
            || DrainFile::read(&self.dir).is_some()
        {
            return rtsp;
        }

        match running {
            // No agent has reported the fleet yet, so leave HAProxy's servers unchanged.
            Some(_) if self.known.fleet.nodes.is_empty() => {}
            Some(running) => self.update_haproxy(now, &running).await?,
            None if is_our_fleet || now >= Mono(STARTUP_WAIT) => {
                let written = self.write();
                let started = self.start_haproxy().await;
                written.and(started)?;
            }
            None => {}
        }

        self.warm_streams(now).await;
        rtsp?;
        match response {
            Err(error) if !self.known.fleet.is_fresh(now) => {
                let error = mtxfleet_wire::with_causes(&error);
                Err(io::Error::other(format!(
                    "cannot update the list of nodes, so HAProxy keeps its current servers: {error}"
                )))
            }
            // Report a certificate error only after everything else, so that HAProxy's servers are
            // still updated while it uses its old certificate.
            _ => renewal,
        }
    }

    /// The old processes keep serving if new ones cannot start, so only the supervisor sees that.
    fn faults(&self, now: Mono, haproxy: Option<&Running>) -> Vec<String> {
        let fleet = &self.known.fleet;
        match haproxy {
            _ if DrainFile::read(&self.dir).is_some() => Vec::new(),
            _ if !self.rtsp.has_run() => vec!["its new options are not in effect".to_owned()],
            None => vec!["HAProxy is not running".to_owned()],
            Some(_) if !fleet.is_fresh(now) => Vec::new(),
            Some(haproxy) if haproxy.description != self.description => {
                vec!["HAProxy has not loaded the new options".to_owned()]
            }
            Some(haproxy) => live::unreachable_ports(&haproxy.servers, fleet),
        }
    }

    async fn start_haproxy(&mut self) -> io::Result<()> {
        // After a cancelled drain, HAProxy may still be finishing its sessions. A reload reopens
        // its ports.
        let may_reload = self.has_run
            && self
                .reloaded
                .is_none_or(|reloaded| reloaded.elapsed() >= MIN_RELOAD_INTERVAL);
        if may_reload && self.program.reload().await.is_ok() {
            self.reloaded = Some(Instant::now());
            return Ok(());
        }
        self.program.start(self.frontends.binds())
    }

    /// Opens the HLS streams of draining nodes on other nodes, so that they are ready when the
    /// viewers are disconnected.
    async fn warm_streams(&mut self, now: Mono) {
        let Some(warmer) = &mut self.warmer else {
            return;
        };
        let draining: BTreeSet<&NodeId> = self.known.fleet.draining().collect();
        if warmer.is_due(now, !draining.is_empty())
            && let Ok(streams) = self.agents.hls_streams_on(&draining).await
        {
            warmer.open(streams);
        }
    }

    /// Checks for a renewed certificate and updates `description`, the hash that triggers a reload
    /// of HAProxy. A new certificate is accepted only when two polls read the same content, because
    /// the file may be partly written.
    fn poll_certificates(&mut self) -> io::Result<()> {
        let found = certificate_of(&self.frontends).map(|found| {
            if found == self.renewed {
                self.certificate.clone_from(&found);
            }
            self.renewed = found;
        });
        let all = self.certificate.clone() + &trusted(&self.settings(), &self.known.fleet);
        self.description =
            description(&self.frontends, &self.dir, &all).map_err(io::Error::other)?;
        found
    }

    /// Updates a running HAProxy. The files are written first, because HAProxy can be restarted
    /// externally at any time.
    async fn update_haproxy(&mut self, now: Mono, running: &Running) -> io::Result<()> {
        let fleet = &self.known.fleet;
        let wanted = self.settings().live_servers();
        // A restart of the balancer is expected to apply security updates.
        let is_outdated =
            !std::mem::replace(&mut self.has_checked_for_updates, true) && running.is_outdated();
        let must_reload = is_outdated
            || running.description != self.description
            || live::must_reload(&running.servers, &wanted);
        let commands = self
            .known
            .following
            .step(now, fleet, &wanted, &running.servers);

        // Send the commands even if writing fails, so that a full disk does not keep clients from
        // healthy nodes.
        let written = self.write();

        // If the new HAProxy worker process rejects the settings, the old one keeps running.
        // Between reload attempts, the old one must still get commands.
        if must_reload
            && written.is_ok()
            && self
                .reloaded
                .is_none_or(|reloaded| reloaded.elapsed() >= MIN_RELOAD_INTERVAL)
        {
            self.reloaded = Some(Instant::now());
            tracing::info!("reloading HAProxy with new settings");
            return self.program.reload().await;
        }

        for command in commands {
            let answer = self.program.send(&command).await?;
            tracing::info!(answer, "sent a command to HAProxy: {command}");
        }
        written
    }

    fn settings(&self) -> Haproxy {
        let settings = self.frontends.settings(&self.known.fleet, &self.dir);
        Haproxy {
            description: Some(self.description.clone()),
            hashes_ids: self.hashes_ids,
            offline_script: settings.offline_script.filter(|_| self.has_lua),
            ..settings
        }
    }

    fn write(&mut self) -> io::Result<()> {
        self.write_files().map_err(|error| {
            io::Error::new(
                error.kind(),
                format!(
                    "cannot write HAProxy's files in {}: {error}",
                    self.dir.display()
                ),
            )
        })
    }

    fn write_files(&mut self) -> io::Result<()> {
        let fleet = &self.known.fleet;
        let settings = self.settings();
        let wanted = settings.live_servers();
        let starts = self
            .known
            .following
            .initial_states(fleet, &wanted, &self.servers);
        replace(
            &self.dir.join(SAVED_FILE),
            &serde_json::to_string(&self.known)?,
        )?;
        replace(&self.dir.join("servers.state"), &live::state_file(&starts))?;
        replace(&self.dir.join(offline::SCRIPT_FILE), offline::SCRIPT)?;
        replace(&self.dir.join(TRUSTED), &trusted(&settings, fleet))?;
        replace(
            &self.dir.join("haproxy.cfg"),
            &settings.render().map_err(io::Error::other)?,
        )
    }
}

/// Reads the configured certificate, or returns an empty string if TLS is not configured.
fn certificate_of(frontends: &Frontends) -> io::Result<String> {
    frontends.tls.as_ref().map_or_else(
        || Ok(String::new()),
        |tls| certificate::read(Path::new(&tls.certificate)),
    )
}
