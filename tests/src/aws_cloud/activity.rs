//! The scaling activities of an Auto Scaling group, as returned by `DescribeScalingActivities`.

use mtxfleet_wire::Mono;

use super::instance::Stage;

#[derive(Debug, Clone)]
pub struct Activity {
    pub id: String,
    pub description: String,
    pub cause: String,
    pub began: Mono,
    pub ended: Option<Mono>,
    pub status: &'static str,
    pub message: Option<String>,
}

impl Activity {
    /// Updates the status to match the stage of the instance that this activity launches or
    /// terminates.
    pub fn follow(&mut self, stage: Stage, now: Mono) {
        self.status = match stage {
            Stage::InService | Stage::Resting(_) | Stage::Standby => {
                return self.end("Successful", now);
            }
            Stage::PendingWait | Stage::TerminatingWait | Stage::Retained => "MidLifecycleAction",
            Stage::Terminating | Stage::EnteringStandby | Stage::Detaching => {
                "WaitingForELBConnectionDraining"
            }
            _ => "InProgress",
        };
    }

    pub fn end(&mut self, status: &'static str, now: Mono) {
        self.status = status;
        self.ended = Some(now);
    }

    /// Returns the progress in percent. Like AWS, the model reports only coarse steps.
    #[must_use]
    pub const fn progress(&self) -> u8 {
        if self.ended.is_some() { 100 } else { 50 }
    }
}
