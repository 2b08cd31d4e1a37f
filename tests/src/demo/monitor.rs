//! Samples the fleet during the simulated day, and prints each scaling decision and move.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use mtxfleet_leader::cloud::InstanceState;
use mtxfleet_wire::{DecisionView, NodeId, OutcomeView, Rebalanced, Role};

use super::day::{Day, Sample};
use super::progress;
use crate::cluster::TestCluster;
use crate::cluster::agent::Api;
use crate::cluster::audience::Results;

/// How often the fleet is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Monitor<'a> {
    cluster: &'a TestCluster,
    /// An agent that runs all day.
    agent: Api,
    printed_moves: Vec<Rebalanced>,
    /// The number of readers that stay connected all day.
    steady: u32,
    last_sampled: Option<Instant>,
    samples: Vec<Sample>,
    node_seconds: f64,
    seconds: f64,
    /// The number of the last decision printed for each orchestrator. A new orchestrator does not
    /// continue its predecessor's numbering.
    last_printed: BTreeMap<NodeId, u64>,
    launched: u32,
    pub(super) drained: u32,
}

impl<'a> Monitor<'a> {
    pub(super) fn new(cluster: &'a TestCluster, agent: Api, steady: u32) -> Self {
        Self {
            cluster,
            agent,
            printed_moves: Vec::new(),
            steady,
            last_sampled: None,
            samples: Vec::new(),
            node_seconds: 0.0,
            seconds: 0.0,
            last_printed: BTreeMap::new(),
            launched: 0,
            drained: 0,
        }
    }

    pub(super) async fn sample(&mut self, hour: f64, viewers: usize) -> Result<()> {
        if self
            .last_sampled
            .is_some_and(|last_sampled| last_sampled.elapsed() < SAMPLE_INTERVAL)
        {
            return Ok(());
        }

        let since = self
            .last_sampled
            .replace(Instant::now())
            .map_or(0.0, |last_sampled| last_sampled.elapsed().as_secs_f64());
        let group = self.cluster.cloud()?.group().await?;
        let paid = group.instances.len() as u32;
        let serving = group
            .instances
            .iter()
            .filter(|i| i.state == InstanceState::InService)
            .count() as u32;
        self.node_seconds += since * f64::from(paid);
        self.seconds += since;

        let sample = Sample {
            hour,
            readers: viewers as u32 + self.steady,
            paid,
            serving,
        };
        self.samples.push(sample);

        for decision in self.new_decisions().await? {
            match decision.outcome {
                _ if decision.role == Role::Ingestion => {}
                OutcomeView::Grow { launch, .. } => self.launched += launch,
                OutcomeView::Shrink { drain } => self.drained += drain,
                OutcomeView::Nothing => {}
            }
            progress::decided(hour, &decision);
        }

        for member in self.agent.fleet().await?.members {
            let (Some(facts), Some(report)) =
                (member.facts, member.load.and_then(|it| it.rebalancing))
            else {
                continue;
            };
            for moves in report.history {
                if !self.printed_moves.contains(&moves) {
                    progress::event(
                        hour,
                        facts.role,
                        "rebalance",
                        &format!("{} {moves}", member.node),
                    );
                    self.printed_moves.push(moves);
                }
            }
        }
        Ok(())
    }

    pub(super) async fn final_sample(&mut self, viewers: usize) -> Result<()> {
        self.last_sampled = self
            .last_sampled
            .and_then(|last_sampled| last_sampled.checked_sub(SAMPLE_INTERVAL));
        self.sample(24.0, viewers).await
    }

    /// Returns the decisions since the last sample that launch or drain nodes.
    async fn new_decisions(&mut self) -> Result<Vec<DecisionView>> {
        let views = self.agent.orchestrators().await?;
        let decisions = views.into_iter().flat_map(|view| view.decisions);
        let is_new = |decision: &DecisionView| {
            self.last_printed
                .get(&decision.by)
                .is_none_or(|last_printed| decision.number > *last_printed)
        };
        let new: Vec<DecisionView> = decisions.filter(is_new).collect();

        for decision in &new {
            let last_printed = self.last_printed.entry(decision.by.clone()).or_default();
            *last_printed = decision.number.max(*last_printed);
        }

        Ok(new
            .into_iter()
            .filter(|decision| decision.outcome != OutcomeView::Nothing)
            .collect())
    }

    pub(super) fn day(self, results: Results, cameras_moved: usize) -> Day {
        let peak = self
            .samples
            .iter()
            .map(|sample| sample.paid)
            .max()
            .unwrap_or(0);
        Day {
            samples: self.samples,
            node_minutes: self.node_seconds / 60.0,
            peak,
            fixed_node_minutes: f64::from(peak) * self.seconds / 60.0,
            launched: self.launched,
            drained: self.drained,
            results,
            cameras_moved,
        }
    }
}
