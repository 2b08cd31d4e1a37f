//! A reader that comes from another process, or got packets of his own, goes on with the numbers that he knows: his packets get them as
//! they are written. No I/O.

use std::sync::Arc;
use std::time::Duration;

use mtxfleet_wire::fnv1a;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::packet::{RTP_HEADER, Unit, places};

/// From the numbers of a track to those of one reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shift {
    pub ssrc: u32,
    pub sequence: u16,
    pub timestamp: u32,
}

impl Shift {
    /// RFC 3550, section 5.1.
    pub(crate) fn packet(self, packet: &mut [u8]) {
        let sequence = u16::from_be_bytes([packet[2], packet[3]]).wrapping_add(self.sequence);
        packet[2..4].copy_from_slice(&sequence.to_be_bytes());
        self.time(&mut packet[4..8]);
        packet[8..12].copy_from_slice(&self.ssrc.to_be_bytes());
    }

    /// RFC 3550, section 6.4.1.
    pub(crate) fn report(self, report: &mut [u8]) {
        report[4..8].copy_from_slice(&self.ssrc.to_be_bytes());
        self.time(&mut report[16..20]);
    }

    fn time(self, at: &mut [u8]) {
        let time = u32::from_be_bytes([at[0], at[1], at[2], at[3]]).wrapping_add(self.timestamp);
        at.copy_from_slice(&time.to_be_bytes());
    }
}

/// One track of one reader.
#[derive(Debug, Clone, Default)]
pub(crate) struct Written {
    pub last: Option<Arc<Unit>>,
    pub shift: Option<Shift>,
}

/// Where a reader is with a track, in words that another process understands.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Position {
    ssrc: u32,
    last: Option<Last>,
}

/// The last frame that he got.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Last {
    content: u64,
    age: Duration,
    /// Two processes have the same, unless a camera began anew while only one of them read it.
    own_timestamp: u32,
    /// As he saw them.
    sequence: u16,
    timestamp: u32,
}

impl Written {
    /// A packet with the numbers of the track's last one comes behind that; all later ones make room for it.
    pub(crate) fn one_more(&mut self, packet: &mut [u8]) {
        let ssrc = u32::from_be_bytes([packet[8], packet[9], packet[10], packet[11]]);
        let shift = self.shift.get_or_insert(Shift { ssrc, sequence: 0, timestamp: 0 });
        shift.sequence = shift.sequence.wrapping_add(1);
        shift.packet(packet);
    }

    /// `ssrc` is the track's own.
    pub(crate) fn position(&self, ssrc: u32) -> Position {
        let shift = self.shift.unwrap_or(Shift { ssrc, sequence: 0, timestamp: 0 });
        let last = self.last.as_ref().map(|unit| Last {
            content: content(unit),
            age: unit.came.elapsed(),
            own_timestamp: unit.timestamp,
            sequence: unit.sequence.wrapping_add(shift.sequence),
            timestamp: unit.timestamp.wrapping_add(shift.timestamp),
        });
        Position { ssrc: shift.ssrc, last }
    }
}

impl Position {
    /// The same among this process's frames of the track, as of `told`; `None` where they lack his last one. Of several alike, as silence
    /// and a still scene have, that of the same time counts; unless it `must_be_sure`, else the one that came when his did.
    pub(crate) fn among<'a>(
        &self,
        units: impl DoubleEndedIterator<Item = &'a Arc<Unit>> + Clone,
        told: Instant,
        must_be_sure: bool,
    ) -> Option<Written> {
        let Some(last) = &self.last else {
            return Some(Written { last: None, shift: Some(Shift { ssrc: self.ssrc, sequence: 0, timestamp: 0 }) });
        };
        let is_alike = |unit: &&Arc<Unit>| content(unit) == last.content;
        let apart = |unit: &&Arc<Unit>| (unit.came + last.age).max(told) - (unit.came + last.age).min(told);
        let unit = match units.clone().filter(|unit| unit.timestamp == last.own_timestamp).rfind(is_alike) {
            None if !must_be_sure => units.filter(is_alike).min_by_key(apart),
            found => found,
        }?;
        let sequence = last.sequence.wrapping_sub(unit.sequence);
        let shift = Shift { ssrc: self.ssrc, sequence, timestamp: last.timestamp.wrapping_sub(unit.timestamp) };
        Some(Written { last: Some(Arc::clone(unit)), shift: Some(shift) })
    }
}

fn content(unit: &Unit) -> u64 {
    places(&unit.bytes).fold(0, |hash: u64, place| hash.rotate_left(1) ^ fnv1a(&unit.bytes[place][RTP_HEADER..]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packet::{Numbering, PREFIX};

    #[tokio::test(start_paused = true)]
    async fn of_frames_that_are_alike_a_reader_goes_on_behind_the_one_that_came_with_his() {
        let (mut old, mut new) = (Numbering::new(1, 0, 100), Numbering::new(2, 0, 7));
        let unit = |of: &mut Numbering, time| Arc::new(of.number(0, true, time, None, &[(b"silence", true)]));
        let (mut his, mut ours) = (Vec::new(), Vec::new());
        for number in 0..5 {
            tokio::time::advance(Duration::from_millis(20)).await;
            his.push(unit(&mut old, 160 * number));
            ours.push(unit(&mut new, 9_000 + 160 * number));
        }
        let position = Written { last: Some(Arc::clone(&his[2])), shift: None }.position(1);
        assert!(position.among(ours.iter(), Instant::now(), true).is_none());
        let shift = position.among(ours.iter(), Instant::now(), false).expect("it is there").shift.expect("one");
        let mut next = ours[3].bytes[PREFIX..].to_vec();
        shift.packet(&mut next);
        assert_eq!(next, his[3].bytes[PREFIX..]);
        assert!(position.among(ours[..0].iter(), Instant::now(), false).is_none());
    }
}
