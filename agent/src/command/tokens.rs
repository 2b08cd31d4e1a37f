//! Secrets as files beside `agent.toml`: tokens of the fleet's settings for people and their programs, and MediaMTX's certificate.

use std::path::Path;

use mtxfleet_tls::Identity;

use crate::config::{ClusterTls, Config, Secret};
use crate::edge::server_file::{SECRET, replace};

/// Where the node's own file has tokens, or names such files, nothing is written.
pub(super) fn write_down(agent_toml: &Path, config: &Config) {
    if let Err(error) = write_certificate(config) {
        tracing::warn!(file = %config.mediamtx.rendered.fleet_pem.display(), %error, "MediaMTX's certificate is not written there");
    }
    let Config { http, own, .. } = config;
    for (key, name, tokens) in
        [("http.token", "http.token", &http.tokens), ("http.worker_token", "worker.token", &http.worker_tokens)]
    {
        if tokens.is_empty() || own.keys.iter().any(|own| own.strip_suffix("_file").unwrap_or(own) == key) {
            continue;
        }
        let text: String = tokens.iter().map(|token| format!("{}\n", Secret::expose(token))).collect();
        let file = agent_toml.with_file_name(name);
        if let Err(error) = replace(&file, &text, 0o600) {
            tracing::warn!(file = %file.display(), %error, "the fleet's token is not written there");
        }
    }
}

/// Before MediaMTX gets a file that names it. It follows a change by itself.
pub(super) fn write_certificate(config: &Config) -> std::io::Result<()> {
    if config.cluster.tls != ClusterTls::Off {
        replace(
            &config.mediamtx.rendered.fleet_pem,
            &Identity::of(&config.cluster.key.server_seed()).secret_pem(),
            SECRET,
        )?;
    }
    Ok(())
}
