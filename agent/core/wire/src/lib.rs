//! Defines the versioned types that mtxfleet processes exchange: IDs, gossiped node reports, drain
//! notices, events, registry records and HTTP API bodies.
//!
//! This crate uses no sockets and no clock. Every type is serialized as JSON. Readers ignore
//! unknown fields, so a newer node can add fields. Increase [`SCHEMA`] only when an older reader
//! would misinterpret a record.
//!
//! The main modules are:
//!
//! - Basic types: `ids`, `units` and `term`.
//! - Gossiped state: `report`, `health`, `cameras` and `settings`.
//! - Messages and records of workers and balancers: `notice`, `event`, `checkpoint`, `registry`,
//!   `balancer` and `access`.
//! - HTTP API bodies: `http`, `summary`, `orchestration`, `playback` and `retention`.
//! - Shared helpers: `backoff`, `rendezvous`, `causes`, `plural` and `text`.

mod access;
mod backoff;
mod balancer;
mod balancer_worker;
mod cameras;
mod causes;
mod checkpoint;
mod event;
mod health;
mod http;
mod ids;
mod machine;
mod notice;
mod orchestration;
mod playback;
mod plural;
mod rebalancing;
mod refusals;
mod registry;
mod rendezvous;
mod report;
mod retention;
mod settings;
mod summary;
mod term;
mod text;
mod units;

pub use access::*;
pub use backoff::*;
pub use balancer::*;
pub use balancer_worker::*;
pub use cameras::*;
pub use causes::*;
pub use checkpoint::*;
pub use event::*;
pub use health::*;
pub use http::*;
pub use ids::*;
pub use notice::*;
pub use orchestration::*;
pub use playback::*;
pub use plural::*;
pub use rebalancing::*;
pub use refusals::*;
pub use registry::*;
pub use rendezvous::*;
pub use report::*;
pub use retention::*;
pub use settings::*;
pub use summary::*;
pub use term::*;
pub use text::*;
pub use units::*;

/// The schema version of gossip records, Redis records and events.
pub const SCHEMA: u16 = 1;

const fn is_zero(count: &u32) -> bool {
    *count == 0
}
