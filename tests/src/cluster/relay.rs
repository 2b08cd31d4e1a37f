//! Runs `mtxfleet relay`, and ffmpeg as a client that reads from it.

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::address::Loopback;
use super::process::{Process, ProcessSpec};
use super::wait::{TIMEOUT, wait_for};
use super::{CLUSTER, TestCluster, programs};
use crate::compare::{Arrival, vcl_hashes_annex_b};
use crate::plain_reader::VideoCodec;

/// A running relay. Dropping it stops it.
#[derive(Debug)]
pub struct Relay {
    pub address: SocketAddr,
    metrics: SocketAddr,
    pub process: Process,
}

impl Relay {
    /// Starts a relay that reads from the test cluster through HAProxy.
    ///
    /// # Errors
    /// Fails if the relay does not listen in time. The error includes the end of its log.
    pub async fn start(cluster: &TestCluster, worker_prefix: &str) -> Result<Self> {
        Self::reading(
            cluster,
            worker_prefix,
            &format!("rtsp://{}", cluster.balancer.live),
        )
        .await
    }

    /// Starts a relay that reads from `upstream`, which may include a user name and password.
    ///
    /// # Errors
    ///
    /// Fails if the relay does not listen in time, as [`Relay::start`] does.
    pub async fn reading(
        cluster: &TestCluster,
        worker_prefix: &str,
        upstream: &str,
    ) -> Result<Self> {
        let address = Loopback::next().port()?;
        let metrics = Loopback::next().port()?;
        let agents: Vec<String> = cluster.nodes.iter().map(|node| node.agent.url()).collect();
        let mut args: Vec<String> = [
            "relay",
            "--cluster",
            CLUSTER,
            "--worker-prefix",
            worker_prefix,
            "--upstream",
        ]
        .map(str::to_owned)
        .to_vec();

        args.extend([
            upstream.to_owned(),
            "--listen".to_owned(),
            address.to_string(),
        ]);
        args.extend([
            "--agents".to_owned(),
            agents.join(","),
            "--metrics".to_owned(),
            metrics.to_string(),
        ]);
        if let Some(redis) = &cluster.redis {
            args.extend(["--redis".to_owned(), redis.url()]);
        }

        let spec = ProcessSpec::new(worker_prefix, programs::of_workspace("mtxfleet")?).args(args);
        let process = spec
            .env("MTXFLEET_WORKER_TOKEN", cluster.worker_token())
            .start(&cluster.logs())?;
        let mut relay = Self {
            address,
            metrics,
            process,
        };
        wait_for("the relay to listen", TIMEOUT, async || -> Result<()> {
            relay.process.check_alive()?;
            TcpStream::connect_timeout(&address, Duration::from_millis(100)).context("not yet")?;
            Ok(())
        })
        .await?;
        Ok(relay)
    }

    /// Returns the value of a metric, such as `mtxfleet_relay_streams`. Any labels in `name` must
    /// be written exactly as on the metrics page.
    ///
    /// # Errors
    /// Fails if the page cannot be fetched or lacks the metric.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        let page = reqwest::get(format!("http://{}/metrics", self.metrics))
            .await?
            .error_for_status()?
            .text()
            .await?;
        let value = page
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value
            .with_context(|| format!("{name} is not in:\n{page}"))?
            .parse()?)
    }

    #[must_use]
    pub fn url(&self, stream: &str) -> String {
        format!("rtsp://{}/{stream}", self.address)
    }
}

/// An ffmpeg process that reads a URL with no special options and copies the video to a file.
#[derive(Debug)]
pub struct FfmpegReader {
    process: Process,
    codec: VideoCodec,
    file: PathBuf,
}

impl FfmpegReader {
    /// Starts ffmpeg, which copies the video from `url` to a file in `directory`.
    ///
    /// # Errors
    ///
    /// Fails if ffmpeg is not installed or cannot be started.
    pub fn start(
        name: &str,
        url: &str,
        codec: VideoCodec,
        directory: &Path,
        logs: &Path,
    ) -> Result<Self> {
        let format = if codec == VideoCodec::H265 {
            "hevc"
        } else {
            "h264"
        };
        let file = directory.join(format!("{name}.{format}"));
        let out = file.to_string_lossy().into_owned();
        let args = [
            "-hide_banner",
            "-loglevel",
            "info",
            "-nostdin",
            "-rtsp_transport",
            "tcp",
            "-i",
            url,
            "-map",
            "0:v",
        ];

        // `dump_extra` copies the parameter sets from the SDP into the file, which could not be
        // decoded without them.
        let args =
            args.into_iter()
                .chain(["-c", "copy", "-bsf:v", "dump_extra", "-f", format, &out]);
        let process = ProcessSpec::new(name, programs::find("ffmpeg")?)
            .args(args)
            .start(logs)?;
        Ok(Self {
            process,
            codec,
            file,
        })
    }

    /// Checks that ffmpeg is running and has written video to its file.
    ///
    /// # Errors
    ///
    /// Fails if ffmpeg has exited or has not written anything yet.
    pub fn check_written(&mut self) -> Result<()> {
        self.process.check_alive()?;
        let length = std::fs::metadata(&self.file).map_or(0, |file| file.len());
        ensure!(length > 0, "{} is still empty", self.file.display());
        Ok(())
    }

    /// Stops ffmpeg and returns the frames in its file. The file has no arrival times, so all
    /// frames get the current time.
    ///
    /// # Errors
    /// Fails if ffmpeg had already exited or the file cannot be read.
    pub fn stop(self) -> Result<(Vec<Arrival>, Instant)> {
        let codec = self.codec;
        let ended = Instant::now();
        let file = self.stop_with_file()?;
        let data = std::fs::read(&file).with_context(|| file.display().to_string())?;
        let hashes = vcl_hashes_annex_b(codec, &data);
        Ok((
            hashes
                .into_iter()
                .map(|hash| Arrival { hash, at: ended })
                .collect(),
            ended,
        ))
    }

    /// Stops ffmpeg and returns the path of its output file.
    ///
    /// # Errors
    /// Fails if ffmpeg had already exited.
    pub fn stop_with_file(mut self) -> Result<PathBuf> {
        self.process.check_alive()?;
        self.process.stop();
        Ok(self.file)
    }
}
