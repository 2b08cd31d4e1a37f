//! Formats the results of a simulation as tables or JSON.

use mtxfleet_config_reader::units;
use mtxfleet_leader::simulation::frontier::{Frontier, Point};
use mtxfleet_leader::simulation::{Comparison, Outcome, World};
use serde_json::json;

use crate::terminal::table::Table;
/// The overload levels at which the autoscalers' costs are compared, each as the fraction of
/// viewer-seconds over capacity.
const LEVELS: [f64; 3] = [0.001, 0.0005, 0.0001];

/// A cost difference below this fraction is not significant. It comes from the step size with which
/// each autoscaler's parameter is varied.
const COST_TOLERANCE: f64 = 0.0015;

#[derive(Debug)]
pub(super) struct Report<'a> {
    pub of: &'a Comparison<'a>,
    /// The cost of one node per hour.
    pub price: f64,
}

impl Report<'_> {
    fn node_hours(&self, named: &str) -> f64 {
        self.of
            .outcome(named)
            .map_or(0.0, |outcome| outcome.node_hours)
    }

    pub(super) fn text(&self) -> String {
        let Comparison {
            what,
            unit,
            trace,
            world: World { per_node, lead, .. },
            frontiers,
            ..
        } = self.of;
        let peak = trace.peak();
        let lead = units::show_duration(*lead);
        let mut text = format!(
            "{what}, peak {peak:.0}; {per_node} {unit} per node, lead time {lead}\n\n{}",
            self.rules()
        );

        if let [own, .., _] = frontiers {
            text += &format!(
                "\n\
                 Cost at the same level of service, relative to an ideal autoscaler that knows the future load (clairvoyant):\n\n\
                 {}",
                self.levels()
            );

            for peer in frontiers.iter().filter(|peer| peer.setting != own.setting) {
                text += &format!("\n{}", against(own, peer));
            }
            text += "\n\nThe table lists all simulated settings. The reserve is the extra capacity that the policy \
                     keeps free (the key `spare`). A reserve below 0 also changes other keys (see \
                     docs/ref/simulate.md):\n\n";
            text += &self.points().to_string();
        }

        text
    }

    fn rules(&self) -> Table {
        let bound = self.node_hours("clairvoyant");
        let fixed = self.node_hours("fixed");
        let mut table = Table::new(&[
            "RULE",
            "NODE-HOURS",
            "COST",
            "X CLAIRVOYANT",
            "SAVED AGAINST FIXED",
            "OVER CAPACITY",
            "VIEWER-S OVER",
            "LAUNCHES",
            "DRAINS",
            "CANCELLED",
            "MOVED",
        ]);

        for (name, outcome) in self.of.rows {
            let saved = fixed - outcome.node_hours;
            table.row(vec![
                name.clone(),
                format!("{:.0}", outcome.node_hours),
                format!("{:.0}", outcome.node_hours * self.price),
                format!("{:.2}", outcome.node_hours / bound),
                format!("{:.0} ({:.0} %)", saved * self.price, saved / fixed * 100.0),
                format!("{:.1} min", outcome.over_seconds / 60.0),
                format!("{:.4} %", outcome.over_share() * 100.0),
                outcome.launches.to_string(),
                outcome.drains.to_string(),
                outcome.cancelled.to_string(),
                format!("{:.0}", outcome.moved),
            ]);
        }

        table
    }

    fn levels(&self) -> Table {
        let heading = LEVELS.map(|level| format!("AT {} % OVER", level * 100.0));
        let mut table = Table::new(&["RULE", &heading[0], &heading[1], &heading[2]]);
        for frontier in self.of.frontiers {
            let cell = |level: f64| match frontier.at(level) {
                Some(point) => format!(
                    "{:.2} ({} {:.2})",
                    point.cost, frontier.setting, point.setting
                ),
                None => "outside the simulated range".to_owned(),
            };
            table.row(
                std::iter::once(frontier.name.to_owned())
                    .chain(LEVELS.map(cell))
                    .collect(),
            );
        }

        table
    }

    fn points(&self) -> Table {
        let mut table = Table::new(&["RULE", "SETTING", "X CLAIRVOYANT", "VIEWER-S OVER"]);
        for frontier in self.of.frontiers {
            for point in &frontier.points {
                table.row(vec![
                    frontier.name.to_owned(),
                    format!("{} {}", frontier.setting, point.setting),
                    format!("{:.3}", point.cost),
                    format!("{:.4} %", point.over * 100.0),
                ]);
            }
        }
        table
    }

    /// Formats the simulation results as JSON.
    ///
    /// # Errors
    ///
    /// Does not fail in practice, because all values are plain numbers and strings.
    pub(super) fn json(&self) -> serde_json::Result<String> {
        let bound = self.node_hours("clairvoyant");
        let fixed = self.node_hours("fixed");
        let rule = |(name, outcome): &(String, Outcome)| {
            json!({
                "rule": name,
                "node_hours": outcome.node_hours,
                "cost": outcome.node_hours * self.price,
                "times_clairvoyant": outcome.node_hours / bound,
                "saved_against_fixed": (fixed - outcome.node_hours) * self.price,
                "over_capacity_s": outcome.over_seconds,
                "viewer_s": outcome.viewer_seconds,
                "viewer_s_over": outcome.over_viewer_seconds,
                "over_share": outcome.over_share(),
                "launches": outcome.launches,
                "drains": outcome.drains,
                "cancelled": outcome.cancelled,
                "moved": outcome.moved,
            })
        };

        let point = |point: &Point| json!({ "setting": point.setting, "cost": point.cost, "over": point.over });
        let frontier = |frontier: &Frontier| {
            let points: Vec<_> = frontier.points.iter().map(point).collect();
            json!({ "rule": frontier.name, "setting": frontier.setting, "points": points })
        };
        let report = json!({
            "load": self.of.what,
            "unit": self.of.unit,
            "peak": self.of.trace.peak(),
            "lead_s": self.of.world.lead.as_secs_f64(),
            "price": self.price,
            "rules": self.of.rows.iter().map(rule).collect::<Vec<_>>(),
            "frontiers": self.of.frontiers.iter().map(frontier).collect::<Vec<_>>(),
        });

        serde_json::to_string_pretty(&report)
    }
}

/// Summarizes how often the autoscaler `own` is cheaper than `peer` at the same level of overload,
/// and where it does worst.
fn against(own: &Frontier, peer: &Frontier) -> String {
    let points = own.against(peer);
    let Some(worst) = points.iter().max_by(|a, b| a.cost.total_cmp(&b.cost)) else {
        return format!(
            "The cost cannot be compared with {other}, which never had a similar overload.",
            other = peer.name
        );
    };

    let cheaper = points.iter().filter(|point| point.cost < 1.0).count();
    let costlier = points
        .iter()
        .filter(|point| point.cost > 1.0 + COST_TOLERANCE)
        .count();
    format!(
        "Of {total} comparisons with {other} at equal overload, {autoscaler} is cheaper in \
         {cheaper} and more than {tolerance:.2} % costlier in {costlier}. In the worst case it \
         costs {ratio:.3} times as much, with {overload:.5} % of the load over capacity.",
        total = points.len(),
        other = peer.name,
        autoscaler = own.name,
        tolerance = COST_TOLERANCE * 100.0,
        ratio = worst.cost,
        overload = worst.over * 100.0
    )
}

/// Returns an empty table to which [`seed`] adds one row per seed.
pub(super) fn seeds() -> Table {
    Table::new(&[
        "SEED",
        "AT 0.05 % OVER",
        "HPA",
        "AT 0.01 % OVER",
        "HPA",
        "POINTS",
        "CHEAPER",
        "WORST",
        "AT OVER",
    ])
}

pub(super) fn seed(table: &mut Table, seed: &str, own: &Frontier, hpa: &Frontier) {
    let at = |frontier: &Frontier, level| {
        frontier
            .at(level)
            .map_or_else(|| "-".to_owned(), |p| format!("{:.2}", p.cost))
    };
    let points = own.against(hpa);
    let worst = points.iter().max_by(|a, b| a.cost.total_cmp(&b.cost));
    table.row(vec![
        seed.to_owned(),
        at(own, LEVELS[1]),
        at(hpa, LEVELS[1]),
        at(own, LEVELS[2]),
        at(hpa, LEVELS[2]),
        points.len().to_string(),
        points
            .iter()
            .filter(|point| point.cost < 1.0)
            .count()
            .to_string(),
        worst.map_or_else(String::new, |point| format!("{:.3}", point.cost)),
        worst.map_or_else(String::new, |point| format!("{:.5} %", point.over * 100.0)),
    ]);
}
