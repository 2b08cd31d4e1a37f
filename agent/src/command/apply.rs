//! `mtxfleet apply` rolls out MediaMTX settings that would disconnect clients. It drains one node
//! at a time:
//!
//! ```text
//!  settings pending --drain--> no clients --agent writes mediamtx.yml--> applied --undrain--> in service --> next node
//! ```
//! The command can be interrupted and run again at any point, because each drain record names its
//! requester.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_wire::{
    DrainCommand, DrainOutcome, DrainRecord, DrainRefusal, FleetView, LoadReport, MemberView,
    NodeId, NodeState, RequestedBy, ServerHealth, StreamName,
};

use super::api::{AGENT_RESTART_TIMEOUT, AgentAccess, Api, POLL_INTERVAL, live_members, wait_for};
use super::drain::{join, refused, watch};
use super::output::print_text;
use super::undrain::wait_until_serving;

const REASON: &str = "mtxfleet apply";

/// How long a drained node may take to apply its settings. The agent checks every 2 s whether it
/// can write the file, and first validates the file with a second MediaMTX process.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// The time limit for the drain of a role's only node. It refuses new clients meanwhile, and would
/// wait for minutes for another node to take its cameras.
const LAST_NODE_SECONDS: u32 = 20;

/// The time limit for the drain of a node with a pinned source, which would otherwise wait for
/// minutes for that source to move. The other cameras get as much time as in a reboot.
const PINNED_SECONDS: u32 = 120;

/// How many times to poll for nodes with pending settings before concluding that there are none. An
/// agent takes up to 5 s to notice a change.
const MAX_IDLE_POLLS: u32 = 28;

#[derive(Debug, clap::Args)]
pub struct Apply {
    /// Apply the settings to these nodes only [default: all nodes].
    nodes: Vec<NodeId>,
    /// Drain even if too few nodes would remain or Redis is unreachable.
    #[arg(long)]
    force: bool,
    /// Print each finished drain as JSON, like `drain --wait --json`. Progress goes to standard
    /// error.
    #[arg(long)]
    json: bool,
    // After this many polls that find no node with pending settings, the command concludes that it
    // is done.
    #[arg(skip = MAX_IDLE_POLLS)]
    looks: u32,
    #[arg(skip)]
    unfinished: Unfinished,
    #[command(flatten)]
    access: AgentAccess,
}

/// The node that a rollout has taken out of service, and has not yet returned.
#[derive(Debug, Clone, Default)]
pub(super) struct Unfinished(tokio::sync::watch::Sender<Option<(NodeId, Api)>>);

impl Unfinished {
    /// Returns that node to service, and describes the result in a line that starts with a line break.
    pub(super) async fn cancel(&self) -> String {
        let Some((node, agent)) = self.0.send_replace(None) else {
            return String::new();
        };
        let undrain = async {
            let answer = agent.request_undrain().await?;
            anyhow::ensure!(matches!(answer, Ok(_) | Err(DrainRefusal::NotDraining)));
            wait_until_serving(&agent, &node).await
        };
        match undrain.await {
            Ok(()) => format!("\n{node} is back in service."),
            Err(_) => format!("\nRun `mtxfleet undrain {node}` on another machine."),
        }
    }
}

impl Apply {
    /// Applies the pending settings of all nodes.
    pub(super) async fn all(api: Api, unfinished: Unfinished) -> anyhow::Result<()> {
        let access = AgentAccess {
            agent: None,
            token_file: None,
        };
        Self {
            nodes: Vec::new(),
            force: false,
            json: false,
            looks: MAX_IDLE_POLLS,
            unfinished,
            access,
        }
        .run_with(api)
        .await
    }

    /// Drains each node that has pending MediaMTX settings, waits until it has applied them, and
    /// returns it to service.
    ///
    /// # Errors
    ///
    /// Fails if a node cannot be drained or does not apply its settings. That node and the
    /// remaining nodes are left as they are.
    pub async fn run(self) -> anyhow::Result<()> {
        self.run_with(Api::new(&self.access)?).await
    }

    async fn run_with(&self, api: Api) -> anyhow::Result<()> {
        let fleet = api.fleet().await?;
        self.nodes
            .iter()
            .try_for_each(|node| api.for_member(&fleet, node).map(drop))?;

        let mut seen = BTreeSet::new();
        let mut any = false;
        loop {
            // Retry after an error, because the agent may be restarting. Each retry polls from the
            // start again, which gives a restarted agent time to rediscover its peers.
            let next = match wait_for(AGENT_RESTART_TIMEOUT, async || {
                self.next(&api, &seen).await.ok()
            })
            .await
            {
                Ok(next) => next,
                Err(_) => self.next(&api, &seen).await?,
            };
            let Some((node, agent, load)) = next else {
                break;
            };

            any |= self.apply(&agent, &node, &load).await?;
            self.unfinished.0.send_replace(None);
            seen.insert(node);
        }

        if any {
            Ok(())
        } else {
            // A change that MediaMTX would reject, such as a damaged binary, never becomes pending.
            for member in live_members(&api.fleet().await?) {
                for note in member.load.iter().flat_map(|load| &load.notes) {
                    eprintln!("warning: {}: {note}", member.node);
                }
            }
            self.print_progress("No settings are pending.")
        }
    }

    /// Finds the next node that has pending settings or is not in service, and confirms that with
    /// the node's own agent.
    ///
    /// Returns the node, a client for its agent and its load report.
    async fn next(
        &self,
        api: &Api,
        seen: &BTreeSet<NodeId>,
    ) -> anyhow::Result<Option<(NodeId, Api, LoadReport)>> {
        let is_selected = |node: &NodeId| {
            (self.nodes.is_empty() || self.nodes.contains(node)) && !seen.contains(node)
        };
        let is_next = |member: &&MemberView| {
            member.load.as_ref().is_some_and(needs_attention) && is_selected(&member.node)
        };
        for _ in 0..self.looks {
            let fleet = api.fleet().await?;
            for member in live_members(&fleet).filter(is_next) {
                let agent = api.for_member(&fleet, &member.node)?;
                let load = agent.load().await?;
                if needs_attention(&load) {
                    return Ok(Some((member.node.clone(), agent, load)));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        Ok(None)
    }

    /// Drains the node, waits for it to apply its settings and undrains it. Returns false if there
    /// was nothing to do.
    async fn apply(&self, agent: &Api, node: &NodeId, load: &LoadReport) -> anyhow::Result<bool> {
        if load.waiting_settings > 0 {
            let plural = if load.waiting_settings == 1 { "" } else { "s" };
            self.print_progress(format!(
                "{node}: draining to apply {count} pending setting{plural}",
                count = load.waiting_settings
            ))?;

            let force = self.force;
            let is_last = force && is_last_of_role(&agent.fleet().await?, node);
            let has_pinned = !pinned_streams(agent).await.is_empty();
            let reason = REASON.to_owned();
            let ordered_by = RequestedBy::Apply;
            let order = DrainCommand {
                force,
                keep: true,
                reason,
                ordered_by,
                within_seconds: is_last
                    .then_some(LAST_NODE_SECONDS)
                    .or(has_pinned.then_some(PINNED_SECONDS)),
                ..DrainCommand::default()
            };
            // The request may take effect although this command is interrupted before the answer.
            let unfinished =
                (load.state == NodeState::Active).then(|| (node.clone(), agent.clone()));
            self.unfinished.0.send_replace(unfinished);

            // The node may not know yet of a peer that has only just entered service.
            let mut answer = agent.request_drain(&order).await?;
            for _ in 0..self.looks {
                if matches!(answer, Err(DrainRefusal::BelowMinimum { .. })) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    answer = agent.request_drain(&order).await?;
                }
            }
            if answer.is_err() {
                self.unfinished.0.send_replace(None);
            }
            match answer {
                Ok(view) => watch(agent, view, self.json).await?,
                Err(DrainRefusal::AlreadyDraining { drain }) => {
                    watch(agent, join(agent, &drain).await?, self.json).await?;
                }
                Err(DrainRefusal::AlreadyOffline) => {}
                Err(refusal) => {
                    return refused(&format!("cannot drain {node}"), &refusal, self.json)
                        .map(|()| false);
                }
            }
        }

        let mut drain = agent.drain().await?;
        // Only the record of a finished drain names its requester, so wait for the drain to end.
        if let Some(in_progress) = drain.take_if(|drain| drain.record.is_none()) {
            drain = match watch(agent, in_progress, self.json).await {
                Ok(()) => agent.drain().await?,
                // The agent may exit after a drain, and its instance may be terminated.
                Err(_) => None,
            };
        }

        let record = drain.and_then(|drain| drain.record);
        if record.is_none_or(|record| record.outcome != DrainOutcome::Completed || !is_own(&record))
        {
            self.print_progress(skip_reason(agent, node).await)?;
            return Ok(load.waiting_settings > 0);
        }

        let is_done =
            |load: &LoadReport| load.waiting_settings == 0 && load.server == ServerHealth::Up;
        let done = wait_for(APPLY_TIMEOUT, async || {
            agent.load().await.ok().filter(is_done)
        })
        .await;
        done.with_context(|| format!("timed out after {APPLY_TIMEOUT:?}"))
            .with_context(|| {
                format!(
                    "{node} remains drained because its MediaMTX has not applied the settings; run \
                 `mtxfleet status` for the reason"
                )
            })?;

        // Machines that join together each run this command, and another may have ended the drain.
        if let Err(refusal) = agent.request_undrain().await?
            && !matches!(refusal, DrainRefusal::NotDraining)
        {
            return refused(&format!("{node} remains drained"), &refusal, self.json)
                .map(|()| false);
        }

        wait_until_serving(agent, node).await?;
        self.print_progress(format!(
            "{node} applied its settings and is back in service"
        ))?;
        Ok(true)
    }

    /// Prints a progress line. With `--json` the line goes to standard error, so that standard
    /// output contains only JSON.
    fn print_progress(&self, line: impl std::fmt::Display) -> anyhow::Result<()> {
        if self.json {
            eprintln!("{line}");
            return Ok(());
        }
        print_text(format!("{line}\n"))
    }
}

/// Returns the streams that a drain of this node would stop. An older agent reports none.
pub(super) async fn pinned_streams(agent: &Api) -> Vec<StreamName> {
    let dry_run = DrainCommand {
        force: true,
        dry_run: true,
        ..DrainCommand::default()
    };
    match agent.request_drain(&dry_run).await {
        Ok(Ok(view)) => view.outlook.map(|it| it.pinned).unwrap_or_default(),
        _ => Vec::new(),
    }
}

/// Whether no other node of this node's role is in service.
fn is_last_of_role(fleet: &FleetView, node: &NodeId) -> bool {
    let role = |member: &MemberView| member.facts.as_ref().map(|facts| facts.role);
    let own = live_members(fleet)
        .find(|it| it.node == *node)
        .and_then(role);
    !live_members(fleet).any(|other| {
        other.node != *node
            && role(other) == own
            && other
                .load
                .as_ref()
                .is_some_and(|load| load.state == NodeState::Active)
    })
}

/// Returns true if the node has pending settings, or if an earlier run of this command may have
/// left it drained.
fn needs_attention(load: &LoadReport) -> bool {
    load.waiting_settings > 0 || load.state != NodeState::Active
}

/// Explains why this command does not undrain the node.
async fn skip_reason(agent: &Api, node: &NodeId) -> String {
    if agent
        .load()
        .await
        .is_ok_and(|load| load.state == NodeState::Active)
    {
        return format!("{node} is back in service, because another command cancelled its drain");
    }

    format!(
        "{node} remains drained, because `mtxfleet apply` only ends drains that it started \
         itself; run `mtxfleet undrain {node}` to return the node to service"
    )
}

/// Returns true if `mtxfleet apply` requested the drain. Older agents do not record the requester,
/// so the reason text is the fallback.
fn is_own(record: &DrainRecord) -> bool {
    record
        .ordered_by
        .map_or(record.reason == REASON, |by| by == RequestedBy::Apply)
}

#[cfg(test)]
mod tests;
