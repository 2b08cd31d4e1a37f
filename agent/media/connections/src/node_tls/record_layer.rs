//! The TLS 1.3 record layer (RFC 8446, section 5) for a connection that rustls has established and
//! verified. Its whole state can be serialized. It supports application data, key updates and
//! alerts, and ignores session tickets.
//!
//! A protocol error ends the connection permanently. Otherwise a caller that read again would skip
//! the damaged record.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use mtxfleet_rtsp::Duplex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::io::{poll_read_buf, poll_write_buf};

use super::keys::{Cipher, Direction, invalid};

const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;
const MAX_PLAINTEXT_BYTES: usize = 1 << 14;
const MAX_CIPHERTEXT_BYTES: usize = MAX_PLAINTEXT_BYTES + 256;

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;

const NEW_SESSION_TICKET: u8 = 4;
const KEY_UPDATE: u8 = 24;

const WARNING: u8 = 1;
const FATAL: u8 = 2;

const CLOSE_NOTIFY: u8 = 0;
const UNEXPECTED_MESSAGE: u8 = 10;
const BAD_RECORD_MAC: u8 = 20;
const RECORD_OVERFLOW: u8 = 22;
const INTERNAL_ERROR: u8 = 80;
const USER_CANCELED: u8 = 90;

/// The number of TLS records after which the key is updated. AES-GCM may protect at most 2^24.5
/// records with one key (RFC 8446, section 5.5).
pub(super) const MAX_RECORDS_PER_KEY: u64 = 1 << 23;

/// Everything that another process needs, besides the socket, to continue a TLS connection. It
/// contains secrets.
///
/// Only one holder of this state may ever write to the connection. Two would encrypt different
/// records with one nonce.
#[derive(Serialize, Deserialize)]
pub struct TlsSnapshot {
    pub(super) send: Direction,
    pub(super) receive: Direction,
    /// Ciphertext that has been read from the socket but not decrypted.
    pub(super) received: Vec<u8>,
    /// Decrypted data that the application has not read.
    pub(super) plaintext: Vec<u8>,
    /// Ciphertext that has not been written to the socket.
    pub(super) unsent: Vec<u8>,
    #[serde(default)]
    pub(super) flags: Flags,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Flags {
    pub is_read_closed: bool,
    pub is_write_closed: bool,
    /// Whether the node has asked for a TLS key update that has not been sent yet. One update
    /// before the next data answers any number of requests.
    pub owes_key_update: bool,
}

impl std::fmt::Debug for TlsSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsSnapshot").finish_non_exhaustive()
    }
}

/// A protocol error, with the alert to send to the node. An alert from the node gets no reply.
struct Violation(Option<u8>, String);

impl Violation {
    fn new(alert: u8, why: &str) -> Self {
        Self(Some(alert), why.to_owned())
    }
}

pub(crate) struct RecordLayer<T = TcpStream> {
    pub(super) tcp: T,
    send: Cipher,
    receive: Cipher,
    received: BytesMut,
    plaintext: BytesMut,
    unsent: BytesMut,
    flags: Flags,
    /// The error that ended the connection.
    failure: Option<String>,
}

impl std::fmt::Debug for RecordLayer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecordLayer")
            .field("tcp", &self.tcp)
            .finish_non_exhaustive()
    }
}

/// Returns the length of the record at the start of `bytes`, including its header, if the record is
/// complete.
pub(super) fn record_length(bytes: &[u8]) -> Option<usize> {
    announced_length(bytes)
        .map(|length| HEADER_BYTES + length)
        .filter(|length| *length <= bytes.len())
}

fn announced_length(bytes: &[u8]) -> Option<usize> {
    let [_, _, _, high, low, ..] = bytes else {
        return None;
    };
    Some(usize::from(u16::from_be_bytes([*high, *low])))
}

impl<T: Duplex> RecordLayer<T> {
    pub(super) fn new(tcp: T, snapshot: TlsSnapshot) -> io::Result<Self> {
        Ok(Self {
            tcp,
            send: Cipher::new(snapshot.send)?,
            receive: Cipher::new(snapshot.receive)?,
            received: snapshot.received[..].into(),
            plaintext: snapshot.plaintext[..].into(),
            unsent: snapshot.unsent[..].into(),
            flags: snapshot.flags,
            failure: None,
        })
    }

    pub(super) fn snapshot(&self) -> io::Result<TlsSnapshot> {
        self.check_usable()?;
        Ok(TlsSnapshot {
            send: self.send.direction().clone(),
            receive: self.receive.direction().clone(),
            received: self.received.to_vec(),
            plaintext: self.plaintext.to_vec(),
            unsent: self.unsent.to_vec(),
            flags: self.flags,
        })
    }

    fn check_usable(&self) -> io::Result<()> {
        self.failure
            .as_deref()
            .map_or(Ok(()), |why| Err(invalid(why)))
    }

    /// Encrypts as much of `slices` as fits into one record, and returns the number of bytes used.
    pub(super) fn seal(&mut self, content_type: u8, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let length = slices
            .iter()
            .map(|slice| slice.len())
            .sum::<usize>()
            .min(MAX_PLAINTEXT_BYTES);
        let [high, low] = ((length + 1 + TAG_BYTES) as u16).to_be_bytes();
        let header = [APPLICATION_DATA, 3, 3, high, low];
        self.unsent.extend_from_slice(&header);

        let start = self.unsent.len();
        for slice in slices {
            let room = start + length - self.unsent.len();
            self.unsent
                .extend_from_slice(&slice[..slice.len().min(room)]);
        }

        self.unsent.extend_from_slice(&[content_type]);
        match self.send.seal(&header, &mut self.unsent[start..]) {
            Ok(tag) => self.unsent.extend_from_slice(tag.as_ref()),
            Err(error) => {
                // The content is still unencrypted, and must never reach the socket.
                self.unsent.truncate(start - HEADER_BYTES);
                return Err(error);
            }
        }
        Ok(length)
    }

    pub(super) fn update_send_key(&mut self) -> io::Result<()> {
        self.seal(HANDSHAKE, &[IoSlice::new(&[KEY_UPDATE, 0, 0, 1, 0])])?;
        self.flags.owes_key_update = false;
        self.send.update_key()
    }

    /// Decrypts the next record. Returns false if it has not arrived completely.
    fn open_next(&mut self) -> Result<bool, Violation> {
        if self
            .received
            .first()
            .is_some_and(|content_type| *content_type != APPLICATION_DATA)
        {
            return Err(Violation::new(
                UNEXPECTED_MESSAGE,
                "a record is not encrypted",
            ));
        }
        if announced_length(&self.received).is_some_and(|length| length > MAX_CIPHERTEXT_BYTES) {
            return Err(Violation::new(RECORD_OVERFLOW, "a record is too long"));
        }
        let Some(length) = record_length(&self.received) else {
            return Ok(false);
        };

        let mut record = self.received.split_to(length);
        let header = record.split_to(HEADER_BYTES);
        let opened = self.receive.open(&header, &mut record);
        let opened = opened
            .ok_or_else(|| Violation::new(BAD_RECORD_MAC, "a record failed authentication"))?;
        if opened.len() > MAX_PLAINTEXT_BYTES + 1 {
            return Err(Violation::new(RECORD_OVERFLOW, "a record is too long"));
        }

        // The content type is the last byte before the padding.
        let content = opened
            .iter()
            .rposition(|byte| *byte != 0)
            .map(|end| (opened[end], &opened[..end]));
        match content {
            Some((APPLICATION_DATA, data)) => self.plaintext.extend_from_slice(data),
            Some((HANDSHAKE, messages @ [_, ..])) => self.process_handshake(messages)?,
            Some((ALERT, [_, CLOSE_NOTIFY])) => self.flags.is_read_closed = true,
            // Ignore a `user_canceled` alert, because a `close_notify` follows it.
            Some((ALERT, [_, USER_CANCELED])) => {}
            Some((ALERT, [_, code])) => {
                return Err(Violation(None, format!("the node sent alert {code}")));
            }
            _ => return Err(Violation::new(UNEXPECTED_MESSAGE, "unexpected record")),
        }

        Ok(true)
    }

    /// Processes the TLS handshake messages that arrive after the handshake: key updates and
    /// session tickets.
    ///
    /// A message that spans several records is rejected. Only a session ticket could be long
    /// enough, and those of MediaMTX are a few hundred bytes.
    fn process_handshake(&mut self, mut messages: &[u8]) -> Result<(), Violation> {
        loop {
            messages = match messages {
                [] => return Ok(()),
                [KEY_UPDATE, 0, 0, 1, is_requested @ (0 | 1)] => {
                    self.flags.owes_key_update |= *is_requested == 1;
                    return self
                        .receive
                        .update_key()
                        .map_err(|_| Violation::new(INTERNAL_ERROR, "cannot derive a key"));
                }
                [NEW_SESSION_TICKET, 0, high, low, rest @ ..] => {
                    let rest = rest.get(usize::from(u16::from_be_bytes([*high, *low]))..);
                    rest.ok_or_else(|| {
                        Violation::new(UNEXPECTED_MESSAGE, "a session ticket spans several records")
                    })?
                }
                _ => {
                    return Err(Violation::new(
                        UNEXPECTED_MESSAGE,
                        "unexpected handshake message",
                    ));
                }
            };
        }
    }

    /// Ends the connection. The alert is sent only if the socket has room for it.
    fn fail(&mut self, cx: &mut Context<'_>, Violation(alert, why): Violation) -> io::Error {
        if let Some(alert) = alert.filter(|_| !self.flags.is_write_closed) {
            _ = self.seal(ALERT, &[IoSlice::new(&[FATAL, alert])]);
            _ = self.poll_send(cx);
        }
        invalid(self.failure.insert(why))
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_usable()?;
        while !self.unsent.is_empty() {
            if ready!(poll_write_buf(
                Pin::new(&mut self.tcp),
                cx,
                &mut self.unsent
            ))? == 0
            {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: Duplex> AsyncRead for RecordLayer<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_usable()?;
        while this.plaintext.is_empty() && !this.flags.is_read_closed {
            if this
                .open_next()
                .map_err(|violation| this.fail(cx, violation))?
            {
                continue;
            }

            this.received.reserve(MAX_PLAINTEXT_BYTES);
            // Without a `close_notify`, the end of the data may be a truncation.
            if ready!(poll_read_buf(
                Pin::new(&mut this.tcp),
                cx,
                &mut this.received
            ))? == 0
            {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }

        let length = this.plaintext.len().min(buffer.remaining());
        buffer.put_slice(&this.plaintext[..length]);
        this.plaintext.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<T: Duplex> AsyncWrite for RecordLayer<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.flags.is_write_closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }

        ready!(this.poll_send(cx))?;
        if slices.iter().all(|slice| slice.is_empty()) {
            return Poll::Ready(Ok(0));
        }

        if this.flags.owes_key_update || this.send.direction().sequence >= MAX_RECORDS_PER_KEY {
            this.update_send_key()?;
        }
        let length = this.seal(APPLICATION_DATA, slices)?;

        // If the socket is full, the next write or flush sends the rest.
        _ = this.poll_send(cx)?;
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_send(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_usable()?;
        if !std::mem::replace(&mut this.flags.is_write_closed, true) {
            this.seal(ALERT, &[IoSlice::new(&[WARNING, CLOSE_NOTIFY])])?;
        }
        ready!(this.poll_send(cx))?;
        Pin::new(&mut this.tcp).poll_shutdown(cx)
    }
}
