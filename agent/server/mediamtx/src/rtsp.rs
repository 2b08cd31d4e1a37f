//! A minimal RTSP 1.0 client (RFC 2326) for probes and warm readers. The response parser is lenient, because cameras
//! send malformed headers.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The size limit for one response, including its SDP.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// The `a=control` value that refers to the whole stream (RFC 2326, appendix C.1.1).
pub(crate) const WHOLE_STREAM: &str = "*";

#[derive(Debug)]
pub struct Connection<S> {
    pub stream: S,
    /// The `CSeq` of the last request.
    cseq: u32,
    buffer: Vec<u8>,
}

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("the connection broke")]
    Broken(#[from] io::Error),
    #[error("the response is not RTSP")]
    NotRtsp,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub const fn new(stream: S) -> Self {
        Self { stream, cseq: 0, buffer: Vec::new() }
    }

    /// Sends a request. Every line in `headers` must end with CRLF.
    pub(crate) async fn send(&mut self, method: &str, url: &str, headers: &str) -> io::Result<()> {
        self.cseq = self.cseq.wrapping_add(1);
        let request =
            format!("{method} {url} RTSP/1.0\r\nCSeq: {}\r\nUser-Agent: mtxfleet\r\n{headers}\r\n", self.cseq);
        self.stream.write_all(request.as_bytes()).await
    }

    /// Sends a request and waits for the response. The caller must apply a timeout.
    ///
    /// # Errors
    /// Returns [`RequestError`], after which the connection must not be used again.
    pub async fn request(&mut self, method: &str, url: &str, headers: &str) -> Result<Response, RequestError> {
        self.send(method, url, headers).await?;
        loop {
            if let Some((response, length)) = Response::parse(&self.buffer)? {
                self.buffer.drain(..length);
                return Ok(response);
            }
            if self.stream.read_buf(&mut self.buffer).await? == 0 || self.buffer.len() > MAX_RESPONSE_BYTES {
                let closed = RequestError::Broken(io::ErrorKind::UnexpectedEof.into());
                return Err(if self.buffer.is_empty() { closed } else { RequestError::NotRtsp });
            }
        }
    }
}

impl Response {
    /// Parses the first response in the buffer and returns it with its length, or `None` if it is incomplete.
    pub(crate) fn parse(buffer: &[u8]) -> Result<Option<(Self, usize)>, RequestError> {
        if buffer.iter().zip(b"RTSP/").any(|(came, expected)| came != expected) {
            return Err(RequestError::NotRtsp);
        }
        let Some(end) = buffer.windows(4).position(|four| four == b"\r\n\r\n") else { return Ok(None) };
        let head = String::from_utf8_lossy(&buffer[..end]);
        let mut lines = head.split("\r\n");
        let status = lines.next().and_then(|line| line.split(' ').nth(1)?.parse().ok()).ok_or(RequestError::NotRtsp)?;
        let pair =
            |line: &str| line.split_once(':').map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()));
        let mut response = Self { status, headers: lines.filter_map(pair).collect(), body: Vec::new() };
        let length = response.header("Content-Length").and_then(|length| length.parse().ok()).unwrap_or(0_usize);
        let begin = end + 4;
        let Some(body) = buffer.get(begin..begin.saturating_add(length)) else { return Ok(None) };
        response.body = body.to_vec();
        Ok(Some((response, begin + length)))
    }

    pub(crate) fn headers(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.headers.iter().filter(move |(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    pub(crate) fn header(&self, name: &'static str) -> Option<&str> {
        self.headers(name).next()
    }

    /// Returns the session ID without its parameters.
    pub(crate) fn session(&self) -> Option<&str> {
        self.header("Session")?.split(';').next().map(str::trim)
    }
}

/// Resolves a track's `a=control` value against the stream's `base` URL (RFC 2326, appendix C.1.1).
pub(crate) fn track_url(base: &str, control: &str) -> String {
    match control {
        "" | WHOLE_STREAM => base.to_owned(),
        _ if control.starts_with("rtsp://") || control.starts_with("rtsps://") => control.to_owned(),
        _ => format!("{}/{control}", base.trim_end_matches('/')),
    }
}
