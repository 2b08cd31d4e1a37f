//! Models how long nodes stay above their capacity after new nodes have joined them.

use std::time::Duration;

use super::World;
use crate::rebalance::{MAX_MOVING, ROUND_INTERVAL, SHORT_DELAY};

/// The assumed mean time for which a viewer watches.
pub const VIEWING_TIME: Duration = Duration::from_secs(600);

/// The nodes that were in service when the cluster was last full. Loads are counted in nodes.
#[derive(Debug, Default)]
pub(super) struct Overload {
    nodes: f64,
    excess: f64,
    /// The cluster's load at the previous step.
    load: f64,
    room_for: Duration,
}

impl Overload {
    /// Returns the load that exceeds the capacity of its node after this step.
    pub(super) fn advance(
        &mut self,
        world: &World,
        load: f64,
        serving: u32,
        step: Duration,
    ) -> f64 {
        let before = std::mem::replace(&mut self.load, load);
        if self.excess > 0.0 {
            self.room_for += step;
            let (staying, moved) = match world.viewing_time {
                Some(time) => ((-step.div_duration_f64(time)).exp(), 0.0),
                None => {
                    // A move takes up to two rounds.
                    let batches = self
                        .room_for
                        .saturating_sub(SHORT_DELAY)
                        .min(step)
                        .div_duration_f64(2 * ROUND_INTERVAL);
                    (
                        1.0,
                        batches * self.nodes * MAX_MOVING as f64 / world.per_node,
                    )
                }
            };
            let carried = (self.nodes + self.excess) * staying.min(load / before);
            self.excess = (carried - moved - self.nodes).max(0.0);
        }

        let nodes = f64::from(serving);
        if load - nodes >= self.excess {
            *self = Self {
                nodes,
                excess: load - nodes,
                load,
                room_for: Duration::ZERO,
            };
        }
        self.excess
    }
}
