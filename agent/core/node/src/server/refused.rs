//! Cameras that come straight to this node with a wrong login. MediaMTX tells nobody, but it lets each wait for up to 4 s, and lists it
//! meanwhile as a session without a path (v1.20.1). Who shows no login at all is sent away at once.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::{Finding, Mono, NodeId};

use super::sample::{ServerSample, SessionState};
use crate::verdict::kinds;

/// Whoever tries no more for so long has given up.
const LATELY: Duration = Duration::from_secs(300);
/// Once is a slip of somebody's fingers, or one who was just being let in.
const OFTEN: usize = 4;
const KEPT: usize = 4000;

#[derive(Debug, Default)]
pub struct Refused {
    /// By session: from where, and when it was seen last.
    tries: BTreeMap<String, (String, Mono)>,
    /// By stream: from where it was published last.
    publishers: BTreeMap<String, String>,
}

impl Refused {
    pub(super) fn look(&mut self, sample: &ServerSample) {
        self.tries.retain(|_, (_, at)| sample.at.since(*at) < LATELY);
        for session in &sample.sessions {
            let from = session.remote.rsplit_once(':').map_or("", |(host, _)| host);
            if session.path.is_empty() && self.tries.len() < KEPT {
                self.tries.insert(session.id.clone(), (from.to_owned(), sample.at));
                continue;
            }
            self.tries.remove(&session.id);
            if session.state == SessionState::Publish
                && self.publishers.get(&session.path).is_none_or(|last| last != from)
            {
                // It has got in.
                self.tries.retain(|_, (address, _)| address != from);
                if self.publishers.len() >= KEPT {
                    self.publishers.pop_first();
                }
                self.publishers.insert(session.path.clone(), from.to_owned());
            }
        }
    }

    /// Of the streams that came from there and are gone; else of the address, unless all that it had are there.
    pub fn findings(&self, node: &NodeId, is_there: impl Fn(&str) -> bool) -> Vec<Finding> {
        let mut times = BTreeMap::<&str, usize>::new();
        self.tries.values().for_each(|(from, _)| *times.entry(from).or_default() += 1);
        let found = |from: &str| -> Vec<Finding> {
            let why = format!("{from} wants to publish at {node}, with a wrong login or one that may not");
            let had: Vec<&String> =
                self.publishers.iter().filter(|(_, last)| *last == from).map(|(stream, _)| stream).collect();
            let gone = had.iter().map(|stream| stream.as_str()).filter(|stream| !is_there(stream));
            gone.chain(had.is_empty().then_some(from)).map(|name| kinds::LOGIN_REFUSED.found(name, &why)).collect()
        };
        times.into_iter().filter(|(_, times)| *times >= OFTEN).flat_map(|(from, _)| found(from)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::sample::{Protocol, SessionSample};
    use super::*;

    #[test]
    fn who_waits_again_and_again_without_a_path_is_refused_and_named_by_what_he_published() {
        let mut refused = Refused::default();
        let mut look = |second: u64, sessions: &[(u64, &str, &str)], is_there: bool| {
            let session = |(id, from, path): &(u64, &str, &str)| SessionSample {
                protocol: Protocol::Rtsp,
                id: id.to_string(),
                state: if path.is_empty() { SessionState::Idle } else { SessionState::Publish },
                path: (*path).to_owned(),
                query: String::new(),
                remote: format!("{from}:{}", 5000 + id),
                inbound_bytes: 0,
                outbound_bytes: 0,
                discarded_packets: 0,
            };
            let (at, sessions) = (Mono(Duration::from_secs(second)), sessions.iter().map(session).collect());
            refused.look(&ServerSample { at, paths: Vec::new(), sessions, own_file: Default::default() });
            let found = refused.findings(&NodeId::new("i1").expect("valid"), |_| is_there);
            found.into_iter().map(|finding| finding.concerned.name).collect::<Vec<_>>()
        };
        for id in 0..10 {
            look(2 * id, &[(id, "10.0.0.1", "")], true);
            assert!(look(2 * id + 1, &[(id, "10.0.0.1", "gate")], false).is_empty(), "it was only being let in");
        }
        for id in 20..23 {
            assert!(look(id, &[(id, "10.0.0.1", ""), (100 + id, "10.0.0.2", "")], false).is_empty());
        }
        assert_eq!(look(23, &[(23, "10.0.0.1", ""), (123, "10.0.0.2", "")], false), ["gate", "10.0.0.2"]);
        assert_eq!(look(24, &[(24, "10.0.0.1", "gate")], true), ["10.0.0.2"]);
        assert!(look(25, &[(125, "10.0.0.2", "yard")], false).iter().all(|name| name != "10.0.0.2" && name != "yard"));
        assert!(look(400, &[], false).is_empty());
    }
}
