//! `mtxfleet up` turns a machine into a complete member of a fleet: an ingestion node, a
//! distribution node and a balancer.
//!
//! ```text
//! check --> write files --> start the agents --> stop the old server --> start MediaMTX and the balancer
//! ```
//!
//! The agents need none of the old server's ports, so they find the fleet before any video is
//! interrupted. Each step skips what is already done, and a failure undoes the setup.

pub(super) mod balancer_file;
mod container;
mod download;
mod floating;
mod foreground;
pub(super) mod joining;
pub(super) mod layout;
pub(super) mod machine;
mod migration;
mod new_address;
mod node_config;
mod node_files;
mod nodes;
mod open_ports;
mod plan;
mod previous;
pub(super) mod profile;
mod rejoining;
mod services;
mod summary;
pub(super) mod surroundings;
mod undo;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use mtxfleet_config_reader::units;
use mtxfleet_node::problems::kinds::BALANCER_MISSING;
use mtxfleet_wire::{NodeId, NodeState, Role};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use self::foreground::Foreground;
use self::layout::Layout;
use self::plan::Plan;
use self::services::Services;
use self::undo::{NewFiles, OldFiles};
use super::api::{Api, POLL_INTERVAL};
use super::apply::{Apply, Unfinished};
use super::balancer;
use super::machine::shutdown;
use crate::terminal::output::print_text;

const START_TIMEOUT: Duration = Duration::from_secs(30);
/// A new agent pulls no cameras for this long, the default of `cameras.rebalance_delay`.
const SETTLING_TIME: Duration = Duration::from_secs(5);
const DEFAULT_DRAIN_TIME: Duration = Duration::from_secs(120);
const ROLES: [Role; 2] = [Role::Ingestion, Role::Distribution];

#[derive(Debug, clap::Args)]
pub struct Up {
    /// The mediamtx.yml of a server to replace. The fleet takes over its ports, cameras, users and
    /// recordings.
    file: Option<PathBuf>,
    /// Join a fleet with the output of `mtxfleet invite`. Use `-` for standard input.
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    join: Option<PathBuf>,
    /// Start a lost fleet again from the output of `mtxfleet backup`.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["file", "join", "container"])]
    restore: Option<PathBuf>,
    /// Address at which other machines reach this one. With a loopback address, nothing listens on
    /// the network [default: detected].
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Name of this machine [default: the host name].
    #[arg(long)]
    name: Option<NodeId>,
    /// A free IP address in this network, which keepalived keeps on a working machine. Machines
    /// that join inherit it.
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// VRRP router ID of the floating address, from 1 to 255 [default: one that is not in use].
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u8).range(1..))]
    router_id: Option<u8>,
    /// Do nothing unless the machine has a new address or interface in its former subnet. This runs at boot.
    #[arg(long, exclusive = true)]
    if_moved: bool,
    /// Run until Ctrl-C instead of enabling services. This is the default without the package,
    /// systemd or root.
    #[arg(long)]
    foreground: bool,
    /// Run as a container's main process, in place of MediaMTX. Each start applies what has changed
    /// in FILE and the MTX_* variables. FILE defaults to the one that MediaMTX would load. It
    /// implies --yes and --directory /mtxfleet/machine.
    #[arg(long)]
    container: bool,
    /// Directory for all files. It implies --foreground [default: ~/.local/state/mtxfleet].
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Time limit for the drain before a reboot, a shutdown or Ctrl-C [default: 2m].
    #[arg(long, value_name = "TIME", value_parser = units::duration)]
    drain_within: Option<Duration>,
    /// Directory that holds the old server's recordings [default: from recordPath].
    #[arg(long, value_name = "DIRECTORY", requires = "file")]
    recordings: Option<PathBuf>,
    #[command(flatten)]
    open_ports: surroundings::OpenPorts,
    /// Where to download MediaMTX if it is missing. A mirror must have the same layout.
    #[arg(long, value_name = "URL", env = "MTXFLEET_MEDIAMTX_RELEASES", default_value = download::RELEASES)]
    mediamtx_releases: String,
    /// Do not ask before downloading MediaMTX, replacing a server or a floating address,
    /// interrupting a pinned source, or restoring settings that can delete existing recordings.
    #[arg(long)]
    yes: bool,
}

/// A group of processes, in the order in which they start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Agents,
    Servers,
    Balancer,
    Keepalived,
}

/// Runs the machine's processes.
trait Supervisor {
    /// Starts the processes that are not running.
    async fn start(&mut self, part: Part, plan: &Plan) -> anyhow::Result<()>;
    /// Fails if a process has exited.
    fn check(&mut self) -> anyhow::Result<()>;
    async fn stop(&mut self);
    /// Makes the running processes use the files that were restored after a failure.
    async fn revert(&mut self, _plan: &Plan) -> anyhow::Result<()> {
        Ok(())
    }
    /// Says where the logs are.
    fn logs(&self) -> String;
}

impl Up {
    pub async fn run(mut self) -> anyhow::Result<()> {
        self.yes |= self.container;
        if self.container && self.file.is_none() && self.join.is_none() {
            self.file = Some(container::find_file()?);
        }
        let has_services = !self.foreground
            && !self.container
            && self.directory.is_none()
            && services::are_available();
        let layout = if has_services {
            // The services run as other users, and must be able to read what root writes here.
            rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
            Layout::packaged()
        } else {
            Layout::in_directory(self.directory.as_deref(), self.container)?
        };
        if self.if_moved {
            self.advertise = new_address::find(&layout).await?;
            if self.advertise.is_none() {
                return Ok(());
            }
        }
        let Some(_lock) = layout.lock().await? else {
            ensure!(
                !has_services,
                "another `mtxfleet up` is running; wait until it ends"
            );
            return print_text(format!(
                "The fleet in {} is already running.\n",
                layout.config.display()
            ));
        };

        let mut plan = Plan::make(&self, layout).await?;
        if has_services {
            bring_up(&mut plan, &mut Services::new(self.drain_within)).await?;
            services::disable_unused_haproxy().await;
            return summary::print(
                &plan,
                "The services start at boot, and a reboot drains this machine first.",
            )
            .await;
        }

        let mut processes = Foreground::new(&plan.layout)?;
        bring_up(&mut plan, &mut processes).await?;
        container::warn_without_volume(&plan.layout);
        let serving = async {
            let config = plan.layout.agent_toml(Role::Ingestion);
            let running = async {
                shutdown::resume(&config, &plan.layout.state).await?;
                summary::print(
                    &plan,
                    &format!(
                        "The files and logs are in {}. Press Ctrl-C to stop.",
                        plan.layout.config.display()
                    ),
                )
                .await?;
                std::future::pending().await
            };
            tokio::select! { failed = running => return failed, result = interrupted() => result? }

            _ = print_text("Draining this machine. Press Ctrl-C again to stop immediately.\n");
            tokio::select! {
            result = shutdown::drain(&config, &plan.layout.state, self.drain_within.unwrap_or(DEFAULT_DRAIN_TIME)) => result,
            result = interrupted() => result,
            }
        };
        let result =
            tokio::select! { result = serving => result, result = processes.supervise() => result };
        processes.stop().await;
        result
    }
}

pub(super) fn floating_address(directory: &std::path::Path) -> anyhow::Result<Option<IpAddr>> {
    Ok(machine::Machine::load(directory)?.and_then(|machine| machine.address))
}

/// Starts the machine. After a failure, it leaves the machine as it was.
async fn bring_up(plan: &mut Plan, supervisor: &mut impl Supervisor) -> anyhow::Result<()> {
    let new_files = NewFiles::watch(&plan.layout);
    let old_files = OldFiles::read(&plan.layout)?;
    let unfinished = Unfinished::default();
    let result = tokio::select! {
    biased;
    result = interrupted() => result.and(Err(anyhow!("interrupted"))),
    result = start(plan, supervisor, &unfinished) => result,
    };
    let Err(error) = result else {
        return migration::link_recordings(plan).await;
    };

    // This machine may be stopped below, although it has the only node in service.
    let mut resumed = unfinished.cancel().await;
    let previous = plan
        .previous
        .as_ref()
        .filter(|previous| previous.is_stopped);
    let joined = joining::other_machine(plan).await;
    if plan.is_new || previous.is_some() || !plan.layout.has_services {
        supervisor.stop().await;
    }
    if let Some(previous) = previous {
        resumed += &format!("\n{}", previous.resume().await);
    }
    if plan.is_new {
        new_files.remove();
        if let Some(api) = joined
            && joining::take_back(plan, &api).await.is_err()
        {
            resumed += &format!(
                "\nRun `mtxfleet forget {}` on another machine.",
                plan.machine.name
            );
        }
    } else if !plan.layout.is_container {
        // A container keeps what it has imported, because its next start has the same input.
        let reverting = async {
            if old_files.restore()? && previous.is_none() {
                supervisor.revert(plan).await?;
            }
            anyhow::Ok(())
        };
        if let Err(error) = reverting.await {
            resumed += &format!("\nThe previous configuration is not running either: {error:#}");
        }
    }
    Err(anyhow!("{error:#}\n{}{resumed}", supervisor.logs()))
}

async fn start(
    plan: &mut Plan,
    supervisor: &mut impl Supervisor,
    unfinished: &Unfinished,
) -> anyhow::Result<()> {
    nodes::write(plan)?;
    container::update_files(plan)?;
    rejoining::write_seeds(plan)?;
    supervisor.start(Part::Agents, plan).await?;
    let started = Instant::now();
    wait_until(supervisor, async || have_joined(&plan.layout).await).await?;

    let api = Api::of_config(&plan.layout.agent_toml(Role::Ingestion))?;
    wait_until(supervisor, async || {
        rejoining::has_rejoined(plan, &api).await
    })
    .await?;
    container::update_settings(plan, &api).await?;
    let needs_apply = joining::trust_balancer(plan, &api).await?;
    wait_until(supervisor, async || are_configured(plan)).await?;
    balancer_file::write(plan)?;
    floating::write_config(plan).await?;

    if let Some(previous) = &mut plan.previous {
        tokio::time::sleep_until(started + SETTLING_TIME).await;
        previous.stop(plan.layout.has_services).await?;
    }
    supervisor.start(Part::Servers, plan).await?;
    if needs_apply {
        // The other machines can drain only while this one is in service.
        let config = plan.layout.agent_toml(Role::Ingestion);
        wait_until(supervisor, async || {
            shutdown::resume_nodes(&config, &plan.layout.state).await
        })
        .await?;
        wait_until(supervisor, async || are_serving(&plan.layout).await).await?;
        Apply::all(api.clone(), unfinished.clone()).await?;
    }
    balancer_file::pass_on_client_addresses(&plan.layout)?;
    supervisor.start(Part::Balancer, plan).await?;
    wait_until(supervisor, async || are_serving(&plan.layout).await).await?;
    wait_until(supervisor, async || is_balancing(plan, &api).await).await?;

    if plan.machine.address.is_some() {
        supervisor.start(Part::Keepalived, plan).await?;
        wait_until(supervisor, async || {
            floating::is_answering(&plan.machine).await
        })
        .await?;
    }
    // After a slow start, the next `mtxfleet status` would still report the balancer as missing.
    api.wait_until_solved(|it| {
        it.problem == BALANCER_MISSING.id
            && it
                .concerns
                .iter()
                .any(|subject| subject.name == plan.machine.name.as_str())
    })
    .await;
    Ok(())
}

async fn wait_until(
    supervisor: &mut impl Supervisor,
    check: impl AsyncFn() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        supervisor.check()?;
        match check().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

async fn have_joined(layout: &Layout) -> anyhow::Result<()> {
    for role in ROLES {
        let api = Api::of_config(&layout.agent_toml(role))?;
        ensure!(
            api.fleet().await?.members.len() > 1 && layout.node(role).join("worker.token").exists(),
            "the {role} node has not received the fleet settings; allow UDP ports 7946 and 8946 \
             and TCP ports 8780 and 9780 between the machines"
        );
    }
    Ok(())
}

fn are_configured(plan: &Plan) -> anyhow::Result<()> {
    for role in ROLES {
        ensure!(
            nodes::is_file_current(plan, role)?,
            "the {role} node has not updated its mediamtx.yml; its agent's log says why"
        );
    }
    Ok(())
}

async fn are_serving(layout: &Layout) -> anyhow::Result<()> {
    for role in ROLES {
        let api = Api::of_config(&layout.agent_toml(role))?;
        if api.load().await?.state == NodeState::Active {
            api.get::<serde_json::Value>("/readyz")
                .await
                .with_context(|| format!("the {role} node is not ready"))?;
        }
    }
    Ok(())
}

async fn is_balancing(plan: &Plan, api: &Api) -> anyhow::Result<()> {
    let balancers = api.balancer_states().await?;
    let own = balancers
        .iter()
        .find(|view| view.responding && view.status.balancer == plan.machine.name.as_str());
    match own
        .context("the balancer does not report to the agent")?
        .status
        .state
        .is_in_service()
    {
        true => balancer::check_ready(plan.machine.health_address()).await,
        false => Ok(()),
    }
}

/// Waits for Ctrl-C, SIGTERM or the loss of the terminal.
async fn interrupted() -> anyhow::Result<()> {
    let stopped = mtxfleet_daemon::process::stop_signal()?;
    // `nohup` expects SIGHUP to stay ignored. It is the lowest bit of the mask.
    let status = std::fs::read_to_string("/proc/self/status")?;
    let ignored = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:\t"));
    if ignored.is_some_and(|mask| u64::from_str_radix(mask, 16).is_ok_and(|mask| mask & 1 == 1)) {
        stopped.await;
        return Ok(());
    }

    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! { () = stopped => {}, _ = hangup.recv() => {} }
    Ok(())
}
