//! What may be asked for of a recording.

use std::time::Duration;

use mtxfleet_wire::UnixMillis;
use schemars::JsonSchema;
use serde::Deserialize;

use super::folders::Selection;
use super::segments::Position;
use super::{ANSWER_WITHIN, SOON, rfc3339};
use crate::error::ApiError;

/// Seconds that one request may ask for.
const LONGEST: f64 = 3600.0;

#[derive(Debug, Default, Deserialize, JsonSchema)]
pub(crate) struct ListQuery {
    /// Only what lies after it.
    #[schemars(extend("format" = "date-time"))]
    pub(super) start: Option<String>,
    /// Only what lies before it.
    #[schemars(extend("format" = "date-time"))]
    pub(super) end: Option<String>,
    /// Only segments that began about so many seconds ago, by the clock of each node, and spans where there are none.
    pub(super) ago: Option<u64>,
    /// Only what this node itself holds.
    #[serde(default)]
    pub(super) here: bool,
}

impl ListQuery {
    pub(super) fn times(&self) -> (Option<UnixMillis>, UnixMillis) {
        let time = |text: &Option<String>| text.as_deref().and_then(rfc3339::parse);
        (time(&self.start), time(&self.end).unwrap_or(UnixMillis(u64::MAX)))
    }

    pub(super) fn within(&self) -> Duration {
        if self.ago.is_some() { SOON } else { ANSWER_WITHIN }
    }

    pub(super) fn segments(&self, now: UnixMillis) -> Selection {
        let (from, to) = self.times();
        let near = |ago: u64| Selection::Near(UnixMillis(now.0.saturating_sub(ago.saturating_mul(1_000))));
        self.ago.map_or(Selection::Between(from.unwrap_or(UnixMillis(0)), to), near)
    }

    /// As parameters of a request, in which `None` is left out.
    pub(super) fn range(&self) -> [(&'static str, Option<&str>); 2] {
        [("start", self.start.as_deref()), ("end", self.end.as_deref())]
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct PlaybackQuery {
    /// Whose recording; without it, that of the node that has this time, or the archive's.
    pub(super) node: Option<String>,
    /// Only what this node itself holds.
    #[serde(default)]
    pub(super) here: bool,
    /// From the keyframe at or before it. Not needed where `run` and `segment` are.
    #[schemars(required, extend("format" = "date-time"))]
    pub(super) start: Option<String>,
    /// Seconds, at most. Not needed where `run` and `segment` are.
    #[schemars(required, range(max = LONGEST), extend("exclusiveMinimum" = 0))]
    duration: Option<f64>,
    /// With `segment`: what that file holds, or the next of its run, whatever `start` says.
    run: Option<String>,
    segment: Option<u64>,
    /// With `segment`: the byte to go on at.
    #[serde(default)]
    from: u64,
    /// With `segment`: the list of its frames, as JSON; with `start`, of those around that time.
    #[serde(default)]
    index: bool,
}

/// What of a recording is asked for.
pub(super) enum Wanted {
    Time { start: String, duration: f64 },
    Segment(Position),
}

impl Wanted {
    /// What is left of it where the recording begins later.
    pub(super) fn rest(&self, since: UnixMillis) -> Option<Self> {
        let Self::Time { start, duration } = self else { return None };
        let late = since.0.checked_sub(rfc3339::parse(start)?.0).filter(|late| *late > 0)? as f64 / 1e3;
        (late < *duration).then(|| Self::Time { start: since.to_rfc3339(), duration: duration - late })
    }

    pub(super) fn of(query: &PlaybackQuery) -> Result<Self, ApiError> {
        if let (Some(run), Some(segment)) = (&query.run, query.segment) {
            let near = query.start.as_deref().and_then(rfc3339::parse);
            let (run, from, index) = (run.clone(), query.from, query.index);
            return Ok(Self::Segment(Position { run, segment, from, index, near }));
        }
        let (Some(start), Some(duration)) = (query.start.clone(), query.duration) else {
            return Err(ApiError::bad(HOW_TO_ASK));
        };
        check_time(&start)?;
        if !(duration > 0.0 && duration <= LONGEST) {
            return Err(ApiError::bad(format!(
                "`duration` is over 0 and at most {LONGEST} seconds; ask again for what follows"
            )));
        }
        Ok(Self::Time { start, duration })
    }

    /// What is to be in a list that holds it.
    pub(super) fn in_lists(&self) -> ListQuery {
        let Self::Time { start, duration } = self else { return ListQuery::default() };
        let end = rfc3339::parse(start).map(|start| UnixMillis(start.0 + (duration * 1e3) as u64).to_rfc3339());
        ListQuery { start: Some(start.clone()), end, ..ListQuery::default() }
    }

    pub(super) fn query(&self) -> Vec<(&'static str, String)> {
        match self {
            Self::Time { start, duration } => vec![("start", start.clone()), ("duration", duration.to_string())],
            Self::Segment(Position { run, segment, from, index, near }) => {
                let near = near.map(|near| ("start", near.to_rfc3339()));
                let place = [
                    ("run", run.clone()),
                    ("segment", segment.to_string()),
                    ("from", from.to_string()),
                    ("index", index.to_string()),
                ];
                place.into_iter().chain(near).collect()
            }
        }
    }
}

pub(super) const HOW_TO_ASK: &str =
    "write ?start=RFC3339&duration=SECONDS, or ?run=RUN&segment=NUMBER, and &node=ID for another than this one";

pub(super) fn check_time(time: &str) -> Result<(), ApiError> {
    match rfc3339::is_time(time) {
        true => Ok(()),
        false => Err(ApiError::bad(format!("{time:?} is no time; write RFC 3339, such as 2026-01-31T12:00:00.5Z"))),
    }
}
