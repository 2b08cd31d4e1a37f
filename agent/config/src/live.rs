//! Decides how a reload applies each changed key. A key takes effect immediately, makes the agent
//! restart itself, or waits for an operator to restart the agent.

use mtxfleet_node::health::faults::HealthSettings;

use super::overlay::is_within;
use super::{Config, InventorySource};

/// The keys that take effect only when an operator restarts the agent. They set the node's identity
/// and the listen addresses of the agent and MediaMTX. The agent might fail to start with new
/// values, so it never restarts itself for them.
pub const MANUAL_RESTART_KEYS: [&str; 15] = [
    "node",
    "cluster.name",
    "cloud.driver",
    "gossip.listen",
    "gossip.advertise",
    "http.listen",
    "http.advertise",
    "http.tls_listen",
    "http.certificate",
    "http.certificate_key",
    "resolver.listen",
    "balancer.haproxy.agent_check",
    "mediamtx.api",
    "mediamtx.rtsp",
    "mediamtx.advertise_rtsp_port",
];

/// Copies the values of some keys from the new configuration into the running one.
type ApplyFn = fn(&mut Config, &Config);

/// The keys that take effect without a restart, each with the function that applies it. A section
/// name covers all of its keys.
///
/// Architecture invariant: every key of the fleet settings is listed here. Otherwise one change
/// would restart all agents simultaneously.
const LIVE_KEYS: [(&[&str], ApplyFn); 12] = [
    (
        &[
            "applications.api_user",
            "applications.external_api_auth",
            "applications.plain_http_auth",
            "applications.unlisted_paths",
        ],
        |live, new| {
            live.applications
                .api_access
                .clone_from(&new.applications.api_access);
            live.applications.plain_http_auth = new.applications.plain_http_auth;
            live.applications.unlisted_paths = new.applications.unlisted_paths;
        },
    ),
    (&["access", "external_networks"], |live, new| {
        live.access.clone_from(&new.access)
    }),
    (&["balancer.addresses", "balancer.names"], |live, new| {
        live.balancer.names.clone_from(&new.balancer.names);
        live.balancer.addresses.clone_from(&new.balancer.addresses);
    }),
    (
        &[
            "balancer.haproxy.expected_pollers",
            "balancer.haproxy.quiet_period",
            "drain",
        ],
        |live, new| {
            live.drain.clone_from(&new.drain);
            live.exit_when_drained = new.exit_when_drained;
            live.balancer
                .expected_pollers
                .clone_from(&new.balancer.expected_pollers);
            live.balancer.quiet = new.balancer.quiet;
        },
    ),
    (
        &[
            "camera",
            "cameras.release_delay",
            "cameras.rebalance_delay",
            "path_defaults",
            "paths",
        ],
        |live, new| {
            live.applications.paths.clone_from(&new.applications.paths);
            live.drain.release_after = new.drain.release_after;
            live.drain.release_held_after = new.drain.release_held_after;
            // Keep the camera settings when the last camera is removed, so that the node still
            // releases that camera.
            match (&mut live.cameras, &new.cameras) {
                (Some(live), Some(new)) => live.settings = new.settings,
                (live @ None, Some(new)) if new.inventory == InventorySource::Fleet => {
                    *live = Some(new.clone())
                }
                _ => {}
            }
        },
    ),
    // A policy's `min` defaults to the cluster minimum, so these keys are applied together.
    (
        &[
            "cluster.min_distribution",
            "cluster.min_ingestion",
            "distribution",
            "ingestion",
            "orchestrator",
        ],
        |live, new| {
            live.cluster.min_ingestion = new.cluster.min_ingestion;
            live.cluster.min_distribution = new.cluster.min_distribution;
            live.policies.clone_from(&new.policies);
            live.distribution = new.distribution;
            live.orchestrator.clone_from(&new.orchestrator);
        },
    ),
    (
        &["cluster.strict_by_default", "cluster.strict", "cluster.tls"],
        |live, new| {
            live.cluster.strict = new.cluster.strict;
            live.cluster.tls = new.cluster.tls;
            live.access.clone_from(&new.access);
        },
    ),
    (
        &[
            "http.token",
            "http.token_file",
            "http.worker_token",
            "http.worker_token_file",
        ],
        |live, new| {
            live.http.tokens.clone_from(&new.http.tokens);
            live.http.worker_tokens.clone_from(&new.http.worker_tokens);
        },
    ),
    (&["log.level"], |live, new| {
        live.log.level.clone_from(&new.log.level)
    }),
    (
        &[
            "mediamtx.capacity",
            "mediamtx.disk_full_timeout",
            "mediamtx.restart_back_off",
            "mediamtx.rtsp_readers",
        ],
        |live, new| {
            live.mediamtx.capacity = new.mediamtx.capacity;
            // The ingestion policy includes that capacity.
            live.policies.clone_from(&new.policies);
            // `mediamtx.restart_command` is only read at startup.
            let can_restart = live.mediamtx.health.can_restart;
            live.mediamtx.health = HealthSettings {
                can_restart,
                ..new.mediamtx.health
            };
            live.mediamtx.rtsp_readers = new.mediamtx.rtsp_readers;
        },
    ),
    (&["recording", "storage"], |live, new| {
        live.storage = new.storage;
        live.recording.clone_from(&new.recording)
    }),
    (&["webhook"], |live, new| {
        live.webhooks.clone_from(&new.webhooks)
    }),
];

/// The result of comparing the running configuration with a new one.
#[derive(Debug)]
pub struct Changes {
    /// The running configuration with the live changes applied.
    pub config: Config,
    /// The changed keys that took effect, such as `drain.notice`.
    pub applied: Vec<String>,
    /// The changed keys that take effect at the next start.
    pub pending_restart: Vec<String>,
}

impl Changes {
    /// Returns true if the agent may restart itself to apply the pending keys.
    pub fn can_self_restart(&self) -> bool {
        !self
            .pending_restart
            .iter()
            .any(|key| is_within(key, &MANUAL_RESTART_KEYS))
    }
}

impl Config {
    /// Compares this configuration with `new` and applies the changes that need no restart.
    pub fn change_to(&self, new: &Self) -> Changes {
        let mut changes = Changes {
            config: self.clone(),
            applied: Vec::new(),
            pending_restart: Vec::new(),
        };
        for key in self.values.changed_keys(&new.values) {
            match apply_fn(key) {
                Some(apply) => {
                    apply(&mut changes.config, new);
                    changes.config.values.copy(key, &new.values);
                    changes.applied.push(key.to_owned());
                }
                None => changes.pending_restart.push(key.to_owned()),
            }
        }

        changes
    }
}

pub fn apply_fn(key: &str) -> Option<ApplyFn> {
    LIVE_KEYS
        .iter()
        .find(|(names, _)| is_within(key, names))
        .map(|(_, take)| *take)
}

#[cfg(test)]
mod tests;
