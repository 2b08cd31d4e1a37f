//! Tests checkpoint ownership, the journal during Redis outages, and invalid checkpoints.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use mtxfleet_ai_client::{
    CheckpointError, Checkpoints, Error, Frame, Item, Start, Stream, StreamConfig,
};
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_wire::{Checkpoint, RegistryKeys};
use redis::AsyncCommands as _;

use crate::faults::{BOUND, CAMERA, Scene, WORKER};
use crate::redis_and_agent::{Redis, register_node};

fn key() -> String {
    RegistryKeys::new(&"lab".parse().expect("valid")).checkpoint(
        &WORKER.parse().expect("valid"),
        &CAMERA.parse().expect("valid"),
    )
}

fn often() -> Checkpoints {
    Checkpoints {
        every_frames: 5,
        every: Duration::from_millis(200),
        ..Checkpoints::explicit()
    }
}

/// Returns the next frame and the number of gaps before it.
async fn frame(stream: &mut Stream) -> Result<(Frame, usize)> {
    let mut gaps = 0;
    loop {
        match tokio::time::timeout(BOUND, stream.next())
            .await
            .context("no frame")?
        {
            Some(Ok(Item::Frame(frame))) => return Ok((frame, gaps)),
            Some(Ok(Item::Discontinuity(_))) => gaps += 1,
            Some(Err(error)) => return Err(error.into()),
            None => bail!("the stream is over"),
        }
    }
}

/// Processes `frames` frames and returns the RTP timestamp of the last.
async fn work(stream: &mut Stream, frames: usize) -> Result<i64> {
    let mut last = 0;
    for _ in 0..frames {
        let (frame, _) = frame(stream).await?;
        frame.done();
        last = frame.rtp_time;
    }
    Ok(last)
}

fn resumed(stream: &Stream) -> Result<(u64, i64)> {
    match stream.start() {
        Start::Resumed { done, after, .. } => Ok((*done, *after)),
        other => bail!("it did not resume: {other:?}"),
    }
}

#[tokio::test]
async fn second_instance_supersedes_the_first() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: two copies of one worker").await? else {
        return Ok(());
    };
    let Some(server) = Redis::start(&mut scene).await? else {
        return Ok(());
    };

    let mut redis = server.connect().await?;
    register_node(&mut redis).await?;
    let config = StreamConfig {
        redis: Some(server.url.clone()),
        checkpoints: Some(often()),
        ..scene.config.clone()
    };
    let mut first = scene.stream(config.clone()).await?;
    assert_eq!(first.start(), &Start::Live);

    work(&mut first, 30).await?;
    wait_for("a checkpoint", BOUND, async || {
        let found: Option<String> = redis
            .hget(key(), "record")
            .await
            .map_err(|error| error.to_string())?;
        found.map(drop).ok_or_else(|| "none".to_owned())
    })
    .await?;

    let mut second = Stream::open(config.clone()).await?;
    let (done, _) = resumed(&second)?;
    assert!((5..=30).contains(&done), "{done}");

    let ended = async {
        loop {
            match first.next().await {
                Some(Ok(Item::Frame(frame))) => frame.done(),
                Some(Ok(_)) => {}
                Some(Err(error)) => return Some(error),
                None => return None,
            }
        }
    };
    let ended = tokio::time::timeout(BOUND, ended)
        .await
        .context("the first instance kept reading")?;

    assert!(
        matches!(
            ended,
            Some(Error::Checkpoint(CheckpointError::Superseded {
                epoch: 2,
                own: 1,
                ..
            }))
        ),
        "{ended:?}"
    );
    assert!(first.next().await.is_none());

    first.close().await;
    let (next, gaps) = frame(&mut second).await?;
    assert_eq!(
        gaps, 1,
        "without a recording, the missed frames are reported as a gap"
    );

    next.done();
    work(&mut second, 30).await?;
    second.close().await;
    let text: String = redis.hget(key(), "record").await?;
    let record = Checkpoint::read(&text, &WORKER.parse()?, &CAMERA.parse()?)?;
    assert_eq!(
        record.done,
        done + 31,
        "the first instance's later frames are not counted"
    );

    let epoch: u64 = redis.hget(key(), "epoch").await?;
    assert_eq!(epoch, 2);
    Ok(())
}

#[tokio::test]
async fn instance_that_fails_to_open_does_not_take_over() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: a copy with a wrong address").await? else {
        return Ok(());
    };
    let Some(server) = Redis::start(&mut scene).await? else {
        return Ok(());
    };

    register_node(&mut server.connect().await?).await?;
    let config = StreamConfig {
        redis: Some(server.url.clone()),
        checkpoints: Some(often()),
        ..scene.config.clone()
    };
    let mut first = scene.stream(config.clone()).await?;
    work(&mut first, 30).await?;

    let dead_url = format!("rtsp://{}", scene.fleet.addresses.port()?);
    let wrong = StreamConfig {
        url: dead_url,
        open_timeout: Duration::from_secs(1),
        ..config
    };
    let refused = Stream::open(wrong)
        .await
        .err()
        .context("the stream opened at a dead address")?;
    assert!(matches!(refused, Error::NotOpened { .. }), "{refused:?}");

    // The first instance writes checkpoints during this work, so it would notice a takeover.
    work(&mut first, 60).await?;
    first.close().await;
    Ok(())
}

#[tokio::test]
async fn invalid_record_is_an_error_and_is_left_unchanged() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: damaged checkpoints").await? else {
        return Ok(());
    };
    let Some(server) = Redis::start(&mut scene).await? else {
        return Ok(());
    };

    let mut redis = server.connect().await?;
    let config = StreamConfig {
        redis: Some(server.url.clone()),
        checkpoints: Some(often()),
        ..scene.config.clone()
    };
    for (record, expected) in [
        ("{\"schema\":1,\"do", "corrupt"),
        ("{\"schema\":7}", "newer version"),
        ("null", "corrupt"),
    ] {
        let _: () = redis
            .hset_multiple(
                key(),
                &[("epoch", "3"), ("holder", "x"), ("record", record)],
            )
            .await?;
        let error = Stream::open(config.clone())
            .await
            .err()
            .context("it opened")?;
        let mut text = error.to_string();
        text.extend(std::error::Error::source(&error).map(ToString::to_string));

        assert!(
            matches!(error, Error::Checkpoint(CheckpointError::Invalid { .. })),
            "{error:?}"
        );
        assert!(text.contains(expected) && text.contains(&key()), "{text}");

        // The existing claim on the checkpoint is unchanged, so a worker instance that can read the
        // record keeps running.
        let kept: [String; 3] = redis.hmget(key(), &["record", "epoch", "holder"]).await?;
        assert_eq!(kept, [record, "3", "x"]);
        let _: () = redis.del(key()).await?;
    }

    let _: () = redis.set(key(), "text").await?;
    assert!(matches!(
        Stream::open(config.clone()).await,
        Err(Error::Checkpoint(_))
    ));

    let _: () = redis.del(key()).await?;
    let _: () = redis.hset(key(), "epoch", "many").await?;
    assert!(matches!(
        Stream::open(config).await,
        Err(Error::Checkpoint(_))
    ));
    Ok(())
}

#[tokio::test]
async fn journal_covers_a_redis_outage_and_redis_catches_up() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: checkpoints without Redis").await? else {
        return Ok(());
    };
    let Some(mut server) = Redis::start(&mut scene).await? else {
        return Ok(());
    };

    server.process.kill();
    let folder = tempfile::tempdir()?;
    let checkpoints = Checkpoints {
        journal: Some(folder.path().to_owned()),
        ..often()
    };
    let config = StreamConfig {
        redis: Some(server.url.clone()),
        checkpoints: Some(checkpoints),
        ..scene.config.clone()
    };

    let mut first = scene.stream(config.clone()).await?;
    assert!(
        matches!(first.start(), Start::Unknown { .. }),
        "{:?}",
        first.start()
    );

    let last = work(&mut first, 20).await?;
    first.close().await;
    let mut second = Stream::open(config.clone()).await?;
    assert_eq!(resumed(&second)?, (20, last));

    let last = work(&mut second, 20).await?;

    // Redis restarts with no data.
    server.process.restart()?;
    let mut redis = wait_for("Redis", BOUND, async || server.connect().await).await?;
    wait_for("the checkpoint in Redis", BOUND, async || {
        let text: Option<String> = redis
            .hget(key(), "record")
            .await
            .map_err(|error| error.to_string())?;
        let text = text.ok_or("none")?;
        let worker = (
            WORKER.parse().expect("valid"),
            CAMERA.parse().expect("valid"),
        );
        let record =
            Checkpoint::read(&text, &worker.0, &worker.1).map_err(|error| error.to_string())?;
        let at = record.frames.last().map(|frame| frame.time);

        if (record.done, at) == (40, Some(last)) {
            Ok(())
        } else {
            Err(format!("{record:?}"))
        }
    })
    .await?;

    second.close().await;
    let third = Stream::open(config).await?;
    assert_eq!(resumed(&third)?, (40, last));
    third.close().await;
    Ok(())
}

#[tokio::test]
async fn run_without_a_write_does_not_invalidate_the_journal() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: a run without a checkpoint").await? else {
        return Ok(());
    };
    let Some(server) = Redis::start(&mut scene).await? else {
        return Ok(());
    };

    register_node(&mut server.connect().await?).await?;
    let folder = tempfile::tempdir()?;
    let checkpoints = Checkpoints {
        journal: Some(folder.path().to_owned()),
        ..often()
    };
    let config = StreamConfig {
        redis: Some(server.url.clone()),
        checkpoints: Some(checkpoints),
        ..scene.config.clone()
    };
    let mut first = scene.stream(config.clone()).await?;
    let last = work(&mut first, 20).await?;

    first.close().await;
    // Simulate Redis losing the checkpoint.
    let _: () = server.connect().await?.del(key()).await?;
    for _ in 0..3 {
        let life = Stream::open(config.clone()).await?;
        assert_eq!(resumed(&life)?, (20, last));
        drop(life);
    }
    Ok(())
}

#[tokio::test]
async fn newer_instance_wins_if_the_older_started_without_redis() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: a copy that began without Redis").await?
    else {
        return Ok(());
    };
    let Some(mut server) = Redis::start(&mut scene).await? else {
        return Ok(());
    };

    server.process.kill();
    let config = StreamConfig {
        redis: Some(server.url.clone()),
        checkpoints: Some(often()),
        ..scene.config.clone()
    };
    let mut first = scene.stream(config.clone()).await?;
    assert!(
        matches!(first.start(), Start::Unknown { .. }),
        "{:?}",
        first.start()
    );

    server.process.restart()?;
    let mut redis = wait_for("Redis", BOUND, async || server.connect().await).await?;
    register_node(&mut redis).await?;
    let mut second = Stream::open(config).await?;

    // The first worker instance has had no checkpoint to write until now. It may already have
    // claimed the checkpoint when Redis became reachable again.
    let ended = async {
        loop {
            match first.next().await {
                Some(Ok(Item::Frame(frame))) => frame.done(),
                Some(Ok(_)) => {}
                Some(Err(error)) => return Some(error),
                None => return None,
            }
        }
    };

    let ended = tokio::time::timeout(BOUND, ended)
        .await
        .context("the first instance kept reading")?;
    let is_superseded = matches!(ended, Some(Error::Checkpoint(CheckpointError::Superseded { epoch, own, .. })) if own < epoch);
    assert!(is_superseded, "{ended:?}");

    work(&mut second, 30).await?;
    second.close().await;
    let text: String = redis.hget(key(), "record").await?;
    assert_eq!(
        Checkpoint::read(&text, &WORKER.parse()?, &CAMERA.parse()?)?.done,
        30
    );
    Ok(())
}

#[tokio::test]
async fn frames_are_acknowledged_automatically_unless_explicit() -> Result<()> {
    let Some(scene) = Scene::start("worker library: when a frame is done").await? else {
        return Ok(());
    };
    for (explicit, expected) in [(false, 10), (true, 4)] {
        let folder = tempfile::tempdir()?;
        let checkpoints = Checkpoints {
            explicit,
            journal: Some(folder.path().to_owned()),
            ..often()
        };
        let config = StreamConfig {
            checkpoints: Some(checkpoints),
            ..scene.config.clone()
        };
        let mut stream = scene.stream(config.clone()).await?;
        for n in 1..=10 {
            let (frame, _) = frame(&mut stream).await?;
            if explicit && n == 4 {
                frame.done();
            }
        }

        stream.close().await;
        let again = Stream::open(config).await?;
        assert_eq!(resumed(&again)?.0, expected, "explicit: {explicit}");
        again.close().await;
    }

    Ok(())
}

#[tokio::test]
async fn checkpoint_is_written_by_frame_count_or_interval() -> Result<()> {
    let Some(scene) = Scene::start("worker library: when checkpoints are written").await? else {
        return Ok(());
    };
    let never = Duration::from_secs(3600);
    let soon = Duration::from_millis(200);
    for (every_frames, every, frames) in [(10, never, 10), (u64::MAX, soon, 3)] {
        let folder = tempfile::tempdir()?;
        let journal = Some(folder.path().to_owned());
        let checkpoints = Checkpoints {
            every_frames,
            every,
            journal,
            ..Checkpoints::explicit()
        };
        let config = StreamConfig {
            checkpoints: Some(checkpoints),
            ..scene.config.clone()
        };
        let mut stream = scene.stream(config).await?;

        work(&mut stream, frames).await?;
        wait_for("the journal", BOUND, async || -> Result<()> {
            let file = std::fs::read_dir(folder.path())?.next().context("none")??;
            let page: serde_json::Value = serde_json::from_slice(&std::fs::read(file.path())?)?;
            let done = page["checkpoint"]["done"].as_u64();
            anyhow::ensure!(done == Some(frames as u64), "{page}");
            Ok(())
        })
        .await?;
        stream.close().await;
    }

    Ok(())
}
