//! Drains a whole machine and returns it to service, for `--machine` and for shutdowns.
//!
//! The nodes drain first, because their clients move without noticing. The balancer follows,
//! because its clients must reconnect. A balancer whose clients can follow the floating address
//! goes first, because each of its cameras needs a second ingestion node for that.

pub mod shutdown;
pub mod unit;

use std::time::Duration;

use anyhow::{Context as _, bail};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{
    BalancerDrainCommand, BalancerState, BalancerView, DrainCommand, DrainRefusal, DrainView,
    FleetView, KeptRecordings, Liveness, NodeId, NodeState, Role,
};
use tokio::time::Instant;

use super::api::{Api, POLL_INTERVAL};
use super::balancer_drain::Balancer;
use super::drain::{describe_preview, join, refused, watch};
use super::undrain::undrain_node;
use crate::terminal::output::{print_result, print_text};

/// The part of a time limit that the nodes leave for the balancer, unless that is more than a
/// quarter.
const BALANCER_TIME: Duration = Duration::from_secs(20);
/// Other nodes and balancers contact a new agent within this time.
const DISCOVERY_TIME: Duration = Duration::from_secs(10);

/// The parts of a machine that are responding.
pub(super) struct Machine {
    name: String,
    nodes: Vec<Node>,
    balancer: Option<(Balancer, BalancerState)>,
    /// The parts that are not responding.
    down: Vec<String>,
}

struct Node {
    id: NodeId,
    role: Role,
    state: NodeState,
    /// The recordings that would be lost with the machine.
    only_copy: Option<KeptRecordings>,
    agent: Api,
}

/// Returns the machine of a balancer, which is named `MACHINE` or `MACHINE.ZONE` if it shares one
/// with nodes.
pub(super) fn of_balancer<'a>(fleet: &FleetView, balancer: &'a str) -> &'a str {
    let is_node = |name: &&str| {
        fleet
            .members
            .iter()
            .any(|member| member.node.as_str() == *name)
    };
    balancer
        .rsplit_once('.')
        .map(|(machine, _)| machine)
        .filter(is_node)
        .unwrap_or(balancer)
}

impl Machine {
    /// Like [`Self::known`], but gives an agent that has just started time to find all parts.
    pub(super) async fn find(api: &Api, name: Option<&NodeId>) -> anyhow::Result<Self> {
        let uptime = Clock::wall().since(api.started().await?.unwrap_or_default());
        let deadline = Instant::now() + DISCOVERY_TIME.saturating_sub(uptime);
        loop {
            let found = Self::known(api, name).await;
            let is_complete = found
                .as_ref()
                .is_ok_and(|machine| machine.nodes.len() > 1 && machine.balancer.is_some());
            if is_complete || Instant::now() >= deadline {
                return found;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Finds the machine that has the node or balancer `name`, or else the machine of the agent.
    async fn known(api: &Api, name: Option<&NodeId>) -> anyhow::Result<Self> {
        let fleet = api.fleet().await?;
        let name = name.unwrap_or(&fleet.seen_by);
        let name = fleet
            .members
            .iter()
            .find(|member| member.node == *name)
            .map_or(name.as_str(), |member| fleet.machine_of(member));
        let mut machine = Self {
            name: name.to_string(),
            nodes: Vec::new(),
            balancer: None,
            down: Vec::new(),
        };

        for member in fleet.machines().remove(name).unwrap_or_default() {
            let node = async {
                let role = member
                    .facts
                    .as_ref()
                    .filter(|_| member.liveness != Liveness::Dead)?
                    .role;
                let agent = api.for_member(&fleet, &member.node).ok()?;
                let load = agent.load().await.ok()?;
                Some(Node {
                    id: member.node.clone(),
                    role,
                    state: load.state,
                    only_copy: only_copy(&load),
                    agent,
                })
            };
            match node.await {
                Some(node) => machine.nodes.push(node),
                None => machine.down.push(format!("node {}", member.node)),
            }
        }

        let is_here = |view: &BalancerView| of_balancer(&fleet, &view.status.balancer) == name;
        match api.balancer_states().await?.into_iter().find(is_here) {
            Some(view) if view.responding => {
                let balancer =
                    Balancer::find(api, Some(&NodeId::new(view.status.balancer)?), true).await?;
                machine.balancer = balancer.map(|balancer| (balancer, view.status.state));
            }
            Some(view) => machine
                .down
                .push(format!("balancer {}", view.status.balancer)),
            None if machine.nodes.is_empty() && machine.down.is_empty() => {
                let known: Vec<&str> = fleet.machines().into_keys().collect();
                bail!(
                    "there is no machine {name} in this fleet; its machines are {}",
                    known.join(", ")
                );
            }
            None => {}
        }
        Ok(machine)
    }

    /// Drains every part and waits. Nothing starts if any part would refuse.
    pub(super) async fn drain(
        mut self,
        mut command: DrainCommand,
        json: bool,
    ) -> anyhow::Result<()> {
        let started = Instant::now();
        if !command.force {
            self.check_responding()
                .context("cannot drain the whole machine; pass --force to drain the rest")?;
        }
        // A drained cloud instance would terminate itself while its other parts still drain.
        command.keep |= self.nodes.len() > 1 || self.balancer.is_some();
        self.balancer
            .take_if(|(_, state)| *state == BalancerState::Drained);

        for recordings in self.nodes.iter().filter_map(|node| node.only_copy.as_ref()) {
            eprintln!(
                "warning: {} has the only copy of the {recordings}. A drain does not move them, so before you \
                 remove this machine permanently, archive them or export them with `mtxfleet clip`.",
                self.name
            );
        }
        self.preview(&command, json).await?;
        if command.dry_run {
            return Ok(());
        }

        self.relocate(&command, json).await?;

        let mut drains = Vec::new();
        for node in &self.nodes {
            drains.extend(
                node.start_drain(&self.for_nodes(&command, started), json)
                    .await?
                    .map(|view| (node, view)),
            );
        }
        for (node, view) in drains {
            if !json {
                print_text(format!("Draining {} ({}).\n", node.id, node.role))?;
            }
            watch(&node.agent, view, json).await?;
        }
        if let Some((balancer, _)) = &self.balancer {
            balancer
                .drain(for_balancer(&command, started), true, json)
                .await?;
        }

        let mut stays_out = true;
        for node in &self.nodes {
            if unit::is_drained_until_start(&node.agent).await {
                stays_out = false;
                eprintln!(
                    "warning: node {} was drained because its MediaMTX was stopped, so it returns \
                     to service when MediaMTX starts. To keep it out of service, run this command \
                     again after that start.",
                    node.id
                );
            }
        }
        if json || !stays_out {
            return Ok(());
        }
        print_text(format!(
            "Machine {0} is out of service until you run `mtxfleet undrain --machine {0}`.\n",
            self.name
        ))
    }

    /// Drains the balancer in up to half of the time, if its clients can follow the floating
    /// address.
    async fn relocate(&mut self, command: &DrainCommand, json: bool) -> anyhow::Result<()> {
        if let Some((balancer, _)) = &self.balancer
            && balancer.would_relocate().await
        {
            let command = BalancerDrainCommand {
                within_seconds: command.within_seconds.map(|limit| limit / 2),
                ..for_balancer(command, Instant::now())
            };
            balancer.drain(command, true, json).await?;
            self.balancer = None;
        }
        Ok(())
    }

    /// Fails if a part would refuse the drain. In a dry run, it also prints what would happen.
    async fn preview(&self, command: &DrainCommand, json: bool) -> anyhow::Result<()> {
        let dry_run = DrainCommand {
            dry_run: true,
            ..command.clone()
        };
        for node in self
            .nodes
            .iter()
            .filter(|node| node.state == NodeState::Active)
        {
            if let Some(view) = node.start_drain(&dry_run, json).await?
                && let Some(preview) = view.outlook.as_ref().filter(|_| command.dry_run)
            {
                print_result(
                    json,
                    &view,
                    describe_preview(&view, preview, &node.agent.balancers().await),
                )?;
            }
        }

        let for_balancer = for_balancer(&dry_run, Instant::now());
        match &self.balancer {
            Some((balancer, _)) if command.dry_run => {
                balancer.drain(for_balancer, false, json).await
            }
            Some((balancer, _)) => balancer.check_drain(for_balancer).await.map(drop),
            None => Ok(()),
        }
    }

    async fn undrain_parts(&self, json: bool) -> anyhow::Result<()> {
        for node in self
            .nodes
            .iter()
            .filter(|node| node.state != NodeState::Active)
        {
            undrain_node(&node.agent, json).await?;
        }
        if let Some((balancer, state)) = &self.balancer
            && !state.is_in_service()
        {
            balancer.undrain(json).await?;
        }

        Ok(())
    }

    pub(super) async fn undrain(&self, json: bool) -> anyhow::Result<()> {
        self.undrain_parts(json).await?;
        self.check_responding()?;
        if json {
            Ok(())
        } else {
            print_text(format!("Machine {} is in service.\n", self.name))
        }
    }

    /// Warns if other parts of the machine are still drained after `name` has returned to service.
    /// A failed lookup is ignored, because the command itself has succeeded.
    pub(super) async fn warn_of_drained_parts(api: &Api, name: Option<&NodeId>, is_balancer: bool) {
        let Ok(machine) = Self::known(api, name).await else {
            return;
        };
        let nodes = machine.nodes.iter();
        let mut parts: Vec<String> = nodes
            .filter(|node| node.state != NodeState::Active)
            .map(|node| format!("node {}", node.id))
            .collect();
        // The agents may still list a balancer as drained just after it has returned to service.
        if !is_balancer
            && machine
                .balancer
                .is_some_and(|(_, state)| !state.is_in_service())
        {
            parts.push("its balancer".to_owned());
        }

        if !parts.is_empty() {
            eprintln!(
                "warning: machine {0} is still partly drained ({1}); to return all of it to \
                 service, run `mtxfleet undrain --machine {0}`",
                machine.name,
                parts.join(" and ")
            );
        }
    }

    fn check_responding(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.down.is_empty(),
            "no response from {}; run `mtxfleet status` for the remedy",
            self.down.join(" and ")
        );
        Ok(())
    }

    fn for_nodes(&self, command: &DrainCommand, started: Instant) -> DrainCommand {
        let reserved = if self.balancer.is_some() {
            BALANCER_TIME
        } else {
            Duration::ZERO
        };
        DrainCommand {
            within_seconds: command.within().map(|limit| {
                seconds(limit - reserved.min(limit / 4)).saturating_sub(seconds(started.elapsed()))
            }),
            ..command.clone()
        }
    }
}

impl Node {
    /// Starts a drain, or joins the one in progress. Returns `None` if the node is already drained.
    async fn start_drain(
        &self,
        command: &DrainCommand,
        json: bool,
    ) -> anyhow::Result<Option<DrainView>> {
        match self.agent.request_drain(command).await? {
            Ok(view) => Ok(Some(view)),
            Err(DrainRefusal::AlreadyDraining { drain }) => {
                join(&self.agent, &drain).await.map(Some)
            }
            Err(DrainRefusal::AlreadyOffline) => Ok(None),
            Err(refusal) => {
                refused(&format!("cannot drain {}", self.id), &refusal, json).map(|()| None)
            }
        }
    }
}

/// A drain uploads what is waiting for the archive, unless the archive fails.
fn only_copy(load: &mtxfleet_wire::LoadReport) -> Option<KeptRecordings> {
    let report = load.recording.as_deref()?;
    let is_stuck = load
        .findings
        .iter()
        .any(|it| it.problem == mtxfleet_node::problems::kinds::ARCHIVE_FAILS.id);
    report
        .kept
        .clone()
        .or(report.unarchived.clone().filter(|_| is_stuck))
}

fn for_balancer(command: &DrainCommand, started: Instant) -> BalancerDrainCommand {
    BalancerDrainCommand {
        force: command.force,
        dry_run: command.dry_run,
        reason: command.reason.clone(),
        within_seconds: command
            .within()
            .map(|limit| seconds(limit.saturating_sub(started.elapsed()))),
        ..BalancerDrainCommand::default()
    }
}

fn seconds(time: Duration) -> u32 {
    time.as_secs().try_into().unwrap_or(u32::MAX)
}
