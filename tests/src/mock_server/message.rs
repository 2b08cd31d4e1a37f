//! Writes RTSP messages and interleaved packets to a connection. Incoming messages are parsed with
//! the relay's reader, which this module re-exports.

use std::{io, time::Duration};

use bytes::Bytes;
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    sync::mpsc,
};

pub(super) use mtxfleet_rtsp::message::{Headers, Incoming, MessageReader, interleaved};

/// The maximum number of queued messages combined into one write.
const BATCH: usize = 64;

/// An RTSP message or an interleaved packet that is waiting to be sent.
#[derive(Debug)]
pub(super) enum Outgoing {
    Message(Vec<u8>),
    Data { channel: u8, data: Bytes },
}

/// Writes the messages from `queue` until it is closed, the connection fails, or a write takes
/// longer than `timeout`.
pub(super) async fn write_all(
    mut to: impl AsyncWrite + Unpin,
    mut queue: mpsc::Receiver<Outgoing>,
    timeout: Duration,
) -> io::Result<()> {
    let mut batch = Vec::with_capacity(BATCH);
    let mut bytes = Vec::with_capacity(64 * 1024);
    while queue.recv_many(&mut batch, BATCH).await > 0 {
        bytes.clear();
        for message in batch.drain(..) {
            match message {
                Outgoing::Message(message) => bytes.extend_from_slice(&message),
                Outgoing::Data { channel, data } => {
                    // The packet arrived over RTSP, so its length fits in 16 bits.
                    let length = (data.len() as u16).to_be_bytes();
                    bytes.extend_from_slice(&[b'$', channel, length[0], length[1]]);
                    bytes.extend_from_slice(&data);
                }
            }
        }

        match tokio::time::timeout(timeout, async {
            to.write_all(&bytes).await?;
            to.flush().await
        })
        .await
        {
            Ok(written) => written?,
            Err(_) => {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the client is not accepting data",
                ));
            }
        }
    }

    to.shutdown().await
}
