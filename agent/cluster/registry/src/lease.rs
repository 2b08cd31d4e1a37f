//! The task that sends the orchestrator's lease requests to Redis. It has its own connection,
//! because `WAIT` blocks the connection and no other command may delay a renewal.

use std::sync::LazyLock;
use std::time::Duration;

use mtxfleet_leader::election::{LeaseOperation, LeaseRequest, LeaseResponse};
use mtxfleet_wire::{LeaseHolder, NodeId, Token};
use redis::aio::MultiplexedConnection;
use redis::{RedisResult, Script};
use tokio::sync::{mpsc, oneshot};

use super::scripts::unexpected_reply;
use super::stats::add;
use super::{ConnectError, Link, RegistryEvent, within};

/// The capacity of the queue of lease requests. The orchestrator election sends one request at a
/// time, plus an occasional release.
const QUEUE_CAPACITY: usize = 16;

static LEASE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("lease.lua")));

#[derive(Debug)]
pub(super) enum LeaseCommand {
    Request(LeaseRequest),
    Flush(oneshot::Sender<()>),
}

struct LeaseTask {
    link: Link,
    /// The number of replicas that must acknowledge a lease before it is valid. 0 disables waiting.
    replicas: u32,
    connection: Option<MultiplexedConnection>,
}

impl LeaseTask {
    async fn run(
        mut self,
        mut commands: mpsc::Receiver<LeaseCommand>,
        out: mpsc::Sender<RegistryEvent>,
    ) {
        while let Some(command) = commands.recv().await {
            match command {
                LeaseCommand::Flush(done) => _ = done.send(()),
                LeaseCommand::Request(request) => {
                    let role = request.role;
                    let number = request.number;
                    let answer = self.answer(&request).await;
                    if out
                        .send(RegistryEvent::Lease {
                            role,
                            number,
                            answer,
                        })
                        .await
                        .is_err()
                    {
                        return;
                    }
                }
            }
        }
    }

    async fn answer(&mut self, request: &LeaseRequest) -> LeaseResponse {
        let limit = request.ttl / 3;
        let answer = tokio::time::timeout(limit, self.send(request))
            .await
            .unwrap_or(Err(ConnectError::TimedOut(limit)));
        answer.unwrap_or_else(|problem| {
            add(&self.link.stats.failures, 1);
            LeaseResponse::Unreachable(problem.to_string())
        })
    }

    /// Sends one request. After any failure the connection is dropped, because a new one may reach
    /// a healthier server.
    async fn send(&mut self, request: &LeaseRequest) -> Result<LeaseResponse, ConnectError> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.link.connect().await?,
        };
        let mut answer = self.call(&mut connection, request).await?;
        if let LeaseResponse::Granted { epoch, .. } = answer
            && self.replicas > 0
            && !self.replicated(&mut connection, request.ttl / 6).await?
        {
            tracing::warn!(role = %request.role, replicas = self.replicas, "a lease did not reach enough replicas of Redis");
            answer = LeaseResponse::NotReplicated { epoch };
        }

        self.connection = Some(connection);
        Ok(answer)
    }

    async fn call(
        &self,
        connection: &mut MultiplexedConnection,
        request: &LeaseRequest,
    ) -> Result<LeaseResponse, ConnectError> {
        let keys = &self.link.keys;
        let (operation, number) = match request.operation {
            LeaseOperation::Take { floor } => ("take", floor),
            LeaseOperation::Renew { epoch } => ("renew", epoch),
            LeaseOperation::Release { epoch } => ("release", epoch),
        };
        let mut call = LEASE.key(keys.lease(request.role));
        call.key(keys.term(request.role));
        call.arg(operation)
            .arg(request.node.as_str())
            .arg(request.run.to_string())
            .arg(number);
        call.arg(request.ttl.as_millis() as u64);

        let reply: Vec<String> = within(self.link.timeout, call.invoke_async(connection)).await?;
        if reply.last().is_some_and(|operation| operation == "blind") {
            tracing::warn!(
                role = %request.role,
                "Redis does not allow this agent to run INFO replication, so a failover that \
                 loses writes could issue a term twice; allow it with `ACL SETUSER NAME +info`"
            );
        }
        Ok(parse_reply(&reply)?)
    }

    /// Returns whether enough replicas have the lease. `WAIT` counts the replicas that have all of
    /// this connection's writes.
    async fn replicated(
        &self,
        connection: &mut MultiplexedConnection,
        limit: Duration,
    ) -> Result<bool, ConnectError> {
        let mut wait = redis::cmd("WAIT");
        wait.arg(self.replicas).arg(limit.as_millis() as u64);
        let have: u32 = within(limit * 2, wait.query_async(connection)).await?;
        Ok(have >= self.replicas)
    }
}

fn parse_reply(reply: &[String]) -> RedisResult<LeaseResponse> {
    let fields: Vec<&str> = reply.iter().map(String::as_str).collect();
    let number = |text: &str| text.parse::<u64>().map_err(|_| unexpected_reply("lease"));
    Ok(match fields[..] {
        ["granted", epoch, wait] | ["granted", epoch, wait, "blind"] => LeaseResponse::Granted {
            epoch: number(epoch)?,
            wait: Duration::from_millis(number(wait)?),
        },
        ["held", node, run, epoch, left] => {
            let node = NodeId::new(node).map_err(|_| unexpected_reply("lease"))?;
            let run = run.parse().map_err(|_| unexpected_reply("lease"))?;
            let by = LeaseHolder {
                node,
                token: Token {
                    epoch: number(epoch)?,
                    run,
                },
            };

            // A value of -1 would mean a lease without a TTL, which the script never creates.
            LeaseResponse::Held {
                by,
                left: Duration::from_millis(left.parse().unwrap_or(0)),
            }
        }
        ["lost"] => LeaseResponse::Lost,
        ["released"] => LeaseResponse::Released,
        _ => return Err(unexpected_reply("lease")),
    })
}

/// Spawns the lease task and returns its command queue.
pub(super) fn start(
    link: Link,
    replicas: u32,
    events: mpsc::Sender<RegistryEvent>,
) -> mpsc::Sender<LeaseCommand> {
    let (commands, queue) = mpsc::channel(QUEUE_CAPACITY);
    tokio::spawn(
        LeaseTask {
            link,
            replicas,
            connection: None,
        }
        .run(queue, events),
    );
    commands
}
