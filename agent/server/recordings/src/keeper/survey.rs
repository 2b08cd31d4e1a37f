//! Gathers what a deletion depends on: MediaMTX's rules, the files, the ledger and the uploads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mtxfleet_mediamtx::recording_rules::Rules;
use mtxfleet_node::server::sample::{Stored, StoredStream};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{ExpireCommand, KeptRecordings, PendingDeletion, StreamName};
use tokio::time::Instant;

use super::expiry::{Expiry, correct_camera_times, pending};
use super::{INHERITS_FOR, Running};
use crate::retention::ledger::Entry;

impl Running {
    /// Reads MediaMTX's rules if they are due or may have changed, and returns whether to survey.
    /// There are none while MediaMTX does not respond, which is a problem of its own.
    pub(super) fn read_rules(&mut self, is_due: bool) -> bool {
        let is_confirmed = *self.keeper.is_confirmed.borrow();
        let mediamtx = Arc::clone(&self.keeper.mediamtx);
        let expiry = mediamtx.expiry.borrow().clone();
        let is_current = |(rules, read_with): &(Arc<Rules>, _)| {
            *read_with == expiry && rules.has_expiry == expiry.is_some()
        };
        if !is_due && self.rules.as_ref().is_some_and(is_current) {
            return false;
        }

        self.is_confirmed = is_confirmed;
        let rules = self
            .call(async move { mediamtx.recording_rules().await.ok() })
            .flatten();
        let old = std::mem::replace(
            &mut self.rules,
            rules.map(|rules| (Arc::new(rules), expiry)),
        );
        old.is_some() || self.rules.is_some()
    }

    pub(super) fn answer(
        &mut self,
        command: ExpireCommand,
    ) -> Result<Option<PendingDeletion>, String> {
        self.read_rules(true);
        self.rules.as_ref().ok_or("MediaMTX is not responding")?;
        self.survey();
        let ledger = self.ledger.as_ref()?;
        let streams = self.streams.as_ref().map_err(ToString::to_string)?;
        if command.dry_run {
            return Ok(self.pending.clone());
        }

        let overdue = pending(&self.keeper.disk, ledger, streams, Some(Clock::wall()));
        self.store.update(|ledger| {
            ledger
                .streams
                .values_mut()
                .for_each(Entry::end_grace_periods)
        })?;
        self.inherits_until = Some(Instant::now());
        tracing::warn!("an operator has ended the grace period of the shortened retentions");
        Ok(overdue)
    }

    /// Summarizes the files, brings the ledger up to date, and informs the node.
    pub(super) fn survey(&mut self) {
        self.streams = self.keeper.disk.stored();
        self.entries.clear();
        if let (Ok(streams), Ok(ledger)) = (&mut self.streams, &self.ledger) {
            correct_camera_times(&self.keeper.disk, ledger, streams);
        }
        let Ok(streams) = &self.streams else {
            _ = self.keeper.stored.blocking_send(None);
            return;
        };

        let policy = self.keeper.policy.borrow().clone();
        let is_file_outdated = self
            .keeper
            .mediamtx
            .is_file_outdated
            .load(Ordering::Relaxed);
        let expiry = self.rules.as_ref().map(|(rules, _)| Expiry {
            rules,
            policy: &policy,
            is_file_outdated,
            streams,
        });
        self.ledger = self.store.update(|ledger| {
            if let Some(expiry) = &expiry {
                expiry.update(ledger, Clock::wall());
                if self.inherits_until.is_none_or(|end| Instant::now() < end) {
                    for period in (self.keeper.grace_periods)() {
                        ledger.inherit(&period, Clock::wall());
                    }
                }
                if self.is_confirmed {
                    self.inherits_until
                        .get_or_insert(Instant::now() + INHERITS_FOR);
                    ledger.release(Clock::wall());
                }
            }
        });

        let mut stored = Stored {
            streams: streams.clone(),
            disk: None,
            grace_periods: Vec::new(),
            unarchived: self.unarchived(streams),
        };
        if let Ok(ledger) = &self.ledger {
            stored.disk = Some(ledger.disk.clone());
            stored.grace_periods = ledger.shared_grace_periods();
            for (stream, summary) in &mut stored.streams {
                summary.held_for = ledger
                    .streams
                    .get(stream.as_str())
                    .and_then(Entry::longest_hold);
                let entry = expiry
                    .as_ref()
                    .and_then(|expiry| expiry.entry(ledger, stream));
                self.entries
                    .extend(entry.map(|entry| (stream.clone(), summary.oldest, entry)));
            }

            let before = std::mem::replace(
                &mut self.pending,
                pending(&self.keeper.disk, ledger, streams, None),
            );
            if let (None, Some(pending)) = (before, &self.pending) {
                tracing::warn!("the retention was shortened: {pending}");
            }
        }
        _ = self.keeper.stored.blocking_send(Some(stored));
    }

    fn unarchived(&self, streams: &BTreeMap<StreamName, StoredStream>) -> Option<KeptRecordings> {
        let archive = self.keeper.archive.clone()?;
        let mut all = None::<KeptRecordings>;
        for (stream, oldest) in self.call(async move { archive.backlog().await })? {
            if let (Some(stored), Ok(Some((head, _)))) = (
                streams.get(&stream),
                mtxfleet_mediamtx::recorded::head(&oldest),
            ) {
                all.get_or_insert_default()
                    .add(&stream, head.start.max(stored.oldest)..stored.newest);
            }
        }
        all
    }
}
