//! Tests of SRTP decryption.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

/// The master key and salt of RFC 3711, appendix B.3.
const MASTER: &str = "e1f97a0d3e018be0d64fa32c06de4139 0ec675ad498afeebb6960b3aabe6";

fn hex(text: &str) -> Vec<u8> {
    let digits = text.replace(' ', "");
    (0..digits.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap())
        .collect()
}

/// A MIKEY message with a header, a timestamp, a random value, a security policy and the key.
fn message() -> Vec<u8> {
    let header = "01 00 05 00 00000001 01 00  00 cafebabe 00000000";
    let timestamp = "0b 00 0000000000000001";
    let random = format!("0a 10 {}", "5a".repeat(16));
    hex(&format!(
        "{header} {timestamp} {random} 01 00 00 0006 000101 010110  00 00 0022 00 20 001e \
         {MASTER} 00"
    ))
}

fn header(message: &[u8]) -> String {
    format!(
        "prot=mikey;uri=\"rtsps://lb/cam1\";data=\"{}\"",
        STANDARD.encode(message)
    )
}

pub(crate) fn key_mgmt_header() -> String {
    header(&message())
}

fn track() -> Track {
    Track::new((0, 1), &MasterKey::from_header(&key_mgmt_header()).unwrap())
}

/// Returns an interleaved RTP packet, first encrypted and then plain.
pub(crate) fn packet(index: u64) -> (Vec<u8>, Vec<u8>) {
    let plain = hex(&format!(
        "800f {:04x} decafbad cafebabe {}",
        index as u16,
        "ab".repeat(16)
    ));
    let mut encrypted = plain.clone();
    track().rtp.apply(0xcafe_babe, index, &mut encrypted[12..]);
    (
        [&[b'$', 0, 0, 38][..], &encrypted, &[0; TAG_BYTES]].concat(),
        [&[b'$', 0, 0, 28][..], &plain].concat(),
    )
}

#[test]
fn key_derivation_and_keystream_match_the_rfc() {
    let derived = track().rtp;
    assert_eq!(derived.key[..], hex("c61e7a93744f39ee10734afe3ff7a087"));
    assert_eq!(derived.salt[..], hex("30cbbc08863d8c85d49db34a9ae1"));

    // The test vector of RFC 3711, appendix B.2.
    let key = hex("2b7e151628aed2a6abf7158809cf4f3c");
    let salt = hex("f0f1f2f3f4f5f6f7f8f9fafbfcfd");
    let mut keystream = [0; 16];
    Cipher {
        key: key.try_into().unwrap(),
        salt: salt.try_into().unwrap(),
    }
    .apply(0, 0, &mut keystream);
    assert_eq!(keystream[..], hex("e03ead0935c95e80e166b16dd92b4eb4"));
}

#[test]
fn truncated_input_is_rejected() {
    let message = message();
    assert!(
        (0..message.len())
            .all(|length| MasterKey::from_header(&header(&message[..length])).is_none())
    );

    for length in 0..12 + TAG_BYTES {
        assert!(
            [0, 1]
                .into_iter()
                .all(|channel| track().decrypt(channel, &mut vec![0xff; length]).is_none()),
            "{length}"
        );
    }
}

#[tokio::test]
async fn packets_are_decrypted_across_a_sequence_number_rollover_and_requests_pass_through() {
    let request = b"OPTIONS rtsps://lb/cam1 RTSP/1.0\r\nCSeq: 9\r\n\r\n".to_vec();
    let mut items = [0xfffe, 0x1_0000, 0xffff, 0x1_0001].map(packet).to_vec();
    items.insert(2, (request.clone(), request));
    let (sent, expected): (Vec<_>, Vec<_>) = items.into_iter().unzip();

    // The small buffer splits every packet over several reads.
    let (mut camera, socket) = tokio::io::duplex(7);
    tokio::spawn(async move { camera.write_all(&sent.concat()).await });
    let mut read = Vec::new();
    Decrypting::wrap(Socket::plaintext(socket), vec![track()], BytesMut::new())
        .read_to_end(&mut read)
        .await
        .unwrap();

    assert_eq!(read, expected.concat());
}
