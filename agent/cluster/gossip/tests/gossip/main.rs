//! Integration tests that run several gossip nodes in one process over loopback UDP. They are a
//! separate test binary because they measure time, and tests in the same binary run concurrently.

mod detection;
mod hostile;
mod membership;
mod reports;

use std::cell::Cell;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mtxfleet_gossip::{Gossip, GossipError, GossipSettings, RejectReason};
use mtxfleet_leader::{OwnReport, Peer};
use mtxfleet_test_support::notes::skipped;
use mtxfleet_wire::{
    Bitrate, ClusterName, DrainId, DrainReport, Leg, LegId, LoadReport, NodeFacts, NodeId, Phase,
    Role, ServerHealth, StreamName, StreamReport, UnixMillis, WorkerId,
};
use tokio::net::UdpSocket;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

const KEY: [u8; 32] = [1; 32];

/// The timeout for waits whose duration is not under test.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns port 0 on a loopback address that belongs to the calling test's thread.
///
/// Nodes keep sending to the port of a stopped peer. On a shared address, another test could be
/// given that port, and the two fleets would merge.
fn own_address() -> SocketAddr {
    static NEXT_HOST: AtomicU8 = AtomicU8::new(1);
    thread_local! {
        static HOST: u8 = NEXT_HOST.fetch_add(1, Relaxed);
    }
    HOST.with(|host| ([127, 127, 0, *host], 0).into())
}

fn settings(node: &str, seeds: &[SocketAddr]) -> GossipSettings {
    GossipSettings {
        cluster: ClusterName::new("fleet").unwrap(),
        node: NodeId::new(node).unwrap(),
        listen: own_address(),
        advertise: own_address(),
        keys: vec![KEY],
        seeds: seeds.iter().map(SocketAddr::to_string).collect(),
        interval: Duration::from_millis(200),
        phi: 8.0,
        dead_node_grace: Duration::from_secs(900),
        seed_refresh: Duration::from_secs(30),
        lose_in_1000: 0,
    }
}

/// Limits the number of fleets that run concurrently. More would slow each other down.
static FLEET_PERMITS: Semaphore = Semaphore::const_new(2);

/// A gossip node and its latest list of peers.
struct Node {
    gossip: Gossip,
    inbox: mpsc::Receiver<Vec<Peer>>,
    peers: Vec<Peer>,
    _permit: Option<SemaphorePermit<'static>>,
}

impl Node {
    async fn start(settings: GossipSettings) -> Self {
        static GENERATION: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(1);
        let generation = UnixMillis(GENERATION.fetch_add(1, Relaxed));
        let (gossip, inbox) = Gossip::start(settings, generation).await.unwrap();
        Self {
            gossip,
            inbox,
            peers: Vec::new(),
            _permit: None,
        }
    }

    /// Waits until the peer list satisfies `condition`.
    async fn until(&mut self, what: &str, bound: Duration, condition: impl Fn(&[Peer]) -> bool) {
        let wait = async {
            while !condition(&self.peers) {
                self.peers = self.inbox.recv().await.expect("gossip is running");
            }
        };
        if timeout(bound, wait).await.is_err() {
            let known: Vec<_> = self
                .peers
                .iter()
                .map(|peer| (&peer.node, peer.alive))
                .collect();
            panic!(
                "not within {bound:?}: {what}; known: {known:?}; {:?}",
                self.gossip.metrics()
            );
        }
    }

    async fn assert_no_suspects_for(&mut self, time: Duration, others: usize) {
        let mut suspected = None;
        let (_, stall) = with_longest_stall(timeout(time, async {
            while suspected.is_none() {
                let peers = self.inbox.recv().await.expect("gossip is running");
                suspected = (alive(&peers) < others).then_some(peers);
            }
        }))
        .await;
        assert!(
            suspected.is_none() || stall.is_starved(),
            "{stall:?}; suspected: {suspected:?}"
        );
    }

    fn peer(&self, node: &str) -> Option<&Peer> {
        find(&self.peers, node)
    }
}

fn find<'a>(peers: &'a [Peer], node: &str) -> Option<&'a Peer> {
    peers.iter().find(|peer| peer.node.as_str() == node)
}

fn alive(peers: &[Peer]) -> usize {
    peers.iter().filter(|peer| peer.alive).count()
}

fn load(cameras: u32) -> LoadReport {
    LoadReport {
        server: ServerHealth::Up,
        cameras: Some(cameras),
        outbound: Some(Bitrate(1)),
        cpu: Some(0.5),
        capacity: Bitrate(1_000_000_000),
        redis: Some(true),
        sampled: UnixMillis(1),
        ..LoadReport::unknown()
    }
}

fn facts(zone: &str) -> NodeFacts {
    NodeFacts {
        zone: zone.into(),
        rtsp: "127.0.0.1:8554".into(),
        http: "http://127.0.0.1:9000".into(),
        version: "0.1.0".into(),
        started: UnixMillis(1),
        ..NodeFacts::minimal(Role::Distribution)
    }
}

fn stream(name: &str, legs: usize) -> StreamReport {
    let leg = |n| Leg {
        worker: WorkerId::new(format!("worker-{n}-at-a-site-with-a-long-name")).unwrap(),
        leg: LegId::new(uuid::Uuid::new_v4().to_string()).unwrap(),
    };
    StreamReport {
        name: StreamName::new(name).unwrap(),
        owned: false,
        pushed: false,
        ready: true,
        flowing: true,
        since: UnixMillis(1),
        continues_from: None,
        claim: 0,
        legs: (0..legs).map(leg).collect(),
        readers: 3,
        hls: false,
        bitrate: Some(Bitrate(4_000_000)),
    }
}

/// Starts the nodes `n1` to `n<count>`, with `n1` as the seed of the others.
async fn fleet(count: usize) -> Vec<Node> {
    let permit = FLEET_PERMITS.acquire().await.ok();
    let mut nodes = vec![Node {
        _permit: permit,
        ..Node::start(settings("n1", &[])).await
    }];
    let seed = nodes[0].gossip.advertised();
    for number in 2..=count {
        nodes.push(Node::start(settings(&format!("n{number}"), &[seed])).await);
    }
    nodes
}

async fn all_see_all(nodes: &mut [Node]) {
    let others = nodes.len() - 1;
    on_all(nodes, async |node| {
        node.until("all others alive", TIMEOUT, |peers| alive(peers) == others)
            .await
    })
    .await;
}

async fn on_all(nodes: &mut [Node], check: impl AsyncFn(&mut Node)) {
    futures::future::join_all(nodes.iter_mut().map(|node| check(node))).await;
}

/// The longest scheduling delays observed during a test.
#[derive(Debug, Clone, Copy)]
struct Stall {
    /// The delay on the test's runtime, which also runs the nodes.
    here: Duration,
    /// The delay on an otherwise idle thread.
    machine: Duration,
}

impl Stall {
    /// Whether the machine was so overloaded that a missed heartbeat proves nothing.
    fn is_starved(self) -> bool {
        self.machine > Duration::from_millis(150)
    }
}

/// Runs `work` and measures the longest scheduling delays in the meantime.
async fn with_longest_stall<T>(work: impl Future<Output = T>) -> (T, Stall) {
    const STEP: Duration = Duration::from_millis(10);
    let late = |before: Instant| before.elapsed().saturating_sub(STEP);
    let (ended, ends) = std::sync::mpsc::channel::<()>();
    let thread = std::thread::spawn(move || {
        let mut longest = Duration::ZERO;
        loop {
            let before = Instant::now();
            if ends.recv_timeout(STEP) != Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
                return longest;
            }
            longest = longest.max(late(before));
        }
    });

    let mut here = Duration::ZERO;
    let watch = async {
        loop {
            let before = Instant::now();
            tokio::time::sleep(STEP).await;
            here = here.max(late(before));
        }
    };
    let result = tokio::select! {
        result = work => result,
        () = watch => unreachable!("the monitor never returns"),
    };

    drop(ended);
    (
        result,
        Stall {
            here,
            machine: thread.join().unwrap(),
        },
    )
}

/// Asserts that `took` is within `goal`, allowing for a stall at each of a few steps. The check is
/// skipped on an overloaded machine. The detector's simulation checks its timing in virtual time.
#[track_caller]
fn assert_within(goal: Duration, took: Duration, stall: Stall) {
    println!("took {took:?} of {goal:?} ({stall:?})");
    if stall.is_starved() {
        let place = std::panic::Location::caller();
        let what = format!("the time limit at {}:{}", place.file(), place.line());
        return skipped(
            &what,
            &format!("this machine was too busy (it took {took:?}; {stall:?})"),
        );
    }

    assert!(
        took <= goal + stall.here.max(stall.machine) * 4,
        "took {took:?} of {goal:?} ({stall:?})"
    );
}
