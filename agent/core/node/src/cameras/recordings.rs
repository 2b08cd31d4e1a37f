//! Tracks which clients may still need this ingestion node's recordings. These are clients that are
//! downloading them, and workers that recently read its cameras and are now disconnected. Such a
//! worker may restart from a checkpoint and catch up from the recordings.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_leader::Member;
use mtxfleet_wire::{Mono, Role, StreamName, WorkerId};

use super::Cameras;
use crate::View;
use crate::publishing::balancers::Balancers;

/// How long recordings are kept (`delete_after` in the `mediamtx-config` crate).
const RETENTION: Duration = Duration::from_secs(300);

/// How long the balancer counts as a reader of a stream after its last leg has closed. The balancer
/// reconnects within this time or not at all, because it stops reading when the last viewer leaves
/// and has no checkpoint to resume from.
const BALANCER_RECONNECT_TIME: Duration = Duration::from_secs(5);

/// The maximum number of pairs of worker and stream to track. A drain does not wait for workers
/// beyond this limit.
const MAX_TRACKED: usize = 10_000;

#[derive(Debug, Default)]
pub struct RecordingUse {
    /// The number of recording downloads in progress, in each of the last two samples. Two are kept
    /// because a client that downloads segment by segment is idle between segments.
    fetching: [u32; 2],
    last_read: BTreeMap<(WorkerId, StreamName), Mono>,
    /// When `last_read` was last updated.
    sampled_at: Mono,
}

impl RecordingUse {
    pub fn fetched(&mut self, now: u32) {
        self.fetching = [now, self.fetching[0]];
    }

    fn update(&mut self, now: Mono, reading: impl Iterator<Item = (WorkerId, StreamName)>) {
        for reader in reading {
            if self.last_read.len() < MAX_TRACKED || self.last_read.contains_key(&reader) {
                self.last_read.insert(reader, now);
            }
        }
        self.last_read
            .retain(|_, seen| now.since(*seen) <= RETENTION);
        self.sampled_at = now;
    }

    fn forget_closed_streams(&mut self, is_of_balancer: impl Fn(&WorkerId) -> bool) {
        let now = self.sampled_at;
        self.last_read.retain(|(worker, _), seen| {
            now.since(*seen) <= BALANCER_RECONNECT_TIME || !is_of_balancer(worker)
        });
    }

    /// Counts the downloads in progress plus the disconnected workers. A worker that is
    /// reconnecting counts until its new leg is seen.
    pub(super) fn wanted_by(&self) -> u32 {
        let disconnected = self
            .last_read
            .iter()
            .filter(|(_, seen)| **seen < self.sampled_at);
        let disconnected: BTreeSet<&WorkerId> =
            disconnected.map(|((worker, _), _)| worker).collect();
        let fetching = self.fetching[0].max(self.fetching[1]);
        fetching.saturating_add(u32::try_from(disconnected.len()).unwrap_or(u32::MAX))
    }
}

impl Cameras {
    /// Records the workers that read cameras which this node owns or used to own. `of_drain` lists
    /// the cameras in the current drain.
    pub fn note_readers<'a>(
        &mut self,
        view: View<'_>,
        of_drain: impl Iterator<Item = &'a StreamName>,
        balancers: &Balancers,
    ) {
        if view.role() != Role::Ingestion {
            return;
        }
        let known = self.recordings.last_read.keys().map(|(_, stream)| stream);
        let had: BTreeSet<StreamName> = of_drain.cloned().chain(known.cloned()).collect();
        let is_recorded = |stream: &StreamName| {
            had.contains(stream)
                || view
                    .server
                    .stream(stream)
                    .is_some_and(|report| report.owned)
        };

        let streams = view.fleet.everyone().flat_map(Member::streams);
        let read = streams.filter(|report| !report.legs.is_empty() && is_recorded(&report.name));
        let reading = read.flat_map(|report| {
            report
                .legs
                .iter()
                .map(|leg| (leg.worker.clone(), report.name.clone()))
        });
        self.recordings.update(view.now.mono, reading);
        self.recordings
            .forget_closed_streams(|worker| balancers.owns_worker(worker));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Mono {
        Mono::default() + Duration::from_secs(seconds)
    }

    fn worker(name: &str) -> (WorkerId, StreamName) {
        (
            WorkerId::new(name).expect("valid"),
            StreamName::new("cam1").expect("valid"),
        )
    }

    #[test]
    fn stream_that_a_balancer_has_closed_counts_only_briefly() {
        let mut used = RecordingUse::default();
        used.update(at(0), [worker("anpr"), worker("lb-1-77.cam1")].into_iter());
        for (seconds, wanted_by) in [(2, 2), (6, 1)] {
            used.update(at(seconds), std::iter::empty());
            used.forget_closed_streams(|worker| worker.as_str().starts_with("lb-1-"));
            assert_eq!(used.wanted_by(), wanted_by);
        }
    }

    #[test]
    fn only_disconnected_workers_count_until_retention_ends() {
        let mut used = RecordingUse::default();
        used.update(at(0), [worker("a"), worker("b")].into_iter());
        assert_eq!(used.wanted_by(), 0);

        used.update(at(10), [worker("b")].into_iter());
        assert_eq!(used.wanted_by(), 1);
        used.fetched(2);
        used.fetched(0);
        assert_eq!(
            used.wanted_by(),
            3,
            "a download may be between two segments"
        );

        used.fetched(2);
        used.update(at(301), [worker("b")].into_iter());
        assert_eq!(used.wanted_by(), 2);
    }

    #[test]
    fn tracked_workers_are_bounded() {
        let mut used = RecordingUse::default();
        used.update(
            at(0),
            (0..2 * MAX_TRACKED).map(|number| worker(&format!("w{number}"))),
        );
        assert_eq!(used.last_read.len(), MAX_TRACKED);
    }
}
