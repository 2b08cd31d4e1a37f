//! `mtxfleet status` prints the fleet's health summary and a table of its machines or nodes, as one
//! agent sees them.

mod machines;

use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_node::problems::kinds::MACHINE_MISSING;
use mtxfleet_wire::{
    BalancerClients, BalancerState, BalancerView, FleetView, HealthView, Liveness, LoadReport,
    MemberView, ServerHealth, Severity,
};

use super::api::{Api, Listing};
use super::exit::Exit;
use super::health;
use super::output::{is_closed, print_json, print_result, print_text, redraw};
use super::table::{Table, or_dash};

/// How often `--watch` refreshes the output.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub struct Status {
    #[command(flatten)]
    listing: Listing,
    /// Print only the health summary. Exit with 0 if healthy, 4 on a warning and 5 on a critical
    /// problem.
    #[arg(long, conflicts_with = "watch")]
    check: bool,
    /// Refresh every second until interrupted.
    #[arg(long, conflicts_with = "json")]
    watch: bool,
    /// Show a row for each node and balancer instead of each machine.
    #[arg(long)]
    nodes: bool,
}

impl Status {
    pub async fn run(self) -> anyhow::Result<()> {
        let api = Api::new(&self.listing.access)?;
        if self.check {
            return check(&api.health().await?, self.listing.json);
        }
        if self.listing.json {
            return print_json(&api.fleet().await?);
        }
        if !self.watch {
            return print_text(fetch_status(&api, self.nodes).await?);
        }
        watch(&api, self.nodes, REFRESH_INTERVAL).await
    }
}

/// Refreshes the status until standard output is closed.
async fn watch(api: &Api, by_node: bool, interval: Duration) -> anyhow::Result<()> {
    while !is_closed() {
        // Show the error and continue, because the agent may be restarting.
        redraw(
            fetch_status(api, by_node)
                .await
                .unwrap_or_else(|error| format!("{error:#}\n")),
        )?;
        tokio::time::sleep(interval).await;
    }
    Ok(())
}

fn check(health: &HealthView, json: bool) -> anyhow::Result<()> {
    print_result(json, health, health::render(health))?;
    match health.severity() {
        Severity::Critical => Err(Exit::Critical.with("")),
        Severity::Warning => Err(Exit::Warning.with("")),
        // An agent that has just started cannot assess the fleet's health yet.
        Severity::Note if !health.healthy => Err(Exit::Warning.with("")),
        Severity::Note => Ok(()),
    }
}

async fn fetch_status(api: &Api, by_node: bool) -> anyhow::Result<String> {
    let (fleet, health, balancers, states) = tokio::join!(
        api.fleet(),
        api.health(),
        api.balancers(),
        api.balancer_states()
    );
    let problems = health.iter().flat_map(|health| &health.problems);
    let missing = problems
        .filter(|it| it.problem == MACHINE_MISSING.id)
        .flat_map(|it| &it.concerns);
    let missing = Vec::from_iter(missing.map(|subject| subject.name.clone()));
    let summary = health.map_or_else(
        |error| format!("health summary unavailable: {error:#}\n\n"),
        |health| health::render(&health) + "\n",
    );
    let fleet = fleet?;
    let states = states?;
    let clients = BalancerClients::new(&balancers, None);

    Ok(summary
        + &match by_node {
            true => render(&fleet) + &balancer_table(&clients, &states),
            false => machines::render(&fleet, &clients, &states, &missing),
        }
        + &floating_addresses(&states))
}

fn floating_addresses(balancers: &[BalancerView]) -> String {
    let mut text = String::new();
    for (address, holders) in BalancerView::holders(balancers) {
        text += &if holders.is_empty() {
            format!("No balancer reports that it has the floating address {address}.")
        } else {
            let holders = holders.join(" and ");
            format!("The floating address {address} is on {holders}.")
        };
        let others = balancers
            .iter()
            .filter(|view| view.responding && !view.is_at(address));
        let others = Vec::from_iter(others.map(|view| view.status.balancer.as_str()));
        if !others.is_empty() {
            text += &format!(" It is not set up on {}.", others.join(", "));
        }
        text += "\n";
    }
    text
}

fn balancer_state(view: &BalancerView) -> &'static str {
    match view.status.state {
        state if view.responding || state == BalancerState::Drained => state.as_str(),
        _ => "down",
    }
}

fn balancer_table(through: &BalancerClients<'_>, states: &[BalancerView]) -> String {
    let mut table = Table::new(&["BALANCER", "CAMERAS", "RTSP VIEWERS", "STATE"]);
    let names: BTreeSet<&str> = through
        .viewers
        .keys()
        .copied()
        .chain(states.iter().map(|view| &*view.status.balancer))
        .collect();
    for name in &names {
        let state = states
            .iter()
            .find(|view| view.status.balancer == *name)
            .map(balancer_state);
        let [cameras, viewers] =
            [&through.cameras, &through.viewers].map(|counts| or_dash(counts.get(name)));
        table.row(vec![(*name).to_owned(), cameras, viewers, or_dash(state)]);
    }

    if names.is_empty() {
        String::new()
    } else {
        format!("\n{table}")
    }
}

fn render(fleet: &FleetView) -> String {
    let shown = Table::with_rows(&fleet.members)
        .column("NODE", |member| &member.node)
        .column("ROLE", |member| {
            or_dash(member.facts.as_ref().map(|facts| facts.role))
        })
        .column("STATE", state)
        .column("MEDIAMTX", |member| {
            metric(member, |load| Some(server(&load.server)))
        })
        .column("CAMERAS", |member| metric(member, |load| load.cameras))
        .column("WORKERS", |member| metric(member, |load| load.workers))
        .column("VIEWERS", |member| metric(member, |load| load.viewers))
        .column("IN", |member| metric(member, |load| load.inbound))
        .column("OUT", |member| metric(member, |load| load.outbound))
        .column("CPU", |member| {
            metric(member, |load| Some(format!("{:.0} %", load.cpu? * 100.0)))
        })
        .column("REDIS", |member| {
            metric(member, |load| Some(if load.redis? { "yes" } else { "no" }))
        })
        .column("DRAIN", |member| or_dash(drain(member)))
        .column("VERSION", |member| metric(member, version));

    let shown = if fleet
        .members
        .iter()
        .any(|member| member.load.as_ref().and_then(recorded).is_some())
    {
        shown.column("RECORDED", |member| metric(member, recorded))
    } else {
        shown
    };

    let nodes = mtxfleet_wire::counted(fleet.members.len(), "node");
    format!(
        "The fleet \"{fleet}\" has {nodes}, as seen by {node}.\n\n{table}",
        fleet = fleet.cluster,
        node = fleet.seen_by,
        table = shown.table
    )
}

fn version(load: &LoadReport) -> Option<String> {
    Some(load.mediamtx_version.clone()).filter(|version| !version.is_empty())
}

/// Returns how far back a node's recordings go, unless they are only a short buffer.
fn recorded(load: &LoadReport) -> Option<String> {
    let report = load.recording.as_ref()?;
    let retention = mediamtx_config::Retention::of_delete_after(Duration::from_secs(
        report.longest_retention_seconds?,
    ));
    let days = load.sampled.since(report.oldest?).as_secs_f64() / 86_400.0;
    retention.is_long_term().then(|| format!("{days:.1} days"))
}

/// Formats one metric of a node. A dead node's last report is stale, so its metrics are shown as
/// unknown.
fn metric<T: std::fmt::Display>(member: &MemberView, of: fn(&LoadReport) -> Option<T>) -> String {
    or_dash(
        member
            .load
            .as_ref()
            .filter(|_| member.liveness != Liveness::Dead)
            .and_then(of),
    )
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
        ServerHealth::Unreachable(_) => "down",
        ServerHealth::UnexpectedResponse(_) => "error",
    }
}

fn drain(member: &MemberView) -> Option<String> {
    let phase = member
        .drain
        .as_ref()
        .map(|drain| format!("{}/5 {}", drain.phase.number(), drain.phase));
    phase.or_else(|| {
        member
            .moves
            .as_ref()
            .map(|_| "handing over clients".to_owned())
    })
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
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let agent = Some(format!("http://{}", listener.local_addr().expect("bound")));
        tokio::spawn(async move { axum::serve(listener, router).await });
        Api::new(&AgentAccess {
            agent,
            token_file: None,
        })
        .expect("made")
    }

    #[test]
    fn address_without_a_holder_is_named() {
        let floating = mtxfleet_wire::FloatingReport {
            address: [10, 0, 0, 3].into(),
            is_held: false,
            is_stopped: false,
        };
        let view = BalancerView {
            status: mtxfleet_wire::BalancerStatus {
                floating: Some(floating),
                urls: mtxfleet_wire::BalancerUrls {
                    watch: Some("rtsp://10.0.0.3:8554/".to_owned()),
                    ..Default::default()
                },
                ..Default::default()
            },
            responding: true,
        };
        assert_eq!(
            floating_addresses(&[view]),
            "No balancer reports that it has the floating address 10.0.0.3.\n"
        );
    }

    #[tokio::test]
    async fn fleet_is_shown_when_the_health_summary_is_unavailable() {
        let fleet =
            async || Json(json!({ "cluster": "a", "seen_by": "d1", "at": 1, "members": [] }));
        let shown = fetch_status(
            &agent(Router::new().route("/v1/fleet", get(fleet))).await,
            true,
        )
        .await
        .expect("it answers");
        assert!(
            shown.starts_with("health summary unavailable: the agent returned 404")
                && shown.contains("has 0 nodes, as seen by d1"),
            "{shown}"
        );
    }

    #[tokio::test]
    async fn watch_continues_while_the_agent_fails() {
        let (asked, mut asks) = mpsc::unbounded_channel();
        let fails = async |State(asked): State<mpsc::UnboundedSender<()>>| {
            let _ = asked.send(());
            StatusCode::INTERNAL_SERVER_ERROR
        };
        let api = agent(Router::new().fallback(fails).with_state(asked)).await;

        // Each refresh makes four requests.
        let three_refreshes = async {
            for _ in 0..12 {
                asks.recv().await.expect("the agent is there");
            }
        };
        tokio::select! {
            ended = watch(&api, false, Duration::ZERO) => panic!("{ended:?}"),
            () = three_refreshes => {}
        }
    }
}
