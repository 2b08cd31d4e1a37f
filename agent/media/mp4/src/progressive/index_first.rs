//! Turns fragmented MP4 into an ordinary file that starts with its index, so that a browser knows
//! the length immediately. The input is read twice, because an hour of video does not fit in memory.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;

use super::FileWriter;
use crate::demux::Demuxer;

/// Reads the input for the first time.
#[derive(Debug)]
pub struct Indexer {
    demuxer: Demuxer,
    file: FileWriter<io::Empty>,
    order: VecDeque<(usize, usize)>,
}

/// Reads the input again, and returns the media data. The recording may have grown meanwhile.
#[derive(Debug)]
pub struct Remuxer {
    demuxer: Demuxer,
    /// The track and the size of each sample that is still to be sent.
    order: VecDeque<(usize, usize)>,
    waiting: Vec<VecDeque<Bytes>>,
}

impl Indexer {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            demuxer: Demuxer::default(),
            file: FileWriter::new(io::empty())?,
            order: VecDeque::new(),
        })
    }

    pub fn push(&mut self, chunk: &[u8]) -> io::Result<()> {
        let mut samples = self.demuxer.push(chunk).map_err(io::Error::other)?;
        for sample in &mut samples {
            // Frames before the requested start are decoded, but take no time.
            sample.dts = sample.dts.max(0);
            self.order.push_back((sample.track, sample.data.len()));
        }
        self.file.write(&samples)
    }

    /// Returns everything that precedes the media data.
    pub fn finish(self) -> io::Result<(Bytes, Remuxer)> {
        let Self {
            demuxer,
            mut file,
            order,
        } = self;
        let init = demuxer.init().ok_or(io::ErrorKind::UnexpectedEof)?;
        file.tracks.resize(init.tracks.len(), Vec::new());
        let shift = file.index(init).map_err(io::Error::other)?.len() as u64;
        file.tracks
            .iter_mut()
            .flatten()
            .for_each(|entry| entry.offset += shift);

        let empty = FileWriter::new(io::Cursor::new(Vec::new()))?
            .file
            .into_inner();
        let (ftyp, mdat) = empty.split_at(file.data_start as usize);
        let index = file.index(init).map_err(io::Error::other)?;
        let size = (file.length - file.data_start).to_be_bytes();
        let remuxer = Remuxer {
            demuxer: Demuxer::default(),
            order,
            waiting: vec![VecDeque::new(); init.tracks.len()],
        };
        Ok(([ftyp, &index, &mdat[..8], &size].concat().into(), remuxer))
    }
}

impl Remuxer {
    pub fn remaining_bytes(&self) -> usize {
        self.order.iter().map(|(_, size)| size).sum()
    }

    /// # Errors
    /// Fails if the samples differ from those in the index.
    pub fn push(&mut self, chunk: &[u8]) -> io::Result<Bytes> {
        let changed = || io::Error::other("the recording changed during the download");
        for sample in self.demuxer.push(chunk).map_err(io::Error::other)? {
            self.waiting
                .get_mut(sample.track)
                .ok_or_else(changed)?
                .push_back(sample.data);
        }

        let mut output = Vec::new();
        while let Some(&(track, size)) = self.order.front()
            && let Some(data) = self.waiting[track].pop_front()
        {
            if data.len() != size {
                return Err(changed());
            }
            self.order.pop_front();
            output.extend_from_slice(&data);
        }
        Ok(output.into())
    }
}
