//! chitchat's transport: messages out are encoded, split, sealed and sent; datagrams in are opened, checked against
//! replay, put together and decoded, in this order. A probe is answered here, or handed on to whoever looks at peers.
//!
//! Architecture invariant: nothing here ends the gossip loop. chitchat stops for ever at the first error that `recv`
//! returns, so there is none: what is bad is counted and passed over.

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

use super::codec::{Codec, withhold_the_dead};
use super::counters::{GossipCounters, Refusal};
use super::fragments::Senders;
use super::probe::{Probe, Received};
use super::seal::{MAX_DATAGRAM, Opener, Part, Sealer, Sender};

/// After an error of the socket itself (out of memory, say), so that one that stays does not spin.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(50);

/// Hands its one socket, bound before, to chitchat.
pub struct SealedTransport(pub Mutex<Option<SealedSocket>>);

#[async_trait]
impl Transport for SealedTransport {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.0.lock().ok().and_then(|mut socket| socket.take());
        Ok(Box::new(socket.ok_or_else(|| anyhow::anyhow!("the gossip socket was opened before"))?))
    }
}

/// Seals, sends from gossip's one socket, and counts. Probes leave by a clone, and so take the way that gossip takes.
#[derive(Clone)]
pub struct Outlet {
    socket: Arc<UdpSocket>,
    sealer: Sealer,
    counters: Arc<GossipCounters>,
    datagram: Vec<u8>,
}

impl Outlet {
    pub fn new(socket: UdpSocket, sealer: Sealer, counters: Arc<GossipCounters>) -> Self {
        Self { socket: Arc::new(socket), sealer, counters, datagram: Vec::new() }
    }

    /// At once or not at all: one that was not sent is asked again, like one that was lost.
    pub fn probe(&mut self, to: SocketAddr, probe: &Probe) {
        // The wire type holds nothing that JSON cannot say, and a node id is 128 bytes at most.
        let Ok(body) = serde_json::to_vec(probe) else { return };
        let part = Part { counter: self.sealer.take_counters(1), index: 0, count: 0, raw_length: 0 };
        self.sealer.seal(part, &body, &mut self.datagram);
        if self.count(to, self.socket.try_send_to(&self.datagram, to)) {
            self.counters.figures().probes += 1;
        }
    }

    /// In as many datagrams as it takes, until one is not sent. `raw_length` as in [`Part`].
    async fn message(&mut self, to: SocketAddr, bytes: &[u8], raw_length: u32) {
        let bodies = bytes.chunks(self.sealer.max_body());
        let Ok(count) = u16::try_from(bodies.len()) else {
            self.counters.figures().send_failures += 1;
            return;
        };
        let first = self.sealer.take_counters(count);
        for (index, body) in (0..count).zip(bodies) {
            let part = Part { counter: first + u64::from(index), index, count, raw_length };
            self.sealer.seal(part, body, &mut self.datagram);
            if !self.count(to, self.socket.send_to(&self.datagram, to).await) {
                break;
            }
        }
    }

    /// Whether it was sent.
    fn count(&self, to: SocketAddr, sent: io::Result<usize>) -> bool {
        match &sent {
            Ok(length) => {
                let mut figures = self.counters.figures();
                figures.datagrams_out += 1;
                figures.bytes_out += *length as u64;
            }
            Err(error) => {
                self.counters.figures().send_failures += 1;
                tracing::debug!(%to, %error, "gossip datagram not sent");
            }
        }
        sent.is_ok()
    }
}

/// Datagrams that are thrown away on arrival, for tests and benches.
pub struct SimulatedLoss {
    pub in_1000: u64,
    pub random: Random,
}

pub struct SealedSocket {
    out: Outlet,
    me: Sender,
    opener: Opener,
    senders: Senders,
    codec: Codec,
    probes: mpsc::Sender<Received>,
    pub loss: Option<SimulatedLoss>,
    /// Handshakes of rounds, sent or not.
    begun: u64,
    counters: Arc<GossipCounters>,
    inbound: Box<[u8]>,
}

impl SealedSocket {
    /// `probes` gets what others ask and answer; what finds no room there is as good as lost on the way.
    pub fn new(out: Outlet, me: Sender, opener: Opener, codec: Codec, probes: mpsc::Sender<Received>) -> Self {
        // One byte more than is ever sent tells an oversize datagram from one of full size.
        let inbound = vec![0; MAX_DATAGRAM + 1].into();
        let (senders, counters) = (Senders::default(), Arc::clone(&out.counters));
        Self { out, me, opener, senders, codec, probes, loss: None, begun: 0, counters, inbound }
    }

    fn is_left_out(&mut self, message: &ChitchatMessage) -> bool {
        if !matches!(message, ChitchatMessage::Syn { .. }) {
            return false;
        }
        if self.counters.to_tell.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok() {
            return false;
        }
        self.begun += 1;
        !self.begun.is_multiple_of(self.counters.left_out.load(Relaxed) + 1)
    }

    /// What the datagram in `inbound` leads to. `Ok(None)`: parts of its message are missing.
    fn read(&mut self, length: usize) -> Result<Option<(SocketAddr, ChitchatMessage)>, Refusal> {
        let datagram = self.opener.open(&mut self.inbound[..length])?;
        let strangers = &self.counters.strangers;
        let note =
            |why: &Refusal, sender: &Sender| strangers.note(Instant::now(), *why, sender.address, Some(&sender.node));
        if datagram.sender.node == self.me.node {
            if datagram.sender.address != self.me.address {
                note(&Refusal::OwnName, &datagram.sender);
            }
            return Err(Refusal::OwnName);
        }
        let note_twin = |why: &Refusal| {
            if *why == Refusal::IdTwice {
                note(why, &datagram.sender);
            }
        };
        if datagram.key > 0 {
            self.counters.figures().opened_with_old_key += 1;
        }
        if datagram.part.is_probe() {
            self.senders.refuse_replay(&datagram, Instant::now()).inspect_err(note_twin)?;
            let probe = serde_json::from_slice(datagram.body).map_err(|_| Refusal::Unreadable)?;
            let received = Received { from: datagram.sender, probe };
            self.take_probe(received);
            return Ok(None);
        }
        let taken = self.senders.take(&datagram, Instant::now(), &self.counters).inspect_err(note_twin)?;
        let Some(whole) = taken else { return Ok(None) };
        // The answer goes where the sender says it is, and not where the datagram seems to come from: that is not
        // authenticated.
        let from = datagram.sender.address;
        let mut message = self.codec.decode(&whole.bytes, whole.raw_length)?;
        withhold_the_dead(&mut message, &self.counters.dead.borrow())?;
        Ok(Some((from, message)))
    }

    /// A ping is answered by the task that gossips, so that an answer says that gossip goes on.
    fn take_probe(&mut self, received: Received) {
        if let Probe::Ping { nonce, node } = &received.probe {
            if *node == self.me.node {
                self.out.probe(received.from.address, &Probe::Pong { nonce: *nonce });
            }
            return;
        }
        if self.probes.try_send(received).is_err() {
            tracing::debug!("more probes than are looked at");
        }
    }

    fn refuse(&self, why: Refusal, from: SocketAddr) {
        let so_far = self.counters.refuse(why);
        if matches!(why, Refusal::Forged | Refusal::OtherCluster) {
            self.counters.strangers.note(Instant::now(), why, from, None);
        }
        // Seldom enough to be read, however many there are.
        if so_far.is_power_of_two() {
            let advice = advice(why);
            tracing::warn!(%from, reason = why.as_str(), so_far, "gossip datagram refused: {advice}");
        }
    }
}

fn advice(why: Refusal) -> &'static str {
    match why {
        Refusal::Forged => {
            "it is not sealed with a key of this cluster; if a node of yours sends it, give it the same key"
        }
        Refusal::OtherCluster => "it belongs to a cluster of another name; check this node's and that node's seeds",
        Refusal::Replayed => {
            "it came before, or its sender started again with its clock set back; if that node does not appear, correct \
             its clock and start it again"
        }
        Refusal::Truncated | Refusal::Oversize => "it is not of this program; something else sends to this port",
        Refusal::OwnName => "it bears this node's own id; if another machine has the same id, give it one of its own",
        Refusal::IdTwice => {
            "its sender has the id of a node that started later elsewhere; if both run, give each an id of its own"
        }
        Refusal::Reassembly => "parts of a message were lost on the way; harmless unless it goes on",
        Refusal::Unreadable => "its sender runs another version of mtxfleet; bring both to the same one",
    }
}

#[async_trait]
impl Socket for SealedSocket {
    /// Always `Ok`: what could not be sent is counted, and gossip says it again in the next round.
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        // Gossip remembers a former run of this node as a member of its own, at the same address.
        if to == self.me.address || self.is_left_out(&message) {
            return Ok(());
        }
        let (bytes, raw_length) = self.codec.encode(&message, self.out.sealer.max_body());
        self.out.message(to, bytes, raw_length).await;
        if matches!(message, ChitchatMessage::Ack { .. }) {
            self.counters.handshakes.fetch_add(1, Relaxed);
        }
        Ok(())
    }

    /// Never `Err`. Cancel-safe: between two waits everything is done at once.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let (length, from) = match self.out.socket.recv_from(&mut self.inbound).await {
                Ok(received) => received,
                Err(error) => {
                    self.counters.figures().receive_failures += 1;
                    tracing::debug!(%error, "gossip socket");
                    tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                    continue;
                }
            };
            if self.loss.as_mut().is_some_and(|loss| loss.random.in_1000(loss.in_1000)) {
                continue;
            }
            self.counters.figures().datagrams_in += 1;
            self.counters.figures().bytes_in += length as u64;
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
        let me = Sender { node: "dist-1".parse().unwrap(), address, generation: 1 };
        let sealer = Sealer::new(&cluster, &[7; 32], &me, [0; 16]);
        let (probes, _) = mpsc::channel(1);
        let opener = Opener::new(&cluster, &[[7; 32]]);
        let codec = Codec::new().unwrap();
        (SealedSocket::new(Outlet::new(udp, sealer, Arc::default()), me, opener, codec, probes), address)
    }

    /// Of twelve handshakes that are begun, so many are sent.
    async fn sent_of_twelve(left_out: u64, to_tell: u64) -> u64 {
        let (mut socket, _) = socket().await;
        let (_other, to) = self::socket().await;
        socket.counters.to_tell.store(to_tell, Relaxed);
        socket.counters.left_out.store(left_out, Relaxed);
        let mut sent = 0;
        for _ in 0..12 {
            let before = socket.counters.figures().datagrams_out;
            socket.send(to, syn(30)).await.unwrap();
            sent += u64::from(socket.counters.figures().datagrams_out > before);
        }
        sent
    }

    #[tokio::test]
    async fn handshakes_are_left_out_as_the_pace_says_but_not_those_that_cannot_wait() {
        assert_eq!(sent_of_twelve(0, 0).await, 12);
        assert_eq!(sent_of_twelve(5, 0).await, 2);
        assert_eq!(sent_of_twelve(5, 12).await, 12);
    }
}
