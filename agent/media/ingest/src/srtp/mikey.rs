//! Reads the SRTP master key from the `KeyMgmt` header of a SETUP request (RFC 4567). Over TLS, the
//! header holds an unencrypted MIKEY message (RFC 3830).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// Payload types (RFC 3830, section 6.1).
const LAST_PAYLOAD: u8 = 0;
const KEMAC: u8 = 1;
const TIMESTAMP: u8 = 5;
const SECURITY_POLICY: u8 = 10;
const RAND: u8 = 11;

/// The security policy parameters that must have these values if present (section 6.10.1): AES-CM,
/// a 16-byte key, HMAC-SHA1, SRTP and SRTCP encrypted, SRTP authenticated, and a 10-byte tag.
/// MediaMTX supports the same profile and no other.
const REQUIRED_POLICY: [(u8, u8); 7] = [(0, 1), (1, 16), (2, 1), (7, 1), (8, 1), (10, 1), (11, 10)];

/// The MIKEY key type that is used directly as the SRTP master key (RFC 3830, section 6.13).
const TEK: u8 = 2;

/// The MIKEY key validity type that is followed by a master key identifier (RFC 3830, section
/// 6.13).
const VALIDITY_SPI: u8 = 1;

pub(crate) struct MasterKey {
    pub key: [u8; 16],
    pub salt: [u8; 14],
    /// Length of the master key identifier in each packet.
    pub mki_bytes: usize,
    /// The initial rollover counter of each SSRC.
    pub rollovers: Vec<(u32, u32)>,
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    /// Reads a field that starts with its length in one byte.
    fn short_field(&mut self) -> Option<&'a [u8]> {
        let length = self.u8()?;
        self.bytes(length.into())
    }

    /// Reads a field that starts with its length in two bytes.
    fn field(&mut self) -> Option<Self> {
        let length = u16::from_be_bytes(self.array()?);
        self.bytes(length.into()).map(Self)
    }
}

impl MasterKey {
    /// Returns `None` if the header is malformed or asks for another profile.
    pub(crate) fn from_header(header: &str) -> Option<Self> {
        let data = header
            .rsplit_once("data=")?
            .1
            .split(';')
            .next()?
            .trim()
            .trim_matches('"');
        Self::from_message(Reader(&STANDARD.decode(data).ok()?))
    }

    fn from_message(mut message: Reader<'_>) -> Option<Self> {
        let [1, _data_type, mut next, _prf, _, _, _, _, sessions, 0] = message.array()? else {
            return None;
        };
        let mut rollovers = Vec::new();
        for _ in 0..sessions {
            let _policy = message.u8()?;
            rollovers.push((message.u32()?, message.u32()?));
        }

        let mut key_data = None;
        while next != LAST_PAYLOAD {
            match std::mem::replace(&mut next, message.u8()?) {
                // The type 0 is an NTP timestamp of 8 bytes.
                TIMESTAMP if message.u8()? == 0 => _ = message.bytes(8)?,
                RAND => _ = message.short_field()?,
                SECURITY_POLICY => {
                    let [_number, _protocol] = message.array()?;
                    let mut parameters = message.field()?;
                    while let Some(kind) = parameters.u8() {
                        let value = parameters.short_field()?;
                        if REQUIRED_POLICY
                            .iter()
                            .any(|required| required.0 == kind && value != [required.1])
                        {
                            return None;
                        }
                    }
                }
                // The encryption algorithm before the key and the MAC algorithm after it must both
                // be NULL.
                KEMAC if message.u8()? == 0 => {
                    key_data = Some(message.field()?);
                    message.u8().filter(|mac| *mac == 0)?;
                }
                _ => return None,
            }
        }

        let mut key_data = key_data?;
        let [LAST_PAYLOAD, types] = key_data.array()? else {
            return None;
        };

        let mut secret = key_data
            .field()
            .filter(|secret| secret.0.len() == 30 && types >> 4 == TEK)?;
        let mki_bytes = if types & 0x0f == VALIDITY_SPI {
            key_data.short_field()?.len()
        } else {
            0
        };
        Some(Self {
            key: secret.array()?,
            salt: secret.array()?,
            mki_bytes,
            rollovers,
        })
    }
}
