use mtxfleet_wire::NodeState;

use super::*;
use crate::effect::Effect;
use crate::event::Event;
use crate::test_harness::{World, peer};

/// Returns a witness and the two nodes of the machine `m3`.
fn peers(alive: bool, state: NodeState, permanent: bool) -> Vec<Peer> {
    let mut peers = ["b", "m3", "m3-distribution"].map(|name| peer(name, Role::Ingestion));
    let [witness, machine @ ..] = &mut peers;
    for node in machine {
        node.alive = alive;
        node.load.as_mut().unwrap().state = state;
        node.facts.as_mut().unwrap().permanent = permanent;
        witness
            .load
            .as_mut()
            .unwrap()
            .suspects
            .push(node.node.clone());
    }
    peers.into()
}

/// Returns the problems of `m3` after some time.
fn run(world: &mut World, seconds: u64, mut peers: Vec<Peer>) -> Vec<String> {
    for _ in 0..seconds {
        peers[0].load.as_mut().unwrap().sampled = world.now.wall;
        world.after(1_000).apply(Event::Peers(peers.clone()));
        world.apply(Event::Tick);
    }
    let problems = world.node.health_view(world.now, "main").problems;
    let named = problems.iter().flat_map(|it| {
        it.concerns
            .iter()
            .map(|subject| format!("{} {}", it.problem, subject.name))
    });
    named.filter(|text| text.contains("m3")).collect()
}

fn witness() -> Vec<Peer> {
    vec![peer("b", Role::Ingestion)]
}

fn restarted(saved: SavedRoster) -> World {
    let World { node, now } = World::serving(Role::Ingestion);
    World {
        node: node.with_roster(saved),
        now,
    }
}

#[test]
fn machine_that_does_not_return_is_reported_also_after_a_restart() {
    let mut world = World::serving(Role::Ingestion);
    let effects = world.apply(Event::Peers(peers(true, NodeState::Offline, true)));
    assert!(run(&mut world, 170, peers(false, NodeState::Offline, true)).is_empty());
    assert_eq!(run(&mut world, 20, witness()), ["machine_missing m3"]);

    let saved = effects.into_iter().find_map(|effect| match effect {
        Effect::PersistRoster(saved) => Some(saved),
        _ => None,
    });
    let mut world = restarted(saved.unwrap());
    assert_eq!(run(&mut world, 190, witness()), ["machine_missing m3"]);
    assert!(run(&mut world, 10, peers(true, NodeState::Active, true)).is_empty());
}

#[test]
fn autoscaled_instance_and_node_that_has_left_are_not_missed() {
    for (permanent, leaves) in [(false, false), (true, true)] {
        let mut world = World::serving(Role::Ingestion);
        run(&mut world, 1, peers(true, NodeState::Offline, permanent));
        run(&mut world, 10, peers(leaves, NodeState::Offline, permanent));
        assert!(run(&mut world, 190, witness()).is_empty());
    }
}

#[test]
fn forgotten_machine_is_not_reported_until_it_has_returned() {
    let [running, dead] = [true, false].map(|alive| peers(alive, NodeState::Active, true));
    let mut world = World::serving(Role::Ingestion);
    for _ in 0..2 {
        run(&mut world, 1, running.clone());
        assert_eq!(
            run(&mut world, 20, dead.clone()),
            ["node_dead m3", "node_dead m3-distribution"]
        );
        let mut was_down = restarted(world.node.roster.saved.clone());

        world.apply(Event::ForgetRequested {
            stream: "m3".parse().unwrap(),
        });
        assert!(run(&mut world, 190, dead.clone()).is_empty());

        let mut news = witness();
        news[0].load.as_mut().unwrap().forgotten = world.node.load(world.now).forgotten;
        assert!(run(&mut was_down, 190, news).is_empty());
    }
}

#[test]
fn released_file_is_read() {
    let roster: SavedRoster = serde_json::from_str(include_str!(
        "../../../../../tests/data/released/up/roster.json"
    ))
    .unwrap();
    assert_eq!((roster.seeds().count(), roster.forgotten.len()), (3, 2));
}
