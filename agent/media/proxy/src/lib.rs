//! The RTSP proxy of `mtxfleet balancer`. It runs in its own process and keeps each viewer's
//! connection open while nodes drain or fail.
//!
//! ```text
//!                                          /- rejected by the node --> the node's response is forwarded
//!   viewer --> listener --> Gate: DESCRIBE --
//!                                          \- accepted --> one stream shared by all viewers (mtxfleet_fanout::Shared)
//!                           workers, and streams that cannot be shared --> forwarded to a node byte for byte
//! ```
//!
//! - `process` starts and controls the proxy process, `server` is its main loop, and `handover`
//!   replaces it during an upgrade. `retired` lists the clients that stay in the old process.
//!   `relocation` moves its clients to another machine.
//! - `gate` handles each viewer connection. Cameras are handled by `mtxfleet_ingest`. `shared_port`
//!   tells them apart if they use the same port.
//! - `agents`, `fleet` and `backend_state` track the nodes, and `nodes` chooses one for each
//!   connection.
//! - `upstream` chooses the credentials with which a shared stream is read.
//! - `record` reports the proxy's clients to the agents, and `heartbeat` reports its state and
//!   receives drain requests.
//! - `drain` takes the balancer out of service, using `control_files`, `listeners` and
//!   `connections`. `health` tells the load balancer in front.

pub mod process;

pub mod server;

mod handover;
pub mod relocation;
mod retired;

mod gate;

mod shared_port;

pub mod srt;

mod nodes;
pub mod offline;
mod owners;
mod saturation;

mod backend_state;

mod any_agent;

mod upstream;

mod tls;

mod record;

mod revocation;

mod superseded;

mod heartbeat;

pub mod drain;

pub mod control_files;

mod listeners;

pub mod certificate;
mod connections;

mod health;

pub mod metrics;

pub mod agents;

pub mod fleet;

#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
