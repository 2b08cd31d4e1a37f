//! `mtxfleet undrain` cancels a drain or returns a drained node or balancer to service.

use std::time::Duration;

use anyhow::Context as _;
use futures::future::join_all;
use mtxfleet_wire::{Liveness, MemberView, NodeId, NodeState};

use super::api::{Api, NodeArgs, wait_for};
use super::balancer_drain::Balancer;
use super::drain::refused;
use super::machine::Machine;
use super::output::print_result;

/// How long to wait for the node to serve again. Peers notice within a second, but its MediaMTX may
/// still be starting.
const RETURN_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub struct Undrain {
    #[command(flatten)]
    flags: NodeArgs,
    /// The name refers to a balancer. Needed only if a node has the same name.
    #[arg(long, requires = "node")]
    balancer: bool,
    /// Return the nodes and the balancer of a machine to service.
    #[arg(long, conflicts_with = "balancer")]
    machine: bool,
}

impl Undrain {
    pub async fn run(self) -> anyhow::Result<()> {
        let Self {
            flags,
            balancer,
            machine,
        } = self;
        let api = Api::new(&flags.access)?;
        if machine {
            return Machine::find(&api, flags.node.as_ref())
                .await?
                .undrain(flags.json)
                .await;
        }

        let name = flags.node.as_ref();
        let balancer = Balancer::find(&api, name, balancer).await?;
        match &balancer {
            Some(balancer) => balancer.undrain(flags.json).await?,
            None => undrain_node(&api.for_node(name).await?, flags.json).await?,
        }
        Machine::warn_of_drained_parts(&api, name, balancer.is_some()).await;
        Ok(())
    }
}

pub(super) async fn undrain_node(node: &Api, json: bool) -> anyhow::Result<()> {
    match node.request_undrain().await? {
        Ok(view) => {
            wait_until_serving(node, &view.node).await?;
            print_result(json, &view, format!("{} is back in service\n", view.node))
        }
        Err(refusal) => refused("cannot undrain", &refusal, json),
    }
}

/// Waits until every node of the same role sees this node as serving. Until then, those nodes might
/// refuse their own drains because too few nodes would remain.
///
/// # Errors
/// Fails if the node is not serving within the timeout.
pub(super) async fn wait_until_serving(agent: &Api, node: &NodeId) -> anyhow::Result<()> {
    let serves = |member: &MemberView| {
        let is_healthy =
            |load: &mtxfleet_wire::LoadReport| load.state == NodeState::Active && load.is_healthy();
        member.node == *node && member.load.as_ref().is_some_and(is_healthy)
    };
    let role = |member: &MemberView| member.facts.as_ref().map(|facts| facts.role);
    let is_back = async || {
        let fleet = agent.fleet().await.ok()?;
        let back = fleet.members.iter().find(|member| serves(member))?;
        let of_role =
            |member: &&MemberView| member.liveness == Liveness::Alive && role(member) == role(back);
        let ask = async |member: &MemberView| {
            agent
                .for_member(&fleet, &member.node)
                .ok()?
                .fleet()
                .await
                .ok()
        };

        // Skip nodes that this machine cannot reach.
        let seen = join_all(fleet.members.iter().filter(of_role).map(ask)).await;
        seen.iter()
            .flatten()
            .all(|fleet| fleet.members.iter().any(serves))
            .then_some(())
    };

    let is_late = || {
        format!(
            "{node} is no longer drained but is not serving yet; run `mtxfleet status` for the \
             reason"
        )
    };
    wait_for(RETURN_TIMEOUT, is_back)
        .await
        .with_context(is_late)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Json;
    use axum::routing::{delete, get};
    use mtxfleet_wire::{
        DrainId, DrainView, FleetView, LoadReport, NodeFacts, Role, ServerHealth, UnixMillis,
    };

    use super::*;
    use crate::command::api::AgentAccess;

    /// The number of responses after which the second mock agent reports the node as active. The
    /// first agent does so immediately.
    const LATE: usize = 3;

    #[tokio::test]
    async fn undrain_waits_until_all_peers_see_the_node_serving() {
        let bind = async || {
            tokio::net::TcpListener::bind("127.0.0.1:0")
                .await
                .expect("a port")
        };
        let listeners = [bind().await, bind().await];
        let urls = listeners
            .each_ref()
            .map(|listener| format!("http://{}", listener.local_addr().expect("bound")));
        let ids = ["d1", "d2"].map(|id| NodeId::new(id).expect("valid"));
        let asked = Arc::<AtomicUsize>::default();
        for (at, listener) in listeners.into_iter().enumerate() {
            let urls = urls.clone();
            let ids = ids.clone();
            let asked = Arc::clone(&asked);
            let view = DrainView::inactive(
                DrainId::new("d1.1").expect("valid"),
                ids[0].clone(),
                UnixMillis(1),
            );
            let fleet = async move || {
                let is_back = at == 0 || asked.fetch_add(1, Ordering::Relaxed) >= LATE;
                let member = |number: usize| MemberView {
                    node: ids[number].clone(),
                    liveness: Liveness::Alive,
                    facts: Some(NodeFacts {
                        http: urls[number].clone(),
                        ..NodeFacts::minimal(Role::Distribution)
                    }),
                    load: Some(LoadReport {
                        state: if number == 1 || is_back {
                            NodeState::Active
                        } else {
                            NodeState::Offline
                        },
                        server: ServerHealth::Up,
                        ..LoadReport::unknown()
                    }),
                    drain: None,
                    moves: None,
                    cameras: None,
                    settings: None,
                };

                let cluster = "a".to_owned();
                let members = vec![member(0), member(1)];
                Json(FleetView {
                    cluster,
                    seen_by: ids[at].clone(),
                    at: UnixMillis(1),
                    members,
                })
            };

            let routes = axum::Router::new().route("/v1/fleet", get(fleet));
            let routes = routes.route("/v1/drain", delete(async move || Json(view)));
            tokio::spawn(async move { axum::serve(listener, routes).await });
        }

        let access = AgentAccess {
            agent: Some(urls[0].clone()),
            token_file: None,
        };
        undrain_node(&Api::new(&access).expect("a client"), true)
            .await
            .expect("the node returns to service");
        assert_eq!(asked.load(Ordering::Relaxed), LATE + 1);
    }
}
