//! Serializes events for the feed. Each event is available in full, or filtered to the legs that
//! concern one worker process.

use std::collections::{BTreeSet, HashMap};

use axum::body::Bytes;
use mtxfleet_wire::{EventId, EventKind, FleetEvent, LegNotice, WorkerId};
use tokio::time::Instant;

/// The maximum number of legs in one event. An event with more legs is split into several events.
/// Workers disconnect if an event reaches 1 MiB, and a leg with maximum-length names takes 2.3 KiB.
const MAX_LEGS_PER_EVENT: usize = 400;

/// A serialized event, shared by all clients.
#[derive(Debug)]
pub(super) struct Frame {
    pub id: EventId,
    pub published: Instant,
    pub whole: Bytes,
    /// The event without its list of affected worker connections (legs). Those are stored by worker
    /// in `legs`.
    event: FleetEvent,
    legs: HashMap<WorkerId, Vec<LegNotice>>,
    /// The serialized event without any legs, for a worker process that owns none of the event's
    /// legs. `None` if such a process does not need the event.
    bare: Option<Bytes>,
}

impl Frame {
    /// Serializes an event into one or more frames. Each frame has its own ID, because clients
    /// discard duplicate IDs.
    pub(super) fn from_event(event: &FleetEvent) -> Vec<Self> {
        let mut event = event.clone();
        let legs = event
            .what
            .legs_mut()
            .map(std::mem::take)
            .unwrap_or_default();
        let mut parts: Vec<&[LegNotice]> = legs.chunks(MAX_LEGS_PER_EVENT).collect();
        if parts.is_empty() {
            parts.push(&[]);
        }

        let frame = |(number, legs): (usize, &&[LegNotice])| {
            let mut event = event.clone();
            if number > 0 {
                event.id = EventId::new(format!("{}.{number}", event.id)).ok()?;
            }
            Self::new(event, legs)
        };
        parts.iter().enumerate().filter_map(frame).collect()
    }

    fn new(mut event: FleetEvent, legs: &[LegNotice]) -> Option<Self> {
        let whole = with_legs(&event, legs.to_vec())?;
        let goes_to_all_workers = match &mut event.what {
            // These events also go to workers that have no leg on the draining node, so that they
            // never move to that node.
            EventKind::DrainNotice(_)
            | EventKind::DrainCancelled { .. }
            | EventKind::CamerasHandedOver { .. }
            | EventKind::NodeStateChanged { .. } => true,
            EventKind::DrainEnded(record) => {
                (record.legs, record.cameras) = Default::default();
                true
            }
            _ => false,
        };

        let bare = if goes_to_all_workers {
            Some(text(&event)?)
        } else {
            None
        };
        let mut by_worker: HashMap<WorkerId, Vec<LegNotice>> = HashMap::new();
        for leg in legs {
            by_worker
                .entry(leg.worker.clone())
                .or_default()
                .push(leg.clone());
        }

        Some(Self {
            id: event.id.clone(),
            published: Instant::now(),
            whole,
            event,
            legs: by_worker,
            bare,
        })
    }

    /// Whether a process with these workers receives this event.
    pub(super) fn concerns(&self, workers: &BTreeSet<WorkerId>) -> bool {
        self.bare.is_some() || workers.iter().any(|worker| self.legs.contains_key(worker))
    }

    /// Returns the message for a process with these workers, or `None` if the event does not
    /// concern it.
    pub(super) fn for_workers(&self, workers: &BTreeSet<WorkerId>) -> Option<Bytes> {
        let theirs = workers.iter().filter_map(|worker| self.legs.get(worker));
        let legs: Vec<LegNotice> = theirs.flatten().cloned().collect();
        if legs.is_empty() {
            self.bare.clone()
        } else {
            with_legs(&self.event, legs)
        }
    }
}

fn with_legs(event: &FleetEvent, legs: Vec<LegNotice>) -> Option<Bytes> {
    let mut event = event.clone();
    if let Some(named) = event.what.legs_mut() {
        *named = legs;
    }
    text(&event)
}

fn text(event: &FleetEvent) -> Option<Bytes> {
    let json = serde_json::to_string(event).ok()?;
    // Compact JSON contains no line breaks, so a single `data:` line is enough.
    Some(
        format!(
            "id: {}\nevent: {}\ndata: {json}\n\n",
            event.id,
            event.what.name()
        )
        .into(),
    )
}

#[cfg(test)]
mod tests;
