//! Handles a new connection on the RTMP port until the balancer knows whether it is a publisher
//! that can be moved between nodes.
//!
//! All bytes are forwarded unchanged between the client and one node, which decides on access. Only
//! with external authentication does the balancer send `publish` itself, with a session grant. If
//! the balancer cannot determine which stream and user the node accepted, it does not hold the
//! publisher.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_connections::SessionGrant;
use mtxfleet_connections::{Fallback, HANDSHAKE_TIMEOUT, Passthrough, Slot};
use mtxfleet_rtmp::HANDSHAKE_BYTES;
use mtxfleet_rtmp::{Commands, HELLO_BYTES, Request, Status, VERSION_ENCRYPTED, VERSION_PLAIN};
use mtxfleet_rtsp::Socket;
use mtxfleet_wire::GrantRequest;
use mtxfleet_wire::Role;
use rtsp_types::StatusCode;
use tokio::io::AsyncReadExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep, sleep_until};

use super::handshake::send_commands;
use super::handshake::{MAX_SETUP_BYTES, Transcript, greet, start_publishing};
use super::viewer;
use crate::Publishing;
use crate::handshake::{Connection, Handshake, Requests};
use crate::held::Held;
use crate::input::{Input, RtmpInput};

/// An RTMP connection that the balancer cannot parse is reported as unprotected from drains after
/// this time.
///
/// By then, MediaMTX has normally closed it if the data or the credentials were invalid.
const REPORT_DELAY: Duration = Duration::from_secs(5);

/// An RTMP connection that the balancer cannot parse counts as authenticated if it is still open
/// this long before the handshake deadline.
///
/// MediaMTX closes a connection that has not authenticated within 25 s.
const DEADLINE_MARGIN: Duration = Duration::from_secs(2);

/// How the first part of an RTMP connection ended, in which the balancer relays the client's
/// commands to one node.
enum Outcome {
    Closed,
    Answered(Request, Status),
    /// The client wants to play a stream, and no node has been asked yet.
    Plays(Request),
    /// The same for a client that wants to publish.
    Publishes(Request),
    /// The balancer cannot parse the connection's messages, for the given reason.
    Unreadable(&'static str),
}

struct Relay {
    client: Socket,
    node: Connection,
    from_client: Transcript,
    from_node: Transcript,
}

pub(crate) async fn serve(
    publishing: &Arc<Publishing>,
    mut client: Socket,
    address: SocketAddr,
    slot: &Slot,
    viewers_at: Role,
) -> io::Result<()> {
    let began = Instant::now();
    let mut hello = BytesMut::zeroed(HELLO_BYTES);
    hello[0] = client.read_u8().await?;
    if ![VERSION_PLAIN, VERSION_ENCRYPTED].contains(&hello[0]) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the client does not use RTMP",
        ));
    }

    client.read_exact(&mut hello[1..]).await?;
    let Some(mut node) = connect_to_best(publishing, address, &hello).await else {
        tracing::warn!(client = %address, "no ingestion node is reachable by RTMP; if any is in service, check \
             `mediamtx.rtmp` and --rtmp-port");
        return Ok(());
    };

    let from_client = Transcript::new(hello, HELLO_BYTES);
    let from_node = Transcript::new(node.read.split(), 0);
    let mut relay = Relay {
        client,
        node,
        from_client,
        from_node,
    };
    let logins = &publishing.settings.logins;
    let is_allowed = |request: &Request| logins.allows_login(address, &request.credentials);
    let mut outcome = relay.run(None, viewers_at, is_allowed).await?;
    if let Outcome::Plays(request) = &outcome
        && slot.become_viewer()
    {
        (relay.node, relay.from_node) = viewer::reconnect(
            publishing,
            address,
            &request.path,
            &relay.from_client,
            &relay.from_node,
        )
        .await?;
        outcome = relay
            .run(Some(request.clone()), viewers_at, is_allowed)
            .await?;
    }

    let mut grant = None;
    if let Outcome::Publishes(request) = outcome {
        (outcome, grant) = match relay
            .publish_with_grant(publishing, address, &request)
            .await?
        {
            Some((status, grant)) => (Outcome::Answered(request, status), grant),
            None => (
                relay.run(Some(request), viewers_at, is_allowed).await?,
                None,
            ),
        };
    }

    let request = match outcome {
        Outcome::Closed | Outcome::Plays(_) | Outcome::Publishes(_) => return Ok(()),
        Outcome::Answered(request, status) => {
            let Request {
                publishes,
                path,
                credentials,
                ..
            } = &request;
            let code = if status == Status::Accepted {
                StatusCode::Ok
            } else {
                StatusCode::Unauthorized
            };
            logins.record(
                address,
                *publishes,
                path,
                &credentials.0,
                Some(credentials),
                code,
            );

            if status != Status::Accepted {
                return Ok(());
            }
            request
        }
        Outcome::Unreadable(why) => {
            let reporting = async {
                sleep(REPORT_DELAY).await;
                let _reported = publishing
                    .unprotected
                    .add(publishing.report_unprotected(address, "", why));
                sleep_until(began + HANDSHAKE_TIMEOUT - DEADLINE_MARGIN).await;
                slot.authenticated();
                std::future::pending().await
            };
            return tokio::select! {
                result = relay.passthrough(publishing, None) => result,
                result = reporting => result,
            };
        }
    };

    slot.authenticated();
    if !request.publishes {
        let reason = match viewers_at {
            Role::Ingestion => "it reads from the port for RTMP publishers",
            Role::Distribution => "it plays over RTMP",
        };
        let fallback = Fallback::new(&request.path, false, reason);
        return relay.passthrough(publishing, Some(fallback)).await;
    }
    if relay.from_client.chunks.has_incomplete_message() {
        let why = "the camera sent `publish` in the middle of another message";
        let fallback = publishing.report_unprotected(address, &request.path, why);
        return relay.passthrough(publishing, Some(fallback)).await;
    }

    let Relay {
        client,
        mut node,
        mut from_client,
        from_node,
    } = relay;
    start_publishing(&mut node, from_node).await?;

    let read = from_client.take_rest();
    let Request {
        path,
        credentials: (user, _),
        ..
    } = request;
    let requests = Requests::Rtmp(from_client.bytes.to_vec(), grant);
    let handshake = Handshake {
        client: address,
        user,
        authenticated: began,
        path,
        requests,
    };

    let input = Input::Rtmp(RtmpInput::new(from_client.chunks, Vec::new()));
    Held::new(publishing, client, read, input, handshake, node)
        .run()
        .await;
    Ok(())
}

/// Connects to the most preferred node that responds. The RTMP handshake does not name the stream,
/// so nodes are ranked by the client's address.
async fn connect_to_best(
    publishing: &Publishing,
    client: SocketAddr,
    hello: &[u8],
) -> Option<Connection> {
    for node in publishing
        .ranked_for_new(&client.ip().to_canonical().to_string())
        .await
    {
        match greet(publishing, &node, client, hello).await {
            Ok(connection) => return Some(connection),
            Err(error) => {
                tracing::info!(node = %node.id, %error, "cannot connect to node by RTMP, trying the next one")
            }
        }
    }
    None
}

impl Relay {
    /// Relays both directions until the node responds to `publish` or `play`. Nothing that the
    /// client sent after that command is forwarded. The command itself is forwarded only if
    /// `is_allowed` returns true. `request` is set if an earlier call has found the command.
    async fn run(
        &mut self,
        mut request: Option<Request>,
        viewers_at: Role,
        is_allowed: impl Fn(&Request) -> bool,
    ) -> io::Result<Outcome> {
        const UNPARSED: Outcome =
            Outcome::Unreadable("the balancer cannot parse its RTMP messages");
        let Self {
            client,
            node,
            from_client,
            from_node,
        } = self;
        if from_client.bytes[0] == VERSION_ENCRYPTED {
            return Ok(Outcome::Unreadable("it uses RTMPE encryption"));
        }

        let mut commands = Commands::default();

        while from_client.bytes.len().max(from_node.bytes.len()) <= MAX_SETUP_BYTES {
            if request.is_none() {
                let Ok(found) = from_client.find(|message| commands.observe(message)) else {
                    break;
                };
                let Ok(found) = found.transpose() else { break };
                if found.as_ref().is_some_and(|request| !is_allowed(request)) {
                    return Ok(Outcome::Closed);
                }
                request = found;
                if let Some(request) = request.take_if(|request| request.publishes) {
                    return Ok(Outcome::Publishes(request));
                }
                if let Some(request) = request
                    .take_if(|request| !request.publishes && viewers_at == Role::Distribution)
                {
                    return Ok(Outcome::Plays(request));
                }
            }

            from_client.forward(&mut node.socket).await?;
            let Ok(status) = from_node.find(Status::from_message) else {
                break;
            };

            from_node.forward(client).await?;
            if let Some(status) = status {
                return Ok(request.map_or(UNPARSED, |request| Outcome::Answered(request, status)));
            }

            from_client.bytes.reserve(4096);
            from_node.bytes.reserve(4096);
            let read = tokio::select! {
                read = client.read_buf(&mut from_client.bytes), if request.is_none() => read?,
                read = node.socket.read_buf(&mut from_node.bytes) => read?,
            };
            if read == 0 {
                return Ok(Outcome::Closed);
            }
        }

        Ok(UNPARSED)
    }

    /// Has the agent authenticate the publisher, and publishes over a new connection to the same
    /// node. Returns `None` if the client's own command must be forwarded instead.
    async fn publish_with_grant(
        &mut self,
        publishing: &Publishing,
        address: SocketAddr,
        request: &Request,
    ) -> io::Result<Option<(Status, Option<SessionGrant>)>> {
        let settings = &publishing.settings;
        let node = settings
            .nodes
            .borrow()
            .iter()
            .find(|node| node.id == self.node.node)
            .cloned();
        // A client that did not wait for the response to `connect` still needs the first
        // connection.
        let can_switch = self.from_node.forwarded > HANDSHAKE_BYTES
            && !self.from_client.chunks.has_incomplete_message();
        let Some(node) = node.filter(|_| can_switch) else {
            return Ok(None);
        };

        let Request {
            path: stream,
            credentials: (user, password),
            query,
            user_agent,
            ..
        } = request.clone();
        let client = GrantRequest {
            user,
            password,
            stream,
            query,
            user_agent,
            publishes: true,
            is_rtmp: true,
            address: if settings.send_proxy {
                address.ip().to_string()
            } else {
                String::new()
            },
        };
        let Some((parameter, grant)) = settings.tickets.authorize_rtmp(&node, client).await else {
            return Ok(None);
        };

        self.node = greet(
            publishing,
            &node,
            address,
            &self.from_client.bytes[..HELLO_BYTES],
        )
        .await?;
        let (from_node, status, response) =
            send_commands(&mut self.node, &request.publish_with(&parameter))
                .await
                .map_err(io::Error::other)?;
        self.from_node = from_node;
        self.from_client.skip_parsed();
        self.client.write_all(&response.encode()).await?;
        self.client.flush().await?;
        Ok(Some((status, grant)))
    }

    async fn passthrough(
        mut self,
        publishing: &Publishing,
        fallback: Option<Fallback>,
    ) -> io::Result<()> {
        let for_node = self.from_client.take_rest();
        let for_client = self.from_node.take_rest();
        Passthrough {
            client: self.client,
            node: self.node.socket,
            for_node,
            for_client,
        }
        .run(
            &publishing.settings.successor,
            fallback.map(|fallback| (&publishing.unprotected, fallback)),
        )
        .await
    }
}
