//! `mtxfleet drain`: take a node out of service, in five phases.

use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_wire::{
    CameraEnd, CameraOutcome, CameraSource, DrainId, DrainOrder, DrainOutcome, DrainOutlook, DrainRecord, DrainRefusal,
    DrainView, LegEnd, MoveReason, NodeId, Phase,
};

use super::api::{AGENT_AWAY, AgentAccess, Api, LOOK_EVERY, wait_for};
use super::exit::Exit;
use super::output::{say, say_json, tell};
use crate::config::units;

/// Looks between two lines that differ in figures only: 5 s.
const FIGURES_EVERY: u32 = 20;

#[derive(Debug, clap::Args)]
pub struct Drain {
    /// The node; without it, the one whose agent is asked.
    node: Option<NodeId>,
    /// Begin also where the rules refuse: too few nodes left, or Redis away.
    #[arg(long)]
    force: bool,
    /// Keep its machine, drained, until `mtxfleet undrain`: an instance of a cloud else ends itself. Also in a drain that is under
    /// way.
    #[arg(long)]
    keep: bool,
    /// Its machine is gone after so long, such as 30s: the drain is made to fit, workers first. Also one that is under way.
    #[arg(long, value_name = "TIME", value_parser = units::duration)]
    within: Option<Duration>,
    /// Say whether it would be admitted, who would move and who be cut, and do nothing.
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Stay until it has ended, and show the phases; also of a drain that is under way.
    #[arg(long)]
    wait: bool,
    /// The API's JSON instead of words: what was begun, or with --wait how it ended.
    #[arg(long)]
    json: bool,
    /// For the record.
    #[arg(long, default_value = "ordered by hand")]
    reason: String,
    #[command(flatten)]
    access: AgentAccess,
}

impl Drain {
    pub async fn run(self) -> anyhow::Result<()> {
        let node = Api::new(&self.access)?.of_node(self.node.as_ref()).await?;
        let (force, keep, dry_run, reason) = (self.force, self.keep, self.dry_run, self.reason);
        let within_seconds = self.within.map(|within| within.as_secs().try_into().unwrap_or(u32::MAX));
        let mut what = "has begun";
        let order = DrainOrder { force, keep, reason, dry_run, within_seconds, ..DrainOrder::default() };
        let view = match node.order_drain(&order).await? {
            Ok(view) => view,
            // Its deadline and its machine are as was ordered now.
            Err(DrainRefusal::AlreadyDraining { drain })
                if self.wait || !dry_run && (keep || within_seconds.is_some()) =>
            {
                what = "is under way";
                join(&node, &drain).await?
            }
            Err(refusal) => return refused("not drained", &refusal, self.json),
        };
        let begun = format!("drain {} of {} {what}\n", view.drain, view.node);
        if !self.wait {
            return tell(self.json, &view, view.outlook.as_ref().map_or(begun, |outlook| foretell(&view, outlook)));
        }
        if !self.json {
            say(begun)?;
        }
        watch(&node, view, self.json).await
    }
}

/// The drain that is under way.
pub(super) async fn join(node: &Api, drain: &DrainId) -> anyhow::Result<DrainView> {
    let under_way = node.drain().await?.filter(|view| view.drain == *drain);
    under_way.ok_or_else(|| Exit::Busy.with(format!("drain {drain} is not admitted yet; ask again")))
}

/// Nothing was changed.
pub fn refused(what: &str, refusal: &DrainRefusal, json: bool) -> anyhow::Result<()> {
    if json {
        say_json(refusal)?;
    }
    Err(Exit::Refused.with(format!("{what}: {refusal}")))
}

/// What a drain would do now.
fn foretell(view: &DrainView, outlook: &DrainOutlook) -> String {
    let mut text = format!("{} may be drained now:\n", view.node);
    for leg in &outlook.legs {
        let to: Vec<&str> = leg.candidates.iter().map(|candidate| candidate.node.as_str()).collect();
        let how = match (leg.reason, to.is_empty()) {
            (MoveReason::CameraLeaves, _) => "is cut with its camera, and comes back".to_owned(),
            (_, true) => "moves as soon as another node has its camera".to_owned(),
            (_, false) => format!("moves to {}", to.join(" or ")),
        };
        text += &format!("  worker {} on {} {how}\n", leg.worker, leg.stream);
    }
    for camera in &view.cameras {
        let how = match camera.source {
            CameraSource::Pulled => "is pulled by another node first",
            CameraSource::Pushed => "publishes here: unless a balancer holds it, it is cut once and comes back",
        };
        text += &format!("  camera {} {how}\n", camera.stream);
    }
    if outlook.readers > 0 {
        text += &format!("  {} other RTSP reader(s) are cut when the workers have moved\n", outlook.readers);
    }
    if outlook.readers_elsewhere > 0 {
        let count = outlook.readers_elsewhere;
        text +=
            &format!("  {count} reader(s) of these cameras at distribution nodes are cut once, and find them again\n");
    }
    if view.viewers > 0 {
        text +=
            &format!("  {} viewer(s) have {:.0} s to leave, and are then cut\n", view.viewers, outlook.viewer_window);
    }
    if text.lines().count() == 1 {
        text += "  nobody reads or publishes here\n";
    }
    text
}

/// Until it has ended.
///
/// # Errors
/// When it was cancelled, or its agent stays away.
pub(super) async fn watch(node: &Api, mut view: DrainView, json: bool) -> anyhow::Result<()> {
    let mut shown = Shown::default();
    let id = view.drain.clone();
    loop {
        if !json {
            shown.show(&view)?;
        }
        if let Some(record) = &view.record {
            tell(json, record, summary(record))?;
            let is_drained = record.outcome == DrainOutcome::Completed;
            return if is_drained { Ok(()) } else { Err(Exit::Refused.with("the drain was cancelled")) };
        }
        tokio::time::sleep(LOOK_EVERY).await;
        let look_again = async || node.drain().await.ok()?.filter(|next| next.drain == id);
        view = wait_for(AGENT_AWAY, look_again).await.ok().with_context(|| {
            format!("the agent has not said anything of drain {id} for {AGENT_AWAY:?}; look with `mtxfleet status`")
        })?;
    }
}

/// What was printed, so that only news is.
#[derive(Default)]
struct Shown {
    ended: usize,
    phase: Option<Phase>,
    waiting_for: String,
    looks_since: u32,
}

impl Shown {
    fn show(&mut self, view: &DrainView) -> anyhow::Result<()> {
        for phase in view.phases.iter().skip(self.ended) {
            let how = if phase.timed_out { "ended at its deadline" } else { "done" };
            say(format!("  {}/5 {:<17} {how} after {:.1} s\n", phase.phase.number(), phase.phase, phase.seconds))?;
            for reason in &phase.waiting_for {
                say(format!("        still waiting: {reason}\n"))?;
            }
        }
        self.ended = view.phases.len();
        if let Some(phase) = view.phase.filter(|phase| self.phase != Some(*phase)) {
            say(format!("  {}/5 {phase:<17} ...\n", phase.number()))?;
            self.waiting_for.clear();
        }
        self.phase = view.phase;
        let Some(first) = view.waiting_for.first() else { return Ok(()) };
        let more = match view.waiting_for.len() - 1 {
            0 => String::new(),
            more => format!(" (and {more} more)"),
        };
        let line = format!("{first}{more}");
        // A line in which only a figure has changed, such as seconds that run down, is shown again after a while.
        let figures = |c: char| c.is_ascii_digit() || c == '.';
        let same = self.waiting_for.replace(figures, "") == line.replace(figures, "");
        self.looks_since += 1;
        if line == self.waiting_for || (same && self.looks_since < FIGURES_EVERY) {
            return Ok(());
        }
        say(format!("        {line}\n"))?;
        self.waiting_for = line;
        self.looks_since = 0;
        Ok(())
    }
}

fn summary(record: &DrainRecord) -> String {
    let seconds = record.ended.since(record.started).as_secs_f64();
    let legs = |end: fn(&LegEnd) -> bool| record.legs.iter().filter(|leg| end(&leg.how)).count();
    let moved = legs(|end| matches!(end, LegEnd::Moved(_)));
    let cut = legs(|end| *end == LegEnd::Disconnected);
    let outcome = match record.outcome {
        DrainOutcome::Completed => "is out of service",
        DrainOutcome::Cancelled => "stays in service",
    };
    let reports: Vec<u64> = record.legs.iter().filter_map(|leg| leg.lost_packets).collect();
    let lost = match (reports.len(), record.legs.len()) {
        (_, 0) => String::new(),
        (said, legs) => {
            let lost: u64 = reports.iter().sum();
            let missed = match record.legs.iter().filter_map(|leg| leg.missed_frames).sum::<u64>() {
                0 => String::new(),
                missed => format!(", and missed {missed} frame(s)"),
            };
            let silent = if said == legs { String::new() } else { format!(", {} did not report", legs - said) };
            format!("; their workers lost {lost} packet(s) by it{missed}{silent}")
        }
    };
    let asked = record.phases.iter().find(|phase| phase.phase == Phase::LoadBalancer);
    let balancers = match (record.out_of_balancer_seconds, asked) {
        (Some(seconds), _) => format!("out of the load balancers after {seconds:.1} s"),
        (None, Some(phase)) if !phase.timed_out => "no load balancer polls this node".to_owned(),
        (None, _) => "the load balancers were not seen to take it out".to_owned(),
    };
    let cameras: String = record.cameras.iter().map(camera_line).collect();
    format!(
        "{} {outcome} after {seconds:.1} s: {moved} worker leg(s) moved, {cut} cut{lost}; {} other connection(s) cut; \
         {} viewer(s) left, {} cut; {balancers}\n{cameras}",
        record.node, record.readers_disconnected, record.viewers_left, record.viewers_disconnected
    )
}

/// Where a camera is now. Pulled ones that another node has need no line: nothing happened to them.
fn camera_line(camera: &CameraOutcome) -> String {
    let stream = &camera.stream;
    match (&camera.how, camera.source) {
        (CameraEnd::At(_), CameraSource::Pulled) => String::new(),
        (CameraEnd::At(node), CameraSource::Pushed) => {
            let away = camera.away_ms.map_or_else(String::new, |ms| format!(" after {:.1} s", ms as f64 / 1e3));
            let frames = match (camera.frames_not_sent, camera.frames_missed) {
                (Some(not_sent), Some(missed)) => {
                    format!(
                        "; it did not send {not_sent} frame(s) meanwhile, and {missed} passed before a worker read again"
                    )
                }
                _ => String::new(),
            };
            format!("  {stream} publishes to {node}{away}{frames}\n")
        }
        (CameraEnd::NotSeenElsewhere, _) => format!("  {stream} was disconnected, and was not seen elsewhere\n"),
        (CameraEnd::Here, _) => format!("  {stream} was not handed over\n"),
    }
}
