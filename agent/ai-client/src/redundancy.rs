//! Two legs at all times, each at another node: both go into one stitch, and whichever is first gives the next frame.
//!
//! Each leg has a [`LegChange`] of its own, with the same rules; the second one's legs go to nodes that the agents name, away
//! from the first one's.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_wire::{FleetView, LegId, Liveness, NodeId, NodeState, Role, ServerHealth, StreamView, rendezvous_score};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use url::Url;

use crate::agent::get;
use crate::config::CheckedConfig;
use crate::leg_change::{Action, Input, LegChange, Limits, State, Target};
use crate::spawn;

/// How often the agents are asked where nodes and legs are.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The same while both legs are where they should be: an answer names every stream of the fleet.
const LOOK_SELDOM: Duration = Duration::from_secs(10);

/// Nodes tried for the second leg, one after another.
const MOST_HOMES: usize = 4;

/// Where distribution nodes and legs are, as an agent knows it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Places {
    /// Nodes in service, with `host:port` of their RTSP servers, and whether they have the stream.
    nodes: Vec<(NodeId, String, bool)>,
    legs: HashMap<LegId, NodeId>,
}

/// Asks the agents while it lives.
#[derive(Debug)]
pub(crate) struct Spread {
    places: watch::Receiver<Arc<Places>>,
    rest: watch::Sender<bool>,
    _task: AbortOnDropHandle<()>,
}

impl Spread {
    /// For a stream with two legs, whose configuration names an agent at least.
    pub(crate) fn start(settings: &CheckedConfig, http: reqwest::Client) -> Self {
        let (tell, places) = watch::channel(Arc::default());
        let (rest, mut resting) = watch::channel(false);
        let settings = settings.clone();
        let task = spawn(async move {
            let mut agents: VecDeque<Url> = settings.agents.clone().into();
            loop {
                match look(&http, &agents[0], &settings).await {
                    Ok(found) => {
                        tell.send_replace(Arc::new(found));
                    }
                    Err(why) => {
                        tracing::debug!(why, "an agent does not say where nodes are");
                        agents.rotate_left(1);
                    }
                }
                tokio::time::sleep(LOOK_EVERY).await;
                let _ = tokio::time::timeout(LOOK_SELDOM - LOOK_EVERY, resting.wait_for(|rest| !*rest)).await;
            }
        });
        Self { places, rest, _task: AbortOnDropHandle::new(task) }
    }

    /// Whether there is little to look for.
    pub(crate) fn rest(&self, rest: bool) {
        self.rest.send_if_modified(|last| std::mem::replace(last, rest) != rest);
    }

    /// The next look; `None` without one. Cancel-safe.
    pub(crate) async fn next(spread: &mut Option<Self>) -> Option<Arc<Places>> {
        let places = &mut spread.as_mut()?.places;
        places.changed().await.ok()?;
        Some(places.borrow_and_update().clone())
    }
}

async fn look(http: &reqwest::Client, agent: &Url, settings: &CheckedConfig) -> Result<Places, String> {
    let fleet: FleetView = get(http, agent, "fleet").await?;
    let streams: Vec<StreamView> = get(http, agent, "streams").await?;
    Ok(places(&fleet, &streams, settings.stream.as_str()))
}

fn places(fleet: &FleetView, streams: &[StreamView], stream: &str) -> Places {
    let of_stream = || streams.iter().filter(|view| view.stream.name.as_str() == stream);
    let nodes = fleet.members.iter().filter_map(|member| {
        let (facts, load) = (member.facts.as_ref()?, member.load.as_ref()?);
        let serves = facts.role == Role::Distribution
            && member.liveness == Liveness::Alive
            && load.state == NodeState::Active
            && load.server == ServerHealth::Up;
        let warm = of_stream().any(|view| view.node == member.node && view.stream.ready);
        serves.then(|| (member.node.clone(), facts.rtsp.clone(), warm))
    });
    let legs = of_stream().flat_map(|view| view.stream.legs.iter().map(|leg| (leg.leg.clone(), view.node.clone())));
    Places { nodes: nodes.collect(), legs: legs.collect() }
}

/// One [`LegChange`], or two, as the session sees them.
pub(crate) struct LegChanges {
    first: LegChange,
    second: Option<LegChange>,
    limits: Limits,
    fresh_id: fn() -> LegId,
    /// The legs that were last seen at two nodes.
    apart: Vec<LegId>,
    warned: bool,
}

impl LegChanges {
    pub(crate) fn new(limits: Limits, fresh_id: fn() -> LegId) -> Self {
        let first = LegChange::new(Duration::ZERO, limits, Box::new(fresh_id));
        Self { first, second: None, limits, fresh_id, apart: Vec::new(), warned: false }
    }

    /// Reads where the stream is: one leg, that goes there.
    pub(crate) fn following(limits: Limits, fresh_id: fn() -> LegId, target: Target) -> Self {
        let homes = VecDeque::from([target.clone()]);
        let mut first = LegChange::at(Duration::ZERO, limits, Box::new(fresh_id), homes);
        first.follow(Duration::ZERO, target);
        Self { first, second: None, limits, fresh_id, apart: Vec::new(), warned: false }
    }

    /// The stream is to be had there from now on.
    pub(crate) fn follow(&mut self, now: Duration, target: Target) {
        self.first.follow(now, target);
    }

    /// How long the camera may send nothing, as far as it is known.
    pub(crate) fn set_longest_pause(&mut self, pause: Duration) {
        std::iter::once(&mut self.first).chain(&mut self.second).for_each(|one| one.set_longest_pause(pause));
    }

    fn both(&self) -> impl Iterator<Item = &LegChange> {
        std::iter::once(&self.first).chain(&self.second)
    }

    /// A leg that delivers.
    pub(crate) fn current(&self) -> Option<&LegId> {
        self.both().find_map(LegChange::current)
    }

    /// Legs that deliver.
    pub(crate) fn legs(&self) -> usize {
        self.both().filter_map(LegChange::current).count()
    }

    /// Two legs deliver, each from another node.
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

    pub(crate) fn actions(&mut self) -> Vec<Action> {
        let mut actions = self.first.actions();
        actions.extend(self.second.as_mut().map(LegChange::actions).unwrap_or_default());
        actions
    }

    /// Each takes what is its own: legs are named, and events count once for each.
    pub(crate) fn apply(&mut self, now: Duration, input: Input<'_>) {
        if let Some(second) = &mut self.second {
            second.apply(now, input.clone());
        }
        self.first.apply(now, input);
    }

    /// Keeps the second leg away from the first one's node.
    pub(crate) fn spread(&mut self, now: Duration, places: &Places, settings: &CheckedConfig) {
        let Some(first) = self.first.current().and_then(|leg| places.legs.get(leg)) else { return };
        let second = self.second.as_ref().and_then(LegChange::current).and_then(|leg| places.legs.get(leg));
        if second.is_some_and(|second| second != first) {
            self.apart = self.both().filter_map(LegChange::current).cloned().collect();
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

/// Nodes for the second leg, best first: those that have the stream before those that would have to fetch it, in an
/// order of this worker's own.
fn homes(places: &Places, but: &NodeId, settings: &CheckedConfig) -> VecDeque<Target> {
    let mut nodes: Vec<_> = places.nodes.iter().filter(|(node, ..)| node != but).collect();
    let key = format!("{}/{}", settings.worker, settings.stream);
    let score = |node: &NodeId| rendezvous_score(&key, node.as_str(), 1.0);
    nodes.sort_by(|a, b| b.2.cmp(&a.2).then(score(&b.0).total_cmp(&score(&a.0))));
    let target = |(node, rtsp, _): &(NodeId, String, bool)| Target::Node { node: node.clone(), rtsp: rtsp.clone() };
    nodes.into_iter().take(MOST_HOMES).map(target).collect()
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

    /// Opens what is asked for, with packets; where it went.
    fn carry_out(changes: &mut LegChanges, places: &mut Places) -> Vec<Target> {
        let mut opened = Vec::new();
        for action in changes.actions() {
            match action {
                Action::Open { leg, target } => {
                    places.legs.insert(leg.clone(), target.node().cloned().unwrap_or_else(|| node("d1")));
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
    fn the_second_leg_goes_to_another_node_and_leaves_when_the_first_comes_there() {
        let limits = Limits { via: crate::config::Via::Direct, leg_timeout: NOW, cover_timeout: NOW };
        let mut places = Places {
            nodes: ["d1", "d2", "d3"].map(|name| (node(name), format!("{name}:8554"), name == "d3")).to_vec(),
            legs: HashMap::new(),
        };
        let mut changes = LegChanges::new(limits, fresh);
        changes.spread(NOW, &places, &settings());
        assert_eq!(carry_out(&mut changes, &mut places), [Target::StableUrl]);
        changes.spread(NOW, &places, &settings());
        let warm = Target::Node { node: node("d3"), rtsp: "d3:8554".into() };
        assert_eq!(carry_out(&mut changes, &mut places), [warm]);
        assert_eq!((changes.legs(), changes.state(), changes.are_apart()), (2, State::Live, false));
        changes.spread(NOW, &places, &settings());
        assert!(changes.are_apart(), "now it was seen");

        // The first one's node dies, and the balancer sends it to where the second is.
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
        changes.spread(NOW, &places, &settings());
        assert!(!changes.are_apart());
        let other = Target::Node { node: node("d2"), rtsp: "d2:8554".into() };
        assert_eq!(carry_out(&mut changes, &mut places), [other]);
        assert_eq!(changes.legs(), 2);
        changes.spread(NOW, &places, &settings());
        assert_eq!(carry_out(&mut changes, &mut places), [], "they are apart");
        assert!(changes.are_apart());
    }

    #[tokio::test]
    async fn agents_are_asked_seldom_while_the_legs_are_apart_and_at_once_when_they_are_not() {
        // Another part of the process may have installed it.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let agent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = Url::parse(&format!("http://{}", agent.local_addr().expect("bound"))).expect("valid");
        let spread = Spread::start(&CheckedConfig { agents: vec![url], ..settings() }, reqwest::Client::new());
        spread.rest(true);
        drop(agent.accept().await.expect("asked"));
        let again = tokio::time::timeout(3 * LOOK_EVERY, agent.accept()).await;
        assert!(again.is_err(), "asked again");
        spread.rest(false);
        let asked = tokio::time::timeout(LOOK_SELDOM / 2, agent.accept()).await;
        assert!(asked.is_ok(), "not asked");
    }
}
