//! Coordinates all cloud calls that list, launch or terminate instances. Four components make such
//! calls, each with its own permission. The lifecycle hooks of this node's own instance
//! are handled in the `machine` module.
//!
//! ```text
//!  scaling decision --------------------> Growing ----------+
//!  dead or unhealthy instances ---------> Replacing --------+--> Calls --> the cloud
//!  other role has no live node ---------> LeaderlessRole ---+
//!  this node, drained ------------------> Ending -----------+
//! ```

use std::collections::BTreeSet;

use mtxfleet_leader::calls::{Caller, Calls};
use mtxfleet_leader::cloud::{CloudCall, CloudError, CloudResponse};
use mtxfleet_leader::election::ElectionStatus;
use mtxfleet_leader::engine::{Decision, NodeView};
use mtxfleet_leader::health::replacement::ReplaceSettings;
use mtxfleet_leader::scaler::{
    Goal, GroupScaler, MemberStatus, ScalerRequest, ScalingAuthorization,
};
use mtxfleet_leader::term_check::FencedResponse;
use mtxfleet_leader::termination::{SelfTermination, WhenDrained};
use mtxfleet_leader::{Evaluation, Member, Note, Orchestrator};
use mtxfleet_wire::{InstanceId, Mono, NodeFacts, NodeState, Role, Terms};

use super::fenced::FencedWrites;
use super::leaderless::LeaderlessRole;
use super::replacing::Replacing;
use super::silent::SilentAgents;
use crate::View;
use crate::effect::Effect;
use crate::health::InstanceReports;
use crate::outbox::Outbox;

pub use mtxfleet_leader::scaler::GrowthSettings as CloudSettings;

#[derive(Debug)]
pub struct Cloud {
    pub calls: Calls,
    pub growing: GroupScaler,
    pub replacing: Replacing,
    pub silent: SilentAgents,
    pub leaderless: LeaderlessRole,
    /// Terminates this node's own instance after a drain. `None` if the node is not on a cloud
    /// instance.
    own_termination: Option<SelfTermination>,
}

/// What this node is currently allowed to request from the cloud.
#[derive(Debug)]
pub struct Permission {
    pub duty: ElectionStatus,
    /// Whether the orchestrator is in dry-run mode.
    pub is_dry: bool,
    pub terms: Terms,
    /// What happens to this node's own instance after a drain.
    pub when_drained: WhenDrained,
}

impl Cloud {
    pub fn new(settings: CloudSettings, replace: ReplaceSettings, facts: &NodeFacts) -> Self {
        Self {
            calls: Calls::default(),
            growing: GroupScaler::new(facts.role, settings),
            replacing: Replacing::new(replace),
            silent: SilentAgents::new(facts.role, settings.boot_deadline),
            leaderless: LeaderlessRole::new(facts.role, replace),
            own_termination: facts
                .instance
                .clone()
                .map(|instance| SelfTermination::new(facts.role, instance)),
        }
    }

    /// Returns the instances that are launching and have no agent yet, so that scaling decisions
    /// count them as upcoming capacity.
    pub fn launching(&self, view: View<'_>) -> Vec<NodeView> {
        self.growing
            .launching(view.now.mono, &known_instances(view))
    }

    /// Whether the cloud may refuse to terminate this instance. That is assumed if the scaling
    /// group's list of instances does not contain it, or if no complete list is available.
    pub fn keeps(&self, now: Mono, instance: &InstanceId) -> bool {
        let is_listed = self
            .growing
            .group(now)
            .is_some_and(|group| group.instance(instance).is_some());
        !is_listed || self.growing.termination_blocker(instance).is_some()
    }

    /// Whether the member's cloud instance is missing from an up-to-date list of the scaling
    /// group's instances.
    pub fn has_removed(&self, now: Mono, member: &Member) -> bool {
        self.growing
            .group(now)
            .zip(member.instance())
            .is_some_and(|(group, instance)| group.instance(instance).is_none())
    }

    /// Returns the replaced and terminating instances for this node's health report, from which the
    /// next orchestrator learns about them.
    pub fn machines(&self, now: Mono) -> InstanceReports {
        let listed = self
            .growing
            .group(now)
            .into_iter()
            .flat_map(|group| &group.instances);
        let ending = listed
            .filter(|instance| !instance.counts())
            .map(|instance| instance.id.clone());
        InstanceReports {
            replaced: self.replacing.replacer.recent_requests(now),
            ending: ending.collect(),
        }
    }

    /// Sets the target number of serving and launching nodes after a decision. `size` is `None`
    /// during a pause or a dry run.
    pub fn set_target(
        &mut self,
        view: View<'_>,
        size: Option<u32>,
        decision: &Decision,
        orchestrator: &Orchestrator,
    ) {
        let seat = |member: &Member| {
            MemberStatus::from_member(member, orchestrator.counts(&member.peer.node))
        };
        let goal = size.map(|size| Goal {
            size,
            load_wants: decision.wanted,
            members: view.fleet.everyone_of(view.role()).map(seat).collect(),
            grows_in: decision.grows_in,
            decided: view.now.mono,
            listing: self.growing.listing(),
        });
        self.growing.set_goal(goal);
    }

    /// Returns notes about failed cloud requests and about instances that are kept or replaced.
    pub fn notes(&self, view: View<'_>, steered: &Evaluation) -> Vec<Note> {
        let mut notes = self.growing.notes(view.now.mono);
        if steered.no_eligible_victim {
            let mut kept = known_instances(view).into_iter().filter_map(|instance| {
                Some((self.growing.termination_blocker(&instance)?, instance))
            });
            notes.extend(
                kept.next()
                    .map(|(why, instance)| Note::KeptByCloud { instance, why }),
            );
        }

        notes.extend(self.replacing.replacements.notes(None));
        notes.extend(self.leaderless.notes.iter().cloned());
        notes.extend(self.silent.notes(view.now.mono, view.fleet));
        notes
    }

    /// Issues all cloud requests that are currently needed and permitted.
    pub fn issue_requests(
        &mut self,
        view: View<'_>,
        may: &Permission,
        paused: impl Fn(Role) -> bool,
        out: &mut Outbox,
    ) {
        let now = view.now.mono;
        while let Some((by, call)) = self.calls.overdue(now) {
            self.dispatch_answer(now, by, call, Err(CloudError::TimedOut));
        }

        self.replace(view, may, &paused, out);
        for ask in self
            .growing
            .tick(now, authorization(now, &may.duty), &mut self.calls)
        {
            out.push(match ask {
                ScalerRequest::Cloud(ask) => Effect::Cloud(ask),
                ScalerRequest::CheckTerm { number, token } => {
                    let number = Some(number);
                    let role = view.role();
                    Effect::WriteFenced(FencedWrites {
                        number,
                        role,
                        token,
                        decision: None,
                    })
                }
            });
        }

        let drained = view.state == NodeState::Offline;
        let end = self.own_termination.as_mut();
        out.extend(
            end.and_then(|end| end.tick(now, drained, may.when_drained, &mut self.calls))
                .map(Effect::Cloud),
        );
    }

    fn replace(
        &mut self,
        view: View<'_>,
        may: &Permission,
        paused: impl Fn(Role) -> bool,
        out: &mut Outbox,
    ) {
        let Self {
            calls,
            growing,
            replacing,
            silent,
            leaderless,
            ..
        } = self;
        let now = view.now.mono;
        let acts = matches!(may.duty, ElectionStatus::Acting { .. }) && !may.is_dry;
        let seen = || {
            view.fleet
                .everyone()
                .map(|member| silent.assess(now, member))
                .collect()
        };

        replacing.update_from_peers(now, view.role(), view.fleet);
        if acts && !paused(view.role()) {
            if let Some(instances) = replacing.evaluate(view, seen, growing.group(now), out) {
                growing.replace(instances);
            }
        } else if replacing.stop() {
            growing.replace(BTreeSet::new());
        }

        leaderless.issue_requests(
            view,
            acts && !paused(leaderless.role),
            may.terms,
            seen,
            calls,
            out,
        );
    }

    /// Handles the result of a cloud call. Returns the reason if the cloud refused to terminate
    /// this node's own instance.
    pub fn answered(
        &mut self,
        now: Mono,
        number: u64,
        answer: Result<CloudResponse, CloudError>,
    ) -> Option<String> {
        let (by, call) = self.calls.answered(number)?;
        self.dispatch_answer(now, by, call, answer)
    }

    fn dispatch_answer(
        &mut self,
        now: Mono,
        by: Caller,
        call: CloudCall,
        answer: Result<CloudResponse, CloudError>,
    ) -> Option<String> {
        match by {
            Caller::ScaleUp | Caller::Replacing => self.growing.answered(now, call, answer),
            Caller::OtherRole => self.leaderless.answered(now, answer),
            Caller::SelfTermination => return self.own_termination.as_mut()?.answered(now, answer),
        }
        None
    }

    pub fn term_checked(&mut self, now: Mono, number: u64, answer: FencedResponse) {
        // Pass Redis's answer to both components that check whether this node is still the
        // orchestrator. Only the one that sent request `number` acts on it.
        self.leaderless.term_checked(now, number, &answer);
        self.growing.term_checked(now, number, answer);
    }

    /// Whether this node has asked the cloud to terminate its instance and has not been refused.
    pub fn is_terminating(&self) -> bool {
        self.own_termination
            .as_ref()
            .is_some_and(|end| end.is_in_progress(&self.calls))
    }

    /// Whether this node terminates its own instance after a drain.
    pub const fn terminates_when_drained(&self) -> bool {
        self.own_termination.is_some()
    }
}

/// Returns this node's permission to resize the scaling group, as orchestrator or for growth only.
/// Returns `None` if its election status gives it none.
fn authorization(now: Mono, duty: &ElectionStatus) -> Option<ScalingAuthorization> {
    match duty {
        ElectionStatus::Acting { token, valid_for } => Some(ScalingAuthorization::Term {
            token: *token,
            until: now + *valid_for,
        }),
        ElectionStatus::GrowOnly { .. } => Some(ScalingAuthorization::GrowOnly),
        ElectionStatus::Following { .. } | ElectionStatus::Idle(_) => None,
    }
}

/// Returns the instances of all known nodes of this role, in any state.
fn known_instances(view: View<'_>) -> BTreeSet<InstanceId> {
    view.fleet
        .everyone_of(view.role())
        .filter_map(Member::instance)
        .cloned()
        .collect()
}
