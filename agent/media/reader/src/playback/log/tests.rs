//! Simulates a worker, its recordings and the agents that serve them in virtual time. The tests
//! crash either the leg or the worker itself.

mod recorder;

use mtxfleet_leader::random::Random;
use mtxfleet_wire::{
    NodeClock, RecordedSegment, RecordedSpan, StreamName, UnansweredNode, UnixMillis,
};

use super::*;
use crate::frame::{Discontinuity, DiscontinuityKind};
use crate::resume::camera::{ALL, PLAIN, Quirks, RATE};
use crate::resume::{Live, Out, Recorded, Splice};
use recorder::{File, record};

/// The interval between polls at the end of the recording.
const POLL_INTERVAL: Duration = Duration::from_millis(120);
const STEP: Duration = Duration::from_millis(20);
/// In the simulation, reading a recording is abandoned if it delivers nothing for this long.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(5);
/// The wall-clock time at which the camera started.
const EPOCH: Duration = Duration::from_secs(1_000_000);

struct World {
    quirks: Quirks,
    /// For each node: its name, its clock offset in milliseconds, and its files.
    nodes: Vec<(&'static str, i64, Vec<File>)>,
    /// For each agent, the nodes that it can reach.
    agents: Vec<Vec<usize>>,
    /// False simulates older agents, which do not report node clocks.
    reports_clocks: bool,
    /// How long to wait for unresponsive nodes.
    timeout: Duration,
    /// The frame numbers of a second outage, during which the worker again has no legs.
    again: std::ops::Range<usize>,
    /// `lists` counts the list requests per agent. `probes` and `reads` count the frame index
    /// requests and the downloads over all agents.
    lists: Vec<usize>,
    probes: usize,
    reads: usize,
    /// `fails` is the number of frame index requests that fail at the start of the test. `busy` is
    /// the number that find the agent busy.
    fails: usize,
    busy: usize,
    /// One in `breaks_every` downloads is interrupted at its start. One in `busy_every` downloads
    /// finds the agent busy.
    breaks_every: usize,
    busy_every: usize,
    /// The time at which the first node freezes.
    freezes: Duration,
}

/// The maximum numbers of recording list, frame index and download requests that a test allows per
/// crash.
const MAX_LISTS: usize = 40;
const MAX_PROBE_REQUESTS: usize = 40;
const MAX_READS: usize = 400;

/// The output of a simulation. Each item is a frame number, or `None` for a gap.
#[derive(Debug, Default)]
struct Got {
    items: Vec<Option<usize>>,
    /// `caught_up` is the time at which the end of the recording was reached. `live` is the time at
    /// which live frames resumed.
    caught_up: Option<Duration>,
    live: Option<Duration>,
    /// The first frame that a leg delivered after the outage.
    live_from: usize,
    /// The frame numbers of the second outage ([`World::again`]), or an empty range if it did not
    /// occur.
    again: std::ops::Range<usize>,
}

impl World {
    fn new(
        quirks: Quirks,
        nodes: Vec<(&'static str, i64, Vec<File>)>,
        agents: Vec<Vec<usize>>,
    ) -> Self {
        let lists = vec![0; agents.len()];
        let timeout = OVER_AFTER * 2;
        Self {
            quirks,
            nodes,
            agents,
            reports_clocks: true,
            timeout,
            again: usize::MAX..usize::MAX,
            lists,
            probes: 0,
            reads: 0,
            fails: 0,
            busy: 0,
            breaks_every: usize::MAX,
            busy_every: usize::MAX,
            freezes: Duration::MAX,
        }
    }

    fn wall(&self, node: usize, time: Duration) -> Duration {
        shifted(EPOCH + time, self.nodes[node].1)
    }

    fn view(&self, agent: usize, now: Duration) -> RecordingsView {
        let mut segments = Vec::new();
        let mut clocks = Vec::new();
        let mut unanswered = Vec::new();
        for (at, (name, _, files)) in self.nodes.iter().enumerate() {
            let node = NodeId::new(*name).expect("valid");
            if !self.agents[agent].contains(&at) {
                unanswered.push(UnansweredNode {
                    node,
                    why: "it is dead".to_owned(),
                });
                continue;
            }

            if self.reports_clocks {
                clocks.push(NodeClock {
                    node: node.clone(),
                    now: UnixMillis(self.wall(at, now).as_millis() as u64),
                });
            }

            let there = files
                .iter()
                .filter(|file| file.frames.first().is_some_and(|first| first.at <= now));
            segments.extend(there.map(|file| RecordedSegment {
                node: node.clone(),
                run: file.run.clone(),
                number: file.number,
                start: UnixMillis(self.wall(at, file.start).as_millis() as u64),
            }));
        }

        let stream = StreamName::new("cam1").expect("valid");
        RecordingsView {
            stream,
            spans: Vec::<RecordedSpan>::new(),
            segments,
            clocks,
            unanswered,
            damaged: Vec::new(),
        }
    }

    fn file(&self, agent: usize, piece: &Piece) -> Option<(usize, &[File], usize)> {
        let (run, number) = piece.segment.as_ref()?;
        let at = self
            .nodes
            .iter()
            .position(|(name, ..)| *name == piece.node.as_str())?;
        let files = &self.nodes[at].2;
        let file = files
            .iter()
            .position(|file| (&file.run, &file.number) == (run, number))?;
        self.agents[agent]
            .contains(&at)
            .then_some((at, files, file))
    }

    /// Serves the planner's requests until the planner has nothing more to request.
    fn read(&mut self, log: &mut ReadPlanner, splice: &mut Splice<usize>, now: Duration) {
        loop {
            let ask = log.next(now);
            self.probes += usize::from(matches!(ask, Request::Probe(..)));
            self.reads += usize::from(matches!(ask, Request::Read(..)));
            match &ask {
                Request::Rest => return,
                Request::List(agent) => {
                    self.lists[*agent] += 1;
                    log.listed(*agent, &self.view(*agent, now), EPOCH + now, EPOCH + now);
                }
                Request::Probe(..) if self.busy > 0 => {
                    self.busy -= 1;
                    if log.failed(&ask, ReadFailure::Busy) {
                        return;
                    }
                }
                Request::Probe(..) if self.fails > 0 => {
                    self.fails -= 1;
                    log.failed(&ask, ReadFailure::Recording);
                }
                Request::Probe(agent, piece) => match self.file(*agent, piece) {
                    Some((node, files, file)) => {
                        let there = files[file]
                            .frames
                            .iter()
                            .filter(|written| written.at <= now);
                        let written = there.clone().next_back().map_or(now, |last| last.at);
                        let seen = there.map(|written| PieceFrame {
                            mark: FrameSignature {
                                hash: written.shot.hash,
                                time: written.ticks,
                            },
                            keyframe: written.shot.keyframe,
                            wall: self.wall(node, written.wall),
                            at: written.part,
                        });

                        let seen: Vec<_> = seen.collect();
                        log.on_index(*agent, piece, &seen, self.wall(node, written));
                    }
                    None => _ = log.failed(&ask, ReadFailure::Recording),
                },
                Request::Read(cursor, entry) => {
                    if let Some(entry) = entry {
                        splice.begin(*entry);
                    }
                    let is_busy = self.reads.is_multiple_of(self.busy_every);
                    if is_busy || self.reads.is_multiple_of(self.breaks_every) {
                        log.failed(
                            &ask,
                            if is_busy {
                                ReadFailure::Busy
                            } else {
                                ReadFailure::Transport
                            },
                        );
                        continue;
                    }

                    match self.file(cursor.agent, &cursor.piece) {
                        Some((0, ..)) if now >= self.freezes => {
                            _ = log.failed(&ask, ReadFailure::Slow)
                        }
                        Some(_) => self.follow(log, splice, cursor.clone(), now),
                        None => _ = log.failed(&ask, ReadFailure::Recording),
                    }
                }
            }

            let asked = (self.lists.iter().sum::<usize>(), self.probes, self.reads);
            let breaks_off = self.breaks_every.min(self.busy_every) < usize::MAX;
            let crashes = 1 + usize::from(self.again.start < usize::MAX) + usize::from(breaks_off);
            let most = [MAX_LISTS, MAX_PROBE_REQUESTS, MAX_READS].map(|most| crashes * most);
            let is_worth_it = asked.0 <= most[0] && asked.1 <= most[1] && asked.2 <= most[2];
            assert!(
                is_worth_it,
                "too many requests: {asked:?} (lists, probes, reads)"
            );
        }
    }

    fn follow(
        &self,
        log: &mut ReadPlanner,
        splice: &mut Splice<usize>,
        mut cursor: Cursor,
        now: Duration,
    ) {
        let (node, files, file) = self
            .file(cursor.agent, &cursor.piece)
            .expect("it was there");
        let rest = |file: &File, from: u64| {
            let frames = file
                .frames
                .iter()
                .filter(move |written| written.at <= now && written.part >= from);
            frames.copied().collect::<Vec<_>>()
        };
        let mut frames = rest(&files[file], cursor.from);
        if frames.is_empty()
            && let Some(next) = files
                .get(file + 1)
                .filter(|next| next.run == files[file].run)
        {
            frames = rest(next, 0);
            if !frames.is_empty() {
                cursor.piece.segment = Some((next.run.clone(), next.number));
                cursor.lead = 0;
            }
        }

        for written in &frames {
            let wall = self.wall(node, written.wall);
            let lead = cursor.lead > 0;
            if lead {
                cursor.lead -= 1;
            } else {
                log.passed(
                    FrameSignature {
                        hash: written.shot.hash,
                        time: written.ticks,
                    },
                    wall,
                );
            }

            splice.recorded(Recorded {
                hash: written.shot.hash,
                ticks: written.ticks,
                decoded: written.decoded,
                lasts: (RATE as f64 / self.quirks.stamped) as i64,
                keyframe: written.shot.keyframe,
                lead,
                wall,
                frame: written.shot.number,
            });
        }

        cursor.from = frames.last().map_or(cursor.from, |last| last.part + 1);
        log.read(cursor, now, true);
    }

    /// Simulates a leg that delivers the frames before frame `until`, and again from frame `from`
    /// onwards. If `starts_again` is true, the worker restarts in between from a checkpoint of 16
    /// frames.
    fn run(&mut self, until: usize, from: usize, end: usize, starts_again: bool) -> Got {
        self.lists = vec![0; self.agents.len()];
        self.probes = 0;
        self.reads = 0;
        let mut splice = Splice::new(0, RATE as u32);
        let mut got = Got {
            live_from: from,
            ..Got::default()
        };
        let live = |shot: crate::resume::camera::Shot| Live {
            hash: shot.hash,
            time: shot.time,
            wall: EPOCH + shot.sent,
            read: EPOCH + shot.sent,
            received: shot.sent,
            frame: shot.number,
        };

        self.quirks
            .shots(until - 100..until)
            .into_iter()
            .for_each(|shot| splice.live(live(shot)));
        if starts_again {
            let tail = self.quirks.shots(until - 16..until);
            let known = |shot: crate::resume::camera::Shot| DeliveredFrame {
                hash: shot.hash,
                time: shot.time,
                wall: EPOCH + shot.sent,
            };
            splice = Splice::new(0, RATE as u32);
            splice.resume(tail.into_iter().map(known));
        } else {
            while splice.poll().is_some() {}
            splice.lost_legs();
        }

        let mut log = None::<ReadPlanner>;
        let mut waited = Duration::ZERO;
        let mut next = from;
        let mut gap_reported = starts_again;
        let mut until = until;
        let mut now = self
            .quirks
            .shot(if starts_again { from } else { until })
            .sent;
        let over = self.quirks.shot(end).sent;
        let mut ask_at = now;
        while now < over {
            while self.quirks.shot(next).sent <= now {
                if next == self.again.start {
                    splice.lost_legs();
                    got.again = self.again.clone();
                    until = next;
                    next = self.again.end;
                    gap_reported = false;
                    break;
                }

                let shot = self.quirks.shot(next);
                if !std::mem::replace(&mut gap_reported, true) && next > until {
                    let after = Some(self.quirks.shot(until - 1).time);
                    let kind = DiscontinuityKind::Lost;
                    splice.gap(Discontinuity {
                        track: 0,
                        after,
                        before: shot.time,
                        lost_packets: Some(7),
                        kind,
                    });
                }

                splice.live(live(shot));
                next += 1;
            }

            if splice.wants_recording() {
                if now >= ask_at
                    && let Some(need) = splice.need()
                {
                    let log = log.get_or_insert_with(|| {
                        ReadPlanner::new(
                            self.agents.len(),
                            RATE as u32,
                            self.timeout,
                            need.clone(),
                            now,
                        )
                    });
                    log.needs(need, now);
                    self.read(log, &mut splice, now);
                    ask_at = now + POLL_INTERVAL;

                    if log.is_reading() {
                        got.caught_up.get_or_insert(now);
                    }
                }
            } else {
                log = None;
            }

            // Suspend the timeout while the camera is silent, because nothing is being recorded.
            let silent =
                next > from && now.saturating_sub(self.quirks.shot(next - 1).sent) >= OVER_AFTER;
            waited = match splice.held() {
                0 => Duration::ZERO,
                _ if silent => waited,
                _ => waited + STEP,
            };
            if waited >= GIVEN_UP_AFTER {
                splice.abandon();
            }

            while let Some(out) = splice.poll() {
                match out {
                    Out::Gap(_) => got.items.push(None),
                    Out::Recorded {
                        decode_only: true, ..
                    } => {}
                    Out::Recorded { frame, known, .. } | Out::Live { frame, known } => {
                        let shown = self.quirks.shot(frame).time;
                        let off = (known.time - shown) % (1 << 32);
                        assert!(
                            starts_again
                                || off.abs() <= RATE * if self.nodes.len() > 1 { 6 } else { 1 },
                            "frame {frame} is {off} ticks off"
                        );
                        got.items.push(Some(frame));
                    }
                }
            }

            if !splice.is_filling() {
                got.live.get_or_insert(now);
            }
            now += STEP;
        }

        got
    }

    /// Checks that every recorded or live frame was delivered once and in order, and that every gap
    /// was reported.
    fn check(&self, got: &Got, until: usize, what: &str) {
        let last = got
            .items
            .iter()
            .rev()
            .flatten()
            .next()
            .copied()
            .unwrap_or_default();
        let recorded = |number: usize| {
            let files = self.nodes.iter().flat_map(|(_, _, files)| files);
            files
                .flat_map(|file| &file.frames)
                .any(|written| written.shot.number == number)
        };
        let expected: Vec<usize> = (until..=last)
            .filter(|number| {
                *number >= got.live_from && !got.again.contains(number) || recorded(*number)
            })
            .collect();
        let frames: Vec<usize> = got.items.iter().flatten().copied().collect();

        if frames != expected {
            let lost: Vec<_> = expected
                .iter()
                .filter(|number| !frames.contains(number))
                .collect();
            let twice = frames
                .windows(2)
                .filter(|pair| pair[1] <= pair[0])
                .collect::<Vec<_>>();
            let more: Vec<_> = frames
                .iter()
                .filter(|number| !expected.contains(number))
                .collect();

            panic!(
                "{what}: lost {lost:?}, out of order {twice:?}, {} frames, more {more:?}",
                frames.len()
            );
        }

        let mut before = until - 1;
        let mut marked = false;
        for item in &got.items {
            match item {
                None => marked = true,
                Some(number) => {
                    // A gap may also be reported where one recording ends and the next begins, even
                    // though no frame is missing.
                    assert!(
                        marked || *number == before + 1,
                        "{what}: between {before} and {number}"
                    );
                    before = *number;
                    marked = false;
                }
            }
        }

        let caught_up = got.caught_up.expect("it was read");
        let live = got.live.expect("it comes back to live");
        let back = got.live_from.max(got.again.end);
        let level = caught_up.max(self.quirks.shot(back).sent);
        let bound = GIVEN_UP_AFTER + self.quirks.burst;
        assert!(
            live.saturating_sub(level) <= bound,
            "{what}: level {level:?}, live {live:?}"
        );
    }
}

/// The number of frames per simulation, which is more than a minute.
const FRAMES: usize = 1_900;

/// The number of random crashes of each kind.
const SEEDS: u64 = 3;

fn one_node(quirks: Quirks) -> World {
    let files = record("i1", &quirks, 0..FRAMES + 100, Duration::from_secs(30));
    World::new(quirks, vec![("i1", 0, files)], vec![vec![0]])
}

#[test]
fn replay_follows_a_moved_camera_through_any_agent() {
    // Of three agents, one reaches the camera's first node and another reaches the second node,
    // whose clock is ahead.
    for seed in 0..SEEDS {
        let mut random = Random::new(seed);
        let moved = 900 + random.below(200) as usize;
        let first = record(
            "i1",
            &PLAIN,
            0..moved + random.below(40) as usize,
            Duration::from_secs(30),
        );
        let second = record("i2", &PLAIN, moved..FRAMES + 100, Duration::from_secs(30));
        let nodes = vec![("i1", 0, first), ("i2", random.below(900) as i64, second)];
        let mut world = World::new(PLAIN, nodes, vec![vec![], vec![0], vec![1]]);
        for starts_again in [false, true] {
            let got = world.run(moved - 150, moved + 300, FRAMES, starts_again);
            world.check(
                &got,
                moved - 150,
                &format!("seed {seed}, starts again: {starts_again}"),
            );
        }
    }
}

#[test]
fn new_piece_is_probed_before_remaining_old_ones() {
    let node = NodeId::new("ingest-1").expect("valid");
    let second = Duration::from_secs(1);
    let view = |segments: u64| {
        let start = |number: u64| UnixMillis((EPOCH.as_secs() - 600 + 30 * number) * 1_000);
        let segment = |number| RecordedSegment {
            node: node.clone(),
            run: format!("{number}"),
            number,
            start: start(number),
        };
        let stream = StreamName::new("cam1").expect("valid");
        let segments = (0..segments).map(segment).collect();
        RecordingsView {
            stream,
            spans: Vec::new(),
            segments,
            clocks: Vec::new(),
            unanswered: Vec::new(),
            damaged: Vec::new(),
        }
    };

    let tail = vec![DeliveredFrame {
        hash: 1,
        time: 0,
        wall: EPOCH,
    }];
    let need = Need {
        filling: 1,
        tail,
        repeating: Vec::new(),
        fresh_decoder: false,
        waits: true,
    };

    let mut log = ReadPlanner::new(1, RATE as u32, 2 * second, need, Duration::ZERO);
    let mut now = Duration::ZERO;
    let mut looked = Vec::new();
    while looked.len() < 3 {
        match log.next(now) {
            Request::List(agent) => log.listed(
                agent,
                &view(if now < second { 20 } else { 21 }),
                EPOCH,
                EPOCH,
            ),
            Request::Probe(agent, piece) => {
                log.on_index(agent, &piece, &[], EPOCH);
                looked.extend(piece.segment.map(|(_, number)| number));
                now += second;
            }
            _ => now += POLL_INTERVAL,
        }

        assert!(now < 10 * second, "{looked:?}");
    }

    assert_eq!(looked, [19, 18, 20]);
}

#[test]
fn failed_probe_is_retried_before_skipping_ahead() {
    for (fails, busy) in [(1, 0), (2, 0), (0, 1), (0, 10)] {
        for starts_again in [false, true] {
            let mut world = World {
                fails,
                busy,
                ..one_node(PLAIN)
            };
            let got = world.run(700, 900, FRAMES, starts_again);
            world.check(
                &got,
                700,
                &format!("{fails} fail, {busy} are busy, starts again: {starts_again}"),
            );
        }
    }
}

#[test]
fn second_loss_is_filled_from_a_piece_that_ended_meanwhile() {
    // The first segment ends with frame 749.
    for again in [741..745, 741..900] {
        let mut world = World {
            fails: 10,
            again: again.clone(),
            ..one_node(PLAIN)
        };
        let got = world.run(735, 738, FRAMES, false);
        world.check(&got, 735, &format!("{again:?}"));
    }
}

#[test]
fn interrupted_or_busy_read_skips_nothing() {
    // The recording of this camera has a gap after each bad timestamp. After a failed download, the
    // planner must not skip ahead to the frames that follow such a gap.
    for (breaks_every, busy_every) in [(3, usize::MAX), (usize::MAX, 3), (5, 7)] {
        for agents in [1, 3] {
            for starts_again in [false, true] {
                let files = record("i1", &ALL[4].1, 0..FRAMES + 100, Duration::from_secs(30));
                let world = World::new(ALL[4].1, vec![("i1", 0, files)], vec![vec![0]; agents]);
                let mut world = World {
                    breaks_every,
                    busy_every,
                    ..world
                };
                let got = world.run(700, 1_000, FRAMES, starts_again);
                let what = format!(
                    "{breaks_every} {busy_every}, {agents} agents, starts again: {starts_again}"
                );
                world.check(&got, 700, &what);
            }
        }
    }
}

#[test]
fn node_clock_hours_off_loses_nothing() {
    for (hours, reports_clocks) in [(-3, false), (3, false), (-3, true), (3, true)] {
        for starts_again in [false, true] {
            let mut world = World {
                reports_clocks,
                ..one_node(PLAIN)
            };
            world.nodes[0].1 = hours * 3_600_000;

            let got = world.run(700, 900, FRAMES, starts_again);
            world.check(
                &got,
                700,
                &format!("{hours} hours, reported: {reports_clocks}, starts again: {starts_again}"),
            );
        }
    }
}

#[test]
fn move_to_a_node_with_a_wrong_clock_loses_only_unrecorded_frames() {
    // The second node's clock is off by seconds or hours, and the two nodes' recordings have no
    // frames in common.
    for ahead in [2_000, 3 * 3_600_000, -3 * 3_600_000] {
        let first = 0..1_000;
        let second = 1_030..FRAMES + 100;
        let [first, second] = [("i1", first), ("i2", second)]
            .map(|(node, frames)| record(node, &PLAIN, frames, Duration::from_secs(30)));
        let nodes = vec![("i1", 0, first), ("i2", ahead, second)];
        let mut world = World::new(PLAIN, nodes, vec![vec![], vec![0], vec![1]]);
        for starts_again in [false, true] {
            let got = world.run(850, 1_300, FRAMES, starts_again);
            world.check(
                &got,
                850,
                &format!("{ahead} ms ahead, starts again: {starts_again}"),
            );
        }
    }
}

#[test]
fn old_recording_of_a_looping_clip_is_not_matched() {
    let quirks = Quirks {
        loops: 1_000,
        ..PLAIN
    };
    let [old, mut new] = [0..600, 1_475..FRAMES + 100]
        .map(|frames| record("i1", &quirks, frames, Duration::from_secs(30)));

    // The camera's current node crashes. The balancer then publishes the frames that it has
    // buffered to `i1`, which had the camera earlier.
    let taken = quirks.shot(1_560).sent;
    new.iter_mut()
        .flat_map(|file| &mut file.frames)
        .for_each(|written| written.at = written.at.max(taken));

    let mut world = World::new(quirks, vec![("i1", 0, [old, new].concat())], vec![vec![0]]);
    let got = world.run(1_500, 1_600, FRAMES, false);
    world.check(&got, 1_500, "a clip of 40 s");
}

#[test]
fn looping_clip_continues_exactly_in_a_recording_that_began_with_a_burst() {
    // The reader returns while the new recording grows, or after its first file was closed.
    for (fps, until, from) in [
        (5, 250, 268),
        (5, 250, 450),
        (2, 200, 208),
        (25, 500, 1_400),
    ] {
        let quirks = Quirks {
            sent: fps as f64,
            stamped: fps as f64,
            loops: 4 * fps,
            ..PLAIN
        };
        let end = from + 20 * fps;
        let [old, mut new] = [0..until - 30, until..end + 100]
            .map(|frames| record("i1", &quirks, frames, Duration::from_secs(30)));

        // `i1` recorded the camera earlier. When the current node fails, `i1` receives three
        // seconds of buffered frames in one burst. High CPU load delays its writes by 300 ms.
        let until = until + fps;
        let lead = Duration::from_secs(3);
        let taken = new[0].start + lead;
        new[0].start = taken;
        for written in &mut new[0].frames {
            written.wall += lead;
        }
        for written in new.iter_mut().flat_map(|file| &mut file.frames) {
            written.at = written.at.max(taken) + Duration::from_millis(300);
        }

        let mut world = World::new(quirks, vec![("i1", 0, [old, new].concat())], vec![vec![0]]);
        for starts_again in [false, true] {
            let got = world.run(until, from, end, starts_again);
            let what = format!("{fps} frames a second, from {from}, starts again: {starts_again}");
            world.check(&got, until, &what);
        }
    }
}

#[test]
fn replay_switches_away_from_a_frozen_node() {
    let [first, second] = [("i1", 0..1_000), ("i2", 950..FRAMES + 100)]
        .map(|(node, frames)| record(node, &PLAIN, frames, Duration::from_secs(30)));
    let mut world = World::new(
        PLAIN,
        vec![("i1", 0, first), ("i2", 0, second)],
        vec![vec![0, 1]; 3],
    );

    // Freeze the node at each of these frames in turn. In some cases it freezes directly after a
    // response that contained frames, so nothing indicates that its recording has ended.
    for frame in 988..1_000 {
        world.freezes = PLAIN.shot(frame).sent;
        let got = world.run(900, 1_200, FRAMES, false);
        world.check(&got, 900, &format!("i1 freezes at frame {frame}"));
    }
}

#[test]
fn dead_node_is_not_awaited_after_a_fast_failover() {
    let [first, second] = [("i1", 0..1_000), ("i2", 1_012..FRAMES + 100)].map(|(node, frames)| {
        (
            node,
            0,
            record(node, &PLAIN, frames, Duration::from_secs(30)),
        )
    });
    let mut world = World::new(PLAIN, vec![first, second], vec![vec![1]; 3]);
    world.timeout = Duration::from_secs(60);

    let got = world.run(1_000, 1_030, FRAMES, false);
    world.check(&got, 1_000, "a dead node");
    let took = got.live.expect("it comes back to live") - PLAIN.shot(1_000).sent;
    assert!(took < Duration::from_secs(3), "{took:?}");
}

#[test]
fn idle_search_backs_off_for_other_agents() {
    let files = record("i1", &PLAIN, 0..400, Duration::from_secs(30));
    let mut world = World::new(PLAIN, vec![("i1", 0, files)], vec![vec![0]; 3]);
    let mut splice = Splice::new(0, RATE as u32);
    splice.resume(
        PLAIN
            .shots(300..350)
            .into_iter()
            .map(|shot| DeliveredFrame {
                hash: shot.hash,
                time: shot.time,
                wall: EPOCH + shot.sent,
            }),
    );

    let mut now = PLAIN.shot(420).sent;
    let mut log = ReadPlanner::new(
        3,
        RATE as u32,
        OVER_AFTER * 2,
        splice.need().expect("it is wanted"),
        now,
    );

    // Simulate ten seconds.
    for _ in 0..84 {
        log.needs(splice.need().expect("it is wanted"), now);
        world.read(&mut log, &mut splice, now);
        now += POLL_INTERVAL;
    }

    assert!(log.is_reading());
    let [had_it, others @ ..] = &world.lists[..] else {
        panic!("there are three")
    };

    assert!(
        *had_it <= 22 && others.iter().all(|lists| *lists <= 6),
        "{:?}",
        world.lists
    );
}

#[test]
fn damaged_segments_lose_only_their_own_frames() {
    for starts_again in [false, true] {
        let files = record("i1", &PLAIN, 0..FRAMES + 100, Duration::from_secs(5));
        let mut world = World::new(PLAIN, vec![("i1", 0, files)], vec![vec![0]]);
        let files = &mut world.nodes[0].2;
        let at = files
            .iter()
            .position(|file| file.frames[0].shot.number >= 750)
            .expect("a later one");
        files[at].frames.truncate(60);
        files.remove(at + 1);

        let got = world.run(700, 1_200, FRAMES, starts_again);
        world.check(&got, 700, &format!("starts again: {starts_again}"));
        assert!(
            got.items.iter().filter(|item| item.is_none()).count() <= 2,
            "at most one gap per damaged segment"
        );
    }
}

#[test]
fn run_ended_by_clock_drift_loses_only_the_gap_between_runs() {
    let (name, quirks) = ALL[2];
    assert_eq!(name, "25 % fast");
    // The recorder stops at frame 625, when the camera's timestamps are 5 s ahead, and starts a new
    // recording 2 s later.
    for (until, from) in [(500, 660), (600, 640), (663, 848)] {
        for starts_again in [false, true] {
            let got = one_node(quirks).run(until, from, FRAMES, starts_again);
            one_node(quirks).check(
                &got,
                until,
                &format!("{until} to {from}, starts again: {starts_again}"),
            );
        }
    }
}

#[test]
fn crash_loses_no_recorded_frame_for_any_camera() {
    for (name, quirks) in ALL {
        for seed in 0..SEEDS {
            let mut random = Random::new(seed);
            let until = 300 + random.below(800) as usize;
            let from = until + random.below(400) as usize;
            for starts_again in [false, true] {
                let mut world = one_node(quirks);
                let got = world.run(until, from, FRAMES, starts_again);
                world.check(
                    &got,
                    until,
                    &format!("{name}, seed {seed}, starts again: {starts_again}"),
                );
            }
        }
    }
}

#[test]
fn unrecorded_live_frames_between_losses_stay_in_order() {
    // None of these cameras is recorded from frame 664 to frame 696.
    for (name, quirks) in [ALL[1], ALL[2], ALL[4]] {
        for starts_again in [false, true] {
            for again in [696..828, 672..680, 684..690] {
                let mut world = World {
                    again: again.clone(),
                    ..one_node(quirks)
                };
                let got = world.run(560, 664, FRAMES, starts_again);
                world.check(
                    &got,
                    560,
                    &format!("{name}, {again:?}, starts again: {starts_again}"),
                );
            }
        }
    }
}

/// A test case: the camera's index in [`ALL`], the first frame of the outage, the first live frame
/// after it, the frame at which the camera moved to another node, and the number of frames lost in
/// the move.
type Move = (usize, usize, usize, usize, usize);

fn after_a_move((camera, _, _, moved, lost): Move) -> (String, World) {
    let (name, quirks) = ALL[camera];
    let [first, second] =
        [("i1", 0..moved), ("i2", moved + lost..FRAMES + 100)].map(|(node, frames)| {
            (
                node,
                0,
                record(node, &quirks, frames, Duration::from_secs(30)),
            )
        });
    (
        format!("{name}, moved with {moved}"),
        World::new(quirks, vec![first, second], vec![vec![0, 1]]),
    )
}

#[test]
fn camera_move_during_an_outage_loses_only_unrecorded_frames() {
    let moves: [Move; 9] = [
        (0, 700, 900, 790, 20),
        (1, 560, 840, 767, 31),
        (2, 458, 558, 550, 0),
        (3, 507, 659, 562, 4),
        (3, 774, 994, 789, 15),
        // The last frame before the outage has a timestamp three hours ahead.
        (4, 750, 900, 750, 10),
        (5, 364, 626, 559, 39),
        (5, 856, 871, 866, 7),
        (6, 700, 900, 790, 20),
    ];

    for case in moves {
        for starts_again in [false, true] {
            let (what, mut world) = after_a_move(case);
            let got = world.run(case.1, case.2, FRAMES, starts_again);
            world.check(
                &got,
                case.1,
                &format!("{what}, starts again: {starts_again}"),
            );
        }
    }
}

#[test]
fn live_frames_between_losses_stay_in_order_with_a_clock_placed_recording() {
    let moves: [(Move, _); 3] = [
        // Two live frames arrive between the outages, and the next node also records them.
        ((1, 573, 738, 607, 10), 741..770),
        ((2, 469, 560, 898, 16), 801..922),
        // The camera does not move, but recording pauses for two seconds after each bad timestamp.
        ((7, 371, 558, FRAMES + 100, 0), 596..768),
    ];
    for (case, again) in moves {
        for starts_again in [false, true] {
            let (what, world) = after_a_move(case);
            let mut world = World {
                again: again.clone(),
                ..world
            };
            let got = world.run(case.1, case.2, FRAMES, starts_again);
            world.check(
                &got,
                case.1,
                &format!("{what}, {again:?}, starts again: {starts_again}"),
            );
        }
    }
}

#[test]
fn next_owners_recording_continues_exactly_despite_buffered_frames_loops_and_jitter() {
    const STEP: Duration = Duration::from_millis(40);
    for (period, first, jitter) in [(50, 260, 0), (100, 260, 0), (200, 200, 0), (1000, 260, 500)] {
        let delivered = |number: u32| DeliveredFrame {
            hash: u64::from(number % period),
            time: i64::from(number) * 3600,
            wall: EPOCH + STEP * number,
        };
        let need = Need {
            filling: 1,
            tail: (237..=300).map(delivered).collect(),
            repeating: (0..u64::from(period)).collect(),
            fresh_decoder: false,
            waits: true,
        };
        let mut log =
            ReadPlanner::new(1, RATE as u32, Duration::from_secs(2), need, Duration::ZERO);

        let piece = Piece {
            node: NodeId::new("next").expect("valid"),
            start: EPOCH + STEP * 305,
            end: None,
            segment: Some(("run".to_owned(), 0)),
            ahead: Some(0),
        };
        let recorded = |number: u32| PieceFrame {
            mark: FrameSignature {
                hash: u64::from(number % period),
                time: i64::from(number - first) * 3600 + jitter * i64::from(number > 295),
            },
            keyframe: number == first,
            wall: piece.start + STEP * (number - first),
            at: 0,
        };
        log.on_index(
            0,
            &piece,
            &(first..325).map(recorded).collect::<Vec<_>>(),
            EPOCH + STEP * 330,
        );

        let Request::Read(cursor, _) = log.next(Duration::ZERO) else {
            panic!("no match with a period of {period}")
        };
        assert_eq!(first as usize + cursor.lead, 301, "{period}");
    }
}

#[test]
fn node_that_returns_with_the_skipped_frames_does_not_rewind_the_stream() {
    const STEP: Duration = Duration::from_millis(40);
    // The frames after the gap came from another node, and were placed by the clock.
    let delivered = |number: u32| DeliveredFrame {
        hash: u64::from(number),
        time: i64::from(number) * 3600 + 5000 * i64::from(number >= 50),
        wall: EPOCH + STEP * number,
    };
    let recorded = |number: u32| PieceFrame {
        mark: FrameSignature {
            hash: u64::from(number),
            time: i64::from(number) * 3600,
        },
        keyframe: number == 0,
        wall: EPOCH + STEP * number,
        at: 0,
    };
    let piece = |node| Piece {
        node: NodeId::new(node).expect("valid"),
        start: EPOCH,
        end: None,
        segment: Some((format!("run of {node}"), 0)),
        ahead: Some(0),
    };

    // Without unique content, the position in the first node's recording stays unknown.
    for (repeating, expected) in [(0..0, ("first", 60)), (0..70, ("second", 10))] {
        let need = Need {
            filling: 1,
            tail: (0..40).chain(50..60).map(delivered).collect(),
            repeating: repeating.collect(),
            fresh_decoder: false,
            waits: false,
        };
        let mut log = ReadPlanner::new(1, RATE as u32, OVER_AFTER, need, Duration::ZERO);

        for (node, frames) in [("second", 50..60), ("first", 0..70)] {
            let frames: Vec<_> = frames.map(recorded).collect();
            log.on_index(0, &piece(node), &frames, EPOCH + STEP * 70);
        }

        let Request::Read(cursor, _) = log.next(Duration::ZERO) else {
            panic!("no match")
        };
        assert_eq!((cursor.piece.node.as_str(), cursor.lead), expected);
    }
}
