//! Starts the control API, the playback server and on-demand paths.

use std::sync::Arc;

use mtxfleet_api::HttpServer;
use mtxfleet_control::Parts;
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_sys::agent_credentials::AgentCredentials;

use super::configuration::Configuration;
use super::wiring::Wiring;
use crate::adapter::server_file::paths;
use crate::event_loop::adapters::Fleet;

pub(super) fn start(
    wiring: &mut Wiring,
    server: &HttpServer,
    configuration: &Configuration,
    fleet: &Fleet,
    node_mediamtx: &Arc<MediaMtx>,
    credentials: AgentCredentials,
) -> anyhow::Result<()> {
    let config = &wiring.config;
    // Applications get their own connection to MediaMTX, so that they never delay a drain.
    let (mediamtx, warmer) = config
        .mediamtx
        .start(&config.node.id, &config.cluster.key.fleet_credentials())?;
    let parts = Parts {
        host: server.host.clone(),
        credentials,
        mediamtx,
        node_mediamtx: Arc::clone(node_mediamtx),
        local_paths: paths::in_effect,
        config: wiring.watch(|config| Arc::new(config.clone())),
        versions: configuration.found.clone(),
    };
    mtxfleet_control::start(
        parts,
        warmer,
        fleet
            .resolver
            .as_ref()
            .map(|resolver| resolver.missing_streams()),
    )
}
