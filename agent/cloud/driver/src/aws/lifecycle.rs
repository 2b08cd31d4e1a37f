//! Polls the instance metadata service for lifecycle changes: warm pool, standby, protection and
//! termination notices.

use std::time::Duration;

use mtxfleet_aws::{Aws, InstanceLifecycle, LifecyclePoller, MetadataError};
use mtxfleet_leader::lifecycle::{Hook, HookResponse};
use mtxfleet_node::event::Event;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::UnixMillis;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The poll interval. A spot notice gives only two minutes, and a poll is just six small local
/// requests.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The poll interval while the instance is in a warm pool.
const WARM_POOL_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for an Auto Scaling group to list this instance, if the instance may not belong
/// to any group.
///
/// An instance outside a group is never listed, and may lack the permission to ask. A short wait is
/// enough, because a group lists its instances before they boot.
const GROUP_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often tags are fetched from the API if the metadata does not include them.
const TAG_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The assumed time until termination if the group has no lifecycle hook. AWS stops the instance
/// within seconds of its removal from the load balancers.
const WITHOUT_HOOK: Duration = Duration::from_secs(30);

/// The kind of the last logged error, used to avoid repeating it.
#[derive(Debug, Default)]
struct LastLoggedError(Option<std::mem::Discriminant<MetadataError>>);

impl LastLoggedError {
    /// Returns true if this is a different kind of error. Messages are not compared, because a
    /// connection can fail in varying ways.
    fn is_new(&mut self, error: &MetadataError) -> bool {
        let kind = std::mem::discriminant(error);
        self.0.replace(kind) != Some(kind)
    }
}

/// Retries until the request succeeds, and logs each kind of error once.
pub(super) async fn retry_forever<T>(ask: impl AsyncFn() -> Result<T, MetadataError>) -> T {
    let mut last_logged = LastLoggedError::default();
    loop {
        match ask().await {
            Ok(answer) => return answer,
            Err(error) if last_logged.is_new(&error) => {
                tracing::error!(%error, "cannot read the instance metadata; this node stays out of service until it \
                     can");
            }
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Retries for a limited time, for interactive commands. The metadata service may not be ready
/// early in boot.
pub(super) async fn retry_for<T>(
    timeout: Duration,
    ask: impl AsyncFn() -> Result<T, MetadataError>,
) -> Result<T, MetadataError> {
    let until = Instant::now() + timeout;
    loop {
        match ask().await {
            Err(_) if Instant::now() < until => tokio::time::sleep(timeout / 10).await,
            answer => return answer,
        }
    }
}

/// Waits until the instance leaves the warm pool. Meanwhile it completes the pool's lifecycle
/// hooks, but does not join the fleet.
pub(super) async fn leave_warm_pool(aws: &Aws) {
    let mut answered = None;
    let mut is_logged = false;
    let began = Instant::now();
    let may_be_alone = aws.settings().machine.group.is_none();
    loop {
        let lifecycle =
            retry_forever(async || InstanceLifecycle::fetch(aws.metadata()).await).await;
        let is_warm = match lifecycle.is_new && !lifecycle.is_warm {
            true => aws.is_in_warm_pool().await,
            false => Ok(lifecycle.is_warm),
        };
        let hook = if lifecycle.is_terminating {
            Hook::Terminate
        } else {
            Hook::Launch
        };
        match &is_warm {
            Ok(false) => return,
            Ok(true) if answered == Some(hook) => {}
            Ok(true) => match aws.answer_in_warm_pool(hook).await {
                Ok(HookResponse::Over) => {
                    tracing::info!(
                        "this instance is in a warm pool, and joins the fleet when it leaves \
                         the pool"
                    );
                    answered = Some(hook);
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot answer the warm pool's lifecycle hook; retrying")
                }
            },
            Err(_) if may_be_alone && began.elapsed() >= GROUP_LOOKUP_TIMEOUT => return,
            // Do not join the fleet yet. If the instance turns out to be in the warm pool, AWS
            // would stop it while it serves clients.
            Err(error) if !is_logged => {
                tracing::warn!(%error, "cannot determine whether this instance is in a warm pool; waiting before \
                     joining the fleet");
                is_logged = true;
            }
            Err(_) => {}
        }

        tokio::time::sleep(if is_warm == Ok(true) {
            WARM_POOL_INTERVAL
        } else {
            POLL_INTERVAL
        })
        .await;
    }
}

/// Polls the API for the instance's protection tag. This is used if the metadata does not include
/// tags.
pub(super) async fn follow_tags(aws: Aws, events: mpsc::Sender<Event>) {
    let mut is_protected = false;
    let mut is_logged = false;
    while !events.is_closed() {
        match aws.is_tagged_protected().await {
            Ok(protected) if protected != is_protected => {
                is_protected = protected;
                _ = events.send(Event::ProtectRequested { protected }).await;
            }
            Err(error) if !is_logged => {
                is_logged = true;
                tracing::info!(%error, "cannot read this instance's tags, so they cannot protect the node; use \
                     `mtxfleet protect` instead");
            }
            Ok(_) | Err(_) => {}
        }

        tokio::time::sleep(TAG_POLL_INTERVAL).await;
    }
}

/// Polls the metadata and sends lifecycle events until the agent stops.
pub(super) async fn follow(aws: Aws, events: mpsc::Sender<Event>) {
    let mut metadata_state = LifecyclePoller::default();
    let mut last_notice = None;
    let mut is_protected = false;
    let mut is_complete = true;
    let mut is_in_standby = None;

    // `ends_by` is set once the Auto Scaling group starts terminating the instance. The inner value
    // is the termination deadline, or `None` if a lifecycle hook delays the termination.
    let mut ends_by: Option<Option<UnixMillis>> = None;
    while !events.is_closed() {
        let asked = metadata_state.poll(aws.metadata()).await;
        // If part of the metadata is unavailable, keep the previous values.
        let failed = asked
            .as_ref()
            .map_or_else(Some, |lifecycle| lifecycle.failed.as_ref());
        if let Some(error) = failed.filter(|_| is_complete) {
            tracing::warn!(%error, "cannot read all instance metadata; a termination notice may be missed");
        }

        is_complete = failed.is_none();
        if let Ok(lifecycle) = asked {
            let notice = lifecycle.termination_notice(ends_by.flatten());
            if last_notice.as_ref() != Some(&notice) {
                if let Some(notice) = &notice {
                    tracing::warn!(
                        why = notice.why,
                        "this instance is about to be terminated; draining the node"
                    );
                }
                last_notice = Some(notice.clone());
                _ = events.send(Event::TerminationNotice(notice)).await;
            }

            let is_settled = !lifecycle.is_new && !lifecycle.is_terminating;
            if is_settled
                && is_in_standby.replace(lifecycle.is_in_standby) != Some(lifecycle.is_in_standby)
            {
                _ = events.send(Event::Standby(lifecycle.is_in_standby)).await;
            }
            if lifecycle.is_protected != is_protected {
                is_protected = lifecycle.is_protected;
                _ = events
                    .send(Event::ProtectRequested {
                        protected: is_protected,
                    })
                    .await;
            }

            // Call the AWS API only after the termination notice has been sent to the node, so that
            // a slow API does not delay the drain.
            if lifecycle.is_terminating && ends_by.is_none() {
                let now = Clock::wall();
                let gone = UnixMillis(now.0 + WITHOUT_HOOK.as_millis() as u64);
                ends_by = aws
                    .has_termination_hook()
                    .await
                    .ok()
                    .map(|is_held| (!is_held).then_some(gone));
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_metadata_error_is_logged_once() {
        let mut last_logged = LastLoggedError::default();
        let unreachable = |why: &str| MetadataError::Unreachable(why.to_owned());
        let errors = [
            unreachable("refused"),
            unreachable("timed out"),
            MetadataError::Off,
            MetadataError::Off,
            unreachable("refused"),
        ];
        assert_eq!(
            errors.map(|error| last_logged.is_new(&error)),
            [true, false, true, false, true]
        );
    }
}
