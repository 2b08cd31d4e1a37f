//! Puts RTP packets back in order. A node receives them over TCP, so it would take a late packet
//! for a lost one.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// A packet counts as lost when this many later ones have arrived, or none has arrived for
/// [`MAX_WAIT`].
const WINDOW: u16 = 64;
const MAX_WAIT: Duration = Duration::from_millis(30);
const RTP_HEADER_BYTES: usize = 12;

#[derive(Default)]
pub(super) struct Reorder {
    /// The SSRC, and the sequence number that belongs in the first slot.
    next: Option<([u8; 4], u16)>,
    slots: VecDeque<Option<Vec<u8>>>,
    deadline: Option<Instant>,
}

impl Reorder {
    /// Returns the packets that can now be passed on.
    pub(super) fn push(&mut self, packet: &[u8]) -> Vec<Vec<u8>> {
        let Some(&[_, _, high, low, _, _, _, _, ssrc @ ..]) =
            packet.first_chunk::<RTP_HEADER_BYTES>()
        else {
            return Vec::new();
        };
        let sequence = u16::from_be_bytes([high, low]);
        let ahead = self
            .next
            .filter(|(known, _)| *known == ssrc)
            .map(|(_, next)| sequence.wrapping_sub(next));

        let (mut ready, index) = match ahead {
            Some(ahead) if ahead < WINDOW => (Vec::new(), ahead),
            Some(ahead) if ahead > u16::MAX - WINDOW => return Vec::new(),
            _ => (self.flush(), 0),
        };
        self.slots
            .resize(self.slots.len().max(usize::from(index) + 1), None);
        self.slots[usize::from(index)] = Some(packet.to_vec());

        let in_order = self.slots.iter().take_while(|slot| slot.is_some()).count();
        ready.extend(self.slots.drain(..in_order).flatten());
        self.deadline = (!self.slots.is_empty()).then(|| Instant::now() + MAX_WAIT);
        self.next = Some((
            ssrc,
            sequence.wrapping_sub(index).wrapping_add(in_order as u16),
        ));
        ready
    }

    /// Gives up on the missing packets.
    pub(super) fn flush(&mut self) -> Vec<Vec<u8>> {
        self.next = self
            .next
            .map(|(ssrc, next)| (ssrc, next.wrapping_add(self.slots.len() as u16)));
        self.slots.drain(..).flatten().collect()
    }

    /// Returns when to give up on the missing packets, if there are any.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline.filter(|_| !self.slots.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_leave_once_and_in_order_across_a_wrap_and_a_restart() {
        let mut order = Reorder::default();
        let packet = |sequence: u16| [&[0x80, 96][..], &sequence.to_be_bytes(), &[0; 8]].concat();
        let mut passed: Vec<_> = [65534, 0, 65535, 0, 3, 2, 9000, 9002]
            .into_iter()
            .flat_map(|sequence| order.push(&packet(sequence)))
            .collect();
        passed.extend(order.flush());
        passed.extend(order.push(&packet(9001)));
        assert_eq!(passed, [65534, 65535, 0, 2, 3, 9000, 9002].map(packet));
    }
}
