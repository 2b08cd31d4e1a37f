//! The chitchat transport. Outgoing messages are encoded, fragmented, encrypted and sent. Incoming
//! datagrams are decrypted, checked for replay, reassembled and decoded. Pings are answered here,
//! and other probes go to the failure detector.
//!
//! Architecture invariant: this transport never stops the gossip loop. chitchat stops permanently
//! on the first error from `recv`, so invalid input is counted and skipped instead.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use chitchat::ChitchatMessage;
use chitchat::transport::{Socket, Transport};
use mtxfleet_leader::random::Random;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::codec::{Codec, withhold_dead_nodes};
use super::counters::{GossipCounters, RejectReason};
use super::fragments::Senders;
use super::probe::{Probe, Received};
use super::seal::{MAX_DATAGRAM, Opener, Part, Sealer, Sender};

/// The delay after a socket error, such as running out of memory. It keeps a persistent error from
/// causing a busy loop.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(50);

/// A chitchat transport that hands out a single socket, which is already bound.
pub struct SealedTransport(pub Mutex<Option<SealedSocket>>);

#[async_trait]
impl Transport for SealedTransport {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.0.lock().ok().and_then(|mut socket| socket.take());
        Ok(Box::new(socket.ok_or_else(|| {
            anyhow::anyhow!("the gossip socket is already open")
        })?))
    }
}

/// Encrypts, sends and counts datagrams on the gossip socket. Probes are sent through a clone, so
/// they take the same network path as gossip.
#[derive(Clone)]
pub struct DatagramSender {
    socket: Arc<UdpSocket>,
    sealer: Sealer,
    counters: Arc<GossipCounters>,
    datagram: Vec<u8>,
}

impl DatagramSender {
    pub fn new(socket: UdpSocket, sealer: Sealer, counters: Arc<GossipCounters>) -> Self {
        Self {
            socket: Arc::new(socket),
            sealer,
            counters,
            datagram: Vec::new(),
        }
    }

    /// Sends a probe without blocking. A probe that cannot be sent is treated as lost and retried
    /// by the detector.
    pub fn probe(&mut self, to: SocketAddr, probe: &Probe) {
        // A probe always serializes, and it fits in one datagram because a node ID has at most 128
        // bytes.
        let Ok(body) = serde_json::to_vec(probe) else {
            return;
        };

        let part = Part {
            counter: self.sealer.take_counters(1),
            index: 0,
            count: 0,
            raw_length: 0,
        };
        self.sealer.seal(part, &body, &mut self.datagram);
        if self.count(to, self.socket.try_send_to(&self.datagram, to)) {
            self.counters.metrics().probes += 1;
        }
    }

    /// Sends a message as one or more datagrams, and stops at the first failure. `raw_length` is
    /// described in [`Part`].
    async fn message(&mut self, to: SocketAddr, bytes: &[u8], raw_length: u32) {
        let bodies = bytes.chunks(self.sealer.max_body());
        let Ok(count) = u16::try_from(bodies.len()) else {
            self.counters.metrics().send_failures += 1;
            return;
        };

        let first = self.sealer.take_counters(count);
        for (index, body) in (0..count).zip(bodies) {
            let part = Part {
                counter: first + u64::from(index),
                index,
                count,
                raw_length,
            };
            self.sealer.seal(part, body, &mut self.datagram);
            if !self.count(to, self.socket.send_to(&self.datagram, to).await) {
                break;
            }
        }
    }

    /// Updates the send counters and returns whether the datagram was sent.
    fn count(&self, to: SocketAddr, sent: io::Result<usize>) -> bool {
        match &sent {
            Ok(length) => {
                let mut metrics = self.counters.metrics();
                metrics.datagrams_out += 1;
                metrics.bytes_out += *length as u64;
            }
            Err(error) => {
                self.counters.metrics().send_failures += 1;
                tracing::debug!(%to, %error, "cannot send a gossip datagram");
            }
        }
        sent.is_ok()
    }
}

/// Drops a fraction of received datagrams, for tests and benchmarks.
pub struct SimulatedLoss {
    pub in_1000: u64,
    pub random: Random,
}

pub struct SealedSocket {
    out: DatagramSender,
    me: Sender,
    opener: Opener,
    senders: Senders,
    codec: Codec,
    probes: mpsc::Sender<Received>,
    pub loss: Option<SimulatedLoss>,
    /// The number of regular handshakes that chitchat has started, including skipped ones.
    begun: u64,
    counters: Arc<GossipCounters>,
    inbound: Box<[u8]>,
}

impl SealedSocket {
    /// Creates the socket. Received probes go to `probes`, and are dropped if that channel is full.
    pub fn new(
        out: DatagramSender,
        me: Sender,
        opener: Opener,
        codec: Codec,
        probes: mpsc::Sender<Received>,
    ) -> Self {
        // The extra byte distinguishes an oversize datagram from one of exactly the maximum size.
        let inbound = vec![0; MAX_DATAGRAM + 1].into();
        let senders = Senders::default();
        let counters = Arc::clone(&out.counters);
        Self {
            out,
            me,
            opener,
            senders,
            codec,
            probes,
            loss: None,
            begun: 0,
            counters,
            inbound,
        }
    }

    fn should_skip(&mut self, message: &ChitchatMessage) -> bool {
        if !matches!(message, ChitchatMessage::Syn { .. }) {
            return false;
        }
        if self
            .counters
            .urgent_handshakes
            .fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1))
            .is_ok()
        {
            return false;
        }

        self.begun += 1;
        !self
            .begun
            .is_multiple_of(self.counters.handshakes_to_skip.load(Relaxed) + 1)
    }

    /// Processes the datagram in `inbound`. Returns `Ok(None)` for a probe or for a message that is
    /// still incomplete.
    fn read(
        &mut self,
        length: usize,
    ) -> Result<Option<(SocketAddr, ChitchatMessage)>, RejectReason> {
        let datagram = self.opener.open(&mut self.inbound[..length])?;
        let rejected_senders = &self.counters.rejected_senders;
        let note = |why: &RejectReason, sender: &Sender| {
            rejected_senders.note(Instant::now(), *why, sender.address, Some(&sender.node))
        };
        if datagram.sender.node == self.me.node {
            if datagram.sender.address != self.me.address {
                note(&RejectReason::OwnName, &datagram.sender);
            }
            return Err(RejectReason::OwnName);
        }

        let note_duplicate = |why: &RejectReason| {
            if *why == RejectReason::DuplicateId {
                note(why, &datagram.sender);
            }
        };
        if datagram.key > 0 {
            self.counters.metrics().opened_with_old_key += 1;
        }

        if datagram.part.is_probe() {
            self.senders
                .refuse_replay(&datagram, Instant::now())
                .inspect_err(note_duplicate)?;
            let probe =
                serde_json::from_slice(datagram.body).map_err(|_| RejectReason::Unreadable)?;
            let received = Received {
                from: datagram.sender,
                probe,
            };
            self.take_probe(received);
            return Ok(None);
        }

        let taken = self
            .senders
            .take(&datagram, Instant::now(), &self.counters)
            .inspect_err(note_duplicate)?;
        let Some(whole) = taken else { return Ok(None) };

        // Reply to the address in the authenticated header, because the UDP source address can be
        // spoofed.
        let from = datagram.sender.address;
        let mut message = self.codec.decode(&whole.bytes, whole.raw_length)?;
        withhold_dead_nodes(&mut message, &self.counters.dead.borrow())?;
        Ok(Some((from, message)))
    }

    /// Answers a ping or forwards another probe. The gossip task answers pings itself, so that a
    /// response proves that gossip is running.
    fn take_probe(&mut self, received: Received) {
        if let Probe::Ping { nonce, node } = &received.probe {
            if *node == self.me.node {
                self.out
                    .probe(received.from.address, &Probe::Pong { nonce: *nonce });
            }
            return;
        }
        if self.probes.try_send(received).is_err() {
            tracing::debug!("the probe queue is full; dropping a probe");
        }
    }

    fn refuse(&self, why: RejectReason, from: SocketAddr) {
        let so_far = self.counters.refuse(why);
        if matches!(why, RejectReason::Forged | RejectReason::OtherCluster) {
            self.counters
                .rejected_senders
                .note(Instant::now(), why, from, None);
        }

        // Log only at powers of two, so that a flood cannot fill the log.
        if so_far.is_power_of_two() {
            let advice = advice(why);
            tracing::warn!(%from, reason = why.as_str(), so_far, "rejected a gossip datagram: {advice}");
        }
    }
}

fn advice(why: RejectReason) -> &'static str {
    match why {
        RejectReason::Forged => {
            "it is not encrypted with this cluster's key; if the sender is one of your nodes, \
             give it the same key"
        }
        RejectReason::OtherCluster => {
            "it belongs to a cluster with a different name; check the seeds of both nodes"
        }
        RejectReason::Replayed => {
            "it is a duplicate, or its sender restarted with its clock set back; if that node \
             does not join, correct its clock and restart it"
        }
        RejectReason::Truncated | RejectReason::Oversize => {
            "it is not mtxfleet gossip; another program is sending to this port"
        }
        RejectReason::OwnName => {
            "it carries this node's own ID; if another machine has the same ID, give it a \
             unique one"
        }
        RejectReason::DuplicateId => {
            "its sender has the same ID as a node that started later at another address; if \
             both are running, give each a unique ID"
        }
        RejectReason::Reassembly => {
            "fragments of a message were lost; this is harmless unless it persists"
        }
        RejectReason::Unreadable => {
            "its sender runs an incompatible version of mtxfleet; upgrade both to the same version"
        }
    }
}

#[async_trait]
impl Socket for SealedSocket {
    /// Always returns `Ok`. Failures are counted, and gossip repeats the content in the next round.
    async fn send(&mut self, to: SocketAddr, mut message: ChitchatMessage) -> anyhow::Result<()> {
        // chitchat treats this agent's previous process as a separate member with the same address,
        // so skip messages to that address.
        if to == self.me.address || self.should_skip(&message) {
            return Ok(());
        }

        super::unseen_dead_nodes::omit(&mut message, &self.counters.unseen_dead_nodes.borrow());
        let (bytes, raw_length) = self.codec.encode(&message, self.out.sealer.max_body());
        self.out.message(to, bytes, raw_length).await;
        if matches!(message, ChitchatMessage::Ack { .. }) {
            self.counters.handshakes.fetch_add(1, Relaxed);
        }
        Ok(())
    }

    /// Never returns `Err`. This is cancel-safe, because each datagram is fully processed between
    /// two await points.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let (length, from) = match self.out.socket.recv_from(&mut self.inbound).await {
                Ok(received) => received,
                Err(error) => {
                    self.counters.metrics().receive_failures += 1;
                    tracing::debug!(%error, "cannot receive on the gossip socket");
                    tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                    continue;
                }
            };
            if self
                .loss
                .as_mut()
                .is_some_and(|loss| loss.random.in_1000(loss.in_1000))
            {
                continue;
            }

            self.counters.metrics().datagrams_in += 1;
            self.counters.metrics().bytes_in += length as u64;
            match self.read(length) {
                Ok(Some(received)) => return Ok(received),
                Ok(None) => {}
                Err(why) => self.refuse(why, from),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::codec::tests::syn;
    use super::*;
    use mtxfleet_wire::ClusterName;

    async fn socket() -> (SealedSocket, SocketAddr) {
        let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = udp.local_addr().unwrap();
        let cluster: ClusterName = "fleet".parse().unwrap();
        let me = Sender {
            node: "dist-1".parse().unwrap(),
            address,
            generation: 1,
        };
        let sealer = Sealer::new(&cluster, &[7; 32], &me, [0; 16]);
        let (probes, _) = mpsc::channel(1);
        let opener = Opener::new(&cluster, &[[7; 32]]);
        let codec = Codec::new().unwrap();

        (
            SealedSocket::new(
                DatagramSender::new(udp, sealer, Arc::default()),
                me,
                opener,
                codec,
                probes,
            ),
            address,
        )
    }

    /// Starts twelve handshakes and returns how many were sent.
    async fn sent_of_twelve(skip: u64, urgent: u64) -> u64 {
        let (mut socket, _) = socket().await;
        let (_other, to) = self::socket().await;
        socket.counters.urgent_handshakes.store(urgent, Relaxed);
        socket.counters.handshakes_to_skip.store(skip, Relaxed);

        let mut sent = 0;
        for _ in 0..12 {
            let before = socket.counters.metrics().datagrams_out;
            socket.send(to, syn(30)).await.unwrap();
            sent += u64::from(socket.counters.metrics().datagrams_out > before);
        }
        sent
    }

    #[tokio::test]
    async fn regular_handshakes_are_skipped_but_urgent_ones_are_not() {
        assert_eq!(sent_of_twelve(0, 0).await, 12);
        assert_eq!(sent_of_twelve(5, 0).await, 2);
        assert_eq!(sent_of_twelve(5, 12).await, 12);
    }
}
