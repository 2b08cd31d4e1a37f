//! Detects cameras that connect directly to this node with wrong credentials.
//!
//! MediaMTX does not report failed authentications. However, it delays each rejection by up to 4 s,
//! and lists the client as a session without a path during that time (v1.20.1). A client that sends
//! no credentials is rejected immediately and is not detected.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::{Mono, NodeId, ProblemReport};

use super::sample::{ServerSample, SessionState};
use crate::problems::kinds;

/// Failed authentication attempts older than this are forgotten.
const ATTEMPT_WINDOW: Duration = Duration::from_secs(300);
/// The number of failed attempts from one address at which a problem is reported. Fewer may come
/// from a typing error, or from a valid client that was sampled while it was being accepted.
const MIN_ATTEMPTS: usize = 4;
const MAX_TRACKED: usize = 4000;

#[derive(Debug, Default)]
pub struct Refused {
    /// The client address and last-seen time of each suspected authentication failure, by session
    /// ID. MediaMTX lists such a client as a session without a path.
    tries: BTreeMap<String, (String, Mono)>,
    /// The address from which each stream was last published.
    publishers: BTreeMap<String, String>,
}

impl Refused {
    pub(super) fn update(&mut self, sample: &ServerSample) {
        self.tries
            .retain(|_, (_, at)| sample.at.since(*at) < ATTEMPT_WINDOW);
        for session in &sample.sessions {
            let from = session.remote.rsplit_once(':').map_or("", |(host, _)| host);
            if session.path.is_empty() && self.tries.len() < MAX_TRACKED {
                self.tries
                    .insert(session.id.clone(), (from.to_owned(), sample.at));
                continue;
            }

            self.tries.remove(&session.id);
            if session.state == SessionState::Publish
                && self
                    .publishers
                    .get(&session.path)
                    .is_none_or(|last| last != from)
            {
                // A client at this address is now publishing, so forget the address's failed
                // authentication attempts.
                self.tries.retain(|_, (address, _)| address != from);
                if self.publishers.len() >= MAX_TRACKED {
                    self.publishers.pop_first();
                }
                self.publishers
                    .insert(session.path.clone(), from.to_owned());
            }
        }
    }

    /// Reports the addresses that repeatedly fail to authenticate. If an address used to publish
    /// streams that are now missing, the problem names each of those streams. If it never
    /// published, the problem names the address. A balancer reports its own clients.
    pub fn reports(
        &self,
        node: &NodeId,
        is_there: impl Fn(&str) -> bool,
        is_balancer: impl Fn(&str) -> bool,
    ) -> Vec<ProblemReport> {
        let mut times = BTreeMap::<&str, usize>::new();
        self.tries
            .values()
            .for_each(|(from, _)| *times.entry(from).or_default() += 1);

        let found = |from: &str| -> Vec<ProblemReport> {
            let why = format!(
                "{from} is trying to connect to {node} with credentials that are wrong or lack \
                 permission"
            );
            let had: Vec<&String> = self
                .publishers
                .iter()
                .filter(|(_, last)| *last == from)
                .map(|(stream, _)| stream)
                .collect();
            let gone = had
                .iter()
                .map(|stream| stream.as_str())
                .filter(|stream| !is_there(stream));

            // MediaMTX does not say which stream the client wants, and clients can share an address.
            let guess =
                format!("{why}; this stream came from that address, but it may be another client");
            gone.map(|name| kinds::LOGIN_REFUSED.found(name, &guess))
                .chain(
                    had.is_empty()
                        .then(|| kinds::LOGIN_REFUSED.found(from, &why)),
                )
                .collect()
        };

        times
            .into_iter()
            .filter(|(from, times)| *times >= MIN_ATTEMPTS && !is_balancer(from))
            .flat_map(|(from, _)| found(from))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::sample::{Protocol, SessionSample};
    use super::*;

    #[test]
    fn repeated_pathless_sessions_are_reported_by_their_last_stream() {
        let mut refused = Refused::default();
        let mut update = |second: u64, sessions: &[(u64, &str, &str)], is_there: bool| {
            let session = |(id, from, path): &(u64, &str, &str)| SessionSample {
                protocol: Protocol::Rtsp,
                id: id.to_string(),
                state: if path.is_empty() {
                    SessionState::Idle
                } else {
                    SessionState::Publish
                },
                path: (*path).to_owned(),
                query: String::new(),
                remote: format!("{from}:{}", 5000 + id),
                inbound_bytes: 0,
                outbound_bytes: 0,
                discarded_packets: 0,
            };

            let at = Mono(Duration::from_secs(second));
            let sessions = sessions.iter().map(session).collect();
            refused.update(&ServerSample {
                at,
                paths: Vec::new(),
                sessions,
                own_file: Default::default(),
            });

            let found = refused.reports(
                &NodeId::new("i1").expect("valid"),
                |_| is_there,
                |from| from == "balancer",
            );
            found
                .into_iter()
                .map(|report| report.subject.name)
                .collect::<Vec<_>>()
        };

        for id in 0..10 {
            update(2 * id, &[(id, "10.0.0.1", "")], true);
            assert!(
                update(2 * id + 1, &[(id, "10.0.0.1", "gate")], false).is_empty(),
                "the client was sampled while it was being accepted"
            );
        }

        for id in 20..23 {
            assert!(
                update(
                    id,
                    &[
                        (id, "10.0.0.1", ""),
                        (100 + id, "10.0.0.2", ""),
                        (200 + id, "balancer", ""),
                        (300 + id, "balancer", "")
                    ],
                    false
                )
                .is_empty()
            );
        }

        assert_eq!(
            update(23, &[(23, "10.0.0.1", ""), (123, "10.0.0.2", "")], false),
            ["gate", "10.0.0.2"]
        );
        assert_eq!(update(24, &[(24, "10.0.0.1", "gate")], true), ["10.0.0.2"]);
        assert!(
            update(25, &[(125, "10.0.0.2", "yard")], false)
                .iter()
                .all(|name| name != "10.0.0.2" && name != "yard")
        );
        assert!(update(400, &[], false).is_empty());
    }
}
