//! Tests the event loop with real adapters on loopback, but without any peers or MediaMTX.

use std::path::Path;

use mtxfleet_api::EventFeed;
use mtxfleet_config::ClusterKey;
use mtxfleet_gossip::{Gossip, GossipSettings};
use mtxfleet_leader::OwnReport;
use mtxfleet_mediamtx::{MediaMtx, MediaMtxSettings, RemovedPaths, Warmer, WarmerSettings};
use mtxfleet_node::test_harness::settings;
use mtxfleet_state_dir::availability_file::AvailabilityFile;
use mtxfleet_state_dir::state_dir::{StateDir, Writer};
use mtxfleet_state_dir::state_file::StateFile;
use mtxfleet_sys::agent_credentials::AgentCredentials;
use mtxfleet_wire::{Role, UnixMillis};

use super::adapters::{Api, Events, Files, Fleet, Server};
use super::*;
use crate::adapter::diagnostics::{self, Diagnostics};
use crate::adapter::forwarder::Forwarder;
use crate::adapter::inventory;
use crate::adapter::stable_names::{self, NameMonitor};
use crate::adapter::system::MachineSampler;
use crate::adapter::webhook::Webhooks;

/// Builds an event loop that keeps its state in `dir`. Its peer channel is closed, as it would be
/// after the gossip task panicked.
async fn test_event_loop(dir: &Path) -> (EventLoop, Vec<Effect>) {
    mtxfleet_sys::tls::install_crypto();
    let clock = Clock::start();
    let node_settings = settings(Role::Ingestion);
    let id = node_settings.id.clone();
    let here = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    let gossip = GossipSettings {
        cluster: "lab".parse().expect("valid"),
        node: id.clone(),
        listen: here,
        advertise: here,
        keys: vec![[1; 32]],
        seeds: Vec::new(),
        interval: Duration::from_millis(200),
        phi: 8.0,
        dead_node_grace: Duration::from_secs(900),
        seed_refresh: Duration::from_secs(30),
        lose_in_1000: 0,
    };

    let (gossip, _) = Gossip::start(gossip, UnixMillis(1)).await.expect("starts");
    let api = url::Url::parse("http://127.0.0.1:9").expect("valid");
    let mediamtx = MediaMtxSettings {
        api,
        credentials: None,
        timeout: Duration::from_secs(1),
    };
    let mediamtx = Arc::new(MediaMtx::new(mediamtx).expect("valid"));
    let state_dir = StateDir::open(
        dir,
        Writer {
            node: id.clone(),
            instance: None,
        },
    )
    .expect("made");

    let starting = Snapshot::starting("lab", &id, UnixMillis(1));
    let counters = gossip.counters();
    let advertised = gossip.advertised();
    let nothing = std::iter::empty();
    let diagnostics = Diagnostics::watch(
        id.clone(),
        counters,
        here.to_string(),
        advertised,
        nothing,
        Vec::new(),
        diagnostics::lookup,
    );

    let fleet = Fleet {
        facts: node_settings.facts.clone(),
        gossip,
        peers: mpsc::channel(1).1,
        registry: None,
        registry_events: None,
        cloud: None,
        resolver: None,
        balancers: Vec::new(),
        polls: mpsc::channel(1).1,
        names: NameMonitor::follow(
            watch::channel(Default::default()).1,
            here.ip(),
            stable_names::system_resolver,
        ),
    };

    let server = Server {
        removed_paths: RemovedPaths::start(
            Arc::clone(&mediamtx),
            StateFile::open(&state_dir, "paths.json").expect("opened"),
            Default::default(),
        ),
        mediamtx,
        warmer: Warmer::new(WarmerSettings {
            rtsp: "127.0.0.1:9".to_owned(),
            tls_only_at: Arc::default(),
            credentials: None,
            node: id,
            max: 1,
        }),
        pulls: None,
        inventory: inventory::InventoryReader::for_registry(
            "/nowhere".into(),
            ClusterKey::new([1; 32]),
        ),
        machine: MachineSampler::new(None),
        restart_command: Vec::new(),
        checked: mpsc::channel(1).0,
    };

    let api = Api {
        requests: mpsc::channel(1).1,
        feed: EventFeed::default(),
        webhooks: Webhooks::default(),
        recordings_fetched: Arc::default(),
        archive: None,
        forwarder: Forwarder {
            client: reqwest::Client::new(),
            agent_credentials: AgentCredentials {
                token: String::new(),
                legacy_token: watch::Sender::new(None),
                certificates: Vec::new(),
            },
        },
    };

    let files = Files {
        drain: StateFile::open(&state_dir, "drain.json").expect("opened"),
        terms: StateFile::open(&state_dir, "terms.json").expect("opened"),
        controls: StateFile::open(&state_dir, "controls.json").expect("opened"),
        roster: StateFile::open(&state_dir, "roster.json").expect("opened"),
        availability: AvailabilityFile::new(&state_dir),
    };
    let snapshot = watch::channel(Arc::new(starting)).0;
    let adapters = Adapters {
        fleet,
        server,
        api,
        files,
        diagnostics,
        snapshot,
        events: Events::new(),
    };

    let now = Now {
        mono: clock.mono(),
        wall: Clock::wall(),
    };
    let (node, first) = Node::start(node_settings, None, now);
    (
        EventLoop::new(
            clock,
            "lab".to_owned(),
            node,
            adapters,
            watch::channel(Pace::Normal).0,
        ),
        first,
    )
}

#[tokio::test]
async fn agent_exits_with_an_error_when_gossip_stops() {
    let dir = tempfile::tempdir().expect("a directory");
    let (agent, first) = test_event_loop(dir.path()).await;
    let run = agent.run(first, std::future::pending());
    let ended = tokio::time::timeout(Duration::from_secs(20), run)
        .await
        .expect("it ends");
    assert_eq!(ended, Err(GossipEnded));
}

#[tokio::test]
async fn worker_reports_are_batched_and_saved_before_other_effects() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut agent, ..) = test_event_loop(dir.path()).await;
    // Persisting "no drain" removes the file, which makes the write observable.
    let file = dir.path().join("drain.json");
    let reported = || {
        [
            Effect::Persist(None),
            Effect::Publish(OwnReport::Drain(None)),
        ]
    };
    std::fs::write(&file, "").expect("written");

    for _ in 0..300 {
        agent.perform(reported().into()).await;
    }
    assert!(file.exists(), "a report alone must not trigger a write");

    agent.save().await;
    assert!(!file.exists());

    std::fs::write(&file, "").expect("written");
    agent
        .perform(
            reported()
                .into_iter()
                .chain([Effect::SetPace(Pace::Normal)])
                .collect(),
        )
        .await;
    assert!(!file.exists());
}
