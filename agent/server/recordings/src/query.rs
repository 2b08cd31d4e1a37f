//! Parses and validates the query parameters of the recordings and playback routes.

use std::ops::Range;
use std::time::Duration;

use mtxfleet_sys::rfc3339;
use mtxfleet_wire::UnixMillis;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::disk::Selection;
use crate::segments::Position;
use crate::{Error, READ_TIMEOUT, WORKER_LIST_TIMEOUT};

/// The maximum duration of one playback request, in seconds.
pub(super) const MAX_DURATION_SECONDS: f64 = 3600.0;

#[derive(Debug, Default, Deserialize, JsonSchema)]
pub struct ListQuery {
    /// Lists only recordings after this time.
    #[schemars(extend("format" = "date-time"))]
    pub(super) start: Option<String>,
    /// Lists only recordings before this time.
    #[schemars(extend("format" = "date-time"))]
    pub(super) end: Option<String>,
    /// Lists only segments that started about this many seconds ago, by each node's clock. Nodes
    /// whose agent cannot read the files list spans instead.
    pub(super) ago: Option<u64>,
    /// With `false`, lists only spans and not the files, which is faster.
    pub(super) segments: Option<bool>,
    /// Lists only this node's own recordings.
    #[serde(default)]
    pub(super) here: bool,
}

impl ListQuery {
    pub(super) fn between(range: &Range<UnixMillis>) -> Self {
        Self {
            start: Some(range.start.to_rfc3339()),
            end: Some(range.end.to_rfc3339()),
            segments: Some(false),
            ..Self::default()
        }
    }

    pub(super) fn times(&self) -> (Option<UnixMillis>, UnixMillis) {
        let time = |text: &Option<String>| text.as_deref().and_then(rfc3339::parse);
        (
            time(&self.start),
            time(&self.end).unwrap_or(UnixMillis(u64::MAX)),
        )
    }

    pub(super) fn timeout(&self) -> Duration {
        if self.ago.is_some() {
            WORKER_LIST_TIMEOUT
        } else {
            READ_TIMEOUT
        }
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        [&self.start, &self.end]
            .into_iter()
            .flatten()
            .try_for_each(|time| check_time(time))
    }

    pub(super) fn period(&self) -> Range<UnixMillis> {
        let (from, to) = self.times();
        from.unwrap_or_default()..to
    }

    /// Returns which files to list.
    pub(super) fn selection(&self, now: UnixMillis) -> Option<Selection> {
        match self.ago {
            Some(ago) => Some(Selection::Near(UnixMillis(
                now.0.saturating_sub(ago.saturating_mul(1_000)),
            ))),
            None if self.segments == Some(false) => None,
            None => Some(Selection::Between(self.period())),
        }
    }

    /// Returns the time range as query parameters. Those that are `None` are omitted from the
    /// request.
    pub(super) fn range(&self) -> [(&'static str, Option<&str>); 2] {
        [
            ("start", self.start.as_deref()),
            ("end", self.end.as_deref()),
        ]
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
pub struct PlaybackQuery {
    /// The node to play from. By default, the recordings of all nodes and the archive are joined.
    pub(super) node: Option<String>,
    /// Plays only from this node's own recordings.
    #[serde(default)]
    pub(super) here: bool,
    /// Playback starts at the last keyframe at or before this time. Not required with `run` and
    /// `segment`.
    #[schemars(required, extend("format" = "date-time"))]
    pub(super) start: Option<String>,
    /// The maximum duration in seconds. Not required with `run` and `segment`.
    #[schemars(required, range(max = MAX_DURATION_SECONDS), extend("exclusiveMinimum" = 0))]
    duration: Option<f64>,
    /// The ID of a continuous recording. Together with `segment`, it selects a segment file, or the
    /// next one in that recording. Takes precedence over `start`.
    run: Option<String>,
    /// The number of a segment file within the recording that `run` identifies.
    segment: Option<u64>,
    /// With `segment`, the byte offset at which to resume.
    #[serde(default)]
    from: u64,
    /// With `segment`, returns the segment's frame index as JSON. If `start` is also set, only
    /// frames near that time are listed.
    #[serde(default)]
    index: bool,
    /// With `node=archive`, also returns up to ten seconds of the same recording before `start`.
    #[serde(default)]
    overlap: bool,
}

impl PlaybackQuery {
    pub(super) const fn overlap(&self) -> Duration {
        if self.overlap {
            mtxfleet_mp4::join::OVERLAP
        } else {
            Duration::ZERO
        }
    }
}

/// The requested part of a recording.
pub(super) enum PlaybackRange {
    Time { start: String, duration: f64 },
    Segment(Position),
}

impl PlaybackRange {
    pub(super) fn between(range: Range<UnixMillis>) -> Self {
        Self::Time {
            start: range.start.to_rfc3339(),
            duration: range.end.since(range.start).as_secs_f64(),
        }
    }

    /// Returns the requested times. Returns `None` for a segment, or for a time before 1970.
    pub(super) fn times(&self) -> Option<Range<UnixMillis>> {
        let Self::Time { start, duration } = self else {
            return None;
        };

        // Round to nanoseconds first, so that a floating-point error does not add a millisecond.
        let millis = ((duration * 1e9).round() / 1e6).ceil() as u64;
        rfc3339::parse(start).map(|start| start..UnixMillis(start.0 + millis))
    }

    pub(super) fn from_query(query: &PlaybackQuery) -> Result<Self, Error> {
        if let (Some(run), Some(segment)) = (&query.run, query.segment) {
            let near = query.start.as_deref().and_then(rfc3339::parse);
            let run = run.clone();
            let from = query.from;
            let index = query.index;
            return Ok(Self::Segment(Position {
                run,
                segment,
                from,
                index,
                near,
            }));
        }

        let (Some(start), Some(duration)) = (query.start.clone(), query.duration) else {
            return Err(Error::Invalid(PLAYBACK_USAGE.to_owned()));
        };
        check_time(&start)?;

        if !(duration > 0.0 && duration <= MAX_DURATION_SECONDS) {
            return Err(Error::Invalid(format!(
                "`duration` must be greater than 0 and at most {MAX_DURATION_SECONDS} seconds: \
                 use several requests for a longer range"
            )));
        }
        Ok(Self::Time { start, duration })
    }

    pub(super) fn query(&self) -> Vec<(&'static str, String)> {
        match self {
            Self::Time { start, duration } => {
                vec![("start", start.clone()), ("duration", duration.to_string())]
            }
            Self::Segment(Position {
                run,
                segment,
                from,
                index,
                near,
            }) => {
                let near = near.map(|near| ("start", near.to_rfc3339()));
                let position = [
                    ("run", run.clone()),
                    ("segment", segment.to_string()),
                    ("from", from.to_string()),
                    ("index", index.to_string()),
                ];
                position.into_iter().chain(near).collect()
            }
        }
    }
}

pub const PLAYBACK_USAGE: &str = "invalid query: use ?start=RFC3339&duration=SECONDS or ?run=RUN&segment=NUMBER, and add \
     &node=ID to select a node";

pub(super) fn check_time(time: &str) -> Result<(), Error> {
    match rfc3339::is_time(time) {
        true => Ok(()),
        false => Err(Error::Invalid(format!(
            "{time:?} is not a valid time: use RFC 3339, such as 2026-01-31T12:00:00.5Z"
        ))),
    }
}
