//! Tests the modelled load balancer with real TCP connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_wire::UnixMillis;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::aws_cloud::balancer::{Addresses, Balancer};
use crate::aws_cloud::targets::{BalancerKind, TargetGroup};
use crate::aws_cloud::{Cloud, Server};
use crate::cluster::wait::{TIMEOUT, wait_for};

/// Maps only `i-1` to an address.
struct One(SocketAddr);

impl Addresses for One {
    fn address_of(&self, instance: &str) -> Option<SocketAddr> {
        (instance == "i-1").then_some(self.0)
    }
}

#[tokio::test]
async fn connections_survive_deregistration_unless_termination_is_enabled() {
    let machine = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = machine.local_addr().expect("bound");
    // The target greets each client and keeps the connection open.
    tokio::spawn(async move {
        let mut held = Vec::new();
        while let Ok((mut stream, _)) = machine.accept().await {
            _ = stream.write_all(b"hello").await;
            held.push(stream);
        }
    });

    let mut cloud = Cloud::new(1, UnixMillis(0));
    let arn = cloud.create_target_group(TargetGroup::new("rtsp", BalancerKind::Network, 8554));
    let now = cloud.now();
    let registered = cloud.targets.0.get_mut(&arn).expect("it exists");
    ["i-1", "i-2"]
        .iter()
        .for_each(|id| registered.register(id, None, now));

    let server = Arc::new(Server::start(cloud).await.expect("a port"));
    let balancer = Balancer::start(Arc::clone(&server), &arn, Arc::new(One(address)))
        .await
        .expect("a port");

    let greeted = async || {
        let mut stream = TcpStream::connect(balancer.address).await?;
        let mut hello = [0; 5];
        stream.read_exact(&mut hello).await?;
        std::io::Result::Ok(stream)
    };
    let mut stream = wait_for("a greeting through the balancer", TIMEOUT, greeted)
        .await
        .expect("healthy soon");
    server
        .cloud()
        .targets
        .0
        .get_mut(&arn)
        .expect("it exists")
        .deregister("i-1", None, now);

    server.cloud().advance(Duration::from_secs(400));
    let mut more = [0; 1];
    let silence = tokio::time::timeout(Duration::from_millis(500), stream.read(&mut more)).await;
    assert!(
        silence.is_err(),
        "the connection must stay open: {silence:?}"
    );

    let group = server
        .cloud()
        .targets
        .0
        .get_mut(&arn)
        .expect("it exists")
        .clone();
    server.cloud().targets.0.insert(
        arn.clone(),
        TargetGroup {
            cuts_drained: true,
            ..group
        },
    );

    let cut = tokio::time::timeout(TIMEOUT, stream.read(&mut more))
        .await
        .expect("in time");
    assert!(matches!(cut, Ok(0) | Err(_)), "{cut:?}");
}
