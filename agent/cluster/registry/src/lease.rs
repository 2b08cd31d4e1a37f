//! The task that sends lease requests. It has its own connection, because `WAIT` blocks the connection and no other
//! command may delay a renewal.

use std::sync::LazyLock;
use std::time::Duration;

use mtxfleet_leader::election::{LeaseAnswer, LeaseAsk, LeaseOrder};
use mtxfleet_wire::{LeaseHolder, NodeId, Token};
use redis::aio::MultiplexedConnection;
use redis::{RedisResult, Script};
use tokio::sync::{mpsc, oneshot};

use super::scripts::odd;
use super::stats::add;
use super::{ConnectError, Link, RegistryEvent, within};

/// The capacity of the request queue. The election sends one request at a time, plus an occasional release.
const ASKS_WAITING: usize = 16;

static LEASE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("lease.lua")));

#[derive(Debug)]
pub(super) enum LeaseCommand {
    Ask(LeaseOrder),
    Flush(oneshot::Sender<()>),
}

struct LeaseTask {
    link: Link,
    /// The number of replicas that must acknowledge a lease before it is valid. 0 disables waiting.
    replicas: u32,
    connection: Option<MultiplexedConnection>,
}

impl LeaseTask {
    async fn run(mut self, mut commands: mpsc::Receiver<LeaseCommand>, out: mpsc::Sender<RegistryEvent>) {
        while let Some(command) = commands.recv().await {
            match command {
                LeaseCommand::Flush(done) => _ = done.send(()),
                LeaseCommand::Ask(order) => {
                    let (role, number, answer) = (order.role, order.number, self.answer(&order).await);
                    if out.send(RegistryEvent::Lease { role, number, answer }).await.is_err() {
                        return;
                    }
                }
            }
        }
    }

    async fn answer(&mut self, order: &LeaseOrder) -> LeaseAnswer {
        let limit = order.ttl / 3;
        let answer = tokio::time::timeout(limit, self.ask(order)).await.unwrap_or(Err(ConnectError::TimedOut(limit)));
        answer.unwrap_or_else(|problem| {
            add(&self.link.stats.failures, 1);
            LeaseAnswer::Unreachable(problem.to_string())
        })
    }

    /// Sends one request. After any failure the connection is dropped, because a new one may reach a healthier server.
    async fn ask(&mut self, order: &LeaseOrder) -> Result<LeaseAnswer, ConnectError> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.link.connect().await?,
        };
        let mut answer = self.call(&mut connection, order).await?;
        if let LeaseAnswer::Granted { epoch, .. } = answer
            && self.replicas > 0
            && !self.replicated(&mut connection, order.ttl / 6).await?
        {
            tracing::warn!(role = %order.role, replicas = self.replicas, "a lease did not reach enough replicas of Redis");
            answer = LeaseAnswer::NotReplicated { epoch };
        }
        self.connection = Some(connection);
        Ok(answer)
    }

    async fn call(
        &self,
        connection: &mut MultiplexedConnection,
        order: &LeaseOrder,
    ) -> Result<LeaseAnswer, ConnectError> {
        let keys = &self.link.keys;
        let (word, number) = match order.ask {
            LeaseAsk::Take { floor } => ("take", floor),
            LeaseAsk::Renew { epoch } => ("renew", epoch),
            LeaseAsk::Release { epoch } => ("release", epoch),
        };
        let mut call = LEASE.key(keys.lease(order.role));
        call.key(keys.term(order.role));
        call.arg(word).arg(order.node.as_str()).arg(order.run.to_string()).arg(number);
        call.arg(order.ttl.as_millis() as u64);
        let said: Vec<String> = within(self.link.timeout, call.invoke_async(connection)).await?;
        if said.last().is_some_and(|word| word == "blind") {
            tracing::warn!(
                role = %order.role,
                "Redis does not allow this agent to run INFO replication, so a failover that loses writes \
                 could issue a term twice; allow it with `ACL SETUSER NAME +info`"
            );
        }
        Ok(understand(&said)?)
    }

    /// Returns whether enough replicas have the lease. `WAIT` counts the replicas that have all of this connection's
    /// writes.
    async fn replicated(&self, connection: &mut MultiplexedConnection, limit: Duration) -> Result<bool, ConnectError> {
        let mut wait = redis::cmd("WAIT");
        wait.arg(self.replicas).arg(limit.as_millis() as u64);
        let have: u32 = within(limit * 2, wait.query_async(connection)).await?;
        Ok(have >= self.replicas)
    }
}

fn understand(said: &[String]) -> RedisResult<LeaseAnswer> {
    let words: Vec<&str> = said.iter().map(String::as_str).collect();
    let number = |text: &str| text.parse::<u64>().map_err(|_| odd("lease"));
    Ok(match words[..] {
        ["granted", epoch, wait] | ["granted", epoch, wait, "blind"] => {
            LeaseAnswer::Granted { epoch: number(epoch)?, wait: Duration::from_millis(number(wait)?) }
        }
        ["held", node, run, epoch, left] => {
            let node = NodeId::new(node).map_err(|_| odd("lease"))?;
            let run = run.parse().map_err(|_| odd("lease"))?;
            let by = LeaseHolder { node, token: Token { epoch: number(epoch)?, run } };
            // A value of -1 would mean a lease without a TTL, which the script never creates.
            LeaseAnswer::Held { by, left: Duration::from_millis(left.parse().unwrap_or(0)) }
        }
        ["lost"] => LeaseAnswer::Lost,
        ["released"] => LeaseAnswer::Released,
        _ => return Err(odd("lease")),
    })
}

/// Spawns the lease task and returns its command queue.
pub(super) fn start(link: Link, replicas: u32, events: mpsc::Sender<RegistryEvent>) -> mpsc::Sender<LeaseCommand> {
    let (commands, queue) = mpsc::channel(ASKS_WAITING);
    tokio::spawn(LeaseTask { link, replicas, connection: None }.run(queue, events));
    commands
}
