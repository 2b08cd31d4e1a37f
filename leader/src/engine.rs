//! The scaling engine that both orchestrators share. It computes how many nodes a cluster needs
//! from the cluster's load.
//!
//! ```text
//! need = ceil((load x (1 + headroom) + gain x max(0, slope - noise) x (lead + lag)) / per node + spare)    for each metric
//!
//!   largest need (or the CPU rule) above the size for the whole up window  -> grow immediately
//!   largest need below the size for the whole down window                  -> shrink, one step at a time
//!   any metric unknown                                                     -> do not shrink
//!   the readers that caused the last launch are still there                -> drain only empty nodes
//! ```
//! The engine only computes counts. [`victim`] chooses which nodes to drain, and
//! [`crate::Orchestrator`] builds the plan.

mod cron;
mod crowd;
pub mod decision;
pub mod policy;
pub mod schedule;
pub mod snapshot;
pub mod trend;
pub mod victim;

use std::time::Duration;

use mtxfleet_wire::{Mono, UnixMillis};

use crowd::Crowd;
pub use decision::{Decision, Reason, Rule};
pub use mtxfleet_wire::OutcomeView as Outcome;
pub use policy::{Lead, Metric, MetricRule, Policy, PolicyError};
use schedule::Timetable;
pub use schedule::{EffectiveLimits, Schedule};
pub use snapshot::{Condition, Load, NodeView, Snapshot};
use trend::{Extremes, Trend};

/// The longest allowed gap between two load samples. After a longer gap, such as when the
/// orchestrator was paused, the scale-up and scale-down windows restart.
const MAX_SAMPLE_GAP: Duration = Duration::from_secs(15);

/// The smoothing period for CPU usage, so that a dip of a few seconds does not remove a node.
const CPU_SMOOTHING: Duration = Duration::from_secs(60);

/// The longest time for which a viewer that moves off a draining node is counted on both its old
/// and its new node. A web player keeps its old session until the new one shows a frame, which can
/// take 30 s on a busy node.
const MAX_MOVE_OVERLAP: Duration = Duration::from_secs(60);

/// Prevents floating-point error from rounding up to an unneeded node.
const EPSILON: f64 = 1e-9;

/// The number of nodes that the current load requires, before rounding.
#[derive(Debug)]
struct Need {
    nodes: f64,
    /// The number of nodes required if uncertain load is included, such as the last reported load
    /// of unresponsive nodes. The cluster must not shrink below this.
    upper_bound: f64,
    reason: Option<Reason>,
}

/// Makes scaling decisions for one role. A new engine makes the same decisions once its windows have
/// filled, except that it does not know of an earlier crowd.
#[derive(Debug, Clone)]
pub struct Engine {
    policy: Policy,
    timetable: Timetable,
    trends: Vec<Trend>,
    /// For each metric, the recent load of the nodes that are not draining. A rise during a drain
    /// is taken to be load that has moved, so that it is not counted twice.
    settled: Vec<Extremes<f64>>,
    up: Extremes,
    down: Extremes,
    cpu_high: Extremes,
    /// The total CPU usage of the serving nodes, in units of one node, as a moving average over
    /// [`CPU_SMOOTHING`].
    busy: Option<(Mono, f64)>,
    last: Option<Mono>,
    /// Since when at least one node's metrics have been missing.
    missing_since: Option<Mono>,
    crowd: Option<Crowd>,
}

impl Engine {
    /// Creates a scaling engine with this policy.
    ///
    /// # Errors
    ///
    /// Returns every validation error in the policy.
    pub fn new(policy: Policy) -> Result<Self, Vec<PolicyError>> {
        let errors = policy.errors();
        if !errors.is_empty() {
            return Err(errors);
        }

        Ok(Self {
            timetable: Timetable::new(&policy)?,
            trends: policy
                .metrics
                .iter()
                .map(|_| Trend::new(policy.lead.window))
                .collect(),
            settled: vec![Extremes::new(MAX_MOVE_OVERLAP); policy.metrics.len()],
            up: Extremes::new(policy.up_window),
            down: Extremes::new(policy.down_window),
            cpu_high: Extremes::new(policy.up_window),
            busy: None,
            last: None,
            missing_since: None,
            crowd: None,
            policy,
        })
    }

    pub const fn policy(&self) -> &Policy {
        &self.policy
    }

    /// Decides whether to grow or shrink the cluster, given its current node counts and load in
    /// `seen`. Call this regularly, at most a few seconds apart.
    pub fn decide(&mut self, now: Mono, seen: &Snapshot) -> Decision {
        if self
            .last
            .replace(now)
            .is_some_and(|last| now.since(last) > MAX_SAMPLE_GAP)
        {
            self.reset_windows();
        }

        let limits = self.effective_limits(seen.wall);
        let min = limits.min;
        let max = limits.max;
        let spare = limits.spare;
        let need = self.need(now, seen);
        let nodes = |share: f64| (share + spare - EPSILON).ceil().max(0.0) as u32;
        let band = 1.0 + self.policy.tolerance;
        let more = nodes(need.nodes / band);
        let less = nodes(need.upper_bound * band);
        let missing = self.missing(seen);
        self.up.push(now, more);
        self.missing_since = if missing.is_empty() {
            None
        } else {
            self.missing_since.or(Some(now))
        };

        // A briefly missing metric prevents shrinking only while it is missing. The scale-down
        // window restarts only if the metric has been missing for longer than `MAX_SAMPLE_GAP`.
        if self
            .missing_since
            .is_some_and(|since| now.since(since) > MAX_SAMPLE_GAP)
        {
            self.down.clear();
        } else {
            self.down.push(now, less);
        }

        self.update_cpu_average(now, seen);
        let cpu = self.cpu(now, seen);
        let size = seen.size();
        let agreed = if self.up.remaining(now).is_zero() {
            self.up.smallest().unwrap_or(0)
        } else {
            0
        };
        let by_cpu = cpu.as_ref().map_or(0, |(nodes, _)| *nodes);

        let mut reasons: Vec<Reason> = Vec::new();
        let mut agrees_in = None;
        let (rule, outcome) = if size < min || size <= max && agreed.max(by_cpu) > size {
            let rule = if by_cpu > agreed && by_cpu > size {
                reasons.extend(cpu.map(|(_, reason)| reason));
                Rule::Cpu
            } else if size < min && agreed <= min {
                reasons.push(Reason::BelowMin { min });
                Rule::Range
            } else {
                Rule::Load
            };
            reasons.extend(need.reason);
            self.grow(seen, agreed.max(by_cpu).max(min), max, rule, &mut reasons)
        } else if more > size && size <= max {
            let remaining = self.up.above_in(now, size);
            // A sample leaves the window only when it is strictly older than the window, hence the
            // extra millisecond.
            agrees_in = Some(remaining + Duration::from_millis(1));
            reasons.push(Reason::UpWindow { remaining });
            reasons.extend(need.reason);
            (Rule::Window, Outcome::Nothing)
        } else {
            let is_sure = missing.is_empty();
            reasons.extend(missing);
            let decided = self.shrink(now, seen, less, is_sure, &limits, &mut reasons);
            reasons.extend(need.reason);
            decided
        };

        self.follow_crowd(now, seen, outcome, &reasons);
        if !limits.schedules.is_empty() {
            reasons.push(Reason::Schedules {
                names: limits.schedules,
                min,
                max,
                spare,
            });
        } else if spare > 0.0 {
            reasons.push(Reason::Spare { nodes: spare });
        }

        Decision {
            inputs: seen.clone(),
            wanted: more.clamp(min, max),
            rule,
            outcome,
            reasons,
            grows_in: agrees_in,
        }
    }

    /// Returns the size range and spare capacity that are in effect at `wall`.
    pub fn effective_limits(&self, wall: UnixMillis) -> EffectiveLimits {
        self.timetable.effective_limits(&self.policy, wall)
    }

    /// Restarts the scale-up, scale-down and trend windows after a gap in the load samples.
    fn reset_windows(&mut self) {
        self.trends.iter_mut().for_each(Trend::clear);
        self.settled.iter_mut().for_each(Extremes::clear);
        self.up.clear();
        self.down.clear();
        self.cpu_high.clear();
        self.busy = None;
    }

    fn follow_crowd(&mut self, now: Mono, seen: &Snapshot, outcome: Outcome, reasons: &[Reason]) {
        if matches!(outcome, Outcome::Grow { .. }) && self.policy.lead.gain > 0.0 {
            let new = reasons.iter().find_map(|it| Crowd::from_launch(now, it));
            self.crowd = new.or(self.crowd);
        }
        let readers = seen.loads.get(&Metric::Readers).map_or(0.0, |it| it.known);
        self.crowd
            .take_if(|crowd| crowd.has_ended(now, readers, self.policy.down_window));
    }

    fn update_cpu_average(&mut self, now: Mono, seen: &Snapshot) {
        let Some(cpu) = seen.cpu else { return };
        let busy = cpu * f64::from(seen.serving);
        let (at, mean) = self.busy.unwrap_or((now, busy));
        let share = (now.since(at).as_secs_f64() / CPU_SMOOTHING.as_secs_f64()).min(1.0);
        self.busy = Some((now, mean + (busy - mean) * share));
    }

    fn need(&mut self, now: Mono, seen: &Snapshot) -> Need {
        let lead = self.policy.lead;
        let ahead = (seen.lead.unwrap_or(lead.assumed) + lead.lag).as_secs_f64();
        let mut most = Need {
            nodes: 0.0,
            upper_bound: 0.0,
            reason: None,
        };
        let metrics = self
            .policy
            .metrics
            .iter()
            .zip(&mut self.trends)
            .zip(&mut self.settled);

        for ((rule, trend), settled) in metrics {
            let load = seen.loads.get(&rule.metric).copied().unwrap_or_default();
            let known = load.known - counted_twice(now, settled, load);
            let sure = known - load.uncertain;

            // Skip the sample if a node did not report, because the lower sum would look like a
            // change in load.
            let growth = if load.missing == 0 {
                trend.push(now, sure, known);
                trend.growth(lead.noise)
            } else {
                0.0
            };
            let nodes_for = |load: f64| {
                (load * (1.0 + self.policy.headroom) + lead.gain * growth * ahead) / rule.per_node
            };
            let nodes = nodes_for(sure);

            most.upper_bound = most.upper_bound.max(nodes_for(known));
            if nodes >= most.nodes {
                let rounded = (nodes - EPSILON).ceil().max(0.0) as u32;
                let metric = rule.metric;
                let load = sure;
                most = Need {
                    nodes,
                    upper_bound: most.upper_bound,
                    reason: Some(Reason::LoadWants {
                        metric,
                        load,
                        growth_per_s: growth,
                        nodes: rounded,
                    }),
                };
            }
        }

        most
    }

    /// Returns one reason for each missing metric. Missing metrics prevent shrinking.
    fn missing(&self, seen: &Snapshot) -> Vec<Reason> {
        let of_metric = |rule: &MetricRule| {
            let nodes = seen
                .loads
                .get(&rule.metric)
                .map_or(seen.serving, |load| load.missing);
            (nodes > 0).then_some(Reason::Missing {
                metric: rule.metric,
                nodes,
            })
        };
        let mut missing: Vec<_> = self.policy.metrics.iter().filter_map(of_metric).collect();
        if self.policy.cpu_limit.is_some() && seen.cpu.is_none() && seen.serving > 0 {
            missing.push(Reason::CpuMissing);
        }

        missing
    }

    /// Returns a larger cluster size if CPU usage exceeded the limit for the whole scale-up window
    /// and no node is launching. The size grows by 20 %, and by at least one node.
    fn cpu(&mut self, now: Mono, seen: &Snapshot) -> Option<(u32, Reason)> {
        let limit = self.policy.cpu_limit?;
        match seen.cpu {
            Some(cpu) if cpu > limit => {
                self.cpu_high.push(now, 1);
                let agreed = self.cpu_high.remaining(now).is_zero() && seen.launching == 0;
                agreed.then(|| {
                    (
                        seen.serving + seen.serving.div_ceil(5).max(1),
                        Reason::CpuHigh { cpu, limit },
                    )
                })
            }
            _ => {
                self.cpu_high.clear();
                None
            }
        }
    }

    fn grow(
        &self,
        seen: &Snapshot,
        wanted: u32,
        max: u32,
        rule: Rule,
        reasons: &mut Vec<Reason>,
    ) -> (Rule, Outcome) {
        let size = seen.size();
        if wanted > max {
            reasons.insert(0, Reason::AtMax { max, wanted });
        }

        let short = wanted.min(max).saturating_sub(size);
        if short == 0 {
            return (Rule::Range, Outcome::Nothing);
        }

        let cancel = short.min(seen.cancellable);
        let step = self.policy.grow_step.unwrap_or(u32::MAX);
        let launch = (short - cancel).min(step);
        if launch < short - cancel {
            reasons.push(Reason::StepLimited {
                wanted: short - cancel,
                step,
            });
        }
        if cancel > 0 {
            reasons.insert(0, Reason::DrainCancelled { nodes: cancel });
        }

        (rule, Outcome::Grow { cancel, launch })
    }

    /// Decides whether to shrink. `less` is the number of nodes that the load needs now, and
    /// `is_sure` is true if no metric is missing.
    fn shrink(
        &self,
        now: Mono,
        seen: &Snapshot,
        less: u32,
        is_sure: bool,
        limits: &EffectiveLimits,
        reasons: &mut Vec<Reason>,
    ) -> (Rule, Outcome) {
        let size = seen.size();
        let min = limits.min;
        // The cluster is larger than its maximum size, which must have been lowered. It has to
        // shrink regardless of the load.
        let surplus = size.saturating_sub(limits.max);
        if surplus > 0 {
            reasons.insert(
                0,
                Reason::AtMax {
                    max: limits.max,
                    wanted: less,
                },
            );
        }

        let mut nothing = |rule, reason: Reason| {
            reasons.insert(0, reason);
            (rule, Outcome::Nothing)
        };
        if size <= min {
            return nothing(Rule::Range, Reason::AtMin { min });
        }
        if less >= size && surplus == 0 {
            return nothing(Rule::Load, Reason::InBand { nodes: size });
        }
        if let Some(schedule) = &limits.inhibited_by {
            return nothing(
                Rule::Schedule,
                Reason::InhibitedBy {
                    schedule: schedule.clone(),
                },
            );
        }

        let highest = self.down.largest().unwrap_or(size).max(min);
        if !is_sure {
            // `reasons` already lists the missing metrics.
            return (Rule::Hold, Outcome::Nothing);
        }

        let remaining = self.down.remaining(now);
        if !remaining.is_zero() || (highest >= size && surplus == 0) {
            return nothing(Rule::Window, Reason::DownWindow { remaining, highest });
        }
        if seen.launching > 0 {
            return nothing(
                Rule::Underway,
                Reason::Launching {
                    nodes: seen.launching,
                },
            );
        }

        // A node that became unhealthy only recently will soon either recover or stop counting
        // towards the cluster's size. Shrinking now would drain a healthy node instead, and could
        // take the cluster below its minimum.
        if seen.recently_unhealthy > 0 {
            return nothing(
                Rule::Underway,
                Reason::Doubted {
                    nodes: seen.recently_unhealthy,
                },
            );
        }

        let free = self.policy.shrink_step.saturating_sub(seen.draining);
        if free == 0 {
            return nothing(
                Rule::Underway,
                Reason::Draining {
                    nodes: seen.draining,
                },
            );
        }

        let mut drain = free
            .min((size - highest.min(size)).max(surplus))
            .min(size - min);
        if let Some(crowd) = self.crowd {
            drain = drain.min(seen.expendable.max(surplus));
            if drain == 0 {
                return nothing(Rule::Window, crowd.reason(now));
            }
        }

        let stay = f64::from(seen.serving.saturating_sub(drain).max(1));
        if let (Some(limit), Some(cpu)) = (self.policy.cpu_limit, seen.cpu) {
            let busy = cpu * f64::from(seen.serving);
            let after = self.busy.map_or(busy, |(_, mean)| mean.max(busy)) / stay;
            if surplus == 0 && after > limit {
                return nothing(Rule::Cpu, Reason::CpuAfterShrink { cpu: after, limit });
            }
        }
        (Rule::Load, Outcome::Shrink { drain })
    }
}

/// Estimates how much load is counted on two nodes at once. While nodes drain, load that has just
/// appeared on the other nodes is assumed to have moved from the draining ones.
fn counted_twice(now: Mono, settled: &mut Extremes<f64>, load: Load) -> f64 {
    if load.draining <= 0.0 {
        settled.clear();
        return 0.0;
    }
    let carried = load.known - load.draining;
    settled.push(now, carried);
    load.draining
        .min(carried - settled.smallest().unwrap_or(carried))
}

#[cfg(test)]
mod tests;
