//! Runs each client connection in its own task, and lets a drain count and close them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The open client connections of this process. Clones share the same connections.
#[derive(Debug, Clone)]
pub(crate) struct Connections {
    tasks: TaskTracker,
    open: Arc<Mutex<Open>>,
}

#[derive(Debug, Default)]
struct Open {
    next_id: u64,
    by_id: BTreeMap<u64, CancellationToken>,
}

impl Default for Connections {
    fn default() -> Self {
        let tasks = TaskTracker::new();
        // A closed tracker still accepts tasks. Closing only lets `wait` return whenever there are
        // none.
        tasks.close();
        Self {
            tasks,
            open: Arc::default(),
        }
    }
}

impl Connections {
    pub(crate) fn spawn(&self, serving: impl Future<Output = ()> + Send + 'static) {
        let close = CancellationToken::new();
        let connections = self.clone();
        let mut open = self.lock();
        let id = open.next_id;
        open.next_id += 1;
        open.by_id.insert(id, close.clone());
        self.tasks.spawn(async move {
            close.run_until_cancelled(serving).await;
            close.cancel();
            connections.lock().by_id.remove(&id);
        });
    }

    pub(crate) fn count(&self) -> usize {
        self.tasks.len()
    }

    /// Returns a cancellation token for each connection, oldest first. Cancelling a token closes
    /// its connection. A token is also cancelled when its connection ends.
    pub(crate) fn list(&self) -> Vec<CancellationToken> {
        self.lock().by_id.values().cloned().collect()
    }

    pub(crate) async fn wait_until_empty(&self) {
        self.tasks.wait().await;
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
