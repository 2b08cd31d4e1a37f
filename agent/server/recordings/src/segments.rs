//! Serves this node's recordings directly from the segment files that MediaMTX writes.
//!
//! Each file records its recording run (a series of segments without gaps) and its number within
//! that run. Neither file names nor clocks therefore matter, and an empty or corrupt file affects
//! no others.

use std::fs::File;
use std::io;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use futures::StreamExt as _;
use mtxfleet_mediamtx::recorded::head;
use mtxfleet_mp4::segment;
use mtxfleet_mp4::segment::Index;
use mtxfleet_wire::{StreamName, UnixMillis};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};

use crate::disk::if_exists;
use crate::{Disk, Media, Recordings, blocking};

/// The number of bytes read from disk at a time.
const READ_SIZE: u64 = 256 << 10;

/// A position within a recording run, which is a series of segments without gaps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Position {
    pub run: String,
    pub segment: u64,
    /// The byte offset of a fragment within the file, or 0 for the first fragment.
    pub from: u64,
    /// Whether to return the frame index instead of the media data.
    pub index: bool,
    /// Restricts the index to frames near this time, by the node's clock.
    pub near: Option<UnixMillis>,
}

/// The recorded data that follows a position: the rest of that position's segment, or the next
/// segment if nothing is left.
#[derive(Debug)]
struct Remainder {
    /// The MP4 initialization data that must precede the fragments.
    head: Vec<u8>,
    file: File,
    from: u64,
    to: u64,
}

impl Recordings {
    pub(super) async fn own_index(
        &self,
        stream: &StreamName,
        position: &Position,
    ) -> io::Result<Option<Index>> {
        self.on_disk(stream, position, index).await
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        stream: &StreamName,
        position: &Position,
        read: fn(&Disk, &StreamName, &Position) -> io::Result<Option<T>>,
    ) -> io::Result<Option<T>> {
        let Some(disk) = self.settings.disk.clone() else {
            return Ok(None);
        };
        let stream = stream.clone();
        let position = position.clone();
        blocking(move || read(&disk, &stream, &position)).await
    }

    /// Serves a segment file from this node's disk. Returns `None` if neither that segment nor a
    /// later one of the same continuous recording exists.
    pub(super) async fn own_segment(
        &self,
        stream: &StreamName,
        position: &Position,
    ) -> io::Result<Option<Media>> {
        let rest = self.on_disk(stream, position, rest).await?;
        let Some(Remainder {
            head,
            file,
            from,
            to,
        }) = rest
        else {
            return Ok(None);
        };

        let mut file = tokio::fs::File::from_std(file);
        file.seek(io::SeekFrom::Start(from)).await?;
        let fragments =
            futures::stream::try_unfold((file, to - from), |(mut file, left)| async move {
                let mut piece = vec![0; left.min(READ_SIZE) as usize];
                file.read_exact(&mut piece).await?;
                let left = left - piece.len() as u64;
                Ok::<_, io::Error>((!piece.is_empty()).then(|| (Bytes::from(piece), (file, left))))
            });
        Ok(Some(
            futures::stream::iter([Ok(Bytes::from(head))])
                .chain(fragments)
                .boxed(),
        ))
    }
}

fn index(disk: &Disk, stream: &StreamName, position: &Position) -> io::Result<Option<Index>> {
    let of_run = disk.of_run(stream, &position.run, position.segment)?;
    let Some((path, _)) = of_run
        .into_iter()
        .find(|(_, head)| head.number == position.segment)
    else {
        return Ok(None);
    };
    let Some(mut file) = if_exists(File::open(&path))? else {
        return Ok(None);
    };

    let head = if_exists(head(&path))?.flatten();
    let index = match position.near.zip(head) {
        Some((time, (_, head))) => {
            let written = file
                .metadata()?
                .modified()?
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default();
            Index::near(
                &mut file,
                &head,
                time,
                UnixMillis(written.as_millis() as u64),
            )
        }
        None => Index::read(file),
    };

    index.map(Some)
}

fn rest(disk: &Disk, stream: &StreamName, position: &Position) -> io::Result<Option<Remainder>> {
    let mut found = None;
    let mut number = position.segment;
    loop {
        // List the later segments before reading where this segment ends. MediaMTX finishes a
        // segment before it starts the next one, so this order misses no data.
        let of_run = disk.of_run(stream, &position.run, number)?;
        let last = of_run.last().map_or(number, |(_, head)| head.number);
        for (path, of) in of_run {
            let (Some(mut file), Some(Some((_, head)))) =
                (if_exists(File::open(&path))?, if_exists(head(&path))?)
            else {
                continue;
            };

            let from = if of.number == position.segment {
                position.from.max(of.length)
            } else {
                of.length
            };
            let to = segment::whole(&mut file, from)?;
            found = Some(Remainder {
                head,
                file,
                from,
                to,
            });

            if to > from {
                return Ok(found);
            }
        }

        if last == number {
            return Ok(found);
        }
        number = last;
    }
}
