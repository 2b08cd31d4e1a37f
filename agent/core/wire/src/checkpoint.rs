//! A worker's position in a stream. The worker stores this checkpoint in Redis or in its journal on
//! disk, and resumes from it after a restart.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{StreamName, UnixMillis, WorkerId};

/// The schema version of [`Checkpoint`]. Readers reject newer versions.
pub const CHECKPOINT_SCHEMA: u16 = 1;

/// A worker's saved position in a stream (its checkpoint) expires from Redis when the worker has
/// not been seen for this long.
pub const CHECKPOINT_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// The last few frames that a worker has processed. After a restart, the worker searches for these
/// frames to find its position in the stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub schema: u16,
    pub worker: WorkerId,
    pub stream: StreamName,
    /// The track's encoding name in lower case, such as `h264`.
    pub encoding: String,
    /// The track's clock rate, in ticks per second.
    pub clock_rate: u32,
    /// The number of frames that the worker has processed since it first saved its position in this
    /// stream, across all restarts.
    pub done: u64,
    /// The most recently processed frames, oldest first.
    pub frames: Vec<CheckpointFrame>,
    pub updated: UnixMillis,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointFrame {
    /// A hash of the frame's video NAL units. It is serialized in hexadecimal because many JSON
    /// parsers lose precision above 2^53.
    #[serde(with = "hexadecimal")]
    pub hash: u64,
    /// The frame's timestamp on the worker's timeline, in ticks of the track's clock.
    pub time: i64,
    /// When the frame was captured or received, in microseconds since the Unix epoch. The time
    /// comes from the clock of the worker or of the recording node.
    pub wall_us: u64,
}

mod hexadecimal {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub(super) fn serialize<S: Serializer>(value: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format!("{value:016x}"))
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(deserializer: D) -> Result<u64, D::Error> {
        let text = std::borrow::Cow::<str>::deserialize(deserializer)?;
        u64::from_str_radix(&text, 16).map_err(D::Error::custom)
    }
}

/// The reason why a stored record cannot be used as a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCheckpoint {
    #[error("the checkpoint is corrupt: {0}")]
    Damaged(String),
    #[error(
        "the checkpoint was written by a newer version (schema {0}; this version supports up to \
         {CHECKPOINT_SCHEMA})"
    )]
    Newer(u64),
    #[error("the checkpoint belongs to worker {worker} and stream {stream}")]
    Another { worker: String, stream: String },
}

impl Checkpoint {
    /// Parses a checkpoint and checks that it belongs to `worker` and `stream`.
    ///
    /// # Errors
    /// Returns [`InvalidCheckpoint`] if the record is corrupt, too new, or belongs to another
    /// worker or stream. An unreadable record is never treated as a missing one.
    pub fn read(
        text: &str,
        worker: &WorkerId,
        stream: &StreamName,
    ) -> Result<Self, InvalidCheckpoint> {
        #[derive(Deserialize)]
        struct Version {
            schema: u64,
        }

        let damaged = |error: serde_json::Error| InvalidCheckpoint::Damaged(error.to_string());
        let version: Version = serde_json::from_str(text).map_err(damaged)?;
        if version.schema > u64::from(CHECKPOINT_SCHEMA) {
            return Err(InvalidCheckpoint::Newer(version.schema));
        }

        let read: Self = serde_json::from_str(text).map_err(damaged)?;
        if read.worker != *worker || read.stream != *stream {
            return Err(InvalidCheckpoint::Another {
                worker: read.worker.into(),
                stream: read.stream.into(),
            });
        }
        if read.frames.is_empty() || read.clock_rate == 0 {
            return Err(InvalidCheckpoint::Damaged(
                "it has no frames or no clock rate".to_owned(),
            ));
        }

        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids() -> (WorkerId, StreamName) {
        (
            WorkerId::new("anpr-1").expect("valid"),
            StreamName::new("site/cam1").expect("valid"),
        )
    }

    fn checkpoint() -> Checkpoint {
        let (worker, stream) = ids();
        Checkpoint {
            schema: CHECKPOINT_SCHEMA,
            worker,
            stream,
            encoding: "h264".to_owned(),
            clock_rate: 90_000,
            done: 7,
            frames: vec![CheckpointFrame {
                hash: u64::MAX - 1,
                time: -5,
                wall_us: 1,
            }],
            updated: UnixMillis(3),
        }
    }

    #[test]
    fn checkpoint_round_trips() {
        let (worker, stream) = ids();
        let text = serde_json::to_string(&checkpoint()).expect("JSON");
        assert!(text.contains("\"fffffffffffffffe\""), "{text}");
        assert_eq!(Checkpoint::read(&text, &worker, &stream), Ok(checkpoint()));
    }

    #[test]
    fn corrupt_newer_and_foreign_checkpoints_give_distinct_errors() {
        let (worker, stream) = ids();
        let text = serde_json::to_string(&checkpoint()).expect("JSON");
        for damaged in [
            "",
            "{}",
            "null",
            &text[..text.len() / 2],
            r#"{"schema":1}"#,
            "\u{0}\u{1}",
        ] {
            let found = Checkpoint::read(damaged, &worker, &stream);
            assert!(
                matches!(found, Err(InvalidCheckpoint::Damaged(_))),
                "{damaged:?} gave {found:?}"
            );
        }

        let nothing = text.replace(
            r#"[{"hash":"fffffffffffffffe","time":-5,"wall_us":1}]"#,
            "[]",
        );
        assert!(matches!(
            Checkpoint::read(&nothing, &worker, &stream),
            Err(InvalidCheckpoint::Damaged(_))
        ));

        // A newer schema may have changed the type of any other field.
        let found = Checkpoint::read(r#"{"schema":2,"done":"many"}"#, &worker, &stream);
        assert_eq!(found, Err(InvalidCheckpoint::Newer(2)));

        let other = WorkerId::new("anpr-2").expect("valid");
        assert!(matches!(
            Checkpoint::read(&text, &other, &stream),
            Err(InvalidCheckpoint::Another { .. })
        ));
    }
}
