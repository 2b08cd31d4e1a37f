//! MediaMTX, or the stand-in, as one node of the lab runs it.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use mediamtx_config::{Common, Credential, DistributionServer, Hls, IngestionServer, Protocols, Recording, WebRtc};
use mtxfleet_wire::{NodeId, Role};

use super::address::Loopback;
use super::agent::client;
use super::process::{Process, Recipe};
use super::wait::{PATIENCE, wait_for};
use crate::server_binary::ServerBinary;

/// Sets another time zone for MediaMTX than that of its unit (`packaging/systemd/mediamtx.service`).
pub const ZONE: &str = "MTXFLEET_LAB_ZONE";

/// Where one node's server listens, all on loopback.
#[derive(Debug, Clone, Copy)]
pub struct Listeners {
    pub rtsp: SocketAddr,
    /// In a lab with TLS.
    pub rtsps: SocketAddr,
    pub api: SocketAddr,
    pub metrics: SocketAddr,
    pub playback: SocketAddr,
    /// The agent's, which a distribution server pulls from.
    pub resolver: SocketAddr,
    /// Where cameras publish beside RTSP, on ingestion servers of a lab that has it.
    pub rtmp: Option<SocketAddr>,
    /// For browsers, on distribution servers of a lab that has them.
    pub web: Option<Web>,
}

/// Where browsers find a distribution server.
#[derive(Debug, Clone, Copy)]
pub struct Web {
    pub hls: SocketAddr,
    pub whep: SocketAddr,
    /// WebRTC's media, over UDP.
    pub media: SocketAddr,
    /// By MoQ, and not through the load balancer.
    pub moq: SocketAddr,
}

impl Web {
    /// # Errors
    /// When no port is free.
    pub fn next(loopback: &mut Loopback) -> Result<Self> {
        // It takes the next port, too.
        let (mut moq, mut next) = (loopback.port()?, loopback.port()?);
        while next.port() != moq.port() + 1 {
            (moq, next) = (next, loopback.port()?);
        }
        Ok(Self { hls: loopback.port()?, whep: loopback.port()?, media: loopback.port()?, moq })
    }
}

impl Listeners {
    /// # Errors
    /// When no port is free.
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

/// What `mtxfleet render mediamtx` prints for an agent's configuration.
///
/// # Errors
/// When it refuses.
pub fn rendered(program: &Path, config: &Path, at: Listeners, dir: &Path) -> Result<String> {
    let mut render = std::process::Command::new(program);
    render.args(["render", "mediamtx", "--config"]).arg(config).args(["--rtsp", &at.rtsp.to_string()]);
    render.arg("--recordings").arg(dir.join("recordings"));
    if let Some(web) = at.web {
        render.args(["--hls", &web.hls.to_string(), "--webrtc", &web.whep.to_string()]);
        render.args(["--webrtc-media", &web.media.to_string(), "--webrtc-public", &web.media.ip().to_string()]);
    }
    let output = render.output().with_context(|| program.display().to_string())?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// The media server of one node.
#[derive(Debug)]
pub struct MediaServer {
    pub process: Process,
    pub at: Listeners,
}

impl MediaServer {
    /// Starts it with the file that mediamtx-config renders for its role.
    ///
    /// # Errors
    /// When it does not come up.
    pub fn start(
        binary: &ServerBinary,
        node: &NodeId,
        role: Role,
        at: Listeners,
        fleet: &Credential,
        dir: &Path,
        logs: &Path,
    ) -> Result<Self> {
        let common = |protocols, usual| Common {
            rtsp: at.rtsp,
            api: at.api,
            metrics: at.metrics,
            // Tests look at it as they like; the agent shows its credential.
            anonymous_loopback_api: true,
            protocols,
            ..usual
        };
        let text = match role {
            Role::Ingestion => {
                let usual = IngestionServer::new(fleet.clone());
                IngestionServer {
                    common: common(Protocols { rtmp: at.rtmp, ..Protocols::default() }, usual.common),
                    recording: Some(Recording {
                        dir: dir.join("recordings").display().to_string(),
                        playback: at.playback,
                        ..Recording::default()
                    }),
                }
                .render()?
            }
            Role::Distribution => {
                let usual = DistributionServer::new(fleet.clone(), node.as_str(), at.resolver);
                DistributionServer {
                    common: common(Protocols { moq: at.web.map(|web| web.moq), ..Protocols::default() }, usual.common),
                    hls: at.web.map(|web| Hls::new(web.hls)),
                    webrtc: at.web.map(|web| WebRtc {
                        address: web.whep,
                        udp: web.media,
                        tcp: None,
                        additional_hosts: vec![web.media.ip().to_string()],
                    }),
                    ..usual
                }
                .render()?
            }
        };
        Self::start_with(binary, node, at, &text, dir, logs)
    }

    /// Starts it with this file.
    ///
    /// # Errors
    /// When it cannot be run.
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
        let recipe = Recipe::new(format!("{node}-server"), program).args([file.display().to_string()]);
        let zone = std::env::var(ZONE).unwrap_or_else(|_| "UTC".to_owned());
        // It keeps certificates that it made where it runs.
        let recipe = recipe.env("TZ", zone).within(dir);
        Ok(Self { process: recipe.start(logs)?, at })
    }

    /// Waits until its API answers.
    ///
    /// # Errors
    /// When it dies, or does not answer in [`PATIENCE`].
    pub async fn wait_ready(&mut self) -> Result<()> {
        let url = format!("http://{}/v3/paths/list", self.at.api);
        let what = format!("the API of {} to answer", self.process.name());
        wait_for(what, PATIENCE, async || -> Result<()> {
            self.process.check_alive()?;
            let status = client().get(&url).send().await?.status();
            ensure!(status.is_success() || status == reqwest::StatusCode::UNAUTHORIZED, "{status}");
            Ok(())
        })
        .await
    }
}
