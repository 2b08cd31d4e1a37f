//! Reads the `[resolver]` section, and the keys of `[distribution]` that select redirect or relay
//! mode.

use std::net::SocketAddr;

use mtxfleet_config_reader::Credentials;
use mtxfleet_config_reader::addresses::socket;
use mtxfleet_config_reader::section::Section;
use mtxfleet_wire::NodeId;

use super::relay::MAX_STREAMS;
use super::{Resolver, ResolverError, ResolverLimits, ResolverSettings};

/// The parsed `[resolver]` section.
#[derive(Debug, Clone)]
pub struct ResolverSection {
    pub listen: SocketAddr,
    pub limits: ResolverLimits,
}

/// The keys of `[distribution]` that control how a node obtains streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Distribution {
    pub source: Source,
    pub relay_max_streams: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// MediaMTX is redirected to the owner and pulls from it. A change of owner disconnects the
    /// readers.
    Redirect,
    /// The relay process pulls from the owner and serves MediaMTX. Readers do not notice a change
    /// of owner.
    Relay,
}

impl ResolverSection {
    /// Starts the resolver. `own_rtsp` is the advertised address of this node's MediaMTX, and
    /// `fleet` holds the credentials that nodes use with each other.
    ///
    /// # Errors
    /// The same as for [`Resolver::start`].
    pub async fn start(
        &self,
        node: NodeId,
        own_rtsp: String,
        fleet: Credentials,
    ) -> Result<Resolver, ResolverError> {
        Resolver::start(ResolverSettings {
            listen: self.listen,
            node,
            own_rtsp,
            credentials: fleet,
            limits: self.limits,
        })
        .await
    }
}

impl Distribution {
    /// Returns the stream limit to pass to [`Resolver::relay`].
    pub fn relayed(self) -> Option<usize> {
        (self.source == Source::Relay).then_some(self.relay_max_streams)
    }
}

pub fn resolver(section: &Section<'_>) -> ResolverSection {
    section.about(
        "The resolver is the part of the agent that directs a distribution node's MediaMTX to \
         the ingestion node that has a stream.",
    );

    let on_loopback = |text: &str| match socket(text)? {
        address if address.ip().is_loopback() => Ok(address),
        _ => Err(format!(
            "{text:?} is not a loopback address: use 127.0.0.1 or [::1], so that only the local \
             MediaMTX can connect"
        )),
    };
    let listen = section
        .key(
            "listen",
            "The loopback address on which the resolver listens. The source in `mediamtx.yml` \
             points to it.",
        )
        .text("127.0.0.1:8700", on_loopback);

    let hold = section
        .key(
            "owner_timeout",
            "How long a request waits for a stream that has no owner yet. MediaMTX itself gives \
             up after 10 s.",
        )
        .duration("8s", "0s"..="9500ms");
    let connections = section
        .key(
            "max_connections",
            "The maximum number of connections. Further ones are closed immediately. Up to \
             three quarters may be waiting for an owner.",
        )
        .integer(1024, 1..=65_536) as usize;

    ResolverSection {
        listen,
        limits: ResolverLimits {
            hold,
            connections,
            ..ResolverLimits::default()
        },
    }
}

pub fn distribution(section: &Section<'_>) -> Distribution {
    let source = section
        .key(
            "source",
            "Whether a relay process passes each stream to MediaMTX, or MediaMTX pulls it \
             directly from its owner. See [which to \
             choose](../operate/drain.md#redirect-or-relay-mode). Nodes may use different \
             values.",
        )
        .choice(&[("relay", Source::Relay), ("redirect", Source::Redirect)]);
    let relay_max_streams = section
        .key(
            "relay_max_streams",
            "The maximum number of streams relayed at once. Further streams are redirected.",
        )
        .integer(500, 1..=MAX_STREAMS as u64) as usize;

    Distribution {
        source,
        relay_max_streams,
    }
}
