//! Finds the point at which live frames continue from recorded frames. A gap is reported unless it
//! is certain that no frame is missing there.

use std::collections::HashMap;
use std::time::Duration;

use mtxfleet_stitch::arrival_jitter;

use super::alignment::{Clocks, FrameSignature, Offset, may_follow, offset, only_offset};
use super::cursor::ticks;
use super::{
    COMPARED, DeliveredFrame, Filling, HASH_HISTORY, Live, Located, Out, Splice, TAIL, Undecided,
    Waiting, steps, timestamp_offset,
};
use crate::discontinuity::{Discontinuity, DiscontinuityKind};

/// The number of frames with unique content that must match in order to align live frames whose
/// timestamps have a different origin. The capture times must also agree.
const MIN_UNIQUE_MATCHES: usize = 3;

/// The number of frames with unique content that must match in order to align live frames when the
/// capture times disagree.
const MIN_MATCHES_WITHOUT_CLOCKS: usize = 8;

/// A recorded frame that may match a live frame is held back until this many more recorded frames
/// have arrived. Without a limit, a static scene would hold the frame back forever.
const LOOK_AHEAD: usize = 16;

/// Live frames have overtaken the delivered frames once this many of them have later timestamps.
/// Fewer can result from B-frames or from bad timestamps.
const OVERTAKING_FRAMES: usize = 16;

/// When live frames are ordered by timestamp, up to one in this many may have an implausible
/// timestamp. With more, the timestamps are not trusted.
const OUTLIER_RATIO: usize = 4;

/// The tolerated clock difference when the capture times of live and recorded frames are compared.
/// The camera's arrival jitter is added to it.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

impl<T> Splice<T> {
    /// Resumes live delivery if the held-back live frames continue from the last delivered frame.
    /// Otherwise delivers the recorded frames that precede them.
    pub(super) fn join(&mut self) {
        let Some(filling) = &self.filling else { return };
        let waits = matches!(self.held.front(), Some(Waiting::Unit(_)));
        if waits && filling.gap.is_none() && filling.frames == 0 && !filling.restarted {
            // The stitch found no frames missing, so deliver the held-back live frames.
            return self.release();
        }

        if filling.is_aligned
            && let Some(older) = self.overtaken_at()
        {
            // The live frames passed the last delivered frame without matching it, so they never
            // will.
            self.held.drain(..older);
            self.given_before += older as u64;
            return self.skip_gap();
        }

        match self.live_offset() {
            Some(delta) => self.meet(delta),
            None if waits && filling.abandoned => match self.repeats() {
                Some(delta) => self.meet(delta),
                None => self.skip_gap(),
            },
            None => self.deliver_unmatched(),
        }
    }

    /// Iterates over the held live frames up to the next gap.
    fn waiting(&self) -> impl Iterator<Item = &Live<T>> {
        self.held.iter().map_while(|held| match held {
            Waiting::Unit(live) => Some(live),
            Waiting::Gap(_) => None,
        })
    }

    /// If the held live frames have overtaken the delivered frames, returns the index of the first
    /// one that is newer.
    fn overtaken_at(&self) -> Option<usize> {
        let newest = self.tail.iter().map(|known| known.time).max()?;
        let is_newer = |live: &Live<T>| live.time + self.shift > newest + self.rounding;
        let newer = self.waiting().filter(|live| is_newer(live)).count();

        self.waiting()
            .position(is_newer)
            .filter(|_| newer >= OVERTAKING_FRAMES)
    }

    /// Returns the offset from the held frames' timestamps to those of the delivered and recorded
    /// frames, if it is known.
    fn live_offset(&self) -> Option<i64> {
        self.waiting().next()?;
        let ahead = self
            .filling
            .iter()
            .flat_map(|filling| &filling.ahead)
            .map(|ahead| &ahead.known);
        let ours: Vec<FrameSignature> = self
            .tail
            .iter()
            .chain(ahead)
            .map(|known| known.mark())
            .collect();
        let mut times: HashMap<u64, Vec<i64>> = HashMap::new();

        ours.iter()
            .for_each(|mark| times.entry(mark.hash).or_default().push(mark.time));
        let common = self
            .waiting()
            .filter(|live| times.contains_key(&live.hash))
            .take(COMPARED);
        let theirs: Vec<FrameSignature> = common
            .map(|live| FrameSignature {
                hash: live.hash,
                time: live.time + self.shift,
            })
            .collect();

        // If the recorded and the live frames both use the camera's timestamps (modulo 2^32), one
        // frame with equal content and timestamp proves the offset. Any remaining difference is
        // rounding in the recording.
        let pairs = theirs
            .iter()
            .flat_map(|mark| times[&mark.hash].iter().map(move |time| time - mark.time));
        let same_clock = |delta: &i64| i64::from(*delta as i32).abs() <= self.rounding;
        if let Some(delta) = pairs.filter(same_clock).min_by_key(|delta| delta.abs()) {
            return Some(delta - i64::from(delta as i32));
        }

        // The timestamps of live frames can have a different origin only after a worker restart, or
        // after a switch between legs that the stitch could not align.
        let filling = self.filling.as_ref()?;
        let other_line = filling.restarted
            || filling.by_clock
            || filling
                .gap
                .is_some_and(|gap| gap.kind == DiscontinuityKind::UnprovenSwitch);
        if !other_line {
            return None;
        }

        let handed_over = timestamp_offset(
            self.tail.iter().map(|known| (known.time, known.wall)),
            self.clock_rate,
        );
        let jitter = arrival_jitter(self.arrivals.iter().copied(), self.clock_rate as u32);
        let by = |wall: fn(&Live<T>) -> Duration| {
            let live = self
                .waiting()
                .take(TAIL)
                .map(|live| (live.time + self.shift, wall(live)));
            let expected = handed_over - timestamp_offset(live, self.clock_rate);
            Clocks {
                expected,
                within: ticks(CLOCK_TOLERANCE + jitter, self.clock_rate),
            }
        };

        let agreed = |clocks| {
            only_offset(&ours, &theirs, clocks, self.rounding)
                .filter(|found| found.unique >= self.required_matches(MIN_UNIQUE_MATCHES))
        };
        let reported = by(|live| live.wall);

        // A checkpoint has so few frames that those of a static scene look unique. If the camera's
        // timestamps may have continued, read on until the recording confirms or refutes that.
        let has_short_history = filling.restarted && self.tail.len() < TAIL;
        let can_read_on = !filling.abandoned && !filling.by_clock;
        if has_short_history && can_read_on && may_follow(&ours, &theirs, reported) {
            return None;
        }

        let found =
            agreed(reported).or_else(|| filling.by_clock.then(|| agreed(by(|live| live.read)))?);
        found
            .or_else(|| self.against_clocks(&ours, &theirs, reported))
            .map(|found| found.ticks)
    }

    /// Returns how many frames must match to align the live frames with the recording. This is
    /// `many`, unless fewer live frames are held back before the next gap.
    ///
    /// The exception is needed because two gaps may be only one or two frames apart.
    fn required_matches(&self, many: usize) -> usize {
        let count = self.waiting().count();
        if count < self.held.len() {
            many.min(count)
        } else {
            many
        }
    }

    /// A fallback for [`Self::live_offset`] that needs less evidence and prevents duplicate frames.
    /// In a simple scene only keyframes are unique, so the search goes back through the tail.
    fn repeats(&self) -> Option<i64> {
        let last = (0..self.tail.len()).find_map(|behind| {
            let (unmatched, at) = self.extend_by_content(behind, self.repeated(behind)?);
            (unmatched == 0).then_some(at)
        })?;
        let live = self.waiting().nth(last)?;
        Some(self.tail.back()?.time - (live.time + self.shift))
    }

    /// Finds a delivered frame, which `behind` others followed, among the held ones by content
    /// alone. Its content must be unique, and all held frames before it must be repeats too.
    fn repeated(&self, behind: usize) -> Option<usize> {
        let known = self.tail.iter().nth_back(behind)?;
        let at = self.waiting().position(|live| live.hash == known.hash)?;

        let times = |hashes: &mut dyn Iterator<Item = u64>| {
            hashes.filter(|hash| *hash == known.hash).count()
        };
        let came_once = times(&mut self.hashes.iter().copied()) == 1
            && times(&mut self.waiting().map(|live| live.hash)) == 1;
        let mut earlier = self.waiting().take(at);
        (came_once && earlier.all(|live| self.hashes.contains(&live.hash))).then_some(at)
    }

    /// Finds a timestamp offset between recorded and live frames even though it contradicts their
    /// capture times.
    ///
    /// Only frames whose content is unique in the history of frame hashes are compared. That
    /// history must normally cover more time than the clocks differ by, because a looping scene
    /// would have repeated within that time. Once the recording has been read to its end, a history
    /// that has reached its maximum length is enough. If the recording is being read as it is
    /// written, a short history is enough.
    fn against_clocks(
        &self,
        ours: &[FrameSignature],
        theirs: &[FrameSignature],
        clocks: Clocks,
    ) -> Option<Offset> {
        let many = self.required_matches(MIN_MATCHES_WITHOUT_CLOCKS);
        if theirs.len() < many {
            return None;
        }

        let mut often: HashMap<u64, usize> = HashMap::new();
        let ahead = self
            .filling
            .iter()
            .flat_map(|filling| &filling.ahead)
            .map(|ahead| ahead.known.hash);
        self.hashes
            .iter()
            .copied()
            .chain(ahead)
            .for_each(|hash| *often.entry(hash).or_default() += 1);

        let once: Vec<FrameSignature> = theirs
            .iter()
            .filter(|mark| often.get(&mark.hash) == Some(&1))
            .copied()
            .collect();
        let found =
            offset(ours, &once, clocks, self.rounding).filter(|found| found.unique >= many)?;
        let apart = found.ticks.abs_diff(clocks.expected) / steps::usual(&self.tail).max(1) as u64;
        let most = match self.filling.as_ref()? {
            Filling {
                is_current: true, ..
            } => (TAIL + LOOK_AHEAD) as u64,
            Filling {
                at_end: Some(_), ..
            } => HASH_HISTORY as u64,
            _ => u64::MAX,
        };

        let needed = apart.saturating_add((TAIL + LOOK_AHEAD) as u64).min(most);
        (self.hashes.len() as u64 >= needed).then_some(found)
    }

    /// Applies the timestamp offset `delta` to the held-back live frames, and resumes live delivery
    /// once they continue from the recorded frames.
    fn meet(&mut self, delta: i64) {
        let Some(mut filling) = self.filling.take() else {
            return;
        };
        let shift = self.shift + delta;
        let tolerance = self.timestamp_tolerance();
        let place = |hash: u64, time: i64| {
            self.waiting()
                .position(|live| live.hash == hash && time.abs_diff(live.time + shift) <= tolerance)
        };
        let found = filling.ahead.iter().enumerate();
        let found =
            found.filter_map(|(at, ahead)| Some((at, place(ahead.known.hash, ahead.known.time)?)));
        let meeting = found.min();
        let last_given = self.tail.iter().rev().enumerate();
        let last_given = last_given
            .filter_map(|(behind, known)| Some((behind, place(known.hash, known.time)?)))
            .min();
        // From the meeting point on, the recording shows that the live frames are new, even if they
        // have the same content as delivered ones.
        let may_be_repeated = |at: &usize| meeting.is_none_or(|(_, first_new)| *at < first_new);
        let last_given = last_given
            .map(|(behind, at)| self.extend_by_content(behind, at))
            .or_else(|| Some((0, self.repeated(0).filter(may_be_repeated)?)));
        let untouched = filling.frames == 0 && meeting.is_none_or(|(at, _)| at == 0);
        let met_first = meeting
            .and_then(|(at, _)| filling.ahead.get(at))
            .is_some_and(|ahead| ahead.missing);
        let before = meeting.map_or(filling.ahead.len(), |(at, _)| at);

        for located in filling.ahead.drain(..before) {
            filling.frames += 1;
            self.give_recorded(located);
        }

        filling.ahead.clear();

        let given = last_given.map_or(0, |(_, at)| at + 1);
        let units = self.waiting().count();
        let next = self.waiting().nth(given).map(|live| live.time + shift);
        let last = self.tail.back().map_or(0, |known| known.time);
        let level = before == 0 && last_given.is_some_and(|(behind, _)| behind == 0);
        if meeting.is_none()
            && !level
            && next.is_none_or(|next| next <= last)
            && units == self.held.len()
        {
            // The live frames are behind the recording, so wait for them to catch up.
            filling.is_aligned = true;
            self.filling = Some(filling);
            self.shift = shift;
            return;
        }

        let counted = filling.gap.and_then(|gap| gap.lost_packets).unwrap_or(0);
        let lost = untouched && counted > 0;
        let missing = match meeting {
            // The two frames are adjacent in the recording.
            Some((_, at)) if at == given => met_first || lost,
            // If the recorded frames were placed by capture time only, the camera's own timestamps
            // must also show that no frame is missing.
            Some(_) => next.is_some_and(|next| {
                let is_proven =
                    !(met_first && filling.by_clock) || steps::adjoins(&self.tail, next - delta);
                !(is_proven && steps::adjoins(&self.tail, next))
            }),
            None => false,
        };

        if let (true, Some(before)) = (missing, next) {
            let lost_packets = filling
                .gap
                .and_then(|gap| gap.lost_packets)
                .filter(|_| untouched);
            self.report_gap(before, lost_packets, DiscontinuityKind::Lost);
        }

        let lost_packets = (!(missing && lost)).then_some(counted);
        self.count_repaired(
            filling.gap.map(|gap| Discontinuity {
                lost_packets,
                ..gap
            }),
            filling.skipped,
        );
        self.held.drain(..given);
        self.given_before += given as u64;
        self.shift = shift;
        self.release();
        self.join();
    }

    /// The live frame `at` equals the delivered frame that `behind` others followed. Returns the
    /// last such pair. If the camera stamps frames for each connection separately, the later pairs
    /// match only by content.
    fn extend_by_content(&self, behind: usize, at: usize) -> (usize, usize) {
        let pairs = self
            .tail
            .iter()
            .skip(self.tail.len() - behind)
            .zip(self.waiting().skip(at + 1));
        let equal = pairs
            .take_while(|(known, live)| known.hash == live.hash)
            .count();
        (behind - equal, at + equal)
    }

    /// Updates the repair counters after a recording has filled `gap`.
    ///
    /// `all` holds the losses among live frames that were dropped in favour of the recording. They
    /// also count as repaired.
    pub(super) fn count_repaired(&mut self, gap: Option<Discontinuity>, mut all: Undecided) {
        gap.into_iter().for_each(|gap| all.add(gap));
        self.repaired_packets += all.packets;
        self.repaired_switches += all.switches;
    }

    /// Delivers the recorded frames that cannot match any held live frame.
    fn deliver_unmatched(&mut self) {
        while let Some(filling) = &self.filling
            && let Some(next) = filling.ahead.front()
            && (filling.ahead.len() > LOOK_AHEAD
                || !self.held.iter().any(|held| held.holds(next.known.hash)))
        {
            if next.missing && self.give_live_before(next.known) {
                // Live frames after the next gap may match the recorded frames.
                return self.join();
            }
            let next = self.filling.as_mut().and_then(|filling| {
                filling.frames += 1;
                filling.ahead.pop_front()
            });
            next.into_iter().for_each(|next| self.give_recorded(next));
        }
    }

    /// Delivers the held-back live frames that precede the recorded frame `next`. Returns whether
    /// any were delivered.
    ///
    /// Such frames arrived between two outages while nothing was recorded, so no recorded frame
    /// will match them. Only their timestamps can show that they precede `next`.
    fn give_live_before(&mut self, next: DeliveredFrame) -> bool {
        let Some(filling) = &self.filling else {
            return false;
        };
        let gap = filling.gap;
        let frames = filling.frames;
        let mut times: Vec<i64> = self.waiting().map(|live| live.time + self.shift).collect();
        let Some(before) = times.first().copied() else {
            return false;
        };

        times.sort_unstable();
        // After a restart, the camera's timestamps are known only modulo 2^32.
        let (after, wraps) = if filling.by_clock {
            // Use the time at which each live frame was read, which is an upper bound on its
            // capture time.
            let live = self
                .waiting()
                .map(|live| (live.time + self.shift, live.read));
            let recorded = std::iter::once((next.time, next.wall));
            (
                i64::MIN,
                timestamp_offset(recorded, self.clock_rate)
                    - timestamp_offset(live, self.clock_rate),
            )
        } else if filling.restarted {
            let apart = times[times.len() / 2] - next.time;
            (
                self.tail.back().map_or(i64::MAX, |last| last.time),
                i64::from(apart as i32) - apart,
            )
        } else {
            (i64::MIN, 0)
        };

        // Some cameras occasionally timestamp a frame hours off.
        let odd = times
            .iter()
            .filter(|time| !(after..next.time).contains(&(*time + wraps)))
            .count();
        let is_unproven = gap.is_some_and(|gap| gap.kind == DiscontinuityKind::UnprovenSwitch);
        if is_unproven
            || odd > times.len() / OUTLIER_RATIO
            || self.waiting().any(|live| live.hash == next.hash)
        {
            return false;
        }

        self.shift += wraps;
        let lost_packets = gap.and_then(|gap| gap.lost_packets).filter(|_| frames == 0);
        self.report_gap(before + wraps, lost_packets, DiscontinuityKind::Lost);
        if lost_packets.is_none() {
            self.count_repaired(gap, Undecided::default());
        }

        let gap = self.give_held();
        self.filling
            .iter_mut()
            .for_each(|filling| filling.gap = gap);
        true
    }

    fn give_recorded(&mut self, located: Located<T>) {
        let Located {
            known,
            missing,
            wall,
            frame,
        } = located;
        if missing {
            self.report_gap(known.time, None, DiscontinuityKind::Lost);
        }

        self.replayed += 1;
        self.remember(known);
        self.out.push_back(Out::Recorded {
            known,
            wall,
            decode_only: false,
            frame,
        });
    }

    fn report_gap(&mut self, before: i64, lost_packets: Option<u64>, kind: DiscontinuityKind) {
        let after = self.tail.back().map(|last| last.time);
        self.out.push_back(Out::Gap(Discontinuity {
            track: self.track,
            after,
            before,
            lost_packets,
            kind,
        }));
    }

    /// Reports the gap and resumes live frames, because no recording can fill it.
    fn skip_gap(&mut self) {
        let (Some(filling), Some(first)) = (&self.filling, self.waiting().next()) else {
            return;
        };
        let gap = filling.gap;
        let frames = filling.frames;
        let restarted = filling.restarted;
        if restarted {
            self.shift = self.estimated_shift(first);
        }

        let before = self
            .waiting()
            .next()
            .map_or(0, |first| first.time + self.shift);
        let lost_packets = gap
            .and_then(|gap| gap.lost_packets)
            .filter(|_| frames == 0 && !restarted);
        self.report_gap(
            before,
            lost_packets,
            gap.map_or(DiscontinuityKind::Lost, |gap| gap.kind),
        );
        self.release();
    }

    fn release(&mut self) {
        self.filling = None;
        if let Some(gap) = self.give_held() {
            self.begin_filling(|number| Filling::new(number, Some(gap)));
        }
    }

    /// Delivers held frames up to the next gap, and removes and returns that gap.
    fn give_held(&mut self) -> Option<Discontinuity> {
        loop {
            match self.held.pop_front()? {
                Waiting::Unit(live) => self.give_live(live),
                Waiting::Gap(gap) => return Some(gap),
            }
        }
    }

    /// Estimates the timestamp offset of live frames after a worker restart, when only capture
    /// times relate them to the checkpoint.
    ///
    /// If the camera's RTP timestamps plausibly continued, they are used unchanged. The check
    /// allows the camera's clock to be off by half of the elapsed time.
    fn estimated_shift(&self, first: &Live<T>) -> i64 {
        let Some(last) = self.tail.back() else {
            return 0;
        };
        let passed = ticks(first.wall.saturating_sub(last.wall), self.clock_rate);
        let by_clock = last.time + passed.max(1);

        // Find the unwrapped RTP timestamp nearest to the clock-based estimate.
        let wrapped = by_clock
            + i64::from(((first.time + self.shift) as u32).wrapping_sub(by_clock as u32) as i32);
        let tolerance = (5.0 * self.clock_rate) as i64 + passed / 2;
        let time = if (wrapped - by_clock).abs() <= tolerance {
            wrapped
        } else {
            by_clock
        };
        time.max(last.time + 1) - first.time
    }
}
