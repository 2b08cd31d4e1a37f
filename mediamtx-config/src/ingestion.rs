//! `mediamtx.yml` of an ingestion node: cameras publish here, distribution nodes pull from here.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use crate::auth::{Action, Auth};
use crate::common::{Common, FleetWide};
use crate::document::Document;
use crate::setting::{self, InvalidSetting, invalid};
use crate::yaml::Map;

const HEADING: &str = "# Ingestion node of mtxfleet, for MediaMTX 1.20. Rendered: edit its settings instead.\n";

/// A camera that sends nothing for so long is gone: some send one picture in 20 s, and no reports in between.
const READ_TIMEOUT: Duration = Duration::from_secs(25);

/// A recording is written, and so readable, this late.
const PART: Duration = Duration::from_millis(200);

/// Length of one file. Files go as a whole, once they *began* before [`Recording::delete_after`]; so what is sure to be there is so much
/// less than that.
const SEGMENT: Duration = Duration::from_secs(30);

/// Settings of an ingestion node; [`IngestionServer::new`] fills in all that has a default.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IngestionServer {
    pub common: Common,
    /// The rolling recording that closes the gap after a crash (on).
    pub recording: Option<Recording>,
}

/// A ring on disk: what is older than `delete_after` goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recording {
    /// Folder that holds one folder per path (/var/lib/mtxfleet/recordings).
    pub dir: String,
    /// Where it can be asked for; loopback (127.0.0.1:9996).
    pub playback: SocketAddr,
    /// Age at which a file goes (5 min); at least twice the 30 s of one file. MediaMTX looks every `delete_after` / 2, so up to
    /// half as much again lies on the disk.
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
    /// `fleet` is the credential that every member uses between nodes.
    pub fn new(fleet: impl Into<FleetWide>) -> Self {
        // Workers read here for some seconds, too, while a camera changes its node.
        let auth = Auth::anyone([Action::Publish, Action::Read]);
        Self { common: Common::new(fleet.into(), auth), recording: Some(Recording::default()) }
    }

    /// The text of `mediamtx.yml`.
    ///
    /// # Errors
    /// [`InvalidSetting`] for the first setting that MediaMTX would refuse or that would open an inner port.
    pub fn render(&self) -> Result<String, InvalidSetting> {
        Ok(self.document()?.to_string())
    }

    /// The same, to be merged with settings of the operator's own.
    ///
    /// # Errors
    /// As [`Self::render`].
    pub fn document(&self) -> Result<Document, InvalidSetting> {
        self.check()?;
        let playback = self.recording.as_ref().map(|recording| recording.playback);
        let mut file = self.common.render(READ_TIMEOUT, playback)?;
        file.put("hls", false).put("webrtc", false);

        let mut defaults = Map::default();
        defaults
            .put("source", "publisher")
            .put("overridePublisher", true)
            // Not the cameras' clocks instead of this machine's: a camera that sends no RTCP sender report would deliver nothing at
            // all, and one with a wrong clock would shift its recording.
            .put("useAbsoluteTimestamp", false)
            .put("record", self.recording.is_some());
        if let Some(recording) = &self.recording {
            let pattern = format!("{}/%path/%Y-%m-%d_%H-%M-%S-%f", recording.dir.trim_end_matches('/'));
            defaults
                .put("recordPath", pattern)
                .put("recordFormat", "fmp4")
                .put("recordPartDuration", PART)
                .put("recordSegmentDuration", SEGMENT)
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
            if recording.delete_after < 2 * SEGMENT {
                return invalid("recording.delete_after", format!("must be at least twice the {SEGMENT:?} of a file"));
            }
            if recording.dir.is_empty() || recording.dir.contains('%') {
                return invalid("recording.dir", "give a folder, without %");
            }
        }
        protocols.check(&listeners)
    }
}
