//! Tests the group scaler against a mock cloud and registry that can fail in various ways.

use std::collections::BTreeMap;

use mtxfleet_wire::RunId;
use proptest::prelude::*;

use super::*;
use crate::cloud::{Instance, InstanceState};

const MAX: u32 = 20;

/// The faults that the mock cloud and registry inject.
#[derive(Debug, Clone, Default, PartialEq)]
struct Mood {
    fails: bool,
    throttles: bool,
    half_lists: bool,
    /// Calls take effect, but their responses are lost.
    mute: bool,
    launches_nothing: bool,
    launches_twice: bool,
    registry_away: bool,
    /// The cloud refuses to terminate any instance.
    keeps: bool,
    /// The cloud refuses to terminate this instance.
    keeps_one: Option<InstanceId>,
}

/// A mock cloud group and registry, with the scaler under test. Instances start serving 10 s after launch.
struct World {
    now: u64,
    growing: Growing,
    term: u64,
    lease: u64,
    /// Whether this node holds the lease. `None` means that Redis is unreachable and the node is in grow-only mode.
    has_lease: Option<bool>,
    want: Option<u32>,
    agrees_in: Option<Duration>,
    mood: Mood,
    desired: u32,
    instances: BTreeMap<InstanceId, (u64, InstanceState)>,
    born: u32,
    leaving: BTreeSet<InstanceId>,
    calls_under_way: Calls,
    highest_term: u64,
    fixed: u32,
    calls: Vec<u32>,
    ended: Vec<InstanceId>,
    listings: u32,
    asked: u32,
    log: Vec<&'static str>,
}

impl World {
    fn new(nodes: u32) -> Self {
        let settings = GrowthSettings { poll_every: Duration::from_secs(5), boot_deadline: Duration::from_secs(60) };
        let mut world = Self {
            now: 1_000,
            growing: Growing::new(Role::Distribution, settings),
            term: 1,
            lease: 5,
            has_lease: Some(true),
            want: None,
            agrees_in: None,
            mood: Mood::default(),
            desired: nodes,
            instances: BTreeMap::new(),
            born: 0,
            leaving: BTreeSet::new(),
            calls_under_way: Calls::default(),
            highest_term: 1,
            fixed: 0,
            calls: Vec::new(),
            ended: Vec::new(),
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
        self.instances.values().filter(|(_, state)| *state != InstanceState::Ending).count() as u32
    }

    fn mandate(&self) -> Option<Mandate> {
        match self.has_lease {
            Some(true) => {
                let token = Token { epoch: self.term, run: RunId(self.term) };
                Some(Mandate::Term { token, until: Mono(Duration::from_secs(self.now + self.lease)) })
            }
            Some(false) => None,
            None => Some(Mandate::GrowOnly),
        }
    }

    fn serves(&self, born: u64) -> bool {
        self.now >= born + 10
    }

    /// Builds a goal as the orchestrator would: the current size, or more if the load needs more.
    fn goal(&self) -> Option<Goal> {
        let want = self.want?;
        let member = |(id, (born, _)): (&InstanceId, &(u64, InstanceState))| {
            let serves = self.serves(*born);
            let counted = serves && !self.leaving.contains(id);
            serves.then(|| Seat {
                instance: Some(id.clone()),
                counted,
                serves: counted,
                has_readers: counted,
                is_drained: false,
            })
        };
        let fixed = Seat { instance: None, counted: true, serves: true, has_readers: true, is_drained: false };
        let mut seats: Vec<Seat> = self.instances.iter().filter_map(member).collect();
        seats.extend(std::iter::repeat_n(fixed, self.fixed as usize));
        let known = seats.iter().filter_map(|seat| seat.instance.clone()).collect();
        let launching = self.growing.launching(self.mono(), &known).len();
        let there = (seats.iter().filter(|seat| seat.counted).count() + launching) as u32;
        let (decided, listing) = (self.mono(), self.growing.listing());
        Some(Goal { size: want.max(there), load_wants: want, seats, agrees_in: self.agrees_in, decided, listing })
    }

    fn second(&mut self) {
        self.now += 1;
        let short = self.desired.saturating_sub(self.present());
        if short > 0 && !self.mood.launches_nothing {
            self.launch(if self.mood.launches_twice { short * 2 } else { short }, self.now);
        }
        let goal = self.goal();
        self.growing.aim(goal);
        while let Some((_, call)) = self.calls_under_way.overdue(self.mono()) {
            self.growing.answered(self.mono(), call, Err(CloudError::TimedOut));
        }
        self.turn();
    }

    /// Executes the scaler's requests until it has no more.
    fn turn(&mut self) {
        let (now, mandate) = (self.mono(), self.mandate());
        let asks = self.growing.pass_time(now, mandate, &mut self.calls_under_way);
        let is_over = asks.is_empty();
        for ask in asks {
            match ask {
                Ask::Cloud(ask) => {
                    let number = ask.number;
                    if let Some(answer) = self.cloud(ask) {
                        let (_, call) = self.calls_under_way.answered(number).expect("the call is in flight");
                        self.growing.answered(now, call, answer);
                    }
                }
                Ask::CheckTerm { number, token } => {
                    let answer = self.registry(token);
                    self.growing.term_checked(now, number, answer);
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

    fn cloud(&mut self, ask: CloudAsk) -> Option<Result<CloudAnswer, CloudError>> {
        assert!(ask.not_after.is_none_or(|until| self.mono() + CALL_WITHIN < until), "the lease outlasts the call");
        self.asked += 1;
        if self.mood.fails {
            return Some(Err(CloudError::Failed("500".into())));
        }
        if self.mood.throttles {
            return Some(Err(CloudError::Throttled("429".into())));
        }
        let done = match ask.call {
            CloudCall::Describe => {
                self.listings += 1;
                if self.mood.half_lists {
                    return Some(Err(CloudError::Incomplete("half".into())));
                }
                CloudAnswer::Group(self.group())
            }
            CloudCall::SetDesired { desired } => {
                self.log.push("set");
                assert!(self.has_lease != Some(false) && desired <= MAX);
                assert!(desired > self.desired || self.calls.contains(&desired), "never lowered");
                self.calls.push(desired);
                self.desired = desired;
                if self.mood.mute {
                    return None;
                }
                CloudAnswer::Done
            }
            CloudCall::End { instance, decrement } => {
                if self.mood.keeps || self.mood.keeps_one.as_ref() == Some(&instance) {
                    return Some(Err(CloudError::Refused("it is kept".into())));
                }
                assert!(!decrement || self.desired > 2, "the group never shrinks below its minimum");
                self.desired -= u32::from(decrement);
                if let Some((_, state)) = self.instances.get_mut(&instance) {
                    *state = InstanceState::Ending;
                }
                self.ended.push(instance);
                if self.mood.mute {
                    return None;
                }
                CloudAnswer::Done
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
        Group { role: Role::Distribution, desired: self.desired, min: 2, max: MAX, instances, keeps: None }
    }

    fn registry(&mut self, token: Token) -> FencedAnswer {
        if self.mood.registry_away {
            return FencedAnswer::Unreachable("away".into());
        }
        self.log.push("term");
        if token.epoch < self.highest_term {
            FencedAnswer::Superseded { epoch: self.highest_term }
        } else {
            FencedAnswer::Written
        }
    }

    fn notes(&self) -> String {
        self.growing.notes(self.mono()).iter().map(|note| format!("{note}\n")).collect()
    }

    /// Simulates another node taking over with a new term and no previous state.
    fn succeed(&mut self) {
        self.term += 1;
        self.highest_term = self.term;
        self.growing = Growing::new(Role::Distribution, self.growing.settings);
        self.calls_under_way = Calls::default();
    }
}

fn id(name: &str) -> InstanceId {
    InstanceId::new(name).expect("valid")
}

#[test]
fn what_is_missing_is_asked_for_once_and_after_the_term_was_checked() {
    let mut world = World::new(2);
    world.want = Some(2);
    world.seconds(20);
    assert_eq!((world.log.len(), world.desired), (0, 2), "no instances are missing");
    world.want = Some(4);
    world.seconds(2);
    assert_eq!(world.log, ["term", "set"], "at the first decision on a new listing");
    world.seconds(60);
    assert_eq!((world.calls.as_slice(), world.desired, world.present()), ([4].as_slice(), 4, 4));
    world.want = Some(5);
    world.seconds(3);
    world.want = Some(7);
    world.seconds(60);
    assert_eq!(world.calls, [4, 5, 7], "the size can grow while other instances launch");
}

#[test]
fn where_a_window_ends_in_growth_the_cloud_was_listed_before_and_is_asked_at_once() {
    for wait in [Duration::from_secs(1), Duration::from_millis(300)] {
        let mut world = World::new(2);
        world.want = Some(2);
        world.seconds(4);
        let before = world.listings;
        world.agrees_in = Some(wait);
        world.second();
        assert_eq!(world.listings, before + 1, "the existing listing would be too old");
        (world.agrees_in, world.want) = (None, Some(3));
        world.second();
        assert_eq!(world.calls, [3], "growth does not wait for a listing");
    }
    let mut world = World::new(2);
    (world.want, world.agrees_in) = (Some(2), Some(Duration::from_secs(30)));
    world.seconds(60);
    assert!(world.listings <= 13, "a long window costs no listings: {}", world.listings);
}

#[test]
fn a_number_is_never_lowered_and_the_most_of_the_group_is_kept() {
    let mut world = World::new(6);
    world.want = Some(3);
    world.seconds(30);
    assert!(world.calls.is_empty());
    world.want = Some(99);
    world.seconds(30);
    assert_eq!(world.calls, [MAX]);
    let notes = world.notes();
    assert!(notes.contains("99 instances are needed, but the cloud group's maximum is 20"), "{notes}");
}

#[test]
fn an_instance_that_leaves_keeps_its_place_until_it_has_ended() {
    let mut world = World::new(3);
    world.want = Some(2);
    world.leaving.insert(id("i-1"));
    world.seconds(20);
    assert!(world.calls.is_empty(), "two serve and two are wanted");
    world.want = Some(3);
    world.seconds(2);
    assert_eq!(world.calls, [4], "three serving instances plus the leaving one");
    world.instances.remove(&id("i-1"));
    world.desired -= 1;
    world.seconds(30);
    assert_eq!((world.calls.as_slice(), world.present()), ([4].as_slice(), 3));
}

#[test]
fn a_group_that_will_be_at_its_least_keeps_all_but_the_one_that_leaves() {
    let mut world = World::new(3);
    world.want = Some(2);
    world.seconds(3);
    assert_eq!(world.growing.keeps(&id("i-1")), None);
    world.leaving.insert(id("i-3"));
    world.seconds(1);
    assert!(world.growing.keeps(&id("i-1")).is_some());
    assert_eq!(world.growing.keeps(&id("i-3")), None);
}

#[test]
fn one_that_ended_itself_and_is_still_listed_is_not_taken_for_one_that_the_cloud_added() {
    let mut world = World::new(3);
    world.want = Some(2);
    world.seconds(20);
    world.leaving.insert(id("i-3"));
    world.desired = 2;
    world.seconds(30);
    assert_eq!(world.calls, [] as [u32; 0]);
    // An instance that the cloud really added is adopted.
    world.launch(1, 0);
    world.seconds(30);
    assert_eq!(world.calls, [3]);
}

#[test]
fn nodes_that_no_cloud_started_are_not_asked_of_it() {
    let mut world = World::new(1);
    world.fixed = 3;
    world.want = Some(6);
    world.seconds(30);
    assert_eq!((world.calls.as_slice(), world.present()), ([3].as_slice(), 3));
}

#[test]
fn a_cloud_that_launches_nothing_is_asked_once_and_told_of() {
    let mut world = World::new(2);
    world.mood.launches_nothing = true;
    world.want = Some(4);
    world.seconds(300);
    assert_eq!(world.calls, [4]);
    let known: BTreeSet<InstanceId> = world.instances.keys().cloned().collect();
    assert!(world.growing.launching(world.mono(), &known).is_empty(), "launches time out");
    assert!(world.notes().contains("has 2 of 4 desired instances and has launched none"), "{}", world.notes());
    world.mood.launches_nothing = false;
    world.seconds(30);
    assert_eq!((world.calls.as_slice(), world.present()), ([4].as_slice(), 4));
}

#[test]
fn a_cloud_that_launches_twice_is_not_asked_for_more() {
    let mut world = World::new(2);
    world.mood.launches_twice = true;
    world.want = Some(4);
    world.seconds(300);
    assert_eq!((world.calls.as_slice(), world.present()), ([4].as_slice(), 6));
    world.want = Some(7);
    world.seconds(60);
    assert_eq!(world.calls, [4, 7], "the request adds one to the actual count, not to the desired size");
}

#[test]
fn instances_whose_agents_never_speak_count_as_launching_until_they_are_judged() {
    let mut world = World::new(2);
    world.want = Some(2);
    world.seconds(2);
    world.launch(1, world.now);
    world.desired = 3;
    world.seconds(6);
    let known: BTreeSet<InstanceId> = [id("i-1"), id("i-2")].into();
    assert_eq!(world.growing.launching(world.mono(), &known).len(), 1);
    world.seconds(70);
    assert_eq!(world.growing.launching(world.mono(), &known).len(), 1, "the instance counts until the replacement decision");
    world.seconds(20);
    assert_eq!(world.growing.launching(world.mono(), &known).len(), 0, "the instance stops counting even if it is not replaced");
}

#[test]
fn half_a_listing_is_no_listing() {
    let mut world = World::new(4);
    world.want = Some(4);
    world.seconds(10);
    world.mood.half_lists = true;
    world.want = Some(6);
    world.seconds(60);
    assert!(world.calls.is_empty());
    assert_eq!(world.notes(), "the cloud's instance listing is incomplete: half\n");
    world.mood.half_lists = false;
    world.seconds(40);
    assert_eq!(world.calls, [6]);
}

#[test]
fn a_cloud_that_fails_or_throttles_is_asked_again_with_growing_pauses() {
    for mood in [Mood { fails: true, ..Mood::default() }, Mood { throttles: true, ..Mood::default() }] {
        let mut world = World::new(2);
        world.want = Some(2);
        world.seconds(10);
        let (before, asked) = (world.listings, world.asked);
        world.mood = mood;
        world.want = Some(3);
        world.seconds(600);
        assert_eq!(world.listings, before, "the mock counts only successful listings");
        let asked = world.asked - asked;
        assert!((8..=25).contains(&asked), "{asked}");
        world.mood = Mood::default();
        world.seconds(61);
        assert_eq!(world.calls, [3]);
    }
}

#[test]
fn a_call_whose_answer_is_lost_is_not_made_twice() {
    let mut world = World::new(2);
    world.want = Some(2);
    world.seconds(10);
    world.want = Some(4);
    world.mood.mute = true;
    world.seconds(30);
    assert_eq!(world.calls, [4]);
    world.mood = Mood::default();
    world.seconds(60);
    assert_eq!((world.calls.as_slice(), world.present()), ([4].as_slice(), 4));
    assert_eq!(world.notes(), "", "the call took effect");
}

#[test]
fn no_call_is_made_on_a_lease_that_may_not_outlast_it() {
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
fn a_successor_decides_anew_whatever_was_asked_for_before_it() {
    for is_heard in [true, false] {
        let mut world = World::new(2);
        world.want = Some(4);
        world.mood = Mood { mute: is_heard, fails: !is_heard, ..Mood::default() };
        world.seconds(3);
        world.mood = Mood::default();
        world.succeed();
        world.seconds(30);
        assert_eq!((world.calls.as_slice(), world.present()), ([4].as_slice(), 4));
    }
}

#[test]
fn one_whose_term_is_over_asks_for_nothing() {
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
fn one_whose_term_is_over_ends_nothing_either() {
    let mut world = World::new(3);
    world.want = Some(3);
    world.seconds(5);
    world.leaving.insert(id("i-2"));
    world.highest_term = 2;
    world.growing.replace([id("i-2")].into());
    world.seconds(30);
    assert!(world.ended.is_empty());
    world.term = 2;
    world.growing.replace([id("i-2")].into());
    world.seconds(30);
    assert_eq!(world.ended, [id("i-2")]);
}

#[test]
fn without_redis_the_one_that_may_lets_the_cluster_grow() {
    let mut world = World::new(2);
    world.want = Some(3);
    world.mood.registry_away = true;
    world.seconds(20);
    assert!(world.calls.is_empty(), "the term cannot be confirmed");
    world.has_lease = None;
    world.seconds(10);
    assert_eq!((world.calls.as_slice(), world.log.as_slice()), ([3].as_slice(), ["set"].as_slice()));
}

#[test]
fn a_wish_that_is_not_renewed_is_no_wish() {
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
fn a_dead_instance_is_ended_once_and_another_takes_its_place() {
    let mut world = World::new(3);
    world.want = Some(3);
    world.seconds(5);
    world.leaving.insert(id("i-2"));
    world.growing.replace([id("i-2"), id("i-99")].into());
    world.seconds(30);
    assert_eq!((world.ended.as_slice(), world.calls.len()), ([id("i-2")].as_slice(), 0));
    assert_eq!((world.desired, world.present()), (3, 3));
}

#[test]
fn a_dead_instance_is_replaced_also_where_nobody_decides_on_a_size() {
    let mut world = World::new(3);
    world.seconds(5);
    world.growing.replace([id("i-2")].into());
    world.seconds(30);
    assert_eq!((world.ended.as_slice(), world.desired, world.present()), ([id("i-2")].as_slice(), 3, 3));
}

#[test]
fn an_ill_instance_in_whose_stead_another_was_launched_is_ended_with_decrement() {
    let mut world = World::new(3);
    world.want = Some(3);
    world.seconds(5);
    world.leaving.insert(id("i-2"));
    world.seconds(30);
    assert_eq!((world.calls.as_slice(), world.present()), ([4].as_slice(), 4), "a substitute was launched for the unhealthy instance");
    world.growing.replace([id("i-2")].into());
    world.seconds(60);
    assert_eq!((world.ended.as_slice(), world.desired, world.present()), ([id("i-2")].as_slice(), 3, 3));
    assert_eq!((world.calls.len(), world.born), (1, 4), "exactly one substitute was launched");
}

#[test]
fn a_cloud_that_does_not_answer_when_told_to_end_an_instance_is_told_to_people() {
    let mut world = World::new(3);
    world.want = Some(3);
    world.seconds(5);
    world.mood.mute = true;
    world.leaving.insert(id("i-2"));
    world.growing.replace([id("i-2")].into());
    world.seconds(30);
    assert!(world.notes().starts_with("cannot terminate i-2:"), "{}", world.notes());
    world.mood.mute = false;
    world.growing.replace(BTreeSet::new());
    world.seconds(60);
    assert_eq!((world.ended.as_slice(), world.desired, world.present()), ([id("i-2")].as_slice(), 3, 3));
    assert_eq!(world.notes(), "", "the instance is gone");
}

#[test]
fn an_instance_that_the_cloud_keeps_holds_up_no_other() {
    let mut world = World::new(4);
    world.want = Some(4);
    world.seconds(5);
    world.mood.keeps_one = Some(id("i-1"));
    world.leaving.extend([id("i-1"), id("i-3")]);
    world.growing.replace([id("i-1"), id("i-3")].into());
    world.seconds(120);
    assert_eq!(world.ended.as_slice(), [id("i-3")].as_slice());
}

#[test]
fn a_dead_instance_that_the_cloud_keeps_is_made_up_for_and_ended_with_decrement_when_it_may() {
    let mut world = World::new(3);
    world.want = Some(3);
    world.seconds(5);
    world.mood.keeps = true;
    world.leaving.insert(id("i-2"));
    world.growing.replace([id("i-2")].into());
    world.seconds(30);
    assert_eq!((world.calls.as_slice(), world.present(), world.ended.len()), ([4].as_slice(), 4, 0));
    world.mood.keeps = false;
    world.seconds(90);
    assert_eq!((world.ended.as_slice(), world.desired, world.present()), ([id("i-2")].as_slice(), 3, 3));
    assert_eq!((world.calls.len(), world.born), (1, 4), "exactly one substitute was launched");
}

#[test]
fn for_an_instance_that_the_cloud_keeps_none_is_launched_beside_the_one_that_came_in_its_stead() {
    let mut world = World::new(3);
    world.want = Some(3);
    world.seconds(5);
    world.leaving.insert(id("i-2"));
    world.seconds(30);
    assert_eq!(world.calls, [4], "a substitute was launched for the unhealthy instance");
    world.growing.next_listing = Mono::default();
    world.second();

    // The goal counts the slot reserved for a replacement. The cloud then refuses to terminate, and the next listing
    // has not arrived yet.
    world.growing.replace([id("i-2")].into());
    let (goal, now, mandate) = (world.goal(), world.mono(), world.mandate());
    world.growing.aim(goal);
    let calls = &mut world.calls_under_way;
    let first = world.growing.pass_time(now, mandate, calls);
    let [Ask::CheckTerm { number, .. }] = first[..] else { panic!("{first:?}") };
    world.growing.term_checked(now, number, FencedAnswer::Written);
    let second = world.growing.pass_time(now, mandate, calls);
    let [Ask::Cloud(end)] = &second[..] else { panic!("{second:?}") };
    let (_, call) = calls.answered(end.number).expect("the call is in flight");
    world.growing.answered(now, call, Err(CloudError::Refused("it is kept".into())));
    let next = world.growing.pass_time(now, mandate, calls);
    assert!(matches!(&next[..], [Ask::Cloud(ask)] if ask.call == CloudCall::Describe), "{next:?}");
}

#[test]
fn what_was_launched_unasked_is_taken_into_the_number_where_none_could_be_drained_otherwise() {
    let mut world = World::new(2);
    world.want = Some(2);
    world.seconds(5);
    world.launch(1, world.now);
    world.seconds(20);
    assert_eq!((world.calls.as_slice(), world.present()), ([3].as_slice(), 3));
    assert_eq!(world.growing.keeps(&id("i-1")), None);
}

#[test]
fn what_was_launched_unasked_and_is_wanted_is_taken_into_the_number() {
    let mut world = World::new(5);
    (world.desired, world.want) = (3, Some(5));
    world.seconds(20);
    assert_eq!((world.calls.as_slice(), world.born), ([5].as_slice(), 5), "nothing new is launched");
    world.launch(1, world.now);
    world.seconds(60);
    assert_eq!(world.calls, [5], "an instance that the load does not need is left to be drained");
}

#[test]
fn the_lead_is_the_median_of_the_launches_that_were_watched() {
    let mut world = World::new(2);
    world.want = Some(2);
    world.seconds(20);
    assert_eq!(world.growing.lead(), None, "the initial nodes were already serving when first seen");
    world.want = Some(5);
    world.seconds(40);
    assert_eq!(world.growing.lead(), Some(Duration::from_secs(10)));
    let news = world.growing.take_launched();
    assert_eq!(news.len(), 3);
    assert!(news.iter().all(|times| times.first_reader == Some(Duration::from_secs(10))));
    assert!(world.growing.take_launched().is_empty());
}

#[test]
fn what_the_cloud_would_not_end_is_known_before_it_is_drained() {
    let mut world = World::new(2);
    world.want = Some(2);
    world.seconds(3);
    assert!(world.growing.keeps(&id("i-1")).is_some_and(|why| why.contains("its minimum")));
    world.want = Some(3);
    world.seconds(30);
    assert_eq!(world.growing.keeps(&id("i-1")), None);
}

fn moods() -> impl Strategy<Value = Mood> {
    let calm = Just(Mood::default());
    prop_oneof![
        4 => calm,
        1 => Just(Mood { fails: true, ..Mood::default() }),
        1 => Just(Mood { throttles: true, ..Mood::default() }),
        1 => Just(Mood { half_lists: true, ..Mood::default() }),
        1 => Just(Mood { mute: true, ..Mood::default() }),
        1 => Just(Mood { launches_nothing: true, ..Mood::default() }),
        1 => Just(Mood { registry_away: true, ..Mood::default() }),
    ]
}

#[derive(Debug, Clone)]
enum Happens {
    Mood(Mood),
    Want(u32),
    Lease(u64),
    Succession,
    Pass(u32),
}

fn happenings() -> impl Strategy<Value = Vec<Happens>> {
    let one = prop_oneof![
        moods().prop_map(Happens::Mood),
        (2_u32..12).prop_map(Happens::Want),
        (1_u64..7).prop_map(Happens::Lease),
        Just(Happens::Succession),
        (1_u32..40).prop_map(Happens::Pass),
    ];
    proptest::collection::vec(one, 1..40)
}

/// Applies a sequence of steps. `World::cloud` asserts that every call fits within the lease and never lowers the
/// desired size.
fn play(story: Vec<Happens>) -> Result<(), TestCaseError> {
    let mut world = World::new(2);
    let mut most = 2;
    for happens in story {
        match happens {
            Happens::Mood(mood) => world.mood = mood,
            Happens::Want(nodes) => {
                world.want = Some(nodes);
                most = most.max(nodes);
            }
            Happens::Lease(seconds) => world.lease = seconds,
            Happens::Succession => world.succeed(),
            Happens::Pass(seconds) => world.seconds(seconds),
        }
        prop_assert!(world.desired <= most, "{} desired, {most} wanted at most: {:?}", world.desired, world.calls);
    }
    world.mood = Mood::default();
    world.lease = 5;
    let wanted = world.want.unwrap_or(2).max(world.desired);
    world.want = Some(wanted);
    world.seconds(200);
    prop_assert_eq!((world.desired, world.present()), (wanted, wanted));
    Ok(())
}

proptest! {
    #[test]
    fn whatever_fails_the_cloud_is_never_asked_for_more_than_was_ever_wanted(story in happenings()) {
        play(story)?;
    }
}
