//! Tests how a node reacts when a peer drains, hands over cameras or dies.

use super::*;

fn echoes(effects: &[Effect]) -> Vec<&'static str> {
    let name = |effect: &Effect| {
        if let Effect::Echo(event) = effect {
            Some(event.what.name())
        } else {
            None
        }
    };
    effects.iter().filter_map(name).collect()
}

#[test]
fn peers_drain_warms_streams_and_is_forwarded_once() {
    let mut world = World::serving(Role::Distribution);
    let mut b = peer("b", Role::Distribution);
    b.streams = [
        stream("cam1", false, &[("w1", "leg1")]),
        stream("cam2", false, &[("w2", "leg2")]),
    ]
    .into();
    b.drain = Some(drain_report(&[("cam1", &[0, 1]), ("cam2", &[1, 0])], &[]));

    let effects = world.apply(Event::Peers(vec![b.clone()]));
    assert!(
        effects.contains(&Effect::KeepWarm(vec![
            StreamName::new("cam1").expect("valid")
        ])),
        "{effects:?}"
    );
    assert_eq!(echoes(&effects), ["drain.notice"]);
    assert_eq!(
        echoes(&world.apply(Event::Peers(vec![b.clone()]))),
        Vec::<&str>::new(),
        "the notice is forwarded once"
    );

    b.drain = Some(drain_report(
        &[("cam1", &[0, 1]), ("cam2", &[1, 0])],
        &["leg2"],
    ));
    assert_eq!(
        echoes(&world.apply(Event::Peers(vec![b.clone()]))),
        ["drain.move"]
    );

    let ordered = b.drain.clone();
    b.drain = Some(drain_report(&[("cam1", &[0, 1]), ("cam2", &[1, 0])], &[]));
    assert_eq!(
        echoes(&world.apply(Event::Peers(vec![b.clone()]))),
        Vec::<&str>::new(),
        "the worker failed to move"
    );

    b.drain = ordered;
    assert_eq!(
        echoes(&world.apply(Event::Peers(vec![b.clone()]))),
        ["drain.move"],
        "the retry is forwarded"
    );

    b.drain = None;
    let state = |peer: &mut Peer, state| {
        peer.load
            .as_mut()
            .expect("the peer has a load report")
            .state = state
    };
    state(&mut b, NodeState::Draining);

    let effects = world.apply(Event::Peers(vec![b.clone()]));
    assert_eq!(
        echoes(&effects),
        Vec::<&str>::new(),
        "the report may disappear before the new state arrives"
    );

    state(&mut b, NodeState::Offline);
    assert_eq!(
        echoes(&world.apply(Event::Peers(vec![b.clone()]))),
        Vec::<&str>::new(),
        "the peer is drained"
    );

    state(&mut b, NodeState::Active);
    let effects = world.after(100).apply(Event::Peers(vec![b]));
    assert_eq!(
        echoes(&effects),
        ["drain.cancelled"],
        "workers may use the peer again"
    );
}

#[test]
fn peers_handover_is_forwarded_until_it_ends_or_the_peer_dies() {
    let mut world = World::serving(Role::Distribution);
    let reader = |legs: &[(&str, &str)]| {
        let streams = [
            stream("cam1", false, legs),
            stream("cam2", false, &[("w2", "leg2")]),
        ]
        .into();
        Peer {
            streams,
            ..peer("d", Role::Distribution)
        }
    };

    let mut b = peer("b", Role::Ingestion);
    b.streams = [stream("cam2", true, &[("w3", "leg3")])].into();
    b.moves = Some(drain_report(&[("cam1", &[1])], &["leg1"]));
    let effects = world.apply(Event::Peers(vec![b.clone(), reader(&[("w1", "leg1")])]));
    assert_eq!(echoes(&effects), ["drain.notice", "drain.move"]);

    let legs = effects.iter().find_map(|effect| match effect {
        Effect::Echo(event) => match &event.what {
            EventKind::DrainMove(order) => Some(order.legs.clone()),
            _ => None,
        },
        _ => None,
    });
    let legs = legs.expect("a move command is forwarded");
    assert_eq!(
        (legs.len(), legs[0].leg.as_str()),
        (1, "leg1"),
        "legs of cameras that stay are excluded"
    );
    assert_eq!(legs[0].reason, mtxfleet_wire::MoveReason::OwnerChanges);

    let again = world.apply(Event::Peers(vec![b.clone(), reader(&[("w1", "leg1")])]));
    assert_eq!(
        echoes(&again),
        Vec::<&str>::new(),
        "the events are forwarded once"
    );

    let over = Peer {
        moves: None,
        ..b.clone()
    };
    assert_eq!(
        echoes(&world.apply(Event::Peers(vec![over, reader(&[])]))),
        ["camera.handed_over"]
    );

    world.apply(Event::Peers(vec![b.clone(), reader(&[])]));
    b.alive = false;
    let mut other = reader(&[]);
    other.load.as_mut().expect("set").suspects = vec![id("b")];

    let mut echoed = Vec::new();
    for second in 0..6 {
        other.load.as_mut().expect("set").sampled.0 += 1_000 * second;
        echoed.extend(echoes(
            &world
                .after(1_000)
                .apply(Event::Peers(vec![b.clone(), other.clone()])),
        ));
    }
    assert_eq!(echoed, ["camera.handed_over"]);
}

#[test]
fn streams_of_a_neighbour_that_died_in_its_drain_are_not_kept_warm() {
    let mut world = World::serving(Role::Distribution);
    let mut b = peer("b", Role::Distribution);
    b.drain = Some(drain_report(&[("cam1", &[0])], &[]));
    world.apply(Event::Peers(vec![b.clone()]));
    b.alive = false;
    world.apply(Event::Peers(vec![b]));

    let effects: Vec<Effect> = (0..6)
        .flat_map(|_| world.after(1_000).apply(Event::Tick))
        .collect();
    assert!(
        effects.contains(&Effect::KeepWarm(Vec::new())),
        "{effects:?}"
    );
}

#[test]
fn dead_nodes_drain_is_not_forwarded_to_new_workers() {
    let mut world = World::serving(Role::Distribution);
    let mut owner = Peer {
        drain: Some(drain_report(&[("cam1", &[])], &[])),
        ..peer("i1", Role::Ingestion)
    };
    world.apply(Event::Peers(vec![owner.clone()]));
    owner.alive = false;
    world.apply(Event::Peers(vec![owner.clone()]));
    (0..6).for_each(|_| _ = world.after(1_000).apply(Event::Tick));
    world.sample(&[worker_session("a")]);
    assert_eq!(echoes(&world.apply(Event::Peers(vec![owner]))), [""; 0]);
}

#[test]
fn out_of_range_node_index_in_a_report_is_ignored() {
    let mut world = World::serving(Role::Distribution);
    let mut b = peer("b", Role::Distribution);
    b.streams = [stream("cam1", false, &[("w1", "leg1")])].into();
    b.drain = Some(drain_report(
        &[("cam1", &[200, 1]), ("cam7", &[])],
        &["leg1", "unknown"],
    ));
    let effects = world.apply(Event::Peers(vec![b, peer("c", Role::Distribution)]));
    assert_eq!(echoes(&effects), ["drain.notice", "drain.move"]);
}

#[test]
fn http_report_about_a_peers_drain_is_forwarded() {
    let mut world = World::serving(Role::Distribution);
    let mut b = peer("b", Role::Distribution);
    b.drain = Some(drain_report(&[], &[]));
    world.apply(Event::Peers(vec![b, peer("c", Role::Distribution)]));

    let report = |drain| WorkerReport::Acknowledged {
        drain: mtxfleet_wire::DrainId::new(drain).expect("valid"),
        worker: WorkerId::new("w").expect("valid"),
        leg: LegId::new("leg1").expect("valid"),
        counters: None,
    };

    // This node has not received any drain report from `c` yet.
    for (drain, to) in [
        ("d9", "http://b:8780"),
        ("c.1000", "http://c:8780"),
        ("c.cameras.1000", "http://c:8780"),
    ] {
        let effects = world.apply(Event::WorkerReport {
            report: report(drain),
            via: Via::Http,
        });
        assert!(
            matches!(&effects[..], [Effect::ForwardReport { http, .. }] if http == to),
            "{drain}: {effects:?}"
        );
    }

    let effects = world.apply(Event::WorkerReport {
        report: report("d9"),
        via: Via::Registry,
    });
    assert_eq!(
        effects,
        [],
        "every agent receives reports through the registry"
    );
}

#[test]
fn the_resolver_learns_owners_from_gossip_and_never_this_node() {
    let mut world = World::serving(Role::Distribution);
    let mut owner = peer("i1", Role::Ingestion);
    owner.streams = [stream("cam1", true, &[])].into();
    let expected = |tls| {
        let owner = StreamOwner {
            node: id("i1"),
            rtsp: "i1:8554".to_owned(),
            tls,
            rtsps: None,
            is_trusted: false,
            dead: false,
        };
        Effect::Owners(vec![(StreamName::new("cam1").expect("valid"), owner)])
    };

    let effects = world.apply(Event::Peers(vec![owner.clone()]));
    assert!(effects.contains(&expected(false)), "{effects:?}");
    owner
        .load
        .as_mut()
        .expect("the peer has a load report")
        .rtsp_tls = true;
    let effects = world.apply(Event::Peers(vec![owner]));
    assert!(effects.contains(&expected(true)), "{effects:?}");
}

#[test]
fn lowest_live_node_announces_a_death_and_marks_it_offline() {
    let mut world = World::serving(Role::Distribution);
    let silent = || Peer {
        alive: false,
        ..peer("z", Role::Distribution)
    };
    world.apply(Event::Peers(vec![peer("z", Role::Distribution)]));
    assert_eq!(
        announced(&world.apply(Event::Peers(vec![silent()]))),
        ["node.suspected"]
    );

    // Advance in small steps, because one large jump would look like a stall of this node.
    let effects: Vec<Effect> = (0..6)
        .flat_map(|_| world.after(1_000).apply(Event::Tick))
        .collect();
    assert_eq!(announced(&effects), ["node.state"]);

    let offline = |effects: &[Effect]| {
        effects.iter().rev().find_map(|e| {
            if let Effect::Project(p) = e {
                Some(p.offline.clone())
            } else {
                None
            }
        })
    };
    let marked = offline(&effects);
    assert_eq!(marked.as_ref().map(Vec::len), Some(1));
    assert_eq!(
        offline(&world.after(2_000).sample(&[])),
        marked,
        "written once"
    );

    // A live node with a lower ID makes the announcement instead.
    let mut second = World::serving(Role::Distribution);
    second.apply(Event::Peers(vec![
        peer("a", Role::Distribution),
        peer("z", Role::Distribution),
    ]));
    assert_eq!(
        announced(&second.apply(Event::Peers(vec![peer("a", Role::Distribution), silent()]))),
        Vec::<&str>::new()
    );
}

#[test]
fn liveness_is_updated_on_operator_requests_too() {
    let mut world = World::serving(Role::Distribution);
    world.apply(Event::Peers(vec![peer("z", Role::Distribution)]));
    world.apply(Event::Peers(vec![Peer {
        alive: false,
        ..peer("z", Role::Distribution)
    }]));

    for _ in 0..4 {
        assert_eq!(
            announced(&world.after(1_000).apply(Event::Tick)),
            Vec::<&str>::new()
        );
    }

    assert_eq!(
        announced(
            &world
                .after(1_000)
                .apply(Event::UndrainRequested { ticket: TICKET })
        ),
        ["node.state"]
    );
}
