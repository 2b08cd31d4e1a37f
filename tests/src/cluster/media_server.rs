//! Configures and runs the media server of one test cluster node, which is either MediaMTX or the
//! mock server.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use mediamtx_config::{
    Common, Credential, DistributionServer, Hls, IngestionServer, Protocols, Recording, WebRtc,
};
use mtxfleet_wire::{NodeId, Role};

use super::address::Loopback;
use super::agent::client;
use super::process::{Process, ProcessSpec};
use super::wait::{TIMEOUT, wait_for};
use crate::server_binary::ServerBinary;

/// This environment variable overrides the time zone that `packaging/systemd/mediamtx.service` sets
/// for MediaMTX.
pub const ZONE: &str = "MTXFLEET_LAB_ZONE";

/// The loopback addresses of one node's media server.
#[derive(Debug, Clone, Copy)]
pub struct Listeners {
    pub rtsp: SocketAddr,
    /// Used only if the test cluster has TLS enabled.
    pub rtsps: SocketAddr,
    pub api: SocketAddr,
    pub metrics: SocketAddr,
    pub playback: SocketAddr,
    /// The address of the agent's resolver, from which a distribution server pulls streams.
    pub resolver: SocketAddr,
    /// The RTMP address of an ingestion server, if RTMP is enabled.
    pub rtmp: Option<SocketAddr>,
    /// The browser addresses of a distribution server, if enabled.
    pub web: Option<Web>,
}

/// The addresses on which a distribution server serves browsers.
#[derive(Debug, Clone, Copy)]
pub struct Web {
    pub hls: SocketAddr,
    pub whep: SocketAddr,
    /// The UDP address for WebRTC media.
    pub media: SocketAddr,
    /// The MoQ address, which browsers use directly rather than through the load balancer.
    pub moq: SocketAddr,
}

impl Web {
    /// # Errors
    /// Fails if no port is free.
    pub fn next(loopback: &mut Loopback) -> Result<Self> {
        // MoQ needs two consecutive ports.
        let mut moq = loopback.port()?;
        let mut next = loopback.port()?;
        while next.port() != moq.port() + 1 {
            (moq, next) = (next, loopback.port()?);
        }

        Ok(Self {
            hls: loopback.port()?,
            whep: loopback.port()?,
            media: loopback.port()?,
            moq,
        })
    }
}

impl Listeners {
    /// # Errors
    /// Fails if no port is free.
    pub fn next(loopback: &mut Loopback) -> Result<Self> {
        Ok(Self {
            rtsp: loopback.port()?,
            rtsps: loopback.port()?,
            api: loopback.port()?,
            metrics: loopback.port()?,
            playback: loopback.port()?,
            resolver: loopback.port()?,
            rtmp: None,
            web: None,
        })
    }
}

/// Returns the output of `mtxfleet render mediamtx` for an agent's configuration.
///
/// # Errors
/// Fails if the command fails.
pub fn rendered(program: &Path, config: &Path, at: Listeners, dir: &Path) -> Result<String> {
    let mut render = std::process::Command::new(program);
    render
        .args(["render", "mediamtx", "--config"])
        .arg(config)
        .args(["--rtsp", &at.rtsp.to_string()]);
    render.arg("--recordings").arg(dir.join("recordings"));
    if let Some(web) = at.web {
        render.args([
            "--hls",
            &web.hls.to_string(),
            "--webrtc",
            &web.whep.to_string(),
        ]);
        render.args([
            "--webrtc-media",
            &web.media.to_string(),
            "--webrtc-public",
            &web.media.ip().to_string(),
        ]);
    }

    let output = render
        .output()
        .with_context(|| program.display().to_string())?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// The media server of one node.
#[derive(Debug)]
pub struct MediaServer {
    pub process: Process,
    pub at: Listeners,
}

impl MediaServer {
    /// Starts the server with the configuration that mediamtx-config renders for its role.
    ///
    /// # Errors
    /// Fails if the server cannot be started.
    pub fn start(
        binary: &ServerBinary,
        node: &NodeId,
        role: Role,
        at: Listeners,
        fleet: &Credential,
        dir: &Path,
        logs: &Path,
    ) -> Result<Self> {
        let common = |protocols, defaults| Common {
            rtsp: at.rtsp,
            api: at.api,
            metrics: at.metrics,
            // Tests use the API without credentials. The agent still authenticates.
            anonymous_loopback_api: true,
            protocols,
            ..defaults
        };
        let text = match role {
            Role::Ingestion => {
                let defaults = IngestionServer::new(fleet.clone());
                IngestionServer {
                    common: common(
                        Protocols {
                            rtmp: at.rtmp,
                            ..Protocols::default()
                        },
                        defaults.common,
                    ),
                    recording: Some(Recording {
                        dir: dir.join("recordings").display().to_string(),
                        playback: at.playback,
                        ..Recording::default()
                    }),
                }
                .render()?
            }
            Role::Distribution => {
                let defaults = DistributionServer::new(fleet.clone(), node.as_str(), at.resolver);
                DistributionServer {
                    common: common(
                        Protocols {
                            moq: at.web.map(|web| web.moq),
                            ..Protocols::default()
                        },
                        defaults.common,
                    ),
                    hls: at.web.map(|web| Hls::new(web.hls)),
                    webrtc: at.web.map(|web| WebRtc {
                        address: web.whep,
                        udp: web.media,
                        tcp: None,
                        additional_hosts: vec![web.media.ip().to_string()],
                    }),
                    ..defaults
                }
                .render()?
            }
        };

        Self::start_with(binary, node, at, &text, dir, logs)
    }

    /// Starts the server with this configuration text.
    ///
    /// # Errors
    /// Fails if the server cannot be started.
    pub fn start_with(
        binary: &ServerBinary,
        node: &NodeId,
        at: Listeners,
        text: &str,
        dir: &Path,
        logs: &Path,
    ) -> Result<Self> {
        let file = dir.join("mediamtx.yml");
        std::fs::write(&file, text).with_context(|| file.display().to_string())?;
        let program = std::path::absolute(&binary.path)?;
        let spec =
            ProcessSpec::new(format!("{node}-server"), program).args([file.display().to_string()]);
        let zone = std::env::var(ZONE).unwrap_or_else(|_| "UTC".to_owned());

        // MediaMTX writes the certificates that it generates to its working directory.
        let spec = spec.env("TZ", zone).current_dir(dir);
        Ok(Self {
            process: spec.start(logs)?,
            at,
        })
    }

    /// Waits until the server's API responds.
    ///
    /// # Errors
    /// Fails if the server exits or does not respond within [`TIMEOUT`].
    pub async fn wait_ready(&mut self) -> Result<()> {
        let url = format!("http://{}/v3/paths/list", self.at.api);
        let what = format!("the API of {} to answer", self.process.name());
        wait_for(what, TIMEOUT, async || -> Result<()> {
            self.process.check_alive()?;
            let status = client().get(&url).send().await?.status();
            ensure!(
                status.is_success() || status == reqwest::StatusCode::UNAUTHORIZED,
                "{status}"
            );
            Ok(())
        })
        .await
    }
}
