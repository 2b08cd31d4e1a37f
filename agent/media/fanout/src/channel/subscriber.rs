//! The state that a shared stream keeps for one viewer. This module decides which frames fit into
//! the viewer's queue, and when the viewer gets sender reports and keepalives.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use mtxfleet_rtsp::message::interleave;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{Audience, NextFrame, TrackInfo, TrackState};
use crate::packet::Unit;
use crate::writer::{IdleWriter, Outgoing};

/// The capacity of a viewer's queue. At 25 video and 50 audio frames per second it holds about
/// 27 s.
pub(crate) const QUEUE_ITEMS: usize = 2048;

/// The capacity of a viewer's queue in bytes, which is 16 s at 8 Mbit/s.
pub(super) const QUEUE_BYTES: usize = 16 << 20;

/// The time between two sender reports of a track.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The delay until the next sender report if the last report carried an estimated time. It is short
/// so that the real time from the node soon replaces the estimate.
const ESTIMATED_REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// How long one slow viewer may delay a stream that is catching up from a recording. The limit is
/// needed because the node buffers only a few seconds of live packets in the meantime.
const MAX_BACKPRESSURE: Duration = Duration::from_secs(5);

/// A viewer that needs filler data to stay connected gets it after this many keepalive intervals
/// without a frame.
const FILLER_INTERVALS: u32 = 4;

/// The packet counts of one viewer.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Packets that were written or queued.
    pub packets: AtomicU64,
    /// Packets that were skipped because the viewer was too slow.
    pub discarded: AtomicU64,
    /// Bytes that are in the queue now.
    pub queued: AtomicUsize,
}

impl Counters {
    /// Returns the number of packets sent to the viewer and the number discarded because it was too
    /// slow.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.packets.load(Relaxed), self.discarded.load(Relaxed))
    }
}

/// Where a viewer's packets go.
#[derive(Debug, Clone)]
pub(crate) struct Sink {
    /// The interleaved RTP and RTCP channel numbers of each track. `None` for a track that the
    /// viewer has not set up.
    pub channels: Vec<Option<(u8, u8)>>,
    pub queue: mpsc::Sender<Outgoing>,
    pub counters: Arc<Counters>,
    pub idle: Arc<IdleWriter>,
    /// True if the viewer needs filler data, because it disconnects when video stops even if RTCP
    /// packets continue.
    pub wants_fillers: bool,
}

#[derive(Debug)]
pub(super) struct Subscriber {
    pub id: u64,
    pub sink: Sink,
    tracks: Vec<SubscribedTrack>,
    /// The connection's counts of sent and discarded packets when the viewer joined. They are not
    /// zero if it resumes after PAUSE.
    initial_counts: (u64, u64),
    /// Frames were discarded for the viewer, and it has not caught up since.
    is_behind: bool,
    /// Keepalive intervals since the last frame.
    idle_intervals: u32,
    /// How much longer this viewer's full queue may still delay a stream that is catching up, for
    /// example from a recording.
    backpressure_left: Duration,
}

#[derive(Debug)]
struct SubscribedTrack {
    is_video: bool,
    /// A video frame was discarded, so the frames up to the next keyframe would not decode.
    skips_to_keyframe: bool,
    /// True until the track's first frame is sent, if the reader is a MediaMTX server
    /// ([`Audience::MediaMtx`]).
    needs_preamble: bool,
    /// Whether a frame of this track has been sent to the viewer.
    has_started: bool,
    report_due: Instant,
}

impl Subscriber {
    pub(super) fn new(id: u64, sink: Sink, tracks: &[TrackInfo], audience: Audience) -> Self {
        let track = |track: &TrackInfo| SubscribedTrack {
            is_video: track.is_video,
            skips_to_keyframe: false,
            needs_preamble: audience == Audience::MediaMtx,
            has_started: false,
            report_due: Instant::now(),
        };
        Self {
            id,
            initial_counts: sink.counters.counts(),
            sink,
            tracks: tracks.iter().map(track).collect(),
            is_behind: false,
            idle_intervals: 0,
            backpressure_left: MAX_BACKPRESSURE,
        }
    }

    /// Adds this viewer's sent and discarded packets to `sum`.
    pub(super) fn add_to(&self, sum: (u64, u64)) -> (u64, u64) {
        let (packets, discarded) = self.sink.counters.counts();
        (
            sum.0 + packets - self.initial_counts.0,
            sum.1 + discarded - self.initial_counts.1,
        )
    }

    /// Sends or queues a whole frame, or discards it if the queue is full.
    pub(super) fn offer(
        &mut self,
        unit: &Arc<Unit>,
        state: &TrackState,
        next: NextFrame,
        now: Instant,
    ) {
        let Sink {
            channels,
            queue,
            counters,
            idle,
            ..
        } = &self.sink;
        let Some((rtp, rtcp)) = channels.get(unit.track).copied().flatten() else {
            return;
        };

        let track = &mut self.tracks[unit.track];
        if track.skips_to_keyframe && !unit.is_resume_point {
            return self.discard(unit);
        }

        if std::mem::take(&mut track.needs_preamble) {
            _ = queue.try_send(Outgoing::Message(state.numbering.preamble(
                unit,
                (rtp, rtcp),
                &state.parameter_sets,
            )));
        }

        let with_report = unit.report.is_some() && now >= track.report_due;
        // The writer subtracts these bytes as soon as they are written, so they must be added
        // first.
        let queued = counters.queued.fetch_add(unit.bytes.len(), Relaxed);
        let outgoing = Outgoing::Unit {
            rtp,
            rtcp,
            unit: Arc::clone(unit),
            with_report,
            is_video: track.is_video,
        };
        let is_accepted = match next {
            _ if queued > 0 && queued + unit.bytes.len() > QUEUE_BYTES => false,
            NextFrame::Later => idle.write(outgoing, queue, &counters.queued),
            NextFrame::Ready => queue.try_send(outgoing).is_ok(),
        };

        if !is_accepted {
            counters.queued.fetch_sub(unit.bytes.len(), Relaxed);
            return self.discard(unit);
        }

        counters.packets.fetch_add(unit.packets, Relaxed);
        // Some clients, including MediaMTX, ignore a sender report that precedes the track's first
        // packet. The second frame therefore carries a report as well.
        if std::mem::replace(&mut track.has_started, true) && with_report {
            track.report_due = now
                + if unit.is_time_estimated {
                    ESTIMATED_REPORT_INTERVAL
                } else {
                    REPORT_INTERVAL
                };
        }

        track.skips_to_keyframe = false;
        self.idle_intervals = 0;
        // Clear `is_behind` only when the viewer has really caught up. A permanently slow viewer
        // gets a few frames now and then, and should not be logged as falling behind each time.
        if self.is_behind
            && self.tracks.iter().all(|track| !track.skips_to_keyframe)
            && !self.is_half_full()
        {
            self.is_behind = false;
            let discarded = self.sink.counters.discarded.load(Relaxed);
            tracing::info!(viewer = self.id, discarded, "a slow viewer has caught up");
        }
    }

    /// Discards a frame that does not fit into the viewer's queue. Audio resumes with the next
    /// frame that fits, and video with the next keyframe.
    fn discard(&mut self, unit: &Unit) {
        self.sink
            .counters
            .discarded
            .fetch_add(unit.packets, Relaxed);

        let track = &mut self.tracks[unit.track];
        track.skips_to_keyframe = track.is_video;
        if !std::mem::replace(&mut self.is_behind, true) && !self.sink.queue.is_closed() {
            tracing::warn!(
                viewer = self.id,
                "a viewer reads too slowly, so frames are skipped for it"
            );
        }
    }

    /// Queues keepalives for an idle viewer. Errors from the queue are ignored, because a viewer
    /// with a full queue needs no keepalive.
    pub(super) fn keep_alive(
        &mut self,
        tracks: &mut [TrackState],
        main_track: Option<usize>,
        send_rtcp: bool,
    ) {
        self.idle_intervals = self.idle_intervals.wrapping_add(1);
        let Sink {
            channels,
            queue,
            wants_fillers,
            ..
        } = &self.sink;
        let first_set_up = channels
            .iter()
            .zip(&*tracks)
            .find_map(|(channels, track)| Some(((*channels)?.1, track)));
        if let Some((rtcp, track)) = first_set_up.filter(|_| send_rtcp && self.idle_intervals > 1) {
            _ = queue.try_send(Outgoing::Message(interleave(
                rtcp,
                &track.numbering.keepalive(),
            )));
        }
        if let Some(track) = main_track
            .filter(|_| *wants_fillers && self.idle_intervals.is_multiple_of(FILLER_INTERVALS))
            && let Some(Some((rtp, _))) = channels.get(track)
            && let Some(packet) = tracks[track].numbering.filler(*rtp)
        {
            _ = queue.try_send(Outgoing::Filler { track, packet });
        }
    }

    /// Whether the stream should wait for `pause` so that this viewer can empty its queue
    /// ([`super::Channel::should_wait`]). A viewer that has already lost frames is not waited for.
    pub(super) fn should_wait(&mut self, pause: Duration) -> bool {
        if self.sink.counters.queued.load(Relaxed) == 0 {
            self.backpressure_left = MAX_BACKPRESSURE;
        }
        let waits = self.is_half_full()
            && !self.is_behind
            && !self.sink.queue.is_closed()
            && !self.backpressure_left.is_zero();
        if waits {
            self.backpressure_left = self.backpressure_left.saturating_sub(pause);
        }
        waits
    }

    fn is_half_full(&self) -> bool {
        self.sink.counters.queued.load(Relaxed) > QUEUE_BYTES / 2
            || self.sink.queue.capacity() < self.sink.queue.max_capacity() / 2
    }
}
