//! The autoscalers that the simulation compares: mtxfleet's engine, the Kubernetes HPA, AWS target
//! tracking and a fixed cluster.

use std::collections::VecDeque;
use std::time::Duration;

use mtxfleet_wire::Mono;

use super::{Resize, Rule, Sample};
use crate::engine::{Engine, Load, Metric, MetricRule, Outcome, Snapshot};

/// The mtxfleet scaling engine, as the agents run it.
#[derive(Debug)]
pub struct Own {
    engine: Engine,
}

impl Own {
    pub fn new(engine: Engine) -> Self {
        Self { engine }
    }
}

impl Rule for Own {
    fn decide(&mut self, now: Mono, seen: Sample) -> Resize {
        let policy = self.engine.policy();
        if policy.dry_run {
            return Resize::default();
        }

        let load = |rule: &MetricRule| {
            let value = match rule.metric {
                Metric::Readers | Metric::Cameras => seen.readers,
                Metric::Inbound | Metric::Outbound => seen.bandwidth,
            };
            let missing = if value.is_none() {
                (seen.serving + seen.draining).max(1)
            } else {
                0
            };
            (
                rule.metric,
                Load {
                    known: value.unwrap_or_default(),
                    missing,
                    ..Load::default()
                },
            )
        };

        let snapshot = Snapshot {
            serving: seen.serving,
            launching: seen.launching,
            draining: seen.draining,
            cancellable: seen.draining,
            loads: policy.metrics.iter().map(load).collect(),
            cpu: seen
                .cpu
                .map(|cpu| (cpu / f64::from(seen.serving.max(1))).min(1.0)),
            wall: seen.wall,
            ..Snapshot::default()
        };

        match self.engine.decide(now, &snapshot).outcome {
            Outcome::Nothing => Resize::default(),
            Outcome::Grow { cancel, launch } => Resize {
                cancel,
                launch,
                drain: 0,
            },
            Outcome::Shrink { drain } => Resize {
                drain,
                ..Resize::default()
            },
        }
    }
}

/// Returns the change from the current size to `desired`.
fn towards(desired: u32, seen: Sample) -> Resize {
    let size = seen.serving + seen.launching;
    Resize {
        cancel: 0,
        launch: desired.saturating_sub(size),
        drain: size.saturating_sub(desired),
    }
}

/// Models the Kubernetes Horizontal Pod Autoscaler with its defaults. It runs every 15 s with a
/// tolerance of 0.1 and a 300 s scale-down window, and grows by at most 100 % or 4 pods at a time.
/// Pods that are not ready count as idle when scaling up and are ignored when scaling down. The
/// largest metric wins, and a missing metric prevents scaling down.
///
/// Source: kubernetes.io, "Horizontal Pod Autoscaling", algorithm details.
#[derive(Debug)]
pub struct Hpa {
    target: f64,
    recommended: VecDeque<(Mono, u32)>,
    next: Mono,
    min: u32,
    max: u32,
}

impl Hpa {
    const PERIOD: Duration = Duration::from_secs(15);
    const WINDOW: Duration = Duration::from_secs(300);
    const TOLERANCE: f64 = 0.1;

    /// `target` is the desired utilization, as a fraction of a node's capacity.
    pub fn new(target: f64, min: u32, max: u32) -> Self {
        Self {
            target,
            recommended: VecDeque::new(),
            next: Mono::default(),
            min,
            max,
        }
    }

    fn recommend(&self, seen: Sample) -> u32 {
        let size = seen.serving + seen.launching;
        let ready = f64::from(seen.serving.max(1));
        let ratio = seen.load_in_nodes / ready / self.target;
        if (ratio - 1.0).abs() <= Self::TOLERANCE {
            return size;
        }
        if ratio < 1.0 {
            if seen.incomplete {
                return size;
            }
            return (ratio * ready - 1e-9).ceil() as u32;
        }

        let with_launching = seen.load_in_nodes / f64::from(size.max(1)) / self.target;
        if with_launching <= 1.0 + Self::TOLERANCE {
            return size;
        }
        (with_launching * f64::from(size) - 1e-9).ceil() as u32
    }
}

impl Rule for Hpa {
    fn decide(&mut self, now: Mono, seen: Sample) -> Resize {
        if now < self.next {
            return Resize::default();
        }
        self.next = now + Self::PERIOD;

        let size = seen.serving + seen.launching;
        let recommended = self.recommend(seen).clamp(self.min, self.max);
        self.recommended
            .retain(|(at, _)| now.since(*at) < Self::WINDOW);
        self.recommended.push_back((now, recommended));

        let highest = self
            .recommended
            .iter()
            .map(|(_, recommended)| *recommended)
            .max()
            .unwrap_or(recommended);
        let desired = if recommended > size {
            recommended.min((2 * size).max(size + 4))
        } else {
            highest.min(size)
        };
        towards(desired, seen)
    }
}

/// Models AWS target tracking with one-minute data points. Three consecutive points above the
/// target scale up, and fifteen below 90 % of it scale down. It waits for launching instances.
///
/// Source: docs.aws.amazon.com, EC2 Auto Scaling, "Target tracking scaling policies", and the two
/// alarms that such a policy creates.
#[derive(Debug)]
pub struct TargetTracking {
    target: f64,
    next: Mono,
    sum: f64,
    samples: u32,
    above: u32,
    below: u32,
    min: u32,
    max: u32,
}

impl TargetTracking {
    const PERIOD: Duration = Duration::from_secs(60);

    /// `target` is the desired utilization, as a fraction of a node's capacity.
    pub fn new(target: f64, min: u32, max: u32) -> Self {
        let next = Mono(Self::PERIOD);
        Self {
            target,
            next,
            sum: 0.0,
            samples: 0,
            above: 0,
            below: 0,
            min,
            max,
        }
    }
}

impl Rule for TargetTracking {
    fn decide(&mut self, now: Mono, seen: Sample) -> Resize {
        // A missing metric produces no data point and does not affect the alarms.
        if !seen.incomplete {
            self.sum += seen.load_in_nodes / f64::from(seen.serving.max(1));
            self.samples += 1;
        }

        if now < self.next || self.samples == 0 {
            return Resize::default();
        }
        self.next = now + Self::PERIOD;

        let ratio = self.sum / f64::from(self.samples) / self.target;
        self.sum = 0.0;
        self.samples = 0;
        self.above = if ratio > 1.0 { self.above + 1 } else { 0 };
        self.below = if ratio < 0.9 { self.below + 1 } else { 0 };

        let size = seen.serving + seen.launching;
        let wanted =
            ((ratio * f64::from(seen.serving) - 1e-9).ceil() as u32).clamp(self.min, self.max);
        if self.above >= 3 && wanted > size {
            return towards(wanted, seen);
        }
        if self.below >= 15 && wanted < size && seen.launching == 0 {
            self.below = 0;
            return towards(wanted, seen);
        }
        Resize::default()
    }
}

/// A cluster that never changes size. The caller sizes it for the peak.
#[derive(Debug)]
pub struct Fixed;

impl Rule for Fixed {
    fn decide(&mut self, _: Mono, _: Sample) -> Resize {
        Resize::default()
    }
}
