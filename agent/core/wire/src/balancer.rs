//! The state that `mtxfleet balancer` reports to agents, and the drain requests that agents pass
//! back to it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// Whether a balancer accepts clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum BalancerState {
    /// The balancer is in service.
    #[default]
    Serving,
    /// `mtxfleet balancer` has been stopped, but its child processes still accept and serve
    /// clients.
    Stopped,
    /// The readiness check fails, and clients are being disconnected.
    Draining,
    /// The ports are closed and no client is left.
    Drained,
}

impl BalancerState {
    /// The start of the line with which a balancer reports its state in an agent check.
    const LINE_PREFIX: &str = "state ";

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Stopped => "stopped",
            Self::Draining => "draining",
            Self::Drained => "drained",
        }
    }

    pub const fn is_in_service(self) -> bool {
        matches!(self, Self::Serving | Self::Stopped)
    }

    /// Returns the line that reports this state in an agent check.
    pub fn to_line(self) -> String {
        format!("{}{self}\n", Self::LINE_PREFIX)
    }

    pub fn from_line(line: &str) -> Option<Self> {
        let name = line.trim().strip_prefix(Self::LINE_PREFIX)?;
        [Self::Serving, Self::Stopped, Self::Draining, Self::Drained]
            .into_iter()
            .find(|state| state.as_str() == name)
    }
}

impl std::fmt::Display for BalancerState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// The body of `POST /v1/balancers`, which a balancer sends to every agent once per second.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BalancerStatus {
    /// The name of the balancer.
    pub balancer: String,
    /// Whether the balancer is in service.
    pub state: BalancerState,
    /// Whether the balancer has a port for cameras.
    pub serves_cameras: bool,
    /// Whether the balancer has a port for viewers.
    pub serves_viewers: bool,
    /// Whether the ports are open. They stay open for `--drain-delay` at the start of a drain.
    pub accepts_connections: bool,
    /// The number of open RTSP connections. Once the ports are closed, it includes HAProxy's
    /// connections.
    pub connections: u32,
    /// The number of connections that the current drain has closed.
    pub disconnected: u32,
    /// The ID of the last drain or undrain request that the balancer has carried out.
    pub last_request: Option<String>,
    /// Where clients reach the balancer.
    #[serde(default)]
    pub urls: BalancerUrls,
    /// What a drain would do, or has done, with the clients of the floating address. Absent on
    /// other machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relocation: Option<RelocationReport>,
    /// The balancer's part in the floating address, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floating: Option<FloatingReport>,
    /// A description of each port for clients. Empty in earlier releases.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offers: Vec<String>,
    /// A checksum of the TLS certificate, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// What keeps the balancer from working as its options say, such as a closed port of a node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<String>,
    /// For each other machine of the floating address, whether packets reach its RTSP port.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reaches: BTreeMap<String, bool>,
    /// The machines to which this balancer could not move its connections, each with the TCP port
    /// that packets do not reach.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub blocked_handover_ports: BTreeMap<String, u16>,
    /// Whether the balancer runs with `--send-proxy`. Absent in earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sends_client_addresses: Option<bool>,
}

impl BalancerStatus {
    /// Returns the port that `offers` names for a protocol. The one for viewers comes last.
    pub fn port(&self, protocol: &str) -> Option<u16> {
        let mut offers = self.offers.iter().filter_map(|it| it.split_once(" port "));
        offers
            .rfind(|(name, _)| name.eq_ignore_ascii_case(protocol))?
            .1
            .parse()
            .ok()
    }
}

/// What a machine does with the floating address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FloatingReport {
    /// The floating address.
    pub address: IpAddr,
    /// Whether this machine has the address now.
    pub is_held: bool,
    /// Whether a service that the machine needs to take over the address is stopped.
    pub is_stopped: bool,
}

impl BalancerView {
    /// Whether the balancer's clients use this host.
    pub fn is_at(&self, address: IpAddr) -> bool {
        let urls = &self.status.urls;
        let mut hosts = urls
            .publish
            .iter()
            .chain(&urls.watch)
            .filter_map(|url| url.split('/').nth(2)?.parse::<SocketAddr>().ok());
        hosts.any(|host| host.ip() == address)
    }

    /// In earlier releases, only the holder predicts a relocation.
    pub fn holds(&self, address: IpAddr) -> bool {
        let status = &self.status;
        self.responding
            && match status.floating {
                Some(floating) => floating.address == address && floating.is_held,
                None => {
                    self.is_at(address) && status.relocation.is_some() && status.accepts_connections
                }
            }
    }

    /// Returns each floating address with the balancers that have it. There should be exactly one.
    pub fn holders(all: &[Self]) -> BTreeMap<IpAddr, Vec<&str>> {
        let responding = all.iter().filter(|view| view.responding);
        let addresses = responding.filter_map(|view| Some(view.status.floating?.address));
        let holders = |address| {
            all.iter()
                .filter(|view| view.holds(address))
                .map(|view| view.status.balancer.as_str())
                .collect()
        };
        addresses
            .map(|address| (address, holders(address)))
            .collect()
    }
}

/// The clients that follow the floating address to another machine, and those that do not.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RelocationReport {
    /// The number of clients that stay connected.
    pub moved: u32,
    /// The balancer that has taken them.
    pub to: Option<String>,
    /// Descriptions of up to 10 RTSP, RTMP and SRT clients that must reconnect.
    pub reconnecting: Vec<String>,
    /// Why no connection can move.
    pub failure: Option<String>,
}

/// The base URLs of a balancer's ports. Each ends with a slash, and is absent if it is unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BalancerUrls {
    /// The URL for RTSP cameras.
    pub publish: Option<String>,
    /// The URL for RTSP viewers.
    pub watch: Option<String>,
    /// The URL for browsers.
    pub browser: Option<String>,
}

/// An entry of `GET /v1/balancers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BalancerView {
    #[serde(flatten)]
    pub status: BalancerStatus,
    /// False if the balancer has not reported for 5 s. The other fields then describe its last
    /// report.
    pub responding: bool,
}

/// The response to `POST /v1/balancers`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BalancerReply {
    /// The operator's drain or undrain request that the balancer has yet to carry out, if any.
    pub request: Option<BalancerRequest>,
    /// Whether the agent needs the balancer's sessions, for the control API or for hooks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_sessions: bool,
    /// Whether a stream is changing its owner without a drain, as when a balancer moves its cameras
    /// to another machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub owners_change: bool,
}

/// An operator's request to drain a balancer or return it to service. The agent repeats it until
/// the balancer reports its ID in `last_request`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BalancerRequest {
    /// The ID of the request.
    pub id: String,
    /// True to drain, false to return to service.
    pub drain: bool,
    /// Free text for the balancer's log.
    pub reason: String,
    /// The number of seconds within which the drain must finish.
    pub within_seconds: Option<u32>,
}

/// The body of `POST /v1/balancers/drain`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BalancerDrainCommand {
    /// The name of the balancer.
    pub balancer: String,
    /// Drain even if no other balancer can take the clients.
    #[serde(default)]
    pub force: bool,
    /// Check whether the drain would be allowed, without starting it.
    #[serde(default)]
    pub dry_run: bool,
    /// Free text for the balancer's log.
    #[serde(default)]
    pub reason: String,
    /// Finish within this many seconds. This also applies to a drain that is already in progress.
    pub within_seconds: Option<u32>,
}

/// The body of `POST /v1/balancers/undrain`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BalancerUndrainCommand {
    /// The name of the balancer.
    pub balancer: String,
}

/// The route to which a balancer sends [`ClientList`]. The response lists the IDs of the clients to
/// disconnect.
pub const CLIENT_LIST_PATH: &str = "/v1/control/clients";

/// The cameras and viewers that a balancer serves itself.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClientList {
    pub balancer: String,
    pub clients: Vec<ListedClient>,
    /// The query parameter that marks the balancer's own connections. Older balancers have none.
    #[serde(default)]
    pub proof: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListedClient {
    /// A UUID that stays the same when the client moves to another node or balancer process.
    pub id: String,
    pub created: crate::UnixMillis,
    pub address: String,
    pub user: String,
    pub stream: String,
    pub query: String,
    pub publishes: bool,
    pub is_rtmp: bool,
}

/// The route at which a balancer asks an ingestion node for a stream's [`Presence`].
pub const PRESENCE_PATH: &str = "/v1/control/presence";

/// What one ingestion node knows about a stream. The greatest answer of all nodes applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Presence {
    Absent,
    /// The camera was just added, or is reconnecting in a drain.
    Coming,
    /// The stream starts on demand, or a node that may have it is not responding.
    Possible,
    Here,
}
