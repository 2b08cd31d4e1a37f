//! The drain state machine, which takes a node out of service in five phases without making workers
//! lose frames. The node crate drives it and carries out the actions that it returns.
//!
//! ```text
//!  request
//!    |        1                2                  3                   4                5
//!    +-> pre-notification -> load balancer -> worker migration -> viewer draining -> cleanup -> ended
//!              |                |                  |                   |
//!              +----------------+------- cancel ---+-------------------+---------------------> ended
//! ```
//!
//! | Phase | Module | What it does | Ends when |
//! |---|---|---|---|
//! | 1 | [`phase_1_pre_notification`] | Notifies workers and load balancers | Every leg is acknowledged |
//! | 2 | [`phase_2_load_balancer`] | Waits for the balancers | Each has polled twice and new sessions have stopped |
//! | 3 | [`phase_3_worker_migration`] | Moves legs in batches | No worker remains and balancers have stopped routing here |
//! | 3 | [`phase_3_camera_migration`] | Hands over an ingestion node's cameras | No camera or bridge leg remains |
//! | 4 | [`phase_4_viewer_draining`] | Lets viewers leave, then disconnects the rest | No viewer remains |
//! | 5 | [`phase_5_cleanup`] | Checks for sessions, produces the record | No session remains |
//!
//! [`CameraMove`] runs phase 3 of an ingestion node on its own, to hand over some cameras while the
//! node stays in service.
//!
//! A phase that reaches its deadline ends anyway and records what it was waiting for ([`Blocker`]).
//! The state machine performs no I/O. It receives an [`Observation`], which includes the time, and
//! returns [`Action`]s. Its state is serializable, so a restarted agent can continue the drain
//! ([`Drain::resume`]).

mod action;
mod blockers;
mod camera_move;
mod cameras;
mod drain;
mod leg;
mod legs;
mod newcomers;
mod observation;
pub mod phase_1_pre_notification;
pub mod phase_2_load_balancer;
pub mod phase_3_camera_migration;
pub mod phase_3_worker_migration;
pub mod phase_4_viewer_draining;
pub mod phase_5_cleanup;
mod ranking;
mod settings;
mod time_limit;
mod transition;
mod worker_move;

pub use action::Action;
pub use blockers::Blocker;
pub use camera_move::CameraMove;
pub use drain::{Drain, DrainSpec};
pub use leg::LegProgress;
pub use observation::{
    Archived, IngestionSide, Observation, ObservedCamera, ObservedLeg, Owner, Polls, Pull, Reader,
    Successor,
};
pub use ranking::rank;
pub use settings::DrainSettings;
pub use transition::Step;
pub use worker_move::WorkerMove;

#[cfg(test)]
mod tests;
