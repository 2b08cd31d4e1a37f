//! Keeps streams open by reading them from this node's MediaMTX. A reader that moves here from a
//! draining node then does not have to wait for a keyframe.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU16;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

use mtxfleet_wire::{Backoff, NodeId, StreamName};

use super::Credentials;
use super::warm_reader::WarmReader;

/// Limits how many streams are being opened at once, because all of them reopen after MediaMTX
/// restarts.
const MAX_CONCURRENT_OPENS: usize = 16;

/// The delay after a failure. It doubles with each failure, up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub struct WarmerSettings {
    /// The `host:port` of this node's RTSP server.
    pub rtsp: String,
    /// The RTSPS port if the server accepts only TLS, otherwise 0. See
    /// [`super::MediaMtx::tls_only_at`].
    pub tls_only_at: Arc<AtomicU16>,
    /// The fleet's credentials, which may read every path.
    pub credentials: Option<Credentials>,
    /// This node's ID. The readers that keep streams open identify themselves to MediaMTX with the
    /// query `warm=NODE`.
    pub node: NodeId,
    /// The maximum number of streams kept open. Further ones are ignored.
    pub max: usize,
}

/// Keeps a set of streams open. Dropping it closes them all.
#[derive(Debug)]
pub struct Warmer {
    settings: WarmerSettings,
    /// Dropping a sender stops that stream's task.
    pub(super) kept: HashMap<StreamName, oneshot::Sender<()>>,
    opening: Arc<Semaphore>,
}

impl Warmer {
    pub fn new(settings: WarmerSettings) -> Self {
        Self {
            settings,
            kept: HashMap::new(),
            opening: Arc::new(Semaphore::new(MAX_CONCURRENT_OPENS)),
        }
    }

    /// Replaces the set of streams to keep open. Streams that are already open stay connected. Must
    /// be called within a tokio runtime.
    pub fn set(&mut self, mut wanted: Vec<StreamName>) {
        wanted.sort_unstable();
        wanted.dedup();
        if wanted.len() > self.settings.max {
            tracing::warn!(
                wanted = wanted.len(),
                max = self.settings.max,
                "too many streams to keep warm, ignoring the excess"
            );
            wanted.truncate(self.settings.max);
        }

        self.kept
            .retain(|stream, _| wanted.binary_search(stream).is_ok());
        for stream in wanted {
            self.kept.entry(stream).or_insert_with_key(|stream| {
                let (stop, stopped) = oneshot::channel();
                tokio::spawn(keep_warm(
                    self.settings.clone(),
                    stream.clone(),
                    stopped,
                    Arc::clone(&self.opening),
                ));
                stop
            });
        }
    }
}

/// Keeps one stream open, reconnecting as needed, until `stop` fires or its sender is dropped.
async fn keep_warm(
    settings: WarmerSettings,
    stream: StreamName,
    mut stop: oneshot::Receiver<()>,
    opening: Arc<Semaphore>,
) {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        let open = async {
            let _permit = opening.acquire().await;
            WarmReader::open(&settings, &stream).await
        };
        let opened = tokio::select! {
            biased;
            _ = &mut stop => return,
            opened = open => opened,
        };
        let broke = match opened {
            Ok(reader) => {
                backoff.reset();
                let Err(broke) = reader.keep_open(&mut stop).await else {
                    return;
                };
                broke
            }
            Err(refused) => refused,
        };

        let error = format!("{broke:#}");
        let pause = backoff.fail();
        if backoff.failures() == 1 {
            tracing::warn!(%stream, %error, "cannot keep stream warm, will retry");
        } else {
            tracing::debug!(%stream, %error, again_in = ?pause, "still cannot keep stream warm");
        }

        tokio::select! {
            _ = &mut stop => return,
            () = tokio::time::sleep(pause) => {}
        }
    }
}
