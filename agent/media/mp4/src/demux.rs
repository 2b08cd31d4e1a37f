//! Splits fragmented MP4 into the samples of all its tracks, without interpreting their content.
//! Clips are joined and rewritten from these samples, and [`crate::fmp4`] splits those of the video
//! track into NAL units for workers.

use std::mem::Discriminant;

use bytes::{Bytes, BytesMut};
use mp4_atom::{Atom as _, Codec as SampleEntry, FourCC, Moof, Moov, Trak};

use crate::boxes::{MDAT, boxes, next_box, track_samples, without_user_data, write_box};
use crate::fmp4::{Fmp4Error, Segment, VideoTrack, nal_units, video_track};
use crate::segment::frame_hash;

/// One frame of video or audio.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MediaSample {
    /// The index of the sample's track in [`Init::tracks`].
    pub track: usize,
    /// The decode time in the track's ticks. It is negative for frames before the requested start.
    pub dts: i64,
    pub duration: u32,
    /// The presentation time minus the decode time.
    pub composition_offset: i64,
    pub keyframe: bool,
    pub data: Bytes,
}

impl MediaSample {
    pub(crate) fn end(&self) -> i64 {
        self.dts.saturating_add(self.duration.into())
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Track {
    pub id: u32,
    pub timescale: u32,
    is_video: bool,
    codec: Option<Discriminant<SampleEntry>>,
    /// How to split the track's samples into NAL units. `None` unless the codec is H.264 or H.265.
    pub nal_format: Option<VideoTrack>,
    /// The decoder configuration of a track other than video. Its samples do not repeat it.
    configuration: Option<SampleEntry>,
}

impl Track {
    fn from_trak(trak: &Trak) -> Self {
        let is_video = trak.mdia.hdlr.handler == FourCC::new(b"vide");
        let entry = trak.mdia.minf.stbl.stsd.codecs.first();
        Self {
            id: trak.tkhd.track_id,
            timescale: trak.mdia.mdhd.timescale.max(1),
            is_video,
            codec: entry.map(std::mem::discriminant),
            configuration: entry.filter(|_| !is_video).cloned(),
            nal_format: video_track(trak),
        }
    }

    /// Whether samples of `other` can continue this track. The resolution may differ, because
    /// MediaMTX repeats the parameter sets in every keyframe.
    pub(crate) fn is_compatible(&self, other: &Self) -> bool {
        (self.is_video, self.codec, self.timescale)
            == (other.is_video, other.codec, other.timescale)
            && self.configuration == other.configuration
    }

    /// Whether the sample has the structure of this codec. Zeroed or foreign data does not.
    pub(crate) fn is_plausible(&self, sample: &MediaSample) -> bool {
        self.nal_format.is_none_or(|video| {
            sample.data.is_empty()
                || nal_units(sample.data.clone(), video.length_size)
                    .is_ok_and(|units| !units.is_empty())
        })
    }

    /// Returns a hash that is the same for the same frame on every node.
    pub(crate) fn hash(&self, sample: &MediaSample) -> u64 {
        let parse = |video: VideoTrack| {
            Some((
                video.codec,
                nal_units(sample.data.clone(), video.length_size).ok()?,
            ))
        };
        let opaque = || (mtxfleet_stitch::Codec::Other, vec![sample.data.clone()]);
        let (codec, units) = self.nal_format.and_then(parse).unwrap_or_else(opaque);
        frame_hash(codec, &units)
    }

    pub(crate) fn ticks(&self, nanos: i128) -> i64 {
        saturate(
            nanos
                .saturating_mul(self.timescale.into())
                .saturating_add(NANOS / 2)
                .div_euclid(NANOS),
        )
    }

    pub(crate) fn nanos(&self, ticks: i64) -> i128 {
        i128::from(ticks) * NANOS / i128::from(self.timescale)
    }
}

pub(crate) const NANOS: i128 = 1_000_000_000;

fn saturate(value: i128) -> i64 {
    value.clamp(i64::MIN.into(), i64::MAX.into()) as i64
}

/// The description of a file's tracks.
#[derive(Debug, Clone)]
pub struct Init {
    /// The `ftyp` and `moov` boxes.
    pub(crate) bytes: Bytes,
    pub(crate) tracks: Vec<Track>,
    /// The index of the first video track, or 0 if there is none.
    pub(crate) main: usize,
    pub(crate) segment: Option<Segment>,
}

impl Init {
    pub(crate) fn has_video(&self) -> bool {
        self.tracks[self.main].is_video
    }

    /// Returns the time at which the file's timeline starts, in nanoseconds since the Unix epoch,
    /// if the file states it.
    pub(crate) fn origin(&self) -> Option<i128> {
        Some(self.segment.as_ref()?.ntp.into())
    }

    /// Returns this description without the segment's own metadata and duration.
    pub(crate) fn for_excerpt(&self) -> Self {
        let mut bytes = Vec::new();
        for (kind, body) in boxes(&self.bytes) {
            if kind != b"moov" {
                write_box(&mut bytes, kind, body);
                continue;
            }
            let mut moov = Vec::new();
            for (kind, body) in boxes(body).filter(|(kind, _)| kind != b"udta") {
                let mut body = body.to_vec();
                let duration = if body.first() == Some(&1) {
                    24..32
                } else {
                    16..20
                };
                if kind == b"mvhd"
                    && let Some(duration) = body.get_mut(duration)
                {
                    duration.fill(0);
                }
                write_box(&mut moov, kind, &body);
            }
            write_box(&mut bytes, kind, &moov);
        }
        Self {
            bytes: bytes.into(),
            segment: None,
            ..self.clone()
        }
    }
}

/// A `moof` box with the body of its `mdat`.
#[derive(Debug)]
pub(crate) struct RawFragment {
    moof: Moof,
    /// The offset of the `moof` in the input.
    pub at: u64,
    /// The number of bytes from the start of the `moof` to `data`.
    before: usize,
    data: Bytes,
}

impl RawFragment {
    pub(crate) fn samples(&self, track_id: u32) -> Result<Vec<MediaSample>, Fmp4Error> {
        track_samples(&self.moof, track_id, self.before, &self.data)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Demuxer {
    buffer: BytesMut,
    /// The boxes before and including `moov`.
    head: Vec<u8>,
    init: Option<Init>,
    /// The `moof` that is waiting for its `mdat`, with its offset and size.
    pending: Option<(Moof, u64, usize)>,
    /// The offset of the next box in the input.
    pub at: u64,
    /// The offset at which the `moov` box ends.
    pub head_end: u64,
}

impl Demuxer {
    pub(crate) const fn init(&self) -> Option<&Init> {
        self.init.as_ref()
    }

    pub(crate) fn pending_moof(&self) -> Option<&Moof> {
        self.pending.as_ref().map(|(moof, ..)| moof)
    }

    /// Parses the next chunk of input and returns the samples that it completes.
    pub(crate) fn push(&mut self, chunk: &[u8]) -> Result<Vec<MediaSample>, Fmp4Error> {
        self.feed(chunk);
        let mut samples = Vec::new();
        while let Some(fragment) = self.next_fragment()? {
            for (index, track) in self.init.iter().flat_map(|init| &init.tracks).enumerate() {
                let mut of_track = fragment.samples(track.id)?;
                restore_pre_roll(&mut of_track);
                samples.extend(of_track.into_iter().map(|sample| MediaSample {
                    track: index,
                    ..sample
                }));
            }
        }
        Ok(samples)
    }

    /// Adds input for [`Self::next_fragment`].
    pub(crate) fn feed(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
    }

    /// Returns `None` if the input so far has no further complete fragment.
    pub(crate) fn next_fragment(&mut self) -> Result<Option<RawFragment>, Fmp4Error> {
        while let Some((kind, header_len, body)) = next_box(&mut self.buffer)? {
            let (at, size) = (self.at, header_len + body.len());
            self.at += size as u64;
            match kind {
                mp4_atom::Ftyp::KIND if self.head.is_empty() => {
                    write_box(&mut self.head, b"ftyp", &body)
                }
                Moov::KIND if self.init.is_none() => self.describe(&body)?,
                Moof::KIND => self.pending = Some((Moof::decode_body(&mut &body[..])?, at, size)),
                MDAT if self.init.is_none() => return Err(Fmp4Error::NoTracks),
                MDAT => {
                    if let Some((moof, at, size)) = self.pending.take() {
                        return Ok(Some(RawFragment {
                            moof,
                            at,
                            before: size + header_len,
                            data: body,
                        }));
                    }
                }
                _ => {}
            }
        }
        Ok(None)
    }

    fn describe(&mut self, moov: &[u8]) -> Result<(), Fmp4Error> {
        let (rest, user_data) = without_user_data(moov);
        let tracks: Vec<Track> = Moov::decode_body(&mut &rest[..])?
            .trak
            .iter()
            .map(Track::from_trak)
            .collect();
        if tracks.is_empty() {
            return Err(Fmp4Error::NoTracks);
        }

        write_box(&mut self.head, b"moov", moov);
        self.head_end = self.at;
        self.init = Some(Init {
            bytes: std::mem::take(&mut self.head).into(),
            main: tracks
                .iter()
                .position(|track| track.is_video)
                .unwrap_or_default(),
            tracks,
            segment: Segment::from_user_data(&user_data),
        });
        Ok(())
    }
}

/// Restores the timing of pre-roll frames.
///
/// MediaMTX starts playback at the keyframe before the requested time, and gives the frames up to
/// that time a duration of zero. This function spaces those frames out again at the rate of the
/// first regular frame.
fn restore_pre_roll(samples: &mut [MediaSample]) {
    let Some(first) = samples.iter().position(|sample| sample.duration > 0) else {
        return;
    };
    if !samples[0].keyframe {
        return;
    }

    let mut dts = samples[first].dts;
    let duration = samples[first].duration;
    for sample in samples[..first].iter_mut().rev() {
        dts = dts.saturating_sub(duration.into());
        sample.dts = dts;
        sample.duration = duration;
    }
}
