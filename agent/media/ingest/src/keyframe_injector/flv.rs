//! Builds the copy of the last keyframe with which a new node starts an RTMP publisher's stream.
//! The publisher's frames are FLV tags.

use mtxfleet_codec::{Codec, NalKind};
use mtxfleet_rtmp::{Content, Message, Tag};

use super::order::Layout;
use crate::parameter_sets::ParameterSets;

/// Returns the codec and the NAL units of a frame, if it is H.264 or H.265.
pub(crate) fn nal_units<'a>(
    frame: &Tag<'a>,
) -> Option<(Codec, impl Iterator<Item = &'a [u8]> + use<'a>)> {
    let codec = match (frame.is_h264, frame.is_h265) {
        (true, _) => Codec::H264,
        (_, true) => Codec::H265,
        _ => return None,
    };
    Some((codec, units(frame.data, 4)))
}

/// Returns a message with the same time and track as `frame`, which contains only `sets`.
pub(crate) fn with_only(sets: &ParameterSets, frame: &Message) -> Option<Message> {
    let tag = Tag::from_message(frame).filter(|tag| composition_offset(tag).is_some())?;
    let mut body = frame.body[..frame.body.len() - tag.data.len()].to_vec();
    for unit in sets.units() {
        body.extend((unit.len() as u32).to_be_bytes());
        body.extend(unit);
    }
    Some(Message { body, ..*frame })
}

/// Whether a frame of H.264 or H.265 is an ordinary picture. Encoders with intra refresh or open
/// GOPs flag some of those as keyframes, but MediaMTX does not start a recording there.
pub(crate) fn has_ordinary_slices(frame: &Tag<'_>) -> bool {
    let Some((codec, units)) = nal_units(frame) else {
        return false;
    };
    let mut kinds = units.map(|unit| codec.nal_kind(unit));
    kinds.find(|kind| kind.is_slice()) == Some(NalKind::Slice)
}

/// Turns `keyframe` into a replacement for the first message of `backlog`, which is a frame of the
/// same track. The result has that frame's presentation time and picture order count. `header` is
/// the track's sequence header.
pub(crate) fn inject(keyframe: Message, header: &Message, backlog: &[Message]) -> Option<Message> {
    let replaced = backlog.first()?;
    let tag = Tag::from_message(&keyframe)?;
    let lead = composition_offset(&Tag::from_message(replaced)?)? - composition_offset(&tag)?;
    let body = match renumbered(&tag, header, backlog) {
        Some(units) => [
            &keyframe.body[..keyframe.body.len() - tag.data.len()],
            &units,
        ]
        .concat(),
        None => keyframe.body.clone(),
    };
    Some(Message {
        timestamp: replaced.timestamp.saturating_add_signed(lead),
        body,
        ..keyframe
    })
}

const fn composition_offset(tag: &Tag<'_>) -> Option<i32> {
    if let Content::Frame {
        composition_offset, ..
    } = tag.content
    {
        Some(composition_offset)
    } else {
        None
    }
}

/// Returns the keyframe's NAL units with a new picture order count, or `None` if the stream has no
/// such count.
fn renumbered(keyframe: &Tag<'_>, header: &Message, backlog: &[Message]) -> Option<Vec<u8>> {
    // The first SPS of an `AVCDecoderConfigurationRecord` follows six bytes and its own length
    // (ISO/IEC 14496-15).
    let announced = units(
        Tag::from_message(header)
            .filter(|tag| tag.is_h264)?
            .data
            .get(6..)?,
        2,
    )
    .take(1);
    let layout = units(keyframe.data, 4)
        .chain(announced)
        .find_map(Layout::from_sps)?;
    let frames = backlog.iter().filter_map(Tag::from_message);
    let frames =
        frames.filter(|tag| tag.track == keyframe.track && composition_offset(tag).is_some());
    let slices = frames
        .flat_map(|tag| units(tag.data, 4))
        .filter_map(|unit| Some((*unit.first()?, &unit[1..])));
    let number = layout.number_for_copy(slices)?;
    let mut data = Vec::with_capacity(keyframe.data.len());

    for unit in units(keyframe.data, 4) {
        let unit = match Codec::H264.nal_kind(unit) {
            NalKind::KeySlice => [&unit[..1], &layout.write(&unit[1..], number)?].concat(),
            _ => unit.to_vec(),
        };
        data.extend((unit.len() as u32).to_be_bytes());
        data.extend(unit);
    }
    Some(data)
}

/// Splits NAL units that are each preceded by their length.
fn units(mut data: &[u8], length_bytes: usize) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = data
            .split_off(..length_bytes)?
            .iter()
            .fold(0, |length, byte| length << 8 | usize::from(*byte));
        data.split_off(..length)
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::{KEYFRAME, LATER, SPS};
    use super::*;

    fn frame(timestamp: u32, first: u8, composition_offset: u8, unit: &[u8]) -> Message {
        let body = [
            &[
                first,
                1,
                0,
                0,
                composition_offset,
                0,
                0,
                0,
                unit.len() as u8,
            ],
            unit,
        ]
        .concat();

        Message {
            kind: 9,
            timestamp,
            stream: 1,
            body,
        }
    }

    #[test]
    fn copy_takes_the_presentation_time_and_order_count_of_the_replaced_frame() {
        let body = [
            &[
                0x17,
                0,
                0,
                0,
                0,
                1,
                0x42,
                0,
                0x0b,
                0xff,
                0xe1,
                0,
                SPS.len() as u8,
            ],
            SPS,
        ]
        .concat();

        let header = Message {
            kind: 9,
            body,
            ..Message::default()
        };
        let copy = inject(
            frame(0, 0x17, 80, KEYFRAME),
            &header,
            &[frame(9000, 0x27, 120, LATER)],
        );
        let slice = Layout::from_sps(SPS)
            .and_then(|layout| layout.write(&KEYFRAME[1..], 60))
            .unwrap();

        assert_eq!(
            copy,
            Some(frame(9040, 0x17, 80, &[&[0x65], &slice[..]].concat()))
        );
    }
}
