//! The fuzzing entry point for the TLS record layer. A fuzzer cannot forge an authentication tag,
//! so its input is encrypted first.

use std::io::{self, IoSlice};

use futures::FutureExt as _;
use mtxfleet_rtsp::Socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::keys::{Direction, Secret, Suite};
use super::record_layer::{Flags, RecordLayer, TlsSnapshot};
use crate::fuzzing::socket;

/// Reads records from a node, with a handover after each read.
///
/// Each record of the input is a content type, a length byte and the content. The type 255 makes
/// the node update its key. From the first incomplete record onwards, the input is received without
/// being encrypted.
pub fn tls(bytes: &[u8]) {
    _ = receive(bytes).now_or_never();
}

async fn receive(mut bytes: &[u8]) -> io::Result<()> {
    let mut node = connection(&[])?;
    while let [content_type, length, rest @ ..] = bytes
        && let Some((content, rest)) = rest.split_at_checked(usize::from(*length))
    {
        match *content_type {
            u8::MAX => node.update_send_key()?,
            content_type => _ = node.seal(content_type, &[IoSlice::new(content)])?,
        }
        bytes = rest;
    }

    let mut balancer = connection(&[&node.snapshot()?.unsent, bytes].concat())?;
    while balancer.read(&mut [0; 100]).await? > 0 {
        balancer.write_all(b"reply").await?;
        let snapshot = balancer.snapshot()?;
        balancer = RecordLayer::new(balancer.tcp, snapshot)?;
    }
    balancer.shutdown().await
}

fn connection(incoming: &[u8]) -> io::Result<RecordLayer<Socket>> {
    let direction = Direction {
        suite: Suite::Aes128Gcm,
        secret: Secret(vec![1; 32]),
        sequence: 0,
    };
    let snapshot = TlsSnapshot {
        send: direction.clone(),
        receive: direction,
        received: Vec::new(),
        plaintext: Vec::new(),
        unsent: Vec::new(),
        flags: Flags::default(),
    };

    RecordLayer::new(socket(incoming), snapshot)
}
