//! Cameras that publish are held in front of their nodes, of which `mtxfleet_publish` is told here.

use std::sync::Arc;

use mtxfleet_publish::{Node, PublishSettings, Publishing};
use mtxfleet_wire::Role;
use tokio::sync::watch;

use super::gate::Gate;
use super::nodes;

/// For as long as the nodes are followed.
pub(super) fn hold(gate: &Gate) -> Arc<Publishing> {
    let Gate { nodes, successor, logins, .. } = gate;
    let mut known = nodes.watch();
    let (tell, told) = watch::channel(ingestion(&known.borrow_and_update()));
    tokio::spawn(async move {
        while known.changed().await.is_ok() {
            let now = ingestion(&known.borrow_and_update());
            tell.send_if_modified(|told| {
                let differs = *told != now;
                *told = now;
                differs
            });
        }
    });
    Publishing::new(PublishSettings {
        nodes: told,
        send_proxy: nodes.send_proxy,
        successor: successor.clone(),
        logins: logins.clone(),
    })
}

fn ingestion(known: &[nodes::Node]) -> Arc<Vec<Node>> {
    let node = |node: &nodes::Node| Node {
        id: node.id.clone(),
        rtsp: node.rtsp,
        way: node.way.clone(),
        weight: node.weight,
        is_open: node.is_open,
        is_alive: node.is_alive,
    };
    Arc::new(known.iter().filter(|node| node.role == Role::Ingestion).map(node).collect())
}
