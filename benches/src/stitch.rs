//! Measures the stitch's throughput in packets per CPU second. The baseline is plain forwarding, in
//! alternating runs.
//!
//! Both sides parse interleaved RTSP frames (RFC 2326 section 10.12) and RTP headers (RFC 3550
//! section 5.1), and pass each packet to a consumer that writes it to an output buffer. In between,
//! the baseline has a queue and the other side has a stitch with one leg. A second test omits the
//! output buffer.
//!
//! The stream resembles a camera's: H.264 at 25 fps, 18 packets of 1,200 bytes per frame (4.3
//! Mbit/s), and a keyframe every 50 frames.

use std::collections::VecDeque;
use std::hint::black_box;
use std::time::Duration;

use crate::measurement::{Measurement, cpu_time};
use anyhow::{Result, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use mtxfleet_stitch::{Codec, Output, RtpPacket, Stitch, StitchConfig, TrackConfig, TrackId};

const PAYLOAD: usize = 1_200;
const PACKETS_PER_FRAME: usize = 18;
const FRAMES: usize = 2_000;
/// The number of times that each of the two variants, stitching and plain forwarding, is measured.
/// The variants alternate.
const PAIRS: usize = 101;
/// The minimum throughput of the stitch (which merges overlapping connections into one stream), as
/// a fraction of that of plain forwarding.
///
/// The stitch reaches 0.94 on one processor, and 0.76 to 0.89 on a shared processor. For
/// comparison, hashing every frame would give 0.55 on the shared processor.
const MIN_RATIO: f64 = 0.7;

pub fn run() -> Result<()> {
    let mut reached = true;
    let wire = camera();
    let packets = (PACKETS_PER_FRAME * FRAMES) as f64;
    for (label, outgoing) in [
        (
            "packets through the stitch, for each second of a core",
            true,
        ),
        (
            "packets through the stitch without writing them out, for each second of a core",
            false,
        ),
    ] {
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        let mut ratios = Vec::new();
        for pair in 0..PAIRS {
            // Alternate the order, because the second run has warmer caches.
            let (stitched, forwarded) = if pair % 2 == 0 {
                let stitched = stitch(&wire, outgoing);
                (stitched, forward(&wire, outgoing))
            } else {
                let forwarded = forward(&wire, outgoing);
                (stitch(&wire, outgoing), forwarded)
            };
            ours.push(packets / stitched.as_secs_f64());
            theirs.push(packets / forwarded.as_secs_f64());
            ratios.push(forwarded.as_secs_f64() / stitched.as_secs_f64());
        }

        let ours = median(&mut ours);
        let theirs = median(&mut theirs);
        let ratio = median(&mut ratios);
        eprintln!(
            "{label}: stitch {:.2} M/s ({:.0} ns a packet), plain forwarding {:.2} M/s ({:.0} \
             ns); median ratio {ratio:.3}",
            ours / 1e6,
            1e9 / ours,
            theirs / 1e6,
            1e9 / theirs,
        );
        Measurement::new(
            label,
            ours.round(),
            "packets/s",
            format!("at least {MIN_RATIO} of the peer's"),
        )
        .with_baseline("plain forwarding, same run", theirs.round())
        .print();

        if ratio < MIN_RATIO {
            eprintln!("FAILED: {ratio:.3} of plain forwarding, {label}");
            reached = false;
        }
    }

    ensure!(reached, "the stitch is slower than allowed");
    Ok(())
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Generates the bytes of an RTSP connection, one buffer per frame.
fn camera() -> Vec<Bytes> {
    let mut sequence = 65_000_u16;
    (0..FRAMES)
        .map(|frame| {
            let mut wire = BytesMut::new();
            let nal_type = if frame % 50 == 0 { 5 } else { 1 };
            for packet in 0..PACKETS_PER_FRAME {
                let last = packet + 1 == PACKETS_PER_FRAME;
                wire.put_slice(&[b'$', 0]);
                wire.put_u16((12 + PAYLOAD) as u16);
                wire.put_slice(&[0x80, 96 | if last { 0x80 } else { 0 }]);
                wire.put_u16(sequence);
                wire.put_u32((frame as u32).wrapping_mul(3_600));
                wire.put_u32(0x1234_5678);

                // Write the FU-A indicator and header (RFC 6184), then a first slice byte that
                // encodes `first_mb_in_slice` = 0.
                let flags = if packet == 0 { 0x80 } else { 0 } | if last { 0x40 } else { 0 };
                wire.put_slice(&[0x7c, flags | nal_type, 0x88]);
                wire.put_bytes(packet as u8, PAYLOAD - 3);
                sequence = sequence.wrapping_add(1);
            }

            wire.freeze()
        })
        .collect()
}

/// Parses the next interleaved RTP packet without copying its payload.
#[inline]
fn next_packet(wire: &mut Bytes) -> Option<RtpPacket> {
    let header = wire.first_chunk::<4>()?;
    let length = usize::from(u16::from_be_bytes([header[2], header[3]]));
    if header[0] != b'$' || wire.len() < 4 + length || length < 12 {
        return None;
    }

    wire.advance(4);
    let mut rtp = wire.split_to(length);
    if rtp[0] >> 6 != 2 {
        return None;
    }

    let header_len = 12 + 4 * usize::from(rtp[0] & 0x0f);
    let marker = rtp[1] & 0x80 != 0;
    let sequence = u16::from_be_bytes([rtp[2], rtp[3]]);
    let timestamp = u32::from_be_bytes([rtp[4], rtp[5], rtp[6], rtp[7]]);
    (header_len <= length).then(|| {
        rtp.advance(header_len);
        RtpPacket {
            sequence,
            timestamp,
            marker,
            payload: rtp,
            extras: None,
        }
    })
}

/// Simulates the downstream connection.
struct Consumer {
    out: Option<BytesMut>,
    seen: u64,
}

impl Consumer {
    fn new(outgoing: bool) -> Self {
        Self {
            out: outgoing.then(|| BytesMut::with_capacity(1 << 16)),
            seen: 0,
        }
    }

    #[inline]
    fn take(&mut self, packet: &RtpPacket) {
        self.seen += u64::from(packet.sequence) + packet.payload.len() as u64;
        let Some(out) = &mut self.out else { return };
        if out.len() > (1 << 16) - 1_500 {
            out.clear(); // written to the socket
        }
        out.put_slice(&[b'$', 0]);
        out.put_u16((12 + packet.payload.len()) as u16);
        out.put_slice(&[0x80, 96 | if packet.marker { 0x80 } else { 0 }]);
        out.put_u16(packet.sequence);
        out.put_u32(packet.timestamp);
        out.put_u32(0x1234_5678);
        out.put_slice(&packet.payload);
    }
}

/// Simulates a socket read by copying a frame into a new buffer.
fn read(frame: &Bytes) -> Bytes {
    Bytes::copy_from_slice(frame)
}

fn forward(wire: &[Bytes], outgoing: bool) -> Duration {
    let mut consumer = Consumer::new(outgoing);
    let mut queue = VecDeque::new();
    let started = cpu_time();
    for frame in wire {
        let mut connection = read(frame);
        while let Some(packet) = next_packet(&mut connection) {
            queue.push_back(packet);
            while let Some(packet) = queue.pop_front() {
                consumer.take(&packet);
            }
        }
    }

    let took = cpu_time() - started;
    black_box(consumer.seen);
    took
}

fn stitch(wire: &[Bytes], outgoing: bool) -> Duration {
    let mut consumer = Consumer::new(outgoing);
    let track = TrackConfig {
        codec: Codec::H264,
        clock_rate: 90_000,
    };
    let mut stitch = Stitch::new(vec![track], StitchConfig::default());
    let leg = stitch.open_leg(Duration::ZERO);
    let mut units = 0;
    let started = cpu_time();
    for (index, frame) in wire.iter().enumerate() {
        let now = Duration::from_millis(40 * index as u64);
        let mut connection = read(frame);
        while let Some(packet) = next_packet(&mut connection) {
            stitch.push(now, leg, TrackId(0), packet);
            while let Some(output) = stitch.poll() {
                if let Output::Unit(unit) = output {
                    units += 1;
                    unit.packets.iter().for_each(|packet| consumer.take(packet));
                }
            }
        }
    }

    let took = cpu_time() - started;
    assert_eq!(units, wire.len(), "every frame is emitted");
    black_box(consumer.seen);
    took
}
