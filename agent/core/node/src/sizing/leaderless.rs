//! Replaces the dead instances of a role that has no live node left to act as its orchestrator.
//!
//! The orchestrator of the other role does this by the usual rules, until a node of the leaderless
//! role is alive again. It makes no other decisions for that role.
//!
//! This node first acquires the leaderless role's lease. If that role had healthy nodes that this
//! node merely cannot see, they would either hold the lease or be unable to reach the registry.
//! Nodes that cannot reach the registry could still be serving in a network partition. A partition
//! is therefore suspected while half of this node's own role is unresponsive too.
//!
//! Otherwise all unresponsive nodes of the leaderless role count as dead, even if this node is the
//! only survivor, because the lease replaces confirmation by a peer. Like any orchestrator, this
//! node checks that its term is the latest before it terminates an instance.

use std::time::Duration;

use mtxfleet_leader::calls::{Caller, Calls};
use mtxfleet_leader::cloud::{CALL_TIMEOUT, CloudCall, CloudError, CloudResponse, Group};
use mtxfleet_leader::election::{LeaseOperation, LeaseRequest, LeaseResponse};
use mtxfleet_leader::health::replacement::{ReplaceSettings, Replacer};
use mtxfleet_leader::term_check::{Clearance, FencedResponse, TermCheck};
use mtxfleet_leader::{AssessedMember, Fleet, Member, Note};
use mtxfleet_wire::{Liveness, Mono, NodeState, Role, Terms, Token};

use super::fenced::FencedWrites;
use super::replacing::announce_replacement;
use crate::View;
use crate::effect::Effect;
use crate::outbox::Outbox;
use crate::settings::LeadershipSettings;

const LIST_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum interval between termination requests, because the cloud takes a while to show their
/// effect.
const TERMINATE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct LeaderlessRole {
    pub role: Role,
    replacer: Replacer,
    /// Whether the other role (ingestion or distribution) has lost all its nodes. The flag stays
    /// set, because gossip may forget the dead nodes before their instances are replaced.
    is_lost: bool,
    /// Whether half of the nodes of this node's own role stopped responding along with the other
    /// role's nodes, which suggests a network partition.
    is_split: bool,
    /// The request number and time of the last request for the other role's orchestrator lease.
    lease_asked: Option<(u64, Mono)>,
    lease: Option<Lease>,
    term: TermCheck,
    group: Option<Group>,
    next_listing: Mono,
    next_termination: Mono,
    pub notes: Vec<Note>,
}

/// The orchestrator lease of a role that has no live node. It permits this node to replace that
/// role's instances between `from` and `until`.
#[derive(Debug, Clone, Copy)]
struct Lease {
    token: Token,
    from: Mono,
    until: Mono,
}

impl LeaderlessRole {
    /// Creates the state for a node of role `own`, which replaces the other role's dead instances
    /// if that role has no live node.
    pub fn new(own: Role, settings: ReplaceSettings) -> Self {
        let role = match own {
            Role::Ingestion => Role::Distribution,
            Role::Distribution => Role::Ingestion,
        };
        Self {
            role,
            replacer: Replacer::new(settings),
            is_lost: false,
            is_split: false,
            lease_asked: None,
            lease: None,
            term: TermCheck::default(),
            group: None,
            next_listing: Mono::default(),
            next_termination: Mono::default(),
            notes: Vec::new(),
        }
    }

    /// Returns the other role if this node holds its lease and all of its nodes count as dead.
    pub fn missed(&self, now: Mono) -> Option<Role> {
        let holds = self
            .lease
            .is_some_and(|lease| now >= lease.from && now < lease.until);
        (holds && !self.is_split).then_some(self.role)
    }

    pub fn lease_answered(
        &mut self,
        number: u64,
        answer: &LeaseResponse,
        settings: &LeadershipSettings,
    ) {
        let Some((_, asked)) = self.lease_asked.filter(|(asked, _)| *asked == number) else {
            return;
        };
        let ttl = settings.lease_ttl;
        self.lease = match answer {
            LeaseResponse::Granted { epoch, wait } => Some(Lease {
                token: Token {
                    epoch: *epoch,
                    run: settings.run,
                },
                from: asked + *wait,
                // End the lease 2 % early in case this node's clock runs slow, as the orchestrator
                // election does.
                until: asked + (ttl - ttl / 50),
            }),
            _ => None,
        };
    }

    /// Handles Redis's answer to whether this node still holds the other role's orchestrator lease,
    /// and drops the lease if not. Answers to other requests are ignored.
    pub fn term_checked(&mut self, now: Mono, number: u64, answer: &FencedResponse) {
        if self.term.answered(now, number, answer)
            && matches!(answer, FencedResponse::Superseded { .. })
        {
            self.lease = None;
        }
    }

    /// Handles the result of a cloud call. After a termination request, the scaling group's
    /// instances are always listed again.
    pub fn answered(&mut self, now: Mono, answer: Result<CloudResponse, CloudError>) {
        self.group = match answer {
            Ok(CloudResponse::Group(group)) => Some(group),
            _ => None,
        };
        self.next_listing = now + LIST_INTERVAL;
    }

    /// Issues the next lease or cloud request for the other role.
    ///
    /// `may` is true if this node is the orchestrator of its own role, dry-run mode is off, and the
    /// other role is not paused. `seen` returns the orchestrator's assessment of all members.
    pub fn issue_requests<'a>(
        &mut self,
        view: View<'a>,
        may: bool,
        terms: Terms,
        seen: impl FnOnce() -> Vec<AssessedMember<'a>>,
        calls: &mut Calls,
        out: &mut Outbox,
    ) {
        if !may || !self.is_leaderless(view.fleet) {
            calls.forget(Caller::OtherRole);
            self.lease = None;
            self.group = None;
            return self.notes.clear();
        }

        let now = view.now.mono;
        let settings = &view.settings.leadership;
        self.hold_lease(view, settings, terms, out);
        let allows = |lease: &Lease| now >= lease.from && now + CALL_TIMEOUT < lease.until;
        let Some(Lease { token, until, .. }) = self.lease.filter(allows) else {
            return;
        };
        if calls.is_listing(Caller::OtherRole) || calls.is_modifying(Caller::OtherRole) {
            return;
        }

        self.replacer.trusts_network = !self.is_split;
        let replacements = self
            .replacer
            .evaluate(now, self.role, &seen(), self.group.as_ref());
        self.notes = replacements.notes(Some(self.role));

        let call = match replacements
            .to_terminate()
            .into_iter()
            .next()
            .filter(|_| now >= self.next_termination)
        {
            Some(instance) => {
                match self.term.clear(now, calls) {
                    Clearance::Given => {}
                    Clearance::Ask(number) => {
                        let number = Some(number);
                        let role = self.role;
                        return out.push(Effect::WriteFenced(FencedWrites {
                            number,
                            role,
                            token,
                            decision: None,
                        }));
                    }
                    Clearance::NotYet => return,
                }

                self.next_termination = now + TERMINATE_INTERVAL;
                if let Some(why) = replacements.replace.get(&instance) {
                    announce_replacement(view, &instance, why, out);
                }
                CloudCall::End {
                    instance,
                    decrement: false,
                }
            }
            None if now >= self.next_listing => CloudCall::Describe,
            None => return,
        };

        out.push(Effect::Cloud(calls.make(
            now,
            Caller::OtherRole,
            self.role,
            call,
            Some(until),
        )));
    }

    /// Whether the other role has no live node that could be its orchestrator. It must also have
    /// had an orchestrator before, and that orchestrator must not have been in dry-run mode.
    fn is_leaderless(&mut self, fleet: &Fleet) -> bool {
        let of_role = || fleet.others().filter(|member| member.has_role(self.role));
        // A node without peers cannot get a death confirmed by another node. It relies on holding
        // the other role's lease instead.
        let is_alone = !fleet.has_live_peer();
        let is_gone = |member: &Member| member.liveness == Liveness::Dead || is_alone;
        let leads = |member: &Member| {
            let active = member
                .peer
                .load
                .as_ref()
                .is_none_or(|load| load.state == NodeState::Active);
            active && !is_gone(member)
        };

        let led = |member: &Member| {
            member
                .peer
                .decisions
                .as_ref()
                .is_some_and(|report| !report.dry_run)
        };
        let is_missed = |member: &Member| is_gone(member) && !member.is_in(NodeState::Offline);
        let is_lost = self.is_lost || of_role().any(|member| is_missed(member) && led(member));
        self.is_lost = is_lost && !of_role().any(leads);

        let own = || {
            fleet
                .everyone()
                .filter(|member| !member.has_role(self.role) && !member.has_left())
        };
        let silent = own().filter(|member| !member.is_alive()).count();
        let is_split = silent > 0 && silent * 2 >= own().count();
        self.is_split = self.is_lost && (self.is_split || is_split);
        self.is_lost
    }

    /// Acquires or renews the lease of the role that has no orchestrator. The lease is never
    /// released, so the first new node of that role waits until the lease expires.
    fn hold_lease(
        &mut self,
        view: View<'_>,
        settings: &LeadershipSettings,
        terms: Terms,
        out: &mut Outbox,
    ) {
        let now = view.now.mono;
        if self
            .lease_asked
            .is_some_and(|(_, asked)| now.since(asked) < settings.lease_ttl / 4)
        {
            return;
        }

        let number = self.lease_asked.map_or(1, |(last, _)| last + 1);
        self.lease_asked = Some((number, now));
        out.push(Effect::Lease(LeaseRequest {
            number,
            role: self.role,
            node: view.settings.id.clone(),
            run: settings.run,
            ttl: settings.lease_ttl,
            operation: LeaseOperation::Take {
                floor: terms.for_role(self.role).map_or(0, |token| token.epoch),
            },
        }));
    }
}
