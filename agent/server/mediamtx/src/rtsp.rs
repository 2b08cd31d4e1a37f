//! Requests of RTSP 1.0 (RFC 2326) and their answers. What comes is read with patience: cameras write odd headers.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Bytes of one answer, with the description of the stream.
const LONGEST: usize = 64 * 1024;

/// The `a=control` that names no track (RFC 2326 appendix C.1.1).
pub(crate) const WHOLE_STREAM: &str = "*";

#[derive(Debug)]
pub struct Connection<S> {
    pub stream: S,
    /// Of the last request.
    number: u32,
    buffer: Vec<u8>,
}

#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
pub enum Unanswered {
    #[error("the connection broke")]
    Broken(#[from] io::Error),
    #[error("what came is no answer of RTSP")]
    NotRtsp,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub const fn new(stream: S) -> Self {
        Self { stream, number: 0, buffer: Vec::new() }
    }

    /// Each of `headers` ends with a line break.
    pub(crate) async fn send(&mut self, method: &str, url: &str, headers: &str) -> io::Result<()> {
        self.number = self.number.wrapping_add(1);
        let request =
            format!("{method} {url} RTSP/1.0\r\nCSeq: {}\r\nUser-Agent: mtxfleet\r\n{headers}\r\n", self.number);
        self.stream.write_all(request.as_bytes()).await
    }

    /// Waits for the answer without a limit of its own.
    ///
    /// # Errors
    /// [`Unanswered`]; the connection is of no use then.
    pub async fn ask(&mut self, method: &str, url: &str, headers: &str) -> Result<Answer, Unanswered> {
        self.send(method, url, headers).await?;
        loop {
            if let Some((answer, length)) = Answer::parse(&self.buffer)? {
                self.buffer.drain(..length);
                return Ok(answer);
            }
            if self.stream.read_buf(&mut self.buffer).await? == 0 || self.buffer.len() > LONGEST {
                let closed = Unanswered::Broken(io::ErrorKind::UnexpectedEof.into());
                return Err(if self.buffer.is_empty() { closed } else { Unanswered::NotRtsp });
            }
        }
    }
}

impl Answer {
    /// The first answer in the buffer, and its length; `None` while it is not whole.
    pub(crate) fn parse(buffer: &[u8]) -> Result<Option<(Self, usize)>, Unanswered> {
        if buffer.iter().zip(b"RTSP/").any(|(came, expected)| came != expected) {
            return Err(Unanswered::NotRtsp);
        }
        let Some(end) = buffer.windows(4).position(|four| four == b"\r\n\r\n") else { return Ok(None) };
        let head = String::from_utf8_lossy(&buffer[..end]);
        let mut lines = head.split("\r\n");
        let status = lines.next().and_then(|line| line.split(' ').nth(1)?.parse().ok()).ok_or(Unanswered::NotRtsp)?;
        let pair =
            |line: &str| line.split_once(':').map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()));
        let mut answer = Self { status, headers: lines.filter_map(pair).collect(), body: Vec::new() };
        let length = answer.header("Content-Length").and_then(|length| length.parse().ok()).unwrap_or(0_usize);
        let begin = end + 4;
        let Some(body) = buffer.get(begin..begin.saturating_add(length)) else { return Ok(None) };
        answer.body = body.to_vec();
        Ok(Some((answer, begin + length)))
    }

    pub(crate) fn headers(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.headers.iter().filter(move |(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    pub(crate) fn header(&self, name: &'static str) -> Option<&str> {
        self.headers(name).next()
    }

    /// Without its parameters.
    pub(crate) fn session(&self) -> Option<&str> {
        self.header("Session")?.split(';').next().map(str::trim)
    }
}

/// Of the track with this `a=control` (RFC 2326 appendix C.1.1), in the stream at `base`.
pub(crate) fn track_url(base: &str, control: &str) -> String {
    match control {
        "" | WHOLE_STREAM => base.to_owned(),
        _ if control.starts_with("rtsp://") || control.starts_with("rtsps://") => control.to_owned(),
        _ => format!("{}/{control}", base.trim_end_matches('/')),
    }
}
