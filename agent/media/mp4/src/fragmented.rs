//! Writes samples as fragmented MP4, which a client can play while it is still being sent.

use bytes::{BufMut as _, Bytes};
use mp4_atom::{Encode as _, Mfhd, Moof, Tfdt, Tfhd, Traf, Trun, TrunEntry};

use crate::boxes::NON_SYNC;
use crate::demux::{Init, MediaSample};
use crate::fmp4::Fmp4Error;

#[derive(Debug, Default)]
pub struct FragmentWriter {
    fragments: u32,
}

impl FragmentWriter {
    /// Returns one fragment with these samples. The first fragment is preceded by the description
    /// of the tracks.
    ///
    /// As in MediaMTX's playback, frames with a negative time get a duration of zero, so that a
    /// player decodes them without showing them.
    ///
    /// # Errors
    /// Fails if a sample's times do not fit into a fragment.
    pub fn write(&mut self, init: &Init, samples: &[MediaSample]) -> Result<Bytes, Fmp4Error> {
        let mut moof = Moof {
            mfhd: Mfhd {
                sequence_number: self.fragments,
            },
            traf: Vec::new(),
        };
        let mut data = Vec::new();
        let mut offsets = Vec::new();
        for (index, track) in init.tracks.iter().enumerate() {
            let of_track: Vec<&MediaSample> = samples
                .iter()
                .filter(|sample| sample.track == index)
                .collect();
            let Some(first) = of_track.first() else {
                continue;
            };

            // As in MediaMTX's playback, samples before time 0 get the time of the first later one
            // and no duration.
            let earliest = of_track
                .iter()
                .map(|sample| sample.dts)
                .find(|dts| *dts >= 0)
                .unwrap_or_default();
            let ends = of_track
                .iter()
                .skip(1)
                .map(|next| next.dts)
                .chain(of_track.last().map(|last| last.end()));
            let entry = |(sample, end): (&&MediaSample, i64)| TrunEntry {
                duration: Some(
                    (end.max(earliest) - sample.dts.max(earliest)).clamp(0, u32::MAX.into()) as u32,
                ),
                size: Some(sample.data.len() as u32),
                flags: Some(if sample.keyframe { 0 } else { NON_SYNC }),
                cts: Some(sample.composition_offset),
            };

            let entries: Vec<TrunEntry> = of_track.iter().zip(ends).map(entry).collect();
            moof.traf.push(Traf {
                tfhd: Tfhd {
                    track_id: track.id,
                    default_base_is_moof: true,
                    ..Tfhd::default()
                },
                tfdt: Some(Tfdt {
                    base_media_decode_time: first.dts.max(earliest) as u64,
                }),
                trun: vec![Trun {
                    data_offset: Some(0),
                    samples: entries.into(),
                }],
                ..Traf::default()
            });

            offsets.push(data.len());
            of_track
                .iter()
                .for_each(|sample| data.put_slice(&sample.data));
        }

        // The data offsets count from the start of the `moof`, so encode it once to learn its size.
        let mut sized = Vec::new();
        moof.encode(&mut sized)?;
        for (traf, offset) in moof.traf.iter_mut().zip(offsets) {
            traf.trun[0].data_offset =
                Some(i32::try_from(sized.len() + 8 + offset).map_err(|_| Fmp4Error::Outside)?);
        }

        let mut out = if self.fragments == 0 {
            init.bytes.to_vec()
        } else {
            Vec::new()
        };
        moof.encode(&mut out)?;
        crate::boxes::write_box(&mut out, b"mdat", &data);
        self.fragments += 1;
        Ok(out.into())
    }
}
