//! A local TCP proxy that forwards each connection to one of the fleet's agents.
//!
//! The balancer's stream readers use it as a stable agent address, because the set of agents can
//! change while a stream is open.

use std::sync::Arc;

use mtxfleet_connections::node;
use mtxfleet_connections::node::Node;
use mtxfleet_wire::NodeId;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::listeners::ACCEPT_RETRY_DELAY;
use crate::nodes::Nodes;

/// Forwards each accepted connection to the next agent in round-robin order.
pub(super) async fn serve(listener: TcpListener, nodes: Arc<Nodes>) {
    for turn in 0.. {
        match listener.accept().await {
            Ok((client, _)) => drop(tokio::spawn(forward(client, nodes.watch(), turn))),
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

/// Forwards one connection to an agent.
///
/// Unresponsive agents are tried last, and the connection is closed if its agent stops responding.
/// This is needed because a frozen machine still accepts connections and keeps them open, while a
/// stream waits only about two request timeouts for its recording.
async fn forward(mut client: TcpStream, mut known: watch::Receiver<Arc<Vec<Node>>>, turn: usize) {
    let mut nodes: Vec<Node> = known
        .borrow()
        .iter()
        .filter(|node| node.is_alive)
        .cloned()
        .collect();
    let first = turn.checked_rem(nodes.len()).unwrap_or_default();
    nodes.rotate_left(first);
    nodes.sort_by_key(|node| !node.is_responding);

    for node in nodes {
        let Some((address, encryption)) = &node.agent else {
            continue;
        };
        let Ok(mut agent) = node::open(*address, encryption, None).await else {
            continue;
        };
        return tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut client, &mut agent) => {}
            () = wait_until_unresponsive(&node.id, &mut known) => {}
        };
    }
}

async fn wait_until_unresponsive(id: &NodeId, known: &mut watch::Receiver<Arc<Vec<Node>>>) {
    let answers = |nodes: &Arc<Vec<Node>>| {
        nodes
            .iter()
            .any(|node| node.id == *id && node.is_responding)
    };
    // The sender lives as long as the process.
    _ = known.wait_for(answers).await;
    _ = known.wait_for(|nodes| !answers(nodes)).await;
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::fleet::Fleet;

    #[tokio::test]
    async fn unresponsive_agent_loses_its_connections_and_gets_no_new_ones() {
        let mut fleet = Fleet::example();
        let ids: Vec<NodeId> = fleet.nodes.keys().cloned().collect();
        for (number, node) in (0..).zip(fleet.nodes.values_mut()) {
            let agent = TcpListener::bind("127.0.0.1:0").await.unwrap();
            node.agent = format!("http://{}", agent.local_addr().unwrap());
            tokio::spawn(async move {
                let mut kept = Vec::new();
                while let Ok((mut client, _)) = agent.accept().await {
                    client.write_u8(number).await.unwrap();
                    kept.push(client);
                }
            });
        }

        let nodes = Arc::new(Nodes::new("lb-1", false));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        nodes.update(&fleet, &HashMap::new(), |_| true);
        tokio::spawn(serve(listener, Arc::clone(&nodes)));

        let connect = async || {
            let mut client = TcpStream::connect(address).await.unwrap();
            (client.read_u8().await.unwrap(), client)
        };
        let all = async {
            let (first, mut to_first) = connect().await;
            let (second, to_second) = connect().await;
            assert_eq!((first, second), (0, 1));

            nodes.update(&fleet, &HashMap::new(), |node| *node != ids[0]);
            assert!(to_first.read_u8().await.is_err());
            assert_eq!((connect().await.0, connect().await.0), (1, 1));
            assert!(
                to_second.try_read(&mut [0]).is_err(),
                "the connection should be open with nothing to read"
            );

            nodes.update(&fleet, &HashMap::new(), |_| false);
            assert_eq!(
                connect().await.0,
                0,
                "any agent should be tried if none responds"
            );
        };

        tokio::time::timeout(Duration::from_secs(10), all)
            .await
            .expect("test timed out");
    }
}
