//! Simulates any number of password-protected cameras for the fleet to pull. One mock server serves
//! the same stream for all of them.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result};
use mediamtx_config::{Action, Auth, Common, Credential, IngestionServer, User};

use super::address::Loopback;
use super::agent::client;
use super::camera::{Camera, CameraKind};
use super::process::{Process, ProcessSpec};
use super::wait::{TIMEOUT, wait_for};
use crate::server_binary;

pub const USER: &str = "viewer";
/// Tests search logs and responses for this password to check that it does not leak.
pub const PASSWORD: &str = "s3cret-0f-the-cameras";

/// A mock RTSP server that plays the part of many cameras, and the ffmpeg process that feeds it.
/// Dropping this value stops both.
#[derive(Debug)]
pub struct CameraBox {
    /// The RTSP address. The stream's path is `picture`.
    pub at: SocketAddr,
    /// The ffmpeg process that produces the stream. The server only forwards it.
    pub sender: Camera,
    pub server: Process,
}

impl CameraBox {
    /// Starts the mock camera server and the ffmpeg process that feeds it.
    ///
    /// # Errors
    ///
    /// Fails if the server or its source does not start.
    pub async fn start(dir: &Path, logs: &Path) -> Result<Self> {
        let mut loopback = Loopback::next();
        let at = loopback.port()?;
        let api = loopback.port()?;
        let metrics = loopback.port()?;
        let viewer = User::named(USER, PASSWORD, [Action::Read]);
        let defaults = IngestionServer::new(Credential::new("nobody", "nothing")).common;
        let auth = Auth::Internal {
            users: vec![User::anyone([Action::Publish]), viewer],
        };
        let common = Common {
            rtsp: at,
            api,
            metrics,
            anonymous_loopback_api: true,
            auth,
            ..defaults
        };

        let text = IngestionServer {
            common,
            recording: None,
        }
        .render()?;
        let file = dir.join("camera-box.yml");
        std::fs::write(&file, text).with_context(|| file.display().to_string())?;

        let binary = server_binary::find_mock()?;
        let server = ProcessSpec::new("camera-box", &binary.path)
            .args([file.display().to_string()])
            .start(logs)?;
        wait_for(
            "the camera box to answer",
            TIMEOUT,
            async || -> Result<()> {
                client()
                    .get(format!("http://{api}/v3/paths/list"))
                    .send()
                    .await?
                    .error_for_status()?;
                Ok(())
            },
        )
        .await?;

        let sender = Camera::start("picture", CameraKind::H264, &at.to_string(), logs)?;
        wait_for(
            "the camera box to deliver",
            TIMEOUT,
            async || -> Result<()> {
                client()
                    .get(format!("http://{api}/v3/paths/get/picture"))
                    .send()
                    .await?
                    .error_for_status()?;
                Ok(())
            },
        )
        .await?;

        Ok(Self { at, sender, server })
    }

    /// Returns the TOML entries that make the fleet pull cameras with these names. All of them
    /// point to the same stream.
    #[must_use]
    pub fn inventory<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> String {
        let camera = |name| {
            format!(
                "[[camera]]\nname = \"{name}\"\nurl = \"rtsp://{}/picture\"\nuser = \"{USER}\"\n\
                 password = \"{PASSWORD}\"\n",
                self.at
            )
        };
        names.into_iter().map(camera).collect()
    }
}
