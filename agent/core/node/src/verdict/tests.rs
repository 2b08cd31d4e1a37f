//! Tests which problems the health summary reports for each kind of fault in a fleet. The tests run on virtual time.

mod balancers;

use std::collections::BTreeSet;
use std::sync::Arc;

use mtxfleet_leader::Peer;
use mtxfleet_wire::{
    CamerasReport, DrainOrder, DrainRecord, DrainRefusal, HealthReport, Ill, LegId, LoadReport, Phase, ServerHealth,
    StitchCounters, StreamName, StreamReport, TermsReport, WorkerId, WorkerReport,
};

use super::kinds::ALL;
use super::*;
use crate::NodeSettings;
use crate::cameras::CameraSettings;
use crate::effect::Effect;
use crate::event::{Event, Ticket, Via};
use crate::server::sample::{FileWord, Open, OwnFile, PathSample, ServerProblem, ServerSample, Takes};
use crate::tests::{World, answer, id, peer, settings, stream, worker_session};

/// A change to a node's load report.
type Change = Box<dyn Fn(&mut LoadReport)>;

/// Returns three healthy peers. The node under test, `me`, is a distribution node unless a test sets another role.
fn fleet() -> Vec<Peer> {
    vec![peer("b", Role::Ingestion), peer("c", Role::Ingestion), peer("d", Role::Distribution)]
}

fn with(name: &str, change: impl Fn(&mut LoadReport)) -> Vec<Peer> {
    let mut fleet = fleet();
    let load = fleet.iter_mut().find(|peer| peer.node == id(name)).and_then(|peer| peer.load.as_mut());
    change(load.expect("the node is in the fleet"));
    fleet
}

fn world() -> World {
    let mut world = World::serving(Role::Distribution);
    world.apply(Event::Registry { reachable: true });
    world
}

/// Advances time by `seconds`. Every second, each live peer repeats its report with a new timestamp.
fn pass(world: &mut World, seconds: u64, fleet: &[Peer]) -> Vec<Effect> {
    let mut effects = Vec::new();
    for _ in 0..seconds {
        world.after(1_000);
        let mut peers = fleet.to_vec();
        for load in peers.iter_mut().filter(|peer| peer.alive).filter_map(|peer| peer.load.as_mut()) {
            let shift = load.sampled.0;
            load.sampled = UnixMillis(world.now.wall.0 + shift);
        }
        effects.extend(world.apply(Event::Peers(peers)));
        effects.extend(world.look(&[]));
        effects.extend(world.apply(Event::Tick));
    }
    effects
}

/// Returns the names of the `problem.*` events among the effects.
fn said(effects: &[Effect]) -> Vec<&'static str> {
    let name = |effect: &Effect| if let Effect::Announce(event) = effect { Some(event.what.name()) } else { None };
    effects.iter().filter_map(name).filter(|name| name.starts_with("problem.")).collect()
}

fn verdict(world: &World) -> HealthView {
    world.node.health_view(world.now, "main")
}

/// Returns the ID of each problem with the names of its subjects.
fn told(view: &HealthView) -> Vec<(&str, Vec<&str>)> {
    let problems = view.problems.iter();
    problems.map(|of| (of.problem.as_str(), of.concerns.iter().map(|who| who.name.as_str()).collect())).collect()
}

#[test]
fn all_well_is_said_when_it_is_so_and_not_before_anybody_can_know() {
    let mut world = world();
    pass(&mut world, 2, &fleet());
    let view = verdict(&world);
    assert!(!view.well && view.summary.contains("just started"), "{view:?}");
    pass(&mut world, 10, &fleet());
    let view = verdict(&world);
    assert!(view.well, "{view:?}");
    assert_eq!(view.summary, "All well: 2 ingestion and 2 distribution node(s) in service, 0 camera(s) streaming.");
}

#[test]
fn an_agent_that_was_restarted_and_does_not_hear_its_mediamtx_says_so_and_not_that_all_is_well() {
    let (mut world, _) = World::with(settings(Role::Distribution), None);
    world.apply(Event::Registry { reachable: true });
    let mut pass = |seconds: u64| {
        for _ in 0..seconds {
            world.after(1_000).apply(Event::Peers(fleet()));
            world.apply(Event::Server(Err(ServerProblem::Away("refused".into()))));
            world.apply(Event::Tick);
        }
        verdict(&world)
    };
    let view = pass(20);
    assert!(!view.well && view.problems.is_empty() && view.summary.contains("has not reached MediaMTX"), "{view:?}");
    assert_eq!(told(&pass(50)), [("mediamtx_away", vec!["me"])]);
}

#[test]
fn what_ails_a_node_is_told_within_seconds_with_its_name_and_is_over_when_it_is() {
    let ill = |ill: Ill| {
        move |load: &mut LoadReport| {
            load.health = Some(HealthReport { ills: vec![ill], ..HealthReport::default() });
        }
    };
    let cases: [(&str, Change); 9] = [
        ("mediamtx_away", Box::new(|load| load.server = ServerHealth::Away("refused".into()))),
        ("mediamtx_odd", Box::new(|load| load.server = ServerHealth::Odd("401".into()))),
        ("rtsp_silent", Box::new(ill(Ill::Rtsp))),
        ("streams_still", Box::new(ill(Ill::Streams))),
        ("disk_full", Box::new(ill(Ill::Disk))),
        ("redis_away", Box::new(|load| load.redis = Some(false))),
        ("mediamtx_settings", Box::new(|load| load.notes = vec!["an old one".into()])),
        ("open_to_all", Box::new(|load| load.anybody_publishes = Some(true))),
        // The clock is two minutes ahead.
        ("clock_off", Box::new(|load| load.sampled = UnixMillis(120_000))),
    ];
    for (problem, change) in cases {
        let mut world = world();
        pass(&mut world, 10, &fleet());
        let effects = pass(&mut world, 7, &with("b", change));
        let view = verdict(&world);
        assert_eq!(told(&view), [(problem, vec!["b"])], "{view:?}");
        assert_eq!(view.well, view.severity() == Severity::Note, "{view:?}");
        assert_eq!(said(&effects), [] as [&str; 0], "node b sorts first, so it emits the event");
        pass(&mut world, 4, &fleet());
        assert_eq!(told(&verdict(&world)), [], "{problem} is cleared");
    }
}

#[test]
fn what_helps_cuts_nobody_off_who_waits_for_new_settings_and_names_the_file_that_a_node_has() {
    let helps = |fleet: &[Peer]| {
        let mut world = world();
        pass(&mut world, 10, fleet);
        verdict(&world).problems[0].helps.clone()
    };
    let has_other_port = |waiting_settings| {
        with("b", move |load| {
            let health = HealthReport { ills: vec![Ill::Rtsp], ..HealthReport::default() };
            (load.health, load.waiting_settings) = (Some(health), waiting_settings);
        })
    };
    assert_eq!(helps(&has_other_port(0)), "on b: systemctl restart mediamtx");
    assert_eq!(helps(&has_other_port(1)), "mtxfleet apply b");
    let mut fleet = with("b", |load| load.findings = vec![kinds::CONFIG_REFUSED.found("b", "")]);
    assert_eq!(helps(&fleet), "on b: mtxfleet check-config /etc/mtxfleet/agent.toml");
    fleet[0].facts.as_mut().expect("the peer has facts").config = "/srv/b.toml".to_owned();
    assert_eq!(helps(&fleet), "on b: mtxfleet check-config /srv/b.toml");
}

#[test]
fn the_first_node_that_lives_says_what_is_new_and_what_is_over_once() {
    let mut settings = settings(Role::Distribution);
    settings.id = id("a");
    let (mut world, _) = World::with(settings, None);
    world.apply(Event::Registry { reachable: true });
    assert_eq!(said(&pass(&mut world, 10, &fleet())), [] as [&str; 0]);
    let without_redis = with("b", |load| load.redis = Some(false));
    assert_eq!(said(&pass(&mut world, 20, &without_redis)), ["problem.found"]);
    assert_eq!(said(&pass(&mut world, 1, &fleet())), [] as [&str; 0], "a single report may be late");
    assert_eq!(said(&pass(&mut world, 20, &fleet())), ["problem.solved"]);
}

#[test]
fn a_dead_node_and_a_role_without_any_are_told() {
    let mut world = world();
    pass(&mut world, 10, &fleet());
    let mut dying = with("b", |load| load.suspects = vec![id("c"), id("d")]);
    dying.iter_mut().filter(|peer| peer.node != id("b")).for_each(|peer| peer.alive = false);
    pass(&mut world, 8, &dying);
    assert_eq!(told(&verdict(&world)), [("node_dead", vec!["c", "d"])]);
    dying[0].load.as_mut().expect("the peer has a load report").state = NodeState::Draining;
    pass(&mut world, 5, &dying);
    let view = verdict(&world);
    assert!(told(&view).contains(&("nobody_serves", vec!["ingestion"])), "{view:?}");
    let whys = view.problems.iter().flat_map(|problem| &problem.concerns).map(|concerned| concerned.why.as_str());
    assert!(whys.collect::<Vec<_>>().contains(&"drained: b"), "{view:?}");
    assert!(view.problems.iter().any(|problem| problem.helps == "mtxfleet undrain b"), "{view:?}");
}

#[test]
fn a_node_that_hears_nobody_blames_itself_and_not_each_of_the_others() {
    let mut world = world();
    pass(&mut world, 10, &fleet());
    let mut silent = fleet();
    silent.iter_mut().for_each(|peer| peer.alive = false);
    pass(&mut world, 10, &silent);
    let view = verdict(&world);
    assert_eq!(told(&view)[0], ("hears_nobody", vec!["me"]), "{view:?}");
    assert!(!told(&view).iter().any(|(problem, _)| problem.starts_with("node_")), "{view:?}");
}

#[test]
fn a_node_that_never_met_another_machine_says_so_though_it_hears_its_neighbour() {
    let mut settings = settings(Role::Distribution);
    settings.expected.elsewhere = true;
    settings.facts.gossip = "me:7946".to_owned();
    let (mut world, _) = World::with(settings, None);
    let mut is_told = |host: &str, seconds: u64| {
        let mut other = peer("b", Role::Ingestion);
        other.facts.as_mut().expect("the peer has facts").gossip = format!("{host}:8946");
        pass(&mut world, seconds, &[other]);
        told(&verdict(&world)).contains(&("seeds_silent", vec!["me"]))
    };
    assert!(!is_told("me", 8), "other nodes may still be starting");
    assert!(is_told("me", 8));
    assert!(!is_told("b", 8));
    assert!(!is_told("me", 20), "the node has reached another host before");
}

#[test]
fn a_camera_that_published_and_is_gone_is_missed_until_another_node_has_it() {
    let camera = StreamReport { pushed: true, ..stream("cam7", true, &[]) };
    let mut at = fleet();
    at[0].streams = Arc::new([camera]);
    let mut world = world();
    pass(&mut world, 40, &at);
    assert_eq!(told(&verdict(&world)), []);
    pass(&mut world, 13, &fleet());
    assert_eq!(told(&verdict(&world)), [("camera_gone", vec!["cam7"])]);
    at.swap(0, 1);
    (at[0].node, at[1].node) = (id("b"), id("c"));
    pass(&mut world, 10, &at);
    assert_eq!(told(&verdict(&world)), []);
    // A stream that was published for only a minute was probably a test, so it is forgotten after ten minutes.
    pass(&mut world, 700, &fleet());
    assert_eq!(told(&verdict(&world)), []);
}

#[test]
fn a_camera_that_the_fleet_pulled_is_not_missed_when_the_inventory_has_it_no_more_and_told_when_it_is_silent() {
    let mut at = fleet();
    at[0].streams = Arc::new([stream("cam7", true, &[])]);
    let mut world = world();
    pass(&mut world, 40, &at);
    pass(&mut world, 20, &fleet());
    assert_eq!(told(&verdict(&world)), []);
    let name = StreamName::new("cam7").expect("valid");
    at[0].cameras = Some(CamerasReport { unreachable: [&name].into_iter().collect(), ..CamerasReport::default() });
    pass(&mut world, 5, &at);
    assert_eq!(told(&verdict(&world)), [("camera_silent", vec!["cam7"])]);
}

#[test]
fn inventories_differ_where_they_have_more_hashes_than_the_fleet_has_keys() {
    let differ = |two_keys: bool, hashes: [&str; 3]| {
        let mut settings = settings(Role::Distribution);
        settings.expected.two_keys = two_keys;
        let (mut world, _) = World::with(settings, None);
        let mut at = fleet();
        for (peer, hash) in at.iter_mut().zip(hashes) {
            peer.cameras = Some(CamerasReport { inventory: Some(hash.to_owned()), ..CamerasReport::default() });
        }
        pass(&mut world, 50, &at);
        verdict(&world).problems.iter().any(|problem| problem.problem == "inventories_differ")
    };
    assert!(!differ(false, ["1", "1", "1"]) && differ(false, ["1", "1", "2"]));
    assert!(!differ(true, ["1", "1", "2"]) && differ(true, ["1", "2", "3"]));
}

#[test]
fn a_server_with_a_file_that_leads_nowhere_is_told() {
    let mut world = world();
    let look = |world: &mut World, asks: &[u16]| {
        let takes = Some(Takes { publishers: false, asks: asks.iter().copied().collect::<BTreeSet<_>>() });
        for _ in 0..25 {
            let at = world.after(1_000).now.mono;
            let own_file = Arc::new(OwnFile { takes: takes.clone(), ..OwnFile::default() });
            world.apply(Event::Peers(fleet()));
            world.apply(Event::Server(Ok(ServerSample { at, own_file, ..ServerSample::default() })));
            world.apply(Event::Tick);
        }
        verdict(world)
    };
    assert_eq!(told(&look(&mut world, &[8700])), []);
    assert_eq!(told(&look(&mut world, &[9700])), [("other_file", vec!["me"])]);
    assert_eq!(told(&look(&mut world, &[8700])), []);
}

#[test]
fn a_server_that_lets_anybody_in_past_access_is_a_problem_and_without_access_it_is_a_warning() {
    let told_while = |waits: &str, wanted: Option<Open>, open: Open, lacks_fleet: bool| {
        let mut settings = settings(Role::Ingestion);
        settings.expected.open = wanted;
        let (mut world, _) = World::with(settings, None);
        world.apply(Event::Registry { reachable: true });
        for _ in 0..25 {
            let at = world.after(1_000).now.mono;
            let takes = Some(Takes { publishers: true, ..Takes::default() });
            let word = FileWord { text: waits.to_owned(), waiting: vec![waits.to_owned()] };
            let own_file = Arc::new(OwnFile { takes, open: Some(open), lacks_fleet, word, ..OwnFile::default() });
            world.apply(Event::Peers(fleet()));
            world.apply(Event::Server(Ok(ServerSample { at, own_file, ..ServerSample::default() })));
            world.apply(Event::Tick);
        }
        let view = verdict(&world);
        let of = |problem: &Problem| format!("{}: {}", problem.problem, problem.concerns[0].why);
        (view.well, view.problems.iter().map(of).collect::<Vec<_>>())
    };
    let told = |wanted, open, lacks_fleet| told_while("", wanted, open, lacks_fleet);
    let (nobody, watch) = (Open::default(), Open { watch: true, ..Open::default() });
    let all = Open { publish: true, watch: true };
    assert_eq!(told(None, all, false), (false, vec!["open_to_all: ".to_owned()]));
    assert_eq!(told(Some(watch), watch, false), (true, Vec::new()));
    let by_agent = told(Some(Open { publish: true, watch: false }), nobody, false);
    assert_eq!(by_agent, (false, vec!["open_to_all: ".to_owned()]), "MediaMTX delegates to the agent, which allows anonymous publishing");
    let wrong = |why: &str| (false, vec![format!("other_file: {why}")]);
    let past = "without credentials, although [access] forbids it";
    assert_eq!(told(Some(nobody), all, false), wrong(&format!("anyone can publish and read {past}")));
    assert_eq!(told(Some(nobody), watch, false), wrong(&format!("anyone can read {past}")));
    assert_eq!(told(None, watch, true), wrong("the fleet's own user is missing"));
    for (waits, is_told) in [("authMethod", false), ("runOnReady", true)] {
        let (_, problems) = told_while(waits, Some(nobody), all, false);
        let has = |kind: &str| problems.iter().any(|told| told.starts_with(kind));
        assert_eq!((has("mediamtx_settings"), has("other_file")), (true, is_told), "{problems:?}");
    }
}

#[test]
fn an_ingestion_node_that_takes_no_camera_is_told_unless_the_fleet_pulls_them_all() {
    let is_told = |publishes: bool| {
        let mut settings = settings(Role::Ingestion);
        let (settle, let_go_after) = (Duration::from_secs(1), Duration::from_secs(1));
        settings.cameras = Some(CameraSettings { settle, let_go_after });
        let (mut world, _) = World::with(settings, None);
        let mut others = fleet();
        others[0].streams = Arc::new([StreamReport { pushed: publishes, ..stream("cam7", true, &[]) }]);
        for _ in 0..50 {
            let at = world.after(1_000).now.mono;
            let own_file = Arc::new(OwnFile { takes: Some(Takes::default()), ..OwnFile::default() });
            world.apply(Event::Peers(others.clone()));
            world.apply(Event::Server(Ok(ServerSample { at, own_file, ..ServerSample::default() })));
            world.apply(Event::Tick);
        }
        told(&verdict(&world)).contains(&("other_file", vec!["me"]))
    };
    assert!(is_told(true) && !is_told(false));
}

#[test]
fn nobody_is_missed_as_an_orchestrator_of_a_role_whose_nodes_are_none() {
    let says = |candidate: bool, cannot_grow: bool| {
        let mut fleet = fleet();
        let terms = TermsReport { candidate, cannot_grow, ..TermsReport::default() };
        fleet.iter_mut().filter(|peer| peer.node != id("d")).for_each(|peer| peer.terms = Some(terms.clone()));
        fleet
    };
    // The node under test has the other role and is not a candidate itself.
    for (candidate, cannot_grow, is_missed) in [(false, true, false), (true, true, true), (false, false, true)] {
        let mut world = world();
        pass(&mut world, 25, &says(candidate, cannot_grow));
        let expected = if is_missed { vec![("nobody_leads", vec!["ingestion"])] } else { Vec::new() };
        assert_eq!(told(&verdict(&world)), expected, "candidate: {candidate}, cannot grow: {cannot_grow}");
    }
}

#[test]
fn the_last_node_of_a_fleet_misses_nobody_who_was_drained() {
    let mut settings = settings(Role::Distribution);
    settings.expected.others = true;
    let (mut world, _) = World::with(settings, None);
    world.apply(Event::Registry { reachable: true });
    pass(&mut world, 10, &[]);
    assert_eq!(told(&verdict(&world)), [("hears_nobody", vec!["me"])], "the node has seeds but never reached them");
    let mut others = vec![peer("b", Role::Distribution), peer("c", Role::Distribution)];
    pass(&mut world, 10, &others);
    for (of, state) in others.iter_mut().zip([NodeState::Offline, NodeState::Draining]) {
        of.load.as_mut().expect("the peer has a load report").state = state;
    }
    pass(&mut world, 10, &others);
    others.iter_mut().for_each(|peer| peer.alive = false);
    pass(&mut world, 4, &others);
    assert_eq!(told(&verdict(&world)), [], "the drained peers have stopped responding");
    others.pop();
    pass(&mut world, 10, &others);
    pass(&mut world, 10, &[]);
    assert_eq!(told(&verdict(&world)), [], "gossip has forgotten the drained peers");
}

#[test]
fn a_worker_is_deaf_when_it_had_its_time_and_not_when_the_drain_was_cancelled_at_once() {
    let cancelled_after = |seconds: u64| {
        let mut world = world();
        let pass = |world: &mut World, seconds: u64| {
            for _ in 0..seconds {
                world.after(1_000).apply(Event::Peers(fleet()));
                world.look(&[worker_session("a")]);
                world.apply(Event::Tick);
            }
        };
        pass(&mut world, 10);
        let order = DrainOrder { force: true, ..DrainOrder::default() };
        world.apply(Event::DrainOrdered { ticket: Ticket(1), order });
        pass(&mut world, seconds);
        world.apply(Event::UndrainOrdered { ticket: Ticket(2) });
        pass(&mut world, 10);
        told(&verdict(&world)).iter().map(|(problem, _)| (*problem).to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(cancelled_after(1), [] as [&str; 0]);
    assert_eq!(cancelled_after(15), ["worker_deaf"]);
}

#[test]
fn what_a_newer_agent_finds_is_left_out_and_many_are_counted() {
    let found = with("b", |load| {
        load.findings =
            vec![Finding { problem: "on_fire".into(), concerned: Concerned { name: "b".into(), why: String::new() } }];
        load.findings.extend((0..30).map(|n| kinds::OTHER_KEY.found(format!("10.0.0.{n}"), "")));
    });
    let mut world = world();
    pass(&mut world, 10, &found);
    let view = verdict(&world);
    let [problem] = &view.problems[..] else { panic!("{view:?}") };
    assert_eq!((problem.concerns.len(), problem.more, problem.count()), (Problem::CONCERNED_SAID, 10, 30));
    assert!(problem.helps.contains("10.0.0.0"), "{}", problem.helps);
}

#[test]
fn an_order_that_only_asks_changes_nothing_and_says_who_would_move() {
    let mut world = World::serving(Role::Distribution);
    world.look(&[worker_session("a")]);
    let ask = |force| DrainOrder { force, dry_run: true, ..DrainOrder::default() };
    let effects = world.apply(Event::DrainOrdered { ticket: Ticket(1), order: ask(false) });
    let view = answer(&effects).expect("answered").as_ref().expect("admitted");
    let outlook = view.outlook.as_ref().expect("a dry run returns a preview");
    assert_eq!(outlook.legs.len(), 1);
    assert_eq!(outlook.legs[0].candidates.len(), 2, "{outlook:?}");
    assert_eq!((view.phase, view.record.is_none()), (None::<Phase>, true));
    let hurried = DrainOrder { within_seconds: Some(30), ..ask(false) };
    let hurried = world.apply(Event::DrainOrdered { ticket: Ticket(1), order: hurried });
    let hurried =
        answer(&hurried).expect("answered").as_ref().expect("admitted").outlook.as_ref().expect("a dry run returns a preview");
    assert!(hurried.viewer_window < outlook.viewer_window, "viewers get less time");
    assert!(!effects.iter().any(|effect| matches!(effect, Effect::Admit { .. } | Effect::Announce(_))), "{effects:?}");
    world.apply(Event::Peers(vec![peer("b", Role::Distribution)]));
    let effects = world.apply(Event::DrainOrdered { ticket: Ticket(1), order: ask(false) });
    assert!(answer(&effects).expect("answered").is_err(), "too few nodes would remain");
    world.apply(Event::Reloaded(Box::new(NodeSettings { minimum: 1, ..settings(Role::Distribution) })));
    let effects = world.apply(Event::DrainOrdered { ticket: Ticket(1), order: ask(false) });
    assert!(answer(&effects).expect("answered").is_ok(), "the minimum is now lower");
}

/// Lets the drain finish with no clients connected and returns its record.
fn drained(world: &mut World) -> DrainRecord {
    for _ in 0..100 {
        world.after(200).look(&[]);
    }
    world.node.drain_view(world.now.mono).and_then(|view| view.record).expect("drained")
}

#[test]
fn who_joins_a_drain_and_wants_its_machine_kept_keeps_it() {
    let mut world = World::serving(Role::Distribution);
    let order = |keep| DrainOrder { force: true, keep, ..DrainOrder::default() };
    world.apply(Event::DrainOrdered { ticket: Ticket(1), order: order(false) });
    let joined = world.apply(Event::DrainOrdered { ticket: Ticket(2), order: order(true) });
    assert!(matches!(answer(&joined), Some(Err(DrainRefusal::AlreadyDraining { .. }))), "{joined:?}");
    assert!(drained(&mut world).keep);
}

#[test]
fn frames_that_a_worker_missed_by_a_drain_are_in_its_record_and_those_of_before_are_not() {
    let mut world = World::serving(Role::Distribution);
    world.look(&[worker_session("a")]);
    let order = DrainOrder { force: true, ..DrainOrder::default() };
    world.apply(Event::DrainOrdered { ticket: Ticket(1), order });
    let drain = || world.node.drain_view(world.now.mono).expect("the node is draining").drain;
    let worker = || WorkerId::new("w-a").expect("valid");
    let leg = |name: &str| LegId::new(name).expect("valid");
    let missed = |missed_frames| StitchCounters { missed_frames, ..StitchCounters::default() };
    let before =
        WorkerReport::Acknowledged { drain: drain(), worker: worker(), leg: leg("a"), counters: Some(missed(3)) };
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
        world.apply(Event::WorkerReport { report, via: Via::Http });
    }
    assert_eq!(drained(&mut world).legs[0].missed_frames, Some(12));
    assert_eq!(world.node.drain_totals().missed_frames, 12);
}

#[test]
fn every_problem_has_a_name_of_its_own() {
    let names: BTreeSet<&str> = ALL.iter().map(|kind| kind.id).collect();
    assert_eq!(names.len(), ALL.len());
}

#[test]
fn what_helps_is_said_for_the_second_node_of_a_machine_too() {
    let place = NodeFacts { unit: "distribution".to_owned(), ..NodeFacts::of(Role::Distribution) };
    let helps = |kind: &Kind| fit(kind.helps, &place);
    assert_eq!(helps(&kinds::MEDIAMTX_AWAY), "on NAME: systemctl restart mediamtx@distribution");
    let both = "on NAME: systemctl restart mtxfleet@distribution && systemctl restart mediamtx@distribution";
    assert_eq!(helps(&kinds::OTHER_FILE), both);
    assert_eq!(helps(&kinds::BALANCER_SILENT), kinds::BALANCER_SILENT.helps, "a machine has only one load balancer");
}

#[test]
fn a_camera_of_its_own_file_is_silent_though_a_dead_node_said_last_that_it_delivers_it() {
    for alive in [true, false] {
        let mut world = World::serving(Role::Ingestion);
        let other = Peer { alive, streams: [stream("cam1", true, &[])].into(), ..peer("b", Role::Ingestion) };
        world.apply(Event::Peers(vec![other]));
        for _ in 0..25 {
            let path = PathSample { name: "cam1".into(), source: "rtspSource".into(), ..PathSample::default() };
            let at = world.after(1_000).now.mono;
            world.apply(Event::Server(Ok(ServerSample { at, paths: vec![path], ..ServerSample::default() })));
            world.apply(Event::Tick);
        }
        assert_eq!(told(&verdict(&world)).contains(&("camera_silent", vec!["cam1"])), !alive);
    }
}
