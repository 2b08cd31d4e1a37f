//! Slows down a client that keeps sending wrong passwords. Each wrong password costs a node an Argon2 hash, so an
//! unlimited flood would take the CPU time that video and other logins need.
//!
//! The limit applies to one user name from one address. A password that a node has accepted for that pair is exempt, so
//! a flood does not lock out clients that share its address. The limit never admits a client: only a node does that.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use tokio::time::Instant;

/// A client's count of rejected passwords decreases by one per interval.
const FORGET_INTERVAL: Duration = Duration::from_secs(1);

/// A client is rate limited while its count of recently rejected passwords exceeds this. The count is capped at twice
/// this value.
const FREE_REJECTIONS: u32 = 20;

/// While a client is rate limited for guessing passwords, only one new password per interval is passed to a node.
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
    /// The hashes of the logins that nodes have accepted, which are exempt from the rate limit. When the first set is
    /// full, it replaces the second.
    accepted: [HashSet<u64>; 2],
}

#[derive(Debug)]
struct Source {
    /// When the client's count of rejected passwords will have decayed to zero.
    forgotten: Instant,
    next_attempt: Instant,
}

impl GuessLimit {
    pub(crate) fn login(&self, address: IpAddr, (user, password): &(String, String)) -> Login {
        // One IPv6 subscriber has a whole /64.
        let address = match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        };
        let source = self.hasher.hash_one((address, user));
        Login { source, attempt: self.hasher.hash_one((source, password)) }
    }

    /// Whether the login may be passed to a node now. Returns false if the client is guessing passwords too fast.
    pub(crate) fn allows(&mut self, login: Login) -> bool {
        let now = Instant::now();
        let Some(source) = self.sources.get_mut(&login.source) else { return true };
        if source.forgotten <= now + FORGET_INTERVAL * FREE_REJECTIONS
            || self.accepted.iter().any(|accepted| accepted.contains(&login.attempt))
        {
            return true;
        }
        let is_due = now >= source.next_attempt;
        if is_due {
            source.next_attempt = now + LIMITED_INTERVAL;
        }
        is_due
    }

    pub(crate) fn record_accepted(&mut self, login: Login) {
        if self.accepted[0].len() >= MAX_ENTRIES {
            self.accepted[1] = std::mem::take(&mut self.accepted[0]);
        }
        self.accepted[0].insert(login.attempt);
    }

    pub(crate) fn record_rejected(&mut self, login: Login) {
        let now = Instant::now();
        self.accepted.iter_mut().for_each(|accepted| _ = accepted.remove(&login.attempt));
        if self.sources.len() >= MAX_ENTRIES && !self.sources.contains_key(&login.source) {
            self.sources.retain(|_, source| source.forgotten > now);
            if self.sources.len() >= MAX_ENTRIES {
                return;
            }
        }
        let source = self.sources.entry(login.source).or_insert(Source { forgotten: now, next_attempt: now });
        source.forgotten =
            (source.forgotten.max(now) + FORGET_INTERVAL).min(now + FORGET_INTERVAL * 2 * FREE_REJECTIONS);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn login(limit: &GuessLimit, address: &str, user: &str, password: &str) -> Login {
        limit.login(address.parse().unwrap(), &(user.to_owned(), password.to_owned()))
    }

    /// Sends `count` wrong passwords for anna, and returns how many reached a node.
    async fn guess(limit: &mut GuessLimit, count: u32, interval: Duration) -> u32 {
        let mut passed = 0;
        for number in 0..count {
            advance(interval).await;
            let wrong = login(limit, &format!("2001:db8::{number:x}"), "anna", &number.to_string());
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

        let others = [("2001:db8::1", "bob"), ("2001:db8:1::1", "anna"), ("192.0.2.1", "anna")];
        for other in others.map(|(address, user)| login(&limit, address, user, "new")).into_iter().chain([known]) {
            assert!(limit.allows(other) && limit.allows(other));
        }
        limit.record_rejected(known);
        assert!(!(limit.allows(known) && limit.allows(known)), "a revoked password is no longer exempt");
        advance(FORGET_INTERVAL * FREE_REJECTIONS).await;
        assert!(limit.allows(known) && limit.allows(known), "the flood has ended");
    }

    #[tokio::test(start_paused = true)]
    async fn camera_that_retries_a_wrong_password_never_causes_a_limit() {
        let mut limit = GuessLimit::default();
        assert_eq!(guess(&mut limit, 100, FORGET_INTERVAL).await, 100);
        let new = login(&limit, "2001:db8::1", "anna", "new");
        assert!(limit.allows(new) && limit.allows(new));
    }
}
