//! Counts cloud calls, group sizes and launch times for `/metrics`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mtxfleet_leader::cloud::{CloudCall, CloudError, CloudResponse, InstanceState};
use mtxfleet_leader::scaler::LaunchTimes;
use mtxfleet_sys::metrics;
use mtxfleet_sys::metrics::{Collector, Sample};

metrics! {
    METRICS;
    counter CALLS = "mtxfleet_cloud_calls_total",
        "Calls to the cloud. The outcome `too_late` means that the call was skipped because the \
         lease might have expired first. Labels: `call` (`describe`, `set_desired`, `end`), \
         `outcome` (`done`, `refused`, `throttled`, `incomplete`, `failed`, `timed_out`, \
         `too_late`).";
    gauge DESIRED = "mtxfleet_cloud_desired", "Desired size of the group at the last listing. Labels: `role`.";
    gauge INSTANCES = "mtxfleet_cloud_instances",
        "Instances in the group at the last listing. Labels: `role`, `state` (`launching`, \
         `in_service`, `ending`).";
    gauge LAUNCH = "mtxfleet_launch_seconds",
        "Time from the start of the last observed launch until the agent joined, the node was \
         in service, and it had its first reader. Labels: `phase` (`joined`, `serving`, \
         `first_reader`).";
}
/// Cloud statistics since the agent started. Only an orchestrator lists its group, so other nodes
/// have no group sizes.
#[derive(Debug, Default)]
pub struct CloudStats {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    calls: BTreeMap<(&'static str, &'static str), u64>,
    /// For each role, the desired size and the number of instances in each state.
    groups: BTreeMap<&'static str, (u32, [u32; 3])>,
    launch: [Option<Duration>; 3],
}

impl CloudStats {
    /// Records a call and its outcome.
    pub fn called(&self, call: &CloudCall, answer: &Result<CloudResponse, CloudError>) {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        *inner
            .calls
            .entry((super::name(call), outcome(answer)))
            .or_default() += 1;
        if let Ok(CloudResponse::Group(group)) = answer {
            let of = |state| {
                group
                    .instances
                    .iter()
                    .filter(|instance| instance.state == state)
                    .count() as u32
            };
            let instances = [
                InstanceState::Launching,
                InstanceState::InService,
                InstanceState::Terminating,
            ]
            .map(of);

            inner
                .groups
                .insert(group.role.as_str(), (group.desired, instances));
        }
    }

    /// Records the timings of the most recent instance launch in `launches`, for `/metrics`.
    pub fn launched(&self, launches: &[LaunchTimes]) {
        let Some(last) = launches.last() else { return };
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        inner.launch = [last.joined, last.serving, last.first_reader];
    }

    /// Returns a collector for `/metrics`.
    pub fn collector(self: &Arc<Self>) -> Collector {
        let stats = Arc::clone(self);
        Box::new(move || stats.samples())
    }

    fn samples(&self) -> Vec<Sample> {
        let inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        let calls = inner.calls.iter();
        let mut samples: Vec<Sample> = calls
            .map(|((call, outcome), count)| {
                CALLS.labelled(&[("call", call), ("outcome", outcome)], *count as f64)
            })
            .collect();
        for (role, (desired, instances)) in &inner.groups {
            samples.push(DESIRED.labelled(&[("role", role)], f64::from(*desired)));
            let states = ["launching", "in_service", "ending"]
                .into_iter()
                .zip(instances);
            let labelled = |(state, count): (&str, &u32)| {
                INSTANCES.labelled(&[("role", role), ("state", state)], f64::from(*count))
            };
            samples.extend(states.map(labelled));
        }

        let phases = ["joined", "serving", "first_reader"]
            .into_iter()
            .zip(inner.launch);
        let known = phases.filter_map(|(phase, time)| Some((phase, time?)));
        samples.extend(
            known.map(|(phase, time)| LAUNCH.labelled(&[("phase", phase)], time.as_secs_f64())),
        );
        samples
    }
}

const fn outcome(answer: &Result<CloudResponse, CloudError>) -> &'static str {
    match answer {
        Ok(_) => "done",
        Err(CloudError::Refused(_)) => "refused",
        Err(CloudError::Throttled(_)) => "throttled",
        Err(CloudError::Incomplete(_)) => "incomplete",
        Err(CloudError::Failed(_)) => "failed",
        Err(CloudError::TimedOut) => "timed_out",
        Err(CloudError::TooLate) => "too_late",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_appear_only_after_calls_and_launches() {
        let stats = Arc::new(CloudStats::default());
        let shown = || stats.samples().len();
        assert_eq!(shown(), 0);

        stats.called(&CloudCall::Describe, &Err(CloudError::TimedOut));
        stats.called(&CloudCall::Describe, &Err(CloudError::TimedOut));
        assert_eq!(shown(), 1);

        let group = serde_json::from_str(
            r#"{"role": "ingestion", "desired": 1, "min": 1, "max": 1, "instances": []}"#,
        );
        stats.called(
            &CloudCall::Describe,
            &Ok(CloudResponse::Group(group.expect("a group"))),
        );

        let instance = mtxfleet_wire::InstanceId::new("i-1").expect("valid");
        let second = Some(Duration::from_secs(1));
        stats.launched(&[LaunchTimes {
            instance,
            joined: second,
            serving: second,
            first_reader: None,
        }]);
        assert_eq!(shown(), 2 + 1 + 3 + 2);
    }
}
