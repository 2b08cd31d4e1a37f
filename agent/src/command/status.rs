//! `mtxfleet status` prints the fleet's health summary and a table of its nodes, as one agent sees them.

use std::time::Duration;

use mtxfleet_wire::{FleetView, HealthView, Liveness, LoadReport, MemberView, ServerHealth, Severity, Through};

use super::api::{Api, Listing};
use super::exit::Exit;
use super::health;
use super::output::{again, say, say_json, tell};
use super::table::{Table, known};

/// How often `--watch` refreshes the output.
const EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub struct Status {
    #[command(flatten)]
    listing: Listing,
    /// Print only the health summary. Exit with 0 if healthy, 4 on a warning and 5 on a critical problem.
    #[arg(long, conflicts_with = "watch")]
    check: bool,
    /// Refresh every second until interrupted.
    #[arg(long, conflicts_with = "json")]
    watch: bool,
}

impl Status {
    pub async fn run(self) -> anyhow::Result<()> {
        let api = Api::new(&self.listing.access)?;
        if self.check {
            return check(&api.health().await?, self.listing.json);
        }
        if self.listing.json {
            return say_json(&api.fleet().await?);
        }
        if !self.watch {
            return say(look(&api).await?);
        }
        watch(&api, EVERY).await
    }
}

/// Refreshes the status until standard output is closed.
async fn watch(api: &Api, every: Duration) -> anyhow::Result<()> {
    loop {
        // Show the error and continue, because the agent may be restarting.
        again(look(api).await.unwrap_or_else(|error| format!("{error:#}\n")))?;
        tokio::time::sleep(every).await;
    }
}

fn check(health: &HealthView, json: bool) -> anyhow::Result<()> {
    tell(json, health, health::render(health))?;
    match health.severity() {
        Severity::Critical => Err(Exit::Critical.with("")),
        Severity::Warning => Err(Exit::Warning.with("")),
        // An agent that has just started cannot assess the fleet's health yet.
        Severity::Note if !health.well => Err(Exit::Warning.with("")),
        Severity::Note => Ok(()),
    }
}

async fn look(api: &Api) -> anyhow::Result<String> {
    let (fleet, health, balancers) = tokio::join!(api.fleet(), api.health(), api.balancers());
    let verdict =
        health.map_or_else(|error| format!("health summary unavailable: {error:#}\n\n"), |health| health::render(&health) + "\n");
    Ok(verdict + &render(&fleet?) + &served(&Through::of(&balancers, None)))
}

fn served(through: &Through<'_>) -> String {
    let mut table = Table::new(&["BALANCER", "CAMERAS", "RTSP VIEWERS"]);
    for (balancer, viewers) in &through.viewers {
        table.row(vec![(*balancer).to_owned(), known(through.cameras.get(balancer)), viewers.to_string()]);
    }
    if through.viewers.is_empty() { String::new() } else { format!("\n{table}") }
}

fn render(fleet: &FleetView) -> String {
    let shown = Table::of(&fleet.members)
        .column("NODE", |member| &member.node)
        .column("ROLE", |member| known(member.facts.as_ref().map(|facts| facts.role)))
        .column("STATE", state)
        .column("MEDIAMTX", |member| figure(member, |load| Some(server(&load.server))))
        .column("CAMERAS", |member| figure(member, |load| load.cameras))
        .column("WORKERS", |member| figure(member, |load| load.workers))
        .column("VIEWERS", |member| figure(member, |load| load.viewers))
        .column("IN", |member| figure(member, |load| load.inbound))
        .column("OUT", |member| figure(member, |load| load.outbound))
        .column("CPU", |member| figure(member, |load| Some(format!("{:.0} %", load.cpu? * 100.0))))
        .column("REDIS", |member| figure(member, |load| Some(if load.redis? { "yes" } else { "no" })))
        .column("DRAIN", |member| known(drain(member)));
    let nodes = super::output::counted(fleet.members.len(), "node");
    format!("fleet {} as seen by {}, {nodes}\n\n{}", fleet.cluster, fleet.seen_by, shown.table)
}

/// Formats one metric of a node. A dead node's last report is stale, so its metrics are shown as unknown.
fn figure<T: std::fmt::Display>(member: &MemberView, of: fn(&LoadReport) -> Option<T>) -> String {
    known(member.load.as_ref().filter(|_| member.liveness != Liveness::Dead).and_then(of))
}

fn state(member: &MemberView) -> String {
    match (member.liveness, &member.load) {
        (Liveness::Alive, Some(load)) => load.state.to_string(),
        (Liveness::Alive, None) => "joining".to_owned(),
        (Liveness::Suspect, _) => "suspect".to_owned(),
        (Liveness::Dead, _) => "dead".to_owned(),
    }
}

const fn server(health: &ServerHealth) -> &'static str {
    match health {
        ServerHealth::Unknown => "unknown",
        ServerHealth::Up => "up",
        ServerHealth::Away(_) => "down",
        ServerHealth::Odd(_) => "error",
    }
}

fn drain(member: &MemberView) -> Option<String> {
    let phase = member.drain.as_ref().map(|drain| format!("{}/5 {}", drain.phase.number(), drain.phase));
    phase.or_else(|| member.moves.as_ref().map(|_| "handing over cameras".to_owned()))
}

#[cfg(test)]
mod tests {
    use axum::extract::State;
    use axum::http::StatusCode;
    use axum::routing::get;
    use axum::{Json, Router};
    use serde_json::json;
    use tokio::sync::mpsc;

    use super::*;
    use crate::command::api::AgentAccess;

    async fn agent(router: Router) -> Api {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let agent = Some(format!("http://{}", listener.local_addr().expect("bound")));
        tokio::spawn(async move { axum::serve(listener, router).await });
        Api::new(&AgentAccess { agent, token_file: None }).expect("made")
    }

    #[tokio::test]
    async fn a_fleet_is_shown_without_its_verdict_and_why() {
        let fleet = async || Json(json!({ "cluster": "a", "seen_by": "d1", "at": 1, "members": [] }));
        let shown = look(&agent(Router::new().route("/v1/fleet", get(fleet))).await).await.expect("it answers");
        assert!(shown.starts_with("health summary unavailable: the agent returned 404") && shown.contains("fleet a as seen by d1"), "{shown}");
    }

    #[tokio::test]
    async fn watching_goes_on_while_the_agent_fails() {
        let (asked, mut asks) = mpsc::unbounded_channel();
        let fails = async |State(asked): State<mpsc::UnboundedSender<()>>| {
            let _ = asked.send(());
            StatusCode::INTERNAL_SERVER_ERROR
        };
        let api = agent(Router::new().fallback(fails).with_state(asked)).await;
        // Each refresh makes three requests.
        let three_looks = async {
            for _ in 0..9 {
                asks.recv().await.expect("the agent is there");
            }
        };
        tokio::select! {
            ended = watch(&api, Duration::ZERO) => panic!("{ended:?}"),
            () = three_looks => {}
        }
    }
}
