//! Which credential opens which door, from the configuration.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use mediamtx_config::Document;

use mtxfleet_tls::Identity;

use crate::config::{ClusterKey, Config, Secret};
use crate::edge::access::{Doorman, DoormanServer};
use crate::edge::colleague::Colleague;
use crate::edge::http::Keys;

/// What the agent's HTTP API takes.
pub(super) fn keys(config: &Config, doorman: Option<Arc<Doorman>>) -> Keys {
    let shown =
        |secrets: &[Secret]| -> Vec<String> { secrets.iter().map(|secret| secret.expose().to_owned()).collect() };
    Keys {
        operators: shown(&config.http.tokens),
        workers: shown(&config.http.worker_tokens),
        agents: config.cluster.good_keys().map(ClusterKey::agent_token).collect(),
        doorman,
        strict: config
            .cluster
            .strict
            .then(|| config.access.iter().flat_map(|access| access.balancers.clone()).collect()),
    }
}

/// What it shows to other agents.
pub(super) fn colleague(config: &Config) -> Colleague {
    let before = config.http.worker_tokens.first().or_else(|| config.http.tokens.first());
    Colleague {
        token: config.cluster.key.agent_token(),
        // Nodes of a release that would need it are in no strict fleet.
        before: before.filter(|_| !config.cluster.strict).map(|secret| secret.expose().to_owned()),
        certificates: config.cluster.good_keys().map(|key| Identity::of(&key.agent_seed()).fingerprint()).collect(),
    }
}

/// What answers MediaMTX. Without `[access]` that lets everybody publish and watch.
pub(super) fn doorman(config: &Config) -> anyhow::Result<Arc<Doorman>> {
    let members = config.cluster.good_keys().map(ClusterKey::fleet_credentials).collect();
    Ok(Arc::new(Doorman::new(config.access.as_ref(), members)?))
}

/// Answers where MediaMTX has to ask, and where it still does: its file goes on naming that address until nobody is connected.
pub(super) async fn serve(config: &Config, doorman: &Arc<Doorman>) -> anyhow::Result<Vec<DoormanServer>> {
    let wanted = config.access.as_ref().filter(|access| access.needs_doorman()).map(|access| access.doorman);
    let mut servers = Vec::new();
    if let Some(address) = wanted {
        let why = || format!("cannot listen on {address}; choose another address in access.doorman");
        servers.push(DoormanServer::start(address, Arc::clone(doorman)).await.with_context(why)?);
    }
    if let Some(address) = asked_at(config).filter(|address| Some(*address) != wanted) {
        match DoormanServer::start(address, Arc::clone(doorman)).await {
            Ok(server) => servers.push(server),
            // Perhaps for this another was chosen.
            Err(error) => {
                tracing::warn!(%address, %error, "MediaMTX still asks here who may come in, and this cannot listen there");
            }
        }
    }
    Ok(servers)
}

/// Where the file that an agent wrote tells MediaMTX to ask.
fn asked_at(config: &Config) -> Option<SocketAddr> {
    let text = std::fs::read_to_string(config.mediamtx.rendered.file.as_ref()?).ok()?;
    let mut lines = Document::is_rendered(&text).then(|| text.lines())?;
    let address = lines.find_map(|line| line.strip_prefix("authHTTPAddress: \"http://")?.strip_suffix("/\""))?;
    address.parse().ok().filter(|address: &SocketAddr| address.ip().is_loopback())
}
