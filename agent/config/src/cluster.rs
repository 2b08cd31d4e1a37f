//! Reads the `[node]` and `[cluster]` sections, which identify this node and the fleet that it
//! belongs to.

use std::path::PathBuf;

use mtxfleet_config_reader::addresses::{host, path};
use mtxfleet_wire::{ClusterName, InstanceId, NodeId, Role};

use super::ClusterKey;
use super::cloud::{INSTANCE, Machine};
use super::container::from_env;
use super::section::{Section, parsed};

/// The `[node]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSection {
    pub id: NodeId,
    pub role: Role,
    pub zone: String,
    pub state_dir: PathBuf,
    pub advertise: String,
    pub instance: Option<InstanceId>,
    pub rebalances: bool,
}

/// The `[cluster]` section.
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

/// Which traffic between the fleet's machines uses TLS. The certificates are derived from the
/// cluster key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterTls {
    Off,
    /// RTSP and the agent API use TLS. Their plain ports stay open for other clients.
    On,
    /// HLS, WHEP and RTMP use TLS too. They have only one port each, so only `mtxfleet balancer`
    /// can then reach them.
    All,
}

impl Cluster {
    /// Returns the keys for gossip, which encrypts with the first key and decrypts with any of
    /// them.
    pub fn keys(&self) -> Vec<[u8; 32]> {
        std::iter::once(self.key)
            .chain(self.next_key)
            .map(|key| *key.bytes())
            .collect()
    }

    /// Returns the current key and, during a rotation, the next key. Credentials derived from
    /// either are accepted.
    pub fn accepted_keys(&self) -> impl Iterator<Item = &ClusterKey> {
        std::iter::once(&self.key).chain(&self.next_key)
    }

    pub const fn minimum(&self, role: Role) -> u32 {
        match role {
            Role::Ingestion => self.min_ingestion,
            Role::Distribution => self.min_distribution,
        }
    }
}

/// Reads `[node]`. The instance metadata in `machine` supplies defaults for unset keys.
pub(super) fn node(section: &Section<'_>, machine: Option<&Machine>) -> Option<NodeSection> {
    section.about("The identity of this node.");
    let id = section
        .key(
            "id",
            "Name of the node. It must be unique in the fleet and stable across restarts. Up to \
             128 characters from `A-Z a-z 0-9 . _ - ~`.",
        )
        .otherwise("the environment variable `MTXFLEET_NODE_ID`, or else the host name")
        .optional("dist-1", parsed::<NodeId>);
    let id = if section.has("id") {
        id
    } else {
        from_env(section, "id", "MTXFLEET_NODE_ID", parsed::<NodeId>)
            .or_else(|| default_node_id(section, machine))
    };
    let role = section
        .key(
            "role",
            "Cameras publish to ingestion nodes. Viewers and AI workers read from distribution \
             nodes.",
        )
        .required_choice(&[
            ("distribution", Role::Distribution),
            ("ingestion", Role::Ingestion),
        ]);

    let zone = section
        .key(
            "zone",
            "Availability zone or rack of this node. Leave it empty if unknown. If this key is \
             absent, the environment variable `MTXFLEET_ZONE` is used.",
        )
        .text("", |text| Ok(text.to_owned()));
    let zone =
        from_env(section, "zone", "MTXFLEET_ZONE", |text| Ok(text.to_owned())).unwrap_or(zone);
    let state_dir = state_dir(section);
    let advertise = section.key(
        "advertise",
        "IP address or host name at which other nodes, AI workers and load balancers reach this \
         node. A host name must not resolve to a loopback address on this machine. On Debian, \
         the machine's own name resolves to a loopback address by default. If this key is \
         absent, the environment variable `MTXFLEET_ADVERTISE` is used.",
    );

    let default = from_env(section, "advertise", "MTXFLEET_ADVERTISE", host);
    let advertise = match default.or_else(|| Some(machine?.address.clone())) {
        Some(default) => advertise.optional("10.0.0.7", host).or(Some(default)),
        None => advertise.required("10.0.0.7", host),
    };
    let default = "the environment variable `MTXFLEET_INSTANCE`";
    let instance = section
        .key(
            "instance",
            "Cloud instance ID of this machine. It links the node to an instance in its \
             autoscaling group.",
        )
        .otherwise(default)
        .optional("i-0abc", parsed::<InstanceId>);

    let instance = match std::env::var(INSTANCE) {
        Ok(text) if !text.is_empty() && !section.has("instance") => InstanceId::new(text)
            .map_err(|error| {
                section.refuse(
                    "instance",
                    format!("the environment variable {INSTANCE} is invalid: {error}"),
                )
            })
            .ok(),
        _ => instance.or_else(|| Some(machine?.instance.clone())),
    };
    let zone = machine
        .filter(|_| zone.is_empty())
        .map_or(zone, |machine| machine.zone.clone());

    let rebalances = section
        .key(
            "rebalance",
            "Whether this node [hands load to other \
         nodes](../operate/autoscaling.md#rebalancing) when it is full.",
        )
        .flag(true);

    Some(NodeSection {
        rebalances,
        id: id?,
        role: role?,
        zone,
        state_dir,
        advertise: advertise?,
        instance,
    })
}

/// Returns the default node name: the cloud instance ID, or else the host name.
fn default_node_id(section: &Section<'_>, machine: Option<&Machine>) -> Option<NodeId> {
    let in_cloud = machine.and_then(|machine| NodeId::new(machine.instance.as_str()).ok());
    let name = in_cloud.map_or_else(
        || NodeId::new(sysinfo::System::host_name().unwrap_or_default()),
        Ok,
    );
    name.map_err(|error| {
        section.refuse(
            "id",
            format!("the host name is not a valid node name: {error}; set node.id"),
        )
    })
    .ok()
}

pub(super) fn state_dir(section: &Section<'_>) -> PathBuf {
    section
        .key(
            "state_dir",
            "Directory for state that survives a restart, such as the fleet settings and a \
             drain in progress. If the directory was cloned from another node, the agent keeps \
             the fleet settings and moves the other files to the subdirectory `of-another-node`.",
        )
        .text("/var/lib/mtxfleet", path)
}

/// Reads `[cluster]`. Returns `None` on any error, so that other sections are not validated against
/// wrong values.
pub(super) fn cluster(section: &Section<'_>) -> Option<Cluster> {
    section.about("The fleet that this node belongs to. Use the same values on every node.");
    let name = section
        .key(
            "name",
            "Name of the fleet, up to 64 characters from `A-Z a-z 0-9 . _ - ~`. It prefixes \
             every Redis key. Gossip from a fleet with another name is rejected.",
        )
        .required("prod", parsed::<ClusterName>);
    let key = section
        .key(
            "key",
            "Shared secret that encrypts gossip. The fleet's internal credentials and \
             certificates are derived from it. Set either `key` or `key_file`. Generate the \
             secret with `openssl rand -hex 32`.",
        )
        .secret("key_file", "8f3a...", ClusterKey::from_hex);

    if !section.has("key") && !section.has("key_file") {
        section.absent_key(
            "key",
            "is missing; set it to the 64 hexadecimal digits that `openssl rand -hex 32` \
             prints, or set key_file",
        );
    }

    let next_key = section
        .key(
            "next_key",
            "A second cluster key that the node also accepts during a [key \
             rotation](../operate/users.md#rotate-the-cluster-key).",
        )
        .secret("next_key_file", "8f3a...", ClusterKey::from_hex);
    let min_ingestion = section
        .key(
            "min_ingestion",
            "Minimum number of ingestion nodes in service. A drain that would leave fewer is \
             refused unless you pass `--force`.",
        )
        .integer(1, 0..=1000) as u32;

    let min_distribution = section
        .key(
            "min_distribution",
            "Minimum number of distribution nodes in service. A drain that would leave fewer is \
             refused unless you pass `--force`.",
        )
        .integer(2, 0..=1000) as u32;
    let starts_closed = section
        .key(
            "require_auth_at_start",
            "Require clients to authenticate while this node is still waiting to receive the \
             fleet settings, which define who has access. `mtxfleet init` sets this key.",
        )
        .flag(false);

    let starts_strict = section
        .key(
            "strict_by_default",
            "Whether the stricter security rules apply while `cluster.strict` is not set. \
             `mtxfleet init` sets this key for a new fleet unless you pass `--open`.",
        )
        .flag(false);
    let strict = section
        .key(
            "strict",
            "Enforce the [stricter security rules](security.md#strict-mode) that new fleets use.",
        )
        .otherwise("`strict_by_default`")
        .optional_flag()
        .unwrap_or(starts_strict);

    let tls = section
        .key(
            "tls",
            "Use [TLS between machines](../operate/tls.md#tls-between-machines). `on` encrypts \
             RTSP and the agent API. `all` also encrypts HLS, WHEP and RTMP, whose clients must \
             then connect through `mtxfleet balancer`.",
        )
        .otherwise("`on` if `strict` is set, otherwise `off`")
        .optional_choice(&[
            ("on", ClusterTls::On),
            ("all", ClusterTls::All),
            ("off", ClusterTls::Off),
        ])
        .unwrap_or(if strict {
            ClusterTls::On
        } else {
            ClusterTls::Off
        });

    let (name, key) = name.zip(key).filter(|_| section.is_valid())?;
    Some(Cluster {
        name,
        key,
        next_key,
        min_ingestion,
        min_distribution,
        starts_closed,
        strict,
        tls,
    })
}
