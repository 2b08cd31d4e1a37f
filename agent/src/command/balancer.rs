//! `mtxfleet balancer`: a load balancer that follows the fleet.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::Context as _;
use mediamtx_config::Tls;
use mtxfleet_haproxy::{Config, Frontends};
use mtxfleet_wire::text_of;

use super::player_ports::PlayerPorts;
use super::process::{log, stop_signal};
use crate::edge::certificates;

#[derive(Debug, clap::Args)]
pub struct Balancer {
    /// http://host:port of some agents, comma-separated. One that answers is enough: it tells of the others.
    #[arg(long, env = "MTXFLEET_AGENTS", value_delimiter = ',', required = true)]
    agents: Vec<String>,
    /// File with a token for the agents in --agents, where something before them asks for one.
    #[arg(long)]
    token_file: Option<PathBuf>,
    /// This load balancer's name, different for each: drains wait for it by that. NAME.ZONE keeps streams in a zone (`node.zone`) while
    /// its nodes have room [default: this machine's name].
    #[arg(long)]
    name: Option<String>,
    /// Where cameras connect.
    #[arg(long, required_unless_present = "distribution_bind")]
    ingestion_bind: Option<SocketAddr>,
    /// Where RTSP readers connect.
    #[arg(long)]
    distribution_bind: Option<SocketAddr>,
    #[command(flatten)]
    players: PlayerPorts,
    /// Where workers connect that reach no agent: to be given to them as `agents`.
    #[arg(long)]
    agents_bind: Option<SocketAddr>,
    /// Certificate and key in one PEM file: HLS, WHEP and agents are then served through TLS alone. It is read again when it changes,
    /// and nobody is cut.
    #[arg(long, value_name = "FILE")]
    certificate: Option<PathBuf>,
    /// Where RTSP is read through TLS, beside --distribution-bind.
    #[arg(long, requires = "certificate", requires = "distribution_bind")]
    rtsps_bind: Option<SocketAddr>,
    /// Where cameras publish through TLS, beside --ingestion-bind.
    #[arg(long, requires = "certificate", requires = "ingestion_bind")]
    ingestion_rtsps_bind: Option<SocketAddr>,
    /// Tell RTSP and RTMP servers the clients' own addresses, by the PROXY protocol. Every node must have this machine in
    /// `access.balancers` first.
    #[arg(long)]
    send_proxy: bool,
    /// RTSP goes through HAProxy, too: viewers are cut off with the node that they read from.
    #[arg(long)]
    rtsp_by_haproxy: bool,
    /// File with the agents' token for workers (`http.worker_token`): viewers over RTSP then get what was recorded when a node dies,
    /// and the fleet is told who comes here
    /// [default: worker.token in /etc/mtxfleet-lb, or else in /etc/mtxfleet, if it can be read].
    #[arg(long, value_name = "FILE")]
    worker_token_file: Option<PathBuf>,
    /// Where Prometheus finds the figures of RTSP [default: nowhere].
    #[arg(long)]
    metrics: Option<SocketAddr>,
    /// Connections at once; each takes two open files [default: as many as the limit on those allows].
    #[arg(long)]
    max_connections: Option<u32>,
    /// Folder for HAProxy's file, its sockets, and what is known of the fleet.
    #[arg(long, env = "MTXFLEET_BALANCER_DIR", default_value = "/var/lib/mtxfleet-balancer")]
    dir: PathBuf,
    /// HAProxy, 2.6 or later.
    #[arg(long, default_value = "haproxy")]
    haproxy: PathBuf,
    /// What runs this program as the process for RTSP.
    #[arg(long, hide = true)]
    rtsp_program: Option<PathBuf>,
}

/// The process for RTSP, which `mtxfleet balancer` starts.
#[derive(Debug, clap::Args)]
pub struct BalancerRtsp {
    #[arg(long)]
    dir: PathBuf,
}

impl BalancerRtsp {
    pub async fn run(self) -> anyhow::Result<()> {
        log();
        let settings = std::io::read_to_string(std::io::stdin())?;
        let settings = serde_json::from_str(&settings).context("`mtxfleet balancer` starts this")?;
        Ok(mtxfleet_proxy::server::run(settings, &self.dir).await?)
    }
}

/// The balancer's own copy, or the one that every node has.
fn token_of_node() -> Option<PathBuf> {
    let files = ["/etc/mtxfleet-lb/worker.token", "/etc/mtxfleet/worker.token"].map(PathBuf::from);
    files.into_iter().find(|file| std::fs::read(file).is_ok())
}

impl Balancer {
    pub async fn run(self) -> anyhow::Result<()> {
        log();
        let stopped = stop_signal()?;
        let certificate = self.certificate.clone();
        let balancer = mtxfleet_haproxy::Balancer::new(self.config()?)?;
        if let Some(file) = certificate {
            tokio::spawn(certificates::log_daily(file));
        }
        tokio::select! {
            () = stopped => tracing::info!("ending; what serves clients goes on"),
            refused = balancer.run() => return Err(refused.into()),
        }
        Ok(())
    }

    fn config(self) -> anyhow::Result<Config> {
        let read = |file: &PathBuf| {
            let text = std::fs::read(file).and_then(text_of);
            text.with_context(|| format!("cannot read the token from {}", file.display()))
        };
        let token = self.token_file.as_ref().map(read).transpose()?.map(|text| text.trim().to_owned());
        self.worker_token_file.as_ref().map(read).transpose()?;
        let name = match self.name {
            Some(name) => name,
            None => std::fs::read_to_string("/proc/sys/kernel/hostname").context("name this balancer with --name")?,
        };
        // HAProxy starts itself anew for each reload, from another folder perhaps.
        let whole = |file: PathBuf| std::path::absolute(&file).with_context(|| file.display().to_string());
        let tls = self.certificate.map(whole).transpose()?.map(|certificate| Tls {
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
            max_connections: self.max_connections,
            agents: self.agents_bind,
            send_proxy: self.send_proxy,
            tls,
            rtsp_by_haproxy: self.rtsp_by_haproxy,
        };
        Ok(Config {
            agents: self.agents,
            token,
            frontends,
            dir: self.dir,
            haproxy: self.haproxy,
            rtsp: self.rtsp_program.map_or_else(std::env::current_exe, Ok)?,
            worker_token_file: self.worker_token_file.or_else(token_of_node).map(whole).transpose()?,
            metrics: self.metrics,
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
    fn the_template_for_aws_starts_balancers_at_the_ports_that_cameras_and_readers_are_sent_to() {
        let template = include_str!("../../../packaging/aws/fleet.yaml");
        let served = |options: &str| {
            let options = options.replace("${AgentBalancer.DNSName}", "agents.example");
            let options = options.replace("{{ v1.instance_id }}.{{ v1.availability_zone }}", "i-1.eu-central-1a");
            assert!(!options.contains(['$', '{']), "{options}");
            let line = Line::try_parse_from(["balancer"].into_iter().chain(options.split_whitespace()));
            let config = line.unwrap_or_else(|error| panic!("{error}")).balancer.config().expect("good");
            assert_eq!(config.agents, ["http://agents.example:8780"]);
            let Frontends { ingestion, distribution, hls, whep, .. } = config.frontends;
            let binds = [ingestion, distribution, hls.map(|(bind, _)| bind), whep.map(|(bind, _)| bind)];
            binds.into_iter().flatten().map(|bind| bind.port()).collect::<Vec<_>>()
        };
        let ports: Vec<_> =
            template.lines().filter_map(|line| line.trim().strip_prefix("OPTIONS=")).map(served).collect();
        assert_eq!(ports, [vec![8554], vec![9554, 9888, 9889]]);
        for port in ports.concat() {
            // That for RTSP has the nodes themselves for targets where there are no balancers.
            let ports = [format!("Port: {port}"), format!("Port: !If [HasReaderBalancers, {port}, 8554]")];
            let named = template.lines().filter(|line| ports.iter().any(|port| port == line.trim())).count();
            assert_eq!(named, 2, "a listener and its target group, for {port}");
        }
    }
}
