//! One connection: requests one after the other, each parsed, answered, counted.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use rtsp_types::{Message, Method, ParseError, headers};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use mtxfleet_fanout::{ReaderPermit, Source};
use mtxfleet_node::effect::StreamOwner;
use mtxfleet_wire::StreamName;

use super::Shared;
use super::owners::{Found, Owners};
use super::presence::{self, Presence};
use super::relaying::can_be_relayed;
use super::vouched::Vouched;

/// Bound on writing an answer of a few hundred bytes.
const ANSWER: Duration = Duration::from_secs(2);

/// Pauses between two questions to an owner that has lost the stream: a camera that restarts is back soon.
const ASK_AGAIN: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

pub(super) struct Connection {
    stream: TcpStream,
    owners: watch::Receiver<Owners>,
    shared: Arc<Shared>,
    /// What has come and is not answered yet.
    buffer: Vec<u8>,
}

/// What is needed of a request.
struct Request {
    method: Method,
    cseq: Option<u32>,
    /// Path of its URL, decoded, without slashes around it.
    path: Option<String>,
    /// Bytes of the buffer that it took.
    length: usize,
}

/// Why a connection ends.
enum End {
    /// By the client, or it broke.
    Closed,
    Slow,
    Garbage,
    Oversize,
    /// The stream itself is the answer: the connection is the relay's from now on, with the question.
    Relayed(Arc<Source>, ReaderPermit),
}

impl From<io::Error> for End {
    fn from(_: io::Error) -> Self {
        Self::Closed
    }
}

impl Connection {
    pub(super) fn new(stream: TcpStream, owners: watch::Receiver<Owners>, shared: Arc<Shared>) -> Self {
        Self { stream, owners, shared, buffer: Vec::new() }
    }

    pub(super) async fn serve(mut self) {
        // Answers are single small writes.
        let _ = self.stream.set_nodelay(true);
        let end = loop {
            let deadline = Instant::now() + self.shared.settings.limits.request_time;
            let request = match timeout_at(deadline, self.read_request()).await {
                Ok(Ok(request)) => request,
                Ok(Err(end)) => break end,
                // A client that keeps its connection and asks nothing is no slow one.
                Err(_) if self.buffer.is_empty() => break End::Closed,
                Err(_) => break End::Slow,
            };
            if let Err(end) = self.answer(&request).await {
                break end;
            }
            self.buffer.drain(..request.length);
        };
        match end {
            End::Closed => return,
            End::Relayed(source, place) => return source.adopt(place, self.stream, &self.buffer),
            End::Slow => {
                self.shared.counters().refused_slow += 1;
                return;
            }
            End::Garbage => self.shared.counters().refused_garbage += 1,
            End::Oversize => self.shared.counters().refused_oversize += 1,
        }
        let _ = self.write(None, "400 Bad Request", "Connection: close\r\n").await;
    }

    async fn read_request(&mut self) -> Result<Request, End> {
        loop {
            if let Some(request) = parse(&self.buffer)? {
                return Ok(request);
            }
            self.read_more().await?;
        }
    }

    /// Cancel-safe: what has been read is in the buffer.
    async fn read_more(&mut self) -> Result<(), End> {
        let limit = self.shared.settings.limits.request;
        let free = limit.saturating_sub(self.buffer.len());
        if free == 0 {
            return Err(End::Oversize);
        }
        match (&mut self.stream).take(free as u64).read_buf(&mut self.buffer).await? {
            0 => Err(End::Closed),
            _ => Ok(()),
        }
    }

    async fn answer(&mut self, request: &Request) -> Result<(), End> {
        match request.method {
            Method::Options => self.write(request.cseq, "200 OK", "Public: OPTIONS, DESCRIBE\r\n").await,
            Method::Describe => self.describe(request).await,
            _ => self.write(request.cseq, "405 Method Not Allowed", "Allow: OPTIONS, DESCRIBE\r\n").await,
        }
    }

    async fn describe(&mut self, request: &Request) -> Result<(), End> {
        let shared = Arc::clone(&self.shared);
        let Some(stream) = request.path.as_ref().and_then(|path| StreamName::new(path.as_str()).ok()) else {
            shared.counters().unknown += 1;
            return self.write(request.cseq, "404 Not Found", "").await;
        };
        let mut found = self.owners.borrow_and_update().find(&stream, &shared.own);
        let mut presence = shared.presence(&found, &stream).await;
        if presence == Presence::Lacks {
            let Some(_place) = shared.held.enter(&stream) else {
                shared.counters().refused_held += 1;
                return self.write(request.cseq, "503 Service Unavailable", "Retry-After: 5\r\n").await;
            };
            shared.counters().held += 1;
            (found, presence) = self.hold(&stream).await?;
        }
        match found {
            // MediaMTX would try the address of a dead one for long.
            Found::At(owner) if !owner.dead || presence != Presence::Lacks => {
                return self.send_to(&owner, presence, &stream, request.cseq).await;
            }
            Found::At(_) | Found::Nowhere => shared.counters().unknown += 1,
            Found::Own => shared.counters().own += 1,
        }
        self.write(request.cseq, "404 Not Found", "").await
    }

    /// Answers with the stream itself, or with where it is.
    async fn send_to(
        &mut self,
        owner: &StreamOwner,
        presence: Presence,
        stream: &StreamName,
        cseq: Option<u32>,
    ) -> Result<(), End> {
        let shared = Arc::clone(&self.shared);
        shared.sent.store(true, Ordering::Relaxed);
        let (vouched, is_tls) = (Vouched::of(owner), owner.tls || presence == Presence::HasThroughTls);
        if let Some(source) = shared.source().filter(|_| vouched.is_some() || !is_tls) {
            if let Some(place) = source.place() {
                shared.counters().relayed += 1;
                return Err(End::Relayed(source, place));
            }
            shared.counters().relay_full += 1;
        }
        let server = match vouched {
            Some(vouched) if owner.is_trusted => format!("rtsps://{}", vouched.address),
            // MediaMTX trusts one certificate, and a change of that closes its streams: so while the cluster's key is replaced, or
            // TLS is turned on node by node, the agent speaks TLS in its place.
            Some(vouched) => match vouched.tunnel(shared.tunnels.token()).await {
                Ok(tunnel) => format!("rtsp://{tunnel}"),
                Err(error) => {
                    tracing::warn!(owner = %owner.node, %error, "an owner is not reached through TLS at {}", vouched.address);
                    return self.write(cseq, "502 Bad Gateway", "").await;
                }
            },
            None => format!("{}://{}", if is_tls { "rtsps" } else { "rtsp" }, owner.rtsp),
        };
        shared.counters().redirects += 1;
        let location = format!("Location: {server}/{stream}?pull={}\r\n", shared.settings.node);
        self.write(cseq, "302 Found", &location).await
    }

    /// Until another node is known to own the stream, and has it, the time is over, or the client has gone.
    async fn hold(&mut self, stream: &StreamName) -> Result<(Found, Presence), End> {
        let deadline = Instant::now() + self.shared.settings.limits.hold;
        let (mut owners, mut pause) = (self.owners.clone(), ASK_AGAIN);
        loop {
            let found = owners.borrow_and_update().find(stream, &self.shared.own);
            let presence = self.shared.presence(&found, stream).await;
            if presence != Presence::Lacks {
                return Ok((found, presence));
            }
            let again = if matches!(found, Found::At(_)) { deadline.min(Instant::now() + pause) } else { deadline };
            pause = (pause * 2).min(LONGEST_PAUSE);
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
        let cseq = cseq.map(|cseq| format!("CSeq: {cseq}\r\n")).unwrap_or_default();
        let answer = format!("RTSP/1.0 {status}\r\n{cseq}Server: mtxfleet\r\n{headers}\r\n");
        timeout(ANSWER, self.stream.write_all(answer.as_bytes())).await.map_err(|_| End::Slow)??;
        Ok(())
    }
}

impl Shared {
    /// What is relayed follows its owner by itself.
    async fn presence(&self, found: &Found, stream: &StreamName) -> Presence {
        match found {
            Found::At(owner) if self.source().is_some() && can_be_relayed(owner) && !owner.dead => Presence::Has,
            Found::At(owner) => presence::ask(owner, stream, &self.settings.node, &self.settings.login).await,
            Found::Own | Found::Nowhere => Presence::Lacks,
        }
    }
}

/// Whether these bytes begin with a whole request.
pub(crate) fn is_question(bytes: &[u8]) -> bool {
    matches!(parse(bytes), Ok(Some(_)))
}

/// `None` when the request is not whole yet.
fn parse(buffer: &[u8]) -> Result<Option<Request>, End> {
    let (message, length) = match Message::<&[u8]>::parse(buffer) {
        Ok(parsed) => parsed,
        Err(ParseError::Incomplete(_)) => return Ok(None),
        Err(ParseError::Error) => return Err(End::Garbage),
    };
    let Message::Request(request) = message else { return Err(End::Garbage) };
    let cseq = request.header(&headers::CSEQ).and_then(|value| value.as_str().trim().parse().ok());
    let path = request.request_uri().and_then(|url| percent_decode_str(url.path()).decode_utf8().ok());
    let path = path.map(|path| path.trim_matches('/').to_owned());
    Ok(Some(Request { method: request.method().clone(), cseq, path, length }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_bytes_make_the_parser_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = parse(&bytes);
        }

        #[test]
        fn nothing_after_a_method_makes_the_parser_panic(rest in "[ -~\r\n]{0,200}") {
            let _ = parse(format!("DESCRIBE {rest}").as_bytes());
        }

        #[test]
        fn every_name_survives_the_way_through_a_url(name in "[A-Za-z0-9._~-]{1,20}(/[A-Za-z0-9_~-]{1,20}){0,3}") {
            // A URL takes segments of dots only as steps up and down.
            prop_assume!(!name.split('/').any(|part| part.chars().all(|c| c == '.')));
            let encoded: String = name.bytes().map(|b| if b == b'/' { "/".to_owned() } else { format!("%{b:02x}") }).collect();
            for path in [&name, &encoded] {
                let request = format!("DESCRIBE rtsp://127.0.0.1:8700/{path} RTSP/1.0\r\nCSeq: 3\r\n\r\n");
                let parsed = parse(request.as_bytes()).ok().flatten().expect("a whole request");
                prop_assert_eq!((parsed.path.as_ref(), parsed.cseq, parsed.length), (Some(&name), Some(3), request.len()));
            }
        }
    }
}
