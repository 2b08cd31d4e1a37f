//! Runs HAProxy in front of the ingestion and distribution nodes, and reads its statistics.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use mediamtx_config::{DistributionFrontends, Frontend, Haproxy, RtmpFrontends, Server};
use mtxfleet_wire::{NodeId, Role};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::address::Loopback;
use super::process::{Process, ProcessSpec};
use super::programs;
use super::wait::{TIMEOUT, wait_for};

/// The name with which HAProxy identifies itself to the agents in its agent checks (`agent-send`).
pub const NAME: &str = "lab";

/// The name that mediamtx-config gives the backend for cameras.
pub const PUBLISHERS: &str = "ingestion";

/// The name that mediamtx-config gives the backend for RTSP readers.
pub const READERS: &str = "distribution_rtsp";

/// The name that mediamtx-config gives the backend for HLS viewers.
pub const HLS: &str = "distribution_hls";

/// The name that mediamtx-config gives the backend for WebRTC viewers.
pub const WHEP: &str = "distribution_whep";

/// The frontends for browsers.
#[derive(Debug, Clone)]
pub struct Web {
    pub hls: Frontend,
    pub whep: Frontend,
}

/// The test cluster's HAProxy.
#[derive(Debug)]
pub struct Balancer {
    pub process: Process,
    /// The address to which cameras publish, like `ingest.example` in the documentation.
    pub ingest: SocketAddr,
    /// The address for RTMP publishers, if RTMP is enabled.
    pub ingest_rtmp: Option<SocketAddr>,
    /// The address from which workers and RTSP viewers read, like `live.example` in the
    /// documentation.
    pub live: SocketAddr,
    /// The frontends for browsers, if enabled.
    pub web: Option<Web>,
    socket: PathBuf,
}

impl Balancer {
    /// Starts HAProxy in front of these servers.
    ///
    /// # Errors
    /// Fails if haproxy is not installed, rejects its configuration or does not start.
    pub async fn start(
        loopback: &mut Loopback,
        ingestion: Vec<Server>,
        distribution: Vec<Server>,
        rtmp: Option<Frontend>,
        web: Option<Web>,
        dir: &Path,
        logs: &Path,
    ) -> Result<Self> {
        let ingest = loopback.port()?;
        let live = loopback.port()?;
        let ingest_rtmp = rtmp.as_ref().map(|rtmp| rtmp.bind);
        let socket = dir.join("haproxy.sock");
        let settings = Haproxy {
            stats_socket: Some(socket.display().to_string()),
            ingestion: Some(Frontend {
                bind: ingest,
                servers: ingestion,
            }),
            distribution: Some(DistributionFrontends {
                hls: web.as_ref().map(|web| web.hls.clone()),
                whep: web.as_ref().map(|web| web.whep.clone()),
                ..DistributionFrontends::rtsp_only(Frontend {
                    bind: live,
                    servers: distribution,
                })
            }),
            rtmp: RtmpFrontends {
                ingestion: rtmp,
                distribution: None,
            },
            ..Haproxy::new(NAME)
        };

        let file = dir.join("haproxy.cfg");
        std::fs::write(&file, settings.render()?)?;
        // Run one foreground process without a master, so that it exits with the test.
        let spec = ProcessSpec::new("haproxy", programs::find("haproxy")?).args(["-db", "-f"]);
        let process = spec.args([file.display().to_string()]).start(logs)?;
        let mut balancer = Self {
            process,
            ingest,
            ingest_rtmp,
            live,
            web,
            socket,
        };

        wait_for("HAProxy to answer", TIMEOUT, async || -> Result<()> {
            balancer.process.check_alive()?;
            balancer.statistics().servers().await?;
            Ok(())
        })
        .await?;
        Ok(balancer)
    }

    /// Returns a handle for reading HAProxy's statistics, which other tasks can also use.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        Statistics {
            socket: self.socket.clone(),
        }
    }
}

/// HAProxy's stats socket.
#[derive(Debug, Clone)]
pub struct Statistics {
    socket: PathBuf,
}

impl Statistics {
    /// Creates a handle for the HAProxy with this stats socket.
    #[must_use]
    pub const fn new(socket: PathBuf) -> Self {
        Self { socket }
    }

    /// Returns the state of every server in every backend.
    ///
    /// # Errors
    /// Fails if HAProxy does not respond.
    pub async fn servers(&self) -> Result<BTreeMap<(String, String), ServerState>> {
        parse_states(&send_command(&self.socket, "show stat").await?)
    }

    /// Returns the state of a node in the RTSP backend for its role.
    ///
    /// # Errors
    /// Fails if HAProxy does not respond or the node is not in that backend.
    pub async fn server(&self, role: Role, node: &NodeId) -> Result<ServerState> {
        let backend = rtsp_backend(role);
        let key = (backend.to_owned(), node.to_string());
        self.servers()
            .await?
            .remove(&key)
            .with_context(|| format!("{node} is not in {backend}"))
    }
}

/// Returns the name of the RTSP backend for a role.
#[must_use]
pub const fn rtsp_backend(role: Role) -> &'static str {
    match role {
        Role::Ingestion => PUBLISHERS,
        Role::Distribution => READERS,
    }
}

/// The state of one server in one backend, from the `show stat` fields `status`, `weight`, `stot`
/// and `scur`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerState {
    /// `UP`, `DRAIN`, `DRAIN (agent)`, `DOWN`, `no check` and so on.
    pub status: String,
    pub weight: u32,
    /// Connections sent to the server since HAProxy started.
    pub total: u64,
    /// Connections that are currently open.
    pub current: u64,
}

/// Sends one command to HAProxy's stats socket or master socket, and reads the whole response.
pub(super) async fn send_command(socket: &Path, command: &str) -> Result<String> {
    let asking = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(format!("{command}\n").as_bytes()).await?;
        // The master socket keeps reading commands until the write side is closed.
        stream.shutdown().await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        anyhow::Ok(answer)
    };
    tokio::time::timeout(Duration::from_secs(2), asking)
        .await
        .context("no response within 2 s")
        .flatten()
        .with_context(|| {
            format!(
                "cannot run `{command}` on the HAProxy socket {}",
                socket.display()
            )
        })
}

/// Parses the CSV output of `show stat` into server states, keyed by backend and server name.
fn parse_states(csv: &str) -> Result<BTreeMap<(String, String), ServerState>> {
    let mut lines = csv.lines().filter(|line| !line.is_empty());
    let header = lines
        .next()
        .context("empty response")?
        .trim_start_matches("# ");
    let names: Vec<&str> = header.split(',').collect();
    let column = |name: &str| {
        names
            .iter()
            .position(|n| *n == name)
            .with_context(|| format!("no column {name}"))
    };
    let backend = column("pxname")?;
    let server = column("svname")?;
    let status = column("status")?;
    let weight = column("weight")?;
    let total = column("stot")?;
    let current = column("scur")?;
    let mut states = BTreeMap::new();

    for line in lines {
        let fields: Vec<&str> = line.split(',').collect();
        if fields.len() < names.len() {
            bail!(
                "line has {} fields, but the header has {}: {line}",
                fields.len(),
                names.len()
            );
        }
        if ["FRONTEND", "BACKEND"].contains(&fields[server]) {
            continue;
        }

        let state = ServerState {
            status: fields[status].to_owned(),
            weight: fields[weight].parse().unwrap_or_default(),
            total: fields[total].parse().unwrap_or_default(),
            current: fields[current].parse().unwrap_or_default(),
        };
        states.insert(
            (fields[backend].to_owned(), fields[server].to_owned()),
            state,
        );
    }

    Ok(states)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_are_parsed_by_column_name() {
        let csv = "# pxname,svname,scur,stot,status,weight,agent_status\n\
                   dist_rtsp,FRONTEND,3,9,OPEN,,\n\
                   dist_rtsp,dist-1,2,7,DRAIN (agent),100,L7OK\n\
                   dist_rtsp,BACKEND,3,9,UP,100,\n";
        let states = parse_states(csv).expect("readable");
        let wanted = ServerState {
            status: "DRAIN (agent)".into(),
            weight: 100,
            total: 7,
            current: 2,
        };
        assert_eq!(
            states,
            BTreeMap::from([(("dist_rtsp".into(), "dist-1".into()), wanted)])
        );
        assert!(parse_states("").is_err());
        assert!(parse_states("# pxname,svname\na,b\n").is_err());
    }
}
