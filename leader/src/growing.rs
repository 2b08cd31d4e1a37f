//! From the size that a plan wants to calls to the cloud, and back from the cloud's listing to nodes that launch.
//!
//! - What is asked for is absolute: the instances there are, those on their way, and those that are missing. It is never
//!   lower than what is desired already, so a call that comes twice, or late, does no harm, and a successor that knows
//!   nothing of it decides anew.
//! - An instance that leaves, or does not serve as it should, still has its place in the group: the plan's size comes on
//!   top of it. One that launches counts for the plan as soon as it is asked for, whether its agent speaks yet or not.
//! - More instances than were asked for are no reason to ask for more: only what is *missing* raises the number.
//! - A call that changes something is made while the lease outlasts it, and once the registry has said that its term is the
//!   latest: an orchestrator that was cut off, or held up, asks for nothing and ends nothing.
//! - A listing that failed changes nothing: what was seen last stays, and nothing is asked for on it.

mod counting;
mod launches;
mod outgoing;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{InstanceId, Mono, NodeState, Role, ServerHealth, Token};

use crate::calls::{Asker, Calls};
use crate::cloud::{CALL_WITHIN, CloudAnswer, CloudAsk, CloudCall, CloudError, Group, Instance};
use crate::engine::Metric;
use crate::memory::{back_off, since_when};
use crate::term_check::{Clearance, FencedAnswer, TermCheck};
use crate::{Member, Note};
pub use launches::LaunchTimes;
use launches::Launches;
use outgoing::Outgoing;

/// A listing is good enough to grow on for so long; an older one is made anew first, and decided on again.
const FRESH: Duration = Duration::from_secs(2);

/// So long before a window that may end in growth, a listing is made that will be fresh then: a cloud takes its time.
const AHEAD: Duration = Duration::from_secs(1);

/// What was wanted so long ago is not wanted any more: whoever decides falls silent.
const GOAL_HOLDS: Duration = Duration::from_secs(2);

/// A listing that is so much later than it was due is not acted on.
const LISTED_WITHIN: Duration = Duration::from_secs(5);

/// After a failure; doubled by each further one up to the last. A refusal is not repeated soon.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
const AFTER_REFUSAL: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrowthSettings {
    /// The orchestrator lists its group so often; 5 s.
    pub poll_every: Duration,
    /// An instance that was asked for counts as launching for so long; 10 min.
    pub boot_deadline: Duration,
}

/// What allows this node to act on the cloud.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mandate {
    /// It holds the lease: of this term, until then on its own clock.
    Term { token: Token, until: Mono },
    /// Redis is away, and this node alone may let the cluster grow.
    GrowOnly,
}

/// A member of the role, as the last decision saw it; every one that gossip knows, also those that are gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seat {
    pub instance: Option<InstanceId>,
    /// It is among the nodes that the plan's size counts.
    pub counted: bool,
    pub serves: bool,
    pub has_readers: bool,
    /// It has left service.
    pub is_drained: bool,
}

impl Seat {
    pub fn of(member: &Member, counted: bool) -> Self {
        let load = member.peer.load.as_ref();
        let is_up = load.is_some_and(|load| load.state == NodeState::Active && load.server == ServerHealth::Up);
        Self {
            instance: member.instance().cloned(),
            counted,
            serves: member.is_alive() && is_up,
            has_readers: load.and_then(|load| Metric::Readers.of(load)).is_some_and(|readers| readers > 0.0),
            is_drained: member.is_in(NodeState::Offline),
        }
    }
}

/// What a decision wants, with what it was made from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Goal {
    /// Nodes that are to serve or to launch.
    pub size: u32,
    /// What the load asks for by itself; the size is above it until a window has agreed to less.
    pub load_wants: u32,
    pub seats: Vec<Seat>,
    /// More will be wanted then, if the load stays as it is.
    pub agrees_in: Option<Duration>,
    pub decided: Mono,
    /// [`Growing::listing`] when it was decided. On another one it says nothing: what launched then may be a node by now, and
    /// would be missed twice or counted twice.
    pub listing: Option<u64>,
}

/// What is to be done outside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ask {
    Cloud(CloudAsk),
    /// Whether the registry has this term for the latest of the role; [`Growing::term_checked`] takes the answer.
    CheckTerm {
        number: u64,
        token: Token,
    },
}

/// Of the whole group.
#[derive(Debug)]
struct Listing {
    group: Group,
    at: Mono,
    number: u64,
}

#[derive(Debug)]
pub struct Growing {
    role: Role,
    settings: GrowthSettings,
    mandate: Option<Mandate>,
    /// The registry knows a later term than this one.
    fenced: Option<Token>,
    term: TermCheck,
    goal: Option<Goal>,
    listed: Option<Listing>,
    listings: u64,
    next_listing: Mono,
    listing_failures: u32,
    /// More are desired than are there, since then.
    short_since: Option<Mono>,
    pause_until: Mono,
    failures: u32,
    /// Why the cloud does not do as wanted, and why the registry did not answer the last time.
    problem: Option<Note>,
    registry: Option<Note>,
    launches: Launches,
    outgoing: Outgoing,
    /// Machines of drained nodes, and since when.
    drained: BTreeMap<InstanceId, Mono>,
}

impl Growing {
    pub fn new(role: Role, settings: GrowthSettings) -> Self {
        Self {
            role,
            settings,
            mandate: None,
            fenced: None,
            term: TermCheck::default(),
            goal: None,
            listed: None,
            listings: 0,
            next_listing: Mono::default(),
            listing_failures: 0,
            short_since: None,
            pause_until: Mono::default(),
            failures: 0,
            problem: None,
            registry: None,
            launches: Launches::default(),
            outgoing: Outgoing::default(),
            drained: BTreeMap::new(),
        }
    }

    /// What the decision just made wants; `None` while nothing may be done (a pause, a trial run). It is to be given anew
    /// with every decision, and is forgotten soon after the last one.
    pub fn aim(&mut self, goal: Option<Goal>) {
        if let Some(goal) = &goal {
            if self.listed.is_some() {
                self.launches.look(goal.decided, &goal.seats);
            }
            let drained = goal.seats.iter().filter(|seat| seat.is_drained).filter_map(|seat| seat.instance.clone());
            self.drained = since_when(&self.drained, goal.decided, drained);
        }
        self.goal = goal;
    }

    /// Dead or hopeless instances that others are to take the place of.
    pub fn replace(&mut self, instances: BTreeSet<InstanceId>) {
        let wanted = self.goal.as_ref().map_or(u32::MAX, |goal| goal.size.saturating_sub(self.places_held()));
        self.outgoing.set(instances, wanted);
    }

    /// The newest complete listing, while it is fresh enough to act on, and this node may act.
    pub fn group(&self, now: Mono) -> Option<&Group> {
        self.mandate?;
        self.fresh_listing(now).map(|listing| &listing.group)
    }

    fn fresh_listing(&self, now: Mono) -> Option<&Listing> {
        let is_fresh = |listing: &&Listing| now.since(listing.at) <= self.settings.poll_every + LISTED_WITHIN;
        self.listed.as_ref().filter(is_fresh)
    }

    /// The number of the newest complete listing: what was decided before it says nothing of it.
    pub fn listing(&self) -> Option<u64> {
        self.listed.as_ref().map(|listing| listing.number)
    }

    /// One turn, with what this node may do now.
    pub fn pass_time(&mut self, now: Mono, mandate: Option<Mandate>, calls: &mut Calls) -> Vec<Ask> {
        self.take_mandate(now, mandate, calls);
        let Some(mandate) = self.mandate else { return Vec::new() };
        let mut asks = Vec::new();
        if !calls.lists(Asker::Growing) && (now >= self.next_listing || self.would_be_stale(now)) {
            asks.push(self.list(now, calls));
        }
        asks.extend(self.grow(now, mandate, calls));
        asks.extend(self.end_one(now, mandate, calls));
        asks
    }

    /// The answer to a call for [`Asker::Growing`] or [`Asker::Replacing`].
    pub fn answered(&mut self, now: Mono, call: CloudCall, answer: Result<CloudAnswer, CloudError>) {
        match (call, answer) {
            (CloudCall::Describe, Ok(CloudAnswer::Group(group))) => return self.listed(now, group),
            (CloudCall::Describe, Ok(CloudAnswer::Done)) => {
                return self.not_listed(now, CloudError::Failed("it answers without a listing".to_owned()));
            }
            (CloudCall::Describe, Err(error)) => return self.not_listed(now, error),
            (CloudCall::End { instance, .. }, answer) => {
                self.outgoing.answered(now, instance, answer.err());
                // One that is kept holds no place for another any more: what was decided before that says nothing.
                self.goal.iter_mut().for_each(|goal| goal.listing = None);
            }
            (CloudCall::SetDesired { desired }, Ok(_)) => {
                (self.failures, self.problem) = (0, None);
                if let Some(Listing { group, .. }) = &mut self.listed {
                    group.desired = group.desired.max(desired);
                    self.short_since.get_or_insert(now);
                }
            }
            (CloudCall::SetDesired { .. }, Err(error)) => {
                self.pause_until = now + pause_after(&error, self.failures);
                self.failures = self.failures.saturating_add(1);
                self.problem = Some(Note::CloudFailed(error));
            }
        }
        // Also after a failure: it may have been carried out.
        self.next_listing = now;
    }

    /// The answer to [`Ask::CheckTerm`]. One that nobody waits for changes nothing.
    pub fn term_checked(&mut self, now: Mono, number: u64, answer: FencedAnswer) {
        if !self.term.answered(now, number, &answer) {
            return;
        }
        self.registry = None;
        match answer {
            FencedAnswer::Written => {}
            FencedAnswer::Superseded { .. } => {
                if let Some(Mandate::Term { token, .. }) = self.mandate {
                    self.fenced = Some(token);
                }
                self.problem = Some(Note::TermOver);
            }
            FencedAnswer::Unreachable(why) => self.registry = Some(Note::RegistryAway(why)),
        }
    }

    /// From launch to service, as seen of this group's last launches; `None` before the first.
    pub fn lead(&self) -> Option<Duration> {
        self.launches.lead()
    }

    /// Launches that have come further since this was asked last.
    pub fn take_launched(&mut self) -> Vec<LaunchTimes> {
        self.launches.take_news()
    }

    /// Why the cloud would not let this instance end; such a node is not to be drained. `None` where it would, or where
    /// it is not known.
    pub fn keeps(&self, instance: &InstanceId) -> Option<String> {
        let group = &self.listed.as_ref()?.group;
        let instance = group.instance(instance)?;
        if let Some(why) = &group.keeps {
            return Some(why.clone());
        }
        if instance.protected {
            return Some("the cloud protects it".to_owned());
        }
        // Those on their way out take one off each, which the listing may not show yet.
        let leaving = self.goal.iter().flat_map(|goal| &goal.seats).filter(|seat| !seat.counted);
        let others = leaving.filter_map(|seat| seat.instance.as_ref()).filter(|leaving| **leaving != instance.id);
        let going = others.filter(|leaving| group.instance(leaving).is_some_and(Instance::counts)).count() as u32;
        let left = group.desired.saturating_sub(going);
        (left <= group.min).then(|| format!("the group has {left} desired, and that is its least"))
    }

    /// Whether the cloud lets this instance go at no size of its group.
    pub fn protects(&self, instance: &InstanceId) -> bool {
        let group = self.listed.as_ref().map(|listing| &listing.group);
        group.is_some_and(|group| group.keeps.is_some() || group.instance(instance).is_some_and(|it| it.protected))
    }

    /// What the cloud does not do as it was asked.
    pub fn notes(&self, now: Mono) -> Vec<Note> {
        let problem = self.problem.as_ref().or(self.registry.as_ref()).or(self.outgoing.problem()).cloned();
        let Some(listing) = &self.listed else { return problem.into_iter().collect() };
        let (desired, present) = (listing.group.desired, listing.group.present().count() as u32);
        let seconds = self.short_since.map_or(0, |since| now.since(since).as_secs());
        let count = if present > desired {
            Some(Note::TooMany { present, desired })
        } else {
            let is_overdue = self.short_since.is_some_and(|since| now.since(since) >= self.settings.boot_deadline);
            is_overdue.then_some(Note::LaunchesNone { present, desired, seconds })
        };
        problem.or_else(|| self.at_most(now, listing)).into_iter().chain(count).collect()
    }

    fn take_mandate(&mut self, now: Mono, mandate: Option<Mandate>, calls: &mut Calls) {
        let mandate = mandate.filter(|mandate| match mandate {
            Mandate::Term { token, .. } => self.fenced != Some(*token),
            Mandate::GrowOnly => true,
        });
        let term = |mandate: &Mandate| match mandate {
            Mandate::Term { token, .. } => Some(*token),
            Mandate::GrowOnly => None,
        };
        if self.mandate.as_ref().map(term) != mandate.as_ref().map(term) {
            calls.forget(Asker::Growing);
            calls.forget(Asker::Replacing);
            (self.term, self.goal, self.listed, self.short_since) = (TermCheck::default(), None, None, None);
            (self.next_listing, self.listing_failures) = (now, 0);
            (self.pause_until, self.failures, self.problem, self.registry) = (now, 0, None, None);
            self.outgoing.begin_term(now);
        }
        self.mandate = mandate;
    }

    /// More may be wanted in a moment, and the listing would be too old to grow on.
    fn would_be_stale(&self, now: Mono) -> bool {
        let (Some(goal), Some(listing)) = (&self.goal, &self.listed) else { return false };
        let left = goal.agrees_in.map(|wait| wait.saturating_sub(now.since(goal.decided)));
        let stale = |left: Duration| left <= AHEAD && now.since(listing.at) + left + FRESH / 4 > FRESH;
        self.listing_failures == 0 && now.since(goal.decided) <= GOAL_HOLDS && left.is_some_and(stale)
    }

    /// Asks for what is missing.
    fn grow(&mut self, now: Mono, mandate: Mandate, calls: &mut Calls) -> Option<Ask> {
        let listing = self.listed.as_ref()?;
        let goal = self.goal_on(now, listing);
        let desired = goal.and_then(|goal| self.wanted(now, &listing.group, goal));
        let is_settled = desired.is_none() && (goal.is_some() || self.goal.is_none());
        if is_settled && self.listing_failures == 0 {
            // What failed is not wanted any more, or was done all the same.
            self.problem = None;
        }
        let desired = desired?;
        if calls.acts(Asker::Growing) || now < self.pause_until {
            return None;
        }
        if now.since(listing.at) > FRESH {
            // After a failure the pause before the next one holds.
            let may = !calls.lists(Asker::Growing) && (self.listing_failures == 0 || now >= self.next_listing);
            return may.then(|| self.list(now, calls));
        }
        self.change(now, mandate, Asker::Growing, CloudCall::SetDesired { desired }, calls)
    }

    /// One at a time, and never without a lease.
    fn end_one(&mut self, now: Mono, mandate: Mandate, calls: &mut Calls) -> Option<Ask> {
        let listing = self.fresh_listing(now).filter(|_| mandate != Mandate::GrowOnly)?;
        if calls.acts(Asker::Replacing) {
            return None;
        }
        let instance = self.outgoing.due(now, &listing.group, listing.at)?.clone();
        let decrement = self.is_made_up_for(now, listing, &instance)?;
        self.change(now, mandate, Asker::Replacing, CloudCall::End { instance, decrement }, calls)
    }

    /// A call that changes something, or first the question whether it may.
    fn change(&mut self, now: Mono, mandate: Mandate, by: Asker, call: CloudCall, calls: &mut Calls) -> Option<Ask> {
        let until = match mandate {
            Mandate::GrowOnly => None,
            Mandate::Term { until, .. } if now + CALL_WITHIN >= until => return None,
            Mandate::Term { token, until } => match self.term.clear(now, calls) {
                Clearance::Given => Some(until),
                Clearance::Ask(number) => return Some(Ask::CheckTerm { number, token }),
                Clearance::NotYet => return None,
            },
        };
        Some(Ask::Cloud(calls.make(now, by, self.role, call, until)))
    }

    fn list(&self, now: Mono, calls: &mut Calls) -> Ask {
        Ask::Cloud(calls.make(now, Asker::Growing, self.role, CloudCall::Describe, None))
    }

    fn listed(&mut self, now: Mono, mut group: Group) {
        if self.listing_failures > 0 {
            self.problem = None;
        }
        self.listing_failures = 0;
        self.next_listing = now + self.settings.poll_every;
        let short = group.desired as usize > group.present().count();
        self.short_since = short.then(|| self.short_since.unwrap_or(now));
        self.outgoing.listed(&group);
        self.launches.listed(now, &group, self.settings.boot_deadline);
        for instance in &mut group.instances {
            instance.age = instance.age.or_else(|| self.launches.age(now, &instance.id));
        }
        self.listings += 1;
        self.listed = Some(Listing { group, at: now, number: self.listings });
    }

    fn not_listed(&mut self, now: Mono, error: CloudError) {
        self.problem = Some(Note::CloudFailed(error));
        self.next_listing = now + back_off(FIRST_PAUSE, LONGEST_PAUSE, self.listing_failures);
        self.listing_failures = self.listing_failures.saturating_add(1);
    }
}

fn pause_after(error: &CloudError, failures: u32) -> Duration {
    let pause = back_off(FIRST_PAUSE, LONGEST_PAUSE, failures);
    if matches!(error, CloudError::Refused(_)) { pause.max(AFTER_REFUSAL) } else { pause }
}

#[cfg(test)]
mod tests;
