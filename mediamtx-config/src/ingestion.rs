//! Renders `mediamtx.yml` for an ingestion node. Cameras publish to it, and distribution nodes pull from it.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use crate::auth::{Action, Auth};
use crate::common::{Common, FleetWide};
use crate::document::Document;
use crate::setting::{self, InvalidSetting, invalid};
use crate::yaml::Map;

const HEADING: &str = "# Ingestion node of mtxfleet, for MediaMTX 1.20. Generated file, do not edit.\n";

/// A camera that sends nothing for this long is considered gone. Some cameras send one frame every 20 s and no RTCP
/// reports in between.
const READ_TIMEOUT: Duration = Duration::from_secs(25);

/// The duration of one fMP4 part, which is the delay before recorded data becomes readable.
const PART_DURATION: Duration = Duration::from_millis(200);

/// The duration of one segment file. MediaMTX deletes a whole file once its *start* is older than
/// [`Recording::delete_after`], so the guaranteed retention is shorter by this amount.
const SEGMENT_DURATION: Duration = Duration::from_secs(30);

/// The settings of an ingestion node. [`IngestionServer::new`] fills in the defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IngestionServer {
    pub common: Common,
    /// The rolling recording from which workers recover frames after a crash. Default: on.
    pub recording: Option<Recording>,
}

/// A rolling recording on disk. Files older than `delete_after` are deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recording {
    /// The directory that contains one subdirectory per path. Default: /var/lib/mtxfleet/recordings.
    pub dir: String,
    /// The playback server's address, which must be on loopback. Default: 127.0.0.1:9996.
    pub playback: SocketAddr,
    /// The age at which a file is deleted, at least twice the 30 s segment duration. MediaMTX cleans up every
    /// `delete_after` / 2, so the disk may hold up to 50 % more. Default: 5 minutes.
    pub delete_after: Duration,
}

impl Default for Recording {
    fn default() -> Self {
        Self {
            dir: "/var/lib/mtxfleet/recordings".to_owned(),
            playback: SocketAddr::from((Ipv4Addr::LOCALHOST, 9996)),
            delete_after: Duration::from_secs(300),
        }
    }
}

impl IngestionServer {
    /// Creates settings with defaults. `fleet` is the credential that nodes use with each other.
    pub fn new(fleet: impl Into<FleetWide>) -> Self {
        // Allow reading, because workers read directly from an ingestion node for a few seconds while a camera moves.
        let auth = Auth::anyone([Action::Publish, Action::Read]);
        Self { common: Common::new(fleet.into(), auth), recording: Some(Recording::default()) }
    }

    /// Returns the text of `mediamtx.yml`.
    ///
    /// # Errors
    /// Returns [`InvalidSetting`] for the first setting that MediaMTX would reject or that would expose an internal
    /// port.
    pub fn render(&self) -> Result<String, InvalidSetting> {
        Ok(self.document()?.to_string())
    }

    /// Returns the configuration as a document, into which the operator's settings can be merged.
    ///
    /// # Errors
    /// The same as for [`Self::render`].
    pub fn document(&self) -> Result<Document, InvalidSetting> {
        self.check()?;
        let playback = self.recording.as_ref().map(|recording| recording.playback);
        let mut file = self.common.render(READ_TIMEOUT, playback)?;
        file.put("hls", false).put("webrtc", false);

        let mut defaults = Map::default();
        defaults
            .put("source", "publisher")
            .put("overridePublisher", true)
            // Use this machine's clock, not the camera's. Otherwise a camera without RTCP sender reports would deliver
            // nothing, and one with a wrong clock would shift its recording.
            .put("useAbsoluteTimestamp", false)
            .put("record", self.recording.is_some());
        if let Some(recording) = &self.recording {
            let pattern = format!("{}/%path/%Y-%m-%d_%H-%M-%S-%f", recording.dir.trim_end_matches('/'));
            defaults
                .put("recordPath", pattern)
                .put("recordFormat", "fmp4")
                .put("recordPartDuration", PART_DURATION)
                .put("recordSegmentDuration", SEGMENT_DURATION)
                .put("recordDeleteAfter", recording.delete_after);
        }
        let mut paths = Map::default();
        paths.put("all_others", Map::default());
        file.put("pathDefaults", defaults).put("paths", paths);
        Ok(Document::new(HEADING, file))
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        let Common { rtsp, api, metrics, protocols, .. } = self.common;
        let mut listeners = vec![("rtsp", rtsp), ("api", api), ("metrics", metrics)];
        if let Some(recording) = &self.recording {
            listeners.push(("recording.playback", recording.playback));
            setting::positive("recording.delete_after", recording.delete_after)?;
            if recording.delete_after < 2 * SEGMENT_DURATION {
                return invalid(
                    "recording.delete_after",
                    format!("must be at least twice the segment duration of {SEGMENT_DURATION:?}"),
                );
            }
            if recording.dir.is_empty() || recording.dir.contains('%') {
                return invalid("recording.dir", "must be a directory path that does not contain %");
            }
        }
        protocols.check(&listeners)
    }
}
