//! Shares each node's liveness, streams and load with the rest of the fleet. It runs chitchat over
//! a custom encrypted UDP transport and adds a probing failure detector.
//!
//! - [`codec`], [`fragments`] and [`seal`] serialize, split and encrypt outgoing messages. Incoming
//!   datagrams take the reverse path, and nothing is parsed before it is authenticated.
//! - [`publish`] converts this node's report to chitchat values. [`peers`] parses the other nodes'
//!   values into [`Peer`]s, and [`reporting`] sends those to the node.
//! - [`seeds`] finds the first nodes to contact.
//! - [`detector`] and [`silence`] decide when a peer has failed, by sending a [`probe`] directly
//!   and through other nodes.
//! - [`pace`] skips most rounds in a large, idle fleet.

mod codec;
mod counters;
mod detector;
mod fragments;
#[doc(hidden)]
pub mod fuzzing;
mod pace;
mod peers;
mod probe;
mod publish;
mod rejected_senders;
mod replay;
mod reporting;
mod seal;
mod sealed_transport;
mod seeds;
pub mod settings;
mod silence;
mod unseen_dead_nodes;

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig};
use mtxfleet_leader::random::Random;
use mtxfleet_leader::{OwnReport, Peer};
use mtxfleet_wire::{ClusterName, NodeId, StreamReport, UnixMillis};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use counters::{GossipCounters, GossipMetrics, RejectReason};
pub use seeds::{FoundSeeds, InvalidSeed, Seed, SeedSource};

use codec::Codec;
use peers::View;
use publish::{TooLong, encode};
use reporting::report_peers;
use seal::{Opener, Sealer, Sender};
use sealed_transport::{DatagramSender, SealedSocket, SealedTransport, SimulatedLoss};
use seeds::Seeder;

/// The capacity of the queue of received probes. Further probes are dropped.
const PROBE_QUEUE_CAPACITY: usize = 256;
/// The number of peers to which an urgent gossip update is pushed directly. They spread it to the
/// rest of the fleet.
const PUSH_FANOUT: usize = 8;
/// The number of completed handshakes that [`Gossip::flush`] waits for.
const FLUSH_HANDSHAKES: u64 = 3;
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct GossipSettings {
    /// The cluster name. Datagrams from other clusters are rejected even if they use the same key.
    pub cluster: ClusterName,
    pub node: NodeId,
    /// The UDP address to listen on. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// The address at which other nodes reach this node. Port 0 means the listening port.
    pub advertise: SocketAddr,
    /// The cluster keys. The first key encrypts, and any key can decrypt. To rotate a key, first
    /// give every node both keys with the old one first. Then move the new key to the front on each
    /// node, and finally remove the old key.
    pub keys: Vec<[u8; 32]>,
    /// The seeds, as `host:port` or SRV names. See [`Seed`].
    pub seeds: Vec<String>,
    /// The time between gossip rounds. The default is 200 ms.
    pub interval: Duration,
    /// The threshold of chitchat's phi accrual failure detector. A node above it is not chosen as a
    /// gossip partner. The default is 8. It does not affect which nodes are suspected to have
    /// failed, because probes decide that.
    pub phi: f64,
    /// A node that has been unresponsive for this long is forgotten. The default is 15 minutes.
    pub dead_node_grace: Duration,
    /// The interval at which seed names are resolved again.
    pub seed_refresh: Duration,
    /// Simulated packet loss for tests and benchmarks, in received datagrams per thousand.
    pub lose_in_1000: u32,
}

impl std::fmt::Debug for GossipSettings {
    /// Omits the keys, which are secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GossipSettings")
            .field("cluster", &self.cluster)
            .field("node", &self.node)
            .field("listen", &self.listen)
            .field("advertise", &self.advertise)
            .field("keys", &self.keys.len())
            .field("seeds", &self.seeds)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    #[error("gossip has no key; set the 32-byte cluster key that all nodes share")]
    NoKey,
    #[error("other nodes cannot reach {0}; advertise this machine's own address for gossip")]
    Unreachable(SocketAddr),
    #[error(
        "gossip cannot listen on UDP {address}; choose another address or port, or stop the \
         process that uses it"
    )]
    Bind {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error(transparent)]
    Seed(#[from] InvalidSeed),
    #[error("gossip cannot start: {0}")]
    Start(String),
    /// The value was not published. Other nodes keep this node's previous value for the key.
    #[error("the {key} report was not gossiped: it has {bytes} bytes, and the limit is {max}", max = mtxfleet_wire::MAX_GOSSIP_VALUE)]
    TooLong { key: &'static str, bytes: usize },
}

/// This node's gossip membership. Dropping it stops gossip immediately, as a crash would.
pub struct Gossip {
    handle: Arc<ChitchatHandle>,
    counters: Arc<GossipCounters>,
    found_seeds: FoundSeeds,
    round: Duration,
    listening: SocketAddr,
    advertised: SocketAddr,
    /// The background tasks, which are aborted when this is dropped.
    tasks: JoinSet<()>,
}

impl Gossip {
    /// Joins the fleet without waiting for any seed.
    ///
    /// `generation` is the start time and must increase with each start of a node, because peers
    /// reject an older generation once they have seen a newer one.
    ///
    /// The receiver yields the list of all other nodes whenever one of them changes, at most ten
    /// times a second. A slow reader gets the newest list. The channel closes if gossip stops
    /// because of a bug.
    ///
    /// # Errors
    /// Returns a [`GossipError`] and leaves no tasks running.
    pub async fn start(
        settings: GossipSettings,
        generation: UnixMillis,
    ) -> Result<(Self, mpsc::Receiver<Vec<Peer>>), GossipError> {
        let seeds: Vec<Seed> = settings
            .seeds
            .iter()
            .map(|seed| seed.parse())
            .collect::<Result<_, _>>()?;
        let first_key = settings.keys.first().ok_or(GossipError::NoKey)?;
        let bind = |source| GossipError::Bind {
            address: settings.listen,
            source,
        };
        let socket = UdpSocket::bind(settings.listen).await.map_err(bind)?;
        let listening = socket.local_addr().map_err(bind)?;
        let mut advertised = settings.advertise;

        if advertised.port() == 0 {
            advertised.set_port(listening.port());
        }
        if advertised.ip().is_unspecified() {
            return Err(GossipError::Unreachable(advertised));
        }

        let counters = Arc::new(GossipCounters::default());
        let me = Sender {
            node: settings.node.clone(),
            address: advertised,
            generation: generation.0,
        };
        let nonces = u64::from_le_bytes(random_bytes()?);
        let sealer = Sealer::new(&settings.cluster, first_key, &me, random_bytes()?);
        let out = DatagramSender::new(socket, sealer, Arc::clone(&counters));
        let opener = Opener::new(&settings.cluster, &settings.keys);
        let codec = Codec::new().map_err(|error| {
            GossipError::Start(format!("cannot allocate the zstd context: {error}"))
        })?;
        let (probes_in, probes) = mpsc::channel(PROBE_QUEUE_CAPACITY);
        let mut sealed = SealedSocket::new(out.clone(), me.clone(), opener, codec, probes_in);
        let in_1000 = settings.lose_in_1000.into();

        sealed.loss = (in_1000 > 0).then(|| SimulatedLoss {
            in_1000,
            random: Random::new(nonces),
        });

        let transport = SealedTransport(Mutex::new(Some(sealed)));
        let handle =
            chitchat::spawn_chitchat(chitchat_config(&settings, &me), Vec::new(), &transport)
                .await
                .map_err(|error| GossipError::Start(format!("{error:#}")))?;
        let handle = Arc::new(handle);

        let found_seeds = FoundSeeds::default();
        let seeder = Seeder {
            seeds,
            found: found_seeds.clone(),
            me: advertised,
            round: settings.interval,
            refresh: settings.seed_refresh,
            counters: Arc::clone(&counters),
        };
        let view = View::new(
            settings.node,
            generation.0,
            settings.interval,
            nonces,
            Arc::clone(&counters),
        );

        let (to_node, peers) = mpsc::channel(1);
        let mut tasks = JoinSet::new();
        tasks.spawn(seeder.run(Arc::clone(&handle)));
        tasks.spawn(report_peers(
            Arc::clone(&handle),
            view,
            probes,
            out,
            to_node,
        ));

        let round = settings.interval;
        Ok((
            Self {
                handle,
                counters,
                found_seeds,
                round,
                listening,
                advertised,
                tasks,
            },
            peers,
        ))
    }

    /// Returns the listening address, including the actual port if port 0 was requested.
    pub const fn listening(&self) -> SocketAddr {
        self.listening
    }

    /// Returns the address that is advertised to other nodes.
    pub const fn advertised(&self) -> SocketAddr {
        self.advertised
    }

    pub fn metrics(&self) -> GossipMetrics {
        self.counters.snapshot()
    }

    /// Returns the live counters, which can outlive this value.
    pub fn counters(&self) -> Arc<GossipCounters> {
        Arc::clone(&self.counters)
    }

    /// Returns the seeds that are contacted in addition to the configured ones.
    pub const fn found_seeds(&self) -> &FoundSeeds {
        &self.found_seeds
    }

    /// Publishes one part of this node's report.
    ///
    /// # Errors
    /// Returns [`GossipError::TooLong`] if the value exceeds the size limit.
    pub async fn set(&self, report: OwnReport) -> Result<(), GossipError> {
        let (key, value) = match report {
            OwnReport::Facts(facts) => (publish::FACTS, Some(encode(&facts))),
            OwnReport::Load(load) => (publish::LOAD, Some(encode(&load))),
            OwnReport::Drain(drain) => (publish::DRAIN, drain.as_ref().map(encode)),
            OwnReport::Moves(moves) => (publish::MOVES, moves.as_ref().map(encode)),
            OwnReport::Plan(plan) => (publish::PLAN, Some(encode(&plan))),
            OwnReport::Obeyed(plan) => (publish::PLAN, plan.as_deref().map(encode)),
            OwnReport::Decisions(decisions) => (publish::DECISIONS, Some(encode(&decisions))),
            OwnReport::Controls(controls) => (publish::CONTROLS, Some(encode(&controls))),
            OwnReport::Settings(settings) => (publish::SETTINGS, Some(encode(&settings))),
            OwnReport::Terms(terms) => (publish::TERMS, Some(encode(&terms))),
            OwnReport::Cameras(cameras) => (publish::CAMERAS, Some(encode(&cameras))),
            OwnReport::Streams(streams) => {
                self.set_streams(&streams).await;
                return Ok(());
            }
        };

        let value = value.transpose().map_err(|TooLong(bytes)| {
            self.counters.metrics().oversize_values += 1;
            GossipError::TooLong { key, bytes }
        })?;
        let is_new = set(
            self.handle.chitchat().lock().await.self_node_state(),
            key,
            value,
        );
        self.counters.has_updates.fetch_or(
            is_new && ![publish::LOAD, publish::DECISIONS].contains(&key),
            Relaxed,
        );
        Ok(())
    }

    /// Publishes all of this node's streams, spread over several gossip values (shards).
    ///
    /// If a shard is too large, some of its streams are published without all their legs. Returns
    /// the number of such streams.
    pub async fn set_streams(&self, streams: &[StreamReport]) -> usize {
        let (shards, truncated) = publish::encode_streams(streams);
        self.counters.metrics().streams_not_gossiped = truncated as u64;
        let chitchat = self.handle.chitchat();
        let mut chitchat = chitchat.lock().await;
        let state = chitchat.self_node_state();
        for (key, value) in publish::STREAMS.iter().zip(shards) {
            self.counters
                .has_updates
                .fetch_or(set(state, key, value), Relaxed);
        }
        truncated
    }

    /// Stops gossip without announcing a departure. Other nodes see this node as unresponsive until
    /// it returns.
    pub async fn stop(mut self) {
        self.tasks.shutdown().await;
        let ended = self.handle.termination_watcher();
        if self.handle.initiate_shutdown().is_err()
            || tokio::time::timeout(STOP_TIMEOUT, ended).await.is_err()
        {
            self.handle.abort();
        }
    }

    /// Gossips with several peers immediately, so that the latest values spread without waiting for
    /// the next round. Returns the number of peers contacted.
    pub async fn push(&self) -> usize {
        let peers: Vec<SocketAddr> = {
            let chitchat = self.handle.chitchat();
            let chitchat = chitchat.lock().await;
            let me = chitchat.self_chitchat_id();

            // Prefer peers that chitchat considers live. For the first few rounds it considers none
            // live, so fall back to the others.
            let live: HashSet<&ChitchatId> = chitchat.live_nodes().collect();
            let (sure, unsure): (Vec<_>, Vec<_>) = chitchat
                .node_states()
                .keys()
                .filter(|id| *id != me)
                .partition(|id| live.contains(id));
            let others = sure.into_iter().chain(unsure);
            others
                .map(|id| id.gossip_advertise_addr)
                .take(PUSH_FANOUT)
                .collect()
        };

        self.counters
            .urgent_handshakes
            .fetch_add(peers.len() as u64, Relaxed);
        peers
            .iter()
            .take_while(|peer| self.handle.gossip(**peer).is_ok())
            .count()
    }

    /// Waits until a few peers have been sent this node's latest values in a completed handshake.
    /// Returns false if there are no peers, or after [`STOP_TIMEOUT`].
    pub async fn flush(&self) -> bool {
        let handshakes = || self.counters.handshakes.load(Relaxed);
        let before = handshakes();
        let flushed = async {
            let mut ticks = tokio::time::interval(FLUSH_POLL_INTERVAL);
            let mut again = Instant::now();
            let mut enough = FLUSH_HANDSHAKES;
            while handshakes() - before < enough {
                if Instant::now() >= again {
                    again = Instant::now() + self.round;
                    enough = match self.push().await {
                        0 => return false,
                        contacted => FLUSH_HANDSHAKES.min(contacted as u64),
                    };
                }
                ticks.tick().await;
            }

            true
        };

        tokio::time::timeout(STOP_TIMEOUT, flushed)
            .await
            .unwrap_or(false)
    }

    /// Leaves the fleet permanently. Other nodes remove this node without suspecting it first.
    /// Waits until the announcement has been sent.
    pub async fn leave(self) {
        self.handle
            .chitchat()
            .lock()
            .await
            .self_node_state()
            .set(publish::LEFT, "");
        if !self.flush().await {
            tracing::warn!(
                "could not confirm that other nodes received this node's departure; they may \
                 report it as unresponsive"
            );
        }

        self.stop().await;
    }
}

impl std::fmt::Debug for Gossip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gossip")
            .field("advertised", &self.advertised)
            .finish_non_exhaustive()
    }
}

fn random_bytes<const N: usize>() -> Result<[u8; N], GossipError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|error| GossipError::Start(format!("cannot generate random numbers: {error}")))?;
    Ok(bytes)
}

/// Sets or deletes a value and returns whether it changed. chitchat does not resend an unchanged
/// value.
fn set(state: &mut chitchat::NodeState, key: &str, value: Option<String>) -> bool {
    let before = state.max_version();
    match value {
        Some(value) => state.set(key, value),
        None if state.contains_key(key) => state.delete(key),
        None => {}
    }
    state.max_version() != before
}

fn chitchat_config(settings: &GossipSettings, me: &Sender) -> ChitchatConfig {
    ChitchatConfig {
        chitchat_id: ChitchatId::new(me.node.as_str(), me.generation, me.address),
        cluster_id: settings.cluster.to_string(),
        gossip_interval: settings.interval,
        listen_addr: settings.listen,
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: settings.phi,
            // chitchat's phi failure detector assumes this heartbeat interval until it has samples.
            // With the default of 5 s, a crash would take 5 to 8 s to detect, regardless of the
            // gossip interval.
            initial_interval: settings.interval,
            // Ignore long gaps when estimating a node's heartbeat rate, because they come from
            // outages.
            max_interval: settings.interval * 10,
            dead_node_grace_period: settings.dead_node_grace,
            ..FailureDetectorConfig::default()
        },
        // Tombstones of deleted keys can be kept this long, because they are small and few (18
        // keys). A node that is unreachable for longer would miss a tombstone, but its peers have
        // forgotten it by then.
        marked_for_deletion_grace_period: settings.dead_node_grace,
        catchup_callback: None,
        // This predicate only filters chitchat's watch channel of live nodes, which is unused here.
        // Without the filter, chitchat would copy the state of all nodes in every round that
        // changes any of them.
        extra_liveness_predicate: Some(Box::new(|_| false)),
    }
}

#[cfg(test)]
#[path = "tests/released.rs"]
mod released_tests;
#[cfg(test)]
#[path = "tests/simulation/mod.rs"]
mod simulation;
