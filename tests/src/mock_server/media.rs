//! Parses the tracks of an SDP (RFC 8866), and inspects RTP payloads just enough to find keyframes.

use anyhow::{Context, ensure};
use sdp_types::Session;

/// The maximum number of tracks in a stream. Real cameras have two to four tracks.
const MAX_TRACKS: usize = 16;

/// One track of a stream.
#[derive(Debug, Clone)]
pub(super) struct Track {
    /// The sender's `a=control` value, which is part of the URL in its SETUP request.
    pub(super) control: String,
    pub(super) codec: Codec,
    /// The RTP clock rate in Hz.
    pub(super) clock_rate: u32,
    media: sdp_types::Media,
}

impl Track {
    /// Returns the value of a parameter in `a=fmtp`.
    pub(super) fn format_parameter(&self, name: &str) -> Option<String> {
        let (_, parameters) = self
            .media
            .get_first_attribute_value("fmtp")
            .flatten()?
            .split_once(' ')?;
        let mut pairs = parameters
            .split(';')
            .filter_map(|pair| pair.trim().split_once('='));
        pairs
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.to_owned())
    }
}

/// The codec of a track.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Codec {
    H264,
    H265,
    /// Any other codec, with the name that the MediaMTX API uses for it.
    Other(String),
}

impl Codec {
    pub(super) fn name(&self) -> &str {
        match self {
            Codec::H264 => "H264",
            Codec::H265 => "H265",
            Codec::Other(name) => name,
        }
    }

    fn from_encoding(encoding: &str) -> Codec {
        match encoding.to_ascii_uppercase().as_str() {
            "H264" => Codec::H264,
            "H265" => Codec::H265,
            "MPEG4-GENERIC" => Codec::Other("MPEG-4 Audio".to_owned()),
            "MP4A-LATM" => Codec::Other("MPEG-4 Audio LATM".to_owned()),
            "OPUS" => Codec::Other("Opus".to_owned()),
            "PCMU" | "PCMA" => Codec::Other("G711".to_owned()),
            _ => Codec::Other("Generic".to_owned()),
        }
    }

    /// Returns whether decoding can start at this RTP payload. For video that means parameter sets
    /// or the start of a keyframe (RFC 6184, RFC 7798). For other codecs every packet qualifies.
    pub(super) fn starts_decoding(&self, payload: &[u8]) -> bool {
        match self {
            Codec::H264 => starts_h264(payload),
            Codec::H265 => starts_h265(payload),
            Codec::Other(_) => true,
        }
    }
}

fn starts_h264(payload: &[u8]) -> bool {
    let idr_or_sps = |kind: u8| matches!(kind, 5 | 7);
    match payload.first().map(|header| header & 0x1f) {
        Some(24) => aggregated(&payload[1..]).any(|nal| idr_or_sps(nal[0] & 0x1f)),
        Some(28) => payload
            .get(1)
            .is_some_and(|fu| fu & 0x80 != 0 && fu & 0x1f == 5),
        Some(kind) => idr_or_sps(kind),
        None => false,
    }
}

fn starts_h265(payload: &[u8]) -> bool {
    let irap_or_parameters = |kind: u8| matches!(kind, 16..=21 | 32..=34);
    match payload.first().map(|header| (header >> 1) & 0x3f) {
        Some(48) => payload.get(2..).is_some_and(|nals| {
            aggregated(nals).any(|nal| irap_or_parameters((nal[0] >> 1) & 0x3f))
        }),
        Some(49) => payload
            .get(2)
            .is_some_and(|fu| fu & 0x80 != 0 && matches!(fu & 0x3f, 16..=21)),
        Some(kind) => irap_or_parameters(kind),
        None => false,
    }
}

/// Iterates over the NAL units of an aggregation packet, each of which has a two-byte length
/// prefix. Never yields an empty unit.
pub(super) fn aggregated(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, tail) = rest.split_first_chunk::<2>()?;
        let (nal, tail) = tail.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
        rest = tail;
        (!nal.is_empty()).then_some(nal)
    })
}

/// Parses the tracks of an SDP, in order.
///
/// # Errors
///
/// Fails if the SDP is invalid, has no tracks or too many, or has a track that is not RTP/AVP.
pub(super) fn tracks(sdp: &[u8]) -> anyhow::Result<Vec<Track>> {
    let session = Session::parse(sdp).context("cannot parse the SDP")?;
    ensure!(
        (1..=MAX_TRACKS).contains(&session.medias.len()),
        "the SDP has {} tracks",
        session.medias.len()
    );

    session
        .medias
        .into_iter()
        .map(|media| {
            ensure!(
                media.proto.starts_with("RTP/AVP"),
                "a track uses {} instead of RTP/AVP",
                media.proto
            );

            let attribute = |name| media.get_first_attribute_value(name).flatten();
            // For example `96 H264/90000` or `97 mpeg4-generic/44100/1`. Static payload types may
            // have no rtpmap.
            let rtpmap = attribute("rtpmap")
                .and_then(|map| map.split_once(' '))
                .map_or("", |(_, map)| map);
            let mut parts = rtpmap.split('/');
            let encoding = parts.next().unwrap_or_default();
            let clock_rate = parts
                .next()
                .and_then(|rate| rate.trim().parse().ok())
                .filter(|rate| *rate > 0);

            Ok(Track {
                control: attribute("control").unwrap_or_default().to_owned(),
                codec: Codec::from_encoding(encoding),
                clock_rate: clock_rate.unwrap_or(if media.media == "video" {
                    90_000
                } else {
                    8_000
                }),
                media,
            })
        })
        .collect()
}

/// Builds the SDP for readers. Track `n` has the control attribute `trackID=n`.
pub(super) fn describe(tracks: &[Track]) -> Vec<u8> {
    let mut sdp = String::from(
        "v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=No Name\r\nc=IN IP4 0.0.0.0\r\nt=0 0\r\n",
    );
    for (index, track) in tracks.iter().enumerate() {
        let media = &track.media;
        sdp += &format!(
            "m={} 0 RTP/AVP {}\r\na=control:trackID={index}\r\n",
            media.media, media.fmt
        );

        for attribute in media
            .attributes
            .iter()
            .filter(|a| matches!(a.attribute.as_str(), "rtpmap" | "fmtp"))
        {
            sdp += &format!(
                "a={}:{}\r\n",
                attribute.attribute,
                attribute.value.as_deref().unwrap_or_default()
            );
        }
    }

    sdp.into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FFMPEG: &[u8] = b"v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=No Name\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\n\
        m=video 0 RTP/AVP 96\r\na=rtpmap:96 H264/90000\r\na=fmtp:96 packetization-mode=1\r\na=control:streamid=0\r\n\
        m=audio 0 RTP/AVP 97\r\nb=AS:69\r\na=rtpmap:97 MPEG4-GENERIC/44100/1\r\na=control:streamid=1\r\n";

    #[test]
    fn an_announced_sdp_is_described_with_track_ids() {
        let seen = tracks(FFMPEG).unwrap();
        assert_eq!(seen[0].control, "streamid=0");
        assert_eq!(seen[1].codec.name(), "MPEG-4 Audio");
        assert_eq!((seen[0].clock_rate, seen[1].clock_rate), (90_000, 44_100));
        let again = tracks(&describe(&seen)).unwrap();
        assert_eq!(again[1].control, "trackID=1");
        assert_eq!(again[0].codec, Codec::H264);
    }

    #[test]
    fn damaged_or_empty_sdp_is_refused() {
        assert!(tracks(b"hello").is_err());
        assert!(tracks(b"v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=x\r\nt=0 0\r\n").is_err());
    }

    #[test]
    fn keyframes_are_seen_in_every_packetisation() {
        for (payload, starts) in [
            (&[0x65, 1][..], true),
            (&[0x41, 1], false),
            (&[0x18, 0, 2, 0x67, 1, 0, 1, 0x68], true),
            (&[0x18, 0, 9, 0x67], false),
            (&[0x7c, 0x85, 1], true),
            (&[0x7c, 0x05, 1], false),
            (&[0x7c], false),
            (&[], false),
        ] {
            assert_eq!(
                Codec::H264.starts_decoding(payload),
                starts,
                "H.264 {payload:x?}"
            );
        }

        for (payload, starts) in [
            (&[19 << 1, 1, 0][..], true),
            (&[1 << 1, 1, 0], false),
            (&[48 << 1, 1, 0, 2, 32 << 1, 1], true),
            (&[49 << 1, 1, 0x80 | 19], true),
            (&[49 << 1, 1, 19], false),
            (&[48 << 1], false),
        ] {
            assert_eq!(
                Codec::H265.starts_decoding(payload),
                starts,
                "H.265 {payload:x?}"
            );
        }
    }
}
