//! A minimal worker. It reads one camera until interrupted, counts video frames, and prints gaps
//! and moves.
//!
//! ```sh
//! cargo run --example worker -- rtsp://live.example:9554 cam1 anpr-1 berlin redis://redis.example:6379
//! ```
//! Drain the node that it reads from to see the leg change while frames continue to arrive.

use mtxfleet_ai_client::{Item, Stream, StreamConfig};
use tracing_subscriber::EnvFilter;

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let filter = EnvFilter::builder()
        .with_default_directive(tracing::Level::WARN.into())
        .from_env_lossy();
    tracing_subscriber::fmt().with_env_filter(filter).init();

    let mut args = std::env::args().skip(1);
    let (Some(url), Some(camera), Some(worker), Some(cluster)) =
        (args.next(), args.next(), args.next(), args.next())
    else {
        anyhow::bail!("usage: worker URL CAMERA WORKER CLUSTER [REDIS]");
    };

    let config = StreamConfig {
        redis: args.next(),
        ..StreamConfig::new(camera, worker, url, cluster)
    };
    let mut frames = Stream::open(config).await?;
    frames.tracks().iter().for_each(|track| println!("{track}"));

    let mut status = frames.watch();
    let mut leg = None;
    let mut video_frames = 0_u64;
    let mut bytes = 0;
    loop {
        tokio::select! {
            item = frames.next() => match item.transpose()? {
                Some(Item::Frame(frame)) => {
                    video_frames += u64::from(frame.track == 0);
                    bytes += frame.data.len();
                    if frame.track == 0 && video_frames.is_multiple_of(100) {
                        println!("{video_frames} frames, {bytes} bytes; now at {:?}", frame.wall);
                    }
                }
                Some(Item::Discontinuity(gap)) => println!("a gap: {gap:?}"),
                None => break,
            },
            Ok(()) = status.changed() => {
                let now = status.borrow_and_update().leg.clone();
                if now != leg {
                    println!("reading through {now:?}");
                    leg = now;
                }
            }
            _ = tokio::signal::ctrl_c() => break,
        }
    }

    println!("{:?}", frames.close().await);
    Ok(())
}
