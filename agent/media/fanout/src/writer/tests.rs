use tokio::io::{AsyncReadExt as _, DuplexStream};

use super::*;
use crate::channel::tests::{Seat, video};
use crate::channel::{Channel, Following};

#[tokio::test]
async fn packets_stand_behind_the_readers_channel_and_the_report_before_them() {
    let unit = Arc::new(Unit {
        track: 0,
        keyframe: true,
        bytes: b"$\x00\x00\x03one$\x00\x00\x05three".to_vec(),
        packets: 2,
        sequence: 0,
        timestamp: 0,
        came: tokio::time::Instant::now(),
        report: Some([7; 28]),
    });
    let (queue, outgoing) = mpsc::channel(8);
    let counters = Arc::new(Counters::default());
    counters.queued.store(32, Relaxed);
    let send = |report| Outgoing::Unit { rtp: 2, rtcp: 3, unit: Arc::clone(&unit), report, video: true };
    for outgoing in [Outgoing::Message(b"RTSP".to_vec()), send(true), send(false)] {
        queue.try_send(outgoing).expect("room");
    }
    drop(queue);
    let ((to, mut from), mut written) = (tokio::io::duplex(1024), Vec::new());
    write_all(to, outgoing, (Arc::clone(&counters), Arc::default()), None, Before::default()).await.expect("written");
    from.read_to_end(&mut written).await.expect("read");
    let packets = b"$\x02\x00\x03one$\x02\x00\x05three";
    let wanted = [&b"RTSP$\x03\x00\x1c"[..], &[7; 28], packets, packets].concat();
    assert_eq!(written, wanted);
    assert_eq!(counters.queued.load(Relaxed), 0);
}

/// A channel, and the other end of a reader's connection, which holds so many bytes; his writer waits.
pub(crate) async fn played(room: usize) -> (Channel, DuplexStream) {
    let (channel, (to, mut from)) = (Channel::new("cam1", vec![video()]), tokio::io::duplex(room));
    tokio::spawn(Seat::join(&channel, 64).write_to(to));
    from.read_exact(&mut [0; 4]).await.expect("the answer");
    (channel, from)
}

#[tokio::test]
async fn a_frame_is_written_before_any_other_task_runs_unless_more_follow() {
    let (channel, _from) = played(1024).await;
    channel.push_test_unit(0, true, 1, 100);
    assert_eq!(channel.queued(), [0]);
    channel.push_test_frame(0, false, 2, 100, Following::AtOnce);
    channel.push_test_unit(0, false, 3, 100);
    assert_eq!(channel.queued(), [2 * 116], "they go with one call, and the later one does not pass");
}

#[tokio::test(start_paused = true)]
async fn what_a_connection_does_not_take_at_once_comes_whole_and_before_the_next_frame() {
    for (room, at_a_time) in [(50, 1), (50, 3), (116, 2), (300, 3)] {
        let (channel, mut from) = played(room).await;
        for first in (0..12).step_by(at_a_time) {
            let numbers = first..first + at_a_time as u32;
            numbers.clone().for_each(|number| channel.push_test_unit(0, true, number, 100));
            for number in numbers {
                let mut packet = [0; 116];
                patiently(from.read_exact(&mut packet)).await.expect("a frame");
                assert_eq!((&packet[..4], &packet[16..20]), (&[b'$', 0, 0, 112][..], &number.to_be_bytes()[..]));
            }
            tokio::task::yield_now().await;
        }
        assert_eq!(channel.queued(), [0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_has_ended_is_noticed_by_the_next_frame() {
    let (channel, (to, mut from)) = (Channel::new("cam1", vec![video()]), tokio::io::duplex(1024));
    let writer = tokio::spawn(Seat::join(&channel, 64).write_to(to));
    from.read_exact(&mut [0; 4]).await.expect("the answer");
    drop(from);
    channel.push_test_unit(0, true, 1, 100);
    let ended = tokio::time::timeout(TAKES_NOTHING, writer).await.expect("it ends").expect("no panic");
    assert_eq!(ended.expect_err("closed").kind(), io::ErrorKind::BrokenPipe);
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_takes_nothing_is_given_up() {
    let (to, _from) = tokio::io::duplex(4);
    let (queue, outgoing) = mpsc::channel(1);
    queue.try_send(Outgoing::Message(vec![0; 100])).expect("room");
    let failed = write_all(to, outgoing, Default::default(), None, Before::default()).await.expect_err("given up");
    assert_eq!(failed.kind(), io::ErrorKind::TimedOut);
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_takes_little_at_a_time_is_waited_for() {
    let (to, mut from) = tokio::io::duplex(4);
    let (queue, outgoing) = mpsc::channel(1);
    queue.try_send(Outgoing::Message(vec![7; 100])).expect("room");
    drop(queue);
    let reading = async {
        let mut read = Vec::new();
        while from.read_buf(&mut read).await.expect("open") > 0 {
            tokio::time::sleep(TAKES_NOTHING / 2).await;
        }
        read
    };
    let (written, read) = tokio::join!(write_all(to, outgoing, Default::default(), None, Before::default()), reading);
    written.expect("written");
    assert_eq!(read, [7; 100]);
}
