//! Gives MediaMTX a new camera's own recording settings before the node learns of that camera.
//!
//! Both arrive in one version of the fleet settings, but the camera goes through the API and its
//! recording settings through the slower file. MediaMTX restarts a recorder whose settings change,
//! which leaves a gap until the next keyframe.

use std::sync::Arc;
use std::time::Duration;

use mediamtx_config::RecordingPolicy;
use mtxfleet_config::Inventory;
use mtxfleet_mediamtx::MediaMtx;
use tokio::sync::watch;

/// The settings never arrive if the node's own file overrides them or is invalid.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct NewCameras {
    policy: watch::Receiver<RecordingPolicy>,
    mediamtx: Arc<MediaMtx>,
    known: Option<Arc<Inventory>>,
}

impl NewCameras {
    pub const fn new(policy: watch::Receiver<RecordingPolicy>, mediamtx: Arc<MediaMtx>) -> Self {
        Self {
            policy,
            mediamtx,
            known: None,
        }
    }

    /// Waits until MediaMTX's file has the recording settings of the cameras that `inventory` adds.
    pub(super) async fn prepare(&mut self, inventory: &Arc<Inventory>, settings: &str) {
        let Some(known) = self.known.replace(Arc::clone(inventory)) else {
            return;
        };
        let added = Vec::from_iter(
            inventory
                .cameras
                .keys()
                .filter(|name| !known.cameras.contains_key(*name)),
        );
        if added.is_empty() {
            return;
        }
        let mut awaited = mtxfleet_paths::with_own_recording(settings);
        awaited.retain(|name| added.iter().any(|it| it.as_str() == name));
        if awaited.is_empty() {
            return;
        }

        let reloaded = self
            .policy
            .wait_for(|policy| awaited.iter().all(|name| policy.cameras.contains_key(name)));
        _ = tokio::time::timeout(RELOAD_TIMEOUT, reloaded).await;
        self.mediamtx.update_file().await;
    }
}
