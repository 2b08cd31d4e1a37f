//! The client library for AI workers. It reads one camera's frames from an mtxfleet cluster and
//! loses none when nodes are drained.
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
//! When a distribution node drains, it asks the workers that read from it to move. The library
//! opens a second leg (RTSP connection) to another node, merges the packets of both legs, and then
//! closes the old leg. Every frame is delivered exactly once and in order. If a node crashes
//! instead, the library reconnects through the stable URL, and [`Item::Discontinuity`] reports any
//! missing frames.
//!
//! Start with [`Stream`] and [`StreamConfig`]. This crate is the stable public API. The
//! implementation is in `agent/media/reader`, which the balancer and the relays also use.

/// The earlier name of [`ListError`].
pub use mtxfleet_reader::ListError as NoList;
pub use mtxfleet_reader::{
    CheckpointError, Checkpoints, Codec, Credentials, Data, Discontinuity, DiscontinuityKind,
    Error, Follow, Frame, Item, Lag, LegId, ListError, Metrics, MetricsListener, Owner, Packet,
    ParameterSets, ReplayStatus, Start, State, Status, StitchCounters, Stream, StreamConfig, Track,
    Trust, Via, checkpoint, config, frame, metrics, published,
};
// Earlier releases exported these undocumented items, so programs that use them must keep
// compiling.
#[doc(hidden)]
pub use mtxfleet_reader::{
    Connector, LegCredentials, LegKey, NodeConnection, Tls, fuzzing, newest, open_tunnel, segment,
};
