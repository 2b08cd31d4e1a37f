//! How available nodes, clusters and streams were, over a day, a week and a month: pure, on virtual time.
//!
//! What counts, seen from this agent, every [`LOOK_EVERY`]:
//!
//! | of | watched while | available while |
//! |---|---|---|
//! | a node | it is a member, has served, and did not leave by a drain | it is neither suspected nor dead, and its MediaMTX serves |
//! | a cluster | the agent runs | at least one node of the role serves |
//! | a stream | it was owned in the last month | its owner has it ready, and its bytes grow |
//!
//! A camera that is away is missed where the rest of its history lets one expect it now: [`hours`]. So an agent that has just started
//! takes over what others saw ([`Availabilities::learn`]), and each judges by itself. One that was removed for good is missed until
//! an operator says so ([`Availabilities::forget`]).
//!
//! Time in which this agent did not run, or was held up, was not watched: it is neither good nor bad. A node that was
//! drained is out of service by intent and not watched until it is back; nor is one that launches and never served yet.
//!
//! Seconds are counted on the monotonic clock and kept by wall time: 24 buckets of an hour and 31 of a day each.

mod hours;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hours::Hours;
use mtxfleet_wire::{Availability, AvailabilityLine, AvailabilityView, Mono, StreamName, Subject, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::memory::is_due;

/// Time between two looks. An outage shorter than this may pass unseen.
pub const LOOK_EVERY: Duration = Duration::from_secs(5);
/// A longer pause between two looks was not watched.
const WATCHED_AT_MOST: Duration = Duration::from_secs(15);
/// The view is reckoned anew after this long.
const RECKON_EVERY: Duration = Duration::from_secs(60);
/// Written to disk after this long; an agent that is killed forgets as much.
const SAVE_EVERY: Duration = Duration::from_secs(60);
/// An agent that was away for less since the last look in its record takes up what was available then for available since: it was
/// started again, or upgraded. Killed, it has a record that is up to [`SAVE_EVERY`] old.
const SHORT_GAP: Duration = Duration::from_secs(90);
/// A clock that stands before the last look in the record is believed only then: a machine without a battery for it starts
/// years back, until it has asked for the time.
const CLOCK_IS_SET_WITHIN: Duration = Duration::from_secs(HOUR);
/// Seconds that a stream is missed for, however short it was there.
const MISSED_AT_LEAST: u32 = 600;
/// One that was there for less was tried, and is no camera: some agents have not even seen it.
const TRIED: u32 = 15;
/// Things that are kept. Of more, those not seen for longest are forgotten, streams before nodes.
const MAX_KEPT: usize = 4_000;

const HOUR: u64 = 3_600;
const DAY: u64 = 24 * HOUR;
const HOURS: usize = 24;
const DAYS: usize = 31;
/// Of the file. A later version is not read, and not written over until there is something new to say.
pub const VERSION: u32 = 1;

/// What is on disk.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Record {
    pub version: u32,
    /// The last look in it.
    #[serde(default)]
    pub at: UnixMillis,
    pub kept: Vec<(Subject, History)>,
}

/// Seconds available and watched, by the number of the hour and of the day since 1970.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct History {
    hours: BTreeMap<u64, (u32, u32)>,
    days: BTreeMap<u64, (u32, u32)>,
    up_since: Option<UnixMillis>,
    /// Of a stream: its camera published it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    published: bool,
    /// Seconds watched since it was last available; `None` in a record of before that was counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    away: Option<u32>,
    /// Of a stream that its camera published: when it was there.
    #[serde(default, skip_serializing_if = "Hours::is_empty")]
    there: Hours,
    /// An operator took it away for good. This stays for as long as others may remember the stream.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    forgotten: bool,
}

#[derive(Debug, Default)]
pub struct Availabilities {
    kept: BTreeMap<Subject, History>,
    looked: Option<Mono>,
    looked_at: UnixMillis,
    reckoned: Option<Mono>,
    saved: Option<Mono>,
    view: std::sync::Arc<AvailabilityView>,
}

impl Availabilities {
    /// Goes on from what was kept; what this version cannot have written is left out.
    pub fn new(record: Option<Record>, wall: UnixMillis) -> Self {
        let record = record.filter(|record| record.version == VERSION).unwrap_or_default();
        // The clock may not be set yet.
        let was_away = Duration::from_millis(wall.0.abs_diff(record.at.0));
        let mut kept: BTreeMap<Subject, History> = record.kept.into_iter().take(MAX_KEPT).collect();
        for history in kept.values_mut() {
            // Nobody watched in between.
            history.up_since = history.up_since.filter(|_| was_away < SHORT_GAP);
        }
        Self { kept, looked_at: record.at, ..Self::default() }
    }

    /// True when [`Availabilities::look`] has something to do.
    pub fn is_due(&self, now: Mono) -> bool {
        self.looked.is_none_or(|looked| now.since(looked) >= LOOK_EVERY)
    }

    /// Takes in who is available now. A stream that was known and is not in `seen` is not available. True: the record is to be saved.
    pub fn look(&mut self, now: Mono, wall: UnixMillis, seen: impl IntoIterator<Item = (Subject, bool)>) -> bool {
        if self.looked.is_none() && wall < self.looked_at && now < Mono(CLOCK_IS_SET_WITHIN) {
            return false;
        }
        let passed = self.looked.map(|looked| now.since(looked)).unwrap_or_default();
        let passed = if passed > WATCHED_AT_MOST { Duration::ZERO } else { passed };
        (self.looked, self.looked_at) = (Some(now), wall);
        let seconds = passed.as_secs_f64().round() as u32;
        let mut gone: BTreeSet<Subject> = self.kept.keys().cloned().collect();
        for (subject, available) in seen {
            gone.remove(&subject);
            if !available && matches!(subject, Subject::Node(_)) && !self.kept.contains_key(&subject) {
                continue;
            }
            self.kept.entry(subject).or_default().add(wall, seconds, available);
        }
        for subject in gone {
            let Some(history) = self.kept.get_mut(&subject) else { continue };
            match subject {
                Subject::Stream(_) => history.add(wall, seconds, false),
                // Out of service by intent: not watched, and not up.
                Subject::Node(_) | Subject::Cluster(_) => history.up_since = None,
            }
        }
        if is_due(&mut self.reckoned, now, RECKON_EVERY) {
            self.reckon(wall);
        }
        // The first look has nothing to save.
        self.saved.get_or_insert(now);
        is_due(&mut self.saved, now, SAVE_EVERY)
    }

    /// Which streams are published by their cameras, and which are pulled.
    pub fn note_sources<'a>(&mut self, sources: impl Iterator<Item = (&'a StreamName, bool)>) {
        for (stream, published) in sources {
            if let Some(history) = self.kept.get_mut(&Subject::Stream(stream.to_string())) {
                history.published = published;
            }
        }
    }

    /// Takes in the record of another agent: streams that their cameras published. Order and repeats do not matter.
    pub fn learn(&mut self, record: Record) {
        if record.version != VERSION {
            return;
        }
        for (subject, history) in record.kept.into_iter().take(MAX_KEPT) {
            if matches!(subject, Subject::Stream(_)) && history.published {
                self.kept.entry(subject).or_default().learn(history);
            }
        }
        // Nobody is missed before the next look.
        (self.looked, self.reckoned) = (None, None);
    }

    /// False: there is no such stream.
    pub fn knows(&self, stream: &StreamName) -> bool {
        self.kept.get(&Subject::Stream(stream.to_string())).is_some_and(|history| !history.forgotten)
    }

    /// Nobody is to miss it any more. It begins anew if it ever comes back.
    pub fn forget(&mut self, stream: &StreamName) {
        if let Some(history) = self.kept.get_mut(&Subject::Stream(stream.to_string())) {
            history.forgotten = true;
            self.reckoned = None;
        }
    }

    /// Whether cameras publish to this fleet, or did in the last month.
    pub fn knows_publishers(&self) -> bool {
        self.kept.values().any(|history| history.published && !history.forgotten)
    }

    /// Streams that were published, are not available now, and usually are at this hour. Each is missed for as long as it was
    /// there before in this month, but for [`TRIED`] and [`MISSED_AT_LEAST`]. So one that somebody tried is soon forgotten, and a camera is not.
    pub fn missed(&self) -> impl Iterator<Item = StreamName> {
        // Before the first look nobody knows.
        let (has_looked, hour) = (self.looked.is_some(), self.looked_at.0 / 1_000 / HOUR);
        let is_missed = move |history: &History| {
            has_looked
                && history.published
                && !history.forgotten
                && history.up_since.is_none()
                && history.total().0 >= TRIED
                && history.away() <= history.total().0.max(MISSED_AT_LEAST)
                && history.there.expect_it(hour)
        };
        let missed = self.kept.iter().filter(move |(_, history)| is_missed(history));
        missed.filter_map(
            |(of, _)| if let Subject::Stream(name) = of { StreamName::new(name.as_str()).ok() } else { None },
        )
    }

    /// As it was reckoned last.
    pub fn view(&self) -> std::sync::Arc<AvailabilityView> {
        std::sync::Arc::clone(&self.view)
    }

    pub fn record(&self) -> Record {
        let kept = self.kept.iter().map(|(of, history)| (of.clone(), history.clone())).collect();
        Record { version: VERSION, at: self.looked_at, kept }
    }

    fn reckon(&mut self, wall: UnixMillis) {
        for history in self.kept.values_mut() {
            history.forget(wall);
        }
        // A stream that was not available for a month is none any more; nor is a node that nobody watched for as long.
        self.kept.retain(|subject, history| match subject {
            Subject::Stream(_) => history.days.values().any(|(available, _)| *available > 0) || history.days.len() < 2,
            Subject::Node(_) => !history.days.is_empty(),
            Subject::Cluster(_) => true,
        });
        self.keep_to_bound();
        let line = |(of, history): (&Subject, &History)| AvailabilityLine {
            of: of.clone(),
            up_since: history.up_since,
            day: sum(&history.hours, wall.0 / 1_000 / HOUR, HOURS as u64),
            week: sum(&history.days, wall.0 / 1_000 / DAY, 7),
            month: sum(&history.days, wall.0 / 1_000 / DAY, 30),
        };
        let lines = self.kept.iter().filter(|(_, history)| !history.forgotten).map(line).collect();
        self.view = std::sync::Arc::new(AvailabilityView { at: wall, lines });
    }

    fn keep_to_bound(&mut self) {
        if self.kept.len() <= MAX_KEPT {
            return;
        }
        let mut by_age: Vec<(bool, u64, Subject)> = self
            .kept
            .iter()
            .map(|(subject, history)| {
                let last = history.hours.iter().rev().find(|(_, (up, _))| *up > 0).map_or(0, |(hour, _)| *hour);
                (!matches!(subject, Subject::Stream(_)), last, subject.clone())
            })
            .collect();
        by_age.sort();
        for (_, _, subject) in by_age.iter().take(self.kept.len() - MAX_KEPT) {
            self.kept.remove(subject);
        }
    }
}

impl History {
    /// Seconds available and watched in this month.
    pub fn total(&self) -> (u32, u32) {
        let sum =
            |(up, watched): (u32, u32), day: &(u32, u32)| (up.saturating_add(day.0), watched.saturating_add(day.1));
        self.days.values().fold((0, 0), sum)
    }

    /// On which it was available last.
    fn last_day(&self) -> Option<u64> {
        self.days.iter().rev().find(|(_, (up, _))| *up > 0).map(|(day, _)| *day)
    }

    /// What another agent saw of the same stream.
    fn learn(&mut self, other: Self) {
        let mut there = std::mem::take(&mut self.there);
        there.learn(&other.there);
        match other.last_day().cmp(&self.last_day()) {
            // It was there after this agent saw it last, or before this agent was.
            Ordering::Greater => *self = Self { up_since: self.up_since, ..other },
            Ordering::Equal => self.forgotten |= other.forgotten,
            Ordering::Less => {}
        }
        self.there = there;
    }

    /// Seconds since it was last available; at most as many, where a record of before did not say.
    fn away(&self) -> u32 {
        let (up, watched) = self.total();
        self.away.unwrap_or(watched.saturating_sub(up))
    }

    fn add(&mut self, wall: UnixMillis, seconds: u32, available: bool) {
        if self.forgotten && available {
            *self = Self::default();
        }
        self.away = Some(if available { 0 } else { self.away().saturating_add(seconds) });
        let second = wall.0 / 1_000;
        for (buckets, number, full) in
            [(&mut self.hours, second / HOUR, HOUR as u32), (&mut self.days, second / DAY, DAY as u32)]
        {
            let (up, watched) = buckets.entry(number).or_default();
            // A clock that was set back can bring the same hour twice.
            *watched = watched.saturating_add(seconds).min(full);
            *up = up.saturating_add(if available { seconds } else { 0 }).min(*watched);
        }
        self.up_since = if available { self.up_since.or(Some(wall)) } else { None };
    }

    /// What is over, and what is yet to come: a clock that was ahead once must not keep its hours for ever.
    fn forget(&mut self, wall: UnixMillis) {
        let second = wall.0 / 1_000;
        let (hour, day) = (second / HOUR, second / DAY);
        self.hours.retain(|number, _| *number <= hour && *number + HOURS as u64 > hour);
        self.days.retain(|number, _| *number <= day && *number + DAYS as u64 > day);
        if self.published {
            // An hour is judged when it is over. What others saw in it stays.
            let was_there = self.hours.range(..hour).filter(|(_, (up, watched))| *up > 0 && *up >= watched / 2);
            was_there.for_each(|(hour, _)| self.there.note(*hour));
        }
        self.there.forget(day);
    }
}

fn sum(buckets: &BTreeMap<u64, (u32, u32)>, last: u64, count: u64) -> Availability {
    let mut sum = Availability::default();
    for (up, watched) in buckets.range(last.saturating_sub(count - 1)..=last).map(|(_, bucket)| bucket) {
        sum.available_seconds += u64::from((*up).min(*watched));
        sum.watched_seconds += u64::from(*watched);
    }
    sum
}

#[cfg(test)]
#[path = "availability_tests.rs"]
mod tests;
