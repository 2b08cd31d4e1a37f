//! Converts the configuration into the settings types that the node and the other components take.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use mediamtx_config::Need;
use mtxfleet_config::{Access, ClusterTls, Config};
use mtxfleet_node::NodeSettings;
use mtxfleet_node::saved::SavedControls;
use mtxfleet_node::settings::{Expected, LeadershipSettings};
use mtxfleet_node::stable_names::host;
use mtxfleet_tls::Identity;
use mtxfleet_wire::{NodeFacts, NodeTls, Role, RunId, SCHEMA, Terms, UnixMillis};

use crate::adapter::machines::forwarded_webrtc;
use crate::adapter::server_file::compose;
use crate::adapter::systemd::Systemd;

pub(super) fn facts(
    config: &Config,
    path: &Path,
    gossip: SocketAddr,
    started: UnixMillis,
) -> NodeFacts {
    NodeFacts {
        schema: SCHEMA,
        role: config.node.role,
        zone: config.node.zone.clone(),
        rtsp: config.mediamtx.advertised_rtsp(&config.node.advertise),
        http: config
            .http
            .advertise
            .as_str()
            .trim_end_matches('/')
            .to_owned(),
        gossip: gossip.to_string(),
        agent_check: config.balancer.agent_check.port(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        started,
        instance: config.node.instance.clone(),
        image: config
            .cloud
            .as_ref()
            .and_then(|cloud| cloud.driver.image())
            .cloned(),
        knows_agents: true,
        has_control_api: true,
        permanent: is_permanent(config, path),
        webrtc_public: forwarded_webrtc(config),
        primary_address: mtxfleet_sys::network::primary_address(gossip.ip()),
        whip_port: config
            .mediamtx
            .rendered
            .webrtc
            .as_ref()
            .filter(|_| config.is_ingestion_for_browsers())
            .map(|webrtc| webrtc.address.port()),
        unit: unit(path),
        config: config_file(path),
        tls: tls(config),
    }
}

/// A cloud instance may be in an autoscaling group even without a cloud driver, unless `mtxfleet up`
/// has set it up.
fn is_permanent(config: &Config, path: &Path) -> bool {
    let is_from_up = path
        .ancestors()
        .skip(1)
        .take(2)
        .any(|directory| directory.join("machine.json").exists());
    let is_own_server = config.node.instance.is_none() && Systemd::from_env().is_some();
    config.cloud.is_none() && (is_from_up || is_own_server)
}

/// Returns the agent's TLS facts. The node later adds the TLS listeners that it observes on
/// MediaMTX.
fn tls(config: &Config) -> NodeTls {
    let agent = Identity::from_seed(&config.cluster.key.agent_seed());
    let server = Identity::from_seed(&config.cluster.key.server_seed());
    NodeTls {
        agent: (config.cluster.tls != ClusterTls::Off).then(|| agent.fingerprint()),
        pem: agent.certificate_pem() + &server.certificate_pem(),
        ..NodeTls::default()
    }
}

/// Returns the absolute path of the configuration file, or an empty string if it is the systemd
/// unit's default path.
fn config_file(path: &Path) -> String {
    let is_default = path
        == Path::new("/etc/mtxfleet")
            .join(unit(path))
            .join("agent.toml");
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    if is_default {
        String::new()
    } else {
        absolute.display().to_string()
    }
}

/// Returns the systemd instance name, or an empty string for the default unit.
/// `mtxfleet init --second-node` puts a machine's second node in a subdirectory with that name.
fn unit(path: &Path) -> String {
    let unit = path
        .strip_prefix("/etc/mtxfleet")
        .ok()
        .and_then(Path::parent);
    unit.map(|unit| unit.display().to_string())
        .unwrap_or_default()
}

pub(super) fn node_settings(
    config: &Config,
    facts: NodeFacts,
    terms: Terms,
    controls: SavedControls,
) -> NodeSettings {
    NodeSettings {
        id: config.node.id.clone(),
        facts: NodeFacts {
            tls: tls(config),
            ..facts
        },
        paths: config.applications.paths.clone(),
        capacity: config.mediamtx.capacity,
        full_at: mtxfleet_leader::node_capacity(
            config.node.role,
            &config.policies.for_role(config.node.role).metrics,
        ),
        capacities: config.policies.for_role(config.node.role).capacity(),
        rebalances: config.node.rebalances,
        minimum: config.cluster.minimum(config.node.role),
        anonymous_rtsp: config.mediamtx.rtsp_readers,
        min_disk_free: config.mediamtx.min_disk_free,
        has_registry: config.registry.url.is_some(),
        drain: config.drain.clone(),
        records: config.mediamtx.rendered.record,
        recording_dir: config.mediamtx.recording_dir.clone(),
        archives: config.archive.is_some() && config.node.role == Role::Ingestion,
        has_retention: config.recording.has_retention(),
        exit_when_drained: config.exit_when_drained,
        dead_after: config.gossip.dead_after,
        cameras: config.cameras.as_ref().map(|cameras| cameras.settings),
        leadership: LeadershipSettings {
            run: RunId(uuid::Uuid::new_v4().as_u64_pair().0),
            terms,
            candidate: config.orchestrator.enabled,
            lease_ttl: config.registry.lease_ttl,
        },
        orchestrator: config.orchestrator(),
        controls,
        // If the orchestrator is disabled, the cloud driver's only job is to terminate drained
        // instances. A dry run must not do that, so the node then gets no cloud settings.
        cloud: config
            .cloud
            .as_ref()
            .filter(|_| config.orchestrator.enabled || !config.orchestrator.dry_run)
            .map(|cloud| cloud.growing),
        own_rtsp: config.mediamtx.rtsp.clone(),
        health: config.mediamtx.health,
        replace: config
            .cloud
            .as_ref()
            .map(|cloud| cloud.replacing)
            .unwrap_or_default(),
        expected: Expected {
            resolver: config.resolver.listen,
            others: config
                .gossip
                .seeds
                .iter()
                .any(|seed| *seed != config.gossip.advertise),
            // A seed counts as another machine only if it is an IP address, because a host name
            // might resolve to this machine.
            elsewhere: config.gossip.seeds.iter().any(|seed| {
                seed.parse::<SocketAddr>().is_ok() && host(seed) != host(&config.gossip.advertise)
            }),
            open: config
                .access
                .as_ref()
                .map(|access| access.open(config.node.role)),
            writes_file: config.mediamtx.rendered.file.is_some(),
            two_keys: config.cluster.next_key.is_some(),
        },
        recording_volume: config.container.recording_volume.clone(),
        supervisor: config.container.supervisor.clone(),
        client_networks: config.access.iter().flat_map(Access::networks).collect(),
    }
}

/// Returns the certificate files that the agent and MediaMTX present to TLS clients. They often
/// share one file.
pub(super) fn certificate_files(config: &Config) -> BTreeSet<PathBuf> {
    let api = config
        .http
        .tls
        .as_ref()
        .map(|(_, files)| files.certificate.clone());
    let rendered = &config.mediamtx.rendered;
    let rtsps = rendered
        .certificate
        .clone()
        .map(|(certificate, _)| certificate);
    let file = compose(config)
        .map(|composed| composed.document.needs())
        .unwrap_or_default();
    let of_file = file.into_iter().filter_map(|need| match need {
        Need::Certificate { certificate, .. } => Some(PathBuf::from(certificate)),
        Need::Tcp(_) | Need::Udp(_) => None,
    });

    api.into_iter()
        .chain(rtsps)
        .chain(of_file)
        .filter(|file| *file != rendered.fleet_pem)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_sets_node_capacity_without_orchestrators() {
        let minimal = include_str!("../../../../docs/ref/agent.toml");
        let policies = "[distribution]\nreaders_per_node = 7\n";
        let config = Config::parse(&format!("{minimal}{policies}"), "agent.toml").expect("valid");
        let settings = node_settings(
            &config,
            NodeFacts::minimal(config.node.role),
            Terms::default(),
            SavedControls::default(),
        );
        assert_eq!(
            (settings.orchestrator.is_some(), settings.full_at.1),
            (false, 7.0)
        );
    }

    #[test]
    fn agent_and_mediamtx_certificates_are_monitored() {
        let tls = "certificate = \"tls.crt\"\ncertificate_key = \"tls.key\"\n";
        let minimal = include_str!("../../../../docs/ref/agent.toml");
        let example = &format!(
            "{minimal}[http]\ntls_listen = \"[::]:1\"\n{tls}[mediamtx]\nrtsps = \"[::]:2\"\n{tls}"
        );
        let files = |text: &str| {
            let config = Config::parse(text, "/etc/mtxfleet/agent.toml").expect("valid");
            certificate_files(&config)
                .iter()
                .map(|file| file.display().to_string())
                .collect::<Vec<_>>()
        };

        assert_eq!(
            files(example),
            ["/etc/mtxfleet/tls.crt"],
            "a shared certificate is listed once"
        );

        let two = example.replacen("\"tls.crt\"", "\"rtsps.crt\"", 1);
        assert_eq!(
            files(&two),
            ["/etc/mtxfleet/rtsps.crt", "/etc/mtxfleet/tls.crt"]
        );

        let own = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(
            &own,
            "hlsEncryption: yes\nhlsServerCert: /etc/ssl/live.pem\n",
        )
        .expect("written");

        let named = format!("own_settings = {:?}", own.path());
        let with_own = format!("{example}hls = \"[::]:3\"\n{named}");
        assert_eq!(
            files(&with_own),
            ["/etc/mtxfleet/tls.crt", "/etc/ssl/live.pem"]
        );
    }
}
