//! Hands a publishing camera to the new process in an upgrade: the camera's socket, the socket to
//! its node, and the buffered packets. Neither the camera nor the node notices. A balancer on
//! another machine gets the same state without the sockets, and continues in [`super::mirror`].

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mtxfleet_connections::transfer::ClientHandle;
use mtxfleet_connections::{
    HandoverConnection, HandoverKind, SessionGrant, TlsSnapshot, request_bytes, transfer, udp,
    user_of,
};
use mtxfleet_rtmp::ChunkReader;
use mtxfleet_rtsp::message::parse;
use mtxfleet_rtsp::path;
use mtxfleet_wire::{GrantRequest, Mono, NodeId};
use rtsp_types::{Message, Request};
use serde::{Deserialize, Serialize};

use super::mirror::Arriving;
use super::{Event, Held};
use crate::Publishing;
use crate::handshake::{Connection, Handshake, Requests, RtspRequests};
use crate::input::{Buffers, Input, RtmpInput, RtspInput};
use crate::parameter_sets::ParameterSets;

#[derive(Serialize, Deserialize)]
pub(super) struct Handover {
    client: SocketAddr,
    /// The user name that the node accepted. It is absent if a process of an earlier release hands
    /// the camera over.
    user: Option<String>,
    /// Input from the camera that has not been processed yet. The next field holds output that has
    /// not been sent to it yet.
    read: Vec<u8>,
    answers: Vec<u8>,
    node: NodeId,
    node_read: NodeInput,
    /// The age and length of each chunk in the buffer of the camera's recent packets. The chunks'
    /// bytes follow in a separate message. Any further bytes in that message are the camera's last
    /// keyframe, which an earlier release neither sends nor reads.
    kept: Vec<(Duration, usize)>,
    /// The time since the camera was authenticated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    age: Option<Duration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    udp: Option<udp::Snapshot>,
    /// All nodes to which the previous balancer publishes the camera.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    nodes: Vec<NodeId>,
    /// The parameter sets that the camera had sent when the oldest buffered frame arrived.
    #[serde(default, skip_serializing_if = "ParameterSets::is_empty")]
    parameter_sets: ParameterSets,
    #[serde(flatten)]
    protocol: Protocol,
}

/// The protocol-specific state of a camera that is handed to a new process. An earlier release
/// accepts only the RTSP variant, so it never takes over an RTMP publisher.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Protocol {
    Rtsp(RtspState),
    Rtmp(RtmpState),
}

#[derive(Serialize, Deserialize)]
struct RtspState {
    announce: Vec<u8>,
    setups: Vec<(Vec<u8>, u8)>,
    record: Vec<u8>,
    /// The session ID that the camera uses.
    session: Option<String>,
    node_session: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    grant: Option<GrantRequest>,
}

#[derive(Serialize, Deserialize)]
struct RtmpState {
    path: String,
    setup: Vec<u8>,
    headers: Vec<mtxfleet_rtmp::Message>,
    chunks: ChunkReader,
    node_chunks: Option<ChunkReader>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    grant: Option<GrantRequest>,
}

/// The unparsed bytes from the node, with the TLS state if the connection is encrypted.
///
/// A process of an earlier release can parse only the `Plain` variant. It therefore never takes
/// over a connection that it cannot decrypt.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum NodeInput {
    Plain(Vec<u8>),
    Tls { read: Vec<u8>, tls: TlsSnapshot },
}

impl Held {
    pub(super) fn schedule_handover(&mut self, tries: u32) {
        if let Some(ends) = ClientHandle::from_socket(&self.camera).map(|client| client.ends) {
            let successor = self.publishing.settings.successor.clone();
            self.tasks.spawn(async move {
                Event::HandoverReady(
                    successor
                        .connect_anywhere(&HandoverKind::Camera.into(), tries, ends)
                        .await,
                    tries,
                )
            });
        }
    }

    pub(super) async fn hand_over(&mut self, call: HandoverConnection) -> io::Result<()> {
        let leg = match &mut self.legs[..] {
            [leg]
                if self.plan.is_settled()
                    && leg.is_idle(&self.buffers.ring)
                    && self.disconnected_at.is_none() =>
            {
                leg
            }
            _ => {
                return Err(io::Error::other(
                    "the camera is moving between nodes, or its node is lagging",
                ));
            }
        };

        let (node, tls) = transfer::export(&mut leg.connection.socket)?;
        let read = leg.connection.read.to_vec();
        let (mut files, udp) = self.export_camera()?;
        files.push(node);

        let (mut handover, kept) = self.snapshot()?;
        handover.udp = udp;
        handover.node_read = match tls {
            Some(tls) => NodeInput::Tls { read, tls },
            None => NodeInput::Plain(read),
        };
        call.give_client(vec![serde_json::to_vec(&handover)?, kept], files)
            .await
    }

    pub(super) fn export_camera(&self) -> io::Result<(Vec<OwnedFd>, Option<udp::Snapshot>)> {
        ClientHandle::from_socket(&self.camera)
            .ok_or(io::ErrorKind::NotConnected)?
            .export()
    }

    /// Returns the session and its buffered packets, without the state of any socket.
    pub(super) fn snapshot(&self) -> io::Result<(Handover, Vec<u8>)> {
        let leg = self
            .owner()
            .ok_or_else(|| io::Error::other("the camera has no node"))?;
        let now = self.now;
        let handshake = &self.handshake;
        let Buffers { ring, answers, .. } = &self.buffers;
        let protocol = match (&handshake.requests, &self.input) {
            (Requests::Rtsp(requests), Input::Rtsp(input)) => Protocol::Rtsp(RtspState {
                announce: request_bytes(&requests.announce),
                setups: requests
                    .setups
                    .iter()
                    .map(|(setup, channel)| (request_bytes(setup), *channel))
                    .collect(),
                record: request_bytes(&requests.record),
                grant: requests.grant.as_ref().map(SessionGrant::renewal),
                session: input.session.clone(),
                node_session: leg.connection.session.clone(),
            }),
            (Requests::Rtmp(setup, grant), Input::Rtmp(input)) => Protocol::Rtmp(RtmpState {
                grant: grant.as_ref().map(SessionGrant::renewal),
                path: handshake.path.clone(),
                setup: setup.clone(),
                headers: input.kept_messages(&[]).cloned().collect(),
                chunks: input.chunks.clone(),
                node_chunks: leg.connection.chunks.clone(),
            }),
            _ => {
                return Err(io::Error::other(
                    "the handshake and the input use different protocols",
                ));
            }
        };

        let handover = Handover {
            client: handshake.client,
            user: Some(handshake.user.clone()),
            read: self.buffers.read.to_vec(),
            answers: answers.to_vec(),
            node: leg.connection.node.clone(),
            protocol,
            node_read: NodeInput::Plain(Vec::new()),
            age: Some(handshake.authenticated.elapsed()),
            udp: None,
            nodes: self.plan.nodes().cloned().collect(),
            parameter_sets: ring.parameter_sets_at(0).clone(),
            kept: ring
                .chunks()
                .map(|(came, bytes)| (now.since(came), bytes.len()))
                .collect(),
        };

        let kept = ring
            .chunks()
            .map(|(_, bytes)| bytes)
            .chain(ring.injector.keyframe.iter().map(Bytes::as_ref))
            .collect::<Vec<_>>()
            .concat();
        Ok((handover, kept))
    }
}

pub(crate) async fn take_over(
    publishing: &Arc<Publishing>,
    mut call: HandoverConnection,
) -> io::Result<()> {
    let (handover, mut files) = call.receive_json::<Handover>().await?;
    let (kept, _) = call.receive().await?;

    let mut session_at_node = None;
    let mut chunks_from_node = None;
    let mut user = handover.user;
    let (path, input, requests) = match handover.protocol {
        Protocol::Rtsp(RtspState {
            announce,
            setups,
            record,
            session,
            node_session,
            grant,
        }) => {
            let setups = setups
                .iter()
                .map(|(setup, channel)| Ok((request(setup)?, *channel)));
            let requests = Box::new(RtspRequests {
                announce: request(&announce)?,
                setups: setups.collect::<io::Result<_>>()?,
                record: request(&record)?,
                grant: grant.map(|grant| publishing.settings.tickets.keep(grant)),
                // A camera that is handed over never uses SRTP, because SRTP arrives inside TLS and
                // a camera's TLS connection cannot be handed over.
                is_srtp: false,
            });
            user.get_or_insert_with(|| user_of(&requests.announce));
            session_at_node = node_session;
            (
                path(&requests.announce).to_owned(),
                Input::Rtsp(RtspInput::new(&requests, session)),
                Requests::Rtsp(requests),
            )
        }
        Protocol::Rtmp(RtmpState {
            path,
            setup,
            headers,
            chunks,
            node_chunks,
            grant,
        }) => {
            chunks_from_node = node_chunks;
            (
                path,
                Input::Rtmp(RtmpInput::new(chunks, headers)),
                Requests::Rtmp(
                    setup,
                    grant.map(|grant| publishing.settings.tickets.keep(grant)),
                ),
            )
        }
    };

    if publishing.holds(&path) {
        return Err(io::Error::other(
            "a newer camera is already publishing to this path",
        ));
    }

    let user = user.unwrap_or_default();
    let authenticated = mtxfleet_connections::instant_ago(handover.age);
    let handshake = Handshake {
        client: handover.client,
        user,
        authenticated,
        path,
        requests,
    };
    let mut held = if call.is_remote() {
        let (copy, arriving) = Arriving::start(call, handover.nodes);
        Held {
            arriving: Some(arriving),
            ..Held::without_node(publishing, copy, BytesMut::new(), input, handshake)
        }
    } else {
        let (read, tls) = match handover.node_read {
            NodeInput::Plain(read) => (read, None),
            NodeInput::Tls { read, tls } => (read, Some(tls)),
        };
        let node = transfer::import(files.pop().ok_or(io::ErrorKind::InvalidData)?, tls)?;
        let connection = Connection {
            read: read[..].into(),
            session: session_at_node,
            chunks: chunks_from_node,
            ..publishing.connection(handover.node, node)
        };
        let camera = call.take_client(files, handover.udp).await?;
        Held::new(
            publishing,
            camera,
            BytesMut::new(),
            input,
            handshake,
            connection,
        )
    };

    let now = held.now;
    let mut kept = &kept[..];
    // The keyframe is restored first, because the chunks may have a newer one.
    let chunks_length: usize = handover.kept.iter().map(|(_, length)| length).sum();
    let keyframe = kept.get(chunks_length..).filter(|bytes| !bytes.is_empty());
    held.buffers.ring.injector.keyframe = Vec::from_iter(keyframe.map(Bytes::copy_from_slice));
    held.buffers.ring.parameter_sets = handover.parameter_sets;
    for (age, length) in handover.kept {
        let chunk = kept.split_off(..length).unwrap_or_default();
        held.input
            .restore(&mut held.buffers, Mono(now.0.saturating_sub(age)), chunk);
    }

    for leg in &mut held.legs {
        leg.mark_caught_up(&held.buffers.ring);
    }
    held.buffers.read = handover.read[..].into();
    held.buffers.answers = handover.answers[..].into();
    held.run().await;
    Ok(())
}

fn request(bytes: &[u8]) -> io::Result<Request<Vec<u8>>> {
    match parse(bytes)? {
        Some((Message::Request(request), _)) => Ok(request),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rtsp_camera_has_the_same_form_as_in_the_previous_release() {
        let earlier = serde_json::json!({
            "client": "192.0.2.1:5000", "user": null, "announce": [65], "setups": [[[83], 0]], "record": [82],
            "session": "1", "read": [36], "answers": [], "node": "ingest-1", "node_session": "2", "node_read": [],
            "kept": [[{"secs": 1, "nanos": 0}, 100]],
        });
        let handover: Handover = serde_json::from_str(&earlier.to_string()).unwrap();
        assert_eq!(serde_json::to_value(handover).unwrap(), earlier);

        let mut later = earlier;
        later["parameter_sets"] = serde_json::json!([[7, [103, 1]]]);
        let handover: Handover = serde_json::from_str(&later.to_string()).unwrap();
        assert_eq!(serde_json::to_value(handover).unwrap(), later);
    }
}
