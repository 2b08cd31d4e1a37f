//! Slows down password guessing, for each client address separately.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::HeaderMap;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The maximum number of concurrent checks for one client address. A failed check holds its slot
/// for [`FAILURE_DELAY`], as in MediaMTX.
const MAX_CONCURRENT: usize = 4;
const FAILURE_DELAY: Duration = Duration::from_secs(2);

/// Each waiting visitor uses one of the connections that all clients of its balancer share.
const MAX_WAITING: usize = 64;

/// How long after its last report an address counts as a balancer's.
const BALANCER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct GuessLimit {
    /// One semaphore for each client address that has a check in progress.
    slots: Mutex<HashMap<Option<IpAddr>, Arc<Semaphore>>>,
    /// The time of the last report from each balancer's address.
    balancers: Mutex<HashMap<IpAddr, Instant>>,
}

impl GuessLimit {
    /// Records that a balancer has reported from this address with the worker token.
    pub(crate) fn note_balancer(&self, address: IpAddr) {
        let mut balancers = lock(&self.balancers);
        balancers.retain(|_, reported| reported.elapsed() < BALANCER_TIMEOUT);
        balancers.insert(address.to_canonical(), Instant::now());
    }

    /// Returns the address to which the limit applies. This grants nothing, so a balancer need not
    /// be in `access.balancers` to name its client.
    pub(super) fn client(&self, headers: &HeaderMap, peer: Option<IpAddr>) -> Option<IpAddr> {
        let peer = peer?.to_canonical();
        let is_balancer = lock(&self.balancers)
            .get(&peer)
            .is_some_and(|reported| reported.elapsed() < BALANCER_TIMEOUT);
        super::forwarded_for(headers)
            .filter(|_| is_balancer)
            .or(Some(peer))
    }

    pub(super) fn has_long_queue(&self, client: Option<IpAddr>) -> bool {
        lock(&self.slots)
            .get(&client)
            .is_some_and(|slots| Arc::strong_count(slots) > MAX_CONCURRENT + MAX_WAITING)
    }

    /// Runs a check of credentials when it is the client's turn.
    pub(super) async fn check(
        &self,
        client: Option<IpAddr>,
        check: impl Future<Output = bool>,
    ) -> bool {
        let slots = {
            let mut all = lock(&self.slots);
            all.retain(|_, slots| Arc::strong_count(slots) > 1);
            Arc::clone(
                all.entry(client)
                    .or_insert_with(|| Arc::new(Semaphore::new(MAX_CONCURRENT))),
            )
        };
        let Ok(permit) = slots.acquire_owned().await else {
            return false;
        };

        let is_valid = check.await;
        if !is_valid {
            tokio::spawn(async move {
                tokio::time::sleep(FAILURE_DELAY).await;
                drop(permit);
            });
        }
        is_valid
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_reporting_balancer_can_name_its_client() {
        let limit = GuessLimit::default();
        let [peer, client] = ["10.0.0.3", "10.9.0.1"].map(|text| text.parse().ok());
        let mut headers = HeaderMap::new();
        headers.insert("x-forwarded-for", "10.9.0.1".parse().unwrap());
        assert_eq!(limit.client(&headers, peer), peer);

        limit.note_balancer(peer.unwrap());
        assert_eq!(limit.client(&headers, peer), client);
        tokio::time::advance(BALANCER_TIMEOUT).await;
        assert_eq!(limit.client(&headers, peer), peer);
    }
}
