//! Tests configuration reloads against a real HTTP server and a file that changes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_api::{
    EventFeed, HttpServer, HttpSettings, Metrics, ReloadRequest, Snapshot, example,
};
use mtxfleet_config::Config;
use mtxfleet_daemon::auth::AuthService;
use mtxfleet_daemon::reloader::*;
use mtxfleet_daemon::{auth, tokens};
use mtxfleet_node::NodeSettings;
use mtxfleet_node::event::Event;
use mtxfleet_recordings::PlaybackSettings;
use mtxfleet_tls::Identity;
use mtxfleet_wire::{NodeId, ReloadView, Role, UnixMillis};
use reqwest::StatusCode;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};

use crate::command::api::{AgentAccess, NodeArgs};
use crate::command::reload;

const TIMEOUT: Duration = Duration::from_secs(60);

fn text(token: &str, rest: &str) -> String {
    let key = "0f".repeat(32);
    format!(
        "[node]\nid = \"i1\"\nrole = \"ingestion\"\nadvertise = \"10.0.0.7\"\n[cluster]\nname = \"a\"\nkey = \"{key}\"\n{rest}\n\
         [http]\ntoken = \"{token}\"\n"
    )
}

async fn serve(
    config: &Config,
    port: u16,
    shown: watch::Receiver<Arc<Snapshot>>,
    reloads: mpsc::Sender<ReloadRequest>,
) -> std::io::Result<HttpServer> {
    let settings = HttpSettings {
        listen: ([127, 0, 0, 1], port).into(),
        identity: Identity::from_seed(&config.cluster.key.agent_seed()),
        tls: None,
        keys: auth::keys(config, None),
        playback: PlaybackSettings {
            server: None,
            disk: None,
            keeper: Default::default(),
            holders: Default::default(),
            archive: None,
            credentials: config.cluster.key.fleet_credentials(),
            agent_login: auth::agent_credentials(config),
            fetched: Arc::default(),
        },
        workers: None,
        record: PathBuf::new(),
        reloads,
        settings: example::settings_handle(),
    };

    HttpServer::start(
        settings,
        shown,
        mpsc::channel(1).0,
        EventFeed::default(),
        Arc::new(Metrics::default()),
    )
    .await
}

#[tokio::test]
async fn valid_change_applies_immediately_and_invalid_one_is_ignored() {
    mtxfleet_sys::tls::install_crypto();
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("agent.toml");
    let write = |text: String| std::fs::write(&path, text).expect("written");
    write(text("first-0123456789", ""));

    let running = Config::load(&path).expect("valid");

    let id = NodeId::new("i1").expect("valid");
    let (_snapshot, shown) = watch::channel(Arc::new(Snapshot::starting("a", &id, UnixMillis(1))));
    let (reloads, requests) = mpsc::channel(1);
    let agent_credentials = auth::agent_credentials(&running);
    let server = serve(&running, 0, shown, reloads).await.expect("listens");
    let (node, mut events) = mpsc::channel(1);
    let (refused, refusals) = watch::channel(Vec::new());
    let mut reloading = Reloader {
        path: path.clone(),
        reload_hooks: vec![Box::new(auth::reload_hook(&server, &agent_credentials))],
        auth: AuthService::start(&running).await.expect("made"),
        resolver: None,
        fleet_settings: watch::channel(None).1,
        own: watch::channel(Vec::new()).0,
        refused,
        settings: Box::new(|config| NodeSettings {
            minimum: config.cluster.minimum(Role::Ingestion),
            ..mtxfleet_node::test_harness::settings(Role::Ingestion)
        }),
        node,
        running,
    };

    let hangup = signal(SignalKind::hangup()).expect("install the signal handler");
    let until_restart = tokio::spawn(async move { reloading.run(hangup, requests).await });
    let taken = tokio::spawn(async move {
        let mut minima = Vec::new();
        while let Some(Event::Reloaded(settings)) = events.recv().await {
            minima.push(settings.minimum);
            if minima.len() == 2 {
                break;
            }
        }
        minima
    });

    let client = reqwest::Client::new();
    let reload = async |token: &str| {
        let url = format!("http://{}/v1/reload", server.address());
        let answer = client
            .post(url)
            .bearer_auth(token)
            .send()
            .await
            .expect("an answer");
        (
            answer.status(),
            answer.json::<serde_json::Value>().await.expect("JSON"),
        )
    };

    let legacy_authorization = || {
        let request = agent_credentials
            .sign(client.get("http://127.0.0.1/"), false)
            .build()
            .expect("a request");
        request.headers().get("authorization").cloned()
    };
    write(text("second-0123456789", "min_ingestion = 3\n[node.x]"));

    let (status, body) = reload("first-0123456789").await;
    assert_eq!(status, StatusCode::CONFLICT);
    assert!(
        body["error"]
            .as_str()
            .is_some_and(|text| text.contains("node.x: unknown key")),
        "{body}"
    );
    assert_eq!(refusals.borrow()[0].problem, "config_refused");

    write(text(
        "second-0123456789",
        "min_ingestion = 3\n[gossip]\ninterval = \"1s\"\nlisten = \"127.0.0.1:1\"",
    ));

    let (status, body) = reload("first-0123456789").await;
    assert_eq!(
        status,
        StatusCode::OK,
        "the old token works until a valid file replaces it: {body}"
    );
    assert_eq!(
        body["taken"],
        serde_json::json!(["cluster.min_ingestion", "http.token"])
    );
    assert_eq!(
        body["needs_restart"],
        serde_json::json!(["gossip.interval", "gossip.listen"])
    );
    assert_eq!(
        refusals
            .borrow()
            .iter()
            .map(|found| found.problem.as_str())
            .collect::<Vec<_>>(),
        ["restart_needed"]
    );

    assert_eq!(reload("first-0123456789").await.0, StatusCode::UNAUTHORIZED);
    assert_eq!(
        legacy_authorization().expect("a token"),
        "Bearer second-0123456789"
    );

    write(text(
        "second-0123456789",
        "min_ingestion = 4\nstrict = true",
    ));
    rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::HUP)
        .expect("sent");

    let minima = tokio::time::timeout(TIMEOUT, taken)
        .await
        .expect("SIGHUP triggers a reload")
        .expect("ends");
    assert_eq!(minima, [3, 4]);
    assert_eq!(legacy_authorization(), None);

    assert!(!until_restart.is_finished());
    write(text(
        "second-0123456789",
        "min_ingestion = 4\nstrict = true\n[gossip]\ninterval = \"1s\"",
    ));

    let (_, body) = reload("second-0123456789").await;
    assert_eq!(
        (&body["starts_anew"], &body["needs_restart"]),
        (&["gossip.interval"].into(), &serde_json::json!([]))
    );

    tokio::time::timeout(TIMEOUT, until_restart)
        .await
        .expect("the agent restarts")
        .expect("no panic");
}

#[tokio::test]
async fn adopted_token_file_follows_the_fleet_settings() {
    mtxfleet_sys::tls::install_crypto();
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("agent.toml");
    let own = text("first-0123456789", "");
    std::fs::write(&path, &own).expect("written");

    let running = Config::load(&path).expect("valid");
    let config_path = path.clone();
    let fleet_settings = watch::Sender::new(None);
    let mut reloading = Reloader {
        path: path.clone(),
        reload_hooks: vec![Box::new(move |config| {
            tokens::write_secret_files(&config_path, config)
        })],
        auth: AuthService::start(&running).await.expect("made"),
        resolver: None,
        fleet_settings: fleet_settings.subscribe(),
        own: watch::Sender::default(),
        refused: watch::Sender::default(),
        settings: Box::new(|_| mtxfleet_node::test_harness::settings(Role::Ingestion)),
        node: mpsc::channel(1).0,
        running,
    };

    // Remove the section, as `mtxfleet settings adopt` does.
    std::fs::write(&path, own.split("[http]").next().expect("a part")).expect("written");
    for token in ["first-0123456789", "second-0123456789"] {
        fleet_settings.send_replace(Some(format!("http.token = \"{token}\"").into()));
        reloading.reload().await.expect("taken");
    }

    assert_eq!(
        std::fs::read_to_string(path.with_file_name("http.token")).expect("there"),
        "second-0123456789\n"
    );
}

#[tokio::test]
async fn reload_detects_a_remote_agent_restarted_with_a_new_key() {
    mtxfleet_sys::tls::install_crypto();
    let dir = tempfile::tempdir().expect("a directory");
    let token_file = dir.path().join("http.token");
    std::fs::write(&token_file, "first-0123456789").expect("written");

    let with = |key| {
        Config::parse(
            &text("first-0123456789", "").replace("0f", key),
            "agent.toml",
        )
        .expect("valid")
    };
    let old = with("0f");
    let new = with("1e");
    let shown = watch::Sender::new(Arc::new(example::full_snapshot()));
    let (reloads, mut requests) = mpsc::channel(1);
    let asked = serve(&old, 0, shown.subscribe(), reloads.clone())
        .await
        .expect("listens");
    let other = serve(&old, 0, shown.subscribe(), reloads.clone())
        .await
        .expect("listens");
    let node = NodeId::new("d2").expect("valid");
    let address = other.address();
    let show = |config: &Config, started| {
        let mut snapshot = example::full_snapshot();
        snapshot.node.node = node.clone();
        let facts = snapshot.node.facts.as_mut().expect("the node has facts");
        facts.http = format!("http://{address}");
        facts.started = UnixMillis(started);
        facts.tls.agent = Some(Identity::from_seed(&config.cluster.key.agent_seed()).fingerprint());
        snapshot.fleet.members.push(snapshot.node.clone());
        shown.send_replace(Arc::new(snapshot));
    };

    show(&old, 1);
    let restart = async {
        let restart = vec!["cluster.key".to_owned()];
        let view = ReloadView {
            node: node.clone(),
            applied: Vec::new(),
            needs_restart: Vec::new(),
            triggers_restart: restart,
        };
        requests
            .recv()
            .await
            .expect("a reload request")
            .send(Ok(view))
            .expect("waited for");
        tokio::time::sleep(5 * RESTART_DELAY).await;
        drop(other);

        loop {
            tokio::time::sleep(RESTART_DELAY).await;
            if let Ok(_other) =
                serve(&new, address.port(), shown.subscribe(), reloads.clone()).await
            {
                show(&new, 2);
                std::future::pending::<()>().await;
            }
        }
    };

    let access = AgentAccess {
        agent: Some(asked.address().to_string()),
        token_file: Some(token_file),
    };
    tokio::select! {
        done = reload::run(NodeArgs { node: Some(node.clone()), json: false, access }) => done.expect("the agent comes back"),
        () = restart => {}
    }
}
