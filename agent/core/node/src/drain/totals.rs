//! Totals of this node's drains since the agent started, for the metrics endpoint.

use mtxfleet_wire::{DrainOutcome, DrainRecord, LegEnd, Phase};

/// The upper bounds of the phase duration histogram, in seconds. Phase deadlines range from 5 s to
/// 10 min.
pub const PHASE_BUCKETS: [f64; 10] = [0.1, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 600.0];

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Totals {
    pub completed: u64,
    pub cancelled: u64,
    /// The duration histogram of each phase, in the order of [`Phase::ALL`].
    pub phases: [PhaseTimes; Phase::ALL.len()],
    pub legs_moved: u64,
    pub legs_cut: u64,
    /// Legs that ended because their publishing camera left this node.
    pub legs_left: u64,
    pub readers_cut: u64,
    pub viewers_left: u64,
    pub viewers_cut: u64,
    /// Lost packets, as reported by workers.
    pub lost_packets: u64,
    /// Missed frames, as reported by workers. For a publishing camera, this includes frames that it
    /// did not send while it reconnected, and frames sent before the worker resumed.
    pub missed_frames: u64,
}

/// A histogram of one phase's durations.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PhaseTimes {
    /// Cumulative counts: each bucket includes the buckets below it.
    pub buckets: [u64; PHASE_BUCKETS.len()],
    pub count: u64,
    pub seconds: f64,
}

impl Totals {
    pub fn add(&mut self, record: &DrainRecord) {
        match record.outcome {
            DrainOutcome::Completed => self.completed += 1,
            DrainOutcome::Cancelled => self.cancelled += 1,
        }

        for time in &record.phases {
            let phase = &mut self.phases[usize::from(time.phase.number()) - 1];
            phase.count += 1;
            phase.seconds += time.seconds;
            let within = PHASE_BUCKETS
                .iter()
                .zip(&mut phase.buckets)
                .filter(|(bound, _)| time.seconds <= **bound);
            within.for_each(|(_, count)| *count += 1);
        }

        for leg in &record.legs {
            match leg.how {
                LegEnd::Here => {}
                LegEnd::Moved(_) => self.legs_moved += 1,
                LegEnd::Disconnected => self.legs_cut += 1,
                LegEnd::CameraLeft => self.legs_left += 1,
            }

            self.lost_packets += leg.lost_packets.unwrap_or(0);
            // Skip legs whose camera left this node, because their missed frames are counted per
            // camera below.
            if leg.how != LegEnd::CameraLeft {
                self.missed_frames += leg.missed_frames.unwrap_or(0);
            }
        }

        self.readers_cut += u64::from(record.readers_disconnected);
        self.viewers_left += u64::from(record.viewers_left);
        self.viewers_cut += u64::from(record.viewers_disconnected);
        let frames = |camera: &mtxfleet_wire::CameraOutcome| {
            camera.frames_not_sent.unwrap_or(0) + camera.frames_missed.unwrap_or(0)
        };
        self.missed_frames += record.cameras.iter().map(frames).sum::<u64>();
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::LegOutcome;

    use super::*;

    #[test]
    fn leg_that_ends_with_its_camera_is_not_counted_as_disconnected() {
        let record = r#"{"schema":1,"drain":"d","node":"me","reason":"","forced":false,"outcome":"completed","started":1,"ended":2,
            "phases":[],"legs":[],"readers_disconnected":0,"viewers_left":0,"viewers_disconnected":0,"out_of_balancer_seconds":null}"#;
        let leg = |how| LegOutcome {
            unproven: false,
            leg: "a".parse().expect("valid"),
            worker: "anpr-1".parse().expect("valid"),
            stream: "cam1".parse().expect("valid"),
            acknowledged: true,
            how,
            counters: None,
            lost_packets: None,
            missed_frames: None,
            extra_pause_ms: None,
        };

        let ends = [
            LegEnd::Here,
            LegEnd::Moved(None),
            LegEnd::Disconnected,
            LegEnd::CameraLeft,
        ];
        let record: DrainRecord = serde_json::from_str(record).expect("a record");
        let mut totals = Totals::default();
        totals.add(&DrainRecord {
            legs: ends.map(leg).into(),
            ..record
        });

        assert_eq!(
            (totals.legs_moved, totals.legs_cut, totals.legs_left),
            (1, 1, 1)
        );
    }
}
