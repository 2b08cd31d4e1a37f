//! Handles members that gossip considers dead while their MediaMTX still runs, for example because
//! the agent is being upgraded or cannot start.
//!
//! Readers of such a node still get frames. An orchestrator with a cloud driver therefore probes
//! the RTSP server of each dead member, and treats a member that responds as suspect instead of
//! dead. If the member stays in that state, another node is launched. The member's instance is
//! terminated only after the boot deadline. Instances of the other role are never terminated while
//! their server responds, because this orchestrator launches no replacements for that role.
//!
//! Only the agent uploads recordings, so such a node's recordings are lost when its instance is
//! terminated. The orchestrator cannot wait indefinitely for the agent, because gossip eventually
//! forgets a dead node. The risk is therefore reported while an operator still has time to start
//! the agent.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_leader::{AssessedMember, Fleet, Member, Note};
use mtxfleet_wire::{Liveness, Mono, NodeId, Role};

use crate::effect::{CheckList, Effect};
use crate::outbox::Outbox;

/// The interval between RTSP probes of a node whose agent is down, which check whether its MediaMTX
/// still runs.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// If a node's agent is down and probing its MediaMTX gives no result for this long, MediaMTX
/// counts as down too. A probe takes up to 2 s, and may start a second late.
const UNKNOWN_FOR: Duration = Duration::from_secs(4);

#[derive(Debug)]
pub struct SilentAgents {
    role: Role,
    /// How long an instance of this role may run without contact from its agent.
    boot_deadline: Duration,
    probed: Option<Mono>,
    dead: BTreeMap<NodeId, DeadMember>,
}

#[derive(Debug)]
struct DeadMember {
    since: Mono,
    /// Whether the MediaMTX of a node whose agent is down responded to the last RTSP probe. `None`
    /// before the first result.
    server_answers: Option<bool>,
}

impl SilentAgents {
    pub const fn new(role: Role, boot_deadline: Duration) -> Self {
        Self {
            role,
            boot_deadline,
            probed: None,
            dead: BTreeMap::new(),
        }
    }

    /// Stops probing the MediaMTX servers of dead members and discards the results. Called when
    /// this node is not the orchestrator.
    pub fn stop(&mut self) {
        self.probed = None;
        self.dead = BTreeMap::new();
    }

    /// Checks whether the MediaMTX servers of members whose agents are down still respond, if a
    /// probe is due. Called on every tick.
    pub fn probe(&mut self, now: Mono, fleet: &Fleet, out: &mut Outbox) {
        let server = |member: &Member| {
            let facts = member.peer.facts.as_ref()?;
            member
                .is_missed()
                .then(|| (member.peer.node.clone(), facts.rtsp.clone()))
        };

        // Do not probe an address that a live node now uses, because the response would come from
        // that node.
        let lives_at = |rtsp: &String| {
            let has = |member: &Member| {
                member
                    .peer
                    .facts
                    .as_ref()
                    .is_some_and(|facts| facts.rtsp == *rtsp)
            };
            fleet
                .others()
                .any(|member| member.liveness != Liveness::Dead && has(member))
        };

        let mut servers: BTreeMap<NodeId, String> = fleet.others().filter_map(server).collect();
        let Self { probed, dead, .. } = self;
        dead.retain(|node, _| servers.contains_key(node));
        let news = servers.keys().any(|node| !dead.contains_key(node));
        if servers.is_empty()
            || !news && probed.is_some_and(|probed| now.since(probed) < PROBE_INTERVAL)
        {
            return;
        }

        *probed = Some(now);
        servers.retain(|node, rtsp| {
            let silent = dead.entry(node.clone()).or_insert(DeadMember {
                since: now,
                server_answers: None,
            });
            let is_taken = lives_at(rtsp);
            if is_taken {
                silent.server_answers = Some(false);
            }
            !is_taken
        });

        if !servers.is_empty() {
            out.push(Effect::Check(CheckList {
                silent: servers.into_iter().collect(),
                ..CheckList::default()
            }));
        }
    }

    pub fn probed(&mut self, node: &NodeId, answers: bool) {
        if let Some(silent) = self.dead.get_mut(node) {
            silent.server_answers = Some(answers);
        }
    }

    /// Returns the member's liveness as the orchestrator should treat it. A dead member whose
    /// MediaMTX may still be running counts as only suspect.
    pub fn assess<'a>(&self, now: Mono, member: &'a Member) -> AssessedMember<'a> {
        let seen = AssessedMember::new(member, now);
        if member.is_missed() && self.may_serve(now, member) {
            return AssessedMember {
                liveness: Liveness::Suspect,
                ..seen
            };
        }
        seen
    }

    pub fn notes(&self, now: Mono, fleet: &Fleet) -> Vec<Note> {
        let answers = |node: &NodeId| {
            self.dead
                .get(node)
                .is_some_and(|silent| silent.server_answers == Some(true))
        };
        let waits = |member: &&Member| answers(&member.peer.node) && self.may_serve(now, member);
        let note = |member: &Member| {
            let records = member
                .peer
                .load
                .as_ref()
                .is_some_and(|load| load.unarchived > 0);
            Note::AgentDown {
                node: member.peer.node.clone(),
                records,
            }
        };

        fleet.others().filter(waits).map(note).collect()
    }

    /// Whether a member whose agent is down may still be serving video. Returns false once its
    /// MediaMTX fails to respond or its agent has been down for too long.
    fn may_serve(&self, now: Mono, member: &Member) -> bool {
        let Some(silent) = self.dead.get(&member.peer.node) else {
            return true;
        };
        let timeout = if member.has_role(self.role) {
            self.boot_deadline
        } else {
            Duration::MAX
        };
        let silent_for = now.since(silent.since);
        silent.server_answers.unwrap_or(silent_for < UNKNOWN_FOR) && silent_for < timeout
    }
}
