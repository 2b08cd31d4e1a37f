//! The pure centre: `Node::apply(now, Event) -> Vec<Effect>`, a list of steps.
//!
//! One task owns the [`Node`]; nothing in it awaits, locks, or reads a clock. Each part owns its state and sees the rest by a
//! [`View`]; what it wants of another is a value that `apply` hands over.
//!
//! | part | what a reader finds there |
//! |---|---|
//! | [`server`] | this MediaMTX as last looked at: who reads, what flows, which streams it has |
//! | [`drain`] | this node's own way out of service and back: who wants that, and the five phases of crate `drain` |
//! | [`cameras`] | which cameras are pulled here, and how they change hands |
//! | [`sizing`] | who decides for this role, on what; plans; what is asked of the cloud |
//! | [`machine`] | what this node's cloud means to do with its machine, and is answered |
//! | [`health`] | what ails this node, what is tried against it, how available all were |
//! | [`publishing`] | what the world hears of it |
//! | [`verdict`] | whether all is well with the fleet, and if not, what helps |

pub mod cameras;
pub mod drain;
#[doc(hidden)]
pub mod driven;
pub mod effect;
pub mod event;
pub mod health;
pub mod inventory;
mod machine;
mod outbox;
pub mod publishing;
pub mod server;
mod settings;
pub mod sizing;
pub mod verdict;
mod view;

use mtxfleet_drain::{Archived, Drain, Observation};
use mtxfleet_leader::ending::WhenDrained;
use mtxfleet_leader::fleet_view::Change;
use mtxfleet_leader::{Fleet, Member, OwnReport, Peer, memory};
use mtxfleet_wire::{
    EventKind, HealthReport, Mono, NodeState, Role, ServerHealth, StreamName, UnixMillis, WorkerReport,
};

use cameras::Cameras;
use drain::{Constraints, OwnDrain, Saved, Wish};
use effect::Effect;
use event::{Event, Via};
use health::Health;
use health::availability::{Availabilities, Record};
use machine::OwnMachine;
use outbox::Outbox;
use publishing::{Parts, Publishing};
use server::Server;
pub use settings::NodeSettings;
use sizing::Sizing;
use sizing::cloud::Cloud;
use verdict::Verdict;
pub use view::View;

/// Both kinds of time, taken together when an event arrived.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Now {
    pub mono: Mono,
    pub wall: UnixMillis,
}

#[derive(Debug)]
pub struct Node {
    settings: NodeSettings,
    started: Mono,
    /// All nodes, this one as it tells of itself among them.
    fleet: Fleet,
    server: Server,
    reaches_registry: bool,
    drain: OwnDrain,
    cameras: Cameras,
    sizing: Sizing,
    machine: OwnMachine,
    /// `None`: no recording is to be kept.
    archived: Option<Archived>,
    health: Health,
    publishing: Publishing,
    verdict: Verdict,
    out: Outbox,
}

/// What a part sees of the rest, while that part itself is changed.
macro_rules! view {
    ($node:ident, $now:expr) => {
        View {
            now: $now,
            started: $node.started,
            settings: &$node.settings,
            state: $node.drain.state,
            reaches_registry: $node.reaches_registry,
            fleet: &$node.fleet,
            server: &$node.server,
        }
    };
}

impl Node {
    /// `saved` is what [`Effect::Persist`] wrote last; a drain in it goes on, a drained node stays out of service.
    /// What cannot be read is as if it were not there (the caller has said so).
    pub fn start(mut settings: NodeSettings, saved: Option<Saved>, now: Now) -> (Self, Vec<Effect>) {
        let mut node = Self {
            started: now.mono,
            fleet: Fleet::new(settings.id.clone(), settings.dead_after),
            server: Server::new(now.mono),
            reaches_registry: false,
            drain: OwnDrain::default(),
            cameras: Cameras::default(),
            sizing: Sizing::new(&mut settings),
            machine: OwnMachine::default(),
            archived: settings.archives.then(Archived::default),
            health: Health::new(now.mono),
            publishing: Publishing::default(),
            verdict: Verdict::default(),
            out: Outbox::new(settings.id.clone(), settings.facts.started),
            settings,
        };
        node.out.begin(now);
        node.out.announce(EventKind::NodeJoined { role: node.settings.facts.role });
        node.drain.resume(saved, view!(node, now), &mut node.out);
        node.sizing.elect(now.mono, node.drain.state, &mut node.out);
        node.fleet.me_mut().peer.facts = Some(node.settings.facts.clone());
        node.note_me(now);
        let effects = node.tell(now);
        (node, effects)
    }

    /// Goes on from the record of availability of before the start.
    #[must_use]
    pub fn with_availability(mut self, record: Option<Record>, now: Now) -> Self {
        self.health.availability = Availabilities::new(record, now.wall);
        self
    }

    /// The one way in. Effects are to be carried out in their order.
    pub fn apply(&mut self, now: Now, event: Event) -> Vec<Effect> {
        self.out.begin(now);
        let is_tick = matches!(event, Event::Tick);
        let (ordered, changes) = self.take_in(now, event);
        publishing::say_changes(view!(self, now), changes, &mut self.out);
        self.answer(now, ordered);
        self.note_me(now);
        self.sizing.decide(view!(self, now), &mut self.out);
        let wishes = self.wishes(now);
        self.answer(now, wishes);
        self.step_drain(now);
        self.note_drain(now);
        self.carry_out(now);
        if self.cameras.is_due() {
            self.cameras.tend(view!(self, now), &self.drain, &mut self.out);
            self.note_cameras();
        }
        if is_tick && self.verdict.is_due(now.mono) {
            self.judge(now);
        }
        self.tell(now)
    }

    /// What somebody waits for an answer to, and who fell silent.
    fn take_in(&mut self, now: Now, event: Event) -> (Option<Wish>, Vec<Change>) {
        let (mut ordered, mut changes) = (None, Vec::new());
        match event {
            Event::Tick => {
                let machines = self.sizing.cloud.as_ref().map(|cloud| cloud.machines(now.mono));
                self.health.look(view!(self, now), machines.unwrap_or_default(), &mut self.out);
                self.sizing.ask_silent(view!(self, now), &mut self.out);
                self.cameras.look_again();
            }
            Event::Checked(seen) => {
                self.health.checked(now.mono, &seen);
                self.sizing.silent_asked(&seen.silent);
                self.cameras.silent_checked(&seen.silent);
            }
            Event::Server(look) => {
                let Self { drain, cameras, settings, fleet, .. } = self;
                let is_claimed = |stream: &StreamName| {
                    drain.drain.as_ref().is_none_or(|drain| drain.claims(stream))
                        && !cameras.is_withdrawn(stream, &settings.id, fleet)
                };
                self.server.see(now.mono, look, settings, fleet, is_claimed);
                self.note_streams();
                let of_drain = self.drain.drain.iter().flat_map(Drain::cameras);
                self.cameras.note_readers(view!(self, now), of_drain);
                Cameras::send_on(view!(self, now), &mut self.out);
                self.cameras.look_again();
            }
            Event::Machine(sample) => self.server.machine = sample,
            Event::Diagnostics(findings) => {
                self.health.probing.see_diagnostics(&findings);
                self.verdict.diagnostics = findings;
            }
            Event::Names(names) => self.verdict.names = names,
            Event::SentToOwner => self.health.probing.sent_to_owner(now.mono),
            Event::RecordingsFetched(count) => self.cameras.recordings.fetched(count),
            Event::Peers(peers) => {
                changes = self.hear(now, peers);
                self.cameras.look_again();
            }
            Event::Registry { reachable } => self.reaches_registry = reachable,
            Event::Admission { drain, answer } => ordered = Some(Wish::Admission { drain, answer }),
            Event::LeaseAnswered { role, number, answer } => {
                self.sizing.lease_answered(view!(self, now), role, number, answer);
            }
            Event::Registered(members) => {
                self.machine.has_others = Some(!members.is_empty());
                self.sizing.election.registered(members.into_iter());
            }
            Event::FencedWritten { number, answer } => self.sizing.fenced(now.mono, number, answer),
            Event::CloudAnswered { number, answer } => {
                let kept = self.sizing.cloud.as_mut().and_then(|cloud| cloud.answered(now.mono, number, answer));
                // Who fell silent by now is noticed at the next event.
                return (kept.map(|why| Wish::StayByCloud { why }), changes);
            }
            Event::CloudGoesOn { number } => {
                self.sizing.cloud.iter_mut().for_each(|cloud| cloud.calls.goes_on(now.mono, number));
            }
            Event::Archived(archived) => self.archived = Some(archived),
            Event::Farewell(farewell) => self.machine.lifecycle.see(now.mono, farewell),
            Event::Standby(is_in_standby) => self.machine.is_in_standby = Some(is_in_standby),
            Event::NewcomersSent(left) => self.machine.newcomers_until = Some(now.mono + left),
            Event::HookAnswered { number, answer } => self.machine.lifecycle.answered(now.mono, number, &answer),
            Event::TermsSaved { terms, done } => self.sizing.election.saved(now.mono, terms, done),
            Event::Inventory(news) => self.cameras.inventory_came(news, &mut self.out),
            Event::PathsCompared(paths) => self.cameras.paths_compared(paths),
            Event::CameraAsked { stream, hash, answer } => {
                self.cameras.camera_asked(now.mono, &stream, &hash, answer);
            }
            Event::BalancerPolled { who, word } => self.publishing.balancers.polled(now.mono, who, word),
            Event::WorkerReport { report, via } => self.worker_reported(report, via),
            Event::DrainOrdered { ticket, order } if order.dry_run => {
                let answer = self.drain.rehearse(&order, &self.observation(now), self.view(now));
                self.out.push(Effect::Answer { ticket, answer });
            }
            Event::DrainOrdered { ticket, order } => ordered = Some(Wish::DrainByOperator { ticket, order }),
            Event::UndrainOrdered { ticket } => ordered = Some(Wish::StayByOperator { ticket: Some(ticket) }),
            Event::ControlOrdered { order, paused } => {
                self.sizing.controls.order(now, &self.settings.id, order, paused);
            }
            Event::RenewalOrdered { order } => {
                let (me, own) = (&self.settings.id, self.settings.facts.role);
                self.sizing.controls.renew(now, me, own, order, &self.fleet);
            }
            Event::ProtectOrdered { protected } => self.sizing.controls.protect(protected),
            Event::ForgetOrdered { stream } => {
                self.health.availability.forget(&stream);
                self.publishing.balancers.forget(now.mono, stream.as_str());
                self.out.push(Effect::KeepAvailability);
            }
            Event::Learned(record) => self.health.availability.learn(record),
            Event::Settings(report) => {
                self.fleet.me_mut().peer.settings = Some(report.clone());
                self.out.push(Effect::Publish(OwnReport::Settings(report)));
            }
            Event::Reloaded(settings) => self.follow(*settings),
        }
        self.fleet.miss(self.sizing.cloud.as_ref().and_then(|cloud| cloud.leaderless.missed(now.mono)));
        changes.extend(self.fleet.pass_time(now.mono));
        (ordered, changes)
    }

    /// Goes on with other settings; a drain under way keeps its own.
    fn follow(&mut self, mut settings: NodeSettings) {
        self.sizing.follow(settings.orchestrator.take());
        self.sizing.election.set_candidate(settings.leadership.candidate);
        let new = |cloud| Cloud::new(cloud, settings.replace, &self.settings.facts);
        self.sizing.cloud = settings.cloud.map(|cloud| self.sizing.cloud.take().unwrap_or_else(|| new(cloud)));
        self.settings = settings.after(&self.settings);
    }

    fn hear(&mut self, now: Now, peers: Vec<Peer>) -> Vec<Change> {
        let changes = self.fleet.update(now.mono, peers);
        self.health.probing.hear(now.mono, &self.fleet);
        self.sizing.hear_terms(now.mono, &self.fleet);
        self.publishing.neighbours.pass_on_all(view!(self, now), &mut self.out);
        self.sizing.controls.hear_all(now.mono, self.settings.facts.role, &self.fleet);
        changes
    }

    /// A report on another node's drain that came to this agent alone is passed on.
    fn worker_reported(&mut self, report: WorkerReport, via: Via) {
        if self.drain.worker_reported(&report) || self.cameras.worker_reported(&report) || via != Via::Http {
            return;
        }
        // The worker may have heard of it before this node has. Its id is `NODE.TIME`, or `NODE.cameras.TIME`.
        let node = report.drain().as_str().rsplit_once('.').map(|(node, _)| node.trim_end_matches(".cameras"));
        let concerns = |member: &&Member| {
            Some(member.peer.node.as_str()) == node
                || member.peer.drain.iter().chain(&member.peer.moves).any(|drain| drain.id == *report.drain())
        };
        let facts = self.fleet.others().find(concerns).and_then(|member| member.peer.facts.as_ref());
        self.out.extend(facts.map(|facts| {
            let (http, knows_agents) = (facts.agent_url(), facts.knows_agents);
            Effect::ForwardReport { http, knows_agents, report }
        }));
    }

    /// What others than operators want of this node.
    fn wishes(&mut self, now: Now) -> Vec<Wish> {
        let role = self.settings.facts.role;
        let is_kept = self.sizing.controls.is_protected() || self.sizing.controls.paused(role).is_some();
        // Who reads here still gets frames, and is led over before this machine ends; recordings that are to be kept, too.
        let is_needed = self.health.serves() || self.unarchived() > 0;
        let is_replaced = !is_kept && is_needed && self.is_replaced();
        let ills = || self.health.report.ills.iter().map(|ill| ill.as_str()).collect::<Vec<_>>().join(", ");
        let replaced = is_replaced.then(|| format!("another machine takes its place ({})", ills()));
        // Where the fleet is sized another machine is launched first, and then a plan drains this one, unless it is protected from plans.
        let is_planned = self.sizing.grows(role) && !self.sizing.controls.is_protected();
        let makes_way = replaced.or_else(|| self.machine.makes_way(now.wall).filter(|_| !is_planned));
        let mut wishes = self.drain.wishes(view!(self, now), &self.sizing, makes_way);
        let keep = self.machine.is_in_standby == Some(true);
        let is_pressing = self.machine.is_leaving() && self.machine.makes_way(now.wall).is_none();
        if self.drain.state == NodeState::Draining && (keep || is_pressing || self.is_listed_as_ending()) {
            wishes.insert(0, Wish::GoOnByCloud { keep });
        }
        if self.drain.state == NodeState::Active && self.is_listed_as_ending() {
            wishes.push(Wish::DrainByCloud { why: "the cloud ends its instance".to_owned(), left: None, keep: false });
        }
        wishes.extend(self.machine.wish(view!(self, now), self.drain.is_kept_by_cloud()));
        wishes
    }

    /// One rule for them all.
    fn answer(&mut self, now: Now, wishes: impl IntoIterator<Item = Wish>) {
        for wish in wishes {
            let constraints = Constraints {
                is_protected: self.sizing.controls.is_protected(),
                is_set_aside: self.machine.is_in_standby == Some(true) || self.is_listed_as_ending(),
                instance_ends: self.sizing.cloud.as_ref().is_some_and(Cloud::ends_now) || self.machine.is_leaving(),
            };
            self.drain.answer(wish, view!(self, now), constraints, &mut self.out);
        }
    }

    /// With what is seen now; a drained node turns away who comes.
    fn step_drain(&mut self, now: Now) {
        self.drain.give_up_waiting(now.mono, &mut self.out);
        self.publishing.balancers.follow(self.drain.state);
        if self.drain.drain.is_some() {
            let seen = self.observation(now);
            let ends_drained = self.sizing.cloud.as_ref().is_some_and(Cloud::ends_drained) || self.machine.is_leaving();
            self.drain.step(&seen, view!(self, now), ends_drained, &mut self.out);
            self.publishing.balancers.follow(self.drain.state);
        } else {
            let wish = self.drain.turn_away(view!(self, now), &mut self.out);
            self.answer(now, wish);
        }
    }

    /// What becomes of machines: those of the fleet, where this node decides on them, and its own.
    fn carry_out(&mut self, now: Now) {
        let is_sized = self.sizing.grows(self.settings.facts.role);
        let when_drained = self.machine.when_drained(self.when_drained(), is_sized);
        self.sizing.carry_out(view!(self, now), when_drained, &mut self.out);
        let serves = self.serves(now);
        self.machine.turn(view!(self, now), serves, &mut self.out);
    }

    fn is_listed_as_ending(&self) -> bool {
        let own = self.settings.facts.instance.as_ref();
        // A list is older than what a cloud says to the machine itself.
        !self.machine.is_told()
            && own.is_some_and(|own| self.health_reports().any(|report| report.ending.contains(own)))
    }

    fn observation(&self, now: Now) -> Observation {
        let (view, balancers) = (self.view(now), &self.publishing.balancers);
        let readers = &self.server.readers;
        let cameras = self.drain.drain.iter().flat_map(Drain::cameras);
        Observation {
            now: now.mono,
            wall: now.wall,
            looked: self.server.looked,
            legs: readers.legs.clone(),
            readers: readers.anonymous.clone(),
            viewers: readers.viewers.clone(),
            polls_since_told: balancers.since_told.clone(),
            known_pollers: balancers.known(now.mono),
            last_new_session: self.server.last_new_session,
            newcomers_until: self.machine.newcomers_until,
            candidates: view.candidates(view.role()),
            archived: self.archived.clone(),
            ingestion: (view.role() == Role::Ingestion).then(|| self.cameras.side(view, cameras)),
        }
    }

    /// It asked for that, and an orchestrator has ordered it, who also ends it then.
    fn is_replaced(&self) -> bool {
        let own = self.settings.facts.instance.as_ref();
        let names = |report: &HealthReport| report.replaced.iter().any(|replaced| Some(&replaced.instance) == own);
        self.health.report.hopeless && self.health_reports().any(names)
    }

    /// Another node on this machine is not drained, or is to be kept: whoever leaves last ends it.
    fn has_neighbour(&self) -> bool {
        let own = self.settings.facts.instance.as_ref();
        let is_kept = |member: &Member| member.peer.load.as_ref().is_some_and(|load| load.protected);
        let needs_it = |member: &Member| !member.is_in(NodeState::Offline) || is_kept(member);
        own.is_some() && self.fleet.others().any(|member| member.instance() == own && needs_it(member))
    }

    fn unarchived(&self) -> u32 {
        self.archived.as_ref().map_or(0, |archived| archived.left)
    }

    /// Of everybody, the dead ones' last words among them.
    fn health_reports(&self) -> impl Iterator<Item = &HealthReport> {
        self.fleet.everyone().filter_map(Member::health)
    }

    /// Its machine ends unless somebody wants it kept, or ends it himself, or still serves there.
    fn when_drained(&self) -> WhenDrained {
        let is_protected = self.sizing.controls.is_protected() && !self.drain.was_by_hand();
        let stays = is_protected || self.drain.keeps_machine() || self.is_replaced() || self.has_neighbour();
        if stays { WhenDrained::Stays } else { WhenDrained::Ends }
    }

    /// A reader who came now would get frames.
    fn serves(&self, now: Now) -> bool {
        self.server.health == ServerHealth::Up && self.readiness(now).is_ok()
    }

    /// Whether all is well with the fleet, as far as this node knows.
    fn judge(&mut self, now: Now) {
        let parts = Parts { drain: &self.drain, cameras: &self.cameras, sizing: &self.sizing, health: &self.health };
        let archive_fails = self.archived.as_ref().and_then(|archived| archived.why.as_deref());
        self.verdict.find_own(view!(self, now), parts, &self.publishing.balancers, archive_fails);
        self.verdict.judge(view!(self, now), parts, &mut self.out);
    }

    /// The world; gives back all that this turn wants done.
    fn tell(&mut self, now: Now) -> Vec<Effect> {
        let parts = Parts { drain: &self.drain, cameras: &self.cameras, sizing: &self.sizing, health: &self.health };
        self.publishing.tell(view!(self, now), parts, &mut self.out);
        self.sizing.controls.publish(&mut self.out);
        self.out.take()
    }

    const fn view(&self, now: Now) -> View<'_> {
        view!(self, now)
    }

    /// Whether this node is the orchestrator of its role now.
    pub fn acts(&self, now: Mono) -> bool {
        self.sizing.acts(now)
    }

    /// When the node wants the next [`Event::Tick`] at the latest; `None`: at its usual pace.
    pub fn wake(&self) -> Option<Mono> {
        let parts = [self.sizing.election.wake(), self.sizing.next_decision(), self.publishing.wake()];
        parts.into_iter().flatten().min()
    }

    /// The agent is about to stop: it gives back what another can take up at once.
    pub fn stop(&mut self, now: Now) -> Vec<Effect> {
        self.out.begin(now);
        self.sizing.resign(now.mono, &mut self.out);
        self.out.take()
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
#[path = "tests/world/mod.rs"]
mod world;
