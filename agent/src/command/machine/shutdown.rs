//! Drains a machine before it shuts down, and returns it to service after the next boot.
//!
//! A file lists the parts that the shutdown drained, so that a part that an operator drained stays
//! out of service.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::join_all;
use mtxfleet_config_reader::units;
use mtxfleet_sys::reserved_file;
use mtxfleet_wire::{BalancerDrainCommand, DrainCommand, MemberView, NodeState};
use tokio::time::{Instant, sleep, timeout};

use super::{Machine, Node, for_balancer, seconds, undrain_node};
use crate::command::api::{Api, live_members};
use crate::command::drain::watch;
use crate::command::init::local;

/// The list of drained parts, one per line. Earlier releases wrote an empty file, which stands for
/// the first node.
const DRAINED_PARTS: &str = "machine-down";
/// The balancer's line. No node can have this name.
const BALANCER: &str = "(balancer)";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long after its time limit a drain may take to report its end.
const REPORT_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub struct BeforeShutdown {
    /// Time limit for the drain.
    #[arg(long, value_name = "TIME", value_parser = units::duration)]
    within: Duration,
    #[command(flatten)]
    files: AfterBoot,
}

#[derive(Debug, clap::Args)]
pub struct AfterBoot {
    /// Directory in which the shutdown records what it drained.
    #[arg(long, default_value = "/var/lib/mtxfleet")]
    state_dir: PathBuf,
}

impl BeforeShutdown {
    pub async fn run(self) -> anyhow::Result<()> {
        drain(&local::config_path(), &self.files.state_dir, self.within).await
    }
}

impl AfterBoot {
    pub async fn run(self) -> anyhow::Result<()> {
        resume(&local::config_path(), &self.state_dir).await
    }
}

/// Drains the parts whose clients have somewhere to go. A part that fails does not hold up the
/// others.
pub async fn drain(config: &Path, state_dir: &Path, within: Duration) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut machine = Machine::known(&Api::of_config(config)?, None).await?;
    let mut parts = read_parts(state_dir, &machine.name)?.unwrap_or_default();
    parts.extend(
        machine
            .nodes
            .iter()
            .filter(|node| node.state == NodeState::Active)
            .map(|node| node.id.to_string()),
    );
    parts.extend(
        machine
            .balancer
            .iter()
            .filter(|(_, state)| state.is_in_service())
            .map(|_| BALANCER.to_owned()),
    );
    if !parts.is_empty()
        && let Err(error) = write_parts(state_dir, &parts)
    {
        eprintln!("Run `mtxfleet undrain --machine` after the next start: {error:#}");
    }

    let command = DrainCommand {
        force: true,
        reason: "the machine is shutting down".to_owned(),
        within_seconds: Some(seconds(within)),
        ..DrainCommand::default()
    };
    let relocated = timeout(within / 2 + REPORT_TIME, machine.relocate(&command, false)).await;

    let for_nodes = machine.for_nodes(&command, started);
    let limit = for_nodes.within().unwrap_or(within) + REPORT_TIME;
    let drain_node = async |node: &Node| timeout(limit, node.drain_if_possible(&for_nodes)).await?;
    let mut results = join_all(machine.nodes.iter().map(drain_node)).await;

    // The agent refuses to drain the last balancer, and one that is already drained.
    if let Some((balancer, _)) = machine.balancer.take()
        && balancer
            .check_drain(BalancerDrainCommand::default())
            .await
            .is_ok()
    {
        let left = within.saturating_sub(started.elapsed()) + REPORT_TIME;
        results.push(
            timeout(
                left,
                balancer.drain(for_balancer(&command, started), true, false),
            )
            .await?,
        );
    }
    results.push(relocated?);
    results.into_iter().collect()
}

/// Returns the parts that [`drain`] took out of service, and retries until they have all started.
pub async fn resume(config: &Path, state_dir: &Path) -> anyhow::Result<()> {
    let file = state_dir.join(DRAINED_PARTS);
    let mut last_error = String::new();
    let started = Instant::now();

    while file.exists() {
        match try_to_resume(config, state_dir)
            .await
            .map_err(|error| format!("{error:#}"))
        {
            Ok(()) => std::fs::remove_file(&file)?,
            Err(error) if error != last_error && started.elapsed() > 10 * POLL_INTERVAL => {
                eprintln!("The machine is not back in service yet: {error}");
                last_error = error;
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
    reserved_file::reserve(&file);
    Ok(())
}

/// Returns only the nodes that [`drain`] took out of service. The balancer need not be running.
pub async fn resume_nodes(config: &Path, state_dir: &Path) -> anyhow::Result<()> {
    let mut machine = Machine::known(&Api::of_config(config)?, None).await?;
    let Some(parts) = read_parts(state_dir, &machine.name)? else {
        return Ok(());
    };
    machine
        .nodes
        .retain(|node| parts.contains(&node.id.to_string()));
    machine.balancer = None;
    machine.undrain_parts(false).await.map(drop)
}

async fn try_to_resume(config: &Path, state_dir: &Path) -> anyhow::Result<()> {
    let mut machine = Machine::known(&Api::of_config(config)?, None).await?;
    let mut parts = read_parts(state_dir, &machine.name)?.unwrap_or_default();

    // Forget each node as soon as it is back. If a later part fails, the next attempt would
    // otherwise cancel a drain that an operator has started in the meantime.
    for node in std::mem::take(&mut machine.nodes) {
        if !parts.contains(&node.id.to_string()) {
            continue;
        }
        if node.state != NodeState::Active {
            undrain_node(&node.agent, false).await?;
        }
        forget_part(state_dir, &mut parts, node.id.as_str())?;
    }
    if machine.balancer.is_some() && parts.iter().any(|part| part == BALANCER) {
        machine.undrain_parts(false).await?;
        forget_part(state_dir, &mut parts, BALANCER)?;
    }

    ensure!(parts.is_empty(), "waiting for {}", parts.join(", "));
    Ok(())
}

fn forget_part(state_dir: &Path, parts: &mut Vec<String>, name: &str) -> anyhow::Result<()> {
    parts.retain(|part| part != name);
    // An empty file would stand for the first node, so `resume` removes the file instead.
    if parts.is_empty() {
        return Ok(());
    }
    write_parts(state_dir, parts)
}

fn write_parts(state_dir: &Path, parts: &[String]) -> anyhow::Result<()> {
    let file = state_dir.join(DRAINED_PARTS);
    reserved_file::write(&file, parts.join("\n").as_bytes())
        .with_context(|| format!("cannot write {}", file.display()))
}

fn read_parts(state_dir: &Path, first_node: &str) -> anyhow::Result<Option<Vec<String>>> {
    match std::fs::read_to_string(state_dir.join(DRAINED_PARTS)) {
        Ok(text) if text.is_empty() => Ok(Some(vec![first_node.to_owned()])),
        Ok(text) => Ok(Some(text.lines().map(str::to_owned).collect())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error)
            .with_context(|| format!("cannot read {DRAINED_PARTS} in {}", state_dir.display())),
    }
}

impl Node {
    /// Stops waiting as soon as the drain cannot succeed, as when all machines shut down together.
    async fn drain_if_possible(&self, command: &DrainCommand) -> anyhow::Result<()> {
        let draining = async {
            // A drain that is in progress keeps its own decision on terminating the instance.
            let command = DrainCommand {
                keep: self.state == NodeState::Active,
                ..command.clone()
            };
            let Some(view) = self.start_drain(&command, false).await? else {
                return Ok(());
            };
            watch(&self.agent, view, false).await
        };
        let stranded = async {
            while !self.is_stranded().await {
                sleep(POLL_INTERVAL).await;
            }
        };

        if !self.is_stranded().await {
            tokio::select! { result = draining => return result, () = stranded => {} }
        }
        eprintln!(
            "Not waiting for {}, because no other {} node can take its clients.",
            self.id, self.role
        );
        Ok(())
    }

    /// Whether the node has clients, and no other node of its role is in service.
    async fn is_stranded(&self) -> bool {
        let (Ok(fleet), Ok(load)) = tokio::join!(self.agent.fleet(), self.agent.load()) else {
            return false;
        };
        let can_take_over = |member: &MemberView| {
            member.node != self.id
                && member
                    .facts
                    .as_ref()
                    .is_some_and(|facts| facts.role == self.role)
                && member
                    .load
                    .as_ref()
                    .is_some_and(|load| load.state == NodeState::Active && load.is_healthy())
        };

        let is_idle = [load.cameras, load.workers, load.viewers] == [Some(0); 3];
        !is_idle && !live_members(&fleet).any(can_take_over)
    }
}
