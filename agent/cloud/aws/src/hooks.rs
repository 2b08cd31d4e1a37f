//! Responds to the Auto Scaling lifecycle hooks that wait for this instance. Only hooks whose name
//! starts with [`HOOK_PREFIX`] are handled.
//!
//! An orchestrator also completes the hooks of dead distribution instances that it or an earlier
//! orchestrator terminated.
//!
//! The hook action is sent before any other AWS request, because every request can fail and an
//! instance that misses its heartbeat is terminated. AWS returns the same error for an action that
//! is too early, repeated, or for an unknown hook. The instance's lifecycle state is then used to
//! distinguish these cases.

use std::collections::BTreeSet;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use aws_sdk_autoscaling::types::{AutoScalingGroup, LifecycleHook};
use mtxfleet_leader::cloud::CloudError;
use mtxfleet_leader::lifecycle::{Hook, HookAction, HookRequest, HookResponse};
use mtxfleet_wire::InstanceId;

use crate::aws::Aws;
use crate::errors::Gone;

/// The name prefix of the fleet's lifecycle hooks.
pub const HOOK_PREFIX: &str = "mtxfleet";

const TERMINATING: &str = "autoscaling:EC2_INSTANCE_TERMINATING";

/// The default heartbeat timeout of an AWS lifecycle hook.
const HEARTBEAT: Duration = Duration::from_secs(3_600);

/// The Auto Scaling group's lifecycle hooks for either launch or termination. They are fetched
/// once, because they do not change while the instance launches or terminates.
#[derive(Debug)]
pub(crate) struct Hooks {
    ours: Vec<LifecycleHook>,
    /// The names of the hooks that do not belong to the fleet.
    others: Vec<String>,
}

/// Whether the instance has not yet reached a lifecycle hook, is waiting at it, or has passed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Before,
    Open,
    After,
    /// The lifecycle hook was abandoned, and the Auto Scaling group is keeping the instance for
    /// inspection instead of terminating it.
    Retained,
}

impl Aws {
    /// Sends a hook action for this instance.
    ///
    /// # Errors
    /// Returns a [`CloudError`] if a request fails. The action may still have been accepted, which
    /// the next call detects.
    pub async fn answer_hook(&self, request: &HookRequest) -> Result<HookResponse, CloudError> {
        self.answer(request.hook, request.action, false).await
    }

    /// Completes a hook for an instance in the warm pool, so that it settles in the pool or
    /// terminates.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::answer_hook`].
    pub async fn answer_in_warm_pool(&self, hook: Hook) -> Result<HookResponse, CloudError> {
        self.answer(hook, HookAction::Continue, true).await
    }

    async fn answer(
        &self,
        hook: Hook,
        action: HookAction,
        is_warm: bool,
    ) -> Result<HookResponse, CloudError> {
        let Some(group) = self.own_group().await? else {
            return Ok(HookResponse::Over);
        };
        let hooks = self.hooks(&group, hook).await?;
        let instance = &self.settings().machine.instance;
        if let Some(answer) = self
            .send_to_all(&group, instance.as_str(), &hooks.ours, action)
            .await?
        {
            return Ok(answer);
        }

        // While the node is still draining, it does not matter whether the termination hook has not
        // started yet or is already complete.
        if (hook, action) == (Hook::Terminate, HookAction::Wait) && !hooks.ours.is_empty() {
            return Ok(HookResponse::NotYet);
        }

        let known = self.in_group(instance).await?;
        match stage(
            hook,
            is_warm,
            known.as_ref().map(|known| known.state.as_str()),
        ) {
            Stage::After => return Ok(HookResponse::Over),
            Stage::Open if hooks.ours.is_empty() => {
                tracing::warn!(
                    group, hooks = ?hooks.others, "this instance is waiting for lifecycle hooks that mtxfleet does not \
                         complete; it completes only hooks whose name starts with {HOOK_PREFIX}"
                );
                return Ok(HookResponse::Over);
            }
            // AWS does not terminate a retained instance automatically. Terminating it again makes
            // its lifecycle hooks wait once more, and the agent then completes them.
            Stage::Retained if action == HookAction::Continue => {
                tracing::warn!(
                    group,
                    "a lifecycle hook was abandoned and the group retains this instance; \
                     terminating it again"
                );
                self.terminate(instance, false).await?;
            }
            Stage::Before | Stage::Open | Stage::Retained => {}
        }

        Ok(HookResponse::NotYet)
    }

    pub(crate) fn terminated_as_dead(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.0
            .terminated_as_dead
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the set of dead instances whose lifecycle hooks this node completes.
    ///
    /// The instances in `replaced`, which other orchestrators terminated, are added. The instances
    /// in `live` are removed, because their own agents are running and complete their hooks.
    pub fn update_dead_instances(
        &self,
        live: &BTreeSet<InstanceId>,
        replaced: &BTreeSet<InstanceId>,
    ) {
        let mut terminated_as_dead = self.terminated_as_dead();
        terminated_as_dead.extend(replaced.iter().map(ToString::to_string));
        terminated_as_dead.retain(|id| live.iter().all(|instance| instance.as_str() != id));
    }

    /// Completes the termination hooks of dead distribution instances that `listed` shows as
    /// waiting. Failures are retried after the next listing.
    pub(crate) fn answer_for_dead(&self, listed: &AutoScalingGroup) {
        let Some(group) = listed.auto_scaling_group_name() else {
            return;
        };
        let state = |id: &str| {
            let found = listed
                .instances()
                .iter()
                .find(|instance| instance.instance_id() == Some(id));
            found
                .and_then(|instance| instance.lifecycle_state())
                .map(|state| state.as_str())
        };

        let mut terminated_as_dead = self.terminated_as_dead();
        terminated_as_dead.retain(|id| state(id).is_some());
        for instance in terminated_as_dead
            .iter()
            .filter(|id| state(id) == Some("Terminating:Wait"))
        {
            let aws = self.clone();
            let group = group.to_owned();
            let instance = instance.clone();
            tokio::spawn(async move {
                let answered = async {
                    let hooks = aws.fetch_hooks(&group, TERMINATING).await?;
                    aws.send_to_all(&group, &instance, &hooks.ours, HookAction::Continue)
                        .await
                };
                if let Err(error) = answered.await {
                    tracing::warn!(%error, instance, "cannot complete a dead instance's lifecycle hook; the instance is \
                         billed until the hook completes");
                }
            });
        }
    }

    /// Sends an action to all of the fleet's lifecycle hooks. Returns `None` if none of them is
    /// waiting for this instance.
    async fn send_to_all(
        &self,
        group: &str,
        instance: &str,
        ours: &[LifecycleHook],
        action: HookAction,
    ) -> Result<Option<HookResponse>, CloudError> {
        let mut min_timeout = HEARTBEAT;
        let mut accepted = false;
        let mut failed = None;
        for hook in ours {
            let name = hook.lifecycle_hook_name().unwrap_or_default();
            let timeout = hook
                .heartbeat_timeout()
                .and_then(|seconds| u64::try_from(seconds).ok());
            min_timeout = min_timeout.min(timeout.map_or(HEARTBEAT, Duration::from_secs));

            match self.send_action(group, instance, name, action).await {
                // One of several lifecycle hooks may already be complete.
                Ok(was_waiting) => accepted |= was_waiting,
                Err(error) => failed = Some(error),
            }
        }

        let answer = if action == HookAction::Wait {
            HookResponse::Waits(min_timeout)
        } else {
            HookResponse::Over
        };
        failed.map_or(Ok(accepted.then_some(answer)), Err)
    }

    /// Whether the group has one of the fleet's termination hooks, which delays termination for a
    /// drain.
    ///
    /// # Errors
    /// Returns a [`CloudError`] if a request fails.
    pub async fn has_termination_hook(&self) -> Result<bool, CloudError> {
        let Some(group) = self.own_group().await? else {
            return Ok(false);
        };
        Ok(!self.hooks(&group, Hook::Terminate).await?.ours.is_empty())
    }

    /// Whether the Auto Scaling group has finished launching this instance. A lifecycle hook that
    /// does not belong to the fleet can delay that, even after the fleet's own hooks are complete.
    ///
    /// # Errors
    ///
    /// Returns a [`CloudError`] if the request fails.
    pub async fn is_launched(&self) -> Result<bool, CloudError> {
        let known = self.in_group(&self.settings().machine.instance).await?;
        Ok(known.is_none_or(|known| !known.state.starts_with("Pending")))
    }

    async fn hooks(&self, group: &str, hook: Hook) -> Result<&Hooks, CloudError> {
        let (cache, transition) = match hook {
            Hook::Launch => (&self.0.at_launch, "autoscaling:EC2_INSTANCE_LAUNCHING"),
            Hook::Terminate => (&self.0.at_termination, TERMINATING),
        };
        cache
            .get_or_try_init(|| self.fetch_hooks(group, transition))
            .await
    }

    async fn fetch_hooks(&self, group: &str, transition: &str) -> Result<Hooks, CloudError> {
        let call = self
            .autoscaling()
            .await?
            .describe_lifecycle_hooks()
            .auto_scaling_group_name(group);
        let answer = call
            .send()
            .await
            .map_err(|error| self.failed("autoscaling:DescribeLifecycleHooks", error))?;
        let all = answer.lifecycle_hooks.unwrap_or_default().into_iter();
        let of_transition = all.filter(|hook| hook.lifecycle_transition() == Some(transition));
        let is_ours = |hook: &LifecycleHook| {
            hook.lifecycle_hook_name()
                .is_some_and(|name| name.starts_with(HOOK_PREFIX))
        };
        let (ours, others): (Vec<_>, Vec<_>) = of_transition.partition(is_ours);

        Ok(Hooks {
            ours,
            others: others
                .into_iter()
                .filter_map(|hook| hook.lifecycle_hook_name)
                .collect(),
        })
    }

    /// Returns whether the hook was waiting for an action.
    async fn send_action(
        &self,
        group: &str,
        instance: &str,
        hook: &str,
        action: HookAction,
    ) -> Result<bool, CloudError> {
        let client = self.autoscaling().await?;
        let result = match action {
            HookAction::Wait => {
                let call = client
                    .record_lifecycle_action_heartbeat()
                    .lifecycle_hook_name(hook);
                let sent = call
                    .auto_scaling_group_name(group)
                    .instance_id(instance)
                    .send()
                    .await;
                return match sent {
                    Ok(_) => Ok(true),
                    Err(error) if Gone::from_error(&error) == Some(Gone::LifecycleAction) => {
                        Ok(false)
                    }
                    Err(error) => {
                        Err(self.failed("autoscaling:RecordLifecycleActionHeartbeat", error))
                    }
                };
            }
            HookAction::Continue => "CONTINUE",
            HookAction::Abandon => "ABANDON",
        };

        let call = client
            .complete_lifecycle_action()
            .lifecycle_hook_name(hook)
            .lifecycle_action_result(result);
        let sent = call
            .auto_scaling_group_name(group)
            .instance_id(instance)
            .send()
            .await;
        match sent {
            Ok(_) => {
                tracing::info!(hook, instance, result, "completed the lifecycle hook");
                Ok(true)
            }
            Err(error) if Gone::from_error(&error) == Some(Gone::LifecycleAction) => Ok(false),
            Err(error) => Err(self.failed("autoscaling:CompleteLifecycleAction", error)),
        }
    }
}

/// Derives the stage of a lifecycle hook from the state that the Auto Scaling API lists for the
/// instance.
///
/// The instance metadata announces a launch or termination before the API shows it. In these cases
/// the API's state is out of date, and the result is `Stage::Before`, which means that the hook is
/// not waiting for a response yet:
///
/// - The instance is launching, but the API does not list it yet (`state` is `None`).
/// - The instance is terminating, but the API still lists it as in service.
/// - The instance has left the warm pool, but the API still lists it with a `Warmed:` state.
fn stage(hook: Hook, is_warm: bool, state: Option<&str>) -> Stage {
    let Some(state) = state else {
        return if hook == Hook::Launch {
            Stage::Before
        } else {
            Stage::After
        };
    };

    let state = match (is_warm, state.strip_prefix("Warmed:")) {
        (false, None) => state,
        (true, Some(state)) => state,
        _ => return Stage::Before,
    };
    match (hook, state) {
        (Hook::Launch, "Pending") => Stage::Before,
        (Hook::Launch, "Pending:Wait") | (Hook::Terminate, "Terminating:Wait") => Stage::Open,
        (Hook::Launch, _) => Stage::After,
        (Hook::Terminate, "Terminating:Retained") => Stage::Retained,
        (Hook::Terminate, "Terminating:Proceed" | "Terminated") => Stage::After,
        (Hook::Terminate, _) => Stage::Before,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hook_is_open_only_in_its_wait_state() {
        for (state, launch, end) in [
            (None, Stage::Before, Stage::After),
            (Some("Pending"), Stage::Before, Stage::Before),
            (Some("Pending:Wait"), Stage::Open, Stage::Before),
            (Some("Pending:Proceed"), Stage::After, Stage::Before),
            (Some("InService"), Stage::After, Stage::Before),
            (Some("Terminating"), Stage::After, Stage::Before),
            (Some("Terminating:Wait"), Stage::After, Stage::Open),
            (Some("Terminating:Proceed"), Stage::After, Stage::After),
            (Some("Terminating:Retained"), Stage::After, Stage::Retained),
            (Some("SomethingNew"), Stage::After, Stage::Before),
        ] {
            assert_eq!(
                (
                    stage(Hook::Launch, false, state),
                    stage(Hook::Terminate, false, state)
                ),
                (launch, end),
                "{state:?}"
            );
        }
    }

    #[test]
    fn warm_pool_states_apply_only_to_instances_in_the_pool() {
        for (state, in_pool) in [
            ("Warmed:Pending:Wait", Stage::Open),
            ("Warmed:Running", Stage::After),
            ("Warmed:Stopped", Stage::After),
            ("Pending:Wait", Stage::Before),
        ] {
            assert_eq!(stage(Hook::Launch, true, Some(state)), in_pool, "{state}");
        }

        for state in ["Warmed:Running", "Warmed:Stopped", "Warmed:Pending:Wait"] {
            assert_eq!(
                stage(Hook::Launch, false, Some(state)),
                Stage::Before,
                "{state}"
            );
        }
    }
}
