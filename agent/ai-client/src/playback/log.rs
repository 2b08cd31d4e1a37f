//! What is read next, and through which agent. Pure.
//!
//! ```text
//!   Search   agents are asked for what there is, and every piece of it is looked into, until one has frames in common with
//!     |      those handed over last; where none has, the next one behind the hole is taken
//!   Read     from there on to the end of the run, and again while it grows
//!     |
//!   Rest     there is nothing more for now; at times it is searched again, since it may go on elsewhere
//! ```
//! Run, segment and place in the file say what follows what. A clock says which pieces are looked into, and what lies behind a
//! hole, where no piece has anything in common.

mod reading;

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::time::Duration;

use mtxfleet_wire::{NodeId, RecordingsView};

use super::piece::{Cursor, Piece, PieceFrame};
use crate::resume::alignment::{Clocks, Mark, offset};
use crate::resume::{Entry, HandedOver, Need, ROUNDING, TAIL, repeating, shifted, zero};
use reading::Reading;

/// Rests before it is searched again: half a second.
const RESTS: u32 = 4;

/// Pieces that one search looks into, the nearest first: a quarter of an hour, as a rule. An archive may have tens of thousands.
const LOOKS: usize = 32;

/// Without a frame for so long, another node's recording is taken for what follows: a part that is late would be there.
const OVER_AFTER: Duration = Duration::from_secs(1);

/// Pictures that are remembered for having come more than once.
const MOST_REPEATING: usize = 1 << 16;

/// A camera whose node dies is at another one by then. Who read it live lacks nothing that the dead one had written.
const CHANGES_WITHIN: Duration = Duration::from_secs(3);

/// Times of a run go with the camera's clock. Where that is off by more, MediaMTX begins another run.
const DRIFT: Duration = Duration::from_secs(5);

/// A camera that was not pulled anew counts its time on from run to run, which may be off by this from the node's clock, and by half.
const CLOCKS_APART: f64 = 2.0 * DRIFT.as_secs() as f64;

/// Why something was not answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadFailure {
    /// The agent has no room just now.
    Busy,
    /// The agent could not be reached, or broke off.
    Way,
    /// No answer came: the agent hangs, or the node whose recording it is.
    Slow,
    /// It says that it cannot give this, or that this is there no more.
    Recording,
    Gone,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ask {
    /// What there is, from this agent.
    List(usize),
    /// The frames of a piece, from this agent.
    Look(usize, Piece),
    /// What follows; the entry comes once for each place that is entered.
    Read(Cursor, Option<Entry>),
    /// There is nothing more for now.
    Rest,
}

/// A piece that may have what is needed.
#[derive(Debug)]
struct Candidate {
    agent: usize,
    piece: Piece,
    /// Agents that were asked for its frames.
    tries: usize,
    /// One of them had no room for that.
    waits: bool,
    looked: bool,
    /// Where it would be entered behind a hole, and the frame that was sought when this was found.
    behind: Option<(Cursor, PieceFrame)>,
    sought: Option<HandedOver>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    Search,
    Read,
    Rest,
}

#[derive(Debug)]
pub(crate) struct Log {
    agents: usize,
    clock_rate: u32,
    /// How long nodes that do not answer are waited for before what lies behind a hole is read.
    patience: Duration,
    need: Need,
    turn: Turn,
    unasked: VecDeque<usize>,
    /// The agent that this search asked first.
    first: usize,
    candidates: Vec<Candidate>,
    /// Nodes that one agent does not reach, and those whose recordings some agent has told, in this search.
    silent: BTreeSet<NodeId>,
    heard: BTreeSet<NodeId>,
    /// Pictures that came more than once, as of a scene that stands still.
    repeating: HashSet<u64>,
    reading: Option<Reading>,
    failures: usize,
    rests: u32,
    /// Since a frame last came, or live frames began to wait.
    searches: u32,
    /// In this search, and since when.
    looks: usize,
    looking: Duration,
    /// When a frame last came.
    progress: Duration,
}

impl Log {
    pub(crate) fn new(agents: usize, clock_rate: u32, patience: Duration, need: Need, now: Duration) -> Self {
        let mut log = Self {
            agents,
            clock_rate: clock_rate.max(1),
            patience,
            need,
            turn: Turn::Search,
            unasked: VecDeque::new(),
            first: 0,
            candidates: Vec::new(),
            silent: BTreeSet::new(),
            heard: BTreeSet::new(),
            repeating: HashSet::new(),
            reading: None,
            failures: 0,
            rests: 0,
            searches: 0,
            looks: 0,
            looking: now,
            progress: now,
        };
        log.search();
        log
    }

    /// What is needed by now.
    pub(crate) fn needs(&mut self, need: Need, now: Duration) {
        let before = std::mem::replace(&mut self.need, need);
        if before.filling != self.need.filling {
            (self.reading, self.progress, self.searches) = (None, now, 0);
            // The new place may lie in a piece that was looked into for the old one.
            self.candidates.iter_mut().for_each(|known| (known.looked, known.tries, known.behind) = (false, 0, None));
            self.search();
        } else if self.need.waits && !before.waits && now.saturating_sub(self.progress) >= OVER_AFTER {
            // The camera is back, maybe elsewhere: everybody is asked next.
            (self.searches, self.rests) = (0, RESTS - 1);
        }
    }

    pub(crate) fn next(&mut self, now: Duration) -> Ask {
        loop {
            match (self.turn, &mut self.reading) {
                (Turn::Search, reading) => {
                    let may_look = match reading {
                        // What is read is read to its end first, unless that hangs.
                        Some(reading) => reading.has_ended || reading.hangs,
                        // A piece that has begun since the last list is nearer than those that there was no time for.
                        None => self.unasked.front() != Some(&self.first),
                    };
                    if self.looks == 0 {
                        self.looking = now;
                    }
                    if may_look
                        && self.looks < LOOKS
                        && now.saturating_sub(self.looking) < self.patience
                        && let Some(candidate) = self.nearest()
                    {
                        candidate.looked = true;
                        let ask = Ask::Look(candidate.agent, candidate.piece.clone());
                        self.looks += 1;
                        return ask;
                    }
                    if let Some(agent) = self.unasked.pop_front() {
                        return Ask::List(agent);
                    }
                    self.turn = if self.enter_behind_hole(now) { Turn::Read } else { Turn::Rest };
                }
                (Turn::Read, Some(reading)) => {
                    let entry = (!std::mem::replace(&mut reading.told, true)).then_some(reading.entry);
                    return Ask::Read(reading.cursor.clone(), entry);
                }
                (Turn::Read, None) => self.search(),
                (Turn::Rest, _) => {
                    self.rests += 1;
                    self.turn = Turn::Read;
                    if self.rests.is_multiple_of(RESTS) {
                        self.search();
                    }
                    return Ask::Rest;
                }
            }
        }
    }

    /// By the clocks, when the frame was taken that the next one is to follow.
    pub(crate) fn place(&self) -> Duration {
        self.need.tail.last().map_or(Duration::ZERO, |last| last.wall)
    }

    /// Whether something is read: then a rest means that it has no more.
    pub(crate) const fn is_reading(&self) -> bool {
        self.reading.is_some()
    }

    /// No agent knows of any recording.
    pub(crate) fn knows_none(&self) -> bool {
        self.candidates.is_empty()
    }

    /// Nor of a node that may have one, and all were asked.
    pub(crate) fn is_sure_of_none(&self, now: Duration) -> bool {
        self.knows_none()
            && self.silent.is_empty()
            && self.searches.is_power_of_two()
            && now.saturating_sub(self.progress) >= OVER_AFTER
    }

    /// Asks anew: the agent that had it each time, and the others ever more seldom.
    fn search(&mut self) {
        self.searches += 1;
        let told = || self.candidates.first().map(|known| known.agent);
        self.first = self.reading.as_ref().map(|reading| reading.cursor.agent).or_else(told).unwrap_or(0);
        let all = (0..self.agents).map(|agent| (agent + self.first) % self.agents);
        if self.searches.is_power_of_two() {
            self.unasked = all.collect();
            (self.silent, self.heard) = (BTreeSet::new(), BTreeSet::new());
        } else {
            self.unasked = all.take(1).collect();
        }
        self.look_again();
    }

    /// What is written yet may have more by now, and what lies behind another place may have the next one.
    fn look_again(&mut self) {
        (self.turn, self.looks) = (Turn::Search, 0);
        let sought = self.need.tail.last().copied();
        let agents = self.agents;
        let may_have_it = |known: &&mut Candidate| {
            let is_unseen = known.tries >= agents;
            is_unseen || known.piece.end.is_none() || known.behind.is_some() && known.sought != sought
        };
        for known in self.candidates.iter_mut().filter(may_have_it) {
            (known.looked, known.tries, known.behind) = (false, 0, None);
        }
    }

    /// The next piece to look into: by the clocks, the one that is nearest to the frame handed over last.
    fn nearest(&mut self) -> Option<&mut Candidate> {
        let last = self.need.tail.last()?.wall;
        let successor = self.successor().map(|successor| successor.piece.start);
        let reading = self.reading.as_ref().map(|reading| &reading.cursor.piece);
        let open = self.candidates.iter_mut().filter(|known| {
            let may_follow = reading.is_none_or(|piece| match known.piece.node == piece.node {
                true => !known.piece.is_same_run(piece) && successor == Some(known.piece.start),
                // What had ended before this one began has nothing that follows.
                false => known.piece.end.is_none_or(|end| known.piece.here(end) > piece.here(piece.start)),
            });
            !known.looked && may_follow
        });
        open.min_by_key(|known| (known.piece.distance(last), std::cmp::Reverse(known.piece.start)))
    }

    /// The next run of the node whose recording is read, but for those without a frame. A node records a camera once at a
    /// time: where there is one, what came before is over.
    fn successor(&self) -> Option<&Candidate> {
        let piece = &self.reading.as_ref()?.cursor.piece;
        let later = self.candidates.iter().filter(|known| {
            let is_empty = known.looked && known.behind.is_none() && known.piece.end.is_some();
            known.piece.node == piece.node
                && known.piece.start > piece.start
                && !known.piece.is_same_run(piece)
                && !is_empty
        });
        later.min_by_key(|known| known.piece.start)
    }

    /// What an agent has listed, which was asked at this time of this machine, and answered at that.
    pub(crate) fn listed(&mut self, agent: usize, view: &RecordingsView, asked: Duration, came: Duration) {
        self.silent.extend(view.unanswered.iter().map(|unanswered| unanswered.node.clone()));
        let pieces = Piece::all(view, asked, came);
        let heard: BTreeSet<NodeId> = pieces.iter().map(|piece| piece.node.clone()).collect();
        let mut before = std::mem::take(&mut self.candidates);
        let places: Vec<Option<usize>> = {
            let ids: BTreeMap<_, usize> = before.iter().enumerate().map(|(at, known)| (known.piece.id(), at)).collect();
            pieces.iter().map(|piece| ids.get(&piece.id()).copied()).collect()
        };
        let new = |piece| Candidate { agent, piece, tries: 0, waits: false, looked: false, behind: None, sought: None };
        self.candidates = pieces.into_iter().map(new).collect();
        for (candidate, place) in self.candidates.iter_mut().zip(places) {
            if let Some(known) = place.and_then(|place| before.get_mut(place)) {
                std::mem::swap(&mut known.piece, &mut candidate.piece);
                std::mem::swap(known, candidate);
            }
        }
        // What this view does not list of a node that answered is gone, or far away.
        before.retain(|known| !heard.contains(&known.piece.node));
        self.candidates.append(&mut before);
        self.heard.extend(heard);
    }

    /// The frames of a piece, as far as it has got.
    pub(crate) fn looked(&mut self, agent: usize, piece: &Piece, seen: &[PieceFrame]) {
        let tail = &self.need.tail;
        let Some(last) = tail.last() else { return };
        let ours: Vec<Mark> = tail.iter().map(HandedOver::mark).collect();
        let theirs: Vec<Mark> = seen.iter().map(|seen| seen.mark).collect();
        let by_clock = seen.iter().min_by_key(|seen| piece.here(seen.wall).abs_diff(last.wall));
        let rate = f64::from(self.clock_rate);
        let zero = zero(tail.iter().map(|known| (known.time, known.wall)), rate);
        let at = |wall: Duration| zero + (wall.as_secs_f64() * rate) as i64;
        let expected = by_clock.map_or(0, |seen| at(piece.here(seen.wall)) - seen.mark.time);
        let clocks = Clocks { expected, within: i64::from(self.clock_rate) };
        let rounding = i64::from(self.clock_rate / ROUNDING).max(1);
        if self.repeating.len() > MOST_REPEATING {
            self.repeating.clear();
        }
        self.repeating.extend(
            repeating(theirs.iter().map(|mark| mark.hash)).into_iter().chain(self.need.repeating.iter().copied()),
        );
        let found = offset(&ours, &theirs, clocks, rounding).filter(|found| clocks.agree(*found)).or_else(|| {
            // Against the clocks only pictures count that came once in all that is known.
            let once = |marks: &[Mark]| -> Vec<Mark> {
                marks.iter().filter(|mark| !self.repeating.contains(&mark.hash)).copied().collect()
            };
            offset(&once(&ours), &once(&theirs), clocks, rounding)
        });
        let found = found.and_then(|found| {
            let same = |seen: &PieceFrame, known: &HandedOver| {
                known.hash == seen.mark.hash && (seen.mark.time + found.ticks).abs_diff(known.time) <= rounding as u64
            };
            let known = |seen: &PieceFrame| tail.iter().rev().find(|known| same(seen, known));
            seen.iter().enumerate().rev().find_map(|(at, seen)| Some((at, found.ticks, known(seen)?.wall)))
        });
        // A camera that plays a clip again and again has the same frames in old pieces. Where clocks agree they tell these apart.
        let found = found.filter(|(at, _, wall)| seen[*at].wall + 2 * DRIFT >= *wall || !self.clocks_agree());
        let Some((at, ticks, wall)) = found else {
            let there = piece.there(last.wall);
            // Of a run that began behind the one that is read, whose times may have passed its beginning, all is new.
            let precedes = |reading: &Reading| {
                let before = &reading.cursor.piece;
                !before.is_same_run(piece)
                    && self.run_start(before) < self.run_start(piece)
                    && (before.node == piece.node || last.wall < self.run_start(piece) + DRIFT)
            };
            let is_new = there < piece.start || self.reading.as_ref().is_some_and(precedes);
            let after = if is_new { Duration::ZERO } else { there + DRIFT };
            let behind = seen.iter().position(|seen| seen.keyframe && seen.wall > after);
            let behind = behind.map(|at| (Cursor::new(agent, piece, seen, at, at), seen[at]));
            let sought = Some(*last);
            if let Some(candidate) = self.candidates.iter_mut().find(|known| known.piece.is_same(piece)) {
                (candidate.behind, candidate.sought) = (behind, sought);
            }
            return;
        };
        if self.reading.is_some() && at + 1 == seen.len() {
            // It has got no further than the one that is read.
            return;
        }
        let begin = match self.need.fresh_decoder {
            true => seen[..=at].iter().rposition(|seen| seen.keyframe).unwrap_or(0),
            // So that a frame that is missing just behind the place is noticed.
            false => at.saturating_sub(2),
        };
        let clock_ahead = seen[at].wall.as_millis() as i64 - wall.as_millis() as i64;
        let entry =
            Entry { filling: self.need.filling, offset: ticks, by_clock: false, after_hole: false, clock_ahead };
        let last = (seen[at].mark.time, seen[at].wall);
        self.enter(Cursor::new(agent, piece, seen, begin, at + 1), entry, Some(last));
    }

    /// Those of this machine and of all nodes that have recordings. Of a checkpoint's nothing is known.
    fn clocks_agree(&self) -> bool {
        let agrees = |ahead: i64| Duration::from_millis(ahead.unsigned_abs()) < DRIFT;
        !self.need.fresh_decoder && self.candidates.iter().all(|known| known.piece.ahead.is_some_and(agrees))
    }

    /// When the run began that a piece is of, as far as it is listed, by this machine's clock.
    fn run_start(&self, piece: &Piece) -> Duration {
        let of_run = self.candidates.iter().map(|known| &known.piece).filter(|known| known.is_same_run(piece));
        piece.here(of_run.map(|known| known.start).fold(piece.start, Duration::min))
    }

    fn enter(&mut self, cursor: Cursor, entry: Entry, last: Option<(i64, Duration)>) {
        self.reading = Some(Reading::new(cursor, entry, last));
        (self.turn, self.rests, self.searches, self.failures) = (Turn::Read, 0, 0, 0);
        // By the clock of its node, other frames may lie behind it now.
        self.candidates.iter_mut().for_each(|known| known.sought = None);
    }

    /// Takes what follows by the clocks, once it is sure that nothing else does.
    fn enter_behind_hole(&mut self, now: Duration) -> bool {
        let before = self.reading.as_ref();
        if before.is_some_and(|reading| !reading.has_ended) {
            return false;
        }
        let open = self
            .candidates
            .iter()
            .filter(|known| before.is_none_or(|reading| !reading.cursor.piece.is_same_run(&known.piece)));
        let next = open.filter_map(|known| known.behind.as_ref());
        let next = next.min_by_key(|(cursor, first)| cursor.piece.here(first.wall));
        let Some((cursor, first)) = next else { return false };
        let before = before.filter(|reading| reading.cursor.piece.node == cursor.piece.node);
        let is_short = cursor.piece.here(first.wall) <= self.place() + CHANGES_WITHIN;
        // What no agent could show may have what is needed, and is looked into again.
        let is_unseen = |known: &Candidate| known.tries >= self.agents && known.piece.start < cursor.piece.start;
        let patience = match before {
            // It has its successor.
            Some(_) if !self.candidates.iter().any(is_unseen) => Duration::ZERO,
            Some(_) => OVER_AFTER,
            None if is_short || self.silent.is_subset(&self.heard) => OVER_AFTER,
            None => self.patience,
        };
        if now.saturating_sub(self.progress) < patience {
            return false;
        }
        let clock_ahead = match (before.map(|reading| reading.entry.clock_ahead), cursor.piece.ahead) {
            // Times of the run before went with the camera's clock; those of live frames are by this machine's, or by the node's.
            (Some(seen), Some(told)) => {
                let nearest = if seen.abs_diff(told) < seen.unsigned_abs() { told } else { 0 };
                if seen.abs_diff(nearest) <= DRIFT.as_millis() as u64 { nearest } else { seen }
            }
            (seen, told) => seen.or(told).unwrap_or(0),
        };
        let rate = f64::from(self.clock_rate);
        // The camera may have counted on.
        let counted_on = before.and_then(|reading| {
            let (ticks, wall) = reading.last?;
            let by_camera = (first.mark.time - ticks) as f64 / rate;
            let by_clock = first.wall.saturating_sub(wall).as_secs_f64();
            let agree = (by_camera - by_clock).abs() <= CLOCKS_APART + by_clock / 2.0;
            (by_camera > 0.0 && agree).then_some(reading.entry.offset)
        });
        let offset = counted_on.unwrap_or_else(|| {
            let zero = zero(self.need.tail.iter().map(|known| (known.time, known.wall)), rate);
            let time = zero + (shifted(first.wall, -clock_ahead).as_secs_f64() * rate) as i64;
            // Some stamps are hours off.
            let is_sane =
                |known: &&HandedOver| known.time <= time + i64::from(self.clock_rate) * DRIFT.as_secs() as i64 * 2;
            let last = self.need.tail.iter().filter(is_sane).map(|known| known.time).max();
            time.max(last.map_or(i64::MIN, |last| last + 1)) - first.mark.time
        });
        let by_clock = counted_on.is_none();
        let entry = Entry { filling: self.need.filling, offset, by_clock, after_hole: true, clock_ahead };
        let cursor = cursor.clone();
        self.enter(cursor, entry, None);
        true
    }

    /// A frame came that lies behind the place.
    pub(crate) fn passed(&mut self, mark: Mark, wall: Duration) {
        let Some(reading) = &mut self.reading else { return };
        reading.passed(mark, wall);
        let time = mark.time + reading.entry.offset;
        let tail = &mut self.need.tail;
        tail.push(HandedOver { hash: mark.hash, time, wall: shifted(wall, -reading.entry.clock_ahead) });
        tail.drain(..tail.len().saturating_sub(TAIL));
    }

    /// What was asked for has come, as a whole or in part; it is read on at `cursor`.
    pub(crate) fn read(&mut self, cursor: Cursor, now: Duration, is_whole: bool) {
        let Some(reading) = &mut self.reading else { return };
        let has_frames = reading.answered(cursor, is_whole);
        if has_frames {
            (self.rests, self.searches, self.progress) = (0, 0, now);
        }
        if !is_whole {
            return;
        }
        self.failures = 0;
        match has_frames {
            true if reading.is_level() => self.turn = Turn::Rest,
            true => {}
            false if self.successor().is_some() => self.look_again(),
            false => self.turn = Turn::Rest,
        }
    }

    /// What was asked last was not answered: another agent may reach what this one does not. True: nobody else shows this piece, which is
    /// asked for again after a pause.
    pub(crate) fn failed(&mut self, ask: &Ask, failure: ReadFailure) -> bool {
        let is_busy = failure == ReadFailure::Busy;
        match (ask, &mut self.reading) {
            (Ask::List(agent), _) => {
                let next = (agent + 1) % self.agents;
                if self.unasked.is_empty() && next != self.first {
                    self.unasked.push_back(next);
                }
            }
            (Ask::Look(agent, piece), _) => {
                if let Some(known) = self.candidates.iter_mut().find(|known| known.piece.is_same(piece)) {
                    known.tries += 1;
                    known.waits |= is_busy;
                    (known.agent, known.looked) = ((agent + 1) % self.agents, known.tries >= self.agents);
                    if known.looked && std::mem::take(&mut known.waits) {
                        self.looks = self.looks.saturating_sub(known.tries);
                        (known.looked, known.tries) = (false, 0);
                        return true;
                    }
                }
            }
            (Ask::Read(..), Some(reading)) => {
                reading.failed(failure, self.agents);
                self.failures += 1;
                if failure == ReadFailure::Slow {
                    // Its camera may be at another node by now. To ask every agent would take as long each time.
                    self.search();
                    self.unasked.truncate(1);
                } else if self.failures.is_multiple_of(self.agents) {
                    self.turn = Turn::Rest;
                    // It is searched next, unless there will be room.
                    self.rests = if is_busy { 0 } else { RESTS - 1 };
                }
            }
            _ => {}
        }
        false
    }
}

#[cfg(test)]
mod tests;
