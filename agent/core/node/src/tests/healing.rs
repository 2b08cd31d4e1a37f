//! Tests how a node detects faults in its streams and in the MediaMTX API.

use super::*;

#[test]
fn node_that_gets_no_stream_is_unhealthy_until_one_flows() {
    let mut world = World::serving(Role::Distribution);
    let owner = |name: &str, streams: &[&str]| {
        let streams = streams.iter().map(|name| stream(name, true, &[])).collect();
        Peer {
            streams,
            ..peer(name, Role::Ingestion)
        }
    };
    world.apply(Event::Peers(vec![
        owner("i1", &["a", "b", "c"]),
        owner("i2", &["x"]),
    ]));

    let run = |world: &mut World, seconds: u64, flows: bool| {
        let mut warm = Vec::new();
        for _ in 0..seconds {
            let at = world.after(1_000).now.mono;
            let bytes = at.0.as_secs();
            let path = PathSample {
                name: "x".into(),
                available: true,
                inbound_bytes: bytes,
                ..PathSample::default()
            };
            let paths = if flows { vec![path] } else { Vec::new() };
            world.apply(Event::Server(Ok(ServerSample {
                at,
                paths,
                ..ServerSample::default()
            })));

            for effect in world.apply(Event::Tick) {
                if let Effect::KeepWarm(streams) = effect {
                    warm.push(
                        streams
                            .iter()
                            .map(ToString::to_string)
                            .collect::<Vec<_>>()
                            .join(" "),
                    );
                }
            }
        }

        (
            warm,
            world
                .node
                .load(world.now)
                .health
                .expect("the node has a health report")
                .faults,
        )
    };

    let warm = |streams: &[&str]| {
        streams
            .iter()
            .map(|&streams| streams.to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        run(&mut world, 60, false),
        (vec![], vec![]),
        "an idle node is healthy"
    );

    // MediaMTX requests a stream for a reader, which then gives up. The node goes on to read
    // streams itself as a health check, and succeeds.
    world.apply(Event::SentToOwner);
    assert_eq!(
        run(&mut world, 9, false),
        (vec![], vec![]),
        "the source may still be starting"
    );
    assert_eq!(
        run(&mut world, 25, false),
        (warm(&["a b x"]), vec![]),
        "streams of every owner are probed"
    );
    assert_eq!(run(&mut world, 5, true), (warm(&[""]), vec![]));
    assert_eq!(
        run(&mut world, 60, false),
        (vec![], vec![]),
        "probing has stopped"
    );

    world.apply(Event::SentToOwner);
    assert_eq!(run(&mut world, 39, false), (warm(&["a b x"]), vec![]));
    assert_eq!(
        run(&mut world, 60, false),
        (vec![], vec![mtxfleet_wire::HealthFault::Streams]),
        "the node is unhealthy rather than idle"
    );
    assert_eq!(
        run(&mut world, 5, true),
        (warm(&[""]), vec![]),
        "the owners are reachable again"
    );

    world.apply(Event::SentToOwner);
    run(&mut world, 60, false);
    world.apply(Event::Peers(vec![owner("i1", &[])]));
    assert_eq!(
        run(&mut world, 5, false),
        (warm(&[""]), vec![]),
        "no owner has a stream to probe"
    );
}

#[test]
fn unexpected_api_response_is_a_fault_without_restart() {
    let mut world = World::serving(Role::Distribution);
    let mut all = Vec::new();
    for _ in 0..600 {
        all.extend(world.after(1_000).apply(Event::Server(Err(
            ServerProblem::UnexpectedResponse("401".into()),
        ))));
        all.extend(world.apply(Event::Tick));
    }

    assert_eq!(faults(&all), Some(vec![mtxfleet_wire::HealthFault::Api]));
    assert!(!all.contains(&Effect::RestartServer));
    assert!(
        !world
            .node
            .load(world.now)
            .health
            .expect("the node has a health report")
            .needs_replacement
    );
}
