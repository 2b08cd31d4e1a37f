//! Starts the task that reports Kubernetes Deployments whose pods cannot start.

use std::time::Duration;

use mtxfleet_cloud::kubernetes::BlockedPods;
use mtxfleet_node::problems::kinds;
use mtxfleet_wire::{Liveness, MemberView, NodeId, ProblemReport};
use tokio::sync::watch;

use super::wiring::Wiring;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Only this many agents poll, so that the API server's load does not grow with the fleet.
const POLLING_AGENTS: usize = 2;

pub(super) fn start(wiring: &mut Wiring) -> anyhow::Result<()> {
    let settings = wiring.config.kubernetes.clone();
    let Some(settings) = settings.filter(|it| !it.watched_deployments.is_empty()) else {
        return Ok(());
    };
    let blocked = BlockedPods::new(&settings)?;
    let node = wiring.config.node.id.clone();
    let snapshots = wiring.snapshot.subscribe();
    let problems = watch::Sender::default();
    wiring.add_problem_source(problems.subscribe());

    tokio::spawn(async move {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let polls = is_poller(&node, &snapshots.borrow().fleet.members);
            problems.send_replace(if polls {
                poll(&blocked, &settings.watched_deployments, &node).await
            } else {
                Vec::new()
            });
        }
    });
    Ok(())
}

fn is_poller(node: &NodeId, members: &[MemberView]) -> bool {
    let live = members.iter().filter(|it| it.liveness == Liveness::Alive);
    live.filter(|it| it.node < *node).count() < POLLING_AGENTS
}

async fn poll(blocked: &BlockedPods, deployments: &[String], node: &NodeId) -> Vec<ProblemReport> {
    let mut found = Vec::new();
    for name in deployments {
        found.extend(match blocked.reason(name).await {
            Ok(reason) => reason.map(|why| kinds::PODS_BLOCKED.found(name, why)),
            Err(error) => Some(kinds::KUBERNETES_API.found(node, error.to_string())),
        });
    }
    found
}
