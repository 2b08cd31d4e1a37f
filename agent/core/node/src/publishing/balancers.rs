//! Decides which backend state the agent-check reports, and tracks which load balancers poll it. A
//! drain uses this to confirm that every load balancer has seen `drain`, and the health summary to
//! report load balancers that have stopped polling.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_drain::Polls;
use mtxfleet_leader::Member;
use mtxfleet_leader::rebalance::Admission;
use mtxfleet_wire::{
    BalancerState, Bitrate, Mono, NodeState, ProblemReport, Role, ServerHealth, WorkerId,
};

use super::balancer_states::{BalancerStates, is_stream_of};
use crate::View;
use crate::effect::BackendState;
use crate::health::Health;

/// A client of the agent-check port (a poller) is forgotten if it has not polled for this long
/// while another load balancer has.
const POLLER_GONE: Duration = Duration::from_secs(30);
/// How long MediaMTX must be down before the node reports `down`. A single timed-out sample is not
/// enough.
const DOWN_AFTER: Duration = Duration::from_secs(3);
/// A poller that has been silent for this long has stopped. Load balancers poll every second or
/// two.
pub const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout that is used instead of `POLL_TIMEOUT` for a balancer that is draining or drained.
/// It is shorter because such a balancer is expected to stop polling.
const LEAVING_POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of consecutive polls after which a client of the agent-check port counts as a load
/// balancer, and not as a manual test or a monitoring probe.
pub const MIN_POLLS: u32 = 3;
/// A load balancer that has polled for this long is treated as permanent rather than as a test.
const PERMANENT_AFTER: Duration = Duration::from_secs(60);
/// The maximum overlap between an old load balancer and its replacement. If both poll for longer
/// than this, both are expected to stay.
const REPLACED_WITHIN: Duration = Duration::from_secs(600);
/// The maximum time for which a load balancer that has stopped polling is reported while others
/// still poll. There is a limit because it may have been removed deliberately. It is also never
/// reported for longer than it had been polling.
const MAX_MISSING_TIME: Duration = Duration::from_secs(86_400);
/// The maximum number of poller names to remember, because clients choose their own names. A load
/// balancer uses one name per backend.
const MAX_POLLERS: usize = 64;

/// A client that has connected to the agent-check port.
#[derive(Debug, Clone, Copy)]
struct Poller {
    /// When the current uninterrupted series of polls began.
    since: Mono,
    last: Mono,
    consecutive_polls: u32,
}

impl Poller {
    const fn new(now: Mono) -> Self {
        Self {
            since: now,
            last: now,
            consecutive_polls: 0,
        }
    }

    fn record_poll(&mut self, now: Mono) {
        if !self.is_balancer() && !self.is_polling(now) {
            *self = Self::new(now);
        }
        (self.last, self.consecutive_polls) = (now, self.consecutive_polls.saturating_add(1));
    }

    const fn is_balancer(&self) -> bool {
        self.consecutive_polls >= MIN_POLLS
    }

    fn is_polling(&self, now: Mono) -> bool {
        now.since(self.last) < POLL_TIMEOUT
    }

    /// Whether this load balancer should be polling. If it polled for less than a minute, it is
    /// expected to poll again only within the same amount of time. If it polled for longer, it is
    /// expected indefinitely.
    fn is_expected(&self, now: Mono) -> bool {
        let polled_for = self.last.since(self.since);
        self.is_balancer()
            && (self.is_polling(now)
                || polled_for >= PERMANENT_AFTER
                || now.since(self.last) <= polled_for)
    }

    /// Whether this load balancer should be reported as missing while other load balancers still
    /// poll.
    fn is_missed(&self, now: Mono) -> bool {
        let polled_for = self.last.since(self.since);
        !self.is_polling(now)
            && polled_for >= PERMANENT_AFTER
            && now.since(self.last) <= polled_for.min(MAX_MISSING_TIME)
    }
}

/// Returns the load balancer's name, which is the first part of a poller name such as
/// `lb-1/distribution_rtsp/dist-1`.
fn balancer(poller: &str) -> &str {
    poller.split('/').next().unwrap_or_default()
}

/// Whether `poller` belongs to the load balancer called `name`. In an IPv6 address, `~` replaces
/// each colon, because names in requests cannot contain colons.
fn is_named(poller: &str, name: &str) -> bool {
    balancer(poller).replace(':', "~") == name
}

#[derive(Debug, Default)]
pub struct Balancers {
    pollers: BTreeMap<String, Poller>,
    /// The polling history of each load balancer, keyed by its name. It is kept besides `pollers`
    /// because the names of a load balancer's checks can change when it reloads.
    balancers: BTreeMap<String, Poller>,
    states: BalancerStates,
    pub polls_since_drain: BTreeMap<String, Polls>,
    /// The node's service state at the last call to `follow`, which uses it to detect the start of
    /// a drain.
    state: Option<NodeState>,
}

impl Balancers {
    /// Records that `poller_name` polled and received `state`.
    pub fn polled(&mut self, now: Mono, poller_name: String, state: BackendState) {
        let by_balancer = self
            .pollers
            .get(&poller_name)
            .is_some_and(Poller::is_balancer);
        self.pollers.retain(|name, poller| {
            *name == poller_name
                || now.since(poller.last) < POLLER_GONE
                || poller.is_balancer() && !by_balancer
        });

        if self.pollers.len() >= MAX_POLLERS && !self.pollers.contains_key(&poller_name) {
            return;
        }
        let pollers = &self.pollers;
        self.polls_since_drain
            .retain(|name, _| *name == poller_name || pollers.contains_key(name));
        if state == BackendState::Drain {
            let polls = self
                .polls_since_drain
                .entry(poller_name.clone())
                .or_insert(Polls {
                    first: now,
                    count: 0,
                });
            polls.count += 1;
        }

        let name = balancer(&poller_name).to_owned();
        let poller = self.pollers.entry(poller_name).or_insert(Poller::new(now));
        poller.record_poll(now);
        if poller.is_balancer() {
            self.balancers
                .retain(|_, known| known.is_polling(now) || known.is_missed(now));
            if self.balancers.len() < MAX_POLLERS || self.balancers.contains_key(&name) {
                self.balancers
                    .entry(name)
                    .or_insert(Poller::new(now))
                    .record_poll(now);
            }
        }
    }

    /// Records the state that `mtxfleet balancer` sent with a poll.
    pub fn state_reported(&mut self, now: Mono, poller_name: &str, state: BalancerState) {
        self.states.record(now, balancer(poller_name), state);
    }

    /// Returns the problems with balancers that are stopped or down.
    pub fn problems(&self, now: Mono) -> Vec<ProblemReport> {
        self.states.problems(now)
    }

    /// Whether the worker ID belongs to a known balancer, which reads streams for its viewers as a
    /// worker does.
    pub fn owns_worker(&self, worker: &WorkerId) -> bool {
        self.balancers.keys().any(|name| is_stream_of(name, worker))
    }

    /// Whether a load balancer with this name is known and has stopped polling.
    pub fn misses(&self, now: Mono, name: &str) -> bool {
        let is_silent = |(poller_name, poller): (&String, &Poller)| {
            is_named(poller_name, name) && !poller.is_polling(now)
        };
        self.pollers.iter().chain(&self.balancers).any(is_silent)
            || self.states.is_silent(now, name)
    }

    /// Whether an `mtxfleet balancer` has polled this node, as opposed to a plain HAProxy.
    pub fn has_own_kind(&self) -> bool {
        !self.states.is_empty()
    }

    /// Forgets a load balancer that has been removed permanently.
    pub fn forget(&mut self, now: Mono, name: &str, is_down: bool) {
        let is_down = is_down || self.states.is_silent(now, name);
        let stays = |poller_name: &String, poller: &mut Poller| {
            !is_named(poller_name, name) || !is_down && poller.is_polling(now)
        };
        self.pollers.retain(stays);
        self.balancers.retain(stays);
        if is_down {
            self.states.forget(name);
        }
    }

    /// Records the node's service state. When a drain starts, resets the poll counts that show
    /// which load balancers have seen the drain.
    pub fn follow(&mut self, state: NodeState) {
        if self.state.replace(state) != Some(state) && state == NodeState::Draining {
            self.polls_since_drain.clear();
        }
    }

    /// Returns the number of load balancer checks that currently poll this agent. A load balancer
    /// runs one check per backend.
    pub fn polling_count(&self, now: Mono) -> u32 {
        self.pollers
            .values()
            .filter(|poller| poller.is_balancer() && poller.is_polling(now))
            .count() as u32
    }

    /// Returns the configured or previously seen load balancers that are not polling. Returns
    /// nothing unless the node is in service. Balancers that are drained, or that
    /// [`Self::problems`] covers, are omitted.
    pub fn missing(&self, view: View<'_>) -> Vec<String> {
        let mut silent = self.silent(view);
        silent.retain(|name| {
            !self.states.is_leaving(balancer(name))
                && !self.states.is_silent(view.now.mono, balancer(name))
        });
        silent
    }

    fn silent(&self, view: View<'_>) -> Vec<String> {
        let now = view.now.mono;
        if view.state != NodeState::Active {
            return Vec::new();
        }

        let is_polling = |poller_name: &String| {
            self.pollers
                .get(poller_name)
                .is_some_and(|poller| poller.is_polling(now))
        };
        let expected = &view.settings.drain.expected_pollers;
        if !expected.is_empty() {
            return expected
                .iter()
                .filter(|poller_name| !is_polling(poller_name))
                .cloned()
                .collect();
        }

        if self.polling_count(now) > 0 {
            // A load balancer is not missing if a newer one has replaced it.
            let successor = |one: &Poller| {
                let is_new = |new: &Poller| {
                    new.since >= one.since + PERMANENT_AFTER
                        && new.since + REPLACED_WITHIN >= one.last
                };
                self.balancers
                    .values()
                    .any(|new| new.is_polling(now) && is_new(new))
            };
            let missed = self
                .balancers
                .iter()
                .filter(|(_, one)| one.is_missed(now) && !successor(one));

            return missed.map(|(name, _)| name.clone()).collect();
        }

        let silent = self
            .pollers
            .iter()
            .filter(|(_, poller)| poller.is_expected(now));
        silent
            .map(|(poller_name, _)| balancer(poller_name).to_owned())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect()
    }

    /// Returns the load balancer checks that must see the node's `drain` state before a drain
    /// continues.
    ///
    /// A client that has only just started to poll is included, because it may be a load balancer.
    pub fn known(&self, now: Mono) -> BTreeSet<String> {
        let counts =
            |(name, poller): &(&String, &Poller)| match self.states.is_leaving(balancer(name)) {
                true => now.since(poller.last) < LEAVING_POLL_TIMEOUT,
                false => poller.is_polling(now) || poller.is_expected(now),
            };
        self.pollers
            .iter()
            .filter(counts)
            .map(|(poller_name, _)| poller_name.clone())
            .collect()
    }

    /// Returns the backend state to report to load balancers.
    ///
    /// Returns `None` before the first MediaMTX sample, and while it is unknown whether this node
    /// can find streams. Load balancers then keep their previous state, so an agent restart changes
    /// nothing. [`super::ready_tracker`] decides when to send `ready` instead of `up`.
    pub fn backend_state(
        view: View<'_>,
        health: &Health,
        admission: Admission,
    ) -> Option<BackendState> {
        if view.state != NodeState::Active {
            return Some(BackendState::Drain);
        }
        if view.server.health == ServerHealth::Unknown {
            return None;
        }

        // A node that is still waiting for the fleet settings would refuse clients, so a new node
        // reports `down`. A node that already has streams has only lost its state directory, and
        // stays as it is.
        if view
            .fleet
            .me()
            .peer
            .settings
            .as_ref()
            .is_some_and(|settings| settings.waits)
        {
            return view.server.streams.is_empty().then_some(BackendState::Down);
        }

        let now = view.now.mono;
        let is_down = view
            .server
            .unhealthy_since
            .is_some_and(|since| now.since(since) >= DOWN_AFTER);
        let finds_streams = health.probing.finds_streams(view);
        let takes_nothing = view.others_record_better()
            || health.delivers_nothing()
            || finds_streams == Some(false);
        if takes_nothing || is_down && !api_fails_on_most_nodes(view) {
            return Some(BackendState::Down);
        }

        finds_streams.map(|_| BackendState::Up {
            weight: match admission {
                Admission::Open => weight(view),
                Admission::LastChoice => 1,
                Admission::Closed => 0,
            },
        })
    }
}

/// Whether this node and at least half of the nodes of its role get unexpected responses from the
/// MediaMTX API, for example after a password change.
///
/// These nodes then do not report `down`. That would overload the remaining nodes, although the
/// MediaMTX servers still work. Load balancers check the RTSP ports themselves.
fn api_fails_on_most_nodes(view: View<'_>) -> bool {
    let is_odd = |member: &&Member| {
        let server = member.peer.load.as_ref().map(|load| &load.server);
        member.is_alive() && matches!(server, Some(ServerHealth::UnexpectedResponse(_)))
    };
    let odd = view.fleet.everyone_of(view.role()).filter(is_odd).count();
    matches!(view.server.health, ServerHealth::UnexpectedResponse(_))
        && view.fleet.others_serving(view.role()).count() <= odd
}

/// Returns the load balancer weight of a node that has room, in percent.
///
/// Load balancers choose a distribution node by hashing, so every weight change would move streams.
/// The weight of a distribution node is therefore fixed. Ingestion nodes are chosen by `leastconn`,
/// and are weighted by spare capacity in steps of 10 %.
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
    fn node_drain_does_not_wait_for_a_drained_balancer() {
        let mut balancers = Balancers::default();
        let at = |seconds| Mono(Duration::from_secs(seconds));
        for second in 0..70 {
            for poller in [
                "drained/rtsp/me",
                "drained/distribution_hls/me",
                "dead/rtsp/me",
            ] {
                balancers.polled(at(second), poller.into(), BackendState::Up { weight: 100 });
            }
        }

        balancers.state_reported(at(69), "drained/rtsp/me", BalancerState::Drained);
        assert_eq!(Vec::from_iter(balancers.known(at(72))), ["dead/rtsp/me"]);
        let owns = |worker: &str| balancers.owns_worker(&WorkerId::new(worker).expect("valid"));
        assert!(
            owns("dead-4711.site~gate")
                && owns("dead-4711~balancer.cam1")
                && !owns("dead-pixel.cam1")
                && !owns("anpr-1.cam1")
        );
    }

    #[test]
    fn flood_of_names_is_bounded_and_does_not_evict_balancers() {
        let mut balancers = Balancers::default();
        let at = |ms| Mono(Duration::from_millis(ms));
        balancers.polled(at(0), "lb-1".into(), BackendState::Drain);
        for n in 0..100_000 {
            balancers.polled(at(n), format!("client-{n}"), BackendState::Drain);
            if n % 1_000 == 0 {
                balancers.polled(at(n), "lb-1".into(), BackendState::Drain);
            }
        }

        assert!(
            balancers.known(at(100_000)).len() <= MAX_POLLERS
                && balancers.polls_since_drain.len() <= MAX_POLLERS
        );
        assert_eq!(
            balancers
                .polls_since_drain
                .get("lb-1")
                .map(|polls| polls.count),
            Some(101)
        );
        assert_eq!(
            balancers.polling_count(at(100_000)),
            1,
            "a client that polled once is not a load balancer"
        );
    }

    #[test]
    fn balancer_with_ipv6_name_can_be_forgotten() {
        let mut balancers = Balancers::default();
        let at = |seconds| Mono(Duration::from_secs(seconds));
        (0..70).for_each(|second| {
            balancers.polled(
                at(second),
                "fd00::3".into(),
                BackendState::Ready { weight: 100 },
            )
        });
        assert!(balancers.misses(at(100), "fd00~~3"));
        balancers.forget(at(100), "fd00~~3", false);
        assert!(!balancers.misses(at(100), "fd00~~3"));
    }

    #[test]
    fn occasional_poller_is_not_treated_as_a_balancer() {
        let mut balancers = Balancers::default();
        let at = |seconds| Mono(Duration::from_secs(seconds));
        // A monitor polls once a minute, and an operator tests the port twice.
        for second in [0, 60, 120, 180, 182] {
            balancers.polled(
                at(second),
                "monitor".into(),
                BackendState::Ready { weight: 100 },
            );
            assert_eq!(balancers.polling_count(at(second)), 0, "at {second} s");
        }

        assert!(balancers.known(at(192)).is_empty());
        for second in 200..230 {
            balancers.polled(
                at(second),
                "lb-1".into(),
                BackendState::Ready { weight: 100 },
            );
        }

        assert_eq!(balancers.polling_count(at(230)), 1);
        // A one-off test connection must not make the node forget a load balancer that has stopped
        // polling.
        balancers.polled(
            at(245),
            "monitor".into(),
            BackendState::Ready { weight: 100 },
        );

        let expected = |second| {
            balancers
                .pollers
                .values()
                .filter(|poller| poller.is_expected(at(second)))
                .count()
        };
        assert_eq!(
            (expected(245), expected(258), expected(259)),
            (1, 1, 0),
            "it is expected for as long as it had polled"
        );
    }

    #[test]
    fn balancer_is_forgotten_with_a_machine_that_has_only_just_died() {
        let at = |seconds| Mono(Duration::from_secs(seconds));
        for is_down in [true, false] {
            let mut balancers = Balancers::default();
            balancers.state_reported(at(0), "m1/proxy", BalancerState::Serving);
            balancers.forget(at(4), "m1", is_down);
            assert_eq!(balancers.problems(at(60)).is_empty(), is_down);
        }
    }
}
