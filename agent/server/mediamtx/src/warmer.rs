//! Keeps streams open by reading them from this node's own MediaMTX, so that a reader who comes over from a draining
//! node does not wait for a keyframe.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU16;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

use mtxfleet_wire::{NodeId, StreamName};

use super::Credentials;
use super::warm_reader::WarmReader;

/// Streams that are opened at the same time: after a restart of the server all are to be opened anew.
const OPENING_AT_ONCE: usize = 16;

/// Pause after a failure; doubles with each, up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub struct WarmerSettings {
    /// `host:port` of this node's RTSP server.
    pub rtsp: String,
    /// Its port for RTSP through TLS where it speaks nothing else, else 0: [`super::MediaMtx::tls_only_at`].
    pub tls_only_at: Arc<AtomicU16>,
    /// The fleet's own, which may read every path.
    pub credentials: Option<Credentials>,
    /// This node; its readers show `warm=NODE` as their query.
    pub node: NodeId,
    /// Most streams that are read at the same time; those beyond are not warmed.
    pub max: usize,
}

/// Dropping it closes all its streams.
#[derive(Debug)]
pub struct Warmer {
    settings: WarmerSettings,
    /// Dropping the sender ends the stream's task.
    pub(super) kept: HashMap<StreamName, oneshot::Sender<()>>,
    opening: Arc<Semaphore>,
}

impl Warmer {
    pub fn new(settings: WarmerSettings) -> Self {
        Self { settings, kept: HashMap::new(), opening: Arc::new(Semaphore::new(OPENING_AT_ONCE)) }
    }

    /// From now on exactly these are kept open: those not named are closed, those open already are not touched.
    /// Must be called within a tokio runtime.
    pub fn set(&mut self, mut wanted: Vec<StreamName>) {
        wanted.sort_unstable();
        wanted.dedup();
        if wanted.len() > self.settings.max {
            tracing::warn!(wanted = wanted.len(), max = self.settings.max, "more streams to warm than allowed");
            wanted.truncate(self.settings.max);
        }
        self.kept.retain(|stream, _| wanted.binary_search(stream).is_ok());
        for stream in wanted {
            self.kept.entry(stream).or_insert_with_key(|stream| {
                let (stop, stopped) = oneshot::channel();
                tokio::spawn(keep_warm(self.settings.clone(), stream.clone(), stopped, Arc::clone(&self.opening)));
                stop
            });
        }
    }
}

/// Until `stop` is sent or its sender is gone.
async fn keep_warm(
    settings: WarmerSettings,
    stream: StreamName,
    mut stop: oneshot::Receiver<()>,
    opening: Arc<Semaphore>,
) {
    let mut pause = FIRST_PAUSE;
    loop {
        let open = async {
            let _place = opening.acquire().await;
            WarmReader::open(&settings, &stream).await
        };
        let opened = tokio::select! {
            biased;
            _ = &mut stop => return,
            opened = open => opened,
        };
        let broke = match opened {
            Ok(reader) => {
                pause = FIRST_PAUSE;
                let Err(broke) = reader.keep_open(&mut stop).await else { return };
                broke
            }
            Err(refused) => refused,
        };
        let error = format!("{broke:#}");
        if pause == FIRST_PAUSE {
            tracing::warn!(%stream, %error, "a stream is not kept warm; trying on");
        } else {
            tracing::debug!(%stream, %error, again_in = ?pause, "a stream is still not kept warm");
        }
        tokio::select! {
            _ = &mut stop => return,
            () = tokio::time::sleep(pause) => {}
        }
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}
