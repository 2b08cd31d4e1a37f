//! Tests `mtxfleet apply` against mock agents that apply their pending settings as soon as they are
//! drained.

use std::sync::{Arc, Mutex};

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use mtxfleet_wire::{
    DrainId, DrainPreview, DrainView, FleetView, Liveness, NodeFacts, Role, SCHEMA, UnixMillis,
};
use serde_json::Value;

use super::*;
use crate::command::exit::{Exit, ExitError};

/// The mock fleet: its nodes and the requests that they received.
#[derive(Default)]
struct Fleet {
    nodes: Vec<Node>,
    requests: Vec<String>,
    /// If true, drain requests are refused.
    refuses: bool,
    /// If true, the next drain request finds no other node in service.
    lags: bool,
    /// If true, another command ends each drain just before this one does.
    has_rival: bool,
    /// If true, the agents run an older release that neither accepts nor reports `ordered_by`.
    is_old: bool,
    /// If set, the mock agent simulates a restart after this many responses, none of which shows
    /// pending settings. It then fails one request, and lists no peers in the next response.
    restarts_after: Option<i32>,
}

/// The reason and requester of a drain, as the agent reports them.
type Drained<T> = (T, Option<RequestedBy>);

struct Node {
    id: NodeId,
    http: String,
    load: LoadReport,
    drained: Option<Drained<String>>,
    /// The number of responses that still show the drain in progress.
    drains_for: u32,
    /// The number of responses that have no load report, as if the agent had just started.
    starts_for: u32,
    pinned: Vec<StreamName>,
    /// The time limit of the last drain.
    time_limit: Option<u32>,
}

type Shared = Arc<Mutex<Fleet>>;

impl Node {
    fn member(&self) -> MemberView {
        let facts = NodeFacts {
            http: self.http.clone(),
            started: UnixMillis(1),
            ..NodeFacts::minimal(Role::Distribution)
        };
        MemberView {
            node: self.id.clone(),
            liveness: Liveness::Alive,
            facts: Some(facts),
            load: Some(self.load.clone()),
            drain: None,
            moves: None,
            cameras: None,
            settings: None,
        }
    }

    fn preview(&self) -> DrainView {
        let preview = DrainPreview {
            legs: Vec::new(),
            readers: 0,
            readers_elsewhere: 0,
            pinned: self.pinned.clone(),
            single_connection: Vec::new(),
            viewer_window: 0.0,
        };
        let id = DrainId::new("dry-run").expect("valid");
        DrainView {
            outlook: Some(preview),
            ..DrainView::inactive(id, self.id.clone(), UnixMillis(1))
        }
    }

    fn drain(&self) -> Option<DrainView> {
        let id = DrainId::new("drain-1").expect("valid");
        let (reason, ordered_by) = self.drained.clone()?;
        let record = DrainRecord {
            schema: SCHEMA,
            drain: id.clone(),
            node: self.id.clone(),
            reason,
            forced: false,
            keep: true,
            by_hand: true,
            ordered_by,
            outcome: DrainOutcome::Completed,
            started: UnixMillis(1),
            ended: UnixMillis(2),
            phases: Vec::new(),
            legs: Vec::new(),
            legs_more: 0,
            readers_disconnected: 0,
            viewers_left: 0,
            viewers_disconnected: 0,
            cameras: Vec::new(),
            out_of_balancer_seconds: None,
        };

        Some(DrainView {
            record: Some(record),
            ..DrainView::inactive(id, self.id.clone(), UnixMillis(1))
        })
    }
}

/// Starts the mock agent of node `number` and returns its URL.
async fn serve(fleet: Shared, number: usize) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let address = format!("http://{}", listener.local_addr().expect("bound"));
    let drain = get(move |State(fleet): State<Shared>| async move {
        let node = &mut fleet.lock().expect("not poisoned").nodes[number];
        let mut drain = node.drain();
        if node.drains_for > 0 {
            node.drains_for -= 1;
            drain = drain.map(|drain| DrainView {
                record: None,
                ..drain
            });
        }

        drain.map_or_else(
            || StatusCode::NOT_FOUND.into_response(),
            |drain| Json(drain).into_response(),
        )
    });

    let drain = drain.post(
        move |State(fleet): State<Shared>, Json(order): Json<Value>| async move {
            let mut fleet = fleet.lock().expect("not poisoned");
            if order.get("dry_run").is_some() {
                return match fleet.is_old {
                    true => StatusCode::BAD_REQUEST.into_response(),
                    false => Json(fleet.nodes[number].preview()).into_response(),
                };
            }
            if std::mem::take(&mut fleet.lags) {
                let refusal = DrainRefusal::BelowMinimum {
                    role: Role::Distribution,
                    serving: 0,
                    minimum: 1,
                };
                return (StatusCode::CONFLICT, Json(refusal)).into_response();
            }
            if fleet.refuses {
                return (StatusCode::CONFLICT, Json(DrainRefusal::NoRegistry)).into_response();
            }
            if fleet.is_old && order.get("ordered_by").is_some() {
                return StatusCode::BAD_REQUEST.into_response();
            }

            let order: DrainCommand = serde_json::from_value(order).expect("a valid request");
            assert!(order.keep, "the drain must keep the machine");
            let ordered_by = (!fleet.is_old).then_some(order.ordered_by);
            let node = &mut fleet.nodes[number];
            node.load.state = NodeState::Offline;
            node.load.waiting_settings = 0;
            node.drained = Some((order.reason, ordered_by));
            node.time_limit = order.within_seconds;

            let message = format!("drain {}", node.id);
            let view = node.drain();
            fleet.requests.push(message);
            (StatusCode::ACCEPTED, Json(view)).into_response()
        },
    );

    let drain = drain.delete(move |State(fleet): State<Shared>| async move {
        let mut fleet = fleet.lock().expect("not poisoned");
        let node = &mut fleet.nodes[number];
        node.load.state = NodeState::Active;
        let message = format!("undrain {}", node.id);
        let view = node.drain();
        if fleet.has_rival {
            return (StatusCode::CONFLICT, Json(DrainRefusal::NotDraining)).into_response();
        }
        fleet.requests.push(message);
        Json(view).into_response()
    });
    let all = async |State(fleet): State<Shared>| -> Response {
        let mut fleet = fleet.lock().expect("not poisoned");
        let mut members: Vec<MemberView> = fleet.nodes.iter().map(Node::member).collect();
        fleet.restarts_after = fleet.restarts_after.map(|answers| answers - 1);
        match fleet.restarts_after {
            Some(-1) => return StatusCode::SERVICE_UNAVAILABLE.into_response(),
            Some(0.. | -2) => members.truncate(1),
            _ => {}
        }

        let seen_by = members[0].node.clone();
        Json(FleetView {
            cluster: "a".to_owned(),
            seen_by,
            at: UnixMillis(1),
            members,
        })
        .into_response()
    };

    let one = move |State(fleet): State<Shared>| async move {
        let node = &mut fleet.lock().expect("not poisoned").nodes[number];
        let load = (node.starts_for == 0).then(|| node.load.clone());
        node.starts_for = node.starts_for.saturating_sub(1);
        Json(MemberView {
            load,
            ..node.member()
        })
    };
    let routes = Router::new()
        .route("/v1/fleet", get(all))
        .route("/v1/node", get(one))
        .route("/v1/drain", drain);
    let routes = routes.with_state(fleet);

    tokio::spawn(async move { axum::serve(listener, routes).await });
    address
}

/// Creates a mock fleet from each node's number of pending settings and its existing drain, if any.
async fn fleet(nodes: &[(u32, Option<Drained<&str>>)]) -> Shared {
    let fleet = Shared::default();
    for (number, (waiting_settings, drained)) in nodes.iter().enumerate() {
        let http = serve(Arc::clone(&fleet), number).await;
        let state = if drained.is_some() {
            NodeState::Offline
        } else {
            NodeState::Active
        };
        let load = LoadReport {
            state,
            server: ServerHealth::Up,
            waiting_settings: *waiting_settings,
            ..LoadReport::unknown()
        };
        let id = NodeId::new(format!("d{number}")).expect("valid");
        let drained = drained.map(|(reason, ordered_by)| (reason.to_owned(), ordered_by));
        let node = Node {
            id,
            http,
            load,
            drained,
            drains_for: 0,
            starts_for: 0,
            pinned: Vec::new(),
            time_limit: None,
        };

        fleet.lock().expect("not poisoned").nodes.push(node);
    }

    fleet
}

async fn run(fleet: &Shared, nodes: &[&str]) -> (anyhow::Result<()>, Vec<String>) {
    let agent = fleet.lock().expect("not poisoned").nodes[0].http.clone();
    let nodes = nodes
        .iter()
        .map(|node| NodeId::new(*node).expect("valid"))
        .collect();
    let access = AgentAccess {
        agent: Some(agent),
        token_file: None,
    };
    let done = Apply {
        nodes,
        force: false,
        json: true,
        looks: 2,
        unfinished: Unfinished::default(),
        access,
    }
    .run()
    .await;

    (
        done,
        std::mem::take(&mut fleet.lock().expect("not poisoned").requests),
    )
}

#[tokio::test]
async fn nodes_with_pending_settings_are_drained_one_at_a_time() {
    let fleet = fleet(&[(2, None), (0, None), (1, None)]).await;
    let (done, requests) = run(&fleet, &[]).await;
    done.expect("applied");
    assert_eq!(
        requests,
        ["drain d0", "undrain d0", "drain d2", "undrain d2"]
    );
    let (done, requests) = run(&fleet, &[]).await;
    done.expect("nothing is left");
    assert!(requests.is_empty(), "{requests:?}");
}

#[tokio::test]
async fn drain_that_a_concurrent_run_has_ended_is_no_failure() {
    let fleet = fleet(&[(1, None), (1, None)]).await;
    fleet.lock().expect("not poisoned").has_rival = true;
    let (done, requests) = run(&fleet, &[]).await;
    done.expect("applied");
    assert_eq!(requests, ["drain d0", "drain d1"]);
}

#[tokio::test]
async fn own_drain_in_progress_is_awaited() {
    let fleet = fleet(&[(0, Some((REASON, Some(RequestedBy::Apply))))]).await;
    {
        let node = &mut fleet.lock().expect("not poisoned").nodes[0];
        node.load.state = NodeState::Draining;
        node.drains_for = 2;
    }
    let (done, requests) = run(&fleet, &[]).await;
    done.expect("applied");
    assert_eq!(requests, ["undrain d0"]);
}

#[tokio::test]
async fn interrupted_run_resumes_and_leaves_operator_drains_alone() {
    let by = |by| Some((REASON, by));
    // An operator's drain may have the same reason text as this command's.
    let drained = [
        by(Some(RequestedBy::Operator)),
        by(Some(RequestedBy::Apply)),
        Some(("new kernel", None)),
        by(None),
    ];
    let fleet = fleet(&drained.map(|drained| (0, drained))).await;
    let (done, requests) = run(&fleet, &[]).await;
    done.expect("applied");
    assert_eq!(requests, ["undrain d1", "undrain d3"]);
}

#[tokio::test]
async fn active_node_is_not_reported_as_drained() {
    let fleet = fleet(&[(0, None), (0, Some(("new kernel", None)))]).await;
    let http = |number: usize| {
        fleet.lock().expect("not poisoned").nodes[number]
            .http
            .clone()
    };
    for (agent, message) in [
        (http(0), "d is back in service"),
        (http(1), "d remains drained"),
    ] {
        let agent = Api::new(&AgentAccess {
            agent: Some(agent),
            token_file: None,
        })
        .expect("made");
        let reason_text = skip_reason(&agent, &NodeId::new("d").expect("valid")).await;
        assert!(reason_text.starts_with(message), "{reason_text}");
    }
}

#[tokio::test]
async fn older_agents_are_supported() {
    let fleet = fleet(&[(1, None)]).await;
    fleet.lock().expect("not poisoned").is_old = true;
    let (done, requests) = run(&fleet, &[]).await;
    done.expect("applied");
    assert_eq!(requests, ["drain d0", "undrain d0"]);
}

#[tokio::test]
async fn only_named_nodes_are_drained_and_a_refusal_stops_the_run() {
    let fleet = fleet(&[(1, None), (1, None), (1, None)]).await;
    let (done, requests) = run(&fleet, &["d1"]).await;
    done.expect("applied");
    assert_eq!(requests, ["drain d1", "undrain d1"]);

    fleet.lock().expect("not poisoned").refuses = true;
    let (done, requests) = run(&fleet, &[]).await;
    let refusal = done
        .expect_err("refused")
        .downcast::<ExitError>()
        .expect("the error has an exit code");
    assert_eq!(
        (refusal.exit, requests.len()),
        (Exit::Refused, 0),
        "{refusal}"
    );
}

#[tokio::test]
async fn waits_until_the_node_knows_that_a_new_peer_serves() {
    let fleet = fleet(&[(1, None), (0, None)]).await;
    fleet.lock().expect("not poisoned").lags = true;
    let (done, requests) = run(&fleet, &[]).await;
    done.expect("applied");
    assert_eq!(requests, ["drain d0", "undrain d0"]);
}

#[tokio::test]
async fn waits_for_a_restarting_agent_to_rediscover_its_peers() {
    let fleet = fleet(&[(0, None), (1, None)]).await;
    fleet.lock().expect("not poisoned").restarts_after = Some(1);
    let (done, requests) = run(&fleet, &[]).await;
    done.expect("applied");
    assert_eq!(requests, ["drain d1", "undrain d1"]);
}

#[tokio::test]
async fn waits_for_an_agent_that_has_just_started() {
    let fleet = fleet(&[(0, None), (1, None)]).await;
    fleet.lock().expect("not poisoned").nodes[1].starts_for = 2;
    let (done, requests) = run(&fleet, &[]).await;
    done.expect("applied");
    assert_eq!(requests, ["drain d1", "undrain d1"]);
}

#[tokio::test]
async fn only_the_drain_of_a_node_with_a_pinned_source_has_a_time_limit() {
    let fleet = fleet(&[(1, None), (1, None)]).await;
    fleet.lock().expect("not poisoned").nodes[1].pinned = vec!["udp".parse().expect("valid")];
    run(&fleet, &[]).await.0.expect("it succeeds");

    let fleet = fleet.lock().expect("not poisoned");
    let limits = Vec::from_iter(fleet.nodes.iter().map(|node| node.time_limit));
    assert_eq!(limits, [None, Some(PINNED_SECONDS)]);
}
