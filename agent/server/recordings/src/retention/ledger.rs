//! Remembers the retentions under which a disk's recordings were made. It sees only the retention
//! that is in effect, so it does not matter how a change has arrived.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use mediamtx_config::Retention;
use mtxfleet_wire::UnixMillis;
use serde::{Deserialize, Serialize};

/// How long the earlier retention still applies after a shorter one was set.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(86_400);

/// The name of the entry from which a new stream inherits its history.
pub(crate) const OTHER_STREAMS: &str = "";

/// Unknown recordings that exceed their retention by this much were made under a longer one. It is
/// more than the longest segment.
const UNEXPLAINED_AGE: Duration = Duration::from_secs(25 * 3_600);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ledger {
    /// A random name, by which other nodes notice that a node's disk was replaced.
    pub disk: String,
    pub streams: BTreeMap<String, Entry>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub current: Setting,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holds: Vec<Hold>,
    /// Whether MediaMTX has ever dated this stream's files by the camera's clock. It stays set,
    /// because those files remain when the option or the camera is removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_camera_times: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Setting {
    #[serde(rename = "seconds", with = "seconds")]
    pub retention: Retention,
    pub origin: Origin,
}

/// Where a retention comes from. Only one that is at least as specific can shorten another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Origin {
    /// The recordings are only a buffer for workers or the archive.
    Unset,
    Fleet,
    Camera,
}

/// An earlier retention that still protects recordings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hold {
    pub setting: Setting,
    /// When it ceased to be the current one.
    pub ended: UnixMillis,
    /// The end of the grace period. There is none if the setting was removed and not replaced.
    pub deadline: Option<UnixMillis>,
}

/// What is known about a stream now.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Observation {
    /// `None` if it is unknown, or if MediaMTX deletes the files.
    pub setting: Option<Setting>,
    /// The start of the oldest recording.
    pub oldest: Option<UnixMillis>,
    /// The retention of a path that was removed before 0.3.0, and the time of the removal.
    pub former: Option<(Retention, UnixMillis)>,
    pub has_camera_times: bool,
}

impl Setting {
    const fn oldest_kept(self, now: UnixMillis) -> UnixMillis {
        match self.retention {
            Retention::For(time) => UnixMillis(now.0.saturating_sub(time.as_millis() as u64)),
            Retention::Forever => UnixMillis(0),
        }
    }
}

impl Hold {
    const fn new(retention: Retention, origin: Origin, ended: UnixMillis) -> Self {
        Self {
            setting: Setting { retention, origin },
            ended,
            deadline: None,
        }
    }

    /// Returns a grace period. It has the least specific origin, so no later change lifts its deadline.
    pub(super) const fn until(deadline: UnixMillis, retention: Retention, now: UnixMillis) -> Self {
        Self {
            deadline: Some(deadline),
            ..Self::new(retention, Origin::Unset, now)
        }
    }

    /// A grace period also covers new recordings, so that undoing a mistake loses nothing.
    pub(crate) fn covers(&self, start: UnixMillis) -> bool {
        self.deadline.is_some() || start <= self.ended
    }

    fn is_over(&self, now: UnixMillis) -> bool {
        let unused_for = now.since(self.ended).saturating_sub(UNEXPLAINED_AGE);
        self.deadline.map_or(
            Retention::For(unused_for) > self.setting.retention,
            |deadline| deadline <= now,
        )
    }
}

impl Entry {
    pub(crate) const fn new(current: Setting) -> Self {
        Self {
            current,
            holds: Vec::new(),
            has_camera_times: false,
        }
    }

    fn change_to(&mut self, new: Setting, now: UnixMillis) {
        let deadline = UnixMillis(now.0.saturating_add(GRACE_PERIOD.as_millis() as u64));
        let old = std::mem::replace(&mut self.current, new);
        if old.origin != Origin::Unset
            && (new.retention < old.retention || new.origin != old.origin)
        {
            self.hold(Hold::new(old.retention, old.origin, now));
            // A removed setting protects only the earlier recordings. New ones need a grace period too.
            self.hold(Hold::until(deadline, old.retention, now));
        }

        for hold in &mut self.holds {
            hold.deadline =
                (new.origin >= hold.setting.origin).then(|| hold.deadline.unwrap_or(deadline));
        }
    }

    pub(super) fn hold(&mut self, new: Hold) {
        self.holds.retain(|hold| hold.setting != new.setting);
        self.holds.push(new);
    }

    pub(crate) fn longest_hold(&self) -> Option<Retention> {
        self.holds.iter().map(|hold| hold.setting.retention).max()
    }

    /// Returns the longer retentions that are in their grace period, each with its deadline.
    pub(super) fn grace_periods(&self) -> impl Iterator<Item = (Retention, UnixMillis)> {
        self.holds
            .iter()
            .filter(|hold| hold.setting.retention > self.current.retention)
            .filter_map(|hold| Some((hold.setting.retention, hold.deadline?)))
    }

    /// Returns when deletion begins, which is when the longest retention loses its grace period.
    pub(crate) fn next_deadline(&self) -> Option<UnixMillis> {
        self.grace_periods().max().map(|(_, deadline)| deadline)
    }

    /// Returns the periods whose recordings are overdue at `time` if no grace period protects them.
    pub(super) fn overdue_without_grace(&self, time: UnixMillis) -> Vec<Range<UnixMillis>> {
        // A removed retention protects the recordings that were made before its removal, and only
        // until they exceed it.
        let removed = self.holds.iter().filter(|hold| hold.deadline.is_none());
        let mut protected =
            Vec::from_iter(removed.map(|hold| hold.setting.oldest_kept(time)..hold.ended));
        protected.push(self.current.oldest_kept(time)..UnixMillis(u64::MAX));
        protected.sort_by_key(|period| period.start);

        let mut overdue = Vec::new();
        let mut start = UnixMillis(0);
        for period in protected.into_iter().filter(|period| !period.is_empty()) {
            if start < period.start {
                overdue.push(start..period.start);
            }
            start = start.max(period.end);
        }
        overdue
    }

    /// Like [`Self::overdue_without_grace`], but without the recordings that would have expired by
    /// then under the longer retention too.
    pub(crate) fn lost_by_shortening(&self, time: UnixMillis) -> Vec<Range<UnixMillis>> {
        let longest = self.holds.iter().filter(|hold| hold.deadline.is_some());
        let oldest = longest.map(|hold| hold.setting.oldest_kept(time)).min();
        let mut periods = self.overdue_without_grace(time);
        periods.retain_mut(|period| {
            period.start = period.start.max(oldest.unwrap_or(period.end));
            !period.is_empty()
        });
        periods
    }

    pub(crate) fn end_grace_periods(&mut self) {
        self.holds.retain(|hold| hold.deadline.is_none());
    }
}

impl Ledger {
    /// Follows the current settings. `streams` are those with recordings or their own retention.
    pub(crate) fn update(
        &mut self,
        streams: &BTreeSet<String>,
        observe: impl Fn(&str) -> Observation,
        now: UnixMillis,
    ) {
        let template = self.streams.get(OTHER_STREAMS).cloned();
        let mut names: BTreeSet<String> =
            streams.iter().chain(self.streams.keys()).cloned().collect();
        names.insert(OTHER_STREAMS.to_owned());

        for name in names {
            let seen = observe(&name);
            if let Some(setting) = seen.setting {
                let adopted = || adopt(template.as_ref(), setting, seen, now);
                let is_stream = name != OTHER_STREAMS;
                let entry = self.streams.entry(name).or_insert_with(adopted);
                entry.change_to(setting, now);
                entry.has_camera_times |= is_stream && seen.has_camera_times;
            }
        }

        self.streams.retain(|name, entry| {
            let is_recent = |hold: &Hold| now.since(hold.ended) < GRACE_PERIOD;
            name == OTHER_STREAMS || streams.contains(name) || entry.holds.iter().any(is_recent)
        });
    }

    /// Drops the holds that are over. Call this only with a confirmed retention, because a change
    /// may have been undone in time while this node was off.
    pub(crate) fn release(&mut self, now: UnixMillis) {
        for entry in self.streams.values_mut() {
            entry.holds.retain(|hold| !hold.is_over(now));
        }
    }
}

/// Starts the entry of a stream that the ledger does not know.
fn adopt(template: Option<&Entry>, setting: Setting, seen: Observation, now: UnixMillis) -> Entry {
    let mut entry = template.cloned().unwrap_or(Entry::new(setting));
    entry.holds.extend(
        seen.former
            .map(|(retention, ended)| Hold::new(retention, Origin::Camera, ended)),
    );

    let age = now
        .since(seen.oldest.unwrap_or(now))
        .saturating_sub(UNEXPLAINED_AGE);
    let is_unexplained =
        Some(Retention::For(age)) > entry.longest_hold().max(Some(setting.retention));
    if is_unexplained && (template.is_none() || setting.origin == Origin::Unset) {
        entry
            .holds
            .push(Hold::new(Retention::Forever, Origin::Fleet, now));
    }
    entry
}

/// Stores a retention as seconds, where 0 means forever.
mod seconds {
    use serde::{Deserializer, Serializer};

    use super::{Deserialize as _, Duration, Retention};

    pub(super) fn serialize<S: Serializer>(
        retention: &Retention,
        into: S,
    ) -> Result<S::Ok, S::Error> {
        into.serialize_u64(retention.delete_after().as_secs_f64().ceil() as u64)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Retention, D::Error> {
        u64::deserialize(from)
            .map(|seconds| Retention::of_delete_after(Duration::from_secs(seconds)))
    }
}
