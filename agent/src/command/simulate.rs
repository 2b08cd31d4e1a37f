//! `mtxfleet simulate` runs a scaling policy against weeks of generated or recorded load. It
//! compares the result with the Kubernetes Horizontal Pod Autoscaler (HPA), AWS target tracking, a
//! fixed size, and an ideal ("clairvoyant") autoscaler. The simulator itself is in
//! `mtxfleet-leader`.

mod keys;
mod report;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use mtxfleet_config::policy::{policy_of, schedules};
use mtxfleet_config_reader::file::read_toml;
use mtxfleet_config_reader::units;
use mtxfleet_leader::engine::{Engine, Metric, Policy};
use mtxfleet_leader::simulation::frontier::{Frontier, RESERVES, TARGETS, sweep, with_reserve};
use mtxfleet_leader::simulation::rules::{Fixed, Hpa, Own, TargetTracking};
use mtxfleet_leader::simulation::{
    Comparison, Outcome, Trace, World, chart, clairvoyant, run, run_from,
};
use mtxfleet_leader::{distribution_orchestrator, ingestion_orchestrator};
use mtxfleet_wire::Role;
use report::Report;

use crate::terminal::output::print_text;

const MAX_TRACE_BYTES: u64 = 64 << 20;

#[derive(Debug, clap::Args)]
pub struct Simulate {
    /// Role to simulate. The load is cameras for ingestion, and viewers and workers for
    /// distribution.
    #[arg(long, value_parser = role(), default_value = "distribution")]
    role: Role,
    /// File with the policy to simulate: an agent's configuration, or only the role's section of
    /// it.
    #[arg(long, value_name = "FILE")]
    policy: Option<PathBuf>,
    /// Override one policy key, such as --set spare=2. Can be repeated. `--set help` lists the
    /// keys.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Use recorded load instead of generated load. The file has lines of
    /// `TIME,READERS[,BANDWIDTH[,CPU]]`, as exported from a dashboard.
    #[arg(long, value_name = "FILE")]
    csv: Option<PathBuf>,
    /// Random seed for the generated load. A range such as 1-10 compares cost at equal service for
    /// each seed.
    #[arg(long, default_value = "1")]
    seed: String,
    /// Weeks of generated load to simulate. Use 1-3 for tuning and 4-6 for reporting results.
    #[arg(long, default_value = "4-6")]
    weeks: String,
    /// Peak of the generated load: evening readers without flash crowds, or installed cameras
    /// [default: 800 readers or 300 cameras].
    #[arg(long)]
    peak: Option<f64>,
    /// Time from launching a node to its first reader [default: the policy's `assumed_lead`].
    #[arg(long, value_parser = units::duration)]
    lead: Option<Duration>,
    /// Actual age of the metrics that the autoscalers see. The policy assumes the value of its own
    /// `lag` key.
    #[arg(long, default_value = "5s", value_parser = units::duration)]
    lag: Duration,
    /// Duration of a drain.
    #[arg(long, default_value = "60s", value_parser = units::duration)]
    drain: Duration,
    /// Mean time for which a viewer stays on its node. Cameras are moved instead [default: 10m].
    #[arg(long, value_name = "TIME", value_parser = units::duration)]
    viewing_time: Option<Duration>,
    /// Target utilization for HPA and AWS target tracking, as a fraction of a node's capacity.
    #[arg(long, default_value_t = 0.7)]
    target: f64,
    /// Cost of one node per hour.
    #[arg(long, default_value_t = 0.17)]
    price: f64,
    /// Vary each autoscaler's main parameter, and compare their cost at equal service.
    #[arg(long)]
    frontier: bool,
    /// Write a chart of the results to this SVG file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Print JSON instead of tables.
    #[arg(long)]
    json: bool,
}

impl Simulate {
    pub fn run(self) -> anyhow::Result<()> {
        if self.set.iter().any(|set| set == "help") {
            return print_text(keys::help(&self.base_policy()));
        }
        let seeds = range("--seed", &self.seed, 1_000_000)?;
        if seeds.clone().count() > 1 {
            return self.seeds(seeds);
        }

        let (trace, what) = self.trace(*seeds.start())?;
        let policy = self.policy(&trace)?;
        let world = self.world(&policy);
        let peak = world.needed(&trace).into_iter().fold(0.0, f64::max);
        let peak_nodes = world.nodes_for(peak);
        let hpa = &mut Hpa::new(self.target, world.min, world.max);
        let aws = &mut TargetTracking::new(self.target, world.min, world.max);
        let rows: Vec<(String, Outcome)> = vec![
            (
                format!("mtxfleet, {} spare", policy.spare),
                run(&trace, &world, &mut own(policy.clone())),
            ),
            (
                format!("HPA's rule, target {}", self.target),
                run(&trace, &world, hpa),
            ),
            (
                format!("AWS target tracking, {}", self.target),
                run(&trace, &world, aws),
            ),
            (
                format!("fixed for the peak, {peak_nodes}"),
                run_from(peak_nodes, &trace, &world, &mut Fixed),
            ),
            ("clairvoyant".to_owned(), clairvoyant::run(&trace, &world)),
        ];

        let frontiers = if self.frontier {
            frontiers(&policy, &trace, &world)
        } else {
            Vec::new()
        };
        let trace = &trace;
        let world = &world;
        let unit = self.unit();
        let comparison = Comparison {
            trace,
            world,
            rows: &rows,
            frontiers: &frontiers,
            what: &what,
            unit,
        };

        let report = Report {
            of: &comparison,
            price: self.price,
        };
        if self.json {
            print_text(report.json()? + "\n")?;
        } else {
            print_text(report.text())?;
        }
        if let Some(file) = &self.svg {
            std::fs::write(file, chart::draw(&comparison))
                .with_context(|| format!("cannot write {}", file.display()))?;
            if !self.json {
                print_text(format!("\nwrote {}\n", file.display()))?;
            }
        }

        Ok(())
    }

    /// Compares the cost of mtxfleet's policy with that of the Kubernetes autoscaler (HPA) at equal
    /// overload. Prints one line per seed and one for the mean.
    fn seeds(&self, seeds: std::ops::RangeInclusive<u64>) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.csv.is_none(),
            "--csv cannot be combined with a --seed range, because each seed generates a random \
             load"
        );
        anyhow::ensure!(
            self.svg.is_none() && !self.json,
            "--svg and --json support only one seed; pass a single number to --seed"
        );

        let mut table = report::seeds();
        let mut all = Vec::new();
        let mut all_hpas = Vec::new();
        for seed in seeds {
            let (trace, _) = self.trace(seed)?;
            let policy = self.policy(&trace)?;
            let world = self.world(&policy);
            let own = reserves("mtxfleet", &policy, &trace, &world);
            let hpa = hpas(&trace, &world);
            report::seed(&mut table, &seed.to_string(), &own, &hpa);
            all.push(own);
            all_hpas.push(hpa);
        }

        if let Some((own, hpa)) = Frontier::mean(&all).zip(Frontier::mean(&all_hpas)) {
            report::seed(&mut table, "mean", &own, &hpa);
        }
        print_text(table)
    }

    fn world(&self, policy: &Policy) -> World {
        let rule = |wanted: [Metric; 2]| {
            policy
                .metrics
                .iter()
                .find(|rule| wanted.contains(&rule.metric))
        };
        let per_node = |wanted| rule(wanted).map_or(f64::INFINITY, |rule| rule.per_node);
        let schedules = || policy.schedules.iter();
        World {
            lead: self.lead.unwrap_or(policy.lead.assumed),
            lag: self.lag,
            drain: self.drain,
            viewing_time: (self.role == Role::Distribution).then(|| {
                self.viewing_time
                    .unwrap_or(mtxfleet_leader::simulation::spread::VIEWING_TIME)
            }),
            per_node: per_node([Metric::Readers, Metric::Cameras]),
            bandwidth_per_node: per_node([Metric::Outbound, Metric::Inbound]),
            // Widen the limits to cover schedules, which may go below the policy's `min` or above
            // its `max`.
            min: schedules()
                .filter_map(|schedule| schedule.min)
                .fold(policy.min, u32::min),
            max: schedules()
                .filter_map(|schedule| schedule.max.max(schedule.min))
                .fold(policy.max, u32::max),
        }
    }

    fn unit(&self) -> &'static str {
        match self.role {
            Role::Ingestion => "cameras",
            Role::Distribution => "readers",
        }
    }

    fn trace(&self, seed: u64) -> anyhow::Result<(Trace, String)> {
        if let Some(file) = &self.csv {
            let bytes = crate::command::input::bytes(file, MAX_TRACE_BYTES)?;
            let trace = Trace::from_csv_file(&bytes)
                .with_context(|| format!("{} is not a valid load trace", file.display()))?;
            return Ok((trace, file.display().to_string()));
        }

        let weeks = range("--weeks", &self.weeks, 52)?;
        let first = *weeks.start() as u32;
        let last = *weeks.end() as u32;
        let usual = if self.role == Role::Ingestion {
            300.0
        } else {
            800.0
        };
        let peak = self.peak.unwrap_or(usual);
        if !(1.0..=1e7).contains(&peak) {
            anyhow::bail!(
                "--peak {peak}: expected a number of {unit} from 1 to 10000000",
                unit = self.unit()
            );
        }

        let what = format!("generated weeks {first} to {last} of seed {seed}");
        let trace = match self.role {
            Role::Ingestion => Trace::cameras(seed, first..=last, peak),
            Role::Distribution => Trace::weeks(seed, first..=last, peak),
        };
        Ok((trace, what))
    }

    /// Returns the default policy of the role.
    fn base_policy(&self) -> Policy {
        match self.role {
            Role::Ingestion => ingestion_orchestrator::policy(),
            Role::Distribution => distribution_orchestrator::policy(),
        }
    }

    /// Builds the policy from the defaults, the file and the flags. Drops the rules for metrics
    /// that the trace lacks, because those would never have a value.
    fn policy(&self, trace: &Trace) -> anyhow::Result<Policy> {
        let mut policy = self.base_policy();
        let mut errors = Vec::new();
        if let Some(file) = &self.policy {
            let text =
                read_toml(file).with_context(|| format!("cannot read {}", file.display()))?;
            let table: toml::Table = text
                .parse()
                .with_context(|| format!("{} is not valid TOML", file.display()))?;
            let has_sections = table.values().any(toml::Value::is_table);
            if has_sections {
                let read = policy_of(
                    &text,
                    &file.display().to_string(),
                    self.role,
                    policy.clone(),
                );
                read.map_or_else(|wrong| errors.extend(wrong.lines()), |read| policy = read);
            }

            // A file without sections has the keys at the top level, and its schedules in
            // `[[schedules]]`.
            for (key, value) in table.iter().filter(|_| !has_sections) {
                if key == "schedules" {
                    let read = schedules(&text, &file.display().to_string());
                    read.map_or_else(
                        |wrong| errors.extend(wrong.lines()),
                        |read| policy.schedules = read,
                    );
                    continue;
                }

                let text = value
                    .as_str()
                    .map_or_else(|| value.to_string(), str::to_owned);
                errors.extend(keys::set(&mut policy, key, &text).err());
            }
        }

        // Real agents measure how long a launch takes (the lead time), so give the policy the
        // simulated value.
        policy.lead.assumed = self.lead.unwrap_or(policy.lead.assumed);
        for set in &self.set {
            match set.split_once('=') {
                Some((key, value)) => {
                    errors.extend(keys::set(&mut policy, key.trim(), value.trim()).err())
                }
                None => errors.push(format!(
                    "--set {set}: expected KEY=VALUE, for example spare=2"
                )),
            }
        }

        errors.extend(policy.errors().iter().map(ToString::to_string));
        if !(0.05..=2.0).contains(&self.target) {
            errors.push(format!(
                "--target {value}: expected a fraction of a node's capacity from 0.05 to 2",
                value = self.target
            ));
        }
        if !(0.0..=1e6).contains(&self.price) {
            errors.push(format!(
                "--price {value}: expected the hourly cost of a node, from 0 to 1000000",
                value = self.price
            ));
        }

        let lead = self.lead.unwrap_or(policy.lead.assumed);
        for (flag, value) in [
            ("--lead", lead),
            ("--lag", self.lag),
            ("--drain", self.drain),
        ] {
            if value > Duration::from_secs(86_400) {
                errors.push(format!("{flag}: must not be longer than one day"));
            }
        }

        anyhow::ensure!(
            errors.is_empty(),
            "invalid policy:\n  {}",
            errors.join("\n  ")
        );
        if trace.bandwidth.is_none() {
            policy
                .metrics
                .retain(|rule| matches!(rule.metric, Metric::Readers | Metric::Cameras));
        }
        policy.cpu_limit = policy.cpu_limit.filter(|_| trace.cpu.is_some());
        Ok(policy)
    }
}

fn role() -> impl TypedValueParser<Value = Role> {
    let names = PossibleValuesParser::new(["ingestion", "distribution"]);
    names.map(|name| {
        if name == "ingestion" {
            Role::Ingestion
        } else {
            Role::Distribution
        }
    })
}

fn own(policy: Policy) -> Own {
    Engine::new(policy)
        .map(Own::new)
        .expect("the policy was validated on load")
}

fn reserves(name: &'static str, policy: &Policy, trace: &Trace, world: &World) -> Frontier {
    sweep((name, "reserve"), &RESERVES, trace, world, |at| {
        Box::new(own(with_reserve(policy, at)))
    })
}

fn hpas(trace: &Trace, world: &World) -> Frontier {
    sweep(("HPA's rule", "target"), &TARGETS, trace, world, |at| {
        Box::new(Hpa::new(at, world.min, world.max))
    })
}

fn frontiers(policy: &Policy, trace: &Trace, world: &World) -> Vec<Frontier> {
    let mut no_prediction = policy.clone();
    no_prediction.lead.gain = 0.0;
    let aws = |at: f64| Box::new(TargetTracking::new(at, world.min, world.max)) as _;
    vec![
        reserves("mtxfleet", policy, trace, world),
        reserves("mtxfleet without slope", &no_prediction, trace, world),
        hpas(trace, world),
        sweep(
            ("AWS target tracking", "target"),
            &TARGETS,
            trace,
            world,
            aws,
        ),
    ]
}

/// Parses a range such as `4-6`, or a single number such as `4`.
fn range(flag: &str, text: &str, max: u64) -> anyhow::Result<std::ops::RangeInclusive<u64>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let numbers = first
        .trim()
        .parse::<u64>()
        .ok()
        .zip(last.trim().parse::<u64>().ok());
    match numbers.filter(|(first, last)| 1 <= *first && first <= last && *last <= max) {
        Some((first, last)) => Ok(first..=last),
        None => anyhow::bail!(
            "{flag} {text}: expected a number or range from 1 to {max}, for example 4 or 4-6"
        ),
    }
}

#[cfg(test)]
mod tests;
