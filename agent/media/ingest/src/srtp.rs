//! Decrypts the packets of a camera that publishes SRTP inside its TLS connection, as a MediaMTX
//! that forwards to `rtsps://` does. Nodes receive plain RTP, so the camera can be held and moved
//! like any other, with or without TLS between nodes.
//!
//! The profile is `AES_CM_128_HMAC_SHA1_80` (RFC 3711). The authentication tags are removed without
//! being verified, because TLS already protects the integrity of the connection.

mod mikey;

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use aes::Aes128;
use bytes::{BufMut as _, BytesMut};
use ctr::Ctr128BE;
use ctr::cipher::{KeyIvInit as _, StreamCipher as _};
use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::message::{
    Headers as _, INTERLEAVED_PREFIX_LEN, interleaved, interleaved_prefix, parse,
};
use rtsp_types::{HeaderName, Method, Request, Response, headers};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

use self::mikey::MasterKey;

const SECURE_PROFILE: &str = "RTP/SAVP/TCP";
const PLAIN_PROFILE: &str = "RTP/AVP/TCP";

const TAG_BYTES: usize = 10;
const READ_SIZE: usize = 16 * 1024;

/// The maximum number of SSRCs per track. A track normally has one SSRC for each of its formats.
/// Packets with further SSRCs are dropped.
const MAX_SSRCS: usize = 256;

/// Key derivation labels of the encryption keys (RFC 3711, section 4.3). The label of the salt is
/// higher by two.
const RTP_LABEL: u8 = 0;
const RTCP_LABEL: u8 = 3;

pub(crate) fn key_mgmt() -> HeaderName {
    HeaderName::from_static_str("KeyMgmt").expect("the name is ASCII")
}

/// A SETUP request for SRTP over the RTSP connection.
pub(crate) struct SecureSetup {
    /// The same SETUP request, rewritten to ask for plain RTP. It is the one that is sent to the
    /// node.
    pub for_node: Request<Vec<u8>>,
    header: String,
    key: MasterKey,
}

impl SecureSetup {
    /// Parses a SETUP request for SRTP. Returns `None` for any other request, and if the key is not
    /// supported.
    pub(crate) fn from_request(request: &Request<Vec<u8>>) -> Option<Self> {
        let transport = request
            .text(&headers::TRANSPORT)
            .filter(|_| *request.method() == Method::Setup)?;
        let transport = transport
            .split(',')
            .next()?
            .trim()
            .strip_prefix(SECURE_PROFILE)?;
        let header = request.text(&key_mgmt())?.to_owned();
        let mut for_node = request.clone();
        for_node.insert_header(headers::TRANSPORT, format!("{PLAIN_PROFILE}{transport}"));
        for_node.remove_header(&key_mgmt());
        Some(Self {
            for_node,
            key: MasterKey::from_header(&header)?,
            header,
        })
    }

    /// Adds the track that the node accepted to `tracks`, and returns the response for the camera.
    pub(crate) fn accept(
        self,
        response: &Response<Vec<u8>>,
        tracks: &mut Vec<Track>,
    ) -> Option<Vec<u8>> {
        let transport = response.text(&headers::TRANSPORT)?;
        tracks.push(Track::new(interleaved(transport)??, &self.key));
        let mut response = response.clone();
        response.insert_header(
            headers::TRANSPORT,
            transport.replacen(PLAIN_PROFILE, SECURE_PROFILE, 1),
        );

        // The camera requires a key for the reverse direction. The balancer sends it no encrypted
        // packets, so the response can simply repeat the camera's own key.
        response.insert_header(key_mgmt(), self.header);
        let mut bytes = Vec::new();
        response.write(&mut bytes).ok().map(|()| bytes)
    }
}

/// A session key and its salt.
struct Cipher {
    key: [u8; 16],
    salt: [u8; 14],
}

impl Cipher {
    /// Derives the SRTP session key with this label from the master key (RFC 3711, section 4.3.1).
    fn derive(master: &MasterKey, label: u8) -> Self {
        let master = Self {
            key: master.key,
            salt: master.salt,
        };
        let mut derived = Self {
            key: [0; 16],
            salt: [0; 14],
        };
        master.apply(label.into(), 0, &mut derived.key);
        master.apply((label + 2).into(), 0, &mut derived.salt);
        derived
    }

    /// Applies the AES counter mode keystream of one packet (RFC 3711, section 4.1.1).
    fn apply(&self, ssrc: u32, index: u64, data: &mut [u8]) {
        let salt = self
            .salt
            .iter()
            .fold(0_u128, |salt, byte| salt << 8 | u128::from(*byte));
        let iv = (salt ^ u128::from(ssrc) << 48 ^ u128::from(index)) << 16;
        Ctr128BE::<Aes128>::new(&self.key.into(), &iv.to_be_bytes().into()).apply_keystream(data);
    }
}

/// The decryption state of one track.
pub(crate) struct Track {
    /// The interleaved channels for RTP and RTCP.
    channels: (u8, u8),
    rtp: Cipher,
    rtcp: Cipher,
    /// The length in bytes of each packet's trailer, which consists of the master key identifier
    /// and the authentication tag.
    trailer_bytes: usize,
    /// The rollover counter and the highest sequence number of each SSRC.
    positions: BTreeMap<u32, (u32, Option<u16>)>,
}

impl Track {
    fn new(channels: (u8, u8), key: &MasterKey) -> Self {
        Self {
            channels,
            rtp: Cipher::derive(key, RTP_LABEL),
            rtcp: Cipher::derive(key, RTCP_LABEL),
            trailer_bytes: key.mki_bytes + TAG_BYTES,
            positions: key
                .rollovers
                .iter()
                .map(|(ssrc, rollover)| (*ssrc, (*rollover, None)))
                .collect(),
        }
    }

    /// Decrypts a packet in place and returns its plain part, or `None` if the packet is malformed.
    fn decrypt<'a>(&mut self, channel: u8, packet: &'a mut [u8]) -> Option<&'a [u8]> {
        let length = packet.len().checked_sub(self.trailer_bytes)?;
        let packet = &mut packet[..length];
        let word =
            |packet: &[u8], at: usize| Some(u32::from_be_bytes(*packet.get(at..)?.first_chunk()?));
        if channel == self.channels.1 {
            // The last 32-bit word of an SRTCP packet holds the encryption flag and the packet
            // index (RFC 3711, section 3.4).
            let end = length.checked_sub(4)?;
            let ssrc = word(packet, 4)?;
            let index = word(packet, end)?;
            if index >> 31 == 1 {
                self.rtcp.apply(
                    ssrc,
                    u64::from(index & 0x7fff_ffff),
                    packet.get_mut(8..end)?,
                );
            }

            return Some(&packet[..end]);
        }

        let ssrc = word(packet, 8)?;
        let sequence = word(packet, 0)? as u16;
        let mut header = 12 + 4 * usize::from(packet[0] & 0x0f);
        if packet[0] & 0x10 != 0 {
            header += 4 + 4 * usize::from(word(packet, header)? as u16);
        }

        let index = self.index(ssrc, sequence)?;
        self.rtp.apply(ssrc, index, packet.get_mut(header..)?);
        Some(packet)
    }

    /// Returns a packet's SRTP index, which is its sequence number extended with the rollover
    /// counter (RFC 3711, section 3.3.1).
    fn index(&mut self, ssrc: u32, sequence: u16) -> Option<u64> {
        if self.positions.len() >= MAX_SSRCS && !self.positions.contains_key(&ssrc) {
            return None;
        }
        let (rollover, highest) = self.positions.entry(ssrc).or_default();
        let last = highest.unwrap_or(sequence);
        let step = sequence.wrapping_sub(last).cast_signed();
        let index = (u64::from(*rollover) << 16 | u64::from(last))
            .checked_add_signed(step.into())
            .unwrap_or(sequence.into());
        if step >= 0 {
            *rollover = (index >> 16) as u32;
            *highest = Some(sequence);
        }

        Some(index)
    }
}

/// A camera's connection from which SRTP is read as plain RTP. RTSP messages pass through
/// unchanged.
pub(crate) struct Decrypting {
    socket: Socket,
    tracks: Vec<Track>,
    received: BytesMut,
    plain: BytesMut,
}

impl std::fmt::Debug for Decrypting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Decrypting")
            .field("socket", &self.socket)
            .finish_non_exhaustive()
    }
}

impl Decrypting {
    /// Wraps a camera's socket so that reads return plain RTP. `received` holds the bytes that were
    /// already read from the socket.
    pub(crate) fn wrap(socket: Socket, tracks: Vec<Track>, received: BytesMut) -> Socket {
        Socket::Layered {
            over_tls: socket.is_encrypted(),
            stream: Box::new(Self {
                socket,
                tracks,
                received,
                plain: BytesMut::new(),
            }),
        }
    }

    /// Decrypts the next packet, or copies the next RTSP message, into the `plain` buffer. Returns
    /// `None` if it has not arrived completely.
    fn decrypt_next(&mut self) -> Option<()> {
        if let Some((channel, packet_len)) = interleaved_prefix(&self.received) {
            let length = INTERLEAVED_PREFIX_LEN + packet_len;
            let track = self
                .tracks
                .iter_mut()
                .find(|track| [track.channels.0, track.channels.1].contains(&channel));
            let mut frame =
                (self.received.len() >= length).then(|| self.received.split_to(length))?;
            if let Some(packet) =
                track.and_then(|track| track.decrypt(channel, &mut frame[INTERLEAVED_PREFIX_LEN..]))
            {
                self.plain.put_slice(&[b'$', channel]);
                self.plain.put_u16(packet.len() as u16);
                self.plain.put_slice(packet);
            }

            return Some(());
        }

        let length = match self.received[..] {
            [] | [b'$', ..] => return None,
            [first, ..] if !first.is_ascii_uppercase() => 1,
            _ => match parse(&self.received) {
                Ok(message) => message?.1,
                Err(_) => self
                    .received
                    .iter()
                    .take_while(|byte| **byte != b'$')
                    .count(),
            },
        };

        self.plain.put_slice(&self.received.split_to(length));
        Some(())
    }
}

impl AsyncRead for Decrypting {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            while this.decrypt_next().is_some() {}
            if !this.plain.is_empty() {
                buf.put_slice(&this.plain.split_to(buf.remaining().min(this.plain.len())));
                return Poll::Ready(Ok(()));
            }

            this.received.reserve(READ_SIZE);
            if ready!(poll_read_buf(
                Pin::new(&mut this.socket),
                cx,
                &mut this.received
            ))? == 0
            {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for Decrypting {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
pub(crate) mod tests;
