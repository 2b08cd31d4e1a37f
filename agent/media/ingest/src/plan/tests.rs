//! Tests the choice of nodes for a camera, including a seeded simulation of a camera among nodes
//! that drain, freeze, crash and recover.

use std::collections::BTreeSet;

use super::*;
use crate::publishing::tests::example_node;

const STEP: Duration = Duration::from_millis(100);

/// If a healthy node accepts new cameras, the camera must reach a healthy node within this time.
const SETTLES_WITHIN: Duration = Duration::from_secs(12);

/// A SplitMix64 random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Server {
    Healthy,
    Frozen,
    Dead,
}

/// The simulated nodes, the true state of their servers, and the connections that the plan has
/// opened.
struct World {
    rng: Rng,
    now: Mono,
    plan: Plan,
    nodes: Vec<(Node, Server)>,
    /// The connections that are being opened, each with its node's index and the time at which the
    /// attempt completes.
    opening: Vec<(LegId, usize, Mono)>,
    legs: Vec<(LegId, usize)>,
    frozen_since: Vec<Mono>,
    log: Vec<String>,
}

fn node(number: usize) -> Node {
    example_node(number, ([127, 0, 0, 1], 1).into())
}

impl World {
    fn new(seed: u64) -> Self {
        let nodes: Vec<_> = (0..3)
            .map(|number| (node(number), Server::Healthy))
            .collect();
        let plan = Plan::new(nodes[0].0.id.clone(), Mono::default());
        Self {
            rng: Rng(seed),
            now: Mono::default(),
            plan,
            frozen_since: vec![Mono::default(); nodes.len()],
            nodes,
            opening: Vec::new(),
            legs: vec![(0, 0)],
            log: Vec::new(),
        }
    }

    fn inject_event(&mut self) {
        let at = self.rng.below(self.nodes.len() as u64) as usize;
        let what = self.rng.below(5);
        let (node, server) = &mut self.nodes[at];
        match what {
            0 => node.is_open = !node.is_open,
            1 => *server = Server::Dead,
            2 if *server == Server::Healthy => {
                *server = Server::Frozen;
                self.frozen_since[at] = self.now;
            }
            _ => *server = Server::Healthy,
        }

        self.log.push(format!(
            "{:?} {} {server:?} open: {}",
            self.now.0, node.id, node.is_open
        ));
        if *server == Server::Dead {
            for (id, _) in self.legs.extract_if(.., |(_, node)| *node == at) {
                self.plan.closed(id, PathState::Gone, self.now);
            }
        }
    }

    fn step(&mut self) {
        self.now = self.now + STEP;
        let now = self.now;
        for (id, at, _) in self.opening.extract_if(.., |(_, _, until)| *until <= now) {
            match self.nodes[at].1 {
                Server::Healthy => {
                    self.plan.opened(id, now);
                    self.legs.push((id, at));
                }
                _ => self
                    .plan
                    .failed(id, &OpenError::Unreachable(String::new()), now),
            }
        }

        let known: Vec<Node> = self.nodes.iter().map(|(node, _)| node.clone()).collect();
        let ranked = || known.iter().filter(|node| node.is_open).cloned().collect();
        let stuck: BTreeSet<LegId> = self
            .legs
            .iter()
            .filter(|(_, at)| self.is_stuck(*at))
            .map(|(id, _)| *id)
            .collect();
        for command in self
            .plan
            .step(now, "cam", &known, ranked, |id| stuck.contains(&id))
        {
            self.log.push(format!("{:?} {command:?}", now.0));
            match command {
                Command::Open(id, node) => {
                    let at = self
                        .nodes
                        .iter()
                        .position(|(known, _)| known.id == node.id)
                        .unwrap();
                    let takes = if self.nodes[at].1 == Server::Frozen {
                        OPEN_TIMEOUT
                    } else {
                        STEP
                    };
                    self.opening.push((id, at, now + takes));
                }
                Command::Close(id) => self.legs.retain(|(leg, _)| *leg != id),
                Command::End(why) => panic!("the camera was disconnected unexpectedly: {why}"),
            }
        }
    }

    fn is_stuck(&self, at: usize) -> bool {
        self.nodes[at].1 == Server::Frozen
            && self.now.since(self.frozen_since[at]) >= Duration::from_millis(1500)
    }

    fn is_served(&self) -> bool {
        let owner = self.plan.owner();
        self.legs
            .iter()
            .any(|(id, at)| owner == Some(*id) && self.nodes[*at].1 == Server::Healthy)
    }
}

#[test]
fn camera_always_reaches_a_healthy_node() {
    for seed in 0..200 {
        let mut world = World::new(seed);
        for _ in 0..20 {
            world.inject_event();
            let since = world.now;
            let quiet = Duration::from_millis(world.rng.below(30_000));
            while world.now.since(since) < quiet {
                world.step();
                let log = || world.log.join("\n");
                assert!(
                    world.legs.len() <= 3,
                    "seed {seed}: more than one leg per node\n{}",
                    log()
                );

                let can_be_served = world
                    .nodes
                    .iter()
                    .any(|(node, server)| node.is_open && *server == Server::Healthy);
                if can_be_served && world.now.since(since) >= SETTLES_WITHIN {
                    assert!(
                        world.is_served(),
                        "seed {seed}, {:?}\n{}",
                        world.now.0,
                        log()
                    );
                }
            }
        }
    }
}

impl Plan {
    /// Returns the nodes to which the camera is being published.
    fn recording_nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.legs
            .iter()
            .filter(|leg| leg.is_recording)
            .map(|leg| &leg.node)
    }
}

fn three() -> Vec<Node> {
    (0..3).map(node).collect()
}

const fn at(ms: u64) -> Mono {
    Mono(Duration::from_millis(ms))
}

#[test]
fn draining_node_keeps_its_leg_until_it_closes_it() {
    let mut plan = Plan::new(node(0).id, at(0));
    let mut nodes = three();
    let step = |plan: &mut Plan, now, nodes: &[Node]| {
        plan.step(
            at(now),
            "cam",
            nodes,
            || nodes.iter().filter(|node| node.is_open).cloned().collect(),
            |_| false,
        )
    };
    assert_eq!(step(&mut plan, 100, &nodes), []);

    nodes[0].is_open = false;
    assert_eq!(
        step(&mut plan, 200, &nodes),
        [Command::Open(1, Box::new(nodes[1].clone()))]
    );
    assert_eq!(
        step(&mut plan, 300, &nodes),
        [],
        "only one leg is opened at a time"
    );

    plan.opened(1, at(400));
    assert_eq!((plan.owner(), plan.recording_nodes().count()), (Some(1), 2));
    assert_eq!(step(&mut plan, 100_000, &nodes), []);

    plan.closed(0, PathState::Free, at(100_100));
    assert_eq!(step(&mut plan, 100_200, &nodes), []);
    assert_eq!(plan.recording_nodes().collect::<Vec<_>>(), [&nodes[1].id]);
}

#[test]
fn superseded_leg_on_an_active_node_is_closed() {
    let mut plan = Plan::new(node(0).id, at(0));
    let nodes = three();
    plan.legs.push(PlannedLeg {
        id: 1,
        node: node(1).id,
        since: at(1000),
        is_recording: true,
    });
    plan.next = 2;
    assert_eq!(
        plan.step(at(10_900), "cam", &nodes, Vec::new, |_| false),
        []
    );
    assert_eq!(
        plan.step(at(11_000), "cam", &nodes, Vec::new, |_| false),
        [Command::Close(0)]
    );
}

#[test]
fn camera_is_disconnected_when_replaced_or_rejected_everywhere() {
    let nodes = three();
    let mut plan = Plan::new(node(0).id, at(0));
    plan.closed(0, PathState::Taken, at(100));
    assert_eq!(
        plan.step(at(200), "cam", &nodes, three, |_| false),
        [],
        "the node may be about to drain"
    );
    assert_eq!(
        plan.step(at(1100), "cam", &nodes, three, |_| false),
        [Command::End(EndReason::Disconnected)]
    );

    let mut plan = Plan::new(node(0).id, at(0));
    plan.closed(0, PathState::Free, at(100));
    for id in 1..=3 {
        assert!(matches!(
            plan.step(at(100 * id), "cam", &nodes, three, |_| false)[..],
            [Command::Open(..)]
        ));
        plan.failed(
            id,
            &OpenError::Refused("status 401".to_owned()),
            at(100 * id),
        );
    }

    assert_eq!(
        plan.step(at(400), "cam", &nodes, three, |_| false),
        [Command::End(EndReason::Refused)]
    );
}

#[test]
fn camera_of_a_draining_node_moves_to_a_node_that_was_recently_stuck() {
    let mut nodes = [node(0), node(1)];
    let at = |seconds| Mono(Duration::from_secs(seconds));
    let mut plan = Plan::new(nodes[0].id.clone(), at(0));
    let opens = |id, node: &Node| [Command::Open(id, Box::new(node.clone()))];
    assert_eq!(
        plan.step(at(1), "cam", &nodes, || nodes.to_vec(), |leg| leg == 0),
        opens(1, &nodes[1])
    );

    plan.opened(1, at(1));
    assert_eq!(
        plan.step(at(1), "cam", &nodes, || nodes.to_vec(), |leg| leg == 0),
        [Command::Close(0)]
    );
    assert_eq!(
        plan.step(at(3), "cam", &nodes, || nodes.to_vec(), |_| true),
        [],
        "two slow nodes must not swap the camera"
    );

    nodes[1].is_open = false;
    assert_eq!(
        plan.step(at(3), "cam", &nodes, || nodes[..1].to_vec(), |_| false),
        opens(2, &nodes[0])
    );
}

#[test]
fn overloaded_node_keeps_its_leg_until_it_withdraws_the_request() {
    let at = |seconds| Mono(Duration::from_secs(seconds));
    let mut nodes = [0, 1, 2].map(node);
    let mut plan = Plan::new(node(0).id, at(0));
    let step = |plan: &mut Plan, seconds, nodes: &[Node]| {
        plan.step(at(seconds), "cam", nodes, || nodes.to_vec(), |_| false)
    };
    nodes[0].leaving.insert("cam".to_owned(), node(2).id);
    assert_eq!(
        step(&mut plan, 1, &nodes),
        [Command::Open(1, Box::new(node(2)))]
    );

    plan.failed(1, &OpenError::Refused(String::new()), at(2));
    assert_eq!(
        step(&mut plan, 3, &nodes),
        [],
        "a failed move leaves the camera where it is"
    );
    assert_eq!(step(&mut plan, 13, &nodes).len(), 1);
    plan.opened(2, at(13));
    assert_eq!(step(&mut plan, 60, &nodes), []);

    nodes[0].leaving.clear();
    assert_eq!(step(&mut plan, 61, &nodes), [Command::Close(0)]);
}
