//! Relay mode, in which MediaMTX reads each stream from a local relay process instead of from the
//! stream's owner. The relay follows changes of owner, and it outlives the agent, so viewers notice
//! neither.
//!
//! ```text
//!   MediaMTX --DESCRIBE--> resolver (agent) --the socket, and the table of owners--> relay process <--RTSP-- owner
//!       ^----------------------------------- RTP ----------------------------------------'
//! ```
//!
//! The agent finds running relays by their Unix sockets (`directory`), keeps a connection to each
//! (`link`), and makes one of them current (`supervisor`). After an upgrade, the other relays hand
//! their connections to the current one and exit. A relay without an agent exits when MediaMTX has
//! closed its last connection (`process`).

mod directory;
mod link;
mod process;
mod protocol;
mod routes;
mod supervisor;

pub use process::{Lifetime, run};
pub use protocol::RelayTotals;
pub(crate) use routes::can_be_relayed;
pub(crate) use supervisor::{Declined, Supervisor};
pub use supervisor::{Launch, RelaySettings};

/// The highest value of `distribution.relay_max_streams`.
pub(crate) const MAX_STREAMS: usize = 10_000;
