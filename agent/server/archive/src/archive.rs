//! Stores and finds recording segments in object storage. Each object's name encodes its stream,
//! time range, recording run and sequence number, so no separate index is needed.
//!
//! ```text
//!  MediaMTX --files--> upload --> STREAM/BEGIN-END-RUN-NUMBER.mp4 --> playback by stream and time, on any agent
//!                         +-----> Event::Archived: files still to upload, which a drain waits for
//! ```

mod on_disk;
mod playback;
mod settings_copy;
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

/// How far before a requested time to start listing. MediaMTX's segments are one hour long by
/// default.
const DEFAULT_LOOKBACK: Duration = Duration::from_secs(2 * 3600);
/// How far back to search if the first listing does not cover the requested time. A segment can be
/// a day long.
const MAX_LOOKBACK: Duration = Duration::from_secs(25 * 3600);

/// The largest gap between two segments that still counts as continuous, to allow for rounding.
const MAX_GAP: Duration = Duration::from_millis(100);
/// How far the clock may jump between two consecutive segments. Beyond this, MediaMTX starts a new
/// run.
const MAX_CLOCK_STEP: Duration = Duration::from_secs(5);

/// The maximum number of segments in one listing. It covers a [`MONTH`] of 30-second segments.
const MAX_SEGMENTS: usize = 100_000;

/// The period that is listed if the client gives no start time.
const MONTH: Duration = Duration::from_secs(30 * 24 * 3600);

/// The maximum number of retries with a shorter period when the default period has too many
/// segments for one listing of the archive.
const MAX_NARROWINGS: usize = 5;

/// A handle to the archive. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct Archive {
    storage: Storage,
    /// The maximum number of segments in one listing.
    max_segments: usize,
    /// The files on this node's disk, once their upload has started.
    disk: std::sync::Arc<std::sync::OnceLock<on_disk::Disk>>,
}

/// A segment in the archive.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Segment {
    begin: UnixMillis,
    end: UnixMillis,
    run: String,
    number: u64,
    /// The size in bytes.
    size: u64,
}

/// The segments of a time range, in order.
#[derive(Debug)]
struct Segments {
    found: Vec<Segment>,
    /// If the listing was truncated, the start time of the first omitted segment.
    continues_at: Option<UnixMillis>,
}

impl Segment {
    /// Whether no frame is missing between `earlier` and this segment.
    fn continues(&self, earlier: &Self) -> bool {
        let is_next = earlier.number.checked_add(1) == Some(self.number);
        self.run == earlier.run
            && self.begin.since(earlier.end) <= if is_next { MAX_CLOCK_STEP } else { MAX_GAP }
    }

    /// Returns the object key. Keys sort in chronological order.
    fn key(&self, stream: &StreamName) -> String {
        let Self {
            begin,
            end,
            run,
            number,
            ..
        } = self;
        format!("{stream}/{:013}-{:013}-{run}-{number}.mp4", begin.0, end.0)
    }

    /// Parses an object's key. Returns `None` for an object that is not a segment.
    fn from_object(object: &Object) -> Option<Self> {
        let name = object.key.rsplit('/').next()?.strip_suffix(".mp4")?;
        let [begin, end, run, number] = name.split('-').collect::<Vec<_>>().try_into().ok()?;
        let millis = |text: &str| text.parse().ok().map(UnixMillis);
        let run = run.to_owned();
        let number = number.parse().ok()?;
        let size = object.size;
        Some(Self {
            begin: millis(begin)?,
            end: millis(end)?,
            run,
            number,
            size,
        })
    }
}

impl Archive {
    /// The name that listings use in place of a node name for archived recordings.
    pub const NAME: &str = "archive";

    /// Creates a client for the archive's object storage. `role` is the request signer and region
    /// of this machine's IAM role, if it has one.
    ///
    /// # Errors
    ///
    /// Fails if there are neither configured keys nor a role.
    pub fn new(
        archive: &settings::Archive,
        role: Option<(Signer, String)>,
    ) -> anyhow::Result<Self> {
        let mut region = archive
            .region
            .clone()
            .or(role.as_ref().map(|(_, region)| region.clone()));
        let keys = match (&archive.keys, role) {
            (Some((id, secret)), _) => Keys::Fixed {
                id: id.clone(),
                secret: secret.expose().to_owned(),
            },
            (None, Some((aws, _))) => Keys::InstanceRole(aws),
            (None, None) => {
                let Some(identity) =
                    mtxfleet_aws::PodIdentity::from_env().map_err(anyhow::Error::msg)?
                else {
                    anyhow::bail!(
                        "archive.access_key is missing, and this pod has no AWS identity; set \
                         the key, or give the pod's service account an IAM role"
                    );
                };
                region = region.or_else(|| identity.region.clone());
                Keys::Pod(Box::new(identity))
            }
        };

        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        Ok(Self {
            storage: Storage::new(&archive.url, region, keys, Clock::wall)?,
            max_segments: MAX_SEGMENTS,
            disk: std::sync::Arc::default(),
        })
    }

    /// Lists the segments that overlap the time range. If there are too many, returns the earliest.
    async fn segments(
        &self,
        stream: &StreamName,
        from: UnixMillis,
        to: UnixMillis,
    ) -> Result<Segments, StorageError> {
        let before = |time: Duration| from.0.saturating_sub(time.as_millis() as u64);
        let mut segments = self
            .begun_since(before(DEFAULT_LOOKBACK), stream, from, to)
            .await?;
        if before(DEFAULT_LOOKBACK) > 0
            && segments
                .found
                .first()
                .is_none_or(|first| first.begin > from)
        {
            let earlier = self
                .begun_since(
                    before(MAX_LOOKBACK),
                    stream,
                    from,
                    UnixMillis(before(DEFAULT_LOOKBACK) - 1),
                )
                .await?;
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
        let mut after = format!("{stream}/{earliest:013}");
        let mut continues_at = None;
        // A segment that grew after its upload appears twice in the listing. The longer copy sorts
        // last, so it replaces the shorter one in this map.
        let mut found: BTreeMap<(UnixMillis, String, u64), Segment> = BTreeMap::new();
        while continues_at.is_none() {
            let objects = self.storage.list(stream.as_str(), &after).await?;
            let Some(last) = objects.last() else {
                break;
            };

            after.clone_from(&last.key);
            let segments = objects.iter().filter_map(Segment::from_object);
            let mut segments = segments
                .filter(|segment| segment.end > from && segment.begin <= to)
                .peekable();
            if found.len() >= self.max_segments {
                continues_at = segments.peek().map(|next| next.begin);
            } else {
                found.extend(segments.map(|segment| {
                    (
                        (segment.begin, segment.run.clone(), segment.number),
                        segment,
                    )
                }));
            }

            if Segment::from_object(last).is_some_and(|last| last.begin > to) {
                break;
            }
        }

        Ok(Segments {
            found: found.into_values().collect(),
            continues_at,
        })
    }

    /// Returns the archived time spans of a stream, one for each gapless part of a recording.
    ///
    /// If the list is truncated, the result also has the time at which the list continues. Without
    /// `from`, the list covers the last [`MONTH`], or the most recent part of it that fits in one
    /// listing.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be listed.
    pub async fn spans(
        &self,
        stream: &StreamName,
        from: Option<UnixMillis>,
        to: UnixMillis,
    ) -> Result<(Vec<RecordedSpan>, Option<UnixMillis>), String> {
        let failed = |error: StorageError| error.to_string();
        let before = |time: Duration| {
            UnixMillis(
                to.min(Clock::wall())
                    .0
                    .saturating_sub(time.as_millis() as u64),
            )
        };
        let mut since = from.unwrap_or_else(|| before(MONTH));
        let mut listed = self.segments(stream, since, to).await.map_err(failed)?;
        for _ in 0..MAX_NARROWINGS {
            let (None, Some(next), Some(first)) = (from, listed.continues_at, listed.found.first())
            else {
                break;
            };
            // The listing was truncated, so retry with a shorter period: 90 % of the duration that
            // did fit. This assumes that the most recent segments are equally dense, and the 10 %
            // margin makes the loop converge.
            since = before(next.since(first.begin) * 9 / 10);
            listed = self.segments(stream, since, to).await.map_err(failed)?;
        }

        let node = NodeId::new(Self::NAME).expect("letters are valid");
        let mut spans: Vec<Segment> = Vec::new();
        for segment in listed.found {
            match spans.last_mut() {
                _ if segment.begin == segment.end => {}
                Some(last) if segment.end <= last.end => {}
                Some(last) if segment.continues(last) => {
                    last.end = segment.end;
                    last.number = segment.number;
                }
                // The old and new nodes' recordings can overlap when a camera moves between them.
                // Start the new time span where the previous one ends, so that a request for its
                // start time plays the new node's recording.
                last => {
                    let begin = last.map_or(segment.begin, |last| segment.begin.max(last.end));
                    spans.push(Segment { begin, ..segment });
                }
            }
        }

        let span = |Segment { begin, end, .. }: Segment| {
            let seconds = end.since(begin).as_secs_f64();
            RecordedSpan {
                node: node.clone(),
                start: begin,
                seconds,
            }
        };
        Ok((spans.into_iter().map(span).collect(), listed.continues_at))
    }
}
