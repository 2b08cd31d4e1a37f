//! The socket mover, which is the only part of a balancer that has `CAP_NET_ADMIN`. It saves and
//! restores the kernel's state of connections, so that they can follow the floating address to
//! another machine.
//!
//! It acts only on sockets that the RTSP proxy passes to it and that are bound to the floating
//! address. It never interprets a client's data.
//!
//! `client` runs in the proxy and `server` in the mover. `tcp` and `conntrack` talk to the kernel.

mod client;
mod conntrack;
mod server;
mod tcp;

use std::net::SocketAddr;

pub use client::{MAX_BATCH, Mover};
use mtxfleet_connections::departure::Ends;
use serde::{Deserialize, Serialize};
pub use server::serve;

/// A secret with which the balancers of a fleet authenticate each other.
pub type Key = [u8; 32];

/// One connection, without the data in its queues. Balancers of neighbouring releases exchange it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SocketState {
    local: SocketAddr,
    peer: SocketAddr,
    /// `None` for a UDP socket.
    tcp: Option<tcp::State>,
}

/// The saved states of several sockets.
#[derive(Debug, Default)]
pub struct Batch {
    /// An entry is `None` if its connection has ended.
    pub states: Vec<Option<SocketState>>,
    /// The contents of all queues, in order.
    pub data: Vec<u8>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Check,
    Keys,
    Silence,
    Freeze,
    Discard,
    Reset,
    Restore(Vec<Option<SocketState>>),
    Activate,
    Forget(Vec<Ends>),
}
