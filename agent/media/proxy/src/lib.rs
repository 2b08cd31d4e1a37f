//! RTSP, served by a process of its own, so that a viewer keeps one connection whatever becomes of nodes.
//!
//! ```text
//!                                        /- asks a node whether he may --> [passes its answer on]
//!   viewer --> Door --> Gate: DESCRIBE --
//!                                        \- he may --> one stream for all who watch it (mtxfleet_fanout::Shared)
//!                           `worker=`, and what cannot be shared --> a node, byte by byte
//! ```
//!
//! The module tree in reading order: `process` is what `mtxfleet balancer` knows of it, `server` the process, and `succession` how
//! one takes over from another; `gate` decides for each viewer, `nodes` where a connection leads, as `words` of their agents say, `upstream` as whom streams are read;
//! `any_agent` is the one address at which these find the agents; `tls` is what ends here;
//! `record` tells agents who is served. Cameras are held by `mtxfleet_ingest`.

pub mod process;

pub mod server;

mod succession;

mod gate;

mod nodes;

mod words;

mod any_agent;

mod upstream;

mod tls;

mod record;

mod revocation;

pub mod agents;

pub mod fleet;

#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
