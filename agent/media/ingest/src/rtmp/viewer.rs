//! Moves a new RTMP connection to a distribution node when the client turns out to be a viewer.
//!
//! A client sends `play` only after a server has answered its first commands, so an ingestion node
//! has done that. Every MediaMTX gives the same answers, and the distribution node's copy is
//! skipped.

use std::cmp::Reverse;
use std::io;
use std::net::SocketAddr;

use mtxfleet_connections::presence::{Location, locate};
use mtxfleet_rtmp::{HANDSHAKE_BYTES, HELLO_BYTES};
use mtxfleet_wire::{Role, rendezvous_score};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::handshake::{Transcript, greet};
use crate::Publishing;
use crate::handshake::Connection;

/// Repeats the conversation so far with a distribution node. Returns the new connection and that
/// node's part of the conversation. The caller must apply a timeout.
pub(super) async fn reconnect(
    publishing: &Publishing,
    client: SocketAddr,
    path: &str,
    from_client: &Transcript,
    from_node: &Transcript,
) -> io::Result<(Connection, Transcript)> {
    let answers = from_node.bytes.get(HANDSHAKE_BYTES..from_node.forwarded);
    let commands = from_client
        .bytes
        .get(HANDSHAKE_BYTES..from_client.forwarded);
    let (Some(answers), Some(commands)) = (answers, commands) else {
        return Err(io::Error::other(
            "the client sent `play` before the handshake had ended",
        ));
    };

    let mut node = connect(publishing, client, path, &from_client.bytes[..HELLO_BYTES]).await?;
    // The second handshake packet echoes the server's first.
    node.socket
        .write_all(&[&node.read[1..], commands].concat())
        .await?;
    node.socket.flush().await?;

    let mut repeated = node.read.split();
    repeated.resize(from_node.forwarded, 0);
    node.socket.read_exact(&mut repeated[HELLO_BYTES..]).await?;
    if repeated[HANDSHAKE_BYTES..] != *answers {
        tracing::warn!(node = %node.node, "cannot serve an RTMP viewer, because two nodes answer differently; run the same \
             version of MediaMTX on all nodes");
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok((node, Transcript::new(repeated, from_node.forwarded)))
}

async fn connect(
    publishing: &Publishing,
    client: SocketAddr,
    path: &str,
    hello: &[u8],
) -> io::Result<Connection> {
    let mut nodes = publishing.settings.nodes.borrow().to_vec();
    if locate(&publishing.settings.tickets.agents, &nodes, path).await == Location::Nowhere {
        return Err(io::Error::other("no node has the stream"));
    }
    nodes.retain(|node| node.role == Role::Distribution && node.is_open);
    nodes.sort_by_cached_key(|node| {
        (
            !node.is_alive,
            Reverse(rendezvous_score(path, node.id.as_str(), node.weight).to_bits()),
        )
    });

    for node in &nodes {
        if let Ok(connection) = greet(publishing, node, client, hello).await {
            return Ok(connection);
        }
    }
    tracing::warn!(%client, "no distribution node is reachable by RTMP; if any is in service, check `mediamtx.rtmp` \
         and --distribution-rtmp-port");
    Err(io::ErrorKind::NotConnected.into())
}
