//! A look at MediaMTX, again and again, at the pace that the node sets.

use std::sync::Arc;
use std::time::Duration;

use mtxfleet_node::effect::Pace;
use mtxfleet_node::server::sample::{ServerProblem, ServerSample};
use mtxfleet_sys::clock::Clock;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

use super::MediaMtx;

/// A look during a drain.
const BRISK_LOOK: Duration = Duration::from_millis(200);
/// Between two looks: how many sessions there are.
const GLANCE_EVERY: Duration = Duration::from_millis(250);

/// For so many paths one regular look is left out: a look at a thousand takes a hundredth of a core's second.
const MANY_PATHS: usize = 200;
const LEFT_OUT_AT_MOST: usize = 2;
/// Figures count for 10 s, so three looks have to fit into that.
const SELDOM: Duration = Duration::from_secs(3);

/// Looks until nobody takes what is seen. It wants a task of its own: a server that hangs holds nobody up. With `glances`,
/// whoever comes or goes between two looks is seen at once: a fleet that sizes itself needs that, and whoever watches a camera that
/// has just hung up.
pub async fn look_at_server(
    mediamtx: Arc<MediaMtx>,
    clock: Clock,
    every: Duration,
    glances: impl Fn() -> bool,
    mut pace: watch::Receiver<Pace>,
    looks: mpsc::Sender<Result<ServerSample, ServerProblem>>,
) {
    let mut starts = mediamtx.starts.subscribe();
    // Somebody else may have looked before.
    starts.mark_changed();
    loop {
        let every = match *pace.borrow_and_update() {
            Pace::Calm => every.min(SELDOM),
            Pace::Brisk => BRISK_LOOK.min(every),
        };
        let mut interval = tokio::time::interval(every);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A session that has just been opened does not read yet: a moment later it does.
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
                // Looks go on meanwhile.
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
