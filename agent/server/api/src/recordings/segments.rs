//! Serves this node's recordings directly from the segment files that MediaMTX writes.
//!
//! Each file records its recording run (a series of segments without gaps) and its number within
//! that run. Neither file names nor clocks therefore matter, and an empty or corrupt file affects
//! no others.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use axum::body::Bytes;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use mtxfleet_mediamtx::recorded::head;
use mtxfleet_mp4::segment::{self, Head, Index};
use mtxfleet_wire::{NodeId, RecordedSegment, StreamName, UnixMillis};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::sync::OwnedSemaphorePermit;

use super::directories::{Directories, Selection};
use super::{InFlightGuard, Recordings, mp4};
use crate::budget::json;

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
    /// Returns the stream's recording directory. The MediaMTX configurations that mtxfleet
    /// generates record each stream to its own directory.
    fn directory(&self, stream: &StreamName) -> Option<PathBuf> {
        self.settings
            .directory
            .as_ref()
            .map(|directory| directory.join(stream.as_str()))
    }

    pub(super) async fn own_segments(
        &self,
        stream: &StreamName,
        own: &NodeId,
        selection: Selection,
    ) -> Vec<RecordedSegment> {
        let Some(directory) = self.directory(stream) else {
            return Vec::new();
        };
        let directories = Arc::clone(&self.directories);
        let found =
            tokio::task::spawn_blocking(move || directories.segments(&directory, selection))
                .await
                .unwrap_or_default();
        let to_view = |Head {
                           run, number, start, ..
                       }| RecordedSegment {
            node: own.clone(),
            run,
            number,
            start,
        };

        found.into_iter().map(to_view).collect()
    }

    /// Serves a segment file from this node's disk. Returns `None` if neither that segment nor a
    /// later one of the same continuous recording exists.
    pub(super) async fn own_segment(
        &self,
        stream: &StreamName,
        position: &Position,
        held: (OwnedSemaphorePermit, InFlightGuard),
    ) -> io::Result<Option<Response>> {
        let Some(directory) = self.directory(stream) else {
            return Ok(None);
        };
        let directories = Arc::clone(&self.directories);
        let position = position.clone();
        if position.index {
            let index =
                tokio::task::spawn_blocking(move || index(&directories, &directory, &position))
                    .await??;
            return Ok(index.map(|index| self.budget.write(&index).map(json).into_response()));
        }

        let rest = tokio::task::spawn_blocking(move || rest(&directories, &directory, &position))
            .await??;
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
        Ok(Some(mp4(
            futures::stream::once(async { Ok(Bytes::from(head)) }).chain(fragments),
            held,
        )))
    }
}

fn index(
    directories: &Directories,
    directory: &Path,
    position: &Position,
) -> io::Result<Option<Index>> {
    let Some(path) = directories.segment(directory, &position.run, position.segment) else {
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

fn rest(
    directories: &Directories,
    directory: &Path,
    position: &Position,
) -> io::Result<Option<Remainder>> {
    let mut found = None;
    let mut number = position.segment;
    loop {
        // List the later segments before reading where this segment ends. MediaMTX finishes a
        // segment before it starts the next one, so this order misses no data.
        let of_run = directories.of_run(directory, &position.run, number);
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

/// Maps "not found" to `None`, because MediaMTX may delete old files at any time.
fn if_exists<T>(opened: io::Result<T>) -> io::Result<Option<T>> {
    match opened {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}
