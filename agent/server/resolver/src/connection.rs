//! Serves one connection to the resolver. It parses each request, looks up the stream's owner, and
//! redirects, relays or rejects the request.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use percent_encoding::percent_decode_str;
use rtsp_types::{Message, Method, headers};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use mtxfleet_node::effect::StreamOwner;
use mtxfleet_rtsp::message::{Headers as _, read_raw};
use mtxfleet_wire::{Backoff, StreamName};

use super::Shared;
use super::owners::{Found, Owners};
use super::pinned::PinnedServer;
use super::presence::{self, Presence};
use super::relay::{Declined, can_be_relayed};

/// The timeout for writing a response, which is only a few hundred bytes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// The initial delay between probes of an owner that has lost the stream. It is short because a
/// camera that restarts is back quickly.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_millis(250);

pub(super) struct Connection {
    stream: TcpStream,
    owners: watch::Receiver<Owners>,
    shared: Arc<Shared>,
    /// Bytes that have been received but not yet parsed.
    buffer: BytesMut,
}

/// The parts of a request that the resolver needs.
pub(crate) struct Request {
    method: Method,
    cseq: Option<u32>,
    /// The percent-decoded URL path, without surrounding slashes.
    path: Option<String>,
    authorization: Option<String>,
    /// The request as it was received.
    bytes: BytesMut,
}

impl Request {
    /// Returns `None` if the message is not a request.
    pub(crate) fn from_message(message: &Message<Vec<u8>>, bytes: BytesMut) -> Option<Self> {
        let Message::Request(request) = message else {
            return None;
        };
        let cseq = request
            .text(&headers::CSEQ)
            .and_then(|value| value.trim().parse().ok());
        let path = percent_decode_str(mtxfleet_rtsp::path(request))
            .decode_utf8()
            .ok();
        let path = path.map(|path| path.trim_matches('/').to_owned());
        let authorization = request
            .text(&headers::AUTHORIZATION)
            .map(|value| value.trim().to_owned());

        Some(Self {
            method: request.method().clone(),
            cseq,
            path,
            authorization,
            bytes,
        })
    }
}

/// The reason why the resolver stops serving a connection.
enum End {
    /// The client closed the connection, or it broke.
    Closed,
    Slow,
    Garbage,
    Oversize,
    /// The relay process has taken the connection and its pending request.
    Relayed,
}

impl From<io::Error> for End {
    fn from(_: io::Error) -> Self {
        Self::Closed
    }
}

impl Connection {
    pub(super) fn new(
        stream: TcpStream,
        owners: watch::Receiver<Owners>,
        shared: Arc<Shared>,
    ) -> Self {
        Self {
            stream,
            owners,
            shared,
            buffer: BytesMut::new(),
        }
    }

    pub(super) async fn serve(mut self) {
        // Each response is a single small write.
        let _ = self.stream.set_nodelay(true);
        let end = loop {
            let deadline = Instant::now() + self.shared.settings.limits.request_time;
            let request = match timeout_at(deadline, self.read_request()).await {
                Ok(Ok(request)) => request,
                Ok(Err(end)) => break end,
                // An idle connection is closed without being counted as slow.
                Err(_) if self.buffer.is_empty() => break End::Closed,
                Err(_) => break End::Slow,
            };
            if let Err(end) = self.respond(&request).await {
                break end;
            }
        };

        match end {
            End::Closed | End::Relayed => return,
            End::Slow => {
                self.shared.counters().refused_slow += 1;
                return;
            }
            End::Garbage => self.shared.counters().refused_garbage += 1,
            End::Oversize => self.shared.counters().refused_oversize += 1,
        }

        let _ = self
            .write(None, "400 Bad Request", "Connection: close\r\n")
            .await;
    }

    async fn read_request(&mut self) -> Result<Request, End> {
        let free = self
            .shared
            .settings
            .limits
            .request
            .saturating_sub(self.buffer.len());
        let mut limited = (&mut self.stream).take(free as u64);
        match read_raw(&mut limited, &mut self.buffer).await {
            Ok(Some((message, bytes))) => {
                Request::from_message(&message, bytes).ok_or(End::Garbage)
            }
            Ok(None) if limited.limit() == 0 => Err(End::Oversize),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(End::Garbage),
            Ok(None) | Err(_) => Err(End::Closed),
        }
    }

    /// Buffers what the client sends while its request is held, in order to notice a disconnect.
    /// Cancel-safe.
    async fn read_more(&mut self) -> Result<(), End> {
        let free = self
            .shared
            .settings
            .limits
            .request
            .saturating_sub(self.buffer.len());
        if free == 0 {
            return Err(End::Oversize);
        }

        match (&mut self.stream)
            .take(free as u64)
            .read_buf(&mut self.buffer)
            .await?
        {
            0 => Err(End::Closed),
            _ => Ok(()),
        }
    }

    async fn respond(&mut self, request: &Request) -> Result<(), End> {
        match request.method {
            Method::Options => {
                self.write(request.cseq, "200 OK", "Public: OPTIONS, DESCRIBE\r\n")
                    .await
            }
            // Require credentials before relaying. The relay reads with the fleet's credentials, so
            // otherwise any local account could watch every stream.
            Method::Describe
                if request.authorization.is_none()
                    && self.shared.relay().is_some()
                    && !self.shared.admits_to_relay(None) =>
            {
                self.write(
                    request.cseq,
                    "401 Unauthorized",
                    "WWW-Authenticate: Basic realm=\"mtxfleet\"\r\n",
                )
                .await
            }
            Method::Describe => self.describe(request).await,
            _ => {
                self.write(
                    request.cseq,
                    "405 Method Not Allowed",
                    "Allow: OPTIONS, DESCRIBE\r\n",
                )
                .await
            }
        }
    }

    async fn describe(&mut self, request: &Request) -> Result<(), End> {
        let shared = Arc::clone(&self.shared);
        let Some(stream) = request
            .path
            .as_ref()
            .and_then(|path| StreamName::new(path.as_str()).ok())
        else {
            shared.counters().unknown += 1;
            return self.write(request.cseq, "404 Not Found", "").await;
        };

        let mut found = self.owners.borrow_and_update().find(&stream, &shared.own);
        let mut presence = shared.presence(&found, &stream).await;
        if presence == Presence::Lacks {
            let Some(_permit) = shared.held.enter(&stream) else {
                shared.counters().refused_held += 1;
                return self
                    .write(
                        request.cseq,
                        "503 Service Unavailable",
                        "Retry-After: 5\r\n",
                    )
                    .await;
            };
            shared.counters().held += 1;
            _ = shared.missing.send(stream.clone());
            (found, presence) = self.hold(&stream).await?;
        }

        match found {
            // Do not redirect if the owner is dead and the probe did not find the stream there.
            // MediaMTX would keep trying that owner's address.
            Found::At(owner) if !owner.dead || presence != Presence::Lacks => {
                return self.send_to(&owner, presence, &stream, request).await;
            }
            Found::At(_) | Found::Nowhere => shared.counters().unknown += 1,
            Found::Own => shared.counters().own += 1,
        }
        self.write(request.cseq, "404 Not Found", "").await
    }

    /// Relays the stream, or redirects the client to `owner`.
    async fn send_to(
        &mut self,
        owner: &StreamOwner,
        presence: Presence,
        stream: &StreamName,
        request: &Request,
    ) -> Result<(), End> {
        let shared = Arc::clone(&self.shared);
        let cseq = request.cseq;
        shared.sent.store(true, Ordering::Relaxed);
        let pinned = PinnedServer::from_owner(owner);
        let is_tls = owner.tls || presence == Presence::HasThroughTls;
        let may_relay = (pinned.is_some() || !is_tls)
            && shared.admits_to_relay(request.authorization.as_deref());
        if let Some(relay) = shared.relay().filter(|_| may_relay) {
            match relay
                .pass(
                    stream,
                    &self.stream,
                    &[&request.bytes[..], &self.buffer[..]].concat(),
                )
                .await
            {
                Ok(()) => {
                    shared.counters().relayed += 1;
                    return Err(End::Relayed);
                }
                Err(Declined::Full) => shared.counters().relay_full += 1,
                Err(Declined::Unavailable) => {}
            }
        }

        let server = match pinned {
            Some(pinned) if owner.is_trusted => format!("rtsps://{}", pinned.address),
            // MediaMTX trusts only one certificate, and changing that setting closes its streams.
            // The owner's certificate can differ during a key rotation or a rolling switch to TLS.
            // The agent then makes the TLS connection itself, and redirects MediaMTX to a local
            // tunnel.
            Some(pinned) => match pinned.tunnel(shared.tunnels.token()).await {
                Ok(tunnel) => format!("rtsp://{tunnel}"),
                Err(error) => {
                    tracing::warn!(owner = %owner.node, %error, "cannot connect to the owner over TLS at {}", pinned.address);
                    return self.write(cseq, "502 Bad Gateway", "").await;
                }
            },
            None => format!("{}://{}", if is_tls { "rtsps" } else { "rtsp" }, owner.rtsp),
        };

        shared.counters().redirects += 1;
        let location = format!(
            "Location: {server}/{stream}?pull={}&{}\r\n",
            shared.settings.node,
            mtxfleet_tls::proof::own_connection(&shared.settings.credentials.password)
        );
        self.write(cseq, "302 Found", &location).await
    }

    /// Delays the response until another node owns the stream and has it available, the maximum
    /// wait elapses, or the client disconnects.
    async fn hold(&mut self, stream: &StreamName) -> Result<(Found, Presence), End> {
        let deadline = Instant::now() + self.shared.settings.limits.hold;
        let mut owners = self.owners.clone();
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        loop {
            let found = owners.borrow_and_update().find(stream, &self.shared.own);
            let presence = self.shared.presence(&found, stream).await;
            if presence != Presence::Lacks {
                return Ok((found, presence));
            }

            let pause = backoff.fail();
            let again = if matches!(found, Found::At(_)) {
                deadline.min(Instant::now() + pause)
            } else {
                deadline
            };
            let is_over = tokio::select! {
                changed = owners.changed() => changed.is_err(),
                () = tokio::time::sleep_until(again) => Instant::now() >= deadline,
                read = self.read_more() => read.map(|()| false)?,
            };
            if is_over {
                return Ok((found, presence));
            }
        }
    }

    async fn write(&mut self, cseq: Option<u32>, status: &str, headers: &str) -> Result<(), End> {
        let cseq = cseq
            .map(|cseq| format!("CSeq: {cseq}\r\n"))
            .unwrap_or_default();
        let answer = format!("RTSP/1.0 {status}\r\n{cseq}Server: mtxfleet\r\n{headers}\r\n");
        timeout(WRITE_TIMEOUT, self.stream.write_all(answer.as_bytes()))
            .await
            .map_err(|_| End::Slow)??;
        Ok(())
    }
}

impl Shared {
    /// Checks whether the owner currently has the stream. A stream that is relayed needs no probe,
    /// because the relay follows changes of owner itself.
    async fn presence(&self, found: &Found, stream: &StreamName) -> Presence {
        match found {
            Found::At(owner) if self.relay().is_some() && can_be_relayed(owner) && !owner.dead => {
                Presence::Has
            }
            Found::At(owner) => {
                presence::probe(
                    owner,
                    stream,
                    &self.settings.node,
                    &self.settings.credentials,
                )
                .await
            }
            Found::Own | Found::Nowhere => Presence::Lacks,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(bytes: &[u8]) -> Option<Request> {
        let (message, length) = mtxfleet_rtsp::message::parse(bytes).ok()??;
        Request::from_message(&message, bytes[..length].into())
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = parse(&bytes);
        }

        #[test]
        fn arbitrary_text_after_a_method_does_not_panic(rest in "[ -~\r\n]{0,200}") {
            let _ = parse(format!("DESCRIBE {rest}").as_bytes());
        }

        #[test]
        fn stream_names_round_trip_through_urls(name in "[A-Za-z0-9._~-]{1,20}(/[A-Za-z0-9_~-]{1,20}){0,3}") {
            // URL parsing treats segments that consist only of dots as relative navigation.
            prop_assume!(!name.split('/').any(|part| part.chars().all(|c| c == '.')));
            let encoded: String = name.bytes().map(|b| if b == b'/' { "/".to_owned() } else { format!("%{b:02x}") }).collect();
            for path in [&name, &encoded] {
                let request = format!("DESCRIBE rtsp://127.0.0.1:8700/{path} RTSP/1.0\r\nCSeq: 3\r\n\r\n");
                let parsed = parse(request.as_bytes()).expect("a whole request");
                prop_assert_eq!((parsed.path.as_ref(), parsed.cseq, parsed.bytes.len()), (Some(&name), Some(3), request.len()));
            }
        }
    }
}
