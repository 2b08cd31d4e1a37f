//! A mock of the agent's HTTP API for worker tests. It sends the events that the test supplies, and
//! collects the workers' reports.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures::StreamExt as _;
use mtxfleet_wire::{
    DrainNotice, EventId, EventKind, FleetEvent, FleetView, Liveness, MemberView, MoveCommand,
    NodeFacts, NodeId, NodeState, Role, SCHEMA, UnixMillis, WorkerReport,
};
use tokio::net::TcpListener;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::JoinHandle;

use crate::cluster::address::Loopback;
use crate::cluster::wait::{TIMEOUT, wait_for};

/// The bearer token that workers must send with their reports.
pub const TOKEN: &str = "a-worker-token";

/// Returns the drain notice that precedes this move command.
pub fn notice(command: &MoveCommand) -> EventKind {
    let MoveCommand { drain, node, legs } = command.clone();
    EventKind::DrainNotice(DrainNotice {
        drain,
        node,
        deadline: UnixMillis(u64::MAX),
        legs,
    })
}

/// Returns the event for a draining node that is back in service.
pub fn back_in_service() -> EventKind {
    EventKind::NodeStateChanged {
        from: NodeState::Draining,
        to: NodeState::Active,
        why: "drained in a test".into(),
    }
}

/// Wraps `what` in an event with a unique ID.
pub fn event(node: &str, what: EventKind) -> FleetEvent {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let id =
        EventId::new(format!("event-{}", LAST.fetch_add(1, Ordering::Relaxed))).expect("valid");
    FleetEvent {
        schema: SCHEMA,
        id,
        at: UnixMillis(0),
        node: NodeId::new(node).expect("valid"),
        what,
    }
}

/// A mock agent that sends events to workers and receives their reports.
#[derive(Debug)]
pub struct Agent {
    pub url: String,
    events: broadcast::Sender<FleetEvent>,
    pub reports: mpsc::UnboundedReceiver<WorkerReport>,
    listeners: Arc<AtomicU32>,
    refused: Arc<AtomicU32>,
    members: Members,
    is_full: watch::Sender<bool>,
    last: Option<WorkerReport>,
    task: JoinHandle<()>,
}

/// The RTSP addresses of the distribution nodes that the agent lists as members.
type Members = Arc<Mutex<Vec<String>>>;

#[derive(Clone)]
struct AgentState {
    events: broadcast::Sender<FleetEvent>,
    reports: mpsc::UnboundedSender<WorkerReport>,
    listeners: Arc<AtomicU32>,
    refused: Arc<AtomicU32>,
    members: Members,
    is_full: watch::Receiver<bool>,
}

impl Agent {
    /// Starts the mock agent on a free loopback port.
    ///
    /// # Errors
    ///
    /// Fails if no port can be bound.
    pub async fn start(addresses: &mut Loopback) -> Result<Self> {
        let address = addresses.port()?;
        let listener = TcpListener::bind(address).await?;
        let (to_worker, reports) = mpsc::unbounded_channel();
        let events = broadcast::Sender::new(64);
        let listeners = Arc::<AtomicU32>::default();
        let refused = Arc::default();
        let members = Members::default();
        let (is_full, full) = watch::channel(false);
        let state = AgentState {
            events: events.clone(),
            reports: to_worker,
            listeners: Arc::clone(&listeners),
            refused: Arc::clone(&refused),
            members: Arc::clone(&members),
            is_full: full,
        };

        let routes = Router::new()
            .route("/v1/fleet", get(show_fleet))
            .route("/v1/events", get(serve_events));
        let app = routes
            .route("/v1/worker-reports", post(take_report))
            .with_state(state);
        let task = tokio::spawn(async move {
            let _ = axum::serve(listener, app).await;
        });
        let url = format!("http://{address}");
        Ok(Self {
            url,
            events,
            reports,
            listeners,
            refused,
            members,
            is_full,
            last: None,
            task,
        })
    }

    /// If `accept` is false, closes all event streams and rejects new ones, like an agent with too
    /// many listeners. Other routes keep working.
    pub fn accept_listeners(&self, accept: bool) {
        self.is_full.send_replace(!accept);
    }

    /// Replaces the member list with nodes at these RTSP addresses.
    pub fn set_members(&self, members: impl Iterator<Item = String>) {
        *self.members.lock().unwrap_or_else(PoisonError::into_inner) = members.collect();
    }

    /// Waits until at least `count` workers have subscribed to the mock agent's events.
    ///
    /// # Errors
    ///
    /// Fails if that does not happen within [`TIMEOUT`].
    pub async fn wait_for_listeners(&self, count: u32) -> Result<()> {
        wait_for(
            "workers to subscribe to the agent's events",
            TIMEOUT,
            async || {
                let now = self.listeners.load(Ordering::Relaxed);
                if now >= count {
                    Ok(())
                } else {
                    Err(format!("{now} of {count}"))
                }
            },
        )
        .await
    }

    /// Returns the number of reports rejected for a missing or wrong token.
    pub fn refused(&self) -> u32 {
        self.refused.load(Ordering::Relaxed)
    }

    pub fn send(&self, node: &str, what: EventKind) {
        let _ = self.events.send(event(node, what));
    }

    /// Returns the next report. A repeat of the previous report, which a worker sends after a slow
    /// response, is skipped.
    ///
    /// # Errors
    /// Fails if no report arrives within [`TIMEOUT`].
    pub async fn report(&mut self) -> Result<WorkerReport> {
        loop {
            let report = tokio::time::timeout(TIMEOUT, self.reports.recv()).await;
            let report = report.context("no report")?.context("the agent is gone")?;
            if self.last.as_ref() != Some(&report) {
                self.last = Some(report.clone());
                return Ok(report);
            }
        }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn show_fleet(State(state): State<AgentState>) -> Json<FleetView> {
    let member = |rtsp: &String| MemberView {
        node: NodeId::new(rtsp.replace(':', "-")).expect("valid"),
        liveness: Liveness::Alive,
        facts: Some(NodeFacts {
            rtsp: rtsp.clone(),
            ..NodeFacts::minimal(Role::Distribution)
        }),
        load: None,
        drain: None,
        moves: None,
        cameras: None,
        settings: None,
    };

    let members = state
        .members
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .iter()
        .map(member)
        .collect();
    let seen_by = NodeId::new("scripted").expect("valid");
    Json(FleetView {
        cluster: "lab".to_owned(),
        seen_by,
        at: UnixMillis(0),
        members,
    })
}

async fn serve_events(State(state): State<AgentState>) -> Response {
    let mut is_full = state.is_full.clone();
    if *is_full.borrow() {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }

    let receiver = state.events.subscribe();
    state.listeners.fetch_add(1, Ordering::Relaxed);
    let events = futures::stream::unfold(receiver, async |mut receiver| {
        let event = receiver.recv().await.ok()?;
        Some((event, receiver))
    });
    let events = events.take_until(async move { drop(is_full.wait_for(|is_full| *is_full).await) });
    let events = events.map(|event: FleetEvent| {
        let data = serde_json::to_string(&event).expect("JSON");
        Ok::<_, Infallible>(
            Event::default()
                .event(event.what.name())
                .id(event.id.as_str())
                .data(data),
        )
    });

    Sse::new(events)
        .keep_alive(KeepAlive::new().interval(Duration::from_secs(5)))
        .into_response()
}

async fn take_report(
    State(state): State<AgentState>,
    headers: HeaderMap,
    Json(report): Json<WorkerReport>,
) -> StatusCode {
    if headers
        .get("authorization")
        .is_none_or(|found| found != &format!("Bearer {TOKEN}")[..])
    {
        state.refused.fetch_add(1, Ordering::Relaxed);
        return StatusCode::UNAUTHORIZED;
    }
    let _ = state.reports.send(report);
    StatusCode::NO_CONTENT
}
