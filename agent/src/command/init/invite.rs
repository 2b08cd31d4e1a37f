//! `mtxfleet invite`: what another machine needs to join, for its `mtxfleet init --from`.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mtxfleet_wire::{FleetView, Liveness, text_of};

use super::local;
use super::settings::InitKeys;
use crate::command::api::{AgentAccess, Api};
use crate::command::output::say;
use crate::config::{Config, Secret};

/// Sections that are alike on every node; `cameras` on those that pull them.
const SHARED: [&str; 11] = [
    "cluster",
    "registry",
    "access",
    "cameras",
    "drain",
    "orchestrator",
    "ingestion",
    "distribution",
    "cloud",
    "archive",
    "webhook",
];

/// Nodes that a newcomer is told to ask at a start, beside the one that invites: one that is still there is enough.
const OTHERS_TOLD: usize = 7;

/// Keys that are alike on every node, of a section that is not.
const SHARED_KEYS: [&str; 2] = ["balancer.names", "balancer.addresses"];

#[derive(Debug, clap::Args)]
pub struct Invite {
    /// The configuration of this machine's agent.
    #[arg(long, default_value = "/etc/mtxfleet/agent.toml")]
    config: PathBuf,
}

impl Invite {
    /// # Errors
    /// When the configuration cannot be read, or is wrong.
    pub async fn run(self) -> anyhow::Result<()> {
        crate::command::account::become_owner_of(&self.config)?;
        let (mut invitation, config) = invitation(&self.config)?;
        let agent = Some(format!("http://{}", local::near(config.http.listen)));
        let api = Api::new(&AgentAccess { agent, token_file: None })?;
        // A first machine has no agent yet, perhaps, and nobody else to name.
        if let Ok(fleet) = api.fleet().await {
            name_others(&mut invitation, &fleet)?;
        }
        say(format!(
            "# What a machine needs to join: `mtxfleet init --from` takes it. It holds the fleet's secrets.\n{}",
            invitation.write()?
        ))
    }
}

/// So that newcomers find the fleet when the one that invited them is gone for good.
pub(super) fn name_others(invitation: &mut InitKeys, fleet: &FleetView) -> anyhow::Result<()> {
    let mut seeds: Vec<String> = invitation.seeds().into_iter().map(str::to_owned).collect();
    let living = fleet.members.iter().filter(|member| member.liveness == Liveness::Alive);
    let gossip = living.filter_map(|member| Some(&member.facts.as_ref()?.gossip));
    let others: Vec<String> =
        gossip.filter(|gossip| !gossip.is_empty() && !seeds.contains(gossip)).take(OTHERS_TOLD).cloned().collect();
    seeds.extend(others);
    invitation.set("gossip.seeds", seeds)
}

/// What the fleet shares, its secrets too, with this node as the first to ask; and the node's own configuration.
pub(super) fn invitation(config_file: &Path) -> anyhow::Result<(InitKeys, Config)> {
    let mut config = Config::load(config_file)?;
    let shown = config_file.display().to_string();
    let mut own = InitKeys::parse(&std::fs::read(config_file).and_then(text_of).with_context(|| shown.clone())?)?;
    if super::asks_who_it_is(&own) {
        let unknown = || format!("{shown} leaves it to AWS who this machine is; set node.advertise there");
        super::identify(&mut own).with_context(unknown)?;
        config = Config::parse(&own.write()?, &shown)?;
    }
    let mut shared = own.clone().only(&SHARED);
    for key in SHARED_KEYS {
        if let Some(value) = own.get(key) {
            shared.set(key, value.clone())?;
        }
    }
    let hex = |bytes: &[u8; 32]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    // As in their file: one a line. Those in the fleet's settings are heard with these.
    let exposed = |key: &str, tokens: &[Secret]| {
        let is_own = config.own.keys.iter().any(|own| own.strip_suffix("_file").unwrap_or(own) == key);
        let tokens: Vec<&str> = tokens.iter().map(Secret::expose).collect();
        (is_own && !tokens.is_empty()).then(|| tokens.join("\n"))
    };
    let archive_key = config.archive.as_ref().and_then(|archive| archive.keys.as_ref());
    for (key, secret) in [
        ("cluster.key", Some(hex(config.cluster.key.bytes()))),
        ("cluster.next_key", config.cluster.next_key.map(|key| hex(key.bytes()))),
        ("http.token", exposed("http.token", &config.http.tokens)),
        ("http.worker_token", exposed("http.worker_token", &config.http.worker_tokens)),
        ("archive.secret_key", archive_key.map(|(_, secret)| secret.expose().to_owned())),
    ] {
        shared.remove(&format!("{key}_file"));
        if let Some(secret) = secret {
            shared.set(key, secret)?;
        }
    }
    let mut seeds = vec![config.gossip.advertise.clone()];
    seeds.extend(config.gossip.seeds.iter().filter(|seed| **seed != config.gossip.advertise).cloned());
    shared.set("gossip.seeds", seeds)?;
    Ok((shared, config))
}
