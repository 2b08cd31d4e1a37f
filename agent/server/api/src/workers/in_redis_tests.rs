//! Tests of reading worker records from a real Redis.

use mtxfleet_registry::{Registry, RegistrySettings};
use mtxfleet_test_support::redis::TestRedis;
use mtxfleet_wire::{
    ClusterName, RegistryKeys, StitchCounters, StreamName, UnixMillis, WorkerId, worker_field,
};
use redis::AsyncCommands as _;
use redis::aio::MultiplexedConnection;
use tokio::time::Instant;

use super::tests::alone;
use super::*;

fn record(worker: &str, stream: &str) -> WorkerRecord {
    WorkerRecord {
        worker: WorkerId::new(worker).expect("id"),
        stream: StreamName::new(stream).expect("name"),
        counters: StitchCounters {
            frames: 7,
            ..StitchCounters::default()
        },
        legs: 1,
        last_pause_ms: Some(12),
        backlog_ms: None,
        updated: UnixMillis(1),
    }
}

/// Writes all records in one pipeline.
async fn write(connection: &mut MultiplexedConnection, key: &str, records: &[WorkerRecord]) {
    let mut pipeline = redis::pipe();
    for record in records {
        let json = serde_json::to_string(record).expect("JSON");
        pipeline
            .hset(key, worker_field(&record.worker, &record.stream), json)
            .ignore();
    }
    pipeline.query_async::<()>(connection).await.expect("HSET");
}

/// Polls until the result of a read satisfies `condition`.
async fn until(
    workers: &WorkerRecords,
    what: &str,
    condition: impl Fn(&Result<Arc<FoundWorkers>, String>) -> bool,
) {
    for _ in 0..200 {
        if condition(&workers.read().await) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("timed out after 20 s waiting for: {what}");
}

fn settings_with_long_timeout(url: String) -> RegistrySettings {
    let cluster = ClusterName::new("test").expect("name");
    let timeout = Duration::from_secs(10);
    RegistrySettings {
        url,
        ca_file: None,
        cluster,
        timeout,
        event_log_length: 200,
        wait_replicas: 0,
        cameras: false,
    }
}

#[tokio::test]
async fn newest_records_are_returned_sorted_and_invalid_ones_skipped() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let settings = settings_with_long_timeout(redis.url());
    let key = RegistryKeys::new(&settings.cluster).workers();
    let (registry, _events) = Registry::start(settings).expect("starts");
    let mut connection = redis.connection().await;
    let workers = alone(Some(registry.worker_records()));
    let nothing = workers.read().await.expect("read");
    assert_eq!(
        *nothing,
        FoundWorkers {
            whole: true,
            ..FoundWorkers::default()
        }
    );

    let newest: Vec<_> = (0..MAX_RETURNED)
        .map(|number| record(&format!("w{number:04}"), "cam1"))
        .collect();
    let older = |number| WorkerRecord {
        updated: UnixMillis(0),
        ..record(&format!("v{number:04}"), "cam1")
    };
    write(
        &mut connection,
        &key,
        &(0..100)
            .map(older)
            .chain(newest.iter().rev().cloned())
            .collect::<Vec<_>>(),
    )
    .await;

    connection
        .hset::<_, _, _, ()>(&key, "of/later", "{\"schema\":9}")
        .await
        .expect("HSET");
    until(&workers, "the newest", |found| {
        found.as_ref().is_ok_and(|found| **found != *nothing)
    })
    .await;

    let found = workers.read().await.expect("read");
    assert_eq!(found.records, newest);
    assert_eq!(
        found.left_out, 101,
        "100 older records and one unparsable record"
    );
}

#[tokio::test]
async fn cancelled_requests_share_one_redis_read() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };

    // Do not start a registry, because its background connections to Redis would distort this
    // test's count.
    let workers = alone(Some(
        RecordsInRedis::open(&settings_with_long_timeout(redis.url())).expect("a URL"),
    ));
    let mut connection = redis.connection().await;
    let mut accepted = async || -> u64 {
        let info: String = redis::cmd("INFO")
            .arg("stats")
            .query_async(&mut connection)
            .await
            .expect("INFO");
        let line = info
            .lines()
            .find_map(|line| line.strip_prefix("total_connections_received:"))
            .expect("the connection counter");
        line.trim().parse().expect("a number")
    };

    let before = accepted().await;
    for _ in 0..50 {
        // Cancel the request before Redis can respond.
        let _ = tokio::time::timeout(Duration::ZERO, workers.read()).await;
    }
    workers.read().await.expect("read");
    assert_eq!(accepted().await - before, 1);
}

#[tokio::test]
async fn redis_timeout_is_cached_and_reads_recover() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let (registry, _events) =
        Registry::start(settings_with_long_timeout(redis.url())).expect("starts");
    let workers = alone(Some(registry.worker_records()));
    workers.read().await.expect("read");
    redis.freeze();
    until(&workers, "a timeout error", |found| {
        found
            .as_ref()
            .is_err_and(|why| why.contains("did not respond"))
    })
    .await;

    let asked = Instant::now();
    let all = futures::future::join_all((0..50).map(|_| workers.read())).await;
    assert!(all.iter().all(Result::is_err), "{all:?}");
    assert!(
        asked.elapsed() < Duration::from_secs(10),
        "the reads should share one timeout: {:?}",
        asked.elapsed()
    );
    redis.thaw();
    until(&workers, "a successful read", Result::is_ok).await;
}
