//! Notices live streams that MediaMTX is not recording.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_mediamtx::recording_rules::Rules;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{StreamName, UnixMillis};
use tokio::time::Instant;

use super::Running;

/// A stream that was live for this long must have recordings of a third of that time. Some cameras
/// send one frame every 20 s, and MediaMTX writes a frame only after the next two.
const LIVE_WINDOW: Duration = Duration::from_secs(50);

impl Running {
    pub(super) fn follow_live_streams(&mut self) {
        let live = if self.keeper.state.borrow().is_full {
            Vec::new()
        } else {
            (self.keeper.live_streams)()
        };
        let since = |stream| {
            let since = self
                .live_since
                .get(&stream)
                .copied()
                .unwrap_or_else(Instant::now);
            (stream, since)
        };
        self.live_since = live.into_iter().map(since).collect();
        self.unrecorded
            .retain(|stream| self.live_since.contains_key(stream));
    }

    pub(super) fn find_unrecorded(&mut self, rules: &Rules) {
        self.live_since.retain(|stream, _| {
            rules
                .for_stream(stream.as_str())
                .is_some_and(|rule| rule.records)
        });
        let disk = &self.keeper.disk;
        let is_unrecorded = |stream: &StreamName| -> io::Result<bool> {
            // Use the files' own times, which may come from the camera's clock.
            let recorded = match disk.newest(stream)? {
                Some((end, written)) if Clock::wall().since(written) < LIVE_WINDOW => {
                    let period =
                        UnixMillis(end.0.saturating_sub(LIVE_WINDOW.as_millis() as u64))..end;
                    if disk.has_frames(stream, &period)? {
                        let spans = disk.list(stream, period)?.spans;
                        spans.iter().map(|span| span.end.since(span.start)).sum()
                    } else {
                        Duration::ZERO
                    }
                }
                _ => Duration::ZERO,
            };
            Ok(recorded < LIVE_WINDOW / 3 && disk.is_responsible_for(stream)?)
        };

        let settled = self
            .live_since
            .iter()
            .filter(|(_, since)| since.elapsed() >= LIVE_WINDOW)
            .map(|(stream, _)| stream);
        self.unrecorded = settled
            .filter(|stream| is_unrecorded(stream).unwrap_or_else(|_| self.server_lacks(stream)))
            .cloned()
            .collect();
    }

    /// MediaMTX may be able to use a directory that the agent cannot read, so it has to be asked.
    fn server_lacks(&self, stream: &StreamName) -> bool {
        let (mediamtx, stream) = (Arc::clone(&self.keeper.mediamtx), stream.clone());
        self.call(async move { mediamtx.lacks_recordings(&stream).await }) == Some(true)
    }
}
