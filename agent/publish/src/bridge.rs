//! A keyframe for a node that begins between two of them: it records from a keyframe on, and no further than 5 s behind the clock
//! (`SENT_AT_ONCE` in `held`). So it is given the last one again, as if it had been sent right before. No I/O.

mod order;

use bytes::{BufMut as _, Bytes, BytesMut};

use self::order::Layout;
use crate::video::{payload, units};

/// In ticks of the 90 kHz clock that video has (RFC 6184, section 8.2.1).
const BEFORE: u32 = 3_000;
/// No picture is shown so much sooner than one that was sent before it: a second.
const REORDERED: u32 = 90_000;

/// Packets that hold several units of H.264, and a part of one (RFC 6184, section 5.2).
const SEVERAL: u8 = 24;
const PART: u8 = 28;

/// What is known of a camera's pictures.
#[derive(Debug, Default)]
pub struct Bridge {
    /// Of the last keyframe that is over, as interleaved packets, which may have others between them.
    pub keyframe: Vec<u8>,
    /// The parameter sets that it has announced, if it speaks H.264.
    pub h264: Option<Vec<Vec<u8>>>,
}

impl Bridge {
    /// The keyframe, with the numbers and the time right before the packets of `next`. `lately`: those of its last few pictures.
    #[must_use]
    pub fn before(&self, next: &[u8], lately: &[u8]) -> Bytes {
        let [b'$', channel, _, _, _, _, high, low, a, b, c, d, ..] = *next else { return Bytes::new() };
        // Pictures that are sent later may be shown sooner.
        let sent = u32::from_be_bytes([a, b, c, d]);
        let times = of_channel(next, channel).filter_map(|(head, _)| Some(payload(&head[4..])?.0));
        let sooner = times.map(|time| sent.wrapping_sub(time)).filter(|by| *by < REORDERED).max().unwrap_or_default();
        let time = sent.wrapping_sub(sooner + BEFORE).to_be_bytes();
        let of_video: Vec<(&[u8], &[u8])> = of_channel(&self.keyframe, channel).collect();
        let first = u16::from_be_bytes([high, low]).wrapping_sub(of_video.len() as u16);
        let order = self.order(channel, next, lately);
        let mut bytes = BytesMut::with_capacity(self.keyframe.len());
        for (index, (head, payload)) in of_video.into_iter().enumerate() {
            let renumbered = order.and_then(|(layout, number)| renumbered(payload, layout, number));
            let payload = renumbered.as_deref().unwrap_or(payload);
            bytes.put_slice(&head[..2]);
            bytes.put_u16((head.len() - 4 + payload.len()) as u16);
            bytes.put_slice(&head[4..6]);
            bytes.put_u16(first.wrapping_add(index as u16));
            bytes.put_slice(&time);
            bytes.put_slice(&head[12..]);
            bytes.put_slice(payload);
        }
        bytes.freeze()
    }

    /// The number that the copy is to have.
    fn order(&self, channel: u8, next: &[u8], lately: &[u8]) -> Option<(Layout, u32)> {
        let sent = of_channel(&self.keyframe, channel).flat_map(|(_, payload)| whole_units(payload));
        let layout = sent.chain(self.h264.as_ref()?.iter().map(Vec::as_slice)).find_map(Layout::of)?;
        let numbers = |packets| {
            let slices = of_channel(packets, channel).flat_map(|(_, payload)| match payload {
                [first, part, slice @ ..] if first & 0x1f == PART => {
                    Vec::from_iter((part & 0x80 != 0).then_some((*part, slice)))
                }
                _ => whole_units(payload).into_iter().filter_map(|unit| Some((*unit.first()?, &unit[1..]))).collect(),
            });
            slices.filter_map(|(kind, slice)| Some((kind & 0x1f, layout.read(kind & 0x1f, slice)?)))
        };
        // Most count in twos. MediaMTX knows the others by an odd one.
        let is_odd = numbers(lately).any(|(_, number)| number % 2 == 1);
        let mut of_group = numbers(next).take_while(|(kind, _)| *kind != 5).map(|(_, number)| number).peekable();
        let first = *of_group.peek()?;
        // As with their times. One that has begun anew at 0 is further away.
        let following = of_group.take(16).filter(|number| first.wrapping_sub(*number) <= 16).min()?;
        Some((layout, following.wrapping_sub(if is_odd && following % 2 == 0 { 1 } else { 2 })))
    }
}

/// `None` where no slice of a keyframe begins in it.
fn renumbered(payload: &[u8], layout: Layout, number: u32) -> Option<Vec<u8>> {
    match payload {
        [first, part, slice @ ..] if first & 0x1f == PART && part & 0x9f == 0x85 => {
            Some([&payload[..2], &layout.write(slice, number)?].concat())
        }
        [first, slice @ ..] if first & 0x1f == 5 => Some([&payload[..1], &layout.write(slice, number)?].concat()),
        [first, several @ ..] if first & 0x1f == SEVERAL => {
            let sized = |unit: &[u8]| {
                let is_slice = unit.first().is_some_and(|first| first & 0x1f == 5);
                let unit =
                    is_slice.then(|| renumbered(unit, layout, number)).flatten().unwrap_or_else(|| unit.to_vec());
                [&(unit.len() as u16).to_be_bytes()[..], &unit].concat()
            };
            Some(std::iter::once(*first).chain(units(several).flat_map(sized)).collect())
        }
        _ => None,
    }
}

fn whole_units(payload: &[u8]) -> Vec<&[u8]> {
    match payload {
        [first, several @ ..] if first & 0x1f == SEVERAL => units(several).collect(),
        _ => vec![payload],
    }
}

/// Each as all that stands before its payload, and that.
fn of_channel(bytes: &[u8], channel: u8) -> impl Iterator<Item = (&[u8], &[u8])> {
    let of_channel = packets(bytes).filter(move |packet| packet[1] == channel);
    of_channel.filter_map(|packet| Some(packet.split_at(packet.len() - payload(&packet[4..])?.1.len())))
}

/// With the four bytes before each (RFC 2326, section 10.12).
fn packets(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let [b'$', _, high, low, ..] = bytes else { return None };
        let (packet, rest) = bytes.split_at_checked(4 + usize::from(u16::from_be_bytes([*high, *low])))?;
        bytes = rest;
        Some(packet)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(channel: u8, sequence: u16, time: u32, payload: u8) -> Vec<u8> {
        let header = [&[b'$', channel, 0, 13, 0x80, 96], &sequence.to_be_bytes()[..], &time.to_be_bytes()];
        [&header.concat()[..], &[1, 2, 3, 4, payload]].concat()
    }

    #[test]
    fn a_keyframe_comes_right_before_what_follows_without_the_sound_between_its_packets() {
        let keyframe = [packet(0, 7, 90_000, 1), packet(2, 9, 8_000, 2), packet(0, 8, 90_000, 3)].concat();
        let next = packet(0, 1, 2_000, 4);
        let wanted =
            [packet(0, u16::MAX, 2_000_u32.wrapping_sub(BEFORE), 1), packet(0, 0, 2_000_u32.wrapping_sub(BEFORE), 3)];
        let bridge = Bridge { keyframe, h264: None };
        assert_eq!(bridge.before(&next, &[])[..], wanted.concat());
        assert!(Bridge::default().before(&next, &[]).is_empty() && bridge.before(b"$", &[]).is_empty());
    }

    #[test]
    fn it_is_shown_before_pictures_that_are_sent_late() {
        let bridge = Bridge { keyframe: packet(0, 7, 0, 1), h264: None };
        let next = [packet(0, 9, 50_000, 4), packet(0, 10, 43_000, 5), packet(0, 11, 60_000, 6)].concat();
        assert_eq!(bridge.before(&next, &[])[..], packet(0, 8, 40_000, 1));
    }

    fn with(payload: &[u8]) -> Vec<u8> {
        [&[b'$', 0, 0, 12 + payload.len() as u8, 0x80, 96][..], &[0; 10], payload].concat()
    }

    /// The beginnings of what OpenH264 writes: its sequence parameter set, a keyframe, and the 30th picture after that.
    const SET: &[u8] = &[0x67, 0x42, 0xd0, 0x0b, 0x8c, 0x8d, 0x41, 0x46, 0x90, 0x0f, 0x08, 0x84, 0x6a];
    const KEYFRAME: &[u8] = &[0x65, 0xb8, 0x00, 0x04, 0x00, 0x00, 0x17, 0xff, 0xff, 0xe1, 0xe8, 0xa0, 0x00, 0x20];
    const LATER: &[u8] = &[0x61, 0xe0, 0x07, 0x80, 0x0f, 0x3e, 0x40, 0x77, 0x82, 0x66, 0x53, 0x84];

    #[test]
    fn the_copy_has_the_number_before_the_next_pictures_however_it_is_packed() {
        let layout = Layout::of(SET).expect("its pictures are numbered");
        assert_eq!((layout.read(5, &KEYFRAME[1..]), layout.read(1, &LATER[1..])), (Some(0), Some(60)));
        let wanted = layout.write(&KEYFRAME[1..], 58).expect("whole");
        assert_eq!((layout.read(5, &wanted), layout.write(&wanted, 0).as_deref()), (Some(58), Some(&KEYFRAME[1..])));
        let several =
            |slice: &[u8]| [&[0x78, 0, SET.len() as u8], SET, &[0, slice.len() as u8 + 1, 0x65], slice].concat();
        type Packing<'a> = &'a dyn Fn(&[u8]) -> Vec<u8>;
        let packings: [Packing<'_>; 3] =
            [&|slice| [&[0x65], slice].concat(), &|slice| [&[0x7c, 0x85], slice].concat(), &several];
        for (pack, announced) in packings.into_iter().zip([vec![SET.to_vec()], vec![SET.to_vec()], Vec::new()]) {
            let bridge = Bridge { keyframe: with(&pack(&KEYFRAME[1..])), h264: Some(announced) };
            let copy = bridge.before(&[with(&[0x09, 0x30]), with(LATER)].concat(), &with(LATER));
            assert_eq!(of_channel(&copy, 0).map(|(_, payload)| payload).collect::<Vec<_>>(), [pack(&wanted)]);
        }
        for length in 0..KEYFRAME.len() {
            let bridge = Bridge { keyframe: with(&KEYFRAME[..length]), h264: Some(vec![SET.to_vec()]) };
            assert!(!bridge.before(&with(LATER), &with(&LATER[..length.min(LATER.len())])).is_empty());
        }
    }
}
