//! Session descriptions (RFC 8866).
//!
//! The parser keeps every line as it was received and interprets only what RTSP needs. The
//! `sdp-types` crate is not used here because it rejects descriptions that MediaMTX serves, and
//! does not reproduce its input.

use std::io::Write as _;

/// The payload type assumed for a media section that lists no numeric format.
const FIRST_DYNAMIC_PAYLOAD_TYPE: u8 = 96;

/// A parsed session description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The session-level `control` attribute.
    pub control: Option<String>,
    pub medias: Vec<Media>,
    lines: Vec<Vec<u8>>,
}

/// One `m=` section. RTSP sets up each one separately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Media {
    /// The media type, such as `video`, `audio` or `application`.
    pub kind: String,
    pub control: Option<String>,
    /// The payload formats. There is always at least one.
    pub formats: Vec<Format>,
    lines: Vec<Vec<u8>>,
}

/// One payload format of a media section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Format {
    pub payload_type: u8,
    /// The `rtpmap` attribute without the payload type, such as `H264/90000`.
    pub rtpmap: Option<String>,
    /// The `fmtp` attribute without the payload type.
    pub fmtp: Option<String>,
}

impl Description {
    /// Parses any input. Text that is not a description yields no media sections.
    pub fn parse(sdp: &[u8]) -> Self {
        let mut sections = vec![Vec::new()];
        for line in sdp
            .split(|byte| matches!(byte, b'\r' | b'\n' | 0))
            .filter(|line| !line.is_empty())
        {
            if line.starts_with(b"m=") {
                sections.push(Vec::new());
            }
            sections
                .last_mut()
                .into_iter()
                .for_each(|section| section.push(line.to_vec()));
        }

        let lines = sections.remove(0);
        let control = attributes(&lines, "control").next();
        Self {
            control,
            medias: sections.into_iter().map(Media::parse).collect(),
            lines,
        }
    }

    /// Iterates over the formats of all media sections, each with the index of its section.
    pub fn formats(&self) -> impl Iterator<Item = (usize, &Format)> {
        self.medias
            .iter()
            .enumerate()
            .flat_map(|(index, media)| media.formats.iter().map(move |format| (index, format)))
    }

    /// Whether a client that was set up for `self` can decode a stream that `other` describes, if
    /// payload types are translated.
    pub fn has_same_tracks(&self, other: &Self) -> bool {
        let tracks = |sdp: &Self| -> Vec<_> {
            sdp.formats()
                .map(|(media, format)| (media, format.signature(&sdp.medias[media].kind)))
                .collect()
        };
        tracks(self) == tracks(other)
    }

    /// Writes the description for serving it again over interleaved TCP.
    ///
    /// Section `n` gets the control URL `trackID=n`, as in MediaMTX. SRTP attributes are removed,
    /// because they apply only to the connection that they came from. The `fmtp` attributes have
    /// their current values. All other lines are unchanged.
    pub fn to_served_bytes(&self) -> Vec<u8> {
        let is_connection_specific = |line: &[u8]| {
            ["control", "key-mgmt", "crypto"]
                .iter()
                .any(|name| attribute(line, name).is_some_and(|value| value != "*"))
        };
        let mut out = Vec::new();
        let mut write_line = |line: &[u8]| out.extend([line, b"\r\n"].concat());
        self.lines
            .iter()
            .filter(|line| !is_connection_specific(line))
            .for_each(|line| write_line(line));

        for (index, media) in self.medias.iter().enumerate() {
            write_line(
                String::from_utf8_lossy(&media.lines[0])
                    .replacen(" RTP/SAVP", " RTP/AVP", 1)
                    .as_bytes(),
            );

            let rest = || media.lines[1..].iter();
            // Attributes come last in a section, so the control attribute is placed before the
            // first of them.
            rest()
                .filter(|line| !line.starts_with(b"a="))
                .for_each(|line| write_line(line));

            let kept = |line: &&Vec<u8>| line.starts_with(b"a=") && !is_connection_specific(line);
            let (mids, others): (Vec<_>, Vec<_>) = rest()
                .filter(kept)
                .partition(|line| line.starts_with(b"a=mid:"));
            mids.into_iter().for_each(|line| write_line(line));
            write_line(format!("a=control:trackID={index}").as_bytes());
            others
                .into_iter()
                .filter(|line| *line != b"a=control:*")
                .for_each(|line| write_line(line));
        }

        out
    }

    /// Replaces or adds the `fmtp` attribute of one format. `format` is its position in
    /// [`Self::formats`].
    pub fn set_fmtp(&mut self, format: usize, fmtp: String) {
        let Some((media, payload_type)) = self
            .formats()
            .nth(format)
            .map(|(media, found)| (media, found.payload_type))
        else {
            return;
        };

        let Media { formats, lines, .. } = &mut self.medias[media];
        let mut line = format!("a=fmtp:{payload_type} ").into_bytes();
        let position = lines.iter().position(|old| old.starts_with(&line));

        // Writing to memory cannot fail.
        _ = write!(line, "{fmtp}");
        match position {
            Some(position) => lines[position] = line,
            None => lines.push(line),
        }

        for format in formats
            .iter_mut()
            .filter(|format| format.payload_type == payload_type)
        {
            format.fmtp = Some(fmtp.clone());
        }
    }
}

impl Media {
    fn parse(lines: Vec<Vec<u8>>) -> Self {
        let header = String::from_utf8_lossy(&lines[0][2..]).into_owned();
        let mut fields = header.split_whitespace();
        let kind = fields.next().unwrap_or_default().to_owned();
        let of_format =
            |name| attributes(&lines, name).filter_map(|value| split_payload_type(&value));
        let mut payload_types: Vec<u8> = fields
            .skip(2)
            .filter_map(|field| field.parse().ok())
            .collect();
        if payload_types.is_empty() {
            // Some cameras put a name of their own in place of the payload type.
            payload_types.push(
                of_format("rtpmap")
                    .next()
                    .map_or(FIRST_DYNAMIC_PAYLOAD_TYPE, |(number, _)| number),
            );
        }

        let format = |payload_type| {
            let value = |name| {
                of_format(name)
                    .find(|(number, _)| *number == payload_type)
                    .map(|(_, value)| value)
            };
            Format {
                payload_type,
                rtpmap: value("rtpmap"),
                fmtp: value("fmtp"),
            }
        };

        let formats = payload_types.into_iter().map(format).collect();
        let control = attributes(&lines, "control").next();
        Self {
            kind,
            control,
            formats,
            lines,
        }
    }
}

impl Format {
    /// The encoding name in lower case and the clock rate in Hz. Returns `None` if the description
    /// gives neither.
    pub fn encoding(&self) -> Option<(String, u32)> {
        let rtpmap = self
            .rtpmap
            .as_deref()
            .or_else(|| static_rtpmap(self.payload_type))?;
        let mut parts = rtpmap.split('/').map(str::trim);
        Some((
            parts.next()?.to_ascii_lowercase(),
            parts.next()?.parse().ok()?,
        ))
    }

    /// Returns a string that describes how a decoder must be configured for this format,
    /// independently of how a server writes the SDP.
    ///
    /// It includes the channel count (RFC 8866, section 6.6) and the AAC `config` (RFC 3640,
    /// section 4.1), because audio frames do not carry them.
    pub fn signature(&self, media_kind: &str) -> String {
        let (encoding, clock_rate) = self.encoding().unwrap_or_else(|| ("unknown".to_owned(), 0));
        let signature = format!("{media_kind} {encoding} at {clock_rate} Hz");
        if media_kind != "audio" {
            return signature;
        }

        let channels = self
            .rtpmap
            .as_deref()
            .and_then(|rtpmap| rtpmap.split('/').nth(2))
            .unwrap_or("1");
        let fmtp = self
            .fmtp
            .as_deref()
            .unwrap_or_default()
            .to_ascii_lowercase();
        let config = fmtp
            .split([';', ' '])
            .find(|pair| pair.starts_with("config="))
            .unwrap_or("no config");

        format!("{signature} (channels={channels}, {config})")
    }
}

/// The formats that need no `rtpmap` attribute (RFC 3551, section 6).
const fn static_rtpmap(payload_type: u8) -> Option<&'static str> {
    Some(match payload_type {
        0 => "PCMU/8000",
        3 => "GSM/8000",
        4 => "G723/8000",
        5 => "DVI4/8000",
        6 => "DVI4/16000",
        7 => "LPC/8000",
        8 => "PCMA/8000",
        9 => "G722/8000",
        10 | 11 => "L16/44100",
        12 => "QCELP/8000",
        13 => "CN/8000",
        14 => "MPA/90000",
        15 => "G728/8000",
        16 => "DVI4/11025",
        17 => "DVI4/22050",
        18 => "G729/8000",
        25 => "CelB/90000",
        26 => "JPEG/90000",
        28 => "nv/90000",
        31 => "H261/90000",
        32 => "MPV/90000",
        33 => "MP2T/90000",
        34 => "H263/90000",
        _ => return None,
    })
}

fn attribute(line: &[u8], name: &str) -> Option<String> {
    let value = line
        .strip_prefix(b"a=")?
        .strip_prefix(name.as_bytes())?
        .strip_prefix(b":")?;
    Some(String::from_utf8_lossy(value).trim().to_owned())
}

fn attributes(lines: &[Vec<u8>], name: &str) -> impl Iterator<Item = String> {
    lines.iter().filter_map(move |line| attribute(line, name))
}

fn split_payload_type(value: &str) -> Option<(u8, String)> {
    let (payload_type, rest) = value.split_once(' ')?;
    Some((payload_type.parse().ok()?, rest.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ODD: &[u8] = b"v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=Hof T\xfcr\r\nt=0 0\r\na=group:FEC 1 2\r\n\
        m=video 0 RTP/AVP 96 97\r\nb=AS:500\r\na=mid:1\r\na=control:trackID=0\r\na=rtpmap:96 H264/90000\r\n\
        a=fmtp:96 packetization-mode=1\r\na=rtpmap:97 ulpfec/90000\r\na=x-vendor:1\r\n\
        m=audio 0 RTP/AVP 8\r\na=control:trackID=1\r\n\
        m=application 0 RTP/AVP 107\r\na=control:trackID=2\r\n\
        m=application/TP-LINK 0 RTP/AVP smart/1/90000\r\na=control:trackID=3\r\na=rtpmap:95 TP-LINK/90000\r\n";

    #[test]
    fn unknown_tracks_attributes_and_character_sets_are_served_unchanged() {
        let description = Description::parse(ODD);
        assert_eq!(description.to_served_bytes(), ODD);
        let rate = |format: &Format| format.encoding().map(|(_, clock_rate)| clock_rate);
        let formats: Vec<_> = description
            .formats()
            .map(|(media, of)| (media, of.payload_type, rate(of)))
            .collect();
        let video = Some(90_000);
        assert_eq!(
            formats,
            [
                (0, 96, video),
                (0, 97, video),
                (1, 8, Some(8_000)),
                (2, 107, None),
                (3, 95, video)
            ]
        );
    }

    #[test]
    fn control_urls_and_srtp_keys_of_the_upstream_connection_are_not_served() {
        let mut description = Description::parse(
            b"v=0\na=control:rtsps://node/cam1\nm=video 0 RTP/SAVP 96\na=key-mgmt:mikey AQ==\n\
            a=rtpmap:96 H264/90000\na=control:rtsps://node/cam1/video\n",
        );
        description.set_fmtp(0, "old".to_owned());
        description.set_fmtp(0, "new".to_owned());
        assert_eq!(
            String::from_utf8_lossy(&description.to_served_bytes()),
            "v=0\r\nm=video 0 RTP/AVP 96\r\na=control:trackID=0\r\na=rtpmap:96 H264/90000\r\n\
             a=fmtp:96 new\r\n"
        );
    }

    #[test]
    fn tracks_differ_if_they_need_another_decoder_but_not_if_they_are_only_written_differently() {
        let same = |a: &str, b: &str| {
            Description::parse(a.as_bytes()).has_same_tracks(&Description::parse(b.as_bytes()))
        };
        let aac = |fmtp| {
            format!("m=audio 0 RTP/AVP 97\na=rtpmap:97 mpeg4-generic/48000/2\na=fmtp:97 {fmtp}\n")
        };
        assert!(same(
            &aac("mode=AAC-hbr;Config=11B0"),
            &aac("config=11b0; profile-level-id=1")
        ));
        assert!(!same(&aac("config=0990"), &aac("config=1190")));

        let pcma = "m=audio 0 RTP/AVP 8\n";
        assert!(same(
            pcma,
            "m=audio 0 RTP/AVP 98\na=rtpmap:98 PCMA/8000/1\n"
        ));
        assert!(!same(pcma, "m=audio 0 RTP/AVP 8\na=rtpmap:8 PCMA/8000/2\n"));
        assert!(!same(pcma, &pcma.repeat(2)));
    }
}
