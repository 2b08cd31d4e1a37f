//! Turns the size in a plan into cloud calls, and reports the instances that are still launching
//! back to the engine.
//!
//! - The requested size is absolute: existing instances, plus launching ones, plus missing ones. It
//!   is never lower than the group's current desired size, so duplicate or late calls are harmless
//!   and a new orchestrator needs no history.
//! - A draining or unhealthy instance still occupies a slot in the group, so it is added to the
//!   plan's size. A launching instance counts towards the plan as soon as it is requested, even
//!   before its agent joins.
//! - Only *missing* capacity raises the requested size. Having more instances than requested does
//!   not.
//! - A call that changes the group requires a lease that outlasts the call, and confirmation from
//!   the registry that the term is the latest. A partitioned or stalled orchestrator therefore
//!   launches and terminates nothing.
//! - If listing the group fails, the previous listing is kept, but nothing is requested based on
//!   it.

mod counting;
mod launches;
mod outgoing;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{Backoff, InstanceId, Mono, NodeState, Role, ServerHealth, Token};

use crate::calls::{Caller, Calls};
use crate::cloud::{
    CALL_TIMEOUT, CloudCall, CloudError, CloudRequest, CloudResponse, Group, Instance,
};
use crate::engine::Metric;
use crate::term_check::{Clearance, FencedResponse, TermCheck};
use crate::tracking::present_since;
use crate::{Member, Note};
pub use launches::LaunchTimes;
use launches::Launches;
use outgoing::Outgoing;

/// The maximum age of the cloud group's listing when it is used to launch instances. If the listing
/// is older, it is refreshed first and the scaling decision is made again.
const MAX_LISTING_AGE: Duration = Duration::from_secs(2);

/// The cloud group is listed this long before a scale-up window ends, so that a fresh listing is
/// ready when the window ends despite the cloud's latency.
const PREFETCH_LEAD: Duration = Duration::from_secs(1);

/// The scaler's target size ([`Goal`]) expires after this long, in case the orchestrator has
/// stopped making decisions.
const GOAL_TTL: Duration = Duration::from_secs(2);

/// The last listing of the cloud group is no longer used once the next listing is overdue by this
/// long.
const LISTING_GRACE: Duration = Duration::from_secs(5);

/// The retry delay after the first failed cloud call. It doubles with each failure, up to
/// `MAX_BACKOFF`. If the cloud refused the call, the delay is at least `REFUSAL_BACKOFF`.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
const REFUSAL_BACKOFF: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrowthSettings {
    /// How often the orchestrator lists its group. The default is 5 s.
    pub poll_interval: Duration,
    /// How long a requested instance counts as launching. The default is 10 minutes.
    pub boot_deadline: Duration,
}

/// This node's authorization to change the cloud group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScalingAuthorization {
    /// The node holds the orchestrator's lease with this fencing token. `until` is the lease's
    /// expiry on the node's own clock.
    Term { token: Token, until: Mono },
    /// Redis is unreachable, and this node is the only one that may grow the cluster.
    GrowOnly,
}

/// The status of one member of the role at the time of the last decision. There is a `MemberStatus`
/// for every member known to gossip, including dead and drained members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    pub instance: Option<InstanceId>,
    /// Whether the member counts towards the plan's size.
    pub counted: bool,
    pub serves: bool,
    pub has_readers: bool,
    /// Whether the member has left service.
    pub is_drained: bool,
}

impl MemberStatus {
    pub fn from_member(member: &Member, counted: bool) -> Self {
        let load = member.peer.load.as_ref();
        let is_up = load
            .is_some_and(|load| load.state == NodeState::Active && load.server == ServerHealth::Up);
        Self {
            instance: member.instance().cloned(),
            counted,
            serves: member.is_alive() && is_up,
            has_readers: load
                .and_then(|load| Metric::Readers.value_in(load))
                .is_some_and(|readers| readers > 0.0),
            is_drained: member.is_in(NodeState::Offline),
        }
    }
}

/// The target size from one decision, and the state on which it was based.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Goal {
    /// The desired number of serving and launching nodes.
    pub size: u32,
    /// The number of nodes that the load alone requires. When the load falls, `size` stays higher
    /// than this until the scale-down window has passed.
    pub load_wants: u32,
    pub members: Vec<MemberStatus>,
    /// The time until the engine will request more nodes, if the load stays the same.
    pub grows_in: Option<Duration>,
    pub decided: Mono,
    /// The sequence number of the cloud group's listing on which the decision was based
    /// ([`GroupScaler::listing`]).
    ///
    /// The goal is invalid for any other listing. An instance may have joined between the two
    /// listings, and would then be counted twice or not at all.
    pub listing: Option<u64>,
}

/// A request that the caller must execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScalerRequest {
    Cloud(CloudRequest),
    /// Asks the registry whether this node is still the role's most recently elected orchestrator.
    /// Pass the response to [`GroupScaler::term_checked`].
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

/// Keeps one role's cloud group at the size that the orchestrator decides, and terminates instances
/// that must be replaced.
#[derive(Debug)]
pub struct GroupScaler {
    role: Role,
    settings: GrowthSettings,
    authorization: Option<ScalingAuthorization>,
    /// This node's fencing token, if the registry has reported that a later orchestrator has
    /// superseded it.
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

impl GroupScaler {
    pub fn new(role: Role, settings: GrowthSettings) -> Self {
        Self {
            role,
            settings,
            authorization: None,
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

    /// Sets the target size from the latest scaling decision, or `None` if scaling is paused or in
    /// a dry run. Call this after every decision, because the target expires quickly.
    pub fn set_goal(&mut self, goal: Option<Goal>) {
        if let Some(goal) = &goal {
            if self.listed.is_some() {
                self.launches.sample(goal.decided, &goal.members);
            }
            let drained = goal
                .members
                .iter()
                .filter(|seat| seat.is_drained)
                .filter_map(|seat| seat.instance.as_ref());
            // A node that terminates its instance leaves gossip before the listing shows that.
            let gone = self.drained.keys().filter(|id| {
                let is_listed = self.launches.age(goal.decided, id).is_some();
                let mut members = goal.members.iter();
                is_listed && members.all(|seat| seat.instance.as_ref() != Some(id))
            });
            self.drained = present_since(&self.drained, goal.decided, drained.chain(gone).cloned());
        }
        self.goal = goal;
    }

    /// Sets the instances to replace, because they are dead or have asked to be replaced.
    pub fn replace(&mut self, instances: BTreeSet<InstanceId>) {
        let wanted = self.goal.as_ref().map_or(u32::MAX, |goal| {
            goal.size.saturating_sub(self.reserved_slots())
        });
        self.outgoing.set(instances, wanted);
    }

    /// Returns the newest complete listing of the cloud group, if it is recent enough and this node
    /// is authorized to change the group.
    pub fn group(&self, now: Mono) -> Option<&Group> {
        self.authorization?;
        self.fresh_listing(now).map(|listing| &listing.group)
    }

    fn fresh_listing(&self, now: Mono) -> Option<&Listing> {
        let is_fresh = |listing: &&Listing| {
            now.since(listing.at) <= self.settings.poll_interval + LISTING_GRACE
        };
        self.listed.as_ref().filter(is_fresh)
    }

    /// Returns the sequence number of the newest complete listing of the cloud group. A target size
    /// that was decided before that listing is not applied to it.
    pub fn listing(&self) -> Option<u64> {
        self.listed.as_ref().map(|listing| listing.number)
    }

    /// Advances the time, updates this node's authorization, and returns the requests that are due.
    pub fn tick(
        &mut self,
        now: Mono,
        authorization: Option<ScalingAuthorization>,
        calls: &mut Calls,
    ) -> Vec<ScalerRequest> {
        self.set_authorization(now, authorization, calls);
        let Some(authorization) = self.authorization else {
            return Vec::new();
        };

        let mut requests = Vec::new();
        if !calls.is_listing(Caller::ScaleUp)
            && (now >= self.next_listing || self.would_be_stale(now))
        {
            requests.push(self.list(now, calls));
        }

        requests.extend(self.grow(now, authorization, calls));
        requests.extend(self.terminate_next(now, authorization, calls));
        requests
    }

    /// Handles the cloud's response to a call that lists or grows the group ([`Caller::ScaleUp`]),
    /// or terminates an instance to replace it ([`Caller::Replacing`]).
    pub fn answered(
        &mut self,
        now: Mono,
        call: CloudCall,
        answer: Result<CloudResponse, CloudError>,
    ) {
        match (call, answer) {
            (CloudCall::Describe, Ok(CloudResponse::Group(group))) => {
                return self.on_listing(now, group);
            }
            (CloudCall::Describe, Ok(CloudResponse::Done)) => {
                return self.on_listing_error(
                    now,
                    CloudError::Failed("the response contains no instance listing".to_owned()),
                );
            }
            (CloudCall::Describe, Err(error)) => return self.on_listing_error(now, error),
            (CloudCall::End { instance, .. }, answer) => {
                self.outgoing.answered(now, instance, answer.err());
                // If the cloud refused to terminate the instance, no replacement will be launched
                // for it. The target size assumed that replacement, so invalidate the target.
                self.goal.iter_mut().for_each(|goal| goal.listing = None);
            }
            (CloudCall::SetDesired { desired }, Ok(_)) => {
                self.failures = 0;
                self.problem = None;
                if let Some(Listing { group, .. }) = &mut self.listed {
                    group.desired = group.desired.max(desired);
                    self.short_since.get_or_insert(now);
                }
            }
            (CloudCall::SetDesired { .. }, Err(error)) => {
                self.pause_until = now + backoff_after(&error, self.failures);
                self.failures = self.failures.saturating_add(1);
                self.problem = Some(Note::CloudFailed(error));
            }
        }

        // List the group again even after a failure, because the call may have taken effect.
        self.next_listing = now;
    }

    /// Handles the registry's answer to whether this node is still the orchestrator
    /// ([`ScalerRequest::CheckTerm`]). Answers to abandoned requests are ignored.
    pub fn term_checked(&mut self, now: Mono, number: u64, answer: FencedResponse) {
        if !self.term.answered(now, number, &answer) {
            return;
        }
        self.registry = None;

        match answer {
            FencedResponse::Written => {}
            FencedResponse::Superseded { .. } => {
                if let Some(ScalingAuthorization::Term { token, .. }) = self.authorization {
                    self.fenced = Some(token);
                }
                self.problem = Some(Note::TermOver);
            }
            FencedResponse::Unreachable(why) => {
                self.registry = Some(Note::RegistryUnreachable(why))
            }
        }
    }

    /// Returns the typical time from launch to service for recent launches, or `None` if none has
    /// been measured.
    pub fn lead(&self) -> Option<Duration> {
        self.launches.lead()
    }

    /// Returns the timings of the instances that have reached a new launch milestone, such as
    /// joining the fleet, since the last call.
    pub fn take_launched(&mut self) -> Vec<LaunchTimes> {
        self.launches.take_updates()
    }

    /// Returns the reason why the cloud would refuse to terminate this instance, in which case its
    /// node must not be drained. Returns `None` if termination is allowed or the instance is
    /// unknown.
    pub fn termination_blocker(&self, instance: &InstanceId) -> Option<String> {
        let group = &self.listed.as_ref()?.group;
        let instance = group.instance(instance)?;
        if let Some(why) = &group.termination_blocker {
            return Some(why.clone());
        }
        if instance.protected {
            return Some("the instance is protected from termination".to_owned());
        }

        // Every other instance that is leaving will lower the group's desired size by one. The
        // listing may not show that yet, so subtract those instances here.
        let leaving = self
            .goal
            .iter()
            .flat_map(|goal| &goal.members)
            .filter(|seat| !seat.counted);
        let others = leaving
            .filter_map(|seat| seat.instance.as_ref())
            .filter(|leaving| **leaving != instance.id);
        let going = others
            .filter(|leaving| group.instance(leaving).is_some_and(Instance::counts))
            .count() as u32;
        let left = group.desired.saturating_sub(going);

        (left <= group.min)
            .then(|| format!("the group's desired size is {left}, which is its minimum"))
    }

    /// Whether the cloud would refuse to terminate this instance regardless of the group's size.
    pub fn protects(&self, instance: &InstanceId) -> bool {
        let group = self.listed.as_ref().map(|listing| &listing.group);
        group.is_some_and(|group| {
            group.termination_blocker.is_some()
                || group.instance(instance).is_some_and(|it| it.protected)
        })
    }

    /// Returns notes that describe where the cloud group differs from what was requested.
    pub fn notes(&self, now: Mono) -> Vec<Note> {
        let problem = self
            .problem
            .as_ref()
            .or(self.registry.as_ref())
            .or(self.outgoing.problem())
            .cloned();
        let Some(listing) = &self.listed else {
            return problem.into_iter().collect();
        };

        let desired = listing.group.desired;
        let present = listing.group.present().count() as u32;
        let seconds = self
            .short_since
            .map_or(0, |since| now.since(since).as_secs());
        let count = if present > desired {
            Some(Note::TooMany { present, desired })
        } else {
            let is_overdue = self
                .short_since
                .is_some_and(|since| now.since(since) >= self.settings.boot_deadline);
            is_overdue.then_some(Note::LaunchesNone {
                present,
                desired,
                seconds,
            })
        };

        problem
            .or_else(|| self.max_size_note(now, listing))
            .into_iter()
            .chain(count)
            .collect()
    }

    fn set_authorization(
        &mut self,
        now: Mono,
        authorization: Option<ScalingAuthorization>,
        calls: &mut Calls,
    ) {
        let authorization = authorization.filter(|authorization| match authorization {
            ScalingAuthorization::Term { token, .. } => self.fenced != Some(*token),
            ScalingAuthorization::GrowOnly => true,
        });
        let term = |authorization: &ScalingAuthorization| match authorization {
            ScalingAuthorization::Term { token, .. } => Some(*token),
            ScalingAuthorization::GrowOnly => None,
        };
        if self.authorization.as_ref().map(term) != authorization.as_ref().map(term) {
            calls.forget(Caller::ScaleUp);
            calls.forget(Caller::Replacing);
            self.term = TermCheck::default();
            self.goal = None;
            self.listed = None;
            self.short_since = None;
            self.next_listing = now;
            self.listing_failures = 0;
            self.pause_until = now;
            self.failures = 0;
            self.problem = None;
            self.registry = None;
            self.outgoing.begin_term(now);
        }

        self.authorization = authorization;
    }

    /// Whether the engine is about to request more nodes, and the cloud group's listing would be
    /// too old to use by then.
    fn would_be_stale(&self, now: Mono) -> bool {
        let (Some(goal), Some(listing)) = (&self.goal, &self.listed) else {
            return false;
        };
        let left = goal
            .grows_in
            .map(|wait| wait.saturating_sub(now.since(goal.decided)));
        let stale = |left: Duration| {
            left <= PREFETCH_LEAD
                && now.since(listing.at) + left + MAX_LISTING_AGE / 4 > MAX_LISTING_AGE
        };
        self.listing_failures == 0 && now.since(goal.decided) <= GOAL_TTL && left.is_some_and(stale)
    }

    /// Requests the missing instances.
    fn grow(
        &mut self,
        now: Mono,
        authorization: ScalingAuthorization,
        calls: &mut Calls,
    ) -> Option<ScalerRequest> {
        let listing = self.listed.as_ref()?;
        let goal = self.goal_on(now, listing);
        let desired = goal.and_then(|goal| self.wanted(now, &listing.group, goal));
        let is_settled = desired.is_none() && (goal.is_some() || self.goal.is_none());
        if is_settled && self.listing_failures == 0 {
            // Clear the last cloud error. The failed request is no longer needed, or it took effect
            // despite the error.
            self.problem = None;
        }

        let desired = desired?;
        if calls.is_modifying(Caller::ScaleUp) || now < self.pause_until {
            return None;
        }
        if now.since(listing.at) > MAX_LISTING_AGE {
            // After a failed listing, wait for the backoff before listing again.
            let may = !calls.is_listing(Caller::ScaleUp)
                && (self.listing_failures == 0 || now >= self.next_listing);
            return may.then(|| self.list(now, calls));
        }

        self.change(
            now,
            authorization,
            Caller::ScaleUp,
            CloudCall::SetDesired { desired },
            calls,
        )
    }

    /// Terminates one instance that is due for replacement. This always requires a lease.
    fn terminate_next(
        &mut self,
        now: Mono,
        authorization: ScalingAuthorization,
        calls: &mut Calls,
    ) -> Option<ScalerRequest> {
        let listing = self
            .fresh_listing(now)
            .filter(|_| authorization != ScalingAuthorization::GrowOnly)?;
        if calls.is_modifying(Caller::Replacing) {
            return None;
        }

        let instance = self.outgoing.due(now, &listing.group, listing.at)?.clone();
        let decrement = self.is_already_replaced(now, listing, &instance)?;
        self.change(
            now,
            authorization,
            Caller::Replacing,
            CloudCall::End {
                instance,
                decrement,
            },
            calls,
        )
    }

    /// Returns a cloud call that changes the group. If the registry has not yet confirmed that this
    /// node is still the orchestrator, returns the request for that confirmation instead.
    fn change(
        &mut self,
        now: Mono,
        authorization: ScalingAuthorization,
        by: Caller,
        call: CloudCall,
        calls: &mut Calls,
    ) -> Option<ScalerRequest> {
        let until = match authorization {
            ScalingAuthorization::GrowOnly => None,
            ScalingAuthorization::Term { until, .. } if now + CALL_TIMEOUT >= until => return None,
            ScalingAuthorization::Term { token, until } => match self.term.clear(now, calls) {
                Clearance::Given => Some(until),
                Clearance::Ask(number) => return Some(ScalerRequest::CheckTerm { number, token }),
                Clearance::NotYet => return None,
            },
        };
        Some(ScalerRequest::Cloud(
            calls.make(now, by, self.role, call, until),
        ))
    }

    fn list(&self, now: Mono, calls: &mut Calls) -> ScalerRequest {
        ScalerRequest::Cloud(calls.make(now, Caller::ScaleUp, self.role, CloudCall::Describe, None))
    }

    fn on_listing(&mut self, now: Mono, mut group: Group) {
        if self.listing_failures > 0 {
            self.problem = None;
        }
        self.listing_failures = 0;
        self.next_listing = now + self.settings.poll_interval;

        let short = group.desired as usize > group.present().count();
        self.short_since = short.then(|| self.short_since.unwrap_or(now));
        self.outgoing.listed(&group);
        self.launches
            .listed(now, &group, self.settings.boot_deadline);

        for instance in &mut group.instances {
            instance.age = instance
                .age
                .or_else(|| self.launches.age(now, &instance.id));
        }

        self.listings += 1;
        self.listed = Some(Listing {
            group,
            at: now,
            number: self.listings,
        });
    }

    fn on_listing_error(&mut self, now: Mono, error: CloudError) {
        self.problem = Some(Note::CloudFailed(error));
        self.next_listing =
            now + Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF).after(self.listing_failures);
        self.listing_failures = self.listing_failures.saturating_add(1);
    }
}

fn backoff_after(error: &CloudError, failures: u32) -> Duration {
    let pause = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF).after(failures);
    if matches!(error, CloudError::Refused(_)) {
        pause.max(REFUSAL_BACKOFF)
    } else {
        pause
    }
}

#[cfg(test)]
mod tests;
