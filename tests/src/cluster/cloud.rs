//! Runs `mtxfleet local-cloud`, which launches the test cluster's nodes of one or both roles.
//!
//! Each instance occupies a slot, which has a fixed name and fixed addresses. HAProxy is configured
//! with all slots in advance, and its health checks find the occupied ones.

mod files;
mod nodes;

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mediamtx_config::Server;
use mtxfleet_leader::cloud::{Group, InstanceState};
use mtxfleet_wire::{NodeId, Role};
pub use nodes::CloudNode;
use serde_json::{Value, json};

use super::TestCluster;
use super::address::Loopback;
use super::agent::client;
use super::media_server::Listeners;
use super::node::{Fields, Shared, agent_config};
use super::process::{Process, ProcessSpec};
use super::wait::{TIMEOUT, wait_for};

/// Settings for one group of the local cloud. The scaling windows are seconds long, rather than
/// minutes as in production.
#[derive(Debug, Clone)]
pub struct CloudSettings {
    /// The role of the group's nodes.
    pub role: Role,
    /// The minimum number of nodes, which is also the initial number.
    pub min: u32,
    pub max: u32,
    /// The number of slots in addition to `max`. A slot is a fixed name and set of addresses for
    /// one instance. The extra slots are for instances that are still terminating, and for a faulty
    /// cloud that launches too many.
    pub spare_slots: u32,
    /// Time from launch until MediaMTX and the agent start.
    pub launch_delay: Duration,
    /// TOML lines for `[distribution]` or `[ingestion]`, in addition to `min` and `max`.
    pub policy: String,
    /// Whether an agent or MediaMTX that exits is restarted, as a service manager would do.
    pub restart: bool,
    /// The pattern for node IDs, in which `{n}` is a counter. The IDs must differ from those of
    /// nodes that the test cluster starts directly.
    pub nodes: &'static str,
    /// The cloud group's minimum size, if it differs from the policy's `min` because other nodes of
    /// the role run outside the group.
    pub group_min: Option<u32>,
    /// How long a requested instance counts as launching.
    pub boot_deadline: Duration,
    /// Whether recordings go to a separate 4 MiB file system, for [`CloudGroup::fill_disk`].
    /// Requires [`can_mount`].
    pub small_disk: bool,
    /// The maximum number of machines replaced in ten minutes.
    pub max_replacements: u32,
    /// Whether the agents use the `exec` driver with three shell scripts instead of the `local`
    /// driver.
    pub exec_driver: bool,
}

impl Default for CloudSettings {
    fn default() -> Self {
        Self {
            role: Role::Distribution,
            min: 2,
            max: 4,
            spare_slots: 2,
            launch_delay: Duration::from_secs(1),
            policy: Self::policy(4, Duration::from_secs(1), Duration::from_secs(6)),
            restart: true,
            nodes: "dist-{n}",
            group_min: None,
            boot_deadline: Duration::from_secs(60),
            small_disk: false,
            max_replacements: 3,
            exec_driver: false,
        }
    }
}

impl CloudSettings {
    /// Returns a simple policy with a fixed number of readers per node, and no headroom or
    /// prediction.
    #[must_use]
    pub fn policy(readers_per_node: u32, up_window: Duration, down_window: Duration) -> String {
        Self::policy_by("readers_per_node", readers_per_node, up_window, down_window)
    }

    /// Like [`Self::policy`], but for ingestion nodes, with a fixed number of cameras per node.
    #[must_use]
    pub fn policy_by_cameras(
        cameras_per_node: u32,
        up_window: Duration,
        down_window: Duration,
    ) -> String {
        Self::policy_by("cameras_per_node", cameras_per_node, up_window, down_window)
    }

    fn policy_by(key: &str, per_node: u32, up_window: Duration, down_window: Duration) -> String {
        format!(
            "{key} = {per_node}\nheadroom = 0.0\ntolerance = 0.0\ngain = 0.0\nspare = 0\n\
             up_window = \"{}ms\"\ndown_window = \"{}ms\"\ncpu_limit = 0\n",
            up_window.as_millis(),
            down_window.as_millis()
        )
    }
}

/// The mount point of the small disk, relative to the instance's directory.
const DISK: &str = "disk";

/// Returns whether this process may mount a file system in a new mount namespace. This usually
/// requires root.
#[must_use]
pub fn can_mount() -> bool {
    let mut tried = std::process::Command::new("unshare");
    tried
        .args(["-m", "mount", "-t", "tmpfs", "none", "/tmp"])
        .stderr(std::process::Stdio::null());
    tried.status().is_ok_and(|status| status.success())
}

#[derive(Debug, Clone)]
struct Slot {
    name: String,
    at: Listeners,
    gossip: SocketAddr,
    http: SocketAddr,
    agent_check: SocketAddr,
}

/// The local cloud's group for one role.
#[derive(Debug)]
pub struct CloudGroup {
    pub settings: CloudSettings,
    slots: Vec<Slot>,
    at: SocketAddr,
    dir: PathBuf,
    log: PathBuf,
}

/// Starts the local cloud with the minimum number of instances in each group. The instances stop
/// when its process exits.
pub(super) async fn start(
    wanted: Vec<CloudSettings>,
    shared: &Shared,
    loopback: &mut Loopback,
    directory: &Path,
    logs: &Path,
) -> Result<(Process, Vec<CloudGroup>)> {
    let dir = directory.join("cloud");
    std::fs::create_dir(&dir)?;
    let at = loopback.port()?;
    let spec = ProcessSpec::new("local-cloud", &shared.agent).args(["local-cloud", "--config"]);
    let file = dir.join("cloud.toml");
    let log = spec.log_in(logs);
    let mut groups = Vec::new();
    for settings in wanted {
        let mut slots = Vec::new();
        for number in 1..=settings.max + settings.spare_slots {
            slots.push(Slot {
                name: format!("{}-slot-{number}", settings.role),
                at: Listeners::next(loopback)?,
                gossip: loopback.port()?,
                http: loopback.port()?,
                agent_check: loopback.port()?,
            });
        }

        groups.push(CloudGroup {
            settings,
            slots,
            at,
            dir: dir.clone(),
            log: log.clone(),
        });
    }

    // If the test cluster starts no nodes directly, use the gossip address reserved for each cloud
    // group's first instance as a seed.
    let seeds = match shared.seeds.as_slice() {
        [] => groups
            .iter()
            .filter_map(|cloud| Some(cloud.slots.first()?.gossip))
            .collect(),
        own => own.to_vec(),
    };
    let mut config = files::cloud_config(at, &dir);
    for CloudGroup {
        settings, slots, ..
    } in &groups
    {
        let driver = if settings.exec_driver {
            files::commands(&dir, at)?
        } else {
            files::local(at)
        };
        let template = files::agent_template(settings, shared, &seeds, &driver);
        std::fs::write(dir.join(files::template_name(settings.role)), template)?;
        config += &files::group(settings, shared, slots, &dir);
    }

    std::fs::write(&file, config)?;
    let mut process = spec.args([file.display().to_string()]).start(logs)?;
    wait_for(
        "the local cloud to answer",
        TIMEOUT,
        async || -> Result<()> {
            process.check_alive()?;
            for cloud in &groups {
                cloud.group().await?;
            }
            Ok(())
        },
    )
    .await?;

    Ok((process, groups))
}

impl CloudGroup {
    /// Returns the initial number of instances.
    pub(super) fn at_start(&self) -> usize {
        self.settings.group_min.unwrap_or(self.settings.min) as usize
    }

    /// Returns an HAProxy backend server for each slot, which is a fixed set of addresses that one
    /// instance can occupy.
    pub(super) fn servers(&self) -> Vec<Server> {
        self.slots
            .iter()
            .map(|slot| Server::new(&slot.name, slot.at.rtsp, slot.agent_check))
            .collect()
    }

    /// Returns every URL at which an instance of this group can run its agent, whether or not an
    /// instance is running there now.
    pub(super) fn agent_urls(&self) -> impl Iterator<Item = String> {
        self.slots
            .iter()
            .map(|slot| format!("http://{}", slot.http))
    }

    /// Fetches the group's current state from the local cloud.
    ///
    /// # Errors
    /// Fails if the cloud does not respond or the response is invalid.
    pub async fn group(&self) -> Result<Group> {
        let answer = client()
            .get(self.url(&format!("groups/{}", self.settings.role)))
            .send()
            .await?
            .error_for_status()?;
        Ok(answer.json().await?)
    }

    /// Returns the number of instances that are launching or running.
    ///
    /// # Errors
    ///
    /// Fails if the cloud does not respond or the response is invalid, as [`Self::group`] does.
    pub async fn present(&self) -> Result<usize> {
        Ok(self.group().await?.present().count())
    }

    /// Waits until the desired capacity is `size` and exactly that many instances exist, all in
    /// service.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_size(&self, size: u32, timeout: Duration) -> Result<()> {
        wait_for(
            format!("{size} instances"),
            timeout,
            async || -> Result<()> {
                let group = self.group().await?;
                let run = group
                    .instances
                    .iter()
                    .all(|instance| instance.state == InstanceState::InService);
                ensure!(
                    group.desired == size && group.instances.len() == size as usize && run,
                    "{group:?}"
                );
                Ok(())
            },
        )
        .await
    }

    /// Sets the desired capacity directly, as an operator might.
    ///
    /// # Errors
    /// Fails if the cloud rejects the request.
    pub async fn set_desired(&self, desired: u32) -> Result<()> {
        let url = self.url(&format!("groups/{}/desired", self.settings.role));
        let put = client().put(url).json(&json!({ "desired": desired }));
        put.send().await?.error_for_status()?;
        Ok(())
    }

    /// Injects the faults that `docs/ref/cloud.md` lists. `{}` clears all faults.
    ///
    /// # Errors
    /// Fails if the cloud does not respond.
    pub async fn faults(&self, faults: &Value) -> Result<()> {
        client()
            .put(self.url("faults"))
            .json(faults)
            .send()
            .await?
            .error_for_status()?;
        Ok(())
    }

    /// Sends SIGKILL to a node's `server` or `agent`. The cloud restarts it if
    /// [`CloudSettings::restart`] is set.
    ///
    /// # Errors
    /// Fails if the program is not running.
    pub fn kill(&self, node: &NodeId, program: &str) -> Result<()> {
        self.signal(node, program, libc::SIGKILL)
    }

    /// Sends a signal to both programs of a node. SIGKILL simulates a lost machine and SIGSTOP a
    /// hung one.
    ///
    /// # Errors
    /// Fails if either program is not running.
    pub fn signal_node(&self, node: &NodeId, signal: libc::c_int) -> Result<()> {
        self.signal(node, "server", signal)?;
        self.signal(node, "agent", signal)
    }

    /// Sends a signal to a node's `server` or `agent`.
    ///
    /// # Errors
    /// Fails if the program is not running.
    pub fn signal(&self, node: &NodeId, program: &str, signal: libc::c_int) -> Result<()> {
        let pid = self.pid(node, program)?;
        #[allow(
            unsafe_code,
            reason = "kill(2) has no safe wrapper in std; the pid belongs to a child of the local \
                 cloud"
        )]
        // SAFETY: kill takes two integers and accesses no memory.
        let sent = unsafe { libc::kill(pid, signal) };
        ensure!(sent == 0, "the {program} of {node} has already exited");
        Ok(())
    }

    /// Makes the next instance launch without a working agent, so that it never joins the fleet.
    ///
    /// # Errors
    /// Fails if the marker file cannot be written.
    pub fn launch_next_without_agent(&self) -> Result<()> {
        Ok(std::fs::write(
            files::no_agent_marker(&self.dir, self.settings.role),
            "",
        )?)
    }

    /// Makes the node's mock server stop forwarding the streams that it pulls, while it otherwise
    /// keeps running.
    ///
    /// # Errors
    /// Fails if the server is not running.
    pub fn stall_pulls(&self, node: &NodeId) -> Result<()> {
        self.signal(node, "server", libc::SIGUSR1)
    }

    /// Fills the node's recording disk, which is visible only in the agent's mount namespace.
    ///
    /// # Errors
    /// Fails if the node has no small disk or its agent is not running.
    pub fn fill_disk(&self, node: &NodeId) -> Result<()> {
        let disk = self.dir.join("nodes").join(node.as_str()).join(DISK);
        let seen_by_agent = format!("/proc/{}/root{}", self.pid(node, "agent")?, disk.display());
        let mut file = std::fs::File::create(Path::new(&seen_by_agent).join("recording"))?;
        let full = std::iter::repeat_with(|| file.write_all(&[0; 4096])).find_map(Result::err);
        ensure!(
            full.is_some_and(|error| error.kind() == std::io::ErrorKind::StorageFull),
            "writing did not fail with a full disk"
        );
        Ok(())
    }

    /// Returns the lines of the local cloud's log that contain `what`.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub fn log_lines(&self, what: &str) -> Result<Vec<String>> {
        let log = std::fs::read_to_string(&self.log)?;
        Ok(log
            .lines()
            .filter(|line| line.contains(what))
            .map(str::to_owned)
            .collect())
    }

    /// Finds a node's process by the path of its configuration file on the command line.
    fn pid(&self, node: &NodeId, program: &str) -> Result<i32> {
        let file = match program {
            "agent" => "agent.toml",
            _ => "mediamtx.yml",
        };
        let named = self
            .dir
            .join("nodes")
            .join(node.as_str())
            .join(file)
            .display()
            .to_string();
        for entry in std::fs::read_dir("/proc")?.flatten() {
            let Some(pid) = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse::<i32>().ok())
            else {
                continue;
            };

            let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
            if line
                .split(|byte| *byte == 0)
                .any(|argument| argument == named.as_bytes())
            {
                return Ok(pid);
            }
        }

        anyhow::bail!("no process has {named} on its command line")
    }

    /// Returns the node's server name in HAProxy, which is the name of the slot (a fixed set of
    /// addresses) that its instance occupies.
    ///
    /// # Errors
    ///
    /// Fails if the node occupies no slot.
    pub fn slot_of(&self, node: &CloudNode) -> Result<NodeId> {
        let slot = self
            .slots
            .iter()
            .find(|slot| format!("http://{}", slot.http) == node.api.url);
        Ok(NodeId::new(
            &slot
                .with_context(|| format!("{} is in no slot", node.id))?
                .name,
        )?)
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}/v1/{path}", self.at)
    }
}
