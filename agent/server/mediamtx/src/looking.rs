//! The polling loop that samples MediaMTX. The node sets the pace, which is faster during a drain.

use std::sync::Arc;
use std::time::Duration;

use mtxfleet_node::effect::Pace;
use mtxfleet_node::server::sample::{ServerProblem, ServerSample};
use mtxfleet_sys::clock::Clock;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

use super::MediaMtx;

/// The poll interval during a drain.
const BRISK_LOOK: Duration = Duration::from_millis(200);
/// How often the session counts are checked between full polls.
const GLANCE_EVERY: Duration = Duration::from_millis(250);

/// One regular poll is skipped for every this many paths. Polling a thousand paths takes 10 ms of CPU time.
const MANY_PATHS: usize = 200;
const LEFT_OUT_AT_MOST: usize = 2;
/// Metrics expire after 10 s, so three intervals must fit into that time.
const SELDOM: Duration = Duration::from_secs(3);

/// Polls MediaMTX until the receiver of `samples` is dropped. Run this in its own task, so that a hung server blocks
/// nothing else. While `check_counts` returns true, a change in the session counts triggers an immediate poll.
/// Autoscaling needs that, and so do the viewers of a camera that has just disconnected.
pub async fn look_at_server(
    mediamtx: Arc<MediaMtx>,
    clock: Clock,
    every: Duration,
    glances: impl Fn() -> bool,
    mut pace: watch::Receiver<Pace>,
    looks: mpsc::Sender<Result<ServerSample, ServerProblem>>,
) {
    let mut starts = mediamtx.starts.subscribe();
    // Another caller may already have polled, so treat the server as newly started.
    starts.mark_changed();
    loop {
        let every = match *pace.borrow_and_update() {
            Pace::Calm => every.min(SELDOM),
            Pace::Brisk => BRISK_LOOK.min(every),
        };
        let mut interval = tokio::time::interval(every);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Poll twice after a count change, because a new session takes a moment to start reading.
        let mut again = false;
        let mut left_out = 0;
        loop {
            tokio::select! {
                changed = pace.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => return,
                },
                _ = interval.tick() => {
                    if left_out > 0 && every > BRISK_LOOK {
                        left_out -= 1;
                        continue;
                    }
                    again = false;
                }
                () = somebody_comes_or_goes(&mediamtx, &clock, again), if glances() => {
                    interval.reset();
                    again = !again;
                }
            }
            let look = mediamtx.sample(&clock).await;
            left_out = look.as_ref().map_or(0, |seen| (seen.paths.len() / MANY_PATHS).min(LEFT_OUT_AT_MOST));
            let answers = look.is_ok();
            if looks.send(look).await.is_err() {
                return;
            }
            if answers && starts.has_changed().unwrap_or(false) {
                starts.mark_unchanged();
                let mediamtx = Arc::clone(&mediamtx);
                // Restore the paths in a separate task, so that polling continues.
                tokio::spawn(async move {
                    if let Err(ServerProblem::Away(_)) = mediamtx.put_paths_right().await {
                        mediamtx.starts.send_modify(|_| ());
                    }
                });
            }
        }
    }
}

async fn somebody_comes_or_goes(mediamtx: &MediaMtx, clock: &Clock, surely: bool) {
    loop {
        tokio::time::sleep(GLANCE_EVERY).await;
        if surely || mediamtx.glance(clock).await {
            return;
        }
    }
}
