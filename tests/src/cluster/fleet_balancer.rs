//! Runs `mtxfleet balancer`, and the HAProxy that it supervises, in front of the test cluster's
//! nodes.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_wire::{NodeId, Role};
use tokio::net::TcpStream;

use super::TestCluster;
use super::address::Loopback;
use super::balancer::{Statistics, send_command};
use super::media_server::Web;
use super::process::{Process, ProcessSpec};
use super::programs;
use super::wait::{TIMEOUT, wait_for};

/// The HAProxy backend that routes web players' requests to the agents.
const PLAYERS_BACKEND: &str = "distribution_players";

/// A running `mtxfleet balancer`. Dropping this stops it and its HAProxy.
#[derive(Debug)]
pub struct FleetBalancer {
    process: Process,
    /// The `mtxfleet balancer` processes that an upgrade has replaced. They are frozen rather than
    /// killed, because in these tests their child processes would exit with them.
    previous: Vec<Process>,
    spec: ProcessSpec,
    /// The address to which cameras publish.
    pub ingest: SocketAddr,
    /// The address from which workers and RTSP viewers read.
    pub live: SocketAddr,
    /// The HLS and WHEP addresses for browsers, if the test cluster was built with
    /// [`super::Builder::common_ports`].
    pub players: Option<[SocketAddr; 2]>,
    dir: PathBuf,
}

impl FleetBalancer {
    /// Starts a balancer that discovers nodes through the test cluster's agents, and waits until it
    /// routes to `nodes`.
    ///
    /// # Errors
    /// Fails if HAProxy or `setpriv` is not installed, or the balancer does not start.
    pub async fn start(name: &str, cluster: &TestCluster, nodes: &[NodeId]) -> Result<Self> {
        Self::start_with(name, cluster, nodes, &[]).await
    }

    /// Starts a balancer as [`Self::start`] does, with the extra command-line options in `more`.
    ///
    /// # Errors
    ///
    /// Fails if HAProxy or `setpriv` is not installed, or the balancer does not start.
    pub async fn start_with(
        name: &str,
        cluster: &TestCluster,
        nodes: &[NodeId],
        more: &[&str],
    ) -> Result<Self> {
        // The balancer's child processes normally outlive it. Run them through `setpriv`, so that
        // they exit with it and cannot outlive the test.
        Self::start_wrapped(name, cluster, nodes, more, "setpriv --pdeathsig TERM").await
    }

    /// Starts a balancer as [`Self::start`] does, but its child processes outlive the supervisor.
    /// They end when the balancer is drained, or after two minutes.
    ///
    /// # Errors
    ///
    /// Fails if a required program is not installed or the balancer does not start.
    pub async fn start_detached(
        name: &str,
        cluster: &TestCluster,
        nodes: &[NodeId],
    ) -> Result<Self> {
        Self::start_wrapped(
            name,
            cluster,
            nodes,
            &["--drain-delay", "1s"],
            "timeout 120",
        )
        .await
    }

    async fn start_wrapped(
        name: &str,
        cluster: &TestCluster,
        nodes: &[NodeId],
        more: &[&str],
        wrapper: &str,
    ) -> Result<Self> {
        let mut loopback = Loopback::next();
        let ingest = loopback.port()?;
        let live = loopback.port()?;
        let dir = cluster.directory().join(name);
        let web: Vec<_> = cluster
            .of_role(Role::Distribution)
            .filter_map(|node| node.server.at.web)
            .collect();
        let ports = |web: &Web| [web.hls.port(), web.whep.port()];
        let mut players = None;
        let mut for_players = String::new();
        if let Some([hls, whep]) = web
            .first()
            .map(ports)
            .filter(|common| web.iter().all(|web| ports(web) == *common))
        {
            let [by_hls, by_whep] = [loopback.port()?, loopback.port()?];
            players = Some([by_hls, by_whep]);
            for_players = format!(
                "--hls-bind {by_hls} --hls-port {hls} --whep-bind {by_whep} --whep-port {whep}"
            );
        }

        std::fs::create_dir(&dir)?;
        let wrap = |name: &str, program: &Path| -> Result<String> {
            let script = dir.join(name);
            let text = format!(
                "#!/bin/sh\necho $$ >\"$0.pid\"\nexec {wrapper} {} \"$@\"\n",
                program.display()
            );
            std::fs::write(&script, text)?;
            std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755))?;
            Ok(script.display().to_string())
        };
        let program = programs::of_workspace("mtxfleet")?;
        let haproxy = wrap("haproxy", &programs::find("haproxy")?)?;
        let rtsp = wrap("rtsp", &program)?;
        let agents = cluster.agent_urls().join(",");
        let bind = live.to_string();
        let spec = ProcessSpec::new(name, program)
            .args([
                "balancer",
                "--agents",
                &agents,
                "--name",
                name,
                "--distribution-bind",
                &bind,
            ])
            .args(["--ingestion-bind".to_owned(), ingest.to_string()])
            .args(["--dir".to_owned(), dir.display().to_string()])
            .args(["--haproxy", &haproxy, "--rtsp-program", &rtsp])
            .args(for_players.split_whitespace())
            .args(more.iter().copied());

        let process = Self::run(&spec, cluster, &dir.join("worker.token"))?;
        let balancer = Self {
            process,
            previous: Vec::new(),
            spec,
            ingest,
            live,
            players,
            dir,
        };
        balancer.wait_open(nodes).await?;
        Ok(balancer)
    }

    fn run(spec: &ProcessSpec, cluster: &TestCluster, token: &Path) -> Result<Process> {
        std::fs::write(token, cluster.worker_token())?;
        spec.clone()
            .args([
                "--worker-token-file".to_owned(),
                token.display().to_string(),
            ])
            .start(&cluster.logs())
    }

    /// Simulates an upgrade, in which a new RTSP proxy process takes over the connections. Waits
    /// until the old process exits.
    ///
    /// # Errors
    /// Fails if the old process keeps running.
    pub async fn upgrade(&mut self, cluster: &TestCluster) -> Result<()> {
        let old = self.rtsp_pid()?;
        self.process.freeze();
        // Start the balancer with a different token file. Changing any option makes it replace the
        // RTSP proxy, just as a new binary would.
        let new = Self::run(
            &self.spec,
            cluster,
            &self.dir.join(format!("worker-{old}.token")),
        )?;
        self.previous
            .push(std::mem::replace(&mut self.process, new));

        let has_ended = async || -> Result<()> {
            let stat = std::fs::read_to_string(format!("/proc/{old}/stat"))?;
            ensure!(
                stat.contains(") Z "),
                "still running; last lines of the log:\n{}",
                self.process.log_tail()
            );
            Ok(())
        };
        wait_for("the old RTSP proxy to exit", TIMEOUT, has_ended).await
    }

    /// Returns the process of `mtxfleet balancer` itself.
    pub const fn supervisor(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Whether the supervisor, the RTSP proxy and HAProxy have all exited.
    pub fn has_exited(&mut self) -> bool {
        let is_running = |name: &str| {
            let pid = std::fs::read_to_string(self.dir.join(name)).unwrap_or_default();
            std::fs::read_to_string(format!("/proc/{}/stat", pid.trim()))
                .is_ok_and(|stat| !stat.contains(") Z "))
        };
        !is_running("rtsp.pid") && !is_running("haproxy.pid") && self.process.ended().is_some()
    }

    #[must_use]
    pub fn statistics(&self) -> Statistics {
        Statistics::new(self.dir.join("stats.sock"))
    }

    /// Returns the PID of the RTSP proxy.
    ///
    /// # Errors
    /// Fails if the proxy has not started.
    pub fn rtsp_pid(&self) -> Result<u32> {
        Ok(std::fs::read_to_string(self.dir.join("rtsp.pid"))?
            .trim()
            .parse()?)
    }

    /// Returns the PID of the HAProxy worker that accepts new connections.
    ///
    /// # Errors
    /// Fails if HAProxy is not running.
    pub async fn haproxy_pid(&self) -> Result<u32> {
        let info = send_command(&self.dir.join("stats.sock"), "show info").await?;
        Ok(info
            .lines()
            .find_map(|line| line.strip_prefix("Pid: "))
            .context("no Pid")?
            .parse()?)
    }

    /// Routes the test cluster's browsers through this balancer instead of the cluster's own
    /// HAProxy.
    pub fn take_browsers(&self, cluster: &mut TestCluster) {
        if let Some((web, [hls, whep])) = cluster.balancer.web.as_mut().zip(self.players) {
            web.hls.bind = hls;
            web.whep.bind = whep;
        }
    }

    /// Waits until the balancer routes readers and players to each of these nodes.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_open(&self, nodes: &[NodeId]) -> Result<()> {
        wait_for(
            format!("{} to send readers to {nodes:?}", self.process.name()),
            TIMEOUT,
            async || -> Result<()> {
                let servers = self.statistics().servers().await?;
                for node in nodes {
                    let of_node = |(backend, server): &(String, String)| {
                        server == node.as_str() && backend != PLAYERS_BACKEND
                    };
                    let states: Vec<_> = servers.iter().filter(|(key, _)| of_node(key)).collect();
                    let is_open =
                        !states.is_empty() && states.iter().all(|(_, state)| state.status == "UP");
                    ensure!(is_open, "{node} is not up: {states:?}");
                }

                TcpStream::connect(self.live)
                    .await
                    .context("the RTSP port is not listening")?;
                Ok(())
            },
        )
        .await
        .with_context(|| {
            format!(
                "last lines of the balancer's log:\n{}",
                self.process.log_tail()
            )
        })
    }

    /// Kills the balancer and HAProxy, which drops all their connections, and restarts them after
    /// `duration`.
    ///
    /// # Errors
    /// Fails if they do not exit or cannot be restarted.
    pub async fn crash(&mut self, duration: Duration) -> Result<()> {
        self.process.kill();
        let ended = async || {
            if TcpStream::connect(self.live).await.is_err() {
                Ok(())
            } else {
                Err("still listening")
            }
        };
        wait_for("HAProxy to exit", TIMEOUT, ended).await?;
        tokio::time::sleep(duration).await;
        self.process.restart()
    }

    /// Reloads HAProxy. A new worker accepts connections, and the old worker keeps its existing
    /// ones.
    ///
    /// # Errors
    /// Fails if the master process does not respond.
    pub async fn reload(&self) -> Result<()> {
        send_command(&self.dir.join("master.sock"), "reload")
            .await
            .map(drop)
    }

    /// Suspends HAProxy for `duration`. A separate shell resumes it, even if the test has ended by
    /// then.
    ///
    /// # Errors
    /// Fails if HAProxy is not running.
    pub async fn suspend(&self, duration: Duration) -> Result<()> {
        let pid = self.haproxy_pid().await?;
        let script = format!(
            "kill -STOP {pid}; sleep {}; kill -CONT {pid}",
            duration.as_secs()
        );
        let status = tokio::process::Command::new("sh")
            .args(["-c", &script])
            .status()
            .await?;
        ensure!(
            status.success(),
            "cannot suspend HAProxy (pid {pid}): {status}"
        );

        Ok(())
    }
}
