//! Splits a TCP stream into RTSP messages and interleaved packets (RFC 2326, section 10.12). The
//! balancer, the relay and the workers' client share these parsers. Code that reads from publishing
//! cameras calls [`parse`] and [`interleaved_prefix`] directly, and has its own rules for stray
//! bytes between messages.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use rtsp_types::{HeaderName, Message, ParseError, Request, Response};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio_util::io::poll_read_buf;

/// The maximum size of a request or response, including its body. An SDP takes 1 to 4 KiB.
const MAX_MESSAGE_LEN: usize = 64 * 1024;

/// The length of the prefix of an interleaved packet: `$`, the channel, and two bytes of length.
pub const INTERLEAVED_PREFIX_LEN: usize = 4;

/// A buffer with less free space than this is extended before a read.
const MIN_READ_SPACE: usize = 2 * 1024;

/// The space to add to the buffer of a connection that carries mostly requests.
const READ_SIZE: usize = 4 * 1024;

/// The space to add to the buffer of a connection that carries media.
const MEDIA_READ_SIZE: usize = 32 * 1024;

/// One item received on an RTSP connection.
#[derive(Debug)]
pub enum Incoming {
    Request(Request<Vec<u8>>),
    Response(Response<Vec<u8>>),
    Data { channel: u8, data: BytesMut },
}

/// Reads messages and packets from a connection. Packets are not copied.
#[derive(Debug)]
pub struct MessageReader<R> {
    from: R,
    buffer: BytesMut,
    read_size: usize,
}

impl<R: AsyncRead + Unpin> MessageReader<R> {
    pub fn new(from: R) -> Self {
        Self {
            from,
            buffer: BytesMut::new(),
            read_size: MEDIA_READ_SIZE,
        }
    }

    /// Creates a reader for a client's requests. `buffer` holds bytes that were already read from
    /// the connection.
    pub fn after(buffer: BytesMut, from: R) -> Self {
        Self {
            from,
            buffer,
            read_size: READ_SIZE,
        }
    }

    /// The bytes that have been read but not yet returned.
    pub fn buffered(&self) -> &[u8] {
        &self.buffer
    }

    pub fn get_mut(&mut self) -> &mut R {
        &mut self.from
    }

    /// Returns the connection and the buffered bytes.
    pub fn into_parts(self) -> (R, BytesMut) {
        (self.from, self.buffer)
    }

    /// Returns the next item, or `None` at the end of the stream. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the connection fails, or with [`io::ErrorKind::InvalidData`] as [`parse`] does.
    pub async fn next(&mut self) -> io::Result<Option<Incoming>> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// The polling form of [`Self::next`].
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Option<Incoming>>> {
        loop {
            if let Some(item) = self.next_buffered()? {
                return Poll::Ready(Ok(Some(item)));
            }
            make_room(&mut self.buffer, self.read_size);

            if ready!(poll_read_buf(
                Pin::new(&mut self.from),
                context,
                &mut self.buffer
            ))? == 0
            {
                return Poll::Ready(match self.buffer.is_empty() {
                    true => Ok(None),
                    false => Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "the connection closed in mid-message",
                    )),
                });
            }
        }
    }

    /// Returns the next item if it is already in the buffer.
    ///
    /// # Errors
    /// Fails as [`parse`] does.
    pub fn next_buffered(&mut self) -> io::Result<Option<Incoming>> {
        self.buffer.advance(padding_len(&self.buffer));
        if let Some((channel, length)) = interleaved_prefix(&self.buffer) {
            if self.buffer.len() < INTERLEAVED_PREFIX_LEN + length {
                return Ok(None);
            }
            self.buffer.advance(INTERLEAVED_PREFIX_LEN);
            return Ok(Some(Incoming::Data {
                channel,
                data: self.buffer.split_to(length),
            }));
        }
        let Some((message, length)) = parse(&self.buffer)? else {
            return Ok(None);
        };

        self.buffer.advance(length);
        Ok(match message {
            Message::Request(request) => Some(Incoming::Request(request)),
            Message::Response(response) => Some(Incoming::Response(response)),
            Message::Data(_) => None,
        })
    }
}

/// Reads the next message together with its original bytes, for a proxy that forwards them. Returns
/// `None` at the end of the stream. Cancel-safe, and after an error `buffer` still holds the
/// offending bytes.
///
/// # Errors
/// Fails if the connection fails, or as [`parse`] does.
pub async fn read_raw(
    from: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
) -> io::Result<Option<(Message<Vec<u8>>, BytesMut)>> {
    loop {
        buffer.advance(padding_len(buffer));
        if let Some((message, length)) = parse(buffer)? {
            return Ok(Some((message, buffer.split_to(length))));
        }
        make_room(buffer, READ_SIZE);
        if from.read_buf(buffer).await? == 0 {
            return Ok(None);
        }
    }
}

fn make_room(buffer: &mut BytesMut, size: usize) {
    if buffer.capacity() - buffer.len() < MIN_READ_SPACE {
        buffer.reserve(size);
    }
}

/// Returns the number of padding bytes at the start of `bytes`. Some clients send blank lines or
/// NUL bytes between messages.
fn padding_len(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .take_while(|byte| matches!(byte, b'\r' | b'\n' | b' ' | 0))
        .count()
}

/// Parses the first message in `bytes` and returns it with its length. Returns `None` if it is
/// incomplete.
///
/// # Errors
/// Fails with [`io::ErrorKind::InvalidData`] if the bytes are not RTSP, or if the message exceeds
/// 64 KiB.
pub fn parse(bytes: &[u8]) -> io::Result<Option<(Message<Vec<u8>>, usize)>> {
    let invalid = |reason| Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    if bytes.is_empty() {
        return Ok(None);
    }

    let parsed = match Message::parse(bytes) {
        Err(ParseError::Error) => parse_leniently(bytes),
        parsed => parsed,
    };
    match parsed {
        Ok(parsed) => Ok(Some(parsed)),
        // `MAX_MESSAGE_LEN` does not apply to an interleaved packet, because its 16-bit length
        // field already limits its size.
        Err(ParseError::Incomplete(_)) if bytes.len() < MAX_MESSAGE_LEN || bytes[0] == b'$' => {
            Ok(None)
        }
        Err(ParseError::Incomplete(_)) => invalid("the RTSP message is larger than 64 KiB"),
        Err(ParseError::Error) => invalid("the data is not an RTSP message"),
    }
}

/// Parses a message that MediaMTX accepts although it breaks the RFC: one with raw non-ASCII bytes
/// in the URL or in a header, or with a header name that is not a token. Such bytes are
/// percent-encoded, and such headers are dropped.
fn parse_leniently(bytes: &[u8]) -> Result<(Message<Vec<u8>>, usize), ParseError> {
    let first_line = bytes
        .split(|byte| *byte == b'\r')
        .next()
        .unwrap_or_default();
    let is_complete_line = first_line.len() < bytes.len();
    let has_url = first_line
        .windows(5)
        .any(|part| part.eq_ignore_ascii_case(b" rtsp"));
    if !first_line.ends_with(b" RTSP/1.0")
        && !first_line.starts_with(b"RTSP/1.0 ")
        && (is_complete_line || !has_url)
    {
        return Err(ParseError::Error);
    }

    let head_len = bytes
        .windows(4)
        .position(|part| part == b"\r\n\r\n")
        .ok_or(ParseError::Incomplete(None))?;
    let mut repaired = Vec::with_capacity(bytes.len());
    for (index, line) in bytes[..head_len]
        .split(|byte| *byte == b'\n')
        .map(<[u8]>::trim_ascii)
        .enumerate()
    {
        let name_len = line
            .iter()
            .take_while(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
            .count();
        if index == 0 || (name_len > 0 && line.get(name_len) == Some(&b':')) {
            for byte in line {
                match byte {
                    b' '..=b'~' => repaired.push(*byte),
                    _ => repaired.extend(format!("%{byte:02X}").bytes()),
                }
            }

            // Some cameras leave out the reason phrase, and with it the space after the status
            // code.
            if index == 0 && line.len() == b"RTSP/1.0 200".len() {
                repaired.push(b' ');
            }
            repaired.extend(b"\r\n");
        }
    }

    repaired.extend(b"\r\n");
    let repaired_head_len = repaired.len();
    let body = head_len + 4;
    repaired.extend(&bytes[body..]);
    let (message, length) = Message::parse(&repaired)?;
    Ok((message, body + length.saturating_sub(repaired_head_len)))
}

/// Parses the prefix of an interleaved packet. Returns the channel and the length of the packet
/// that follows the prefix, or `None` if `bytes` does not start with a complete prefix. The packet
/// itself may still be incomplete.
#[inline]
pub fn interleaved_prefix(bytes: &[u8]) -> Option<(u8, usize)> {
    let [b'$', channel, high, low, ..] = *bytes else {
        return None;
    };
    Some((channel, usize::from(u16::from_be_bytes([high, low]))))
}

/// Prefixes an RTP or RTCP packet of at most 65,535 bytes for sending on an interleaved channel.
pub fn interleave(channel: u8, packet: &[u8]) -> Vec<u8> {
    [
        &[b'$', channel],
        &(packet.len() as u16).to_be_bytes(),
        packet,
    ]
    .concat()
}

/// Gives access to header values as text.
pub trait Headers {
    fn text(&self, name: &HeaderName) -> Option<&str>;
}

impl<B> Headers for Request<B> {
    fn text(&self, name: &HeaderName) -> Option<&str> {
        self.header(name).map(|value| value.as_str())
    }
}

impl<B> Headers for Response<B> {
    fn text(&self, name: &HeaderName) -> Option<&str> {
        self.header(name).map(|value| value.as_str())
    }
}

/// Reads the RTP and RTCP channels from a `Transport` header such as
/// `RTP/AVP/TCP;unicast;interleaved=0-1`.
///
/// Returns `None` if the header offers no usable TCP transport, and `Some(None)` if it leaves the
/// channels to the server.
pub fn interleaved(transport: &str) -> Option<Option<(u8, u8)>> {
    let parameters = |offer| str::split(offer, ';').map(str::trim);
    let is_tcp = |offer: &&str| {
        offer
            .split(';')
            .any(|part| part.trim().eq_ignore_ascii_case("RTP/AVP/TCP"))
    };
    let offer = transport.split(',').find(is_tcp)?;
    let Some(channels) = parameters(offer).find_map(|part| part.strip_prefix("interleaved="))
    else {
        return Some(None);
    };

    let mut channels = channels
        .trim_matches('"')
        .split('-')
        .map(|channel| channel.trim().parse::<u8>().ok());
    let rtp = channels.next()??;
    Some(Some((rtp, channels.next().unwrap_or(rtp.checked_add(1))?)))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    async fn read_all(bytes: &[u8]) -> Vec<io::Result<Incoming>> {
        // The pipe delivers one byte at a time.
        let (mut to, from) = tokio::io::duplex(1);
        let bytes = bytes.to_vec();
        let writer = tokio::spawn(async move {
            let _ = to.write_all(&bytes).await;
        });
        let mut reader = MessageReader::new(from);
        let mut seen = Vec::new();
        loop {
            match reader.next().await {
                Ok(None) => break,
                Ok(Some(message)) => seen.push(Ok(message)),
                Err(error) => {
                    seen.push(Err(error));
                    break;
                }
            }
        }

        drop(reader);
        writer.await.unwrap();
        seen
    }

    #[tokio::test]
    async fn messages_and_packets_are_separated_when_bytes_arrive_one_by_one() {
        let seen =
            read_all(b"OPTIONS rtsp://a/b RTSP/1.0\r\nCSeq: 1\r\n\r\n$\x03\x00\x02hi\r\nRTSP/1.0 200 OK\r\n\r\n").await;
        assert!(
            matches!(&seen[0], Ok(Incoming::Request(request)) if request.text(&rtsp_types::headers::CSEQ) == Some("1"))
        );
        assert!(matches!(&seen[1], Ok(Incoming::Data { channel: 3, data }) if &data[..] == b"hi"));
        assert!(matches!(&seen[2], Ok(Incoming::Response(_))));
        assert_eq!(seen.len(), 3);
    }

    #[tokio::test]
    async fn requests_that_mediamtx_accepts_despite_the_rfc_are_parsed() {
        let odd =
            b"SET_PARAMETER rtsp://a/b?name=T\xfcr RTSP/1.0\r\nUser-Agent: Kamera \xe4\r\nX Odd : 1\r\nCSeq: 7\r\n\
            Content-Length: 2\r\n\r\nhi\0OPTIONS * RTSP/1.0\r\nCSeq: 8\r\n\r\n";
        let seen = read_all(odd).await;
        let [Ok(Incoming::Request(first)), Ok(Incoming::Request(second))] = &seen[..] else {
            panic!("{seen:?}")
        };

        assert_eq!(
            (first.request_uri().unwrap().query(), &first.body()[..]),
            (Some("name=T%FCr"), &b"hi"[..])
        );
        assert_eq!(
            [first, second].map(|request| request.text(&rtsp_types::headers::CSEQ)),
            [Some("7"), Some("8")]
        );
    }

    #[tokio::test]
    async fn garbage_ends_the_connection() {
        assert!(
            read_all(b"GET / nonsense\r\n\r\n")
                .await
                .pop()
                .unwrap()
                .is_err()
        );
        assert!(
            read_all(b"$\x00\xff\xff cut off")
                .await
                .pop()
                .unwrap()
                .is_err()
        );
    }

    #[tokio::test]
    async fn an_endless_header_is_refused() {
        let mut endless = b"OPTIONS rtsp://a/b RTSP/1.0\r\n".to_vec();
        endless.extend(std::iter::repeat_n(b"X: y\r\n", MAX_MESSAGE_LEN / 3).flatten());
        let mut reader = MessageReader::new(&endless[..]);
        assert!(reader.next().await.is_err());
        assert!(reader.buffer.capacity() < 4 * MAX_MESSAGE_LEN);
    }

    #[test]
    fn only_tcp_transports_are_taken() {
        assert_eq!(
            interleaved("RTP/AVP/TCP;unicast;interleaved=2-3"),
            Some(Some((2, 3)))
        );
        assert_eq!(
            interleaved("RTP/AVP;unicast;client_port=1-2,RTP/AVP/TCP;unicast"),
            Some(None)
        );
        assert_eq!(
            interleaved("unicast;RTP/AVP/TCP;interleaved=4"),
            Some(Some((4, 5)))
        );
        assert_eq!(interleaved("RTP/AVP;unicast;client_port=1-2"), None);
        assert_eq!(interleaved("RTP/AVP/TCP;interleaved=900-901"), None);
    }
}
