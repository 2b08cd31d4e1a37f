//! The immutable Python objects that a stream returns: frames, discontinuities, tracks and start
//! positions.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mtxfleet_ai_client::{self as client, Codec, Data, DiscontinuityKind};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyList};

/// Copies of at least this many bytes release the GIL. Such a copy takes about 50 us, several times
/// the cost of releasing and reacquiring the GIL.
const LARGE: usize = 256 * 1024;

/// One encoded video or audio frame (an access unit).
#[pyclass(frozen, module = "mtxfleet")]
pub(crate) struct Frame {
    frame: client::Frame,
    /// The gap directly before this frame, if any frames are missing there.
    #[pyo3(get)]
    gap: Option<Discontinuity>,
    /// The arrival time in Unix seconds, according to this machine's clock.
    #[pyo3(get)]
    received: f64,
    /// Created on first access, because many programs never read the data of most frames.
    data: PyOnceLock<Py<PyBytes>>,
}

impl Frame {
    pub(crate) fn new(frame: client::Frame, gap: Option<Discontinuity>) -> Self {
        let received = SystemTime::now()
            .checked_sub(frame.received.elapsed())
            .and_then(seconds)
            .unwrap_or_default();
        Self {
            frame,
            gap,
            received,
            data: PyOnceLock::new(),
        }
    }
}

/// The constructor arguments of a frame, used for pickling.
type Parts<'py> = (
    usize,
    &'static str,
    i64,
    Bound<'py, PyList>,
    bool,
    Option<f64>,
    Flags,
    u64,
    Option<Discontinuity>,
    f64,
);

/// The `decode_only`, `replayed` and `recorded` flags of a frame, in that order.
type Flags = (bool, bool, bool);

#[pymethods]
impl Frame {
    /// Restores a pickled frame. The copy is detached from its stream, so [`Frame::done`] does
    /// nothing.
    #[new]
    #[pyo3(signature = (track, codec, rtp_time, payloads, keyframe, wall, flags, skipped, gap, received=0.0, /))]
    #[expect(clippy::too_many_arguments, reason = "one argument per pickled field")]
    fn restored(
        track: usize,
        codec: &str,
        rtp_time: i64,
        payloads: Vec<Bound<'_, PyBytes>>,
        keyframe: bool,
        wall: Option<f64>,
        flags: Flags,
        skipped: u64,
        gap: Option<Discontinuity>,
        received: f64,
    ) -> PyResult<Self> {
        let codec = match codec {
            "h264" => Codec::H264,
            "h265" => Codec::H265,
            "other" => Codec::Other,
            _ => {
                return Err(PyValueError::new_err(format!(
                    "unknown codec {codec:?}; expected h264, h265 or other"
                )));
            }
        };
        let mut payloads = payloads.iter().map(|payload| payload.as_bytes().to_vec());
        let data = match codec {
            Codec::Other => Data::Payloads(payloads.map(Into::into).collect()),
            // H.264 and H.265 frames have exactly one payload.
            _ => Data::AnnexB(payloads.next().unwrap_or_default().into()),
        };
        let mut frame = client::Frame::new(track, codec, rtp_time, keyframe, data);

        frame.wall =
            wall.and_then(|wall| UNIX_EPOCH.checked_add(Duration::try_from_secs_f64(wall).ok()?));
        (frame.decode_only, frame.replayed, frame.recorded) = flags;
        frame.skipped = skipped;
        Ok(Self {
            frame,
            gap,
            received,
            data: PyOnceLock::new(),
        })
    }

    fn __getnewargs__<'py>(&self, python: Python<'py>) -> PyResult<Parts<'py>> {
        let flags = (self.decode_only(), self.replayed(), self.recorded());
        Ok((
            self.track(),
            self.codec(),
            self.rtp_time(),
            self.payloads(python)?,
            self.keyframe(),
            self.wall(),
            flags,
            self.skipped(),
            self.gap.clone(),
            self.received,
        ))
    }

    /// Index into `Stream.tracks`.
    #[getter]
    fn track(&self) -> usize {
        self.frame.track
    }

    /// The name of the frame's codec: `h264`, `h265` or `other`.
    #[getter]
    fn codec(&self) -> &'static str {
        codec(self.frame.codec)
    }

    /// The frame's timestamp in ticks of the track's clock. It stays continuous when the stream
    /// moves to another node.
    #[getter]
    fn rtp_time(&self) -> i64 {
        self.frame.rtp_time
    }

    /// The frame's capture time in Unix seconds, or `None` if it is not known yet.
    #[getter]
    fn wall(&self) -> Option<f64> {
        seconds(self.frame.taken()?)
    }

    /// Whether a decoder can start at this frame.
    #[getter]
    fn keyframe(&self) -> bool {
        self.frame.keyframe
    }

    /// Whether the application has already processed this frame. Such a frame is repeated only
    /// because the decoder needs it.
    #[getter]
    fn decode_only(&self) -> bool {
        self.frame.decode_only
    }

    /// Whether this frame was captured while the worker was down, or shortly before. The worker may
    /// already have processed it before it restarted.
    #[getter]
    fn replayed(&self) -> bool {
        self.frame.replayed
    }

    /// Whether this frame comes from a recording.
    #[getter]
    fn recorded(&self) -> bool {
        self.frame.recorded
    }

    /// The number of frames on this track that were skipped directly before this frame.
    #[getter]
    fn skipped(&self) -> u64 {
        self.frame.skipped
    }

    /// Marks this frame and all earlier frames on its track as processed.
    fn done(&self) {
        self.frame.done();
    }

    /// For H.264 and H.265, the NAL units in Annex B format. For other codecs, the concatenated RTP
    /// payloads.
    #[getter]
    fn data(&self, python: Python<'_>) -> PyResult<Py<PyBytes>> {
        let made = self
            .data
            .get_or_try_init(python, || match &self.frame.data {
                Data::AnnexB(bytes) => copied(python, bytes),
                Data::Payloads(payloads) => copied(python, &payloads.concat()),
            })?;
        Ok(made.clone_ref(python))
    }

    /// One `bytes` per RTP packet. For H.264 and H.265, a single `bytes` with the whole frame.
    #[getter]
    fn payloads<'py>(&self, python: Python<'py>) -> PyResult<Bound<'py, PyList>> {
        match &self.frame.data {
            Data::AnnexB(_) => PyList::new(python, [self.data(python)?]),
            Data::Payloads(payloads) => PyList::new(
                python,
                payloads.iter().map(|bytes| PyBytes::new(python, bytes)),
            ),
        }
    }

    fn __len__(&self) -> usize {
        self.frame.data.len()
    }

    fn __repr__(&self) -> String {
        let Self { frame, .. } = self;
        let kind = if frame.keyframe { ", keyframe" } else { "" };
        format!(
            "<Frame track={} {} rtp_time={} {} bytes{kind}>",
            frame.track,
            self.codec(),
            frame.rtp_time,
            frame.data.len()
        )
    }
}

/// Copies `bytes` into a Python object, releasing the GIL for large copies.
fn copied(python: Python<'_>, bytes: &[u8]) -> PyResult<Py<PyBytes>> {
    let made = PyBytes::new_with(python, bytes.len(), |to| {
        if bytes.len() < LARGE {
            to.copy_from_slice(bytes);
        } else {
            python.detach(|| to.copy_from_slice(bytes));
        }
        Ok(())
    });
    Ok(made?.unbind())
}

/// A point in the stream where frames are or may be missing.
#[pyclass(frozen, get_all, module = "mtxfleet", from_py_object)]
#[derive(Debug, Clone)]
pub(crate) struct Discontinuity {
    /// Index into `Stream.tracks`.
    track: usize,
    /// `after` is the `Frame.rtp_time` of the last frame before the gap. `before` is the
    /// `Frame.rtp_time` of the first frame after the gap.
    after: Option<i64>,
    before: i64,
    /// The number of missing packets, or `None` if the sequence numbers do not reveal it.
    lost_packets: Option<u64>,
    /// The kind of gap. `lost` means that some packets never arrived.
    ///
    /// `unproven_switch` means that the stream switched to a connection that could not be aligned
    /// with the old one, so frames may be missing or repeated.
    kind: &'static str,
    /// The time between the frames on either side of the gap, or `None` if no frame preceded it.
    seconds: Option<f64>,
}

#[pymethods]
impl Discontinuity {
    #[new]
    #[pyo3(signature = (track, after, before, lost_packets, kind, seconds=None, /))]
    fn restored(
        track: usize,
        after: Option<i64>,
        before: i64,
        lost_packets: Option<u64>,
        kind: &str,
        seconds: Option<f64>,
    ) -> PyResult<Self> {
        let kind = [LOST, UNPROVEN].into_iter().find(|known| *known == kind);
        let kind = kind.ok_or_else(|| {
            PyValueError::new_err("kind: must be \"lost\" or \"unproven_switch\"")
        })?;
        Ok(Self {
            track,
            after,
            before,
            lost_packets,
            kind,
            seconds,
        })
    }

    fn __getnewargs__(
        &self,
    ) -> (
        usize,
        Option<i64>,
        i64,
        Option<u64>,
        &'static str,
        Option<f64>,
    ) {
        (
            self.track,
            self.after,
            self.before,
            self.lost_packets,
            self.kind,
            self.seconds,
        )
    }

    fn __repr__(&self) -> String {
        let lost = self
            .lost_packets
            .map_or("?".to_owned(), |packets| packets.to_string());
        let seconds = self
            .seconds
            .map_or("?".to_owned(), |seconds| format!("{seconds:.2}"));
        format!(
            "<Discontinuity track={} {} seconds={seconds} lost_packets={lost}>",
            self.track, self.kind
        )
    }
}

impl Discontinuity {
    pub(crate) fn new(gap: client::Discontinuity, tracks: &[client::Track]) -> Self {
        let client::Discontinuity {
            track,
            after,
            before,
            lost_packets,
            kind,
        } = gap;
        let kind = match kind {
            DiscontinuityKind::Lost => LOST,
            DiscontinuityKind::UnprovenSwitch => UNPROVEN,
        };
        let seconds = tracks
            .get(track)
            .and_then(|track| gap.lasted(track.clock_rate))
            .map(|time| time.as_secs_f64());

        Self {
            track,
            after,
            before,
            lost_packets,
            kind,
            seconds,
        }
    }

    pub(crate) const fn track(&self) -> usize {
        self.track
    }

    /// Merges this discontinuity with the one that follows it. There must be no frame between the
    /// two.
    pub(crate) fn and(self, next: &Self) -> Self {
        let lost_packets = self
            .lost_packets
            .zip(next.lost_packets)
            .map(|(first, second)| first + second);
        let kind = if next.kind == UNPROVEN {
            UNPROVEN
        } else {
            self.kind
        };

        // Both durations are measured from the last frame before the first gap, so the duration of
        // `next` is already the total.
        let seconds = next.seconds.or(self.seconds);
        Self {
            lost_packets,
            kind,
            seconds,
            before: next.before,
            ..self
        }
    }
}

const LOST: &str = "lost";
const UNPROVEN: &str = "unproven_switch";

/// The position at which a stream started.
#[pyclass(frozen, get_all, module = "mtxfleet")]
#[derive(Debug, Default)]
pub(crate) struct Start {
    /// How the stream started. `live` means without a checkpoint, and `resumed` means from a
    /// checkpoint. `unknown` means that it started live although a checkpoint may exist.
    kind: &'static str,
    /// If the stream resumed from a checkpoint, the number of frames that the worker processed
    /// before it restarted.
    done: u64,
    /// If the stream resumed from a checkpoint, the `Frame.rtp_time` of the last processed frame.
    after: Option<i64>,
    /// If the stream resumed from a checkpoint, the capture time of the last processed frame, in
    /// Unix seconds.
    at: Option<f64>,
    /// If the kind is `unknown`, the reason why no checkpoint could be read.
    why: Option<String>,
}

#[pymethods]
impl Start {
    fn __repr__(&self) -> String {
        match (self.kind, &self.why) {
            ("resumed", _) => format!("<Start resumed after {} frames>", self.done),
            (kind, Some(why)) => format!("<Start {kind}: {why}>"),
            (kind, None) => format!("<Start {kind}>"),
        }
    }
}

impl From<&client::Start> for Start {
    fn from(start: &client::Start) -> Self {
        match start {
            client::Start::Live => Self {
                kind: "live",
                ..Self::default()
            },
            client::Start::Resumed { done, after, at } => Self {
                kind: "resumed",
                done: *done,
                after: Some(*after),
                at: seconds(*at),
                why: None,
            },
            client::Start::Unknown { why } => Self {
                kind: "unknown",
                why: Some(why.clone()),
                ..Self::default()
            },
        }
    }
}

/// One track of a stream.
#[pyclass(frozen, get_all, module = "mtxfleet")]
#[derive(Debug)]
pub(crate) struct Track {
    /// `video`, `audio` or `application`.
    media: String,
    /// The encoding name from the SDP, such as `h264`, `h265` or `mpeg4-generic`.
    encoding: String,
    codec: &'static str,
    /// The number of `Frame.rtp_time` ticks per second.
    clock_rate: u32,
    /// H.264 and H.265: parameter sets in Annex B form; empty when the camera's SDP has none.
    parameter_sets: Vec<u8>,
    /// The SDP's format parameters.
    fmtp: Option<String>,
}

#[pymethods]
impl Track {
    fn __repr__(&self) -> String {
        format!(
            "<Track {} {} at {} Hz>",
            self.media, self.encoding, self.clock_rate
        )
    }
}

impl From<&client::Track> for Track {
    fn from(track: &client::Track) -> Self {
        Self {
            media: track.media.clone(),
            encoding: track.encoding.clone(),
            codec: codec(track.codec),
            clock_rate: track.clock_rate,
            parameter_sets: track.parameter_sets.to_vec(),
            fmtp: track.fmtp.clone(),
        }
    }
}

fn codec(codec: Codec) -> &'static str {
    match codec {
        Codec::H264 => "h264",
        Codec::H265 => "h265",
        Codec::Other => "other",
    }
}

/// Converts to Unix seconds. Returns `None` for times before 1970, which indicate an unset camera
/// clock.
fn seconds(time: SystemTime) -> Option<f64> {
    Some(time.duration_since(UNIX_EPOCH).ok()?.as_secs_f64())
}
