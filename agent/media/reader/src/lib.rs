//! Reads one stream from the fleet and keeps it whole while nodes are drained or fail. The balancer
//! and the relays read their streams with this crate, and `mtxfleet-ai-client` exports it to AI
//! workers as the public API.
//!
//! To leave a draining node, a [`Stream`] opens a second leg (RTSP connection) to another node,
//! merges both legs with [`mtxfleet_stitch`], and then closes the old leg. These are the main
//! modules:
//!
//! - `session` is the task that owns a stream.
//! - `leg_change` decides which node to read from, and `leg` runs each RTSP connection.
//! - `assembly` merges the legs into frames, and `items` queues them for the application.
//! - `resume`, `replay` and `playback` fill gaps from recordings.
//! - `notices` receives drain notices, and `uplink` reports to the fleet through Redis or an agent.

mod auth;
pub mod checkpoint;
pub mod config;
pub mod frame;
/// Used by the agent's fuzz targets. Not part of the public API.
#[doc(hidden)]
pub mod fuzzing;
pub mod metrics;
/// Used by the relay to handle slow readers. Not part of the public API.
#[doc(hidden)]
pub mod newest;
/// Used by the agent to serve recording segments. Not part of the public API.
#[doc(hidden)]
pub use mtxfleet_mp4::segment;

mod access;
mod agent;
mod assembly;
mod budget;
mod capture_time;
mod catch_up;
mod clock;
mod connector;
mod discontinuity;
mod error;
mod following;
mod items;
mod journal;
mod lag;
mod ledger;
mod leg;
mod leg_change;
mod leg_error;
mod notices;
mod outage;
mod owners;
mod pace;
mod playback;
mod redundancy;
mod replay;
mod resume;
mod running;
mod session;
mod shared_redis;
mod sharing;
mod sse;
mod status;
mod stream;
mod target;
pub mod text_endpoint;
mod tracks;
mod uplink;
mod verification;

pub use access::{ListError, published};
pub use checkpoint::{CheckpointError, Checkpoints, Start};
pub use config::{Credentials, StreamConfig, Trust, Via};
#[doc(hidden)]
pub use connector::{Connector, LegCredentials, NodeConnection};
pub use error::Error;
pub use following::{Follow, Owner};
pub use frame::{
    Codec, Data, Discontinuity, DiscontinuityKind, Frame, Item, Packet, ParameterSets, Track,
};
pub use lag::Lag;
pub use leg_change::State;
pub use metrics::{Metrics, MetricsListener};
#[doc(hidden)]
pub use mtxfleet_rtsp::{tls::Tls, tunnel::open as open_tunnel};
#[doc(hidden)]
pub use mtxfleet_stitch::LegKey;
pub use mtxfleet_wire::{LegId, StitchCounters};
#[doc(hidden)]
pub use owners::OwnerDirectory;
pub use status::{ReplayStatus, Status};
pub use stream::Stream;

/// Spawns a task in the current tracing span, so that its log lines name the stream.
fn spawn<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    tokio::spawn(tracing::Instrument::in_current_span(task))
}

/// Locks a mutex and ignores poisoning, so that a panic in one stream does not affect the others.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}
