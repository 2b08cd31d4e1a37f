//! Hands a held camera to the successor process: the camera's socket, the socket to its node, and the buffered packets.
//! Neither the camera nor the node notices.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_rtsp::message::parse;
use mtxfleet_rtsp::{HandoverConnection, HandoverKind, TlsSnapshot, path, request_bytes, transfer, user_of};
use mtxfleet_wire::{Mono, NodeId};
use rtsp_types::{Message, Request};
use serde::{Deserialize, Serialize};

use super::{Event, Held};
use crate::Publishing;
use crate::handshake::Handshake;

#[derive(Serialize, Deserialize)]
struct Handover {
    client: SocketAddr,
    /// Absent when a process of an earlier release hands the camera over.
    user: Option<String>,
    announce: Vec<u8>,
    setups: Vec<(Vec<u8>, u8)>,
    record: Vec<u8>,
    /// The session ID that the camera uses. The next two fields hold partially received input and unsent output.
    session: Option<String>,
    read: Vec<u8>,
    answers: Vec<u8>,
    node: NodeId,
    node_session: Option<String>,
    node_read: NodeInput,
    /// The age and length of each chunk in the ring. The chunks' bytes follow in a separate message.
    kept: Vec<(Duration, usize)>,
}

/// The unparsed bytes from the node. A process of an earlier release accepts only the plain form, so it never takes over
/// a connection that it cannot decrypt.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum NodeInput {
    Plain(Vec<u8>),
    Tls { read: Vec<u8>, tls: TlsSnapshot },
}

impl Held {
    pub(super) fn schedule_handover(&mut self, tries: u32) {
        if transfer::can_export(&self.camera) {
            let successor = self.publishing.settings.successor.clone();
            self.tasks.spawn(async move {
                Event::HandoverReady(successor.connect(&HandoverKind::Camera, tries).await, tries)
            });
        }
    }

    pub(super) async fn hand_over(&mut self, mut call: HandoverConnection) -> io::Result<()> {
        let leg = match &mut self.legs[..] {
            [leg] if self.plan.is_settled() && leg.is_idle(&self.ring) && self.disconnected_at.is_none() => leg,
            _ => return Err(io::Error::other("the camera is moving between nodes, or its node is lagging")),
        };
        let ((camera, _), (node, tls)) =
            (transfer::export(&mut self.camera)?, transfer::export(&mut leg.connection.socket)?);
        let read = leg.connection.read.to_vec();
        let (now, handshake) = (self.now, &self.handshake);
        let handover = Handover {
            client: handshake.client,
            user: Some(handshake.user.clone()),
            announce: request_bytes(&handshake.announce),
            setups: handshake.setups.iter().map(|(setup, channel)| (request_bytes(setup), *channel)).collect(),
            record: request_bytes(&handshake.record),
            session: self.session.clone(),
            read: self.read.to_vec(),
            answers: self.answers.to_vec(),
            node: leg.connection.node.clone(),
            node_session: leg.connection.session.clone(),
            node_read: match tls {
                Some(tls) => NodeInput::Tls { read, tls },
                None => NodeInput::Plain(read),
            },
            kept: self.ring.chunks().map(|(came, bytes)| (now.since(came), bytes.len())).collect(),
        };
        let kept = self.ring.chunks().map(|(_, bytes)| bytes).collect::<Vec<_>>().concat();
        call.send_json(&handover, &[camera.as_fd(), node.as_fd()]).await?;
        call.send(&kept, &[]).await?;
        call.give().await
    }
}

pub(crate) async fn take_over(publishing: &Arc<Publishing>, mut call: HandoverConnection) -> io::Result<()> {
    let (handover, files) = call.receive_json::<Handover>().await?;
    let (kept, _) = call.receive().await?;
    let [camera, node] = files.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
    let setups = handover.setups.iter().map(|(setup, channel)| Ok((request(setup)?, *channel)));
    let announce = request(&handover.announce)?;
    let handshake = Handshake {
        client: handover.client,
        user: handover.user.unwrap_or_else(|| user_of(&announce)),
        authenticated: tokio::time::Instant::now(),
        announce,
        setups: setups.collect::<io::Result<_>>()?,
        record: request(&handover.record)?,
        // SRTP arrives inside TLS, and such a connection is never handed over.
        is_srtp: false,
    };
    if publishing.holds(path(&handshake.announce)) {
        return Err(io::Error::other("a newer camera is already publishing to this path"));
    }
    let (node_read, tls) = match handover.node_read {
        NodeInput::Plain(read) => (read, None),
        NodeInput::Tls { read, tls } => (read, Some(tls)),
    };
    let (camera, mut connection) =
        (transfer::import(camera, None)?, publishing.connection(handover.node, transfer::import(node, tls)?));
    (connection.read, connection.session) = (node_read[..].into(), handover.node_session);
    call.take().await?;
    let mut held = Held::new(publishing, camera, BytesMut::new(), handshake, connection);
    let (now, mut kept) = (held.now, &kept[..]);
    for (age, length) in handover.kept {
        held.read.extend_from_slice(kept.split_off(..length).unwrap_or_default());
        held.buffer_packets(Mono(now.0.saturating_sub(age)));
    }
    held.legs[0].mark_caught_up(&held.ring);
    (held.session, held.read, held.answers) = (handover.session, handover.read[..].into(), handover.answers[..].into());
    held.run().await;
    Ok(())
}

fn request(bytes: &[u8]) -> io::Result<Request<Vec<u8>>> {
    match parse(bytes)? {
        Some((Message::Request(request), _)) => Ok(request),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
