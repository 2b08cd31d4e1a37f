//! Renders `mediamtx.yml` and `haproxy.cfg` from typed settings. The agent and the balancer use it
//! to generate their configuration files.
//!
//! This crate does no I/O. Settings are validated before rendering, so the real programs accept the
//! output.
//!
//! ```
//! use mediamtx_config::{Credential, DistributionServer, IngestionServer};
//!
//! let fleet = Credential::new("fleet", "2f6c1a90");
//! let ingestion = IngestionServer::new(fleet.clone()).render().unwrap();
//! let resolver = "127.0.0.1:8700".parse().unwrap();
//! let distribution = DistributionServer::new(fleet, "dist-1", resolver).render().unwrap();
//! # assert!(ingestion.contains("all_others:") && distribution.contains("pull=dist-1"));
//! ```
//!
//! Protocols that a server does not need are disabled explicitly, because MediaMTX enables RTMP,
//! HLS, WebRTC, SRT and MoQ on every interface by default.

pub mod auth;
pub mod common;
pub mod distribution;
pub mod ingestion;

pub mod haproxy;

mod defaults;
mod document;
mod network;
mod protocols;
mod retention;
mod setting;
mod yaml;

pub use auth::{Action, Auth, Permission, User};
pub use common::{Common, Credential, FleetWide, RtspEncryption};
pub use distribution::{DistributionServer, Hls, WebRtc};
pub use document::FLEET_PATH_MARK;
pub use document::{Document, Expiry, Need, WITHOUT_STREAM, is_reservation};
pub use haproxy::{DistributionFrontends, Frontend, Haproxy, RtmpFrontends, Server, Tls};
pub use ingestion::{IngestionServer, Recording};
pub use network::Network;
pub use protocols::Protocols;
pub use retention::{
    ARCHIVE_BUFFER, DEFAULT_RETENTION, RecordingPolicy, RecordingRule, Retention,
    overridden_stream, override_path,
};
pub use setting::InvalidSetting;
pub use yaml::{Map, Yaml};
