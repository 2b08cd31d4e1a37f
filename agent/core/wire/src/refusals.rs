//! Who was refused lately, and why: a camera that no node lets in looks else like one that has gone.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Mono;

/// Whoever tries no more for so long has given up.
const LATELY: Duration = Duration::from_secs(300);
/// Once is a slip of somebody's fingers. Who logs in over RTSP asks without a login first.
const OFTEN: u32 = 4;
const KEPT: usize = 1000;
const TOLD: usize = 50;
/// Characters of what a stranger chooses.
const LONGEST: usize = 200;

/// Somebody wants in.
#[derive(Debug, Clone, Copy)]
pub struct Attempt<'a> {
    pub address: &'a str,
    pub publishes: bool,
    pub stream: &'a str,
    /// Empty: without a login.
    pub user: &'a str,
}

/// Somebody who is refused again and again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Refusal {
    pub stream: String,
    /// Who wants what, and as whom, in words.
    pub why: String,
}

/// By address, whether he publishes, and stream.
#[derive(Debug, Default)]
pub struct Refusals(BTreeMap<(String, bool, String), Refused>);

#[derive(Debug, Default)]
struct Refused {
    at: Mono,
    times: u32,
    /// `None`: never with a login.
    how: Option<String>,
}

impl Refusals {
    /// `refused` says what is wrong with the user's login; `None`: he was let in.
    pub fn note(&mut self, now: Mono, attempt: Attempt<'_>, refused: Option<&str>) {
        let short = |text: &str| text.chars().filter(|c| !c.is_control()).take(LONGEST).collect::<String>();
        let who = (attempt.address.to_owned(), attempt.publishes, short(attempt.stream));
        let Some(wrong) = refused else { return drop(self.0.remove(&who)) };
        self.0.retain(|_, refused| now.since(refused.at) < LATELY);
        if self.0.len() < KEPT || self.0.contains_key(&who) {
            let refused = self.0.entry(who).or_default();
            (refused.at, refused.times) = (now, refused.times.saturating_add(1));
            if !attempt.user.is_empty() {
                refused.how = Some(format!("as {}, {wrong}", short(attempt.user)));
            }
        }
    }

    pub fn often(&self, now: Mono) -> Vec<Refusal> {
        let often = self.0.iter().filter(|(_, refused)| now.since(refused.at) < LATELY && refused.times >= OFTEN);
        let told = often.take(TOLD).map(|((address, publishes, stream), Refused { how, .. })| {
            let (does, how) =
                (if *publishes { "publish" } else { "watch" }, how.as_deref().unwrap_or("without a login"));
            Refusal { stream: stream.clone(), why: format!("{address} wants to {does} it {how}") }
        });
        told.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_tries_again_and_again_is_told_with_the_reason_until_it_gets_in_or_gives_up() {
        let (mut refusals, now) = (Refusals::default(), Mono::default());
        let attempt = |user| Attempt { address: "10.1.1.20", publishes: true, stream: "gate", user };
        let mut tries = || {
            ["", "cam"].into_iter().for_each(|user| refusals.note(now, attempt(user), Some("with a wrong password")));
            refusals.often(now).into_iter().map(|refusal| refusal.why).collect::<Vec<_>>()
        };
        assert_eq!(tries(), Vec::<String>::new(), "once is nothing");
        assert_eq!(tries(), ["10.1.1.20 wants to publish it as cam, with a wrong password"]);
        assert_eq!(refusals.often(now + LATELY), []);
        refusals.note(now, attempt("cam"), None);
        assert_eq!(refusals.often(now), []);
    }
}
