//! Slows down a client that keeps sending wrong passwords. Each wrong password costs a node an
//! Argon2 hash, so an unlimited flood would take the CPU time that video and other logins need.
//!
//! The limit applies to one user name from one address. A password that a node has accepted for
//! that pair is exempt, so a flood does not lock out clients that share its address. The limit
//! never admits a client: only a node does that.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use tokio::time::Instant;

/// A client's counts of rejected and of different passwords decrease by one per interval.
const FORGET_INTERVAL: Duration = Duration::from_secs(1);

/// A client is rate limited while its count of recently rejected passwords, or of different
/// passwords, exceeds this. Each count is capped at twice this value.
const FREE_REJECTIONS: u32 = 20;

/// While a client is rate limited for guessing passwords, only one new password per interval is
/// passed to a node.
const LIMITED_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum number of entries in each table of rate-limited clients or accepted passwords.
const MAX_ENTRIES: usize = 20_000;

/// A client's address with the user name and password that it presented.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Login {
    /// A keyed hash of the address and the user name.
    source: u64,
    /// A keyed hash of the address, the user name and the password.
    attempt: u64,
}

#[derive(Debug, Default)]
pub(crate) struct GuessLimit {
    hasher: RandomState,
    sources: HashMap<u64, Source>,
    /// The hashes of the logins that nodes have accepted, which are exempt from the rate limit.
    /// When the first set is full, it replaces the second.
    accepted: [HashSet<u64>; 2],
}

/// The recent logins for one user name from one address.
#[derive(Debug)]
struct Source {
    rejections: DecayingCount,
    /// Counts each password that differs from the previous one. MediaMTX delays a rejection by
    /// seconds, so the count of rejections alone would let hundreds of guesses through at the start
    /// of a flood.
    passwords: DecayingCount,
    last_attempt: Option<u64>,
    next_attempt: Instant,
}

/// A count that decreases by one per [`FORGET_INTERVAL`].
#[derive(Debug, Clone, Copy)]
struct DecayingCount {
    zero_at: Instant,
}

impl DecayingCount {
    fn increment(&mut self, now: Instant) {
        self.zero_at = (self.zero_at.max(now) + FORGET_INTERVAL)
            .min(now + FORGET_INTERVAL * 2 * FREE_REJECTIONS);
    }

    fn exceeds(self, count: u32, now: Instant) -> bool {
        self.zero_at > now + FORGET_INTERVAL * count
    }
}

impl Source {
    fn exceeds(&self, count: u32, now: Instant) -> bool {
        self.rejections.exceeds(count, now) || self.passwords.exceeds(count, now)
    }
}

impl GuessLimit {
    pub(crate) fn login(&self, address: IpAddr, (user, password): &(String, String)) -> Login {
        // One IPv6 subscriber has a whole /64.
        let address = match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        };
        let source = self.hasher.hash_one((address, user));
        Login {
            source,
            attempt: self.hasher.hash_one((source, password)),
        }
    }

    /// Whether the login may be passed to a node now. Returns false if the client is guessing
    /// passwords too fast.
    pub(crate) fn allows(&mut self, login: Login) -> bool {
        let now = Instant::now();
        if self
            .accepted
            .iter()
            .any(|accepted| accepted.contains(&login.attempt))
        {
            return true;
        }
        let Some(source) = self.source(login, now) else {
            return true;
        };

        if source.exceeds(FREE_REJECTIONS, now) {
            if now < source.next_attempt {
                return false;
            }
            source.next_attempt = now + LIMITED_INTERVAL;
        }
        if source.last_attempt.replace(login.attempt) != Some(login.attempt) {
            source.passwords.increment(now);
        }
        true
    }

    pub(crate) fn record_accepted(&mut self, login: Login) {
        if self.accepted[0].len() >= MAX_ENTRIES {
            self.accepted[1] = std::mem::take(&mut self.accepted[0]);
        }
        self.accepted[0].insert(login.attempt);
    }

    pub(crate) fn record_rejected(&mut self, login: Login) {
        let now = Instant::now();
        self.accepted
            .iter_mut()
            .for_each(|accepted| _ = accepted.remove(&login.attempt));
        if let Some(source) = self.source(login, now) {
            source.rejections.increment(now);
        }
    }

    /// Finds or creates the entry for the login's address and user name. Returns `None` if the
    /// table is full.
    fn source(&mut self, login: Login, now: Instant) -> Option<&mut Source> {
        if self.sources.len() >= MAX_ENTRIES && !self.sources.contains_key(&login.source) {
            self.sources.retain(|_, source| source.exceeds(0, now));
            if self.sources.len() >= MAX_ENTRIES {
                return None;
            }
        }

        let zero = DecayingCount { zero_at: now };
        let new = Source {
            rejections: zero,
            passwords: zero,
            last_attempt: None,
            next_attempt: now,
        };
        Some(self.sources.entry(login.source).or_insert(new))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn login(limit: &GuessLimit, address: &str, user: &str, password: &str) -> Login {
        limit.login(
            address.parse().unwrap(),
            &(user.to_owned(), password.to_owned()),
        )
    }

    /// Sends `count` wrong passwords for anna, and returns how many reached a node.
    async fn guess(limit: &mut GuessLimit, count: u32, interval: Duration) -> u32 {
        let mut passed = 0;
        for number in 0..count {
            advance(interval).await;
            let wrong = login(
                limit,
                &format!("2001:db8::{number:x}"),
                "anna",
                &number.to_string(),
            );
            if limit.allows(wrong) {
                limit.record_rejected(wrong);
                passed += 1;
            }
        }

        passed
    }

    #[tokio::test(start_paused = true)]
    async fn flood_is_limited_without_locking_out_other_clients() {
        let mut limit = GuessLimit::default();
        let known = login(&limit, "2001:db8::1", "anna", "right");
        limit.record_accepted(known);
        let passed = guess(&mut limit, 2_000, Duration::from_millis(5)).await;
        assert!((65..=75).contains(&passed), "{passed} guesses in 10 s");

        let others = [
            ("2001:db8::1", "bob"),
            ("2001:db8:1::1", "anna"),
            ("192.0.2.1", "anna"),
        ];
        for other in others
            .map(|(address, user)| login(&limit, address, user, "new"))
            .into_iter()
            .chain([known])
        {
            assert!(limit.allows(other) && limit.allows(other));
        }

        limit.record_rejected(known);
        assert!(
            !(limit.allows(known) && limit.allows(known)),
            "a revoked password is no longer exempt"
        );

        advance(FORGET_INTERVAL * FREE_REJECTIONS).await;
        assert!(
            limit.allows(known) && limit.allows(known),
            "the flood has ended"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn flood_is_limited_before_any_rejection_but_a_wall_with_one_password_is_not() {
        let mut limit = GuessLimit::default();
        let mut passed = |user, password: fn(u32) -> String| {
            let logins: Vec<_> = (0..400)
                .map(|number| login(&limit, "192.0.2.1", user, &password(number)))
                .collect();
            logins
                .into_iter()
                .filter(|login| limit.allows(*login))
                .count()
        };
        assert_eq!(passed("anna", |number| number.to_string()), 22);
        assert_eq!(passed("wall", |_| "right".to_owned()), 400);
    }

    #[tokio::test(start_paused = true)]
    async fn camera_that_retries_a_wrong_password_never_causes_a_limit() {
        let mut limit = GuessLimit::default();
        assert_eq!(guess(&mut limit, 100, FORGET_INTERVAL).await, 100);
        let new = login(&limit, "2001:db8::1", "anna", "new");
        assert!(limit.allows(new) && limit.allows(new));
    }
}
