//! Notices live streams that MediaMTX is not recording, or whose recording keeps restarting.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_mediamtx::recording_rules::Rules;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{StreamName, UnixMillis};
use tokio::time::Instant;

use super::Running;
use crate::disk::{Disk, Selection};

/// A stream that was live for this long must have recordings of a third of that time. Some cameras
/// send one frame every 20 s, and MediaMTX writes a frame only after the next two.
const LIVE_WINDOW: Duration = Duration::from_secs(50);
/// A recording is reported if it restarts [`MIN_RESTARTS`] times within this time while its stream
/// stays live. One restart can be due to a changed setting or a stall of the camera.
const RESTART_WINDOW: Duration = Duration::from_secs(600);
const MIN_RESTARTS: usize = 3;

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
        self.restarts
            .retain(|stream, _| self.live_since.contains_key(stream));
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
                    if disk.has_frames(stream, &period, || self.sends_video(stream))? {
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

        let frequent = |(stream, since): (&StreamName, &Instant)| {
            let window = since.elapsed().min(RESTART_WINDOW);
            let count = count_restarts(disk, stream, Clock::wall(), window).ok()?;
            (count >= MIN_RESTARTS).then(|| (stream.clone(), count))
        };
        self.restarts = self.live_since.iter().filter_map(frequent).collect();
    }

    fn sends_video(&self, stream: &StreamName) -> bool {
        let (mediamtx, stream) = (Arc::clone(&self.keeper.mediamtx), stream.clone());
        self.call(async move { mediamtx.has_video(&stream).await }) == Some(true)
    }

    /// MediaMTX may be able to use a directory that the agent cannot read, so it has to be asked.
    fn server_lacks(&self, stream: &StreamName) -> bool {
        let (mediamtx, stream) = (Arc::clone(&self.keeper.mediamtx), stream.clone());
        self.call(async move { mediamtx.lacks_recordings(&stream).await }) == Some(true)
    }
}

/// Counts how often the recording restarted in the `window` before `now`. A listing cannot show
/// that: if the camera's timestamps run fast, the runs overlap although frames are missing.
fn count_restarts(
    disk: &Disk,
    stream: &StreamName,
    now: UnixMillis,
    window: Duration,
) -> io::Result<usize> {
    let start = UnixMillis(now.0.saturating_sub(window.as_millis() as u64));
    let heads = disk.segments(stream, Selection::Between(start..now))?;
    let recent = heads.into_iter().filter(|head| head.start >= start);
    let runs: BTreeSet<String> = recent.map(|head| head.run).collect();
    Ok(runs.len().saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::tests::{Fixture, time};

    #[test]
    fn restarts_are_counted_even_if_the_runs_overlap() {
        let fixture = Fixture::new();
        let [fast, good] = ["fast", "good"].map(|name| StreamName::new(name).unwrap());
        for index in 0..5 {
            let first = u32::from(index) * 100;
            fixture.write(&fast, index, 0, first..first + 125);
            fixture.write(&good, 0, index.into(), first..first + 100);
        }

        let count = |stream, seconds| {
            count_restarts(
                &fixture.disk,
                stream,
                time(500),
                Duration::from_secs(seconds),
            )
            .unwrap()
        };
        assert_eq!(
            [count(&fast, 60), count(&fast, 10), count(&good, 60)],
            [4, 1, 0]
        );
    }
}
