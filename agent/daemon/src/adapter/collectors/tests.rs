//! Tests the combined `/metrics` output of all components against the reference page, alerts and
//! dashboard.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_api::example::{full_snapshot, node};
use mtxfleet_api::{EventFeed, HttpServer, HttpSettings, Keys, Snapshot};
use mtxfleet_auth::Authenticator;
use mtxfleet_cloud::CloudStats;
use mtxfleet_config::webhook::WebhookSettings;
use mtxfleet_config_reader::Secret;
use mtxfleet_config_reader::section::{self, Section};
use mtxfleet_leader::cloud::{CloudCall, CloudResponse};
use mtxfleet_leader::scaler::LaunchTimes;
use mtxfleet_mediamtx::Credentials;
use mtxfleet_recordings::PlaybackSettings;
use mtxfleet_sys::agent_credentials::AgentCredentials;
use mtxfleet_sys::tls::install_crypto;
use mtxfleet_wire::{MemberView, NodeId, StreamName, StreamReport, UnixMillis};
use tokio::sync::{mpsc, watch};

use super::*;
use crate::adapter::stable_names::NameMonitor;
use crate::adapter::webhook::Webhooks;

mod alerts;

fn cloud_with_every_metric() -> Arc<CloudStats> {
    let stats = CloudStats::default();
    let group = serde_json::from_str(
        r#"{"role": "ingestion", "desired": 1, "min": 1, "max": 1, "instances": []}"#,
    );
    stats.called(
        &CloudCall::Describe,
        &Ok(CloudResponse::Group(group.expect("a group"))),
    );

    let instance = mtxfleet_wire::InstanceId::new("i-1").expect("valid");
    let second = Some(Duration::from_secs(1));
    stats.launched(&[LaunchTimes {
        instance,
        joined: second,
        serving: second,
        first_reader: None,
    }]);
    Arc::new(stats)
}

/// Returns `/metrics` with every collector except those of gossip, the resolver and the agent
/// check.
async fn every_metric() -> String {
    let mut snapshot = full_snapshot();
    snapshot
        .node
        .load
        .as_mut()
        .expect("a load report")
        .rebalancing = Some(Box::new(mtxfleet_wire::RebalancingReport {
        capacity: mtxfleet_wire::Amounts([1.0; 4]),
        ..Default::default()
    }));
    every_metric_of(&snapshot).await
}

async fn every_metric_of(snapshot: &Snapshot) -> String {
    install_crypto();
    let metrics = Arc::new(Metrics::default());
    let playback = PlaybackSettings {
        server: None,
        disk: None,
        keeper: Default::default(),
        holders: Default::default(),
        archive: None,
        credentials: Credentials {
            user: "fleet".to_owned(),
            password: "secret".to_owned(),
        },
        agent_login: AgentCredentials {
            token: "agent".to_owned(),
            legacy_token: watch::Sender::new(None),
            certificates: Vec::new(),
        },
        fetched: Arc::default(),
    };

    let settings = HttpSettings {
        listen: ([127, 0, 0, 1], 0).into(),
        identity: mtxfleet_tls::Identity::from_seed(&[1; 32]),
        tls: None,
        keys: Keys {
            operators: vec!["secret".to_owned()],
            ..Keys::default()
        },
        playback,
        workers: None,
        record: PathBuf::from("/nowhere"),
        reloads: mpsc::channel(1).0,
        settings: mtxfleet_api::example::settings_handle(),
    };

    let (_shown, snapshots) = watch::channel(Arc::new(snapshot.clone()));
    let server = HttpServer::start(
        settings,
        snapshots,
        mpsc::channel(1).0,
        EventFeed::default(),
        Arc::clone(&metrics),
    );
    let server = server.await.expect("it listens");
    let refused = reqwest::Client::new()
        .delete(format!("http://{}/v1/drain", server.address()))
        .send()
        .await;

    assert_eq!(refused.expect("answered").status(), 401, "no token");
    metrics.register_collector(Arc::new(mtxfleet_registry::RegistryStats::default()).collector());
    metrics.register_collector(cloud_with_every_metric().collector());

    let hook = WebhookSettings {
        url: "http://127.0.0.1:9/".parse().expect("a URL"),
        secret: Secret::new(format!("whsec_{}", "A".repeat(32))),
        events: Vec::new(),
    };
    let webhooks = Webhooks::default();
    webhooks.follow(&[hook]);
    metrics.register_collector(webhooks.collector());

    let read = |root: Section<'_>| mtxfleet_auth::settings::access(&root.table("access"), false);
    let access =
        section::read("[[access.user]]\nwatch = [\"*\"]\n", "agent.toml", read).expect("good");
    let authenticator = Arc::new(Authenticator::new(access.as_ref(), Vec::new()).expect("made"));
    metrics.register_collector(authenticator.collector());

    let names = NameMonitor::follow(
        watch::channel((vec!["live.example".to_owned()], Vec::new())).1,
        [10, 0, 0, 7].into(),
        || Err("none".to_owned()),
    );
    metrics.register_collector(names.collector());
    metrics.render(snapshot)
}

#[tokio::test]
async fn scrape_with_1000_streams_is_small() {
    let mut snapshot = full_snapshot();
    let node = node();
    let member = snapshot.node.clone();
    let stream = |n: usize| StreamName::new(format!("site-{}/camera-{n}", n / 10)).expect("valid");
    let of = |n| StreamReport {
        name: stream(n),
        ..snapshot.streams[0].1[0].clone()
    };
    let line = |n| mtxfleet_wire::AvailabilityLine {
        of: mtxfleet_wire::AvailabilitySubject::Stream(stream(n).to_string()),
        ..snapshot.availability.lines[0].clone()
    };
    let streams = (0..1_000).map(of).collect();
    let lines = (0..1_000).map(line).collect();

    snapshot.availability = Arc::new(mtxfleet_wire::AvailabilityView {
        at: UnixMillis(1),
        lines,
    });
    snapshot.streams = vec![(node, streams)];

    let named = |n| MemberView {
        node: NodeId::new(format!("node-{n}")).expect("valid"),
        ..member.clone()
    };
    snapshot.fleet.members.extend((0..100).map(named));
    let length = every_metric_of(&snapshot).await.len();
    assert!((10_000..300_000).contains(&length), "{length} bytes");
}

#[tokio::test]
async fn every_metric_is_documented_and_follows_naming_conventions() {
    let page = include_str!("../../../../../docs/ref/metrics.md");
    let text = every_metric().await;
    let types: Vec<(&str, &str)> = text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
        .collect();
    assert!(types.len() > 30, "{text}");

    for (name, kind) in &types {
        assert!(
            page.contains(&format!("| `{name}` | {kind} |")),
            "{name} ({kind}) is missing from docs/ref/metrics.md"
        );
        assert_eq!(name.ends_with("_total"), *kind == "counter", "{name}");
    }
}
