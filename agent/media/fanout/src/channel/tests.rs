use bytes::Bytes;
use mtxfleet_ai_client::Codec;

use super::*;

pub(crate) fn video() -> Track {
    Track {
        media: "video".to_owned(),
        encoding: "h264".to_owned(),
        codec: Codec::H264,
        clock_rate: 90_000,
        parameter_sets: Bytes::new(),
        payload_type: 96,
        rtpmap: Some("H264/90000".to_owned()),
        fmtp: Some("packetization-mode=1".to_owned()),
    }
}

pub(crate) fn audio() -> Track {
    Track {
        media: "audio".to_owned(),
        encoding: "pcmu".to_owned(),
        codec: Codec::Other,
        clock_rate: 8_000,
        payload_type: 0,
        rtpmap: None,
        fmtp: None,
        ..video()
    }
}

impl Channel {
    /// As [`Channel::push`], with `length` bytes whose first ones are `number`, in as few packets as can be.
    pub(crate) fn push_test_unit(&self, track: usize, keyframe: bool, number: u32, length: usize) {
        self.push_test_frame(track, keyframe, number, length, Following::Later);
    }

    pub(crate) fn push_test_frame(&self, track: usize, keyframe: bool, number: u32, length: usize, next: Following) {
        let mut bytes = number.to_be_bytes().to_vec();
        bytes.resize(length.max(4), 0);
        let payloads: Vec<_> = bytes.chunks(65_000).map(|payload| (payload, true)).collect();
        let inner = &mut *self.lock();
        let unit = inner.numberings[track].number(track, keyframe, i64::from(number), None, &payloads);
        inner.hand_out(unit, next, self.main);
    }

    /// Bytes in the queue of each reader.
    pub(crate) fn queued(&self) -> Vec<usize> {
        self.lock().readers.iter().map(|reader| reader.to.counters.queued.load(Relaxed)).collect()
    }
}

pub(crate) struct Seat {
    queue: mpsc::Receiver<Outgoing>,
    counters: Arc<Counters>,
    idle: Arc<Idle>,
    starts: Vec<Option<FirstPacket>>,
}

impl Seat {
    pub(crate) fn join(channel: &Channel, items: usize) -> Self {
        let (sender, queue) = mpsc::channel(items);
        let (counters, idle) = <(Arc<Counters>, Arc<Idle>)>::default();
        let mut starts = Vec::new();
        let channels = channel.tracks.iter().enumerate().map(|(n, _)| Some((2 * n as u8, 2 * n as u8 + 1))).collect();
        let reader = Reader {
            channels,
            queue: sender,
            counters: Arc::clone(&counters),
            idle: Arc::clone(&idle),
            wants_fillers: false,
        };
        let joined = channel.join(reader, |given| {
            starts = given.to_vec();
            b"PLAY".to_vec()
        });
        joined.expect("room for the answer");
        Self { queue, counters, idle, starts }
    }

    /// Track and time of each unit that waits, after the answer if that still waits.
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

    /// As the reader's connection has it.
    pub(crate) fn into_backlog(self, latest: Option<Duration>) -> crate::backlog::Backlog {
        crate::backlog::Backlog::new(self.queue, self.counters, latest)
    }

    /// As his session does.
    pub(crate) async fn write_to(self, to: tokio::io::DuplexStream) -> std::io::Result<()> {
        writer::write_all(to, self.queue, (self.counters, self.idle), None, writer::Before::default()).await
    }

    pub(crate) fn discarded(&self) -> u64 {
        self.counters.discarded.load(Relaxed)
    }
}

#[test]
fn a_reader_begins_at_the_last_keyframe_with_all_that_followed_it() {
    let channel = Channel::new("cam1", vec![video(), audio()]);
    for (track, keyframe, number) in
        [(0, true, 1), (1, true, 2), (0, true, 3), (0, false, 4), (1, true, 5), (0, false, 6)]
    {
        channel.push_test_unit(track, keyframe, number, 100);
    }
    let mut seat = Seat::join(&channel, 64);
    assert_eq!(seat.take(), [(0, 3), (0, 4), (1, 5), (0, 6)]);
    assert_eq!(seat.starts[0].map(|start| start.timestamp), Some(3));
    assert_eq!(seat.starts[1].map(|start| start.timestamp), Some(5));
    channel.push_test_unit(0, false, 7, 100);
    assert_eq!(seat.take(), [(0, 7)]);
    assert_eq!(seat.discarded(), 0);
}

#[test]
fn without_a_kept_keyframe_a_reader_waits_for_the_next_but_not_for_sound() {
    let channel = Channel::new("cam1", vec![video(), audio()]);
    channel.push_test_unit(0, false, 1, 100);
    let mut seat = Seat::join(&channel, 64);
    for (track, keyframe, number) in [(0, false, 2), (1, true, 3), (0, true, 4), (0, false, 5)] {
        channel.push_test_unit(track, keyframe, number, 100);
    }
    assert_eq!(seat.take(), [(1, 3), (0, 4), (0, 5)]);
    assert_eq!((seat.starts[0], seat.discarded()), (None, 0));
}

#[test]
fn after_a_gap_a_picture_begins_and_goes_on_at_the_next_keyframe_and_sound_at_once() {
    let channel = Channel::new("cam1", vec![video(), audio()]);
    let mut reads = Seat::join(&channel, 64);
    channel.push_test_unit(0, true, 1, 100);
    [0, 1].iter().for_each(|track| channel.gap(*track));
    channel.push_test_unit(0, false, 2, 100);
    let mut joins = Seat::join(&channel, 64);
    for (track, keyframe, number) in [(0, false, 3), (1, true, 4), (0, true, 5), (0, false, 6)] {
        channel.push_test_unit(track, keyframe, number, 100);
    }
    assert_eq!(reads.take(), [(0, 1), (1, 4), (0, 5), (0, 6)]);
    assert_eq!(joins.take(), [(1, 4), (0, 5), (0, 6)]);
    assert_eq!((reads.discarded(), joins.discarded()), (0, 0), "neither was too slow");
}

#[test]
fn who_waits_long_for_a_keyframe_gets_signs_of_life_and_who_reads_gets_none() {
    let channel = Channel::new("cam1", vec![video()]);
    let mut seat = Seat::join(&channel, 64);
    let ssrc = channel.ssrc(0).expect("a track").to_be_bytes();
    let mut signs = || {
        channel.keep_alive(true);
        let waiting = std::iter::from_fn(|| seat.queue.try_recv().ok());
        let messages = waiting.filter_map(|o| if let Outgoing::Message(bytes) = o { Some(bytes) } else { None });
        messages.filter(|message| *message != b"PLAY").collect::<Vec<_>>()
    };
    assert_eq!(signs(), [[0; 0]; 0], "it has only just come");
    channel.push_test_unit(0, false, 1, 100);
    let sign = [&[b'$', 1, 0, 8, 0x80, 201, 0, 1], &ssrc[..]].concat();
    assert_eq!(signs(), [&sign[..]]);
    assert_eq!(signs(), [&sign[..]]);
    channel.push_test_unit(0, true, 2, 100);
    assert_eq!(signs(), [[0; 0]; 0]);
    assert_eq!(signs(), [&sign[..]]);
}

#[test]
fn a_stalled_reader_loses_whole_frames_until_a_keyframe_and_the_others_lose_nothing() {
    let channel = Channel::new("cam1", vec![video()]);
    let (mut quick, mut stalled) = (Seat::join(&channel, 64), Seat::join(&channel, 4));
    let mut of_quick = Vec::new();
    for number in 1..=12 {
        channel.push_test_unit(0, number % 5 == 1, number, 100);
        of_quick.extend(quick.take());
    }
    assert_eq!(of_quick.len(), 12);
    // The answer and three frames had room.
    assert_eq!(stalled.take(), [(0, 1), (0, 2), (0, 3)]);
    assert_eq!((stalled.discarded(), quick.discarded()), (9, 0));
    for number in 13..=17 {
        channel.push_test_unit(0, number % 5 == 1, number, 100);
    }
    assert_eq!(stalled.take(), [(0, 16), (0, 17)]);
    assert_eq!(stalled.discarded(), 12);
    assert_eq!(channel.readers(), [(17, 0), (5, 12)]);
}

#[test]
fn a_queue_is_bounded_in_bytes_and_takes_a_frame_larger_than_that_when_empty() {
    let channel = Channel::new("cam1", vec![video()]);
    let mut seat = Seat::join(&channel, 64);
    seat.take();
    channel.push_test_unit(0, true, 1, QUEUE_BYTES + 1);
    channel.push_test_unit(0, true, 2, 100);
    assert_eq!(seat.take(), [(0, 1)]);
    channel.push_test_unit(0, true, 3, QUEUE_BYTES / 2);
    channel.push_test_unit(0, false, 4, QUEUE_BYTES / 2);
    assert_eq!(seat.take(), [(0, 3)]);
    assert_eq!(seat.discarded(), 1 + (QUEUE_BYTES as u64 / 2).div_ceil(65_000));
}

#[test]
fn what_is_kept_for_readers_to_come_is_bounded() {
    let channel = Channel::new("cam1", vec![video(), audio()]);
    channel.push_test_unit(0, true, 1, KEPT_BYTES - 10_000);
    assert_eq!(Seat::join(&channel, 64).take(), [(0, 1)]);
    channel.push_test_unit(0, false, 2, 20_000);
    assert_eq!(Seat::join(&channel, 64).take(), []);
    channel.push_test_unit(0, true, 3, 100);
    (0..KEPT_ITEMS as u32).for_each(|number| channel.push_test_unit(1, true, 4 + number, 100));
    assert_eq!(Seat::join(&channel, 64).take(), []);
}
