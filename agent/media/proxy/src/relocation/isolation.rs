//! Notices that the holder of the floating address can send but not receive.
//!
//! Such a machine keeps sending VRRP advertisements, so no other machine would take over.

/// Connected clients acknowledge or send video far more often than this.
const SILENT_POLLS: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct Isolation {
    received: Option<u64>,
    silent_polls: u32,
}

impl Isolation {
    /// Takes the interface's packet counter, and returns whether the expected packets have stopped.
    /// The result stays true until a packet arrives, even after the clients have timed out.
    pub(super) fn poll(&mut self, received: Option<u64>, expects_packets: bool) -> bool {
        let before = std::mem::replace(&mut self.received, received);
        self.silent_polls = match received.is_some() && received == before {
            true => self.silent_polls.saturating_add(expects_packets.into()),
            false => 0,
        };
        self.silent_polls >= SILENT_POLLS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolation_needs_clients_and_ends_with_the_next_packet() {
        let mut isolation = Isolation::default();
        assert!(!(0..60).any(|_| isolation.poll(Some(1), false)));
        assert_eq!(
            (1..60).find(|_| isolation.poll(Some(1), true)),
            Some(SILENT_POLLS)
        );
        assert!(isolation.poll(Some(1), false));
        assert!(!isolation.poll(Some(2), true));
    }
}
