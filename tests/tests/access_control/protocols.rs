//! Checks access control on the optional protocols: RTSPS, RTMP, SRT and MoQ.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_ai_client::Tls;
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::media_server::{Listeners, MediaServer, Web, rendered};
use mtxfleet_tests::cluster::wait::TIMEOUT;
use mtxfleet_tests::cluster::{TestCluster, programs};
use mtxfleet_wire::{NodeId, Role};
use tokio::net::TcpStream;

use super::table::{Credential, insecure_client, rtsp, status};

/// Generates a self-signed certificate in `directory`, and returns the configuration lines that
/// refer to it.
pub fn certificate(directory: &Path) -> Result<String> {
    let [key, certificate] =
        ["tls.key", "tls.crt"].map(|name| directory.join(name).display().to_string());
    let make = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=a -keyout";
    let mut openssl = Command::new(programs::find("openssl")?);
    let made = openssl
        .args(make.split(' '))
        .args([&key, "-out", &certificate])
        .output()?;
    ensure!(
        made.status.success(),
        "{}",
        String::from_utf8_lossy(&made.stderr)
    );

    Ok(format!(
        "certificate = \"{certificate}\"\ncertificate_key = \"{key}\"\n"
    ))
}

/// An extra media server with the same access rules as a node of the test cluster, and with all
/// optional protocols enabled.
#[derive(Debug)]
pub struct Protocols {
    rtsps: SocketAddr,
    rtmp: SocketAddr,
    srt: SocketAddr,
    moq: SocketAddr,
    _server: MediaServer,
}

impl Protocols {
    pub async fn like_node(cluster: &TestCluster, role: Role) -> Result<Self> {
        let node = cluster.of_role(role).next().context("it is missing")?;
        let name = NodeId::new(format!("{}-protocols", node.id))?;
        let mut loopback = Loopback::next();
        let directory = cluster.directory().join(name.as_str());
        std::fs::create_dir(&directory)?;

        let of_node = node.server.at;
        let at = Listeners {
            resolver: of_node.resolver,
            ..Listeners::next(&mut loopback)?
        };
        let [rtsps, rtmp, srt] = [loopback.port()?, loopback.port()?, loopback.port()?];
        let moq = Web::next(&mut loopback)?.moq;

        let mut text = std::fs::read_to_string(
            cluster
                .directory()
                .join(node.id.as_str())
                .join("mtxfleet.toml"),
        )?;
        for (of_node, own) in [
            (of_node.rtsp, at.rtsp),
            (of_node.api, at.api),
            (of_node.metrics, at.metrics),
            (of_node.playback, at.playback),
        ] {
            text = text.replace(&of_node.to_string(), &own.to_string());
        }

        let more = format!(
            "[mediamtx]\nrtsps = \"{rtsps}\"\nrtmp = \"{rtmp}\"\nsrt = \"{srt}\"\n\
             moq = \"{moq}\"\n{}",
            certificate(&directory)?
        );
        let config = directory.join("mtxfleet.toml");
        std::fs::write(&config, text.replacen("[mediamtx]\n", &more, 1))?;

        let text = rendered(
            &programs::of_workspace("mtxfleet")?,
            &config,
            at,
            &directory,
        )?;
        let mut server = MediaServer::start_with(
            &cluster.server,
            &name,
            at,
            &text,
            &directory,
            &cluster.logs(),
        )?;

        server.wait_ready().await?;
        Ok(Self {
            rtsps,
            rtmp,
            srt,
            moq,
            _server: server,
        })
    }

    /// Returns whether these credentials are accepted.
    ///
    /// # Errors
    /// Fails if the protocols do not all give the same result.
    pub async fn open(
        &self,
        publishes: bool,
        stream: &str,
        credential: &Credential,
    ) -> Result<bool> {
        let (verb, method) = if publishes {
            ("publish", "ANNOUNCE")
        } else {
            ("read", "DESCRIBE")
        };

        // Publish to a separate path for each protocol, because a path can have only one publisher.
        let name = |how: &str| {
            if publishes {
                format!("{stream}-{how}")
            } else {
                stream.to_owned()
            }
        };
        let by_tls = async {
            let tls = Tls::of_this_machine().map_err(anyhow::Error::msg)?;
            rtsp(
                tls.wrap(TcpStream::connect(self.rtsps).await?).await?,
                method,
                &name("tls"),
                credential,
            )
            .await
        };

        let (of_rtmp, of_srt) = match credential.as_basic() {
            Some((user, password)) => (
                format!("?user={user}&pass={password}"),
                format!(":{user}:{password}"),
            ),
            None => Default::default(),
        };
        let rtmp = format!("rtmp://{}/{}{of_rtmp}", self.rtmp, name("rtmp"));

        // ffmpeg's default SRT timeout of 3 s is too short for a busy machine.
        let srt = format!(
            "srt://{}?connect_timeout=20000&streamid={verb}:{}{of_srt}",
            self.srt,
            name("srt")
        );
        let page = format!(
            "https://{}/{}/{}",
            self.moq,
            name("moq"),
            if publishes { verb } else { "" }
        );
        let opened = tokio::try_join!(
            by_tls,
            ffmpeg(publishes.then_some("flv"), &rtmp),
            ffmpeg(publishes.then_some("mpegts"), &srt),
            status(credential.at_mediamtx(insecure_client().get(page))),
        )?;

        ensure!(
            [opened.1, opened.2, opened.3] == [opened.0; 3],
            "results for RTSPS, RTMP, SRT and MoQ differ: {opened:?}"
        );
        Ok(opened.0)
    }
}

/// Reads one frame, or publishes half a second of silence in the given format. Returns whether
/// ffmpeg succeeded, which shows whether it was admitted.
async fn ffmpeg(publishes: Option<&str>, url: &str) -> Result<bool> {
    // The table has 24 of these attempts. If they all start together, MediaMTX gets too little CPU
    // time to answer its health checks.
    static RUNNING: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(6);
    let _permit = RUNNING.acquire().await?;

    let mut run = tokio::process::Command::new(programs::find("ffmpeg")?);
    run.args(["-nostdin", "-loglevel", "error"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());

    match publishes {
        Some(format) => run.args([
            "-f", "lavfi", "-i", "anullsrc", "-t", "0.5", "-c:a", "aac", "-f", format, url,
        ]),
        None => run.args(["-i", url, "-frames:v", "1", "-c", "copy", "-f", "null", "-"]),
    };
    Ok(
        tokio::time::timeout(TIMEOUT, run.kill_on_drop(true).status())
            .await??
            .success(),
    )
}
