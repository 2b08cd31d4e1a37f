//! Numbers this node's claims on streams. If two nodes claim the same stream, the higher number
//! shows which received it from the camera most recently.
//!
//! The clocks of two machines cannot decide that, so claims use a Lamport clock ("Time, clocks, and
//! the ordering of events in a distributed system", 1978). A node that receives a stream claims it
//! with one more than the highest number it has seen, and keeps that number while the stream lasts.

use std::collections::BTreeMap;

use mtxfleet_leader::Fleet;
use mtxfleet_wire::{StreamName, StreamReport, UnixMillis};

#[derive(Debug, Default)]
pub struct Claims(BTreeMap<StreamName, Claim>);

#[derive(Debug, Clone, Copy)]
struct Claim {
    number: u64,
    continues_from: Option<UnixMillis>,
    /// When the stream became available in the local MediaMTX. If this time changes, the camera has
    /// reconnected.
    since: UnixMillis,
    /// Whether the stream was found in the MediaMTX poll that is being processed. If not, this
    /// node's claim to own the stream is dropped.
    is_held: bool,
}

impl Claims {
    /// Numbers this node's claim to own each of its streams. If two nodes receive the same camera,
    /// the higher number wins.
    ///
    /// The claims of streams that are gone are dropped. Claims are kept while MediaMTX is not
    /// responding.
    pub fn number(&mut self, streams: &mut [StreamReport], fleet: &Fleet) {
        for stream in streams.iter_mut().filter(|stream| stream.ready) {
            match self.0.get_mut(&stream.name) {
                Some(claim) if claim.since == stream.since => {
                    claim.is_held = true;
                    stream.claim = claim.number;
                    stream.continues_from = claim.continues_from;
                }
                _ if !stream.owned => {}
                _ => {
                    stream.claim = 1 + highest(fleet, &stream.name);
                    stream.continues_from = live_elsewhere_since(fleet, &stream.name);
                    let claim = Claim {
                        number: stream.claim,
                        continues_from: stream.continues_from,
                        since: stream.since,
                        is_held: true,
                    };
                    self.0.insert(stream.name.clone(), claim);
                }
            }
        }

        self.0.retain(|_, claim| std::mem::take(&mut claim.is_held));
    }
}

/// Returns the start of the stream if a peer still delivers it, as in a lossless move.
fn live_elsewhere_since(fleet: &Fleet, stream: &StreamName) -> Option<UnixMillis> {
    let reports = fleet
        .others_alive()
        .flat_map(|member| member.peer.streams.iter());
    reports
        .filter(|report| report.name == *stream && report.is_delivered())
        .map(StreamReport::live_since)
        .min()
}

/// Returns the highest number with which any peer claims to own the stream. Dead peers count too,
/// because a new claim must supersede theirs.
fn highest(fleet: &Fleet, stream: &StreamName) -> u64 {
    let claims = fleet.others().flat_map(|member| member.peer.streams.iter());
    claims
        .filter(|report| report.name == *stream)
        .map(|report| report.claim)
        .max()
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use mtxfleet_leader::Peer;
    use mtxfleet_wire::{Mono, NodeId};

    use super::*;

    fn cam(since: u64, claim: u64) -> StreamReport {
        StreamReport {
            name: StreamName::new("cam1").expect("valid"),
            owned: true,
            pushed: false,
            ready: true,
            flowing: true,
            since: UnixMillis(since),
            continues_from: None,
            claim,
            legs: Vec::new(),
            readers: 0,
            hls: false,
            bitrate: None,
        }
    }

    fn fleet(claim: u64) -> Fleet {
        let mut fleet = Fleet::new(NodeId::new("me").expect("valid"), Duration::from_secs(5));
        let peer = Peer {
            alive: true,
            streams: Arc::new([cam(1, claim)]),
            ..Peer::silent(NodeId::new("other").expect("valid"))
        };
        fleet.update(Mono::default(), vec![peer]);
        fleet
    }

    fn numbered(claims: &mut Claims, stream: StreamReport, fleet: &Fleet) -> u64 {
        let mut streams = [stream];
        claims.number(&mut streams, fleet);
        streams[0].claim
    }

    #[test]
    fn new_stream_outranks_known_claims_and_keeps_its_number() {
        let mut claims = Claims::default();
        assert_eq!(numbered(&mut claims, cam(100, 0), &fleet(4)), 5);
        assert_eq!(
            numbered(&mut claims, cam(100, 0), &fleet(6)),
            5,
            "a higher claim by another node is not contested"
        );
        assert_eq!(
            numbered(&mut claims, cam(50, 0), &fleet(6)),
            7,
            "the camera reconnected, although the clock went back"
        );
    }

    #[test]
    fn returning_stream_is_reclaimed_and_withdrawn_stream_keeps_its_number() {
        let mut claims = Claims::default();
        assert_eq!(numbered(&mut claims, cam(100, 0), &fleet(4)), 5);
        let withdrawn = StreamReport {
            owned: false,
            ..cam(100, 0)
        };
        assert_eq!(numbered(&mut claims, withdrawn, &fleet(8)), 5);
        claims.number(&mut [], &fleet(8));
        assert_eq!(numbered(&mut claims, cam(100, 0), &fleet(8)), 9);
    }
}
