//! `[node]` and `[cluster]`: who this node is, and which fleet it belongs to.

use std::path::PathBuf;

use mtxfleet_settings::addresses::{host, path};
use mtxfleet_wire::{ClusterName, InstanceId, NodeId, Role};

use super::cloud::{INSTANCE, Machine};
use super::cluster_key::ClusterKey;
use super::section::{Section, parsed};

/// `[node]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSection {
    /// Unique in the fleet (the machine's name).
    pub id: NodeId,
    pub role: Role,
    /// Availability zone or rack (empty: unknown).
    pub zone: String,
    /// Where the record of a drain under way is kept (`/var/lib/mtxfleet`).
    pub state_dir: PathBuf,
    /// IP address or name under which other nodes, workers and load balancers reach this one.
    pub advertise: String,
    /// What the cloud calls this machine (the environment's `MTXFLEET_INSTANCE`; none: no cloud started it).
    pub instance: Option<InstanceId>,
}

/// `[cluster]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    pub name: ClusterName,
    /// Seals gossip, and gives the fleet's own credential.
    pub key: ClusterKey,
    /// Accepted beside it while the key is replaced.
    pub next_key: Option<ClusterKey>,
    /// Ingestion nodes that must stay in service when one is drained (1).
    pub min_ingestion: u32,
    /// Distribution nodes that must stay in service when one is drained (2).
    pub min_distribution: u32,
    /// Nobody gets in without a login until this node has heard which settings the fleet has (false).
    pub starts_closed: bool,
    /// Has the defaults and rules of a new fleet (`starts_strict`, which is false).
    pub strict: bool,
    /// (On where it is strict, else off.)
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
    #[must_use]
    pub fn keys(&self) -> Vec<[u8; 32]> {
        std::iter::once(self.key).chain(self.next_key).map(|key| *key.bytes()).collect()
    }

    /// The key, and the one that replaces it: what members show is good with either.
    pub fn good_keys(&self) -> impl Iterator<Item = &ClusterKey> {
        std::iter::once(&self.key).chain(&self.next_key)
    }

    #[must_use]
    pub const fn minimum(&self, role: Role) -> u32 {
        match role {
            Role::Ingestion => self.min_ingestion,
            Role::Distribution => self.min_distribution,
        }
    }
}

/// `machine`: what its cloud says of it, for what does not stand here.
pub(super) fn node(section: &Section<'_>, machine: Option<&Machine>) -> Option<NodeSection> {
    let id = section.optional("id", "the machine's name", "dist-1", parsed::<NodeId>).and_then(|id| {
        id.or_else(|| {
            let named = machine.and_then(|machine| NodeId::new(machine.instance.as_str()).ok());
            if named.is_some() {
                return named;
            }
            let name = sysinfo::System::host_name().unwrap_or_default();
            NodeId::new(name)
                .map_err(|error| section.refuse("id", format!("the machine's name does not do: {error}; set node.id")))
                .ok()
        })
    });
    let role = section.required_choice("role", &[("distribution", Role::Distribution), ("ingestion", Role::Ingestion)]);
    let zone = section.read("zone", "", |text| Ok(text.to_owned()));
    let state_dir = section.read("state_dir", "/var/lib/mtxfleet", path);
    let advertise = match machine {
        Some(machine) => {
            let own = section.optional("advertise", "required", "10.0.0.7", host);
            own.map(|own| own.unwrap_or_else(|| machine.address.clone()))
        }
        None => section.required("advertise", "10.0.0.7", host),
    };
    let default = "`MTXFLEET_INSTANCE` in the environment";
    let instance = section.optional("instance", default, "i-0abc", parsed::<InstanceId>);
    let instance = instance.and_then(|instance| match (instance, std::env::var(INSTANCE)) {
        (None, Ok(text)) if !text.is_empty() => InstanceId::new(text)
            .map(Some)
            .map_err(|error| section.refuse("instance", format!("{INSTANCE} in the environment does not do: {error}")))
            .ok(),
        (instance, _) => Some(instance.or_else(|| Some(machine?.instance.clone()))),
    });
    let zone = zone.map(|zone| match machine {
        Some(machine) if zone.is_empty() => machine.zone.clone(),
        _ => zone,
    });
    Some(NodeSection {
        id: id?,
        role: role?,
        zone: zone?,
        state_dir: state_dir?,
        advertise: advertise?,
        instance: instance?,
    })
}

pub(super) fn cluster(section: &Section<'_>) -> Option<Cluster> {
    let name = section.required("name", "prod", parsed::<ClusterName>);
    let key = section.secret("key", "key_file", "64 hexadecimal digits", ClusterKey::from_hex);
    if key.is_some_and(|key| key.is_none()) {
        section.absent_key("key", "is missing; write the 64 hexadecimal digits of openssl rand -hex 32, or key_file");
    }
    let next_key = section.secret("next_key", "next_key_file", "64 hexadecimal digits", ClusterKey::from_hex);
    let min_ingestion = section.integer("min_ingestion", 1, 0..=1000);
    let min_distribution = section.integer("min_distribution", 2, 0..=1000);
    let starts_closed = section.flag("starts_closed", false);
    let starts_strict = section.flag("starts_strict", false);
    let strict = section
        .optional_flag("strict", "`starts_strict`")
        .zip(starts_strict)
        .map(|(strict, starts)| strict.unwrap_or(starts));
    let tls = section.optional("tls", "`on` where `strict`, else `off`", "on", |text| match text {
        "off" => Ok(ClusterTls::Off),
        "on" => Ok(ClusterTls::On),
        "all" => Ok(ClusterTls::All),
        _ => Err(format!("{text:?} is none of \"off\", \"on\" and \"all\"")),
    });
    Some(Cluster {
        name: name?,
        key: key??,
        next_key: next_key?,
        min_ingestion: min_ingestion? as u32,
        min_distribution: min_distribution? as u32,
        starts_closed: starts_closed?,
        strict: strict?,
        tls: tls?.unwrap_or(if strict? { ClusterTls::On } else { ClusterTls::Off }),
    })
}
