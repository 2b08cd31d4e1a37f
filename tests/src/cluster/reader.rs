//! A plain RTSP reader that reconnects. Tests use it to record what a camera sent, and to show what
//! a reader without the worker library receives.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::wait::wait_for;
use crate::compare::Arrival;
use crate::plain_reader::PlainReader;

/// The delay before reconnecting. It is short enough to count as an immediate reconnect, but avoids
/// a busy loop while a server refuses connections.
const RECONNECT_AFTER: Duration = Duration::from_millis(50);

/// How long the reader that records the camera's output waits for the last frames that the other
/// readers received. It expires only if they have frames that the camera never sent.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);

/// The reader that records the camera's output stops once it has this many of each other reader's
/// final frames. A static scene can repeat a frame, but not this many in a row.
const LAST_FRAMES: usize = 5;

/// An ordinary RTSP reader that immediately reconnects to the same URL whenever it is disconnected.
/// Frames sent in between are lost.
///
/// The demo uses it for viewers, as a baseline to compare workers with, and to record at the
/// ingestion node what each camera sent.
#[derive(Debug)]
pub struct ReconnectingReader {
    history: Arc<Mutex<History>>,
    /// Whether the current connection has delivered a frame.
    receives: Arc<AtomicBool>,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

#[derive(Debug, Default)]
struct History {
    arrivals: Vec<Arrival>,
    undecodable: u64,
    /// Why each connection ended.
    ends: Vec<String>,
    /// The current connection.
    open: Option<Arc<PlainReader>>,
}

/// Everything that a [`ReconnectingReader`] received.
#[derive(Debug)]
pub struct Recording {
    pub arrivals: Vec<Arrival>,
    /// How many of the frames arrived between a reconnect and the next keyframe, and so cannot be
    /// decoded.
    pub undecodable: u64,
    /// Why each connection except the last ended.
    pub ends: Vec<String>,
    /// When reading was stopped.
    pub ended: Instant,
}

impl ReconnectingReader {
    /// Starts reading `url`. Must be called within a tokio runtime.
    #[must_use]
    pub fn start(url: &str) -> Self {
        let history = Arc::<Mutex<History>>::default();
        let (stop, stopped) = watch::channel(false);
        let receives = Arc::<AtomicBool>::default();
        let task = tokio::spawn(read(
            url.to_owned(),
            history.clone(),
            receives.clone(),
            stopped,
        ));
        Self {
            history,
            receives,
            stop,
            task,
        }
    }

    /// Returns whether the current connection has delivered a frame.
    #[must_use]
    pub fn receives(&self) -> bool {
        self.receives.load(Ordering::Relaxed)
    }

    /// Returns how often the reader has been disconnected.
    #[must_use]
    pub fn disconnects(&self) -> usize {
        self.history
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .ends
            .len()
    }

    /// Returns the frames received so far.
    #[must_use]
    pub fn so_far(&self) -> Vec<Arrival> {
        let history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        let now = history
            .open
            .iter()
            .flat_map(|reader| reader.frames())
            .map(Arrival::from);
        history.arrivals.iter().copied().chain(now).collect()
    }

    /// Stops once this reader has received the last frames of the `others`, so that their frames
    /// can be checked against its own.
    pub async fn stop_when_caught_up<'a>(
        self,
        others: impl IntoIterator<Item = &'a Vec<Arrival>>,
    ) -> Recording {
        let last = others
            .into_iter()
            .flat_map(|frames| frames.iter().rev().take(LAST_FRAMES));
        let mut awaited: Vec<u64> = last.map(|frame| frame.hash).collect();

        // Ignore a timeout. The later comparison reports any frame that this reader is missing as
        // one that the camera never sent (`foreign`).
        let _ = wait_for("the camera's last frames", CATCH_UP_TIMEOUT, async || {
            let history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
            let now = history
                .open
                .iter()
                .flat_map(|reader| reader.frames())
                .map(|frame| frame.hash);
            let seen: HashSet<u64> = history
                .arrivals
                .iter()
                .map(|frame| frame.hash)
                .chain(now)
                .collect();

            awaited.retain(|hash| !seen.contains(hash));
            if awaited.is_empty() {
                Ok(())
            } else {
                Err(format!("{} are missing", awaited.len()))
            }
        })
        .await;

        self.stop().await
    }

    /// Closes the connection and returns everything received.
    pub async fn stop(self) -> Recording {
        let ended = Instant::now();
        self.stop.send_replace(true);
        // The task exits on the stop signal and returns nothing.
        let _ = self.task.await;
        let history =
            std::mem::take(&mut *self.history.lock().unwrap_or_else(PoisonError::into_inner));
        Recording {
            arrivals: history.arrivals,
            undecodable: history.undecodable,
            ends: history.ends,
            ended,
        }
    }
}

async fn read(
    url: String,
    history: Arc<Mutex<History>>,
    receives: Arc<AtomicBool>,
    mut stopped: watch::Receiver<bool>,
) {
    loop {
        let reader = Arc::new(PlainReader::start(&url));
        history.lock().unwrap_or_else(PoisonError::into_inner).open = Some(reader.clone());
        let reading = async {
            receives.store(reader.wait_for(1, Duration::MAX).await, Ordering::Relaxed);
            reader.wait_for_end(Duration::MAX).await
        };
        let why = tokio::select! {
            why = reading => why,
            // An error means that the handle was dropped, so stop in that case too.
            _ = stopped.wait_for(|stop| *stop) => None,
        };
        receives.store(false, Ordering::Relaxed);
        {
            let mut history = history.lock().unwrap_or_else(PoisonError::into_inner);
            history.open = None;
            let frames = reader.frames();
            if !history.ends.is_empty() {
                history.undecodable +=
                    frames.iter().take_while(|frame| !frame.keyframe).count() as u64;
            }

            history
                .arrivals
                .extend(frames.into_iter().map(Arrival::from));
            match why {
                Some(why) => history.ends.push(why),
                None => return,
            }
        }

        tokio::time::sleep(RECONNECT_AFTER).await;
    }
}
