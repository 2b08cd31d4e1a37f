//! Tests how an orchestrator replaces dead and unhealthy machines. One real node runs against
//! scripted peers, and the harness mocks Redis and the cloud.

use mtxfleet_leader::cloud::{
    CloudCall, CloudError, CloudResponse, Group, Instance, InstanceState,
};
use mtxfleet_leader::election::{LeaseOperation, LeaseResponse};
use mtxfleet_leader::term_check::FencedResponse;
use mtxfleet_wire::{DecisionsReport, InstanceId, LeaseHolder, RunId, Terms, TermsReport, Token};

use super::super::sizing::cloud::CloudSettings;
use super::*;

struct Harness {
    world: World,
    peers: Vec<Peer>,
    group: Vec<&'static str>,
    /// Seconds since the launch of each instance.
    age: u64,
    desired: Vec<u32>,
    /// Whether the mock cloud reports that its list of instances is incomplete.
    listing_incomplete: bool,
    /// Whether MediaMTX still responds on peers that gossip reports as dead, meaning that only
    /// their agents are down.
    servers_respond: bool,
    /// A role whose orchestrator lease the mock Redis refuses, because another node holds it.
    lease_held_elsewhere: Option<Role>,
    /// A role for which the mock Redis knows a later orchestrator, and therefore rejects this
    /// node's writes.
    superseded: Option<Role>,
    /// For each request to acquire an orchestrator lease, the role and the election term number
    /// that the new term must exceed.
    floors: Vec<(Role, u64)>,
    drained: Vec<String>,
    terminated: Vec<(String, bool)>,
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

impl Harness {
    /// Creates a cluster of the node `me` and `others`, in which `me` is the orchestrator.
    fn acting(others: &[&'static str]) -> Self {
        Self::with(settings(Role::Distribution), others)
    }

    fn with(mut settings: NodeSettings, others: &[&'static str]) -> Self {
        settings.facts.instance = Some(instance_of("me"));
        settings.leadership.candidate = true;
        let second = Duration::from_secs(1);
        settings.cloud = Some(CloudSettings {
            poll_interval: second,
            boot_deadline: second * 300,
        });

        let (mut world, effects) = World::with(settings, None);
        world.sample(&[]);
        let peers = others.iter().map(|name| on_instance(name)).collect();
        let group = others.iter().copied().chain(["me"]).collect();
        let mut played = Self {
            world,
            peers,
            group,
            age: 100,
            desired: Vec::new(),
            listing_incomplete: false,
            servers_respond: false,
            lease_held_elsewhere: None,
            superseded: None,
            floors: Vec::new(),
            drained: Vec::new(),
            terminated: Vec::new(),
            announced: Vec::new(),
        };

        played.respond_to(effects);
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

            self.event(Event::Server(Ok(ServerSample {
                at,
                ..ServerSample::default()
            })));
            self.event(Event::Peers(self.peers.clone()));
            self.event(Event::Tick);
        }
    }

    fn event(&mut self, event: Event) {
        let effects = self.world.apply(event);
        self.respond_to(effects);
    }

    fn respond_to(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Lease(order) if self.lease_held_elsewhere == Some(order.role) => {
                    let by = LeaseHolder {
                        node: id("in"),
                        token: Token {
                            epoch: 1,
                            run: RunId(7),
                        },
                    };
                    let answer = LeaseResponse::Held {
                        by,
                        left: order.ttl,
                    };
                    self.event(Event::LeaseAnswered {
                        role: order.role,
                        number: order.number,
                        answer,
                    });
                }
                Effect::Lease(order) => {
                    if let LeaseOperation::Take { floor } = order.operation {
                        self.floors.push((order.role, floor));
                    }
                    let answer = match order.operation {
                        LeaseOperation::Take { floor } => LeaseResponse::Granted {
                            epoch: floor + 1,
                            wait: Duration::ZERO,
                        },
                        LeaseOperation::Renew { epoch } => LeaseResponse::Granted {
                            epoch,
                            wait: Duration::ZERO,
                        },
                        LeaseOperation::Release { .. } => LeaseResponse::Released,
                    };

                    self.event(Event::LeaseAnswered {
                        role: order.role,
                        number: order.number,
                        answer,
                    });
                }
                Effect::SaveTerms(terms) => self.event(Event::TermsSaved { terms, done: true }),
                Effect::WriteFenced(writes) => {
                    let is_over = self.superseded == Some(writes.role);
                    let answer = if is_over {
                        FencedResponse::Superseded { epoch: 99 }
                    } else {
                        FencedResponse::Written
                    };
                    self.event(Event::FencedWritten {
                        number: writes.number,
                        answer,
                    });
                }
                Effect::Publish(OwnReport::Plan(plan)) => {
                    self.drained = plan.drains.keys().map(ToString::to_string).collect()
                }
                Effect::Cloud(ask)
                    if self.listing_incomplete && ask.call == CloudCall::Describe =>
                {
                    let answer = Err(CloudError::Incomplete("2 instances".into()));
                    self.event(Event::CloudAnswered {
                        number: ask.number,
                        answer,
                    });
                }
                Effect::Cloud(ask) => {
                    let answer = match ask.call {
                        CloudCall::Describe => CloudResponse::Group(self.listing()),
                        CloudCall::End {
                            instance,
                            decrement,
                        } => {
                            self.terminated.push((instance.to_string(), decrement));
                            CloudResponse::Done
                        }
                        CloudCall::SetDesired { desired } => {
                            self.desired.push(desired);
                            CloudResponse::Done
                        }
                    };

                    self.event(Event::CloudAnswered {
                        number: ask.number,
                        answer: Ok(answer),
                    });
                }
                Effect::Check(list) if !list.silent.is_empty() => {
                    let silent = list
                        .silent
                        .into_iter()
                        .map(|(node, _)| (node, self.servers_respond))
                        .collect();
                    self.event(Event::Checked(event::Checked {
                        silent,
                        ..event::Checked::default()
                    }));
                }
                Effect::Announce(FleetEvent {
                    node,
                    what: EventKind::NodeReplaced { why, .. },
                    ..
                }) => {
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
        Group {
            role: Role::Distribution,
            desired: instances.len() as u32,
            min: 1,
            max: 20,
            instances,
            termination_blocker: None,
        }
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
fn dead_machine_is_replaced_without_decrement_and_announced_once() {
    let mut played = Harness::acting(&["b", "c", "d"]);
    played.run(10);
    assert_eq!(played.terminated, []);
    played.silence("d");
    played.run(20);
    assert_eq!(played.terminated, [("i-d".to_owned(), false)]);
    assert_eq!(played.announced, [("d".to_owned(), "d is dead".to_owned())]);
}

#[test]
fn machine_with_only_its_agent_down_is_replaced_after_the_boot_deadline() {
    let mut played = Harness::acting(&["b", "c", "d"]);
    played.servers_respond = true;
    played.peers[2]
        .load
        .as_mut()
        .expect("the peer has a load report")
        .unarchived = 3;
    played.silence("d");
    played.run(290);
    assert_eq!(played.terminated, []);

    let World { node, now } = &played.world;
    let notes = node
        .sizing
        .cloud
        .as_ref()
        .expect("set")
        .silent
        .notes(now.mono, &node.fleet);
    let note = notes[0].to_string();
    assert!(
        note.starts_with("d is not replaced yet: its agent is down"),
        "{note}"
    );
    assert!(
        note.contains("its recordings are not being uploaded"),
        "{note}"
    );

    played.run(30);
    assert_eq!(
        played.terminated,
        [("i-d".to_owned(), false)],
        "the boot deadline applies, as for an agent that never started"
    );

    let mut played = Harness::acting(&["b", "c", "d"]);
    played.servers_respond = true;
    played.silence("d");
    played.run(60);
    played.servers_respond = false;
    played.run(10);
    assert_eq!(
        played.terminated,
        [("i-d".to_owned(), false)],
        "MediaMTX is down too, so the machine is replaced immediately"
    );
}

/// Creates a cluster of `me` and `b`, plus the named ingestion nodes. The first ingestion node is
/// the orchestrator of its role and has published a decisions report.
fn cluster_with_ingestion(names: &[&'static str], dry_run: bool) -> Harness {
    add_ingestion_nodes(Harness::acting(&["b"]), names, dry_run)
}

fn add_ingestion_nodes(mut played: Harness, names: &[&'static str], dry_run: bool) -> Harness {
    for name in names {
        let mut ingestion = on_instance(name);
        ingestion.facts.as_mut().expect("set").role = Role::Ingestion;
        ingestion.facts.as_mut().expect("set").rtsp = format!("{name}:8554");
        let report = DecisionsReport {
            role: Role::Ingestion,
            epoch: Some(1),
            dry_run,
            decisions: Vec::new(),
        };
        ingestion.decisions = (*name == names[0]).then_some(report.into());
        played.peers.push(ingestion);
        played.group.push(name);
    }

    played.run(20);
    played
}

#[test]
fn last_machine_of_the_other_role_is_replaced_when_that_role_has_no_leader() {
    let mut played = cluster_with_ingestion(&["in"], false);
    let known = Terms {
        ingestion: Some(Token {
            epoch: 40,
            run: RunId(7),
        }),
        ..Terms::default()
    };
    played.peers[1].terms = Some(TermsReport {
        known,
        ..TermsReport::default()
    });
    played.run(5);
    played.silence("in");
    played.run(30);

    assert_eq!(played.terminated, [("i-in".to_owned(), false)]);
    let floors: BTreeSet<u64> = played
        .floors
        .iter()
        .filter(|(role, _)| *role == Role::Ingestion)
        .map(|f| f.1)
        .collect();
    assert_eq!(floors, [40].into(), "an epoch must not be reused");
    assert_eq!(
        played.announced,
        [("in".to_owned(), "in is dead".to_owned())]
    );

    let mut drained = cluster_with_ingestion(&["in", "kept"], false);
    drained.peers[2]
        .load
        .as_mut()
        .expect("the peer has a load report")
        .state = NodeState::Offline;
    drained.silence("in");
    drained.run(30);
    assert_eq!(
        drained.terminated,
        [("i-in".to_owned(), false)],
        "a drained node cannot lead its role"
    );
}

#[test]
fn dry_run_orchestrator_does_not_act_for_the_other_role() {
    let mut settings = settings(Role::Distribution);
    let policy = mtxfleet_leader::distribution_orchestrator::policy();
    let policy = mtxfleet_leader::engine::Policy {
        dry_run: true,
        ..policy
    };
    settings.orchestrator =
        Some(mtxfleet_leader::Orchestrator::new(Role::Distribution, policy).expect("good"));

    let mut played = add_ingestion_nodes(Harness::with(settings, &["b"]), &["in"], false);
    played.silence("in");
    played.run(60);
    assert_eq!((played.terminated, played.announced), (vec![], vec![]));
}

#[test]
fn machines_of_the_other_role_are_not_replaced_while_it_has_a_leader_or_they_serve() {
    let assert_not_replaced = |mut played: Harness, why: &str| {
        played.silence("in");
        played.run(400);
        assert_eq!(
            (played.terminated, played.announced),
            (vec![], vec![]),
            "{why}"
        );
    };
    assert_not_replaced(
        cluster_with_ingestion(&["in", "on"], false),
        "the role's own orchestrator is responsible",
    );
    assert_not_replaced(
        cluster_with_ingestion(&["in"], true),
        "the role's orchestrator was in dry-run mode",
    );
    assert_not_replaced(
        Harness {
            servers_respond: true,
            ..cluster_with_ingestion(&["in"], false)
        },
        "only the agent is down",
    );

    assert_not_replaced(
        Harness {
            lease_held_elsewhere: Some(Role::Ingestion),
            ..cluster_with_ingestion(&["in"], false)
        },
        "the node still holds its lease",
    );
    assert_not_replaced(
        Harness {
            superseded: Some(Role::Ingestion),
            ..cluster_with_ingestion(&["in"], false)
        },
        "another node has a later term",
    );
}

#[test]
fn a_machine_that_stalls_for_a_second_is_never_replaced() {
    let mut played = Harness::acting(&["b", "c", "d"]);
    for _ in 0..30 {
        let before = played.peers.clone();
        played.silence("d");
        played.run(1);
        played.peers = before;
        played.run(2);
    }
    assert_eq!((played.terminated, played.announced), (vec![], vec![]));
}

fn needs_replacement(fault: mtxfleet_wire::HealthFault) -> mtxfleet_wire::HealthReport {
    mtxfleet_wire::HealthReport {
        faults: vec![fault],
        needs_replacement: true,
        ..mtxfleet_wire::HealthReport::default()
    }
}

#[test]
fn machine_that_requests_replacement_is_replaced() {
    let mut played = Harness::acting(&["b", "c", "d"]);
    played.peers[0]
        .load
        .as_mut()
        .expect("the peer has a load report")
        .health = Some(needs_replacement(mtxfleet_wire::HealthFault::Server));
    played.run(20);
    assert_eq!(played.terminated, [("i-b".to_owned(), false)]);
    assert_eq!(played.announced[0].1, "b asks to be replaced (server)");
}

#[test]
fn machine_with_a_full_disk_is_terminated_after_draining_unless_protected() {
    let mut played = Harness::acting(&["b", "c", "d"]);
    let load = played.peers[0]
        .load
        .as_mut()
        .expect("the peer has a load report");
    load.health = Some(needs_replacement(mtxfleet_wire::HealthFault::Disk));
    load.protected = true;
    played.run(60);
    assert_eq!(
        played.world.node.health.report.replaced,
        [],
        "a protected node must not be asked to drain"
    );

    let cloud = played.world.node.sizing.cloud.as_ref().expect("set");
    let notes: Vec<String> = cloud
        .replacing
        .replacements
        .notes(None)
        .iter()
        .map(ToString::to_string)
        .collect();
    assert!(
        notes
            .iter()
            .any(|note| note.contains("b is not replaced") && note.contains("unprotect")),
        "{notes:?}"
    );

    played.peers[0]
        .load
        .as_mut()
        .expect("the peer has a load report")
        .protected = false;
    played.run(60);
    assert_eq!(
        played.world.node.health.report.replaced[0].instance,
        instance_of("b")
    );
    assert_eq!(played.terminated, [], "the node is still serving");

    played.peers[0]
        .load
        .as_mut()
        .expect("the peer has a load report")
        .state = NodeState::Offline;
    played.run(20);
    assert_eq!(played.terminated, [("i-b".to_owned(), false)]);
}

#[test]
fn node_with_a_full_disk_drains_when_replaced_and_leaves_termination_to_the_orchestrator() {
    let mut settings = settings(Role::Distribution);
    settings.facts.instance = Some(instance_of("me"));
    let second = Duration::from_secs(1);
    settings.cloud = Some(CloudSettings {
        poll_interval: second,
        boot_deadline: second * 300,
    });

    let (mut world, _) = World::with(settings, None);
    world.sample(&[]);
    world.apply(Event::Registry { reachable: true });
    let mut peers = vec![peer("b", Role::Distribution), peer("c", Role::Distribution)];
    let run = |world: &mut World, peers: &[Peer], seconds: u64| {
        let mut all = Vec::new();
        for _ in 0..seconds {
            world.after(1_000).apply(Event::Machine(MachineSample {
                disk_free: Some(0),
                ..MachineSample::default()
            }));
            all.extend(world.sample(&[]));
            all.extend(world.apply(Event::Peers(peers.to_vec())));
            all.extend(world.apply(Event::Tick));
        }
        all
    };

    let admission = |effects: &[Effect]| {
        effects.iter().find_map(|effect| {
            if let Effect::Admit { drain, .. } = effect {
                Some(drain.clone())
            } else {
                None
            }
        })
    };
    assert_eq!(
        admission(&run(&mut world, &peers, 700)),
        None,
        "no replacement has been requested from the cloud yet"
    );
    assert!(world.node.health.report.needs_replacement);

    let replaced = vec![mtxfleet_wire::Replaced {
        instance: instance_of("me"),
        seconds_ago: 1,
    }];
    let report = mtxfleet_wire::HealthReport {
        replaced,
        ..mtxfleet_wire::HealthReport::default()
    };
    peers[0]
        .load
        .as_mut()
        .expect("the peer has a load report")
        .health = Some(report);
    world.apply(Event::ProtectRequested { protected: true });

    assert_eq!(
        admission(&run(&mut world, &peers, 10)),
        None,
        "an operator has protected the node in the meantime"
    );

    let pause = |paused| Event::ControlRequested {
        order: mtxfleet_wire::ControlCommand {
            role: Role::Distribution,
            why: String::new(),
        },
        paused,
    };
    world.apply(pause(true));
    world.apply(Event::ProtectRequested { protected: false });
    assert_eq!(
        admission(&run(&mut world, &peers, 10)),
        None,
        "the node's role is paused"
    );

    let drain =
        admission(&world.apply(pause(false))).expect("the node requests admission for its drain");
    world.apply(Event::Admission {
        drain,
        answer: Admission::Admitted,
    });
    assert_eq!(world.node.drain.state, NodeState::Draining);

    let all = run(&mut world, &peers, 600);
    assert_eq!(world.node.drain.state, NodeState::Offline);
    assert!(
        !all.iter().any(|effect| matches!(effect, Effect::Cloud(_))),
        "the orchestrator terminates the instance"
    );

    world.apply(Event::Machine(MachineSample {
        disk_free: Some(1 << 40),
        ..MachineSample::default()
    }));

    let ends = world.after(1_000).apply(Event::Tick);
    assert!(
        ends.iter().any(|effect| matches!(effect, Effect::Cloud(_))),
        "once healthy, it terminates like any drained node"
    );
}

#[test]
fn nothing_is_replaced_when_half_of_the_cluster_is_unreachable() {
    let mut played = Harness::acting(&["b", "c", "d"]);
    played.silence("c");
    played.silence("d");
    played.run(30);
    assert_eq!((played.terminated, played.announced), (vec![], vec![]));
}

#[test]
fn a_successor_counts_what_its_predecessor_replaced() {
    let others = ["b", "c", "d", "e", "f", "g", "h", "i", "j"];
    let server_fault = || needs_replacement(mtxfleet_wire::HealthFault::Server);
    let mut first = Harness::acting(&others);
    first.peers[0]
        .load
        .as_mut()
        .expect("the peer has a load report")
        .health = Some(server_fault());
    first.run(10);
    assert_eq!(first.terminated, [("i-b".to_owned(), false)]);

    let reported = first.world.node.health.report.replaced.clone();
    assert_eq!(
        reported.len(),
        1,
        "the orchestrator lists the replacement in its health report"
    );

    let mut second = Harness::acting(&others);
    let mut recent = vec![reported[0].clone()];
    recent.extend(["x", "y"].map(|name| mtxfleet_wire::Replaced {
        instance: instance_of(name),
        seconds_ago: 60,
    }));

    let report = mtxfleet_wire::HealthReport {
        replaced: recent,
        ..mtxfleet_wire::HealthReport::default()
    };
    second.peers[0]
        .load
        .as_mut()
        .expect("the peer has a load report")
        .health = Some(report);
    second.run(1);
    second.peers[1]
        .load
        .as_mut()
        .expect("the peer has a load report")
        .health = Some(server_fault());
    second.run(20);

    assert_eq!(
        second.terminated,
        [],
        "three recent replacements count, whichever orchestrator made them"
    );
}

#[test]
fn instance_whose_agent_never_joins_is_replaced_after_the_boot_deadline_without_extra_launches() {
    let mut settings = settings(Role::Distribution);
    let policy = mtxfleet_leader::engine::Policy {
        min: 4,
        cpu_limit: None,
        ..mtxfleet_leader::distribution_orchestrator::policy()
    };
    settings.orchestrator =
        Some(mtxfleet_leader::Orchestrator::new(Role::Distribution, policy).expect("good"));

    let mut played = Harness::with(settings, &["b", "c"]);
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

    assert_eq!(
        (played.terminated.len(), played.desired.len()),
        (0, 0),
        "the instance may still be booting"
    );

    for second in 290..340 {
        played.age = second;
        played.run(1);
    }

    assert_eq!(played.terminated, [("i-mute".to_owned(), false)]);
    assert!(
        played.desired.is_empty(),
        "the group launches the replacement, so the desired size must not change"
    );
}

#[test]
fn incomplete_listing_prevents_scale_in_and_the_decision_says_why() {
    let mut settings = settings(Role::Distribution);
    let window = Duration::from_secs(40);
    let policy = mtxfleet_leader::engine::Policy {
        min: 2,
        cpu_limit: None,
        down_window: window,
        ..mtxfleet_leader::distribution_orchestrator::policy()
    };
    settings.orchestrator =
        Some(mtxfleet_leader::Orchestrator::new(Role::Distribution, policy).expect("good"));

    let mut played = Harness::with(settings, &["b", "c", "d"]);
    played.listing_incomplete = true;
    played.run(100);
    let last = played
        .world
        .node
        .decision_views(Role::Distribution)
        .pop()
        .expect("decided");
    assert!(played.drained.is_empty(), "{last:#?}");
    assert!(
        last.reasons
            .iter()
            .any(|reason| reason.contains("incomplete: 2 instances")),
        "{last:#?}"
    );

    played.listing_incomplete = false;
    // The orchestrator retries the listing after a back-off of up to one minute.
    played.run(90);
    assert!(
        !played.drained.is_empty(),
        "{:#?}",
        played.world.node.decision_views(Role::Distribution).pop()
    );
}

#[test]
fn network_failure_between_nodes_is_reported_in_the_decisions() {
    let mut settings = settings(Role::Distribution);
    let policy = mtxfleet_leader::distribution_orchestrator::policy();
    settings.orchestrator =
        Some(mtxfleet_leader::Orchestrator::new(Role::Distribution, policy).expect("good"));

    let mut played = Harness::with(settings, &["b", "c", "d"]);
    let unreachable = vec![id("d")];
    let report = mtxfleet_wire::HealthReport {
        unreachable,
        ..mtxfleet_wire::HealthReport::default()
    };
    played.peers[0]
        .load
        .as_mut()
        .expect("the peer has a load report")
        .health = Some(report);
    played.run(5);

    let last = played
        .world
        .node
        .decision_views(Role::Distribution)
        .pop()
        .expect("decided");
    let expected =
        "d is healthy, but 1 node, including b, cannot reach its RTSP port; check the network";
    assert!(
        last.reasons.iter().any(|reason| reason == expected),
        "{last:#?}"
    );

    let drained = played.peers[2].load.as_mut().expect("set");
    drained.state = NodeState::Offline;
    played.run(5);
    let last = played.world.node.decision_views(Role::Distribution).pop();
    let reasons = &last.expect("decided").reasons;
    assert!(!reasons.iter().any(|it| it == expected), "{reasons:#?}");
}

#[test]
fn failing_cloud_is_reported_as_a_problem_until_it_recovers() {
    let mut played = Harness::acting(&["b", "c"]);
    let mut problems_after = |lists_half, seconds| {
        played.listing_incomplete = lists_half;
        played.run(seconds);
        let problems = played
            .world
            .node
            .health_view(played.world.now, "main")
            .problems
            .into_iter();
        let of_cloud = problems
            .filter(|problem| problem.problem == "cloud_fails")
            .flat_map(|problem| problem.concerns);
        of_cloud
            .map(|concerned| concerned.to_string())
            .collect::<Vec<_>>()
    };

    assert_eq!(problems_after(false, 45), [] as [&str; 0]);
    assert_eq!(
        problems_after(true, 45),
        ["distribution (the cloud's instance listing is incomplete: 2 instances)"]
    );
    assert_eq!(problems_after(false, 75), [] as [&str; 0]);
}
