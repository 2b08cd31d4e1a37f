//! Disconnects who publishes a stream, and with it all who read it there, by closing its path.
//!
//! A publisher whose session is kicked while packets arrive can crash MediaMTX 1.20.1 (once in 30 to 160 times, in
//! `SubStream.WriteUnit`): `APISessionsKick` takes the stream from under the session. A path is closed in order when it is
//! configured otherwise (`doReloadConf` in `internal/core/path_manager.go`). So for a moment its [`SETTING`] is another one: in
//! a path that is added for it, or in the operator's own where there is one of this name. What stands there says what is to
//! come of the path, so that an agent that ends in the middle leaves nothing behind: the next one puts it right.

use std::time::Duration;

use hyper::Method;
use mtxfleet_node::server::sample::Protocol;
use mtxfleet_wire::StreamName;

use super::{MediaMtx, ServerProblem};

/// A text that only sources of RTSP have a use for, and for which MediaMTX closes a path.
const SETTING: &str = "rtspRangeStart";
/// What it is in a path that was added ...
const ADDED: &str = "mtxfleet-closes-this-path";
/// ... and in one of the operator's, before what it was.
const CHANGED: &str = "mtxfleet-closes-this-path,which-had:";

/// How often, and after how long, a path that could not be put right is tried again.
const TRY_AGAIN: u32 = 5;
const TRY_AGAIN_AFTER: Duration = Duration::from_millis(500);

/// What is to come of a path that was closed.
#[derive(Debug)]
enum Then {
    Deleted,
    /// With its [`SETTING`] of before.
    AsBefore(String),
}

impl Then {
    /// `None` for a path that nobody closes.
    fn of(setting: &str) -> Option<Self> {
        match setting.strip_prefix(CHANGED) {
            Some(before) => Some(Self::AsBefore(before.to_owned())),
            None => is_added(setting).then_some(Self::Deleted),
        }
    }
}

/// Whether a path with this [`SETTING`] is there for a moment only.
pub(super) fn is_added(setting: &str) -> bool {
    setting == ADDED
}

fn settings(value: &str) -> String {
    serde_json::json!({ SETTING: value }).to_string()
}

impl MediaMtx {
    /// Disconnects who publishes a stream. Where MediaMTX lets nobody change the path, the session is kicked.
    ///
    /// # Errors
    /// As [`Self::disconnect`].
    pub async fn disconnect_publisher(
        &self,
        stream: &StreamName,
        protocol: Protocol,
        session: &str,
    ) -> Result<(), ServerProblem> {
        // Looked for first: an answer that does not come says nothing of whose path there is.
        let (changed, then) = match self.setting_of(stream).await? {
            None => (self.put_path("add", stream, &settings(ADDED)).await.map(|_| true), Then::Deleted),
            Some(left) if is_added(&left) => (Ok(true), Then::Deleted),
            Some(before) => (self.change(stream, &format!("{CHANGED}{before}")).await, Then::AsBefore(before)),
        };
        if matches!(changed, Ok(false) | Err(ServerProblem::Odd(_))) {
            return self.disconnect(protocol, session).await;
        }
        // Also when no answer came: a path that is left behind would be in the way of whatever has its name later.
        let done = self.put_right(stream, &then).await;
        changed.and(done)
    }

    /// Puts right what is left of an agent that ended while it disconnected somebody.
    pub(super) async fn put_paths_right(&self) -> Result<(), ServerProblem> {
        for path in self.configured().await? {
            if let (Ok(stream), Some(then)) = (StreamName::new(path.name), Then::of(&path.range_start)) {
                self.put_right(&stream, &then).await?;
            }
        }
        Ok(())
    }

    async fn put_right(&self, stream: &StreamName, then: &Then) -> Result<(), ServerProblem> {
        let mut tries = 0;
        loop {
            let done = match then {
                Then::Deleted => self.delete_path(stream).await,
                Then::AsBefore(before) => self.change(stream, before).await.map(|_there_or_gone| ()),
            };
            match done {
                Err(_) if tries < TRY_AGAIN => tries += 1,
                done => return done,
            }
            tokio::time::sleep(TRY_AGAIN_AFTER).await;
        }
    }

    /// What the [`SETTING`] of a path is when nobody closes it; `None`: there is no such path.
    async fn setting_of(&self, stream: &StreamName) -> Result<Option<String>, ServerProblem> {
        let Some(configuration) = self.configuration(stream).await? else { return Ok(None) };
        let configuration: serde_json::Value = serde_json::from_str(&configuration).unwrap_or_default();
        let setting = configuration[SETTING].as_str().unwrap_or_default();
        Ok(Some(setting.strip_prefix(CHANGED).unwrap_or(setting).to_owned()))
    }

    /// False: there is no such path.
    async fn change(&self, stream: &StreamName, setting: &str) -> Result<bool, ServerProblem> {
        Ok(self.ask(Method::PATCH, format!("/v3/config/paths/patch/{stream}"), &settings(setting)).await?.is_some())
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
    async fn a_path_of_the_operators_is_as_before_also_where_an_agent_ended_that_closed_it() {
        let what = "disconnecting the publisher of a path by name on the real MediaMTX";
        let paths = "paths:\n  cam1:\n    rtspRangeStart: now\n  all_others:\n";
        let (Some(server), Some(_)) = (RealServer::start(what, paths).await, find("ffmpeg", what)) else { return };
        let api = format!("http://{}", server.api).parse().expect("a URL");
        let settings = MediaMtxSettings { api, credentials: None, timeout: Duration::from_secs(10) };
        let (mediamtx, clock) = (MediaMtx::new(settings).expect("valid"), Clock::start());
        let [cam1, cam2] = ["cam1", "cam2"].map(|name| StreamName::new(name).expect("valid"));
        let configuration = async |stream: &StreamName| mediamtx.configuration(stream).await.expect("answered");
        let before = configuration(&cam1).await;
        let _camera = server.publish("cam1");
        let publisher = async || {
            let sessions = mediamtx.sample(&clock).await.expect("answered").sessions;
            sessions.into_iter().find(|session| session.state == SessionState::Publish)
        };
        let mut publishes = None;
        wait_for("the camera", async || {
            publishes = publisher().await;
            publishes.is_some()
        })
        .await;
        let session = publishes.expect("it publishes");
        mediamtx.disconnect_publisher(&cam1, session.protocol, &session.id).await.expect("disconnected");
        wait_for("the camera's end", async || publisher().await.is_none()).await;
        wait_for("its path as before", async || configuration(&cam1).await == before).await;

        assert!(mediamtx.change(&cam1, &format!("{CHANGED}now")).await.expect("answered"));
        mediamtx.put_path("add", &cam2, &super::settings(ADDED)).await.expect("answered");
        wait_for("both to be listed", async || configuration(&cam2).await.is_some()).await;
        mediamtx.put_paths_right().await.expect("answered");
        wait_for("both as before", async || {
            configuration(&cam1).await == before && configuration(&cam2).await.is_none()
        })
        .await;
    }
}
