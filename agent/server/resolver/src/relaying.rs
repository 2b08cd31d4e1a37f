//! Relay mode, in which the agent serves streams to MediaMTX instead of redirecting it. The relay reads each stream
//! from its owner and follows changes of owner.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use mtxfleet_ai_client::{Connector, Credentials, LegCredentials, NodeConnection, Owner};
use mtxfleet_fanout::{Source, SourceConfig};
use mtxfleet_node::effect::StreamOwner;
use mtxfleet_rtsp::Socket;
use mtxfleet_wire::StreamName;
use tokio::sync::watch;

use super::Shared;
use super::owners::{Found, Own, Owners};
use super::pinned::{PinnedServer, connect};

/// Creates the relay. `known` is the resolver's table of owners. The relay never reads from this node.
pub(super) fn source(
    max_streams: usize,
    Shared { settings, own, .. }: &Shared,
    known: watch::Receiver<Owners>,
) -> Source {
    let (node, own) = (own.node.clone(), own.clone());
    let credentials =
        Credentials { user: settings.credentials.user.clone(), password: settings.credentials.password.clone() };
    let connector = Arc::new(OwnerConnector { known: known.clone(), credentials: credentials.clone() });
    let find = move |stream: &StreamName| {
        let mut known = known.clone();
        let first = owner_of(stream, &mut known, &own)?;
        let (sender, owner) = watch::channel(Some(first));
        tokio::spawn(follow(sender, known, own.clone(), stream.clone()));
        Some(owner)
    };
    let config = SourceConfig { node, credentials: Some(credentials), connector: Some(connector), max_streams };
    Source::new(config, Box::new(find))
}

/// Whether the relay can read from `owner`. It cannot if the owner requires TLS without a pinned certificate.
pub(super) const fn can_be_relayed(owner: &StreamOwner) -> bool {
    !owner.tls || owner.rtsps.is_some()
}

/// Connects each leg to its owner, over TLS if the owner offers it.
#[derive(Debug)]
struct OwnerConnector {
    known: watch::Receiver<Owners>,
    credentials: Credentials,
}

impl Connector for OwnerConnector {
    fn connect<'a>(&'a self, node: Option<&'a str>, _apart: bool) -> BoxFuture<'a, io::Result<NodeConnection>> {
        Box::pin(async move {
            let owner = node.and_then(|rtsp| self.known.borrow().at(rtsp));
            let owner = owner.ok_or_else(|| io::Error::other("the node no longer owns any stream"))?;
            let socket = match PinnedServer::of(&owner) {
                Some(pinned) => Socket::Right(Box::new(pinned.tls()?.wrap(connect(&pinned.address).await?).await?)),
                None => Socket::Left(connect(&owner.rtsp).await?),
            };
            let pass = LegCredentials { login: Some(self.credentials.clone()), ..LegCredentials::default() };
            Ok(NodeConnection { socket, address: owner.rtsp, pass })
        })
    }
}

fn owner_of(stream: &StreamName, known: &mut watch::Receiver<Owners>, own: &Own) -> Option<Owner> {
    match known.borrow_and_update().find(stream, own) {
        Found::At(owner) if can_be_relayed(&owner) => Some(Owner { node: owner.node, rtsp: owner.rtsp }),
        Found::At(_) | Found::Own | Found::Nowhere => None,
    }
}

/// Publishes changes of the stream's owner until the stream or the resolver is closed.
async fn follow(
    sender: watch::Sender<Option<Owner>>,
    mut known: watch::Receiver<Owners>,
    own: Own,
    stream: StreamName,
) {
    loop {
        tokio::select! {
            changed = known.changed() => if changed.is_err() {
                return;
            },
            () = sender.closed() => return,
        }
        let now = owner_of(&stream, &mut known, &own);
        sender.send_if_modified(|owner| std::mem::replace(owner, now) != *owner);
    }
}
