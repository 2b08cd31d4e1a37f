//! Classifies audio, video and data messages by the FLV tag header at the start of their body. It
//! understands legacy FLV (FLV specification 10.1, annex E.4) and Enhanced RTMP v2, and does not
//! read the coded data.

use crate::amf;
use crate::message::{AUDIO, DATA, Message, VIDEO};

// Legacy codec IDs.
const H264: u8 = 7;
/// This ID is unofficial, but MediaMTX accepts it.
const H265: u8 = 12;
const AAC: u8 = 10;
/// This audio codec ID introduces an Enhanced RTMP header.
const ENHANCED_AUDIO: u8 = 9;

// Packet types. The first two have the same values in legacy headers.
const SEQUENCE_START: u8 = 0;
const CODED_FRAMES: u8 = 1;
const VIDEO_FRAMES_WITHOUT_OFFSET: u8 = 3;
/// Colour information for video, or the channel layout for audio.
const TRACK_METADATA: u8 = 4;
const AUDIO_MULTITRACK: u8 = 5;
const VIDEO_MULTITRACK: u8 = 6;

const KEYFRAME: u8 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Track {
    /// The stream as a whole, which `onMetaData` describes.
    Data,
    Video(u8),
    Audio(u8),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// The decoder configuration.
    SequenceHeader,
    Metadata,
    Frame {
        is_keyframe: bool,
        /// The presentation time minus the message's timestamp, in milliseconds.
        composition_offset: i32,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tag<'a> {
    pub track: Track,
    pub content: Content,
    pub is_enhanced: bool,
    pub is_h264: bool,
    pub is_h265: bool,
    /// The rest of the body after the tag header.
    pub data: &'a [u8],
}

impl<'a> Tag<'a> {
    /// Parses the FLV tag header of an audio, video or metadata message. Returns `None` for any
    /// other content, and for a message that carries several tracks.
    pub fn from_message(message: &'a Message) -> Option<Self> {
        match message.kind {
            VIDEO => Self::video(&message.body),
            AUDIO => Self::audio(&message.body),
            DATA => {
                let mut names = amf::values(&message.body).take(2);
                let track = Track::Data;
                let content = Content::Metadata;
                let tag = Self {
                    track,
                    content,
                    is_enhanced: false,
                    is_h264: false,
                    is_h265: false,
                    data: &message.body,
                };
                names
                    .any(|name| name.as_bytes() == Some(b"onMetaData"))
                    .then_some(tag)
            }
            _ => None,
        }
    }

    fn video(body: &'a [u8]) -> Option<Self> {
        let (first, rest) = body.split_first()?;
        let is_enhanced = first & 0x80 != 0;
        let (packet_type, id, codec, has_offset, mut data) = if is_enhanced {
            let (packet_type, codec, id, data) = enhanced_header(body, VIDEO_MULTITRACK)?;
            let has_offset = packet_type == CODED_FRAMES && matches!(codec, b"avc1" | b"hvc1");
            (packet_type, id, Some(codec), has_offset, data)
        } else {
            let (packet_type, data) = rest
                .split_first()
                .filter(|(packet_type, _)| **packet_type <= CODED_FRAMES)?;
            let codec = match first & 0x0f {
                H264 => Some(b"avc1"),
                H265 => Some(b"hvc1"),
                _ => None,
            };
            (*packet_type, 0, codec, true, data)
        };

        let offset = if has_offset {
            data.split_off(..3)?
        } else {
            &[0, 0, 0][..]
        };
        let content = match packet_type {
            SEQUENCE_START => Content::SequenceHeader,
            TRACK_METADATA => Content::Metadata,
            CODED_FRAMES | VIDEO_FRAMES_WITHOUT_OFFSET => Content::Frame {
                is_keyframe: (first >> 4) & 7 == KEYFRAME,
                composition_offset: i32::from_be_bytes([offset[0], offset[1], offset[2], 0]) >> 8,
            },
            _ => return None,
        };

        Some(Self {
            track: Track::Video(id),
            content,
            is_enhanced,
            is_h264: codec == Some(b"avc1"),
            is_h265: codec == Some(b"hvc1"),
            data,
        })
    }

    fn audio(body: &'a [u8]) -> Option<Self> {
        let (first, rest) = body.split_first()?;
        let (packet_type, id, data) = match first >> 4 {
            ENHANCED_AUDIO => enhanced_header(body, AUDIO_MULTITRACK)
                .map(|(kind, _, id, data)| (kind, id, data))?,
            AAC => rest
                .split_first()
                .map(|(packet_type, data)| (*packet_type, 0, data))?,
            _ => (CODED_FRAMES, 0, rest),
        };
        let content = match packet_type {
            SEQUENCE_START => Content::SequenceHeader,
            TRACK_METADATA => Content::Metadata,
            CODED_FRAMES => Content::Frame {
                is_keyframe: false,
                composition_offset: 0,
            },
            _ => return None,
        };

        Some(Self {
            track: Track::Audio(id),
            content,
            is_enhanced: first >> 4 == ENHANCED_AUDIO,
            is_h264: false,
            is_h265: false,
            data,
        })
    }
}

/// Returns the packet type, the codec's FourCC, the track ID and the rest of the body.
fn enhanced_header(body: &[u8], multitrack: u8) -> Option<(u8, &[u8; 4], u8, &[u8])> {
    let (first, rest) = body.split_first()?;
    if first & 0x0f != multitrack {
        return rest
            .split_first_chunk()
            .map(|(codec, data)| (first & 0x0f, codec, 0, data));
    }

    // The upper four bits are zero if the message has one track.
    let (packet_type, rest) = rest.split_first().filter(|(byte, _)| **byte >> 4 == 0)?;
    let (codec, rest) = rest.split_first_chunk()?;
    rest.split_first()
        .map(|(id, data)| (*packet_type, codec, *id, data))
}

#[cfg(test)]
mod tests {
    use super::Content::{Metadata, SequenceHeader};
    use super::Track::{Audio, Video};
    use super::*;

    #[test]
    fn legacy_enhanced_and_multitrack_headers_are_classified() {
        let frame = |is_keyframe, composition_offset| Content::Frame {
            is_keyframe,
            composition_offset,
        };
        let cases: [(u8, &[u8], Track, Content); 14] = [
            (VIDEO, b"\x17\0\0\0\0", Video(0), SequenceHeader),
            (VIDEO, b"\x17\x01\0\0\x50", Video(0), frame(true, 80)),
            (VIDEO, b"\x2c\x01\xff\xff\xd8", Video(0), frame(false, -40)),
            (VIDEO, b"\x90av01", Video(0), SequenceHeader),
            (VIDEO, b"\x91av01", Video(0), frame(true, 0)),
            (VIDEO, b"\xa1hvc1\0\0\x28", Video(0), frame(false, 40)),
            (VIDEO, b"\x93hvc1", Video(0), frame(true, 0)),
            (VIDEO, b"\xd4hvc1", Video(0), Metadata),
            (
                VIDEO,
                b"\x96\x01avc1\x02\0\0\x28",
                Video(2),
                frame(true, 40),
            ),
            (AUDIO, b"\xaf\0", Audio(0), SequenceHeader),
            (AUDIO, b"\x72", Audio(0), frame(false, 0)),
            (AUDIO, b"\x90Opus", Audio(0), SequenceHeader),
            (AUDIO, b"\x94Opus", Audio(0), Metadata),
            (AUDIO, b"\x95\0mp4a\x01", Audio(1), SequenceHeader),
        ];

        for (kind, header, track, content) in cases {
            let message = Message {
                kind,
                body: [header, b"data"].concat(),
                ..Message::default()
            };
            let found = Tag::from_message(&message).map(|tag| (tag.track, tag.content, tag.data));
            assert_eq!(found, Some((track, content, &b"data"[..])), "{header:x?}");

            for length in 0..header.len() {
                assert_eq!(
                    Tag::from_message(&Message {
                        body: header[..length].to_vec(),
                        ..message
                    }),
                    None,
                    "{header:x?}"
                );
            }
        }
    }

    #[test]
    fn only_on_meta_data_describes_the_stream() {
        let track =
            |body: &[u8]| Tag::from_message(&Message::control(DATA, body)).map(|tag| tag.track);
        assert_eq!(
            track(b"\x02\0\x0d@setDataFrame\x02\0\x0aonMetaData\x05"),
            Some(Track::Data)
        );
        assert_eq!(track(b"\x02\0\x0aonCuePoint\x05"), None);
    }
}
