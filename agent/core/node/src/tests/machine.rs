//! Tests how a node handles lifecycle hooks, termination notices and standby.

use mtxfleet_leader::cloud::{CloudCall, CloudError};
use mtxfleet_leader::lifecycle::{Hook, HookAction, HookRequest, HookResponse, TerminationNotice};
use mtxfleet_leader::termination::WhenDrained;
use mtxfleet_wire::InstanceId;

use super::super::sizing::cloud::CloudSettings;
use super::*;

fn in_a_group() -> NodeSettings {
    let second = Duration::from_secs(1);
    let mut settings = settings(Role::Distribution);
    settings.facts.instance = Some(InstanceId::new("i-7").expect("valid"));
    settings.cloud = Some(CloudSettings {
        poll_interval: second,
        boot_deadline: second,
    });
    settings
}

/// Creates a node that is in service, with two peers of the same role.
fn serving() -> World {
    let (mut world, _) = World::with(in_a_group(), None);
    world.sample(&[]);
    world.apply(Event::Registry { reachable: true });
    world.apply(Event::Peers(vec![
        peer("b", Role::Distribution),
        peer("c", Role::Distribution),
    ]));
    world
}

fn hook_request(effects: &[Effect]) -> Option<HookRequest> {
    effects.iter().find_map(|effect| {
        if let Effect::AnswerHook(ask) = effect {
            Some(ask.clone())
        } else {
            None
        }
    })
}

fn termination_request(effects: &[Effect]) -> Option<bool> {
    effects.iter().find_map(|effect| match effect {
        Effect::Cloud(ask) => {
            if let CloudCall::End { decrement, .. } = ask.call {
                Some(decrement)
            } else {
                None
            }
        }
        _ => None,
    })
}

fn termination_notice(by: Option<u64>, by_group: bool) -> Event {
    Event::TerminationNotice(Some(TerminationNotice {
        why: "it has to go".into(),
        by: by.map(UnixMillis),
        by_group,
    }))
}

impl World {
    fn hook_response(&mut self, event: Event) -> Option<(Hook, HookAction)> {
        let effects = self.apply(event);
        hook_request(&effects).map(|ask| (ask.hook, ask.action))
    }

    /// Runs until the node is drained, answering each hook call with `answer`. Returns the hook
    /// responses sent and, if the node requested its own termination, the `decrement` flag.
    fn until_drained(
        &mut self,
        answer: &Result<HookResponse, CloudError>,
    ) -> (Vec<HookAction>, Option<bool>) {
        let mut responses = Vec::new();
        let mut end = None;
        for _ in 0..3_000 {
            let effects = self.after(200).sample(&[]);
            if let Some(ask) = hook_request(&effects) {
                responses.push(ask.action);
                self.apply(Event::HookAnswered {
                    number: ask.number,
                    answer: answer.clone(),
                });
            }

            end = end.or(termination_request(&effects));
            if self.node.drain.state == NodeState::Offline {
                return (responses, end);
            }
        }

        panic!("not drained: {:?}", self.node.drain_view(self.now.mono))
    }
}

#[test]
fn launch_completes_when_node_serves_and_sees_peers() {
    let (mut world, _) = World::with(in_a_group(), None);
    assert_eq!(
        world.hook_response(Event::Tick),
        None,
        "the cloud has not reported any hooks"
    );
    assert_eq!(
        world.hook_response(Event::TerminationNotice(None)),
        Some((Hook::Launch, HookAction::Wait))
    );

    world.apply(Event::HookAnswered {
        number: 1,
        answer: Ok(HookResponse::Waits(Duration::from_secs(90))),
    });
    world.sample(&[]);
    assert_eq!(
        world.hook_response(Event::Registered(vec![id("b")])),
        None,
        "the registry lists peers, but gossip has not reached them"
    );
    assert_eq!(
        world.hook_response(Event::Peers(vec![peer("b", Role::Ingestion)])),
        Some((Hook::Launch, HookAction::Continue))
    );

    world.apply(Event::HookAnswered {
        number: 2,
        answer: Ok(HookResponse::Over),
    });
    assert_eq!(world.after(600_000).hook_response(Event::Tick), None);

    let (mut first, _) = World::with(in_a_group(), None);
    first.sample(&[]);
    first.apply(Event::Registered(Vec::new()));
    assert_eq!(
        first.hook_response(Event::TerminationNotice(None)),
        Some((Hook::Launch, HookAction::Continue)),
        "the first node of a fleet needs no peers"
    );
}

#[test]
fn a_launch_is_abandoned_when_its_server_does_not_come_by_the_deadline() {
    let (mut world, _) = World::with(in_a_group(), None);
    assert_eq!(
        world.hook_response(Event::TerminationNotice(None)),
        Some((Hook::Launch, HookAction::Wait))
    );

    world.apply(Event::HookAnswered {
        number: 1,
        answer: Ok(HookResponse::Waits(Duration::from_secs(3_600))),
    });

    let deadline = world.node.settings.replace.boot_deadline.as_millis() as u64;
    assert_eq!(world.after(deadline - 1).hook_response(Event::Tick), None);
    assert_eq!(
        world.after(1).hook_response(Event::Tick),
        Some((Hook::Launch, HookAction::Abandon))
    );
}

#[test]
fn group_termination_drains_immediately_and_holds_the_hook() {
    let mut world = serving();
    world.apply(Event::TerminationNotice(None));
    world.apply(Event::HookAnswered {
        number: 1,
        answer: Ok(HookResponse::Over),
    });
    assert_eq!(
        world.hook_response(termination_notice(None, true)),
        Some((Hook::Terminate, HookAction::Wait))
    );

    world.apply(Event::HookAnswered {
        number: 2,
        answer: Ok(HookResponse::NotYet),
    });
    assert_eq!(
        world.node.drain.state,
        NodeState::Draining,
        "the drain ignores the minimum"
    );

    let refused = world.apply(Event::UndrainRequested { ticket: TICKET });
    assert_eq!(
        answer(&refused),
        Some(&Err(DrainRefusal::InstanceTerminating))
    );

    let (responses, end) = world.until_drained(&Ok(HookResponse::NotYet));
    assert_eq!(
        (responses.last(), end),
        (Some(&HookAction::Continue), None),
        "the group terminates the instance itself"
    );
    assert_eq!(
        responses
            .iter()
            .filter(|state| **state == HookAction::Continue)
            .count(),
        1
    );

    // The agent is killed and restarted.
    let saved = world.node.drain.saved();
    let (mut world, _) = World::with(in_a_group(), saved);
    assert_eq!(
        world.hook_response(termination_notice(None, true)),
        Some((Hook::Terminate, HookAction::Continue))
    );
}

#[test]
fn notice_bounds_the_drain_and_requests_a_replacement() {
    let mut world = serving();
    world.after(5_000);
    let gone = world.now.wall.0 + 30_000;
    world.apply(termination_notice(Some(gone), false));

    let drain = world.node.drain.report().expect("the node is draining");
    assert!(
        drain.deadline.0 <= gone,
        "{} of 30 s",
        drain.deadline.0 - world.now.wall.0
    );

    let (_, end) = world.until_drained(&Ok(HookResponse::Over));
    assert_eq!(end, Some(false), "with no decrement");
    assert!(world.now.wall.0 < gone);

    // The node stays drained after a refusal, because the instance will be terminated anyway.
    let refused = Err(CloudError::Refused("not now".into()));
    world.apply(Event::CloudAnswered {
        number: 1,
        answer: refused,
    });
    assert_eq!(world.node.drain.state, NodeState::Offline);
}

#[test]
fn a_notice_far_ahead_waits_until_enough_others_serve() {
    let (mut world, _) = World::with(in_a_group(), None);
    world.sample(&[]);
    world.apply(Event::Registry { reachable: true });
    world.apply(termination_notice(None, false));

    // Wait for as long as an instance takes to start.
    for _ in 0..18 {
        world.after(5_000).apply(Event::Tick);
    }

    assert_eq!(
        world.node.drain.state,
        NodeState::Active,
        "no other node is in service"
    );

    world.apply(Event::Peers(vec![
        peer("b", Role::Distribution),
        peer("c", Role::Distribution),
    ]));

    let effects = world.after(5_000).apply(Event::Tick);
    let is_asked =
        |effect: &Effect| matches!(effect, Effect::Admit { minimum, .. } if *minimum > 0);
    assert!(effects.iter().any(is_asked), "{effects:?}");

    let far = world.now.wall.0 + 14 * 24 * 3_600_000;
    let mut world = serving();
    world.apply(termination_notice(Some(far), false));
    assert!(
        world.node.drain.report().is_none(),
        "the registry is asked first"
    );

    let mut world = serving();
    let near = world.now.wall.0 + 500_000;
    world.apply(termination_notice(Some(near), false));
    assert!(
        world.node.drain.report().is_some(),
        "an imminent termination does not wait for admission"
    );
}

#[test]
fn a_drained_machine_is_replaced_by_its_group_or_by_the_orchestrator_and_not_by_both() {
    let mut machine = super::super::machine::OwnMachine::default();
    let notice = TerminationNotice {
        why: "it has to go".into(),
        by: None,
        by_group: false,
    };
    machine.lifecycle.update(Mono::default(), Some(notice));
    assert_eq!(
        machine.when_drained(WhenDrained::Terminate, false),
        WhenDrained::Replace
    );
    assert_eq!(
        machine.when_drained(WhenDrained::Terminate, true),
        WhenDrained::Terminate
    );
}

#[test]
fn termination_time_shortens_a_running_drain() {
    let mut world = serving();
    world.apply(termination_notice(None, true));
    let before = world
        .node
        .drain
        .report()
        .expect("the node is draining")
        .deadline;
    let gone = world.now.wall.0 + 60_000;
    world
        .after(1_000)
        .apply(termination_notice(Some(gone), true));

    let after = world
        .node
        .drain
        .report()
        .expect("the node is draining")
        .deadline;
    assert!(after.0 <= gone && after < before, "{after:?} of {before:?}");
}

#[test]
fn standby_drains_the_node_and_leaving_it_restores_service() {
    for restarts in [false, true] {
        let mut world = serving();
        world.apply(Event::Standby(false));
        assert_eq!(world.node.drain.state, NodeState::Active);

        world.apply(Event::Standby(true));
        assert_eq!(world.node.drain.state, NodeState::Draining);
        assert_eq!(
            world.until_drained(&Ok(HookResponse::Over)).1,
            None,
            "the instance is not terminated"
        );

        if restarts {
            let Some(Saved::Offline(mut record)) = world.node.drain.saved() else {
                panic!("it is drained")
            };
            record.reason = "as another release words it".to_owned();
            (world, _) = World::with(in_a_group(), Some(Saved::Offline(record)));
            assert_eq!(
                termination_request(&world.after(1_000).apply(Event::Tick)),
                None,
                "the instance is not terminated before the cloud reports its state"
            );
        }

        world.apply(Event::Standby(false));
        assert_eq!(world.node.drain.state, NodeState::Active);
        let effects = world.after(60_000).apply(Event::Tick);
        assert_eq!(
            (termination_request(&effects), world.node.drain.state),
            (None, NodeState::Active)
        );
    }
}

#[test]
fn undrain_is_refused_during_standby_or_termination() {
    let ending = vec![InstanceId::new("i-7").expect("valid")];
    let mut orchestrator = peer("b", Role::Distribution);
    orchestrator
        .load
        .as_mut()
        .expect("the peer has a load report")
        .health = Some(mtxfleet_wire::HealthReport {
        ending,
        ..Default::default()
    });

    for cause in [Event::Standby(true), Event::Peers(vec![orchestrator])] {
        let mut world = serving();
        world.apply(cause);
        let drain = world.node.drain.report().expect("the node is draining").id;
        let effects = world
            .after(1_000)
            .apply(Event::UndrainRequested { ticket: TICKET });
        assert_eq!(
            answer(&effects),
            Some(&Err(DrainRefusal::InstanceTerminating))
        );
        assert_eq!(
            world.node.drain.report().map(|report| report.id),
            Some(drain)
        );
    }
}

#[test]
fn leaving_standby_overrides_a_stale_listing() {
    let mut world = serving();
    world.apply(Event::Standby(true));
    world.apply(Event::Standby(false));
    let ending = vec![InstanceId::new("i-7").expect("valid")];
    let mut orchestrator = peer("b", Role::Distribution);
    orchestrator
        .load
        .as_mut()
        .expect("the peer has a load report")
        .health = Some(mtxfleet_wire::HealthReport {
        ending,
        ..Default::default()
    });

    world.apply(Event::Peers(vec![orchestrator]));
    assert_eq!(world.node.drain.state, NodeState::Active);
}

#[test]
fn replaced_instances_exclude_those_with_live_agents() {
    let mut world = serving();
    let instance = |id: &str| InstanceId::new(id).expect("valid");
    let replaced = ["i-7", "i-8", "i-9"].map(|id| mtxfleet_wire::Replaced {
        instance: instance(id),
        seconds_ago: 1,
    });
    let mut orchestrator = peer("b", Role::Distribution);
    orchestrator.facts.as_mut().expect("set").instance = Some(instance("i-8"));
    orchestrator
        .load
        .as_mut()
        .expect("the peer has a load report")
        .health = Some(mtxfleet_wire::HealthReport {
        replaced: replaced.into(),
        ..Default::default()
    });

    world.apply(Event::Peers(vec![orchestrator]));
    assert_eq!(world.node.replaced_instances(), [instance("i-9")].into());
}

#[test]
fn drain_lasts_while_balancer_still_sends_new_clients() {
    let mut world = serving();
    world.apply(Event::NewClientsExpected(Duration::from_secs(120)));
    world.apply(Event::DrainRequested {
        ticket: TICKET,
        order: DrainCommand {
            force: true,
            ..DrainCommand::default()
        },
    });

    let began = world.now.mono;
    world.until_drained(&Ok(HookResponse::Over));
    let took = world.now.mono.since(began);
    assert!((120..125).contains(&took.as_secs()), "{took:?}");
}

#[test]
fn full_disk_makes_a_node_unhealthy_only_if_another_serves() {
    let full = || {
        Event::Machine(MachineSample {
            disk_free: Some(0),
            ..MachineSample::default()
        })
    };
    for others in [true, false] {
        let mut world = if others {
            serving()
        } else {
            World::with(in_a_group(), None).0
        };
        world.sample(&[]);
        assert_eq!(world.node.is_needed_though_unhealthy(), None);

        for _ in 0..12 {
            world.after(1_000).apply(full());
            world.sample(&[]);
            if others {
                world.apply(Event::Peers(vec![peer("b", Role::Distribution)]));
            }
            world.apply(Event::Tick);
        }
        assert_eq!(
            world.node.is_needed_though_unhealthy(),
            others.then_some(false)
        );
    }
}
