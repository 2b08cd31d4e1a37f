//! Registers this instance in the target groups of AWS load balancers according to the node's
//! backend state.
//!
//! The instance is registered while it is in service and deregistered when a drain starts. After
//! that, the target groups are checked periodically, because an Auto Scaling group may register the
//! instance again.
//!
//! An instance is also deregistered if it has a fault that health checks cannot see, provided that
//! another node is healthy. A target that is registered again can take minutes to receive traffic.
//! An instance therefore stays registered if its MediaMTX is only briefly unreachable, or if it is
//! the last node.

use std::time::Duration;

use mtxfleet_aws::{Aws, Registration, TargetGroup};
use mtxfleet_leader::cloud::CloudError;
use mtxfleet_node::effect::BackendState;
use mtxfleet_node::event::Event;
use mtxfleet_node::load_balancer::LoadBalancer;
use mtxfleet_node::publishing::balancers::MIN_POLLS;
use mtxfleet_wire::Backoff;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// The poll interval while a change is in progress.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The poll interval once the target groups are in the desired state. These polls query AWS only
/// while the instance is out of service.
const SETTLED_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How often to check whether the group has finished launching this instance.
const LAUNCH_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a Network Load Balancer may keep sending new connections to a deregistered target. AWS
/// recommends this delay, and users have measured it (aws/containers-roadmap, issue 470).
const DEREGISTRATION_LAG: Duration = Duration::from_secs(120);

/// Passes the node's backend state (whether it should receive new connections) to [`follow`], the
/// task that updates the AWS target groups.
#[derive(Debug, Clone)]
pub(super) struct TargetGroups(pub(super) watch::Sender<DesiredState>);

impl LoadBalancer for TargetGroups {
    fn set_state(&self, state: BackendState) {
        self.0.send_modify(|desired| desired.state = Some(state));
    }

    fn set_needed(&self, is_needed: Option<bool>) {
        self.0.send_if_modified(|desired| {
            std::mem::replace(&mut desired.is_needed, is_needed) != is_needed
        });
    }
}

/// The state that the node wants the load balancers to apply.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct DesiredState {
    pub(super) state: Option<BackendState>,
    /// Whether this unhealthy node should get new clients anyway, because no other node is in
    /// service.
    ///
    /// It is `None` unless the node has a fault that a port check cannot detect. See
    /// [`mtxfleet_node::Node::is_needed_though_unhealthy`].
    pub(super) is_needed: Option<bool>,
}

impl DesiredState {
    /// Returns whether the instance should be registered, or `None` to leave it as it is.
    fn should_be_registered(self) -> Option<bool> {
        match self.state? {
            BackendState::Up { .. } | BackendState::Ready { .. } => Some(true),
            BackendState::Drain => Some(false),
            // If the node has a fault that a port check cannot detect, it stays registered only if
            // no other node is in service. Otherwise change nothing, because the target group's own
            // health check handles an unreachable server.
            BackendState::Down => self.is_needed,
        }
    }
}

/// Keeps the target groups in sync until the agent stops. While the instance is out of service,
/// `deadline` is the time until which new connections may still arrive, or `None` if that is not
/// known yet.
pub(super) async fn follow(
    aws: Aws,
    mut launched: watch::Receiver<bool>,
    mut desired_states: watch::Receiver<DesiredState>,
    deadline: watch::Sender<Option<Instant>>,
    events: mpsc::Sender<Event>,
) {
    // Wait until the launch has finished. The Auto Scaling group does not register the instance in
    // target groups before then either.
    if launched.wait_for(|is_launched| *is_launched).await.is_err() {
        return;
    }

    while !events.is_closed() && aws.is_launched().await == Ok(false) {
        tokio::time::sleep(LAUNCH_POLL_INTERVAL).await;
    }
    let mut targets = Targets { aws, known: None };
    let mut failures = 0;
    let mut drains_since = None;
    loop {
        let desired = *desired_states.borrow_and_update();
        drains_since = (desired.state == Some(BackendState::Drain))
            .then(|| drains_since.unwrap_or_else(Instant::now));
        let outcome = targets.follow(desired.should_be_registered()).await;
        failures = if outcome.has_failed { failures + 1 } else { 0 };

        let until = drains_since.and_then(|since| targets.new_connections_until(since));
        // Report how long new connections may still arrive before confirming that the target groups
        // have applied the node's state. Otherwise the drain could stop waiting for the load
        // balancers too early.
        if deadline.send_if_modified(|known| std::mem::replace(known, until) != until)
            && let Some(until) = until
        {
            _ = events
                .send(Event::NewClientsExpected(
                    until.saturating_duration_since(Instant::now()),
                ))
                .await;
        }

        for group in outcome.confirmed {
            poll(&group, desired.state, &events).await;
        }
        let soon = Backoff::new(CHANGE_POLL_INTERVAL, SETTLED_POLL_INTERVAL).after(failures.min(4));
        let pause = tokio::time::sleep(if outcome.is_settled {
            SETTLED_POLL_INTERVAL
        } else {
            soon
        });
        tokio::select! {
            changed = desired_states.changed() => if changed.is_err() { return },
            () = pause => {}
        }
    }
}

/// Reports a target group to the node as if it were a load balancer that polls the agent. Several
/// polls are sent at once, so that the node recognizes it as a load balancer immediately.
async fn poll(group: &str, state: Option<BackendState>, events: &mpsc::Sender<Event>) {
    let Some(state) = state else { return };
    for _ in 0..MIN_POLLS {
        _ = events
            .send(Event::BalancerPolled {
                poller: format!("target group {group}"),
                state,
            })
            .await;
    }
}

struct Targets {
    aws: Aws,
    /// The instance's target groups, or `None` until they have been listed.
    known: Option<Vec<Target>>,
}

/// The result of syncing all target groups once.
struct SyncOutcome {
    /// The names of the groups that are in the desired state.
    confirmed: Vec<String>,
    /// True if all groups are in the desired state.
    is_settled: bool,
    has_failed: bool,
}

impl Targets {
    async fn follow(&mut self, serves: Option<bool>) -> SyncOutcome {
        // A target group that has been detached sends no traffic. Report it as being in the desired
        // state, so that a drain does not wait for it.
        let mut gone = Vec::new();

        // List the groups again when draining, because new ones may have been attached.
        if self.known.is_none() || serves == Some(false) {
            match self.aws.target_groups().await {
                Ok(groups) => {
                    let known = self.known.get_or_insert_default();
                    let detached = known.extract_if(.., |target| !groups.contains(&target.group));
                    gone.extend(detached.map(|target| target.group.name));
                    for group in groups {
                        if known.iter().all(|target| target.group != group) {
                            known.push(Target {
                                group,
                                is_in: false,
                                out_since: None,
                            });
                        }
                    }
                }
                Err(error) if self.known.is_none() => {
                    tracing::warn!(%error, "cannot list this instance's target groups; retrying");
                    return SyncOutcome {
                        confirmed: Vec::new(),
                        is_settled: false,
                        has_failed: true,
                    };
                }
                Err(_) => {}
            }
        }

        let mut outcome = SyncOutcome {
            confirmed: gone,
            is_settled: true,
            has_failed: false,
        };
        for target in self.known.iter_mut().flatten() {
            match target.follow(&self.aws, serves).await {
                Ok(true) => outcome.confirmed.push(target.group.name.clone()),
                Ok(false) => outcome.is_settled = false,
                Err(error) => {
                    outcome.is_settled = false;
                    outcome.has_failed = true;
                    tracing::warn!(%error, group = target.group.name, "cannot update this instance's registration in the target group");
                }
            }
        }

        outcome
    }

    /// Returns the time until which new connections may arrive at an instance that started to drain
    /// at `since`. Returns `None` if that time is not known yet.
    fn new_connections_until(&self, since: Instant) -> Option<Instant> {
        // After `DEREGISTRATION_LAG`, no new connections arrive even if AWS does not respond. Count
        // only the target groups that keep sending connections after deregistration (`lags`),
        // because a drain never shortens its wait once it has been given a deadline.
        let until = |target: &Target| {
            target
                .group
                .lags
                .then(|| target.out_since.unwrap_or(since) + DEREGISTRATION_LAG)
        };
        match &self.known {
            Some(known) => Some(known.iter().filter_map(until).max().unwrap_or(since)),
            None => (since.elapsed() >= DEREGISTRATION_LAG).then_some(since),
        }
    }
}

struct Target {
    group: TargetGroup,
    /// True if the instance should be registered, and the last check found it registered.
    is_in: bool,
    /// When the instance was first seen deregistered. A restarted agent counts from its first
    /// check.
    out_since: Option<Instant>,
}

impl Target {
    /// Registers or deregisters the instance as needed. Returns true if the group is already in the
    /// desired state.
    async fn follow(&mut self, aws: &Aws, serves: Option<bool>) -> Result<bool, CloudError> {
        let Some(serves) = serves else {
            return Ok(true);
        };
        if serves && self.is_in {
            return Ok(true);
        }

        let is_registered = aws.registration(&self.group).await? == Registration::Registered;
        // Never cache a deregistered state, because the Auto Scaling group may register the
        // instance again.
        self.is_in = serves && is_registered;
        self.out_since = if is_registered {
            None
        } else {
            self.out_since.or_else(|| Some(Instant::now()))
        };

        match (serves, is_registered) {
            (true, false) => aws.register(&self.group).await?,
            (false, true) => aws.deregister(&self.group).await?,
            _ => {}
        }
        Ok(serves == is_registered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unhealthy_node_is_deregistered_only_if_it_is_not_needed() {
        let serves = |state, is_needed| DesiredState { state, is_needed }.should_be_registered();
        let up = Some(BackendState::Up { weight: 100 });
        assert_eq!(
            (
                serves(None, None),
                serves(up, None),
                serves(up, Some(false))
            ),
            (None, Some(true), Some(true))
        );
        assert_eq!(serves(Some(BackendState::Drain), Some(true)), Some(false));

        let down = |is_needed| serves(Some(BackendState::Down), is_needed);
        assert_eq!(
            (down(None), down(Some(false)), down(Some(true))),
            (None, Some(false), Some(true))
        );
    }
}
