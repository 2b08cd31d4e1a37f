//! The RTMP port for publishers. A publisher's handshake and first commands are relayed unchanged
//! to one node, which authenticates it. After that, it is held like an RTSP camera.
//!
//! - `setup` handles a connection until the node accepts or rejects `publish`.
//! - `handshake` opens connections to nodes, and replays the same bytes to the next node.
//!
//! Each node gives an RTMP stream its own RTP sequence numbers and timestamps. Readers therefore
//! align the old and the new node by content, as they do for a pulled camera.

pub(crate) mod handshake;
pub(crate) mod setup;

#[cfg(test)]
mod tests;
mod viewer;
