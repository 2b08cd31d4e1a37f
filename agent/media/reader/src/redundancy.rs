//! Keeps two legs open on different nodes for `redundancy = 2`. Both feed one stitch, which emits
//! each frame from the leg that delivers it first.
//!
//! Each leg has its own [`LegChange`]. The second leg connects directly to a node that the agents
//! list and that the first leg does not use.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_wire::{
    FleetView, LegId, Liveness, NodeId, NodeState, Role, ServerHealth, StreamView, rendezvous_score,
};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use url::Url;

use crate::agent::get;
use crate::config::CheckedConfig;
use crate::leg_change::{Action, Input, LegChange, Limits, State};
use crate::spawn;
use crate::target::Target;

/// How often the agents are polled for the locations of nodes and legs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The slower polling interval used while the legs are on different nodes. Each response lists
/// every stream in the fleet.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of nodes tried in turn for the second leg.
const MAX_HOMES: usize = 4;

/// One agent's view of the distribution nodes and of which node each leg is on.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Topology {
    /// The nodes in service, each with its RTSP `host:port` and whether it already has the stream.
    nodes: Vec<(NodeId, String, bool)>,
    legs: HashMap<LegId, NodeId>,
}

/// Polls the agents for the topology until it is dropped.
#[derive(Debug)]
pub(crate) struct TopologyPoller {
    places: watch::Receiver<Arc<Topology>>,
    rest: watch::Sender<bool>,
    _task: AbortOnDropHandle<()>,
}

impl TopologyPoller {
    /// Starts polling. `settings` must name at least one agent.
    pub(crate) fn start(settings: &CheckedConfig, http: reqwest::Client) -> Self {
        let (sender, places) = watch::channel(Arc::default());
        let (rest, mut resting) = watch::channel(false);
        let settings = settings.clone();
        let task = spawn(async move {
            let mut agents: VecDeque<Url> = settings.agents.clone().into();
            loop {
                match fetch_topology(&http, &agents[0], &settings).await {
                    Ok(found) => {
                        sender.send_replace(Arc::new(found));
                    }
                    Err(why) => {
                        tracing::debug!(why, "cannot get the list of nodes from an agent");
                        agents.rotate_left(1);
                    }
                }

                tokio::time::sleep(POLL_INTERVAL).await;
                let _ = tokio::time::timeout(
                    IDLE_POLL_INTERVAL - POLL_INTERVAL,
                    resting.wait_for(|rest| !*rest),
                )
                .await;
            }
        });

        Self {
            places,
            rest,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Switches the topology poller to its slow interval if `rest` is true, and back to the normal
    /// interval otherwise.
    pub(crate) fn rest(&self, rest: bool) {
        self.rest
            .send_if_modified(|last| std::mem::replace(last, rest) != rest);
    }

    /// Waits for the next poll result. Returns `None` if there is no poller. Cancel-safe.
    pub(crate) async fn next(topology_poller: &mut Option<Self>) -> Option<Arc<Topology>> {
        let places = &mut topology_poller.as_mut()?.places;
        places.changed().await.ok()?;
        Some(places.borrow_and_update().clone())
    }
}

async fn fetch_topology(
    http: &reqwest::Client,
    agent: &Url,
    settings: &CheckedConfig,
) -> Result<Topology, String> {
    let fleet: FleetView = get(http, agent, "fleet").await?;
    let streams: Vec<StreamView> = get(http, agent, "streams").await?;
    Ok(places(&fleet, &streams, settings.stream.as_str()))
}

fn places(fleet: &FleetView, streams: &[StreamView], stream: &str) -> Topology {
    let of_stream = || {
        streams
            .iter()
            .filter(|view| view.stream.name.as_str() == stream)
    };
    let nodes = fleet.members.iter().filter_map(|member| {
        let facts = member.facts.as_ref()?;
        let load = member.load.as_ref()?;
        let serves = facts.role == Role::Distribution
            && member.liveness == Liveness::Alive
            && load.state == NodeState::Active
            && load.server == ServerHealth::Up;
        let warm = of_stream().any(|view| view.node == member.node && view.stream.ready);
        serves.then(|| (member.node.clone(), facts.rtsp.clone(), warm))
    });

    let legs = of_stream().flat_map(|view| {
        view.stream
            .legs
            .iter()
            .map(|leg| (leg.leg.clone(), view.node.clone()))
    });
    Topology {
        nodes: nodes.collect(),
        legs: legs.collect(),
    }
}

/// Presents one or two [`LegChange`] state machines to the session as a single one.
pub(crate) struct LegChanges {
    first: LegChange,
    second: Option<LegChange>,
    limits: Limits,
    fresh_id: fn() -> LegId,
    /// The two legs that were most recently confirmed to be on different nodes.
    apart: Vec<LegId>,
    warned: bool,
}

impl LegChanges {
    pub(crate) fn new(limits: Limits, fresh_id: fn() -> LegId) -> Self {
        let first = LegChange::new(Duration::ZERO, limits, Box::new(fresh_id));
        Self {
            first,
            second: None,
            limits,
            fresh_id,
            apart: Vec::new(),
            warned: false,
        }
    }

    /// Creates a single leg that follows the stream's owner, starting at `target`.
    pub(crate) fn following(limits: Limits, fresh_id: fn() -> LegId, target: Target) -> Self {
        let homes = VecDeque::from([target.clone()]);
        let mut first = LegChange::at(Duration::ZERO, limits, Box::new(fresh_id), homes);
        first.follow(Duration::ZERO, target);
        Self {
            first,
            second: None,
            limits,
            fresh_id,
            apart: Vec::new(),
            warned: false,
        }
    }

    /// Sets the owner to read from.
    pub(crate) fn follow(&mut self, now: Duration, target: Target) {
        self.first.follow(now, target);
    }

    /// Sets the longest expected pause between the camera's frames.
    pub(crate) fn set_longest_pause(&mut self, pause: Duration) {
        std::iter::once(&mut self.first)
            .chain(&mut self.second)
            .for_each(|one| one.set_longest_pause(pause));
    }

    /// Returns the state machine of the primary leg. A second state machine exists only with
    /// `redundancy = 2`.
    pub(crate) const fn first(&self) -> &LegChange {
        &self.first
    }

    pub(crate) const fn first_mut(&mut self) -> &mut LegChange {
        &mut self.first
    }

    fn both(&self) -> impl Iterator<Item = &LegChange> {
        std::iter::once(&self.first).chain(&self.second)
    }

    /// Returns a leg that is delivering frames.
    pub(crate) fn current(&self) -> Option<&LegId> {
        self.both().find_map(LegChange::current)
    }

    /// Returns the number of legs that are delivering frames.
    pub(crate) fn legs(&self) -> usize {
        self.both().filter_map(LegChange::current).count()
    }

    /// Returns whether two legs are delivering frames from different nodes.
    pub(crate) fn are_apart(&self) -> bool {
        self.legs() == 2 && self.both().filter_map(LegChange::current).eq(&self.apart)
    }

    pub(crate) fn state(&self) -> State {
        let first = self.first.state();
        match &self.second {
            Some(second) if second.current().is_some() => match (first, second.state()) {
                (State::Live, State::Live) => State::Live,
                _ => State::Moving,
            },
            _ => first,
        }
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.both().filter_map(LegChange::deadline).min()
    }

    pub(crate) fn last_errors(&self) -> String {
        self.first.last_errors()
    }

    pub(crate) fn closing_report(&mut self) -> Option<Action> {
        self.first
            .closing_report()
            .or_else(|| self.second.as_mut()?.closing_report())
    }

    pub(crate) fn actions(&mut self) -> Vec<Action> {
        let mut actions = self.first.actions();
        actions.extend(
            self.second
                .as_mut()
                .map(LegChange::actions)
                .unwrap_or_default(),
        );
        actions
    }

    /// Passes the input to both state machines. Each ignores inputs about the other's legs.
    pub(crate) fn apply(&mut self, now: Duration, input: Input<'_>) {
        if let Some(second) = &mut self.second {
            second.apply(now, input.clone());
        }
        self.first.apply(now, input);
    }

    /// Opens or moves the second leg so that it uses a different node than the first leg.
    pub(crate) fn topology_poller(
        &mut self,
        now: Duration,
        places: &Topology,
        settings: &CheckedConfig,
    ) {
        let Some(first) = self.first.current().and_then(|leg| places.legs.get(leg)) else {
            return;
        };
        let second = self
            .second
            .as_ref()
            .and_then(LegChange::current)
            .and_then(|leg| places.legs.get(leg));
        if second.is_some_and(|second| second != first) {
            self.apart = self
                .both()
                .filter_map(LegChange::current)
                .cloned()
                .collect();
        }

        let homes = homes(places, first, settings);
        if homes.is_empty() {
            if !std::mem::replace(&mut self.warned, true) {
                tracing::warn!("there is no second node in service for the second leg");
            }
            return;
        }

        self.warned = false;
        match &mut self.second {
            None => {
                let second = LegChange::at(now, self.limits, Box::new(self.fresh_id), homes);
                self.second = Some(second);
            }
            Some(second) => {
                second.set_homes(homes.clone());
                if second.current().and_then(|leg| places.legs.get(leg)) == Some(first) {
                    second.apply(now, Input::Elsewhere(homes));
                }
            }
        }
    }
}

/// Returns the candidate nodes for the second leg, excluding the node `but`. Nodes that already
/// have the stream come first, and a per-worker rendezvous hash breaks ties.
fn homes(places: &Topology, but: &NodeId, settings: &CheckedConfig) -> VecDeque<Target> {
    let mut nodes: Vec<_> = places
        .nodes
        .iter()
        .filter(|(node, ..)| node != but)
        .collect();
    let key = format!("{}/{}", settings.worker, settings.stream);
    let score = |node: &NodeId| rendezvous_score(&key, node.as_str(), 1.0);
    nodes.sort_by(|a, b| b.2.cmp(&a.2).then(score(&b.0).total_cmp(&score(&a.0))));

    nodes
        .into_iter()
        .take(MAX_HOMES)
        .map(|(node, rtsp, _)| Target::Node {
            node: node.clone(),
            rtsp: rtsp.clone(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;
    use crate::config::StreamConfig;

    fn fresh() -> LegId {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        LegId::new(format!("leg-{}", COUNT.fetch_add(1, Ordering::Relaxed))).expect("valid")
    }

    fn node(name: &str) -> NodeId {
        NodeId::new(name).expect("valid")
    }

    fn settings() -> CheckedConfig {
        let config = StreamConfig {
            agents: vec!["http://127.0.0.1:1".into()],
            redundancy: 2,
            ..StreamConfig::new("cam1", "w", "rtsp://127.0.0.1", "lab")
        };
        CheckedConfig::try_from(config).expect("valid")
    }

    const NOW: Duration = Duration::from_secs(1);

    /// Performs the pending actions as if every leg succeeded, and returns the targets that were
    /// opened.
    fn carry_out(changes: &mut LegChanges, places: &mut Topology) -> Vec<Target> {
        let mut opened = Vec::new();
        for action in changes.actions() {
            match action {
                Action::Open { leg, target } => {
                    places.legs.insert(
                        leg.clone(),
                        target.node().cloned().unwrap_or_else(|| node("d1")),
                    );
                    changes.apply(NOW, Input::Opened(&leg));
                    changes.apply(NOW, Input::Packets(&leg));
                    changes.apply(NOW, Input::Covered(&leg));
                    opened.push(target);
                }
                Action::Close { leg } => drop(places.legs.remove(&leg)),
                _ => {}
            }
        }

        opened
    }

    #[test]
    fn second_leg_avoids_the_first_legs_node() {
        let limits = Limits {
            via: crate::config::Via::Direct,
            leg_timeout: NOW,
            cover_timeout: NOW,
        };
        let mut places = Topology {
            nodes: ["d1", "d2", "d3"]
                .map(|name| (node(name), format!("{name}:8554"), name == "d3"))
                .to_vec(),
            legs: HashMap::new(),
        };
        let mut changes = LegChanges::new(limits, fresh);

        changes.topology_poller(NOW, &places, &settings());
        assert_eq!(carry_out(&mut changes, &mut places), [Target::StableUrl]);
        changes.topology_poller(NOW, &places, &settings());
        let warm = Target::Node {
            node: node("d3"),
            rtsp: "d3:8554".into(),
        };
        assert_eq!(carry_out(&mut changes, &mut places), [warm]);
        assert_eq!(
            (changes.legs(), changes.state(), changes.are_apart()),
            (2, State::Live, false)
        );

        changes.topology_poller(NOW, &places, &settings());
        assert!(changes.are_apart(), "the poll has confirmed both nodes");

        // The first leg's node dies, and the balancer sends its replacement to the second leg's
        // node.
        let lost = changes.first.current().cloned().expect("it reads");
        changes.apply(NOW, Input::Ended(&lost, "killed".into()));
        assert_eq!((changes.legs(), changes.state()), (1, State::Moving));

        places.nodes.remove(0);
        places.legs.remove(&lost);
        changes.apply(NOW + NOW, Input::Tick);
        for action in changes.actions() {
            if let Action::Open { leg, .. } = action {
                places.legs.insert(leg.clone(), node("d3"));
                changes.apply(NOW, Input::Opened(&leg));
                changes.apply(NOW, Input::Packets(&leg));
            }
        }

        changes.topology_poller(NOW, &places, &settings());
        assert!(!changes.are_apart());
        let other = Target::Node {
            node: node("d2"),
            rtsp: "d2:8554".into(),
        };
        assert_eq!(carry_out(&mut changes, &mut places), [other]);
        assert_eq!(changes.legs(), 2);

        changes.topology_poller(NOW, &places, &settings());
        assert_eq!(carry_out(&mut changes, &mut places), [], "they are apart");
        assert!(changes.are_apart());
    }

    #[tokio::test]
    async fn polling_slows_down_only_while_legs_are_apart() {
        // Another test may already have installed the provider.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let agent = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let url =
            Url::parse(&format!("http://{}", agent.local_addr().expect("bound"))).expect("valid");
        let topology_poller = TopologyPoller::start(
            &CheckedConfig {
                agents: vec![url],
                ..settings()
            },
            reqwest::Client::new(),
        );

        topology_poller.rest(true);
        drop(agent.accept().await.expect("asked"));
        let again = tokio::time::timeout(3 * POLL_INTERVAL, agent.accept()).await;
        assert!(again.is_err(), "asked again");

        topology_poller.rest(false);
        let asked = tokio::time::timeout(IDLE_POLL_INTERVAL / 2, agent.accept()).await;
        assert!(asked.is_ok(), "not asked");
    }
}
