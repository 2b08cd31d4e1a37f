//! The machine as its owner sees it: legs come and go, packets go in, units come out.

use std::collections::VecDeque;
use std::time::Duration;

use crate::track::Track;
use crate::types::{Counters, DiscontinuityKind, LegKey, Output, RtpPacket, StitchConfig, TrackConfig, TrackId};

/// One stream out of several legs. See the crate's docs.
///
/// Everything is bounded by its [`StitchConfig`], times the number of open legs; the owner polls until `None` after each
/// call that takes `now`, or the outputs pile up. `now` is a monotonic clock from any fixed origin.
#[derive(Debug)]
pub struct Stitch {
    tracks: Vec<Track>,
    /// Open legs that are not the first and were not said to be covered.
    uncovered: Vec<LegKey>,
    next_leg: u32,
    sink: Sink,
}

/// Where tracks put what they have to say.
#[derive(Debug, Default)]
pub(crate) struct Sink {
    pub(crate) outputs: VecDeque<Output>,
    pub(crate) counters: Counters,
}

impl Stitch {
    /// `tracks` in the order of [`TrackId`]. All legs must have these tracks.
    pub fn new(tracks: Vec<TrackConfig>, config: StitchConfig) -> Self {
        let tracks = tracks.iter().enumerate().map(|(index, track)| Track::new(TrackId(index), *track, config));
        Self { tracks: tracks.collect(), uncovered: Vec::new(), next_leg: 0, sink: Sink::default() }
    }

    /// A new connection, to be called when it starts to play. The first unit that any leg brings on a track defines that
    /// track's output space: the first leg's, as a rule.
    pub fn open_leg(&mut self, now: Duration) -> LegKey {
        let key = LegKey(self.next_leg);
        self.uncovered.extend((self.next_leg > 0).then_some(key));
        self.next_leg += 1;
        for track in &mut self.tracks {
            track.open_leg(now, key);
        }
        key
    }

    /// The next packet of a leg, in the order in which the connection gave it. One of an unknown leg or track does nothing.
    #[inline]
    pub fn push(&mut self, now: Duration, leg: LegKey, track: TrackId, packet: RtpPacket) {
        if let Some(track) = self.tracks.get_mut(track.0) {
            track.push(now, leg, packet, &mut self.sink);
        }
        if !self.uncovered.is_empty() {
            self.say_covered(now);
        }
    }

    /// The connection ended, or was closed by us. What it brought before stays of use; an unknown key does nothing.
    pub fn close_leg(&mut self, now: Duration, leg: LegKey) {
        self.uncovered.retain(|key| *key != leg);
        for track in &mut self.tracks {
            track.close_leg(now, leg, &mut self.sink);
        }
        self.say_covered(now);
    }

    /// Applies the time rules: call some ten times a second, whether packets come or not.
    pub fn tick(&mut self, now: Duration) {
        for track in &mut self.tracks {
            track.advance(now, &mut self.sink);
        }
        self.say_covered(now);
    }

    /// What comes next, until `None`.
    pub fn poll(&mut self) -> Option<Output> {
        self.sink.outputs.pop_front()
    }

    pub fn counters(&self) -> Counters {
        self.sink.counters
    }

    fn say_covered(&mut self, now: Duration) {
        for leg in self.uncovered.extract_if(.., |leg| self.tracks.iter().all(|track| track.covered_by(*leg, now))) {
            let entries = || self.tracks.iter().filter_map(|track| track.entry(leg));
            let lossless = entries().next().is_none();
            let unproven = entries().any(|entry| entry == DiscontinuityKind::UnprovenSwitch);
            self.sink.counters.handovers += 1;
            self.sink.counters.unproven_handovers += u64::from(unproven);
            self.sink.outputs.push_back(Output::Covered { leg, lossless });
        }
    }
}
