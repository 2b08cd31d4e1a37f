//! Remembers which publishing cameras the balancers hold. A drain waits until such a camera reaches
//! another node, instead of disconnecting it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{Mono, StreamName};

/// A balancer repeats its list twice per second, but a busy one can be late.
const VALID_FOR: Duration = Duration::from_secs(30);
const MAX_BALANCERS: usize = 64;

#[derive(Debug, Default)]
pub struct HeldCameras(BTreeMap<String, (Mono, BTreeSet<StreamName>)>);

impl HeldCameras {
    pub fn update(&mut self, now: Mono, balancer: String, cameras: BTreeSet<StreamName>) {
        self.0
            .retain(|name, (at, _)| *name != balancer && now.since(*at) < VALID_FOR);
        if self.0.len() < MAX_BALANCERS {
            self.0.insert(balancer, (now, cameras));
        }
    }

    pub fn contains(&self, now: Mono, stream: &StreamName) -> bool {
        self.0
            .values()
            .any(|(at, cameras)| now.since(*at) < VALID_FOR && cameras.contains(stream))
    }
}
