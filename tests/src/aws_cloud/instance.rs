//! One instance of an Auto Scaling group: its lifecycle state and the EC2 notices that apply to it.
//!
//! ```text
//!  Pending -> Pending:Wait -> Pending:Proceed -> InService -> Terminating -> Terminating:Wait -> Terminating:Proceed -> gone
//!                  |                              |    ^          ^                 |
//!                  |  abandoned                   v    |          |                 v  abandoned, if the group retains
//!                  +----------------------> EnteringStandby, Standby        Terminating:Retained
//! ```
//! Warm pool instances go through the same states with the prefix `Warmed:`, and wait in the pool
//! instead of entering `InService`.

use std::fmt::{self, Display};

use mtxfleet_wire::Mono;

use super::hooks::Wait;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Pending,
    PendingWait,
    PendingProceed,
    InService,
    /// The instance is waiting in the warm pool.
    Resting(PoolState),
    Terminating,
    TerminatingWait,
    TerminatingProceed,
    /// The termination hook was abandoned, and the group keeps the instance until an operator
    /// terminates it.
    Retained,
    EnteringStandby,
    Standby,
    Detaching,
}

/// The power state of the instances that wait in a warm pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoolState {
    Running,
    Stopped,
    Hibernated,
}

impl Display for PoolState {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{self:?}")
    }
}

impl Stage {
    /// Returns whether the instance is being terminated, which cannot be undone.
    #[must_use]
    pub const fn is_terminating(self) -> bool {
        matches!(
            self,
            Self::Terminating | Self::TerminatingWait | Self::TerminatingProceed | Self::Retained
        )
    }

    #[must_use]
    pub const fn is_pending(self) -> bool {
        matches!(
            self,
            Self::Pending | Self::PendingWait | Self::PendingProceed
        )
    }
}

/// The state of the instance's machine in EC2.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Machine {
    /// The machine has not started yet, or is stopped in a warm pool.
    Off,
    Running,
    /// The machine no longer exists, although the group may not have noticed yet.
    Gone,
}

/// EC2 notices that an instance can read from its metadata service.
#[derive(Debug, Clone, Default)]
pub struct Notices {
    /// When a rebalance recommendation was issued.
    pub rebalance: Option<Mono>,
    /// When EC2 will reclaim this spot instance.
    pub interruption: Option<Mono>,
    /// When maintenance of the host begins.
    pub maintenance: Option<Mono>,
}

#[derive(Debug, Clone)]
pub struct Instance {
    pub id: String,
    pub zone: String,
    pub stage: Stage,
    /// Whether the instance is in the warm pool. The group's instance list omits such instances.
    pub warm: bool,
    /// When the current stage ends automatically.
    pub until: Option<Mono>,
    /// The lifecycle hooks that the instance is waiting on.
    pub waits: Vec<Wait>,
    /// Whether the instance is protected from scale-in.
    pub protected: bool,
    pub healthy: bool,
    pub machine: Machine,
    /// When the group will notice that the machine is gone.
    pub missed_at: Option<Mono>,
    pub notices: Notices,
    pub launched: Mono,
    /// The index, in the Auto Scaling group's list of scaling activities, of the activity that
    /// launches or terminates this instance.
    pub activity: usize,
}

impl Instance {
    /// Returns whether the instance counts toward the group's desired capacity.
    #[must_use]
    pub const fn counts(&self) -> bool {
        !self.warm && (self.stage.is_pending() || matches!(self.stage, Stage::InService))
    }

    /// Returns the `LifecycleState` that `Describe` calls report.
    #[must_use]
    pub fn lifecycle_state(&self) -> String {
        let stage = match self.stage {
            Stage::Pending => "Pending",
            Stage::PendingWait => "Pending:Wait",
            Stage::PendingProceed => "Pending:Proceed",
            Stage::InService => "InService",
            Stage::Resting(rest) => return format!("Warmed:{rest}"),
            Stage::Terminating => "Terminating",
            Stage::TerminatingWait => "Terminating:Wait",
            Stage::TerminatingProceed => "Terminating:Proceed",
            Stage::Retained => "Terminating:Retained",
            Stage::EnteringStandby => "EnteringStandby",
            Stage::Standby => "Standby",
            Stage::Detaching => "Detaching",
        };

        if self.warm {
            format!("Warmed:{stage}")
        } else {
            stage.to_owned()
        }
    }

    /// Returns the `target-lifecycle-state` that the metadata service reports. It changes to
    /// `Terminated` as soon as the instance enters `Terminating`, long before the termination hook
    /// starts.
    #[must_use]
    pub fn target_lifecycle_state(&self, pool: Option<PoolState>) -> String {
        let target = match self.stage {
            Stage::Pending | Stage::PendingWait | Stage::PendingProceed if self.warm => {
                return format!("Warmed:{}", pool.unwrap_or(PoolState::Running));
            }
            Stage::Resting(rest) => return format!("Warmed:{rest}"),
            Stage::Pending | Stage::PendingWait | Stage::PendingProceed | Stage::InService => {
                "InService"
            }
            Stage::Terminating
            | Stage::TerminatingWait
            | Stage::TerminatingProceed
            | Stage::Retained => "Terminated",
            Stage::EnteringStandby | Stage::Standby => "Standby",
            Stage::Detaching => "Detached",
        };

        if self.warm {
            format!("Warmed:{target}")
        } else {
            target.to_owned()
        }
    }

    /// Returns the time of the instance's next automatic state change.
    #[must_use]
    pub fn next_due(&self) -> Option<Mono> {
        let waits = self.waits.iter().map(Wait::times_out);
        waits
            .chain(self.until)
            .chain(self.missed_at)
            .chain(self.notices.interruption)
            .min()
    }
}
