//! Decides which backend state the agent-check reports, and tracks which load balancers poll it. A drain uses this to
//! confirm that every load balancer has seen `drain`, and the health summary to report load balancers that have stopped
//! polling.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_drain::Polls;
use mtxfleet_leader::Member;
use mtxfleet_wire::{Bitrate, Mono, NodeState, Role, ServerHealth};

use crate::View;
use crate::effect::BalancerWord;
use crate::health::Health;

/// A poller is dropped if it has not polled for this long while another load balancer has.
const POLLER_GONE: Duration = Duration::from_secs(30);
/// How long MediaMTX must be down before the node reports `down`. A single timed-out sample is not enough.
const ILL_FOR: Duration = Duration::from_secs(3);
/// A poller that has been silent for this long has stopped. Load balancers poll every second or two.
pub const SILENT_FOR: Duration = Duration::from_secs(10);
/// The number of consecutive polls that identify a load balancer, as opposed to a manual test or a monitoring probe.
pub const ASKS: u32 = 3;
/// A load balancer that has polled for this long is treated as permanent rather than as a test.
const FOR_GOOD: Duration = Duration::from_secs(60);
/// The maximum overlap between an old load balancer and its replacement. If both poll for longer than this, both are
/// expected to stay.
const REPLACED_WITHIN: Duration = Duration::from_secs(600);
/// The maximum time for which a silent load balancer is reported while others still poll, since it may have been
/// removed. It is never reported for longer than it had been polling.
const MISSED_FOR: Duration = Duration::from_secs(86_400);
/// The maximum number of poller names to remember, because clients choose their own names. A load balancer uses one
/// name per backend.
const NAMES: usize = 64;

/// A client that has connected to the agent-check port.
#[derive(Debug, Clone, Copy)]
struct Poller {
    /// When the current run of polls began.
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

    /// Whether this load balancer should be polling. One that polled for under a minute is expected only for as long
    /// again. One that polled for longer is expected indefinitely.
    fn is_expected(&self, now: Mono) -> bool {
        let had_asked = self.last.since(self.since);
        self.is_balancer() && (self.asks(now) || had_asked >= FOR_GOOD || now.since(self.last) <= had_asked)
    }

    /// Whether this load balancer should be reported as missing while other load balancers still poll.
    fn is_missed(&self, now: Mono) -> bool {
        let had_asked = self.last.since(self.since);
        !self.asks(now) && had_asked >= FOR_GOOD && now.since(self.last) <= had_asked.min(MISSED_FOR)
    }
}

/// Returns the load balancer's name, which is the first part of a poller name such as `lb-1/distribution_rtsp/dist-1`.
fn balancer(poller: &str) -> &str {
    poller.split('/').next().unwrap_or_default()
}

/// Whether `poller` belongs to the load balancer called `name`. In an IPv6 address, `~` replaces each colon, because
/// names in requests cannot contain colons.
fn is_named(poller: &str, name: &str) -> bool {
    balancer(poller).replace(':', "~") == name
}

#[derive(Debug, Default)]
pub struct Balancers {
    pollers: BTreeMap<String, Poller>,
    /// The same history keyed by load balancer name, because poller names can change when a load balancer reloads.
    balancers: BTreeMap<String, Poller>,
    pub since_told: BTreeMap<String, Polls>,
    /// The node's state at the last call to `follow`.
    state: Option<NodeState>,
}

impl Balancers {
    /// Records that `poller_name` polled and received `state`.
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

    /// Whether a load balancer with this name is known and has stopped polling.
    pub fn misses(&self, now: Mono, name: &str) -> bool {
        let is_silent = |(who, poller): (&String, &Poller)| is_named(who, name) && !poller.asks(now);
        self.pollers.iter().chain(&self.balancers).any(is_silent)
    }

    /// Forgets a load balancer that has been removed permanently.
    pub fn forget(&mut self, now: Mono, name: &str) {
        let stays = |who: &String, poller: &mut Poller| !is_named(who, name) || poller.asks(now);
        self.pollers.retain(stays);
        self.balancers.retain(stays);
    }

    /// Tracks the node's state. Polls counted before a drain starts are discarded.
    pub fn follow(&mut self, state: NodeState) {
        if self.state.replace(state) != Some(state) && state == NodeState::Draining {
            self.since_told.clear();
        }
    }

    /// Returns the number of load balancer pollers that are currently polling.
    pub fn asking(&self, now: Mono) -> u32 {
        self.pollers.values().filter(|poller| poller.is_balancer() && poller.asks(now)).count() as u32
    }

    /// Returns the configured or previously seen load balancers that are not polling. Returns nothing unless the node
    /// is in service.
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
            // A load balancer is not missing if a newer one has replaced it.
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

    /// Returns the pollers that a drain must wait for. A client that has only just started to poll is included, because
    /// it may be a load balancer.
    pub fn known(&self, now: Mono) -> BTreeSet<String> {
        let counts = |poller: &Poller| poller.asks(now) || poller.is_expected(now);
        self.pollers.iter().filter(|(_, poller)| counts(poller)).map(|(who, _)| who.clone()).collect()
    }

    /// Returns the state to report to load balancers. Returns `None` before the first MediaMTX sample, and while it is
    /// unknown whether streams can be found, so that an agent restart changes nothing. [`super::ready_tracker`] decides
    /// when to send `ready` instead of `up`.
    pub fn word(view: View<'_>, health: &Health) -> Option<BalancerWord> {
        if view.state != NodeState::Active {
            return Some(BalancerWord::Drain);
        }
        if view.server.health == ServerHealth::Unknown {
            return None;
        }
        // A joining node has no fleet settings yet and would refuse clients. A node that only lost its state directory
        // keeps its streams.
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

/// Whether this node and at least half of its role get unexpected API responses, for example after a password change.
/// Reporting `down` on all of them would overload the rest although the servers work. Load balancers check the RTSP
/// ports themselves.
fn is_unseen_as_most_are(view: View<'_>) -> bool {
    let is_odd = |member: &&Member| {
        let server = member.peer.load.as_ref().map(|load| &load.server);
        member.is_alive() && matches!(server, Some(ServerHealth::Odd(_)))
    };
    let odd = view.fleet.everyone_of(view.role()).filter(is_odd).count();
    matches!(view.server.health, ServerHealth::Odd(_)) && view.fleet.others_serving(view.role()).count() <= odd
}

/// Returns the node's weight in percent. Distribution backends are hashed and would move streams at every change, so
/// their weight is fixed. Ingestion backends use `leastconn`, and are weighted by spare capacity in steps of 10 %.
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
            balancers.polled(at(n), format!("client-{n}"), BalancerWord::Drain);
            if n % 1_000 == 0 {
                balancers.polled(at(n), "lb-1".into(), BalancerWord::Drain);
            }
        }
        assert!(balancers.known(at(100_000)).len() <= NAMES && balancers.since_told.len() <= NAMES);
        assert_eq!(balancers.since_told.get("lb-1").map(|polls| polls.count), Some(101));
        assert_eq!(balancers.asking(at(100_000)), 1, "a client that polled once is not a load balancer");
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
        // A monitor polls once a minute, and an operator tests the port twice.
        for second in [0, 60, 120, 180, 182] {
            balancers.polled(at(second), "monitor".into(), BalancerWord::Ready { weight: 100 });
            assert_eq!(balancers.asking(at(second)), 0, "at {second} s");
        }
        assert!(balancers.known(at(192)).is_empty());
        for second in 200..230 {
            balancers.polled(at(second), "lb-1".into(), BalancerWord::Ready { weight: 100 });
        }
        assert_eq!(balancers.asking(at(230)), 1);
        // A test connection does not displace a load balancer that has gone silent.
        balancers.polled(at(245), "monitor".into(), BalancerWord::Ready { weight: 100 });
        let expected = |second| balancers.pollers.values().filter(|poller| poller.is_expected(at(second))).count();
        assert_eq!((expected(245), expected(258), expected(259)), (1, 1, 0), "it is expected for as long as it had polled");
    }
}
