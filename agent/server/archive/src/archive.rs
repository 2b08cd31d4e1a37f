//! Recordings in object storage: every segment that MediaMTX has ended goes there, under a name that says of which stream, when and
//! which one it is, so that nobody has to remember what lies where.
//!
//! ```text
//!  MediaMTX --files--> upload --> STREAM/BEGIN-END-RUN-NUMBER.mp4 --> playing: any agent, by stream and time
//!        ^                +-----> Event::Archived: how many are not there yet, which the end of a drain waits for
//!        +----- tidying <-------- what is there is deleted here after a while
//! ```

mod on_disk;
mod playing;
mod tidying;
mod upload;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

pub use mtxfleet_aws::Aws as Signer;
use mtxfleet_aws::storage::Object;
use mtxfleet_aws::{Keys, Storage, StorageError};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{NodeId, RecordedSpan, StreamName, UnixMillis};

use crate::settings;

/// A segment that began so long before a time may still hold it: MediaMTX's own are an hour ...
const USUAL: Duration = Duration::from_secs(2 * 3600);
/// ... and may be a day, which is looked for where none of the others holds it.
const LONGEST: Duration = Duration::from_secs(25 * 3600);

/// Between two segments of one span: what rounding makes.
const SEAM: Duration = Duration::from_millis(100);

/// Segments listed of one stream at once: those of a [`MONTH`], of half a minute each.
const MOST: usize = 100_000;

/// Told of a stream to who does not say since when.
const MONTH: Duration = Duration::from_secs(30 * 24 * 3600);

/// A month of more segments than are listed at once is asked for again, of a shorter time, so often at most.
const NARROWED: usize = 5;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct Archive {
    storage: Storage,
    /// Listed at once.
    most: usize,
}

/// One in the archive.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Segment {
    begin: UnixMillis,
    end: UnixMillis,
    run: String,
    number: u64,
    /// Bytes.
    size: u64,
}

/// Those of some time, in order.
#[derive(Debug)]
struct Segments {
    found: Vec<Segment>,
    /// There are more, which begin then.
    goes_on: Option<UnixMillis>,
}

impl Segment {
    /// Names in order are segments in order.
    fn key(&self, stream: &StreamName) -> String {
        let Self { begin, end, run, number, .. } = self;
        format!("{stream}/{:013}-{:013}-{run}-{number}.mp4", begin.0, end.0)
    }

    /// `None`: somebody else's object.
    fn of(object: &Object) -> Option<Self> {
        let name = object.key.rsplit('/').next()?.strip_suffix(".mp4")?;
        let [begin, end, run, number] = name.split('-').collect::<Vec<_>>().try_into().ok()?;
        let millis = |text: &str| text.parse().ok().map(UnixMillis);
        let (run, number, size) = (run.to_owned(), number.parse().ok()?, object.size);
        Some(Self { begin: millis(begin)?, end: millis(end)?, run, number, size })
    }
}

impl Archive {
    /// Where recordings of a stream are said to lie that are here.
    pub const NAME: &str = "archive";

    /// `role`: who signs for this machine, and its region, where it has a role of its own.
    ///
    /// # Errors
    /// When nobody could sign for it.
    pub fn new(archive: &settings::Archive, role: Option<(Signer, String)>) -> anyhow::Result<Self> {
        let region = archive.region.clone().or(role.as_ref().map(|(_, region)| region.clone()));
        let keys = match (&archive.keys, role) {
            (Some((id, secret)), _) => Keys::Fixed { id: id.clone(), secret: secret.expose().to_owned() },
            (None, Some((aws, _))) => Keys::OfRole(aws),
            (None, None) => anyhow::bail!("archive.access_key is missing"),
        };
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        Ok(Self { storage: Storage::new(&archive.url, region, keys, Clock::wall)?, most: MOST })
    }

    /// Those that hold something of this time, the first ones where they are very many.
    async fn segments(&self, stream: &StreamName, from: UnixMillis, to: UnixMillis) -> Result<Segments, StorageError> {
        let before = |time: Duration| from.0.saturating_sub(time.as_millis() as u64);
        let mut segments = self.begun_since(before(USUAL), stream, from, to).await?;
        if before(USUAL) > 0 && segments.found.first().is_none_or(|first| first.begin > from) {
            let earlier = self.begun_since(before(LONGEST), stream, from, UnixMillis(before(USUAL) - 1)).await?;
            segments.found.splice(0..0, earlier.found);
        }
        Ok(segments)
    }

    async fn begun_since(
        &self,
        earliest: u64,
        stream: &StreamName,
        from: UnixMillis,
        to: UnixMillis,
    ) -> Result<Segments, StorageError> {
        let (mut after, mut goes_on) = (format!("{stream}/{earliest:013}"), None);
        // One that went on after it was uploaded is there twice; the longer one is whole.
        let mut found: BTreeMap<(UnixMillis, String, u64), Segment> = BTreeMap::new();
        while goes_on.is_none() {
            let objects = self.storage.list(stream.as_str(), &after).await?;
            // One that lists the same again would do so for ever.
            let Some(last) = objects.last().filter(|last| last.key > after) else { break };
            after.clone_from(&last.key);
            let segments = objects.iter().filter_map(Segment::of);
            let mut segments = segments.filter(|segment| segment.end > from && segment.begin <= to).peekable();
            if found.len() >= self.most {
                goes_on = segments.peek().map(|next| next.begin);
            } else {
                found.extend(segments.map(|segment| ((segment.begin, segment.run.clone(), segment.number), segment)));
            }
            if Segment::of(last).is_some_and(|last| last.begin > to) {
                break;
            }
        }
        Ok(Segments { found: found.into_values().collect(), goes_on })
    }

    /// What it has of a stream, one span for each run without a hole, and when that goes on where it is too much for one list. Without
    /// `from` it is the last [`MONTH`], or as much of its end as is listed at once.
    ///
    /// # Errors
    /// Why it cannot be asked.
    pub async fn spans(
        &self,
        stream: &StreamName,
        from: Option<UnixMillis>,
        to: UnixMillis,
    ) -> Result<(Vec<RecordedSpan>, Option<UnixMillis>), String> {
        let failed = |error: StorageError| error.to_string();
        let before = |time: Duration| UnixMillis(to.min(Clock::wall()).0.saturating_sub(time.as_millis() as u64));
        let mut since = from.unwrap_or_else(|| before(MONTH));
        let mut listed = self.segments(stream, since, to).await.map_err(failed)?;
        for _ in 0..NARROWED {
            let (None, Some(next), Some(first)) = (from, listed.goes_on, listed.found.first()) else { break };
            // As many take about as long at its end; a little less, so that this comes to one.
            since = before(next.since(first.begin) * 9 / 10);
            listed = self.segments(stream, since, to).await.map_err(failed)?;
        }
        let node = NodeId::new(Self::NAME).expect("letters are valid");
        let mut spans: Vec<Segment> = Vec::new();
        for segment in listed.found {
            match spans.last_mut() {
                Some(last) if segment.end <= last.end => {}
                Some(last) if segment.run == last.run && segment.begin.since(last.end) <= SEAM => {
                    last.end = segment.end;
                }
                // Two nodes may have had the camera for a moment. Who asks for this begin gets this run, not the end of the other.
                last => {
                    let begin = last.map_or(segment.begin, |last| segment.begin.max(last.end));
                    spans.push(Segment { begin, ..segment });
                }
            }
        }
        let span = |Segment { begin, end, .. }: Segment| {
            let seconds = end.since(begin).as_secs_f64();
            RecordedSpan { node: node.clone(), start: begin, seconds }
        };
        Ok((spans.into_iter().map(span).collect(), listed.goes_on))
    }
}
