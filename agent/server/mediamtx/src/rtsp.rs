//! Sends single RTSP requests (RFC 2326) for probes, which need the exact response
//! to each. Framing and size limits are those of [`mtxfleet_rtsp::message`].

use std::io;

use bytes::BytesMut;
use mtxfleet_rtsp::message::read_raw;
use rtsp_types::Message;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

#[derive(Debug)]
pub struct Connection<S> {
    pub stream: S,
    /// The `CSeq` of the last request.
    cseq: u32,
    buffer: BytesMut,
}

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// The status line and headers as received. The parser escapes bytes that are not UTF-8, and a
    /// digest computed from an escaped realm would look like a wrong password.
    head: String,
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
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            cseq: 0,
            buffer: BytesMut::new(),
        }
    }

    /// Sends a request. Every line in `headers` must end with CRLF.
    pub(crate) async fn send(&mut self, method: &str, url: &str, headers: &str) -> io::Result<()> {
        self.cseq = self.cseq.wrapping_add(1);
        let request = format!(
            "{method} {url} RTSP/1.0\r\nCSeq: {}\r\nUser-Agent: mtxfleet\r\n{headers}\r\n",
            self.cseq
        );
        self.stream.write_all(request.as_bytes()).await
    }

    /// Sends a request and waits for the response. The caller must apply a timeout.
    ///
    /// # Errors
    /// Returns [`RequestError`], after which the connection must not be used again.
    pub async fn request(
        &mut self,
        method: &str,
        url: &str,
        headers: &str,
    ) -> Result<Response, RequestError> {
        self.send(method, url, headers).await?;
        loop {
            match read_raw(&mut self.stream, &mut self.buffer).await {
                Ok(Some((message, bytes))) => {
                    if let Some(response) = Response::from_message(message, &bytes) {
                        return Ok(response);
                    }
                }
                Ok(None) if self.buffer.is_empty() => {
                    return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
                }
                // TLS also reports its errors as invalid data, but then nothing has been buffered.
                Err(error)
                    if error.kind() != io::ErrorKind::InvalidData || self.buffer.is_empty() =>
                {
                    return Err(error.into());
                }
                Ok(None) | Err(_) => return Err(RequestError::NotRtsp),
            }
        }
    }
}

impl Response {
    /// Returns `None` if the message is not a response. `bytes` is the message as it was received.
    pub(crate) fn from_message(message: Message<Vec<u8>>, bytes: &[u8]) -> Option<Self> {
        let Message::Response(response) = message else {
            return None;
        };
        let head =
            String::from_utf8_lossy(&bytes[..bytes.len().saturating_sub(response.body().len())])
                .into_owned();
        Some(Self {
            status: response.status().into(),
            head,
            body: response.into_body(),
        })
    }

    pub(crate) fn headers(&self, name: &'static str) -> impl Iterator<Item = &str> {
        let headers = self.head.lines().filter_map(|line| line.split_once(':'));
        headers
            .filter(move |(known, _)| known.trim().eq_ignore_ascii_case(name))
            .map(|(_, value)| value.trim())
    }

    pub(crate) fn header(&self, name: &'static str) -> Option<&str> {
        self.headers(name).next()
    }

    /// Returns the session ID without its parameters.
    pub(crate) fn session(&self) -> Option<&str> {
        self.header("Session")?.split(';').next().map(str::trim)
    }
}
