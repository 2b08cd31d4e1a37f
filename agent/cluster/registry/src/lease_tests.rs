//! Tests orchestrator leases, their epochs and fenced writes against a real Redis, with a replica
//! where replication matters.

use std::time::Duration;

use mtxfleet_leader::election::{LeaseOperation, LeaseRequest, LeaseResponse};
use mtxfleet_leader::term_check::FencedResponse;
use mtxfleet_node::sizing::fenced::FencedWrites;
use mtxfleet_test_support::redis::TestRedis;
use mtxfleet_wire::{ClusterName, DrainId, DrainRefusal, NodeId, RegistryKeys, Role, RunId, Token};
use redis::aio::MultiplexedConnection;
use tokio::sync::mpsc;

use super::*;

const LIMIT: Duration = Duration::from_secs(60);
const ROLE: Role = Role::Distribution;
/// The lease TTL. It is long so that no lease expires on a busy machine.
const TTL: Duration = Duration::from_secs(60);
/// The TTL for tests that must wait for a fraction of it.
const SHORT_TTL: Duration = Duration::from_secs(12);

fn keys() -> RegistryKeys {
    RegistryKeys::new(&ClusterName::new("test").expect("name"))
}

/// One agent's registry client, which sends one request at a time.
struct Client {
    registry: RegistryHandle,
    events: mpsc::Receiver<RegistryEvent>,
    node: NodeId,
    run: RunId,
    ttl: Duration,
    number: u64,
}

impl Client {
    fn new(redis: &TestRedis, node: &str, run: u64) -> Self {
        Self::waiting_for(redis, node, run, 0)
    }

    fn waiting_for(redis: &TestRedis, node: &str, run: u64, wait_replicas: u32) -> Self {
        let settings = RegistrySettings {
            cameras: false,
            url: redis.url(),
            ca_file: None,
            cluster: ClusterName::new("test").expect("name"),
            timeout: Duration::from_secs(20),
            event_log_length: 200,
            wait_replicas,
        };
        let (registry, events) = Registry::start(settings).expect("starts");
        Self {
            registry,
            events,
            node: NodeId::new(node).expect("id"),
            run: RunId(run),
            ttl: TTL,
            number: 0,
        }
    }

    fn request(&mut self, operation: LeaseOperation) -> LeaseRequest {
        self.number += 1;
        LeaseRequest {
            number: self.number,
            role: ROLE,
            node: self.node.clone(),
            run: self.run,
            ttl: self.ttl,
            operation,
        }
    }

    async fn send(&mut self, send: LeaseOperation) -> LeaseResponse {
        let request = self.request(send);
        self.registry.lease(request);
        self.next(|event| match event {
            RegistryEvent::Lease { number, answer, .. } => Some((number, answer)),
            _ => None,
        })
        .await
    }

    async fn write(&mut self, epoch: u64, decision: Option<&str>) -> FencedResponse {
        self.number += 1;
        let number = Some(self.number);
        let token = Token {
            epoch,
            run: self.run,
        };
        let decision = decision.map(str::to_owned);
        self.registry.write_fenced(FencedWrites {
            number,
            role: ROLE,
            token,
            decision,
        });
        self.next(|event| match event {
            RegistryEvent::Fenced { number, answer } => Some((number?, answer)),
            _ => None,
        })
        .await
    }

    async fn next<T>(&mut self, pick: impl Fn(RegistryEvent) -> Option<(u64, T)>) -> T {
        let found = async {
            loop {
                let event = self.events.recv().await.expect("the registry runs");
                if let Some((number, answer)) = pick(event)
                    && number == self.number
                {
                    return answer;
                }
            }
        };
        tokio::time::timeout(LIMIT, found)
            .await
            .expect("an answer in time")
    }

    /// Acquires the orchestrator's lease, which must be free. Returns the lease's epoch and whether
    /// the new holder must wait before it may act.
    async fn take(&mut self, floor: u64) -> (u64, bool) {
        match self.send(LeaseOperation::Take { floor }).await {
            LeaseResponse::Granted { epoch, wait } => (epoch, !wait.is_zero()),
            other => panic!("not granted: {other:?}"),
        }
    }

    async fn reaches_redis(&mut self) {
        let reached = async {
            while self.events.recv().await.expect("the registry runs")
                != RegistryEvent::Reachable(true)
            {}
        };
        tokio::time::timeout(LIMIT, reached)
            .await
            .expect("Redis is reached");
    }
}

async fn run(command: &mut redis::Cmd, on: &mut MultiplexedConnection) {
    command.exec_async(on).await.expect("the command succeeds");
}

async fn number(command: &mut redis::Cmd, on: &mut MultiplexedConnection) -> i64 {
    command.query_async(on).await.expect("a number")
}

#[tokio::test]
async fn lease_is_exclusive_and_epochs_increase() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut a = Client::new(&redis, "a", 1);
    let mut b = Client::new(&redis, "b", 2);
    let (first, data_lost) = a.take(0).await;
    assert!(
        data_lost,
        "the first term is treated like one after data loss"
    );

    let LeaseResponse::Held { by, left } = b.send(LeaseOperation::Take { floor: 0 }).await else {
        panic!("held by a")
    };
    assert_eq!(
        (by.node.as_str(), by.token),
        (
            "a",
            Token {
                epoch: first,
                run: RunId(1)
            }
        )
    );

    assert!(left <= TTL && left > TTL / 2, "{left:?}");
    assert_eq!(
        b.send(LeaseOperation::Renew { epoch: first }).await,
        LeaseResponse::Lost
    );
    assert_eq!(
        b.send(LeaseOperation::Release { epoch: first }).await,
        LeaseResponse::Released
    );

    let granted = LeaseResponse::Granted {
        epoch: first,
        wait: Duration::ZERO,
    };
    assert_eq!(
        a.send(LeaseOperation::Renew { epoch: first }).await,
        granted,
        "a release by another run has no effect"
    );

    // If a response was lost, repeating the lease request returns the same epoch, and the time that
    // the holder must still wait before it may act.
    let LeaseResponse::Granted { epoch, wait } =
        a.send(LeaseOperation::Take { floor: first - 1 }).await
    else {
        panic!("lost")
    };

    assert!(
        epoch == first && wait > Duration::ZERO && wait < TTL,
        "{wait:?}"
    );

    // A caller that has given up its lease epoch gets a new one. It must still finish the waiting
    // period of a new lease holder before it may act.
    assert_eq!(a.take(first).await, (first + 1, true));
    assert_eq!(
        a.send(LeaseOperation::Release { epoch: first }).await,
        LeaseResponse::Released
    );
    assert!(
        matches!(
            b.send(LeaseOperation::Take { floor: 0 }).await,
            LeaseResponse::Held { .. }
        ),
        "a late release of an old epoch has no effect"
    );

    assert_eq!(
        a.send(LeaseOperation::Release { epoch: first + 1 }).await,
        LeaseResponse::Released
    );
    assert_eq!(b.take(0).await.0, first + 2);
    assert_eq!(
        a.send(LeaseOperation::Renew { epoch: first + 1 }).await,
        LeaseResponse::Lost
    );
}

#[tokio::test]
async fn lease_expires_but_its_term_is_remembered() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut a = Client::new(&redis, "a", 1);
    let mut b = Client::new(&redis, "b", 2);
    a.ttl = Duration::from_secs(3);

    let (first, _) = a.take(0).await;
    let taken = async {
        loop {
            match b.send(LeaseOperation::Take { floor: 0 }).await {
                LeaseResponse::Granted { epoch, wait } => return (epoch, !wait.is_zero()),
                LeaseResponse::Held { left, .. } => tokio::time::sleep(left).await,
                other => panic!("{other:?}"),
            }
        }
    };
    assert_eq!(
        tokio::time::timeout(LIMIT, taken).await.expect("it ends"),
        (first + 1, false)
    );
}

#[tokio::test]
async fn new_epoch_exceeds_the_callers_floor() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut a = Client::new(&redis, "a", 1);
    let (first, _) = a.take(0).await;

    // This value is too large for Lua's default number formatting to print exactly.
    let floor = mtxfleet_wire::MAX_EPOCH - (1 << 25) - 1;
    assert!(first < floor);

    let (lifted, data_lost) = a.take(floor).await;
    assert!(
        data_lost && lifted > floor,
        "a floor above the stored term shows that Redis lost data"
    );

    let granted = LeaseResponse::Granted {
        epoch: lifted,
        wait: Duration::ZERO,
    };
    assert_eq!(
        a.send(LeaseOperation::Renew { epoch: lifted }).await,
        granted
    );
}

#[tokio::test]
async fn lossy_failover_voids_the_lease_and_reuses_no_epoch() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let Some(replica) = TestRedis::start().await else {
        return;
    };

    let mut on_redis = redis.connection().await;
    let mut on_replica = replica.connection().await;
    let mut a = Client::new(&redis, "a", 1);

    // Attaching the first replica changes the Redis server's replication ID, so attach it before
    // the first orchestrator term begins.
    replica.follow(&redis).await;
    let (first, _) = a.take(0).await;
    replica.wait_for_replication(&redis).await;

    // Detach the replica, so that it misses the release of this lease and the grant of the next
    // one.
    run(
        redis::cmd("REPLICAOF").arg("NO").arg("ONE"),
        &mut on_replica,
    )
    .await;
    a.send(LeaseOperation::Release { epoch: first }).await;

    let mut b = Client::new(&redis, "b", 2);
    let (second, _) = b.take(0).await;
    assert_eq!(second, first + 1);

    // After the failover, all clients use the replica, which still has the first lease epoch, held
    // by `a`.
    let known = redis::cmd("HGET")
        .arg(keys().term(ROLE))
        .arg("epoch")
        .query_async::<u64>(&mut on_replica)
        .await;
    assert_eq!(known.expect("replicated"), first);

    let mut a = Client::new(&replica, "a", 1);
    assert_eq!(
        a.send(LeaseOperation::Renew { epoch: first }).await,
        LeaseResponse::Lost
    );

    let mut c = Client::new(&replica, "c", 3);
    let (third, data_lost) = c.take(0).await;
    assert!(
        data_lost && third > second,
        "epoch {third} was reused, or the data loss was not detected"
    );

    // Fail back: the first server becomes a replica of the second and is then promoted.
    redis.follow(&replica).await;
    run(redis::cmd("REPLICAOF").arg("NO").arg("ONE"), &mut on_redis).await;
    let mut d = Client::new(&redis, "d", 4);
    let (fourth, data_lost) = d.take(0).await;
    assert!(data_lost && fourth > third);
}

#[tokio::test]
async fn leases_work_after_a_flush_and_without_info() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let mut a = Client::new(&redis, "a", 1);
    let (first, _) = a.take(0).await;
    run(&mut redis::cmd("FLUSHALL"), &mut other).await;
    assert_eq!(
        a.send(LeaseOperation::Renew { epoch: first }).await,
        LeaseResponse::Lost
    );

    let (second, data_lost) = a.take(first).await;
    assert!(data_lost && second > first);
    run(
        redis::cmd("ACL").arg("SETUSER").arg("default").arg("-info"),
        &mut other,
    )
    .await;

    let granted = LeaseResponse::Granted {
        epoch: second,
        wait: Duration::ZERO,
    };
    assert_eq!(
        a.send(LeaseOperation::Renew { epoch: second }).await,
        granted
    );
    assert_eq!(a.take(second).await.0, second + 1);

    // The script reports that it could not read the replication ID, which makes the agent log a
    // warning.
    let script = redis::Script::new(include_str!("lease.lua"));
    let mut call = script.key(keys().lease(ROLE));
    call.key(keys().term(ROLE))
        .arg("take")
        .arg("a")
        .arg(a.run.to_string())
        .arg(second + 1)
        .arg(TTL.as_millis() as u64);

    let reply: Vec<String> = call
        .invoke_async(&mut other)
        .await
        .expect("the script succeeds");
    assert_eq!(reply.last().map(String::as_str), Some("blind"), "{reply:?}");
}

#[tokio::test]
async fn lease_is_granted_only_after_replication() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut on_redis = redis.connection().await;
    let mut a = Client::waiting_for(&redis, "a", 1, 1);
    a.ttl = SHORT_TTL;

    let LeaseResponse::NotReplicated { epoch } = a.send(LeaseOperation::Take { floor: 0 }).await
    else {
        panic!("no replica")
    };

    assert_eq!(
        a.send(LeaseOperation::Release { epoch }).await,
        LeaseResponse::Released
    );
    assert_eq!(
        number(redis::cmd("EXISTS").arg(keys().lease(ROLE)), &mut on_redis).await,
        0
    );

    let Some(replica) = TestRedis::start().await else {
        return;
    };
    replica.follow(&redis).await;

    let (second, _) = a.take(epoch).await;
    assert!(second > epoch);
    let mut on_replica = replica.connection().await;
    let there = redis::cmd("HGET")
        .arg(keys().lease(ROLE))
        .arg("epoch")
        .query_async::<u64>(&mut on_replica)
        .await;
    assert_eq!(
        there.expect("on the replica when the answer is given"),
        second
    );

    replica.freeze();
    assert_eq!(
        a.send(LeaseOperation::Renew { epoch: second }).await,
        LeaseResponse::NotReplicated { epoch: second }
    );
    replica.thaw();
}

#[tokio::test]
async fn hung_or_dead_redis_times_out_and_reconnects() {
    let Some(mut redis) = TestRedis::start().await else {
        return;
    };
    let mut a = Client::new(&redis, "a", 1);
    a.ttl = SHORT_TTL;

    let (first, _) = a.take(0).await;
    redis.freeze();
    let began = tokio::time::Instant::now();
    assert!(matches!(
        a.send(LeaseOperation::Renew { epoch: first }).await,
        LeaseResponse::Unreachable(_)
    ));
    assert!(began.elapsed() < SHORT_TTL, "{:?}", began.elapsed());

    redis.thaw();
    assert_eq!(
        a.send(LeaseOperation::Renew { epoch: first }).await,
        LeaseResponse::Granted {
            epoch: first,
            wait: Duration::ZERO
        }
    );

    redis.kill();
    assert!(matches!(
        a.send(LeaseOperation::Renew { epoch: first }).await,
        LeaseResponse::Unreachable(_)
    ));

    redis.restart().await;
    assert_eq!(
        a.send(LeaseOperation::Renew { epoch: first }).await,
        LeaseResponse::Lost
    );
    assert!(a.take(first).await.1);
}

#[tokio::test]
async fn superseded_orchestrator_writes_nothing() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let mut a = Client::new(&redis, "a", 1);
    let mut b = Client::new(&redis, "b", 2);
    a.reaches_redis().await;
    b.reaches_redis().await;

    let (first, _) = a.take(0).await;
    assert_eq!(a.write(first, Some("one")).await, FencedResponse::Written);
    assert_eq!(
        b.write(first, Some("another run of this number")).await,
        FencedResponse::Superseded { epoch: first }
    );

    a.send(LeaseOperation::Release { epoch: first }).await;
    let (second, _) = b.take(0).await;
    assert_eq!(
        a.write(first, Some("too late")).await,
        FencedResponse::Superseded { epoch: second }
    );
    assert_eq!(b.write(second, Some("two")).await, FencedResponse::Written);
    assert_eq!(
        b.write(second, None).await,
        FencedResponse::Written,
        "an empty write only checks the term"
    );
    assert_eq!(
        a.write(first, None).await,
        FencedResponse::Superseded { epoch: second }
    );
    assert_eq!(
        number(
            redis::cmd("XLEN").arg(keys().table("decisions")),
            &mut other
        )
        .await,
        2
    );
}

#[tokio::test]
async fn drain_from_a_superseded_plan_is_not_admitted() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut a = Client::new(&redis, "a", 1);
    a.reaches_redis().await;

    let (first, _) = a.take(0).await;
    let (second, _) = a.take(first).await;
    let mut other = redis.connection().await;
    let request = |plan| AdmitRequest {
        drain: DrainId::new("d").expect("id"),
        node: NodeId::new("b").expect("id"),
        role: ROLE,
        serving: ["a", "b", "c"]
            .map(|node| NodeId::new(node).expect("id"))
            .to_vec(),
        minimum: 2,
        plan,
    };

    for wrong in [
        Token {
            epoch: first,
            run: RunId(1),
        },
        Token {
            epoch: second,
            run: RunId(2),
        },
    ] {
        let answer = scripts::admit(
            &mut other,
            &keys(),
            &request(Some(wrong)),
            u64::MAX >> 11,
            false,
        )
        .await
        .expect("answers");
        assert_eq!(
            answer,
            scripts::Admitted::Superseded { epoch: second },
            "{wrong}"
        );
    }

    a.registry.admit(request(Some(Token {
        epoch: first,
        run: RunId(1),
    })));

    let refused = async {
        loop {
            if let Some(RegistryEvent::Admission { answer, .. }) = a.events.recv().await {
                return answer;
            }
        }
    };
    let refused = tokio::time::timeout(LIMIT, refused)
        .await
        .expect("an answer");
    assert_eq!(
        refused,
        Admission::Refused(DrainRefusal::PlanSuperseded { epoch: second })
    );

    for right in [
        Some(Token {
            epoch: second,
            run: RunId(1),
        }),
        None,
    ] {
        let answer = scripts::admit(&mut other, &keys(), &request(right), u64::MAX >> 11, false)
            .await
            .expect("answers");
        assert_eq!(answer, scripts::Admitted::Yes);
    }
}
