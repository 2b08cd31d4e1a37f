//! The polling loop that samples MediaMTX. The node sets the pace, which is faster during a drain.

use std::sync::Arc;
use std::time::Duration;

use mtxfleet_node::effect::Pace;
use mtxfleet_node::server::sample::{Protocol, ServerProblem, ServerSample};
use mtxfleet_sys::clock::Clock;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

use super::MediaMtx;

/// The poll interval during a drain.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the session counts are checked between full polls.
const COUNT_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// For every this many paths, one regular poll is skipped between two polls. This saves CPU,
/// because polling a thousand paths takes 10 ms of CPU time.
const PATHS_PER_SKIPPED_POLL: usize = 200;
const MAX_SKIPPED_POLLS: usize = 2;
/// The maximum interval between polls. A node's metrics count as stale after 10 s, and three
/// intervals must fit into that time.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Polls MediaMTX until the receiver of `samples` is dropped. Run this in its own task, so that a
/// hung MediaMTX blocks nothing else.
///
/// While `check_counts` returns true, a change in the session counts triggers an immediate poll.
/// Autoscaling depends on that quick reaction, and so do the viewers of a camera that has just
/// disconnected.
pub async fn poll_server(
    mediamtx: Arc<MediaMtx>,
    clock: Clock,
    every: Duration,
    check_counts: impl Fn() -> bool,
    mut pace: watch::Receiver<Pace>,
    samples: mpsc::Sender<Result<ServerSample, ServerProblem>>,
) {
    let mut starts = mediamtx.starts.subscribe();
    // Another caller may already have polled MediaMTX, in which case its start was signalled before
    // this subscription. Treat MediaMTX as newly started anyway.
    starts.mark_changed();
    let mut last_count = 0;

    loop {
        let every = match *pace.borrow_and_update() {
            Pace::Normal => every.min(MAX_POLL_INTERVAL),
            Pace::Fast => DRAIN_POLL_INTERVAL.min(every),
        };
        let mut interval = tokio::time::interval(every);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut again = false;
        let mut polls_to_skip = 0;
        loop {
            tokio::select! {
                changed = pace.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => return,
                },
                _ = interval.tick() => {
                    if polls_to_skip > 0 && every > DRAIN_POLL_INTERVAL {
                        polls_to_skip -= 1;
                        continue;
                    }
                }
                () = wait_for_count_change(&mediamtx, &clock, again), if check_counts() => {
                    interval.reset();
                }
            }

            let sample = mediamtx.sample(&clock).await;
            // A new session takes a moment to start reading, which does not change the count. Poll
            // again soon after any poll that found a change, including a regular one.
            let count = sample.as_ref().map_or(last_count, checked_sessions);
            again = std::mem::replace(&mut last_count, count) != count;
            polls_to_skip = sample.as_ref().map_or(0, |seen| {
                (seen.paths.len() / PATHS_PER_SKIPPED_POLL).min(MAX_SKIPPED_POLLS)
            });

            let responded = sample.is_ok();
            if samples.send(sample).await.is_err() {
                return;
            }

            if responded && starts.has_changed().unwrap_or(false) {
                starts.mark_unchanged();
                let mediamtx = Arc::clone(&mediamtx);
                // Restore the paths in a separate task, so that polling continues.
                tokio::spawn(async move {
                    if let Err(ServerProblem::Unreachable(_)) = mediamtx.restore_paths().await {
                        mediamtx.starts.send_modify(|_| ());
                    }
                });
            }
        }
    }
}

/// Counts the sessions that [`MediaMtx::session_count_changed`] follows.
fn checked_sessions(sample: &ServerSample) -> usize {
    let sessions = sample.sessions.iter();
    sessions.filter(|it| it.protocol != Protocol::Hls).count()
}

async fn wait_for_count_change(mediamtx: &MediaMtx, clock: &Clock, force: bool) {
    loop {
        tokio::time::sleep(COUNT_CHECK_INTERVAL).await;
        if force || mediamtx.session_count_changed(clock).await {
            return;
        }
    }
}
