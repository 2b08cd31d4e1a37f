//! The resolver's table of stream owners, and the limits on requests that wait for an owner.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mtxfleet_node::effect::StreamOwner;
use mtxfleet_wire::{NodeId, StreamName};

/// The owner of each stream. Clones share the same table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Owners(Arc<HashMap<StreamName, StreamOwner>>);

/// The result of looking up a stream's owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Found {
    At(StreamOwner),
    /// The owner's address is this node or this resolver.
    Own,
    Nowhere,
}

/// The identities of this node, from which a stream must never be pulled.
#[derive(Debug, Clone)]
pub(super) struct Own {
    pub node: NodeId,
    /// The `host:port` of this node's RTSP server.
    pub rtsp: String,
    /// The address on which this resolver listens.
    pub resolver: SocketAddr,
}

impl From<Vec<(StreamName, StreamOwner)>> for Owners {
    fn from(owners: Vec<(StreamName, StreamOwner)>) -> Self {
        let sendable = |rtsp: &str| {
            !rtsp.is_empty()
                && rtsp.len() <= 300
                && rtsp
                    .bytes()
                    .all(|b| b.is_ascii_graphic() && !b"/?#@".contains(&b))
        };

        // Drop unsafe addresses, because they come from other nodes' reports and are written into a
        // header.
        Self(Arc::new(
            owners
                .into_iter()
                .filter(|(_, owner)| sendable(&owner.rtsp))
                .collect(),
        ))
    }
}

impl Owners {
    /// Returns the streams that other nodes own.
    pub(super) fn others<'a>(
        &'a self,
        own: &'a Own,
    ) -> impl Iterator<Item = (&'a StreamName, &'a StreamOwner)> {
        self.0.iter().filter(|(_, owner)| !own.is(owner))
    }

    pub(super) fn find(&self, stream: &StreamName, own: &Own) -> Found {
        match self.0.get(stream) {
            None => Found::Nowhere,
            Some(owner) if own.is(owner) => Found::Own,
            Some(owner) => Found::At(owner.clone()),
        }
    }
}

impl Own {
    fn is(&self, owner: &StreamOwner) -> bool {
        let is_resolver = owner.rtsp.rsplit_once(':').is_some_and(|(host, port)| {
            let is_here = host.eq_ignore_ascii_case("localhost")
                || host.trim_matches(['[', ']']).parse() == Ok(self.resolver.ip());
            is_here && port.parse() == Ok(self.resolver.port())
        });
        owner.node == self.node || owner.rtsp.eq_ignore_ascii_case(&self.rtsp) || is_resolver
    }
}

/// Limits the number of held requests, which are waiting for their stream to get an owner. There is
/// a limit per stream and one in total.
#[derive(Debug)]
pub(super) struct HeldRequests {
    per_stream: usize,
    total: usize,
    waiting: Mutex<Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
    total: usize,
    per_stream: HashMap<StreamName, usize>,
}

impl HeldRequests {
    pub(super) fn new(per_stream: usize, total: usize) -> Self {
        Self {
            per_stream,
            total,
            waiting: Mutex::default(),
        }
    }

    /// Reserves a slot for a request that must wait until its stream has an owner. Returns `None`
    /// if too many requests are already waiting.
    pub(super) fn enter<'a>(&'a self, stream: &'a StreamName) -> Option<HoldPermit<'a>> {
        let mut waiting = self.lock();
        let of_stream = waiting.per_stream.get(stream).copied().unwrap_or_default();
        if waiting.total >= self.total || of_stream >= self.per_stream {
            return None;
        }
        waiting.total += 1;
        waiting.per_stream.insert(stream.clone(), of_stream + 1);
        Some(HoldPermit { held: self, stream })
    }

    /// Returns the number of requests that are waiting for their stream to get an owner.
    pub(super) fn count(&self) -> usize {
        self.lock().total
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The slot of one request that is waiting for its stream to get an owner. It is released on drop.
#[derive(Debug)]
pub(super) struct HoldPermit<'a> {
    held: &'a HeldRequests,
    stream: &'a StreamName,
}

impl Drop for HoldPermit<'_> {
    fn drop(&mut self) {
        let mut waiting = self.held.lock();
        waiting.total -= 1;
        if let Some(count) = waiting.per_stream.get_mut(self.stream) {
            *count -= 1;
            if *count == 0 {
                waiting.per_stream.remove(self.stream);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(name: &str) -> StreamName {
        StreamName::new(name).unwrap()
    }

    fn owner(rtsp: &str, node: &str) -> StreamOwner {
        StreamOwner {
            node: NodeId::new(node).unwrap(),
            rtsp: rtsp.to_owned(),
            tls: false,
            rtsps: None,
            is_trusted: false,
            dead: false,
        }
    }

    fn find(rtsp: &str, node: &str) -> Found {
        let owners = Owners::from(vec![(stream("cam1"), owner(rtsp, node))]);
        let resolver = "127.0.0.1:8700".parse().unwrap();
        owners.find(
            &stream("cam1"),
            &Own {
                node: NodeId::new("d1").unwrap(),
                rtsp: "10.0.0.9:8554".to_owned(),
                resolver,
            },
        )
    }

    #[test]
    fn own_node_is_recognized_by_id_or_address() {
        let at = |rtsp: &str| Found::At(owner(rtsp, "i1"));
        assert_eq!(find("10.0.0.1:8554", "i1"), at("10.0.0.1:8554"));
        assert_eq!(find("10.0.0.1:8554", "d1"), Found::Own);
        assert_eq!(find("10.0.0.9:8554", "i1"), Found::Own);
        assert_eq!(find("127.0.0.1:8700", "i1"), Found::Own);
        assert_eq!(find("LOCALHOST:8700", "i1"), Found::Own);
        assert_eq!(find("127.0.0.1:8701", "i1"), at("127.0.0.1:8701"));
    }

    #[test]
    fn unsafe_owner_address_is_ignored() {
        for forged in ["", "a\r\nX: y", "h:1/other", "user@h:1", "h:1?x", "h :1"] {
            assert_eq!(find(forged, "i1"), Found::Nowhere, "{forged:?}");
        }
    }

    #[test]
    fn slots_are_limited_and_released() {
        let held = HeldRequests::new(2, 3);
        let a = stream("a");
        let b = stream("b");
        let first = held.enter(&a).unwrap();
        let _second = held.enter(&a).unwrap();
        assert!(held.enter(&a).is_none());

        let _third = held.enter(&b).unwrap();
        assert!(held.enter(&b).is_none());
        drop(first);
        assert!(held.enter(&b).is_some());
        assert_eq!(held.lock().total, 2);
    }
}
