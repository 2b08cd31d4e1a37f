//! Writes secrets to files in the directory of `agent.toml`: the API tokens from the fleet
//! settings, for operators and workers to read, and MediaMTX's certificate.

use std::path::Path;

use mtxfleet_config::{ClusterTls, Config, Secret};
use mtxfleet_tls::Identity;

use crate::adapter::server_file::{SECRET_MODE, replace};

/// Writes the certificate and token files. Skips a token that the node's own configuration sets,
/// directly or as a file.
pub fn write_secret_files(agent_toml: &Path, config: &Config) {
    if let Err(error) = write_certificate(config) {
        tracing::warn!(file = %config.mediamtx.rendered.fleet_pem.display(), %error, "cannot write MediaMTX's certificate");
    }
    let Config { http, own, .. } = config;
    for (key, name, tokens) in [
        ("http.token", "http.token", &http.tokens),
        ("http.worker_token", "worker.token", &http.worker_tokens),
    ] {
        if tokens.is_empty()
            || own
                .keys
                .iter()
                .any(|own| own.strip_suffix("_file").unwrap_or(own) == key)
        {
            continue;
        }

        let text: String = tokens
            .iter()
            .map(|token| format!("{}\n", Secret::expose(token)))
            .collect();
        let file = agent_toml.with_file_name(name);
        if let Err(error) = replace(&file, &text, 0o600) {
            tracing::warn!(file = %file.display(), %error, "cannot write the token file");
        }
    }
}

/// Writes MediaMTX's certificate. Call this before writing a MediaMTX file that refers to it.
/// MediaMTX reloads a changed certificate automatically.
pub fn write_certificate(config: &Config) -> std::io::Result<()> {
    if config.cluster.tls != ClusterTls::Off {
        replace(
            &config.mediamtx.rendered.fleet_pem,
            &Identity::from_seed(&config.cluster.key.server_seed()).secret_pem(),
            SECRET_MODE,
        )?;
    }
    Ok(())
}
