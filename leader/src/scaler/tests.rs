//! Tests the group scaler against a mock cloud and registry that can fail in various ways.

use std::collections::BTreeMap;

use mtxfleet_wire::RunId;
use proptest::prelude::*;

use super::*;
use crate::cloud::{Instance, InstanceState};

const MAX: u32 = 20;

/// The faults that the mock cloud and registry inject.
#[derive(Debug, Clone, Default, PartialEq)]
struct Faults {
    fails: bool,
    throttles: bool,
    half_lists: bool,
    /// Calls take effect, but their responses are lost.
    loses_responses: bool,
    launches_nothing: bool,
    launches_twice: bool,
    registry_down: bool,
    /// The cloud refuses to terminate any instance.
    refuses_termination: bool,
    /// The cloud refuses to terminate this instance.
    protected_instance: Option<InstanceId>,
}

/// A mock cloud group and registry, with the scaler under test. Instances start serving 10 s after
/// launch.
struct World {
    now: u64,
    scaler: GroupScaler,
    term: u64,
    lease: u64,
    /// Whether this node holds the lease. `None` means that Redis is unreachable and the node is in
    /// grow-only mode.
    has_lease: Option<bool>,
    want: Option<u32>,
    grows_in: Option<Duration>,
    faults: Faults,
    desired: u32,
    instances: BTreeMap<InstanceId, (u64, InstanceState)>,
    born: u32,
    leaving: BTreeSet<InstanceId>,
    calls_in_flight: Calls,
    highest_term: u64,
    fixed: u32,
    calls: Vec<u32>,
    terminated: Vec<InstanceId>,
    listings: u32,
    asked: u32,
    log: Vec<&'static str>,
}

impl World {
    fn new(nodes: u32) -> Self {
        let settings = GrowthSettings {
            poll_interval: Duration::from_secs(5),
            boot_deadline: Duration::from_secs(60),
        };
        let mut world = Self {
            now: 1_000,
            scaler: GroupScaler::new(Role::Distribution, settings),
            term: 1,
            lease: 5,
            has_lease: Some(true),
            want: None,
            grows_in: None,
            faults: Faults::default(),
            desired: nodes,
            instances: BTreeMap::new(),
            born: 0,
            leaving: BTreeSet::new(),
            calls_in_flight: Calls::default(),
            highest_term: 1,
            fixed: 0,
            calls: Vec::new(),
            terminated: Vec::new(),
            listings: 0,
            asked: 0,
            log: Vec::new(),
        };

        world.launch(nodes, 0);
        world
    }

    fn mono(&self) -> Mono {
        Mono(Duration::from_secs(self.now))
    }

    fn launch(&mut self, count: u32, at: u64) {
        for _ in 0..count {
            self.born += 1;
            let id = InstanceId::new(format!("i-{}", self.born)).expect("valid");
            self.instances.insert(id, (at, InstanceState::InService));
        }
    }

    fn present(&self) -> u32 {
        self.instances
            .values()
            .filter(|(_, state)| *state != InstanceState::Terminating)
            .count() as u32
    }

    fn authorization(&self) -> Option<ScalingAuthorization> {
        match self.has_lease {
            Some(true) => {
                let token = Token {
                    epoch: self.term,
                    run: RunId(self.term),
                };
                Some(ScalingAuthorization::Term {
                    token,
                    until: Mono(Duration::from_secs(self.now + self.lease)),
                })
            }
            Some(false) => None,
            None => Some(ScalingAuthorization::GrowOnly),
        }
    }

    fn serves(&self, born: u64) -> bool {
        self.now >= born + 10
    }

    /// Builds the scaler's target as the orchestrator would: the current cluster size, or more if
    /// the load needs more.
    fn goal(&self) -> Option<Goal> {
        let want = self.want?;
        let member = |(id, (born, _)): (&InstanceId, &(u64, InstanceState))| {
            let serves = self.serves(*born);
            let counted = serves && !self.leaving.contains(id);
            serves.then(|| MemberStatus {
                instance: Some(id.clone()),
                counted,
                serves: counted,
                has_readers: counted,
                is_drained: false,
            })
        };

        let fixed = MemberStatus {
            instance: None,
            counted: true,
            serves: true,
            has_readers: true,
            is_drained: false,
        };
        let mut members: Vec<MemberStatus> = self.instances.iter().filter_map(member).collect();
        members.extend(std::iter::repeat_n(fixed, self.fixed as usize));

        let known = members
            .iter()
            .filter_map(|seat| seat.instance.clone())
            .collect();
        let launching = self.scaler.launching(self.mono(), &known).len();
        let there = (members.iter().filter(|seat| seat.counted).count() + launching) as u32;
        let decided = self.mono();
        let listing = self.scaler.listing();
        Some(Goal {
            size: want.max(there),
            load_wants: want,
            members,
            grows_in: self.grows_in,
            decided,
            listing,
        })
    }

    fn second(&mut self) {
        self.now += 1;
        let short = self.desired.saturating_sub(self.present());
        if short > 0 && !self.faults.launches_nothing {
            self.launch(
                if self.faults.launches_twice {
                    short * 2
                } else {
                    short
                },
                self.now,
            );
        }

        let goal = self.goal();
        self.scaler.set_goal(goal);
        while let Some((_, call)) = self.calls_in_flight.overdue(self.mono()) {
            self.scaler
                .answered(self.mono(), call, Err(CloudError::TimedOut));
        }
        self.turn();
    }

    /// Executes the scaler's requests until it has no more.
    fn turn(&mut self) {
        let now = self.mono();
        let authorization = self.authorization();
        let asks = self
            .scaler
            .tick(now, authorization, &mut self.calls_in_flight);
        let is_over = asks.is_empty();
        for ask in asks {
            match ask {
                ScalerRequest::Cloud(ask) => {
                    let number = ask.number;
                    if let Some(answer) = self.cloud(ask) {
                        let (_, call) = self
                            .calls_in_flight
                            .answered(number)
                            .expect("the call is in flight");
                        self.scaler.answered(now, call, answer);
                    }
                }
                ScalerRequest::CheckTerm { number, token } => {
                    let answer = self.registry(token);
                    self.scaler.term_checked(now, number, answer);
                }
            }
        }

        if !is_over {
            self.turn();
        }
    }

    fn seconds(&mut self, count: u32) {
        for _ in 0..count {
            self.second();
        }
    }

    fn cloud(&mut self, ask: CloudRequest) -> Option<Result<CloudResponse, CloudError>> {
        assert!(
            ask.not_after
                .is_none_or(|until| self.mono() + CALL_TIMEOUT < until),
            "the lease outlasts the call"
        );

        self.asked += 1;
        if self.faults.fails {
            return Some(Err(CloudError::Failed("500".into())));
        }
        if self.faults.throttles {
            return Some(Err(CloudError::Throttled("429".into())));
        }

        let done = match ask.call {
            CloudCall::Describe => {
                self.listings += 1;
                if self.faults.half_lists {
                    return Some(Err(CloudError::Incomplete("half".into())));
                }
                CloudResponse::Group(self.group())
            }
            CloudCall::SetDesired { desired } => {
                self.log.push("set");
                assert!(self.has_lease != Some(false) && desired <= MAX);
                assert!(
                    desired > self.desired || self.calls.contains(&desired),
                    "never lowered"
                );

                self.calls.push(desired);
                self.desired = desired;
                if self.faults.loses_responses {
                    return None;
                }
                CloudResponse::Done
            }
            CloudCall::End {
                instance,
                decrement,
            } => {
                if self.faults.refuses_termination
                    || self.faults.protected_instance.as_ref() == Some(&instance)
                {
                    return Some(Err(CloudError::Refused("it is kept".into())));
                }

                assert!(
                    !decrement || self.desired > 2,
                    "the group never shrinks below its minimum"
                );

                self.desired -= u32::from(decrement);
                if let Some((_, state)) = self.instances.get_mut(&instance) {
                    *state = InstanceState::Terminating;
                }
                self.terminated.push(instance);

                if self.faults.loses_responses {
                    return None;
                }
                CloudResponse::Done
            }
        };

        Some(Ok(done))
    }

    fn group(&self) -> Group {
        let instance = |(id, (born, state)): (&InstanceId, &(u64, InstanceState))| Instance {
            id: id.clone(),
            state: *state,
            age: Some(Duration::from_secs(self.now - born)),
            node: None,
            zone: String::new(),
            protected: false,
        };
        let instances = self.instances.iter().map(instance).collect();
        Group {
            role: Role::Distribution,
            desired: self.desired,
            min: 2,
            max: MAX,
            instances,
            termination_blocker: None,
        }
    }

    fn registry(&mut self, token: Token) -> FencedResponse {
        if self.faults.registry_down {
            return FencedResponse::Unreachable("away".into());
        }
        self.log.push("term");
        if token.epoch < self.highest_term {
            FencedResponse::Superseded {
                epoch: self.highest_term,
            }
        } else {
            FencedResponse::Written
        }
    }

    fn notes(&self) -> String {
        self.scaler
            .notes(self.mono())
            .iter()
            .map(|note| format!("{note}\n"))
            .collect()
    }

    /// Simulates the election of another orchestrator, which starts without any of the previous
    /// scaler's state.
    fn fail_over(&mut self) {
        self.term += 1;
        self.highest_term = self.term;
        self.scaler = GroupScaler::new(Role::Distribution, self.scaler.settings);
        self.calls_in_flight = Calls::default();
    }
}

fn id(name: &str) -> InstanceId {
    InstanceId::new(name).expect("valid")
}

#[test]
fn missing_instances_are_requested_once_after_a_term_check() {
    let mut world = World::new(2);
    world.want = Some(2);
    world.seconds(20);
    assert_eq!(
        (world.log.len(), world.desired),
        (0, 2),
        "no instances are missing"
    );

    world.want = Some(4);
    world.seconds(2);
    assert_eq!(
        world.log,
        ["term", "set"],
        "at the first decision on a new listing"
    );

    world.seconds(60);
    assert_eq!(
        (world.calls.as_slice(), world.desired, world.present()),
        ([4].as_slice(), 4, 4)
    );

    world.want = Some(5);
    world.seconds(3);
    world.want = Some(7);
    world.seconds(60);
    assert_eq!(
        world.calls,
        [4, 5, 7],
        "the size can grow while other instances launch"
    );
}

#[test]
fn group_is_listed_just_before_the_up_window_ends() {
    for wait in [Duration::from_secs(1), Duration::from_millis(300)] {
        let mut world = World::new(2);
        world.want = Some(2);
        world.seconds(4);
        let before = world.listings;
        world.grows_in = Some(wait);
        world.second();
        assert_eq!(
            world.listings,
            before + 1,
            "the existing listing would be too old"
        );

        world.grows_in = None;
        world.want = Some(3);
        world.second();
        assert_eq!(world.calls, [3], "growth does not wait for a listing");
    }

    let mut world = World::new(2);
    world.want = Some(2);
    world.grows_in = Some(Duration::from_secs(30));
    world.seconds(60);
    assert!(
        world.listings <= 13,
        "a long window costs no listings: {}",
        world.listings
    );
}

#[test]
fn desired_size_is_never_lowered_or_set_above_the_maximum() {
    let mut world = World::new(6);
    world.want = Some(3);
    world.seconds(30);
    assert!(world.calls.is_empty());

    world.want = Some(99);
    world.seconds(30);
    assert_eq!(world.calls, [MAX]);

    let notes = world.notes();
    assert!(
        notes.contains("99 instances are needed, but the cloud group's maximum is 20"),
        "{notes}"
    );
}

#[test]
fn leaving_instance_keeps_its_slot_until_terminated() {
    let mut world = World::new(3);
    world.want = Some(2);
    world.leaving.insert(id("i-1"));
    world.seconds(20);
    assert!(world.calls.is_empty(), "two serve and two are wanted");

    world.want = Some(3);
    world.seconds(2);
    assert_eq!(
        world.calls,
        [4],
        "three serving instances plus the leaving one"
    );

    world.instances.remove(&id("i-1"));
    world.desired -= 1;
    world.seconds(30);
    assert_eq!(
        (world.calls.as_slice(), world.present()),
        ([4].as_slice(), 3)
    );
}

#[test]
fn group_about_to_reach_its_minimum_blocks_further_terminations() {
    let mut world = World::new(3);
    world.want = Some(2);
    world.seconds(3);
    assert_eq!(world.scaler.termination_blocker(&id("i-1")), None);
    world.leaving.insert(id("i-3"));
    world.seconds(1);
    assert!(world.scaler.termination_blocker(&id("i-1")).is_some());
    assert_eq!(world.scaler.termination_blocker(&id("i-3")), None);
}

#[test]
fn terminated_but_listed_instance_is_not_adopted() {
    let mut world = World::new(3);
    world.want = Some(2);
    world.seconds(20);
    world.leaving.insert(id("i-3"));
    world.desired = 2;
    world.seconds(30);
    assert_eq!(world.calls, [] as [u32; 0]);

    // The cloud adds an instance without being asked, and the scaler raises the desired size to
    // include it.
    world.launch(1, 0);
    world.seconds(30);
    assert_eq!(world.calls, [3]);
}

#[test]
fn drained_instance_that_has_left_gossip_is_not_launching() {
    let mut world = World::new(2);
    world.want = Some(3);
    world.seconds(30);
    let mut goal = world.goal().unwrap();
    let newest = goal.members.last_mut().unwrap();
    (newest.is_drained, newest.counted, newest.serves) = (true, false, false);
    world.scaler.set_goal(Some(goal.clone()));

    goal.members.pop();
    let known = [id("i-1"), id("i-2")].into();
    world.scaler.set_goal(Some(goal));
    assert_eq!(world.scaler.launching(world.mono(), &known).len(), 0);

    // An instance that stays in the group is probably rebooting.
    world.now += 30;
    assert_eq!(world.scaler.launching(world.mono(), &known).len(), 1);
}

#[test]
fn non_cloud_nodes_reduce_the_requested_size() {
    let mut world = World::new(1);
    world.fixed = 3;
    world.want = Some(6);
    world.seconds(30);
    assert_eq!(
        (world.calls.as_slice(), world.present()),
        ([3].as_slice(), 3)
    );
}

#[test]
fn cloud_that_launches_nothing_is_asked_once_and_reported() {
    let mut world = World::new(2);
    world.faults.launches_nothing = true;
    world.want = Some(4);
    world.seconds(300);
    assert_eq!(world.calls, [4]);

    let known: BTreeSet<InstanceId> = world.instances.keys().cloned().collect();
    assert!(
        world.scaler.launching(world.mono(), &known).is_empty(),
        "launches time out"
    );
    assert!(
        world
            .notes()
            .contains("has 2 of 4 desired instances and has launched none"),
        "{}",
        world.notes()
    );

    world.faults.launches_nothing = false;
    world.seconds(30);
    assert_eq!(
        (world.calls.as_slice(), world.present()),
        ([4].as_slice(), 4)
    );
}

#[test]
fn a_cloud_that_launches_twice_is_not_asked_for_more() {
    let mut world = World::new(2);
    world.faults.launches_twice = true;
    world.want = Some(4);
    world.seconds(300);
    assert_eq!(
        (world.calls.as_slice(), world.present()),
        ([4].as_slice(), 6)
    );

    world.want = Some(7);
    world.seconds(60);
    assert_eq!(
        world.calls,
        [4, 7],
        "the request adds one to the actual count, not to the desired size"
    );
}

#[test]
fn instance_without_an_agent_counts_as_launching_until_its_deadline() {
    let mut world = World::new(2);
    world.want = Some(2);
    world.seconds(2);
    world.launch(1, world.now);
    world.desired = 3;
    world.seconds(6);

    let known: BTreeSet<InstanceId> = [id("i-1"), id("i-2")].into();
    assert_eq!(world.scaler.launching(world.mono(), &known).len(), 1);
    world.seconds(70);
    assert_eq!(
        world.scaler.launching(world.mono(), &known).len(),
        1,
        "the instance counts until the replacement decision"
    );

    world.seconds(20);
    assert_eq!(
        world.scaler.launching(world.mono(), &known).len(),
        0,
        "the instance stops counting even if it is not replaced"
    );
}

#[test]
fn incomplete_listing_is_not_acted_on() {
    let mut world = World::new(4);
    world.want = Some(4);
    world.seconds(10);
    world.faults.half_lists = true;
    world.want = Some(6);
    world.seconds(60);
    assert!(world.calls.is_empty());
    assert_eq!(
        world.notes(),
        "the cloud's instance listing is incomplete: half\n"
    );

    world.faults.half_lists = false;
    world.seconds(40);
    assert_eq!(world.calls, [6]);
}

#[test]
fn failed_and_throttled_calls_are_retried_with_backoff() {
    for faults in [
        Faults {
            fails: true,
            ..Faults::default()
        },
        Faults {
            throttles: true,
            ..Faults::default()
        },
    ] {
        let mut world = World::new(2);
        world.want = Some(2);
        world.seconds(10);
        let before = world.listings;
        let asked = world.asked;
        world.faults = faults;
        world.want = Some(3);
        world.seconds(600);
        assert_eq!(
            world.listings, before,
            "the mock counts only successful listings"
        );

        let asked = world.asked - asked;
        assert!((8..=25).contains(&asked), "{asked}");
        world.faults = Faults::default();
        world.seconds(61);
        assert_eq!(world.calls, [3]);
    }
}

#[test]
fn call_with_a_lost_response_is_not_repeated() {
    let mut world = World::new(2);
    world.want = Some(2);
    world.seconds(10);
    world.want = Some(4);
    world.faults.loses_responses = true;
    world.seconds(30);
    assert_eq!(world.calls, [4]);

    world.faults = Faults::default();
    world.seconds(60);
    assert_eq!(
        (world.calls.as_slice(), world.present()),
        ([4].as_slice(), 4)
    );
    assert_eq!(world.notes(), "", "the call took effect");
}

#[test]
fn no_call_is_made_if_the_lease_could_expire_first() {
    let mut world = World::new(2);
    world.lease = 3;
    world.want = Some(3);
    world.seconds(30);
    assert!(world.calls.is_empty());
    world.lease = 5;
    world.seconds(3);
    assert_eq!(world.calls, [3]);
}

#[test]
fn successor_reaches_the_target_regardless_of_earlier_calls() {
    for takes_effect in [true, false] {
        let mut world = World::new(2);
        world.want = Some(4);
        world.faults = Faults {
            loses_responses: takes_effect,
            fails: !takes_effect,
            ..Faults::default()
        };
        world.seconds(3);
        world.faults = Faults::default();
        world.fail_over();
        world.seconds(30);
        assert_eq!(
            (world.calls.as_slice(), world.present()),
            ([4].as_slice(), 4)
        );
    }
}

#[test]
fn superseded_orchestrator_launches_nothing() {
    let mut world = World::new(2);
    world.want = Some(2);
    world.seconds(10);
    world.highest_term = 2;
    world.want = Some(4);
    world.seconds(30);
    assert!(world.calls.is_empty());

    world.term = 3;
    world.seconds(10);
    assert_eq!(world.calls, [4], "a new term allows growth again");

    world.has_lease = Some(false);
    world.want = Some(6);
    world.seconds(10);
    assert_eq!(world.calls, [4]);
}

#[test]
fn superseded_orchestrator_terminates_nothing() {
    let mut world = World::new(3);
    world.want = Some(3);
    world.seconds(5);
    world.leaving.insert(id("i-2"));
    world.highest_term = 2;
    world.scaler.replace([id("i-2")].into());
    world.seconds(30);
    assert!(world.terminated.is_empty());

    world.term = 2;
    world.scaler.replace([id("i-2")].into());
    world.seconds(30);
    assert_eq!(world.terminated, [id("i-2")]);
}

#[test]
fn grow_only_node_grows_without_a_term_check() {
    let mut world = World::new(2);
    world.want = Some(3);
    world.faults.registry_down = true;
    world.seconds(20);
    assert!(world.calls.is_empty(), "the term cannot be confirmed");

    world.has_lease = None;
    world.seconds(10);
    assert_eq!(
        (world.calls.as_slice(), world.log.as_slice()),
        ([3].as_slice(), ["set"].as_slice())
    );
}

#[test]
fn withdrawn_goal_is_not_executed() {
    let mut world = World::new(2);
    world.want = Some(3);
    world.lease = 3;
    world.seconds(10);
    world.want = None;
    world.lease = 5;
    world.seconds(10);
    assert!(world.calls.is_empty(), "paused meanwhile");
}

#[test]
fn dead_instance_is_terminated_once_and_replaced() {
    let mut world = World::new(3);
    world.want = Some(3);
    world.seconds(5);
    world.leaving.insert(id("i-2"));
    world.scaler.replace([id("i-2"), id("i-99")].into());
    world.seconds(30);
    assert_eq!(
        (world.terminated.as_slice(), world.calls.len()),
        ([id("i-2")].as_slice(), 0)
    );
    assert_eq!((world.desired, world.present()), (3, 3));
}

#[test]
fn dead_instance_is_replaced_without_a_goal() {
    let mut world = World::new(3);
    world.seconds(5);
    world.scaler.replace([id("i-2")].into());
    world.seconds(30);
    assert_eq!(
        (world.terminated.as_slice(), world.desired, world.present()),
        ([id("i-2")].as_slice(), 3, 3)
    );
}

#[test]
fn already_substituted_instance_is_terminated_with_decrement() {
    let mut world = World::new(3);
    world.want = Some(3);
    world.seconds(5);
    world.leaving.insert(id("i-2"));
    world.seconds(30);
    assert_eq!(
        (world.calls.as_slice(), world.present()),
        ([4].as_slice(), 4),
        "a substitute was launched for the unhealthy instance"
    );

    world.scaler.replace([id("i-2")].into());
    world.seconds(60);
    assert_eq!(
        (world.terminated.as_slice(), world.desired, world.present()),
        ([id("i-2")].as_slice(), 3, 3)
    );
    assert_eq!(
        (world.calls.len(), world.born),
        (1, 4),
        "exactly one substitute was launched"
    );
}

#[test]
fn unanswered_termination_is_reported() {
    let mut world = World::new(3);
    world.want = Some(3);
    world.seconds(5);
    world.faults.loses_responses = true;
    world.leaving.insert(id("i-2"));
    world.scaler.replace([id("i-2")].into());
    world.seconds(30);
    assert!(
        world.notes().starts_with("cannot terminate i-2:"),
        "{}",
        world.notes()
    );

    world.faults.loses_responses = false;
    world.scaler.replace(BTreeSet::new());
    world.seconds(60);
    assert_eq!(
        (world.terminated.as_slice(), world.desired, world.present()),
        ([id("i-2")].as_slice(), 3, 3)
    );
    assert_eq!(world.notes(), "", "the instance is gone");
}

#[test]
fn refused_termination_does_not_block_others() {
    let mut world = World::new(4);
    world.want = Some(4);
    world.seconds(5);
    world.faults.protected_instance = Some(id("i-1"));
    world.leaving.extend([id("i-1"), id("i-3")]);
    world.scaler.replace([id("i-1"), id("i-3")].into());
    world.seconds(120);
    assert_eq!(world.terminated.as_slice(), [id("i-3")].as_slice());
}

#[test]
fn protected_dead_instance_is_substituted_and_later_decremented() {
    let mut world = World::new(3);
    world.want = Some(3);
    world.seconds(5);
    world.faults.refuses_termination = true;
    world.leaving.insert(id("i-2"));
    world.scaler.replace([id("i-2")].into());
    world.seconds(30);
    assert_eq!(
        (
            world.calls.as_slice(),
            world.present(),
            world.terminated.len()
        ),
        ([4].as_slice(), 4, 0)
    );

    world.faults.refuses_termination = false;
    world.seconds(90);
    assert_eq!(
        (world.terminated.as_slice(), world.desired, world.present()),
        ([id("i-2")].as_slice(), 3, 3)
    );
    assert_eq!(
        (world.calls.len(), world.born),
        (1, 4),
        "exactly one substitute was launched"
    );
}

#[test]
fn refused_termination_does_not_launch_a_second_substitute() {
    let mut world = World::new(3);
    world.want = Some(3);
    world.seconds(5);
    world.leaving.insert(id("i-2"));
    world.seconds(30);
    assert_eq!(
        world.calls,
        [4],
        "a substitute was launched for the unhealthy instance"
    );

    world.scaler.next_listing = Mono::default();
    world.second();

    // The target size includes the replacement for `i-2`. The cloud then refuses to terminate
    // `i-2`, and the group has not been listed again yet.
    world.scaler.replace([id("i-2")].into());
    let goal = world.goal();
    let now = world.mono();
    let authorization = world.authorization();
    world.scaler.set_goal(goal);

    let calls = &mut world.calls_in_flight;
    let first = world.scaler.tick(now, authorization, calls);
    let [ScalerRequest::CheckTerm { number, .. }] = first[..] else {
        panic!("{first:?}")
    };

    world
        .scaler
        .term_checked(now, number, FencedResponse::Written);
    let second = world.scaler.tick(now, authorization, calls);
    let [ScalerRequest::Cloud(end)] = &second[..] else {
        panic!("{second:?}")
    };

    let (_, call) = calls.answered(end.number).expect("the call is in flight");
    world
        .scaler
        .answered(now, call, Err(CloudError::Refused("it is kept".into())));

    let next = world.scaler.tick(now, authorization, calls);
    assert!(
        matches!(&next[..], [ScalerRequest::Cloud(ask)] if ask.call == CloudCall::Describe),
        "{next:?}"
    );
}

#[test]
fn unrequested_instance_is_adopted_at_the_minimum_size() {
    let mut world = World::new(2);
    world.want = Some(2);
    world.seconds(5);
    world.launch(1, world.now);
    world.seconds(20);
    assert_eq!(
        (world.calls.as_slice(), world.present()),
        ([3].as_slice(), 3)
    );
    assert_eq!(world.scaler.termination_blocker(&id("i-1")), None);
}

#[test]
fn unrequested_instance_is_adopted_if_the_load_needs_it() {
    let mut world = World::new(5);
    world.desired = 3;
    world.want = Some(5);
    world.seconds(20);
    assert_eq!(
        (world.calls.as_slice(), world.born),
        ([5].as_slice(), 5),
        "nothing new is launched"
    );

    world.launch(1, world.now);
    world.seconds(60);
    assert_eq!(
        world.calls,
        [5],
        "an instance that the load does not need is left to be drained"
    );
}

#[test]
fn lead_time_is_the_median_of_observed_launches() {
    let mut world = World::new(2);
    world.want = Some(2);
    world.seconds(20);
    assert_eq!(
        world.scaler.lead(),
        None,
        "the initial nodes were already serving when first seen"
    );

    world.want = Some(5);
    world.seconds(40);
    assert_eq!(world.scaler.lead(), Some(Duration::from_secs(10)));

    let news = world.scaler.take_launched();
    assert_eq!(news.len(), 3);
    assert!(
        news.iter()
            .all(|times| times.first_reader == Some(Duration::from_secs(10)))
    );
    assert!(world.scaler.take_launched().is_empty());
}

#[test]
fn termination_blocker_is_known_before_a_drain() {
    let mut world = World::new(2);
    world.want = Some(2);
    world.seconds(3);
    assert!(
        world
            .scaler
            .termination_blocker(&id("i-1"))
            .is_some_and(|why| why.contains("its minimum"))
    );

    world.want = Some(3);
    world.seconds(30);
    assert_eq!(world.scaler.termination_blocker(&id("i-1")), None);
}

fn fault_sets() -> impl Strategy<Value = Faults> {
    let calm = Just(Faults::default());
    prop_oneof![
        4 => calm,
        1 => Just(Faults { fails: true, ..Faults::default() }),
        1 => Just(Faults { throttles: true, ..Faults::default() }),
        1 => Just(Faults { half_lists: true, ..Faults::default() }),
        1 => Just(Faults { loses_responses: true, ..Faults::default() }),
        1 => Just(Faults { launches_nothing: true, ..Faults::default() }),
        1 => Just(Faults { registry_down: true, ..Faults::default() }),
    ]
}

#[derive(Debug, Clone)]
enum Step {
    Faults(Faults),
    Want(u32),
    Lease(u64),
    Failover,
    Pass(u32),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let one = prop_oneof![
        fault_sets().prop_map(Step::Faults),
        (2_u32..12).prop_map(Step::Want),
        (1_u64..7).prop_map(Step::Lease),
        Just(Step::Failover),
        (1_u32..40).prop_map(Step::Pass),
    ];
    proptest::collection::vec(one, 1..40)
}

/// Applies a sequence of steps. `World::cloud` asserts that every call fits within the lease and
/// never lowers the desired size.
fn play(story: Vec<Step>) -> Result<(), TestCaseError> {
    let mut world = World::new(2);
    let mut max_wanted = 2;
    for step in story {
        match step {
            Step::Faults(faults) => world.faults = faults,
            Step::Want(nodes) => {
                world.want = Some(nodes);
                max_wanted = max_wanted.max(nodes);
            }
            Step::Lease(seconds) => world.lease = seconds,
            Step::Failover => world.fail_over(),
            Step::Pass(seconds) => world.seconds(seconds),
        }

        prop_assert!(
            world.desired <= max_wanted,
            "{} desired, {max_wanted} wanted at most: {:?}",
            world.desired,
            world.calls
        );
    }

    world.faults = Faults::default();
    world.lease = 5;
    let wanted = world.want.unwrap_or(2).max(world.desired);
    world.want = Some(wanted);
    world.seconds(200);
    prop_assert_eq!((world.desired, world.present()), (wanted, wanted));
    Ok(())
}

proptest! {
    #[test]
    fn desired_size_never_exceeds_the_largest_goal(story in steps()) {
        play(story)?;
    }
}
