//! Tests the agent-check responder over raw TCP and against the real HAProxy.

use std::collections::{HashMap, HashSet};

use mediamtx_config::{DistributionFrontends, Frontend, Server};
use mtxfleet_state_dir::state_dir::{StateDir, Writer};
use mtxfleet_test_support::real_server::{Process, WAIT_TIMEOUT, find, free_address, wait_for};
use tokio::net::UnixStream;

use super::*;

const DRAIN: BackendState = BackendState::Drain;

fn settings() -> AgentCheckSettings {
    AgentCheckSettings {
        listen: "127.0.0.1:0".parse().unwrap(),
        ready_reported: BTreeSet::new(),
    }
}

async fn start(state: BackendState) -> (AgentCheck, mpsc::Receiver<Poll>) {
    start_with(settings(), state).await
}

async fn start_with(
    settings: AgentCheckSettings,
    state: BackendState,
) -> (AgentCheck, mpsc::Receiver<Poll>) {
    let (sender, polls) = mpsc::channel(128);
    let check = AgentCheck::start(settings, sender).await.unwrap();
    check.set_state(state);
    (check, polls)
}

async fn next(polls: &mut mpsc::Receiver<Poll>) -> Poll {
    tokio::time::timeout(WAIT_TIMEOUT, polls.recv())
        .await
        .expect("a poll in time")
        .expect("the responder is running")
}

/// Sends `sent` as a poller would, and returns the response.
async fn poll(check: &AgentCheck, sent: &[u8]) -> String {
    let mut stream = TcpStream::connect(check.local_addr()).await.unwrap();
    let _ = stream.write_all(sent).await;
    let mut answer = Vec::new();
    // If the responder closes with unread input, this side sees a reset after the response.
    while matches!(stream.read_buf(&mut answer).await, Ok(1..)) {}
    String::from_utf8(answer).unwrap()
}

#[tokio::test]
async fn balancer_in_a_self_sufficient_zone_gets_a_low_weight() {
    let (check, _polls) = start(BackendState::Up { weight: 100 }).await;
    let response_for = async |name: &str| {
        poll(
            &check,
            format!("{name}/distribution_rtsp/dist-1\nweight 100\n").as_bytes(),
        )
        .await
    };
    assert_eq!(response_for("lb-1.zone-b").await, "ready up 100%\n");

    check.set_served(["zone-b".to_owned()].into());
    assert_eq!(response_for("lb-1.zone-b").await, "ready up 1%\n");
    for other in ["lb-1", "lb-1.zone-a", "zone-b", "lb-zone-b"] {
        assert_eq!(response_for(other).await, "ready up 100%\n", "{other}");
    }
    check.set_state(DRAIN);
    assert_eq!(response_for("lb-1.zone-b").await, "drain\n");
}

#[tokio::test]
async fn states_use_haproxy_syntax() {
    let (check, _polls) = start(DRAIN).await;
    let up = BackendState::Up { weight: 70 };
    // The response starts with `ready`, which clears a drain in HAProxy, for a while after a load
    // balancer first polls or has received `drain`.
    for (state, expected) in [
        (up, "ready up 70%\n"),
        (up, "up 70%\n"),
        (BackendState::Down, "down\n"),
        (up, "up 70%\n"),
        (BackendState::Drain, "drain\n"),
        (up, "ready up 70%\n"),
    ] {
        check.set_state(state);
        if expected.starts_with("up") {
            for _ in 0..24 {
                poll(&check, b"lb1\n").await;
            }
        }

        assert_eq!(poll(&check, b"lb1\nweight 100\n").await, expected);
        assert_eq!(
            poll(&check, b"lb1 weight 100").await,
            expected,
            "a server added at runtime"
        );
        assert_eq!(
            poll(&check, b"lb1\n").await,
            expected.replace("70%", "100%"),
            "a server with the default weight of 1"
        );
    }
}

#[tokio::test]
async fn poll_is_reported_with_poller_and_state() {
    let (check, mut polls) = start(DRAIN).await;
    for (sent, poller) in [
        (&b"lb1/rtsp\n"[..], "lb1/rtsp"),
        (b"  lb1 rtsp \r\nmore\n", "lb1 rtsp"),
        (b"without an end", "without an end"),
        (b"lb1/rtsp weight 100", "lb1/rtsp"),
        (b"", "127.0.0.1"),
        (b" \n", "127.0.0.1"),
        (b"\x00\xff\x1b[31m", "\u{fffd}\u{fffd}\u{fffd}[31m"),
    ] {
        assert_eq!(poll(&check, sent).await, "drain\n");
        let from = [127, 0, 0, 1].into();
        assert_eq!(
            next(&mut polls).await,
            Poll {
                cameras: None,
                poller: poller.to_owned(),
                state: DRAIN,
                from,
                balancer: None
            }
        );
    }

    assert_eq!(poll(&check, &[b'x'; 10_000]).await, "drain\n");
    assert_eq!(next(&mut polls).await.poller, "x".repeat(MAX_LINE));
    assert_eq!(
        check.counters(),
        AgentCheckCounters {
            answered: 8,
            ..Default::default()
        }
    );
}

#[tokio::test]
async fn players_learn_of_a_drain_and_do_not_count_as_balancers() {
    let (check, mut polls) = start(BackendState::Up { weight: 100 }).await;
    // Make the request longer than the first read, as HAProxy's requests are.
    let ask = |path: &str| {
        format!(
            "GET {path} HTTP/1.1\r\nHost: live\r\nCookie: {}\r\n\r\n",
            "x".repeat(MAX_LINE)
        )
    };
    for (state, leaves) in [
        (BackendState::Up { weight: 100 }, "false"),
        (BackendState::Drain, "true"),
        (BackendState::Down, "true"),
        (BackendState::Ready { weight: 100 }, "false"),
    ] {
        check.set_state(state);
        let answer = poll(&check, ask("/mtxfleet/leaving?mtxfleet=dist-1").as_bytes()).await;
        assert!(
            answer.starts_with("HTTP/1.1 200 OK\r\n")
                && answer.ends_with(&format!("\r\n\r\n{leaves}")),
            "{answer}"
        );
    }

    for (page, shown) in [
        ("https://0.0.0.0:9888", Some(9888)),
        ("javascript://0.0.0.0:1", Some(9888)),
        ("http://[::]:1", Some(1)),
    ] {
        poll(
            &check,
            ask(&format!("/mtxfleet/leaving?page={page}")).as_bytes(),
        )
        .await;
        assert_eq!(
            check.player_page().borrow().map(|(_, page)| page.at.port()),
            shown,
            "{page}"
        );
    }

    assert!(
        poll(&check, ask("/mtxfleet/player.js").as_bytes())
            .await
            .contains("window.mtxfleet")
    );
    assert!(
        poll(&check, ask("/v1/drain").as_bytes())
            .await
            .starts_with("HTTP/1.1 404 ")
    );
    assert_eq!(
        polls.try_recv().ok(),
        None,
        "a drain must not wait for players"
    );
}

#[tokio::test]
async fn early_poll_waits_for_the_first_state() {
    let (sender, mut polls) = mpsc::channel(1);
    let check = AgentCheck::start(settings(), sender).await.unwrap();
    let set_later = async {
        tokio::time::sleep(GREETING_TIMEOUT * 2).await;
        check.set_state(DRAIN);
    };
    assert_eq!(tokio::join!(poll(&check, b"lb1\n"), set_later).0, "drain\n");
    assert_eq!(next(&mut polls).await.state, DRAIN);
}

#[tokio::test]
async fn poll_in_progress_gets_the_new_state() {
    let (check, mut polls) = start(BackendState::Up { weight: 100 }).await;
    let mut stream = TcpStream::connect(check.local_addr()).await.unwrap();
    stream.write_all(b"lb1").await.unwrap();
    check.set_state(DRAIN);
    stream.write_all(b"\n").await.unwrap();

    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert_eq!(
        (answer.as_str(), next(&mut polls).await.state),
        ("drain\n", DRAIN)
    );
}

#[tokio::test]
async fn idle_or_aborted_pollers_do_not_block_the_responder() {
    let (check, mut polls) = start(DRAIN).await;
    for _ in 0..20 {
        drop(TcpStream::connect(check.local_addr()).await.unwrap());
    }
    let _idle: Vec<_> =
        futures::future::join_all((0..20).map(|_| TcpStream::connect(check.local_addr()))).await;
    assert_eq!(poll(&check, b"lb1\n").await, "drain\n");
    while next(&mut polls).await.poller != "lb1" {}
}

#[tokio::test]
async fn connections_are_limited_and_the_limit_recovers() {
    let (check, _polls) = start(DRAIN).await;
    let many =
        futures::future::join_all((0..300).map(|_| TcpStream::connect(check.local_addr()))).await;
    wait_for("refusals", async || check.counters().refused > 0).await;
    drop(many);
    wait_for("an answer", async || {
        poll(&check, b"lb1\n").await == "drain\n"
    })
    .await;
}

#[tokio::test]
async fn dropped_report_is_counted_and_the_poller_still_answered() {
    let (sender, _polls) = mpsc::channel(1);
    let check = AgentCheck::start(settings(), sender).await.unwrap();
    check.set_state(DRAIN);
    for _ in 0..3 {
        assert_eq!(poll(&check, b"lb1\n").await, "drain\n");
    }

    wait_for("the counts", async || check.counters().answered == 3).await;
    assert_eq!(check.counters().unreported, 2);
    let taken = AgentCheckSettings {
        listen: check.local_addr(),
        ..settings()
    };
    let error = AgentCheck::start(taken, mpsc::channel(1).0)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains(&check.local_addr().to_string())
            && error.contains("balancer.haproxy.agent_check"),
        "{error}"
    );
}

/// An HAProxy process with a generated configuration, plus two backends as earlier releases
/// generated them.
///
/// Those two do not send `HAS_WEIGHTS`, which tells the agent that it may reply with weight
/// percentages. Only one of them sends its name to the agent.
struct Haproxy {
    dir: tempfile::TempDir,
    _process: Process,
}

/// The generated backends, whose servers have a weight of 100. The `EARLIER` backends use HAProxy's
/// default weight of 1.
const RENDERED: [&str; 2] = ["ingestion", "distribution_rtsp"];
const EARLIER: [&str; 2] = ["earlier", "plain"];

/// A server's state, from a row of `show stat`.
#[derive(Debug, PartialEq, Eq)]
struct State {
    status: String,
    weight: String,
}

impl Haproxy {
    async fn start(check: &AgentCheck) -> Option<Self> {
        let program = find("haproxy", "agent-checks by the real HAProxy")?;
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("stats");
        let server = healthy_server().await;
        let agent = check.local_addr();
        let frontend = || Frontend {
            bind: free_address(),
            servers: vec![Server::new("d1", server, agent)],
        };
        let rendered = mediamtx_config::Haproxy {
            stats_socket: Some(socket.display().to_string()),
            agent_interval: Duration::from_millis(300),
            ingestion: Some(frontend()),
            distribution: Some(DistributionFrontends::rtsp_only(frontend())),
            ..mediamtx_config::Haproxy::new("lb1")
        };

        let options = format!(
            "check agent-check agent-addr {} agent-port {} agent-inter 300ms",
            agent.ip(),
            agent.port()
        );
        let config = format!(
            "{}\nbackend earlier\n  mode tcp\n  server d1 {server} {options} agent-send \"lb1/earlier\\n\"\n\
             backend plain\n  mode tcp\n  server d1 {server} {options}\n",
            rendered.render().unwrap()
        );
        let file = dir.path().join("haproxy.cfg");
        std::fs::write(&file, config).unwrap();

        let process = Process::start(
            program.to_str().unwrap(),
            &["-db", "-f", file.to_str().unwrap()],
        );
        wait_for("HAProxy's socket", async || {
            UnixStream::connect(&socket).await.is_ok()
        })
        .await;
        Some(Self {
            dir,
            _process: process,
        })
    }

    async fn command(&self, command: &str) -> String {
        let mut stream = UnixStream::connect(self.dir.path().join("stats"))
            .await
            .unwrap();
        stream
            .write_all(format!("{command}\n").as_bytes())
            .await
            .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    /// Returns a column of `show stat` for the backend's only server.
    async fn column(&self, backend: &str, name: &str) -> String {
        let stat = self.command("show stat").await;
        let header = stat.lines().next().unwrap().trim_start_matches("# ");
        let index = header.split(',').position(|column| column == name).unwrap();
        let row = stat
            .lines()
            .find(|line| line.starts_with(&format!("{backend},d1,")))
            .unwrap();
        row.split(',').nth(index).unwrap().to_owned()
    }

    async fn state(&self, backend: &str) -> State {
        State {
            status: self.column(backend, "status").await,
            weight: self.column(backend, "weight").await,
        }
    }

    async fn becomes(&self, status: &str, weight: &str) {
        for (backends, weight) in [(RENDERED, weight), (EARLIER, "1")] {
            for backend in backends {
                let what = format!("{backend} {status} with weight {weight}");
                let expected = State {
                    status: status.to_owned(),
                    weight: weight.to_owned(),
                };
                wait_for(&what, async || self.state(backend).await == expected).await;
            }
        }
    }
}

/// Starts a mock RTSP server that passes the health checks of the generated configuration.
async fn healthy_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(b"RTSP/1.0 200 OK\r\n\r\n").await;
        }
    });
    address
}

#[tokio::test]
async fn haproxy_applies_each_state_and_backends_poll_under_their_own_names() {
    let (check, mut polls) = start(BackendState::Up { weight: 100 }).await;
    let Some(haproxy) = Haproxy::start(&check).await else {
        return;
    };

    let mut seen = HashSet::new();
    for _ in 0..30 {
        let poll = next(&mut polls).await;
        let is_first = seen.insert(poll.poller);
        assert!(
            !is_first || poll.state == BackendState::Ready { weight: 100 },
            "{:?}",
            poll.state
        );
    }

    let names = [
        "lb1/ingestion/d1",
        "lb1/distribution_rtsp/d1",
        "lb1/earlier",
        "127.0.0.1",
    ];
    assert_eq!(seen, HashSet::from(names.map(str::to_owned)));

    haproxy.becomes("UP", "100").await;
    check.set_state(BackendState::Up { weight: 10 });
    haproxy.becomes("UP", "10").await;
    check.set_state(BackendState::Drain);
    haproxy.becomes("DRAIN (agent)", "10").await;

    // The response `ready` ends a drain that the agent set in HAProxy. A plain `up` leaves an
    // operator's manual drain in place, even after the agent restarts.
    let file = state_file(haproxy.dir.path());
    check.persist_to(state_file(haproxy.dir.path()));

    let up = BackendState::Up { weight: 60 };
    check.set_state(up);
    haproxy.becomes("UP", "60").await;
    wait_for("all pollers to receive ready", async || {
        file.load()
            .unwrap()
            .is_some_and(|known: BTreeSet<_>| known.len() == 4)
    })
    .await;

    for backend in RENDERED.into_iter().chain(EARLIER) {
        haproxy
            .command(&format!("set server {backend}/d1 state drain"))
            .await;
    }

    let again = AgentCheckSettings {
        listen: check.local_addr(),
        ready_reported: file.load().unwrap().unwrap(),
    };
    drop((check, polls));
    wait_for("its port", async || {
        TcpListener::bind(again.listen).await.is_ok()
    })
    .await;

    let up = BackendState::Up { weight: 70 };
    let (check, mut polls) = start_with(again, up).await;
    tokio::time::timeout(WAIT_TIMEOUT, wait_for_two_polls(&mut polls, up))
        .await
        .expect("every backend keeps polling");
    haproxy.becomes("DRAIN (agent)", "70").await;
    check.set_state(BackendState::Drain);
    tokio::time::timeout(WAIT_TIMEOUT, wait_for_two_polls(&mut polls, DRAIN))
        .await
        .expect("every backend keeps polling");
    check.set_state(up);
    haproxy.becomes("UP", "70").await;

    check.set_state(BackendState::Down);
    haproxy.becomes("DOWN (agent)", "70").await;
    check.set_state(BackendState::Up { weight: 80 });
    haproxy.becomes("UP", "80").await;

    // When the agent stops, HAProxy keeps the last state.
    check.set_state(BackendState::Drain);
    haproxy.becomes("DRAIN (agent)", "80").await;
    drop(check);

    for backend in RENDERED.into_iter().chain(EARLIER) {
        wait_for("a failed poll", async || {
            haproxy.column(backend, "agent_status").await == "L4CON"
        })
        .await;
    }
    haproxy.becomes("DRAIN (agent)", "80").await;
}

fn state_file(dir: &std::path::Path) -> StateFile<BTreeSet<String>> {
    let writer = Writer {
        node: mtxfleet_wire::NodeId::new("d1").unwrap(),
        instance: None,
    };
    StateFile::open(&StateDir::open(dir, writer).unwrap(), "balancers.json").unwrap()
}

/// Waits until every backend has received the state twice. The second poll proves that HAProxy has
/// acted on the first response.
async fn wait_for_two_polls(polls: &mut mpsc::Receiver<Poll>, state: BackendState) {
    let mut counts = HashMap::<String, u32>::new();
    while counts.len() < 4 || counts.values().any(|times| *times < 2) {
        let poll = next(polls).await;
        if poll.state == state {
            *counts.entry(poll.poller).or_default() += 1;
        }
    }
}
