//! The public interface of the stitch. The caller opens and closes legs, pushes packets and polls
//! for access units.

use std::collections::VecDeque;
use std::time::Duration;

use crate::track::Track;
use crate::types::{
    Counters, DiscontinuityKind, LegKey, Output, RtpPacket, StitchConfig, TrackConfig, TrackId,
};

/// Merges several legs into one stream. See the crate documentation.
///
/// Memory use is bounded by [`StitchConfig`] for each open leg. After every call that takes `now`,
/// call [`poll`](Self::poll) until it returns `None`, or outputs accumulate. `now` is monotonic
/// time from any fixed origin.
#[derive(Debug)]
pub struct Stitch {
    tracks: Vec<Track>,
    /// The open legs that are not yet ready to take over the stream, so [`Output::Covered`] has not
    /// been emitted for them. The first leg is never listed.
    uncovered: Vec<LegKey>,
    next_leg: u32,
    sink: Sink,
}

/// Collects the outputs and counters of all tracks.
#[derive(Debug, Default)]
pub(crate) struct Sink {
    pub(crate) outputs: VecDeque<Output>,
    pub(crate) counters: Counters,
}

impl Stitch {
    /// Creates a stitch. A [`TrackId`] is an index into `tracks`, and every leg must have the same
    /// tracks.
    pub fn new(tracks: Vec<TrackConfig>, config: StitchConfig) -> Self {
        let tracks = tracks
            .iter()
            .enumerate()
            .map(|(index, track)| Track::new(TrackId(index), *track, config));
        Self {
            tracks: tracks.collect(),
            uncovered: Vec::new(),
            next_leg: 0,
            sink: Sink::default(),
        }
    }

    /// Registers a new connection as a leg. Call this when the connection starts playing.
    ///
    /// On each track, the output uses the RTP sequence numbers and timestamps of the first leg that
    /// delivers an access unit.
    pub fn open_leg(&mut self, now: Duration) -> LegKey {
        let key = LegKey(self.next_leg);
        self.uncovered.extend((self.next_leg > 0).then_some(key));
        self.next_leg += 1;
        for track in &mut self.tracks {
            track.open_leg(now, key);
        }
        key
    }

    /// Adds the next packet of a leg, in arrival order. Packets for an unknown leg or track are
    /// ignored.
    #[inline]
    pub fn push(&mut self, now: Duration, leg: LegKey, track: TrackId, packet: RtpPacket) {
        // The sequence numbers of a relay's preamble would hide a gap before the leg's first frame.
        // Its parameter sets are also in the leg's SDP.
        if packet.is_preamble() {
            return;
        }

        if let Some(track) = self.tracks.get_mut(track.0) {
            track.push(now, leg, packet, &mut self.sink);
        }
        if !self.uncovered.is_empty() {
            self.report_covered(now);
        }
    }

    /// Marks a leg as closed. Access units that the leg has already delivered can still be emitted.
    /// An unknown key is ignored.
    pub fn close_leg(&mut self, now: Duration, leg: LegKey) {
        self.uncovered.retain(|key| *key != leg);
        for track in &mut self.tracks {
            track.close_leg(now, leg, &mut self.sink);
        }
        self.report_covered(now);
    }

    /// Applies timeouts. Call this about ten times per second, whether or not packets arrive.
    pub fn tick(&mut self, now: Duration) {
        self.note_unrelated_legs(now);
        for track in &mut self.tracks {
            track.tick(now, &mut self.sink);
        }
        self.report_covered(now);
    }

    /// Returns the next output, or `None` if no output is ready.
    pub fn poll(&mut self) -> Option<Output> {
        self.sink.outputs.pop_front()
    }

    pub fn counters(&self) -> Counters {
        self.sink.counters
    }

    /// Marks the new legs that have nothing in common with the output yet, because one connection
    /// may lag by seconds. The tracks decide that together. If one switched without proof while
    /// another waited for the backlog, they would stay apart by the lag.
    fn note_unrelated_legs(&mut self, now: Duration) {
        for key in &self.uncovered {
            let mut legs = self.tracks.iter().flat_map(|track| &track.legs);
            if legs.any(|leg| leg.key == *key && leg.has_common_unit) {
                continue;
            }

            let legs = self.tracks.iter_mut().flat_map(|track| &mut track.legs);
            for leg in legs.filter(|leg| leg.key == *key) {
                leg.unrelated_at = Some(now);
            }
        }
    }

    fn report_covered(&mut self, now: Duration) {
        for leg in self.uncovered.extract_if(.., |leg| {
            self.tracks.iter().all(|track| track.covered_by(*leg, now))
        }) {
            let entries = || self.tracks.iter().filter_map(|track| track.entry(leg));
            let lossless = entries().next().is_none();
            let unproven = entries().any(|entry| entry == DiscontinuityKind::UnprovenSwitch);
            self.sink.counters.handovers += 1;
            self.sink.counters.unproven_handovers += u64::from(unproven);
            self.sink
                .outputs
                .push_back(Output::Covered { leg, lossless });
        }
    }
}
