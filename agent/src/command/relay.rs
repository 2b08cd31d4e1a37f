//! `mtxfleet relay` runs a local RTSP server whose streams continue through drains. It lets
//! ordinary RTSP clients read without loss, although they do not use the worker library.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_daemon::process::{init_default_logging, stop_signal};
use mtxfleet_fanout::{RelayConfig, StreamStatus};
use mtxfleet_reader::{StreamConfig, Trust, Via};

/// How often the reader count and dropped frames of each open stream are logged.
const STATUS_LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub struct Relay {
    /// The RTSP address of the fleet's load balancer, such as rtsp://live.example:9554. It may use
    /// rtsps://, and it may include a user and password.
    #[arg(long, env = "MTXFLEET_UPSTREAM", hide_env_values = true)]
    upstream: String,
    /// PEM file with the certificate authorities to trust for rtsps://, instead of the system's.
    #[arg(long, value_name = "FILE", conflicts_with = "upstream_fingerprint")]
    upstream_ca: Option<std::path::PathBuf>,
    /// File with the upstream password. It is read for each connection, so it can hold a JSON Web
    /// Token that is renewed.
    #[arg(long, value_name = "FILE")]
    upstream_password_file: Option<std::path::PathBuf>,
    /// Trust only the rtsps:// certificate with this SHA-256 fingerprint, in hexadecimal.
    #[arg(long, value_name = "SHA256")]
    upstream_fingerprint: Option<String>,
    /// Name of the fleet (`cluster.name`).
    #[arg(long)]
    cluster: String,
    /// Redis URL for drain notices (redis://host:port or rediss://). Also set --agents, so that the
    /// relay can verify the nodes that a notice names.
    #[arg(long, env = "MTXFLEET_REDIS", hide_env_values = true)]
    redis: Option<String>,
    /// PEM file with the certificate authorities to trust for rediss://, instead of the system's.
    #[arg(long, value_name = "FILE", requires = "redis")]
    redis_ca: Option<std::path::PathBuf>,
    /// Comma-separated agent URLs (http://host:port) to receive drain notices from, with or without
    /// --redis.
    #[arg(long, value_delimiter = ',')]
    agents: Vec<String>,
    /// Worker token, if the agents require one.
    #[arg(long, env = "MTXFLEET_WORKER_TOKEN", hide_env_values = true)]
    worker_token: Option<String>,
    /// File with the worker token. It is read for each request.
    #[arg(long, value_name = "FILE")]
    worker_token_file: Option<std::path::PathBuf>,
    /// The relay reads each stream as the worker PREFIX.STREAM. The prefix must be unique in the
    /// fleet.
    #[arg(long, default_value = "relay")]
    worker_prefix: String,
    /// In a drain, reconnect through --upstream instead of connecting to the next node directly.
    /// This saves 5 s per drain if nodes are not directly reachable.
    #[arg(long)]
    via_stable_url: bool,
    /// Address to listen on for local readers. Keep it on loopback, because the relay does not
    /// authenticate readers.
    #[arg(long, default_value = "127.0.0.1:8654")]
    listen: SocketAddr,
    /// Drop frames for slow readers, so that delivered frames are never older than this many
    /// seconds. Gaps are not filled from recordings.
    #[arg(long, value_name = "SECONDS", value_parser = latest)]
    latest: Option<Duration>,
    /// Address to serve Prometheus metrics on, such as 127.0.0.1:9101 [default: disabled].
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<SocketAddr>,
    /// Seconds to keep a stream open after its last reader disconnects.
    #[arg(long, default_value_t = 10)]
    linger: u64,
    /// Maximum number of open streams.
    #[arg(long, default_value_t = 64)]
    max_streams: usize,
    /// Maximum number of reader connections.
    #[arg(long, default_value_t = 256)]
    max_readers: usize,
}

impl Relay {
    pub async fn run(self) -> anyhow::Result<()> {
        init_default_logging();
        let mut stopped = std::pin::pin!(stop_signal()?);
        mtxfleet_connections::threads::start(None).context("cannot start the media threads")?;
        let relay = mtxfleet_fanout::Relay::start(self.config())
            .await
            .context("cannot start the relay")?;
        tracing::info!("serving streams at rtsp://{}/STREAM", relay.address());
        if let Some(address) = relay.metrics_address() {
            tracing::info!("serving Prometheus metrics at http://{address}/metrics");
        }

        let mut status_timer = tokio::time::interval(STATUS_LOG_INTERVAL);
        loop {
            tokio::select! {
                () = &mut stopped => break,
                _ = status_timer.tick() => log_status(&relay.status()),
            }
        }

        tracing::info!("stopping");
        relay.stop().await;
        Ok(())
    }

    fn config(self) -> RelayConfig {
        let trust = match (self.upstream_ca, self.upstream_fingerprint) {
            (Some(file), _) => Trust::Authorities(file),
            (None, Some(fingerprint)) => Trust::Certificate(fingerprint),
            (None, None) => Trust::Machine,
        };
        let upstream = StreamConfig {
            trust,
            redis: self.redis,
            redis_authority: self.redis_ca,
            agents: self.agents,
            worker_token: self.worker_token,
            worker_token_file: self.worker_token_file,
            password_file: self.upstream_password_file,
            via: if self.via_stable_url {
                Via::StableUrl
            } else {
                Via::Direct
            },
            ..StreamConfig::new("", "", self.upstream, self.cluster)
        };

        RelayConfig {
            linger: Duration::from_secs(self.linger),
            max_streams: self.max_streams,
            max_connections: self.max_readers,
            latest: self.latest,
            metrics: self.metrics,
            ..RelayConfig::new(self.listen, upstream, self.worker_prefix)
        }
    }
}

/// Parses `--latest`. With less than 0.1 s, almost every frame would be dropped.
fn latest(text: &str) -> Result<Duration, String> {
    let seconds = text
        .parse()
        .ok()
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    seconds
        .filter(|latest| *latest >= Duration::from_millis(100))
        .ok_or("expected a number of seconds, at least 0.1".to_owned())
}

fn log_status(streams: &[StreamStatus]) {
    for status in streams {
        let discarded: u64 = status.readers.iter().map(|(_, discarded)| discarded).sum();
        tracing::info!(stream = %status.stream, readers = status.readers.len(), discarded, "relay status");
    }
}
