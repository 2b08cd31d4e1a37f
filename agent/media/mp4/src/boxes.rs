//! Reads and writes the boxes of an MP4 file (ISO/IEC 14496-12), for the parsers and writers in
//! this crate.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use mp4_atom::{DecodeMaybe as _, FourCC, Header, Moof};

use crate::demux::MediaSample;
use crate::fmp4::Fmp4Error;

/// The maximum box size in bytes. MediaMTX writes one fragment per second, so real boxes are much
/// smaller.
pub(crate) const MAX_BOX_BYTES: usize = 64 << 20;

pub(crate) const MDAT: FourCC = FourCC::new(b"mdat");

/// The `sample_is_non_sync_sample` bit of a sample's flags.
pub(crate) const NON_SYNC: u32 = 1 << 16;

/// Removes the next complete box from the buffer, and returns its type, header length and body.
pub(crate) fn next_box(buffer: &mut BytesMut) -> Result<Option<(FourCC, usize, Bytes)>, Fmp4Error> {
    let mut ahead = &buffer[..];
    let Some(header) = Header::decode_maybe(&mut ahead)? else {
        return Ok(None);
    };

    let header_len = buffer.len() - ahead.len();
    // A box without a size extends to the end of the file, which never occurs in fragmented MP4.
    let size = header.size.ok_or(Fmp4Error::TooLarge(usize::MAX))?;
    if size > MAX_BOX_BYTES {
        return Err(Fmp4Error::TooLarge(size));
    }
    if ahead.len() < size {
        return Ok(None);
    }

    buffer.advance(header_len);
    Ok(Some((
        header.kind,
        header_len,
        buffer.split_to(size).freeze(),
    )))
}

/// Iterates over the type and body of each child box, stopping at the first incomplete box.
pub(crate) fn boxes(mut body: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let size = u32::from_be_bytes(*body.first_chunk()?) as usize;
        let (whole, rest) = body.split_at_checked(size).filter(|_| size >= 8)?;
        body = rest;
        Some((&whole[4..8], &whole[8..]))
    })
}

pub(crate) fn write_box(out: &mut Vec<u8>, kind: &[u8], body: &[u8]) {
    out.put_u32(body.len() as u32 + 8);
    out.put_slice(kind);
    out.put_slice(body);
}

/// Splits the `udta` contents out of a `moov` body, because the MP4 library does not know
/// MediaMTX's `mtxi` box.
pub(crate) fn without_user_data(moov: &[u8]) -> (BytesMut, Vec<u8>) {
    let mut rest = BytesMut::with_capacity(moov.len());
    let mut user_data = Vec::new();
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

/// Returns the samples of the track `id` in a fragment. Their `track` field is left at 0.
///
/// `before` is the number of bytes from the start of the `moof` to `data`, which is the body of the
/// `mdat`.
pub(crate) fn track_samples(
    moof: &Moof,
    id: u32,
    before: usize,
    data: &Bytes,
) -> Result<Vec<MediaSample>, Fmp4Error> {
    let mut samples = Vec::new();
    // A 20-byte `trun` box can claim any number of empty samples, so limit the count to the
    // fragment's size.
    let mut samples_left = before + data.len();
    for traf in moof.traf.iter().filter(|traf| traf.tfhd.track_id == id) {
        let base = traf
            .tfdt
            .as_ref()
            .map_or(0, |tfdt| tfdt.base_media_decode_time);
        let mut dts = i64::try_from(base).map_err(|_| Fmp4Error::Outside)?;
        let mut at = 0;
        for run in &traf.trun {
            if let Some(offset) = run.data_offset {
                let offset = usize::try_from(offset).ok();
                at = offset
                    .and_then(|offset| offset.checked_sub(before))
                    .ok_or(Fmp4Error::Outside)?;
            }

            samples_left = samples_left
                .checked_sub(run.samples.len())
                .ok_or(Fmp4Error::Outside)?;
            for entry in run.samples.iter() {
                let size = entry.size.or(traf.tfhd.default_sample_size).unwrap_or(0) as usize;
                let duration = entry
                    .duration
                    .or(traf.tfhd.default_sample_duration)
                    .unwrap_or(0);
                let keyframe =
                    entry.flags.or(traf.tfhd.default_sample_flags).unwrap_or(0) & NON_SYNC == 0;
                let end = at
                    .checked_add(size)
                    .filter(|end| *end <= data.len())
                    .ok_or(Fmp4Error::Outside)?;
                let composition_offset = entry.cts.unwrap_or(0);
                let data = data.slice(at..end);

                samples.push(MediaSample {
                    track: 0,
                    dts,
                    duration,
                    composition_offset,
                    keyframe,
                    data,
                });
                at = end;
                dts = dts
                    .checked_add(i64::from(duration))
                    .ok_or(Fmp4Error::Outside)?;
            }
        }
    }

    Ok(samples)
}
