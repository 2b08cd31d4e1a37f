//! Tests how an orchestrator replaces dead and unhealthy machines. One real node runs against scripted peers, and the
//! harness mocks Redis and the cloud.

use mtxfleet_leader::cloud::{CloudAnswer, CloudCall, CloudError, Group, Instance, InstanceState};
use mtxfleet_leader::election::{LeaseAnswer, LeaseAsk};
use mtxfleet_leader::term_check::FencedAnswer;
use mtxfleet_wire::{DecisionsReport, InstanceId, LeaseHolder, RunId, Terms, TermsReport, Token};

use super::super::sizing::cloud::CloudSettings;
use super::*;

struct Played {
    world: World,
    peers: Vec<Peer>,
    group: Vec<&'static str>,
    /// Seconds since the launch of each instance.
    age: u64,
    desired: Vec<u32>,
    /// Whether the cloud reports that its instance listing is incomplete.
    lists_half: bool,
    /// Whether MediaMTX still responds on peers that gossip reports as dead, meaning that only their agents are down.
    servers_go_on: bool,
    /// A role whose lease is held by another node.
    held: Option<Role>,
    /// A role for which the registry knows a later term, so that fenced writes are rejected.
    overtaken: Option<Role>,
    /// For each request to acquire a lease, the role and the epoch that the new term must exceed.
    floors: Vec<(Role, u64)>,
    drained: Vec<String>,
    ended: Vec<(String, bool)>,
    announced: Vec<(String, String)>,
}

fn instance_of(name: &str) -> InstanceId {
    InstanceId::new(format!("i-{name}")).expect("valid")
}

fn on_instance(name: &str) -> Peer {
    let mut peer = peer(name, Role::Distribution);
    peer.facts.as_mut().expect("set").instance = Some(instance_of(name));
    peer
}

impl Played {
    /// Creates a cluster of the node `me` and `others`, in which `me` is the orchestrator.
    fn acting(others: &[&'static str]) -> Self {
        Self::with(settings(Role::Distribution), others)
    }

    fn with(mut settings: NodeSettings, others: &[&'static str]) -> Self {
        settings.facts.instance = Some(instance_of("me"));
        settings.leadership.candidate = true;
        let second = Duration::from_secs(1);
        settings.cloud = Some(CloudSettings { poll_every: second, boot_deadline: second * 300 });
        let (mut world, effects) = World::with(settings, None);
        world.look(&[]);
        let peers = others.iter().map(|name| on_instance(name)).collect();
        let group = others.iter().copied().chain(["me"]).collect();
        let mut played = Self {
            world,
            peers,
            group,
            age: 100,
            desired: Vec::new(),
            lists_half: false,
            servers_go_on: false,
            held: None,
            overtaken: None,
            floors: Vec::new(),
            drained: Vec::new(),
            ended: Vec::new(),
            announced: Vec::new(),
        };
        played.play(effects);
        played.event(Event::Registry { reachable: true });
        played.run(20);
        played
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds * 2 {
            self.world.after(500);
            let at = self.world.now.mono;
            // Live peers publish a fresh load report.
            for peer in self.peers.iter_mut().filter(|peer| peer.alive) {
                peer.load.iter_mut().for_each(|load| load.sampled.0 += 500);
            }
            self.event(Event::Server(Ok(ServerSample { at, ..ServerSample::default() })));
            self.event(Event::Peers(self.peers.clone()));
            self.event(Event::Tick);
        }
    }

    fn event(&mut self, event: Event) {
        let effects = self.world.apply(event);
        self.play(effects);
    }

    fn play(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Lease(order) if self.held == Some(order.role) => {
                    let by = LeaseHolder { node: id("in"), token: Token { epoch: 1, run: RunId(7) } };
                    let answer = LeaseAnswer::Held { by, left: order.ttl };
                    self.event(Event::LeaseAnswered { role: order.role, number: order.number, answer });
                }
                Effect::Lease(order) => {
                    if let LeaseAsk::Take { floor } = order.ask {
                        self.floors.push((order.role, floor));
                    }
                    let answer = match order.ask {
                        LeaseAsk::Take { floor } => LeaseAnswer::Granted { epoch: floor + 1, wait: Duration::ZERO },
                        LeaseAsk::Renew { epoch } => LeaseAnswer::Granted { epoch, wait: Duration::ZERO },
                        LeaseAsk::Release { .. } => LeaseAnswer::Released,
                    };
                    self.event(Event::LeaseAnswered { role: order.role, number: order.number, answer });
                }
                Effect::SaveTerms(terms) => self.event(Event::TermsSaved { terms, done: true }),
                Effect::WriteFenced(writes) => {
                    let is_over = self.overtaken == Some(writes.role);
                    let answer = if is_over { FencedAnswer::Superseded { epoch: 99 } } else { FencedAnswer::Written };
                    self.event(Event::FencedWritten { number: writes.number, answer });
                }
                Effect::Publish(OwnReport::Plan(plan)) => {
                    self.drained = plan.drains.keys().map(ToString::to_string).collect()
                }
                Effect::Cloud(ask) if self.lists_half && ask.call == CloudCall::Describe => {
                    let answer = Err(CloudError::Incomplete("2 instance(s)".into()));
                    self.event(Event::CloudAnswered { number: ask.number, answer });
                }
                Effect::Cloud(ask) => {
                    let answer = match ask.call {
                        CloudCall::Describe => CloudAnswer::Group(self.listing()),
                        CloudCall::End { instance, decrement } => {
                            self.ended.push((instance.to_string(), decrement));
                            CloudAnswer::Done
                        }
                        CloudCall::SetDesired { desired } => {
                            self.desired.push(desired);
                            CloudAnswer::Done
                        }
                    };
                    self.event(Event::CloudAnswered { number: ask.number, answer: Ok(answer) });
                }
                Effect::Check(list) if !list.silent.is_empty() => {
                    let silent = list.silent.into_iter().map(|(node, _)| (node, self.servers_go_on)).collect();
                    self.event(Event::Checked(event::Checked { silent, ..event::Checked::default() }));
                }
                Effect::Announce(FleetEvent { node, what: EventKind::NodeReplaced { why, .. }, .. }) => {
                    self.announced.push((node.to_string(), why));
                }
                _ => {}
            }
        }
    }

    fn listing(&self) -> Group {
        let instance = |name: &&str| Instance {
            id: instance_of(name),
            state: InstanceState::InService,
            age: Some(Duration::from_secs(self.age)),
            node: None,
            zone: String::new(),
            protected: false,
        };
        let instances: Vec<Instance> = self.group.iter().map(instance).collect();
        Group { role: Role::Distribution, desired: instances.len() as u32, min: 1, max: 20, instances, keeps: None }
    }

    fn silence(&mut self, name: &str) {
        for peer in &mut self.peers {
            if peer.node.as_str() == name {
                peer.alive = false;
            } else if let Some(load) = &mut peer.load {
                load.suspects.push(id(name));
            }
        }
    }
}

#[test]
fn an_orchestrator_replaces_a_dead_machine_without_decrement_and_says_so_once() {
    let mut played = Played::acting(&["b", "c", "d"]);
    played.run(10);
    assert_eq!(played.ended, []);
    played.silence("d");
    played.run(20);
    assert_eq!(played.ended, [("i-d".to_owned(), false)]);
    assert_eq!(played.announced, [("d".to_owned(), "d is dead".to_owned())]);
}

#[test]
fn a_machine_whose_agent_alone_is_away_is_replaced_only_when_that_lasts() {
    let mut played = Played::acting(&["b", "c", "d"]);
    played.servers_go_on = true;
    played.peers[2].load.as_mut().expect("the peer has a load report").unarchived = 3;
    played.silence("d");
    played.run(290);
    assert_eq!(played.ended, []);
    let World { node, now } = &played.world;
    let notes = node.sizing.cloud.as_ref().expect("set").silent.notes(now.mono, &node.fleet);
    let note = notes[0].to_string();
    assert!(note.starts_with("d is not replaced yet: its agent alone is away"), "{note}");
    assert!(note.contains("nobody uploads what it records"), "{note}");
    played.run(30);
    assert_eq!(played.ended, [("i-d".to_owned(), false)], "the boot deadline applies, as for an agent that never started");

    let mut played = Played::acting(&["b", "c", "d"]);
    played.servers_go_on = true;
    played.silence("d");
    played.run(60);
    played.servers_go_on = false;
    played.run(10);
    assert_eq!(played.ended, [("i-d".to_owned(), false)], "MediaMTX is down too, so the machine is replaced immediately");
}

/// Creates a cluster of `me` and `b`, plus the named ingestion nodes. The first ingestion node is the orchestrator of
/// its role and has published a decisions report.
fn beside_ingestion(names: &[&'static str], dry_run: bool) -> Played {
    joined_by_ingestion(Played::acting(&["b"]), names, dry_run)
}

fn joined_by_ingestion(mut played: Played, names: &[&'static str], dry_run: bool) -> Played {
    for name in names {
        let mut ingestion = on_instance(name);
        ingestion.facts.as_mut().expect("set").role = Role::Ingestion;
        ingestion.facts.as_mut().expect("set").rtsp = format!("{name}:8554");
        let report = DecisionsReport { role: Role::Ingestion, epoch: Some(1), dry_run, decisions: Vec::new() };
        ingestion.decisions = (*name == names[0]).then_some(report.into());
        played.peers.push(ingestion);
        played.group.push(name);
    }
    played.run(20);
    played
}

#[test]
fn the_last_machine_of_the_other_role_is_replaced_where_none_of_its_own_is_left_to_lead() {
    let mut played = beside_ingestion(&["in"], false);
    let known = Terms { ingestion: Some(Token { epoch: 40, run: RunId(7) }), ..Terms::default() };
    played.peers[1].terms = Some(TermsReport { known, ..TermsReport::default() });
    played.run(5);
    played.silence("in");
    played.run(30);
    assert_eq!(played.ended, [("i-in".to_owned(), false)]);
    let floors: BTreeSet<u64> =
        played.floors.iter().filter(|(role, _)| *role == Role::Ingestion).map(|f| f.1).collect();
    assert_eq!(floors, [40].into(), "an epoch must not be reused");
    assert_eq!(played.announced, [("in".to_owned(), "in is dead".to_owned())]);

    let mut drained = beside_ingestion(&["in", "kept"], false);
    drained.peers[2].load.as_mut().expect("the peer has a load report").state = NodeState::Offline;
    drained.silence("in");
    drained.run(30);
    assert_eq!(drained.ended, [("i-in".to_owned(), false)], "a drained node cannot lead its role");
}

#[test]
fn on_trial_nobody_stands_in_for_the_other_role() {
    let mut settings = settings(Role::Distribution);
    let policy = mtxfleet_leader::distribution_orchestrator::policy();
    let policy = mtxfleet_leader::engine::Policy { dry_run: true, ..policy };
    settings.orchestrator = Some(mtxfleet_leader::Orchestrator::new(Role::Distribution, policy).expect("good"));
    let mut played = joined_by_ingestion(Played::with(settings, &["b"]), &["in"], false);
    played.silence("in");
    played.run(60);
    assert_eq!((played.ended, played.announced), (vec![], vec![]));
}

#[test]
fn the_other_roles_machines_are_left_alone_where_somebody_leads_it_or_they_serve() {
    let quiet = |mut played: Played, why: &str| {
        played.silence("in");
        played.run(400);
        assert_eq!((played.ended, played.announced), (vec![], vec![]), "{why}");
    };
    quiet(beside_ingestion(&["in", "on"], false), "the role's own orchestrator is responsible");
    quiet(beside_ingestion(&["in"], true), "the role's orchestrator was in dry-run mode");
    quiet(Played { servers_go_on: true, ..beside_ingestion(&["in"], false) }, "only the agent is down");
    quiet(Played { held: Some(Role::Ingestion), ..beside_ingestion(&["in"], false) }, "the node still holds its lease");
    quiet(Played { overtaken: Some(Role::Ingestion), ..beside_ingestion(&["in"], false) }, "another node has a later term");
}

#[test]
fn a_machine_that_stalls_for_a_second_is_never_replaced() {
    let mut played = Played::acting(&["b", "c", "d"]);
    for _ in 0..30 {
        let before = played.peers.clone();
        played.silence("d");
        played.run(1);
        played.peers = before;
        played.run(2);
    }
    assert_eq!((played.ended, played.announced), (vec![], vec![]));
}

fn hopeless(ill: mtxfleet_wire::Ill) -> mtxfleet_wire::HealthReport {
    mtxfleet_wire::HealthReport { ills: vec![ill], hopeless: true, ..mtxfleet_wire::HealthReport::default() }
}

#[test]
fn a_machine_that_asks_for_it_is_replaced() {
    let mut played = Played::acting(&["b", "c", "d"]);
    played.peers[0].load.as_mut().expect("the peer has a load report").health = Some(hopeless(mtxfleet_wire::Ill::Server));
    played.run(20);
    assert_eq!(played.ended, [("i-b".to_owned(), false)]);
    assert_eq!(played.announced[0].1, "b asks to be replaced (server)");
}

#[test]
fn one_whose_disk_is_full_is_ended_once_it_has_drained_and_never_while_an_operator_protects_it() {
    let mut played = Played::acting(&["b", "c", "d"]);
    let load = played.peers[0].load.as_mut().expect("the peer has a load report");
    (load.health, load.protected) = (Some(hopeless(mtxfleet_wire::Ill::Disk)), true);
    played.run(60);
    assert_eq!(played.world.node.health.report.replaced, [], "a protected node must not be asked to drain");
    let cloud = played.world.node.sizing.cloud.as_ref().expect("set");
    let notes: Vec<String> = cloud.replacing.verdict.notes(None).iter().map(ToString::to_string).collect();
    assert!(notes.iter().any(|note| note.contains("b is not replaced") && note.contains("unprotect")), "{notes:?}");
    played.peers[0].load.as_mut().expect("the peer has a load report").protected = false;
    played.run(60);
    assert_eq!(played.world.node.health.report.replaced[0].instance, instance_of("b"));
    assert_eq!(played.ended, [], "the node is still serving");
    played.peers[0].load.as_mut().expect("the peer has a load report").state = NodeState::Offline;
    played.run(20);
    assert_eq!(played.ended, [("i-b".to_owned(), false)]);
}

#[test]
fn a_node_with_a_full_disk_drains_itself_when_an_orchestrator_replaces_it_and_leaves_its_end_to_that() {
    let mut settings = settings(Role::Distribution);
    settings.facts.instance = Some(instance_of("me"));
    let second = Duration::from_secs(1);
    settings.cloud = Some(CloudSettings { poll_every: second, boot_deadline: second * 300 });
    let (mut world, _) = World::with(settings, None);
    world.look(&[]);
    world.apply(Event::Registry { reachable: true });
    let mut peers = vec![peer("b", Role::Distribution), peer("c", Role::Distribution)];
    let run = |world: &mut World, peers: &[Peer], seconds: u64| {
        let mut all = Vec::new();
        for _ in 0..seconds {
            world.after(1_000).apply(Event::Machine(MachineSample { disk_free: Some(0), ..MachineSample::default() }));
            all.extend(world.look(&[]));
            all.extend(world.apply(Event::Peers(peers.to_vec())));
            all.extend(world.apply(Event::Tick));
        }
        all
    };
    let admission = |effects: &[Effect]| {
        effects
            .iter()
            .find_map(|effect| if let Effect::Admit { drain, .. } = effect { Some(drain.clone()) } else { None })
    };
    assert_eq!(admission(&run(&mut world, &peers, 700)), None, "no replacement has been requested from the cloud yet");
    assert!(world.node.health.report.hopeless);
    let replaced = vec![mtxfleet_wire::Replaced { instance: instance_of("me"), seconds_ago: 1 }];
    let report = mtxfleet_wire::HealthReport { replaced, ..mtxfleet_wire::HealthReport::default() };
    peers[0].load.as_mut().expect("the peer has a load report").health = Some(report);
    world.apply(Event::ProtectOrdered { protected: true });
    assert_eq!(admission(&run(&mut world, &peers, 10)), None, "an operator has protected the node in the meantime");
    let pause = |paused| Event::ControlOrdered {
        order: mtxfleet_wire::ControlOrder { role: Role::Distribution, why: String::new() },
        paused,
    };
    world.apply(pause(true));
    world.apply(Event::ProtectOrdered { protected: false });
    assert_eq!(admission(&run(&mut world, &peers, 10)), None, "the node's role is paused");
    let drain = admission(&world.apply(pause(false))).expect("the node requests admission for its drain");
    world.apply(Event::Admission { drain, answer: Admission::Admitted });
    assert_eq!(world.node.drain.state, NodeState::Draining);
    let all = run(&mut world, &peers, 600);
    assert_eq!(world.node.drain.state, NodeState::Offline);
    assert!(!all.iter().any(|effect| matches!(effect, Effect::Cloud(_))), "the orchestrator terminates the instance");
    world.apply(Event::Machine(MachineSample { disk_free: Some(1 << 40), ..MachineSample::default() }));
    let ends = world.after(1_000).apply(Event::Tick);
    assert!(ends.iter().any(|effect| matches!(effect, Effect::Cloud(_))), "once healthy, it terminates like any drained node");
}

#[test]
fn half_of_the_cluster_silent_is_a_network_to_be_doubted() {
    let mut played = Played::acting(&["b", "c", "d"]);
    played.silence("c");
    played.silence("d");
    played.run(30);
    assert_eq!((played.ended, played.announced), (vec![], vec![]));
}

#[test]
fn a_successor_counts_what_its_predecessor_replaced() {
    let others = ["b", "c", "d", "e", "f", "g", "h", "i", "j"];
    let ill = || hopeless(mtxfleet_wire::Ill::Server);
    let mut first = Played::acting(&others);
    first.peers[0].load.as_mut().expect("the peer has a load report").health = Some(ill());
    first.run(10);
    assert_eq!(first.ended, [("i-b".to_owned(), false)]);
    let said = first.world.node.health.report.replaced.clone();
    assert_eq!(said.len(), 1, "the orchestrator lists the replacement in its health report");

    let mut second = Played::acting(&others);
    let mut lately = vec![said[0].clone()];
    lately.extend(["x", "y"].map(|name| mtxfleet_wire::Replaced { instance: instance_of(name), seconds_ago: 60 }));
    let report = mtxfleet_wire::HealthReport { replaced: lately, ..mtxfleet_wire::HealthReport::default() };
    second.peers[0].load.as_mut().expect("the peer has a load report").health = Some(report);
    second.run(1);
    second.peers[1].load.as_mut().expect("the peer has a load report").health = Some(ill());
    second.run(20);
    assert_eq!(second.ended, [], "three recent replacements count, whichever orchestrator made them");
}

#[test]
fn an_instance_whose_agent_never_speaks_is_replaced_once_it_is_overdue_and_nothing_is_launched_beside() {
    let mut settings = settings(Role::Distribution);
    let policy = mtxfleet_leader::engine::Policy {
        min: 4,
        cpu_limit: None,
        ..mtxfleet_leader::distribution_orchestrator::policy()
    };
    settings.orchestrator = Some(mtxfleet_leader::Orchestrator::new(Role::Distribution, policy).expect("good"));
    let mut played = Played::with(settings, &["b", "c"]);
    // The cloud launches the instance needed to reach the minimum, but its agent never joins.
    played.group.push("mute");
    played.age = 0;
    played.run(5);
    played.desired.clear();
    // The group is listed every second, and each listing shows the instances one second older.
    for second in 0..290 {
        played.age = second;
        played.run(1);
    }
    assert_eq!((played.ended.len(), played.desired.len()), (0, 0), "the instance may still be booting");
    for second in 290..340 {
        played.age = second;
        played.run(1);
    }
    assert_eq!(played.ended, [("i-mute".to_owned(), false)]);
    assert!(played.desired.is_empty(), "the group launches the replacement, so the desired size must not change");
}

#[test]
fn on_half_a_listing_nothing_shrinks_and_the_decision_says_why() {
    let mut settings = settings(Role::Distribution);
    let window = Duration::from_secs(40);
    let policy = mtxfleet_leader::engine::Policy {
        min: 2,
        cpu_limit: None,
        down_window: window,
        ..mtxfleet_leader::distribution_orchestrator::policy()
    };
    settings.orchestrator = Some(mtxfleet_leader::Orchestrator::new(Role::Distribution, policy).expect("good"));
    let mut played = Played::with(settings, &["b", "c", "d"]);
    played.lists_half = true;
    played.run(100);
    let last = played.world.node.decision_views(Role::Distribution).pop().expect("decided");
    assert!(played.drained.is_empty(), "{last:#?}");
    assert!(last.reasons.iter().any(|reason| reason.contains("not complete: 2 instance(s)")), "{last:#?}");
    played.lists_half = false;
    // The orchestrator retries the listing after a back-off of up to one minute.
    played.run(90);
    assert!(!played.drained.is_empty(), "{:#?}", played.world.node.decision_views(Role::Distribution).pop());
}

#[test]
fn a_network_that_is_broken_between_nodes_is_told_in_the_decisions() {
    let mut settings = settings(Role::Distribution);
    let policy = mtxfleet_leader::distribution_orchestrator::policy();
    settings.orchestrator = Some(mtxfleet_leader::Orchestrator::new(Role::Distribution, policy).expect("good"));
    let mut played = Played::with(settings, &["b", "c", "d"]);
    let unreachable = vec![id("d")];
    let report = mtxfleet_wire::HealthReport { unreachable, ..mtxfleet_wire::HealthReport::default() };
    played.peers[0].load.as_mut().expect("the peer has a load report").health = Some(report);
    played.run(5);
    let last = played.world.node.decision_views(Role::Distribution).pop().expect("decided");
    let told = "d is well, and 1 node(s) do not reach its RTSP port (b): the network is broken, not it";
    assert!(last.reasons.iter().any(|reason| reason == told), "{last:#?}");
}

#[test]
fn a_cloud_that_does_not_do_as_it_is_asked_is_in_the_verdict_until_it_does() {
    let mut played = Played::acting(&["b", "c"]);
    let mut told = |lists_half, seconds| {
        played.lists_half = lists_half;
        played.run(seconds);
        let problems = played.world.node.health_view(played.world.now, "main").problems.into_iter();
        let of_cloud = problems.filter(|problem| problem.problem == "cloud_fails").flat_map(|problem| problem.concerns);
        of_cloud.map(|concerned| concerned.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(told(false, 45), [] as [&str; 0]);
    assert_eq!(told(true, 45), ["distribution (the cloud's listing is not complete: 2 instance(s))"]);
    assert_eq!(told(false, 75), [] as [&str; 0]);
}
