//! `mtxfleet drain` asks a node to drain, and can preview the drain or follow its five phases.
//! Balancers are handled by [`super::balancer_drain`].

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_config::units;
use mtxfleet_node::drain::summary::{clients, viewers_behind};
use mtxfleet_wire::{
    BalancerDrainCommand, BalancerRecord, CameraEnd, CameraOutcome, CameraSource, DrainCommand,
    DrainId, DrainOutcome, DrainPreview, DrainRecord, DrainRefusal, DrainView, MoveReason, NodeId,
    Phase, StreamName, counted,
};

use super::api::{AGENT_RESTART_TIMEOUT, AgentAccess, Api, POLL_INTERVAL, wait_for};
use super::balancer_drain::Balancer;
use super::exit::Exit;
use super::machine::Machine;
use super::output::{print_json, print_result, print_text};

/// A progress line in which only numbers changed is printed again after this many polls (10 s).
const POLLS_PER_REPEAT: u32 = 40;

/// Once a phase has lasted this long, the command prints what the phase is waiting for.
const SLOW_PHASE_SECONDS: f64 = 2.0;

#[derive(Debug, clap::Args)]
pub struct Drain {
    /// The node, balancer or machine to drain [default: the node of the agent that is contacted].
    node: Option<NodeId>,
    /// The name refers to a balancer. Needed only if a node has the same name.
    #[arg(long, requires = "node")]
    balancer: bool,
    /// Drain the nodes and the balancer of a machine, and wait until they are done.
    #[arg(long, conflicts_with = "balancer")]
    machine: bool,
    /// Drain even if too few nodes or no balancer would remain, or if Redis is unreachable.
    #[arg(long)]
    force: bool,
    /// Keep the drained machine until `mtxfleet undrain`. Otherwise a cloud instance terminates
    /// itself. Also applies to a drain in progress.
    #[arg(long)]
    keep: bool,
    /// Finish within this time, such as 30s, because the machine is about to go down. Workers move
    /// first. Also applies to a drain in progress.
    #[arg(long, value_name = "TIME", value_parser = units::duration)]
    within: Option<Duration>,
    /// Show whether the drain would be allowed and which clients would move or be disconnected,
    /// without draining.
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Show each phase and wait until the drain ends. Also attaches to a drain in progress.
    #[arg(long)]
    wait: bool,
    /// Print JSON instead of text: the started drain, or its result with --wait.
    #[arg(long)]
    json: bool,
    /// Reason to record with the drain.
    #[arg(long, default_value = "requested by an operator")]
    reason: String,
    #[command(flatten)]
    access: AgentAccess,
}

impl Drain {
    pub async fn run(self) -> anyhow::Result<()> {
        let api = Api::new(&self.access)?;
        let force = self.force;
        let keep = self.keep;
        let dry_run = self.dry_run;
        let reason = self.reason;
        let within_seconds = self
            .within
            .map(|within| within.as_secs().try_into().unwrap_or(u32::MAX));
        if self.machine {
            let command = DrainCommand {
                force,
                keep,
                reason,
                dry_run,
                within_seconds,
                ..DrainCommand::default()
            };
            return Machine::find(&api, self.node.as_ref())
                .await?
                .drain(command, self.json)
                .await;
        }

        if let Some(balancer) = Balancer::find(&api, self.node.as_ref(), self.balancer).await? {
            let command = BalancerDrainCommand {
                force,
                dry_run,
                reason,
                within_seconds,
                ..BalancerDrainCommand::default()
            };
            return balancer.drain(command, self.wait, self.json).await;
        }

        let node = api.for_node(self.node.as_ref()).await?;
        let mut what = "Draining";
        let request = DrainCommand {
            force,
            keep,
            reason,
            dry_run,
            within_seconds,
            ..DrainCommand::default()
        };
        let view = match node.request_drain(&request).await? {
            Ok(view) => view,
            // The agent has applied the new deadline and `keep` flag to the drain in progress.
            Err(DrainRefusal::AlreadyDraining { drain })
                if self.wait || !dry_run && (keep || within_seconds.is_some()) =>
            {
                what = "Already draining";
                join(&node, &drain).await?
            }
            Err(refusal) => return refused("cannot drain", &refusal, self.json),
        };

        let begun = format!("{what} {} (drain {}).\n", view.node, view.drain);
        if !self.wait {
            let text = match &view.outlook {
                Some(preview) => describe_preview(&view, preview, &node.balancers().await),
                None => format!(
                    "{begun}To follow the drain, run `mtxfleet drain {node} --wait`.\n",
                    node = view.node
                ),
            };
            return print_result(self.json, &view, text);
        }

        if !self.json {
            print_text(begun)?;
        }
        watch(&node, view, self.json).await
    }
}

/// Returns the state of the drain that is already in progress.
pub(super) async fn join(node: &Api, drain: &DrainId) -> anyhow::Result<DrainView> {
    let in_progress = node.drain().await?.filter(|view| view.drain == *drain);
    in_progress.ok_or_else(|| {
        Exit::Busy.with(format!(
            "drain {drain} has not started yet, because the nodes are still checking that it is \
             safe; run the command again"
        ))
    })
}

/// Reports a refused request. Always returns an error with the exit code [`Exit::Refused`].
pub fn refused(what: &str, refusal: &DrainRefusal, json: bool) -> anyhow::Result<()> {
    if json {
        print_json(refusal)?;
    }
    Err(Exit::Refused.with(format!("{what}: {refusal}")))
}

/// Describes what a drain would do if it started now.
pub(super) fn describe_preview(
    view: &DrainView,
    preview: &DrainPreview,
    balancers: &[BalancerRecord],
) -> String {
    let mut text = format!("{} can be drained now:\n", view.node);
    let is_held = |stream: &StreamName| {
        balancers
            .iter()
            .any(|record| record.cameras.contains(stream))
    };

    let mut listed = BTreeSet::new();
    for leg in &preview.legs {
        let to: Vec<&str> = leg
            .candidates
            .iter()
            .map(|candidate| candidate.node.as_str())
            .collect();
        let how = match (leg.reason, to.is_empty()) {
            _ if preview.pinned.contains(&leg.stream) => "would lose the stream".to_owned(),
            _ if preview.single_connection.contains(&leg.stream) => {
                "would have a gap until another node has connected to the camera".to_owned()
            }
            (MoveReason::CameraLeaves, _) if !is_held(&leg.stream) => {
                "would lose the stream until the camera has reconnected".to_owned()
            }
            (_, true) => {
                "would move as soon as another node receives the camera's stream".to_owned()
            }
            (_, false) => format!("would move to {}", to.join(" or ")),
        };

        let reader = match leg.worker.balancer_among(balancers) {
            // After an upgrade, the old and the new process of a balancer may both read the stream.
            Some(balancer) if !listed.insert((balancer, &leg.stream)) => continue,
            Some(balancer) => {
                let viewers = counted(viewers_behind(balancer, &leg.stream, balancers), "viewer");
                format!("{viewers} of {} via {balancer}", leg.stream)
            }
            None => format!("worker {} on {}", leg.worker, leg.stream),
        };
        text += &format!("  {reader} {how}\n");
    }

    for camera in &view.cameras {
        let how = match camera.source {
            _ if preview.pinned.contains(&camera.stream) => {
                "is pinned to this node, and would stop"
            }
            _ if preview.single_connection.contains(&camera.stream) => {
                "accepts only one connection, so it would move with a gap, and again when this \
                 node returns"
            }
            CameraSource::Pulled => {
                "would move to another node, which connects to the camera before this node \
                 disconnects"
            }
            CameraSource::Pushed if is_held(&camera.stream) => {
                "would be moved by its balancer and stay connected"
            }
            CameraSource::Pushed => {
                "would have to reconnect, unless `mtxfleet balancer` can move it"
            }
        };

        text += &format!("  camera {} {how}\n", camera.stream);
    }

    if preview.readers > 0 {
        let readers = counted(preview.readers, "other RTSP reader");
        text += &format!("  {readers} would be disconnected after the AI workers have moved\n");
    }
    if preview.readers_elsewhere > 0 {
        let readers = counted(preview.readers_elsewhere, "reader");
        text += &format!(
            "  {readers} watching these cameras through distribution nodes would have to \
             reconnect\n"
        );
    }
    if view.viewers > 0 {
        let viewers = counted(view.viewers, "viewer");
        let seconds = preview.viewer_window;
        text +=
            &format!("  {viewers} would have {seconds:.0} s to leave before being disconnected\n");
    }
    if text.lines().count() == 1 {
        text += "  no clients are connected\n";
    }

    text
}

/// Prints the drain's progress until it ends.
///
/// # Errors
/// Fails if the drain is cancelled or the agent stays unreachable.
pub(super) async fn watch(node: &Api, mut view: DrainView, json: bool) -> anyhow::Result<()> {
    let mut progress = Progress::default();
    let id = view.drain.clone();
    // Fetch the balancers now, because the agent may exit when the drain ends.
    let balancers = node.balancers().await;
    loop {
        if !json {
            print_text(progress.update(&view))?;
        }
        if let Some(record) = &view.record {
            print_result(json, record, summary(record, &balancers))?;
            let is_drained = record.outcome == DrainOutcome::Completed;
            return if is_drained {
                Ok(())
            } else {
                Err(Exit::Refused.with("the drain was cancelled"))
            };
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        let poll = async || node.drain().await.ok()?.filter(|next| next.drain == id);
        view = wait_for(AGENT_RESTART_TIMEOUT, poll)
            .await
            .ok()
            .with_context(|| {
                format!(
                    "the agent has not reported the progress of drain {id} for \
                 {AGENT_RESTART_TIMEOUT:?}; check the node with `mtxfleet status`"
                )
            })?;
    }
}

/// Tracks what has been printed, so that only changes are printed.
#[derive(Default)]
struct Progress {
    ended: usize,
    waiting_for: String,
    polls_since_print: u32,
}

impl Progress {
    /// Returns the lines to print: one for each phase that has ended, and what a slow phase is
    /// waiting for.
    fn update(&mut self, view: &DrainView) -> String {
        let mut text = String::new();
        for phase in view.phases.iter().skip(self.ended) {
            let how = if phase.timed_out { "timed out" } else { "done" };
            text += &phase_line(phase.phase, &format!("{how} after {:.1} s", phase.seconds));
            text.extend(
                phase
                    .waiting_for
                    .iter()
                    .map(|reason| format!("        still waiting: {reason}\n")),
            );
            self.waiting_for.clear();
        }

        self.ended = view.phases.len();
        let slow_phase = view
            .phase
            .filter(|_| view.seconds_in_phase >= SLOW_PHASE_SECONDS);
        let (Some(phase), Some(first)) = (slow_phase, view.waiting_for.first()) else {
            return text;
        };

        let line = match view.waiting_for.len() - 1 {
            0 => first.clone(),
            more => format!("{first} (and {more} more)"),
        };

        // Limit how often a line is repeated when only its numbers change, as in a countdown.
        let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
        let same = self.waiting_for.replace(is_numeric, "") == line.replace(is_numeric, "");
        self.polls_since_print += 1;
        if line != self.waiting_for && (!same || self.polls_since_print >= POLLS_PER_REPEAT) {
            text += &phase_line(phase, &line);
            self.waiting_for = line;
            self.polls_since_print = 0;
        }
        text
    }
}

fn phase_line(phase: Phase, status: &str) -> String {
    format!("  {}/5 {phase:<17} {status}\n", phase.number())
}

/// Summarizes a finished drain in a few sentences, followed by one line per affected camera.
fn summary(record: &DrainRecord, balancers: &[BalancerRecord]) -> String {
    let seconds = record.ended.since(record.started).as_secs_f64();
    let outcome = match record.outcome {
        DrainOutcome::Completed => "is out of service",
        DrainOutcome::Cancelled => "remains in service",
    };
    let clients = clients(record, balancers);
    let balancer_phase = record
        .phases
        .iter()
        .find(|phase| phase.phase == Phase::LoadBalancer);
    let removal = match (record.out_of_balancer_seconds, balancer_phase) {
        (Some(seconds), _) => {
            format!("Load balancers stopped sending new clients to the node after {seconds:.1} s.")
        }
        (None, Some(phase)) if !phase.timed_out => "No load balancer polls this node.".to_owned(),
        (None, _) => {
            "Load balancers did not confirm that they stopped sending new clients to the node."
                .to_owned()
        }
    };

    let cameras: String = record.cameras.iter().map(camera_line).collect();
    format!(
        "{} {outcome} after {seconds:.1} s. {clients}\n{removal}\n{cameras}",
        record.node
    )
}

/// Describes where a camera ended up. A pulled camera that moved without an interruption gets no
/// line.
fn camera_line(camera: &CameraOutcome) -> String {
    let stream = &camera.stream;
    match (&camera.how, camera.source) {
        // The gap in the video is longer than the time for which no node seemed to have the camera.
        (CameraEnd::At(node), CameraSource::Pulled) if camera.away_ms.is_some() => format!(
            "  {stream} moved to {node} with a gap, because it was not connected to both nodes at \
             once; it may be at its connection limit\n"
        ),
        (CameraEnd::At(_), CameraSource::Pulled) => String::new(),
        (CameraEnd::At(node), CameraSource::Pushed) => {
            let downtime = camera
                .away_ms
                .map_or_else(String::new, |ms| format!(" after {:.1} s", ms as f64 / 1e3));
            let frames = match (camera.frames_not_sent, camera.frames_missed) {
                (Some(not_sent), Some(missed)) => {
                    let not_sent = counted(not_sent, "frame");
                    let missed = counted(missed, "frame");
                    format!(
                        "; the camera did not send {not_sent} while disconnected, and \
                         readers missed {missed} before resuming"
                    )
                }
                _ => String::new(),
            };

            format!("  {stream} now publishes to {node}{downtime}{frames}\n")
        }
        (CameraEnd::NotSeenElsewhere, _) => {
            format!("  {stream} was disconnected and has not reconnected to another node\n")
        }
        (CameraEnd::Here, _) => format!("  {stream} was still on this node when the drain ended\n"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn dry_run_lists_the_viewers_of_a_balancer_with_two_processes_once() {
        let legs = [(1, "gate"), (2, "gate"), (2, "yard")].map(|(process, stream)| {
            json!({
                "leg": "2008f713-66f0-810d-8cbd-8462f61588df", "stream": stream, "candidates": [],
                "worker": format!("lb-{process}~balancer.{stream}"),
            })
        });
        let preview = json!({ "legs": legs, "readers": 0, "viewer_window": 0.0 });
        let view = DrainView::inactive(
            DrainId::new("d1.1").expect("valid"),
            mtxfleet_wire::NodeId::new("d1").expect("valid"),
            mtxfleet_wire::UnixMillis(1),
        );

        let text = describe_preview(&view, &serde_json::from_value(preview).expect("valid"), &[]);
        for line in ["1 viewer of gate via lb", "1 viewer of yard via lb"] {
            assert_eq!(text.matches(line).count(), 1, "{text}");
        }
    }

    #[test]
    fn dry_run_promises_no_overlap_for_a_single_connection() {
        let view = json!({
            "drain": "m1.1", "node": "m1", "started": 1, "seconds_in_phase": 0.0, "seconds_left": 0.0,
            "waiting_for": [], "phases": [], "legs": [], "viewers": 0,
            "cameras": [{ "stream": "gate", "source": "pulled", "how": "here" }],
        });
        let view = serde_json::from_value(view).expect("valid");
        let describe = |single: &[&str]| {
            let preview = json!({ "legs": [], "readers": 0, "viewer_window": 0.0, "single_connection": single });
            describe_preview(&view, &serde_json::from_value(preview).expect("valid"), &[])
        };
        assert!(describe(&[]).contains("before this node disconnects"));
        assert!(describe(&["gate"]).contains("gate accepts only one connection"));
    }

    #[test]
    fn only_a_slow_phase_says_what_it_is_waiting_for() {
        let mut progress = Progress::default();
        let mut update = |seconds_in_phase: f64| {
            let view = json!({
                "drain": "d1.1", "node": "d1", "started": 1, "phase": "load_balancer", "seconds_in_phase": seconds_in_phase,
                "seconds_left": 9.0, "waiting_for": ["a", "b"], "legs": [], "viewers": 0,
                "phases": [{ "phase": "pre_notification", "seconds": 0.2, "timed_out": false }],
            });
            progress.update(&serde_json::from_value(view).expect("valid"))
        };
        assert_eq!(update(0.5), "  1/5 pre-notification  done after 0.2 s\n");
        assert_eq!(update(3.0), "  2/5 load balancer     a (and 1 more)\n");
        assert_eq!(update(3.5), "");
    }
}
