//! Tests of the fragmentation and reassembly of gossip messages.

use mtxfleet_wire::ClusterName;
use proptest::prelude::*;

use super::*;
use crate::seal::{Opener, Part, Sealer, Sender};

const KEY: [u8; 32] = [1; 32];

fn sender(node: &str, generation: u64) -> Sender {
    Sender {
        node: NodeId::new(node).unwrap(),
        address: ([127, 0, 0, 1], 7946).into(),
        generation,
    }
}

/// A sender and a receiver connected without a socket.
struct Channel {
    sealer: Sealer,
    opener: Opener,
    senders: Senders,
    counters: GossipCounters,
    now: Instant,
}

impl Channel {
    fn new(from: &Sender) -> Self {
        let cluster = ClusterName::new("fleet").unwrap();
        Self {
            sealer: Sealer::new(&cluster, &KEY, from, [5; 16]),
            opener: Opener::new(&cluster, &[KEY]),
            senders: Senders::default(),
            counters: GossipCounters::default(),
            now: Instant::now(),
        }
    }

    fn send(&mut self, bytes: &[u8]) -> Vec<Vec<u8>> {
        let max_body = self.sealer.max_body();
        let count = bytes.len().div_ceil(max_body).max(1) as u16;
        let first = self.sealer.take_counters(count);
        let sealer = &mut self.sealer;
        let mut seal = |(index, body): (u16, &[u8])| {
            let mut out = Vec::new();
            sealer.seal(
                Part {
                    counter: first + u64::from(index),
                    index,
                    count,
                    raw_length: 0,
                },
                body,
                &mut out,
            );
            out
        };

        (0..count)
            .zip(bytes.chunks(max_body))
            .map(&mut seal)
            .collect()
    }

    fn receive(&mut self, datagram: &[u8]) -> Result<Option<Vec<u8>>, RejectReason> {
        let mut datagram = datagram.to_vec();
        let opened = self.opener.open(&mut datagram).unwrap();
        let whole = self.senders.take(&opened, self.now, &self.counters)?;
        Ok(whole.map(|whole| whole.bytes))
    }

    fn reassemblies_given_up(&self) -> u64 {
        self.counters.snapshot().refused(RejectReason::Reassembly)
    }

    fn assert_bounded(&self) {
        assert!(self.senders.partial.len() <= MAX_PARTIAL);
        let bytes: usize = self
            .senders
            .partial
            .iter()
            .flat_map(|partial| partial.parts.values())
            .map(Vec::len)
            .sum();
        assert!(bytes <= MAX_PARTIAL_BYTES);
    }
}

#[test]
fn a_replay_is_refused() {
    let mut channel = Channel::new(&sender("n1", 1));
    let datagrams = channel.send(b"short");
    assert_eq!(channel.receive(&datagrams[0]), Ok(Some(b"short".to_vec())));
    assert_eq!(channel.receive(&datagrams[0]), Err(RejectReason::Replayed));
}

#[test]
fn older_generation_is_rejected_after_a_newer_one() {
    let mut old = Channel::new(&sender("n1", 1));
    let mut new = Channel::new(&sender("n1", 2));
    let from_old = [old.send(b"one"), old.send(b"two")].concat();
    let from_new = new.send(b"three");
    assert!(old.receive(&from_old[0]).is_ok());
    // A restarted sender has a new generation and restarts its counter. That must not be rejected
    // as a replay.
    assert!(old.receive(&from_new[0]).is_ok());
    assert_eq!(old.receive(&from_old[1]), Err(RejectReason::Replayed));
}

#[test]
fn senders_do_not_share_a_window() {
    let mut one = Channel::new(&sender("n1", 1));
    let mut two = Channel::new(&sender("n2", 1));
    let from_one = one.send(b"a");
    let from_two = two.send(b"b");
    assert!(one.receive(&from_one[0]).is_ok());
    assert!(one.receive(&from_two[0]).is_ok());
}

#[test]
fn incomplete_message_expires_and_is_counted() {
    let mut channel = Channel::new(&sender("n1", 1));
    let parts = channel.send(&[7; 5_000]);
    for part in &parts[1..] {
        assert_eq!(channel.receive(part), Ok(None));
    }

    channel.now += MAX_AGE + Duration::from_millis(1);
    let other = channel.send(&[8; 2_000]);
    assert_eq!(channel.receive(&other[0]), Ok(None));
    assert_eq!(channel.reassemblies_given_up(), 1);
    assert_eq!(channel.senders.partial.len(), 1);

    // The late fragment starts a message that never completes, and is subject to the same limits.
    assert_eq!(channel.receive(&parts[0]), Ok(None));
    channel.assert_bounded();
}

#[test]
fn inconsistent_fragments_drop_the_message() {
    let mut channel = Channel::new(&sender("n1", 1));
    let mut seal = |counter, index, count, raw_length| {
        let mut out = Vec::new();
        channel.sealer.seal(
            Part {
                counter,
                index,
                count,
                raw_length,
            },
            b"x",
            &mut out,
        );
        out
    };

    let first = seal(10, 0, 3, 0);
    let other_count = seal(11, 1, 4, 0);
    let second = seal(20, 0, 2, 100);
    let other_length = seal(21, 1, 2, 200);
    let outside = seal(30, 5, 5, 0);
    let before_all = seal(2, 3, 4, 0);
    let too_many = seal(40, 0, u16::MAX, 0);
    assert_eq!(channel.receive(&first), Ok(None));
    assert_eq!(channel.receive(&other_count), Err(RejectReason::Reassembly));
    assert_eq!(channel.receive(&second), Ok(None));
    assert_eq!(
        channel.receive(&other_length),
        Err(RejectReason::Reassembly)
    );
    assert_eq!(channel.receive(&outside), Err(RejectReason::Reassembly));
    assert_eq!(channel.receive(&before_all), Err(RejectReason::Reassembly));
    assert_eq!(channel.receive(&too_many), Err(RejectReason::Reassembly));
    assert!(channel.senders.partial.is_empty());

    channel.assert_bounded();
}

#[test]
fn incomplete_messages_per_sender_are_bounded() {
    let mut channel = Channel::new(&sender("n1", 1));
    for _ in 0..100 {
        let parts = channel.send(&[7; 3_000]);
        assert_eq!(channel.receive(&parts[0]), Ok(None));
        channel.assert_bounded();
    }

    assert_eq!(channel.senders.partial.len(), MAX_PARTIAL_PER_SENDER);
    assert_eq!(
        channel.reassemblies_given_up(),
        100 - MAX_PARTIAL_PER_SENDER as u64
    );
}

#[test]
fn the_bytes_of_all_incomplete_messages_are_bounded() {
    let mut channel = Channel::new(&sender("n0", 1));
    for node in 0..8 {
        channel.sealer = Channel::new(&sender(&format!("n{node}"), 1)).sealer;
        let parts = channel.send(&vec![7; MAX_MESSAGE - 2_000]);
        for part in &parts[1..] {
            assert_eq!(channel.receive(part), Ok(None));
        }
        channel.assert_bounded();
    }
    assert!(channel.reassemblies_given_up() >= 4);
}

#[test]
fn least_recently_seen_sender_is_evicted() {
    let mut channel = Channel::new(&sender("n", 1));
    let receive_from = |channel: &mut Channel, node: usize| {
        let sender = sender(&format!("n{node}"), 1);
        let part = Part {
            counter: 1,
            index: 0,
            count: 1,
            raw_length: 0,
        };
        channel.now += Duration::from_millis(1);

        let opened = Opened {
            sender,
            part,
            body: b"x",
            key: 0,
        };
        channel
            .senders
            .take(&opened, channel.now, &channel.counters)
            .map(|_| ())
    };

    for node in 0..=MAX_SENDERS {
        assert_eq!(receive_from(&mut channel, node), Ok(()));
    }
    assert_eq!(channel.senders.known.len(), MAX_SENDERS);
    assert_eq!(
        receive_from(&mut channel, 1),
        Err(RejectReason::Replayed),
        "still known"
    );
    assert_eq!(
        receive_from(&mut channel, 0),
        Ok(()),
        "forgotten, so its first counter is taken as new"
    );
    assert_eq!(
        channel.counters.snapshot().datagrams_in,
        0,
        "this test bypasses the socket"
    );
}

/// Returns a proptest configuration that runs `usual` cases, unless `PROPTEST_CASES` overrides the
/// number.
fn cases(usual: u32) -> ProptestConfig {
    let cases = std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|cases| cases.parse().ok())
        .unwrap_or(usual);
    ProptestConfig {
        cases,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(cases(64))]

    #[test]
    fn messages_arrive_once_and_whole_in_any_order_with_duplicates(
        lengths in prop::collection::vec(1..6_000_usize, 1..8),
        seed in prop::collection::vec(any::<u32>(), 64),
        twice in prop::collection::vec(any::<bool>(), 64),
        lost in prop::collection::vec(prop::bool::weighted(0.1), 64),
    ) {
        let mut channel = Channel::new(&sender("n1", 1));
        let messages: Vec<Vec<u8>> = lengths.iter().enumerate().map(|(n, &length)| vec![n as u8; length]).collect();
        let mut on_the_way = Vec::new();
        let mut expected = Vec::new();
        let mut number = 0;
        for message in &messages {
            let mut complete = true;
            for datagram in channel.send(message) {
                let place = number % 64;
                number += 1;
                if lost[place] {
                    complete = false;
                    continue;
                }
                on_the_way.push((seed[place], datagram.clone()));
                if twice[place] {
                    on_the_way.push((seed[63 - place], datagram));
                }
            }
            if complete {
                expected.push(message.clone());
            }
        }
        on_the_way.sort();
        let mut arrived = Vec::new();
        for (_, datagram) in &on_the_way {
            match channel.receive(datagram) {
                Ok(whole) => arrived.extend(whole),
                Err(why) => prop_assert_eq!(why, RejectReason::Replayed),
            }
            channel.assert_bounded();
        }
        arrived.sort();
        expected.sort();
        prop_assert_eq!(arrived, expected);
    }
}
