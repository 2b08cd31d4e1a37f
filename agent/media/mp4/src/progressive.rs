//! Writes samples as an ordinary MP4 file with a complete index, in which every player can seek.
//!
//! The media data is written as it arrives, and the index (`moov`) follows it. The descriptions of
//! the codecs are copied from the source byte for byte, so any codec that MediaMTX records works.

mod index_first;

use std::io::{self, Seek, SeekFrom, Write};

use mp4_atom::{
    Atom, Co64, Ctts, CttsEntry, Edts, Elst, ElstEntry, Encode as _, FixedPoint, FourCC, Ftyp,
    Mdhd, Mvhd, Stsc, StscEntry, Stss, Stsz, StszSamples, Stts, SttsEntry, Tkhd,
};

pub use self::index_first::{Indexer, Remuxer};
use crate::boxes::{boxes, write_box};
use crate::demux::{Init, MediaSample, Track};

/// The timescale of the whole movie, in ticks per second.
const MOVIE_TIMESCALE: u32 = 1_000;

#[derive(Debug)]
pub struct FileWriter<W> {
    file: W,
    /// The offset of the `mdat` box.
    data_start: u64,
    /// The number of bytes written.
    length: u64,
    tracks: Vec<Vec<Entry>>,
}

/// What the file's index (the sample tables in `moov`) holds for one sample.
#[derive(Debug, Clone, Copy)]
struct Entry {
    offset: u64,
    size: u32,
    dts: i64,
    duration: u32,
    composition_offset: i64,
    keyframe: bool,
}

impl<W: Write + Seek> FileWriter<W> {
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn new(mut file: W) -> io::Result<Self> {
        let compatible_brands = [b"isom", b"iso2", b"mp41"].map(FourCC::new).to_vec();
        let mut head = Vec::new();
        let ftyp = Ftyp {
            major_brand: FourCC::new(b"isom"),
            minor_version: 512,
            compatible_brands,
        };
        ftyp.encode(&mut head).map_err(io::Error::other)?;

        let data_start = head.len() as u64;
        // A size of 1 means that a 64-bit size follows, which `finish` fills in.
        head.extend(b"\0\0\0\x01mdat\0\0\0\0\0\0\0\0");
        file.write_all(&head)?;
        Ok(Self {
            file,
            data_start,
            length: head.len() as u64,
            tracks: Vec::new(),
        })
    }

    /// Returns the number of bytes written so far.
    pub const fn length(&self) -> u64 {
        self.length
    }

    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&mut self, samples: &[MediaSample]) -> io::Result<()> {
        for &MediaSample {
            track,
            dts,
            duration,
            composition_offset,
            keyframe,
            ref data,
        } in samples
        {
            self.file.write_all(data)?;
            self.tracks
                .resize(self.tracks.len().max(track + 1), Vec::new());
            let size = data.len() as u32;
            self.tracks[track].push(Entry {
                offset: self.length,
                size,
                dts,
                duration,
                composition_offset,
                keyframe,
            });

            self.length += u64::from(size);
        }

        Ok(())
    }

    /// Writes the index. Returns the file and the number of frames in its main track.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn finish(mut self, init: &Init) -> io::Result<(W, usize)> {
        self.tracks.resize(init.tracks.len(), Vec::new());
        self.file
            .write_all(&self.index(init).map_err(io::Error::other)?)?;
        self.file.seek(SeekFrom::Start(self.data_start + 8))?;
        self.file
            .write_all(&(self.length - self.data_start).to_be_bytes())?;
        self.file.flush()?;
        Ok((self.file, self.tracks[init.main].len()))
    }

    fn index(&self, init: &Init) -> mp4_atom::Result<Vec<u8>> {
        let first =
            |(track, entries): (&Track, &Vec<Entry>)| Some(track.nanos(entries.first()?.dts));
        let start = init
            .tracks
            .iter()
            .zip(&self.tracks)
            .filter_map(first)
            .min()
            .unwrap_or_default();
        let tables: Vec<Table<'_>> = init
            .tracks
            .iter()
            .zip(&self.tracks)
            .map(|(track, entries)| Table::new(track, entries, start))
            .collect();
        let source = boxes(&init.bytes)
            .find(|(kind, _)| kind == b"moov")
            .map_or(&[][..], |(_, body)| body);
        let mut moov = Vec::new();
        let mut remaining = tables.iter();

        for (kind, mut body) in boxes(source) {
            match kind {
                b"mvhd" => {
                    let duration = tables.iter().map(Table::end).max().unwrap_or_default();
                    Mvhd {
                        timescale: MOVIE_TIMESCALE,
                        duration,
                        ..Mvhd::decode_body(&mut body)?
                    }
                    .encode(&mut moov)?;
                }
                b"trak" => {
                    if let Some(table) = remaining.next().filter(|table| !table.entries.is_empty())
                    {
                        table.rewrite(kind, body, &mut moov)?;
                    }
                }
                _ => {}
            }
        }

        let mut out = Vec::new();
        write_box(&mut out, b"moov", &moov);
        Ok(out)
    }
}

/// The index of one track.
struct Table<'a> {
    entries: &'a [Entry],
    /// The duration of each sample. A sample lasts until the next one, so a gap in the recording
    /// shows as a still image.
    durations: Vec<u32>,
    /// The duration in the track's ticks.
    ticks: u64,
    /// The time before the track's first sample, in ticks of the movie's timescale. The next field,
    /// `duration`, uses the same unit.
    delay: u64,
    duration: u64,
}

impl<'a> Table<'a> {
    /// Builds the index of one track. `start` is the time of the movie's first sample, in
    /// nanoseconds.
    fn new(track: &Track, entries: &'a [Entry], start: i128) -> Self {
        let step = |pair: &[Entry]| {
            pair[1]
                .dts
                .saturating_sub(pair[0].dts)
                .clamp(1, i32::MAX.into()) as u32
        };
        let durations: Vec<u32> = entries
            .windows(2)
            .map(step)
            .chain(entries.last().map(|last| last.duration))
            .collect();
        let ticks: u64 = durations.iter().copied().map(u64::from).sum();
        let delay = entries
            .first()
            .map_or(0, |first| (track.nanos(first.dts) - start) / 1_000_000)
            as u64;

        // B-frames are presented later than they are decoded, and the edit list must not cut them
        // off.
        let late = entries
            .iter()
            .map(|entry| entry.composition_offset)
            .max()
            .unwrap_or_default()
            .max(0) as u64;
        let duration = (ticks + late)
            .saturating_mul(MOVIE_TIMESCALE.into())
            .div_ceil(track.timescale.into());
        Self {
            entries,
            durations,
            ticks,
            delay,
            duration,
        }
    }

    const fn end(&self) -> u64 {
        self.delay.saturating_add(self.duration)
    }

    /// Copies one box of the source's `trak` to `out`, with this track's durations and sample
    /// tables.
    fn rewrite(&self, kind: &[u8], mut body: &[u8], out: &mut Vec<u8>) -> mp4_atom::Result<()> {
        let mut children = Vec::new();
        match kind {
            b"trak" | b"mdia" | b"minf" => {
                boxes(body).try_for_each(|(kind, body)| self.rewrite(kind, body, &mut children))?;
                write_box(out, kind, &children);
            }
            b"stbl" => {
                let descriptions = boxes(body).filter(|(kind, _)| kind == b"stsd");
                descriptions.for_each(|(kind, body)| write_box(&mut children, kind, body));
                self.write_sample_tables(&mut children)?;
                write_box(out, kind, &children);
            }
            b"tkhd" => {
                Tkhd {
                    duration: self.end(),
                    in_movie: true,
                    ..Tkhd::decode_body(&mut body)?
                }
                .encode(out)?;
                if self.delay > 0 {
                    let media_rate = FixedPoint::new(1, 0);
                    let edit = |segment_duration, media_time| ElstEntry {
                        segment_duration,
                        media_time,
                        media_rate,
                    };
                    let entries = vec![edit(self.delay, None), edit(self.duration, Some(0))];
                    Edts {
                        elst: Some(Elst { entries }),
                    }
                    .encode(out)?;
                }
            }
            b"mdhd" => Mdhd {
                duration: self.ticks,
                ..Mdhd::decode_body(&mut body)?
            }
            .encode(out)?,
            b"edts" => {}
            _ => write_box(out, kind, body),
        }

        Ok(())
    }

    fn write_sample_tables(&self, out: &mut Vec<u8>) -> mp4_atom::Result<()> {
        let entries = self.entries;
        let times = self.durations.chunk_by(|a, b| a == b);
        let times = times.map(|run| SttsEntry {
            sample_count: run.len() as u32,
            sample_delta: run[0],
        });
        Stts {
            entries: times.collect(),
        }
        .encode(out)?;
        if entries.iter().any(|entry| entry.composition_offset != 0) {
            let runs = entries.chunk_by(|a, b| a.composition_offset == b.composition_offset);
            let entry = |run: &[Entry]| CttsEntry {
                sample_count: run.len() as u32,
                sample_offset: run[0].composition_offset,
            };
            Ctts {
                entries: runs.map(entry).collect(),
            }
            .encode(out)?;
        }

        if entries.iter().any(|entry| !entry.keyframe) {
            let keyframes = (1..).zip(entries).filter(|(_, entry)| entry.keyframe);
            Stss {
                entries: keyframes.map(|(number, _)| number).collect(),
            }
            .encode(out)?;
        }

        let chunks: Vec<&[Entry]> = entries
            .chunk_by(|a, b| a.offset + u64::from(a.size) == b.offset)
            .collect();
        let chunk = |(first_chunk, chunk): (u32, &&[Entry])| StscEntry {
            first_chunk,
            samples_per_chunk: chunk.len() as u32,
            sample_description_index: 1,
        };
        let mut sizes: Vec<StscEntry> = (1..).zip(&chunks).map(chunk).collect();
        sizes.dedup_by_key(|entry| entry.samples_per_chunk);
        Stsc { entries: sizes }.encode(out)?;
        Stsz {
            samples: StszSamples::Different {
                sizes: entries.iter().map(|entry| entry.size).collect(),
            },
        }
        .encode(out)?;
        Co64 {
            entries: chunks.iter().map(|chunk| chunk[0].offset).collect(),
        }
        .encode(out)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;
    use std::process::Command;

    use mtxfleet_wire::UnixMillis;

    use super::*;
    use crate::fixtures::TWO_SECONDS;
    use crate::join::Joiner;

    #[test]
    fn ffmpeg_decodes_every_frame_and_seeks_across_a_gap() {
        let mut joiner = Joiner::default();
        let mut writer = FileWriter::new(Cursor::new(Vec::new())).expect("in memory");
        for start in [0, 60_000] {
            joiner.begin(UnixMillis(start));
            writer
                .write(&joiner.push(TWO_SECONDS).expect("valid"))
                .expect("in memory");
            writer.write(&joiner.finish()).expect("in memory");
        }

        let (file, frames) = writer
            .finish(joiner.init().expect("described"))
            .expect("in memory");
        let kinds: Vec<&[u8]> = boxes(file.get_ref()).map(|(kind, _)| kind).collect();
        assert_eq!((frames, kinds[0]), (100, &b"ftyp"[..]));

        let clip = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&clip, file.get_ref()).expect("written");
        let decoded = |track: &str, seek: &str| {
            let mut ffmpeg = Command::new("ffmpeg");
            ffmpeg
                .args(["-v", "warning", "-ss", seek, "-i"])
                .arg(clip.path());

            let output = ffmpeg
                .args([
                    "-map",
                    track,
                    "-fps_mode",
                    "passthrough",
                    "-f",
                    "framecrc",
                    "-",
                ])
                .output();
            let output = output.expect("ffmpeg is installed");

            assert_eq!(String::from_utf8_lossy(&output.stderr), "");
            String::from_utf8_lossy(&output.stdout)
                .lines()
                .filter(|line| !line.starts_with('#'))
                .count()
        };

        assert_eq!(decoded("0:v", "0"), 100);
        assert!(
            (24..=28).contains(&decoded("0:v", "61")),
            "the last second is at 61 s"
        );
        assert!(decoded("0:a", "0") >= 30);
    }
}
