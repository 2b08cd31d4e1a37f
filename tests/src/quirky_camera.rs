//! Synthetic cameras with the quirks of real ones. Each frame contains its own number, so tests can
//! tell which frames a reader or a recording has.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use bytes::Bytes;
use tokio::task::JoinHandle;

use crate::cluster::programs;
use crate::compare::{Arrival, vcl_hash_annex_b, vcl_hashes_annex_b};
use crate::plain_reader::VideoCodec;
use crate::publisher::{Packetiser, Publisher};
use crate::stamped::{INTERVAL, Kind, SLICE, Sent, TICKS, fragments, frame};

/// A payload size that fits into one packet on any network.
const SHORT: usize = 1_300;
/// A payload size above MediaMTX's limit, which makes it repacketize the stream.
const LONG: usize = 4_000;

const THREE_HOURS: u32 = 3 * 3600 * 90_000;

/// How long a disconnected camera waits before it reconnects.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quirk {
    None,
    /// The RTP clock advances by this many ticks per frame instead of 3,600.
    Clock(u32),
    /// The camera sends nothing for this long, and then all pending frames at once.
    Bursts(Duration),
    /// Every fiftieth frame has a timestamp that is three hours ahead.
    TimestampJumps,
    /// The same sixteen frames repeat byte for byte.
    StillScene,
    /// Packets are larger than an Ethernet frame.
    LongPackets,
    /// Frames are five times the usual size, which gives 2 Mbit/s. [`numbered`], which scans
    /// recordings for this camera's frames, cannot find such large ones.
    LargeFrames,
    /// The camera sends five frames per second, so that hundreds of cameras fit on one machine.
    LowFrameRate,
    /// The keyframe interval is this many frames instead of 25.
    Gop(u64),
}

/// A camera that publishes H.264 and reconnects after a disconnect. Dropping it stops it.
#[derive(Debug)]
pub struct QuirkyCamera {
    pub sent: Arc<Sent>,
    restarts: Arc<AtomicU64>,
    ends: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl QuirkyCamera {
    /// Starts publishing to `rtsp://SERVER/PATH`.
    ///
    /// # Errors
    /// Fails if the server rejects the stream.
    pub async fn start(server: SocketAddr, path: &str, quirk: Quirk) -> Result<Self> {
        let first = connect(server, path).await?;
        let sent = Arc::<Sent>::default();
        let restarts = Arc::<AtomicU64>::default();
        let noting = Arc::clone(&sent);
        let asked = Arc::clone(&restarts);
        let path = path.to_owned();
        let ends = Arc::<AtomicU64>::default();
        let counting = Arc::clone(&ends);
        let task = tokio::spawn(async move {
            let mut publisher = Some(first);
            let mut restarted = 0;
            let mut source = FrameSource::begin(quirk);
            loop {
                let (content, packets) = source.next().await;
                let wanted = asked.load(Ordering::Relaxed);
                let sent = match &mut publisher {
                    Some(publisher) if wanted == restarted => {
                        publisher.send(0, &packets).await.is_ok()
                    }
                    _ => false,
                };
                if sent {
                    noting.note(Arrival {
                        hash: content,
                        at: Instant::now(),
                    });
                } else {
                    restarted = wanted;
                    counting.fetch_add(u64::from(publisher.take().is_some()), Ordering::Relaxed);
                    tokio::time::sleep(RECONNECT_DELAY).await;
                    publisher = connect(server, &path).await.ok();
                    source.restart();
                }
            }
        });

        Ok(Self {
            sent,
            restarts,
            ends,
            task,
        })
    }

    /// Returns how often the camera has been disconnected.
    #[must_use]
    pub fn disconnects(&self) -> u64 {
        self.ends.load(Ordering::Relaxed)
    }

    /// Closes the connection and reconnects after 200 ms.
    pub fn restart(&self) {
        self.restarts.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for QuirkyCamera {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn connect(server: SocketAddr, path: &str) -> Result<Publisher> {
    let kind = Kind {
        codec: VideoCodec::H264,
        b_frames: false,
        audio: false,
        metadata: false,
    };
    Publisher::start(server, path, &kind.medias()).await
}

struct FrameSource {
    quirk: Quirk,
    began: Instant,
    /// The number of the next frame.
    number: u64,
    packetiser: Packetiser,
}

impl FrameSource {
    fn begin(quirk: Quirk) -> Self {
        Self {
            quirk,
            began: Instant::now(),
            number: 0,
            packetiser: packetiser(0),
        }
    }

    /// Waits until the next frame is due, and returns its hash and packets.
    async fn next(&mut self) -> (u64, Vec<Bytes>) {
        let mut due = INTERVAL * self.number as u32;
        if let Quirk::Bursts(pause) = self.quirk {
            due = pause * (due.as_millis() / pause.as_millis() + 1) as u32;
        }
        tokio::time::sleep_until((self.began + due).into()).await;

        let ticks = if let Quirk::Clock(ticks) = self.quirk {
            ticks
        } else {
            TICKS
        };
        let is_odd = self.quirk == Quirk::TimestampJumps && self.number % 50 == 49;
        let timestamp = (self.number as u32)
            .wrapping_mul(ticks)
            .wrapping_add(if is_odd { THREE_HOURS } else { 0 });
        let content = match self.quirk {
            Quirk::StillScene => static_scene(self.number),
            Quirk::Gop(frames) => 25 * self.number + u64::from(!self.number.is_multiple_of(frames)),
            _ => self.number,
        };
        let nal = frame(VideoCodec::H264, content).repeat(if self.quirk == Quirk::LargeFrames {
            5
        } else {
            1
        });
        let max_payload = if self.quirk == Quirk::LongPackets {
            LONG
        } else {
            SHORT
        };
        let packets = if nal.len() <= max_payload {
            vec![self.packetiser.packet(timestamp, true, &nal)]
        } else {
            fragments(
                VideoCodec::H264,
                &nal,
                timestamp,
                max_payload,
                &mut self.packetiser,
            )
        };

        self.number += if self.quirk == Quirk::LowFrameRate {
            5
        } else {
            1
        };
        (hash(&nal), packets)
    }

    /// Resumes immediately with a keyframe and a new SSRC, like a camera that has restarted.
    fn restart(&mut self) {
        self.number = self
            .number
            .next_multiple_of(if let Quirk::Gop(frames) = self.quirk {
                frames
            } else {
                25
            });
        self.began = Instant::now()
            .checked_sub(INTERVAL * self.number as u32)
            .unwrap_or(self.began);
        self.packetiser = packetiser(self.packetiser.ssrc + 1);
    }
}

fn packetiser(ssrc: u32) -> Packetiser {
    Packetiser {
        payload_type: 96,
        sequence: 65_000,
        ssrc,
    }
}

/// Maps a frame number to a number that identifies the frame's content in a static scene. In such a
/// scene, an encoder's frames differ only in `frame_num`, which wraps around, and its keyframes
/// differ only in `idr_pic_id`.
const fn static_scene(number: u64) -> u64 {
    match number % 25 {
        0 => 25 * (number / 25 % 2),
        position => 1 + position % 16,
    }
}

fn hash(nal: &[u8]) -> u64 {
    vcl_hash_annex_b(VideoCodec::H264, &[&[0, 0, 1][..], nal].concat()).unwrap_or_default()
}

/// Adds to `found` the hashes of the frames in a directory of recordings, using `read` to parse
/// each file. Files last modified before `after` are skipped.
///
/// # Errors
/// Fails if the directory or a file cannot be read, or no frames are found.
pub fn recorded(
    directory: &Path,
    after: SystemTime,
    read: impl Fn(&Path) -> Result<Vec<u64>>,
    found: &mut HashSet<u64>,
) -> Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry
            .metadata()
            .and_then(|metadata| metadata.modified())
            .is_ok_and(|changed| changed >= after)
        {
            match read(&entry.path()) {
                Ok(frames) => found.extend(frames),
                // MediaMTX may delete old segments at any time.
                Err(_) if !entry.path().exists() => {}
                Err(error) => return Err(error),
            }
        }
    }

    ensure!(
        !found.is_empty(),
        "{} contains no frames",
        directory.display()
    );
    Ok(())
}

/// Returns the hashes of a [`QuirkyCamera`]'s frames in a file. It scans the raw bytes, so the
/// result does not depend on an MP4 parser.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn numbered(file: &Path) -> Result<Vec<u64>> {
    Ok(frames_in(&std::fs::read(file)?).collect())
}

/// Returns the hashes of the frames in any H.264 recording, extracted with ffmpeg.
///
/// # Errors
/// Fails if ffmpeg cannot be started.
pub fn encoded(file: &Path) -> Result<Vec<u64>> {
    let mut ffmpeg = std::process::Command::new(programs::find("ffmpeg")?);
    ffmpeg.args(["-v", "error", "-nostdin", "-i"]).arg(file);
    ffmpeg.args([
        "-map",
        "0:v",
        "-c",
        "copy",
        "-bsf:v",
        "h264_mp4toannexb",
        "-f",
        "h264",
        "-",
    ]);

    Ok(vcl_hashes_annex_b(
        VideoCodec::H264,
        &ffmpeg.output()?.stdout,
    ))
}

/// Finds the length-prefixed NAL units in MP4 data that are complete frames of a [`QuirkyCamera`].
fn frames_in(file: &[u8]) -> impl Iterator<Item = u64> {
    let slices = file
        .windows(6)
        .enumerate()
        .filter(|(_, bytes)| matches!(bytes[4], 0x41 | 0x65) && bytes[5] == SLICE);
    slices.filter_map(|(at, bytes)| {
        let length = u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]) as usize;
        let nal = file.get(at + 4..)?.get(..length)?;
        crate::stamped::counter(nal.get(2..)?).map(|_| hash(nal))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_complete_frames_but_not_truncated_ones() {
        let nal = frame(VideoCodec::H264, 7);
        let in_file =
            |nal: &[u8]| [b"moof", &(nal.len() as u32).to_be_bytes()[..], nal, b"x"].concat();
        assert_eq!(frames_in(&in_file(&nal)).collect::<Vec<_>>(), [hash(&nal)]);
        let mut half = in_file(&nal);
        half.truncate(half.len() / 2);
        assert_eq!(frames_in(&half).count(), 0);
    }

    #[test]
    fn bytes_that_resemble_an_empty_frame_are_ignored() {
        assert_eq!(frames_in(&[0, 0, 0, 0, 0x41, SLICE]).count(), 0);
    }

    #[test]
    fn static_scene_repeats_frames_and_keeps_keyframes() {
        let all: HashSet<u64> = (0..500).map(static_scene).collect();
        assert_eq!(all.len(), 18);
        assert!((0..500).all(
            |number: u64| number.is_multiple_of(25) == static_scene(number).is_multiple_of(25)
        ));
    }
}
