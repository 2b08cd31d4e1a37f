//! Tests which problems the health summary reports for each kind of fault in a fleet. The tests run
//! on virtual time.

mod balancers;
mod recordings;

use std::collections::BTreeSet;
use std::sync::Arc;

use mtxfleet_leader::Peer;
use mtxfleet_wire::{
    CamerasReport, DrainCommand, DrainRecord, DrainRefusal, HealthFault, HealthReport, LegId,
    LoadReport, Phase, ServerHealth, StitchCounters, StreamName, StreamReport, TermsReport,
    WorkerId, WorkerReport,
};

use super::kinds::ALL;
use super::*;
use crate::NodeSettings;
use crate::effect::{Effect, Ticket};
use crate::event::{Event, Via};
use crate::server::sample::{
    AcceptedSources, AnonymousAccess, FileStatus, OwnFile, PathSample, ServerProblem, ServerSample,
};
use crate::settings::CameraSettings;
use crate::tests::{World, answer, id, peer, settings, stream, worker_session};

/// A change to a node's load report.
type Change = Box<dyn Fn(&mut LoadReport)>;

/// Returns three healthy peers. The node under test, `me`, is a distribution node unless a test
/// sets another role.
fn fleet() -> Vec<Peer> {
    vec![
        peer("b", Role::Ingestion),
        peer("c", Role::Ingestion),
        peer("d", Role::Distribution),
    ]
}

fn fleet_with(name: &str, change: impl Fn(&mut LoadReport)) -> Vec<Peer> {
    let mut fleet = fleet();
    let load = fleet
        .iter_mut()
        .find(|peer| peer.node == id(name))
        .and_then(|peer| peer.load.as_mut());
    change(load.expect("the node is in the fleet"));
    fleet
}

fn world() -> World {
    let mut world = World::serving(Role::Distribution);
    world.apply(Event::Registry { reachable: true });
    world
}

/// Advances time by `seconds`. Every second, each live peer repeats its report with a new
/// timestamp.
fn advance(world: &mut World, seconds: u64, fleet: &[Peer]) -> Vec<Effect> {
    let mut effects = Vec::new();
    for _ in 0..seconds {
        world.after(1_000);
        let mut peers = fleet.to_vec();
        for load in peers
            .iter_mut()
            .filter(|peer| peer.alive)
            .filter_map(|peer| peer.load.as_mut())
        {
            let shift = load.sampled.0;
            load.sampled = UnixMillis(world.now.wall.0 + shift);
        }

        effects.extend(world.apply(Event::Peers(peers)));
        effects.extend(world.sample(&[]));
        effects.extend(world.apply(Event::Tick));
    }

    effects
}

/// Returns the names of the `problem.*` events among the effects.
fn problem_events(effects: &[Effect]) -> Vec<&'static str> {
    let name = |effect: &Effect| {
        if let Effect::Announce(event) = effect {
            Some(event.what.name())
        } else {
            None
        }
    };
    effects
        .iter()
        .filter_map(name)
        .filter(|name| name.starts_with("problem."))
        .collect()
}

fn health(world: &World) -> HealthView {
    world.node.health_view(world.now, "main")
}

/// Returns the ID of each problem with the names of its subjects.
fn reported(view: &HealthView) -> Vec<(&str, Vec<&str>)> {
    let problems = view.problems.iter();
    problems
        .map(|of| {
            (
                of.problem.as_str(),
                of.concerns
                    .iter()
                    .map(|subject| subject.name.as_str())
                    .collect(),
            )
        })
        .collect()
}

#[test]
fn healthy_fleet_is_reported_only_after_startup() {
    let mut world = world();
    advance(&mut world, 2, &fleet());
    let view = health(&world);
    assert!(
        !view.healthy && view.summary.contains("just started"),
        "{view:?}"
    );

    advance(&mut world, 10, &fleet());
    let view = health(&world);
    assert!(view.healthy, "{view:?}");
    assert_eq!(
        view.summary,
        "Healthy: 2 ingestion nodes and 2 distribution nodes in service, 0 cameras streaming."
    );
}

#[test]
fn restarted_agent_is_not_healthy_while_it_confirms_a_critical_problem() {
    let broken = fleet_with("b", |load| {
        load.findings = vec![kinds::BALANCER_MISSING.found("b", "")]
    });
    let mut world = world();
    for _ in 0..25 {
        advance(&mut world, 1, &broken);
        assert!(!health(&world).healthy);
    }
    assert_eq!(reported(&health(&world)), [("balancer_missing", vec!["b"])]);
}

#[test]
fn status_does_not_advise_trusting_a_balancer_that_has_just_been_removed() {
    let hidden = fleet_with("b", |load| {
        load.findings = vec![kinds::CLIENTS_HIDDEN.found("10.0.0.9", "")]
    });
    let mut world = world();
    // A removed balancer still counts as polling for a few seconds.
    advance(&mut world, 10, &hidden);
    assert!(health(&world).healthy);
    advance(&mut world, 10, &hidden);
    assert_eq!(
        reported(&health(&world)),
        [("clients_hidden", vec!["10.0.0.9"])]
    );
}

#[test]
fn restarted_agent_without_mediamtx_is_not_reported_healthy() {
    let (mut world, _) = World::with(settings(Role::Distribution), None);
    world.apply(Event::Registry { reachable: true });
    let mut advance = |seconds: u64| {
        for _ in 0..seconds {
            world.after(1_000).apply(Event::Peers(fleet()));
            world.apply(Event::Server(Err(ServerProblem::Unreachable(
                "refused".into(),
            ))));
            world.apply(Event::Tick);
        }
        health(&world)
    };

    let view = advance(20);
    assert!(
        !view.healthy
            && view.problems.is_empty()
            && view.summary.contains("has not reached MediaMTX"),
        "{view:?}"
    );
    assert_eq!(reported(&advance(50)), [("mediamtx_away", vec!["me"])]);
}

#[test]
fn node_faults_are_reported_and_cleared_within_seconds() {
    let fault = |fault: HealthFault| {
        move |load: &mut LoadReport| {
            load.health = Some(HealthReport {
                faults: vec![fault],
                ..HealthReport::default()
            });
        }
    };
    let cases: [(&str, Change); 9] = [
        (
            "mediamtx_away",
            Box::new(|load| load.server = ServerHealth::Unreachable("refused".into())),
        ),
        (
            "mediamtx_odd",
            Box::new(|load| load.server = ServerHealth::UnexpectedResponse("401".into())),
        ),
        ("rtsp_silent", Box::new(fault(HealthFault::Rtsp))),
        ("streams_still", Box::new(fault(HealthFault::Streams))),
        ("disk_full", Box::new(fault(HealthFault::Disk))),
        ("redis_away", Box::new(|load| load.redis = Some(false))),
        (
            "mediamtx_settings",
            Box::new(|load| load.notes = vec!["an old one".into()]),
        ),
        (
            "open_to_all",
            Box::new(|load| load.anybody_publishes = Some(true)),
        ),
        // The clock is two minutes ahead.
        (
            "clock_off",
            Box::new(|load| load.sampled = UnixMillis(120_000)),
        ),
    ];

    for (problem, change) in cases {
        let mut world = world();
        advance(&mut world, 10, &fleet());
        let effects = advance(&mut world, 7, &fleet_with("b", change));
        let view = health(&world);
        assert_eq!(reported(&view), [(problem, vec!["b"])], "{view:?}");
        assert_eq!(view.healthy, view.severity() == Severity::Note, "{view:?}");
        assert_eq!(
            problem_events(&effects),
            [] as [&str; 0],
            "node b sorts first, so it emits the event"
        );
        advance(&mut world, 4, &fleet());

        assert_eq!(reported(&health(&world)), [], "{problem} is cleared");
    }
}

#[test]
fn remedy_accounts_for_pending_settings_and_the_config_path() {
    let remedy = |fleet: &[Peer]| {
        let mut world = world();
        advance(&mut world, 10, fleet);
        health(&world).problems[0].remedy.clone()
    };
    let has_other_port = |waiting_settings| {
        fleet_with("b", move |load| {
            let health = HealthReport {
                faults: vec![HealthFault::Rtsp],
                ..HealthReport::default()
            };
            load.health = Some(health);
            load.waiting_settings = waiting_settings;
        })
    };

    assert_eq!(
        remedy(&has_other_port(0)),
        "on b: systemctl restart mediamtx"
    );
    assert_eq!(remedy(&has_other_port(1)), "mtxfleet apply b");

    let mut fleet = fleet_with("b", |load| {
        load.findings = vec![kinds::CONFIG_REFUSED.found("b", "")]
    });
    assert_eq!(
        remedy(&fleet),
        "on b: mtxfleet check-config /etc/mtxfleet/agent.toml"
    );
    fleet[0].facts.as_mut().expect("the peer has facts").config = "/srv/b.toml".to_owned();
    assert_eq!(remedy(&fleet), "on b: mtxfleet check-config /srv/b.toml");
}

#[test]
fn first_live_node_emits_found_and_solved_events_once() {
    let mut settings = settings(Role::Distribution);
    settings.id = id("a");
    let (mut world, _) = World::with(settings, None);
    world.apply(Event::Registry { reachable: true });
    assert_eq!(
        problem_events(&advance(&mut world, 10, &fleet())),
        [] as [&str; 0]
    );

    let without_redis = fleet_with("b", |load| load.redis = Some(false));
    assert_eq!(
        problem_events(&advance(&mut world, 20, &without_redis)),
        ["problem.found"]
    );
    assert_eq!(
        problem_events(&advance(&mut world, 1, &fleet())),
        [] as [&str; 0],
        "a single report may be late"
    );
    assert_eq!(
        problem_events(&advance(&mut world, 20, &fleet())),
        ["problem.solved"]
    );
}

#[test]
fn dead_nodes_and_an_unserved_role_are_reported() {
    let mut world = world();
    advance(&mut world, 10, &fleet());
    let mut dying = fleet_with("b", |load| load.suspects = vec![id("c"), id("d")]);
    dying
        .iter_mut()
        .filter(|peer| peer.node != id("b"))
        .for_each(|peer| peer.alive = false);
    advance(&mut world, 8, &dying);
    assert_eq!(reported(&health(&world)), [("node_dead", vec!["c", "d"])]);

    dying[0]
        .load
        .as_mut()
        .expect("the peer has a load report")
        .state = NodeState::Draining;
    advance(&mut world, 5, &dying);

    let view = health(&world);
    assert!(
        reported(&view).contains(&("nobody_serves", vec!["ingestion"])),
        "{view:?}"
    );

    let details = view
        .problems
        .iter()
        .flat_map(|problem| &problem.concerns)
        .map(|concerned| concerned.why.as_str());
    assert!(
        details.collect::<Vec<_>>().contains(&"drained: b"),
        "{view:?}"
    );
    assert!(
        view.problems
            .iter()
            .any(|problem| problem.remedy == "mtxfleet undrain b"),
        "{view:?}"
    );
}

#[test]
fn isolated_node_reports_itself_instead_of_its_peers() {
    let mut world = world();
    advance(&mut world, 10, &fleet());
    let mut silent = fleet();
    silent.iter_mut().for_each(|peer| peer.alive = false);
    advance(&mut world, 10, &silent);

    let view = health(&world);
    assert_eq!(reported(&view)[0], ("hears_nobody", vec!["me"]), "{view:?}");
    assert!(
        !reported(&view)
            .iter()
            .any(|(problem, _)| problem.starts_with("node_")),
        "{view:?}"
    );
}

#[test]
fn peer_on_the_same_host_does_not_hide_unreachable_seeds() {
    let mut settings = settings(Role::Distribution);
    settings.expected.elsewhere = true;
    settings.facts.gossip = "me:7946".to_owned();
    let (mut world, _) = World::with(settings, None);
    let mut is_reported = |host: &str, seconds: u64| {
        let mut other = peer("b", Role::Ingestion);
        other.facts.as_mut().expect("the peer has facts").gossip = format!("{host}:8946");
        advance(&mut world, seconds, &[other]);
        reported(&health(&world)).contains(&("seeds_silent", vec!["me"]))
    };
    assert!(!is_reported("me", 8), "other nodes may still be starting");
    assert!(is_reported("me", 8));
    assert!(!is_reported("b", 8));
    assert!(
        !is_reported("me", 20),
        "the node has reached another host before"
    );
}

#[test]
fn lost_publisher_is_reported_until_another_node_has_it() {
    let camera = StreamReport {
        pushed: true,
        ..stream("cam7", true, &[])
    };
    let mut at = fleet();
    at[0].streams = Arc::new([camera]);

    let mut world = world();
    advance(&mut world, 40, &at);
    assert_eq!(reported(&health(&world)), []);

    advance(&mut world, 13, &fleet());
    assert_eq!(reported(&health(&world)), [("camera_gone", vec!["cam7"])]);
    at.swap(0, 1);
    at[0].node = id("b");
    at[1].node = id("c");
    advance(&mut world, 10, &at);
    assert_eq!(reported(&health(&world)), []);

    // A stream that was published for only a minute was probably a test, so it is forgotten after
    // ten minutes.
    advance(&mut world, 700, &fleet());
    assert_eq!(reported(&health(&world)), []);
}

fn set_paths(world: &mut World, text: &str) {
    let paths = Arc::new(mtxfleet_paths::Paths::parse(text).expect("valid"));
    world.apply(Event::Reloaded(Box::new(NodeSettings {
        paths,
        ..settings(Role::Distribution)
    })));
}

#[test]
fn idle_stream_on_demand_is_not_a_lost_camera() {
    let mut at = fleet();
    at[0].streams = Arc::new([StreamReport {
        pushed: true,
        ..stream("cam7", true, &[])
    }]);
    let mut world = world();
    set_paths(&mut world, "paths.cam7.runOnDemand = 'publish'");
    advance(&mut world, 40, &at);
    advance(&mut world, 13, &fleet());
    assert_eq!(reported(&health(&world)), []);
}

#[test]
fn path_that_is_pinned_to_an_unknown_node_is_reported() {
    let mut world = world();
    set_paths(&mut world, "paths.kept.node = 'b'\npaths.lost.node = 'old'");
    advance(&mut world, 40, &fleet());
    assert_eq!(
        reported(&health(&world)),
        [("path_without_node", vec!["lost"])]
    );
}

#[test]
fn pulled_camera_is_reported_when_unreachable_but_not_when_removed() {
    let mut at = fleet();
    at[0].streams = Arc::new([stream("cam7", true, &[])]);
    let mut world = world();
    advance(&mut world, 40, &at);
    advance(&mut world, 20, &fleet());
    assert_eq!(reported(&health(&world)), []);

    let name = StreamName::new("cam7").expect("valid");
    at[0].cameras = Some(CamerasReport {
        unreachable: [&name].into_iter().collect(),
        ..CamerasReport::default()
    });
    advance(&mut world, 5, &at);
    assert_eq!(reported(&health(&world)), [("camera_silent", vec!["cam7"])]);

    at[1].streams = Arc::new([stream("cam7", true, &[])]);
    advance(&mut world, 20, &at);
    assert_eq!(
        reported(&health(&world)),
        [("camera_cannot_move", vec!["cam7"])]
    );
}

#[test]
fn camera_that_depends_on_its_previous_password_is_reported() {
    let mut at = fleet();
    let name = StreamName::new("cam7").expect("valid");
    at[0].cameras = Some(CamerasReport {
        old_logins: [&name].into_iter().collect(),
        ..CamerasReport::default()
    });
    let mut world = world();
    advance(&mut world, 40, &at);
    assert_eq!(
        reported(&health(&world)),
        [("camera_password_pending", vec!["cam7"])]
    );
}

#[test]
fn inventories_differ_if_hashes_outnumber_cluster_keys() {
    let differ = |two_keys: bool, hashes: [&str; 3]| {
        let mut settings = settings(Role::Distribution);
        settings.expected.two_keys = two_keys;
        let (mut world, _) = World::with(settings, None);
        let mut at = fleet();
        for (peer, hash) in at.iter_mut().zip(hashes) {
            peer.cameras = Some(CamerasReport {
                inventory: Some(hash.to_owned()),
                ..CamerasReport::default()
            });
        }

        advance(&mut world, 50, &at);
        health(&world)
            .problems
            .iter()
            .any(|problem| problem.problem == "inventories_differ")
    };

    assert!(!differ(false, ["1", "1", "1"]) && differ(false, ["1", "1", "2"]));
    assert!(!differ(true, ["1", "1", "2"]) && differ(true, ["1", "2", "3"]));
}

#[test]
fn mediamtx_config_with_the_wrong_agent_port_is_reported() {
    let mut world = world();
    let poll = |world: &mut World, asks: &[u16]| {
        let takes = Some(AcceptedSources {
            publishers: false,
            resolver_ports: asks.iter().copied().collect::<BTreeSet<_>>(),
        });
        for _ in 0..25 {
            let at = world.after(1_000).now.mono;
            let own_file = Arc::new(OwnFile {
                accepts: takes.clone(),
                ..OwnFile::default()
            });
            world.apply(Event::Peers(fleet()));
            world.apply(Event::Server(Ok(ServerSample {
                at,
                own_file,
                ..ServerSample::default()
            })));
            world.apply(Event::Tick);
        }

        health(world)
    };

    assert_eq!(reported(&poll(&mut world, &[8700])), []);
    assert_eq!(
        reported(&poll(&mut world, &[9700])),
        [("other_file", vec!["me"])]
    );
    assert_eq!(reported(&poll(&mut world, &[8700])), []);
}

#[test]
fn anonymous_access_is_critical_only_if_access_settings_forbid_it() {
    let check_with_pending = |pending: &str,
                              wanted: Option<AnonymousAccess>,
                              open: AnonymousAccess,
                              lacks_fleet: bool| {
        let mut settings = settings(Role::Ingestion);
        settings.expected.open = wanted;
        let (mut world, _) = World::with(settings, None);
        world.apply(Event::Registry { reachable: true });

        for _ in 0..25 {
            let at = world.after(1_000).now.mono;
            let takes = Some(AcceptedSources {
                publishers: true,
                ..AcceptedSources::default()
            });
            let word = FileStatus {
                text: pending.to_owned(),
                waiting: vec![pending.to_owned()],
                own_settings: None,
                access: None,
            };
            let own_file = Arc::new(OwnFile {
                accepts: takes,
                open: Some(open),
                lacks_fleet,
                status: word,
                ..OwnFile::default()
            });

            world.apply(Event::Peers(fleet()));
            world.apply(Event::Server(Ok(ServerSample {
                at,
                own_file,
                ..ServerSample::default()
            })));
            world.apply(Event::Tick);
        }

        let view = health(&world);
        let of = |problem: &Problem| format!("{}: {}", problem.problem, problem.concerns[0].why);
        (
            view.healthy,
            view.problems.iter().map(of).collect::<Vec<_>>(),
        )
    };

    let check = |wanted, open, lacks_fleet| check_with_pending("", wanted, open, lacks_fleet);
    let nobody = AnonymousAccess::default();
    let watch = AnonymousAccess {
        watch: true,
        ..AnonymousAccess::default()
    };
    let all = AnonymousAccess {
        publish: true,
        watch: true,
    };
    assert_eq!(
        check(None, all, false),
        (false, vec!["open_to_all: ".to_owned()])
    );
    assert_eq!(check(Some(watch), watch, false), (true, Vec::new()));

    let by_agent = check(
        Some(AnonymousAccess {
            publish: true,
            watch: false,
        }),
        nobody,
        false,
    );
    assert_eq!(
        by_agent,
        (false, vec!["open_to_all: ".to_owned()]),
        "MediaMTX delegates to the agent, which allows anonymous publishing"
    );

    let wrong = |why: &str| (false, vec![format!("other_file: {why}")]);
    let suffix = "without credentials, although the [access] settings forbid that";
    assert_eq!(
        check(Some(nobody), all, false),
        wrong(&format!("MediaMTX lets anyone publish and read {suffix}"))
    );
    assert_eq!(
        check(Some(nobody), watch, false),
        wrong(&format!("MediaMTX lets anyone read {suffix}"))
    );
    assert_eq!(
        check(None, watch, true),
        wrong("MediaMTX lacks the user account that mtxfleet uses internally")
    );

    for (pending, is_reported) in [("authMethod", false), ("runOnReady", true)] {
        let (_, problems) = check_with_pending(pending, Some(nobody), all, false);
        let has = |kind: &str| problems.iter().any(|problem| problem.starts_with(kind));
        assert_eq!(
            (has("mediamtx_settings"), has("other_file")),
            (true, is_reported),
            "{problems:?}"
        );
    }
}

#[test]
fn ingestion_node_that_rejects_publishers_is_reported_unless_all_cameras_are_pulled() {
    let is_reported = |publishes: bool| {
        let mut settings = settings(Role::Ingestion);
        let settle = Duration::from_secs(1);
        settings.cameras = Some(CameraSettings { settle });

        let (mut world, _) = World::with(settings, None);
        let mut others = fleet();
        others[0].streams = Arc::new([StreamReport {
            pushed: publishes,
            ..stream("cam7", true, &[])
        }]);

        for _ in 0..50 {
            let at = world.after(1_000).now.mono;
            let own_file = Arc::new(OwnFile {
                accepts: Some(AcceptedSources::default()),
                ..OwnFile::default()
            });
            world.apply(Event::Peers(others.clone()));
            world.apply(Event::Server(Ok(ServerSample {
                at,
                own_file,
                ..ServerSample::default()
            })));
            world.apply(Event::Tick);
        }

        reported(&health(&world)).contains(&("other_file", vec!["me"]))
    };

    assert!(is_reported(true) && !is_reported(false));
}

#[test]
fn missing_orchestrator_is_not_reported_for_a_role_that_needs_none() {
    let fleet_with_terms = |candidate: bool, cannot_grow: bool| {
        let mut fleet = fleet();
        let terms = TermsReport {
            candidate,
            cannot_grow,
            ..TermsReport::default()
        };
        fleet
            .iter_mut()
            .filter(|peer| peer.node != id("d"))
            .for_each(|peer| peer.terms = Some(terms.clone()));
        fleet
    };

    // The node under test is a distribution node, so it is not itself a candidate for the ingestion
    // role's orchestrator.
    for (candidate, cannot_grow, is_missed) in [
        (false, true, false),
        (true, true, true),
        (false, false, true),
    ] {
        let mut world = world();
        advance(&mut world, 25, &fleet_with_terms(candidate, cannot_grow));
        let expected = if is_missed {
            vec![("nobody_leads", vec!["ingestion"])]
        } else {
            Vec::new()
        };
        assert_eq!(
            reported(&health(&world)),
            expected,
            "candidate: {candidate}, cannot grow: {cannot_grow}"
        );
    }
}

#[test]
fn last_node_does_not_report_drained_peers_as_missing() {
    let mut settings = settings(Role::Distribution);
    settings.expected.others = true;
    let (mut world, _) = World::with(settings, None);
    world.apply(Event::Registry { reachable: true });
    advance(&mut world, 10, &[]);
    assert_eq!(
        reported(&health(&world)),
        [("hears_nobody", vec!["me"])],
        "the node has seeds but never reached them"
    );

    let mut others = vec![peer("b", Role::Distribution), peer("c", Role::Distribution)];
    advance(&mut world, 10, &others);
    for (of, state) in others
        .iter_mut()
        .zip([NodeState::Offline, NodeState::Draining])
    {
        of.load.as_mut().expect("the peer has a load report").state = state;
    }

    advance(&mut world, 10, &others);
    others.iter_mut().for_each(|peer| peer.alive = false);
    advance(&mut world, 4, &others);
    assert_eq!(
        reported(&health(&world)),
        [],
        "the drained peers have stopped responding"
    );

    others.pop();
    advance(&mut world, 10, &others);
    advance(&mut world, 10, &[]);
    assert_eq!(
        reported(&health(&world)),
        [],
        "gossip has forgotten the drained peers"
    );
}

#[test]
fn unresponsive_worker_is_reported_only_if_it_had_time_to_acknowledge() {
    let cancelled_after = |seconds: u64| {
        let mut world = world();
        let advance = |world: &mut World, seconds: u64| {
            for _ in 0..seconds {
                world.after(1_000).apply(Event::Peers(fleet()));
                world.sample(&[worker_session("a")]);
                world.apply(Event::Tick);
            }
        };
        advance(&mut world, 10);

        let order = DrainCommand {
            force: true,
            ..DrainCommand::default()
        };
        world.apply(Event::DrainRequested {
            ticket: Ticket(1),
            order,
        });
        advance(&mut world, seconds);
        world.apply(Event::UndrainRequested { ticket: Ticket(2) });
        advance(&mut world, 10);
        reported(&health(&world))
            .iter()
            .map(|(problem, _)| (*problem).to_owned())
            .collect::<Vec<_>>()
    };

    assert_eq!(cancelled_after(1), [] as [&str; 0]);
    assert_eq!(cancelled_after(15), ["worker_deaf"]);
}

#[test]
fn unknown_problems_are_ignored_and_excess_subjects_are_counted() {
    let found = fleet_with("b", |load| {
        load.findings = vec![ProblemReport {
            problem: "on_fire".into(),
            subject: Subject {
                name: "b".into(),
                why: String::new(),
            },
        }];
        load.findings
            .extend((0..30).map(|n| kinds::OTHER_KEY.found(format!("10.0.0.{n}"), "")));
    });
    let mut world = world();

    advance(&mut world, 10, &found);
    let view = health(&world);
    let [problem] = &view.problems[..] else {
        panic!("{view:?}")
    };

    assert_eq!(
        (problem.concerns.len(), problem.more, problem.count()),
        (Problem::MAX_SUBJECTS, 10, 30)
    );
    assert!(problem.remedy.contains("10.0.0.0"), "{}", problem.remedy);
}

#[test]
fn dry_run_changes_nothing_and_lists_the_legs_that_would_move() {
    let mut world = World::serving(Role::Distribution);
    world.sample(&[worker_session("a")]);
    let ask = |force| DrainCommand {
        force,
        dry_run: true,
        ..DrainCommand::default()
    };
    let effects = world.apply(Event::DrainRequested {
        ticket: Ticket(1),
        order: ask(false),
    });
    let view = answer(&effects)
        .expect("answered")
        .as_ref()
        .expect("admitted");
    let preview = view.outlook.as_ref().expect("a dry run returns a preview");

    assert_eq!(preview.legs.len(), 1);
    assert_eq!(preview.legs[0].candidates.len(), 2, "{preview:?}");
    assert_eq!((view.phase, view.record.is_none()), (None::<Phase>, true));

    let time_limited = DrainCommand {
        within_seconds: Some(30),
        ..ask(false)
    };
    let time_limited = world.apply(Event::DrainRequested {
        ticket: Ticket(1),
        order: time_limited,
    });
    let time_limited = answer(&time_limited)
        .expect("answered")
        .as_ref()
        .expect("admitted")
        .outlook
        .as_ref()
        .expect("a dry run returns a preview");

    assert!(
        time_limited.viewer_window < preview.viewer_window,
        "viewers get less time"
    );
    assert!(
        !effects
            .iter()
            .any(|effect| matches!(effect, Effect::Admit { .. } | Effect::Announce(_))),
        "{effects:?}"
    );

    world.apply(Event::Peers(vec![peer("b", Role::Distribution)]));
    let effects = world.apply(Event::DrainRequested {
        ticket: Ticket(1),
        order: ask(false),
    });
    assert!(
        answer(&effects).expect("answered").is_err(),
        "too few nodes would remain"
    );

    world.apply(Event::Reloaded(Box::new(NodeSettings {
        minimum: 1,
        ..settings(Role::Distribution)
    })));

    let effects = world.apply(Event::DrainRequested {
        ticket: Ticket(1),
        order: ask(false),
    });
    assert!(
        answer(&effects).expect("answered").is_ok(),
        "the minimum is now lower"
    );
}

/// Lets the drain finish with no clients connected and returns its record.
fn drained(world: &mut World) -> DrainRecord {
    for _ in 0..100 {
        world.after(200).sample(&[]);
    }
    world
        .node
        .drain_view(world.now.mono)
        .and_then(|view| view.record)
        .expect("drained")
}

#[test]
fn second_drain_request_can_keep_the_machine() {
    let mut world = World::serving(Role::Distribution);
    let order = |keep| DrainCommand {
        force: true,
        keep,
        ..DrainCommand::default()
    };
    world.apply(Event::DrainRequested {
        ticket: Ticket(1),
        order: order(false),
    });

    let joined = world.apply(Event::DrainRequested {
        ticket: Ticket(2),
        order: order(true),
    });
    assert!(
        matches!(
            answer(&joined),
            Some(Err(DrainRefusal::AlreadyDraining { .. }))
        ),
        "{joined:?}"
    );
    assert!(drained(&mut world).keep);
}

#[test]
fn record_counts_only_frames_missed_during_the_drain() {
    let mut world = World::serving(Role::Distribution);
    world.sample(&[worker_session("a")]);
    let order = DrainCommand {
        force: true,
        ..DrainCommand::default()
    };
    world.apply(Event::DrainRequested {
        ticket: Ticket(1),
        order,
    });

    let drain = || {
        world
            .node
            .drain_view(world.now.mono)
            .expect("the node is draining")
            .drain
    };
    let worker = || WorkerId::new("w-a").expect("valid");
    let leg = |name: &str| LegId::new(name).expect("valid");
    let missed = |missed_frames| StitchCounters {
        missed_frames,
        ..StitchCounters::default()
    };
    let before = WorkerReport::Acknowledged {
        drain: drain(),
        worker: worker(),
        leg: leg("a"),
        counters: Some(missed(3)),
    };
    let after = WorkerReport::Moved {
        drain: drain(),
        worker: worker(),
        leg: leg("a"),
        new_leg: leg("b"),
        to: None,
        extra_pause_ms: 0,
        counters: missed(15),
    };

    for report in [before, after] {
        world.apply(Event::WorkerReport {
            report,
            via: Via::Http,
        });
    }
    assert_eq!(drained(&mut world).legs[0].missed_frames, Some(12));
    assert_eq!(world.node.drain_totals().missed_frames, 12);
}

#[test]
fn problem_ids_are_unique() {
    let names: BTreeSet<&str> = ALL.iter().map(|kind| kind.id).collect();
    assert_eq!(names.len(), ALL.len());
}

#[test]
fn remedy_names_the_units_of_a_second_node_on_the_machine() {
    let place = NodeFacts {
        unit: "distribution".to_owned(),
        ..NodeFacts::minimal(Role::Distribution)
    };
    let remedy = |kind: &Kind| adapt_remedy(kind.remedy, &place);
    assert_eq!(
        remedy(&kinds::MEDIAMTX_AWAY),
        "on NAME: systemctl restart mediamtx@distribution"
    );

    let both = "on NAME: systemctl restart mtxfleet@distribution && systemctl restart \
         mediamtx@distribution";
    assert_eq!(remedy(&kinds::OTHER_FILE), both);
    assert_eq!(
        remedy(&kinds::BALANCER_SILENT),
        kinds::BALANCER_SILENT.remedy,
        "a machine has only one load balancer"
    );
}

#[test]
fn stale_report_from_a_dead_node_does_not_hide_a_failed_camera() {
    for alive in [true, false] {
        let mut world = World::serving(Role::Ingestion);
        let other = Peer {
            alive,
            streams: [stream("cam1", true, &[])].into(),
            ..peer("b", Role::Ingestion)
        };
        world.apply(Event::Peers(vec![other]));

        for _ in 0..25 {
            let path = PathSample {
                name: "cam1".into(),
                source: "rtspSource".into(),
                ..PathSample::default()
            };
            let at = world.after(1_000).now.mono;
            world.apply(Event::Server(Ok(ServerSample {
                at,
                paths: vec![path],
                ..ServerSample::default()
            })));
            world.apply(Event::Tick);
        }

        assert_eq!(
            reported(&health(&world)).contains(&("camera_silent", vec!["cam1"])),
            !alive
        );
    }
}
