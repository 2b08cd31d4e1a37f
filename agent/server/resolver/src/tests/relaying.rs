//! Tests of which requests the resolver passes to the relay, and of how it supervises the relay.
//! Relays run as tasks here. The media path is tested in `mtxfleet-fanout`, and real processes in
//! the soak test `source`.

use std::path::Path;

use tempfile::TempDir;
use tokio::task::JoinHandle;

use super::*;
use crate::relay::{self, Launch, Lifetime};

/// A node's state directory, with the relays that were started in it.
pub(super) struct Machine {
    dir: TempDir,
    relays: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl Machine {
    pub(super) fn new() -> Self {
        // The name makes the path too long for a Unix socket.
        Self {
            dir: tempfile::Builder::new()
                .prefix(&"x".repeat(120))
                .tempdir()
                .unwrap(),
            relays: Arc::default(),
        }
    }

    /// Starts the resolver of an agent in relay mode, which runs the executable `program`.
    pub(super) async fn agent(&self, program: &'static str, max_streams: usize) -> Resolver {
        let dir = self.dir.path().to_owned();
        let relays = Arc::clone(&self.relays);
        let launch: Launch = Box::new(move || {
            relays
                .lock()
                .unwrap()
                .push(start_relay(&dir, program, Lifetime::WhileNeeded));
            Box::pin(std::future::pending())
        });
        let settings = RelaySettings {
            dir: self.dir.path().to_owned(),
            program: program.to_owned(),
            launch,
        };
        let resolver = start(|_| {}).await.with_relay(settings);

        resolver.relay(Some(max_streams));
        wait_for("a relay", async || resolver.relay_failure().is_none()).await;
        resolver
    }

    /// Waits until the relays match `expected`, which has one flag per relay in start order: true
    /// if it is running, false if it has exited.
    async fn wait_running(&self, expected: &[bool]) {
        let running = || {
            self.relays
                .lock()
                .unwrap()
                .iter()
                .map(|relay| !relay.is_finished())
                .collect::<Vec<_>>()
        };
        wait_for("the expected relays", async || running() == expected).await;
    }
}

fn start_relay(dir: &Path, program: &str, lifetime: Lifetime) -> JoinHandle<()> {
    let dir = dir.to_owned();
    let program = program.to_owned();
    tokio::spawn(async move { relay::run(&dir, program, lifetime).await.unwrap() })
}

/// Requests `cam1` from an owner that never responds. Returns the connections of the client and of
/// the owner.
async fn open_stream(resolver: &Resolver) -> (TcpStream, TcpStream) {
    let (server, at) = unresponsive_owner().await;
    resolver.set_owners(vec![owner("cam1", "i1", &at)]);
    let mut client = connect(resolver).await;
    client.write_all(describe("cam1").as_bytes()).await.unwrap();
    (client, server.accept().await.unwrap().0)
}

/// Starts a mock owner that accepts connections and never responds.
async fn unresponsive_owner() -> (tokio::net::TcpListener, String) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap().to_string();
    (listener, at)
}

#[tokio::test]
async fn relay_reads_from_the_owner_as_a_pull_of_this_node() {
    let machine = Machine::new();
    let resolver = machine.agent("v1", 10).await;
    let (server, at) = unresponsive_owner().await;
    resolver.set_owners(vec![owner("site/cam1", "i1", &at)]);

    let mut client = connect(&resolver).await;
    client
        .write_all(describe("site/cam1").as_bytes())
        .await
        .unwrap();

    let (mut leg, _) = server.accept().await.unwrap();
    let asked = answer(&mut leg).await;
    assert!(
        asked.starts_with("DESCRIBE rtsp://") || asked.starts_with("OPTIONS rtsp://"),
        "{asked}"
    );
    assert!(asked.contains("/site/cam1?pull=d1&leg="), "{asked}");

    wait_for("the count", async || {
        resolver.counters()
            == ResolverCounters {
                relayed: 1,
                ..Default::default()
            }
    })
    .await;
    assert!(
        !resolver.carries_streams(),
        "a relayed stream must not keep the agent from restarting itself"
    );
}

#[tokio::test]
async fn stream_without_an_owner_times_out_in_relay_mode_too() {
    let machine = Machine::new();
    let resolver = machine.agent("v1", 10).await;
    assert!(
        ask(&mut connect(&resolver).await, &describe("cam1"))
            .await
            .starts_with("RTSP/1.0 404 Not Found")
    );
    assert_eq!(
        resolver.counters(),
        ResolverCounters {
            unknown: 1,
            held: 1,
            ..Default::default()
        }
    );

    // The relay never reads from this node either, under any of its names.
    let itself = resolver.local_addr().to_string();
    resolver.set_owners(vec![
        owner("a", "d1", "127.10.0.1:1"),
        owner("b", "i1", "127.10.0.9:8554"),
        owner("c", "i2", &itself),
    ]);

    for stream in ["a", "b", "c"] {
        assert!(
            ask(&mut connect(&resolver).await, &describe(stream))
                .await
                .starts_with("RTSP/1.0 404")
        );
    }

    assert_eq!(
        (resolver.counters().own, resolver.counters().relayed),
        (3, 0)
    );
}

#[tokio::test]
async fn streams_beyond_the_limit_are_redirected() {
    let machine = Machine::new();
    let resolver = machine.agent("v1", 2).await;
    let (_server, at) = unresponsive_owner().await;
    resolver.set_owners(
        ["a", "b", "c"]
            .map(|stream| owner(stream, "i1", &at))
            .into(),
    );

    let mut relayed = Vec::new();
    for stream in ["a", "b"] {
        let mut client = connect(&resolver).await;
        client.write_all(describe(stream).as_bytes()).await.unwrap();
        relayed.push(client);
    }

    wait_for("two relayed", async || resolver.counters().relayed == 2).await;
    let found = ask(&mut connect(&resolver).await, &describe("c")).await;
    assert!(
        found.contains(&format!("\r\nLocation: rtsp://{at}/c?{PULL_QUERY}\r\n")),
        "{found}"
    );
    assert_eq!(resolver.counters().relay_full, 1);
    // Relayed connections do not count towards the resolver's connection limit.
    drop(relayed);
}

#[tokio::test]
async fn stream_of_an_unpinned_tls_only_owner_is_redirected() {
    let machine = Machine::new();
    let resolver = machine.agent("v1", 10).await;
    resolver.set_owners(vec![through_tls("cam1", "i1", "127.10.0.1:8322")]);
    let found = ask(&mut connect(&resolver).await, &describe("cam1")).await;
    assert!(
        found.contains(&format!(
            "\r\nLocation: rtsps://127.10.0.1:8322/cam1?{PULL_QUERY}\r\n"
        )),
        "{found}"
    );

    // The owner is unreachable, so the request first waits for another owner, and is counted in
    // `held`.
    assert_eq!(
        resolver.counters(),
        ResolverCounters {
            redirects: 1,
            held: 1,
            ..Default::default()
        }
    );
}

#[tokio::test]
async fn garbage_is_refused_before_and_after_a_stream_is_relayed() {
    let machine = Machine::new();
    let resolver = machine.agent("v1", 10).await;
    let (_server, at) = unresponsive_owner().await;
    resolver.set_owners(vec![owner("cam1", "i1", &at)]);

    let mut client = connect(&resolver).await;
    client
        .write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        .await
        .unwrap();
    assert!(answer(&mut client).await.starts_with("RTSP/1.0 400"));
    assert_eq!(resolver.counters().refused_garbage, 1);

    let mut client = connect(&resolver).await;
    let mut bytes = describe("cam1").into_bytes();
    bytes.extend(std::iter::repeat_n(b'x', 100_000));

    // The server may close the connection before everything is written.
    let _ = client.write_all(&bytes).await;
    while !is_closed(&mut client).await {}
}

#[tokio::test]
async fn relay_outlives_the_agent_and_is_adopted_by_the_next_one() {
    let machine = Machine::new();
    let first = machine.agent("v1", 1).await;
    let _stream = open_stream(&first).await;
    drop(first);

    let second = machine.agent("v1", 1).await;
    machine.wait_running(&[true]).await;
    // The first agent's stream still takes the only slot.
    second.set_owners(vec![owner("cam2", "i1", &owner_with_all_streams().await)]);
    assert!(
        ask(&mut connect(&second).await, &describe("cam2"))
            .await
            .starts_with("RTSP/1.0 302")
    );
}

#[tokio::test]
async fn relay_without_an_agent_exits_when_its_last_stream_ends() {
    let machine = Machine::new();
    drop(machine.agent("v1", 10).await);
    machine.wait_running(&[false]).await;
    let resolver = machine.agent("v1", 10).await;
    let stream = open_stream(&resolver).await;
    drop(resolver);
    tokio::time::sleep(Duration::from_millis(200)).await;
    machine.wait_running(&[false, true]).await;
    drop(stream);
    machine.wait_running(&[false, false]).await;
}

#[tokio::test]
async fn relay_of_another_executable_is_replaced_but_keeps_what_it_cannot_hand_over() {
    let machine = Machine::new();
    let old = machine.agent("v1", 10).await;
    let stream = open_stream(&old).await;
    drop(old);

    let new = machine.agent("v2", 10).await;
    wait_for("two relays", async || {
        new.relayed().is_some_and(|(processes, _)| processes == 2)
    })
    .await;
    drop(stream);
    machine.wait_running(&[false, true]).await;
}

#[tokio::test]
async fn relay_that_runs_as_a_service_is_preferred_and_waits_for_the_next_agent() {
    let machine = Machine::new();
    let resolver = machine.agent("v1", 10).await;
    let service = start_relay(machine.dir.path(), "v0", Lifetime::Service);
    machine.wait_running(&[false]).await;
    drop(resolver);
    let _resolver = machine.agent("v2", 10).await;
    machine.wait_running(&[false]).await;
    assert!(!service.is_finished());
}

#[tokio::test]
async fn crashed_relay_is_restarted_and_an_idle_one_stops_in_redirect_mode() {
    let machine = Machine::new();
    let resolver = machine.agent("v1", 10).await;
    machine.relays.lock().unwrap()[0].abort();
    machine.wait_running(&[false, true]).await;
    wait_for("the new relay", async || resolver.relay_failure().is_none()).await;
    resolver.relay(None);
    machine.wait_running(&[false, false]).await;
    wait_for("no relay metrics", async || resolver.relayed().is_none()).await;
    assert_eq!(resolver.relay_failure(), None);
}

#[tokio::test]
async fn streams_are_redirected_and_the_reason_is_reported_if_the_relay_cannot_start() {
    let dir = tempfile::tempdir().unwrap();
    for (dir, reason) in [
        (dir.path().to_owned(), "out of memory"),
        (dir.path().join("a/b"), "cannot use the directory"),
    ] {
        let launch: Launch = Box::new(|| Box::pin(async { "out of memory".to_owned() }));
        let resolver = start(|_| {}).await.with_relay(RelaySettings {
            dir,
            program: "v1".to_owned(),
            launch,
        });
        resolver.relay(Some(10));
        resolver.set_owners(vec![owner("cam1", "i1", &owner_with_all_streams().await)]);
        assert!(
            ask(&mut connect(&resolver).await, &describe("cam1"))
                .await
                .starts_with("RTSP/1.0 302")
        );
        assert!(
            resolver
                .relay_failure()
                .is_some_and(|why| why.contains(reason)),
            "{:?}",
            resolver.relay_failure()
        );
    }
}

#[tokio::test]
async fn only_a_client_with_the_required_credentials_is_relayed() {
    let machine = Machine::new();
    let resolver = machine.agent("v1", 10).await;
    let right = settings().credentials;
    resolver.require_credentials([right.clone()]);
    resolver.set_owners(vec![owner("cam1", "i1", &owner_with_all_streams().await)]);

    let with = |login: &Credentials| {
        describe("cam1").replace("CSeq", &format!("Authorization: {}\r\nCSeq", login.basic()))
    };
    let mut client = connect(&resolver).await;
    assert!(
        ask(&mut client, &describe("cam1"))
            .await
            .starts_with("RTSP/1.0 401")
    );

    let wrong = Credentials {
        password: "secreT".to_owned(),
        ..right.clone()
    };
    assert!(
        ask(&mut client, &with(&wrong))
            .await
            .starts_with("RTSP/1.0 302")
    );
    client.write_all(with(&right).as_bytes()).await.unwrap();
    wait_for("relayed", async || resolver.counters().relayed == 1).await;
}
