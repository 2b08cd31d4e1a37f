//! Distinguishes cameras from viewers on an RTSP port that serves both.
//!
//! Both start with OPTIONS. The proxy answers it itself, so that neither kind of client depends on
//! the nodes of the other role.

use std::io;

use mtxfleet_connections::ClientKind;
use mtxfleet_rtsp::message::read_raw;
use rtsp_types::{Message, Method, headers};
use tokio::io::AsyncWriteExt as _;

use crate::gate::Client;

/// The methods that MediaMTX offers.
const METHODS: &str = "DESCRIBE, ANNOUNCE, SETUP, PLAY, RECORD, PAUSE, GET_PARAMETER, TEARDOWN";

/// Reads up to the first request other than OPTIONS, and leaves that request in the client's
/// buffer. Returns `None` if the client disconnects. The caller must apply a timeout.
pub(super) async fn classify(client: &mut Client) -> io::Result<Option<ClientKind>> {
    loop {
        let (request, bytes) = match read_raw(&mut client.socket, &mut client.read).await {
            Ok(Some((Message::Request(request), bytes))) => (request, bytes),
            Ok(Some(_)) => continue,
            Ok(None) => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => break,
            Err(error) => return Err(error),
        };

        let cseq = request
            .header(&headers::CSEQ)
            .and_then(|value| value.as_str().trim().parse::<u64>().ok());
        let (Method::Options, Some(cseq)) = (request.method(), cseq) else {
            client.unread(bytes);
            break;
        };

        let response = format!("RTSP/1.0 200 OK\r\nCSeq: {cseq}\r\nPublic: {METHODS}\r\n\r\n");
        client.socket.write_all(response.as_bytes()).await?;
        client.socket.flush().await?;
    }

    let publishes = client.read.trim_ascii_start().starts_with(b"ANNOUNCE ");
    Ok(Some(if publishes {
        ClientKind::Camera
    } else {
        ClientKind::Viewer
    }))
}
