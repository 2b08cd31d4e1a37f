//! Prints the demo's progress while it runs.

use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::Result;
use mtxfleet_wire::{
    DecisionView, DrainRecord, DrainView, LegEnd, Liveness, NodeId, OutcomeView, Phase, Role,
};

use super::day::{CAMERAS_PER_NODE, DAY, Day, MAX, MIN, READERS_PER_NODE};
use super::{day_shift, distribution};
use crate::cluster::TestCluster;
use crate::cluster::agent::Api;
use crate::cluster::audience::Audience;

pub(super) fn title(text: &str) {
    println!("\n{text}\n");
}

pub(super) fn note(text: &str) {
    println!("\n{text}");
}

pub(super) fn fleet(cluster: &TestCluster, took: Duration) {
    let cameras: Vec<String> = cluster
        .cameras
        .iter()
        .map(|c| format!("{} {}", c.name, c.kind.label()))
        .collect();
    let nodes = cluster.nodes.len() - distribution(cluster).count();
    let is_mock = cluster.server.kind == crate::server_binary::ServerKind::Mock;
    println!(
        "  server    {}{}",
        cluster.server.kind,
        if is_mock {
            " (a mock server, not the real MediaMTX)"
        } else {
            ""
        }
    );

    println!(
        "  fleet     {nodes} ingestion node, {} distribution nodes, Redis and HAProxy (started \
         in {:.1} s)",
        distribution(cluster).count(),
        took.as_secs_f64()
    );
    println!("  cameras   {}", cameras.join(" | "));
    status_page(&cluster.nodes[0].agent);
}

fn status_page(agent: &Api) {
    println!(
        "  status    open {}/ in a browser while the demo runs",
        agent.url()
    );
}

pub(super) fn audience(audience: &Audience, after: Duration) {
    println!(
        "  readers   {} AI workers that use the mtxfleet client library\n            {} RTSP viewers \
         through `mtxfleet balancer`, which reads from the ingestion node\n            {} RTSP viewers through HAProxy, for comparison",
        audience.workers.len(),
        audience.via_balancer.len(),
        audience.controls.len()
    );
    println!(
        "            all are receiving video after {:.1} s",
        after.as_secs_f64()
    );
}

pub(super) async fn drain_begins(
    cluster: &TestCluster,
    drained: &NodeId,
    number: u32,
    of: u32,
) -> Result<()> {
    println!("\nReaders on each node, per camera (workers + HAProxy viewers)");
    for node in distribution(cluster) {
        let member = node.agent.member().await?;
        let streams = node.agent.streams().await?;
        let here = streams
            .iter()
            .filter(|s| s.node == node.id && s.stream.ready);
        let carries: Vec<String> = here
            .map(|s| {
                format!(
                    "{}: {} + {}",
                    s.stream.name,
                    s.stream.legs.len(),
                    s.stream.readers
                )
            })
            .collect();

        let state = member.load.map_or("unknown", |load| load.state.as_str());
        let mark = if node.id == *drained { "->" } else { "  " };
        println!(
            "{mark} {:<8} {state:<9} {}",
            node.id.as_str(),
            carries.join("   ")
        );
    }

    let which = if of > 1 {
        format!(" ({number} of {of})")
    } else {
        String::new()
    };
    println!("\nDraining {drained}, the busiest node{which}");
    Ok(())
}

/// Prints each phase of a drain as it completes.
#[derive(Debug, Default)]
pub(super) struct Phases {
    shown: usize,
    line_open: bool,
}

impl Phases {
    pub(super) fn update(&mut self, view: &DrainView) {
        for time in view.phases.iter().skip(self.shown) {
            self.clear_line();
            phase_line(time.phase, time.seconds, time.timed_out, &time.waiting_for);
        }

        self.shown = view.phases.len();
        if let Some(phase) = view.phase
            && std::io::stdout().is_terminal()
        {
            self.clear_line();
            let waiting = view
                .waiting_for
                .first()
                .map(|w| format!("  {w}"))
                .unwrap_or_default();
            let mut line = format!(
                "  {} {:<18}{:>5.1} s{waiting}",
                phase.number(),
                phase.name(),
                view.seconds_in_phase
            );

            line.truncate(
                line.char_indices()
                    .nth(100)
                    .map_or(line.len(), |(at, _)| at),
            );
            print!("{line}");
            let _ = std::io::stdout().flush();
            self.line_open = true;
        }
    }

    pub(super) fn ended(&mut self, record: &DrainRecord) {
        for time in record.phases.iter().skip(self.shown) {
            self.clear_line();
            phase_line(time.phase, time.seconds, time.timed_out, &time.waiting_for);
        }

        self.clear_line();
        let moved = record
            .legs
            .iter()
            .filter(|leg| matches!(leg.how, LegEnd::Moved(_)))
            .count();
        let seconds = record.ended.since(record.started).as_secs_f64();
        let out = record
            .out_of_balancer_seconds
            .map_or_else(|| "unknown".to_owned(), |s| format!("{s:.1} s"));
        println!(
            "  {:?} after {seconds:.1} s. Time until the load balancer stopped sending new \
             connections: {out}.",
            record.outcome
        );
        println!(
            "  {moved} of {} worker connections moved to other nodes.\n  Of the HAProxy \
             viewers, {} left on their own and {} had to be disconnected.",
            record.legs.len(),
            record.viewers_left,
            record.viewers_disconnected + record.readers_disconnected
        );
    }

    fn clear_line(&mut self) {
        if self.line_open {
            // Return to the start of the line and erase it (ECMA-48, EL).
            print!("\r\x1b[K");
            self.line_open = false;
        }
    }
}

fn phase_line(phase: Phase, seconds: f64, timed_out: bool, waiting_for: &[String]) {
    let late = if timed_out {
        format!("  timed out waiting for {}", waiting_for.join("; "))
    } else {
        String::new()
    };
    println!(
        "  {} {:<18}{seconds:>5.1} s{late}",
        phase.number(),
        phase.name()
    );
}

pub(super) fn day_begins(agent: &Api, audience: &Audience, after: Duration) {
    println!(
        "  fleet     1 or 2 ingestion nodes and {MIN} to {MAX} distribution nodes, launched as \
         local processes"
    );
    status_page(agent);
    println!(
        "  policy    {CAMERAS_PER_NODE} cameras or {READERS_PER_NODE} readers per node; scale out \
         after 2 s of high load, scale in after 8 s of low load"
    );
    println!(
        "  cameras   4 all day, and {} more from {:02}:00 to {}:00, each with a viewer through \
         `mtxfleet balancer`",
        day_shift::CAMERAS,
        day_shift::HOURS.start,
        day_shift::HOURS.end
    );
    println!(
        "  readers   {} AI workers and {} RTSP viewers all day, plus 4 to 40 viewers that come \
         and go",
        audience.workers.len(),
        audience.controls.len()
    );
    println!(
        "            all are receiving video after {:.1} s\n  clock     one simulated hour \
         takes {} s\n",
        after.as_secs_f64(),
        DAY.as_secs() / 24
    );
}

pub(super) fn decided(hour: f64, decision: &DecisionView) {
    let what = match decision.outcome {
        OutcomeView::Grow {
            launch: 0,
            cancel: 1,
        } => "cancel 1 drain".to_owned(),
        OutcomeView::Grow { launch: 0, cancel } => format!("cancel {cancel} drains"),
        OutcomeView::Grow { launch, .. } => format!("launch {launch}"),
        OutcomeView::Shrink { .. } => {
            let victims: Vec<&str> = decision
                .victims
                .iter()
                .map(|victim| victim.node.as_str())
                .collect();
            format!("drain {}", victims.join(", "))
        }
        OutcomeView::Nothing => return,
    };

    event(
        hour,
        decision.role,
        &what,
        decision.reasons.first().map_or("", String::as_str),
    );
}

pub(super) fn event(hour: f64, role: Role, what: &str, why: &str) {
    let minute = (hour.fract() * 60.0) as u32;
    println!(
        "  {:02}:{minute:02}  {:<13} {what:<16} {why}",
        hour as u32,
        role.as_str()
    );
}

pub(super) fn protected(nodes: &[&str]) {
    if !nodes.is_empty() {
        println!(
            "  21:00  protecting {} from scale-in, so that the next drain has to move AI workers",
            nodes.join(", ")
        );
    }
}

pub(super) fn day_ends(day: &Day) {
    let saved = 100.0 * (1.0 - day.node_minutes / day.fixed_node_minutes);
    println!(
        "\nDistribution used {:.1} node-minutes. A fixed cluster of {} nodes would use {:.1}, so autoscaling \
         saved {saved:.0} %.",
        day.node_minutes, day.peak, day.fixed_node_minutes
    );
    println!(
        "Nodes launched: {}. Nodes drained: {}. Moves between nodes by the {} AI workers: {}.",
        day.launched,
        day.drained,
        day.results.workers.len(),
        day.handovers()
    );
}

pub(super) async fn addresses(cluster: &TestCluster) -> Result<()> {
    println!(
        "\nThe fleet keeps running until you press Ctrl-C. Open a node's HTTP address in a browser to see its \
     status page."
    );
    println!("  publish    rtsp://{}/NAME", cluster.balancer.ingest);
    println!("  read       rtsp://{}/cam1", cluster.balancer.live);

    let agent = cluster.any_agent().await?;
    for member in agent.fleet().await?.members {
        if let Some(facts) = member.facts.filter(|_| member.liveness == Liveness::Alive) {
            println!(
                "  {:<10} {}/   MediaMTX rtsp://{}",
                member.node.as_str(),
                facts.http,
                facts.rtsp
            );
        }
    }

    if let Some(redis) = &cluster.redis {
        println!("  Redis      {}", redis.url());
    }
    println!("  token      {}", cluster.token);
    println!("  cluster    {}", crate::cluster::CLUSTER);
    println!("  files      {}", cluster.directory().display());
    println!(
        "\nTo use target/debug/mtxfleet (status, streams, drain, undrain), run this in another \
         terminal:"
    );
    println!(
        "  export MTXFLEET_AGENT={} MTXFLEET_TOKEN={}",
        agent.url(),
        cluster.token
    );
    Ok(())
}
