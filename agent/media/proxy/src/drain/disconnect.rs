//! Disconnects a draining balancer's clients at a limited rate, so that the other balancers are not
//! flooded.
//!
//! The cameras and viewers whose streams the proxy handles itself go first, each shortly before a
//! keyframe. The connections that are forwarded straight to a node, and HAProxy's connections,
//! follow.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::join_all;
use mtxfleet_connections::KeyframeClock;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{Drain, haproxy};
use crate::connections::Connections;

/// The longest time that a drain delays a client's disconnection in order to time it shortly before
/// a keyframe.
const MAX_KEYFRAME_WAIT: Duration = Duration::from_secs(10);

/// How long a camera's last packets and HAProxy's HTTP responses get to finish.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The connections of a proxy process.
pub(crate) trait Clients {
    fn connections(&self) -> &Connections;

    /// Returns the cameras and viewers whose streams the proxy handles itself, as opposed to
    /// forwarding bytes. They are also included in `connections`.
    fn media_clients(&self) -> Vec<MediaClient>;

    /// Closes the streams that wait for new viewers, which would delay the drains of their nodes.
    fn close_streams(&self) {}
}

#[derive(Debug)]
pub(crate) struct MediaClient {
    pub keyframes: KeyframeClock,
    /// Cancelling this token disconnects the client. The token is also cancelled when the client
    /// leaves.
    pub disconnect: CancellationToken,
}

impl Drain {
    pub(super) async fn disconnect_all(
        &self,
        clients: &impl Clients,
        has_haproxy: bool,
        deadline: Option<Instant>,
    ) {
        let gradually = self.disconnect_gradually(clients, has_haproxy, deadline);
        let Some(deadline) = deadline else {
            return gradually.await;
        };

        if timeout_at(deadline, gradually).await.is_err() {
            clients
                .connections()
                .list()
                .iter()
                .for_each(|connection| self.close(connection));
            if has_haproxy {
                haproxy::terminate(&self.dir).await;
            }
        }
    }

    async fn disconnect_gradually(
        &self,
        clients: &impl Clients,
        has_haproxy: bool,
        deadline: Option<Instant>,
    ) {
        let connections = clients.connections();
        let at_haproxy = if has_haproxy {
            haproxy::sessions(&self.dir).await.len()
        } else {
            0
        };
        self.haproxy_sessions.store(at_haproxy, Relaxed);

        // If the drain has a time limit, spread the disconnects over half of the remaining time,
        // and wait for keyframes for at most a quarter of it.
        let left = deadline.map_or(Duration::MAX, |deadline| {
            deadline.saturating_duration_since(Instant::now())
        });
        let total = u32::try_from(connections.count() + at_haproxy)
            .unwrap_or(u32::MAX)
            .max(1);
        let interval = (Duration::from_secs(1) / self.settings.rate.max(1)).min(left / 2 / total);
        let max_wait = MAX_KEYFRAME_WAIT.min(left / 4);

        let media = (0..)
            .zip(clients.media_clients())
            .map(|(index, client)| async move {
                let wait = async {
                    sleep(interval * index).await;
                    sleep(
                        client
                            .keyframes
                            .time_until_cheapest_disconnect()
                            .min(max_wait),
                    )
                    .await;
                };
                client.disconnect.run_until_cancelled(wait).await;
                self.close(&client.disconnect);
            });

        join_all(media).await;
        _ = timeout(CLOSE_TIMEOUT.min(left / 8), connections.wait_until_empty()).await;

        let mut next = Instant::now();
        for connection in connections.list() {
            if connection
                .run_until_cancelled(sleep_until(next))
                .await
                .is_some()
            {
                self.close(&connection);
                next += interval;
            }
        }

        if at_haproxy > 0 {
            sleep(CLOSE_TIMEOUT.min(left / 8)).await;
            let sessions = haproxy::sessions(&self.dir).await;
            next = Instant::now();
            for (index, session) in sessions.iter().enumerate() {
                self.haproxy_sessions.store(sessions.len() - index, Relaxed);
                sleep_until(next).await;
                self.disconnected
                    .fetch_add(usize::from(session.close(&self.dir).await), Relaxed);
                next += interval;
            }
        }
    }

    fn close(&self, connection: &CancellationToken) {
        self.disconnected
            .fetch_add(usize::from(!connection.is_cancelled()), Relaxed);
        connection.cancel();
    }
}
