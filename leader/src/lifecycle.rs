//! Responds to the cloud group's lifecycle hooks for this node's own machine, at launch and at
//! termination.
//!
//! ```text
//!  launch   Wait, Wait .. until MediaMTX serves and a peer is reached ---> Continue: load balancers add it
//!                      .. or not by the boot deadline -------------------> Abandon: terminated and replaced
//!  end      Wait, Wait .. while the node drains -------------------------> Continue: the machine is terminated
//! ```
//! Each action is repeated until the group accepts it or shows that the hook is complete. A
//! response can be lost, and a hook opens only after the group has waited for its load balancers.
//! Only the drain is saved to disk, so a restarted agent resumes from the drain's state.

use std::time::Duration;

use mtxfleet_wire::{Backoff, Mono, NodeState, UnixMillis};

use crate::cloud::{CALL_TIMEOUT, CloudError};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    Launch,
    Terminate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookAction {
    /// Sends a heartbeat, which makes the cloud group wait at the lifecycle hook for another
    /// timeout period.
    Wait,
    Continue,
    /// Fails the launch. The group terminates the machine and launches another.
    Abandon,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HookRequest {
    /// The request number, which is returned with the response so that the two can be matched.
    pub number: u64,
    pub hook: Hook,
    pub action: HookAction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookResponse {
    /// The cloud group has not started waiting at this lifecycle hook yet.
    NotYet,
    /// The cloud group is waiting at the lifecycle hook, and stops waiting if it receives no
    /// heartbeat within this time.
    Waits(Duration),
    /// The hook is complete or does not exist.
    Over,
}

/// Notice that the cloud will terminate this machine, regardless of the fleet's plans.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TerminationNotice {
    pub why: String,
    /// The latest time at which the machine will be terminated, if known.
    pub by: Option<UnixMillis>,
    /// Whether the group is already terminating the instance, so that the node does not have to
    /// request it.
    pub by_group: bool,
}

/// The state of this node that determines how it answers the cloud's lifecycle hooks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeReadiness {
    pub state: NodeState,
    /// Whether MediaMTX is serving and the node has contact with the fleet.
    pub is_ready: bool,
    /// How long the node has to become ready, measured from the agent's start.
    pub boot_deadline: Duration,
}

/// The retry delay when the cloud group has not started waiting at a lifecycle hook yet.
const NOT_OPEN_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The number of heartbeats per hook timeout. If one is lost, the next still arrives in time.
const HEARTBEATS_PER_TIMEOUT: u32 = 3;
/// The maximum backoff after a failed or throttled call. It is short because a hook's timeout can
/// be as low as 30 s.
const MAX_BACKOFF: Duration = Duration::from_secs(3);
/// If the machine is still running this long after its termination lifecycle hook was completed,
/// the node tells the cloud again to continue.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// The state of this machine's lifecycle hooks. It sends nothing until [`Lifecycle::update`] is
/// first called, which happens only on clouds that have hooks.
#[derive(Debug, Default)]
pub struct Lifecycle {
    started: Option<Mono>,
    termination_notice: Option<TerminationNotice>,
    /// The termination deadline that was last passed to the current drain. It is kept to detect
    /// when the cloud announces an earlier one.
    drain_deadline: Option<UnixMillis>,
    request_count: u64,
    in_flight: Option<(HookRequest, Mono)>,
    /// The last lifecycle action sent to the cloud group, with its hook. The action is not repeated
    /// before the time in `next`.
    last_sent: Option<(Hook, HookAction)>,
    next: Mono,
    failures: u32,
    launched: bool,
}

impl Lifecycle {
    /// Updates the termination notice. Call this once at startup and whenever the notice changes.
    pub fn update(&mut self, now: Mono, termination_notice: Option<TerminationNotice>) {
        self.started.get_or_insert(now);
        self.termination_notice = termination_notice;
    }

    pub const fn termination_notice(&self) -> Option<&TerminationNotice> {
        self.termination_notice.as_ref()
    }

    /// Returns the reason and the time limit for a drain, if the cloud's termination notice
    /// requires a new drain or an earlier deadline for the current one. A time limit of `None`
    /// means that there is no deadline.
    pub fn drain_update(
        &mut self,
        wall: UnixMillis,
        state: NodeState,
    ) -> Option<(String, Option<Duration>)> {
        let termination_notice = self.termination_notice.as_ref()?;
        let is_sooner = termination_notice
            .by
            .is_some_and(|by| self.drain_deadline.is_none_or(|known| by < known));
        let changed = state == NodeState::Active || state == NodeState::Draining && is_sooner;

        // Remember the deadline only while the node is draining, so that it is passed on again
        // otherwise. An active node may have to wait for its drain to start, and a drained node may
        // drain again.
        self.drain_deadline = termination_notice
            .by
            .filter(|_| state == NodeState::Draining);
        changed.then(|| {
            (
                termination_notice.why.clone(),
                termination_notice.by.map(|by| by.since(wall)),
            )
        })
    }

    /// Returns the hook action to send now, if any.
    pub fn tick(&mut self, now: Mono, readiness: NodeReadiness) -> Option<HookRequest> {
        if self
            .in_flight
            .as_ref()
            .is_some_and(|(_, at)| now.since(*at) > CALL_TIMEOUT * 2)
        {
            self.in_flight = None;
        }

        let (hook, action) = self.due(now, readiness)?;
        let changed = self.last_sent != Some((hook, action));
        if self.in_flight.is_some() || now < self.next && !changed {
            return None;
        }

        self.request_count += 1;
        let request = HookRequest {
            number: self.request_count,
            hook,
            action,
        };
        self.in_flight = Some((request.clone(), now));
        self.last_sent = Some((hook, action));
        Some(request)
    }

    fn due(&self, now: Mono, readiness: NodeReadiness) -> Option<(Hook, HookAction)> {
        let started = self.started?;
        if self
            .termination_notice
            .as_ref()
            .is_some_and(|termination_notice| termination_notice.by_group)
        {
            let is_drained = readiness.state == NodeState::Offline;
            return Some((
                Hook::Terminate,
                if is_drained {
                    HookAction::Continue
                } else {
                    HookAction::Wait
                },
            ));
        }

        let action = match readiness.is_ready {
            true => HookAction::Continue,
            false if now.since(started) >= readiness.boot_deadline => HookAction::Abandon,
            false => HookAction::Wait,
        };
        (!self.launched).then_some((Hook::Launch, action))
    }

    pub fn answered(&mut self, now: Mono, number: u64, answer: &Result<HookResponse, CloudError>) {
        let Some((request, _)) = self
            .in_flight
            .take_if(|(request, _)| request.number == number)
        else {
            return;
        };

        let pause = match answer {
            Ok(HookResponse::NotYet) => NOT_OPEN_RETRY_DELAY,
            Ok(HookResponse::Waits(timeout)) => *timeout / HEARTBEATS_PER_TIMEOUT,
            Ok(HookResponse::Over) => {
                self.launched |= request.hook == Hook::Launch;
                REPEAT_AFTER
            }
            Err(_) => Backoff::new(Duration::from_secs(1), MAX_BACKOFF).after(self.failures),
        };
        self.failures = if answer.is_err() {
            self.failures.saturating_add(1)
        } else {
            0
        };
        self.next = now + pause;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Mono {
        Mono(Duration::from_secs(seconds))
    }

    const BOOTING: NodeReadiness = NodeReadiness {
        state: NodeState::Active,
        is_ready: false,
        boot_deadline: Duration::from_secs(600),
    };
    const READY: NodeReadiness = NodeReadiness {
        is_ready: true,
        ..BOOTING
    };
    const DRAINING: NodeReadiness = NodeReadiness {
        state: NodeState::Draining,
        ..READY
    };
    const DRAINED: NodeReadiness = NodeReadiness {
        state: NodeState::Offline,
        ..READY
    };

    fn terminated_by_group(by: Option<UnixMillis>) -> Option<TerminationNotice> {
        Some(TerminationNotice {
            why: "its group ends it".into(),
            by,
            by_group: true,
        })
    }

    /// Runs one tick at `now`, responds to the resulting lifecycle request with `answer`, and
    /// returns the action that was requested.
    fn exchange(
        lifecycle: &mut Lifecycle,
        now: Mono,
        readiness: NodeReadiness,
        answer: Result<HookResponse, CloudError>,
    ) -> Option<(Hook, HookAction)> {
        let request = lifecycle.tick(now, readiness)?;
        lifecycle.answered(now, request.number, &answer);
        Some((request.hook, request.action))
    }

    #[test]
    fn nothing_is_sent_without_hooks() {
        assert_eq!(Lifecycle::default().tick(at(1), READY), None);
    }

    #[test]
    fn launch_sends_heartbeats_and_completes_once_when_ready() {
        let mut lifecycle = Lifecycle::default();
        lifecycle.update(at(0), None);
        let waits = Ok(HookResponse::Waits(Duration::from_secs(30)));
        assert_eq!(
            exchange(&mut lifecycle, at(0), BOOTING, Ok(HookResponse::NotYet)),
            Some((Hook::Launch, HookAction::Wait))
        );
        assert_eq!(
            exchange(&mut lifecycle, at(4), BOOTING, waits.clone()),
            None
        );
        assert_eq!(
            exchange(&mut lifecycle, at(5), BOOTING, waits.clone()),
            Some((Hook::Launch, HookAction::Wait))
        );
        assert_eq!(
            exchange(&mut lifecycle, at(14), BOOTING, waits.clone()),
            None
        );
        assert_eq!(
            exchange(&mut lifecycle, at(15), BOOTING, waits),
            Some((Hook::Launch, HookAction::Wait))
        );

        let over = Ok(HookResponse::Over);
        assert_eq!(
            exchange(&mut lifecycle, at(16), READY, over.clone()),
            Some((Hook::Launch, HookAction::Continue)),
            "sent immediately"
        );
        assert_eq!(
            exchange(&mut lifecycle, at(9_999), BOOTING, over),
            None,
            "a completed launch is never reopened"
        );
    }

    #[test]
    fn launch_is_abandoned_at_the_boot_deadline() {
        let mut lifecycle = Lifecycle::default();
        lifecycle.update(at(0), None);
        let waits = Ok(HookResponse::Waits(Duration::from_secs(3_600)));
        assert_eq!(
            exchange(&mut lifecycle, at(0), BOOTING, waits),
            Some((Hook::Launch, HookAction::Wait))
        );
        assert_eq!(
            exchange(&mut lifecycle, at(599), BOOTING, Ok(HookResponse::Over)),
            None
        );
        assert_eq!(
            exchange(&mut lifecycle, at(600), BOOTING, Ok(HookResponse::Over)),
            Some((Hook::Launch, HookAction::Abandon))
        );
    }

    #[test]
    fn termination_completes_after_the_drain_and_is_retried() {
        let mut lifecycle = Lifecycle::default();
        lifecycle.update(at(0), terminated_by_group(None));
        let end = |action| Some((Hook::Terminate, action));
        assert_eq!(
            exchange(&mut lifecycle, at(0), READY, Ok(HookResponse::NotYet)),
            end(HookAction::Wait)
        );
        assert_eq!(
            exchange(&mut lifecycle, at(5), DRAINING, Ok(HookResponse::NotYet)),
            end(HookAction::Wait)
        );
        assert_eq!(
            exchange(&mut lifecycle, at(7), DRAINED, Ok(HookResponse::NotYet)),
            end(HookAction::Continue)
        );
        assert_eq!(
            exchange(&mut lifecycle, at(11), DRAINED, Ok(HookResponse::NotYet)),
            None
        );

        let failed = || Err(CloudError::Throttled("Rate exceeded".into()));
        assert_eq!(
            exchange(&mut lifecycle, at(12), DRAINED, failed()),
            end(HookAction::Continue)
        );
        assert_eq!(
            exchange(&mut lifecycle, at(13), DRAINED, failed()),
            end(HookAction::Continue)
        );
        assert_eq!(
            exchange(&mut lifecycle, at(14), DRAINED, failed()),
            None,
            "the backoff grows"
        );

        let lost = lifecycle
            .tick(at(15), DRAINED)
            .expect("retry after the backoff");
        assert_eq!(
            lifecycle.tick(at(20), DRAINED),
            None,
            "only one request is in flight"
        );
        assert_eq!(
            exchange(&mut lifecycle, at(22), DRAINED, Ok(HookResponse::Over)),
            end(HookAction::Continue)
        );

        lifecycle.answered(at(23), lost.number, &failed());
        assert_eq!(lifecycle.tick(at(60), DRAINED), None);
    }

    #[test]
    fn drain_is_notified_once_per_notice_and_earlier_deadline() {
        let mut lifecycle = Lifecycle::default();
        let wall = UnixMillis(1_000_000);
        lifecycle.update(at(0), None);
        assert_eq!(lifecycle.drain_update(wall, NodeState::Active), None);

        lifecycle.update(at(1), terminated_by_group(None));
        let (_, left) = lifecycle
            .drain_update(wall, NodeState::Active)
            .expect("the node must drain");
        assert_eq!(
            (left, lifecycle.drain_update(wall, NodeState::Draining)),
            (None, None)
        );

        lifecycle.update(at(2), terminated_by_group(Some(UnixMillis(1_120_000))));
        let (_, left) = lifecycle
            .drain_update(wall, NodeState::Draining)
            .expect("a spot notice");
        assert_eq!(left, Some(Duration::from_secs(120)));
        assert_eq!(lifecycle.drain_update(wall, NodeState::Draining), None);
        assert_eq!(lifecycle.drain_update(wall, NodeState::Offline), None);
    }
}
