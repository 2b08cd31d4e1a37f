//! Tests health checks of the node and its peers, and the recording of availability.

use super::*;

#[test]
fn a_server_that_stays_away_is_an_ill_that_is_said_and_treated_and_over_when_it_is_back() {
    let mut world = World::serving(Role::Distribution);
    world.apply(Event::Tick);
    world.after(1_000).apply(Event::Server(Err(ServerProblem::Away("refused".into()))));
    world.apply(Event::Tick);
    let effects = world.after(10_000).apply(Event::Tick);
    assert!(effects.contains(&Effect::RestartServer), "{effects:?}");
    assert_eq!(ills(&effects), Some(vec![mtxfleet_wire::Ill::Server]));
    assert_eq!(ills(&world.after(1_000).apply(Event::Tick)), None, "the fault is announced once");
    assert!(world.node.load(world.now).is_broken(), "the node is broken rather than idle");
    world.look(&[]);
    assert_eq!(ills(&world.after(1_000).apply(Event::Tick)), Some(vec![]));
    assert!(!world.node.load(world.now).is_broken());
}

#[test]
fn a_server_whose_new_port_waits_until_nobody_is_connected_is_not_started_again() {
    for waits in ["rtspAddress", "runOnReady"] {
        let mut world = World::serving(Role::Distribution);
        let mut restarts = 0;
        for _ in 0..60 {
            let at = world.after(1_000).now.mono;
            let word = FileWord { waiting: vec![waits.to_owned()], ..FileWord::default() };
            let own_file = Arc::new(OwnFile { word, ..OwnFile::default() });
            let mut effects = world.apply(Event::Server(Ok(ServerSample { at, own_file, ..ServerSample::default() })));
            effects.extend(world.apply(Event::Checked(event::Checked { own: Some(false), ..Default::default() })));
            effects.extend(world.apply(Event::Tick));
            restarts += effects.iter().filter(|effect| **effect == Effect::RestartServer).count();
        }
        assert_eq!(restarts > 0, waits != "rtspAddress", "{restarts}");
    }
}

#[test]
fn a_stream_that_is_read_here_and_still_while_its_owner_has_it_flowing_is_an_ill() {
    let mut world = World::serving(Role::Distribution);
    let mut owner = peer("i1", Role::Ingestion);
    owner.streams = [stream("cam1", true, &[])].into();
    let still = |world: &mut World, owner: Peer| {
        world.apply(Event::Peers(vec![owner]));
        for _ in 0..40 {
            let at = world.after(1_000).now.mono;
            let path = PathSample { name: "cam1".into(), available: true, readers: 1, ..PathSample::default() };
            let sessions = vec![worker_session("a")];
            world.apply(Event::Server(Ok(ServerSample { at, paths: vec![path], sessions, ..ServerSample::default() })));
            world.apply(Event::Tick);
        }
        world.node.load(world.now).health.expect("the node has a health report").ills
    };
    assert_eq!(still(&mut world, owner.clone()), [mtxfleet_wire::Ill::Streams]);
    assert_eq!(world.node.readiness(world.now).map_err(|reasons| reasons.len()), Err(1));
    let dead = Peer { alive: false, ..owner.clone() };
    assert_eq!(still(&mut world, dead), [], "a dead owner's last report is ignored");
    let mut nowhere = owner;
    nowhere.streams = [StreamReport { flowing: false, ..stream("cam1", true, &[]) }].into();
    assert_eq!(still(&mut world, nowhere), [], "a stalled camera is not this node's fault");
}

#[test]
fn checks_are_asked_for_in_turn_and_a_peer_whose_rtsp_port_is_shut_is_told() {
    let mut world = World::serving(Role::Distribution);
    let check = |effects: &[Effect]| {
        effects.iter().find_map(|effect| if let Effect::Check(list) = effect { Some(list.clone()) } else { None })
    };
    let list = check(&world.apply(Event::Tick)).expect("the first check is immediate");
    assert!(list.own.is_some() && list.peers.len() == 2, "{list:?}");
    assert_eq!(check(&world.after(1_000).apply(Event::Tick)), None);
    let list = check(&world.after(9_000).apply(Event::Tick)).expect("ten seconds later");
    assert!(list.own.is_some() && list.peers.is_empty(), "{list:?}");
    let seen = event::Checked { own: Some(true), peers: vec![(id("b"), false), (id("c"), true)], ..Default::default() };
    world.apply(Event::Checked(seen));
    world.after(1_000).apply(Event::Tick);
    assert_eq!(world.node.load(world.now).health.expect("the node has a health report").unreachable, [id("b")]);
}

#[test]
fn availability_is_watched_once_settled_and_not_while_this_node_is_cut_off() {
    let mut world = World::serving(Role::Distribution);
    let run = |world: &mut World, seconds: u64| {
        for _ in 0..seconds {
            world.after(1_000).look(&[]);
            world.apply(Event::Tick);
        }
        let record = world.node.availability_record();
        let line = record.kept.iter().find(|(of, _)| *of == mtxfleet_wire::Subject::Node("b".into()));
        serde_json::to_value(line).expect("JSON")
    };
    assert_eq!(run(&mut world, 10), serde_json::Value::Null, "not settled");
    let known = run(&mut world, 30);
    assert_ne!(known, serde_json::Value::Null);
    let silent = |name| Peer { alive: false, ..peer(name, Role::Distribution) };
    world.apply(Event::Peers(vec![silent("b"), silent("c")]));
    assert_eq!(run(&mut world, 30), known, "an isolated node records no availability");
}

#[test]
fn a_node_that_the_fleet_launched_and_ended_was_available_as_long_as_it_was_watched() {
    let mut world = World::serving(Role::Distribution);
    let mut told = peer("d", Role::Distribution);
    let mut run = |told: &Peer, seconds: u64| {
        for _ in 0..seconds {
            world.after(1_000).look(&[]);
            let others = ["b", "c"].map(|name| peer(name, Role::Distribution));
            world.apply(Event::Peers(others.into_iter().chain([told.clone()]).collect()));
            world.apply(Event::Tick);
        }
        let record = world.node.availability_record();
        record
            .kept
            .into_iter()
            .find(|(of, _)| *of == mtxfleet_wire::Subject::Node("d".into()))
            .map(|(_, kept)| kept.total())
    };
    let says = |told: &mut Peer, state, server| {
        let load = told.load.as_mut().expect("set");
        (load.state, load.server) = (state, server);
    };
    says(&mut told, NodeState::Active, ServerHealth::Unknown);
    assert_eq!(run(&told, 30), None, "the node is still booting");
    says(&mut told, NodeState::Active, ServerHealth::Up);
    run(&told, 60);
    says(&mut told, NodeState::Draining, ServerHealth::Up);
    let (available, watched) = run(&told, 20).expect("watched");
    assert_eq!(available, watched);
    // The instance is terminated before it reports being drained, and stays silent until gossip forgets it.
    told.alive = false;
    assert_eq!(run(&told, 60), Some((available, watched)));
}
