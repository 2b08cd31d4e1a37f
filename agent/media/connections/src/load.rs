//! Counts the open connections from this process to each node. The balancer uses the counts to
//! spread new connections.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// Connection counts, keyed by any node identifier. Each connection holds a reference to its node's
/// entry, so the reference count is the connection count.
#[derive(Debug)]
pub struct Load<K>(Mutex<BTreeMap<K, Arc<()>>>);

/// A guard that keeps one connection counted until the guard is dropped.
#[derive(Debug, Default)]
pub struct ConnectionGuard {
    _entry: Arc<()>,
}

impl<K> Default for Load<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord> Load<K> {
    pub fn add(&self, node: K) -> ConnectionGuard {
        let mut nodes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        nodes.retain(|_, entry| Arc::strong_count(entry) > 1);
        ConnectionGuard {
            _entry: Arc::clone(nodes.entry(node).or_default()),
        }
    }

    /// Every key that has connections, with their number.
    pub fn counts(&self) -> Vec<(K, usize)>
    where
        K: Clone,
    {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let counts = entries
            .iter()
            .map(|(key, entry)| (key.clone(), Arc::strong_count(entry) - 1));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    pub fn count(&self, node: &K) -> usize {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(node)
            .map_or(0, |entry| Arc::strong_count(entry) - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_counts_until_dropped_and_idle_nodes_are_removed() {
        let load = Load::default();
        let first = load.add("a");
        let second = load.add("a");
        drop(first);
        assert_eq!((load.count(&"a"), load.count(&"b")), (1, 0));
        drop(second);
        let _third = load.add("b");
        assert_eq!((load.count(&"a"), load.0.lock().unwrap().len()), (0, 1));
    }
}
