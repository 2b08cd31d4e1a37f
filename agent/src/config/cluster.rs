//! `[node]` and `[cluster]`: who this node is, and which fleet it belongs to.

use std::path::PathBuf;

use mtxfleet_config_reader::addresses::{host, path};
use mtxfleet_wire::{ClusterName, InstanceId, NodeId, Role};

use super::ClusterKey;
use super::cloud::{INSTANCE, Machine};
use super::section::{Section, parsed};

/// `[node]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSection {
    pub id: NodeId,
    pub role: Role,
    pub zone: String,
    pub state_dir: PathBuf,
    pub advertise: String,
    pub instance: Option<InstanceId>,
}

/// `[cluster]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    pub name: ClusterName,
    pub key: ClusterKey,
    pub next_key: Option<ClusterKey>,
    pub min_ingestion: u32,
    pub min_distribution: u32,
    pub starts_closed: bool,
    pub strict: bool,
    pub tls: ClusterTls,
}

/// What goes through TLS between the fleet's machines, with certificates that are made of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterTls {
    Off,
    /// RTSP, and the agents' HTTP. Their plain ports stay open for others.
    On,
    /// HLS, WHEP and RTMP, too, which have one port each: only `mtxfleet balancer` reaches them then.
    All,
}

impl Cluster {
    /// As gossip takes them: seal with the first, open with any.
    pub fn keys(&self) -> Vec<[u8; 32]> {
        std::iter::once(self.key).chain(self.next_key).map(|key| *key.bytes()).collect()
    }

    /// The key, and the one that replaces it: what members show is good with either.
    pub fn good_keys(&self) -> impl Iterator<Item = &ClusterKey> {
        std::iter::once(&self.key).chain(&self.next_key)
    }

    pub const fn minimum(&self, role: Role) -> u32 {
        match role {
            Role::Ingestion => self.min_ingestion,
            Role::Distribution => self.min_distribution,
        }
    }
}

/// `machine`: what its cloud says of it, for what does not stand here.
pub(super) fn node(section: &Section<'_>, machine: Option<&Machine>) -> Option<NodeSection> {
    section.about("Who this node is.");
    let id = section
        .key("id", "Unique in the fleet, and the same after a restart: up to 128 of `A-Z a-z 0-9 . _ - ~`.")
        .otherwise("the machine's name")
        .optional("dist-1", parsed::<NodeId>);
    let id = if section.has("id") { id } else { machines_name(section, machine) };
    let role = section
        .key("role", "Cameras publish to ingestion nodes; viewers and workers read from distribution nodes.")
        .required_choice(&[("distribution", Role::Distribution), ("ingestion", Role::Ingestion)]);
    let zone =
        section.key("zone", "Availability zone or rack; empty when unknown.").text("", |text| Ok(text.to_owned()));
    let state_dir = state_dir(section);
    let advertise = section.key(
        "advertise",
        "IP address or name at which other nodes, workers and load balancers reach this node. A name must not \
         be loopback on the node itself, as Debian has it for a machine's own.",
    );
    let advertise = match machine {
        Some(machine) => advertise.optional("10.0.0.7", host).or_else(|| Some(machine.address.clone())),
        None => advertise.required("10.0.0.7", host),
    };
    let default = "`MTXFLEET_INSTANCE` in the environment";
    let instance = section
        .key("instance", "What the cloud calls this machine: it ties the node to an instance of its group.")
        .otherwise(default)
        .optional("i-0abc", parsed::<InstanceId>);
    let instance = match std::env::var(INSTANCE) {
        Ok(text) if !text.is_empty() && !section.has("instance") => InstanceId::new(text)
            .map_err(|error| section.refuse("instance", format!("{INSTANCE} in the environment does not do: {error}")))
            .ok(),
        _ => instance.or_else(|| Some(machine?.instance.clone())),
    };
    let zone = machine.filter(|_| zone.is_empty()).map_or(zone, |machine| machine.zone.clone());
    Some(NodeSection { id: id?, role: role?, zone, state_dir, advertise: advertise?, instance })
}

/// What its cloud calls it, or else what it calls itself.
fn machines_name(section: &Section<'_>, machine: Option<&Machine>) -> Option<NodeId> {
    let in_cloud = machine.and_then(|machine| NodeId::new(machine.instance.as_str()).ok());
    let name = in_cloud.map_or_else(|| NodeId::new(sysinfo::System::host_name().unwrap_or_default()), Ok);
    name.map_err(|error| section.refuse("id", format!("the machine's name does not do: {error}; set node.id"))).ok()
}

pub(super) fn state_dir(section: &Section<'_>) -> PathBuf {
    section
        .key(
            "state_dir",
            "What outlasts a restart: the fleet's settings, a drain under way. Another node's own state there, as \
             in an image of its machine, is put aside in `of-another-node`; the fleet's settings stay.",
        )
        .text("/var/lib/mtxfleet", path)
}

/// `None` where an error was noted: other sections are judged by this one.
pub(super) fn cluster(section: &Section<'_>) -> Option<Cluster> {
    section.about("The fleet that it belongs to. Alike on every node.");
    let name = section
        .key(
            "name",
            "Prefix of every key in Redis, of up to 64 of `A-Z a-z 0-9 . _ - ~`. Gossip of other clusters is \
             refused.",
        )
        .required("prod", parsed::<ClusterName>);
    let key = section
        .key(
            "key",
            "Encrypts gossip, and gives the fleet's own logins and certificates. This or `key_file` is required; \
             `openssl rand -hex 32` makes one.",
        )
        .secret("key_file", "8f3a...", ClusterKey::from_hex);
    if !section.has("key") && !section.has("key_file") {
        section.absent_key("key", "is missing; write the 64 hexadecimal digits of openssl rand -hex 32, or key_file");
    }
    let next_key = section
        .key("next_key", "Accepted beside `key`, while that is [replaced](../security.md#replace-a-credential).")
        .secret("next_key_file", "8f3a...", ClusterKey::from_hex);
    let min_ingestion = section
        .key(
            "min_ingestion",
            "Ingestion nodes that must stay in service: a drain that would leave fewer is refused without \
             `--force`.",
        )
        .integer(1, 0..=1000) as u32;
    let min_distribution =
        section.key("min_distribution", "The same for distribution nodes.").integer(2, 0..=1000) as u32;
    let starts_closed = section
        .key(
            "starts_closed",
            "Nobody gets in without a login until this node has heard which settings the fleet has. `mtxfleet \
             init` sets it.",
        )
        .flag(false);
    let starts_strict = section
        .key(
            "starts_strict",
            "The default of `strict`. `mtxfleet init` sets it in a new fleet that is not `--open`, and `invite` \
             passes it on.",
        )
        .flag(false);
    let strict = section
        .key("strict", "The [rules of a new fleet](../security.md#a-strict-fleet).")
        .otherwise("`starts_strict`")
        .optional_flag()
        .unwrap_or(starts_strict);
    let tls = section
        .key(
            "tls",
            "[TLS between machines](../security.md#tls-between-machines): `on` for RTSP and the agents; `all` for \
             HLS, WHEP and RTMP, too, which then only `mtxfleet balancer` reaches.",
        )
        .otherwise("`on` where `strict`, else `off`")
        .optional_choice(&[("on", ClusterTls::On), ("all", ClusterTls::All), ("off", ClusterTls::Off)])
        .unwrap_or(if strict { ClusterTls::On } else { ClusterTls::Off });
    let (name, key) = name.zip(key).filter(|_| section.is_good())?;
    Some(Cluster { name, key, next_key, min_ingestion, min_distribution, starts_closed, strict, tls })
}
