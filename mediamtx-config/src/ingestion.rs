//! Renders `mediamtx.yml` for an ingestion node. Cameras publish to it, and distribution nodes pull
//! from it.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use crate::auth::{Action, Auth};
use crate::common::{Common, FleetWide};
use crate::defaults;
use crate::document::{Document, put_no_recording};
use crate::retention::{DEFAULT_RETENTION, DEFAULT_SEGMENT, RecordingRule, Retention};
use crate::setting::{self, InvalidSetting, invalid};
use crate::yaml::Map;

const HEADING: &str =
    "# Ingestion node of mtxfleet, for MediaMTX 1.20. Generated file, do not edit.\n";

/// A camera that sends nothing for this long is considered gone. Some cameras send one frame every
/// 20 s and no RTCP reports in between.
const READ_TIMEOUT: Duration = Duration::from_secs(25);

/// The duration of one fMP4 part, which is the delay before recorded data becomes readable.
const PART_DURATION: Duration = Duration::from_millis(200);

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
    /// Whether streams are recorded and played back. If not, the other settings still apply to
    /// existing files, and to paths that turn recording on. Default: true.
    pub is_on: bool,
    /// The directory that contains one subdirectory per path. Default:
    /// /var/lib/mtxfleet/recordings.
    pub dir: String,
    /// The playback server's address, which must be on loopback. Default: 127.0.0.1:9996.
    pub playback: SocketAddr,
    /// The age at which a file is deleted, or zero to keep files forever. MediaMTX cleans up every
    /// `delete_after` / 2 and at least every 30 minutes, so the disk may hold somewhat more.
    /// Default: 5 minutes.
    pub delete_after: Duration,
    /// The duration of one file, at most half of `delete_after`. Default: 30 seconds.
    pub segment_duration: Duration,
}

impl Recording {
    /// Returns these settings with the retention and segment duration replaced by those of `rule`,
    /// where it sets them.
    #[must_use]
    pub fn with(self, rule: RecordingRule) -> Self {
        let retention = rule
            .retention
            .unwrap_or(Retention::of_delete_after(self.delete_after));
        let segment_duration =
            retention.limit(rule.segment_duration.unwrap_or(self.segment_duration));
        Self {
            delete_after: retention.delete_after(),
            segment_duration,
            ..self
        }
    }
}

impl Default for Recording {
    fn default() -> Self {
        Self {
            is_on: true,
            dir: "/var/lib/mtxfleet/recordings".to_owned(),
            playback: SocketAddr::from((Ipv4Addr::LOCALHOST, 9996)),
            delete_after: DEFAULT_RETENTION,
            segment_duration: DEFAULT_SEGMENT,
        }
    }
}

impl IngestionServer {
    /// Creates settings with defaults. `fleet` is the credential that nodes use with each other.
    pub fn new(fleet: impl Into<FleetWide>) -> Self {
        // Allow reading, because workers read directly from an ingestion node for a few seconds
        // while a camera moves.
        let auth = Auth::anyone([Action::Publish, Action::Read]);
        Self {
            common: Common::new(fleet.into(), auth),
            recording: Some(Recording::default()),
        }
    }

    /// Returns the text of `mediamtx.yml`.
    ///
    /// # Errors
    /// Returns [`InvalidSetting`] for the first setting that MediaMTX would reject or that would
    /// expose an internal port.
    pub fn render(&self) -> Result<String, InvalidSetting> {
        Ok(self.document()?.to_string())
    }

    /// Returns the configuration as a document, into which the operator's settings can be merged.
    ///
    /// # Errors
    ///
    /// Fails on the first invalid setting, as [`Self::render`] does.
    pub fn document(&self) -> Result<Document, InvalidSetting> {
        self.check()?;
        let playback = self.playback();
        let mut file = self.common.render(READ_TIMEOUT, playback)?;
        file.put("hls", false).put("webrtc", false);

        let mut defaults = defaults::for_paths();
        defaults
            .put("overridePublisher", true)
            // Use this machine's clock, not the camera's. Otherwise a camera without RTCP sender
            // reports would deliver nothing, and one with a wrong clock would shift its recording.
            .put("useAbsoluteTimestamp", false);
        if let Some(recording) = &self.recording {
            let pattern = format!(
                "{}/%path/%Y-%m-%d_%H-%M-%S-%f",
                recording.dir.trim_end_matches('/')
            );
            defaults
                .put("record", recording.is_on)
                .put("recordPath", pattern)
                .put("recordFormat", "fmp4")
                .put("recordPartDuration", PART_DURATION)
                .put("recordSegmentDuration", recording.segment_duration)
                .put("recordDeleteAfter", recording.delete_after);
        } else {
            put_no_recording(&mut defaults);
        }

        let mut paths = Map::default();
        paths.put("all_others", Map::default());
        file.put("pathDefaults", defaults).put("paths", paths);
        Ok(Document::new(HEADING, file))
    }

    fn playback(&self) -> Option<SocketAddr> {
        let recording = self.recording.as_ref()?;
        recording.is_on.then_some(recording.playback)
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        let Common {
            rtsp,
            api,
            metrics,
            protocols,
            ..
        } = self.common;
        let mut listeners = vec![("rtsp", rtsp), ("api", api), ("metrics", metrics)];
        listeners.extend(
            self.playback()
                .map(|address| ("recording.playback", address)),
        );
        if let Some(recording) = &self.recording {
            let segment = recording.segment_duration;
            setting::positive("recording.segment_duration", segment)?;
            if !recording.delete_after.is_zero() && recording.delete_after < 2 * segment {
                return invalid(
                    "recording.delete_after",
                    format!("must be at least twice the segment duration of {segment:?}"),
                );
            }
            if recording.dir.is_empty() || recording.dir.contains('%') {
                return invalid(
                    "recording.dir",
                    "must be a directory path that does not contain %",
                );
            }
        }

        protocols.check(&listeners)
    }
}
