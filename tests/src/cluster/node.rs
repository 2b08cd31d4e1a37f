//! Configures and starts one node of the test cluster, which consists of a media server and its
//! agent.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use hmac::{Hmac, KeyInit as _, Mac as _};
use mediamtx_config::Credential;
use mtxfleet_wire::{NodeId, Role};
use sha2::Sha256;

use super::address::Loopback;
use super::agent::{Agent, Api, client};
use super::media_server::{Listeners, MediaServer};
use super::process::ProcessSpec;
use super::wait::{TIMEOUT, wait_for};
use super::{CLUSTER, balancer, media_server};
use crate::server_binary::ServerBinary;

/// Agent settings that a test can change. Addresses are assigned automatically.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// TOML lines for the `[drain]` table.
    pub drain: String,
    /// Whether ordinary RTSP readers count as viewers, which a drain disconnects in its viewer
    /// phase. Otherwise they count as workers that cannot be notified of the drain.
    pub plain_readers_are_viewers: bool,
    /// TOML lines for the `[cameras]` table of ingestion nodes. If empty, the table is omitted. In
    /// paths, `..` is the test cluster's directory.
    pub cameras: String,
    /// The `node.instance` of distribution nodes that the test cluster starts directly.
    pub instance: Option<String>,
    /// Extra TOML lines for the `[mediamtx]` table.
    pub mediamtx: String,
    /// Whether the agents manage MediaMTX's configuration file.
    pub server_files: bool,
    /// If not empty, only these distribution nodes relay streams, and the others redirect their
    /// server to the owner. By default all of them relay.
    pub relaying: Vec<&'static str>,
    /// The value of `cluster.tls`. Setting it also enables `cluster.strict`. If it is `None`,
    /// neither is configured, as in an earlier release. Nodes launched by a cloud ignore it.
    pub tls: Option<&'static str>,
    /// Extra TOML tables. If they include `[access]`, `mtxfleet render` generates MediaMTX's
    /// configuration.
    pub more: String,
}

impl Settings {
    /// Returns the demo's settings, which give viewers 6 seconds to leave instead of a minute.
    #[must_use]
    pub fn demo() -> Self {
        let drain = "viewer_window = \"6s\"\nviewer_cut = \"4s\"\n".to_owned();
        Self {
            drain,
            plain_readers_are_viewers: true,
            ..Self::default()
        }
    }

    /// Puts all distribution nodes into redirect mode, in which a change of owner disconnects their
    /// viewers.
    #[must_use]
    pub fn redirecting(self) -> Self {
        Self {
            more: format!("{}\n[distribution]\nsource = \"redirect\"\n", self.more),
            ..self
        }
    }
}

/// The ID, role and addresses of a node that has not started yet.
#[derive(Debug)]
pub(super) struct Plan {
    id: NodeId,
    role: Role,
    pub(super) at: Listeners,
    pub(super) gossip: SocketAddr,
    http: SocketAddr,
    agent_check: SocketAddr,
}

impl Plan {
    pub(super) fn next(id: NodeId, role: Role, loopback: &mut Loopback) -> Result<Self> {
        let at = Listeners::next(loopback)?;
        Ok(Self {
            id,
            role,
            at,
            gossip: loopback.port()?,
            http: loopback.port()?,
            agent_check: loopback.port()?,
        })
    }

    fn fields(&self, shared: &Shared, dir: &Path) -> Fields {
        let others = shared.seeds.iter().filter(|seed| **seed != self.gossip);
        let seeds: Vec<String> = others.map(|seed| format!("\"{seed}\"")).collect();
        Fields {
            id: self.id.to_string(),
            role: self.role,
            state: dir.join("state").display().to_string(),
            ip: self.at.rtsp.ip().to_string(),
            api: self.at.api.to_string(),
            metrics: self.at.metrics.to_string(),
            playback: self.at.playback.to_string(),
            rtsp: self.at.rtsp.to_string(),
            gossip: self.gossip.to_string(),
            seeds: seeds.join(", "),
            http: self.http.to_string(),
            resolver: self.at.resolver.to_string(),
            agent_check: self.agent_check.to_string(),
            balanced_as: self.id.to_string(),
            instance: shared
                .settings
                .instance
                .clone()
                .filter(|_| self.role == Role::Distribution),
            web: self.at.web.is_some() && shared.settings.tls != Some("all"),
            // Like `mtxfleet init`, set the recording directory, so that the agent serves segment
            // files itself.
            disk: (self.role == Role::Ingestion)
                .then(|| dir.join("recordings").display().to_string()),
        }
    }
}

/// The settings that all nodes of a test cluster share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) binary: ServerBinary,
    pub(super) agent: PathBuf,
    pub(super) credential: Credential,
    pub(super) cluster_key: String,
    pub(super) token: String,
    pub(super) redis: Option<String>,
    pub(super) seeds: Vec<SocketAddr>,
    pub(super) settings: Settings,
}

/// A running node.
#[derive(Debug)]
pub struct Node {
    pub id: NodeId,
    pub role: Role,
    pub agent: Agent,
    pub server: MediaServer,
    /// The address of the agent-check responder that HAProxy polls.
    pub agent_check: SocketAddr,
}

impl Node {
    pub(super) async fn start(
        plan: Plan,
        shared: &Shared,
        directory: &Path,
        logs: &Path,
    ) -> Result<Self> {
        let dir = directory.join(plan.id.as_str());
        std::fs::create_dir(&dir)?;
        let config = dir.join("mtxfleet.toml");
        let mut text = agent_config(&plan.fields(shared, &dir), shared);
        let strict = shared
            .settings
            .tls
            .map(|tls| format!("strict = true\ntls = \"{tls}\"\n"));
        if strict.is_some() || shared.settings.server_files && !text.contains("rtsps") {
            let lines = format!(
                "{}[mediamtx]\nrtsps = \"{}\"\n",
                strict.unwrap_or_default(),
                plan.at.rtsps
            );
            text = text.replacen("[mediamtx]\n", &lines, 1);
        }

        std::fs::write(&config, text).with_context(|| config.display().to_string())?;
        let server = if shared.settings.tls.is_some()
            || shared.settings.server_files
            || shared.settings.more.contains("[access")
        {
            let text = media_server::rendered(&shared.agent, &config, plan.at, &dir)?;
            MediaServer::start_with(&shared.binary, &plan.id, plan.at, &text, &dir, logs)?
        } else {
            MediaServer::start(
                &shared.binary,
                &plan.id,
                plan.role,
                plan.at,
                &shared.credential,
                &dir,
                logs,
            )?
        };

        let spec = ProcessSpec::new(plan.id.as_str(), &shared.agent).args([
            "agent",
            "--config",
            &config.display().to_string(),
        ]);
        let agent = Agent {
            process: spec.start(logs)?,
            http: plan.http,
            api: Api {
                node: plan.id.clone(),
                url: format!("http://{}", plan.http),
                token: shared.token.clone(),
            },
        };

        let mut node = Self {
            id: plan.id,
            role: plan.role,
            agent,
            server,
            agent_check: plan.agent_check,
        };
        node.wait_agent().await?;
        Ok(node)
    }

    /// Rewrites the agent's configuration file. The change takes effect when the agent restarts.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub fn reconfigure(
        &self,
        directory: &Path,
        change: impl FnOnce(String) -> String,
    ) -> Result<()> {
        let config = directory.join(self.id.as_str()).join("mtxfleet.toml");
        let text =
            std::fs::read_to_string(&config).with_context(|| config.display().to_string())?;
        std::fs::write(&config, change(text)).with_context(|| config.display().to_string())
    }

    /// Restarts the agent and waits until it responds.
    ///
    /// # Errors
    /// Fails if the agent does not start.
    pub async fn restart_agent(&mut self) -> Result<()> {
        self.agent.process.restart()?;
        self.wait_agent().await
    }

    /// Returns the PIDs of the node's relay processes, which are not children of the test.
    /// `directory` is that of the test cluster.
    ///
    /// # Errors
    /// Fails if `/proc` cannot be read.
    pub fn relay_pids(&self, directory: &Path) -> Result<Vec<u32>> {
        let state = format!(
            "\0--state-dir\0{}\0",
            directory.join(self.id.as_str()).join("state").display()
        );
        let is_relay = |pid: &u32| {
            std::fs::read_to_string(format!("/proc/{pid}/cmdline"))
                .is_ok_and(|line| line.contains(&state))
        };
        let pids = std::fs::read_dir("/proc")?
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        Ok(pids.filter(is_relay).collect())
    }

    async fn wait_agent(&mut self) -> Result<()> {
        let url = self.agent.url() + "/livez";
        let what = format!("the agent of {} to answer", self.id);
        wait_for(what, TIMEOUT, async || -> Result<()> {
            self.agent.process.check_alive()?;
            client().get(&url).send().await?.error_for_status()?;
            Ok(())
        })
        .await
        .with_context(|| {
            format!(
                "last lines of the agent's log:\n{}",
                self.agent.process.log_tail()
            )
        })
    }
}

/// The values in an agent's configuration that differ between nodes.
#[derive(Debug)]
pub(super) struct Fields {
    pub(super) id: String,
    pub(super) role: Role,
    pub(super) state: String,
    pub(super) ip: String,
    pub(super) api: String,
    pub(super) metrics: String,
    pub(super) playback: String,
    pub(super) rtsp: String,
    pub(super) gossip: String,
    /// The gossip seed addresses, as the elements of a TOML array without the brackets.
    pub(super) seeds: String,
    pub(super) http: String,
    pub(super) resolver: String,
    pub(super) agent_check: String,
    /// The node's server name in HAProxy.
    pub(super) balanced_as: String,
    /// The instance ID, unless a cloud provides it through the environment.
    pub(super) instance: Option<String>,
    /// Whether the node also serves browsers.
    pub(super) web: bool,
    /// The recording directory. The free space threshold is set so low that a few megabytes are
    /// enough.
    pub(super) disk: Option<String>,
}

/// Renders an agent's configuration file (see `docs/ref/config.md`).
pub(super) fn agent_config(fields: &Fields, shared: &Shared) -> String {
    let registry = shared
        .redis
        .as_ref()
        .map(|url| format!("[registry]\nurl = \"{url}\"\n"))
        .unwrap_or_default();
    let backends = match fields.role {
        Role::Distribution if fields.web => &[balancer::READERS, balancer::HLS, balancer::WHEP][..],
        role => &[balancer::rtsp_backend(role)],
    };
    let poller =
        |backend: &&str| format!("\"{}/{backend}/{}\"", balancer::NAME, fields.balanced_as);
    let pollers: Vec<String> = backends.iter().map(poller).collect();

    format!(
        r#"
[node]
id = "{id}"
role = "{role}"
state_dir = "{state}"
advertise = "{ip}"
{instance}
[cluster]
name = "{CLUSTER}"
key = "{key}"
[mediamtx]
api = "http://{api}"
metrics = "http://{metrics}"
playback = "http://{playback}"
rtsp = "{rtsp}"
rtsp_readers = "{rtsp_readers}"
{mediamtx}
{server_file}
{disk}
[gossip]
listen = "{gossip}"
seeds = [{seeds}]
{registry}
[http]
listen = "{http}"
token = "{token}"
worker_token = "{worker_token}"
[resolver]
listen = "{resolver}"
[balancer.haproxy]
agent_check = "{agent_check}"
expected_pollers = [{pollers}]
[drain]
{drain}
{cameras}
{source}
[log]
level = "{log}"
{more}
"#,
        id = fields.id,
        role = fields.role,
        state = fields.state,
        ip = fields.ip,
        key = shared.cluster_key,
        api = fields.api,
        metrics = fields.metrics,
        playback = fields.playback,
        rtsp = fields.rtsp,
        rtsp_readers = if shared.settings.plain_readers_are_viewers {
            "viewer"
        } else {
            "worker"
        },
        instance = fields
            .instance
            .as_ref()
            .map(|id| format!("instance = \"{id}\""))
            .unwrap_or_default(),
        mediamtx = shared.settings.mediamtx,
        server_file = match shared.settings.server_files {
            true => format!(
                "file = \"mediamtx.yml\"\nprogram = \"{}\"\nrtsp_listen = \"{}\"",
                shared.binary.path.display(),
                fields.rtsp
            ),
            false => String::new(),
        },
        disk = match &fields.disk {
            Some(dir) => format!("recording_dir = \"{dir}\"\nmin_disk_free = \"1MiB\""),
            None => String::new(),
        },
        gossip = fields.gossip,
        seeds = fields.seeds,
        http = fields.http,
        token = shared.token,
        worker_token = worker_token(&shared.token),
        resolver = fields.resolver,
        agent_check = fields.agent_check,
        pollers = pollers.join(", "),
        drain = shared.settings.drain,
        cameras = match fields.role {
            Role::Ingestion if !shared.settings.cameras.is_empty() =>
                format!("[cameras]\n{}", shared.settings.cameras),
            _ => String::new(),
        },
        source = match &shared.settings.relaying {
            relaying if relaying.is_empty() => "",
            relaying if relaying.contains(&fields.id.as_str()) =>
                "[distribution]\nsource = \"relay\"",
            _ => "[distribution]\nsource = \"redirect\"",
        },
        more = shared.settings.more,
        log = std::env::var("MTXFLEET_LAB_LOG").unwrap_or_else(|_| "info".to_owned()),
    )
}

pub(super) fn worker_token(token: &str) -> String {
    format!("worker-{token}")
}

/// Returns the credential with which nodes authenticate to every media server (see `[cluster]` in
/// `docs/ref/config.md`).
pub(super) fn fleet_credential(cluster_key: &[u8; 32]) -> Credential {
    Credential::new(
        "fleet",
        derived(cluster_key, "mtxfleet fleet password v1", 16),
    )
}

/// Derives a secret from the cluster key as the agents do: the first `bytes` of an HMAC-SHA256 of
/// the label, in hexadecimal.
pub(super) fn derived(cluster_key: &[u8; 32], label: &str, bytes: usize) -> String {
    let mut mac =
        Hmac::<Sha256>::new_from_slice(cluster_key).expect("HMAC takes keys of any length");
    mac.update(label.as_bytes());
    hex(&mac.finalize().into_bytes()[..bytes])
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
