//! Helpers for recording files: reading a segment's header, and asking MediaMTX to find or delete
//! segments.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use hyper::Method;
use mtxfleet_mp4::segment::{Head, MAX_HEAD_BYTES};
use mtxfleet_wire::{StreamName, UnixMillis};

use super::{MediaMtx, ServerProblem};

/// The size of the first read. Most segment headers fit into it.
const SHORT_HEAD: u64 = 4 << 10;

/// Reads a segment file's header, and returns it with the bytes before the first fragment.
pub fn head(path: &Path) -> io::Result<Option<(Head, Vec<u8>)>> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    for limit in [SHORT_HEAD, MAX_HEAD_BYTES as u64 - SHORT_HEAD] {
        (&mut file).take(limit).read_to_end(&mut bytes)?;
        if let Some(head) = Head::parse(&bytes) {
            bytes.truncate(head.length as usize);
            return Ok(Some((head, bytes)));
        }
    }
    Ok(None)
}

/// Returns the time in a file name such as `2026-01-31_14-30-00-000000.mp4`, taken as UTC.
pub fn time_in_name(name: &str) -> Option<UnixMillis> {
    let part = |from, to| name.get(from..to);
    mtxfleet_sys::rfc3339::parse(&format!(
        "{}T{}:{}:{}.{}Z",
        part(0, 10)?,
        part(11, 13)?,
        part(14, 16)?,
        part(17, 19)?,
        part(20, 23)?
    ))
}

/// The names that MediaMTX's API gives to video tracks.
const VIDEO_CODECS: [&str; 8] = [
    "AV1",
    "VP8",
    "VP9",
    "H264",
    "H265",
    "M-JPEG",
    "MPEG-1/2 Video",
    "MPEG-4 Video",
];

impl MediaMtx {
    /// Whether MediaMTX says that it finds no segment of the stream. This is false if it does not
    /// answer.
    pub async fn lacks_recordings(&self, stream: &StreamName) -> bool {
        let path = format!("/v3/recordings/get/{stream}");
        let Ok(Some(answer)) = self.request(Method::GET, path, "").await else {
            return false;
        };
        serde_json::from_str::<serde_json::Value>(&answer)
            .is_ok_and(|recording| recording["segments"].as_array().is_some_and(Vec::is_empty))
    }

    /// Whether MediaMTX says that the live stream has a video track. This is false if it does not
    /// answer.
    pub async fn has_video(&self, stream: &StreamName) -> bool {
        let path = format!("/v3/paths/get/{stream}");
        let Ok(Some(answer)) = self.request(Method::GET, path, "").await else {
            return false;
        };
        let path: serde_json::Value = serde_json::from_str(&answer).unwrap_or_default();
        let mut tracks = path["tracks"].as_array().into_iter().flatten();
        tracks.any(|track| VIDEO_CODECS.iter().any(|codec| track == codec))
    }

    /// Deletes a segment. `file` is its file name, in the format that rendered configurations use.
    ///
    /// # Errors
    /// The same as for [`MediaMtx::sample`]. Also fails if the segment no longer exists.
    pub async fn delete_recorded(
        &self,
        stream: &StreamName,
        file: &str,
    ) -> Result<(), ServerProblem> {
        let start = start_of(file).ok_or_else(|| {
            ServerProblem::UnexpectedResponse(format!("{file} is not the name of a recording"))
        })?;
        let path = format!("/v3/recordings/deletesegment?path={stream}&start={start}");
        self.request(Method::DELETE, path, "").await.map(drop)
    }
}

/// Converts `2026-10-25_02-59-30-123456.mp4` to `2026-10-25T02:59:30.123456Z`. The `Z` is safe even
/// if the name is in local time, because MediaMTX's API uses the digits as given to find the file.
fn start_of(file: &str) -> Option<String> {
    let (date, time) = file.rsplit_once('.')?.0.split_once('_')?;
    let [hour, minute, second, micros] = time.split('-').collect::<Vec<_>>().try_into().ok()?;
    Some(format!("{date}T{hour}:{minute}:{second}.{micros}Z"))
}
