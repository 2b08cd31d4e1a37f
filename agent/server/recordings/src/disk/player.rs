//! Reads a period of one run from its files. Damaged parts are skipped, and remembered for later
//! listings.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use mtxfleet_mp4::segment::{Excerpt, Head, SegmentFile};
use mtxfleet_wire::{StreamName, UnixMillis};

use super::{Disk, Name, concerns_one_file, open};

/// The amount of output after which [`Player::read`] returns.
const CHUNK_BYTES: usize = 256 << 10;
/// A file's first video frame may be this many milliseconds later than its start.
const MAX_VIDEO_DELAY: u64 = 1_000;

#[derive(Debug)]
pub(crate) struct Player {
    disk: Arc<Disk>,
    stream: StreamName,
    start: UnixMillis,
    /// The files that have not been opened yet.
    files: VecDeque<Name>,
    current: Option<(Name, SegmentFile<File>)>,
    excerpt: Excerpt,
}

impl Disk {
    /// Plays the run that contains the start of the period, or else the first one within it.
    pub(crate) fn play(
        self: &Arc<Self>,
        stream: &StreamName,
        period: Range<UnixMillis>,
    ) -> io::Result<Player> {
        let mut files: Vec<(Name, Head)> = self.with(stream, |directory| {
            let positions = directory.around(&period)?;
            let found: Vec<_> = directory.readable(positions).collect::<io::Result<_>>()?;
            Ok(found
                .into_iter()
                .map(|(at, head)| (directory.names.get(at), head))
                .collect())
        })?;
        files.retain(|(_, head)| head.start < period.end);
        files.sort_by_key(|(_, head)| (head.start, head.number));

        let started_by =
            |files: &[(Name, Head)], time| files.partition_point(|(_, head)| head.start.0 <= time);
        let run = self.choose_run(stream, &files, period.start)?;
        files.retain(|(_, head)| Some(&head.run) == run.as_ref());
        files.drain(
            ..started_by(&files, period.start.0.saturating_sub(MAX_VIDEO_DELAY)).saturating_sub(1),
        );
        Ok(Player {
            disk: Arc::clone(self),
            stream: stream.clone(),
            start: period.start,
            files: files.into_iter().map(|(name, _)| name).collect(),
            current: None,
            excerpt: Excerpt::new(period),
        })
    }

    /// Chooses a run from `files`, which are sorted by time. Two runs overlap where a camera moved
    /// between nodes that share a volume. A timeline then expects the run that ends last.
    fn choose_run(
        &self,
        stream: &StreamName,
        files: &[(Name, Head)],
        start: UnixMillis,
    ) -> io::Result<Option<String>> {
        let end = |name: &Name| -> io::Result<Option<UnixMillis>> {
            let tail = self.open_file(stream, name)?.map(|mut file| file.tail());
            Ok(tail.transpose()?.and_then(|tail| tail.end))
        };
        let (earlier, later) = files.split_at(files.partition_point(|(_, it)| it.start <= start));

        let mut containing = Vec::new();
        for (name, head) in &earlier[earlier.len().saturating_sub(2)..] {
            if end(name)? > Some(start) {
                let last = later.iter().rfind(|(_, it)| it.run == head.run);
                let until = match last {
                    Some((name, last)) => end(name)?.or(Some(last.start)),
                    None => end(name)?,
                };
                containing.push((until, &head.run));
            }
        }
        if let Some((_, run)) = containing.into_iter().max_by_key(|(until, _)| *until) {
            return Ok(Some(run.clone()));
        }

        for (name, head) in later {
            if end(name)? > Some(start) {
                return Ok(Some(head.run.clone()));
            }
        }
        Ok(None)
    }

    fn open_file(&self, stream: &StreamName, name: &Name) -> io::Result<Option<SegmentFile<File>>> {
        match open(&self.path(stream, name), name) {
            Err(error) if concerns_one_file(&error) => Ok(None),
            file => file,
        }
    }
}

impl Player {
    /// Returns the next part of the MP4, or `None` at its end.
    pub(crate) fn read(&mut self) -> io::Result<Option<Bytes>> {
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_BYTES
            && let Some(fragment) = self.next_fragment()?
        {
            chunk.extend_from_slice(&fragment);
        }
        Ok((!chunk.is_empty()).then(|| chunk.into()))
    }

    fn next_fragment(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            if let Some((_, file)) = &mut self.current
                && let Some(fragment) = self.excerpt.read(file)?
            {
                return Ok(Some(fragment));
            }
            if let Some((name, mut file)) = self.current.take()
                && (!file.skipped.is_empty() || !file.tail()?.is_whole)
            {
                self.note_damage(name, file.skipped)?;
            }

            let Some(name) = self.files.pop_front().filter(|_| !self.excerpt.is_over()) else {
                return self.excerpt.finish();
            };
            match self.disk.open_file(&self.stream, &name)? {
                Some(mut file) => {
                    file.seek(self.start)?;
                    self.current = Some((name, file));
                }
                None => self.note_damage(name, Vec::new())?,
            }
        }
    }

    fn note_damage(&self, name: Name, skipped: Vec<Range<UnixMillis>>) -> io::Result<()> {
        self.disk.with(&self.stream, |directory| {
            let holes = directory.damaged.entry(name).or_default();
            holes.extend(skipped);
            holes.sort_by_key(|hole| hole.start);
            holes.dedup();
            Ok(())
        })
    }
}
