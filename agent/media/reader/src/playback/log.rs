//! Decides which part of which recording to read next, and through which agent. It does no I/O.
//!
//! ```text
//!   Search   list the recordings and probe their pieces until one shares frames with the last delivered
//!     |      frames; if none does, take the first piece after the gap
//!   Read     read from there to the end of the run, and poll while the run grows
//!     |
//!   Rest     nothing more is available; search again periodically, because recording may continue elsewhere
//! ```
//! The run, segment number and file offset determine the order of frames. Clocks only choose which
//! pieces to probe, and which piece follows a gap when no piece has matching frames.

mod overlap;
mod reading;

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::time::Duration;

use mtxfleet_wire::{NodeId, RecordingsView};

use super::piece::{Cursor, Piece, PieceFrame, lead};
use crate::resume::alignment::{Clocks, FrameSignature, offset};
use crate::resume::{
    DeliveredFrame, Entry, Need, ROUNDING, TAIL, repeating, shifted, timestamp_offset,
};
use overlap::Overlap;
use reading::Reading;

/// The number of polls that find no new frames (`Request::Rest`) before the recordings are listed
/// and searched again. These polls take about half a second in total.
const RESTS_PER_SEARCH: u32 = 4;

/// The maximum number of segment files or time spans whose frame index is fetched in one search,
/// nearest in time first.
///
/// This many usually cover a quarter of an hour. An archive may have tens of thousands.
const MAX_PROBES: usize = 32;

/// If the recording that is being read has no new frame for this long, reading may continue in
/// another node's recording. A delayed write to the first recording would have appeared by then.
const OVER_AFTER: Duration = Duration::from_secs(1);

/// The maximum number of content hashes that are remembered as occurring in several frames. Such
/// hashes cannot identify a position in a recording.
const MAX_REPEATING: usize = 1 << 16;

/// The time that a camera needs to reach another node after its node crashes. If the next recording
/// starts within this time after the gap began, the crashed node's recording has no frames that a
/// live reader missed.
const FAILOVER_TIME: Duration = Duration::from_secs(3);

/// The maximum drift between the camera's clock and the node's clock within one run (an
/// uninterrupted recording). A run's timestamps follow the camera's clock, and MediaMTX starts a
/// new run if the drift is larger.
const DRIFT: Duration = Duration::from_secs(5);

/// The tolerance, in seconds, for deciding that a camera's timestamps continued from one
/// uninterrupted recording (run) to the next. Half of the elapsed time is added to this tolerance.
const CLOCK_TOLERANCE_S: f64 = 2.0 * DRIFT.as_secs() as f64;

/// The reason why a request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadFailure {
    /// The agent is at its download limit.
    Busy,
    /// The agent was unreachable or the connection broke.
    Transport,
    /// The request timed out, because the agent or the recording node is not responding.
    Slow,
    /// `Recording` means that the agent cannot serve this recording. `Gone` means that the
    /// recording no longer exists.
    Recording,
    Gone,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Request {
    /// List the recordings through this agent.
    List(usize),
    /// Fetch the frame index of a piece of a recording (a segment file or a time span) through this
    /// agent.
    Probe(usize, Piece),
    /// Read the recording from the cursor onwards. The `Entry` says how the recording joins the
    /// delivered frames, and is present only on the first read at a new position.
    Read(Cursor, Option<Entry>),
    /// Nothing more is available for now.
    Rest,
}

/// A piece of a recording (a segment file or a time span) that may contain the missing frames.
#[derive(Debug)]
struct Candidate {
    agent: usize,
    piece: Piece,
    /// The number of agents that failed to provide the frame index for this piece of the recording.
    tries: usize,
    /// True if an agent could not provide this piece's frame index because the agent was at its
    /// download limit.
    waits: bool,
    probed: bool,
    /// `behind` is where to start reading this piece if the gap cannot be filled: the cursor and
    /// the first frame after the gap.
    ///
    /// `sought` is the delivered frame that was being searched for when `behind` was computed.
    behind: Option<(Cursor, PieceFrame)>,
    sought: Option<DeliveredFrame>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    Search,
    Read,
    Rest,
}

#[derive(Debug)]
pub(crate) struct ReadPlanner {
    agents: usize,
    clock_rate: u32,
    /// How long to wait for unresponsive nodes before skipping a gap.
    timeout: Duration,
    need: Need,
    turn: Turn,
    /// Whether people watch the stream. Their video is not held back for a node that does not
    /// respond.
    pub has_viewers: bool,
    unasked: VecDeque<usize>,
    /// The index of the agent that the current search of the recordings queried first.
    first: usize,
    candidates: Vec<Candidate>,
    /// `unreachable` holds the nodes that some agent could not reach in this search. `responsive`
    /// holds the nodes whose recordings some agent listed.
    unreachable: BTreeSet<NodeId>,
    responsive: BTreeSet<NodeId>,
    /// The content hashes that occurred more than once, as in a static scene.
    repeating: HashSet<u64>,
    reading: Option<Reading>,
    failures: usize,
    rests: u32,
    /// The number of searches of the recordings since the last new recorded frame, or since live
    /// frames began to be held back.
    searches: u32,
    /// `probes` is the number of frame index requests in the current search of the recordings.
    /// `probing_since` is the time of the first such request.
    probes: usize,
    probing_since: Duration,
    /// The arrival time of the last new frame.
    progress: Duration,
}

impl ReadPlanner {
    pub(crate) fn new(
        agents: usize,
        clock_rate: u32,
        timeout: Duration,
        need: Need,
        now: Duration,
    ) -> Self {
        let mut log = Self {
            agents,
            clock_rate: clock_rate.max(1),
            timeout,
            need,
            turn: Turn::Search,
            has_viewers: false,
            unasked: VecDeque::new(),
            first: 0,
            candidates: Vec::new(),
            unreachable: BTreeSet::new(),
            responsive: BTreeSet::new(),
            repeating: HashSet::new(),
            reading: None,
            failures: 0,
            rests: 0,
            searches: 0,
            probes: 0,
            probing_since: now,
            progress: now,
        };

        log.search();
        log
    }

    /// Updates the description of the missing frames.
    pub(crate) fn needs(&mut self, need: Need, now: Duration) {
        let before = std::mem::replace(&mut self.need, need);
        if before.filling != self.need.filling {
            self.reading = None;
            self.progress = now;
            self.searches = 0;
            // Fetch the frame indexes again. The new gap may lie in a piece of the recording that
            // was already checked for the old gap.
            self.candidates
                .iter_mut()
                .for_each(|known| (known.probed, known.tries, known.behind) = (false, 0, None));
            self.search();
        } else if self.need.waits
            && !before.waits
            && now.saturating_sub(self.progress) >= OVER_AFTER
        {
            // The camera is back, possibly on another node, so query all agents next.
            self.searches = 0;
            self.rests = RESTS_PER_SEARCH - 1;
        }
    }

    pub(crate) fn next(&mut self, now: Duration) -> Request {
        loop {
            match (self.turn, &mut self.reading) {
                (Turn::Search, reading) => {
                    let may_probe = match reading {
                        // Finish reading the current recording before fetching the frame indexes of
                        // others, unless its download has stalled.
                        Some(reading) => reading.has_ended || reading.hangs,
                        // Refresh the list of recordings first. A segment that has just started is
                        // closer to the missing frames than those left over from the last search.
                        None => self.unasked.front() != Some(&self.first),
                    };
                    if self.probes == 0 {
                        self.probing_since = now;
                    }

                    if may_probe
                        && self.probes < MAX_PROBES
                        && now.saturating_sub(self.probing_since) < self.timeout
                        && let Some(candidate) = self.nearest()
                    {
                        candidate.probed = true;
                        let ask = Request::Probe(candidate.agent, candidate.piece.clone());
                        self.probes += 1;
                        return ask;
                    }
                    if let Some(agent) = self.unasked.pop_front() {
                        return Request::List(agent);
                    }

                    self.turn = if self.enter_behind_hole(now) {
                        Turn::Read
                    } else {
                        Turn::Rest
                    };
                }
                (Turn::Read, Some(reading)) => {
                    let entry = (!std::mem::replace(&mut reading.entry_reported, true))
                        .then_some(reading.entry);
                    return Request::Read(reading.cursor.clone(), entry);
                }
                (Turn::Read, None) => self.search(),
                (Turn::Rest, _) => {
                    self.rests += 1;
                    self.turn = Turn::Read;
                    if self.rests.is_multiple_of(RESTS_PER_SEARCH) {
                        self.search();
                    }
                    return Request::Rest;
                }
            }
        }
    }

    /// Returns the capture time of the last frame before the gap.
    pub(crate) fn place(&self) -> Duration {
        self.need
            .tail
            .last()
            .map_or(Duration::ZERO, |last| last.wall)
    }

    /// Returns whether a recording is being read. If so, `Request::Rest` means that the end of that
    /// recording was reached.
    pub(crate) const fn is_reading(&self) -> bool {
        self.reading.is_some()
    }

    /// Returns whether no agent has listed any recording.
    pub(crate) fn knows_none(&self) -> bool {
        self.candidates.is_empty()
    }

    /// Returns whether there is definitely no recording: all agents were queried, none listed any,
    /// and no node was unreachable.
    pub(crate) fn is_sure_of_none(&self, now: Duration) -> bool {
        self.knows_none()
            && self.unreachable.is_empty()
            && self.searches.is_power_of_two()
            && now.saturating_sub(self.progress) >= OVER_AFTER
    }

    /// Starts a new search of the recordings. The agent that had the recording is queried in every
    /// search, and the other agents at exponentially growing intervals.
    fn search(&mut self) {
        self.searches += 1;
        let known_agent = || self.candidates.first().map(|known| known.agent);
        self.first = self
            .reading
            .as_ref()
            .map(|reading| reading.cursor.agent)
            .or_else(known_agent)
            .unwrap_or(0);

        let all = (0..self.agents).map(|agent| (agent + self.first) % self.agents);
        if self.searches.is_power_of_two() {
            self.unasked = all.collect();
            self.unreachable = BTreeSet::new();
            self.responsive = BTreeSet::new();
        } else {
            self.unasked = all.take(1).collect();
        }
        self.probe_again();
    }

    /// Marks pieces of recordings so that their frame index is fetched again. This applies if the
    /// last fetch failed, if the piece may have grown, or if the fetch was for a different
    /// position.
    fn probe_again(&mut self) {
        self.turn = Turn::Search;
        self.probes = 0;
        let sought = self.need.tail.last().copied();
        let agents = self.agents;
        let may_have_it = |known: &&mut Candidate| {
            let is_unseen = known.tries >= agents;
            is_unseen
                || known.piece.end.is_none()
                || known.behind.is_some() && known.sought != sought
        };
        for known in self.candidates.iter_mut().filter(may_have_it) {
            known.probed = false;
            known.tries = 0;
            known.behind = None;
        }
    }

    /// Returns the piece of a recording that is closest in time to the last delivered frame, among
    /// those whose frame index has not been fetched yet.
    fn nearest(&mut self) -> Option<&mut Candidate> {
        let last = self.need.tail.last()?.wall;
        let successor = self.successor().map(|successor| successor.piece.start);
        let reading = self.reading.as_ref().map(|reading| &reading.cursor.piece);
        let open = self.candidates.iter_mut().filter(|known| {
            let may_follow = reading.is_none_or(|piece| match known.piece.node == piece.node {
                true => !known.piece.is_same_run(piece) && successor == Some(known.piece.start),
                // A piece of a recording cannot continue the piece that is being read if it ended
                // before that piece began.
                false => known.piece.end.is_none_or(|end| {
                    known.piece.to_local_time(end) > piece.to_local_time(piece.start)
                }),
            });
            !known.probed && may_follow
        });

        open.min_by_key(|known| {
            (
                known.piece.distance(last),
                std::cmp::Reverse(known.piece.start),
            )
        })
    }

    /// Returns the next non-empty run (uninterrupted recording) on the node that is being read. A
    /// node makes only one recording of a camera at a time, so a later run proves that the current
    /// run has ended.
    fn successor(&self) -> Option<&Candidate> {
        let piece = &self.reading.as_ref()?.cursor.piece;
        let later = self.candidates.iter().filter(|known| {
            let is_empty = known.probed && known.behind.is_none() && known.piece.end.is_some();
            known.piece.node == piece.node
                && known.piece.start > piece.start
                && !known.piece.is_same_run(piece)
                && !is_empty
        });
        later.min_by_key(|known| known.piece.start)
    }

    /// Merges an agent's list of recordings. `asked` and `came` are the local times of the request
    /// and the response.
    pub(crate) fn listed(
        &mut self,
        agent: usize,
        view: &RecordingsView,
        asked: Duration,
        came: Duration,
    ) {
        self.unreachable.extend(
            view.unanswered
                .iter()
                .map(|unanswered| unanswered.node.clone()),
        );

        let pieces = Piece::all(view, asked, came);
        let responsive: BTreeSet<NodeId> = pieces.iter().map(|piece| piece.node.clone()).collect();
        let mut before = std::mem::take(&mut self.candidates);
        let places: Vec<Option<usize>> = {
            let ids: BTreeMap<_, usize> = before
                .iter()
                .enumerate()
                .map(|(at, known)| (known.piece.id(), at))
                .collect();
            pieces
                .iter()
                .map(|piece| ids.get(&piece.id()).copied())
                .collect()
        };

        let new = |piece| Candidate {
            agent,
            piece,
            tries: 0,
            waits: false,
            probed: false,
            behind: None,
            sought: None,
        };
        self.candidates = pieces.into_iter().map(new).collect();

        for (candidate, place) in self.candidates.iter_mut().zip(places) {
            if let Some(known) = place.and_then(|place| before.get_mut(place)) {
                std::mem::swap(&mut known.piece, &mut candidate.piece);
                std::mem::swap(known, candidate);
            }
        }

        // Forget the pieces of recordings that a responding node no longer lists. They were deleted
        // or are far from the missing frames.
        before.retain(|known| !responsive.contains(&known.piece.node));
        self.candidates.append(&mut before);
        self.responsive.extend(responsive);
    }

    /// Handles the frame index of a piece of a recording. If the index contains the last delivered
    /// frames, reading of that piece starts. `written` is a time, by the node's clock, at which
    /// the last frame of the index had been written.
    pub(crate) fn on_index(
        &mut self,
        agent: usize,
        piece: &Piece,
        seen: &[PieceFrame],
        written: Duration,
    ) {
        let tail = &self.need.tail;
        let Some(last) = tail.last() else { return };
        let ours: Vec<FrameSignature> = tail.iter().map(DeliveredFrame::mark).collect();
        let theirs: Vec<FrameSignature> = seen.iter().map(|seen| seen.mark).collect();
        let by_clock = seen
            .iter()
            .min_by_key(|seen| piece.to_local_time(seen.wall).abs_diff(last.wall));
        let rate = f64::from(self.clock_rate);
        let zero = timestamp_offset(tail.iter().map(|known| (known.time, known.wall)), rate);
        let at = |wall: Duration| zero + (wall.as_secs_f64() * rate) as i64;
        // Without this correction, a looping video would match in the wrong loop, or not at all.
        let lead = piece.ahead.map_or(Duration::ZERO, |_| lead(seen, written));
        let expected = by_clock.map_or(0, |seen| {
            at(piece.to_local_time(seen.wall).saturating_sub(lead)) - seen.mark.time
        });
        let clocks = Clocks {
            expected,
            within: i64::from(self.clock_rate),
        };
        let rounding = i64::from(self.clock_rate / ROUNDING).max(1);

        if self.repeating.len() > MAX_REPEATING {
            self.repeating.clear();
        }
        self.repeating.extend(
            repeating(theirs.iter().map(|mark| mark.hash))
                .into_iter()
                .chain(self.need.repeating.iter().copied()),
        );

        let found = offset(&ours, &theirs, clocks, rounding)
            .filter(|found| clocks.agree(*found))
            .or_else(|| {
                // If the frames match at a position that contradicts their capture times, accept
                // the match only if frames with unique content confirm it.
                let once = |marks: &[FrameSignature]| -> Vec<FrameSignature> {
                    marks
                        .iter()
                        .filter(|mark| !self.repeating.contains(&mark.hash))
                        .copied()
                        .collect()
                };
                offset(&once(&ours), &once(&theirs), clocks, rounding)
            });

        let found = found
            .and_then(|found| Overlap::find(seen, tail, &self.repeating, found.ticks, rounding));
        // A camera that loops a clip has identical frames in old pieces of the recording. If the
        // machines' clocks agree, reject a match whose capture time is too old.
        let found = found.filter(|overlap| {
            seen[overlap.recorded].wall + 2 * DRIFT >= tail[overlap.delivered].wall
                || !self.clocks_agree()
        });
        let Some(overlap) = found else {
            let there = piece.to_node_time(last.wall);
            // If this piece's run (uninterrupted recording) began after the run that is being read,
            // all its frames are new. That holds even if the timestamps of the two runs overlap.
            let precedes = |reading: &Reading| {
                let before = &reading.cursor.piece;
                !before.is_same_run(piece)
                    && self.run_start(before) < self.run_start(piece)
                    && (before.node == piece.node || last.wall < self.run_start(piece) + DRIFT)
            };
            let is_new = there < piece.start || self.reading.as_ref().is_some_and(precedes);
            let after = if is_new {
                Duration::ZERO
            } else {
                there + DRIFT
            };
            let behind = seen
                .iter()
                .position(|seen| seen.keyframe && seen.wall > after);
            let behind = behind.map(|at| (Cursor::new(agent, piece, seen, at, at), seen[at]));
            let sought = Some(*last);

            if let Some(candidate) = self
                .candidates
                .iter_mut()
                .find(|known| known.piece.is_same(piece))
            {
                candidate.behind = behind;
                candidate.sought = sought;
            }
            return;
        };

        if self.reading.is_some() && !overlap.continues(seen, tail) {
            return;
        }

        let at = overlap.recorded;
        let wall = tail[overlap.delivered].wall;
        let begin = match self.need.fresh_decoder {
            true => seen[..=at]
                .iter()
                .rposition(|seen| seen.keyframe)
                .unwrap_or(0),
            // Start two frames earlier, so that a missing frame directly after the last delivered
            // frame is detected.
            false => at.saturating_sub(2),
        };
        let clock_ahead = seen[at].wall.as_millis() as i64 - wall.as_millis() as i64;
        let entry = Entry {
            filling: self.need.filling,
            offset: overlap.offset,
            by_clock: false,
            after_hole: false,
            clock_ahead,
        };

        let last = (seen[at].mark.time, seen[at].wall);
        self.enter(
            Cursor::new(agent, piece, seen, begin, at + 1),
            entry,
            Some(last),
        );
    }

    /// Returns whether this machine's clock agrees with those of all recording nodes. Always false
    /// when resuming from a checkpoint, whose clock is unknown.
    fn clocks_agree(&self) -> bool {
        let agrees = |ahead: i64| Duration::from_millis(ahead.unsigned_abs()) < DRIFT;
        !self.need.fresh_decoder
            && self
                .candidates
                .iter()
                .all(|known| known.piece.ahead.is_some_and(agrees))
    }

    /// Returns the start of the run (uninterrupted recording) that the piece belongs to, by this
    /// machine's clock. Only listed pieces are considered.
    fn run_start(&self, piece: &Piece) -> Duration {
        let of_run = self
            .candidates
            .iter()
            .map(|known| &known.piece)
            .filter(|known| known.is_same_run(piece));
        piece.to_local_time(
            of_run
                .map(|known| known.start)
                .fold(piece.start, Duration::min),
        )
    }

    fn enter(&mut self, cursor: Cursor, entry: Entry, last: Option<(i64, Duration)>) {
        self.reading = Some(Reading::new(cursor, entry, last));
        self.turn = Turn::Read;
        self.rests = 0;
        self.searches = 0;
        self.failures = 0;

        // The recording that is read now may be on a node with a different clock. That can change
        // which frames count as being after the gap, so the frame indexes of the other pieces must
        // be fetched again.
        self.candidates
            .iter_mut()
            .for_each(|known| known.sought = None);
    }

    /// Skips a gap that no recording can fill, by starting to read the next segment file or time
    /// span after the gap. Returns whether reading started.
    fn enter_behind_hole(&mut self, now: Duration) -> bool {
        let before = self.reading.as_ref();
        if before.is_some_and(|reading| !reading.has_ended) {
            return false;
        }

        let open = self.candidates.iter().filter(|known| {
            before.is_none_or(|reading| !reading.cursor.piece.is_same_run(&known.piece))
        });
        let next = open.filter_map(|known| known.behind.as_ref());
        let next = next.min_by_key(|(cursor, first)| cursor.piece.to_local_time(first.wall));
        let Some((cursor, first)) = next else {
            return false;
        };

        let before = before.filter(|reading| reading.cursor.piece.node == cursor.piece.node);
        let is_short = cursor.piece.to_local_time(first.wall) <= self.place() + FAILOVER_TIME;
        // A piece of a recording may contain the missing frames if no agent could provide its frame
        // index. That index will be requested again.
        let is_unseen = |known: &Candidate| {
            known.tries >= self.agents && known.piece.start < cursor.piece.start
        };
        let timeout = match before {
            // The same node has started a later recording, so the missing frames will not appear
            // and there is no need to wait.
            Some(_) if !self.candidates.iter().any(is_unseen) => Duration::ZERO,
            Some(_) => OVER_AFTER,
            None if is_short
                || self.has_viewers
                || self.unreachable.is_subset(&self.responsive) =>
            {
                OVER_AFTER
            }
            None => self.timeout,
        };

        if now.saturating_sub(self.progress) < timeout {
            return false;
        }
        let clock_ahead = match (
            before.map(|reading| reading.entry.clock_ahead),
            cursor.piece.ahead,
        ) {
            // Prefer a known clock offset (the one that the node reported, or zero) if the observed
            // offset is close to it. The capture times in the previous recording followed the
            // camera's clock, whereas live frames use this machine's or the node's clock.
            (Some(seen), Some(reported)) => {
                let nearest = if seen.abs_diff(reported) < seen.unsigned_abs() {
                    reported
                } else {
                    0
                };
                if seen.abs_diff(nearest) <= DRIFT.as_millis() as u64 {
                    nearest
                } else {
                    seen
                }
            }
            (seen, reported) => seen.or(reported).unwrap_or(0),
        };

        let rate = f64::from(self.clock_rate);
        // The camera's timestamps may have continued from the previous run (uninterrupted
        // recording) into this one.
        let counted_on = before.and_then(|reading| {
            let (ticks, wall) = reading.last?;
            let by_camera = (first.mark.time - ticks) as f64 / rate;
            let by_clock = first.wall.saturating_sub(wall).as_secs_f64();
            let agree = (by_camera - by_clock).abs() <= CLOCK_TOLERANCE_S + by_clock / 2.0;
            (by_camera > 0.0 && agree).then_some(reading.entry.offset)
        });
        let offset = counted_on.unwrap_or_else(|| {
            let zero = timestamp_offset(
                self.need.tail.iter().map(|known| (known.time, known.wall)),
                rate,
            );
            let time = zero + (shifted(first.wall, -clock_ahead).as_secs_f64() * rate) as i64;

            // Ignore delivered frames whose timestamps are implausibly far ahead. Some cameras
            // occasionally send a timestamp that is hours off.
            let is_sane = |known: &&DeliveredFrame| {
                known.time <= time + i64::from(self.clock_rate) * DRIFT.as_secs() as i64 * 2
            };
            let last = self
                .need
                .tail
                .iter()
                .filter(is_sane)
                .map(|known| known.time)
                .max();

            time.max(last.map_or(i64::MIN, |last| last + 1)) - first.mark.time
        });

        let by_clock = counted_on.is_none();
        let entry = Entry {
            filling: self.need.filling,
            offset,
            by_clock,
            after_hole: true,
            clock_ahead,
        };
        let cursor = cursor.clone();
        self.enter(cursor, entry, None);
        true
    }

    /// Records a new frame that was read from the recording.
    pub(crate) fn passed(&mut self, mark: FrameSignature, wall: Duration) {
        let Some(reading) = &mut self.reading else {
            return;
        };
        reading.passed(mark, wall);

        let time = mark.time + reading.entry.offset;
        let tail = &mut self.need.tail;
        tail.push(DeliveredFrame {
            hash: mark.hash,
            time,
            wall: shifted(wall, -reading.entry.clock_ahead),
        });
        tail.drain(..tail.len().saturating_sub(TAIL));
    }

    /// Records a complete or partial download. Reading continues at `cursor`.
    pub(crate) fn read(&mut self, cursor: Cursor, now: Duration, is_whole: bool) {
        let Some(reading) = &mut self.reading else {
            return;
        };
        let has_frames = reading.answered(cursor, is_whole);
        if has_frames {
            self.rests = 0;
            self.searches = 0;
            self.progress = now;
        }

        if !is_whole {
            return;
        }
        self.failures = 0;

        match has_frames {
            true if reading.is_caught_up() => self.turn = Turn::Rest,
            true => {}
            false if self.successor().is_some() => self.probe_again(),
            false => self.turn = Turn::Rest,
        }
    }

    /// Records a failed request and moves on to the next agent.
    ///
    /// Returns true if no agent could provide the requested frame index and at least one agent was
    /// busy. The caller should then pause before retrying.
    pub(crate) fn failed(&mut self, ask: &Request, failure: ReadFailure) -> bool {
        let is_busy = failure == ReadFailure::Busy;
        match (ask, &mut self.reading) {
            (Request::List(agent), _) => {
                let next = (agent + 1) % self.agents;
                if self.unasked.is_empty() && next != self.first {
                    self.unasked.push_back(next);
                }
            }
            (Request::Probe(agent, piece), _) => {
                if let Some(known) = self
                    .candidates
                    .iter_mut()
                    .find(|known| known.piece.is_same(piece))
                {
                    known.tries += 1;
                    known.waits |= is_busy;
                    (known.agent, known.probed) =
                        ((agent + 1) % self.agents, known.tries >= self.agents);
                    if known.probed && std::mem::take(&mut known.waits) {
                        self.probes = self.probes.saturating_sub(known.tries);
                        known.probed = false;
                        known.tries = 0;
                        return true;
                    }
                }
            }
            (Request::Read(..), Some(reading)) => {
                reading.failed(failure, self.agents);
                self.failures += 1;
                if failure == ReadFailure::Slow {
                    // The camera may have moved to another node. Query only one agent, because each
                    // could time out.
                    self.search();
                    self.unasked.truncate(1);
                } else if self.failures.is_multiple_of(self.agents) {
                    self.turn = Turn::Rest;
                    // Search the recordings again after the next pause, unless the request failed
                    // only because the agents were busy.
                    self.rests = if is_busy { 0 } else { RESTS_PER_SEARCH - 1 };
                }
            }
            _ => {}
        }

        false
    }
}

#[cfg(test)]
mod tests;
