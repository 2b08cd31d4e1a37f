//! Runs the rendered `haproxy.cfg` in the real HAProxy, in front of mock servers that respond with
//! their own name.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mediamtx_config::{DistributionFrontends, Frontend, Haproxy, RtspEncryption, Server, Tls};

use crate::server;
use crate::support::{Running, TempDir, free, program, read_head, run, wait_for};

/// The timeout for every wait in these tests. It is generous because the machine may be busy, and
/// only a failing test waits this long.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// A mock server that answers every request with its name, together with a mock agent.
pub struct Node {
    pub name: &'static str,
    address: SocketAddr,
    agent: SocketAddr,
    /// Whether the server reads requests without responding.
    is_unresponsive: Arc<AtomicBool>,
    /// The agent's response to agent checks.
    state: Arc<Mutex<&'static str>>,
    /// The distinct `agent-send` messages that the agent has received.
    pollers: Arc<Mutex<BTreeSet<String>>>,
}

impl Node {
    pub fn start(name: &'static str, protocol: &'static str) -> Self {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let agent = TcpListener::bind("127.0.0.1:0").unwrap();
        let state = Arc::new(Mutex::new("ready up 100%"));
        let is_unresponsive = Arc::<AtomicBool>::default();
        let pollers = Arc::new(Mutex::new(BTreeSet::new()));
        let node = Self {
            name,
            address: server.local_addr().unwrap(),
            agent: agent.local_addr().unwrap(),
            is_unresponsive: is_unresponsive.clone(),
            state: state.clone(),
            pollers: pollers.clone(),
        };

        std::thread::spawn(move || {
            for mut stream in server.incoming().flatten() {
                let is_unresponsive = is_unresponsive.clone();
                std::thread::spawn(move || {
                    while let Some(request) = read_head(&mut stream) {
                        if is_unresponsive.load(Ordering::Relaxed) {
                            continue;
                        }
                        let asked = request.split(' ').nth(1).unwrap_or_default();
                        let from = header(&request, "X-Forwarded-For").unwrap_or_default();
                        let cookie = header(&request, "Cookie").unwrap_or("none");

                        // Return a session URL, as MediaMTX does.
                        let session = match asked.ends_with("/index.m3u8") {
                            true => format!("{asked}?cookieCheck=1"),
                            false => format!("{asked}/of-{name}"),
                        };
                        let is_page = asked
                            .split('?')
                            .next()
                            .is_some_and(|path| path.ends_with('/'));
                        let kind = if is_page { "text/html" } else { "text/plain" };
                        let status = if asked.starts_with("/locked/") {
                            "401 Unauthorized"
                        } else {
                            "200 OK"
                        };
                        let answer = format!(
                            "{protocol} {status}\r\nContent-Length: 0\r\nContent-Type: {kind}\r\nX-Node: {name}\r\n\
                             X-Asked: {asked}\r\nX-From: {from}\r\nX-Cookie: {cookie}\r\nLocation: {session}\r\n\r\n"
                        );

                        if stream.write_all(answer.as_bytes()).is_err() {
                            return;
                        }
                    }
                });
            }
        });

        std::thread::spawn(move || {
            for mut stream in agent.incoming().flatten() {
                let mut line = [0; 200];
                let length = stream.read(&mut line).unwrap_or(0);
                if line.starts_with(b"GET /mtxfleet/leaving") {
                    let head =
                        format!("HTTP/1.1 200 OK\r\nX-Node: {name}\r\nCache-Control: max-age=1");
                    _ = stream
                        .write_all(format!("{head}\r\nContent-Length: 4\r\n\r\ntrue").as_bytes());
                    continue;
                }

                pollers
                    .lock()
                    .unwrap()
                    .insert(String::from_utf8_lossy(&line[..length]).into_owned());
                let state = *state.lock().unwrap();
                _ = stream.write_all(format!("{state}\n").as_bytes());
            }
        });

        node
    }

    pub fn set_state(&self, state: &'static str) {
        *self.state.lock().unwrap() = state;
    }

    /// Simulates a power loss: the server stops responding but does not refuse connections.
    pub fn vanish(&self) {
        self.is_unresponsive.store(true, Ordering::Relaxed);
    }
}

pub fn listed(nodes: &[Node]) -> Vec<Server> {
    nodes
        .iter()
        .map(|node| Server::new(node.name, node.address, node.agent))
        .collect()
}

pub fn balancer(haproxy: &Path, folder: &TempDir, settings: &Haproxy, nodes: &[Node]) -> Running {
    with_file(haproxy, folder, &settings.render().unwrap(), nodes)
}

pub fn with_file(haproxy: &Path, folder: &TempDir, text: &str, nodes: &[Node]) -> Running {
    let file = folder.write("haproxy.cfg", text);
    let running = Running::start(Command::new(haproxy).args(["-db", "-q", "-f"]).arg(&file));
    wait_for("every agent to be polled", TIMEOUT, || {
        nodes
            .iter()
            .all(|node| !node.pollers.lock().unwrap().is_empty())
            .then_some(())
    });
    running
}

/// Sends a command to HAProxy's stats socket and returns the response.
fn runtime_command(socket: &Path, command: &str) -> String {
    let mut stats = UnixStream::connect(socket).unwrap();
    stats.write_all(format!("{command}\n").as_bytes()).unwrap();
    let mut answer = String::new();
    stats.read_to_string(&mut answer).unwrap();
    answer
}

pub fn connect(address: SocketAddr) -> TcpStream {
    let stream = wait_for("the balancer to listen", TIMEOUT, || {
        TcpStream::connect(address).ok()
    });
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// Sends a request and returns the response headers.
pub fn ask(stream: &mut TcpStream, request: &str) -> Option<String> {
    // Use a single write, because Nagle's algorithm would delay a second one.
    stream
        .write_all(format!("{request}\r\n\r\n").as_bytes())
        .ok()?;
    read_head(stream)
}

pub fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    let find = |line: &'a str| {
        line.split_once(": ")
            .filter(|(key, _)| key.eq_ignore_ascii_case(name))
    };
    head.lines().find_map(find).map(|(_, value)| value)
}

fn node_of(head: Option<String>) -> String {
    header(&head.expect("a response"), "X-Node")
        .expect("a node's answer")
        .to_owned()
}

pub fn rtsp(balancer: SocketAddr, path: &str) -> (TcpStream, String) {
    let mut stream = connect(balancer);
    let node = node_of(ask(
        &mut stream,
        &format!("OPTIONS rtsp://{balancer}/{path} RTSP/1.0\r\nCSeq: 1"),
    ));
    (stream, node)
}

#[test]
fn haproxy_accepts_every_golden_file() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    for entry in std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden"))
        .unwrap()
        .flatten()
    {
        let path = entry.path();
        if path.extension().is_some_and(|extension| extension == "cfg") {
            let (accepted, output) = run(&haproxy, &["-c", "-f", path.to_str().unwrap()]);
            assert!(
                accepted && !output.contains("WARNING"),
                "{}: {output}",
                path.display()
            );
        }
    }
}

#[test]
fn readers_of_a_stream_share_a_node_and_survive_its_drain() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("rtsp");
    let nodes = ["dist-1", "dist-2", "dist-3"].map(|name| Node::start(name, "RTSP/1.0"));
    let mut settings = Haproxy::new("lb-1");
    let bind = free();
    settings.agent_interval = Duration::from_millis(200);

    let frontend = Frontend {
        bind,
        servers: listed(&nodes),
    };

    // Effectively disable HAProxy's limit on one server's share of the load. With the default of
    // 150 %, even two connections for one stream would go to different servers.
    let balance_factor = 10_000;
    settings.distribution = Some(DistributionFrontends {
        balance_factor,
        ..DistributionFrontends::rtsp_only(frontend)
    });

    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);

    let (mut first, home) = rtsp(bind, "site/cam1");
    let asked = std::time::Instant::now();
    for path in [
        "site/cam1?worker=w1&leg=l1",
        "site/cam1?worker=w2&leg=l2",
        "site/cam1/",
    ] {
        assert_eq!(rtsp(bind, path).1, home, "{path}");
    }

    assert!(
        asked.elapsed() < Duration::from_secs(3),
        "readers should not be delayed"
    );

    let apart: BTreeSet<String> = (0..20)
        .map(|leg| rtsp(bind, &format!("site/cam1?worker=w1&leg=l{leg}&apart")).1)
        .collect();
    assert_eq!(apart.len(), 3, "{apart:?}");

    // HAProxy must hash the whole path. If it hashed only `site`, all of these streams would reach
    // one node.
    let spread: BTreeSet<String> = (0..20)
        .map(|camera| rtsp(bind, &format!("site/cam{camera}")).1)
        .collect();
    assert_eq!(spread.len(), 3, "{spread:?}");

    // A request line that arrives in two TCP segments must be routed to the same node as a complete
    // one.
    let mut halves = connect(bind);
    halves.set_nodelay(true).unwrap();
    write!(halves, "OPTIONS rtsp://{bind}/site/ca").unwrap();
    std::thread::sleep(Duration::from_millis(100));
    assert_eq!(
        node_of(ask(&mut halves, "m1?leg=l3 RTSP/1.0\r\nCSeq: 1")),
        home
    );

    let drained = nodes.iter().find(|node| node.name == home).unwrap();
    let expected = format!("lb-1/distribution_rtsp/{home}\nweight 100\n");
    assert_eq!(
        drained.pollers.lock().unwrap().iter().collect::<Vec<_>>(),
        [&expected]
    );

    drained.set_state("drain");
    wait_for("new readers to go elsewhere", TIMEOUT, || {
        (rtsp(bind, "site/cam1").1 != home).then_some(())
    });
    assert_eq!(
        node_of(ask(&mut first, "OPTIONS * RTSP/1.0\r\nCSeq: 2")),
        home,
        "the existing connection should continue"
    );

    drained.set_state("ready up 100%");
    wait_for("the node to return to service", TIMEOUT, || {
        (rtsp(bind, "site/cam1").1 == home).then_some(())
    });
}

#[test]
fn restarted_haproxy_keeps_a_drained_server_out_of_service() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("state");
    let nodes = ["dist-1", "dist-2", "dist-3"].map(|name| Node::start(name, "RTSP/1.0"));
    let [socket, state] = ["stats.sock", "servers.state"].map(|name| folder.0.join(name));
    let mut settings = Haproxy::new("lb-1");
    let bind = free();
    settings.agent_interval = Duration::from_millis(200);
    settings.stats_socket = Some(socket.display().to_string());
    settings.state_file = Some(state.display().to_string());

    let frontend = Frontend {
        bind,
        servers: listed(&nodes),
    };
    settings.distribution = Some(DistributionFrontends {
        balance_factor: 10_000,
        ..DistributionFrontends::rtsp_only(frontend)
    });

    let before = balancer(&haproxy, &folder, &settings, &nodes);
    let home = rtsp(bind, "site/cam1").1;
    let drained = nodes.iter().find(|node| node.name == home).unwrap();
    drained.set_state("drain");
    wait_for("new readers to go elsewhere", TIMEOUT, || {
        (rtsp(bind, "site/cam1").1 != home).then_some(())
    });
    std::fs::write(&state, runtime_command(&socket, "show servers state")).unwrap();
    drop(before);

    // The node's agent is down too.
    drained.set_state("");
    let _after = balancer(&haproxy, &folder, &settings, &nodes);
    for camera in 0..20 {
        assert_ne!(
            rtsp(bind, &format!("site/cam{camera}")).1,
            home,
            "cam{camera}"
        );
    }
}

/// Creates a self-signed certificate, and returns the path of a PEM file that also contains its
/// key.
fn certificate(folder: &TempDir) -> Option<String> {
    let openssl = program("openssl")?;
    let [key, certificate, both] =
        ["tls.key", "tls.crt", "tls.pem"].map(|name| folder.0.join(name).display().to_string());
    let request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -days 2 -subj \
         /CN=live.example -keyout";
    let arguments: Vec<&str> = request
        .split(' ')
        .chain([key.as_str(), "-out", certificate.as_str()])
        .collect();
    let (succeeded, output) = run(&openssl, &arguments);
    assert!(succeeded, "{output}");

    std::fs::write(
        &both,
        [key, certificate]
            .map(|file| std::fs::read_to_string(file).unwrap())
            .concat(),
    )
    .unwrap();
    Some(both)
}

#[test]
fn tls_clients_reach_the_same_node_as_plain_ones() {
    let Some((haproxy, curl)) = program("haproxy").zip(program("curl")) else {
        return;
    };
    let folder = TempDir::new("tls");
    let Some(certificate) = certificate(&folder) else {
        return;
    };

    let nodes = ["dist-1", "dist-2", "dist-3"].map(|name| Node::start(name, "RTSP/1.0"));
    let web = [Node::start("dist-1", "HTTP/1.1")];
    let mut settings = Haproxy::new("lb-1");
    let plain = free();
    let through_tls = free();
    let hls = free();
    settings.tls = Some(Tls {
        certificate,
        ingestion: None,
        distribution: Some(through_tls),
    });
    settings.distribution = Some(DistributionFrontends {
        balance_factor: 10_000,
        hls: Some(Frontend {
            bind: hls,
            servers: listed(&web),
        }),
        ..DistributionFrontends::rtsp_only(Frontend {
            bind: plain,
            servers: listed(&nodes),
        })
    });

    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);
    for camera in 0..5 {
        let (_plain, home) = rtsp(plain, &format!("cam{camera}"));
        let mut client = Command::new(program("openssl").unwrap())
            .args(["s_client", "-quiet", "-connect", &through_tls.to_string()])
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .stderr(std::process::Stdio::null())
            .spawn()
            .unwrap();
        let request =
            format!("OPTIONS rtsp://live.example/cam{camera} RTSP/1.0\r\nCSeq: 1\r\n\r\n");
        client
            .stdin
            .as_mut()
            .unwrap()
            .write_all(request.as_bytes())
            .unwrap();

        let head = read_head(client.stdout.as_mut().unwrap());
        let _client = Running(client);
        assert_eq!(node_of(head), home);
    }

    let url = format!("https://{hls}/cam1/index.m3u8");
    let (succeeded, output) = run(
        &curl,
        &[
            "-sk",
            "--http2",
            "-o",
            "/dev/null",
            "-w",
            "%{http_version} %{http_code}",
            &url,
        ],
    );

    assert!(succeeded && output == "2 200", "{output}");
}

#[test]
fn non_rtsp_client_is_rejected() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("garbage");
    let nodes = [Node::start("dist-1", "RTSP/1.0")];
    let mut settings = Haproxy::new("lb-1");
    let bind = free();
    settings.distribution = Some(DistributionFrontends::rtsp_only(Frontend {
        bind,
        servers: listed(&nodes),
    }));

    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);
    let mut stream = connect(bind);
    assert_eq!(
        ask(
            &mut stream,
            "this is a long line of something else altogether"
        ),
        None
    );
}

#[test]
fn camera_goes_to_the_least_loaded_ingestion_node() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("ingestion");
    let nodes = ["ing-1", "ing-2"].map(|name| Node::start(name, "RTSP/1.0"));
    let mut settings = Haproxy::new("lb-1");
    let bind = free();
    settings.ingestion = Some(Frontend {
        bind,
        servers: listed(&nodes),
    });

    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);
    let held: Vec<_> = (0..4)
        .map(|camera| rtsp(bind, &format!("cam{camera}")))
        .collect();
    assert_eq!(held.iter().filter(|(_, node)| node == "ing-1").count(), 2);
}

#[test]
fn worker_requests_rotate_among_agents_and_commands_are_blocked() {
    let Some(haproxy) = program("haproxy") else {
        return;
    };
    let folder = TempDir::new("agents");
    let nodes = ["ing-1", "dist-1"].map(|name| Node::start(name, "HTTP/1.1"));
    let mut settings = Haproxy::new("lb-1");
    let bind = free();
    settings.agents = Some(Frontend {
        bind,
        servers: listed(&nodes),
    });

    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);
    let request = |asked: &str| {
        ask(
            &mut connect(bind),
            &format!("{asked} HTTP/1.1\r\nHost: live\r\nContent-Length: 0"),
        )
        .expect("a response")
    };
    for asked in [
        "GET /v1/events?workers=anpr-1",
        "POST /v1/worker-reports",
        "GET /v1/playback/site/cam1?node=ing-1",
    ] {
        let answered: BTreeSet<String> = (0..4).map(|_| node_of(Some(request(asked)))).collect();
        assert_eq!(answered.len(), 2, "{asked}");
    }

    for refused in ["POST /v1/drain", "GET /"] {
        let head = request(refused);
        assert!(head.starts_with("HTTP/1.1 404 "), "{refused}: {head}");
    }
}

#[test]
fn server_receives_the_clients_real_address() {
    let Some((haproxy, mediamtx)) = program("haproxy").zip(program("mediamtx")) else {
        return;
    };
    let folder = TempDir::new("proxy");
    let mut rendered = server::ingestion(&folder);
    rendered.common.trusted_proxies = vec!["127.0.0.1/32".into()];

    let _server = server::start(
        &mediamtx,
        &folder,
        "i.yml",
        &rendered.render().unwrap(),
        rendered.common.api,
    );
    let nodes = [Node::start("ing-1", "RTSP/1.0")];
    let mut settings = Haproxy::new("lb-1");
    let bind = free();
    let socket = folder.0.join("stats.sock");
    settings.stats_socket = Some(socket.display().to_string());
    settings.send_proxy = true;

    let servers = vec![Server::new("ing-1", rendered.common.rtsp, nodes[0].agent)];
    settings.ingestion = Some(Frontend { bind, servers });
    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);

    let mut camera = connect(bind);
    let answer = ask(
        &mut camera,
        &format!("OPTIONS rtsp://{bind}/cam1 RTSP/1.0\r\nCSeq: 1"),
    );
    assert!(
        answer
            .as_ref()
            .is_some_and(|answer| answer.starts_with("RTSP/1.0 200 ")),
        "{answer:?}"
    );

    let own = camera.local_addr().unwrap().to_string();
    let connections = server::json(rendered.common.api, "/v3/rtspconns/list");
    let seen = connections["items"]
        .as_array()
        .unwrap()
        .iter()
        .any(|connection| connection["remoteAddr"] == *own);
    assert!(seen, "{own} is not in {connections}");

    let servers = vec![Server::new("ing-2", rendered.common.rtsp, nodes[0].agent)];
    settings.ingestion = Some(Frontend { bind, servers });
    let output = runtime_command(&socket, &settings.live_servers()[0].add);
    assert!(
        output.contains("New server registered"),
        "adding a server at runtime failed: {output}"
    );
}

#[test]
fn tls_only_server_is_checked_and_reached_over_tls() {
    let Some((haproxy, mediamtx)) = program("haproxy").zip(program("mediamtx")) else {
        return;
    };
    let folder = TempDir::new("strict");
    if certificate(&folder).is_none() {
        return;
    }

    let mut rendered = server::ingestion(&folder);
    let address = free();
    let [key, certificate] =
        ["tls.key", "tls.crt"].map(|name| folder.0.join(name).display().to_string());
    rendered.common.fleet.rtsp_encryption = RtspEncryption::Strict {
        address,
        key,
        certificate,
    };

    let _server = server::start(
        &mediamtx,
        &folder,
        "i.yml",
        &rendered.render().unwrap(),
        rendered.common.api,
    );
    let nodes = [Node::start("ing-1", "RTSP/1.0")];
    let mut settings = Haproxy::new("lb-1");
    let bind = free();
    let socket = folder.0.join("stats.sock");
    settings.stats_socket = Some(socket.display().to_string());
    settings.check_interval = Duration::from_millis(100);

    let server = Server {
        tls: true,
        ..Server::new("ing-1", address, nodes[0].agent)
    };
    settings.ingestion = Some(Frontend {
        bind,
        servers: vec![server],
    });

    let _balancer = balancer(&haproxy, &folder, &settings, &nodes);

    let checked = || -> Option<bool> {
        let table = runtime_command(&socket, "show stat");
        let mut rows = table
            .lines()
            .map(|line| line.split(',').collect::<Vec<_>>());
        let column = rows
            .next()?
            .iter()
            .position(|name| *name == "check_status")?;
        Some(
            rows.find(|row| row.get(1) == Some(&"ing-1"))?
                .get(column)?
                .ends_with("L7OK"),
        )
    };

    wait_for("HAProxy's health check to pass", TIMEOUT, || {
        checked().filter(|passed| *passed)
    });
    let answer = ask(
        &mut connect(bind),
        &format!("OPTIONS rtsp://{bind}/cam1 RTSP/1.0\r\nCSeq: 1"),
    );
    assert!(
        answer
            .as_ref()
            .is_some_and(|answer| answer.starts_with("RTSP/1.0 200 ")),
        "{answer:?}"
    );
}
