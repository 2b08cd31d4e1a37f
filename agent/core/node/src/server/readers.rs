//! Classifies MediaMTX's sessions as worker legs, other RTSP readers, viewers and publishers.
//! Connections between the fleet's own nodes do not count as readers.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_drain::{ObservedLeg, Reader};
use mtxfleet_wire::{Bitrate, LegId, NodeId, StreamName, WorkerId};

use super::players::Player;
use super::sample::{Protocol, ServerSample, SessionSample, SessionState};
use crate::effect::Effect;
use crate::inventory::path_name;
use crate::settings::AnonymousRtsp;

/// MediaMTX's sessions at one moment, grouped by the kind of client.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Readers {
    pub legs: Vec<ObservedLeg>,
    /// RTSP readers that count as workers but do not use our client library, and so have no leg ID
    /// in their URL.
    pub anonymous: Vec<Reader>,
    pub viewers: Vec<Reader>,
    /// The player that opened each session, if its URL identifies one. A player briefly has two
    /// sessions when it reconnects.
    pub players: BTreeMap<String, Player>,
    /// The cameras that publish to this node.
    pub publishers: Vec<Reader>,
    /// The distribution nodes that pull from this node.
    pub pulls: Vec<MemberPull>,
    /// The protocol of each session, by session ID, which is needed to disconnect the session.
    /// Connections from distribution nodes (`pulls`) are not included.
    pub protocols: BTreeMap<String, Protocol>,
}

/// A distribution node's connection to this ingestion node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberPull {
    pub session: String,
    pub node: NodeId,
    pub stream: String,
    pub protocol: Protocol,
    /// Whether the connection comes from the distribution node's relay process, which follows the
    /// stream to another ingestion node automatically.
    pub moves: bool,
}

impl Readers {
    pub fn count(
        sample: &ServerSample,
        anonymous_rtsp: AnonymousRtsp,
        bitrate: impl Fn(&str) -> Option<Bitrate>,
    ) -> Self {
        let mut readers = Self::default();
        for session in &sample.sessions {
            let is_rtsp = matches!(session.protocol, Protocol::Rtsp | Protocol::Rtsps);
            match session.state {
                SessionState::Idle => continue,
                SessionState::Publish => readers.publishers.push(reader(session)),
                // Skip sessions that only keep a stream open, including a load balancer's HLS
                // sessions.
                SessionState::Read if query_value(session, "warm").is_some() => continue,
                SessionState::Read if is_rtsp && query_value(session, "pull").is_some() => {
                    readers.pulls.extend(pull(session));
                    continue;
                }
                SessionState::Read => match leg(session, &bitrate) {
                    Some(leg) if is_rtsp => readers.legs.push(leg),
                    _ if is_rtsp && anonymous_rtsp == AnonymousRtsp::Worker => {
                        readers.anonymous.push(reader(session))
                    }
                    _ => {
                        readers.players.extend(
                            Player::from_query(&session.query)
                                .map(|player| (session.id.clone(), player)),
                        );
                        readers.viewers.push(reader(session));
                    }
                },
            }

            readers
                .protocols
                .insert(session.id.clone(), session.protocol);
        }

        readers
    }

    /// Returns the effect that disconnects a session, or `None` if the session no longer exists.
    pub fn disconnect(&self, session: String) -> Option<Effect> {
        let pull = || {
            self.pulls
                .iter()
                .find(|pull| pull.session == session)
                .map(|pull| pull.protocol)
        };
        let protocol = self.protocols.get(&session).copied().or_else(pull)?;
        let publisher = self
            .publishers
            .iter()
            .find(|publisher| publisher.session == session);
        let publishes = publisher.and_then(|publisher| path_name(&publisher.stream).ok());

        Some(Effect::Disconnect {
            protocol,
            session,
            publishes,
        })
    }

    /// Counts the workers. A worker that is moving briefly has two connections, but counts once so
    /// that a handover does not look like added load.
    pub fn workers(&self) -> u32 {
        self.distinct_legs(|worker| worker.balancer().is_none()) + self.anonymous.len() as u32
    }

    /// Counts the streams that load balancers read for their viewers.
    pub fn balancer_streams(&self) -> u32 {
        self.distinct_legs(|worker| worker.balancer().is_some())
    }

    fn distinct_legs(&self, is_counted: impl Fn(&WorkerId) -> bool) -> u32 {
        let legs = self.legs.iter().filter(|leg| is_counted(&leg.worker));
        legs.map(|leg| (&leg.worker, &leg.stream))
            .collect::<BTreeSet<_>>()
            .len() as u32
    }
}

/// Returns the value of `key` in the session's query. If the key is repeated, the last value wins.
fn query_value<'a>(session: &'a SessionSample, key: &str) -> Option<&'a str> {
    session
        .query
        .rsplit('&')
        .find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='))
}

fn pull(session: &SessionSample) -> Option<MemberPull> {
    let node = NodeId::new(query_value(session, "pull")?).ok()?;
    let moves = query_value(session, "leg").is_some_and(|id| LegId::new(id).is_ok());
    let stream = session.path.clone();
    let protocol = session.protocol;
    Some(MemberPull {
        session: session.id.clone(),
        node,
        stream,
        protocol,
        moves,
    })
}

fn leg(session: &SessionSample, bitrate: impl Fn(&str) -> Option<Bitrate>) -> Option<ObservedLeg> {
    let leg = LegId::new(query_value(session, "leg")?).ok()?;
    let worker = WorkerId::new(query_value(session, "worker")?).ok()?;
    let stream = StreamName::new(session.path.as_str()).ok()?;
    Some(ObservedLeg {
        leg,
        worker,
        stream,
        at: None,
        session: session.id.clone(),
        bitrate: bitrate(&session.path),
    })
}

fn reader(session: &SessionSample) -> Reader {
    Reader {
        session: session.id.clone(),
        stream: session.path.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(id: &str, protocol: Protocol, query: &str) -> SessionSample {
        SessionSample {
            protocol,
            id: id.into(),
            state: SessionState::Read,
            path: "cam1".into(),
            query: query.into(),
            remote: String::new(),
            inbound_bytes: 0,
            outbound_bytes: 0,
            discarded_packets: 0,
        }
    }

    fn readers(sessions: Vec<SessionSample>, anonymous: AnonymousRtsp) -> Readers {
        Readers::count(
            &ServerSample {
                sessions,
                ..ServerSample::default()
            },
            anonymous,
            |_| None,
        )
    }

    #[test]
    fn a_worker_with_two_legs_counts_once_and_members_do_not_count() {
        let seen = readers(
            vec![
                session("1", Protocol::Rtsp, "worker=anpr-1&leg=a"),
                session("2", Protocol::Rtsp, "worker=anpr-1&leg=b"),
                session("3", Protocol::Rtsp, "pull=dist-2"),
                session("4", Protocol::Rtsp, "warm=dist-1"),
                session("8", Protocol::Hls, "warm=lb-1&mtxfleet=dist-1"),
                session("5", Protocol::Rtsp, ""),
                session("6", Protocol::WebRtc, "worker=x&leg=y"),
                SessionSample {
                    state: SessionState::Publish,
                    ..session("7", Protocol::Rtsp, "")
                },
            ],
            AnonymousRtsp::Worker,
        );

        assert_eq!(
            (
                seen.workers(),
                seen.legs.len(),
                seen.anonymous.len(),
                seen.viewers.len()
            ),
            (2, 2, 1, 1)
        );
    }

    #[test]
    fn publisher_disconnect_names_its_path_unless_it_is_a_regex() {
        let publisher = |path: &str| SessionSample {
            state: SessionState::Publish,
            path: path.into(),
            ..session(path, Protocol::Rtsp, "")
        };
        let seen = readers(
            vec![
                publisher("cam1"),
                publisher("~cam"),
                session("reader", Protocol::Rtsp, ""),
            ],
            AnonymousRtsp::Worker,
        );

        let publishes = |session: &str| match seen.disconnect(session.to_owned()) {
            Some(Effect::Disconnect { publishes, .. }) => publishes,
            other => panic!("{session}: {other:?}"),
        };
        assert_eq!(publishes("cam1").expect("a path").as_str(), "cam1");
        assert_eq!((publishes("~cam"), publishes("reader")), (None, None));
        assert_eq!(seen.disconnect("gone".into()), None);
    }

    #[test]
    fn pull_with_leg_id_is_a_relay_that_moves_automatically() {
        let pulls = vec![
            session("1", Protocol::Rtsp, "pull=dist-1"),
            session("2", Protocol::Rtsp, "pull=dist-2&leg=7f"),
        ];
        let seen = readers(pulls, AnonymousRtsp::Worker);
        assert_eq!(
            (seen.workers(), seen.legs.len(), seen.anonymous.len()),
            (0, 0, 0)
        );

        let moves: Vec<(&str, bool)> = seen
            .pulls
            .iter()
            .map(|pull| (pull.node.as_str(), pull.moves))
            .collect();
        assert_eq!(moves, [("dist-1", false), ("dist-2", true)]);
    }

    #[test]
    fn a_reader_with_an_unreadable_worker_id_is_like_one_without() {
        let strange = || {
            vec![
                session("1", Protocol::Rtsp, "worker=%20%&leg="),
                session("2", Protocol::Rtsp, "&&=&worker"),
            ]
        };
        assert_eq!(readers(strange(), AnonymousRtsp::Worker).anonymous.len(), 2);
        assert_eq!(readers(strange(), AnonymousRtsp::Viewer).viewers.len(), 2);
    }

    #[test]
    fn load_balancer_is_not_counted_as_a_worker() {
        let queries = [
            "worker=lb-1-77~balancer.cam1&leg=a",
            "worker=lb-1-77~balancer.cam1&leg=b",
            "worker=plates&leg=c",
        ];
        let seen = readers(
            queries
                .map(|query| session(query, Protocol::Rtsp, query))
                .into(),
            AnonymousRtsp::Worker,
        );
        assert_eq!(
            (seen.workers(), seen.balancer_streams(), seen.legs.len()),
            (1, 1, 3)
        );
    }
}
