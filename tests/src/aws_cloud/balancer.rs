//! A model of a Network Load Balancer that forwards real TCP connections. The target group model
//! chooses the targets, and keeps choosing a draining target for up to two minutes.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::Server;

/// Interval between health checks, and between checks of whether a connection must be closed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Maps an instance ID to the address on which its machine listens, or to `None` if it has no
/// machine.
pub trait Addresses: Send + Sync + 'static {
    fn address_of(&self, instance: &str) -> Option<SocketAddr>;
}

/// A running load balancer. Dropping it closes all its connections.
#[derive(Debug)]
pub struct Balancer {
    pub address: SocketAddr,
    _tasks: JoinSet<()>,
}

impl Balancer {
    /// Starts a load balancer in front of one of the model's target groups.
    ///
    /// # Errors
    /// Fails if no port can be bound.
    pub async fn start(
        server: Arc<Server>,
        target_group: &str,
        addresses: Arc<impl Addresses>,
    ) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let at = listener.local_addr()?;
        let mut tasks = JoinSet::new();
        tasks.spawn(run_health_checks(
            Arc::clone(&server),
            target_group.to_owned(),
            Arc::clone(&addresses),
        ));
        tasks.spawn(accept(listener, server, target_group.to_owned(), addresses));
        Ok(Self {
            address: at,
            _tasks: tasks,
        })
    }
}

/// Accepts connections and distributes them over the targets in round-robin order.
async fn accept(
    listener: TcpListener,
    server: Arc<Server>,
    group: String,
    addresses: Arc<impl Addresses>,
) {
    let mut connections = JoinSet::new();
    for number in 0.. {
        let Ok((client, _)) = listener.accept().await else {
            return;
        };
        let chosen = {
            let cloud = server.cloud();
            let receivers = cloud.targets.0[&group].receivers(cloud.now());
            receivers
                .get(number % receivers.len().max(1))
                .map(|target| target.instance.clone())
        };
        let Some((instance, address)) =
            chosen.and_then(|id| addresses.address_of(&id).map(|at| (id, at)))
        else {
            continue;
        };

        connections.spawn(forward(
            client,
            address,
            Arc::clone(&server),
            group.clone(),
            instance,
        ));
        while connections.try_join_next().is_some() {}
    }
}

async fn forward(
    mut client: TcpStream,
    to: SocketAddr,
    server: Arc<Server>,
    group: String,
    instance: String,
) {
    let Ok(mut target) = TcpStream::connect(to).await else {
        return;
    };
    let is_cut = async {
        while server.cloud().targets.0[&group].keeps_connections(&instance) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        _ = tokio::io::copy_bidirectional(&mut client, &mut target) => {}
        () = is_cut => {}
    }
}

/// Runs the health checks. A target is healthy if it accepts a TCP connection.
async fn run_health_checks(server: Arc<Server>, group: String, addresses: Arc<impl Addresses>) {
    loop {
        let targets = server.cloud().targets.0[&group].targets.clone();
        for target in targets {
            let answers = match addresses.address_of(&target.instance) {
                Some(at) => {
                    matches!(
                        tokio::time::timeout(HEALTH_CHECK_TIMEOUT, TcpStream::connect(at)).await,
                        Ok(Ok(_))
                    )
                }
                None => false,
            };
            if let Some(group) = server.cloud().targets.0.get_mut(&group) {
                group.set_health(&target.instance, answers);
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
