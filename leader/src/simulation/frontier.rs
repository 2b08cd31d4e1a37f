//! Sweeps an autoscaler over many settings to find its frontier, which is the lowest cost for each
//! level of service.

use std::time::Duration;

use super::{Outcome, Rule, Trace, World, clairvoyant, run};
use crate::engine::Policy;

/// The result of running an autoscaler with one setting.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Point {
    pub setting: f64,
    /// The node-hours used, as a multiple of those of an ideal autoscaler that knows the future
    /// load.
    pub cost: f64,
    /// The fraction of all viewing time that exceeded the cluster's capacity.
    pub over: f64,
}

/// The results of one autoscaler, in the order of its settings.
#[derive(Debug, Clone, PartialEq)]
pub struct Frontier {
    pub name: &'static str,
    /// The name of the autoscaler setting that varies from point to point.
    pub setting: &'static str,
    pub points: Vec<Point>,
}

/// Two results count as equally good if both have less than this fraction of viewer-seconds over
/// capacity. It is about one viewer-minute in a week with a thousand viewers.
const NEGLIGIBLE_OVER: f64 = 1e-7;

/// The amounts of spare capacity, in nodes, that are tried for mtxfleet's engine (see
/// [`with_reserve`]). A negative value deliberately overloads the cluster.
///
/// `TARGETS` holds the utilization targets that are tried for the other autoscalers. Both lists
/// range from 20 % overload to none. The values are dense in the overloaded region, because all
/// autoscalers cost nearly the same there, and interpolating between distant points would
/// understate the cost.
pub const RESERVES: [f64; 46] = [
    -1.4, -1.35, -1.3, -1.28, -1.26, -1.24, -1.22, -1.2, -1.18, -1.16, -1.14, -1.12, -1.1, -1.08,
    -1.06, -1.04, -1.02, -1.0, -0.9, -0.8, -0.7, -0.6, -0.5, -0.4, -0.3, -0.2, -0.1, -0.05, -0.02,
    -0.001, 0.0, 0.1, 0.2, 0.3, 0.5, 0.7, 1.0, 1.5, 2.0, 2.5, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0,
];
pub const TARGETS: [f64; 36] = [
    1.4, 1.38, 1.36, 1.34, 1.32, 1.3, 1.28, 1.26, 1.24, 1.22, 1.2, 1.18, 1.16, 1.14, 1.12, 1.1,
    1.08, 1.06, 1.04, 1.02, 1.0, 0.95, 0.9, 0.85, 0.8, 0.75, 0.7, 0.65, 0.6, 0.55, 0.5, 0.45, 0.4,
    0.35, 0.3, 0.25,
];

/// The lower limit on a swept policy's spare capacity is minus this many nodes. At that limit, a
/// node is added only if it would be at least half busy.
///
/// To overload the cluster further, a `reserve` below -1 lowers the policy's `headroom` too.
const HALF_A_NODE: f64 = 0.5;

/// The maximum scale-down window of a policy that deliberately runs over capacity.
const DOWN_WHEN_OVER: Duration = Duration::from_secs(120);

/// Sets the scale-up window of a policy that deliberately runs over capacity. The window is this
/// duration multiplied by the fraction of the load that the policy leaves unserved.
///
/// A short-lived crowd is not worth a launch and a drain. The value was tuned on weeks 1 to 3 of
/// seeds 1 to 8.
const UP_WHEN_OVER: Duration = Duration::from_secs(6 * 3_600);

/// Derives a policy from a single parameter, `reserve`, which is the spare capacity in nodes.
///
/// A negative reserve deliberately runs over capacity. From 0 to -1, up to half a node of load goes
/// unserved. Below -1, a fraction of the load does too (20 % at -1.2). Such a policy also disables
/// the forecast, launches only for sustained load, and releases idle nodes quickly.
pub fn with_reserve(policy: &Policy, reserve: f64) -> Policy {
    let mut policy = policy.clone();
    if reserve < 0.0 {
        policy.spare = HALF_A_NODE * reserve.max(-1.0);
        policy.headroom = (reserve + 1.0).min(0.0);
        policy.lead.gain = 0.0;
        policy.up_window = policy.up_window.max(UP_WHEN_OVER.mul_f64(-policy.headroom));
        policy.down_window = policy.down_window.min(DOWN_WHEN_OVER);
    } else {
        policy.spare = reserve;
    }
    policy
}

/// Runs the autoscaler that `make` builds, once for each setting.
pub fn sweep(
    (name, setting): (&'static str, &'static str),
    settings: &[f64],
    trace: &Trace,
    world: &World,
    mut make: impl FnMut(f64) -> Box<dyn Rule>,
) -> Frontier {
    let bound = clairvoyant::run(trace, world).node_hours;
    let point = |at: f64, outcome: Outcome| Point {
        setting: at,
        cost: outcome.node_hours / bound,
        over: outcome.over_share(),
    };
    let points = settings
        .iter()
        .map(|at| point(*at, run(trace, world, make(*at).as_mut())))
        .collect();
    Frontier {
        name,
        setting,
        points,
    }
}

impl Frontier {
    /// Averages one autoscaler's curves of cost against overload over several similar load traces.
    /// Returns `None` if the list is empty or the curves differ in autoscaler or settings.
    ///
    /// A single trace is not enough, because one crowd of viewers can determine the cost of serving
    /// the last 0.001 % of viewing time.
    pub fn mean(frontiers: &[Self]) -> Option<Self> {
        let first = frontiers.first()?;
        let settings = |of: &Self| {
            of.points
                .iter()
                .map(|point| point.setting)
                .collect::<Vec<_>>()
        };
        if frontiers
            .iter()
            .any(|other| other.name != first.name || settings(other) != settings(first))
        {
            return None;
        }

        let mean = |at: usize, field: fn(&Point) -> f64| {
            frontiers
                .iter()
                .map(|frontier| field(&frontier.points[at]))
                .sum::<f64>()
                / frontiers.len() as f64
        };
        let point = |(at, point): (usize, &Point)| Point {
            setting: point.setting,
            cost: mean(at, |point| point.cost),
            over: mean(at, |point| point.over),
        };

        Some(Self {
            points: first.points.iter().enumerate().map(point).collect(),
            ..first.clone()
        })
    }

    /// Returns the cheapest point at which at most the fraction `over` of viewer-seconds is over
    /// capacity.
    ///
    /// The result is interpolated between the measured points, with the fraction on a logarithmic
    /// scale. Returns `None` if `over` is outside the range that the sweep covered.
    pub fn at(&self, over: f64) -> Option<Point> {
        let mut points = self.points.clone();
        points.sort_by(|a, b| a.cost.total_cmp(&b.cost));
        let mut last: Option<Point> = None;
        for point in points {
            match last {
                // Skip this point, because it costs more than the previous one and has no less
                // overload.
                Some(before) if point.over >= before.over => {}
                Some(before) if point.over <= over => {
                    let log = |over: f64| over.max(NEGLIGIBLE_OVER).ln();
                    let span = log(before.over) - log(point.over);
                    let share = if span > 0.0 {
                        (log(before.over) - log(over)) / span
                    } else {
                        1.0
                    };
                    let between = |from: f64, to: f64| from + (to - from) * share.clamp(0.0, 1.0);
                    let setting = between(before.setting, point.setting);
                    let cost = between(before.cost, point.cost);
                    return Some(Point {
                        setting,
                        cost,
                        over,
                    });
                }
                None if point.over <= over => return None,
                _ => last = Some(point),
            }
        }

        None
    }

    /// Returns the points that no other point beats in both cost and overload, most expensive
    /// first.
    fn undominated(&self) -> Vec<Point> {
        let beaten = |point: &Point| {
            let beats = |other: &Point| {
                other.cost <= point.cost
                    && other.over <= point.over
                    && (other.cost < point.cost || other.over < point.over)
            };
            self.points.iter().any(beats)
        };
        let mut points: Vec<Point> = self
            .points
            .iter()
            .filter(|point| !beaten(point))
            .copied()
            .collect();

        points.sort_by(|a, b| b.cost.total_cmp(&a.cost));
        points
    }

    /// Returns this autoscaler's cost as a multiple of the cost of `peer`, compared at equal levels
    /// of overload.
    ///
    /// The levels come from the Pareto-optimal points of both autoscalers. The other autoscaler's
    /// cost at each level is interpolated, and `setting` belongs to the autoscaler that produced
    /// the point. A level is omitted if only one autoscaler reaches it, or if its overload is
    /// negligible.
    pub fn against(&self, peer: &Self) -> Vec<Point> {
        let is_significant = |point: &Point| point.over > NEGLIGIBLE_OVER;
        let at_peers = |point: Point| {
            self.at(point.over).map(|own| Point {
                cost: own.cost / point.cost,
                ..point
            })
        };
        let at_ours = |point: Point| {
            peer.at(point.over).map(|its| Point {
                cost: point.cost / its.cost,
                ..point
            })
        };
        let peers = peer
            .undominated()
            .into_iter()
            .filter(is_significant)
            .filter_map(at_peers);
        let ours = self
            .undominated()
            .into_iter()
            .filter(is_significant)
            .filter_map(at_ours);
        let mut compared: Vec<Point> = peers.chain(ours).collect();

        compared.sort_by(|a, b| a.over.total_cmp(&b.over));
        compared
    }
}
