//! Members that gossip has for dead while their servers go on: their agents are stopped for an upgrade, or cannot start.
//!
//! Whoever reads there still gets frames. So an orchestrator that has a cloud asks the server of each dead member, and takes one
//! that answers for suspected: another is launched in its stead when that lasts, and its machine ends only when its agent has
//! been silent for as long as one may take that never spoke. The other role's machines, which nothing is launched beside, never end
//! while their servers answer.
//!
//! What such a server records goes to no archive, since its agent alone could upload it, and ends with its machine. To keep that for
//! as long as it lasts would take a longer memory than gossip's. So it is said while there is time to start the agent.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_leader::{Assessed, Fleet, Member, Note};
use mtxfleet_wire::{Liveness, Mono, NodeId, Role};

use crate::effect::{CheckList, Effect};
use crate::outbox::Outbox;

/// Between two questions to one server.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// Without an answer until then there is none: a question takes 2 s at most, and a second may pass before it.
const UNKNOWN_FOR: Duration = Duration::from_secs(4);

#[derive(Debug)]
pub struct SilentAgents {
    role: Role,
    /// A machine of this role has so long to be heard.
    boot_deadline: Duration,
    asked: Option<Mono>,
    dead: BTreeMap<NodeId, DeadMember>,
}

#[derive(Debug)]
struct DeadMember {
    since: Mono,
    /// What came of the last question.
    server_answers: Option<bool>,
}

impl SilentAgents {
    pub const fn new(role: Role, boot_deadline: Duration) -> Self {
        Self { role, boot_deadline, asked: None, dead: BTreeMap::new() }
    }

    /// Nobody acts on what is known of them.
    pub fn rest(&mut self) {
        (self.asked, self.dead) = (None, BTreeMap::new());
    }

    /// With the tick.
    pub fn ask(&mut self, now: Mono, fleet: &Fleet, out: &mut Outbox) {
        let server = |member: &Member| {
            let facts = member.peer.facts.as_ref()?;
            member.is_missed().then(|| (member.peer.node.clone(), facts.rtsp.clone()))
        };
        // Whoever has the address now is another.
        let lives_at = |rtsp: &String| {
            let has = |member: &Member| member.peer.facts.as_ref().is_some_and(|facts| facts.rtsp == *rtsp);
            fleet.others().any(|member| member.liveness != Liveness::Dead && has(member))
        };
        let mut servers: BTreeMap<NodeId, String> = fleet.others().filter_map(server).collect();
        let Self { asked, dead, .. } = self;
        dead.retain(|node, _| servers.contains_key(node));
        let news = servers.keys().any(|node| !dead.contains_key(node));
        if servers.is_empty() || !news && asked.is_some_and(|asked| now.since(asked) < ASK_EVERY) {
            return;
        }
        *asked = Some(now);
        servers.retain(|node, rtsp| {
            let silent = dead.entry(node.clone()).or_insert(DeadMember { since: now, server_answers: None });
            let is_taken = lives_at(rtsp);
            if is_taken {
                silent.server_answers = Some(false);
            }
            !is_taken
        });
        if !servers.is_empty() {
            out.push(Effect::Check(CheckList { silent: servers.into_iter().collect(), ..CheckList::default() }));
        }
    }

    pub fn asked(&mut self, node: &NodeId, answers: bool) {
        if let Some(silent) = self.dead.get_mut(node) {
            silent.server_answers = Some(answers);
        }
    }

    /// A member as an orchestrator takes it.
    pub fn judge<'a>(&self, now: Mono, member: &'a Member) -> Assessed<'a> {
        let seen = Assessed::new(member, now);
        if member.is_missed() && self.may_serve(now, member) {
            return Assessed { liveness: Liveness::Suspect, ..seen };
        }
        seen
    }

    pub fn notes(&self, now: Mono, fleet: &Fleet) -> Vec<Note> {
        let answers = |node: &NodeId| self.dead.get(node).is_some_and(|silent| silent.server_answers == Some(true));
        let waits = |member: &&Member| answers(&member.peer.node) && self.may_serve(now, member);
        let note = |member: &Member| {
            let records = member.peer.load.as_ref().is_some_and(|load| load.unarchived > 0);
            Note::AgentAway { node: member.peer.node.clone(), records }
        };
        fleet.others().filter(waits).map(note).collect()
    }

    /// False once it is known that nothing answers there, or nobody has spoken for it for too long.
    fn may_serve(&self, now: Mono, member: &Member) -> bool {
        let Some(silent) = self.dead.get(&member.peer.node) else { return true };
        let patience = if member.is_of(self.role) { self.boot_deadline } else { Duration::MAX };
        let silent_for = now.since(silent.since);
        silent.server_answers.unwrap_or(silent_for < UNKNOWN_FOR) && silent_for < patience
    }
}
