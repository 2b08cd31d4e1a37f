//! Finds the current orchestrator from the agents' own reports, and measures how long a failover
//! takes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use mtxfleet_wire::{ElectionStatusView, NodeId, OrchestratorView, Role};

use super::TestCluster;
use super::agent::Api;
use super::node::{Node, Settings};
use super::wait::wait_for;

/// Returns settings in which nodes hold elections and make scaling decisions, but only as a dry
/// run.
#[must_use]
pub fn settings() -> Settings {
    // Ignore CPU load, most of which comes from other processes on this machine.
    let more = "[orchestrator]\nenabled = true\ndry_run = true\n[ingestion]\ncpu_limit = 0\n\
         [distribution]\ncpu_limit = 0\n";
    Settings {
        more: more.to_owned(),
        ..Settings::default()
    }
}

/// An agent that does not respond within this time is treated as frozen or dead.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A node that reports itself as the acting orchestrator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    pub node: NodeId,
    pub epoch: u64,
}

/// Returns this node's own view of a role's orchestrator.
///
/// # Errors
/// Fails if the agent does not respond in time.
pub async fn view(node: &Node, role: Role) -> Result<OrchestratorView> {
    let views = tokio::time::timeout(RESPONSE_TIMEOUT, node.agent.orchestrators())
        .await
        .context("no answer in time")??;
    views
        .into_iter()
        .find(|view| view.role == role)
        .with_context(|| format!("{} reports no orchestrator state for {role}", node.id))
}

/// Returns all nodes that report themselves as the role's acting orchestrator. Nodes that do not
/// respond are skipped.
pub async fn acting(cluster: &TestCluster, role: Role) -> Vec<Leader> {
    let mut leaders = Vec::new();
    for node in cluster.of_role(role) {
        if let Ok(view) = view(node, role).await
            && view.standing == ElectionStatusView::Acting
            && let Some(epoch) = view.epoch
        {
            leaders.push(Leader {
                node: node.id.clone(),
                epoch,
            });
        }
    }

    leaders
}

/// Returns the reasons for each decision. Like `mtxfleet decisions`, this queries the orchestrator
/// directly.
///
/// # Errors
/// Fails if there is no leader or it does not respond.
pub async fn reasons(cluster: &TestCluster, role: Role) -> Result<Vec<Vec<String>>> {
    let seen_by = cluster.any_agent().await?;
    let leader = seen_by
        .orchestrator(role)
        .await?
        .leader
        .context("there is no leader")?;
    let member = seen_by
        .fleet()
        .await?
        .members
        .into_iter()
        .find(|member| member.node == leader);
    let facts = member
        .and_then(|member| member.facts)
        .with_context(|| format!("{leader} is not known"))?;
    let leader = Api {
        node: leader,
        url: facts.http,
        token: cluster.token.clone(),
    };

    Ok(leader
        .decisions(role)
        .await?
        .into_iter()
        .map(|decision| decision.reasons)
        .collect())
}

/// Waits until one of the [`reasons`] contains `part`, and returns that reason.
///
/// # Errors
/// Fails on timeout.
pub async fn wait_reason(
    cluster: &TestCluster,
    role: Role,
    part: &str,
    timeout: Duration,
) -> Result<String> {
    wait_for(
        format!("a decision that says {part:?}"),
        timeout,
        async || -> Result<String> {
            let reasons = reasons(cluster, role).await?;
            let found = reasons
                .iter()
                .flatten()
                .find(|reason| reason.contains(part));
            found.cloned().with_context(|| format!("{reasons:#?}"))
        },
    )
    .await
}

/// Waits until exactly one node other than `before` acts as orchestrator. Returns that node and the
/// time taken.
///
/// # Errors
/// Fails if there is no single new leader in time, or its epoch is not higher than the previous
/// one.
pub async fn wait_leader(
    cluster: &TestCluster,
    role: Role,
    before: Option<&Leader>,
    timeout: Duration,
) -> Result<(Leader, Duration)> {
    let began = Instant::now();
    let what = format!("an orchestrator of {role} other than {before:?}");
    let leader = wait_for(what, timeout, async || -> Result<Leader> {
        let mut leaders = acting(cluster, role).await;
        leaders.retain(|leader| before.is_none_or(|before| before.node != leader.node));
        match leaders.pop() {
            Some(leader) if leaders.is_empty() => Ok(leader),
            Some(leader) => bail!("several orchestrators are acting: {leader:?} and {leaders:?}"),
            None => bail!("no orchestrator is acting"),
        }
    })
    .await?;

    if let Some(before) = before {
        ensure!(
            leader.epoch > before.epoch,
            "{leader:?} does not have a higher epoch than {before:?}"
        );
    }
    Ok((leader, began.elapsed()))
}
