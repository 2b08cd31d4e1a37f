//! The TLS 1.3 record layer (RFC 8446, section 5) for a connection that rustls has established and verified. Its whole
//! state can be serialized. It supports application data, key updates and alerts, and ignores session tickets.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use ring::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::io::{poll_read_buf, poll_write_buf};

const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;
const MAX_PLAINTEXT_BYTES: usize = 1 << 14;

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;

const NEW_SESSION_TICKET: u8 = 4;
const KEY_UPDATE: u8 = 24;
const CLOSE_NOTIFY: u8 = 0;

/// AES-GCM may protect 2^24.5 records with one key (RFC 8446, section 5.5).
const MAX_RECORDS_PER_KEY: u64 = 1 << 23;

/// Bounds the search for the current secret. At the highest bit rates, rustls updates its key a few times per day.
const MAX_KEY_UPDATES: usize = 100_000;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Suite {
    Aes128Gcm,
    Aes256Gcm,
    Chacha20Poly1305,
}

/// The traffic secret and the next record number of one direction.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Direction {
    suite: Suite,
    secret: Vec<u8>,
    pub sequence: u64,
}

/// Everything that another process needs, besides the socket, to continue a TLS connection. It contains secrets.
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
}

impl std::fmt::Debug for TlsSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsSnapshot").finish_non_exhaustive()
    }
}

struct OutputLength(usize);

impl hkdf::KeyType for OutputLength {
    fn len(&self) -> usize {
        self.0
    }
}

impl Direction {
    /// Applies key updates to the connection's first secret until it yields the `iv` that is in use.
    pub(super) fn find(suite: Suite, secret: Vec<u8>, iv: &[u8], sequence: u64) -> io::Result<Self> {
        let mut direction = Self { suite, secret, sequence };
        for _ in 0..MAX_KEY_UPDATES {
            if direction.expand("iv", NONCE_LEN)? == iv {
                return Ok(Self { sequence, ..direction });
            }
            direction = direction.updated()?;
        }
        Err(invalid("the traffic secret is unknown"))
    }

    /// RFC 8446, section 7.2.
    fn updated(&self) -> io::Result<Self> {
        Ok(Self { suite: self.suite, secret: self.expand("traffic upd", self.secret.len())?, sequence: 0 })
    }

    /// `HKDF-Expand-Label` with an empty context (RFC 8446, section 7.1).
    fn expand(&self, label: &str, length: usize) -> io::Result<Vec<u8>> {
        let hash = if matches!(self.suite, Suite::Aes256Gcm) { hkdf::HKDF_SHA384 } else { hkdf::HKDF_SHA256 };
        let label = format!("tls13 {label}");
        let info: [&[u8]; 4] = [&(length as u16).to_be_bytes(), &[label.len() as u8], label.as_bytes(), &[0]];
        let (secret, mut output) = (hkdf::Prk::new_less_safe(hash, &self.secret), vec![0; length]);
        let expanded = secret.expand(&info, OutputLength(length)).and_then(|material| material.fill(&mut output));
        expanded.map(|()| output).map_err(|_| invalid("cannot derive a key"))
    }
}

struct Cipher {
    direction: Direction,
    key: LessSafeKey,
    iv: Vec<u8>,
}

impl Cipher {
    fn new(direction: Direction) -> io::Result<Self> {
        let algorithm = match direction.suite {
            Suite::Aes128Gcm => &aead::AES_128_GCM,
            Suite::Aes256Gcm => &aead::AES_256_GCM,
            Suite::Chacha20Poly1305 => &aead::CHACHA20_POLY1305,
        };
        let key = UnboundKey::new(algorithm, &direction.expand("key", algorithm.key_len())?);
        let key = LessSafeKey::new(key.map_err(|_| invalid("cannot derive a key"))?);
        Ok(Self { key, iv: direction.expand("iv", NONCE_LEN)?, direction })
    }

    /// RFC 8446, section 5.3.
    fn next_nonce(&mut self) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[NONCE_LEN - 8..].copy_from_slice(&self.direction.sequence.to_be_bytes());
        nonce.iter_mut().zip(&self.iv).for_each(|(byte, iv)| *byte ^= iv);
        self.direction.sequence += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

pub(crate) struct RecordLayer {
    pub(super) tcp: TcpStream,
    send: Cipher,
    receive: Cipher,
    received: BytesMut,
    plaintext: BytesMut,
    unsent: BytesMut,
    is_read_closed: bool,
    is_write_closed: bool,
}

impl std::fmt::Debug for RecordLayer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecordLayer").field("tcp", &self.tcp).finish_non_exhaustive()
    }
}

/// Returns the length of the record at the start of `bytes`, including its header, if the record is complete.
pub(super) fn record_length(bytes: &[u8]) -> Option<usize> {
    let [_, _, _, high, low, ..] = bytes else { return None };
    Some(HEADER_BYTES + usize::from(u16::from_be_bytes([*high, *low]))).filter(|length| *length <= bytes.len())
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("TLS connection to the node: {why}"))
}

impl RecordLayer {
    pub(super) fn new(tcp: TcpStream, snapshot: TlsSnapshot) -> io::Result<Self> {
        Ok(Self {
            tcp,
            send: Cipher::new(snapshot.send)?,
            receive: Cipher::new(snapshot.receive)?,
            received: snapshot.received[..].into(),
            plaintext: snapshot.plaintext[..].into(),
            unsent: snapshot.unsent[..].into(),
            is_read_closed: false,
            is_write_closed: false,
        })
    }

    pub(super) fn snapshot(&self) -> TlsSnapshot {
        TlsSnapshot {
            send: self.send.direction.clone(),
            receive: self.receive.direction.clone(),
            received: self.received.to_vec(),
            plaintext: self.plaintext.to_vec(),
            unsent: self.unsent.to_vec(),
        }
    }

    /// Encrypts as much of `slices` as fits into one record, and returns the number of bytes used.
    fn seal(&mut self, content_type: u8, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let length = slices.iter().map(|slice| slice.len()).sum::<usize>().min(MAX_PLAINTEXT_BYTES);
        let [high, low] = ((length + 1 + TAG_BYTES) as u16).to_be_bytes();
        let header = [APPLICATION_DATA, 3, 3, high, low];
        self.unsent.extend_from_slice(&header);
        let start = self.unsent.len();
        for slice in slices {
            let room = start + length - self.unsent.len();
            self.unsent.extend_from_slice(&slice[..slice.len().min(room)]);
        }
        self.unsent.extend_from_slice(&[content_type]);
        let nonce = self.send.next_nonce();
        let tag = self.send.key.seal_in_place_separate_tag(nonce, Aad::from(header), &mut self.unsent[start..]);
        self.unsent.extend_from_slice(tag.map_err(|_| invalid("cannot encrypt a record"))?.as_ref());
        Ok(length)
    }

    pub(super) fn update_send_key(&mut self) -> io::Result<()> {
        self.seal(HANDSHAKE, &[IoSlice::new(&[KEY_UPDATE, 0, 0, 1, 0])])?;
        self.send = Cipher::new(self.send.direction.updated()?)?;
        Ok(())
    }

    fn open(&mut self, mut record: BytesMut) -> io::Result<()> {
        let (header, nonce) = (record.split_to(HEADER_BYTES), self.receive.next_nonce());
        let opened = self.receive.key.open_in_place(nonce, Aad::from(&header[..]), &mut record);
        let opened = opened.map_err(|_| invalid("a record failed authentication"))?;
        // The content type is the last byte before the padding.
        let end = opened.iter().rposition(|byte| *byte != 0).ok_or_else(|| invalid("a record has no content type"))?;
        match (opened[end], &opened[..end]) {
            (APPLICATION_DATA, data) => self.plaintext.extend_from_slice(data),
            (HANDSHAKE, messages) => self.process_handshake(messages)?,
            (ALERT, [_, CLOSE_NOTIFY]) => self.is_read_closed = true,
            (ALERT, [_, code]) => return Err(invalid(&format!("the node sent alert {code}"))),
            _ => return Err(invalid("unexpected record")),
        }
        Ok(())
    }

    fn process_handshake(&mut self, mut messages: &[u8]) -> io::Result<()> {
        loop {
            messages = match messages {
                [] => return Ok(()),
                [KEY_UPDATE, 0, 0, 1, is_requested @ (0 | 1)] => {
                    self.receive = Cipher::new(self.receive.direction.updated()?)?;
                    return if *is_requested == 1 { self.update_send_key() } else { Ok(()) };
                }
                [NEW_SESSION_TICKET, 0, high, low, rest @ ..] => {
                    let rest = rest.get(usize::from(u16::from_be_bytes([*high, *low]))..);
                    rest.ok_or_else(|| invalid("a session ticket spans several records"))?
                }
                _ => return Err(invalid("unexpected handshake message")),
            };
        }
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            if ready!(poll_write_buf(Pin::new(&mut self.tcp), cx, &mut self.unsent))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for RecordLayer {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.plaintext.is_empty() && !this.is_read_closed {
            if let Some(length) = record_length(&this.received) {
                let record = this.received.split_to(length);
                this.open(record)?;
                continue;
            }
            this.received.reserve(MAX_PLAINTEXT_BYTES);
            if ready!(poll_read_buf(Pin::new(&mut this.tcp), cx, &mut this.received))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }
        let length = this.plaintext.len().min(buffer.remaining());
        buffer.put_slice(&this.plaintext[..length]);
        this.plaintext.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for RecordLayer {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_send(cx))?;
        if this.send.direction.sequence >= MAX_RECORDS_PER_KEY {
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
        if !std::mem::replace(&mut this.is_write_closed, true) {
            this.seal(ALERT, &[IoSlice::new(&[1, CLOSE_NOTIFY])])?;
        }
        ready!(this.poll_send(cx))?;
        Pin::new(&mut this.tcp).poll_shutdown(cx)
    }
}
