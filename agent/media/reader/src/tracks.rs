//! Derives a stream's tracks from the SDP of a leg, and checks that a later leg has the same
//! tracks.

use std::collections::HashMap;

use mtxfleet_rtsp::sdp::{Description, Format};

use crate::frame::{Codec, Track};
use crate::leg_error::{LegError, MAX_TRACKS};

/// The clock rate assumed for a format whose description gives none.
const DEFAULT_CLOCK_RATE: u32 = 90_000;

/// The tracks of one leg.
#[derive(Debug)]
pub(crate) struct Selection {
    /// The stream's tracks, as this leg's server describes them.
    pub tracks: Vec<Track>,
    /// For each format in [`Description::formats`], the track that receives its packets.
    pub track_of_format: Vec<Option<usize>>,
}

/// Makes every format a track, known or not, for a stream that is forwarded to viewers. `wanted` is
/// the description of the stream's first leg.
pub(crate) fn select_all(
    offered: &Description,
    wanted: Option<&Description>,
) -> Result<Selection, LegError> {
    let tracks: Vec<Track> = offered
        .formats()
        .map(|(media, format)| track(&offered.medias[media].kind, format))
        .collect();
    check_count(tracks.len())?;

    if let Some(wanted) = wanted.filter(|wanted| !wanted.has_same_tracks(offered)) {
        let list = |sdp: &Description| {
            let signatures = sdp
                .formats()
                .map(|(media, format)| format.signature(&sdp.medias[media].kind));
            signatures.collect::<Vec<_>>().join(" and ")
        };
        return Err(LegError::OtherTracks(format!(
            "{} expected, {} found",
            list(wanted),
            list(offered)
        )));
    }

    Ok(Selection {
        track_of_format: (0..tracks.len()).map(Some).collect(),
        tracks,
    })
}

/// Selects tracks for a worker: the first format of each media section, if its encoding is known.
/// `wanted` holds the tracks of the stream's first leg, and is empty for that leg.
pub(crate) fn select_decodable(
    offered: &Description,
    wanted: &[Track],
) -> Result<Selection, LegError> {
    let decodable = offered
        .formats()
        .enumerate()
        .filter(|(_, (media, format))| {
            std::ptr::eq(*format, &offered.medias[*media].formats[0]) && format.encoding().is_some()
        });
    let (formats, candidates): (Vec<usize>, Vec<Track>) = decodable
        .map(|(index, (media, format))| (index, track(&offered.medias[media].kind, format)))
        .unzip();
    check_count(candidates.len())?;
    check_count(offered.medias.len())?;

    let mut selection = Selection {
        tracks: Vec::new(),
        track_of_format: vec![None; offered.formats().count()],
    };
    for (track, candidate) in match_tracks(&candidates, wanted)?.into_iter().enumerate() {
        selection.tracks.push(candidates[candidate].clone());
        selection.track_of_format[formats[candidate]] = Some(track);
    }
    Ok(selection)
}

const fn check_count(tracks: usize) -> Result<(), LegError> {
    match tracks {
        0 => Err(LegError::NoTracks),
        1..=MAX_TRACKS => Ok(()),
        _ => Err(LegError::TooManyTracks(tracks)),
    }
}

fn track(media: &str, format: &Format) -> Track {
    let (encoding, clock_rate) = format
        .encoding()
        .unwrap_or_else(|| ("unknown".to_owned(), DEFAULT_CLOCK_RATE));
    let codec = Codec::from_encoding(&encoding);
    let Format {
        payload_type,
        rtpmap,
        fmtp,
    } = format.clone();
    let parameter_sets =
        mtxfleet_codec::sdp_parameter_sets(codec, fmtp.as_deref().unwrap_or_default());
    Track {
        media: media.to_owned(),
        encoding,
        codec,
        clock_rate,
        parameter_sets,
        payload_type,
        rtpmap,
        fmtp,
    }
}

/// Returns the index in `offered` of each wanted track, matching by media type and order. If
/// `wanted` is empty, all offered tracks are taken.
fn match_tracks(offered: &[Track], wanted: &[Track]) -> Result<Vec<usize>, LegError> {
    if wanted.is_empty() {
        return Ok((0..offered.len()).collect());
    }
    let signature = |track: &Track| {
        Format {
            payload_type: track.payload_type,
            rtpmap: track.rtpmap.clone(),
            fmtp: track.fmtp.clone(),
        }
        .signature(&track.media)
    };
    let mut taken: HashMap<&str, usize> = HashMap::new();
    let mut found = Vec::new();

    for want in wanted {
        let nth = taken.entry(&want.media).or_default();
        let offer = offered
            .iter()
            .enumerate()
            .filter(|(_, offer)| offer.media == want.media)
            .nth(*nth);
        *nth += 1;

        let want = signature(want);
        let got = offer.map_or_else(|| "nothing".to_owned(), |(_, offer)| signature(offer));
        let Some((index, _)) = offer.filter(|_| got == want) else {
            return Err(LegError::OtherTracks(format!(
                "{want} expected, {got} found"
            )));
        };
        found.push(index);
    }

    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    const H264: &str =
        "m=video 0 RTP/AVP 96 97\na=rtpmap:96 H264/90000\na=rtpmap:97 ulpfec/90000\n";
    const OPUS: &str = "m=audio 0 RTP/AVP 98\na=rtpmap:98 opus/48000/2\n";
    const PCMA: &str = "m=audio 0 RTP/AVP 8\n";
    const UNKNOWN: &str = "m=application 0 RTP/AVP 107\n";

    fn sdp(medias: &[&str]) -> Description {
        Description::parse(medias.concat().as_bytes())
    }

    #[test]
    fn worker_tracks_are_matched_by_media_type_and_order() {
        let first = select_decodable(&sdp(&[H264, UNKNOWN, OPUS, PCMA]), &[]).unwrap();
        assert_eq!(
            first.track_of_format,
            [Some(0), None, None, Some(1), Some(2)]
        );
        assert_eq!(first.tracks[2].to_string(), "audio pcma at 8000 Hz");

        let later = select_decodable(&sdp(&[OPUS, H264, PCMA, PCMA]), &first.tracks).unwrap();
        assert_eq!(
            (later.track_of_format, later.tracks),
            (vec![Some(1), Some(0), None, Some(2), None], first.tracks)
        );
    }

    #[test]
    fn leg_with_another_codec_or_fewer_tracks_is_refused() {
        let wanted = select_decodable(&sdp(&[H264, OPUS]), &[]).unwrap().tracks;
        for offered in [&[H264][..], &[H264, PCMA]] {
            assert!(matches!(
                select_decodable(&sdp(offered), &wanted),
                Err(LegError::OtherTracks(_))
            ));
        }

        assert!(matches!(
            select_decodable(&sdp(&[UNKNOWN]), &wanted),
            Err(LegError::NoTracks)
        ));
    }

    #[test]
    fn forwarded_stream_has_every_format_and_notices_an_added_track() {
        let first = sdp(&[H264, UNKNOWN]);
        assert_eq!(
            select_all(&first, Some(&first)).unwrap().track_of_format,
            [Some(0), Some(1), Some(2)]
        );
        assert!(matches!(
            select_all(&sdp(&[H264, UNKNOWN, PCMA]), Some(&first)),
            Err(LegError::OtherTracks(_))
        ));
    }
}
