//! What load balancers are told, and which of them have heard it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_drain::Polls;
use mtxfleet_leader::Member;
use mtxfleet_wire::{Bitrate, Mono, NodeState, Role, ServerHealth};

use crate::View;
use crate::effect::BalancerWord;
use crate::health::Health;

/// A balancer that has not polled for so long, while another does, is gone.
const POLLER_GONE: Duration = Duration::from_secs(30);
/// A MediaMTX that is away for less is not taken out: a look that timed out once is no reason.
const ILL_FOR: Duration = Duration::from_secs(3);
/// One that asked and is silent for so long has stopped asking: each asks every second or two.
pub const SILENT_FOR: Duration = Duration::from_secs(10);
/// Who asked so often in a row is a balancer. Somebody may try the port once, or look at it every minute.
pub const ASKS: u32 = 3;
/// Who asked for so long is part of the fleet, and no trial.
const FOR_GOOD: Duration = Duration::from_secs(60);
/// Who replaces a balancer leaves the old one on until clients have found the new one: some minutes. Two that asked side by side for
/// longer are both to be there.
const REPLACED_WITHIN: Duration = Duration::from_secs(600);
/// One that is silent beside others is missed for as long as it had asked, and for a day at most: perhaps it was taken away.
const MISSED_FOR: Duration = Duration::from_secs(86_400);
/// Names of balancers that are remembered: whoever connects names itself. A load balancer has one for each backend.
const NAMES: usize = 64;

/// Who connected to the port of the agent-check.
#[derive(Debug, Clone, Copy)]
struct Poller {
    /// First, in this row of asks.
    since: Mono,
    last: Mono,
    in_a_row: u32,
}

impl Poller {
    const fn new(now: Mono) -> Self {
        Self { since: now, last: now, in_a_row: 0 }
    }

    fn ask(&mut self, now: Mono) {
        if !self.is_balancer() && !self.asks(now) {
            *self = Self::new(now);
        }
        (self.last, self.in_a_row) = (now, self.in_a_row.saturating_add(1));
    }

    const fn is_balancer(&self) -> bool {
        self.in_a_row >= ASKS
    }

    fn asks(&self, now: Mono) -> bool {
        now.since(self.last) < SILENT_FOR
    }

    /// A balancer that is silent is missed for as long as it had asked; after a minute of that, until it asks again.
    fn is_expected(&self, now: Mono) -> bool {
        let had_asked = self.last.since(self.since);
        self.is_balancer() && (self.asks(now) || had_asked >= FOR_GOOD || now.since(self.last) <= had_asked)
    }

    /// The same while others ask.
    fn is_missed(&self, now: Mono) -> bool {
        let had_asked = self.last.since(self.since);
        !self.asks(now) && had_asked >= FOR_GOOD && now.since(self.last) <= had_asked.min(MISSED_FOR)
    }
}

/// A balancer's own name, which begins those of its pollers: `lb-1/distribution_rtsp/dist-1`.
fn balancer(poller: &str) -> &str {
    poller.split('/').next().unwrap_or_default()
}

/// One that is known by an IPv6 address is named with `~` for each colon, which no name in an order may have.
fn is_named(poller: &str, name: &str) -> bool {
    balancer(poller).replace(':', "~") == name
}

#[derive(Debug, Default)]
pub struct Balancers {
    pollers: BTreeMap<String, Poller>,
    /// By their own names: after a reload a balancer may have other pollers.
    balancers: BTreeMap<String, Poller>,
    pub since_told: BTreeMap<String, Polls>,
    /// Of the node, when it was followed last.
    state: Option<NodeState>,
}

impl Balancers {
    /// Somebody asked and was answered `word`.
    pub fn polled(&mut self, now: Mono, who: String, word: BalancerWord) {
        let by_balancer = self.pollers.get(&who).is_some_and(Poller::is_balancer);
        self.pollers.retain(|name, poller| {
            *name == who || now.since(poller.last) < POLLER_GONE || poller.is_balancer() && !by_balancer
        });
        if self.pollers.len() >= NAMES && !self.pollers.contains_key(&who) {
            return;
        }
        let pollers = &self.pollers;
        self.since_told.retain(|name, _| *name == who || pollers.contains_key(name));
        if word == BalancerWord::Drain {
            let polls = self.since_told.entry(who.clone()).or_insert(Polls { first: now, count: 0 });
            polls.count += 1;
        }
        let name = balancer(&who).to_owned();
        let poller = self.pollers.entry(who).or_insert(Poller::new(now));
        poller.ask(now);
        if poller.is_balancer() {
            self.balancers.retain(|_, known| known.asks(now) || known.is_missed(now));
            if self.balancers.len() < NAMES || self.balancers.contains_key(&name) {
                self.balancers.entry(name).or_insert(Poller::new(now)).ask(now);
            }
        }
    }

    /// Whether one of this name is missed, or would be if nobody else asked.
    pub fn misses(&self, now: Mono, name: &str) -> bool {
        let is_silent = |(who, poller): (&String, &Poller)| is_named(who, name) && !poller.asks(now);
        self.pollers.iter().chain(&self.balancers).any(is_silent)
    }

    /// It was taken away for good.
    pub fn forget(&mut self, now: Mono, name: &str) {
        let stays = |who: &String, poller: &mut Poller| !is_named(who, name) || poller.asks(now);
        self.pollers.retain(stays);
        self.balancers.retain(stays);
    }

    /// What was heard before the node left service does not count.
    pub fn follow(&mut self, state: NodeState) {
        if self.state.replace(state) != Some(state) && state == NodeState::Draining {
            self.since_told.clear();
        }
    }

    /// How many ask now.
    pub fn asking(&self, now: Mono) -> u32 {
        self.pollers.values().filter(|poller| poller.is_balancer() && poller.asks(now)).count() as u32
    }

    /// Those that are expected, or have asked before, and do not ask a node that is in service.
    pub fn missing(&self, view: View<'_>) -> Vec<String> {
        let now = view.now.mono;
        if view.state != NodeState::Active {
            return Vec::new();
        }
        let asks = |who: &String| self.pollers.get(who).is_some_and(|poller| poller.asks(now));
        let expected = &view.settings.drain.expected_pollers;
        if !expected.is_empty() {
            return expected.iter().filter(|who| !asks(who)).cloned().collect();
        }
        if self.asking(now) > 0 {
            // One that came later and stayed took its place.
            let successor = |one: &Poller| {
                let is_new =
                    |new: &Poller| new.since >= one.since + FOR_GOOD && new.since + REPLACED_WITHIN >= one.last;
                self.balancers.values().any(|new| new.asks(now) && is_new(new))
            };
            let missed = self.balancers.iter().filter(|(_, one)| one.is_missed(now) && !successor(one));
            return missed.map(|(name, _)| name.clone()).collect();
        }
        let silent = self.pollers.iter().filter(|(_, poller)| poller.is_expected(now));
        silent.map(|(who, _)| balancer(who).to_owned()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Those that a drain waits for. Who asked just now for the first time may be a balancer, and counts for as long as that lasts.
    pub fn known(&self, now: Mono) -> BTreeSet<String> {
        let counts = |poller: &Poller| poller.asks(now) || poller.is_expected(now);
        self.pollers.iter().filter(|(_, poller)| counts(poller)).map(|(who, _)| who.clone()).collect()
    }

    /// `None` before the first look at MediaMTX, and while it is not known whether any stream is to be had: an agent that was started
    /// again changes nothing. Who is to hear `ready` in the place of `up`, [`super::ready_heard`] knows.
    pub fn word(view: View<'_>, health: &Health) -> Option<BalancerWord> {
        if view.state != NodeState::Active {
            return Some(BalancerWord::Drain);
        }
        if view.server.health == ServerHealth::Unknown {
            return None;
        }
        // One that joins would refuse whoever is sent to it. One that has only lost its state folder keeps its streams.
        if view.fleet.me().peer.settings.as_ref().is_some_and(|settings| settings.waits) {
            return view.server.streams.is_empty().then_some(BalancerWord::Down);
        }
        let now = view.now.mono;
        let is_ill = view.server.ill_since.is_some_and(|since| now.since(since) >= ILL_FOR);
        let finds_streams = health.probing.finds_streams(view);
        let takes_nothing =
            view.too_little_disk().is_some() || health.delivers_nothing() || finds_streams == Some(false);
        if takes_nothing || is_ill && !is_unseen_as_most_are(view) {
            return Some(BalancerWord::Down);
        }
        finds_streams.map(|_| BalancerWord::Up { weight: weight(view) })
    }
}

/// Its MediaMTX answers agents oddly, and so do as many others as do not, or more: a password that was changed on most of
/// them, say. If each said `down`, few would serve all, or nobody, beside servers that are well; balancers try their
/// RTSP ports themselves.
fn is_unseen_as_most_are(view: View<'_>) -> bool {
    let is_odd = |member: &&Member| {
        let server = member.peer.load.as_ref().map(|load| &load.server);
        member.is_alive() && matches!(server, Some(ServerHealth::Odd(_)))
    };
    let odd = view.fleet.everyone_of(view.role()).filter(is_odd).count();
    matches!(view.server.health, ServerHealth::Odd(_)) && view.fleet.others_serving(view.role()).count() <= odd
}

/// Hashed backends (distribution) move streams at each change of weight, so there it is all or nothing; by spare
/// capacity, in tenths, where the algorithm is leastconn (ingestion).
fn weight(view: View<'_>) -> u8 {
    match (view.role(), view.server.traffic.inbound()) {
        (Role::Distribution, _) | (_, None) => 100,
        (Role::Ingestion, Some(Bitrate(inbound))) => {
            let used = inbound as f64 / view.settings.capacity.0.max(1) as f64;
            let tenths = ((1.0 - used) * 10.0).ceil().clamp(1.0, 10.0);
            tenths as u8 * 10
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_connects_under_ever_new_names_takes_no_memory_and_no_place_of_a_balancer() {
        let mut balancers = Balancers::default();
        let at = |ms| Mono(Duration::from_millis(ms));
        balancers.polled(at(0), "lb-1".into(), BalancerWord::Drain);
        for n in 0..100_000 {
            balancers.polled(at(n), format!("stranger-{n}"), BalancerWord::Drain);
            if n % 1_000 == 0 {
                balancers.polled(at(n), "lb-1".into(), BalancerWord::Drain);
            }
        }
        assert!(balancers.known(at(100_000)).len() <= NAMES && balancers.since_told.len() <= NAMES);
        assert_eq!(balancers.since_told.get("lb-1").map(|polls| polls.count), Some(101));
        assert_eq!(balancers.asking(at(100_000)), 1, "who came once is no balancer");
    }

    #[test]
    fn a_balancer_that_is_known_by_its_ipv6_address_can_be_forgotten() {
        let mut balancers = Balancers::default();
        let at = |seconds| Mono(Duration::from_secs(seconds));
        (0..70).for_each(|second| balancers.polled(at(second), "fd00::3".into(), BalancerWord::Ready { weight: 100 }));
        assert!(balancers.misses(at(100), "fd00~~3"));
        balancers.forget(at(100), "fd00~~3");
        assert!(!balancers.misses(at(100), "fd00~~3"));
    }

    #[test]
    fn who_tries_the_port_is_no_balancer_and_is_waited_for_and_missed_by_nobody() {
        let mut balancers = Balancers::default();
        let at = |seconds| Mono(Duration::from_secs(seconds));
        // Once a minute, and two times by hand.
        for second in [0, 60, 120, 180, 182] {
            balancers.polled(at(second), "somebody".into(), BalancerWord::Ready { weight: 100 });
            assert_eq!(balancers.asking(at(second)), 0, "at {second} s");
        }
        assert!(balancers.known(at(192)).is_empty());
        for second in 200..230 {
            balancers.polled(at(second), "lb-1".into(), BalancerWord::Ready { weight: 100 });
        }
        assert_eq!(balancers.asking(at(230)), 1);
        // One that somebody tries beside a balancer that is silent takes nothing from it.
        balancers.polled(at(245), "somebody".into(), BalancerWord::Ready { weight: 100 });
        let expected = |second| balancers.pollers.values().filter(|poller| poller.is_expected(at(second))).count();
        assert_eq!((expected(245), expected(258), expected(259)), (1, 1, 0), "for as long as it had asked");
    }
}
