//! The segment files of this node's recordings, read where MediaMTX writes them. Each says itself which run it belongs to and
//! what place it has there, so neither its name nor a clock counts, and an empty or damaged file costs only itself.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use axum::body::Bytes;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use mtxfleet_ai_client::segment::{self, Head, Index};
use mtxfleet_mediamtx::recorded::head;
use mtxfleet_wire::{NodeId, RecordedSegment, StreamName, UnixMillis};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::sync::OwnedSemaphorePermit;

use super::folders::{Folders, Selection};
use super::{Recordings, UnderWay, mp4};
use crate::budget::json;

/// Read from the disk at a time.
const PIECE: u64 = 256 << 10;

/// From where on a run is read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Position {
    pub run: String,
    pub segment: u64,
    /// The byte of the file at which a fragment begins; 0 for the first.
    pub from: u64,
    /// Not the frames themselves, but a list of them.
    pub index: bool,
    /// Of those around this time, by the clock of the node.
    pub near: Option<UnixMillis>,
}

/// What a run has behind a place: the rest of that segment, or else the next one.
#[derive(Debug)]
struct Rest {
    /// What a reader needs before the fragments.
    head: Vec<u8>,
    file: File,
    from: u64,
    to: u64,
}

impl Recordings {
    /// One folder for each path, as rendered configurations have it.
    fn folder(&self, stream: &StreamName) -> Option<PathBuf> {
        self.settings.folder.as_ref().map(|folder| folder.join(stream.as_str()))
    }

    pub(super) async fn own_segments(
        &self,
        stream: &StreamName,
        own: &NodeId,
        asked: Selection,
    ) -> Vec<RecordedSegment> {
        let Some(folder) = self.folder(stream) else { return Vec::new() };
        let folders = Arc::clone(&self.folders);
        let found = tokio::task::spawn_blocking(move || folders.segments(&folder, asked)).await.unwrap_or_default();
        let told = |Head { run, number, start, .. }| RecordedSegment { node: own.clone(), run, number, start };
        found.into_iter().map(told).collect()
    }

    /// `None` when there is no such segment, nor a later one of its run.
    pub(super) async fn own_segment(
        &self,
        stream: &StreamName,
        place: &Position,
        held: (OwnedSemaphorePermit, UnderWay),
    ) -> io::Result<Option<Response>> {
        let Some(folder) = self.folder(stream) else { return Ok(None) };
        let (folders, place) = (Arc::clone(&self.folders), place.clone());
        if place.index {
            let index = tokio::task::spawn_blocking(move || index(&folders, &folder, &place)).await??;
            return Ok(index.map(|index| self.budget.write(&index).map(json).into_response()));
        }
        let rest = tokio::task::spawn_blocking(move || rest(&folders, &folder, &place)).await??;
        let Some(Rest { head, file, from, to }) = rest else { return Ok(None) };
        let mut file = tokio::fs::File::from_std(file);
        file.seek(io::SeekFrom::Start(from)).await?;
        let fragments = futures::stream::try_unfold((file, to - from), |(mut file, left)| async move {
            let mut piece = vec![0; left.min(PIECE) as usize];
            file.read_exact(&mut piece).await?;
            let left = left - piece.len() as u64;
            Ok::<_, io::Error>((!piece.is_empty()).then(|| (Bytes::from(piece), (file, left))))
        });
        Ok(Some(mp4(futures::stream::once(async { Ok(Bytes::from(head)) }).chain(fragments), held)))
    }
}

fn index(folders: &Folders, folder: &Path, place: &Position) -> io::Result<Option<Index>> {
    let Some(path) = folders.segment(folder, &place.run, place.segment) else { return Ok(None) };
    let Some(mut file) = there(File::open(&path))? else { return Ok(None) };
    let head = there(head(&path))?.flatten();
    let index = match place.near.zip(head) {
        Some((time, (_, head))) => {
            let written = file.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
            Index::near(&mut file, &head, time, UnixMillis(written.as_millis() as u64))
        }
        None => Index::read(file),
    };
    index.map(Some)
}

fn rest(folders: &Folders, folder: &Path, place: &Position) -> io::Result<Option<Rest>> {
    let (mut found, mut number) = (None, place.segment);
    loop {
        // Sought before the segment's end is: MediaMTX begins the next one once it has ended this one.
        let of_run = folders.of_run(folder, &place.run, number);
        let last = of_run.last().map_or(number, |(_, head)| head.number);
        for (path, of) in of_run {
            let (Some(mut file), Some(Some((_, head)))) = (there(File::open(&path))?, there(head(&path))?) else {
                continue;
            };
            let from = if of.number == place.segment { place.from.max(of.length) } else { of.length };
            let to = segment::whole(&mut file, from)?;
            found = Some(Rest { head, file, from, to });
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

/// `None` for a file that is gone: MediaMTX deletes the oldest at any time.
fn there<T>(opened: io::Result<T>) -> io::Result<Option<T>> {
    match opened {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}
