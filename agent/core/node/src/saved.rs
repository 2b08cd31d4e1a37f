//! The state that a node keeps on disk across restarts.

use mtxfleet_drain::Drain;
use mtxfleet_wire::{Control, DrainRecord};
use serde::{Deserialize, Serialize};

/// The operator's autoscaling overrides (pauses, replacement commands and node protection) as they
/// are saved to disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedControls {
    pub controls: Vec<Control>,
    pub protected: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub joined_after: Option<u64>,
}

/// The drain state that is saved to disk so that it survives an agent restart.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Saved {
    Draining(Box<Drain>),
    /// The node is drained and has not been returned to service.
    Offline(Box<DrainRecord>),
}
