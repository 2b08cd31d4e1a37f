//! Handles a new RTSP connection from a camera until the balancer knows whether it can move the
//! camera between nodes.
//!
//! Each request is rebuilt for one node, whose response goes back to the client.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_connections::node::Node;
use mtxfleet_connections::target::Target;
use mtxfleet_connections::udp;
use mtxfleet_connections::{
    Answer, Authorized, ConnectionGuard, Fallback, Passthrough, SessionGrant, Slot, unavailable,
    user_of,
};
use mtxfleet_rtsp::message::{Headers as _, interleaved, read_raw};
use mtxfleet_rtsp::{Socket, path};
use percent_encoding::percent_decode_str;
use rtsp_types::{Message, Method, Request, Response, StatusCode, headers};
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, timeout};

use crate::Publishing;
use crate::handshake::{self, Connection, Handshake, Requests, RtspRequests};
use crate::held::Held;
use crate::input::{Input, RtspInput};
use crate::srtp::{Decrypting, SecureSetup};

/// How long to wait for the client's next request or the node's response. It is long because the
/// node's authentication server may be slow.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// The camera's requests that the node has accepted so far.
#[derive(Default)]
struct Accepted {
    announce: Option<Request<Vec<u8>>>,
    grant: Option<SessionGrant>,
    /// The SETUP requests, each with its interleaved RTP channel.
    setups: Vec<(Request<Vec<u8>>, u8)>,
    /// The reason why the session cannot be replayed to another node, if any.
    cannot_be_held: Option<&'static str>,
}

pub(crate) async fn serve(
    publishing: &Arc<Publishing>,
    mut client: Socket,
    mut read: BytesMut,
    address: SocketAddr,
    slot: &Slot,
) -> io::Result<()> {
    let passthrough =
        async |client: Socket, node: Connection, read: &[&[u8]], fallback: Option<Fallback>| {
            let passthrough = Passthrough {
                client,
                node: node.socket,
                for_node: read.concat()[..].into(),
                for_client: node.read,
            };
            let listed = fallback.map(|fallback| (&publishing.unprotected, fallback));
            passthrough
                .run_in(slot, &publishing.settings.successor, listed)
                .await
        };

    // Data that does not parse as RTSP may be RTSP over HTTP, so let a node handle it.
    let mut message = with_timeout(read_raw(&mut client, &mut read)).await;
    let path = match &message {
        Ok(Some((Message::Request(request), _))) => path(request).to_owned(),
        Ok(None) => return Ok(()),
        _ => String::new(),
    };
    let Some((target, mut node)) = connect_to_best(publishing, &path, address).await else {
        tracing::warn!(client = %address, path, "no ingestion node is reachable");
        let request = if let Ok(Some((_, bytes))) = &message {
            bytes
        } else {
            &read
        };
        return client.write_all(&unavailable(request)).await;
    };

    let mut accepted = Accepted::default();
    let mut srtp_tracks = Vec::new();
    let mut user = String::new();
    let mut authenticated = Instant::now();
    loop {
        let (request, bytes) = match message {
            Ok(Some((Message::Request(request), bytes))) => (request, bytes),
            Ok(None) => return Ok(()),
            Ok(Some((_, bytes))) => {
                let fallback = Fallback::new(&path, true, "it sent packets before RECORD");
                return passthrough(client, node, &[&bytes, &read], Some(fallback)).await;
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                // RTSP over HTTP uses two connections that must reach the same node. Do not count
                // them towards the node's load. The first could push the node over its load limit,
                // and the second would then go to another node.
                node._counted = ConnectionGuard::default();
                let reason = "it tunnels RTSP to the port for cameras, or the balancer cannot parse its \
                     requests";
                // The POST connection of a tunnel belongs to the same client as its GET connection.
                let fallback = (!read.starts_with(b"POST "))
                    .then(|| Fallback::new(&Target::of_first_line(&read).path, true, reason));
                return passthrough(client, node, &[&read], fallback).await;
            }
            Err(error) => return Err(error),
        };

        if !publishing.settings.logins.allows(address, &request) {
            return client.write_all(&unavailable(&bytes)).await;
        }
        let is_announced = accepted.announce.is_some();
        if let (Some(port), Socket::Tcp(_)) = (publishing.settings.udp_port, &client)
            && is_announced
            && udp::client_ports(&request).is_some()
        {
            client = udp::bridge(
                client,
                [&bytes[..], &read.split()].concat()[..].into(),
                port,
            )?;
            message = with_timeout(read_raw(&mut client, &mut read)).await;
            continue;
        }

        // Like MediaMTX, the balancer accepts SRTP only inside TLS, because the request contains
        // the key.
        let secure =
            SecureSetup::from_request(&request).filter(|_| is_announced && client.is_encrypted());
        let request = secure
            .as_ref()
            .map_or(request, |setup| setup.for_node.clone());
        let method = request.method();
        if matches!(method, Method::Describe | Method::Play)
            || method == Method::Setup && !is_announced
        {
            let fallback = Fallback::new(
                &Target::from_request(&request).path,
                false,
                "it reads from the port for cameras",
            );
            return passthrough(client, node, &[&bytes, &read], Some(fallback)).await;
        }

        // MediaMTX authenticates a publisher only at ANNOUNCE.
        let is_announce = *request.method() == Method::Announce;
        let authorized = if is_announce {
            let proxied = publishing.settings.send_proxy.then_some(address);
            publishing
                .settings
                .tickets
                .authorize(&target, &request, proxied)
                .await
        } else {
            Authorized::default()
        };
        let for_node = authorized.request.as_ref().unwrap_or(&request);
        let sent = Instant::now();
        let Answer {
            response: answer,
            bytes,
        } = with_timeout(node.call(for_node)).await?;
        let for_srtp = secure.and_then(|setup| setup.accept(&answer, &mut srtp_tracks));

        client.write_all(&for_srtp.unwrap_or(bytes)).await?;
        publishing
            .settings
            .logins
            .record_response(address, &request, answer.status());
        if answer.status() == StatusCode::Ok {
            if is_announce {
                slot.authenticated();
                user = user_of(for_node);
                authenticated = sent;
                accepted.grant = authorized.grant;
            }
            accepted.record_accepted(&request, &answer);

            if *request.method() == Method::Record {
                let is_srtp = !srtp_tracks.is_empty();
                if is_srtp {
                    client = Decrypting::wrap(client, srtp_tracks, read.split());
                }

                let (Some(announce), None) = (accepted.announce, accepted.cannot_be_held) else {
                    let why = accepted
                        .cannot_be_held
                        .unwrap_or("the camera sent no ANNOUNCE");
                    let fallback =
                        publishing.report_unprotected(address, self::path(&request), why);
                    return passthrough(client, node, &[&read], Some(fallback)).await;
                };

                // Revocation must find the camera under the name that the node authorized.
                let path = percent_decode_str(self::path(&announce))
                    .decode_utf8_lossy()
                    .into_owned();
                let requests = Box::new(RtspRequests {
                    announce,
                    setups: accepted.setups,
                    grant: accepted.grant,
                    record: request,
                    is_srtp,
                });
                let input = Input::Rtsp(RtspInput::new(&requests, node.session.clone()));
                let handshake = Handshake {
                    client: address,
                    user,
                    authenticated,
                    path,
                    requests: Requests::Rtsp(requests),
                };

                Held::new(publishing, client, read, input, handshake, node)
                    .run()
                    .await;
                return Ok(());
            }
        }

        message = loop {
            tokio::select! {
                message = with_timeout(read_raw(&mut client, &mut read)) => break message,
                // Watch the node as well, because it closes the connection of a client that it
                // rejects.
                message = read_raw(&mut node.socket, &mut node.read) => match message? {
                    Some((_, bytes)) => client.write_all(&bytes).await?,
                    None => return Ok(()),
                },
            }
        };
    }
}

impl Accepted {
    fn record_accepted(&mut self, request: &Request<Vec<u8>>, answer: &Response<Vec<u8>>) {
        if !handshake::can_be_replayed(request) {
            self.cannot_be_held = Some("the camera uses Digest authentication");
        }
        match request.method() {
            Method::Announce => (self.announce, self.setups) = (Some(request.clone()), Vec::new()),
            Method::Setup => {
                let transport = answer.text(&headers::TRANSPORT).unwrap_or_default();
                match interleaved(transport) {
                    Some(Some((rtp, rtcp))) => {
                        let mut request = request.clone();
                        let agreed =
                            format!("RTP/AVP/TCP;unicast;interleaved={rtp}-{rtcp};mode=record");
                        request.insert_header(headers::TRANSPORT, agreed);
                        self.setups.push((request, rtp));
                    }
                    _ => {
                        self.cannot_be_held =
                            Some("the camera does not use interleaved TCP transport")
                    }
                }
            }
            _ => {}
        }
    }
}

async fn with_timeout<T>(future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(HANDSHAKE_TIMEOUT, future).await?
}

/// Connects to the most preferred node that is reachable.
async fn connect_to_best(
    publishing: &Publishing,
    path: &str,
    client: SocketAddr,
) -> Option<(Node, Connection)> {
    for node in publishing.ranked_for_new(path).await {
        match publishing.connect(&node, client).await {
            Ok(connection) => return Some((node, connection)),
            Err(error) => {
                tracing::info!(node = %node.id, %error, "cannot connect to node, trying the next one")
            }
        }
    }
    None
}
