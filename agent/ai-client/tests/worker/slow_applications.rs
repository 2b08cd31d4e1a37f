//! Tests applications that are slower than their camera. They receive either every frame late, or
//! recent frames with the skipped ones counted.

use std::time::Duration;

use anyhow::{Context as _, Result};
use mtxfleet_ai_client::{Item, Lag, Stream, StreamConfig};
use mtxfleet_tests::stamped::frame_counter;

use crate::faults::BOUND;
use crate::odd_cameras::{ScriptedCamera, steady};

/// The simulated processing time per frame, which is several frame intervals.
const WORK: Duration = Duration::from_millis(60);

#[tokio::test]
async fn latest_resumes_at_keyframes_and_counts_skipped_frames() -> Result<()> {
    let camera = ScriptedCamera::start(|number, _| steady(number), 1).await?;
    let latest = Some(Duration::from_millis(300));
    let mut stream = Stream::open(StreamConfig {
        latest,
        ..camera.config()
    })
    .await?;
    let mut before = None;
    let mut skipped = 0;
    while skipped < 100 {
        let item = tokio::time::timeout(BOUND, stream.next())
            .await?
            .context("the stream is over")??;
        let Item::Frame(frame) = item else {
            panic!("{item:?}, though nothing is missing")
        };

        let number =
            frame_counter(frame.data.annex_b().context("H.264")?).context("a damaged frame")?;
        if let Some(before) = before {
            assert_eq!(number, before + 1 + frame.skipped, "after {before}");
        }
        assert!(
            frame.skipped == 0 || frame.keyframe,
            "a decoder cannot resume at {number}"
        );

        before = Some(number);
        skipped += frame.skipped;
        tokio::time::sleep(WORK).await;
    }

    let Lag {
        behind,
        skipped: counted,
        ..
    } = stream.lag();
    assert!(
        counted >= skipped && behind.is_zero(),
        "{counted} of {skipped}, {behind:?}"
    );
    Ok(())
}

#[tokio::test]
async fn default_delivers_every_frame_and_reports_lag() -> Result<()> {
    let camera = ScriptedCamera::start(|number, _| steady(number), 1).await?;
    let mut stream = Stream::open(camera.config()).await?;
    let mut lag = stream.watch_lag();
    let mut behind = std::pin::pin!(tokio::time::timeout(
        BOUND,
        lag.wait_for(|lag| !lag.behind.is_zero())
    ));
    let mut before: Option<u64> = None;
    loop {
        tokio::select! {
            behind = &mut behind => {
                assert_eq!(behind.context("no lag was reported")??.skipped, 0);
                return Ok(());
            }
            () = tokio::time::sleep(WORK) => {}
        }

        let item = tokio::time::timeout(BOUND, stream.next())
            .await?
            .context("the stream is over")??;
        let Item::Frame(frame) = item else {
            panic!("{item:?}, though nothing is missing")
        };

        let number =
            frame_counter(frame.data.annex_b().context("H.264")?).context("a damaged frame")?;
        assert!(
            before.is_none_or(|before| number == before + 1),
            "{number} after {before:?}"
        );
        before = Some(number);
    }
}
