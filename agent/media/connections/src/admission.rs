//! Hands out the balancer's connection slots.
//!
//! A connection is unauthenticated until a node has accepted its client. An unauthenticated
//! connection has one deadline for its whole handshake, and is evicted if a new connection arrives
//! while the balancer is full. Viewers cannot take the slots that are reserved for cameras.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// The time that a new connection has to get authenticated. It covers TLS, every request up to
/// authentication, and the 10 s that a node may wait for an on-demand stream.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// One connection slot in this many is reserved for cameras.
const RESERVED_ONE_IN: usize = 10;

/// The port that a connection arrived on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientKind {
    Camera,
    Viewer,
}

/// The connection slots of one balancer process, which limit its number of clients. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Admission(Arc<Mutex<Slots>>);

#[derive(Debug, Default)]
struct Slots {
    max: usize,
    max_viewers: usize,
    viewers: usize,
    /// The ID of the next connection. IDs only increase, so the lowest ID belongs to the oldest
    /// connection.
    next_id: u64,
    taken: BTreeMap<u64, Entry>,
    /// The unauthenticated connections, indexed by [`ClientKind`].
    unauthenticated: [BTreeSet<u64>; 2],
    /// The connections that belong to RTSP-over-HTTP tunnels, keyed by their `x-sessioncookie`
    /// header. Each tunnel has two connections.
    tunnels: BTreeSet<(String, u64)>,
}

#[derive(Debug)]
struct Entry {
    kind: ClientKind,
    signals: Signals,
    cookie: Option<String>,
}

#[derive(Debug, Clone, Default)]
struct Signals {
    authenticated: CancellationToken,
    evicted: CancellationToken,
}

/// One connection's slot. It is released when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Slot(Arc<Taken>);

#[derive(Debug)]
struct Taken {
    admission: Admission,
    id: u64,
    signals: Signals,
}

impl Admission {
    /// Creates `max` slots. `has_cameras` says whether the balancer has a port for cameras. If it
    /// has none, no slots are reserved for cameras.
    pub fn new(max: usize, has_cameras: bool) -> Self {
        let reserved = if has_cameras && max > 1 {
            max.div_ceil(RESERVED_ONE_IN)
        } else {
            0
        };
        Self(Arc::new(Mutex::new(Slots {
            max,
            max_viewers: max - reserved,
            ..Slots::default()
        })))
    }

    /// Returns a slot, evicting the oldest unauthenticated connection if necessary. Returns `None`
    /// if authenticated clients have every slot that this kind of client may use.
    pub fn admit(&self, kind: ClientKind) -> Option<Slot> {
        let mut slots = self.lock();
        let viewers_are_full = kind == ClientKind::Viewer && slots.viewers >= slots.max_viewers;
        if viewers_are_full || slots.taken.len() >= slots.max {
            let [cameras, viewers] = &slots.unauthenticated;
            let oldest = *cameras
                .first()
                .filter(|_| !viewers_are_full)
                .into_iter()
                .chain(viewers.first())
                .min()?;
            slots.release(oldest)?.signals.evicted.cancel();
        }

        let id = slots.next_id;
        let signals = Signals::default();
        slots.next_id += 1;
        slots.viewers += usize::from(kind == ClientKind::Viewer);
        slots.unauthenticated[kind as usize].insert(id);
        slots.taken.insert(
            id,
            Entry {
                kind,
                signals: signals.clone(),
                cookie: None,
            },
        );

        Some(Slot(Arc::new(Taken {
            admission: self.clone(),
            id,
            signals,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Slots> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Slots {
    fn release(&mut self, id: u64) -> Option<Entry> {
        let mut entry = self.taken.remove(&id)?;
        self.viewers -= usize::from(entry.kind == ClientKind::Viewer);
        self.unauthenticated[entry.kind as usize].remove(&id);
        if let Some(cookie) = entry.cookie.take() {
            self.tunnels.remove(&(cookie, id));
        }
        Some(entry)
    }

    fn tunnel(&self, cookie: &str) -> impl Iterator<Item = u64> {
        self.tunnels
            .range((cookie.to_owned(), 0)..=(cookie.to_owned(), u64::MAX))
            .map(|(_, id)| *id)
    }

    /// Marks a connection as authenticated. If it belongs to an HTTP tunnel, the tunnel's other
    /// connection is marked too.
    fn authenticate(&mut self, id: u64) {
        let cookie = self
            .taken
            .get(&id)
            .and_then(|entry| entry.cookie.as_deref());
        let ids: Vec<u64> = cookie.map_or_else(|| vec![id], |cookie| self.tunnel(cookie).collect());
        for id in ids {
            if let Some(entry) = self.taken.get(&id) {
                self.unauthenticated[entry.kind as usize].remove(&id);
                entry.signals.authenticated.cancel();
            }
        }
    }
}

impl Slot {
    /// Records that a node has accepted the client. The connection no longer has a deadline and
    /// cannot be evicted.
    pub fn authenticated(&self) {
        self.0.admission.lock().authenticate(self.0.id);
    }

    /// Counts an unauthenticated connection as a viewer. On a shared port, it is admitted as a
    /// camera until its requests show what it is. Returns false if only the cameras' slots are
    /// left.
    pub fn become_viewer(&self) -> bool {
        let mut slots = self.0.admission.lock();
        let id = self.0.id;
        if slots.viewers >= slots.max_viewers {
            let oldest = slots.unauthenticated[ClientKind::Viewer as usize]
                .first()
                .copied();
            let Some(evicted) = oldest.and_then(|oldest| slots.release(oldest)) else {
                return false;
            };
            evicted.signals.evicted.cancel();
        }

        if slots.unauthenticated[ClientKind::Camera as usize].remove(&id) {
            slots.unauthenticated[ClientKind::Viewer as usize].insert(id);
            slots
                .taken
                .entry(id)
                .and_modify(|entry| entry.kind = ClientKind::Viewer);
            slots.viewers += 1;
        }
        true
    }

    /// Marks the connection as one half of an HTTP tunnel. Both halves are authenticated as soon as
    /// either is.
    pub fn link(&self, cookie: &str) {
        let mut slots = self.0.admission.lock();
        let id = self.0.id;
        let Some(entry) = slots
            .taken
            .get_mut(&id)
            .filter(|entry| entry.cookie.is_none())
        else {
            return;
        };

        entry.cookie = Some(cookie.to_owned());
        slots.tunnels.insert((cookie.to_owned(), id));
        let is_authenticated = |id| {
            slots
                .taken
                .get(&id)
                .is_some_and(|entry| entry.signals.authenticated.is_cancelled())
        };
        if slots.tunnel(cookie).any(is_authenticated) {
            slots.authenticate(id);
        }
    }

    /// Waits until [`Self::authenticated`] has been called.
    pub async fn until_authenticated(&self) {
        self.0.signals.authenticated.cancelled().await;
    }

    /// Runs the future that serves the connection.
    ///
    /// # Errors
    /// Fails if the future does, or if the connection is evicted or reaches [`HANDSHAKE_TIMEOUT`]
    /// before it is authenticated.
    pub async fn supervise(&self, serving: impl Future<Output = io::Result<()>>) -> io::Result<()> {
        let mut serving = pin!(serving);
        tokio::select! {
            biased;
            () = self.until_authenticated() => serving.await,
            () = self.0.signals.evicted.cancelled() => Err(io::Error::other("evicted before authentication: the balancer is full")),
            () = tokio::time::sleep(HANDSHAKE_TIMEOUT) => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "the client did not authenticate in time"))
            }
            result = &mut serving => result,
        }
    }
}

/// Creates a connection slot with a pool of its own, so that no other connection can evict it.
impl Default for Slot {
    fn default() -> Self {
        Admission::new(1, false)
            .admit(ClientKind::Viewer)
            .expect("the only slot is free")
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        self.admission.lock().release(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::ClientKind::{Camera, Viewer};
    use super::*;

    fn is_evicted(slot: &Slot) -> bool {
        slot.0.signals.evicted.is_cancelled()
    }

    async fn survives(slot: &Slot) -> bool {
        tokio::time::timeout(
            2 * HANDSHAKE_TIMEOUT,
            slot.supervise(std::future::pending()),
        )
        .await
        .is_err()
    }

    #[test]
    fn full_balancer_evicts_the_oldest_unauthenticated_connection() {
        let admission = Admission::new(3, true);
        let [playing, older, newer] =
            [Viewer, Camera, Viewer].map(|kind| admission.admit(kind).unwrap());
        playing.authenticated();

        let camera = admission.admit(Camera).unwrap();
        assert_eq!(
            [&playing, &older, &newer].map(is_evicted),
            [false, true, false]
        );

        // Dropping an evicted slot must not free a second one.
        drop(older);
        newer.authenticated();
        camera.authenticated();
        assert!(admission.admit(Camera).is_none());
        drop(playing);
        assert!(admission.admit(Viewer).is_some());
    }

    #[test]
    fn viewers_neither_take_nor_evict_the_reserved_slots() {
        let admission = Admission::new(10, true);
        let camera = admission.admit(Camera).unwrap();
        let flood: Vec<Slot> = (0..50).map(|_| admission.admit(Viewer).unwrap()).collect();
        assert!(!is_evicted(&camera));
        flood.iter().for_each(Slot::authenticated);
        drop(camera);
        assert!(admission.admit(Viewer).is_none());
        assert!(admission.admit(Camera).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn only_authenticated_connections_and_their_tunnel_halves_outlive_the_deadline() {
        let admission = Admission::new(10, false);
        let [get, post, later_post, other] = [Viewer; 4].map(|kind| admission.admit(kind).unwrap());
        get.link("a");
        post.link("a");
        other.link("b");
        get.authenticated();
        later_post.link("a");
        assert!(survives(&get).await && survives(&post).await && survives(&later_post).await);
        assert!(!survives(&other).await);
    }

    #[test]
    fn viewers_on_a_shared_port_leave_the_slots_of_cameras_free() {
        let admission = Admission::new(10, true);
        let viewer = || {
            admission
                .admit(ClientKind::Camera)
                .filter(Slot::become_viewer)
                .inspect(Slot::authenticated)
        };
        let mut viewers: Vec<Slot> = (0..20).filter_map(|_| viewer()).collect();
        assert_eq!(viewers.len(), 9);
        assert!(admission.admit(ClientKind::Camera).is_some());

        viewers.pop();
        assert!(viewer().is_some());
    }
}
