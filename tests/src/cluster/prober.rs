//! Continuously opens connections through the load balancer, to measure when a node stops receiving
//! new ones.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use mtxfleet_wire::{NodeId, Role};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::balancer::{Balancer, Statistics};

/// The pause between connections, which limits the precision of the measurement.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// The number of different paths requested, so that the balancer's hash spreads the probes over all
/// servers.
const PATHS: u32 = 97;

/// Opens connections in a loop and records when one was last routed to a given node.
#[derive(Debug)]
pub struct Prober {
    last_given: watch::Receiver<Option<Instant>>,
    task: JoinHandle<Result<()>>,
}

impl Prober {
    /// Starts probing through the test cluster's HAProxy, and watches `node`.
    #[must_use]
    pub fn start(balancer: &Balancer, node: &NodeId) -> Self {
        Self::start_at(balancer.live, balancer.statistics(), node)
    }

    /// Starts probing as [`Self::start`] does, but through the balancer that listens at `live`.
    #[must_use]
    pub fn start_at(live: SocketAddr, statistics: Statistics, node: &NodeId) -> Self {
        let (given, last_given) = watch::channel(None);
        let task = tokio::spawn(probe(live, statistics, node.clone(), given));
        Self { last_given, task }
    }

    /// Waits until a connection has been routed to the node, which shows that the probes can reach
    /// it.
    ///
    /// # Errors
    /// Fails if that does not happen within `timeout`.
    pub async fn wait_given(&mut self, timeout: Duration) -> Result<()> {
        let given = self.last_given.wait_for(Option::is_some);
        tokio::time::timeout(timeout, given)
            .await
            .context("no connection was routed to the node")??;
        Ok(())
    }

    /// Stops probing and returns when the last connection routed to the node was opened.
    ///
    /// # Errors
    /// Fails if probing ended early, which makes the result unreliable.
    pub async fn stop(self) -> Result<Option<Instant>> {
        if self.task.is_finished() {
            self.task.await?.context("the prober failed")?;
        } else {
            self.task.abort();
        }
        Ok(*self.last_given.borrow())
    }
}

async fn probe(
    live: SocketAddr,
    statistics: Statistics,
    node: NodeId,
    given: watch::Sender<Option<Instant>>,
) -> Result<()> {
    let mut total = statistics.server(Role::Distribution, &node).await?.total;
    for number in (0..PATHS).cycle() {
        let opened = Instant::now();
        // The balancer may refuse a connection while a server is leaving. Only the node's
        // connection count matters.
        let _ = tokio::time::timeout(Duration::from_secs(2), options(live, number)).await;
        let now = statistics.server(Role::Distribution, &node).await?.total;
        if now > total {
            total = now;
            given.send_replace(Some(opened));
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }

    Ok(())
}

/// Sends one OPTIONS request (RFC 2326, section 10.1), reads the response and closes the
/// connection.
async fn options(live: SocketAddr, number: u32) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(live).await?;
    let request = format!("OPTIONS rtsp://{live}/probe-{number} RTSP/1.0\r\nCSeq: 1\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    let mut buffer = [0; 512];
    while !answer.windows(4).any(|w| w == b"\r\n\r\n") {
        match stream.read(&mut buffer).await? {
            0 => break,
            n => answer.extend_from_slice(&buffer[..n]),
        }
    }
    Ok(())
}
