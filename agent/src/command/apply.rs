//! `mtxfleet apply`: changes of MediaMTX's settings that would cut somebody off, node by node.
//!
//! ```text
//!  settings wait --drain--> nobody is connected --its agent writes mediamtx.yml--> none waits --undrain--> in service --> next node
//! ```
//! It may be stopped anywhere, and called again: each drain's record says who ordered it.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_wire::{
    DrainOrder, DrainOutcome, DrainRecord, DrainRefusal, LoadReport, MemberView, NodeId, NodeState, OrderedBy,
    ServerHealth,
};

use super::api::{AGENT_AWAY, AgentAccess, Api, LOOK_EVERY, living, wait_for};
use super::drain::{join, refused, watch};
use super::output::say;
use super::undrain::wait_back;

const REASON: &str = "mtxfleet apply";

/// An agent looks every 2 s whether it may write, and another MediaMTX tries the file first.
const DONE_WITHIN: Duration = Duration::from_secs(60);

/// An agent takes up to 3 s to see that its settings have changed.
const LOOKS: u32 = 20;

#[derive(Debug, clap::Args)]
pub struct Apply {
    /// Only these nodes.
    nodes: Vec<NodeId>,
    /// Drain also where the rules refuse: too few nodes left, or Redis away.
    #[arg(long)]
    force: bool,
    /// JSON for each drain as it ends, as `drain --wait --json` has it; words go to standard error.
    #[arg(long)]
    json: bool,
    // Without news, until it is taken that no more settings wait.
    #[arg(skip = LOOKS)]
    looks: u32,
    #[command(flatten)]
    access: AgentAccess,
}

impl Apply {
    /// # Errors
    /// When a node cannot be drained, or does not take its settings: it and those after it are left as they are.
    pub async fn run(self) -> anyhow::Result<()> {
        let api = Api::new(&self.access)?;
        let fleet = api.fleet().await?;
        self.nodes.iter().try_for_each(|node| api.within(&fleet, node).map(drop))?;
        let (mut seen, mut any) = (BTreeSet::new(), false);
        loop {
            // An agent that starts anew has to hear the others again: the looks begin again, too.
            let next = match wait_for(AGENT_AWAY, async || self.next(&api, &seen).await.ok()).await {
                Ok(next) => next,
                Err(_) => self.next(&api, &seen).await?,
            };
            let Some((node, agent, load)) = next else { break };
            any |= self.apply(&agent, &node, &load).await?;
            seen.insert(node);
        }
        if any { Ok(()) } else { self.say("no settings wait") }
    }

    /// A node that is concerned by its own word, with its agent and that word.
    async fn next(&self, api: &Api, seen: &BTreeSet<NodeId>) -> anyhow::Result<Option<(NodeId, Api, LoadReport)>> {
        let is_meant = |node: &NodeId| (self.nodes.is_empty() || self.nodes.contains(node)) && !seen.contains(node);
        let is_next = |member: &&MemberView| member.load.as_ref().is_some_and(is_concerned) && is_meant(&member.node);
        for _ in 0..self.looks {
            let fleet = api.fleet().await?;
            for member in living(&fleet).filter(is_next) {
                let agent = api.within(&fleet, &member.node)?;
                let load = agent.load().await?;
                if is_concerned(&load) {
                    return Ok(Some((member.node.clone(), agent, load)));
                }
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(None)
    }

    /// False where nothing was to be done.
    async fn apply(&self, agent: &Api, node: &NodeId, load: &LoadReport) -> anyhow::Result<bool> {
        if load.waiting_settings > 0 {
            self.say(format!("{node}: {} setting(s) wait until nobody is connected", load.waiting_settings))?;
            let (force, reason, ordered_by) = (self.force, REASON.to_owned(), OrderedBy::Apply);
            let order = DrainOrder { force, keep: true, reason, ordered_by, ..DrainOrder::default() };
            match agent.order_drain(&order).await? {
                Ok(view) => watch(agent, view, self.json).await?,
                Err(DrainRefusal::AlreadyDraining { drain }) => {
                    watch(agent, join(agent, &drain).await?, self.json).await?;
                }
                Err(DrainRefusal::AlreadyOffline) => {}
                Err(refusal) => {
                    return refused(&format!("{node} is not drained"), &refusal, self.json).map(|()| false);
                }
            }
        }
        let mut drain = agent.drain().await?;
        // Only its record says whose it was.
        if let Some(under_way) = drain.take_if(|drain| drain.record.is_none()) {
            drain = match watch(agent, under_way, self.json).await {
                Ok(()) => agent.drain().await?,
                // With its drain an agent may end, and its machine.
                Err(_) => None,
            };
        }
        let record = drain.and_then(|drain| drain.record);
        if record.is_none_or(|record| record.outcome != DrainOutcome::Completed || !is_own(&record)) {
            self.say(left_alone(agent, node).await)?;
            return Ok(load.waiting_settings > 0);
        }
        let is_done = |load: &LoadReport| load.waiting_settings == 0 && load.server == ServerHealth::Up;
        let done = wait_for(DONE_WITHIN, async || agent.load().await.ok().filter(is_done)).await;
        done.with_context(|| format!("in vain for {DONE_WITHIN:?}")).with_context(|| {
            format!("{node} stays drained, since its MediaMTX has not taken its settings; `mtxfleet status` says why")
        })?;
        if let Err(refusal) = agent.order_undrain().await? {
            return refused(&format!("{node} stays drained"), &refusal, self.json).map(|()| false);
        }
        wait_back(agent, node).await?;
        self.say(format!("{node} has its settings, and is back in service"))?;
        Ok(true)
    }

    /// A line of words, which leaves standard output to JSON where that is asked for.
    fn say(&self, line: impl std::fmt::Display) -> anyhow::Result<()> {
        if self.json {
            eprintln!("{line}");
            return Ok(());
        }
        say(format!("{line}\n"))
    }
}

/// Its settings wait, or this command may have left it drained.
fn is_concerned(load: &LoadReport) -> bool {
    load.waiting_settings > 0 || load.state != NodeState::Active
}

/// Why this command does not bring a node back.
async fn left_alone(agent: &Api, node: &NodeId) -> String {
    if agent.load().await.is_ok_and(|load| load.state == NodeState::Active) {
        return format!("{node} serves again: somebody has ended its drain");
    }
    format!("{node} is drained by somebody else, and stays so: `mtxfleet undrain {node}` brings it back")
}

/// An agent of a release before does not say who ordered a drain: there the reason has to tell.
fn is_own(record: &DrainRecord) -> bool {
    record.ordered_by.map_or(record.reason == REASON, |by| by == OrderedBy::Apply)
}

#[cfg(test)]
mod tests;
