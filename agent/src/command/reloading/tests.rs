//! Tests configuration reloads against a real HTTP server and a file that changes.

use std::time::Duration;

use mtxfleet_tls::Identity;
use mtxfleet_wire::{NodeId, Role, UnixMillis};
use reqwest::StatusCode;
use tokio::signal::unix::{SignalKind, signal};

use super::*;
use crate::command::api::{AgentAccess, OfNode};
use crate::command::{logins, reload, tokens};
use crate::edge::http::{EventFeed, HttpServer, HttpSettings, Metrics, PlaybackSettings, Snapshot, example};

const LIMIT: Duration = Duration::from_secs(60);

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
    reloads: mpsc::Sender<ReloadOrder>,
) -> std::io::Result<HttpServer> {
    let settings = HttpSettings {
        listen: ([127, 0, 0, 1], port).into(),
        identity: Identity::of(&config.cluster.key.agent_seed()),
        tls: None,
        keys: logins::keys(config, None),
        playback: PlaybackSettings {
            server: None,
            folder: None,
            archive: None,
            credentials: config.cluster.key.fleet_credentials(),
            agent_login: logins::agent_login(config),
            fetched: Arc::default(),
        },
        workers: None,
        record: PathBuf::new(),
        reloads,
        settings: example::settings_handle(),
    };
    HttpServer::start(settings, shown, mpsc::channel(1).0, EventFeed::default(), Arc::new(Metrics::default())).await
}

#[tokio::test]
async fn a_changed_file_is_in_force_at_once_and_a_wrong_one_changes_nothing() {
    crate::edge::tls::install_crypto();
    let folder = tempfile::tempdir().expect("a directory");
    let path = folder.path().join("agent.toml");
    let write = |text: String| std::fs::write(&path, text).expect("written");
    write(text("first-0123456789", ""));
    let running = Config::load(&path).expect("valid");

    let id = NodeId::new("i1").expect("valid");
    let (_snapshot, shown) = watch::channel(Arc::new(Snapshot::starting("a", &id, UnixMillis(1))));
    let (reloads, orders) = mpsc::channel(1);
    let agent_login = logins::agent_login(&running);
    let server = serve(&running, 0, shown, reloads).await.expect("listens");
    let (node, mut events) = mpsc::channel(1);
    let (refused, refusals) = watch::channel(Vec::new());
    let mut reloading = Reloading {
        path: path.clone(),
        followers: vec![Box::new(logins::follower(&server, &agent_login))],
        logins: Logins::start(&running).await.expect("made"),
        resolver: None,
        fleets: watch::channel(None).1,
        own: watch::channel(Vec::new()).0,
        refused,
        settings: Box::new(|config| NodeSettings {
            minimum: config.cluster.minimum(Role::Ingestion),
            ..crate::node::driven::settings(Role::Ingestion)
        }),
        node,
        running,
    };
    let hangup = signal(SignalKind::hangup()).expect("install the signal handler");
    let until_anew = tokio::spawn(async move { reloading.run(hangup, orders).await });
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
        let answer = client.post(url).bearer_auth(token).send().await.expect("an answer");
        (answer.status(), answer.json::<serde_json::Value>().await.expect("JSON"))
    };
    let shown_to_older = || {
        let request = agent_login.sign(client.get("http://127.0.0.1/"), false).build().expect("a request");
        request.headers().get("authorization").cloned()
    };
    write(text("second-0123456789", "min_ingestion = 3\n[node.x]"));
    let (status, body) = reload("first-0123456789").await;
    assert_eq!(status, StatusCode::CONFLICT);
    assert!(body["error"].as_str().is_some_and(|text| text.contains("node.x: unknown key")), "{body}");
    assert_eq!(refusals.borrow()[0].problem, "config_refused");

    write(text("second-0123456789", "min_ingestion = 3\n[gossip]\ninterval = \"1s\"\nlisten = \"127.0.0.1:1\""));
    let (status, body) = reload("first-0123456789").await;
    assert_eq!(status, StatusCode::OK, "the old token works until a valid file replaces it: {body}");
    assert_eq!(body["taken"], serde_json::json!(["cluster.min_ingestion", "http.token"]));
    assert_eq!(body["needs_restart"], serde_json::json!(["gossip.interval", "gossip.listen"]));
    assert_eq!(refusals.borrow().iter().map(|found| found.problem.as_str()).collect::<Vec<_>>(), ["restart_needed"]);
    assert_eq!(reload("first-0123456789").await.0, StatusCode::UNAUTHORIZED);
    assert_eq!(shown_to_older().expect("a token"), "Bearer second-0123456789");

    write(text("second-0123456789", "min_ingestion = 4\nstrict = true"));
    rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::HUP).expect("sent");
    let minima = tokio::time::timeout(LIMIT, taken).await.expect("SIGHUP triggers a reload").expect("ends");
    assert_eq!(minima, [3, 4]);
    assert_eq!(shown_to_older(), None);

    assert!(!until_anew.is_finished());
    write(text("second-0123456789", "min_ingestion = 4\nstrict = true\n[gossip]\ninterval = \"1s\""));
    let (_, body) = reload("second-0123456789").await;
    assert_eq!((&body["starts_anew"], &body["needs_restart"]), (&["gossip.interval"].into(), &serde_json::json!([])));
    tokio::time::timeout(LIMIT, until_anew).await.expect("the agent restarts").expect("no panic");
}

#[tokio::test]
async fn a_token_that_has_become_the_fleets_is_written_down_when_it_is_replaced() {
    crate::edge::tls::install_crypto();
    let folder = tempfile::tempdir().expect("a directory");
    let path = folder.path().join("agent.toml");
    let own = text("first-0123456789", "");
    std::fs::write(&path, &own).expect("written");
    let (running, beside) = (Config::load(&path).expect("valid"), path.clone());
    let fleets = watch::Sender::new(None);
    let mut reloading = Reloading {
        path: path.clone(),
        followers: vec![Box::new(move |config| tokens::write_down(&beside, config))],
        logins: Logins::start(&running).await.expect("made"),
        resolver: None,
        fleets: fleets.subscribe(),
        own: watch::Sender::default(),
        refused: watch::Sender::default(),
        settings: Box::new(|_| crate::node::driven::settings(Role::Ingestion)),
        node: mpsc::channel(1).0,
        running,
    };
    // Remove the section, as `mtxfleet settings adopt` does.
    std::fs::write(&path, own.split("[http]").next().expect("a part")).expect("written");
    for token in ["first-0123456789", "second-0123456789"] {
        fleets.send_replace(Some(format!("http.token = \"{token}\"").into()));
        reloading.reload().await.expect("taken");
    }
    assert_eq!(std::fs::read_to_string(path.with_file_name("http.token")).expect("there"), "second-0123456789\n");
}

#[tokio::test]
async fn another_node_that_starts_anew_with_a_new_cluster_key_is_seen_to_be_back() {
    crate::edge::tls::install_crypto();
    let folder = tempfile::tempdir().expect("a directory");
    let token_file = folder.path().join("http.token");
    std::fs::write(&token_file, "first-0123456789").expect("written");
    let with = |key| Config::parse(&text("first-0123456789", "").replace("0f", key), "agent.toml").expect("valid");
    let (old, new) = (with("0f"), with("1e"));
    let (shown, (reloads, mut orders)) = (watch::Sender::new(Arc::new(example::full_snapshot())), mpsc::channel(1));
    let asked = serve(&old, 0, shown.subscribe(), reloads.clone()).await.expect("listens");
    let other = serve(&old, 0, shown.subscribe(), reloads.clone()).await.expect("listens");
    let (node, address) = (NodeId::new("d2").expect("valid"), other.address());
    let show = |config: &Config, started| {
        let mut snapshot = example::full_snapshot();
        snapshot.node.node = node.clone();
        let facts = snapshot.node.facts.as_mut().expect("the node has facts");
        (facts.http, facts.started) = (format!("http://{address}"), UnixMillis(started));
        facts.tls.agent = Some(Identity::of(&config.cluster.key.agent_seed()).fingerprint());
        snapshot.fleet.members.push(snapshot.node.clone());
        shown.send_replace(Arc::new(snapshot));
    };
    show(&old, 1);
    let starts_anew = async {
        let starts_anew = vec!["cluster.key".to_owned()];
        let view = ReloadView { node: node.clone(), taken: Vec::new(), needs_restart: Vec::new(), starts_anew };
        orders.recv().await.expect("a reload request").send(Ok(view)).expect("waited for");
        tokio::time::sleep(5 * TO_ANSWER).await;
        drop(other);
        loop {
            tokio::time::sleep(TO_ANSWER).await;
            if let Ok(_other) = serve(&new, address.port(), shown.subscribe(), reloads.clone()).await {
                show(&new, 2);
                std::future::pending::<()>().await;
            }
        }
    };
    let access = AgentAccess { agent: Some(asked.address().to_string()), token_file: Some(token_file) };
    tokio::select! {
        done = reload::run(OfNode { node: Some(node.clone()), json: false, access }) => done.expect("the agent comes back"),
        () = starts_anew => {}
    }
}
