//! Tests cameras that move between two nodes that are both in service.

use super::*;
use mtxfleet_leader::OwnReport;

#[test]
fn camera_moves_after_next_owner_delivers_and_has_one_claimant() {
    let mut site = Site::in_service("");
    let joined = Peer {
        node: id("late"),
        ..site.peers["a"].clone()
    };
    let joined = Peer {
        facts: peer("late", Role::Ingestion).facts,
        ..joined
    };
    site.peers.insert("late", joined);

    let before = site.paths.clone();
    let after = site.mine();
    let leaving: BTreeSet<StreamName> = before.difference(&after).cloned().collect();
    assert!(
        !leaving.is_empty(),
        "the test needs a different name for the joining node"
    );

    site.advance(30);
    assert!(
        site.paths.is_superset(&leaving),
        "no other node delivers the cameras"
    );
    assert!(site.owned().is_superset(&leaving));

    site.delivers("late", &leaving);
    site.advance(2);
    assert!(
        site.paths.is_superset(&leaving),
        "the readers are still migrating"
    );
    assert!(
        site.owned().is_disjoint(&leaving),
        "new readers are directed to the next owner"
    );

    let load = site.world.node.load(site.world.now);
    let left = after.len() as u32;
    // Each camera sends 1,000 bytes per second.
    let carried = (Some(left), Some(Bitrate(u64::from(left) * 8_000)));
    assert_eq!(
        (load.cameras, load.inbound),
        carried,
        "no camera counts at two nodes"
    );

    let earlier_sample = (0..3).find_map(|_| {
        let sample = site.sample();
        site.advance(1);
        (site.paths == after).then_some(sample)
    });
    let late = earlier_sample.expect("the cameras are released");
    let at = site.world.now.mono;
    site.apply(Event::Server(Ok(ServerSample { at, ..late })));
    assert!(
        site.owned().is_disjoint(&leaving),
        "a sample from before the release does not renew the claim"
    );
}

#[test]
fn disconnected_camera_is_released_even_if_it_rejects_next_owner() {
    let mut site = Site::in_service("");
    let joined = Peer {
        facts: peer("late", Role::Ingestion).facts,
        node: id("late"),
        ..site.peers["a"].clone()
    };
    site.peers.insert("late", joined);

    let leaving: BTreeSet<StreamName> = site.paths.difference(&site.mine()).cloned().collect();
    site.advance(20);
    assert!(site.paths.is_superset(&leaving), "the camera delivers here");

    site.silent.clone_from(&leaving);
    site.advance(14);
    assert!(
        site.paths.is_superset(&leaving),
        "the next owner may be unable to reach the camera"
    );

    let cameras = site
        .peers
        .get_mut("late")
        .and_then(|peer| peer.cameras.as_mut())
        .expect("it has an inventory");
    cameras.why = leaving
        .iter()
        .map(|stream| (stream.clone(), CameraFault::Password))
        .collect();
    site.advance(2);
    assert!(
        site.paths.is_disjoint(&leaving),
        "the local MediaMTX would retry forever"
    );
}

#[test]
fn path_from_old_config_does_not_claim_a_delivered_camera() {
    let mut site = Site::in_service("");
    let of_a = site.share("a", [id("a"), id("b"), id("me")].into());
    site.delivers("a", &of_a);
    site.advance(1);

    let mine = site.paths.clone();
    let back = of_a.first().expect("some").clone();
    site.paths.insert(back.clone());
    site.world.after(1000);

    let sample = site.sample();
    site.apply(Event::Server(Ok(sample)));
    assert_eq!(site.owned(), mine, "readers stay with the current owner");

    site.delivers("a", &BTreeSet::new());
    site.advance(2);
    assert!(site.owned().contains(&back), "no other node has the camera");
}

#[test]
fn workers_migrate_before_camera_moves_to_new_node() {
    let mut site = Site::in_service("");
    let joined = Peer {
        facts: peer("late", Role::Ingestion).facts,
        node: id("late"),
        ..site.peers["a"].clone()
    };
    site.peers.insert("late", joined);

    let leaving: BTreeSet<StreamName> = site.paths.difference(&site.mine()).cloned().collect();
    let camera = leaving.first().expect("some").clone();
    let reads = |site: &mut Site, node: &'static str, role: Role, leg: Option<&str>| {
        let legs: Vec<(&str, &str)> = leg.map(|leg| ("w1", leg)).into_iter().collect();
        let report = stream(camera.as_str(), role == Role::Ingestion, &legs);
        let others = leaving
            .iter()
            .filter(|name| role == Role::Ingestion && **name != camera);
        let streams = others
            .map(|name| stream(name.as_str(), true, &[]))
            .chain([report])
            .collect();
        site.peers
            .entry(node)
            .or_insert_with(|| peer(node, role))
            .streams = streams;
    };

    reads(&mut site, "d", Role::Distribution, Some("leg1"));
    site.pulls.insert(("d", camera.clone()));
    site.advance(7);
    let orders = |site: &mut Site| -> Vec<(MoveReason, String, NodeId)> {
        let legs = site.events().into_iter().filter_map(|event| match event {
            EventKind::DrainMove(order) => Some(order.legs),
            _ => None,
        });
        legs.flatten()
            .map(|leg| {
                (
                    leg.reason,
                    leg.leg.to_string(),
                    leg.candidates[0].node.clone(),
                )
            })
            .collect()
    };

    assert_eq!(orders(&mut site), [], "no other node delivers the camera");

    site.delivers("late", &leaving);
    site.advance(10);
    assert_eq!(
        orders(&mut site),
        [(MoveReason::OwnerChanges, "leg1".to_owned(), id("late"))]
    );
    assert!(site.paths.contains(&camera), "the worker has not moved yet");

    let others: Vec<&StreamName> = leaving.iter().filter(|name| **name != camera).collect();
    assert!(
        others.iter().all(|name| !site.paths.contains(*name)),
        "other cameras do not wait for this worker"
    );
    assert!(site.world.node.cameras.camera_move.is_some());

    reads(&mut site, "d", Role::Distribution, None);
    reads(&mut site, "late", Role::Ingestion, Some("leg2"));
    site.advance(2);
    let ended = |effect: &Effect| matches!(effect, Effect::Disconnect { session, .. } if session.starts_with("pull d "));
    assert!(
        site.effects.iter().any(ended),
        "the distribution node must resolve the stream again"
    );
    assert!(site.paths.contains(&camera));

    site.pulls.clear();
    site.advance(2);
    assert_eq!(
        orders(&mut site),
        [(MoveReason::OwnerChanged, "leg2".to_owned(), id("d"))]
    );

    reads(&mut site, "late", Role::Ingestion, None);
    reads(&mut site, "d", Role::Distribution, Some("leg3"));
    site.advance(3);
    assert!(!site.paths.contains(&camera));

    let record = site.events().into_iter().find_map(|event| match event {
        EventKind::CamerasHandedOver { record, .. } => record,
        _ => None,
    });
    let record = record.expect("the handover is announced");
    assert_eq!(
        record.moved.keys().cloned().collect::<BTreeSet<_>>(),
        leaving
    );
    assert_eq!((record.workers, record.cut.len()), (1, 0));
    assert!(site.world.node.cameras.camera_move.is_none());
}

#[test]
fn drain_supersedes_a_running_handover() {
    let mut site = Site::in_service("");
    let joined = Peer {
        facts: peer("late", Role::Ingestion).facts,
        node: id("late"),
        ..site.peers["a"].clone()
    };
    site.peers.insert("late", joined);

    let leaving: BTreeSet<StreamName> = site.paths.difference(&site.mine()).cloned().collect();
    site.delivers("late", &leaving);
    site.advance(7);
    assert!(site.world.node.cameras.camera_move.is_some());

    site.effects.clear();
    site.apply(Event::DrainRequested {
        ticket: Ticket(1),
        order: DrainCommand {
            force: true,
            ..DrainCommand::default()
        },
    });
    site.advance(1);
    assert!(site.world.node.cameras.camera_move.is_none());
    assert!(
        site.effects
            .contains(&Effect::Publish(OwnReport::Moves(None)))
    );
    assert!(
        !site
            .effects
            .iter()
            .any(|effect| matches!(effect, Effect::SetPace(_))),
        "the sampling rate stays fast"
    );
}

#[test]
fn single_connection_camera_is_released_first() {
    let mut site = Site::in_service("single_connection = true\n");
    let joined = Peer {
        facts: peer("late", Role::Ingestion).facts,
        node: id("late"),
        ..site.peers["a"].clone()
    };
    site.peers.insert("late", joined);
    site.advance(7);
    assert_eq!(site.paths, site.mine());
}

#[test]
fn dry_run_names_the_single_connection_cameras() {
    for (option, has_gap) in [("single_connection = true\n", true), ("", false)] {
        let mut site = Site::in_service(option);
        let order = DrainCommand {
            dry_run: true,
            ..DrainCommand::default()
        };
        let ticket = Ticket(1);
        let effects = site.world.apply(Event::DrainRequested { ticket, order });
        let preview = effects.into_iter().find_map(|effect| match effect {
            Effect::Answer { answer, .. } => answer.ok()?.outlook,
            _ => None,
        });

        let named = BTreeSet::from_iter(preview.expect("a preview").single_connection);
        site.paths.retain(|_| has_gap);
        assert_eq!((named.is_empty(), named), (!has_gap, site.paths));
    }
}

#[test]
fn drain_notifies_workers_before_releasing_single_connection_camera() {
    let mut site = Site::in_service("single_connection = true\n");
    let before = site.paths.clone();
    let camera = before.first().expect("some").clone();
    let streams = [stream(camera.as_str(), false, &[("w1", "leg1")])].into();
    site.peers.insert(
        "d",
        Peer {
            streams,
            ..peer("d", Role::Distribution)
        },
    );
    site.pulls.insert(("d", camera));
    site.advance(1);
    site.apply(Event::DrainRequested {
        ticket: Ticket(1),
        order: DrainCommand::default(),
    });
    site.advance(1);

    assert_eq!(site.paths, before);
}

#[test]
fn single_connection_camera_stays_until_next_owner_will_pull_it() {
    let mut site = Site::in_service("single_connection = true\n");
    let before = site.paths.clone();
    let joined = Peer {
        facts: peer("late", Role::Ingestion).facts,
        node: id("late"),
        ..site.peers["a"].clone()
    };
    site.peers.insert("late", joined);

    let report = |site: &mut Site, hash: &str, unreachable: &BTreeSet<StreamName>| {
        let unreachable = unreachable.iter().collect();
        let cameras = CamerasReport {
            inventory: Some(hash.into()),
            unreachable,
            ..CamerasReport::default()
        };
        site.peers.get_mut("late").expect("there").cameras = Some(cameras);
        site.advance(7);
    };
    report(&mut site, "older", &BTreeSet::new());
    assert_eq!(
        site.paths, before,
        "the peer's inventory may place the camera elsewhere or lack the password"
    );

    let goes: BTreeSet<StreamName> = before.difference(&site.mine()).cloned().collect();
    report(&mut site, "older", &goes);
    assert_eq!(
        site.paths,
        site.mine(),
        "the peer is trying to connect and cannot while this node is connected"
    );
}

#[test]
fn camera_that_this_node_cannot_take_over_is_passed_on_once_and_then_returned() {
    for (fault, had_video, has_crashed, is_passed_on) in [
        (CameraFault::Unreachable, true, false, true),
        (CameraFault::Refused, true, true, true),
        (CameraFault::Unreachable, false, false, false),
        (CameraFault::Busy, true, false, false),
    ] {
        let mut site = Site::in_service("");
        for load in site.peers.values_mut().flat_map(|peer| &mut peer.load) {
            load.rebalancing = Some(Default::default());
        }
        let coming = &site.share("me", [id("b"), id("me")].into())
            & &site.share("a", [id("a"), id("b"), id("me")].into());
        let camera = coming.first().expect("some");
        site.silent.insert(camera.clone());
        site.fault = fault;
        if had_video {
            site.delivers("a", &coming);
        }
        site.advance(1);

        if has_crashed {
            site.peers.get_mut("a").unwrap().alive = false;
            site.peers
                .get_mut("b")
                .unwrap()
                .load
                .as_mut()
                .unwrap()
                .suspects = vec![id("a")];
            site.advance(8);
        } else {
            site.peers
                .get_mut("a")
                .unwrap()
                .load
                .as_mut()
                .unwrap()
                .state = NodeState::Draining;
        }
        site.advance(8);
        let owner = |site: &Site| site.world.node.cameras.placed[camera].clone();
        assert_eq!(
            owner(&site),
            id(if is_passed_on { "b" } else { "me" }),
            "{fault}"
        );
        if !is_passed_on || has_crashed {
            continue;
        }

        // The node `b` fails too, and passes the camera back.
        site.world
            .node
            .cameras
            .reassigned
            .assign(camera.clone(), id("me"));
        site.delivers("a", &BTreeSet::new());
        site.advance(20);
        assert_eq!(owner(&site), id("me"));

        site.peers
            .get_mut("a")
            .unwrap()
            .load
            .as_mut()
            .unwrap()
            .state = NodeState::Active;
        site.advance(10);
        assert_eq!(owner(&site), id("a"));
    }
}
