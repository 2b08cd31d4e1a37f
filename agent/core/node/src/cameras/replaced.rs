//! Leaves a pause between two cameras that have the same name.
//!
//! A balancer reconnects to a path by itself. It must first learn that the name has another source and
//! disconnect its viewers, or they would get the new camera.

use std::collections::BTreeMap;
use std::sync::Arc;

use mtxfleet_wire::{Mono, StreamName};

use crate::inventory::{Inventory, REPLACEMENT_PAUSE};

#[derive(Debug, Default)]
pub(super) struct Replaced {
    known: Option<Arc<Inventory>>,
    since: BTreeMap<StreamName, Mono>,
}

impl Replaced {
    pub(super) fn update(&mut self, now: Mono, inventory: Option<&Arc<Inventory>>) {
        self.since
            .retain(|_, since| now.since(*since) < REPLACEMENT_PAUSE);
        if let Some(new) = inventory
            && let Some(old) = self.known.replace(Arc::clone(new))
            && old.hash != new.hash
        {
            for (name, camera) in &new.cameras {
                if old
                    .cameras
                    .get(name)
                    .is_some_and(|it| it.url() != camera.url())
                {
                    self.since.insert(name.clone(), now);
                }
            }
        }
    }

    pub(super) fn is_paused(&self, stream: &StreamName) -> bool {
        self.since.contains_key(stream)
    }
}
