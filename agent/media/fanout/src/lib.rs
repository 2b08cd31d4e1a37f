//! An RTSP server that reads each stream from the fleet once and serves it to any number of
//! viewers. The upstream moves between nodes as they drain or fail, while the viewers stay
//! connected.
//!
//! ```text
//!   fleet --> upstream (legs, joined by the stitch) --> Channel --> one bounded queue per viewer --> RTSP over TCP
//! ```
//!
//! The server is transparent. Viewers get the node's SDP and every packet of every track, whether
//! or not the codec is known. Only control URLs, the SSRC, and the offsets of sequence numbers and
//! timestamps are rewritten. Codec knowledge is an optimization: a new viewer starts at the latest
//! keyframe if one is cached, and otherwise at the next packet. Frames are skipped only for a
//! viewer that is too slow or that asked for the latest frames.
//!
//! There are three front ends:
//!
//! - [`Relay`] is `mtxfleet relay`. It listens on a local port, without authentication.
//! - [`Shared`] serves viewers that `mtxfleet balancer` has authenticated.
//! - [`Source`] feeds the MediaMTX of a relaying distribution node.
//!
//! A stream's upstream and its viewers run on one thread ([`mtxfleet_connections::threads`]).

mod backlog;
mod channel;
mod metrics;
mod packet;
mod relay;
mod session;
mod shared;
mod shift;
mod source;
mod streams;
mod unread;
mod writer;

pub use metrics::example as metrics;
pub use relay::{Error, Relay, RelayConfig, worker};
pub use shared::{Joined, Shared, SharedConfig, Viewer};
pub use source::{Find, Source, SourceConfig};
pub use streams::{JoinError, OpenUpstream, StreamStatus, Totals, Upstream};
