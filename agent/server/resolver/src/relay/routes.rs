//! Connects the relay's streams to their owners, and tells each stream when its owner changes.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use mtxfleet_fanout::{Source, SourceConfig};
use mtxfleet_node::effect::StreamOwner;
use mtxfleet_reader::{Connector, Credentials, LegCredentials, NodeConnection, Owner};
use mtxfleet_rtsp::Socket;
use mtxfleet_tls::proof;
use mtxfleet_wire::{NodeId, StreamName};
use tokio::sync::watch;

use super::MAX_STREAMS;
use super::protocol::{Route, Routes};
use crate::owners::{Own, Owners};
use crate::pinned::{PinnedServer, connect};

/// What a relay has last received from its agent. It stays in effect while the agent is down.
#[derive(Debug, Default)]
pub(super) struct Upstreams {
    pub routes: Routes,
    pub credentials: Option<Credentials>,
}

/// Whether the relay can read from `owner`. It cannot if the owner requires TLS without a pinned
/// certificate.
pub(crate) const fn can_be_relayed(owner: &StreamOwner) -> bool {
    !owner.tls || owner.rtsps.is_some()
}

/// Returns the owners that the relay may read from. This node is never one of them.
pub(super) fn routes_of(owners: &Owners, own: &Own) -> Routes {
    let route = |(stream, owner): (&StreamName, &StreamOwner)| {
        (
            stream.clone(),
            Route {
                node: owner.node.clone(),
                rtsp: owner.rtsp.clone(),
                rtsps: owner.rtsps.clone(),
            },
        )
    };
    owners
        .others(own)
        .filter(|(_, owner)| can_be_relayed(owner))
        .map(route)
        .collect()
}

pub(super) fn source(node: NodeId, known: watch::Receiver<Upstreams>) -> Source {
    let connector = Arc::new(OwnerConnector(known.clone()));
    let find = move |stream: &StreamName| {
        let mut known = known.clone();
        let (sender, owner) = watch::channel(Some(owner_of(stream, &mut known)?));
        tokio::spawn(follow(sender, known, stream.clone()));
        Some(owner)
    };
    Source::new(
        SourceConfig {
            node,
            connector: Some(connector),
            max_streams: MAX_STREAMS,
        },
        Box::new(find),
    )
}

/// Connects each leg to its owner, over TLS if the owner offers it.
#[derive(Debug)]
struct OwnerConnector(watch::Receiver<Upstreams>);

impl Connector for OwnerConnector {
    fn connect<'a>(
        &'a self,
        node: Option<&'a str>,
        _apart: bool,
    ) -> BoxFuture<'a, io::Result<NodeConnection>> {
        Box::pin(async move {
            let route = self
                .0
                .borrow()
                .routes
                .values()
                .find(|route| Some(route.rtsp.as_str()) == node)
                .cloned();
            let route =
                route.ok_or_else(|| io::Error::other("the node no longer owns any stream"))?;
            let socket = match PinnedServer::at(&route.rtsp, route.rtsps.as_ref()) {
                Some(pinned) => Socket::Tls(Box::new(
                    pinned.tls()?.wrap(connect(&pinned.address).await?).await?,
                )),
                None => Socket::Tcp(connect(&route.rtsp).await?),
            };
            let login = self.0.borrow().credentials.clone();
            let leg_credentials = LegCredentials {
                query: login
                    .iter()
                    .map(|login| proof::own_connection(&login.password))
                    .collect(),
                login,
                ..LegCredentials::default()
            };

            Ok(NodeConnection {
                socket,
                address: route.rtsp,
                leg_credentials,
            })
        })
    }
}

fn owner_of(stream: &StreamName, known: &mut watch::Receiver<Upstreams>) -> Option<Owner> {
    let known = known.borrow_and_update();
    known.routes.get(stream).map(|route| Owner {
        node: route.node.clone(),
        rtsp: route.rtsp.clone(),
    })
}

/// Publishes changes of the stream's owner until the stream or the relay is closed.
async fn follow(
    sender: watch::Sender<Option<Owner>>,
    mut known: watch::Receiver<Upstreams>,
    stream: StreamName,
) {
    loop {
        tokio::select! {
            changed = known.changed() => if changed.is_err() {
                return;
            },
            () = sender.closed() => return,
        }
        let now = owner_of(&stream, &mut known);
        sender.send_if_modified(|owner| std::mem::replace(owner, now) != *owner);
    }
}
