//! The side of a relocation that gives up the floating address.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::select_ok;
use mtxfleet_connections::HandoverConnection;
use mtxfleet_connections::departure::{Departure, Departures, Destination, Ends};
use mtxfleet_rtsp::message::interleave;
use mtxfleet_socket_mover::{MAX_BATCH, Mover};
use mtxfleet_wire::{RelocationReport, StreamView};
use socket2::SockRef;
use tokio::time::{Instant, sleep, timeout};

use super::{ADDRESS_TIMEOUT, Manifest, Relocation, describe, failed};
use crate::connections::Connections;
use crate::control_files::{DrainFile, set_drained};
use crate::drain::{Drain, Stage, haproxy};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The preparation ends when it has made no progress for this long. The clients that are not ready
/// then reconnect.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the old nodes keep their streams after the last reader that agents report has left. The
/// relays of distribution nodes switch in this time.
const SETTLING_TIME: Duration = Duration::from_secs(2);
/// Lets the receiver's keepalived apply its priority, and HAProxy close its connections.
const NOTICE_TIME: Duration = Duration::from_millis(200);
/// How long HAProxy may finish the HTTP responses that it has started.
const RESPONSE_TIME: Duration = Duration::from_millis(200);
const PAUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long clients may still send UDP packets here after the receiver has announced the address.
const LATE_PACKET_TIME: Duration = Duration::from_millis(50);

type Paused = Vec<(Ends, Vec<OwnedFd>)>;

/// A relocation that a receiver has accepted. Dropping it cancels the relocation.
struct Attempt<'a> {
    receiver: String,
    link: HandoverConnection,
    departure: Arc<Departure>,
    departures: &'a Departures,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        self.departures.current.send_replace(None);
    }
}

impl Relocation {
    /// Moves as many clients as possible. The drain disconnects those that remain.
    pub(crate) async fn send(&self, drain: &Drain, connections: &Connections) {
        drain.stage.send_replace(Stage::Relocating);
        let started = Instant::now();
        let mut result = self.try_to_send(drain, connections, started).await;
        let mut has_retried = false;
        // Another receiver can still be tried if no client has been paused.
        while result.is_err()
            && *drain.stage.borrow() == Stage::Relocating
            && DrainFile::read(&drain.dir)
                .is_some_and(|file| !has_retried || started.elapsed() < retry_time(&file))
        {
            sleep(POLL_INTERVAL).await;
            result = self.try_to_send(drain, connections, started).await;
            has_retried = true;
        }

        let report = result.unwrap_or_else(|error| failed(&error));
        tracing::info!(
            moved = report.moved,
            to = report.to,
            failure = report.failure,
            "the relocation has ended"
        );
        self.report.send_replace(Some(report));
    }

    async fn try_to_send(
        &self,
        drain: &Drain,
        connections: &Connections,
        started: Instant,
    ) -> io::Result<RelocationReport> {
        let mut attempt = self.start().await?;
        tracing::info!(to = attempt.receiver, "preparing to move the connections");
        tokio::select! {
            result = self.prepare(&attempt.departure, drain, started) => result?,
            _ = attempt.link.wait() => return Err(io::Error::other("the other balancer has failed")),
        }
        self.complete(&mut attempt, drain, connections).await
    }

    /// Asks the machines of all nodes, and uses the first balancer that accepts.
    async fn start(&self) -> io::Result<Attempt<'_>> {
        let keys = self.mover().await?.keys().await?;
        let others = self.other_balancers().into_iter();
        let ask = async |balancer, key| {
            let destination = Destination {
                balancer,
                key,
                address: self.address,
                relocation: uuid::Uuid::new_v4().as_u64_pair().1,
            };
            let asking = async {
                let mut link = destination.connect(None).await?;
                io::Result::Ok((link.receive_reply().await?, link, destination))
            };
            asking.await.map_err(|error| {
                io::Error::other(format!(
                    "no other balancer can take them ({}: {error})",
                    destination.balancer
                ))
            })
        };

        let requests: Vec<_> = others
            .flat_map(|balancer| keys.iter().map(move |key| (balancer, *key)))
            .map(|(balancer, key)| Box::pin(ask(balancer, key)))
            .collect();
        if requests.is_empty() {
            return Err(io::Error::other("the fleet has no other machine"));
        }
        let ((receiver, link, destination), _) = select_ok(requests).await?;

        let departure = Departure::new(destination);
        self.departures
            .current
            .send_replace(Some(Arc::clone(&departure)));
        Ok(Attempt {
            receiver,
            link,
            departure,
            departures: &self.departures,
        })
    }

    /// Waits until the receiver is ready for the clients, and the readers of their cameras have
    /// changed nodes.
    async fn prepare(
        &self,
        departure: &Departure,
        drain: &Drain,
        started: Instant,
    ) -> io::Result<()> {
        let http = crate::agents::client()
            .timeout(PAUSE_TIMEOUT)
            .build()
            .map_err(io::Error::other)?;
        let mut fewest = (usize::MAX, usize::MAX);
        let mut progressed = Instant::now();
        let mut unsettled = progressed;

        loop {
            sleep(POLL_INTERVAL).await;
            let file = DrainFile::read(&drain.dir)
                .ok_or_else(|| io::Error::other("the drain was cancelled"))?;
            let (preparing, ready) = self.departures.progress(departure);
            if preparing == 0 && ready.is_empty() {
                return Ok(());
            }

            let cameras = if preparing == 0 {
                self.unsettled_cameras(&http, &ready).await
            } else {
                usize::MAX
            };
            let remaining = (preparing, cameras);
            if remaining < fewest {
                fewest = remaining;
                progressed = Instant::now();
            }
            if remaining != (0, 0) {
                unsettled = Instant::now();
            }

            if progressed.elapsed() >= STALL_TIMEOUT
                || file
                    .within
                    .is_some_and(|limit| started.elapsed() >= limit * 3 / 4)
            {
                tracing::warn!(
                    preparing,
                    "not waiting any longer, so some clients may pause or reconnect"
                );
                return Ok(());
            }
            if unsettled.elapsed() >= SETTLING_TIME {
                return Ok(());
            }
        }
    }

    /// Counts the cameras among `clients` that have no second node yet, or whose old node still has
    /// readers.
    async fn unsettled_cameras(
        &self,
        http: &reqwest::Client,
        clients: &BTreeSet<SocketAddr>,
    ) -> usize {
        let fetch = async {
            http.get(format!("{}/v1/streams", self.agents_url))
                .send()
                .await?
                .json::<Vec<StreamView>>()
                .await
        };
        let Ok(mut views) = fetch.await else {
            return usize::MAX;
        };
        views.sort_by_key(|view| view.stream.claim);

        let mut owners = BTreeMap::<&str, Vec<_>>::new();
        for report in views
            .iter()
            .map(|view| &view.stream)
            .filter(|report| report.pushed && report.ready)
        {
            owners.entry(report.name.as_str()).or_default().push(report);
        }
        let has_settled = |stream: &str| {
            let older = owners
                .get(stream)
                .and_then(|reports| Some(reports.split_last()?.1));
            older.is_some_and(|older| {
                !older.is_empty() && older.iter().all(|report| report.legs.is_empty())
            })
        };
        self.sessions
            .details()
            .iter()
            .filter(|(session, _)| {
                session.publishes
                    && clients.contains(&session.client)
                    && !has_settled(&session.stream)
            })
            .count()
    }

    async fn complete(
        &self,
        attempt: &mut Attempt<'_>,
        drain: &Drain,
        connections: &Connections,
    ) -> io::Result<RelocationReport> {
        let link = &mut attempt.link;
        let mut mover = self.mover().await?;
        link.send_json(&(), &[]).await?;
        link.receive_reply::<()>().await?;

        let _silent = self.silence_ports().await.inspect_err(|error| {
            tracing::warn!(%error, "new connections may be refused while the address moves");
        });

        tracing::info!("the other balancer is ready");
        drain
            .disconnected
            .fetch_add(haproxy::sessions(&drain.dir).await.len(), Relaxed);
        if haproxy::stop_gracefully(&drain.dir).await {
            sleep(RESPONSE_TIME).await;
        }
        drain.stage.send_replace(Stage::Closed);
        haproxy::terminate(&drain.dir).await;
        sleep(NOTICE_TIME).await;

        tracing::info!("pausing the clients");
        let clients = self.clients();
        let total = connections.count();
        drain.disconnected.fetch_add(total, Relaxed);
        let paused = attempt.departure.collect(PAUSE_TIMEOUT).await;
        // Once the address has left, this machine can no longer close a connection.
        connections
            .list()
            .iter()
            .for_each(|connection| connection.cancel());
        _ = timeout(NOTICE_TIME, connections.wait_until_empty()).await;

        if let Err(error) = send_sockets(link, &mut mover, &paused).await {
            drop(mover);
            disconnect(&paused).await;
            return Err(error);
        }

        tracing::info!("releasing the floating address");
        set_drained(&drain.dir, true);
        _ = timeout(ADDRESS_TIMEOUT, link.wait()).await;
        link.receive_reply::<()>().await?;

        let moved = send_late_packets(link, &paused).await;
        // This fails only if the mover has exited, which leaves the sockets silent too.
        _ = mover.discard().await;

        let moved = moved?;
        drain
            .disconnected
            .fetch_sub(moved.len().min(total), Relaxed);
        Ok(RelocationReport {
            to: Some(attempt.receiver.clone()),
            ..describe(&clients, &moved)
        })
    }
}

/// How long to keep looking for a receiver. A configuration tool may restart keepalived on all
/// machines at once, and the other balancers refuse until theirs is back.
fn retry_time(file: &DrainFile) -> Duration {
    let limit = file.within.filter(|_| file.only_address);
    limit.unwrap_or_default() / 2
}

/// On success, the receiver is responsible for the connections.
async fn send_sockets(
    link: &mut HandoverConnection,
    mover: &mut Mover,
    paused: &Paused,
) -> io::Result<()> {
    let manifest: Manifest = paused
        .iter()
        .map(|(ends, files)| (*ends, files.len()))
        .collect();
    link.send_json(&manifest, &[]).await?;

    let sockets: Vec<_> = paused
        .iter()
        .flat_map(|(_, files)| files)
        .map(AsFd::as_fd)
        .collect();
    for sockets in sockets.chunks(MAX_BATCH) {
        let batch = mover.freeze(sockets).await?;
        link.send_json(&batch.states, &[]).await?;
        link.send(&batch.data, &[]).await?;
    }

    let failed: BTreeSet<Ends> = link.receive_reply().await?;
    for socket in paused
        .iter()
        .filter(|(ends, _)| failed.contains(ends))
        .flat_map(|(_, files)| files.first())
    {
        mover.reset(socket.as_fd()).await?;
    }
    Ok(())
}

/// Forwards what the UDP sockets have received since the pause.
/// Returns the clients that the receiver serves.
async fn send_late_packets(
    link: &mut HandoverConnection,
    paused: &Paused,
) -> io::Result<BTreeSet<SocketAddr>> {
    sleep(LATE_PACKET_TIME).await;

    let mut buffer = vec![0; usize::from(u16::MAX)];
    for (_, files) in paused.iter().filter(|(_, files)| files.len() > 1) {
        let mut packets = Vec::new();
        for (index, file) in (0..).zip(&files[1..]) {
            while let Ok(length) = (&*SockRef::from(file)).read(&mut buffer) {
                packets.extend(interleave(index, &buffer[..length]));
            }
        }
        link.send(&packets, &[]).await?;
    }
    link.receive_reply().await
}

/// Notifies the clients even if a mover that has failed left their sockets frozen. Such a socket
/// sends its FIN only as a retransmission.
async fn disconnect(paused: &Paused) {
    for socket in paused
        .iter()
        .flat_map(|(_, files)| files.first())
        .map(SockRef::from)
    {
        _ = socket.detach_filter();
        _ = socket.shutdown(Shutdown::Write);
    }
    sleep(2 * NOTICE_TIME).await;
}
