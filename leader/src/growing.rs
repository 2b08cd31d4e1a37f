//! Turns the size in a plan into cloud calls, and reports the instances that are still launching back to the engine.
//!
//! - The requested size is absolute: existing instances, plus launching ones, plus missing ones. It is never lower than
//!   the group's current desired size, so duplicate or late calls are harmless and a new orchestrator needs no history.
//! - A draining or unhealthy instance still occupies a slot in the group, so it is added to the plan's size. A
//!   launching instance counts towards the plan as soon as it is requested, even before its agent joins.
//! - Only *missing* capacity raises the requested size. Having more instances than requested does not.
//! - A call that changes the group requires a lease that outlasts the call, and confirmation from the registry that the
//!   term is the latest. A partitioned or stalled orchestrator therefore launches and terminates nothing.
//! - If listing the group fails, the previous listing is kept, but nothing is requested based on it.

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

/// The maximum age of a listing on which growth is based. An older listing is refreshed first, and the decision is made
/// again.
const FRESH: Duration = Duration::from_secs(2);

/// The group is listed this long before a scale-up window ends, so that a fresh listing is ready despite the cloud's
/// latency.
const AHEAD: Duration = Duration::from_secs(1);

/// A goal expires after this long, in case the orchestrator has stopped making decisions.
const GOAL_HOLDS: Duration = Duration::from_secs(2);

/// The last listing is no longer used once the next one is overdue by this long.
const LISTED_WITHIN: Duration = Duration::from_secs(5);

/// The delay after the first failure. It doubles with each failure, up to `MAX_BACKOFF`. After a refusal, the delay is
/// at least `REFUSAL_BACKOFF`.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
const AFTER_REFUSAL: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrowthSettings {
    /// How often the orchestrator lists its group. The default is 5 s.
    pub poll_every: Duration,
    /// How long a requested instance counts as launching. The default is 10 minutes.
    pub boot_deadline: Duration,
}

/// This node's authorization to change the cloud group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mandate {
    /// The node holds the lease with this token. `until` is its expiry on the node's own clock.
    Term { token: Token, until: Mono },
    /// Redis is unreachable, and this node is the only one that may grow the cluster.
    GrowOnly,
}

/// A member of the role at the time of the last decision. Every member known to gossip has one, including dead and
/// drained members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seat {
    pub instance: Option<InstanceId>,
    /// Whether the member counts towards the plan's size.
    pub counted: bool,
    pub serves: bool,
    pub has_readers: bool,
    /// Whether the member has left service.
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

/// The target size from one decision, and the state on which it was based.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Goal {
    /// The desired number of serving and launching nodes.
    pub size: u32,
    /// The number of nodes that the load alone requires. `size` stays higher until the down window has passed.
    pub load_wants: u32,
    pub seats: Vec<Seat>,
    /// The time until the engine will request more nodes, if the load stays the same.
    pub agrees_in: Option<Duration>,
    pub decided: Mono,
    /// The value of [`GroupScaler::listing`] when the decision was made. The goal is invalid for any other listing,
    /// because an instance may have joined in between and would be counted twice or not at all.
    pub listing: Option<u64>,
}

/// A request that the caller must execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ask {
    Cloud(CloudAsk),
    /// Asks the registry whether this term is still the role's latest. Pass the response to
    /// [`GroupScaler::term_checked`].
    CheckTerm {
        number: u64,
        token: Token,
    },
}

/// A complete listing of the group, with its time and sequence number.
#[derive(Debug)]
struct Listing {
    group: Group,
    at: Mono,
    number: u64,
}

/// Keeps one role's cloud group at the size that the orchestrator decides, and terminates instances that must be
/// replaced.
#[derive(Debug)]
pub struct Growing {
    role: Role,
    settings: GrowthSettings,
    mandate: Option<Mandate>,
    /// A token that the registry has reported as superseded.
    fenced: Option<Token>,
    term: TermCheck,
    goal: Option<Goal>,
    listed: Option<Listing>,
    listings: u64,
    next_listing: Mono,
    listing_failures: u32,
    /// Since when the group has had fewer instances than its desired size.
    short_since: Option<Mono>,
    pause_until: Mono,
    failures: u32,
    /// The latest cloud problem. `registry` holds the latest registry failure.
    problem: Option<Note>,
    registry: Option<Note>,
    launches: Launches,
    outgoing: Outgoing,
    /// The instances of drained nodes, each with the time when it was first seen drained.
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

    /// Sets the goal from the latest decision, or `None` if the role is paused or in a dry run. Call this after every
    /// decision, because a goal expires quickly.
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

    /// Sets the instances to replace, because they are dead or have asked to be replaced.
    pub fn replace(&mut self, instances: BTreeSet<InstanceId>) {
        let wanted = self.goal.as_ref().map_or(u32::MAX, |goal| goal.size.saturating_sub(self.places_held()));
        self.outgoing.set(instances, wanted);
    }

    /// Returns the newest complete listing, if it is recent enough and this node is authorized to act.
    pub fn group(&self, now: Mono) -> Option<&Group> {
        self.mandate?;
        self.fresh_listing(now).map(|listing| &listing.group)
    }

    fn fresh_listing(&self, now: Mono) -> Option<&Listing> {
        let is_fresh = |listing: &&Listing| now.since(listing.at) <= self.settings.poll_every + LISTED_WITHIN;
        self.listed.as_ref().filter(is_fresh)
    }

    /// Returns the sequence number of the newest complete listing. Goals decided before that listing do not apply to
    /// it.
    pub fn listing(&self) -> Option<u64> {
        self.listed.as_ref().map(|listing| listing.number)
    }

    /// Advances the time, updates this node's authorization, and returns the requests that are due.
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

    /// Handles the response to a call made for [`Caller::ScaleUp`] or [`Caller::Replacing`].
    pub fn answered(&mut self, now: Mono, call: CloudCall, answer: Result<CloudAnswer, CloudError>) {
        match (call, answer) {
            (CloudCall::Describe, Ok(CloudAnswer::Group(group))) => return self.listed(now, group),
            (CloudCall::Describe, Ok(CloudAnswer::Done)) => {
                return self.not_listed(now, CloudError::Failed("the response contains no instance listing".to_owned()));
            }
            (CloudCall::Describe, Err(error)) => return self.not_listed(now, error),
            (CloudCall::End { instance, .. }, answer) => {
                self.outgoing.answered(now, instance, answer.err());
                // If the cloud refused, the instance no longer reserves a slot for its replacement. Invalidate the
                // goal, which assumed that it did.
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
        // List the group again even after a failure, because the call may have taken effect.
        self.next_listing = now;
    }

    /// Handles the response to [`ScalerRequest::CheckTerm`]. Responses to abandoned checks are ignored.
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

    /// Returns the typical time from launch to service for recent launches, or `None` if none has been measured.
    pub fn lead(&self) -> Option<Duration> {
        self.launches.lead()
    }

    /// Returns the launches that have progressed since the last call.
    pub fn take_launched(&mut self) -> Vec<LaunchTimes> {
        self.launches.take_news()
    }

    /// Returns the reason why the cloud would refuse to terminate this instance, in which case its node must not be
    /// drained. Returns `None` if termination is allowed or the instance is unknown.
    pub fn keeps(&self, instance: &InstanceId) -> Option<String> {
        let group = &self.listed.as_ref()?.group;
        let instance = group.instance(instance)?;
        if let Some(why) = &group.keeps {
            return Some(why.clone());
        }
        if instance.protected {
            return Some("the instance is protected from termination".to_owned());
        }
        // Each instance that is leaving will decrement the desired size, which the listing may not show yet.
        let leaving = self.goal.iter().flat_map(|goal| &goal.seats).filter(|seat| !seat.counted);
        let others = leaving.filter_map(|seat| seat.instance.as_ref()).filter(|leaving| **leaving != instance.id);
        let going = others.filter(|leaving| group.instance(leaving).is_some_and(Instance::counts)).count() as u32;
        let left = group.desired.saturating_sub(going);
        (left <= group.min).then(|| format!("the group's desired size is {left}, which is its minimum"))
    }

    /// Whether the cloud would refuse to terminate this instance regardless of the group's size.
    pub fn protects(&self, instance: &InstanceId) -> bool {
        let group = self.listed.as_ref().map(|listing| &listing.group);
        group.is_some_and(|group| group.keeps.is_some() || group.instance(instance).is_some_and(|it| it.protected))
    }

    /// Returns notes that describe where the cloud group differs from what was requested.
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

    /// Whether the engine is about to request more nodes and the listing would be too old by then.
    fn would_be_stale(&self, now: Mono) -> bool {
        let (Some(goal), Some(listing)) = (&self.goal, &self.listed) else { return false };
        let left = goal.agrees_in.map(|wait| wait.saturating_sub(now.since(goal.decided)));
        let stale = |left: Duration| left <= AHEAD && now.since(listing.at) + left + FRESH / 4 > FRESH;
        self.listing_failures == 0 && now.since(goal.decided) <= GOAL_HOLDS && left.is_some_and(stale)
    }

    /// Requests the missing instances.
    fn grow(&mut self, now: Mono, mandate: Mandate, calls: &mut Calls) -> Option<Ask> {
        let listing = self.listed.as_ref()?;
        let goal = self.goal_on(now, listing);
        let desired = goal.and_then(|goal| self.wanted(now, &listing.group, goal));
        let is_settled = desired.is_none() && (goal.is_some() || self.goal.is_none());
        if is_settled && self.listing_failures == 0 {
            // The failed request is no longer needed, or it took effect despite the error.
            self.problem = None;
        }
        let desired = desired?;
        if calls.acts(Asker::Growing) || now < self.pause_until {
            return None;
        }
        if now.since(listing.at) > FRESH {
            // After a failed listing, wait for the backoff before listing again.
            let may = !calls.lists(Asker::Growing) && (self.listing_failures == 0 || now >= self.next_listing);
            return may.then(|| self.list(now, calls));
        }
        self.change(now, mandate, Asker::Growing, CloudCall::SetDesired { desired }, calls)
    }

    /// Terminates one instance that is due for replacement. This always requires a lease.
    fn end_one(&mut self, now: Mono, mandate: Mandate, calls: &mut Calls) -> Option<Ask> {
        let listing = self.fresh_listing(now).filter(|_| mandate != Mandate::GrowOnly)?;
        if calls.acts(Asker::Replacing) {
            return None;
        }
        let instance = self.outgoing.due(now, &listing.group, listing.at)?.clone();
        let decrement = self.is_made_up_for(now, listing, &instance)?;
        self.change(now, mandate, Asker::Replacing, CloudCall::End { instance, decrement }, calls)
    }

    /// Returns a call that changes the group, or the term check that must succeed first.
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
