//! Disconnects clients that reach a drained node. A load balancer that has just started, or cannot
//! reach the agent, may still send readers and cameras here. They are disconnected at a limited
//! rate, so that they reconnect and reach another node. Workers would lose frames that way, so a
//! new drain migrates them instead.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::Mono;

use crate::server::readers::Readers;

/// The delay before a client that has connected to a drained node is disconnected, which gives
/// every load balancer time to poll. This is also the retry interval for a disconnect.
const WAIT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Strays {
    /// The earliest time at which each session may be disconnected.
    due: BTreeMap<String, Mono>,
    /// The earliest time at which the rate limit allows the next disconnect.
    next: Mono,
    /// When the currently connected workers were first seen.
    workers: Option<Mono>,
}

impl Strays {
    /// Whether workers have stayed connected to this drained node for long enough that another
    /// drain is needed to move them.
    pub(super) fn has_workers(&mut self, now: Mono, readers: &Readers) -> bool {
        self.workers = self.workers.filter(|_| !readers.legs.is_empty());
        !readers.legs.is_empty() && now.since(*self.workers.get_or_insert(now)) >= WAIT
    }

    /// Returns the sessions to disconnect now.
    pub(super) fn disconnect_strays(
        &mut self,
        now: Mono,
        readers: &Readers,
        per_second: f64,
    ) -> Vec<String> {
        let Readers {
            viewers,
            anonymous,
            publishers,
            ..
        } = readers;
        let here = || {
            viewers
                .iter()
                .chain(anonymous)
                .chain(publishers)
                .map(|reader| &reader.session)
        };

        self.due
            .retain(|session, _| here().any(|here| here == session));
        for session in here() {
            self.due.entry(session.clone()).or_insert(now + WAIT);
        }

        let mut cut = Vec::new();
        for (session, due) in self.due.iter_mut().filter(|(_, due)| **due <= now) {
            if self.next > now {
                break;
            }
            self.next = now + Duration::from_secs_f64(1.0 / per_second);
            *due = now + WAIT;
            cut.push(session.clone());
        }
        cut
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_drain::Reader;

    use super::*;

    fn readers(sessions: &[&str]) -> Readers {
        let reader = |session: &&str| Reader {
            session: (*session).to_owned(),
            stream: "cam1".to_owned(),
        };
        Readers {
            viewers: sessions.iter().map(reader).collect(),
            ..Readers::default()
        }
    }

    #[test]
    fn stray_clients_are_disconnected_gradually_with_retries() {
        let mut strays = Strays::default();
        let mut at = |ms: u64, here: &[&str]| {
            strays.disconnect_strays(
                Mono::default() + Duration::from_millis(ms),
                &readers(here),
                10.0,
            )
        };
        assert!(at(0, &["a", "b"]).is_empty());
        assert_eq!(at(2_000, &["a", "b", "c"]), ["a"]);
        assert!(
            at(2_050, &["a", "b", "disconnects are rate-limited"]).is_empty(),
            "paced"
        );
        assert_eq!(at(2_100, &["a", "b", "c"]), ["b"]);
        assert!(at(3_900, &["a", "c"]).is_empty());
        assert_eq!(
            [at(4_000, &["a", "c"]), at(4_100, &["a", "c"])],
            [["a"], ["c"]]
        );
    }
}
