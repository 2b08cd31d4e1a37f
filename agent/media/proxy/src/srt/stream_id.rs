//! Reads and extends the stream ID in an SRT conclusion. Its two formats are those of MediaMTX
//! (`internal/servers/srt/streamid.go`, v1.20.1).

use std::io;
use std::ops::Range;

use super::HANDSHAKE_BYTES;

const STREAM_ID_EXTENSION: u16 = 5;
const MAX_ID_BYTES: usize = 512;

#[derive(Default)]
pub(super) struct StreamId {
    pub publishes: bool,
    pub stream: String,
    user: String,
    password: String,
    query: String,
}

impl StreamId {
    pub(super) fn from_conclusion(conclusion: &[u8]) -> Option<Self> {
        let text = String::from_utf8(reverse_words(&conclusion[position(conclusion)?])).ok()?;
        let text = text.trim_end_matches('\0');
        let parts: Vec<&str> = match text.strip_prefix("#!::") {
            Some(pairs) => {
                let value = |key| pairs.rsplit(',').find_map(|pair| pair.strip_prefix(key));
                ["m=", "r=", "u=", "s="]
                    .map(|key| value(key).unwrap_or_default())
                    .into()
            }
            None => text.trim_end_matches("#feedbackplay").split(':').collect(),
        };
        let [stream, user, password, query] = match parts[1..] {
            [stream] => [stream, "", "", ""],
            [stream, query] => [stream, "", "", query],
            [stream, user, password] => [stream, user, password, ""],
            [stream, user, password, query] => [stream, user, password, query],
            _ => return None,
        }
        .map(str::to_owned);
        Some(Self {
            publishes: parts[0] == "publish",
            stream,
            user,
            password,
            query,
        })
    }

    /// Returns the ID in the one format that has a query, unless it does not fit that format.
    fn with_parameter(&self, parameter: &str) -> Option<String> {
        let Self {
            stream,
            user,
            password,
            query,
            ..
        } = self;
        let action = if self.publishes { "publish" } else { "read" };
        let separator = if query.is_empty() { "" } else { "&" };
        let text = format!("{action}:{stream}:{user}:{password}:{query}{separator}{parameter}");
        (text.len() <= MAX_ID_BYTES && text.split(':').count() == 5).then_some(text)
    }
}

/// Appends a parameter to the query. An ID that cannot take it stays as it is.
///
/// # Errors
/// Fails if the ID is invalid or already has a proof, which could be that of another caller.
pub(super) fn add_parameter(conclusion: &mut Vec<u8>, parameter: &str) -> io::Result<()> {
    let (id, old) = StreamId::from_conclusion(conclusion)
        .filter(|id| !id.query.split('&').any(mtxfleet_tls::proof::is_proof))
        .zip(position(conclusion))
        .ok_or_else(|| io::Error::other("the stream ID is invalid"))?;
    if let Some(text) = id.with_parameter(parameter) {
        conclusion.splice(old.start - size_of::<u16>()..old.end, encode(&text));
    }
    Ok(())
}

/// Finds the content of the extension. If there are several, the last one counts.
fn position(conclusion: &[u8]) -> Option<Range<usize>> {
    let mut found = None;
    let mut at = HANDSHAKE_BYTES;
    while let Some(&[a, b, c, d]) = conclusion.get(at..)?.first_chunk() {
        let start = at + 4;
        at = start + 4 * usize::from(u16::from_be_bytes([c, d]));
        if u16::from_be_bytes([a, b]) == STREAM_ID_EXTENSION {
            found = Some(start..at);
        }
    }
    found
}

/// Returns the length and the content of the extension.
fn encode(text: &str) -> Vec<u8> {
    let words = text.len().div_ceil(4);
    let mut padded = text.as_bytes().to_vec();
    padded.resize(4 * words, 0);
    [&(words as u16).to_be_bytes()[..], &reverse_words(&padded)].concat()
}

/// The ID is stored in 32-bit words whose bytes are reversed.
fn reverse_words(bytes: &[u8]) -> Vec<u8> {
    bytes
        .chunks(4)
        .flat_map(|word| word.iter().rev())
        .copied()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conclusion(id: &str) -> Vec<u8> {
        let other_extension = [0, 1, 0, 1, 9, 9, 9, 9];
        [
            &[0; HANDSHAKE_BYTES][..],
            &[0, 5],
            &encode(id),
            &other_extension,
        ]
        .concat()
    }

    #[test]
    fn parameter_is_added_in_every_format_that_can_take_it() {
        let long = format!("read:cam:anna:{}", "x".repeat(498));
        for (sent, forwarded) in [
            ("read:cam", "read:cam:::a=b"),
            ("publish:cam:key=1#feedbackplay", "publish:cam:::key=1&a=b"),
            ("read:cam:anna:secret", "read:cam:anna:secret:a=b"),
            (
                "#!::m=publish,r=cam,u=anna,s=secret",
                "publish:cam:anna:secret:a=b",
            ),
            ("#!::r=cam,s=with:colon", "#!::r=cam,s=with:colon"),
            (&long, &long),
        ] {
            let mut packet = conclusion(sent);
            add_parameter(&mut packet, "a=b").unwrap();
            assert_eq!(packet, conclusion(forwarded), "{sent}");
        }
    }

    #[test]
    fn truncated_id_or_one_with_an_address_is_refused() {
        let claim = conclusion("read:cam:mtxfleet-client=10.0.0.7_00");
        let truncated = conclusion("read:cam")[..HANDSHAKE_BYTES + 8].to_vec();
        let second = [&conclusion("read:cam"), &claim[HANDSHAKE_BYTES..]].concat();
        for mut packet in [claim, truncated, second] {
            assert!(add_parameter(&mut packet, "a=b").is_err());
        }
    }
}
