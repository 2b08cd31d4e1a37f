//! Runs the real MediaMTX and ffmpeg cameras for tests. Each uses its own addresses and stops when
//! the test ends.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// The timeout for waits in tests. It is longer than any process takes to start or stop on a busy
/// machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Finds a program at a variable such as `$MEDIAMTX_BIN` or `$HAPROXY_BIN`, or on `PATH`. If it is
/// missing, reports the test `what` as skipped.
pub fn find(program: &str, what: &str) -> Option<PathBuf> {
    if let Some(chosen) = std::env::var_os(format!("{}_BIN", program.to_uppercase())) {
        return Some(chosen.into());
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(["/usr/sbin".into()]);
    let found = dirs
        .map(|dir| dir.join(program))
        .find(|candidate| candidate.is_file());
    if found.is_none() {
        crate::notes::skipped(what, &format!("{program} is not installed"));
    }
    found
}

/// Returns an unused port on an address in 127.0.0.0/8 that is derived from this process's PID.
pub fn free_address() -> SocketAddr {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let [_, high, middle, low] = (std::process::id() & 0x00ff_ffff).to_be_bytes();
    let ip = Ipv4Addr::new(127, high | 0x80, middle, low.clamp(1, 254));
    loop {
        let port = 20_000 + NEXT.fetch_add(1, Ordering::Relaxed) % 12_000;
        let address = SocketAddr::from((ip, port as u16));
        // Check that the port is free by connecting instead of binding. A child that another test
        // forks at this moment would inherit a bound socket and keep the port in use.
        if TcpStream::connect_timeout(&address, Duration::from_millis(100)).is_err() {
            return address;
        }
    }
}

/// Polls until `condition` is true, and panics after [`WAIT_TIMEOUT`].
pub async fn wait_for(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition().await {
        assert!(
            Instant::now() < deadline,
            "timed out after {WAIT_TIMEOUT:?}: {what}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A child process that is killed when this is dropped, or when the thread that started it exits.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    pub fn start(program: &str, args: &[&str]) -> Self {
        Self::spawn(program, args).unwrap_or_else(|e| panic!("cannot start {program}: {e}"))
    }

    fn spawn(program: &str, args: &[&str]) -> std::io::Result<Self> {
        let quiet = |command: &mut Command| {
            command
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .map(Self)
        };
        quiet(
            Command::new("setpriv")
                .args(["--pdeathsig", "KILL", program])
                .args(args),
        )
        .or_else(|_| quiet(Command::new(program).args(args)))
    }

    pub fn has_ended(&mut self) -> bool {
        self.0.try_wait().is_ok_and(|status| status.is_some())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Generates a key and a self-signed certificate. Keep the returned directory until the server has
/// read them.
fn certificate(what: &str) -> Option<(tempfile::TempDir, String, String)> {
    find("openssl", what)?;
    let directory = tempfile::tempdir().unwrap();
    let [key, certificate] =
        ["tls.key", "tls.crt"].map(|name| directory.path().join(name).display().to_string());
    let make = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=a -keyout";
    let made = Command::new("openssl")
        .args(make.split(' '))
        .args([key.as_str(), "-out", certificate.as_str()])
        .output();
    let made = made.unwrap();
    assert!(made.status.success(), "{made:?}");
    Some((directory, key, certificate))
}

/// A MediaMTX with only RTSP over TCP and its API enabled.
#[derive(Debug)]
pub struct RealServer {
    pub api: SocketAddr,
    pub rtsp: SocketAddr,
    program: PathBuf,
    process: Option<Process>,
    config: tempfile::TempDir,
}

impl RealServer {
    /// Starts MediaMTX with `more` as extra top-level YAML, including `paths`. Returns `None` if
    /// MediaMTX is not installed.
    pub async fn start(what: &str, more: &str) -> Option<Self> {
        Self::start_at(free_address(), what, more).await
    }

    async fn start_at(rtsp: SocketAddr, what: &str, more: &str) -> Option<Self> {
        let program = find("mediamtx", what)?;
        let config = tempfile::tempdir().unwrap();
        let mut server = Self {
            api: free_address(),
            rtsp,
            program,
            process: None,
            config,
        };
        server.start_again(more).await;
        Some(server)
    }

    /// Restarts the server at the same addresses with a different configuration.
    pub async fn start_again(&mut self, more: &str) {
        drop(self.process.take());
        let Self { api, rtsp, .. } = &*self;
        let file = self.config.path().join("mediamtx.yml");
        let yaml = format!(
            "logLevel: error\napi: yes\napiAddress: {api}\nrtsp: yes\nrtspAddress: {rtsp}\nrtspTransports: [tcp]\n\
             {more}"
        );
        let off = ["hls", "webrtc", "rtmp", "srt", "moq"].map(|p| {
            if more.contains(&format!("{p}: yes")) {
                String::new()
            } else {
                format!("{p}: no\n")
            }
        });

        std::fs::write(&file, yaml + "\n" + &off.concat()).unwrap();
        self.process = Some(Process::start(
            self.program.to_str().unwrap(),
            &[file.to_str().unwrap()],
        ));

        for address in [self.api, self.rtsp] {
            wait_for("MediaMTX listens", async || {
                tokio::net::TcpStream::connect(address).await.is_ok()
            })
            .await;
        }
    }

    /// Starts a server with an additional RTSPS port.
    pub async fn with_tls(what: &str) -> Option<(Self, SocketAddr)> {
        let (_folder, key, certificate) = certificate(what)?;
        let address = free_address();
        let settings = format!(
            "rtspEncryption: optional\nrtspsAddress: {address}\nrtspServerKey: {key}\nrtspServerCert: {certificate}\npaths:\n  \
             all_others:\n"
        );
        let server = Self::start(what, &settings).await?;
        wait_for("the RTSPS port to listen", async || {
            tokio::net::TcpStream::connect(address).await.is_ok()
        })
        .await;
        Some((server, address))
    }

    /// Starts a server whose only RTSP port requires TLS.
    pub async fn with_tls_only(what: &str, more: &str) -> Option<Self> {
        let (_folder, key, certificate) = certificate(what)?;
        let rtsp = free_address();
        let settings = format!(
            "rtspEncryption: strict\nrtspsAddress: {rtsp}\nrtspServerKey: {key}\n\
             rtspServerCert: {certificate}\n{more}"
        );
        Self::start_at(rtsp, what, &settings).await
    }

    /// Starts a server that also serves MoQ. Also returns a path entry with which another MediaMTX
    /// can read its `cam1` over MoQ.
    pub async fn with_moq(what: &str) -> Option<(Self, String)> {
        let (_folder, key, certificate) = certificate(what)?;
        let page = free_address();
        let quic = free_address();
        let settings = format!(
            "moq: yes\nmoqHTTP2Address: {page}\nmoqHTTP3Address: {page}\nmoqQUICAddress: {quic}\nmoqServerKey: {key}\n\
             moqServerCert: {certificate}\npaths:\n  all_others:\n"
        );
        let server = Self::start(what, &settings).await?;
        let print = [
            "x509",
            "-noout",
            "-fingerprint",
            "-sha256",
            "-in",
            &certificate,
        ];

        let printed = Command::new("openssl").args(print).output().unwrap();
        let printed = String::from_utf8_lossy(&printed.stdout)
            .trim()
            .replace(':', "");
        let (_, fingerprint) = printed.split_once('=').expect("name=fingerprint");
        Some((
            server,
            format!(
                "  cam1:\n    source: moqt://{quic}/cam1\n    sourceFingerprint: {fingerprint}\n"
            ),
        ))
    }

    pub fn url(&self, path: &str) -> String {
        format!("rtsp://{}/{path}", self.rtsp)
    }

    /// Publishes a small H.264 test pattern at 10 frames per second, with one keyframe per second.
    pub fn publish(&self, path: &str) -> Process {
        self.publish_with_keyframes_every(path, Duration::from_secs(1))
    }

    pub fn publish_with_keyframes_every(&self, path: &str, time: Duration) -> Process {
        Self::publisher(&self.url(path), time)
    }

    pub fn publisher(url: &str, keyframes_every: Duration) -> Process {
        let pattern = "testsrc=size=160x120:rate=10";
        let gop = (10 * keyframes_every.as_secs()).to_string();
        let encoder = [
            "-c:v",
            "libx264",
            "-preset",
            "ultrafast",
            "-tune",
            "zerolatency",
            "-threads",
            "1",
            "-g",
            &gop,
        ];

        let mut args = vec![
            "-nostdin",
            "-loglevel",
            "error",
            "-re",
            "-f",
            "lavfi",
            "-i",
            pattern,
            "-pkt_size",
            "1200",
        ];

        args.extend(encoder);
        args.extend(["-f", "rtsp", "-rtsp_transport", "tcp", url]);
        Process::start("ffmpeg", &args)
    }

    /// Starts a reader that discards the stream.
    pub fn read(&self, path_and_query: &str) -> Process {
        let url = self.url(path_and_query);
        Process::start(
            "ffmpeg",
            &[
                "-nostdin",
                "-loglevel",
                "error",
                "-rtsp_transport",
                "tcp",
                "-i",
                &url,
                "-c",
                "copy",
                "-f",
                "null",
                "-",
            ],
        )
    }
}
