//! The test harness, with mock nodes that respond with their own name and a balancer in front of
//! them.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mediamtx_config::Tls;
use mtxfleet_haproxy::{Balancer, Config, Frontends};
use mtxfleet_rtsp::tls::{self, Trust};
use mtxfleet_test_support::real_server::find;
use mtxfleet_wire::{
    FleetView, Liveness, LoadReport, MemberView, NodeFacts, NodeId, NodeState, Role, ServerHealth,
    StreamName, StreamReport, StreamView, UnixMillis,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
    Lines,
};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsAcceptor;

/// The timeout for all waits. It is long because the machine may be busy, and only a failing test
/// reaches it.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The number of test streams, which is enough for every node to get at least one.
const STREAMS: usize = 40;

/// The backends that contain a distribution node.
pub const DISTRIBUTION_BACKENDS: [&str; 5] = [
    "distribution_hls",
    "distribution_pages",
    "distribution_players",
    "distribution_rtsp",
    "distribution_whep",
];

/// Returns `$HAPROXY_BIN` or the installed HAProxy, or `None` if there is neither.
pub fn haproxy() -> Option<PathBuf> {
    find("haproxy", "the supervisor of HAProxy")
}

#[derive(Debug)]
pub struct Node {
    member: Mutex<MemberView>,
    /// The agent's response to HAProxy's agent check. An empty string means that the agent is down.
    agent_response: Mutex<&'static str>,
    /// The streams that are read on this node, each with whether it is read over HLS.
    read: Mutex<Vec<(&'static str, bool)>>,
    /// The URLs with which HLS players have opened streams on this node.
    opened: Mutex<Vec<String>>,
}

impl Node {
    pub fn set_state(&self, state: NodeState, agent_response: &'static str) {
        self.member.lock().unwrap().load.as_mut().unwrap().state = state;
        *self.agent_response.lock().unwrap() = agent_response;
    }

    pub fn stop_agent(&self) {
        self.member.lock().unwrap().liveness = Liveness::Dead;
        *self.agent_response.lock().unwrap() = "";
    }

    /// Simulates a different node taking over this node's address.
    pub fn rename(&self, name: &str) {
        self.member.lock().unwrap().node = NodeId::new(name).unwrap();
    }

    pub fn add_reader(&self, stream: &'static str, hls: bool) {
        self.read.lock().unwrap().push((stream, hls));
    }

    pub fn opened(&self) -> Vec<String> {
        self.opened.lock().unwrap().clone()
    }

    fn record_request(&self, asked: &str) {
        let address = asked
            .split(' ')
            .nth(1)
            .filter(|address| address.contains("/index.m3u8"));
        self.opened
            .lock()
            .unwrap()
            .extend(address.map(str::to_owned));
    }

    fn streams(&self) -> Vec<StreamView> {
        let view = |(name, hls): &(&str, bool)| StreamView {
            stream: StreamReport {
                name: StreamName::new(*name).unwrap(),
                owned: false,
                pushed: false,
                ready: true,
                flowing: true,
                since: UnixMillis(0),
                continues_from: None,
                claim: 0,
                legs: Vec::new(),
                readers: 1,
                hls: *hls,
                bitrate: None,
            },
            node: self.member.lock().unwrap().node.clone(),
            why: None,
        };

        self.read.lock().unwrap().iter().map(view).collect()
    }

    fn name(&self) -> String {
        self.member.lock().unwrap().node.to_string()
    }
}

#[derive(Debug)]
pub struct Harness {
    nodes: Arc<Mutex<Vec<Arc<Node>>>>,
    /// The HLS and WHEP ports, which are the same on every node.
    players: [u16; 2],
    dir: tempfile::TempDir,
}

impl Harness {
    pub fn new() -> Self {
        _ = rustls::crypto::ring::default_provider().install_default();
        let free = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let players = [free(), free()].map(|listener| listener.local_addr().unwrap().port());
        Self {
            nodes: Arc::default(),
            players,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    pub fn node(&self, name: &str) -> Arc<Node> {
        self.nodes
            .lock()
            .unwrap()
            .iter()
            .find(|node| node.name() == name)
            .unwrap()
            .clone()
    }

    pub async fn launch(&mut self, name: &str) {
        self.launch_as(name, Role::Distribution).await;
    }

    pub async fn launch_as(&mut self, name: &str, role: Role) {
        self.launch_node(name, role, None).await;
    }

    /// Launches a node whose RTSP server accepts only TLS, using the certificate from
    /// [`Self::renew_certificate`].
    pub async fn launch_with_tls(&mut self, name: &str) {
        let [certificate, key] = ["tls.crt", "tls.key"].map(|name| self.dir.path().join(name));
        let certificate = CertificateDer::from_pem_file(certificate).unwrap();
        let config = rustls::ServerConfig::builder().with_no_client_auth();
        let config = config
            .with_single_cert(
                vec![certificate],
                PrivateKeyDer::from_pem_file(key).unwrap(),
            )
            .unwrap();
        self.launch_node(
            name,
            Role::Distribution,
            Some(TlsAcceptor::from(Arc::new(config))),
        )
        .await;
    }

    /// Launches a node on its own loopback address, because all nodes use the same player ports.
    async fn launch_node(&mut self, name: &str, role: Role, tls: Option<TlsAcceptor>) {
        let ip = next_address();
        // Bind the fixed ports first, so that they are not assigned to the other listeners.
        let players = [
            listen_at(ip, self.players[0]).await,
            listen_at(ip, self.players[1]).await,
        ];
        let [rtsp, check, http] = [
            listen_at(ip, 0).await,
            listen_at(ip, 0).await,
            listen_at(ip, 0).await,
        ];
        let address = |listener: &TcpListener| listener.local_addr().unwrap();
        let facts = NodeFacts {
            rtsp: address(&rtsp).to_string(),
            http: format!("http://{}", address(&http)),
            agent_check: address(&check).port(),
            ..NodeFacts::minimal(role)
        };
        let member = MemberView {
            node: NodeId::new(name).unwrap(),
            liveness: Liveness::Alive,
            facts: Some(facts),
            load: Some(LoadReport {
                server: ServerHealth::Up,
                rtsp_tls: tls.is_some(),
                ..LoadReport::unknown()
            }),
            drain: None,
            moves: None,
            cameras: None,
            settings: None,
        };

        let read = Mutex::default();
        let opened = Mutex::default();
        let node = Arc::new(Node {
            member: Mutex::new(member),
            agent_response: Mutex::new("ready up 100%"),
            read,
            opened,
        });
        self.nodes.lock().unwrap().push(Arc::clone(&node));

        for listener in players {
            let node = Arc::clone(&node);
            let answer = answer(&format!("X-Node: {name}\r\n"), "");
            serve(listener, move |asked| {
                node.record_request(asked);
                answer.clone()
            });
        }

        let greeting = format!("RTSP/1.0 200 OK\r\nCSeq: 1\r\nX-Node: {name}\r\n\r\n");
        converse(rtsp, tls, greeting);
        let asked = Arc::clone(&node);
        let nodes = Arc::clone(&self.nodes);
        serve(check, move |question| {
            match *asked.agent_response.lock().unwrap() {
                "" => String::new(),
                _ if question.starts_with("GET /mtxfleet/leaving") => answer("", "false"),
                agent_response => format!("{agent_response}\n"),
            }
        });
        serve(http, move |question| {
            if node.agent_response.lock().unwrap().is_empty() {
                return String::new();
            }
            if question.starts_with("GET /v1/streams ") {
                let streams: Vec<StreamView> = nodes
                    .lock()
                    .unwrap()
                    .iter()
                    .flat_map(|node| node.streams())
                    .collect();
                return answer("", &serde_json::to_string(&streams).unwrap());
            }

            let members = nodes
                .lock()
                .unwrap()
                .iter()
                .map(|node| node.member.lock().unwrap().clone())
                .collect();
            let seen_by = NodeId::new(node.name()).unwrap();
            let view = FleetView {
                cluster: "test".to_owned(),
                seen_by,
                at: UnixMillis(0),
                members,
            };

            answer("", &serde_json::to_string(&view).unwrap())
        });
    }

    /// Starts a balancer that is configured with only the first node's agent.
    pub async fn balancer(&self, name: &str, haproxy: &Path) -> Front<AbortHandle> {
        self.start_again(self.front(name, false).await, haproxy)
            .await
    }

    async fn front(&self, name: &str, has_tls: bool) -> Front<()> {
        // HAProxy binds these ports later. No other test uses this address, so they stay free.
        let ip = next_address();
        let free = [
            listen_at(ip, 0).await,
            listen_at(ip, 0).await,
            listen_at(ip, 0).await,
            listen_at(ip, 0).await,
        ];
        let [bind, ingestion, hls, whep] = free
            .each_ref()
            .map(|listener| listener.local_addr().unwrap());
        let tls = if has_tls {
            listen_at(ip, 0).await.local_addr().ok()
        } else {
            None
        };

        Front {
            bind,
            ingestion,
            players: [hls, whep],
            tls,
            dir: self.dir.path().join(name),
            task: (),
        }
    }

    /// Starts a balancer that serves TLS with the certificate from [`Self::renew_certificate`].
    pub async fn balancer_with_tls(&self, name: &str, haproxy: &Path) -> Front<AbortHandle> {
        self.start_again(self.front(name, true).await, haproxy)
            .await
    }

    pub fn certificate(&self) -> PathBuf {
        self.dir.path().join("live.pem")
    }

    /// Generates a new certificate and returns its fingerprint. If openssl is missing, reports a
    /// skip and returns `None`.
    pub fn renew_certificate(&self) -> Option<String> {
        let openssl = |command: &str| {
            let mut run = std::process::Command::new(find("openssl", "certificates of HAProxy")?);
            let output = run
                .args(command.split(' '))
                .current_dir(self.dir.path())
                .output()
                .unwrap();
            assert!(
                output.status.success(),
                "{}",
                String::from_utf8_lossy(&output.stderr)
            );
            Some(String::from_utf8(output.stdout).unwrap())
        };

        openssl(
            "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj \
             /CN=live.example -keyout tls.key -out tls.crt",
        )?;

        let [certificate, key] = ["tls.crt", "tls.key"].map(|name| self.dir.path().join(name));
        let both = [
            std::fs::read(certificate).unwrap(),
            std::fs::read(key).unwrap(),
        ]
        .concat();
        std::fs::write(self.certificate(), both).unwrap();
        let text = openssl("x509 -in tls.crt -noout -fingerprint -sha256")?;
        Some(text.trim().split_once('=').unwrap().1.to_owned())
    }

    /// Starts a second balancer with the same addresses and a different directory, and returns its
    /// error.
    pub async fn refusal<T>(&self, front: &Front<T>, haproxy: &Path) -> String {
        let Front {
            bind,
            ingestion,
            players,
            tls,
            ..
        } = *front;
        let dir = self.dir.path().join("another");
        let another = Front {
            bind,
            ingestion,
            players,
            tls,
            dir,
            task: (),
        };

        let refused = timeout(
            TIMEOUT,
            Balancer::new(self.config(&another, haproxy)).unwrap().run(),
        )
        .await
        .unwrap();
        refused.source().expect("the error has a cause").to_string()
    }

    pub async fn start_again(&self, front: Front<()>, haproxy: &Path) -> Front<AbortHandle> {
        let task =
            tokio::spawn(Balancer::new(self.config(&front, haproxy)).unwrap().run()).abort_handle();
        front.with(task)
    }

    fn config(&self, front: &Front<()>, haproxy: &Path) -> Config {
        let first = self.nodes.lock().unwrap()[0].clone();
        let agent = first
            .member
            .lock()
            .unwrap()
            .facts
            .as_ref()
            .unwrap()
            .http
            .clone();
        std::fs::create_dir_all(&front.dir).unwrap();
        Config {
            agents: vec![agent],
            token: None,
            frontends: Frontends {
                name: front.dir.file_name().unwrap().to_str().unwrap().to_owned(),
                ingestion: Some(front.ingestion),
                distribution: Some(front.bind),
                hls: Some((front.players[0], self.players[0])),
                whep: Some((front.players[1], self.players[1])),
                tls: front.tls.map(|bind| Tls {
                    certificate: self.certificate().display().to_string(),
                    ingestion: None,
                    distribution: Some(bind),
                }),
                rtsp_by_haproxy: true,
                ..Frontends::default()
            },
            rtsp: PathBuf::new(),
            worker_token_file: None,
            metrics: None,
            health: None,
            drain: Default::default(),
            relocation: None,
            threads: None,
            haproxy: ending_with_the_test(&front.dir, haproxy),
            dir: front.dir.clone(),
        }
    }
}

/// Creates a wrapper script that makes HAProxy exit with the test. The kernel sends HAProxy a
/// parent-death signal when the thread that started it ends, and that thread is the test's.
fn ending_with_the_test(dir: &Path, haproxy: &Path) -> PathBuf {
    use std::os::unix::fs::PermissionsExt as _;
    let script = dir.join("haproxy");
    let text = format!(
        "#!/bin/sh\nexec setpriv --pdeathsig TERM {} \"$@\"\n",
        haproxy.display()
    );
    std::fs::write(&script, text).unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    script
}

async fn listen_at(ip: IpAddr, port: u16) -> TcpListener {
    TcpListener::bind((ip, port)).await.unwrap()
}

/// Returns a loopback address that is unique to this call and this process.
fn next_address() -> IpAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [.., high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(
        127,
        64 | high & 63,
        low,
        NEXT.fetch_add(1, Ordering::Relaxed),
    )
    .into()
}

fn answer(more: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 200 OK\r\nConnection: close\r\n{more}Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Responds to the first read of each connection with `answer`, and then closes the connection.
fn serve(listener: TcpListener, answer: impl Fn(&str) -> String + Send + Sync + 'static) {
    let answer = Arc::new(answer);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let answer = Arc::clone(&answer);
            tokio::spawn(async move {
                let mut asked = [0; 1024];
                let length = stream.read(&mut asked).await.unwrap_or(0);
                let text = answer(&String::from_utf8_lossy(&asked[..length]));
                _ = stream.write_all(text.as_bytes()).await;
                _ = stream.shutdown().await;
            });
        }
    });
}

/// Responds to every RTSP request with `answer`. The connection stays open only while the requests
/// carry a session.
fn converse(listener: TcpListener, tls: Option<TlsAcceptor>, answer: String) {
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let tls = tls.clone();
            let answer = answer.clone();
            tokio::spawn(async move {
                let mut stream: Box<dyn Connection> = match tls {
                    Some(tls) => match tls.accept(stream).await {
                        Ok(stream) => Box::new(stream),
                        Err(_) => return,
                    },
                    None => Box::new(stream),
                };
                let mut asked = [0; 1024];
                while let Ok(length @ 1..) = stream.read(&mut asked).await {
                    _ = stream.write_all(answer.as_bytes()).await;
                    if !String::from_utf8_lossy(&asked[..length]).contains("Session: ") {
                        break;
                    }
                }

                _ = stream.shutdown().await;
            });
        }
    });
}

/// A HAProxy under test. `T` is the task of its balancer, or `()` while no balancer runs.
#[derive(Debug)]
pub struct Front<T> {
    bind: SocketAddr,
    ingestion: SocketAddr,
    /// The HLS and WHEP addresses.
    players: [SocketAddr; 2],
    tls: Option<SocketAddr>,
    dir: PathBuf,
    task: T,
}

impl Front<AbortHandle> {
    /// Stops the balancer as if it had been killed.
    pub fn end(self) -> Front<()> {
        self.task.abort();
        self.with(())
    }
}

impl<T> Front<T> {
    fn with<U>(self, task: U) -> Front<U> {
        let Self {
            bind,
            ingestion,
            players,
            tls,
            dir,
            task: _,
        } = self;
        Front {
            bind,
            ingestion,
            players,
            tls,
            dir,
            task,
        }
    }

    /// Returns the backends that send new connections to this node.
    pub async fn open_in(&self, node: &str) -> Vec<String> {
        let table = self.send("show servers state").await;
        let rows = table
            .lines()
            .map(|line| line.split(' ').collect::<Vec<_>>());

        // The server is running (2), and is in neither drain nor maintenance (0).
        let open = rows.filter(|row| {
            row.get(3) == Some(&node) && row.get(5..7).is_some_and(|state| *state == ["2", "0"])
        });
        let mut backends: Vec<String> = open.map(|row| row[1].to_owned()).collect();
        backends.sort();
        backends
    }

    /// Returns the node to which a new camera connection is routed.
    pub async fn camera_node(&self) -> Option<String> {
        timeout(TIMEOUT, read(self.ingestion, 0)).await.unwrap()
    }

    pub async fn wait_until(&self, what: &str, holds: impl AsyncFn() -> bool) {
        let end = Instant::now() + TIMEOUT;
        while !holds().await {
            assert!(
                Instant::now() < end,
                "{what}: not within {TIMEOUT:?}; {}",
                self.send("show servers state").await
            );
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns the node to which each stream is routed, or `None` if the connection fails.
    pub async fn map(&self) -> Vec<Option<String>> {
        let mut map = Vec::new();
        for stream in 0..STREAMS {
            // Wait until HAProxy counts no connection, because an open one can change where the
            // next is routed.
            self.wait_until("no client is connected", async || self.is_idle().await)
                .await;
            map.push(timeout(TIMEOUT, read(self.bind, stream)).await.unwrap());
        }
        map
    }

    /// Returns the node that responds to an HLS request for `address`. `more` holds extra headers.
    pub async fn plays(&self, address: &str, more: &str) -> Option<String> {
        let mut stream = TcpStream::connect(self.players[0]).await.ok()?;
        let request =
            format!("GET {address} HTTP/1.1\r\nHost: live\r\nConnection: close\r\n{more}\r\n");
        stream.write_all(request.as_bytes()).await.ok()?;

        let mut answer = String::new();
        timeout(TIMEOUT, stream.read_to_string(&mut answer))
            .await
            .unwrap()
            .ok()?;
        answer.lines().find_map(|line| {
            line.to_ascii_lowercase()
                .strip_prefix("x-node: ")
                .map(str::to_owned)
        })
    }

    async fn is_idle(&self) -> bool {
        let statistics = self.send("show stat").await;
        let readers = statistics
            .lines()
            .find_map(|line| line.strip_prefix("distribution_rtsp,BACKEND,"));
        readers.is_none_or(|readers| readers.split(',').nth(2) == Some("0"))
    }

    /// Connects an RTSP reader over TLS. Returns `None` if the connection fails or the certificate
    /// has a different fingerprint.
    pub async fn reader(&self, fingerprint: &str) -> Option<Reader> {
        let tls =
            tls::Tls::new(&Trust::Certificate(fingerprint.to_owned()), "live.example").unwrap();
        let stream = tls
            .wrap(TcpStream::connect(self.tls?).await.ok()?)
            .await
            .ok()?;
        let mut reader = Reader(BufReader::new(Box::new(stream) as Box<dyn Connection>).lines());
        reader.node().await.map(|_| reader)
    }

    /// Returns the nodes to which at least one stream is routed.
    pub async fn serving_nodes(&self) -> Vec<String> {
        let serving_nodes: BTreeSet<String> = self.map().await.into_iter().flatten().collect();
        serving_nodes.into_iter().collect()
    }

    /// Returns the PID of the HAProxy worker that accepts new connections.
    pub async fn worker(&self) -> String {
        let info = self.send("show info").await;
        info.lines()
            .find_map(|line| line.strip_prefix("Pid: "))
            .unwrap_or_default()
            .to_owned()
    }

    pub fn starts_closed(&self, node: &str) -> bool {
        let text = std::fs::read_to_string(self.dir.join("servers.state")).unwrap_or_default();
        text.lines()
            .any(|line| line.split(' ').nth(3) == Some(node) && line.split(' ').nth(6) == Some("8"))
    }

    /// Sends a runtime API command. Returns an empty string if HAProxy is not running.
    pub async fn send(&self, command: &str) -> String {
        ask(&self.dir.join("stats.sock"), command)
            .await
            .unwrap_or_default()
    }

    /// Sends a command to the master socket. It retries, because the master refuses connections
    /// while it reloads.
    async fn master(&self, command: &str) -> String {
        let end = Instant::now() + TIMEOUT;
        loop {
            match ask(&self.dir.join("master.sock"), command).await {
                Ok(answer) => return answer,
                Err(error) => assert!(Instant::now() < end, "{command}: {error}"),
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    pub async fn reload(&self) {
        self.master("reload").await;
    }

    pub async fn kill_haproxy(&self) {
        let processes = self.master("show proc").await;
        let master = processes
            .lines()
            .find(|line| line.contains("master"))
            .unwrap();
        let pid = master.split_whitespace().next().unwrap();
        assert!(
            std::process::Command::new("kill")
                .args(["-KILL", pid])
                .status()
                .unwrap()
                .success()
        );
    }
}

trait Connection: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Connection for T {}

/// One RTSP connection through the balancer.
pub struct Reader(Lines<BufReader<Box<dyn Connection>>>);

impl Reader {
    /// Returns the node that responds, or `None` if the connection was closed.
    pub async fn node(&mut self) -> Option<String> {
        self.ask(0, "Session: 1\r\n").await
    }

    async fn ask(&mut self, stream: usize, more: &str) -> Option<String> {
        let request = format!("OPTIONS rtsp://live/cam{stream} RTSP/1.0\r\nCSeq: 1\r\n{more}\r\n");
        self.0.get_mut().write_all(request.as_bytes()).await.ok()?;
        while let Ok(Some(line)) = self.0.next_line().await {
            if let Some(node) = line.strip_prefix("X-Node: ") {
                return Some(node.to_owned());
            }
        }
        None
    }
}

async fn read(balancer: SocketAddr, stream: usize) -> Option<String> {
    let connection = TcpStream::connect(balancer).await.ok()?;
    Reader(BufReader::new(Box::new(connection) as Box<dyn Connection>).lines())
        .ask(stream, "")
        .await
}

async fn ask(socket: &Path, command: &str) -> std::io::Result<String> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(format!("{command}\n").as_bytes()).await?;
    stream.shutdown().await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}
