//! Fragmented MP4, as MediaMTX records it and its playback server sends it (ISO/IEC 14496-12 and -15), read piece by piece.
//! Pure.
//!
//! Every byte comes from the network: sizes are bounded, and what does not fit is an error, never a panic. A file that
//! ends in the middle of a fragment has the samples that came whole.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use mp4_atom::{Atom as _, Codec as SampleEntry, DecodeMaybe as _, FourCC, Header, Moof, Moov, Traf, Trak, TrunEntry};
use mtxfleet_stitch::Codec;
use mtxfleet_wire::UnixMillis;

use crate::clock::millis;

/// A box larger than this is refused; MediaMTX writes a fragment a second.
const LARGEST_BOX: usize = 64 << 20;

/// Samples of a track in one fragment that are reckoned; a second has some hundred at most.
const MOST_SAMPLES: usize = 100_000;

const NON_SYNC: u32 = 1 << 16;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Fmp4Error {
    #[error("it is no MP4 that can be read: {0}")]
    Malformed(#[from] mp4_atom::Error),
    #[error("a box of {0} bytes is larger than any recording's")]
    TooLarge(usize),
    #[error("it begins without a description of its tracks")]
    NoTracks,
    #[error("a fragment points outside its data")]
    Outside,
}

/// One access unit of the first video track.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Sample {
    /// Decode time in ticks of the track's clock: from the start that was asked for, or on the line of a segment's run.
    pub dts: i64,
    /// Presentation time, on the same line.
    pub pts: i64,
    /// Ticks until the next one. MediaMTX gives 0 to what it sends only so that decoding can begin, whose times say
    /// nothing.
    pub duration: u32,
    pub keyframe: bool,
    /// Where its fragment begins in the file.
    pub at: u64,
    /// NAL units, without their lengths.
    pub nals: Vec<Bytes>,
}

/// Which segment of a recording a file is, as MediaMTX writes it into each (box `mtxi`, `internal/recordstore`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Segment {
    /// In hexadecimal: a new one whenever recording begins anew.
    pub run: String,
    /// Of those of one run, each goes on from the one before.
    pub number: u64,
    /// Nanoseconds on the run's line, and since 1970, at which it begins.
    pub dts: i64,
    pub ntp: i64,
}

impl Segment {
    /// When a frame was taken that is decoded then, since 1970.
    pub(crate) fn wall(&self, dts: i64, timescale: u32) -> Duration {
        let since = i128::from(dts) * 1_000_000_000 / i128::from(timescale.max(1)) - i128::from(self.dts);
        Duration::from_nanos(u64::try_from(i128::from(self.ntp) + since).unwrap_or_default())
    }

    fn parse(body: &[u8]) -> Option<Self> {
        // Behind version and flags.
        let mut body = body.get(4..44)?;
        let run = format!("{:032x}", body.get_u128());
        Some(Self { run, number: body.get_u64(), dts: body.get_i64(), ntp: body.get_i64() })
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct VideoTrack {
    id: u32,
    pub codec: Codec,
    pub timescale: u32,
    /// Bytes of a NAL unit's length, 1 to 4.
    length_size: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Parser {
    buffer: BytesMut,
    video: Option<VideoTrack>,
    /// The first track of pictures, whatever their codec, or else the first one.
    main: Option<u32>,
    /// Of all tracks, by id.
    timescales: BTreeMap<u32, u32>,
    described: bool,
    segment: Option<Segment>,
    /// The fragment whose data comes next, where it begins, and the size of its `moof` with header.
    fragment: Option<(Moof, u64, usize)>,
    samples: VecDeque<Sample>,
    /// What comes next, in the file.
    at: u64,
    /// Behind the description of this segment, its file is left out up to there.
    resumes_at: Option<(u64, u64)>,
    /// Behind the last fragment that came whole.
    whole: u64,
}

impl Parser {
    /// For the description of a segment and what its file has from `at` on; for one with another number, the whole file.
    pub(crate) fn resuming(number: u64, at: u64) -> Self {
        Self { resumes_at: Some((number, at)), ..Self::default() }
    }

    /// Takes the next piece.
    ///
    /// # Errors
    /// What follows cannot be understood any more; samples given before are good.
    pub(crate) fn push(&mut self, piece: &[u8]) -> Result<(), Fmp4Error> {
        self.buffer.extend_from_slice(piece);
        while let Some((kind, header_len, body)) = self.next_box()? {
            let size = header_len + body.len();
            let at = self.at;
            self.at += size as u64;
            match kind {
                Moov::KIND => {
                    let (rest, user_data) = without_user_data(&body);
                    let moov = Moov::decode_body(&mut &rest[..])?;
                    self.video = moov.trak.iter().find_map(video_track);
                    let is_video = |trak: &&Trak| trak.mdia.hdlr.handler == FourCC::new(b"vide");
                    let main = moov.trak.iter().find(is_video).or(moov.trak.first());
                    self.main = main.map(|trak| trak.tkhd.track_id);
                    self.timescales = moov.trak.iter().map(|it| (it.tkhd.track_id, it.mdia.mdhd.timescale)).collect();
                    self.segment =
                        boxes(&user_data).find(|(kind, _)| kind == b"mtxi").and_then(|(_, b)| Segment::parse(b));
                    self.described = true;
                    let number = self.segment.as_ref().map(|segment| segment.number);
                    let resumes_at = self.resumes_at.filter(|(of, _)| Some(*of) == number);
                    self.at = resumes_at.map_or(self.at, |(_, at)| self.at.max(at));
                    self.whole = self.at;
                }
                Moof::KIND => self.fragment = Some((Moof::decode_body(&mut &body[..])?, at, size)),
                kind if kind == FourCC::new(b"mdat") => {
                    if !self.described {
                        return Err(Fmp4Error::NoTracks);
                    }
                    if let Some((moof, begin, size)) = self.fragment.take() {
                        self.fragment_samples(&moof, begin, size + header_len, &body)?;
                    }
                    self.whole = self.at;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// The next access unit of the video track.
    pub(crate) fn next(&mut self) -> Option<Sample> {
        self.samples.pop_front()
    }

    /// The first video track that is H.264 or H.265, once the description was read.
    pub(crate) const fn video(&self) -> Option<VideoTrack> {
        self.video
    }

    /// Ticks of a track in a second.
    pub(crate) fn timescale(&self, track: u64) -> u32 {
        u32::try_from(track).ok().and_then(|track| self.timescales.get(&track).copied()).unwrap_or_default()
    }

    /// Which segment it is, where the description says it.
    pub(crate) const fn segment(&self) -> Option<&Segment> {
        self.segment.as_ref()
    }

    /// When the fragment begins whose data comes next, by the clock of the node.
    pub(crate) fn next_begin(&self) -> Option<UnixMillis> {
        self.times(self.fragment.as_ref()?.0.traf.first()?).map(|times| UnixMillis(millis(times.start)))
    }

    /// And when the last of its tracks ends.
    pub(crate) fn next_end(&self) -> Option<UnixMillis> {
        let tracks = self.fragment.as_ref()?.0.traf.iter();
        tracks.filter_map(|track| self.times(track)).map(|times| UnixMillis(millis(times.end))).max()
    }

    /// When a fragment of this segment begins and ends, and whether it has a keyframe: by its pictures, or else by what it has.
    pub(crate) fn extent(&self, fragment: &[u8]) -> Option<(Range<Duration>, bool)> {
        let (_, moof) = boxes(fragment).find(|(kind, _)| kind == b"moof")?;
        let tracks = Moof::decode_body(&mut &moof[..]).ok()?.traf;
        let main = tracks.iter().find(|track| Some(track.tfhd.track_id) == self.main);
        let has_keyframe = main.is_some_and(|track| {
            let flags = |sample: TrunEntry| sample.flags.or(track.tfhd.default_sample_flags).unwrap_or(0);
            samples(track).any(|sample| flags(sample) & NON_SYNC == 0)
        });
        Some((self.times(main.or(tracks.first())?)?, has_keyframe))
    }

    /// From when until when a fragment has this track, since 1970.
    fn times(&self, track: &Traf) -> Option<Range<Duration>> {
        let (segment, timescale) = (self.segment.as_ref()?, *self.timescales.get(&track.tfhd.track_id)?);
        let wall = |ticks: i128| {
            let since = (ticks * 1_000_000_000).checked_div(i128::from(timescale))?;
            u64::try_from(i128::from(segment.ntp) + since).ok().map(Duration::from_nanos)
        };
        let begin = i128::from(track.tfdt.as_ref()?.base_media_decode_time);
        let lasts = |sample: TrunEntry| sample.duration.or(track.tfhd.default_sample_duration).unwrap_or(0);
        let end = begin + samples(track).map(|sample| i128::from(lasts(sample))).sum::<i128>();
        Some(wall(begin)?..wall(end)?)
    }

    /// Where the file goes on behind what came whole.
    pub(crate) const fn whole(&self) -> u64 {
        self.whole
    }

    /// The description was read: what [`Parser::video`] says is final.
    pub(crate) const fn is_described(&self) -> bool {
        self.described
    }

    /// A whole box: its kind, the length of its header, its body.
    fn next_box(&mut self) -> Result<Option<(FourCC, usize, Bytes)>, Fmp4Error> {
        let mut ahead = &self.buffer[..];
        let Some(header) = Header::decode_maybe(&mut ahead)? else { return Ok(None) };
        let header_len = self.buffer.len() - ahead.len();
        // To the end of the file: never so in a stream of fragments.
        let size = header.size.ok_or(Fmp4Error::TooLarge(usize::MAX))?;
        if size > LARGEST_BOX {
            return Err(Fmp4Error::TooLarge(size));
        }
        if ahead.len() < size {
            return Ok(None);
        }
        self.buffer.advance(header_len);
        Ok(Some((header.kind, header_len, self.buffer.split_to(size).freeze())))
    }

    /// `before` is what lies between the begin of the `moof` and the data.
    fn fragment_samples(&mut self, moof: &Moof, begin: u64, before: usize, data: &Bytes) -> Result<(), Fmp4Error> {
        let Some(video) = self.video else { return Ok(()) };
        let line = self.segment.as_ref().map_or(0, |segment| {
            // To the nearest tick.
            let ticks = i128::from(segment.dts) * i128::from(video.timescale) * 2 / 1_000_000_000;
            (ticks + 1).div_euclid(2) as i64
        });
        // A run of 20 bytes can claim any number of empty samples.
        let mut samples_left = before + data.len();
        for traf in moof.traf.iter().filter(|traf| traf.tfhd.track_id == video.id) {
            let base = traf.tfdt.as_ref().map_or(0, |tfdt| tfdt.base_media_decode_time);
            let base = i64::try_from(base).map_err(|_| Fmp4Error::Outside)?;
            let mut dts = base.checked_add(line).ok_or(Fmp4Error::Outside)?;
            let mut at = 0;
            for run in &traf.trun {
                if let Some(offset) = run.data_offset {
                    let offset = usize::try_from(offset).ok();
                    at = offset.and_then(|offset| offset.checked_sub(before)).ok_or(Fmp4Error::Outside)?;
                }
                samples_left = samples_left.checked_sub(run.samples.len()).ok_or(Fmp4Error::Outside)?;
                for entry in run.samples.iter() {
                    let size = entry.size.or(traf.tfhd.default_sample_size).unwrap_or(0) as usize;
                    let duration = entry.duration.or(traf.tfhd.default_sample_duration).unwrap_or(0);
                    let flags = entry.flags.or(traf.tfhd.default_sample_flags).unwrap_or(0);
                    let end = at.checked_add(size).filter(|end| *end <= data.len()).ok_or(Fmp4Error::Outside)?;
                    let nals = nal_units(data.slice(at..end), video.length_size)?;
                    let pts = dts.checked_add(entry.cts.unwrap_or(0)).ok_or(Fmp4Error::Outside)?;
                    let keyframe = flags & NON_SYNC == 0;
                    self.samples.push_back(Sample { dts, pts, duration, keyframe, at: begin, nals });
                    at = end;
                    dts = dts.checked_add(i64::from(duration)).ok_or(Fmp4Error::Outside)?;
                }
            }
        }
        Ok(())
    }
}

fn samples(track: &Traf) -> impl Iterator<Item = TrunEntry> {
    track.trun.iter().flat_map(|run| run.samples.iter()).take(MOST_SAMPLES)
}

/// The boxes in a body, with their kinds, up to the first that is not whole.
fn boxes(mut body: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let size = u32::from_be_bytes(*body.first_chunk()?) as usize;
        let (whole, rest) = body.split_at_checked(size).filter(|_| size >= 8)?;
        body = rest;
        Some((&whole[4..8], &whole[8..]))
    })
}

/// A `moov` without its `udta`, and what is in that: MediaMTX's own box there is none that the decoder knows.
fn without_user_data(moov: &[u8]) -> (BytesMut, Vec<u8>) {
    let (mut rest, mut user_data) = (BytesMut::with_capacity(moov.len()), Vec::new());
    let mut read = 0;
    for (kind, body) in boxes(moov) {
        let whole = &moov[read..read + 8 + body.len()];
        read += whole.len();
        match kind {
            b"udta" => user_data.extend_from_slice(body),
            _ => rest.put_slice(whole),
        }
    }
    rest.put_slice(&moov[read..]);
    (rest, user_data)
}

fn video_track(trak: &Trak) -> Option<VideoTrack> {
    let found = trak.mdia.minf.stbl.stsd.codecs.iter().find_map(|entry| match entry {
        SampleEntry::Avc1(avc) => Some((Codec::H264, avc.avcc.length_size)),
        SampleEntry::Avc3(avc) => Some((Codec::H264, avc.avcc.length_size)),
        SampleEntry::Hev1(hevc) => Some((Codec::H265, hevc.hvcc.length_size_minus_one + 1)),
        SampleEntry::Hvc1(hevc) => Some((Codec::H265, hevc.hvcc.length_size_minus_one + 1)),
        _ => None,
    });
    let (codec, length_size) = found.filter(|(_, length)| (1..=4).contains(length))?;
    let timescale = trak.mdia.mdhd.timescale.max(1);
    Some(VideoTrack { id: trak.tkhd.track_id, codec, timescale, length_size: usize::from(length_size) })
}

/// ISO/IEC 14496-15: each NAL unit behind its length. Empty ones are left out.
fn nal_units(mut sample: Bytes, length_size: usize) -> Result<Vec<Bytes>, Fmp4Error> {
    let mut nals = Vec::new();
    while !sample.is_empty() {
        if sample.len() < length_size {
            return Err(Fmp4Error::Outside);
        }
        let length = sample.split_to(length_size).iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
        if length > sample.len() {
            return Err(Fmp4Error::Outside);
        }
        let nal = sample.split_to(length);
        if !nal.is_empty() {
            nals.push(nal);
        }
    }
    Ok(nals)
}

#[cfg(test)]
mod tests;
