//! Checks every cell of the access tables in `docs/ref/security.md`. Each credential must be
//! accepted where the page says so, and be rejected and counted everywhere else.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::OnceLock;

use anyhow::{Context as _, Result, ensure};
use futures::future::{join_all, try_join_all};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::relay::Relay;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, programs};
use mtxfleet_tests::server_binary::ServerBinary;
use mtxfleet_wire::Role;
use reqwest::{Method, StatusCode};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::{TcpStream, UdpSocket};

use super::protocols::{Protocols, certificate};
use super::{CAMERA, UNDECIDED, VIEWER, fleet, with_credentials};

const PAGE: &str = include_str!("../../../docs/ref/security.md");

const REDIS_USERS: &str = include_str!("../../../docs/ref/redis-users.acl");

/// The label of the row in the security page's access table whose endpoint exists only if an
/// authentication server or JWTs are configured.
const AUTH_ENDPOINT: &str = "Ask the agent to verify a client's credentials";

/// The rows of the security page's access table for which the agent counts authentication attempts.
/// Each credential is tried with and without TLS.
const COUNTED: [&str; 5] = [
    "Drain or protect a node, or pause autoscaling",
    "Read or change the fleet settings, including passwords",
    "Replicate the fleet settings to another node",
    "Send a worker's status report",
    "Download recordings",
];

/// The credentials that a client presents.
#[derive(Debug, Clone, Default)]
pub struct Credential {
    /// The user name and password.
    basic: Option<(String, String)>,
    token: Option<String>,
}

impl Credential {
    fn with_password(user: &str, password: &str) -> Self {
        Self {
            basic: Some((user.to_owned(), password.to_owned())),
            token: None,
        }
    }

    /// Returns a user name and password. MediaMTX accepts nothing else, so a token is sent as the
    /// password.
    pub fn as_basic(&self) -> Option<(String, String)> {
        self.basic
            .clone()
            .or_else(|| Some(("anybody".to_owned(), self.token.clone()?)))
    }

    pub fn at_mediamtx(&self, request: reqwest::RequestBuilder) -> reqwest::RequestBuilder {
        match self.as_basic() {
            Some((user, password)) => request.basic_auth(user, Some(password)),
            None => request,
        }
    }

    fn at_agent(&self, request: reqwest::RequestBuilder) -> reqwest::RequestBuilder {
        match (&self.token, &self.basic) {
            (Some(token), _) => request.bearer_auth(token),
            (None, Some((user, password))) => request.basic_auth(user, Some(password)),
            (None, None) => request,
        }
    }
}

fn credentials(cluster: &TestCluster) -> BTreeMap<&'static str, Credential> {
    let token = |token: String| Credential {
        basic: None,
        token: Some(token),
    };
    let agent = Credential {
        token: Some(cluster.derived("mtxfleet agent token v1", 32)),
        ..Credential::with_password("fleet", &cluster.derived("mtxfleet fleet password v1", 16))
    };
    BTreeMap::from([
        ("nobody", Credential::default()),
        ("camera", Credential::with_password(CAMERA.0, CAMERA.1)),
        ("viewer", Credential::with_password(VIEWER.0, VIEWER.1)),
        ("worker", token(cluster.worker_token())),
        ("operator", token(cluster.token.clone())),
        ("agent", agent),
    ])
}

/// Returns the rows of the table whose heading line starts with `heading`, including the heading
/// row.
fn table(heading: &str) -> Vec<Vec<&'static str>> {
    let rows = PAGE
        .lines()
        .skip_while(|line| !line.starts_with(heading))
        .take_while(|line| line.starts_with('|'));
    let rows = rows.map(|line| line.trim_matches('|').split('|').map(str::trim).collect());
    rows.enumerate()
        .filter(|(number, _)| *number != 1)
        .map(|(_, row)| row)
        .collect()
}

/// Lists the cells of an access table. For each row and each credential in `all`, returns the row's
/// name, the credential's name and whether access is expected.
fn cells(
    table: &[Vec<&'static str>],
    all: &[&'static str],
) -> Vec<(&'static str, &'static str, bool)> {
    let mut cells = Vec::new();
    for row in &table[1..] {
        let named: Vec<_> = row[row.len() - 1].split(", ").collect();
        assert!(
            named == ["none required"] || named.iter().all(|client| all.contains(client)),
            "unknown credential in {row:?}"
        );

        cells.extend(all.iter().map(|client| {
            (
                row[0],
                *client,
                named == ["none required"] || named.contains(client),
            )
        }));
    }

    cells
}

/// The servers against which each row of the documented access table is tested.
struct Endpoints {
    cluster: TestCluster,
    /// The TLS address of the ingestion agent's API.
    tls: SocketAddr,
    fallback: Option<SocketAddr>,
    to_publish: Protocols,
    to_watch: Protocols,
    relay: Relay,
}

impl Endpoints {
    async fn build(
        server: ServerBinary,
        lines: &str,
        fallback: Option<SocketAddr>,
    ) -> Result<Self> {
        let mut cluster = fleet(server, lines, &[]).await?;
        let directory = cluster.directory().to_owned();
        let tls = Loopback::next().port()?;
        let more = format!(
            "[http]\ntls_listen = \"{tls}\"\n{}",
            certificate(&directory)?
        );
        let node = cluster
            .of_role(Role::Ingestion)
            .next()
            .context("it is missing")?
            .id
            .clone();
        let ingestion = cluster.node_mut(&node)?;

        ingestion.reconfigure(&directory, |text| text.replacen("[http]\n", &more, 1))?;
        ingestion.restart_agent().await?;
        cluster.wait_in_service(&node, TIMEOUT).await?;
        cluster.wait_cameras_flow().await?;

        let upstream = format!("rtsp://{}", with_credentials(cluster.balancer.live, VIEWER));
        Ok(Self {
            tls,
            fallback,
            to_publish: Protocols::like_node(&cluster, Role::Ingestion).await?,
            to_watch: Protocols::like_node(&cluster, Role::Distribution).await?,
            relay: Relay::reading(&cluster, "relay", &upstream).await?,
            cluster,
        })
    }
}

/// Checks that each credential is accepted exactly where the access table in `docs/ref/security.md`
/// says.
///
/// `lines` are extra `[access]` settings. If they configure an authentication server or JWTs,
/// `fallback` is the address to which MediaMTX sends authentication requests.
pub async fn check_access_table(server: ServerBinary, lines: &str, fallback: Option<SocketAddr>) {
    let _turn = cluster::turn().await;
    let endpoints = Endpoints::build(server, lines, fallback)
        .await
        .expect("the fleet starts");
    let cluster = &endpoints.cluster;
    let credentials = credentials(cluster);
    let mut cells = cells(
        &table("| Operation |"),
        &credentials.keys().copied().collect::<Vec<_>>(),
    );
    assert!(cells.len() > 100, "the table was not found: {cells:?}");

    cells.retain(|(endpoint, ..)| *endpoint != AUTH_ENDPOINT || fallback.is_some());
    // Run all attempts concurrently, because MediaMTX delays its response to a wrong password by
    // several seconds.
    let tried = join_all(cells.iter().map(async |(endpoint, credential, _)| {
        let opens = opens(&endpoints, endpoint, credential, &credentials[credential]).await;
        opens.unwrap_or_else(|error| panic!("{endpoint} as {credential}: {error:?}"))
    }))
    .await;
    let wrong: Vec<String> = cells
        .iter()
        .zip(&tried)
        .filter(|((.., opens), tried)| opens != *tried)
        .map(|((endpoint, credential, _), opens)| format!("{endpoint} as {credential}: {opens}"))
        .collect();

    assert!(
        wrong.is_empty(),
        "these results contradict docs/ref/security.md:\n{}",
        wrong.join("\n")
    );

    let refused = 2 * cells
        .iter()
        .filter(|(endpoint, _, opens)| COUNTED.contains(endpoint) && !opens)
        .count();
    let is_refused = |count: f64| count == refused as f64;
    counted(
        cluster,
        "mtxfleet_http_logins_total",
        "answer=\"refused\"",
        is_refused,
    )
    .await
    .expect("each");

    for (name, label) in [
        ("mtxfleet_gossip_refused_datagrams_total", "reason"),
        ("mtxfleet_access_answers_total", "answer=\"allowed\""),
        ("mtxfleet_access_answers_total", "answer=\"refused\""),
    ] {
        counted(cluster, name, label, |count| count >= 1.0)
            .await
            .expect("counted");
    }

    if lines.contains("http = ") {
        let undecided = Credential::with_password("anna", UNDECIDED);
        assert!(
            !opens(&endpoints, "Download recordings", "anna", &undecided)
                .await
                .expect("the request succeeds")
        );

        counted(cluster, "mtxfleet_access_unanswered_total", "", |count| {
            count >= 1.0
        })
        .await
        .expect("counted");
    }

    check_redis_access(cluster).await.expect("as the page says");
}

/// Waits until an ingestion agent's metric satisfies `is_so`. The metrics page may be slightly out
/// of date.
async fn counted(
    cluster: &TestCluster,
    name: &str,
    label: &str,
    is_so: impl Fn(f64) -> bool,
) -> Result<()> {
    wait_for(format!("{name} with {label:?}"), TIMEOUT, async || {
        let count = metric_sum(cluster, name, label).await?;
        ensure!(is_so(count), "{count}");
        Ok(())
    })
    .await
}

/// Returns the sum of an ingestion agent's metrics with this name and label.
async fn metric_sum(cluster: &TestCluster, name: &str, label: &str) -> Result<f64> {
    let agent = &cluster
        .of_role(Role::Ingestion)
        .next()
        .context("it is missing")?
        .agent;
    let page = client()
        .get(agent.url() + "/metrics")
        .send()
        .await?
        .text()
        .await?;
    let lines = page
        .lines()
        .filter(|line| line.starts_with(name) && line.contains(label));

    Ok(lines
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum())
}

/// Returns an HTTP client that accepts any certificate.
pub fn insecure_client() -> &'static reqwest::Client {
    static CLIENT: OnceLock<reqwest::Client> = OnceLock::new();
    CLIENT.get_or_init(|| {
        let _ = rustls::crypto::ring::default_provider().install_default();
        reqwest::Client::builder()
            .tls_danger_accept_invalid_certs(true)
            .build()
            .expect("a client")
    })
}

async fn opens(
    endpoints: &Endpoints,
    endpoint: &str,
    name: &str,
    presented: &Credential,
) -> Result<bool> {
    let cluster = &endpoints.cluster;
    let ingestion = cluster
        .of_role(Role::Ingestion)
        .next()
        .context("it is missing")?;
    let distribution = cluster
        .of_role(Role::Distribution)
        .next()
        .context("it is missing")?;
    let web = distribution
        .server
        .at
        .web
        .context("the web ports are not enabled")?;
    let mediamtx = async |method: Method, url: String| {
        status(presented.at_mediamtx(client().request(method, url))).await
    };
    let agent = async |method: Method, path: &str| {
        let ask = |url: String| {
            status(presented.at_agent(insecure_client().request(method.clone(), url + path)))
        };
        let (plain, tls) = tokio::try_join!(
            ask(ingestion.agent.url()),
            ask(format!("https://{}", endpoints.tls))
        )?;
        ensure!(
            plain == tls,
            "{path}: without TLS {plain}, through it {tls}"
        );
        anyhow::Ok(plain)
    };

    let get = Method::GET;
    match endpoint {
        "Publish a stream over RTSP" => {
            let to = TcpStream::connect(ingestion.server.at.rtsp).await?;
            rtsp(to, "ANNOUNCE", &format!("by-{name}"), presented).await
        }
        "Publish a stream over RTSPS, RTMP, SRT or MoQ" => {
            endpoints
                .to_publish
                .open(true, &format!("by-{name}"), presented)
                .await
        }
        "Watch a stream over RTSP" => {
            rtsp(
                TcpStream::connect(distribution.server.at.rtsp).await?,
                "DESCRIBE",
                "cam1",
                presented,
            )
            .await
        }
        "Watch a stream over RTSPS, RTMP, SRT or MoQ" => {
            endpoints.to_watch.open(false, "cam1", presented).await
        }
        "Watch a stream over HLS" => {
            mediamtx(get, format!("http://{}/cam1/index.m3u8", web.hls)).await
        }
        "Watch a stream over WebRTC" => {
            mediamtx(Method::OPTIONS, format!("http://{}/cam1/whep", web.whep)).await
        }
        "Use the MediaMTX control API" => {
            mediamtx(
                get,
                format!("http://{}/v3/config/global/get", ingestion.server.at.api),
            )
            .await
        }
        "Read the MediaMTX metrics" => {
            mediamtx(
                get,
                format!("http://{}/metrics", ingestion.server.at.metrics),
            )
            .await
        }
        "Use the MediaMTX playback server" => {
            mediamtx(
                get,
                format!("http://{}/list?path=cam1", ingestion.server.at.playback),
            )
            .await
        }
        "Read the status page, events and metrics" => {
            let pages = ["/", "/v1/fleet", "/metrics", "/v1/events?replay=0"];
            Ok(try_join_all(pages.map(|path| agent(get.clone(), path)))
                .await?
                .iter()
                .all(|opens| *opens))
        }
        // There is no drain to cancel, so the request fails, but only after authentication.
        "Drain or protect a node, or pause autoscaling" => agent(Method::DELETE, "/v1/drain").await,
        "Read or change the fleet settings, including passwords" => {
            agent(get, "/v1/settings").await
        }
        // The request has no body and fails, but only after authentication.
        "Replicate the fleet settings to another node" => {
            agent(Method::POST, "/v1/settings/versions").await
        }
        "Send a worker's status report" => agent(Method::POST, "/v1/worker-reports").await,
        "Download recordings" => agent(get, "/v1/recordings/cam1").await,
        "Run a load balancer's health check" => {
            // Either state shows that the check needs no credentials.
            let state = ask(TcpStream::connect(ingestion.agent_check).await?, "test\n").await?;
            Ok(state.contains("up") || state.contains("down"))
        }
        "Look up which node has a stream" => {
            // Made-up credentials get a redirect to the owner, and never the relayed stream.
            let question = "DESCRIBE rtsp://127.0.0.1/cam1 RTSP/1.0\r\nCSeq: 1\r\n\
                 Authorization: Basic eDp5\r\n\r\n";
            responds_with(distribution.server.at.resolver, question, "302 Found").await
        }
        AUTH_ENDPOINT => {
            let (user, password) = presented.as_basic().unwrap_or_default();
            let question = serde_json::json!({ "user": user, "password": password, "action": "read", "path": "cam1" });
            let ask = client()
                .post(format!(
                    "http://{}",
                    endpoints.fallback.context("it is there")?
                ))
                .json(&question);
            let answer = ask.timeout(TIMEOUT).send().await?.status();
            Ok(matches!(answer, StatusCode::OK | StatusCode::UNAUTHORIZED))
        }
        "Read a stream from `mtxfleet relay`" => {
            rtsp(
                TcpStream::connect(endpoints.relay.address).await?,
                "DESCRIBE",
                "cam1",
                presented,
            )
            .await
        }
        "Read the metrics of a relay or worker" => {
            // This metric appears once the relay reads a stream.
            let metric = async || endpoints.relay.metric("mtxfleet_relay_streams").await;
            wait_for("the relay's metrics", TIMEOUT, metric)
                .await
                .map(|_| true)
        }
        "Join the fleet through gossip" => match name {
            "agent" => Ok(ingestion.agent.fleet().await?.members.len() == cluster.nodes.len()),
            _ => gossip_is_accepted(cluster, presented).await,
        },
        endpoint => anyhow::bail!("{endpoint:?} has no test"),
    }
}

/// Returns whether a request passed authentication, even if it then failed for another reason.
pub async fn status(request: reqwest::RequestBuilder) -> Result<bool> {
    // The first HLS request waits until the stream has segments.
    let status = request.timeout(TIMEOUT).send().await?.status();
    ensure!(!status.is_server_error(), "{status}");
    Ok(!matches!(
        status,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
    ))
}

pub async fn rtsp(
    to: impl AsyncRead + AsyncWrite + Unpin,
    method: &str,
    stream: &str,
    presented: &Credential,
) -> Result<bool> {
    use base64::Engine as _;
    let sdp = match method {
        "ANNOUNCE" => {
            "v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=x\r\nt=0 0\r\nm=video 0 RTP/AVP 96\r\na=rtpmap:96 H264/90000\r\n\
             a=fmtp:96 packetization-mode=1\r\na=control:trackID=0\r\n"
        }
        _ => "",
    };
    let mut request = format!("{method} rtsp://127.0.0.1/{stream} RTSP/1.0\r\nCSeq: 1\r\n");
    if let Some((user, password)) = presented.as_basic() {
        let encoded =
            base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}"));
        request += &format!("Authorization: Basic {encoded}\r\n");
    }
    if !sdp.is_empty() {
        request += &format!(
            "Content-Type: application/sdp\r\nContent-Length: {}\r\n",
            sdp.len()
        );
    }

    let answer = ask(to, &format!("{request}\r\n{sdp}")).await?;
    ensure!(
        answer.starts_with("RTSP/1.0 200") || answer.starts_with("RTSP/1.0 401"),
        "{answer}"
    );
    Ok(answer.starts_with("RTSP/1.0 200"))
}

async fn responds_with(at: SocketAddr, question: &str, expected: &str) -> Result<bool> {
    Ok(ask(TcpStream::connect(at).await?, question)
        .await?
        .contains(expected))
}

/// Sends a request and returns the first bytes of the response.
async fn ask(mut to: impl AsyncRead + AsyncWrite + Unpin, question: &str) -> Result<String> {
    to.write_all(question.as_bytes()).await?;
    to.flush().await?;
    let mut answer = vec![0; 4096];
    let length = tokio::time::timeout(TIMEOUT, to.read(&mut answer)).await??;
    Ok(String::from_utf8_lossy(&answer[..length]).into_owned())
}

/// Sends a gossip datagram that contains the credential instead of being encrypted with the cluster
/// key, and waits until it is counted as refused.
async fn gossip_is_accepted(cluster: &TestCluster, presented: &Credential) -> Result<bool> {
    let agent = &cluster
        .of_role(Role::Ingestion)
        .next()
        .context("it is missing")?
        .agent;
    let at = agent
        .member()
        .await?
        .facts
        .context("it is not known")?
        .gossip;
    let refused =
        async || metric_sum(cluster, "mtxfleet_gossip_refused_datagrams_total", "reason").await;
    let before = refused().await?;
    let datagram = format!("{presented:?}").repeat(4);

    UdpSocket::bind("127.0.0.1:0")
        .await?
        .send_to(datagram.as_bytes(), at)
        .await?;
    wait_for("the datagram to be refused", TIMEOUT, async || {
        ensure!(refused().await? > before, "not yet");
        Ok(())
    })
    .await?;
    Ok(false)
}

/// Checks the documented table of which Redis user may do what, using the users from the ACL file
/// that the project ships.
async fn check_redis_access(cluster: &TestCluster) -> Result<()> {
    let redis = cluster.redis.as_ref().context("it is missing")?;
    let mut admin = redis.connect().await?;
    for user in REDIS_USERS
        .replace("{fleet}", &format!("{{{}}}", cluster::CLUSTER))
        .lines()
    {
        let mut set = redis::cmd("ACL");
        set.arg("SETUSER");
        user.split(' ').skip(1).for_each(|word| _ = set.arg(word));
        set.exec_async(&mut admin).await?;
    }

    let at = redis.url().replace("redis://", "");
    let table = table("| Redis operation |");
    ensure!(table.len() > 4, "the table was not found");

    let cells = cells(&table, &["nobody", "agent", "worker", "reader"]);
    for &(what, user, may) in &cells {
        let key = |key: &str| format!("mtxfleet:{{{}}}:{key}", cluster::CLUSTER);
        let command = match what {
            "Read the nodes and streams" => format!("HEXISTS {} a", key("nodes")),
            "Change the nodes and streams" => format!("HDEL {} a", key("nodes")),
            "Read the camera inventory, including passwords" => {
                format!("HEXISTS {} a", key("cameras"))
            }
            "Store worker checkpoints" => format!("HSET {} a b", key("checkpoint:a")),
            "Subscribe to events" => format!("SUBSCRIBE {}", key("events")),
            "Publish events" => format!("PUBLISH {} a", key("events")),
            other => anyhow::bail!("{other:?} has no test"),
        };

        let auth = if user == "nobody" {
            String::new()
        } else {
            format!("AUTH {user} CHANGE-{user}\r\n")
        };
        let mut stream = BufReader::new(TcpStream::connect(&at).await?);
        stream
            .write_all(format!("{auth}{command}\r\n").as_bytes())
            .await?;

        let mut answers = stream.lines();
        if !auth.is_empty() {
            ensure!(
                answers.next_line().await?.as_deref() == Some("+OK"),
                "{user} cannot log in"
            );
        }

        let answer = answers.next_line().await?.context("no answer")?;
        ensure!(
            answer.starts_with("-NO") != may,
            "{what} as {user}: {answer}"
        );
    }

    let log: Vec<BTreeMap<String, redis::Value>> =
        redis::cmd("ACL").arg("LOG").query_async(&mut admin).await?;
    let users = log
        .into_iter()
        .filter_map(|mut entry| redis::from_redis_value::<String>(entry.remove("username")?).ok());
    let in_log: BTreeSet<String> = users.collect();

    // Leave out the unauthenticated client, because Redis rejects it without logging anything.
    let refused = cells
        .iter()
        .filter(|(_, user, may)| !may && *user != "nobody");
    let refused: BTreeSet<String> = refused.map(|(_, user, _)| (*user).to_owned()).collect();
    ensure!(
        refused.is_subset(&in_log),
        "{refused:?} were refused, and ACL LOG has {in_log:?}"
    );
    Ok(())
}

/// The secret files in `docs/ref/security.md` that `mtxfleet init` does not create, because a
/// configuration key names them or the agent writes them.
const NAMED: [&str; 5] = [
    "http.token",
    "worker.token",
    "cameras.file",
    "cameras.password_dir",
    "archive.secret_key_file",
];

mod soak {
    use super::*;

    /// Checks that other users cannot read the secret files that `mtxfleet init` or the systemd units
    /// create.
    #[test]
    fn secret_files_are_not_readable_by_other_users() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let fleet = directory.path().join("mtxfleet");
        let mut init =
            std::process::Command::new(programs::of_workspace("mtxfleet").expect("built"));
        let init = init
            .args([
                "init",
                "--role",
                "ingestion",
                "--advertise",
                "127.77.0.1",
                "--directory",
            ])
            .arg(&fleet);

        let output = init.output().expect("it runs");
        assert!(output.status.success(), "{output:?}");
        let table = table("| File |");
        assert!(table.len() > 6, "the table was not found: {table:?}");

        for row in &table[1..] {
            let unit = match row[0] {
                "The recordings" => include_str!("../../../packaging/systemd/mediamtx.service"),
                "`node.state_dir`" => include_str!("../../../packaging/systemd/mtxfleet.service"),
                "A balancer's `stats.sock` or `master.sock`" => {
                    include_str!("../../../packaging/systemd/mtxfleet-lb.service")
                }
                files => {
                    for file in files
                        .split('`')
                        .skip(1)
                        .step_by(2)
                        .filter(|file| !NAMED.contains(file))
                    {
                        let mode = std::fs::metadata(fleet.join(file))
                            .unwrap_or_else(|error| panic!("{file}: {error}"));
                        assert_eq!(mode.permissions().mode() & 0o007, 0, "{file}");
                    }
                    continue;
                }
            };

            assert!(unit.contains("\nStateDirectoryMode=0750\n"), "{}", row[0]);
        }
    }
}
