//! The AI worker library: a stream of frames of one camera that survives planned moves.
//!
//! ```no_run
//! use mtxfleet_ai_client::{Item, Stream, StreamConfig};
//!
//! # async fn worker() -> Result<(), mtxfleet_ai_client::Error> {
//! let mut frames = Stream::open(StreamConfig {
//!     redis: Some("redis://redis.example:6379".into()),
//!     agents: vec!["http://10.0.0.1:8780".into()],
//!     ..StreamConfig::new("cam1", "anpr-1", "rtsp://live.example:9554", "berlin")
//! })
//! .await?;
//! while let Some(item) = frames.next().await {
//!     match item? {
//!         Item::Frame(frame) => println!("track {} at {}: {} bytes", frame.track, frame.rtp_time, frame.data.len()),
//!         Item::Discontinuity(gap) => println!("{:?} packets are missing", gap.lost_packets),
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! When a distribution node drains it names the legs (RTSP connections) of workers that read from it, and later asks
//! them to move. The worker then opens a leg at another node, runs both for a moment, joins them in
//! [`mtxfleet_stitch`], and closes the old one: every frame comes once, in order, none is missing. When a node dies
//! instead, the worker comes back through the stable URL, and [`Item::Discontinuity`] tells what is missing.
//!
//! The module tree in reading order: [`config`] and [`frame`] are the outside; `session` is the one task that owns a
//! stream; `leg_change` (pure) decides where it reads; `resume` (pure) joins recordings to it, which `playback` reads, in
//! `fmp4`, and `replay` drives ([`segment`] is what agents know of their files); `following` reads from owners instead; `leg` is RTSP (through `tls` or a `tunnel` where it must be, and by an `entrance` where there is one), `running` the legs that play; `assembly` the stitch with `wall` and `pace`, and `budget` what it may hold; `items` is the way to the application, of the [`newest`] where it asks for those, and `lag` says when it is slow, `outage` when nothing comes; `notices` (with
//! `sse`), which all streams of a process are `sharing`, and `uplink` speak with the fleet, through `shared_redis` or an `agent`;
//! `vouching` knows whom orders may name, and `access` tries whether all of that works.

pub mod checkpoint;
pub mod config;
pub mod frame;
/// For the agent's fuzz targets; no part of what programs are promised.
#[doc(hidden)]
pub mod fuzzing;
mod login;
pub mod metrics;
/// For the relay, whose readers may be slow as well; no part of what programs are promised.
#[doc(hidden)]
pub mod newest;
/// For the agents, which hand segments out; no part of what programs are promised.
#[doc(hidden)]
pub mod segment;

mod access;
mod agent;
mod assembly;
mod budget;
mod clock;
mod entrance;
mod fmp4;
mod following;
mod items;
mod journal;
mod lag;
mod ledger;
mod leg;
mod leg_change;
mod notices;
mod outage;
mod pace;
mod packets;
mod playback;
mod race;
mod redundancy;
mod replay;
mod resume;
mod running;
mod session;
mod shared_redis;
mod sharing;
mod sse;
mod stream;
mod tls;
mod tunnel;
mod uplink;
mod vouching;
mod wall;

pub use access::{NoList, published};
pub use checkpoint::{CheckpointError, Checkpoints, Start};
pub use config::{Credentials, StreamConfig, Trust, Via};
#[doc(hidden)]
pub use entrance::{Entrance, Pass};
pub use following::{Follow, Owner};
pub use frame::{Codec, Data, Discontinuity, DiscontinuityKind, Frame, Item, Packet, ParameterSets, Track};
pub use lag::Lag;
pub use leg_change::State;
pub use metrics::{Metrics, MetricsListener};
pub use mtxfleet_wire::{LegId, StitchCounters};
pub use stream::{Error, ReplayStatus, Status, Stream};
/// For the agent, which asks cameras behind `rtsps://`, and its own server where that speaks nothing else.
#[doc(hidden)]
pub use tls::Tls;
/// For the load balancer; no part of what programs are promised.
#[doc(hidden)]
pub use tunnel::open as open_tunnel;

/// A task of the stream that this one is of: what it logs names that, too.
fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> tokio::task::JoinHandle<T> {
    tokio::spawn(tracing::Instrument::in_current_span(task))
}

/// Also after a panic: one stream's is not the end of the others.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
