//! The fuzzing entry points for this crate's parsers.

use std::io::Cursor;
use std::net::Ipv4Addr;

use bytes::BytesMut;
use futures::FutureExt as _;
use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::message::{Incoming, MessageReader, parse};
use rtsp_types::Message;
use tokio::io::AsyncReadExt as _;

use crate::http_tunnel::{Accepted, Tunnels};
pub use crate::node_tls::fuzzing::tls;
use crate::request_bytes;
use crate::target::Target;

/// Returns a connection that delivers `bytes` in two reads and discards what is written to it.
pub fn socket(bytes: &[u8]) -> Socket {
    let (first, second) = bytes.split_at(bytes.len() / 2);
    let input = Cursor::new(first.to_vec()).chain(Cursor::new(second.to_vec()));
    Socket::plaintext(tokio::io::join(input, tokio::io::sink()))
}

/// Parses the RTSP messages of a client.
///
/// # Panics
/// Panics if a request that is rebuilt for a node has another body or names another stream.
pub fn relay(bytes: &[u8]) {
    let mut messages = MessageReader::new(bytes);
    while let Some(Ok(Some(message))) = messages.next().now_or_never() {
        let Incoming::Request(request) = message else {
            continue;
        };
        let rebuilt = request_bytes(&request);
        let Ok(Some((Message::Request(again), length))) = parse(&rebuilt) else {
            panic!("cannot rebuild {request:?}")
        };

        assert_eq!(
            (length, again.body(), Target::from_request(&again)),
            (
                rebuilt.len(),
                request.body(),
                Target::from_request(&request)
            )
        );
    }
}

/// Pairs the two connections of an HTTP tunnel, which a zero byte separates, and decodes the
/// tunnel.
///
/// # Panics
/// Panics if it is called inside a Tokio runtime.
pub fn tunnel(bytes: &[u8]) {
    let mut halves = bytes.splitn(2, |byte| *byte == 0);
    let tunnels = Tunnels::default();
    let mut accept = || {
        let socket = socket(halves.next().unwrap_or_default());
        Box::pin(tunnels.accept(socket, BytesMut::new(), Ipv4Addr::LOCALHOST.into()))
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        // Poll instead of awaiting, so that a half without a partner does not wait for its timeout.
        let mut get = accept().fuse();
        _ = (&mut get).now_or_never();
        _ = accept().now_or_never();
        if let Some(Ok(Accepted::Rtsp(mut tunnel, _))) = get.now_or_never() {
            _ = tunnel.read_to_end(&mut Vec::new()).await;
        }
    });
}
