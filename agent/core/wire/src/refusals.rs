//! Tracks clients that recently failed authentication, and the reason. Without this information, a
//! camera that every node rejects would look the same as a camera that is offline.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Mono;

/// A client that failed authentication is forgotten if it has not retried for this long.
const RETENTION: Duration = Duration::from_secs(300);
/// A client is reported after this many authentication failures. A single failure may be a typo,
/// and RTSP clients always send their first request without credentials.
const MIN_FAILURES: u32 = 4;
/// A viewer must also keep failing for this long, because a person may mistype several times.
const MIN_VIEWER_PERIOD: Duration = Duration::from_secs(60);
const MAX_TRACKED: usize = 1000;
const MAX_REPORTED: usize = 50;
/// The maximum length, in characters, of a stream or user name supplied by an unauthenticated
/// client.
const MAX_TEXT_CHARS: usize = 200;

/// A client's attempt to publish or read a stream.
#[derive(Debug, Clone, Copy)]
pub struct Attempt<'a> {
    pub address: &'a str,
    pub publishes: bool,
    pub stream: &'a str,
    /// The user name, or an empty string if the client sent no credentials.
    pub user: &'a str,
}

/// A client that repeatedly fails authentication.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Refusal {
    /// The name of the stream.
    pub stream: String,
    /// A human-readable description of the client's address, its action and its user name.
    pub why: String,
}

/// Recent authentication failures, keyed by client address, whether the client publishes, and
/// stream.
#[derive(Debug, Default)]
pub struct Refusals(BTreeMap<(String, bool, String), Refused>);

#[derive(Debug, Default)]
struct Refused {
    first: Mono,
    at: Mono,
    times: u32,
    /// The user name and the reason for the last failure, or `None` if the client never sent
    /// credentials.
    how: Option<String>,
}

impl Refusals {
    /// Records the result of an authentication attempt. `refused` describes what is wrong with the
    /// credentials, or is `None` if the client was accepted.
    pub fn record(&mut self, now: Mono, attempt: Attempt<'_>, refused: Option<&str>) {
        let short = |text: &str| {
            text.chars()
                .filter(|c| !c.is_control())
                .take(MAX_TEXT_CHARS)
                .collect::<String>()
        };
        let key = (
            attempt.address.to_owned(),
            attempt.publishes,
            short(attempt.stream),
        );
        let Some(wrong) = refused else {
            return drop(self.0.remove(&key));
        };

        self.0
            .retain(|_, refused| now.since(refused.at) < RETENTION);
        if self.0.len() < MAX_TRACKED || self.0.contains_key(&key) {
            let refused = self.0.entry(key).or_insert(Refused {
                first: now,
                ..Refused::default()
            });
            (refused.at, refused.times) = (now, refused.times.saturating_add(1));
            if !attempt.user.is_empty() {
                refused.how = Some(format!("as {}, {wrong}", short(attempt.user)));
            }
        }
    }

    pub fn repeated(&self, now: Mono) -> Vec<Refusal> {
        let repeated = self.0.iter().filter(|((_, publishes, _), refused)| {
            let has_lasted = *publishes || refused.at.since(refused.first) >= MIN_VIEWER_PERIOD;
            has_lasted && now.since(refused.at) < RETENTION && refused.times >= MIN_FAILURES
        });
        let reported = repeated.take(MAX_REPORTED).map(
            |((address, publishes, stream), Refused { how, .. })| {
                let does = if *publishes { "publish" } else { "watch" };
                let how = how.as_deref().unwrap_or("without credentials");
                Refusal {
                    stream: stream.clone(),
                    why: format!("{address} wants to {does} it {how}"),
                }
            },
        );

        reported.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn viewer_is_reported_only_if_it_keeps_trying() {
        let mut refusals = Refusals::default();
        for second in 0..70 {
            let now = Mono(Duration::from_secs(second));
            refusals.record(
                now,
                Attempt {
                    address: "10.1.1.20",
                    publishes: false,
                    stream: "gate",
                    user: "desk",
                },
                Some("wrong"),
            );
            assert_eq!(refusals.repeated(now).is_empty(), second < 60);
        }
    }

    #[test]
    fn repeated_failures_are_reported_until_success_or_expiry() {
        let mut refusals = Refusals::default();
        let now = Mono::default();
        let attempt = |user| Attempt {
            address: "10.1.1.20",
            publishes: true,
            stream: "gate",
            user,
        };
        let mut tries = || {
            ["", "cam"].into_iter().for_each(|user| {
                refusals.record(now, attempt(user), Some("with a wrong password"))
            });
            refusals
                .repeated(now)
                .into_iter()
                .map(|refusal| refusal.why)
                .collect::<Vec<_>>()
        };

        assert_eq!(
            tries(),
            Vec::<String>::new(),
            "a single failure is not reported"
        );
        assert_eq!(
            tries(),
            ["10.1.1.20 wants to publish it as cam, with a wrong password"]
        );
        assert_eq!(refusals.repeated(now + RETENTION), []);
        refusals.record(now, attempt("cam"), None);
        assert_eq!(refusals.repeated(now), []);
    }
}
