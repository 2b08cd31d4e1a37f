//! `mtxfleet balancer` runs a load balancer whose backends follow the fleet's membership. This
//! module only parses flags. The `mtxfleet-haproxy` and `mtxfleet-proxy` crates do the work.

use std::net::IpAddr;
use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use mediamtx_config::Tls;
use mtxfleet_config::units;
use mtxfleet_daemon::adapter::certificates;
use mtxfleet_daemon::adapter::systemd::Systemd;
use mtxfleet_daemon::process::{init_default_logging, stop_signal};
use mtxfleet_haproxy::{Config, Frontends};
use mtxfleet_proxy::drain::DrainSettings;
use mtxfleet_proxy::process::{RtspSettings, finish_stop};
use mtxfleet_proxy::relocation::RelocationSettings;
use mtxfleet_proxy::srt::SrtPorts;
use mtxfleet_wire::decode_text;

use super::exit::Exit;
use super::init::host;
use super::player_ports::PlayerPorts;

#[derive(Debug, clap::Args)]
pub struct Balancer {
    /// Comma-separated agent URLs (http://host:port). One reachable agent is enough to discover the
    /// others.
    #[arg(long, env = "MTXFLEET_AGENTS", value_delimiter = ',', required = true)]
    agents: Vec<String>,
    /// File with a bearer token for the agents in --agents, if a proxy in front of them requires
    /// one.
    #[arg(long)]
    token_file: Option<PathBuf>,
    /// Unique name of this load balancer. Drains wait for it by this name. Use NAME.ZONE to prefer
    /// nodes in that zone (`node.zone`) while they have capacity [default: the host name].
    #[arg(long)]
    name: Option<String>,
    /// Host name or IP address at which clients reach this balancer. Commands print it in URLs
    /// unless there is a --floating-address [default: this machine's address].
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// IP address that keepalived moves between balancers. If this machine has it, a drain
    /// immediately disconnects the clients that cannot follow the address.
    #[arg(long, value_name = "IP")]
    floating_address: Option<IpAddr>,
    /// Address on which to take over the connections of the floating address. All balancers must
    /// use the same port, and share their machines with nodes.
    #[arg(long, value_name = "ADDRESS", requires = "floating_address")]
    relocation_bind: Option<SocketAddr>,
    /// The socket of `mtxfleet socket-mover`, which --relocation-bind needs.
    #[arg(long, value_name = "PATH", default_value = super::socket_mover::SOCKET)]
    socket_mover: PathBuf,
    /// Address to listen on for cameras that publish over RTSP.
    #[arg(long, required_unless_present = "distribution_bind")]
    ingestion_bind: Option<SocketAddr>,
    /// Address to listen on for RTSP viewers and workers. It may be the same as --ingestion-bind.
    #[arg(long)]
    distribution_bind: Option<SocketAddr>,
    #[command(flatten)]
    players: PlayerPorts,
    /// Let RTSP clients use UDP, with RTP on this port and RTCP on the next. Leave it off behind a
    /// TCP load balancer, so that clients fall back to TCP.
    #[arg(long, env = "MTXFLEET_UDP_PORT", value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..65535))]
    udp_port: Option<u16>,
    /// UDP address to listen on for SRT publishers and viewers.
    #[arg(long)]
    srt_bind: Option<SocketAddr>,
    /// SRT port of the nodes.
    #[arg(long, default_value_t = 8890)]
    srt_port: u16,
    /// SRT port of the distribution nodes [default: --srt-port].
    #[arg(long)]
    distribution_srt_port: Option<u16>,
    /// Address to listen on for workers that cannot reach an agent directly. Pass it to those
    /// workers as `agents`.
    #[arg(long)]
    agents_bind: Option<SocketAddr>,
    /// PEM file with a certificate and its key. HLS, WHEP and the agent API are then served over
    /// TLS only. A changed file is reloaded without disconnecting clients. The key may also be in
    /// FILE.key.
    #[arg(long, value_name = "FILE")]
    certificate: Option<PathBuf>,
    /// Address to listen on for viewers that use RTSP over TLS, in addition to --distribution-bind.
    #[arg(long, requires = "certificate", requires = "distribution_bind")]
    rtsps_bind: Option<SocketAddr>,
    /// Address to listen on for cameras that use RTSP over TLS, in addition to --ingestion-bind.
    #[arg(long, requires = "certificate", requires = "ingestion_bind")]
    ingestion_rtsps_bind: Option<SocketAddr>,
    /// Send client addresses to the nodes' RTSP and RTMP servers with the PROXY protocol. First add
    /// this machine to `access.balancers` on every node.
    #[arg(long)]
    send_proxy: bool,
    /// Do not serve the camera pages at the HLS and WHEP ports. They list streams and play
    /// recordings.
    #[arg(long)]
    no_camera_pages: bool,
    /// Route RTSP and RTMP publishers through HAProxy instead of the built-in proxy. Cameras and
    /// viewers are then disconnected when their node drains or fails.
    #[arg(long)]
    rtsp_by_haproxy: bool,
    /// Read RTSP viewers' streams from distribution nodes. By default, they are read from the
    /// ingestion node that has the camera.
    #[arg(long)]
    read_from_distribution: bool,
    /// File with the worker token (`http.worker_token`). With it, the balancer fills gaps from
    /// recordings when a node fails, and reports its clients to the fleet [default: worker.token in
    /// /etc/mtxfleet-lb or /etc/mtxfleet, if readable].
    #[arg(long, value_name = "FILE")]
    worker_token_file: Option<PathBuf>,
    /// Address to serve the RTSP proxy's Prometheus metrics on [default: disabled].
    #[arg(long)]
    metrics: Option<SocketAddr>,
    /// Address to serve /readyz and /livez on, for keepalived, a cloud load balancer or Kubernetes.
    /// /readyz fails from the start of a drain [default: disabled].
    #[arg(long)]
    health_bind: Option<SocketAddr>,
    /// How long a drain keeps accepting connections after /readyz starts to fail. It must be longer
    /// than the load balancer in front needs to notice.
    #[arg(long, value_name = "TIME", value_parser = units::duration, default_value = "10s")]
    drain_delay: Duration,
    /// Number of clients that a drain disconnects per second. A drain with a time limit may go
    /// faster.
    #[arg(long, value_name = "CLIENTS", default_value = "20")]
    drain_rate: NonZeroU32,
    /// On SIGTERM, drain within this time and then exit with all child processes. Use it in
    /// containers [default: the child processes keep serving].
    #[arg(long, value_name = "TIME", value_parser = units::duration)]
    drain_on_stop: Option<Duration>,
    /// Number of threads that forward RTSP media [default: one per core].
    #[arg(long)]
    threads: Option<NonZeroUsize>,
    /// Maximum number of concurrent connections. Each uses two file descriptors [default: as many
    /// as the open file limit allows].
    #[arg(long)]
    max_connections: Option<u32>,
    /// Directory for the HAProxy configuration, control sockets and cached fleet membership.
    #[arg(
        long,
        env = "MTXFLEET_BALANCER_DIR",
        default_value = "/var/lib/mtxfleet-balancer"
    )]
    dir: PathBuf,
    /// Path to HAProxy 2.6 or later.
    #[arg(long, default_value = "haproxy")]
    haproxy: PathBuf,
    /// Executable to run as the RTSP proxy process [default: this executable].
    #[arg(long, hide = true)]
    rtsp_program: Option<PathBuf>,
}

/// The RTSP proxy process. `mtxfleet balancer` starts it.
#[derive(Debug, clap::Args)]
pub struct BalancerRtsp {
    #[arg(long)]
    dir: PathBuf,
}

impl BalancerRtsp {
    pub async fn run(self) -> anyhow::Result<()> {
        init_default_logging();
        let settings = std::io::read_to_string(std::io::stdin())?;
        let settings: RtspSettings = serde_json::from_str(&settings).context(
            "cannot parse the settings on standard input; this command is internal to \
                 `mtxfleet balancer`",
        )?;
        mtxfleet_connections::threads::start(settings.threads)
            .context("cannot start the media threads")?;
        Ok(mtxfleet_proxy::server::run(settings, &self.dir).await?)
    }
}

/// Fails unless the balancer with this `--health-bind` address is ready.
pub async fn check_ready(address: SocketAddr) -> anyhow::Result<()> {
    let client = mtxfleet_sys::agent_credentials::direct_to(Vec::new())
        .timeout(Duration::from_secs(2))
        .build()?;
    let response = client
        .get(format!("http://{address}/readyz"))
        .send()
        .await
        .context("the balancer is not running")?;
    anyhow::ensure!(
        response.status().is_success(),
        "the balancer is not ready: {}",
        response.text().await?.trim()
    );
    Ok(())
}

/// Returns the first readable default token file: the balancer's own copy, then the copy that every
/// node has.
fn default_worker_token_file() -> Option<PathBuf> {
    let files = [
        "/etc/mtxfleet-lb/worker.token",
        "/etc/mtxfleet/worker.token",
    ]
    .map(PathBuf::from);
    files.into_iter().find(|file| std::fs::read(file).is_ok())
}

/// Checks that the systemd unit has passed on everything in its file of options.
fn check_options_file() -> anyhow::Result<()> {
    let text = std::env::var_os("MTXFLEET_BALANCER_FILE")
        .and_then(|file| std::fs::read_to_string(file).ok());
    let used = Vec::from_iter(std::env::args()).join(" ");
    super::up::balancer_file::check_all_used(&text.unwrap_or_default(), &used)
}

impl Balancer {
    pub async fn run(self) -> anyhow::Result<()> {
        init_default_logging();
        check_options_file().map_err(|error| Exit::Refused.with(error.to_string()))?;
        let stopped = stop_signal()?;
        let certificate = self.certificate.clone();
        let dir = self.dir.clone();
        let drain_within = self.drain_on_stop;
        let systemd = Systemd::from_env();
        let mut balancer = match self
            .config()
            .and_then(|config| Ok(mtxfleet_haproxy::Balancer::new(config)?))
        {
            // The unit does not restart after this exit code. A missing file may still appear, so
            // it is retried.
            Err(error)
                if systemd.is_some()
                    && matches!(
                        error.downcast_ref(),
                        Some(mtxfleet_haproxy::Error::Setting(_))
                    ) =>
            {
                return Err(Exit::Refused.with(format!("{error:#}")));
            }
            created => created?,
        };
        let running = async move {
            if let Some(systemd) = systemd {
                balancer.start().await?;
                systemd.notify_ready();
            }
            Err(balancer.run().await.into())
        };

        if let Some(file) = certificate {
            tokio::spawn(certificates::log_daily(file));
        }

        tokio::select! {
            () = stopped => {}
            failed = running => return failed,
        }

        let has_exited = finish_stop(&dir, drain_within).await;
        match has_exited.with_context(|| {
            format!(
                "cannot save the balancer's drain state in {directory}",
                directory = dir.display()
            )
        })? {
            true => tracing::info!("the balancer, HAProxy and the RTSP proxy have stopped"),
            false if drain_within.is_some() => {
                anyhow::bail!(
                    "the RTSP proxy did not exit within the time given by --drain-on-stop"
                )
            }
            false => tracing::info!(
                "this process is exiting, but HAProxy and the RTSP proxy continue to serve \
                 clients until the balancer is drained"
            ),
        }

        Ok(())
    }

    fn host(&self) -> Option<String> {
        let bound = self
            .distribution_bind
            .or(self.ingestion_bind)
            .map(|bind| bind.ip())
            .filter(|ip| !ip.is_unspecified());
        let detected = || Some(bound.or_else(|| host::default_address().ok())?.to_string());
        let given = self
            .floating_address
            .map(|address| address.to_string())
            .or_else(|| self.advertise.clone());
        given.or_else(detected).as_deref().map(host::url_host)
    }

    fn config(self) -> anyhow::Result<Config> {
        let host = self.host();
        let read = |file: &PathBuf| {
            let text = std::fs::read(file).and_then(decode_text);
            text.with_context(|| format!("cannot read the token from {}", file.display()))
        };
        let token = self
            .token_file
            .as_ref()
            .map(read)
            .transpose()?
            .map(|text| text.trim().to_owned());
        self.worker_token_file.as_ref().map(read).transpose()?;

        let name = match self.name {
            Some(name) => name,
            None => std::fs::read_to_string("/proc/sys/kernel/hostname")
                .context("cannot read the host name; set the balancer's name with --name")?,
        };

        // Use absolute paths, because HAProxy re-executes itself on each reload, possibly in
        // another working directory.
        let absolute =
            |file: PathBuf| std::path::absolute(&file).with_context(|| file.display().to_string());
        let tls = self
            .certificate
            .map(absolute)
            .transpose()?
            .map(|certificate| Tls {
                certificate: certificate.display().to_string(),
                ingestion: self.ingestion_rtsps_bind,
                distribution: self.rtsps_bind,
            });

        let frontends = Frontends {
            name: name.trim().to_owned(),
            ingestion: self.ingestion_bind,
            distribution: self.distribution_bind,
            hls: self.players.hls(),
            whep: self.players.whep(),
            ingestion_rtmp: self.players.ingestion_rtmp_bind,
            distribution_rtmp: self.players.rtmp_bind,
            rtmp_port: self.players.rtmp_port,
            distribution_rtmp_port: self.players.distribution_rtmp_port,
            host,
            udp_port: self.udp_port,
            srt: self.srt_bind.map(|listen| SrtPorts {
                listen,
                ingestion: self.srt_port,
                distribution: self.distribution_srt_port.unwrap_or(self.srt_port),
            }),
            max_connections: self.max_connections,
            agents: self.agents_bind,
            send_proxy: self.send_proxy,
            hides_camera_pages: self.no_camera_pages,
            tls,
            rtsp_by_haproxy: self.rtsp_by_haproxy,
            read_from_distribution: self.read_from_distribution,
        };

        Ok(Config {
            agents: self.agents,
            token,
            frontends,
            dir: self.dir,
            haproxy: self.haproxy,
            rtsp: self.rtsp_program.map_or_else(std::env::current_exe, Ok)?,
            worker_token_file: self
                .worker_token_file
                .or_else(default_worker_token_file)
                .map(absolute)
                .transpose()?,
            metrics: self.metrics,
            health: self.health_bind,
            relocation: self.relocation_bind.map(|bind| RelocationSettings {
                bind,
                mover: self.socket_mover,
            }),
            drain: DrainSettings {
                delay: self.drain_delay,
                rate: self.drain_rate.get(),
                floating_address: self.floating_address,
            },
            threads: self.threads,
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        balancer: Balancer,
    }

    #[test]
    fn aws_template_balancer_ports_match_its_listeners() {
        let template = include_str!("../../../packaging/aws/fleet.yaml");
        let served = |options: &str| {
            let options = options.replace("${AgentBalancer.DNSName}", "agents.example");
            let options = options.replace(
                "{{ v1.instance_id }}.{{ v1.availability_zone }}",
                "i-1.eu-central-1a",
            );
            assert!(!options.contains(['$', '{']), "{options}");

            let line =
                Line::try_parse_from(["balancer"].into_iter().chain(options.split_whitespace()));
            let config = line
                .unwrap_or_else(|error| panic!("{error}"))
                .balancer
                .config()
                .expect("good");
            assert_eq!(config.agents, ["http://agents.example:8780"]);

            let Frontends {
                ingestion,
                distribution,
                hls,
                whep,
                ..
            } = config.frontends;
            let binds = [
                ingestion,
                distribution,
                hls.map(|(bind, _)| bind),
                whep.map(|(bind, _)| bind),
            ];

            binds
                .into_iter()
                .flatten()
                .map(|bind| bind.port())
                .collect::<Vec<_>>()
        };

        let ports: Vec<_> = template
            .lines()
            .filter_map(|line| line.trim().strip_prefix("OPTIONS="))
            .map(served)
            .collect();
        assert_eq!(ports, [vec![8554], vec![9554, 9888, 9889]]);

        for port in ports.concat() {
            // The RTSP target group points directly at the nodes when the stack has no balancers.
            let ports = [
                format!("Port: {port}"),
                format!("Port: !If [HasReaderBalancers, {port}, 8554]"),
            ];
            let named = template
                .lines()
                .filter(|line| ports.iter().any(|port| port == line.trim()))
                .count();
            assert_eq!(
                named, 2,
                "port {port} must appear in one listener and one target group"
            );
        }
    }
}
