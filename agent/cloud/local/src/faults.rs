//! Fault injection for the local cloud, for tests and for trying out a fleet's behaviour.

use std::time::Duration;

use mtxfleet_wire::InstanceId;
use serde::{Deserialize, Serialize};

use super::CallError;

/// The injected faults. `PUT /v1/faults` replaces all of them, and omitted fields are off.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Faults {
    /// The number of upcoming calls that fail with status 500.
    pub fail: u32,
    /// The number of calls that are throttled with status 429, after the calls counted by `fail`.
    pub throttle: u32,
    /// If true, requests to set a group's desired size fail with status 500.
    pub fail_desired: bool,
    /// If true, instance listings omit half of the instances and are marked as incomplete.
    pub half_list: bool,
    /// If true, no instance is launched, regardless of the desired size.
    pub launch_nothing: bool,
    /// If true, twice as many instances as needed are launched.
    pub launch_twice: bool,
    /// Termination requests are refused with this reason.
    pub refuse_end: Option<String>,
    /// If set, only requests to terminate this instance are refused with the reason in
    /// `refuse_end`.
    pub refuse_end_of: Option<InstanceId>,
    /// Calls take effect immediately, but the response is delayed by this many milliseconds.
    pub answer_after_ms: u64,
}

impl Faults {
    /// Consumes one injected failure or throttling response, if any are left.
    pub(super) fn next_failure(&mut self) -> Result<(), CallError> {
        if self.fail > 0 {
            self.fail -= 1;
            return Err(CallError::Failed);
        }
        if self.throttle > 0 {
            self.throttle -= 1;
            return Err(CallError::Throttled);
        }
        Ok(())
    }

    /// Returns the reason for refusing to terminate this instance, if there is one.
    pub(super) fn termination_refusal(&self, instance: &InstanceId) -> Option<&String> {
        let meant = self
            .refuse_end_of
            .as_ref()
            .is_none_or(|kept| kept == instance);
        self.refuse_end.as_ref().filter(|_| meant)
    }

    pub(super) fn delay(&self) -> Duration {
        Duration::from_millis(self.answer_after_ms.min(60_000))
    }
}
