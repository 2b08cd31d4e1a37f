//! An ordinary RTSP reader that shares no code with the stream stitching under test. Tests and the
//! demo use its output as their reference.
//!
//! It reads one URL over TCP into memory until the server ends the stream or [`Reader::stop`] is
//! called, and does not reconnect. [`PlainReader`] records a hash of each video frame.
//! [`PacketReader`] records the RTP packets of every track.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use futures::StreamExt;
use retina::{
    client::{
        Credentials, InitialSequenceNumberPolicy, InitialTimestampPolicy, PacketItem, PlayOptions,
        Playing, Session, SessionOptions, SetupOptions, UnknownRtcpSsrcPolicy,
    },
    codec::CodecItem,
};
use tokio::{sync::watch, task::JoinHandle};
use url::Url;

/// The timeout for opening a stream. It is longer than the 10 s for which MediaMTX keeps a reader
/// waiting for a source that does not start.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum number of consecutive packets that may fail to form a frame. With
/// `useAbsoluteTimestamp`, MediaMTX starts a pulled stream in the middle of an access unit, which
/// has at most a few hundred packets.
const MAX_DAMAGED_PACKETS: usize = 1_000;

/// Reads the frames of the video track. An incomplete frame is skipped. The frame after it is
/// skipped too, because it may be only the remainder of the incomplete frame.
pub type PlainReader = Reader<SeenFrame>;

/// Reads the packets of every track.
pub type PacketReader = Reader<SeenPacket>;

/// One received access unit of the video track.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SeenFrame {
    /// The hash of the access unit's coded slices ([`vcl_hash`]), which is the same at every
    /// reader.
    pub hash: u64,
    /// The low 32 bits of the RTP timestamp, in units of 1/90,000 s.
    pub rtp_timestamp: u32,
    /// When the last packet of the frame arrived.
    pub at: Instant,
    /// Whether the frame can be decoded on its own.
    pub keyframe: bool,
}

/// One received RTP packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SeenPacket {
    /// Index of the track in the SDP.
    pub track: usize,
    /// RTP sequence number.
    pub sequence: u16,
    /// RTP timestamp, as sent.
    pub rtp_timestamp: u32,
    /// RTP marker bit.
    pub marker: bool,
    /// The RTP synchronisation source, which differs for each server and track.
    pub ssrc: u32,
    /// The FNV-1a hash of the packet's payload, from [`payload_hash`].
    pub payload_hash: u64,
    /// When the packet arrived.
    pub at: Instant,
}

/// A background task that reads a stream, and the items it has received. Dropping it stops the
/// task.
#[derive(Debug)]
pub struct Reader<T> {
    seen: Arc<Mutex<Vec<T>>>,
    progress: watch::Receiver<Progress>,
    task: JoinHandle<()>,
}

#[derive(Debug, Clone, Default)]
struct Progress {
    count: usize,
    ended: Option<String>,
    sender_report: bool,
}

/// The state that the reading task writes to.
struct Sink<T> {
    seen: Arc<Mutex<Vec<T>>>,
    progress: watch::Sender<Progress>,
}

impl Reader<SeenFrame> {
    /// Starts reading the video track of `url` (`rtsp://[user:password@]host:port/path[?query]`).
    /// Must be called within a tokio runtime. [`Reader::ended`] reports any failure.
    pub fn start(url: &str) -> Self {
        let url = url.to_owned();
        Self::spawn(|sink| async move { read_frames(&url, &sink).await })
    }

    /// Returns the frames received so far, in order of arrival.
    pub fn frames(&self) -> Vec<SeenFrame> {
        self.seen()
    }
}

impl Reader<SeenPacket> {
    /// Starts reading the packets of all tracks of `url`. Must be called within a tokio runtime.
    pub fn start_packets(url: &str) -> Self {
        let url = url.to_owned();
        Self::spawn(|sink| async move { read_packets(&url, &sink).await })
    }

    /// Returns the packets received so far, in order of arrival.
    pub fn packets(&self) -> Vec<SeenPacket> {
        self.seen()
    }

    /// Waits for an RTCP sender report, which carries the wall-clock time. Returns `false` if
    /// reading ends first or `within` passes.
    pub async fn wait_for_sender_report(&self, within: Duration) -> bool {
        self.wait(within, |progress| progress.sender_report).await
    }
}

impl<T: Clone + Send + 'static> Reader<T> {
    /// Returns why reading ended, including a normal end of the stream, or `None` while it
    /// continues.
    pub fn ended(&self) -> Option<String> {
        self.progress.borrow().ended.clone()
    }

    /// Waits until `count` items have been received in total. Returns `false` if reading ends first
    /// or `within` passes.
    pub async fn wait_for(&self, count: usize, within: Duration) -> bool {
        self.wait(within, |progress| progress.count >= count).await
    }

    /// Waits until reading ends and returns the reason, or `None` if it is still running after
    /// `within`.
    pub async fn wait_for_end(&self, within: Duration) -> Option<String> {
        self.wait(within, |progress| progress.ended.is_some()).await;
        self.ended()
    }

    /// Closes the connection and returns everything received.
    pub async fn stop(mut self) -> Vec<T> {
        self.task.abort();
        let _ = (&mut self.task).await;
        self.seen()
    }

    async fn wait(&self, within: Duration, reached: impl Fn(&Progress) -> bool) -> bool {
        let mut progress = self.progress.clone();
        let waited = progress.wait_for(|progress| reached(progress) || progress.ended.is_some());
        match tokio::time::timeout(within, waited).await {
            Ok(Ok(progress)) => reached(&progress),
            _ => false,
        }
    }

    fn seen(&self) -> Vec<T> {
        self.seen
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    fn spawn<F>(read: impl FnOnce(Arc<Sink<T>>) -> F) -> Self
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let seen = Arc::<Mutex<Vec<T>>>::default();
        let (sender, progress) = watch::channel(Progress::default());
        let sink = Arc::new(Sink {
            seen: seen.clone(),
            progress: sender,
        });
        let reading = read(sink.clone());
        let task = tokio::spawn(async move {
            let why = match reading.await {
                Ok(()) => "the server ended the stream".to_owned(),
                Err(error) => format!("{error:#}"),
            };
            sink.progress
                .send_modify(|progress| progress.ended = Some(why));
        });

        Reader {
            seen,
            progress,
            task,
        }
    }
}

impl<T> Drop for Reader<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<T> Sink<T> {
    fn push(&self, item: T) {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.push(item);
        let count = seen.len();
        drop(seen);
        self.progress.send_modify(|progress| progress.count = count);
    }
}

async fn read_frames(url: &str, sink: &Sink<SeenFrame>) -> anyhow::Result<()> {
    let (session, codec) = open(url, true).await?;
    let codec = codec.context("no H.264 or H.265 track")?;
    let mut frames = session.demuxed()?;
    let mut damaged = 0;
    let mut last_error = None;
    while let Some(item) = frames.next().await {
        let frame = match item {
            Ok(CodecItem::VideoFrame(frame)) => frame,
            Ok(_) => continue,
            // Tolerate a limited number of errors. A reader that joined in the middle of an access
            // unit soon recovers, whereas a failed connection keeps returning errors and reaches
            // the limit.
            Err(error) if damaged < MAX_DAMAGED_PACKETS => {
                damaged += 1;
                last_error = Some(error);
                continue;
            }
            Err(error) => return Err(error.into()),
        };

        damaged = 0;
        if last_error.take().is_some() {
            // Skip the first frame after an error, because it may be only the remainder of the
            // damaged frame.
            continue;
        }

        // An access unit with only parameter sets is not a frame.
        let Some(hash) = vcl_hash(codec, frame.data()) else {
            continue;
        };

        sink.push(SeenFrame {
            hash,
            rtp_timestamp: frame.timestamp().timestamp() as u32,
            at: Instant::now(),
            keyframe: frame.is_random_access_point(),
        });
    }

    last_error.map_or(Ok(()), |error| Err(error.into()))
}

async fn read_packets(url: &str, sink: &Sink<SeenPacket>) -> anyhow::Result<()> {
    let (mut session, _) = open(url, false).await?;
    while let Some(item) = session.next().await {
        match item? {
            PacketItem::Rtp(packet) => sink.push(SeenPacket {
                track: packet.stream_id(),
                sequence: packet.sequence_number(),
                rtp_timestamp: packet.timestamp().timestamp() as u32,
                marker: packet.mark(),
                ssrc: packet.ssrc(),
                payload_hash: payload_hash(packet.payload()),
                at: Instant::now(),
            }),
            PacketItem::Rtcp(compound) => {
                let report = compound.pkts().any(|packet| {
                    matches!(
                        packet.as_typed(),
                        Ok(Some(retina::rtcp::TypedPacketRef::SenderReport(_)))
                    )
                });
                if report {
                    sink.progress
                        .send_modify(|progress| progress.sender_report = true);
                }
            }
            _ => {}
        }
    }

    Ok(())
}

/// Connects, sets up the first video track (or every track) over TCP, and plays.
async fn open(
    url: &str,
    video_only: bool,
) -> anyhow::Result<(Session<Playing>, Option<VideoCodec>)> {
    let mut url = Url::parse(url).with_context(|| format!("{url} is not a URL"))?;
    let creds = (!url.username().is_empty()).then(|| Credentials {
        username: url.username().to_owned(),
        password: url.password().unwrap_or_default().to_owned(),
    });

    // retina rejects URLs that contain credentials.
    if url.set_username("").is_err() || url.set_password(None).is_err() {
        bail!("{url} cannot be read: expected rtsp://host:port/path");
    }

    let opening = async {
        let options = SessionOptions::default()
            .creds(creds)
            .user_agent("mtxfleet-plain-reader".to_owned());
        let mut session = Session::describe(url, options).await?;
        let tracks: Vec<_> = session
            .streams()
            .iter()
            .map(|s| (s.media() == "video", codec(s)))
            .collect();
        let video = tracks
            .iter()
            .position(|(video, codec)| *video && codec.is_some());

        for track in 0..tracks.len() {
            if !video_only || Some(track) == video {
                session.setup(track, SetupOptions::default()).await?;
            }
        }

        let options = PlayOptions::default()
            .initial_timestamp(InitialTimestampPolicy::Permissive)
            .initial_seq(InitialSequenceNumberPolicy::Ignore)
            .unknown_rtcp_ssrc(UnknownRtcpSsrcPolicy::ProcessPackets);
        anyhow::Ok((
            session.play(options).await?,
            video.and_then(|track| tracks[track].1),
        ))
    };

    tokio::time::timeout(OPEN_TIMEOUT, opening)
        .await
        .context("no answer within 15 s")?
}

/// The video codecs whose frames can be hashed and compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VideoCodec {
    /// ITU-T H.264.
    H264,
    /// ITU-T H.265.
    H265,
}

fn codec(stream: &retina::client::Stream) -> Option<VideoCodec> {
    match stream.encoding_name() {
        "h264" => Some(VideoCodec::H264),
        "h265" => Some(VideoCodec::H265),
        _ => None,
    }
}

/// Hashes the slices (VCL NAL units) of an access unit with FNV-1a. Each NAL unit must have a
/// four-byte length prefix. Returns `None` if there is no slice.
///
/// Parameter sets, delimiters and SEI are excluded, because a server may add or drop them.
pub fn vcl_hash(codec: VideoCodec, length_prefixed: &[u8]) -> Option<u64> {
    let mut rest = length_prefixed;
    let mut hash = None;
    while let Some((length, tail)) = rest.split_first_chunk::<4>() {
        let length = (u32::from_be_bytes(*length) as usize).min(tail.len());
        let (nal, tail) = tail.split_at(length);
        rest = tail;
        let vcl = nal.first().is_some_and(|header| match codec {
            // Whether the NAL unit is a coded slice, according to table 7-1 of H.264 and of H.265.
            // H.264 data partitions (types 2 to 4) do not occur over RTSP.
            VideoCodec::H264 => matches!(header & 0x1f, 1 | 5),
            VideoCodec::H265 => (header >> 1) & 0x3f <= 31,
        });
        if vcl {
            hash = Some(fnv1a(hash.unwrap_or(FNV_OFFSET), nal));
        }
    }

    hash
}

const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;

/// FNV-1a of a packet's payload.
#[must_use]
pub fn payload_hash(payload: &[u8]) -> u64 {
    fnv1a(FNV_OFFSET, payload)
}

/// The 64-bit Fowler-Noll-Vo 1a hash. Unlike cryptographic hashes, it is fast in unoptimised
/// builds.
fn fnv1a(seed: u64, data: &[u8]) -> u64 {
    data.iter().fold(seed, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn units(nals: &[&[u8]]) -> Vec<u8> {
        nals.iter()
            .flat_map(|nal| [&(nal.len() as u32).to_be_bytes()[..], nal].concat())
            .collect()
    }

    #[test]
    fn hash_covers_every_slice_and_nothing_else() {
        let slices = units(&[&[0x65, 1, 2], &[0x41, 3]]);
        let with_parameters = units(&[
            &[0x67, 9],
            &[0x68, 9],
            &[0x06, 9],
            &[0x65, 1, 2],
            &[0x41, 3],
        ]);
        let h264 = |data: &[u8]| vcl_hash(VideoCodec::H264, data);
        assert_eq!(h264(&slices), h264(&with_parameters));
        assert_ne!(h264(&slices), h264(&units(&[&[0x65, 1, 2], &[0x41, 4]])));
        assert_eq!(h264(&units(&[&[0x67, 9]])), None);
        assert_eq!(
            vcl_hash(VideoCodec::H265, &units(&[&[32 << 1, 1, 9]])),
            None
        );
        assert!(vcl_hash(VideoCodec::H265, &units(&[&[19 << 1, 1, 9]])).is_some());
    }

    #[test]
    fn damaged_lengths_do_not_panic() {
        assert_eq!(vcl_hash(VideoCodec::H264, &[0, 0, 1]), None);
        assert!(vcl_hash(VideoCodec::H264, &[0xff, 0xff, 0xff, 0xff, 0x65]).is_some());
        assert_eq!(fnv1a(FNV_OFFSET, b"a"), 0xaf63_dc4c_8601_ec8c);
    }
}
