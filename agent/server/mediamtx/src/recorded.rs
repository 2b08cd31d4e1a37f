//! Helpers for recording files: reading a segment's header, and asking MediaMTX to delete segments
//! that have been archived.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use hyper::Method;
use mediamtx_config::{ARCHIVE_BUFFER, Retention, overridden_stream, override_path};
use mtxfleet_mp4::segment::{Head, MAX_HEAD_BYTES};
use mtxfleet_wire::StreamName;

use super::client::Client;
use super::listing::{self, is_wildcard};
use super::{MediaMtx, ServerProblem};

/// The size of the first read. Most segment headers fit into it.
const SHORT_HEAD: u64 = 4 << 10;

/// For each configured path, whether the agent may delete its recordings. The agent may do so only
/// if the path's retention is [`ARCHIVE_BUFFER`], the default with an archive. Any other retention
/// was set by an operator.
#[derive(Debug, Clone, Default)]
pub struct Deletable(BTreeMap<String, bool>);

impl Deletable {
    /// Whether the agent may delete this stream's recordings. As in MediaMTX, a path for this exact
    /// stream takes precedence. Without one, every wildcard path must allow deletion, because this
    /// code does not evaluate regular expressions.
    pub fn has(&self, stream: &StreamName) -> bool {
        let is_general = |name: &str| is_wildcard(name) && overridden_stream(name).is_none();
        let mut general = self
            .0
            .iter()
            .filter(|(name, _)| is_general(name))
            .map(|(_, is_ours)| *is_ours)
            .peekable();
        let by_general = || general.peek().is_some() && general.all(|is_ours| is_ours);
        self.0
            .get(stream.as_str())
            .or(self.0.get(&override_path(stream.as_str())))
            .copied()
            .unwrap_or_else(by_general)
    }
}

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

impl MediaMtx {
    /// Returns the paths whose recordings the agent may delete.
    ///
    /// # Errors
    /// The same as for [`MediaMtx::sample`].
    pub async fn deletable(&self) -> Result<Deletable, ServerProblem> {
        let paths = self
            .with_command_client(async |client: &mut Client| listing::configured(client).await)
            .await?
            .unwrap_or_default();
        Ok(Deletable(
            paths
                .into_iter()
                .map(|path| {
                    (
                        path.name,
                        Retention::of_mediamtx(&path.record_delete_after)
                            == Some(Retention::For(ARCHIVE_BUFFER)),
                    )
                })
                .collect(),
        ))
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
    let (date, time) = file.strip_suffix(".mp4")?.split_once('_')?;
    let [hour, minute, second, micros] = time.split('-').collect::<Vec<_>>().try_into().ok()?;
    Some(format!("{date}T{hour}:{minute}:{second}.{micros}Z"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recordings_with_a_custom_retention_are_not_deletable() {
        let deletable = |paths: &[(&str, bool)]| {
            Deletable(
                paths
                    .iter()
                    .map(|(name, is_ours)| ((*name).to_owned(), *is_ours))
                    .collect(),
            )
        };
        for (paths, own, other) in [
            (&[("all_others", true)][..], true, true),
            (&[("all_others", false)], false, false),
            (&[("all_others", true), ("cam1", false)], false, true),
            (
                &[("all_others", true), ("~^site/", false), ("cam1", true)],
                true,
                false,
            ),
            (&[("all_others", true), ("~^(?:cam1)$", false)], false, true),
            (&[], false, false),
        ] {
            let found = ["cam1", "cam2"]
                .map(|name| deletable(paths).has(&StreamName::new(name).expect("valid")));
            assert_eq!(found, [own, other], "{paths:?}");
        }
    }
}
