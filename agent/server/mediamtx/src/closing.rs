//! Disconnects a stream's publisher, and with it the stream's readers on this node, by making
//! MediaMTX close the path.
//!
//! Kicking a publisher's session while packets arrive can crash MediaMTX 1.20.1, once in 30 to 160
//! attempts: `APISessionsKick` removes the stream while `SubStream.WriteUnit` is using it. A path
//! is closed safely when its configuration changes (`doReloadConf` in
//! `internal/core/path_manager.go`). This module therefore briefly changes [`SETTING`], either in a
//! temporary path or in the operator's path of that name. The temporary value records how to undo
//! the change, so the next agent can clean up if this one stops halfway.

use std::time::Duration;

use hyper::Method;
use mtxfleet_node::server::sample::Protocol;
use mtxfleet_wire::StreamName;

use super::{MediaMtx, ServerProblem};

/// The path setting that is changed to make MediaMTX close a path. It is a string that only RTSP
/// sources use.
const SETTING: &str = "rtspRangeStart";
/// The value of [`SETTING`] that identifies a path as added temporarily by the agent, only to make
/// MediaMTX disconnect the stream's publisher.
const ADDED: &str = "mtxfleet-closes-this-path";
/// The prefix that the agent puts before the value of [`SETTING`] in one of the operator's own
/// paths. This change makes MediaMTX close the path and disconnect its publisher.
const CHANGED: &str = "mtxfleet-closes-this-path,which-had:";

/// The number of retries for restoring a path.
const MAX_RETRIES: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// How to undo the temporary configuration change that made MediaMTX close a path.
#[derive(Debug)]
enum Cleanup {
    Delete,
    /// Sets [`SETTING`] back to this value.
    Restore(String),
}

impl Cleanup {
    /// Derives the required cleanup from a path's `rtspRangeStart` value. Returns `None` if the
    /// agent has not changed that value to close the path.
    fn from_setting(setting: &str) -> Option<Self> {
        match setting.strip_prefix(CHANGED) {
            Some(before) => Some(Self::Restore(before.to_owned())),
            None => is_added(setting).then_some(Self::Delete),
        }
    }
}

/// Returns whether this value of [`SETTING`] identifies a path that the agent added temporarily to
/// disconnect a publisher.
pub(super) fn is_added(setting: &str) -> bool {
    setting == ADDED
}

fn settings(value: &str) -> String {
    serde_json::json!({ SETTING: value }).to_string()
}

impl MediaMtx {
    /// Disconnects a stream's publisher. If MediaMTX does not allow the path to be changed, the
    /// session is kicked instead.
    ///
    /// # Errors
    /// The same as for [`Self::disconnect`].
    pub async fn disconnect_publisher(
        &self,
        stream: &StreamName,
        protocol: Protocol,
        session: &str,
    ) -> Result<(), ServerProblem> {
        // Check first whether the path already exists. Otherwise, after an `add` request timed out,
        // it would be unclear whether the agent or the operator had created the path.
        let (changed, cleanup) = match self.setting_of(stream).await? {
            None => (
                self.put_path("add", stream, &settings(ADDED))
                    .await
                    .map(|_| true),
                Cleanup::Delete,
            ),
            Some(left) if is_added(&left) => (Ok(true), Cleanup::Delete),
            Some(before) => (
                self.change(stream, &format!("{CHANGED}{before}")).await,
                Cleanup::Restore(before),
            ),
        };

        if matches!(
            changed,
            Ok(false) | Err(ServerProblem::UnexpectedResponse(_))
        ) {
            return self.disconnect(protocol, session).await;
        }

        // Clean up even after a timeout, because a leftover path would block later uses of its
        // name.
        let done = self.restore_path(stream, &cleanup).await;
        changed.and(done)
    }

    /// Cleans up paths left behind by an agent that stopped while disconnecting a publisher.
    pub(super) async fn restore_paths(&self) -> Result<(), ServerProblem> {
        for path in self.configured().await? {
            if let (Ok(stream), Some(cleanup)) = (
                StreamName::new(path.name),
                Cleanup::from_setting(&path.range_start),
            ) {
                self.restore_path(&stream, &cleanup).await?;
            }
        }
        Ok(())
    }

    async fn restore_path(
        &self,
        stream: &StreamName,
        cleanup: &Cleanup,
    ) -> Result<(), ServerProblem> {
        let mut tries = 0;
        loop {
            let done = match cleanup {
                Cleanup::Delete => self.delete_path(stream).await,
                Cleanup::Restore(before) => {
                    self.change(stream, before).await.map(|_there_or_gone| ())
                }
            };
            match done {
                Err(_) if tries < MAX_RETRIES => tries += 1,
                done => return done,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the path's original value of [`SETTING`], or `None` if the path does not exist.
    async fn setting_of(&self, stream: &StreamName) -> Result<Option<String>, ServerProblem> {
        let Some(configuration) = self.configuration(stream).await? else {
            return Ok(None);
        };
        let configuration: serde_json::Value =
            serde_json::from_str(&configuration).unwrap_or_default();
        let setting = configuration[SETTING].as_str().unwrap_or_default();
        Ok(Some(
            setting.strip_prefix(CHANGED).unwrap_or(setting).to_owned(),
        ))
    }

    /// Changes [`SETTING`] in a path. Returns false if the path does not exist.
    async fn change(&self, stream: &StreamName, setting: &str) -> Result<bool, ServerProblem> {
        Ok(self
            .request(
                Method::PATCH,
                format!("/v3/config/paths/patch/{stream}"),
                &settings(setting),
            )
            .await?
            .is_some())
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_node::server::sample::SessionState;
    use mtxfleet_sys::clock::Clock;
    use mtxfleet_test_support::real_server::{RealServer, find, wait_for};

    use super::super::MediaMtxSettings;
    use super::*;

    #[tokio::test]
    async fn operators_path_is_restored_even_after_an_interrupted_close() {
        let what = "disconnecting the publisher of a path by name on the real MediaMTX";
        let paths = "paths:\n  cam1:\n    rtspRangeStart: now\n  all_others:\n";
        let (Some(server), Some(_)) = (RealServer::start(what, paths).await, find("ffmpeg", what))
        else {
            return;
        };

        let api = format!("http://{}", server.api).parse().expect("a URL");
        let settings = MediaMtxSettings {
            api,
            credentials: None,
            timeout: Duration::from_secs(10),
        };
        let mediamtx = MediaMtx::new(settings).expect("valid");
        let clock = Clock::start();
        let [cam1, cam2] = ["cam1", "cam2"].map(|name| StreamName::new(name).expect("valid"));
        let configuration =
            async |stream: &StreamName| mediamtx.configuration(stream).await.expect("a response");
        let before = configuration(&cam1).await;
        let _camera = server.publish("cam1");
        let publisher = async || {
            let sessions = mediamtx.sample(&clock).await.expect("a response").sessions;
            sessions
                .into_iter()
                .find(|session| session.state == SessionState::Publish)
        };
        let mut publishes = None;

        wait_for("the camera", async || {
            publishes = publisher().await;
            publishes.is_some()
        })
        .await;

        let session = publishes.expect("the camera is publishing");
        mediamtx
            .disconnect_publisher(&cam1, session.protocol, &session.id)
            .await
            .expect("disconnected");
        wait_for("the camera to be disconnected", async || {
            publisher().await.is_none()
        })
        .await;
        wait_for("the path to be restored", async || {
            configuration(&cam1).await == before
        })
        .await;

        assert!(
            mediamtx
                .change(&cam1, &format!("{CHANGED}now"))
                .await
                .expect("a response")
        );

        mediamtx
            .put_path("add", &cam2, &super::settings(ADDED))
            .await
            .expect("a response");
        wait_for("both to be listed", async || {
            configuration(&cam2).await.is_some()
        })
        .await;
        mediamtx.restore_paths().await.expect("a response");
        wait_for("both paths to be restored", async || {
            configuration(&cam1).await == before && configuration(&cam2).await.is_none()
        })
        .await;
    }
}
