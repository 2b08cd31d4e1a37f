//! The fixture for a contract case: an ingestion server, a distribution server, a redirector
//! between them, and cameras.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use mediamtx_config::{
    Action, Auth, Common, Credential, DistributionServer, IngestionServer, Recording,
};
use mtxfleet_tests::{
    cluster::{
        address::Loopback,
        process::{Process, ProcessSpec},
        programs,
        wait::wait_for,
    },
    server_binary::ServerBinary,
};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

/// The timeout for every wait in a contract case. It is long enough for a busy machine, and only a
/// failing case waits this long.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// How long a reader waits for an on-demand source to start. This is the production value, because
/// a busy machine may need much of it.
pub const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an on-demand path stays open after its last reader leaves. It is shorter than the
/// default of 10 s, to keep the tests fast.
pub const CLOSE_AFTER: Duration = Duration::from_secs(2);

/// The number of packets that the server queues for a reader. It is small, so that a slow reader's
/// queue fills quickly.
const WRITE_QUEUE: u32 = 64;

/// The fleet's credentials, which are needed to read from the ingestion server and to use either
/// API.
pub const FLEET: &str = "fleet:0a1b2c3d";

/// A sample file. It is encoded once and then published without re-encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sample {
    H264,
    H265,
    H264WithAac,
    H264WithBFrames,
}

impl Sample {
    pub const ALL: [Sample; 4] = [
        Sample::H264,
        Sample::H265,
        Sample::H264WithAac,
        Sample::H264WithBFrames,
    ];

    fn encoder(self) -> &'static [&'static str] {
        match self {
            Sample::H264 => &["-an", "-c:v", "libx264", "-tune", "zerolatency"],
            Sample::H265 => &[
                "-an",
                "-c:v",
                "libx265",
                "-x265-params",
                "log-level=error:bframes=0:open-gop=0",
                "-tag:v",
                "hvc1",
            ],
            Sample::H264WithAac => &[
                "-c:a",
                "aac",
                "-ac",
                "1",
                "-c:v",
                "libx264",
                "-tune",
                "zerolatency",
            ],
            Sample::H264WithBFrames => &["-an", "-c:v", "libx264", "-bf", "2"],
        }
    }
}

/// The sample files, each 8 s long with one keyframe per second.
#[derive(Debug)]
pub struct Samples {
    directory: PathBuf,
}

impl Samples {
    /// Encodes the samples that an earlier run has not already cached.
    pub async fn encode() -> Result<Samples> {
        let samples = Samples {
            directory: PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("contract-samples-2"),
        };
        std::fs::create_dir_all(&samples.directory)?;

        for sample in Sample::ALL {
            let file = samples.file(sample);
            if file.is_file() {
                continue;
            }

            let partial = file.with_extension(format!("{}.part", std::process::id()));
            let mut command = tokio::process::Command::new(programs::find("ffmpeg")?);
            command
                .args([
                    "-v",
                    "error",
                    "-nostdin",
                    "-y",
                    "-f",
                    "lavfi",
                    "-i",
                    "testsrc2=size=320x180:rate=25",
                ])
                .args([
                    "-f",
                    "lavfi",
                    "-i",
                    "sine=sample_rate=48000",
                    "-t",
                    "8",
                    "-pix_fmt",
                    "yuv420p",
                ])
                .args(sample.encoder())
                .args([
                    "-preset",
                    "ultrafast",
                    "-g",
                    "25",
                    "-b:v",
                    "300k",
                    "-f",
                    "mp4",
                ])
                .arg(&partial)
                .kill_on_drop(true);

            let status = tokio::time::timeout(Duration::from_secs(120), command.status()).await??;
            ensure!(
                status.success(),
                "ffmpeg cannot encode {sample:?}: {status}"
            );
            // Rename into place, because another run may be encoding the same sample.
            std::fs::rename(&partial, &file)?;
        }

        Ok(samples)
    }

    fn file(&self, sample: Sample) -> PathBuf {
        self.directory.join(format!("{sample:?}.mp4"))
    }
}

/// The two servers of a case.
#[derive(Debug)]
pub struct Pair {
    pub ingestion: Server,
    pub distribution: Server,
    pub redirector: Redirector,
    samples: Arc<Samples>,
    directory: tempfile::TempDir,
}

/// One running server.
#[derive(Debug)]
pub struct Server {
    pub rtsp: SocketAddr,
    pub api: SocketAddr,
    pub metrics: SocketAddr,
    /// Only the ingestion server has a playback address.
    playback: Option<SocketAddr>,
    process: Mutex<Process>,
    http: reqwest::Client,
}

impl Pair {
    /// Starts both servers and waits until their APIs respond.
    pub async fn start(
        ingestion: ServerBinary,
        distribution: ServerBinary,
        samples: Arc<Samples>,
    ) -> Result<Pair> {
        let directory = tempfile::tempdir()?;
        let [rtsp, api, metrics, playback] = ports()?;
        let (user, password) = FLEET.split_once(':').context("user:password")?;
        let defaults = IngestionServer::new(Credential::new(user, password)).common;
        let mut settings = IngestionServer {
            common: Common {
                rtsp,
                api,
                metrics,
                auth: Auth::anyone([Action::Publish]),
                ..defaults
            },
            recording: Some(Recording {
                dir: directory.path().join("recordings").display().to_string(),
                playback,
                ..Recording::default()
            }),
        };

        settings.common.fleet.write_queue_size = WRITE_QUEUE;
        let listens = [rtsp, api, metrics];
        let mut ingestion = Server::start(
            "ingestion",
            &ingestion,
            listens,
            &settings.render()?,
            &directory,
        )?;
        ingestion.playback = Some(playback);

        let redirector = Redirector::start(rtsp).await?;
        let [rtsp, api, metrics] = ports()?;
        let defaults = DistributionServer::new(
            Credential::new(user, password),
            "dist-1",
            redirector.address,
        );
        let mut settings = DistributionServer {
            common: Common {
                rtsp,
                api,
                metrics,
                ..defaults.common
            },
            start_timeout: START_TIMEOUT,
            close_after: CLOSE_AFTER,
            ..defaults
        };

        settings.common.fleet.write_queue_size = WRITE_QUEUE;
        let listens = [rtsp, api, metrics];
        let distribution = Server::start(
            "distribution",
            &distribution,
            listens,
            &settings.render()?,
            &directory,
        )?;
        let pair = Pair {
            ingestion,
            distribution,
            redirector,
            samples,
            directory,
        };

        for server in [&pair.ingestion, &pair.distribution] {
            server.wait_ready().await?;
        }
        Ok(pair)
    }

    /// Starts a camera that loops a sample in real time, and waits until its path is available.
    pub async fn camera(&self, path: &str, sample: Sample) -> Result<Process> {
        let camera = self.camera_at(path, sample, &["-re"])?;
        self.ingestion.wait_available(path).await?;
        Ok(camera)
    }

    /// Starts a camera with these ffmpeg pacing options, without waiting for it.
    pub fn camera_at(&self, path: &str, sample: Sample, pace: &[&str]) -> Result<Process> {
        static CAMERAS: AtomicUsize = AtomicUsize::new(0);
        let file = self.samples.file(sample).display().to_string();
        let url = self.ingestion.publish_url(path);
        ProcessSpec::new(
            format!("camera-{}", CAMERAS.fetch_add(1, Relaxed)),
            programs::find("ffmpeg")?,
        )
        .args(["-v", "error", "-nostdin"])
        .args(pace.iter().copied())
        .args([
            "-stream_loop",
            "-1",
            "-i",
            &file,
            "-c",
            "copy",
            "-f",
            "rtsp",
            "-rtsp_transport",
            "tcp",
        ])
        // MediaMTX splits RTP packets above 1440 bytes, which is not what is tested here.
        .args(["-pkt_size", "1400", &url])
        .start(self.directory.path())
    }

    /// Writes a file into the case's temporary directory.
    pub fn file(&self, name: &str, content: &[u8]) -> Result<PathBuf> {
        let path = self.directory.path().join(name);
        std::fs::write(&path, content)?;
        Ok(path)
    }

    /// Returns the last lines of every log, for the report of a failed case.
    pub fn logs(&self) -> String {
        let tail = |path: &Path| {
            let text = std::fs::read_to_string(path).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            lines[lines.len().saturating_sub(15)..].join("\n")
        };
        let entries = std::fs::read_dir(self.directory.path())
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        let logs =
            entries.filter(|path| path.extension().is_some_and(|extension| extension == "log"));

        logs.map(|path| format!("--- {}\n{}\n", path.display(), tail(&path)))
            .collect()
    }
}

impl Server {
    fn start(
        name: &str,
        binary: &ServerBinary,
        [rtsp, api, metrics]: [SocketAddr; 3],
        config: &str,
        directory: &tempfile::TempDir,
    ) -> Result<Server> {
        let file = directory.path().join(format!("{name}.yml"));
        std::fs::write(&file, config)?;
        let spec = ProcessSpec::new(name, &binary.path).args([file.display().to_string()]);
        let http = reqwest::Client::builder().timeout(TIMEOUT).build()?;
        let playback = None;
        Ok(Server {
            rtsp,
            api,
            metrics,
            playback,
            process: Mutex::new(spec.start(directory.path())?),
            http,
        })
    }

    async fn wait_ready(&self) -> Result<()> {
        wait_for("a server's API", TIMEOUT, async || -> Result<()> {
            self.process
                .lock()
                .map_err(|_| anyhow::anyhow!("poisoned"))?
                .check_alive()?;
            self.get("/v3/info").await?;
            Ok(())
        })
        .await
    }

    /// Kills and restarts the server.
    pub async fn crash(&self) -> Result<()> {
        {
            let mut process = self
                .process
                .lock()
                .map_err(|_| anyhow::anyhow!("poisoned"))?;
            process.kill();
            process.restart()?;
        }
        self.wait_ready().await
    }

    /// Sends a request to the playback server and returns the status and body.
    pub async fn playback(
        &self,
        what: &str,
        query: &[(&str, &str)],
        credentials: bool,
    ) -> Result<(u16, Vec<u8>)> {
        let address = self.playback.context("this server records nothing")?;
        let mut request = self
            .http
            .get(format!("http://{address}{what}"))
            .query(query);
        if credentials {
            let (user, password) = FLEET.split_once(':').context("user:password")?;
            request = request.basic_auth(user, Some(password));
        }
        let answer = request.send().await?;
        Ok((answer.status().as_u16(), answer.bytes().await?.to_vec()))
    }

    /// Returns the URL for publishing, which needs no credentials.
    pub fn publish_url(&self, path: &str) -> String {
        format!("rtsp://{}/{path}", self.rtsp)
    }

    /// Returns the URL for reading, with the fleet's credentials.
    pub fn url(&self, path: &str) -> String {
        format!("rtsp://{FLEET}@{}/{path}", self.rtsp)
    }

    /// Sends a GET request to the API. Any status other than 200 is an error.
    pub async fn get(&self, path: &str) -> Result<Value> {
        let (status, body) = self.request(reqwest::Method::GET, path).await?;
        ensure!(status == 200, "{path} answers {status}: {body}");
        serde_json::from_str(&body).with_context(|| format!("{path} returned invalid JSON: {body}"))
    }

    /// Sends a request to the API and returns the status and body.
    pub async fn request(&self, method: reqwest::Method, path: &str) -> Result<(u16, String)> {
        let (user, password) = FLEET.split_once(':').context("user:password")?;
        let url = format!("http://{}{path}", self.api);
        let answer = self
            .http
            .request(method, url)
            .basic_auth(user, Some(password))
            .send()
            .await?;
        Ok((answer.status().as_u16(), answer.text().await?))
    }

    /// Adds or replaces a path's settings through the API, and returns the status and body.
    pub async fn configure(
        &self,
        verb: &str,
        path: &str,
        settings: &Value,
    ) -> Result<(u16, String)> {
        let (user, password) = FLEET.split_once(':').context("user:password")?;
        let url = format!("http://{}/v3/config/paths/{verb}/{path}", self.api);
        let answer = self
            .http
            .post(url)
            .basic_auth(user, Some(password))
            .json(settings)
            .send()
            .await?;
        Ok((answer.status().as_u16(), answer.text().await?))
    }

    /// Returns the metrics page.
    pub async fn metrics(&self, query: &str) -> Result<String> {
        let (user, password) = FLEET.split_once(':').context("user:password")?;
        let url = format!("http://{}/metrics{query}", self.metrics);
        let answer = self
            .http
            .get(url)
            .basic_auth(user, Some(password))
            .send()
            .await?;
        Ok(answer.error_for_status()?.text().await?)
    }

    /// Returns the items of an API list that fits on one page.
    pub async fn list(&self, list: &str) -> Result<Vec<Value>> {
        let answer = self.get(&format!("/v3/{list}/list")).await?;
        Ok(answer["items"]
            .as_array()
            .with_context(|| format!("no items in {answer}"))?
            .clone())
    }

    /// Waits until a path is available and returns its API entry.
    pub async fn wait_available(&self, path: &str) -> Result<Value> {
        wait_for(
            format!("path {path} to be available"),
            TIMEOUT,
            async || -> Result<Value> {
                let seen = self.get(&format!("/v3/paths/get/{path}")).await?;
                ensure!(seen["available"] == true, "{seen}");
                Ok(seen)
            },
        )
        .await
    }

    /// Waits until a path is listed but not available, which is how an on-demand path ends.
    pub async fn wait_idle(&self, path: &str) -> Result<()> {
        wait_for(
            format!("path {path} to be idle"),
            TIMEOUT,
            async || -> Result<()> {
                let seen = self.get(&format!("/v3/paths/get/{path}")).await?;
                ensure!(
                    seen["available"] == false && seen["ready"] == false,
                    "{seen}"
                );
                ensure!(
                    seen["readers"] == serde_json::json!([])
                        && seen["source"]["type"] == "rtspSource",
                    "{seen}"
                );
                Ok(())
            },
        )
        .await
    }

    /// Waits until a path is no longer listed, which is how a published path ends.
    pub async fn wait_gone(&self, path: &str) -> Result<()> {
        wait_for(
            format!("path {path} to go"),
            TIMEOUT,
            async || -> Result<()> {
                let (status, body) = self
                    .request(reqwest::Method::GET, &format!("/v3/paths/get/{path}"))
                    .await?;
                ensure!(status == 404, "{body}");
                Ok(())
            },
        )
        .await
    }
}

/// Allocates ports from one address shared by all cases, so that no port is allocated twice.
fn ports<const COUNT: usize>() -> Result<[SocketAddr; COUNT]> {
    static LOOPBACK: LazyLock<Mutex<Loopback>> = LazyLock::new(|| Mutex::new(Loopback::next()));
    let mut loopback = LOOPBACK
        .lock()
        .map_err(|_| anyhow::anyhow!("a case panicked while it chose a port"))?;
    let ports: Vec<SocketAddr> = (0..COUNT).map(|_| loopback.port()).collect::<Result<_>>()?;
    ports
        .try_into()
        .map_err(|_| anyhow::anyhow!("wrong number of ports"))
}

/// Redirects every DESCRIBE to the ingestion server, as the agent's resolver does. Paths that start
/// with `nope` get a 404.
#[derive(Debug)]
pub struct Redirector {
    pub address: SocketAddr,
    describes: Arc<AtomicUsize>,
    task: tokio::task::JoinHandle<()>,
}

impl Redirector {
    async fn start(to: SocketAddr) -> Result<Redirector> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
        let address = listener.local_addr()?;
        let describes = Arc::<AtomicUsize>::default();
        let counter = describes.clone();
        let task = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(redirect(socket, to, counter.clone()));
            }
        });
        Ok(Redirector {
            address,
            describes,
            task,
        })
    }

    /// Returns the number of DESCRIBE requests received.
    pub fn describes(&self) -> usize {
        self.describes.load(Relaxed)
    }
}

impl Drop for Redirector {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn redirect(
    mut socket: TcpStream,
    to: SocketAddr,
    describes: Arc<AtomicUsize>,
) -> Result<()> {
    let (read, mut write) = socket.split();
    let mut lines = BufReader::new(read).lines();
    let mut first = String::new();
    let mut sequence = String::new();
    while let Some(line) = lines.next_line().await? {
        if first.is_empty() {
            first = line;
        } else if line.to_ascii_lowercase().starts_with("cseq") {
            sequence = line;
        } else if line.is_empty() {
            let path = first
                .split(' ')
                .nth(1)
                .and_then(|url| url.splitn(4, '/').nth(3))
                .unwrap_or_default();

            // Drop the query string, as the resolver does when it builds the owner's URL.
            let path = path.split('?').next().unwrap_or_default();
            let answer = if first.starts_with("OPTIONS") {
                format!("RTSP/1.0 200 OK\r\n{sequence}\r\nPublic: DESCRIBE\r\n\r\n")
            } else {
                describes.fetch_add(1, Relaxed);
                match path.starts_with("nope") {
                    true => format!("RTSP/1.0 404 Not Found\r\n{sequence}\r\n\r\n"),
                    false => format!(
                        "RTSP/1.0 302 Found\r\n{sequence}\r\nLocation: rtsp://{to}/{path}\r\n\r\n"
                    ),
                }
            };

            write.write_all(answer.as_bytes()).await?;
            first.clear();
        }
    }

    Ok(())
}

/// A connection on which a case sends raw RTSP requests.
#[derive(Debug)]
pub struct RawClient {
    socket: BufReader<TcpStream>,
    sequence: u32,
}

impl RawClient {
    pub async fn open(to: SocketAddr) -> Result<RawClient> {
        Ok(RawClient {
            socket: BufReader::new(TcpStream::connect(to).await?),
            sequence: 0,
        })
    }

    /// Sends a request with these header lines, and returns the response's status and header.
    /// Interleaved packets before it are skipped.
    pub async fn call(&mut self, request: &str, headers: &[&str]) -> Result<(u16, String)> {
        self.sequence += 1;
        let lines: String = headers.iter().map(|line| format!("{line}\r\n")).collect();
        let text = format!(
            "{request} RTSP/1.0\r\nCSeq: {}\r\n{lines}\r\n",
            self.sequence
        );
        self.socket.write_all(text.as_bytes()).await?;

        match tokio::time::timeout(TIMEOUT, self.answer()).await {
            Ok(answer) => answer,
            Err(_) => bail!("no answer to {request}"),
        }
    }

    async fn answer(&mut self) -> Result<(u16, String)> {
        while self.socket.fill_buf().await?.first() == Some(&b'$') {
            let mut header = [0; 4];
            self.socket.read_exact(&mut header).await?;
            let mut packet = vec![0; usize::from(u16::from_be_bytes([header[2], header[3]]))];
            self.socket.read_exact(&mut packet).await?;
        }

        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(
                self.socket.read_line(&mut head).await? > 0,
                "closed after {head:?}"
            );
        }

        let length = head.lines().find_map(|line| {
            line.to_ascii_lowercase()
                .strip_prefix("content-length:")?
                .trim()
                .parse()
                .ok()
        });
        let mut body = vec![0; length.unwrap_or(0)];
        self.socket.read_exact(&mut body).await?;

        let status = head
            .split(' ')
            .nth(1)
            .and_then(|status| status.parse().ok())
            .context("no status line")?;
        Ok((status, head))
    }
}

/// Returns the Basic `Authorization` header line for these credentials.
pub fn basic(credentials: &str) -> String {
    use base64::Engine;
    format!(
        "Authorization: Basic {}",
        base64::engine::general_purpose::STANDARD.encode(credentials)
    )
}
