//! `[resolver]`, and how `[distribution]` says that a node gets streams.

use std::net::SocketAddr;

use mtxfleet_config_reader::Credentials;
use mtxfleet_config_reader::addresses::socket;
use mtxfleet_config_reader::section::Section;
use mtxfleet_wire::NodeId;

use super::{Resolver, ResolverError, ResolverLimits, ResolverSettings};

/// `[resolver]`.
#[derive(Debug, Clone)]
pub struct ResolverSection {
    pub listen: SocketAddr,
    pub limits: ResolverLimits,
}

/// `[distribution]`, as far as it says how a node of it gets streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Distribution {
    pub source: Source,
    pub relay_max_streams: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// It is told who owns it, and pulls it from there: another owner means another source, and readers are cut.
    Redirect,
    /// From this agent, which pulls it from the owner: another owner goes unseen.
    Relay,
}

impl ResolverSection {
    /// `own_rtsp`: where others reach this node's MediaMTX. `fleet`: what members let each other in by.
    ///
    /// # Errors
    /// As [`Resolver::start`].
    pub async fn start(&self, node: NodeId, own_rtsp: String, fleet: Credentials) -> Result<Resolver, ResolverError> {
        Resolver::start(ResolverSettings { listen: self.listen, node, own_rtsp, login: fleet, limits: self.limits })
            .await
    }
}

impl Distribution {
    /// For [`Resolver::relay`].
    pub fn relayed(self) -> Option<usize> {
        (self.source == Source::Relay).then_some(self.relay_max_streams)
    }
}

pub fn resolver(section: &Section<'_>) -> ResolverSection {
    section.about("Tells MediaMTX on a distribution node where a stream lives.");
    let on_loopback = |text: &str| match socket(text)? {
        address if address.ip().is_loopback() => Ok(address),
        _ => Err(format!(
            "{text:?} is not on loopback, where only this machine's MediaMTX can ask; choose 127.0.0.1 or [::1]"
        )),
    };
    let listen = section
        .key("listen", "On loopback. The source in `mediamtx.yml` points here.")
        .text("127.0.0.1:8700", on_loopback);
    let hold = section
        .key(
            "hold",
            "A question about a stream without an owner waits so long for one. MediaMTX itself gives up after 10 \
             s.",
        )
        .duration("8s", "0s"..="9500ms");
    let connections = section
        .key("max_connections", "Those beyond are closed at once. Three quarters of them may wait for an owner.")
        .integer(1024, 1..=65_536) as usize;
    ResolverSection { listen, limits: ResolverLimits { hold, connections, ..ResolverLimits::default() } }
}

pub fn distribution(section: &Section<'_>) -> Distribution {
    let source = section
        .key(
            "source",
            "MediaMTX pulls a stream from its owner, or the agent does and serves it: [which to \
             choose](../guide/cameras.md#redirected-or-relayed). Nodes may differ.",
        )
        .choice(&[("redirect", Source::Redirect), ("relay", Source::Relay)]);
    let relay_max_streams = section
        .key("relay_max_streams", "Streams relayed at a time; further ones are redirected.")
        .integer(500, 1..=10_000) as usize;
    Distribution { source, relay_max_streams }
}
