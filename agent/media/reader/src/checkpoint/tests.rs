//! Tests checkpoint claims and records against a real Redis that loses its data, and the timing of
//! writes.

use super::*;
use crate::shared_redis::tests::{settings, start_redis};
use crate::{Codec, StreamConfig};

fn record(settings: &CheckedConfig, done: u64) -> String {
    let checkpoint = Checkpoint {
        schema: CHECKPOINT_SCHEMA,
        worker: settings.worker.clone(),
        stream: settings.stream.clone(),
        encoding: "h264".to_owned(),
        clock_rate: 90_000,
        done,
        frames: vec![CheckpointFrame {
            hash: 1,
            time: 2,
            wall_us: 3,
        }],
        updated: UnixMillis(4),
    };

    serde_json::to_string(&checkpoint).expect("JSON")
}

/// Flushes Redis and then registers one node, as an agent would.
async fn lose(redis: &mut redis::aio::MultiplexedConnection, settings: &CheckedConfig) {
    let mut commands = redis::pipe();
    commands
        .cmd("FLUSHALL")
        .ignore()
        .hset(settings.keys.nodes(), "a", "{}")
        .ignore();
    commands.exec_async(redis).await.expect("done");
}

#[tokio::test]
async fn newest_instance_wins_after_redis_loses_its_data() {
    let Some((redis, _folder)) =
        start_redis("checkpoints of two copies in a Redis that loses them").await
    else {
        return;
    };

    let mut other = redis.connect().await.expect("it answers");
    let settings = settings("cam1", &redis);
    let open = async || {
        let mut store = Store::open(&settings, Checkpoints::default())
            .await
            .expect("opened")
            .0;
        assert_eq!(store.take().await.expect("answered"), None);
        store
    };
    let mut lose = async || lose(&mut other, &settings).await;
    lose().await;
    open().await;

    let mut old = open().await;
    assert_eq!(
        old.write(&record(&settings, 7)).await.expect("answered"),
        None
    );

    lose().await;
    old.began -= Duration::from_secs(60);
    let mut new = open().await;
    assert_eq!((old.epoch, new.epoch), (2, 1));
    assert_eq!(
        old.write(&record(&settings, 8)).await.expect("answered"),
        Some(1),
        "the newer instance supersedes the older"
    );
    assert_eq!(
        new.write(&record(&settings, 1)).await.expect("answered"),
        None
    );

    // When a worker instance claims the checkpoint again after Redis has lost its data, the claim
    // includes the instance's start time. The instance therefore also wins against an older
    // instance that has not claimed the checkpoint yet.
    lose().await;
    assert_eq!(
        new.write(&record(&settings, 2)).await.expect("answered"),
        None
    );

    old.epoch = 0;
    assert_eq!(
        old.write(&record(&settings, 9)).await.expect("answered"),
        Some(1)
    );

    // If the older worker instance writes first after the data loss, the newer instance takes the
    // checkpoint back.
    lose().await;
    old.epoch = 1;
    assert_eq!(
        old.write(&record(&settings, 9)).await.expect("answered"),
        None
    );
    assert_eq!(
        new.write(&record(&settings, 3)).await.expect("answered"),
        None
    );
    assert_eq!(
        old.write(&record(&settings, 9)).await.expect("answered"),
        Some(1)
    );
}

#[tokio::test]
async fn restart_claims_the_checkpoint_after_redis_clock_goes_back() {
    let Some((redis, _folder)) = start_redis("checkpoints in a Redis whose clock went back").await
    else {
        return;
    };

    let mut other = redis.connect().await.expect("it answers");
    let settings = settings("cam1", &redis);
    lose(&mut other, &settings).await;
    let mut first = Store::open(&settings, Checkpoints::default())
        .await
        .expect("opened")
        .0;
    assert_eq!(
        first.write(&record(&settings, 7)).await.expect("answered"),
        None
    );

    let key = settings.keys.checkpoint(&settings.worker, &settings.stream);
    redis::cmd("HINCRBY")
        .arg(&key)
        .arg("began")
        .arg(3_600_000)
        .exec_async(&mut other)
        .await
        .expect("an hour ahead");

    let mut second = Store::open(&settings, Checkpoints::default())
        .await
        .expect("opened")
        .0;
    assert_eq!(second.take().await.expect("answered"), None);
    assert_eq!(second.epoch, 2);
}

#[tokio::test]
async fn start_is_unknown_if_redis_may_have_lost_the_checkpoint() {
    let Some((redis, _folder)) = start_redis("checkpoints that Redis may have lost").await else {
        return;
    };
    let mut other = redis.connect().await.expect("it answers");
    let settings = settings("cam1", &redis);
    let start = async || {
        Store::open(&settings, Checkpoints::default())
            .await
            .expect("opened")
            .1
    };
    lose(&mut other, &settings).await;

    assert_eq!(start().await, Start::Live);
    redis::cmd("SET")
        .arg(settings.keys.emptied())
        .arg(1)
        .exec_async(&mut other)
        .await
        .expect("SET");

    let lost = start().await;
    assert!(
        matches!(&lost, Start::Unknown { why } if why.contains("lost all its data")),
        "{lost:?}"
    );

    let mut store = Store::open(&settings, Checkpoints::default())
        .await
        .expect("opened")
        .0;
    assert_eq!(
        store.write(&record(&settings, 7)).await.expect("answered"),
        None
    );
    assert!(matches!(start().await, Start::Resumed { done: 7, .. }));
}

#[tokio::test]
async fn data_loss_is_detected_before_agents_reconnect() {
    let Some((redis, _folder)) = start_redis("checkpoints in a Redis that was just emptied").await
    else {
        return;
    };

    let mut other = redis.connect().await.expect("it answers");
    let settings = settings("cam1", &redis);
    let agent = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let mut commands = redis::pipe();
        commands
            .atomic()
            .set(settings.keys.emptied(), 1)
            .ignore()
            .hset(settings.keys.nodes(), "a", "{}")
            .ignore();
        commands.exec_async(&mut other).await.expect("done");
    };

    let (opened, ()) = tokio::join!(Store::open(&settings, Checkpoints::default()), agent);
    let start = opened.expect("opened").1;
    assert!(matches!(&start, Start::Unknown { .. }), "{start:?}");
}

/// This test relies on Tokio's paused clock not advancing while the journal file is being written.
#[tokio::test(start_paused = true)]
async fn frames_processed_during_a_write_are_written_next() {
    let folder = tempfile::tempdir().expect("a folder");
    let rules = Checkpoints {
        every_frames: 1,
        journal: Some(folder.path().to_owned()),
        ..Checkpoints::explicit()
    };
    let settings =
        CheckedConfig::try_from(StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab"))
            .expect("valid");
    let (store, _, resuming) = Store::open(&settings, rules).await.expect("opened");
    let journal = store.journal.clone().expect("it has one");
    let track = Track {
        media: "video".to_owned(),
        encoding: "h264".to_owned(),
        codec: Codec::H264,
        clock_rate: 90_000,
        parameter_sets: bytes::Bytes::new(),
        payload_type: 96,
        rtpmap: None,
        fmtp: None,
    };

    let (_stop, stopped) = watch::channel(());
    tokio::spawn(store.run(track, stopped));
    for time in 0..2 {
        resuming
            .ledger
            .note(DeliveredFrame {
                hash: 1,
                time,
                wall: Duration::ZERO,
            })
            .done();
        // Let the write start.
        tokio::task::yield_now().await;
    }

    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(
        journal
            .read()
            .expect("readable")
            .map(|page| page.checkpoint.done),
        Some(2)
    );
}
