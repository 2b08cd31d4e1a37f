//! `mtxfleet decisions` prints what the orchestrators decided and why, including decisions to do
//! nothing. It also lists the moves with which nodes have reduced their load.

use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_wire::{
    DecisionEffect, DecisionView, ElectionStatusView, NodeId, OrchestratorView, OutcomeView,
    PlannedDrain, Rebalanced, Role, UnixMillis,
};

use super::api::{AgentAccess, Api};
use super::output::{is_closed, print_json, print_text};
use super::table::Table;

/// How often `--follow` polls for new decisions.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub struct Decisions {
    /// Show only the orchestrator of this role.
    #[arg(long, value_parser = super::control::role())]
    role: Option<Role>,
    /// Number of recent decisions to show per orchestrator.
    #[arg(long, default_value_t = 20)]
    last: usize,
    /// Keep running and print each new decision.
    #[arg(long)]
    follow: bool,
    /// Print the API's JSON response instead of a table. With --follow, print one decision per
    /// line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    access: AgentAccess,
}

/// Identifies a scaling decision by its leader election term, the orchestrator's node and its
/// sequence number.
type Key = (Option<u64>, NodeId, u64);

fn key(view: &DecisionView) -> Key {
    (view.epoch, view.by.clone(), view.number)
}

impl Decisions {
    pub async fn run(self) -> anyhow::Result<()> {
        let api = Api::new(&self.access)?;
        let (orchestrators, all) = self.fetch(&api).await?;
        let newest = |of_role: &'_ Vec<DecisionView>| {
            of_role[of_role.len().saturating_sub(self.last)..].to_vec()
        };
        let shown = by_time(all.iter().flat_map(newest));
        if self.json && !self.follow {
            return print_json(&shown);
        }

        let mut moves = Vec::new();
        print_text(if self.json {
            lines(&shown)?
        } else {
            render(&orchestrators, &shown)
        })?;
        self.print_moves(&api, &mut moves).await?;
        if self.follow {
            self.follow_new(&api, all.iter().flatten().map(key).collect(), moves)
                .await
        } else {
            Ok(())
        }
    }

    /// Prints new decisions until the command is interrupted, or standard output is closed.
    async fn follow_new(
        &self,
        api: &Api,
        mut known: BTreeSet<Key>,
        mut moves: Vec<Rebalanced>,
    ) -> anyhow::Result<()> {
        while !is_closed() {
            tokio::time::sleep(POLL_INTERVAL).await;
            // Ignore errors, because the agent may be restarting.
            let Ok((_, all)) = self.fetch(api).await else {
                continue;
            };

            self.print_moves(api, &mut moves).await?;
            let new = by_time(
                all.into_iter()
                    .flatten()
                    .filter(|view| known.insert(key(view))),
            );
            if !new.is_empty() {
                print_text(if self.json {
                    lines(&new)?
                } else {
                    table(&new, false)
                })?;
            }
        }
        Ok(())
    }

    /// Prints the rebalancing moves that are not in `known`. In JSON, they are part of `/v1/fleet`.
    async fn print_moves(&self, api: &Api, known: &mut Vec<Rebalanced>) -> anyhow::Result<()> {
        let Some(fleet) = api.fleet().await.ok().filter(|_| !self.json) else {
            return Ok(());
        };
        let mut all = Vec::new();
        for member in fleet.members {
            let role = member.facts.map(|facts| facts.role);
            let report = member
                .load
                .and_then(|load| load.rebalancing)
                .filter(|_| self.role.or(role) == role);
            all.extend(
                report
                    .into_iter()
                    .flat_map(|it| it.history)
                    .map(|entry| (entry, member.node.clone())),
            );
        }
        all.sort_by_key(|(entry, _)| entry.at);

        for (entry, node) in all.iter().filter(|(entry, _)| !known.contains(entry)) {
            print_text(format!("{}    {node} {entry}\n", clock(entry.at)))?;
        }
        *known = all.into_iter().map(|(entry, _)| entry).collect();
        Ok(())
    }

    /// Returns each orchestrator and its decisions. Queries the leader directly if it is reachable,
    /// because it keeps a longer history than it gossips.
    async fn fetch(
        &self,
        api: &Api,
    ) -> anyhow::Result<(Vec<OrchestratorView>, Vec<Vec<DecisionView>>)> {
        let mut orchestrators: Vec<OrchestratorView> = api.get("/v1/orchestrators").await?;
        orchestrators.retain(|view| self.role.is_none_or(|role| role == view.role));
        let mut all = Vec::new();
        for view in &orchestrators {
            // The API returns decisions oldest first.
            let path = format!("/v1/decisions?role={}", view.role);
            let of_leader = async {
                let leader = view
                    .leader
                    .as_ref()
                    .filter(|_| view.standing != ElectionStatusView::Acting)?;
                api.for_node(Some(leader)).await.ok()?.get(&path).await.ok()
            };
            all.push(match of_leader.await {
                Some(decisions) => decisions,
                None => api.get(&path).await?,
            });
        }

        Ok((orchestrators, all))
    }
}

fn by_time(decisions: impl Iterator<Item = DecisionView>) -> Vec<DecisionView> {
    let mut decisions: Vec<_> = decisions.collect();
    decisions.sort_by_key(|view| view.last);
    decisions
}

/// Formats the decisions as JSON, one per line.
fn lines(decisions: &[DecisionView]) -> serde_json::Result<String> {
    decisions
        .iter()
        .map(|view| Ok(serde_json::to_string(view)? + "\n"))
        .collect()
}

fn render(orchestrators: &[OrchestratorView], decisions: &[DecisionView]) -> String {
    let mut text: String = orchestrators.iter().map(heading).collect();
    text.push('\n');
    text + &table(decisions, true)
}

/// Returns one line that names the orchestrator, its mode and its current plan.
fn heading(view: &OrchestratorView) -> String {
    let status = match (&view.leader, view.epoch) {
        (Some(leader), Some(epoch)) => format!("{leader} is the orchestrator (term {epoch})"),
        (Some(leader), None) => {
            format!("Redis is unreachable, so orchestrator {leader} can only add nodes")
        }
        (None, _) if view.off => "autoscaling is off".to_owned(),
        (None, _) if view.why.is_empty() => "no orchestrator is elected".to_owned(),
        (None, _) => format!(
            "this agent knows of no orchestrator ({reason})",
            reason = view.why
        ),
    };

    let dry = if view.dry_run {
        "; dry run, no actions are taken"
    } else {
        ""
    };
    let paused = view.paused.as_ref().map(|control| {
        let why = if control.why.is_empty() {
            String::new()
        } else {
            format!(" ({})", control.why)
        };
        format!("; paused via {}{why}", control.by)
    });

    let plan = view.plan.as_ref().map(|plan| {
        let drains = if plan.drains.is_empty() {
            String::new()
        } else {
            format!(", drains {}", describe_drains(&plan.drains))
        };
        format!(
            "; plan {}: {}{drains}",
            plan.id,
            mtxfleet_wire::counted(plan.size, "node")
        )
    });

    format!(
        "{}: {status}{dry}{}{}\n",
        view.role,
        paused.unwrap_or_default(),
        plan.unwrap_or_default()
    )
}

fn table(decisions: &[DecisionView], with_heading: bool) -> String {
    let mut table = if with_heading {
        Table::new(&[
            "TIME (UTC)",
            "ROLE",
            "OUTCOME",
            "RULE",
            "NODES",
            "WANTED",
            "WHY",
        ])
    } else {
        Table::headless()
    };

    for view in decisions {
        table.row(row(view));
    }
    if decisions.is_empty() {
        format!("{table}(none yet)\n")
    } else {
        table.to_string()
    }
}

fn row(view: &DecisionView) -> Vec<String> {
    let outcome = match view.outcome {
        OutcomeView::Nothing => "nothing".to_owned(),
        OutcomeView::Grow { cancel: 0, launch } => format!("grow by {launch}"),
        OutcomeView::Grow { cancel, launch: 0 } => {
            format!("cancel {}", mtxfleet_wire::counted(cancel, "drain"))
        }
        OutcomeView::Grow { cancel, launch } => {
            format!(
                "cancel {}, grow by {launch}",
                mtxfleet_wire::counted(cancel, "drain")
            )
        }
        OutcomeView::Shrink { drain } => format!("drain {drain}"),
    };

    let mode = match view.effect {
        DecisionEffect::Live => "",
        DecisionEffect::DryRun => " (dry run)",
        DecisionEffect::Paused => " (paused)",
        DecisionEffect::GrowOnly => " (no Redis)",
    };
    let seen = &view.inputs;
    let other_states = [
        ("launching", seen.launching),
        ("draining", seen.draining),
        ("unhealthy", seen.unhealthy),
    ];
    let other_states = other_states
        .iter()
        .filter(|(_, count)| *count > 0)
        .map(|(what, count)| format!(", {count} {what}"));
    let mut why = view.reasons.join("; ");

    if !view.victims.is_empty() {
        why = format!("{}; {why}", describe_drains(&view.victims));
    }
    if view.count > 1 {
        why = format!("{why} [{} times since {}]", view.count, clock(view.first));
    }

    vec![
        clock(view.last),
        view.role.to_string(),
        format!("{outcome}{mode}"),
        view.rule.clone(),
        format!(
            "{} serving{}",
            seen.serving,
            other_states.collect::<String>()
        ),
        view.wanted.to_string(),
        why,
    ]
}

fn describe_drains(drains: &[PlannedDrain]) -> String {
    drains
        .iter()
        .map(|drain| format!("{} ({})", drain.node, drain.why))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Formats the UTC time of day, such as `18:20:01`.
fn clock(at: UnixMillis) -> String {
    let seconds = at.0 / 1_000 % 86_400;
    format!(
        "{:02}:{:02}:{:02}",
        seconds / 3_600,
        seconds / 60 % 60,
        seconds % 60
    )
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{Control, InputsView, PlanId, PlanView};

    use super::*;

    fn decision() -> DecisionView {
        DecisionView {
            role: Role::Distribution,
            by: NodeId::new("dist-2").expect("valid"),
            epoch: Some(7),
            number: 4,
            first: UnixMillis(3_600_000),
            last: UnixMillis(3_661_000),
            count: 122,
            effect: DecisionEffect::Live,
            outcome: OutcomeView::Nothing,
            rule: "window".into(),
            wanted: 2,
            inputs: InputsView {
                serving: 4,
                draining: 1,
                ..InputsView::default()
            },
            reasons: vec![
                "scale-in window has 539 s left".into(),
                "12 readers need 1 node".into(),
            ],
            victims: Vec::new(),
        }
    }

    #[test]
    fn table_shows_reasons_and_repeat_counts() {
        let victims = vec![PlannedDrain {
            node: decision().by,
            why: "fewest clients to move: 2".into(),
        }];
        let shrink = DecisionView {
            outcome: OutcomeView::Shrink { drain: 1 },
            effect: DecisionEffect::DryRun,
            rule: "load".into(),
            count: 1,
            victims,
            ..decision()
        };

        let expected = "\
TIME (UTC)  ROLE          OUTCOME            RULE    NODES                  WANTED  WHY
01:01:01    distribution  nothing            window  4 serving, 1 draining  2       scale-in window has 539 s left; 12 readers need 1 node [122 times since 01:00:00]
01:01:01    distribution  drain 1 (dry run)  load    4 serving, 1 draining  2       dist-2 (fewest clients to move: 2); scale-in window has 539 s left; 12 readers need 1 node
";
        assert_eq!(table(&[decision(), shrink], true), expected);
        assert!(table(&[], true).contains("none yet"));
    }

    #[test]
    fn heading_shows_leader_plan_and_pause() {
        let mut view = OrchestratorView {
            role: Role::Distribution,
            leader: Some(decision().by),
            epoch: Some(7),
            standing: ElectionStatusView::Following,
            why: String::new(),
            off: false,
            dry_run: false,
            paused: None,
            renewal: None,
            plan: Some(PlanView {
                id: PlanId {
                    epoch: 7,
                    number: 3,
                },
                size: 3,
                drains: vec![PlannedDrain {
                    node: decision().by,
                    why: "it is unhealthy".into(),
                }],
                rule: "load".into(),
                reasons: Vec::new(),
            }),
            decisions: Vec::new(),
        };

        let text = "distribution: dist-2 is the orchestrator (term 7); plan 7.3: 3 nodes, drains dist-2 (it is \
             unhealthy)\n";
        assert_eq!(heading(&view), text);

        view.plan = None;
        view.dry_run = true;
        view.paused = Some(Control {
            role: Role::Distribution,
            paused: true,
            version: 1,
            by: decision().by,
            why: "load test".into(),
            at: UnixMillis(0),
            renewal: None,
        });

        let text = "distribution: dist-2 is the orchestrator (term 7); dry run, no actions are taken; paused via \
         dist-2 (load test)\n";
        assert_eq!(heading(&view), text);

        view = OrchestratorView {
            leader: None,
            epoch: None,
            dry_run: false,
            paused: None,
            ..view
        };
        assert_eq!(heading(&view), "distribution: no orchestrator is elected\n");
        assert_eq!(
            heading(&OrchestratorView { off: true, ..view }),
            "distribution: autoscaling is off\n"
        );
    }
}
