//! Synthetic cameras whose frames each carry a counter and a checksum. A reader can tell from the
//! data alone which frame it received, whether it is intact, and which frames are missing.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use tokio::task::JoinHandle;

use crate::compare::{Arrival, vcl_hash_annex_b};
use crate::plain_reader::VideoCodec;
use crate::publisher::{Media, Packetiser, Publisher};

/// The time between two video frames.
pub const INTERVAL: Duration = Duration::from_millis(40);

/// The ticks of the 90 kHz RTP clock between two video frames.
pub(crate) const TICKS: u32 = 3_600;

/// The number of audio packets per video frame.
const AUDIO_PACKETS_PER_FRAME: u64 = 2;

/// The number of video frames between two documents on the metadata track. The interval is longer
/// than a worker that changes nodes waits for data on an idle track.
const METADATA_INTERVAL: u64 = 80;

/// The keyframe interval in frames.
const GOP: u64 = 25;

/// The lengths of the counter at the start of a payload and the checksum at its end. Both are
/// hexadecimal text, so they cannot form a start code.
const COUNTER: usize = 16;
const CHECKSUM: usize = 8;

/// The first byte of the slice header in every synthetic frame. Its top bit marks the first slice
/// of a frame. No NAL header used here has this value.
pub(crate) const SLICE: u8 = 0x88;

/// Frames are split into fragments of this many bytes and sent over `SPREAD`, so that readers can
/// join in the middle of a frame.
const FRAGMENT: usize = 300;
const SPREAD: Duration = Duration::from_millis(16);

/// The tracks that a camera sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kind {
    pub codec: VideoCodec,
    /// Whether decode order differs from display order, which makes timestamps go backwards.
    pub b_frames: bool,
    /// Whether there is a G.711 audio track.
    pub audio: bool,
    /// Whether the last track is ONVIF metadata, which occasionally sends a document of several
    /// packets.
    pub metadata: bool,
}

impl Kind {
    /// Returns the kind of the `n`th camera, cycling through the combinations.
    #[must_use]
    pub const fn nth(n: usize) -> Self {
        let codec = if n % 4 == 1 {
            VideoCodec::H265
        } else {
            VideoCodec::H264
        };
        Self {
            codec,
            b_frames: n.is_multiple_of(2),
            audio: n % 4 >= 2,
            metadata: n % 8 == 7,
        }
    }

    pub(crate) fn medias(self) -> Vec<Media> {
        let video = match self.codec {
            VideoCodec::H264 => Media {
                media: "video",
                payload_type: 96,
                rtpmap: Some("H264/90000"),
                fmtp: Some(
                    "packetization-mode=1; \
                     sprop-parameter-sets=Z0LAHtkDxWhAAAADAEAAAAwDxYuS,aMuMsg==",
                ),
            },
            VideoCodec::H265 => Media {
                media: "video",
                payload_type: 96,
                rtpmap: Some("H265/90000"),
                fmtp: None,
            },
        };

        let audio = Media {
            media: "audio",
            payload_type: 0,
            rtpmap: Some("PCMU/8000"),
            fmtp: None,
        };
        let metadata = Media {
            media: "application",
            payload_type: 107,
            rtpmap: Some("vnd.onvif.metadata/90000"),
            fmtp: None,
        };

        [
            Some(video),
            self.audio.then_some(audio),
            self.metadata.then_some(metadata),
        ]
        .into_iter()
        .flatten()
        .collect()
    }
}

/// A camera's initial RTP sequence number and timestamp. Tests choose them so that both wrap
/// around.
#[derive(Debug, Clone, Copy)]
pub struct RtpStart {
    pub sequence: u16,
    pub timestamp: u32,
}

/// The hash of each frame that a camera has sent, and the time at which it sent the last packet.
#[derive(Debug, Default)]
pub struct Sent(Mutex<Vec<Arrival>>);

impl Sent {
    pub(crate) fn note(&self, frame: Arrival) {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(frame);
    }

    /// Returns all frames sent so far, indexed by their counter.
    #[must_use]
    pub fn frames(&self) -> Vec<Arrival> {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// A publishing camera. Dropping it stops it.
#[derive(Debug)]
pub struct StampedCamera {
    pub sent: Arc<Sent>,
    task: JoinHandle<()>,
}

impl StampedCamera {
    /// Starts a camera that publishes to `rtsp://SERVER/PATH`.
    ///
    /// # Errors
    /// Fails if the server rejects the stream.
    pub async fn start(
        server: SocketAddr,
        path: &str,
        kind: Kind,
        begin: RtpStart,
    ) -> Result<Self> {
        let publisher = Publisher::start(server, path, &kind.medias()).await?;
        let sent = Arc::new(Sent::default());
        let noting = Arc::clone(&sent);
        let path = path.to_owned();
        let task = tokio::spawn(async move {
            if let Err(error) = run(publisher, kind, begin, &noting).await {
                eprintln!("camera {path}: {error:#}");
            }
        });
        Ok(Self { sent, task })
    }
}

impl Drop for StampedCamera {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run(mut publisher: Publisher, kind: Kind, begin: RtpStart, sent: &Sent) -> Result<()> {
    let mut video = Packetiser {
        payload_type: 96,
        sequence: begin.sequence,
        ssrc: 0x51,
    };
    let mut audio = Packetiser {
        payload_type: 0,
        sequence: begin.sequence,
        ssrc: 0x52,
    };
    let mut metadata = Packetiser {
        payload_type: 107,
        sequence: begin.sequence,
        ssrc: 0x53,
    };
    let mut due = tokio::time::interval(INTERVAL);

    // Like a real camera, do not send faster to catch up after a delay.
    due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for counter in 0_u64.. {
        due.tick().await;
        // Each P-frame is sent before the two B-frames that are displayed before it.
        let shown = match (kind.b_frames, counter % 3) {
            (false, _) => counter,
            (true, 0) => counter + 2,
            (true, _) => counter - 1,
        };
        let nal = frame(kind.codec, counter);
        let packets = frame_packets(
            kind.codec,
            &nal,
            begin.timestamp.wrapping_add(shown as u32 * TICKS),
            &mut video,
        );
        let (first, second) = packets.split_at(packets.len() / 2);

        publisher.send(0, first).await?;
        if kind.audio {
            for piece in AUDIO_PACKETS_PER_FRAME * counter..AUDIO_PACKETS_PER_FRAME * (counter + 1)
            {
                let packet = audio.packet(
                    begin.timestamp.wrapping_add(piece as u32 * 160),
                    false,
                    &stamped(piece, 160),
                );
                publisher.send(1, [&packet]).await?;
            }
        }

        if kind.metadata && counter.is_multiple_of(METADATA_INTERVAL) {
            let document = stamped(counter / METADATA_INTERVAL, 900);
            let timestamp = begin.timestamp.wrapping_add(counter as u32 * TICKS);
            let cut = document.chunks(FRAGMENT).enumerate();
            let packets: Vec<Bytes> = cut
                .map(|(n, piece)| metadata.packet(timestamp, n == 2, piece))
                .collect();
            publisher
                .send(1 + usize::from(kind.audio), &packets)
                .await?;
        }

        tokio::time::sleep(SPREAD).await;
        publisher.send(0, second).await?;
        let annex_b = [&[0, 0, 1][..], &nal].concat();
        if let Some(hash) = vcl_hash_annex_b(kind.codec, &annex_b) {
            sent.note(Arrival {
                hash,
                at: Instant::now(),
            });
        }
    }

    Ok(())
}

/// Builds a synthetic frame as a single slice NAL unit. Its payload holds the frame's counter and a
/// checksum.
#[must_use]
pub fn frame(codec: VideoCodec, counter: u64) -> Vec<u8> {
    let key = counter.is_multiple_of(GOP);
    let mut nal = match codec {
        VideoCodec::H264 => vec![if key { 0x65 } else { 0x41 }, SLICE],
        VideoCodec::H265 => vec![if key { 19 << 1 } else { 1 << 1 }, 1, SLICE],
    };
    let length = if key {
        6_000
    } else {
        1_200 + (counter * 7_919 % 1_500) as usize
    };
    nal.extend(stamped(counter, length));
    nal
}

/// Splits a frame into small packets, so that readers can join in the middle of it.
pub fn frame_packets(
    codec: VideoCodec,
    nal: &[u8],
    timestamp: u32,
    to: &mut Packetiser,
) -> Vec<Bytes> {
    fragments(codec, nal, timestamp, FRAGMENT, to)
}

/// Splits a NAL unit into fragmentation units with at most `max_bytes` of data each (RFC 6184
/// section 5.8, RFC 7798 section 4.4.3). The NAL unit must need at least two.
pub(crate) fn fragments(
    codec: VideoCodec,
    nal: &[u8],
    timestamp: u32,
    max_bytes: usize,
    to: &mut Packetiser,
) -> Vec<Bytes> {
    let header = if codec == VideoCodec::H264 { 1 } else { 2 };
    let pieces: Vec<&[u8]> = nal[header..].chunks(max_bytes).collect();
    let last = pieces.len() - 1;
    let fragment = |(index, piece): (usize, &&[u8])| {
        let flags = if index == 0 { 0x80 } else { 0 } | if index == last { 0x40 } else { 0 };
        let mut payload = match codec {
            VideoCodec::H264 => vec![(nal[0] & 0xe0) | 28, flags | (nal[0] & 0x1f)],
            VideoCodec::H265 => vec![49 << 1, nal[1], flags | ((nal[0] >> 1) & 0x3f)],
        };
        payload.extend_from_slice(piece);
        to.packet(timestamp, index == last, &payload)
    };

    pieces.iter().enumerate().map(fragment).collect()
}

/// Returns `length` bytes that consist of the counter, pseudo-random filler and a checksum.
fn stamped(counter: u64, length: usize) -> Vec<u8> {
    let mut bytes = format!("{counter:016x}").into_bytes();
    let mut noise = counter.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    while bytes.len() + CHECKSUM < length {
        noise ^= noise << 13;
        noise ^= noise >> 7;
        noise ^= noise << 17;
        bytes.push(noise as u8 | 0x80);
    }
    bytes.extend(format!("{:08x}", crc32(&bytes)).into_bytes());
    bytes
}

/// Returns the counter of an Annex B frame whose last NAL unit is the slice, or `None` if the frame
/// is corrupted.
#[must_use]
pub fn frame_counter(annex_b: &[u8]) -> Option<u64> {
    let slice = annex_b.windows(3).rposition(|window| window == [0, 0, 1])? + 3;
    let header = annex_b[slice..].iter().position(|byte| *byte == SLICE)?;
    counter(&annex_b[slice + header + 1..])
}

/// Returns the counter that the synthetic camera embedded in a payload, such as an audio packet.
/// Returns `None` if the payload's checksum is wrong.
#[must_use]
pub fn counter(stamped: &[u8]) -> Option<u64> {
    let (stamped, checksum) = stamped.split_at_checked(stamped.len().checked_sub(CHECKSUM)?)?;
    let number = |text: &[u8]| u64::from_str_radix(std::str::from_utf8(text).ok()?, 16).ok();
    (number(checksum)? == u64::from(crc32(stamped))).then_some(())?;
    number(stamped.get(..COUNTER)?)
}

/// Computes the IEEE 802.3 CRC-32 bit by bit, which is fast enough for these small frames.
fn crc32(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0, |crc: u32, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
            (crc >> 1) ^ (0xedb8_8320 & 0_u32.wrapping_sub(crc & 1))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_is_read_only_from_intact_frames() {
        for codec in [VideoCodec::H264, VideoCodec::H265] {
            for number in [0, 1, 25, 77_777] {
                let mut whole = vec![0, 0, 0, 1, 0x67, 9, 0, 0, 0, 1];
                whole.extend(frame(codec, number));
                assert_eq!(frame_counter(&whole), Some(number));
                let mut damaged = whole.clone();
                damaged.remove(200);
                assert_eq!(frame_counter(&damaged), None);
                assert_eq!(frame_counter(&whole[..whole.len() - 1]), None);
            }
        }

        assert_eq!(counter(&stamped(9, 160)), Some(9));
        assert_eq!(counter(b"short"), None);
        assert_eq!(crc32(b"123456789"), 0xcbf4_3926);
    }
}
