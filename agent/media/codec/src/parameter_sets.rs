//! Parameter sets (VPS, SPS and PPS), both in the stream and in the SDP `fmtp` attribute (RFC 6184,
//! section 8.1; RFC 7798, section 7.1).

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use bytes::Bytes;

use crate::nal::{Codec, NalKind, START_CODE, nal_units};

/// H.265 `fmtp` parameters that repeat values from the parameter sets, and so become stale when
/// those change.
const H265_PROFILE_KEYS: [&str; 6] = [
    "profile-space",
    "profile-id",
    "tier-flag",
    "level-id",
    "interop-constraints",
    "profile-compatibility-indicator",
];

/// The parameter sets that precede the slices of an access unit.
#[derive(Debug, PartialEq, Eq)]
pub enum ParameterSetUpdate {
    /// The access unit has no SPS.
    None,
    /// The access unit has an SPS but no PPS, which is not enough to start a decoder.
    Partial,
    /// The complete parameter sets, in Annex B form.
    Complete(Bytes),
}

/// Finds the parameter sets before the first slice of an access unit in Annex B form.
pub fn in_band_parameter_sets(codec: Codec, annex_b: &[u8]) -> ParameterSetUpdate {
    let before_slices = nal_units(annex_b).take_while(|nal| !codec.nal_kind(nal).is_slice());
    let sets: Vec<&[u8]> = before_slices
        .filter(|nal| codec.nal_kind(nal).is_parameter_set())
        .collect();
    let has = |kind| sets.iter().any(|nal| codec.nal_kind(nal) == kind);
    match (has(NalKind::Sps), has(NalKind::Pps)) {
        (false, _) => ParameterSetUpdate::None,
        (true, false) => ParameterSetUpdate::Partial,
        (true, true) => {
            ParameterSetUpdate::Complete(sets.iter().flat_map(|nal| with_start_code(nal)).collect())
        }
    }
}

/// Returns the parameter sets of an `fmtp` value in Annex B form. The result is empty unless it has
/// both SPS and PPS.
pub fn sdp_parameter_sets(codec: Codec, fmtp: &str) -> Bytes {
    let values = sprop_keys(codec).iter().filter_map(|(key, _)| {
        parameters(fmtp)
            .find(|parameter| key_of(parameter) == *key)?
            .split_once('=')
            .map(|(_, value)| value)
    });
    let decode = |set: &str| {
        STANDARD_NO_PAD
            .decode(set.trim().trim_end_matches('='))
            .ok()
    };
    let sets = values.flat_map(|value| value.split(',')).filter_map(decode);
    let annex_b: Vec<u8> = sets
        .flat_map(|set| [&START_CODE[..], &set].concat())
        .collect();

    match in_band_parameter_sets(codec, &annex_b) {
        ParameterSetUpdate::Complete(sets) => sets,
        ParameterSetUpdate::None | ParameterSetUpdate::Partial => Bytes::new(),
    }
}

/// Returns `fmtp` with its parameter sets replaced by those in `annex_b`. Unrelated parameters are
/// kept.
pub fn fmtp_with_parameter_sets(codec: Codec, fmtp: &str, annex_b: &[u8]) -> String {
    let of_kind = |kind: NalKind| nal_units(annex_b).filter(move |nal| codec.nal_kind(nal) == kind);
    let mut new = Vec::new();
    if let (Codec::H264, Some([_, profile, constraints, level, ..])) =
        (codec, of_kind(NalKind::Sps).next())
    {
        new.push((
            "profile-level-id",
            format!("{profile:02X}{constraints:02X}{level:02X}"),
        ));
    }

    for (key, kinds) in sprop_keys(codec) {
        let sets: Vec<String> = kinds
            .iter()
            .flat_map(|kind| of_kind(*kind))
            .map(|nal| STANDARD.encode(nal))
            .collect();
        new.push((key, sets.join(",")));
    }

    let is_stale = |key: &str| {
        new.iter().any(|(replaced, _)| *replaced == key)
            || (codec == Codec::H265 && H265_PROFILE_KEYS.contains(&key))
    };
    let kept = parameters(fmtp)
        .filter(|parameter| !is_stale(&key_of(parameter)))
        .map(str::to_owned);
    let added = new
        .iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| format!("{key}={value}"));
    kept.chain(added).collect::<Vec<_>>().join("; ")
}

/// The `fmtp` parameters that carry parameter sets, with the NAL units that each one holds.
const fn sprop_keys(codec: Codec) -> &'static [(&'static str, &'static [NalKind])] {
    match codec {
        Codec::H264 => &[("sprop-parameter-sets", &[NalKind::Sps, NalKind::Pps])],
        Codec::H265 => &[
            ("sprop-vps", &[NalKind::Vps]),
            ("sprop-sps", &[NalKind::Sps]),
            ("sprop-pps", &[NalKind::Pps]),
        ],
        Codec::Other => &[],
    }
}

fn parameters(fmtp: &str) -> impl Iterator<Item = &str> {
    fmtp.split(';')
        .map(str::trim)
        .filter(|parameter| !parameter.is_empty())
}

fn key_of(parameter: &str) -> String {
    parameter
        .split('=')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

fn with_start_code(nal: &[u8]) -> impl Iterator<Item = u8> {
    START_CODE.into_iter().chain(nal.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn annex_b(units: &[&[u8]]) -> Bytes {
        units.iter().flat_map(|nal| with_start_code(nal)).collect()
    }

    #[test]
    fn only_parameter_sets_before_the_first_slice_count() {
        let find = |codec, units: &[&[u8]]| in_band_parameter_sets(codec, &annex_b(units));
        assert_eq!(
            find(
                Codec::H264,
                &[
                    &[0x09, 0xf0],
                    &[0x67, 1, 0, 0, 1, 0x68, 2],
                    &[0x06, 1],
                    &[0x65, 3]
                ]
            ),
            ParameterSetUpdate::Complete(annex_b(&[&[0x67, 1], &[0x68, 2]]))
        );

        assert_eq!(
            find(Codec::H264, &[&[0x65, 0x67], &[0x67, 1]]),
            ParameterSetUpdate::None
        );
        assert_eq!(
            find(Codec::H265, &[&[0x40, 1], &[0x42, 1], &[0x26, 1, 9]]),
            ParameterSetUpdate::Partial
        );
    }

    #[test]
    fn new_parameter_sets_replace_old_ones_in_fmtp_and_are_read_back() {
        let sets = annex_b(&[&[0x67, 0x4d, 0x40, 0x1f], &[0x68, 2]]);
        let old = "packetization-mode=1; profile-level-id=42C01E; sprop-parameter-sets=AAAA,BBBB";
        let new = fmtp_with_parameter_sets(Codec::H264, old, &sets);
        assert_eq!(
            new,
            "packetization-mode=1; profile-level-id=4D401F; sprop-parameter-sets=Z01AHw==,aAI="
        );
        assert_eq!(
            (
                sdp_parameter_sets(Codec::H264, &new),
                sdp_parameter_sets(Codec::H264, old)
            ),
            (sets, Bytes::new())
        );

        let sets = annex_b(&[&[0x40, 1], &[0x42, 1], &[0x44, 1]]);
        let old =
            "sprop-max-don-diff=0; sprop-vps=AA==; level-id=93; sprop-sps=BB==; sprop-pps=CC==";
        let new = fmtp_with_parameter_sets(Codec::H265, old, &sets);
        assert_eq!(
            new,
            "sprop-max-don-diff=0; sprop-vps=QAE=; sprop-sps=QgE=; sprop-pps=RAE="
        );
        assert_eq!(
            sdp_parameter_sets(Codec::H265, "sprop-pps=RAE;SPROP-SPS=QgE=;sprop-vps=QAE="),
            sets
        );
    }
}
