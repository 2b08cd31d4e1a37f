//! `mtxfleet invite` prints the configuration and secrets that another machine passes to
//! `mtxfleet init --from` to join the fleet.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mtxfleet_config::{Config, Secret};
use mtxfleet_config_reader::file::read_toml;
use mtxfleet_wire::{FleetView, Liveness};

use super::local;
use super::settings::InitKeys;
use crate::command::api::live_members;
use crate::command::api::{AgentAccess, Api};
use crate::command::output::print_text;
use crate::command::up::joining;
use crate::command::up::profile::Profile;

/// Sections that are identical on every node. `cameras` applies only to ingestion nodes.
const SHARED: [&str; 12] = [
    "cluster",
    "registry",
    "access",
    "external_networks",
    "cameras",
    "drain",
    "orchestrator",
    "ingestion",
    "distribution",
    "cloud",
    "archive",
    "webhook",
];

/// How many other nodes an invitation lists as seeds, in addition to the inviting node. One
/// reachable seed is enough to join.
const MAX_EXTRA_SEEDS: usize = 7;

/// Keys that are identical on every node, although the rest of their section is not.
const SHARED_KEYS: [&str; 4] = [
    "applications.allowed_values",
    "applications.origins",
    "balancer.names",
    "balancer.addresses",
];

/// Keys whose values an invitation carries, wherever the node keeps them.
const SHARED_TOKENS: [&str; 4] = [
    "http.token",
    "http.token_file",
    "http.worker_token",
    "http.worker_token_file",
];

#[derive(Debug, clap::Args)]
pub struct Invite {
    /// Path to the configuration file of this machine's agent [default: /etc/mtxfleet/agent.toml,
    /// or that of `mtxfleet up --foreground`].
    #[arg(long)]
    config: Option<PathBuf>,
}

impl Invite {
    /// Prints the configuration and secrets with which another machine can join the fleet.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is unreadable or invalid.
    pub async fn run(self) -> anyhow::Result<()> {
        let file = self.config.unwrap_or_else(local::config_path);
        let profile = Profile::read(&file.with_file_name(""))?.unwrap_or_default();
        mtxfleet_daemon::account::become_owner_of(&file)?;
        let (mut invitation, config) = invitation(&file)?;
        let mut agents = vec![config.http.advertise.to_string()];
        let agent = Some(format!(
            "http://{}",
            local::local_address(config.http.listen)
        ));
        let api = Api::new(&AgentAccess {
            agent,
            token_file: None,
        })?;

        // Ignore errors, because the agent on the first machine may not be running yet.
        if let Ok(fleet) = api.fleet().await {
            add_seeds(&mut invitation, &fleet)?;
            agents.extend(
                live_members(&fleet)
                    .filter(|member| member.node != config.node.id)
                    .filter_map(|member| Some(member.facts.as_ref()?.http.clone()))
                    .take(MAX_EXTRA_SEEDS),
            );
        }
        print_text(joining::render(profile, agents, &invitation.write()?)?)
    }
}

/// Whether an invitation carries this key of `agent.toml`.
pub(crate) fn is_shared(key: &str) -> bool {
    let section = key.split_once('.').map_or(key, |(section, _)| section);
    SHARED.contains(&section) || SHARED_KEYS.contains(&key) || SHARED_TOKENS.contains(&key)
}

/// Adds other live nodes as seeds, so that the new node can still find the fleet after the inviting
/// node is removed.
pub(super) fn add_seeds(invitation: &mut InitKeys, fleet: &FleetView) -> anyhow::Result<()> {
    let mut seeds: Vec<String> = invitation.seeds().into_iter().map(str::to_owned).collect();
    let living = fleet
        .members
        .iter()
        .filter(|member| member.liveness == Liveness::Alive);
    let gossip = living.filter_map(|member| Some(&member.facts.as_ref()?.gossip));
    let others: Vec<String> = gossip
        .filter(|gossip| !gossip.is_empty() && !seeds.contains(gossip))
        .take(MAX_EXTRA_SEEDS)
        .cloned()
        .collect();
    seeds.extend(others);
    invitation.set("gossip.seeds", seeds)
}

/// Returns the invitation and this node's configuration. The invitation has the shared keys and
/// secrets, and lists this node as the first seed.
pub(super) fn invitation(config_file: &Path) -> anyhow::Result<(InitKeys, Config)> {
    let mut config = Config::load(config_file)?;
    let shown = config_file.display().to_string();
    let mut own = InitKeys::parse(&read_toml(config_file).with_context(|| shown.clone())?)?;
    if super::uses_instance_metadata(&own) {
        let unknown = || {
            format!(
                "cannot determine this machine's address, because {shown} relies on AWS \
                 instance metadata for it; set node.advertise in that file"
            )
        };
        super::identify(&mut own).with_context(unknown)?;
        config = Config::parse(&own.write()?, &shown)?;
    }

    let mut shared = own.clone().only(&SHARED);
    for key in SHARED_KEYS {
        if let Some(value) = own.get(key) {
            shared.set(key, value.clone())?;
        }
    }

    let hex = |bytes: &[u8; 32]| {
        bytes
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };

    // Use one token per line, as in a token file. Omit tokens from the fleet settings, which the
    // new node receives by replication.
    let exposed = |key: &str, tokens: &[Secret]| {
        let is_own = config
            .own
            .keys
            .iter()
            .any(|own| own.strip_suffix("_file").unwrap_or(own) == key);
        let tokens: Vec<&str> = tokens.iter().map(Secret::expose).collect();
        (is_own && !tokens.is_empty()).then(|| tokens.join("\n"))
    };
    let archive_key = config
        .archive
        .as_ref()
        .and_then(|archive| archive.keys.as_ref());

    for (key, secret) in [
        ("cluster.key", Some(hex(config.cluster.key.bytes()))),
        (
            "cluster.next_key",
            config.cluster.next_key.map(|key| hex(key.bytes())),
        ),
        ("http.token", exposed("http.token", &config.http.tokens)),
        (
            "http.worker_token",
            exposed("http.worker_token", &config.http.worker_tokens),
        ),
        (
            "archive.secret_key",
            archive_key.map(|(_, secret)| secret.expose().to_owned()),
        ),
    ] {
        shared.remove(&format!("{key}_file"));
        if let Some(secret) = secret {
            shared.set(key, secret)?;
        }
    }

    let mut seeds = vec![config.gossip.advertise.clone()];
    seeds.extend(
        config
            .gossip
            .seeds
            .iter()
            .filter(|seed| **seed != config.gossip.advertise)
            .cloned(),
    );
    shared.set("gossip.seeds", seeds)?;
    Ok((shared, config))
}
