//! Tests of the channel that distributes a stream to its viewers. Other modules' tests share the
//! fixtures defined here.

use std::sync::atomic::Ordering::Relaxed;

use mtxfleet_codec::RtpPacket;
use mtxfleet_rtsp::Socket;
use tokio::sync::mpsc;

use super::subscriber::QUEUE_BYTES;
use super::*;
use crate::writer::{self, IdleWriter};

pub(crate) const VIDEO: &str =
    "m=video 0 RTP/AVP 96\r\na=rtpmap:96 H264/90000\r\na=fmtp:96 packetization-mode=1\r\n";
pub(crate) const AUDIO: &str = "m=audio 0 RTP/AVP 0\r\n";

pub(crate) fn channel(medias: &[&str]) -> Channel {
    Channel::new(
        Description::parse(medias.concat().as_bytes()),
        Audience::Viewers,
    )
}

impl Channel {
    /// Pushes a frame of `length` bytes whose timestamp and first bytes are `number`.
    pub(crate) fn push_test_unit(
        &self,
        track: usize,
        is_keyframe: bool,
        number: u32,
        length: usize,
    ) {
        self.push_test_frame(track, is_keyframe, number, length, NextFrame::Later);
    }

    pub(crate) fn push_test_frame(
        &self,
        track: usize,
        is_keyframe: bool,
        number: u32,
        length: usize,
        next: NextFrame,
    ) {
        let mut bytes = number.to_be_bytes().to_vec();
        bytes.resize(length.max(4), 0);
        let packet = |(sequence, payload): (u16, &[u8])| {
            RtpPacket::new(sequence, 0, true, payload.to_vec().into())
        };
        let packets: Vec<_> = (0..).zip(bytes.chunks(65_000)).map(packet).collect();
        self.push(
            InputFrame {
                track,
                packets: &packets,
                leg: None,
                timestamp: number,
                is_keyframe,
                wall: None,
            },
            None,
            next,
        );
    }

    /// The bytes in each viewer's queue.
    pub(crate) fn queued(&self) -> Vec<usize> {
        self.lock()
            .subscribers
            .iter()
            .map(|subscriber| subscriber.sink.counters.queued.load(Relaxed))
            .collect()
    }
}

/// A viewer without a connection.
pub(crate) struct TestViewer {
    queue: mpsc::Receiver<Outgoing>,
    counters: Arc<Counters>,
    idle: Arc<IdleWriter>,
    starts: Vec<Option<StartPosition>>,
}

impl TestViewer {
    pub(crate) fn join(channel: &Channel, items: usize) -> Self {
        let (sender, queue) = mpsc::channel(items);
        let (counters, idle) = <(Arc<Counters>, Arc<IdleWriter>)>::default();
        let mut starts = Vec::new();
        let channels = channel
            .tracks
            .iter()
            .enumerate()
            .map(|(n, _)| Some((2 * n as u8, 2 * n as u8 + 1)))
            .collect();
        let sink = Sink {
            channels,
            queue: sender,
            counters: Arc::clone(&counters),
            idle: Arc::clone(&idle),
            wants_fillers: false,
        };

        let joined = channel.join(sink, true, |given| {
            starts = given.to_vec();
            b"PLAY".to_vec()
        });
        joined.expect("room for the response");
        Self {
            queue,
            counters,
            idle,
            starts,
        }
    }

    /// Empties the queue and returns the track and timestamp of each frame in it.
    pub(crate) fn take(&mut self) -> Vec<(usize, u32)> {
        let mut taken = Vec::new();
        while let Ok(outgoing) = self.queue.try_recv() {
            if let Outgoing::Unit { unit, .. } = outgoing {
                self.counters.queued.fetch_sub(unit.bytes.len(), Relaxed);
                taken.push((unit.track, unit.timestamp));
            }
        }
        taken
    }

    pub(crate) fn into_backlog(self, latest: Option<Duration>) -> crate::backlog::Backlog {
        crate::backlog::Backlog::new(self.queue, self.counters, latest)
    }

    pub(crate) async fn write_to(self, to: tokio::io::DuplexStream) -> std::io::Result<()> {
        let (_, to) = tokio::io::split(Socket::plaintext(to));
        writer::write_all(
            to,
            self.queue,
            (self.counters, self.idle),
            None,
            writer::Inherited::default(),
        )
        .await
        .map(drop)
    }

    pub(crate) fn discarded(&self) -> u64 {
        self.counters.discarded.load(Relaxed)
    }
}

#[test]
fn gap_of_unknown_size_is_visible_to_a_mediamtx_but_not_to_viewers() {
    for (audience, next_sequence) in [(Audience::Viewers, 2), (Audience::MediaMtx, 3)] {
        let channel = Channel::new(Description::parse(AUDIO.as_bytes()), audience);
        channel.push_test_unit(0, true, 0, 100);
        channel.gap(0, None);
        channel.push_test_unit(0, true, 1, 100);
        let start = TestViewer::join(&channel, 64).starts[0];
        assert_eq!(start.map(|start| start.sequence), Some(next_sequence));
    }
}

#[test]
fn second_frame_repeats_the_sender_report_for_clients_that_ignored_the_first() {
    let channel = channel(&[AUDIO]);
    let mut viewer = TestViewer::join(&channel, 64);
    let packets = &[RtpPacket::new(0, 0, true, vec![0; 4].into())];
    let wall = Some(UNIX_EPOCH);
    for timestamp in 0..3 {
        let frame = InputFrame {
            track: 0,
            packets,
            leg: None,
            timestamp,
            is_keyframe: true,
            wall,
        };
        channel.push(frame, None, NextFrame::Ready);
    }

    let reports =
        std::iter::from_fn(|| viewer.queue.try_recv().ok()).filter_map(|outgoing| match outgoing {
            Outgoing::Unit { with_report, .. } => Some(with_report),
            _ => None,
        });
    assert_eq!(reports.collect::<Vec<_>>(), [true, true, false]);
}

#[test]
fn new_viewer_starts_at_the_latest_keyframe() {
    let channel = channel(&[VIDEO, AUDIO]);
    for (track, keyframe, number) in [
        (0, true, 1),
        (1, true, 2),
        (0, true, 3),
        (0, false, 4),
        (1, true, 5),
        (0, false, 6),
    ] {
        channel.push_test_unit(track, keyframe, number, 100);
    }

    let mut viewer = TestViewer::join(&channel, 64);
    assert_eq!(viewer.take(), [(0, 3), (0, 4), (1, 5), (0, 6)]);
    assert_eq!(viewer.starts[0].map(|start| start.timestamp), Some(3));
    assert_eq!(viewer.starts[1].map(|start| start.timestamp), Some(5));

    channel.push_test_unit(0, false, 7, 100);
    assert_eq!(viewer.take(), [(0, 7)]);
    assert_eq!(viewer.discarded(), 0);
}

#[test]
fn without_a_cached_keyframe_a_viewer_starts_at_the_next_frame() {
    let channel = channel(&[VIDEO, AUDIO]);
    channel.push_test_unit(0, false, 10_000, 100);
    let mut viewer = TestViewer::join(&channel, 64);
    channel.push_test_unit(0, false, 13_600, 100);
    assert_eq!(viewer.take(), [(0, 13_600)]);
    assert_eq!(
        viewer.starts,
        [
            Some(StartPosition {
                sequence: 1,
                timestamp: 1_000
            }),
            None
        ]
    );
}

#[test]
fn forwarding_continues_after_a_gap_but_the_damaged_cache_is_dropped() {
    let channel = channel(&[VIDEO]);
    let mut playing = TestViewer::join(&channel, 64);
    channel.push_test_unit(0, true, 1, 100);
    channel.gap(0, Some(5));
    channel.push_test_unit(0, false, 2, 100);

    let mut joining = TestViewer::join(&channel, 64);
    channel.push_test_unit(0, false, 3, 100);
    assert_eq!(
        (playing.take(), joining.take()),
        (vec![(0, 1), (0, 2), (0, 3)], vec![(0, 3)])
    );
    assert_eq!(joining.starts[0].map(|start| start.sequence), Some(7));
}

#[tokio::test(start_paused = true)]
async fn slow_viewer_of_a_stream_without_keyframes_is_not_stuck() {
    let channel = channel(&[VIDEO]);
    let mut slow = TestViewer::join(&channel, 2);
    (1..=2).for_each(|number| channel.push_test_unit(0, false, number, 100));
    assert_eq!(slow.take(), [(0, 1)]);
    channel.push_test_unit(0, false, 3, 100);
    tokio::time::advance(2 * MAX_KEYFRAME_WAIT).await;
    channel.push_test_unit(0, false, 4, 100);
    assert_eq!(slow.take(), [(0, 4)]);
}

#[test]
fn parameter_sets_are_inserted_only_after_they_changed_outside_the_stream() {
    let channel = channel(&[&VIDEO.replace("mode=1", "mode=1; sprop-parameter-sets=ZwE=,aAE=")]);
    let viewer = TestViewer::join(&channel, 64);
    let push_keyframe = |version: u8, in_frame| {
        let sets = ParameterSets {
            annex_b: vec![0, 0, 0, 1, 0x67, version, 0, 0, 0, 1, 0x68, version].into(),
            in_frame,
        };
        let packets = &[RtpPacket::new(
            0,
            0,
            true,
            Bytes::from_static(&[0x65, 0x88]),
        )];
        let frame = InputFrame {
            track: 0,
            packets,
            leg: None,
            timestamp: 0,
            is_keyframe: true,
            wall: None,
        };

        channel.push(frame, Some(&sets), NextFrame::Later);
        viewer.counters.packets.swap(0, Relaxed)
    };

    assert_eq!(
        [
            push_keyframe(1, false),
            push_keyframe(2, true),
            push_keyframe(2, false)
        ],
        [1, 1, 1]
    );
    assert_eq!(
        [
            push_keyframe(3, false),
            push_keyframe(3, false),
            push_keyframe(3, true)
        ],
        [3, 3, 1]
    );

    assert!(
        String::from_utf8(channel.sdp())
            .unwrap()
            .contains("sprop-parameter-sets=ZwM=,aAM=")
    );
}

#[test]
fn keepalives_are_sent_only_while_no_frames_arrive() {
    let channel = channel(&[VIDEO]);
    let mut viewer = TestViewer::join(&channel, 64);
    let ssrc = channel.tracks[0].ssrc.to_be_bytes();
    let mut keepalives = || {
        channel.keep_alive(true);
        let waiting = std::iter::from_fn(|| viewer.queue.try_recv().ok());
        let messages = waiting.filter_map(|o| {
            if let Outgoing::Message(bytes) = o {
                Some(bytes)
            } else {
                None
            }
        });
        messages
            .filter(|message| *message != b"PLAY")
            .collect::<Vec<_>>()
    };

    assert_eq!(keepalives(), [[0; 0]; 0], "the viewer has only just joined");
    let keepalive = [&[b'$', 1, 0, 8, 0x80, 201, 0, 1], &ssrc[..]].concat();
    assert_eq!(keepalives(), [&keepalive[..]]);
    assert_eq!(keepalives(), [&keepalive[..]]);

    channel.push_test_unit(0, true, 2, 100);
    assert_eq!(keepalives(), [[0; 0]; 0]);
    assert_eq!(keepalives(), [&keepalive[..]]);
}

#[test]
fn stalled_viewer_skips_to_a_keyframe_and_other_viewers_lose_nothing() {
    let channel = channel(&[VIDEO]);
    let mut quick = TestViewer::join(&channel, 64);
    let mut stalled = TestViewer::join(&channel, 4);
    let mut of_quick = Vec::new();
    for number in 1..=12 {
        channel.push_test_unit(0, number % 5 == 1, number, 100);
        of_quick.extend(quick.take());
    }

    assert_eq!(of_quick.len(), 12);
    // The queue had room for the response and three frames.
    assert_eq!(stalled.take(), [(0, 1), (0, 2), (0, 3)]);
    assert_eq!((stalled.discarded(), quick.discarded()), (9, 0));

    for number in 13..=17 {
        channel.push_test_unit(0, number % 5 == 1, number, 100);
    }
    assert_eq!(stalled.take(), [(0, 16), (0, 17)]);
    assert_eq!(stalled.discarded(), 12);
    assert_eq!(channel.viewers(), [(17, 0), (5, 12)]);
}

#[test]
fn queue_is_limited_in_bytes_but_accepts_any_frame_when_empty() {
    let channel = channel(&[VIDEO]);
    let mut viewer = TestViewer::join(&channel, 64);
    viewer.take();
    channel.push_test_unit(0, true, 1, QUEUE_BYTES + 1);
    channel.push_test_unit(0, true, 2, 100);
    assert_eq!(viewer.take(), [(0, 1)]);

    channel.push_test_unit(0, true, 3, QUEUE_BYTES / 2);
    channel.push_test_unit(0, false, 4, QUEUE_BYTES / 2);
    assert_eq!(viewer.take(), [(0, 3)]);
    assert_eq!(
        viewer.discarded(),
        1 + (QUEUE_BYTES as u64 / 2).div_ceil(65_000)
    );
}

#[test]
fn cache_is_limited_in_bytes_and_frames() {
    let channel = channel(&[VIDEO, AUDIO]);
    channel.push_test_unit(0, true, 1, MAX_CACHED_BYTES - 10_000);
    assert_eq!(TestViewer::join(&channel, 64).take(), [(0, 1)]);
    channel.push_test_unit(0, false, 2, 20_000);
    assert_eq!(TestViewer::join(&channel, 64).take(), []);
    channel.push_test_unit(0, true, 3, 100);
    (0..MAX_CACHED_UNITS as u32)
        .for_each(|number| channel.push_test_unit(1, true, 4 + number, 100));
    assert_eq!(TestViewer::join(&channel, 64).take(), []);
}
