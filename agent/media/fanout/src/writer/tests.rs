//! Tests of the writer that sends packets to a viewer.

use tokio::io::{AsyncReadExt as _, DuplexStream};

use super::*;
use crate::channel::tests::{TestViewer, VIDEO, channel};
use crate::channel::{Channel, NextFrame};

fn write_half(pipe: DuplexStream) -> WriteHalf<Socket> {
    tokio::io::split(Socket::plaintext(pipe)).1
}

#[tokio::test]
async fn packets_use_the_viewers_channel_and_follow_the_sender_report() {
    let unit = Arc::new(Unit {
        track: 0,
        is_resume_point: true,
        is_time_estimated: false,
        bytes: b"$\x00\x00\x03one$\x00\x00\x05three".to_vec(),
        packets: 2,
        sequence: 0,
        timestamp: 0,
        received: tokio::time::Instant::now(),
        report: Some([7; 28]),
    });
    let (queue, outgoing) = mpsc::channel(8);
    let counters = Arc::new(Counters::default());

    counters.queued.store(32, Relaxed);
    let send = |with_report| Outgoing::Unit {
        rtp: 2,
        rtcp: 3,
        unit: Arc::clone(&unit),
        with_report,
        is_video: true,
    };
    for outgoing in [Outgoing::Message(b"RTSP".to_vec()), send(true), send(false)] {
        queue.try_send(outgoing).expect("room");
    }

    drop(queue);
    let (to, mut from) = tokio::io::duplex(1024);
    let mut written = Vec::new();
    write_all(
        write_half(to),
        outgoing,
        (Arc::clone(&counters), Arc::default()),
        None,
        Inherited::default(),
    )
    .await
    .expect("written");

    from.read_to_end(&mut written).await.expect("read");
    let packets = b"$\x02\x00\x03one$\x02\x00\x05three";
    let wanted = [&b"RTSP$\x03\x00\x1c"[..], &[7; 28], packets, packets].concat();
    assert_eq!(written, wanted);
    assert_eq!(counters.queued.load(Relaxed), 0);
}

/// Returns a channel with one idle viewer, and the viewer's end of a connection that buffers `room`
/// bytes.
pub(crate) async fn played(room: usize) -> (Channel, DuplexStream) {
    let channel = channel(&[VIDEO]);
    let (to, mut from) = tokio::io::duplex(room);
    tokio::spawn(TestViewer::join(&channel, 64).write_to(to));
    from.read_exact(&mut [0; 4])
        .await
        .expect("the PLAY response");
    (channel, from)
}

#[tokio::test]
async fn frame_is_written_directly_unless_another_is_ready() {
    let (channel, _from) = played(1024).await;
    channel.push_test_unit(0, true, 1, 100);
    assert_eq!(channel.queued(), [0]);
    channel.push_test_frame(0, false, 2, 100, NextFrame::Ready);
    channel.push_test_unit(0, false, 3, 100);
    assert_eq!(
        channel.queued(),
        [2 * 116],
        "the later frame must not overtake the queued one"
    );
}

#[tokio::test(start_paused = true)]
async fn partial_write_is_completed_before_the_next_frame() {
    for (room, at_a_time) in [(50, 1), (50, 3), (116, 2), (300, 3)] {
        let (channel, mut from) = played(room).await;
        for first in (0..12).step_by(at_a_time) {
            let numbers = first..first + at_a_time as u32;
            numbers
                .clone()
                .for_each(|number| channel.push_test_unit(0, true, number, 100));

            for number in numbers {
                let mut packet = [0; 116];
                with_timeout(from.read_exact(&mut packet))
                    .await
                    .expect("a frame");
                assert_eq!(
                    (&packet[..4], &packet[16..20]),
                    (&[b'$', 0, 0, 112][..], &number.to_be_bytes()[..])
                );
            }
            tokio::task::yield_now().await;
        }

        assert_eq!(channel.queued(), [0]);
    }
}

#[tokio::test(start_paused = true)]
async fn closed_connection_is_detected_at_the_next_frame() {
    let channel = channel(&[VIDEO]);
    let (to, mut from) = tokio::io::duplex(1024);
    let writer = tokio::spawn(TestViewer::join(&channel, 64).write_to(to));
    from.read_exact(&mut [0; 4])
        .await
        .expect("the PLAY response");
    drop(from);
    channel.push_test_unit(0, true, 1, 100);

    let ended = tokio::time::timeout(WRITE_TIMEOUT, writer)
        .await
        .expect("it ends")
        .expect("no panic");
    assert_eq!(ended.expect_err("closed").kind(), io::ErrorKind::BrokenPipe);
}

#[tokio::test(start_paused = true)]
async fn viewer_that_accepts_nothing_times_out() {
    let (to, _from) = tokio::io::duplex(4);
    let (queue, outgoing) = mpsc::channel(1);
    queue
        .try_send(Outgoing::Message(vec![0; 100]))
        .expect("room");

    let failed = write_all(
        write_half(to),
        outgoing,
        Default::default(),
        None,
        Inherited::default(),
    )
    .await
    .expect_err("a timeout");
    assert_eq!(failed.kind(), io::ErrorKind::TimedOut);
}

#[tokio::test(start_paused = true)]
async fn viewer_that_accepts_a_little_at_a_time_does_not_time_out() {
    let (to, mut from) = tokio::io::duplex(4);
    let (queue, outgoing) = mpsc::channel(1);
    queue
        .try_send(Outgoing::Message(vec![7; 100]))
        .expect("room");
    drop(queue);

    let reading = async {
        let mut read = Vec::new();
        while from.read_buf(&mut read).await.expect("open") > 0 {
            tokio::time::sleep(WRITE_TIMEOUT / 2).await;
        }
        read
    };
    let writing = async {
        write_all(
            write_half(to),
            outgoing,
            Default::default(),
            None,
            Inherited::default(),
        )
        .await
        .map(drop)
    };

    let (written, read) = tokio::join!(writing, reading);
    written.expect("written");
    assert_eq!(read, [7; 100]);
}
