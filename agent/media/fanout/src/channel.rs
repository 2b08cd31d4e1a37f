//! Distributes the frames of one stream to its viewers, and caches the latest group of pictures for
//! new ones. Nothing here blocks, so a slow viewer cannot delay the others.

mod subscriber;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use mtxfleet_codec::{Codec, fmtp_with_parameter_sets, sdp_parameter_sets};
use mtxfleet_connections::KeyframeClock;
use mtxfleet_reader::ParameterSets;
use mtxfleet_rtsp::sdp::Description;
use mtxfleet_stitch::OWNER_CHANGE_SKIP;
use mtxfleet_sys::clock::Clock;
use subscriber::Subscriber;
pub(crate) use subscriber::{Counters, QUEUE_ITEMS, Sink};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::packet::{InputFrame, Numbering, Unit};
use crate::writer::Outgoing;

/// The maximum number of frames in the group of pictures that is cached for new viewers. The next
/// constant limits its bytes. The cache must fit into a viewer's queue.
const MAX_CACHED_UNITS: usize = 1024;
const MAX_CACHED_BYTES: usize = 8 << 20;

/// A slow viewer that has skipped frames normally resumes at a keyframe. If a video track has had
/// no recognizable keyframe for this long, the viewer may resume at any frame.
const MAX_KEYFRAME_WAIT: Duration = Duration::from_secs(30);

/// How often [`Channel::keep_alive`] must be called. Video recorders commonly disconnect after 5 s
/// without receiving a byte.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The kind of client that a stream's frames are distributed to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    Viewers,
    /// A MediaMTX that pulls the stream. MediaMTX discards all packets before the first sender
    /// report, and all video before the first IDR frame or parameter set. The channel therefore
    /// sends it a preamble with both ([`Numbering::preamble`]).
    MediaMtx,
}

/// Whether another frame of the stream is already waiting to be sent to the viewers after the
/// current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextFrame {
    Later,
    /// Another frame is already waiting. Both frames are queued, so that they are written in one
    /// system call.
    Ready,
}

/// The first sequence number and timestamp that a viewer will get on one track, for the `RTP-Info`
/// header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StartPosition {
    pub sequence: u16,
    pub timestamp: u32,
}

/// The fixed properties of one track. Each payload format of each SDP media section is a track.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrackInfo {
    /// The index of the media section, which is the number in the control URL.
    pub media: usize,
    pub ssrc: u32,
    is_video: bool,
    codec: Codec,
    pub clock_rate: u32,
}

#[derive(Debug)]
pub(crate) struct Channel {
    pub tracks: Vec<TrackInfo>,
    /// Cancelled when the stream's connection to the fleet (its upstream) has ended. That
    /// disconnects the viewers.
    pub closed: CancellationToken,
    pub keyframes: KeyframeClock,
    audience: Audience,
    /// The index of the first video track. Each keyframe on this track restarts the cache for new
    /// viewers.
    main_track: Option<usize>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    sdp: Description,
    tracks: Vec<TrackState>,
    cache: Cache,
    subscribers: Vec<Subscriber>,
    /// The number of packets sent and the number of packets discarded, summed over all viewers that
    /// have left.
    past: (u64, u64),
    next_id: u64,
}

#[derive(Debug)]
struct TrackState {
    numbering: Numbering,
    /// The current parameter sets in Annex B form. May be empty.
    parameter_sets: Bytes,
    /// True if the camera reconnected with new parameter sets that appear only in its SDP. Viewers
    /// that are already connected never see the new SDP, so the parameter sets are inserted into
    /// the stream.
    inserts_parameter_sets: bool,
    last_keyframe: Instant,
}

/// The frames of all tracks since the latest keyframe. The cache is empty if that keyframe was not
/// received, or if the frames exceed the cache limits.
#[derive(Debug, Default)]
struct Cache {
    units: Vec<Arc<Unit>>,
    bytes: usize,
}

impl Channel {
    pub(crate) fn new(sdp: Description, audience: Audience) -> Self {
        let mut infos = Vec::new();
        let mut tracks = Vec::new();
        for (media, format) in sdp.formats() {
            let (encoding, clock_rate) = format.encoding().unwrap_or_default();
            // The low bits of a version 4 UUID are random.
            let codec = Codec::from_encoding(&encoding);
            let ssrc = uuid::Uuid::new_v4().as_u128() as u32;
            infos.push(TrackInfo {
                media,
                ssrc,
                is_video: sdp.medias[media].kind == "video",
                codec,
                clock_rate,
            });
            tracks.push(TrackState {
                // A stream has at most 64 media sections, so the interleaved channel number fits in
                // a byte.
                numbering: Numbering::new(ssrc, codec, format.payload_type, 2 * media as u8),
                parameter_sets: sdp_parameter_sets(
                    codec,
                    format.fmtp.as_deref().unwrap_or_default(),
                ),
                inserts_parameter_sets: false,
                last_keyframe: Instant::now(),
            });
        }

        let state = State {
            sdp,
            tracks,
            cache: Cache::default(),
            subscribers: Vec::new(),
            past: (0, 0),
            next_id: 0,
        };
        Self {
            main_track: infos.iter().position(|track| track.is_video),
            tracks: infos,
            closed: CancellationToken::new(),
            keyframes: KeyframeClock::default(),
            audience,
            state: Mutex::new(state),
        }
    }

    /// The SDP to serve, with the camera's current parameter sets.
    pub(crate) fn sdp(&self) -> Vec<u8> {
        self.lock().sdp.to_served_bytes()
    }

    pub(crate) fn has_tracks_of(&self, sdp: &Description) -> bool {
        self.lock().sdp.has_same_tracks(sdp)
    }

    /// Adds a viewer and returns its ID, or `None` if its queue is closed or full.
    ///
    /// The viewer is first sent the bytes that the callback `response` returns. If `use_cache` is
    /// set, the cached frames follow. `response` receives the position at which each track starts,
    /// if that is known.
    pub(crate) fn join(
        &self,
        sink: Sink,
        use_cache: bool,
        response: impl FnOnce(&[Option<StartPosition>]) -> Vec<u8>,
    ) -> Option<u64> {
        let State {
            tracks,
            cache,
            subscribers,
            next_id,
            ..
        } = &mut *self.lock();
        let cached = if use_cache { &cache.units[..] } else { &[] };
        let start = |track: usize| match cached.iter().find(|unit| unit.track == track) {
            Some(unit) => Some(StartPosition {
                sequence: unit.sequence,
                timestamp: unit.timestamp,
            }),
            // In `RTP-Info`, report a timestamp slightly before the latest frame's, as MediaMTX
            // does, because the next frame may be a B-frame with a lower timestamp.
            None => tracks[track]
                .numbering
                .position()
                .map(|(sequence, latest)| StartPosition {
                    sequence,
                    timestamp: latest.wrapping_sub(self.tracks[track].clock_rate / 10),
                }),
        };

        let starts: Vec<_> = (0..self.tracks.len()).map(start).collect();
        sink.queue
            .try_send(Outgoing::Message(response(&starts)))
            .ok()?;

        let mut subscriber = Subscriber::new(*next_id, sink, &self.tracks, self.audience);
        let now = Instant::now();
        cached
            .iter()
            .for_each(|unit| subscriber.offer(unit, &tracks[unit.track], NextFrame::Ready, now));
        subscribers.push(subscriber);
        *next_id += 1;
        Some(*next_id - 1)
    }

    /// Removes a viewer. An unknown ID is ignored.
    pub(crate) fn leave(&self, id: u64) {
        let State {
            subscribers, past, ..
        } = &mut *self.lock();
        *past = subscribers
            .extract_if(.., |subscriber| subscriber.id == id)
            .fold(*past, |sum, gone| gone.add_to(sum));
    }

    /// Sends the next frame to all viewers. `parameter_sets` are those that apply to the frame, if
    /// it is a keyframe.
    pub(crate) fn push(
        &self,
        mut frame: InputFrame<'_>,
        parameter_sets: Option<&ParameterSets>,
        next: NextFrame,
    ) {
        let State {
            sdp,
            tracks,
            cache,
            subscribers,
            ..
        } = &mut *self.lock();
        let Some(track) = tracks.get_mut(frame.track) else {
            return;
        };

        let mut to_insert: &[u8] = &[];
        if let Some(ParameterSets { annex_b, in_frame }) = parameter_sets {
            if *annex_b != track.parameter_sets {
                track.parameter_sets = annex_b.clone();
                track.inserts_parameter_sets |= !in_frame;
                let old = sdp
                    .formats()
                    .nth(frame.track)
                    .and_then(|(_, format)| format.fmtp.clone())
                    .unwrap_or_default();
                sdp.set_fmtp(
                    frame.track,
                    fmtp_with_parameter_sets(self.tracks[frame.track].codec, &old, annex_b),
                );
            }

            if track.inserts_parameter_sets && !in_frame {
                to_insert = annex_b;
            }
        }

        let is_time_estimated = frame.wall.is_none() && self.audience == Audience::MediaMtx;
        if is_time_estimated {
            // Use this machine's time until a sender report arrives. Ingestion nodes also stamp
            // frames with their own clock, so this is close to the time that they will report.
            frame.wall = Some(UNIX_EPOCH + Duration::from_millis(Clock::wall().0));
        }

        let mut unit = Unit {
            is_time_estimated,
            ..track.numbering.unit(frame, to_insert)
        };
        if frame.is_keyframe {
            track.last_keyframe = unit.received;
        }

        unit.is_resume_point |= unit.received - track.last_keyframe > MAX_KEYFRAME_WAIT;
        let unit = Arc::new(unit);
        subscribers
            .iter_mut()
            .for_each(|subscriber| subscriber.offer(&unit, track, next, unit.received));

        let is_main_keyframe = frame.is_keyframe && self.main_track == Some(frame.track);
        if is_main_keyframe {
            self.keyframes.tick();
        }
        cache.add(unit, is_main_keyframe);
    }

    /// Records that frames are missing before the next frame of `track`. Forwarding continues, as
    /// in MediaMTX, but new viewers no longer start from the damaged group of pictures.
    ///
    /// If the reader is a MediaMTX server, the gap must be visible to the readers behind it. A gap
    /// in the main track skips [`OWNER_CHANGE_SKIP`] sequence numbers, and a gap of unknown size in
    /// another track skips one. Skips apply only if the next frame comes from another connection,
    /// so the camera's own gaps keep their size.
    pub(crate) fn gap(&self, track: usize, lost_packets: Option<u64>) {
        let is_main_track = self.main_track == Some(track);
        if is_main_track {
            self.lock().cache = Cache::default();
        }
        let count = match self.audience {
            Audience::MediaMtx if is_main_track => OWNER_CHANGE_SKIP,
            Audience::MediaMtx => lost_packets.unwrap_or(1),
            Audience::Viewers => lost_packets.unwrap_or(0),
        };
        self.skip_sequence_numbers(track, count);
    }

    /// Leaves a gap of `count` in the RTP sequence numbers that viewers receive on `track`. Without
    /// this call, a switch to another node would renumber the packets consecutively and hide the
    /// loss from the viewers.
    pub(crate) fn skip_sequence_numbers(&self, track: usize, count: u64) {
        self.lock()
            .tracks
            .get_mut(track)
            .into_iter()
            .for_each(|track| track.numbering.skip(count));
    }

    /// Keeps viewers connected while no frames arrive. They are sent RTCP packets only if
    /// `send_rtcp` is set.
    pub(crate) fn keep_alive(&self, send_rtcp: bool) {
        let State {
            tracks,
            subscribers,
            ..
        } = &mut *self.lock();
        subscribers
            .iter_mut()
            .for_each(|subscriber| subscriber.keep_alive(tracks, self.main_track, send_rtcp));
    }

    /// Whether the next frame should be delayed by `pause` so that viewers can empty their queues.
    /// This is only for frames that arrive faster than real time.
    pub(crate) fn should_wait(&self, pause: Duration) -> bool {
        self.lock()
            .subscribers
            .iter_mut()
            .fold(false, |wait, subscriber| {
                subscriber.should_wait(pause) | wait
            })
    }

    /// The packets sent and the packets discarded, for each viewer.
    pub(crate) fn viewers(&self) -> Vec<(u64, u64)> {
        self.lock()
            .subscribers
            .iter()
            .map(|subscriber| subscriber.add_to((0, 0)))
            .collect()
    }

    /// The packets sent and the packets discarded, summed over all current and former viewers.
    pub(crate) fn totals(&self) -> (u64, u64) {
        let state = self.lock();
        state
            .subscribers
            .iter()
            .fold(state.past, |sum, subscriber| subscriber.add_to(sum))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Cache {
    fn add(&mut self, unit: Arc<Unit>, starts_group: bool) {
        if starts_group {
            *self = Self::default();
        } else if self.units.is_empty() {
            return;
        }
        self.bytes += unit.bytes.len();
        self.units.push(unit);
        if self.bytes > MAX_CACHED_BYTES || self.units.len() > MAX_CACHED_UNITS {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
