//! What a node tells the others, part by part; they have it as a [`crate::Peer`].

use std::sync::Arc;

use mtxfleet_wire::{
    CamerasReport, Control, DecisionsReport, DrainReport, LoadReport, NodeFacts, SettingsReport, StreamReport,
    TermsReport,
};

use crate::plan::Plan;

/// Each replaces the last one of its kind; `None` takes that away.
#[derive(Debug, Clone, PartialEq)]
pub enum OwnReport {
    /// Who the node is, and how it is reached.
    Facts(Box<NodeFacts>),
    /// What changes every second.
    Load(LoadReport),
    /// All its streams, whenever one of them changed.
    Streams(Arc<[StreamReport]>),
    Drain(Option<DrainReport>),
    /// As a drain, of cameras that it hands over while it stays in service.
    Moves(Option<DrainReport>),
    /// What it wants as an orchestrator.
    Plan(Box<Plan>),
    /// In the same place: the plan by which it drains, while it does.
    Obeyed(Option<Arc<Plan>>),
    /// Its last ones as an orchestrator.
    Decisions(Box<DecisionsReport>),
    /// The newest orders to pause or resume.
    Controls(Vec<Control>),
    /// Which of the fleet's settings it has.
    Settings(SettingsReport),
    /// What it knows of the orchestrators' terms.
    Terms(TermsReport),
    /// The inventory in force there, and what is wrong with cameras.
    Cameras(CamerasReport),
}
