//! Tests that a panic inside the library reaches the application as an error.

use std::net::{Shutdown, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Result;
use futures::future::BoxFuture;
use mtxfleet_ai_client::{Connector, Error, LegCredentials, NodeConnection, Stream, StreamConfig};
use mtxfleet_rtsp::Socket;
use tokio::net::TcpStream;

use crate::faults::{BOUND, Scene};

/// Connects to one node, and panics when it is asked for a second connection.
#[derive(Debug)]
struct FaultyConnector {
    node: SocketAddr,
    first: OnceLock<std::net::TcpStream>,
}

impl Connector for FaultyConnector {
    fn connect<'a>(
        &'a self,
        _node: Option<&'a str>,
        _apart: bool,
    ) -> BoxFuture<'a, std::io::Result<NodeConnection>> {
        Box::pin(async {
            let socket = TcpStream::connect(self.node).await?.into_std()?;
            self.first.set(socket.try_clone()?).expect("a bug");

            Ok(NodeConnection {
                socket: Socket::Tcp(TcpStream::from_std(socket)?),
                address: self.node.to_string(),
                leg_credentials: LegCredentials::default(),
            })
        })
    }
}

#[tokio::test]
async fn panic_in_a_subtask_is_not_a_normal_end_of_the_stream() -> Result<()> {
    let Some(scene) = Scene::start("worker library: a panic in a subtask").await? else {
        return Ok(());
    };

    for latest in [None, Some(Duration::from_secs(1))] {
        let connector = Arc::new(FaultyConnector {
            node: scene.fleet.nodes["a"].rtsp,
            first: OnceLock::new(),
        });
        let mut stream = Stream::open(StreamConfig {
            connector: Some(connector.clone()),
            latest,
            ..scene.config.clone()
        })
        .await?;

        connector.first.get().unwrap().shutdown(Shutdown::Both)?;
        let end = tokio::time::timeout(BOUND, async {
            loop {
                match stream.next().await {
                    Some(Ok(_)) => {}
                    end => return end,
                }
            }
        })
        .await?;

        assert!(matches!(end, Some(Err(Error::Task))), "{latest:?}: {end:?}");
        assert!(stream.next().await.is_none());
    }

    Ok(())
}
