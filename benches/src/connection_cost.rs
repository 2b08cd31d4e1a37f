//! Measures the CPU cost and the time to first data of a reader at a distribution node, for each
//! access method: plain RTSP, TLS, a password, an authentication server, and HLS over HTTPS. The
//! baseline is a standalone MediaMTX with the same configuration, which reads from the same
//! ingestion node.
//!
//! Readers connect to the node and the baseline alternately, and all watch one 2 Mbit/s stream. The
//! cost is the CPU time of the server, its agent and, for HTTPS, HAProxy. It includes connection
//! setup and excludes the idle cost with one reader.
//!
//! Requires the real MediaMTX and openssl. `MTXFLEET_BENCH_SECONDS` sets how long the readers watch
//! (default 5).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mediamtx_config::{DistributionFrontends, Frontend, Haproxy, Server};
use mtxfleet_ai_client::{Tls, Trust};
use mtxfleet_tests::cluster::TestCluster;
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::media_server::{Web, rendered};
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec, cpu_seconds};
use mtxfleet_tests::cluster::programs;
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_tests::cluster::web_viewer::HlsViewer;
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::NodeId;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::measurement::Measurement;
use crate::relay::cameras::{self, read_message};
use crate::relay::readers::{Access, Watching};

/// The number of readers per access method, on the node and on the baseline.
const READERS: usize = 40;

/// How long the idle cost with one reader is measured.
const AT_REST: Duration = Duration::from_secs(2);

const WAIT: Duration = Duration::from_secs(60);

const CREDENTIALS: (&str, &str) = ("anna", "the-viewers-s3cret");

/// The initial access settings of every node, which some nodes replace later.
const OPEN: &str =
    "[access]\nbalancers = []\n[[access.user]]\nnetworks = [\"127.0.0.0/8\"]\nwatch = [\"*\"]\n";

/// A placeholder comment in the `[mediamtx]` section of each agent's configuration. The benchmark
/// replaces it with TLS settings on the node that needs them.
const MORE: &str = "# more";

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    let seconds = match std::env::var("MTXFLEET_BENCH_SECONDS") {
        Ok(text) => text
            .parse()
            .context("MTXFLEET_BENCH_SECONDS is not a number")?,
        Err(_) => 5,
    };
    let server = match tokio::task::spawn_blocking(server_binary::find_real).await?? {
        Ok(server) => server,
        Err(reasons) => {
            eprintln!("NOT MEASURED without MediaMTX: {}", reasons.join("; "));
            return Ok(());
        }
    };

    let mut stage = Stage::start(server).await?;
    for access in stage.access_methods().await? {
        let [ours, alone] = stage.measure(&access, Duration::from_secs(seconds)).await?;
        let name = access.name;
        let peer = "MediaMTX alone with the same file, same run";
        let cost = format!("CPU time for one reader that watches 2 Mbit/s for {seconds} s, {name}");
        Measurement::new(cost, ours.cpu_ms, "ms", "known")
            .with_baseline(peer, alone.cpu_ms)
            .print();
        Measurement::new(
            format!("time to the first data, {name}, median of {READERS}"),
            ours.first_ms,
            "ms",
            "known",
        )
        .with_baseline(peer, alone.first_ms)
        .print();
    }

    Ok(())
}

/// The test cluster and its baseline servers. `dist-1` needs no credentials and offers TLS,
/// `dist-2` checks passwords, and `dist-3` uses an authentication server.
struct Stage {
    lab: TestCluster,
    folder: tempfile::TempDir,
    loopback: Loopback,
    /// The standalone baseline server for each node.
    alone: Vec<Process>,
    haproxy: Option<Process>,
    fingerprint: String,
}

/// One way for a reader to connect, such as plain RTSP or TLS. It has one endpoint at the fleet's
/// node and one at the standalone baseline server.
struct AccessMethod {
    name: &'static str,
    node: usize,
    at: [Endpoint; 2],
}

enum Endpoint {
    Rtsp(SocketAddr, Access),
    /// The URL of a stream's playlist.
    Hls(String),
}

struct Cost {
    cpu_ms: f64,
    first_ms: f64,
}

/// A reader that watches until it is dropped.
enum Viewer {
    Rtsp(Watching),
    Hls(HlsViewer),
}

impl Stage {
    async fn start(server: ServerBinary) -> Result<Self> {
        let settings = Settings {
            mediamtx: MORE.to_owned(),
            more: OPEN.to_owned(),
            ..Settings::default()
        };
        let builder = TestCluster::builder()
            .ingestion(1)
            .distribution(3)
            .redis(None)
            .settings(settings)
            .server(server)
            .web();

        let lab = builder.start().await?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let camera = listener.local_addr()?;
        tokio::spawn(cameras::serve(listener));

        let owner = lab.node(&NodeId::new("ingest-1")?)?;
        let path = serde_json::json!({ "source": format!("rtsp://{camera}/cam1"), "rtspTransport": "tcp", "record": false });
        let add = client()
            .post(format!(
                "http://{}/v3/config/paths/add/cam1",
                owner.server.at.api
            ))
            .json(&path);
        add.basic_auth("fleet", Some(fleet_password(&lab)))
            .send()
            .await?
            .error_for_status()?;
        wait_for("the camera", WAIT, async || -> Result<()> {
            let streams = lab.nodes[1].agent.streams().await?;
            ensure!(
                streams
                    .iter()
                    .any(|stream| stream.stream.owned && stream.stream.flowing),
                "{streams:?}"
            );
            Ok(())
        })
        .await?;

        let folder = tempfile::tempdir()?;
        let fingerprint = certificate(folder.path())?;
        let loopback = Loopback::next();
        let alone = Vec::new();
        Ok(Self {
            lab,
            folder,
            loopback,
            alone,
            haproxy: None,
            fingerprint,
        })
    }

    async fn access_methods(&mut self) -> Result<[AccessMethod; 5]> {
        let [certificate, key] =
            ["tls.crt", "tls.key"].map(|name| self.folder.path().join(name).display().to_string());
        let node_tls = self.loopback.port()?;
        let own_tls = self.loopback.port()?;
        let with_tls = format!(
            "rtsps = \"{node_tls}\"\ncertificate = \"{certificate}\"\ncertificate_key = \"{key}\"\n"
        );
        let https = format!(
            "hlsEncryption: true\nhlsServerCert: {certificate}\nhlsServerKey: {key}\nhlsAddress:"
        );
        let (tls_rtsp, tls_web) = self
            .configure_node(
                1,
                |text| text.replace(MORE, &with_tls),
                |file| {
                    file.replace(&node_tls.to_string(), &own_tls.to_string())
                        .replace("hlsAddress:", &https)
                },
            )
            .await?;

        let user = format!(
            "name = \"{}\"\npassword = \"{}\"",
            CREDENTIALS.0,
            hashed(CREDENTIALS.1)?
        );
        let users = OPEN.replace("networks = [\"127.0.0.0/8\"]", &user);
        let (users_rtsp, _) = self
            .configure_node(2, |text| text.replace(OPEN, &users), |file| file)
            .await?;

        let auth_server = auth_server().await?;
        let auth_fallback = self.loopback.port()?;
        let asked = format!("[access]\nhttp = \"{auth_server}\"\ndoorman = \"{auth_fallback}\"\n");
        let (asked_rtsp, _) = self
            .configure_node(
                3,
                |text| text.replace(OPEN, &asked),
                |file| file.replace(&format!("http://{auth_fallback}/"), &auth_server),
            )
            .await?;

        let of = |node: usize| &self.lab.nodes[node].server.at;
        let access_for = |tls: bool, with_credentials: bool| -> Result<Access> {
            let trust = Trust::Certificate(self.fingerprint.clone());
            let tls = tls
                .then(|| Tls::new(&trust, "live.example"))
                .transpose()
                .map_err(anyhow::Error::msg)?;
            Ok(Access {
                tls,
                credentials: with_credentials.then_some(CREDENTIALS),
            })
        };

        let rtsp =
            |name, node, at: [SocketAddr; 2], tls, with_credentials| -> Result<AccessMethod> {
                let [ours, alone] = at;
                Ok(AccessMethod {
                    name,
                    node,
                    at: [
                        Endpoint::Rtsp(ours, access_for(tls, with_credentials)?),
                        Endpoint::Rtsp(alone, access_for(tls, with_credentials)?),
                    ],
                })
            };

        let ways = [
            rtsp("RTSP", 1, [of(1).rtsp, tls_rtsp], false, false)?,
            rtsp("RTSPS", 1, [node_tls, own_tls], true, false)?,
            rtsp(
                "RTSP with a password",
                2,
                [of(2).rtsp, users_rtsp],
                false,
                true,
            )?,
            rtsp(
                "RTSP with a login server",
                3,
                [of(3).rtsp, asked_rtsp],
                false,
                true,
            )?,
        ];

        let before_it = self.start_hls_proxy().await?;
        let playlist = |at: SocketAddr| Endpoint::Hls(format!("https://{at}/cam1/index.m3u8"));
        let hls = AccessMethod {
            name: "HLS and HTTPS",
            node: 1,
            at: [playlist(before_it), playlist(tls_web.hls)],
        };
        let [plain, tls, users, asked] = ways;
        Ok([plain, tls, users, asked, hls])
    }

    /// Reconfigures a node and starts its baseline server. The baseline uses the node's MediaMTX
    /// configuration, modified by `other`, and reads directly from the ingestion node. Returns the
    /// baseline's addresses.
    async fn configure_node(
        &mut self,
        node: usize,
        configuration: impl FnOnce(String) -> String,
        other: impl FnOnce(String) -> String,
    ) -> Result<(SocketAddr, Web)> {
        let folder = self.lab.directory().to_owned();
        let owner = self.lab.nodes[0].server.at.rtsp;
        let node = &mut self.lab.nodes[node];
        node.reconfigure(&folder, configuration)?;

        let dir = folder.join(node.id.as_str());
        let at = node.server.at;
        let program = programs::of_workspace("mtxfleet")?;
        let text = rendered(&program, &dir.join("mtxfleet.toml"), at, &dir)?;
        std::fs::write(dir.join("mediamtx.yml"), &text)?;

        for process in [&mut node.server.process, &mut node.agent.process] {
            process.kill();
            process.restart()?;
        }

        node.server.wait_ready().await?;

        let web = at.web.context("the test cluster has web frontends")?;
        let rtsp = self.loopback.port()?;
        let own = Web::next(&mut self.loopback)?;
        let places = [
            (at.rtsp, rtsp),
            (at.api, self.loopback.port()?),
            (at.metrics, self.loopback.port()?),
            (web.hls, own.hls),
            (web.whep, own.whep),
            (web.media, own.media),
            (at.resolver, owner),
        ];

        let file = places.iter().fold(text, |text, (of_node, own)| {
            text.replace(&of_node.to_string(), &own.to_string())
        });
        let name = format!("beside-{}", node.id);
        let config = self.folder.path().join(format!("{name}.yml"));
        std::fs::write(&config, other(file))?;

        let recipe =
            ProcessSpec::new(name, &self.lab.server.path).args([config.display().to_string()]);
        self.alone.push(recipe.start(&self.lab.logs())?);
        Ok((rtsp, own))
    }

    /// Starts HAProxy in front of the node's HLS port, terminating TLS as the documentation
    /// describes.
    async fn start_hls_proxy(&mut self) -> Result<SocketAddr> {
        let node = &self.lab.nodes[1];
        let frontend = |bind, at| Frontend {
            bind,
            servers: vec![Server::new(node.id.as_str(), at, node.agent_check)],
        };
        let [rtsp, hls] = [self.loopback.port()?, self.loopback.port()?];
        let settings = Haproxy {
            tls: Some(mediamtx_config::Tls {
                certificate: self.folder.path().join("live.pem").display().to_string(),
                ingestion: None,
                distribution: None,
            }),
            distribution: Some(DistributionFrontends {
                hls: Some(frontend(hls, node.server.at.web.context("it has HLS")?.hls)),
                ..DistributionFrontends::rtsp_only(frontend(rtsp, node.server.at.rtsp))
            }),
            ..Haproxy::new("bench")
        };

        let file = self.folder.path().join("haproxy.cfg");
        std::fs::write(&file, settings.render()?)?;
        let recipe =
            ProcessSpec::new("haproxy-tls", programs::find("haproxy")?).args(["-db", "-f"]);
        self.haproxy = Some(
            recipe
                .args([file.display().to_string()])
                .start(&self.lab.logs())?,
        );
        Ok(hls)
    }

    /// Measures the CPU cost and startup time of readers that connect with one access method, such
    /// as TLS. The results are for the fleet's node and for a standalone MediaMTX.
    async fn measure(&self, way: &AccessMethod, watch_for: Duration) -> Result<[Cost; 2]> {
        eprintln!("{} ...", way.name);
        let node = &self.lab.nodes[way.node];
        let mut ours = vec![node.server.process.pid(), node.agent.process.pid()];
        if matches!(way.at[0], Endpoint::Hls(_)) {
            ours.extend(self.haproxy.as_ref().map(Process::pid));
        }

        let processes = [ours, vec![self.alone[way.node - 1].pid()]];
        let spent = || -> Result<[f64; 2]> {
            let of = |pids: &[u32]| {
                pids.iter()
                    .map(|pid| cpu_seconds(*pid))
                    .sum::<Result<f64>>()
            };
            Ok([of(&processes[0])?, of(&processes[1])?])
        };

        // Open one reader first, so that the stream is pulled and its first segments exist.
        let mut viewers = Vec::new();
        for at in &way.at {
            let mut first = None;
            wait_for(
                format!("the first reader by {}", way.name),
                WAIT,
                async || -> Result<()> {
                    first = Some(open(at).await?);
                    Ok(())
                },
            )
            .await?;
            viewers.extend(first);
        }

        let before = spent()?;
        let began = Instant::now();
        tokio::time::sleep(AT_REST).await;
        let rested = spent()?;
        let at_rest = began.elapsed();

        let mut took = [Vec::new(), Vec::new()];
        let began = Instant::now();
        for _ in 0..READERS {
            for (at, took) in way.at.iter().zip(&mut took) {
                let asked = Instant::now();
                viewers.push(
                    open(at)
                        .await
                        .with_context(|| format!("a reader by {}", way.name))?,
                );
                took.push(asked.elapsed());
            }
        }

        let seen: Vec<u64> = viewers.iter().map(Viewer::seen).collect();
        tokio::time::sleep(watch_for).await;
        let after = spent()?;
        let passed = began.elapsed();
        let served = viewers
            .iter()
            .zip(&seen)
            .filter(|(viewer, seen)| viewer.seen() > **seen)
            .count();
        ensure!(
            served == viewers.len(),
            "only {served} of {} readers by {} kept receiving",
            viewers.len(),
            way.name
        );

        let cost = |side: usize| {
            let rest = (rested[side] - before[side]) / at_rest.as_secs_f64() * passed.as_secs_f64();
            let mut took = took[side].clone();
            took.sort_unstable();
            Cost {
                cpu_ms: (after[side] - rested[side] - rest) * 1_000.0 / READERS as f64,
                first_ms: took[READERS / 2].as_secs_f64() * 1_000.0,
            }
        };
        Ok([cost(0), cost(1)])
    }
}

impl Viewer {
    /// Returns the bytes received over RTSP, or the segments received over HLS.
    fn seen(&self) -> u64 {
        match self {
            Self::Rtsp(watching) => watching.bytes(),
            Self::Hls(viewer) => viewer.progress().segments as u64,
        }
    }
}

/// Opens a reader and waits for its first packet or segment.
async fn open(at: &Endpoint) -> Result<Viewer> {
    let opening = async {
        match at {
            Endpoint::Rtsp(server, access) => Ok(Viewer::Rtsp(
                Watching::start(*server, "cam1", access).await?,
            )),
            Endpoint::Hls(url) => {
                // Use a separate connection, as a real player would.
                let player = reqwest::Client::builder()
                    .tls_danger_accept_invalid_certs(true)
                    .build()?;
                let mut viewer = HlsViewer::at(url.clone(), player);
                viewer.first().await?;
                Ok(Viewer::Hls(viewer))
            }
        }
    };

    tokio::time::timeout(Duration::from_secs(15), opening)
        .await
        .context("no answer")?
}

fn fleet_password(lab: &TestCluster) -> String {
    lab.derived("mtxfleet fleet password v1", 16)
}

/// Creates `tls.crt`, `tls.key` and the combined `live.pem`. Returns the certificate's fingerprint.
fn certificate(folder: &Path) -> Result<String> {
    let openssl = |command: &str| -> Result<String> {
        let output = Command::new("openssl")
            .args(command.split(' '))
            .current_dir(folder)
            .output()
            .context("openssl")?;
        ensure!(
            output.status.success(),
            "openssl {command}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    };

    openssl(
        "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=live.example \
         -keyout tls.key -out tls.crt",
    )?;

    let read = |name: &str| -> Result<Vec<u8>> { Ok(std::fs::read(folder.join(name))?) };
    std::fs::write(
        folder.join("live.pem"),
        [read("tls.crt")?, read("tls.key")?].concat(),
    )?;

    let printed = openssl("x509 -in tls.crt -noout -fingerprint -sha256")?;
    Ok(printed
        .trim()
        .split_once('=')
        .context("no fingerprint")?
        .1
        .to_owned())
}

/// Hashes a password with `mtxfleet hash-password`, as an operator would.
fn hashed(password: &str) -> Result<String> {
    use std::io::Write as _;
    let program: PathBuf = programs::of_workspace("mtxfleet")?;
    let mut run = Command::new(program)
        .arg("hash-password")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    run.stdin
        .take()
        .context("piped")?
        .write_all(format!("{password}\n").as_bytes())?;

    let output = run.wait_with_output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Starts a minimal authentication server that accepts every request.
async fn auth_server() -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/", listener.local_addr()?);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // The task ends when the client disconnects.
            tokio::spawn(async move { drop(accept_all(stream).await) });
        }
    });
    Ok(url)
}

async fn accept_all(mut stream: TcpStream) -> Result<()> {
    let mut buffer = Vec::new();
    loop {
        let question = read_message(&mut stream, &mut buffer)
            .await?
            .to_ascii_lowercase();
        let length = question
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())
            .unwrap_or(0);
        while buffer.len() < length {
            ensure!(
                stream.read_buf(&mut buffer).await? > 0,
                "the connection closed in the middle of a request"
            );
        }

        buffer.drain(..length);
        stream
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            .await?;
    }
}
