//! Drives the ledger, the confirmation and the decision through generated histories. The model knows
//! only what the operator has set and when, and shares no code with them.

use std::collections::BTreeSet;

use mtxfleet_wire::{Liveness, Mono, SettingsId};
use proptest::prelude::*;

use super::confirmation::Confirmation;
use super::ledger::{Ledger, OTHER_STREAMS, Observation, Setting};
use super::*;
use crate::holders::tests::{fleet, member};

const HOUR: u64 = 60;
const DAY: u64 = 24 * HOUR;
const FOREVER: u64 = u64::MAX;
/// All times in this file are minutes, and advance in steps of this size.
const TICK: u64 = 20;

/// The retention of the fleet and that of the camera.
type Settings = [Option<u64>; 2];

#[derive(Debug, Clone, Copy)]
enum Event {
    Set(usize, Option<u64>),
    Wait(u64),
    Power(bool),
    Network(bool),
    Archive(bool),
    ForeignFile,
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let retention = prop::option::weighted(
        0.7,
        prop::sample::select(vec![30, 6 * HOUR, 3 * DAY, FOREVER]),
    );
    let event = prop_oneof![
        4 => (0..2_usize, retention).prop_map(|(level, retention)| Event::Set(level, retention)),
        4 => prop::sample::select(vec![TICK, 2 * HOUR, 23 * HOUR, 2 * DAY]).prop_map(Event::Wait),
        2 => prop::bool::weighted(0.6).prop_map(Event::Power),
        2 => prop::bool::weighted(0.6).prop_map(Event::Network),
        1 => any::<bool>().prop_map(Event::Archive),
        1 => Just(Event::ForeignFile),
    ];
    prop::collection::vec(event, 20..50)
}

/// Returns how specific the effective retention is, and its length.
fn effective(settings: Settings) -> (usize, u64) {
    match settings {
        [_, Some(camera)] => (2, camera),
        [Some(fleet), None] => (1, fleet),
        [None, None] => (0, 5),
    }
}

fn setting(settings: Settings) -> Setting {
    let (level, minutes) = effective(settings);
    Setting {
        retention: minutes.checked_mul(60).map_or(Retention::Forever, |it| {
            Retention::For(Duration::from_secs(it))
        }),
        origin: [Origin::Unset, Origin::Fleet, Origin::Camera][level],
    }
}

const fn wall(minute: u64) -> UnixMillis {
    UnixMillis(minute * 60_000)
}

fn mono(minute: u64) -> Mono {
    Mono::default() + Duration::from_secs(minute * 60)
}

fn recorded_at(minute: u64, awaits_upload: bool) -> File {
    File {
        recorded: Some(wall(minute)..wall(minute)),
        awaits_upload,
    }
}

const fn conditions(minute: u64, is_confirmed: bool) -> Conditions {
    Conditions {
        now: wall(minute),
        is_confirmed,
        has_archive: true,
        storage: Storage {
            deletes_oldest: false,
            min_age: Duration::ZERO,
        },
    }
}

#[derive(Default)]
struct Site {
    now: u64,
    /// Every version of the fleet settings, and the index of the one that the node has.
    versions: Vec<Settings>,
    version: usize,
    is_off: bool,
    is_archive_down: bool,
    is_isolated: bool,
    ledger: Ledger,
    confirmation: Option<Confirmation>,
    files: Vec<File>,
    /// For the model: when the node saw which retention, and since when it has been running alone.
    seen: Vec<(u64, (usize, u64))>,
    alone_since: Option<u64>,
}

impl Site {
    fn new() -> Self {
        let mut site = Self {
            versions: vec![[None; 2]],
            confirmation: Some(Confirmation::new(BTreeSet::new(), mono(0))),
            ..Self::default()
        };
        site.tick();
        site
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Set(level, retention) => {
                let mut settings = *self.versions.last().unwrap();
                settings[level] = retention;
                self.versions.push(settings);
            }
            Event::Wait(minutes) => (1..minutes / TICK).for_each(|_| self.tick()),
            Event::Power(is_on) => {
                let peers = self.confirmation.take().unwrap().peers().clone();
                self.confirmation = Some(Confirmation::new(peers, mono(self.now + TICK)));
                self.ledger =
                    serde_json::from_str(&serde_json::to_string(&self.ledger).unwrap()).unwrap();
                self.is_off = !is_on;
                self.alone_since = None;
            }
            Event::Network(is_up) => self.is_isolated = !is_up,
            Event::Archive(is_up) => self.is_archive_down = !is_up,
            Event::ForeignFile => self.files.push(File {
                recorded: None,
                awaits_upload: false,
            }),
        }
        self.tick();
    }

    fn confirm(&mut self) -> bool {
        let mut members = [member("own"), member("peer")];
        for (member, version) in members
            .iter_mut()
            .zip([self.version, self.versions.len() - 1])
        {
            member.settings.get_or_insert_default().version =
                SettingsId::new(format!("{version}-a")).ok();
        }
        if self.is_isolated {
            members[1].liveness = Liveness::Dead;
        }
        self.confirmation
            .as_mut()
            .unwrap()
            .update(&fleet(&members), mono(self.now))
    }

    fn tick(&mut self) {
        self.now += TICK;
        if self.is_off {
            return;
        }
        if self.is_isolated {
            self.alone_since.get_or_insert(self.now);
        } else {
            self.alone_since = None;
            self.version = self.versions.len() - 1;
        }
        let settings = self.versions[self.version];
        if self
            .seen
            .last()
            .is_none_or(|(_, last)| *last != effective(settings))
        {
            self.seen.push((self.now, effective(settings)));
        }

        let observe = |name: &str| Observation {
            setting: Some(setting(if name == OTHER_STREAMS {
                [settings[0], None]
            } else {
                settings
            })),
            ..Observation::default()
        };
        self.ledger
            .update(&["gate".to_owned()].into(), observe, wall(self.now));
        let is_confirmed = self.confirm();
        if is_confirmed {
            self.ledger.release(wall(self.now));
        }

        for mut file in std::mem::take(&mut self.files) {
            file.awaits_upload &= self.is_archive_down;
            if decide(
                &file,
                &self.ledger.streams["gate"],
                conditions(self.now, is_confirmed),
            ) == Decision::Expired
            {
                assert!(
                    !self.must_keep(&file),
                    "{file:?} was deleted at minute {}",
                    self.now
                );
            } else {
                assert!(
                    !self.must_delete(&file),
                    "{file:?} was kept at minute {}",
                    self.now
                );
                self.files.push(file);
            }
        }
        if self.now.is_multiple_of(2 * HOUR) {
            self.files.push(recorded_at(self.now + 1, true));
        }
    }

    /// Returns when a file was recorded, unless something other than a retention protects it.
    fn unprotected(&self, file: &File) -> Option<u64> {
        let is_waiting = self
            .alone_since
            .is_some_and(|since| self.now - since < HOUR);
        let recorded = file
            .recorded
            .as_ref()
            .filter(|_| !file.awaits_upload && !is_waiting)?;
        Some(recorded.end.0 / 60_000)
    }

    /// A retention lasts until one that is at least as specific has been in effect for a day.
    fn must_keep(&self, file: &File) -> bool {
        let Some(recorded) = self.unprotected(file) else {
            return true;
        };
        self.seen
            .iter()
            .enumerate()
            .any(|(at, (_, (level, retention)))| {
                let later = &self.seen[at + 1..];
                let mut replaced_since = None;
                let mut is_released = false;
                for (time, (later_level, _)) in later {
                    is_released |= replaced_since.is_some_and(|since| time - since >= DAY);
                    replaced_since =
                        (later_level >= level).then(|| replaced_since.unwrap_or(*time));
                }
                is_released |= replaced_since.is_some_and(|since| self.now - since >= DAY);

                let was_never_removed = later.iter().all(|(_, (later, _))| later >= level);
                !is_released
                    && self.now - recorded < *retention
                    && (was_never_removed || recorded < later[0].0 || self.now - later[0].0 < DAY)
            })
    }

    /// After a day without changes, only a removed retention may keep a file beyond the current one.
    fn must_delete(&self, file: &File) -> bool {
        let (since, (level, retention)) = *self.seen.last().unwrap();
        self.unprotected(file).is_some_and(|recorded| {
            let age = self.now - recorded;
            let is_held = self
                .seen
                .array_windows()
                .any(|[(_, old), (ended, _)]| old.0 > level && age < old.1 && recorded < *ended);
            self.now - since >= DAY && age >= retention && !is_held
        })
    }
}

proptest! {
    #[test]
    fn recordings_are_deleted_neither_early_nor_late(histories in prop::collection::vec(events(), 8)) {
        for history in histories {
            let mut site = Site::new();
            history.into_iter().for_each(|event| site.apply(event));
        }
    }
}

proptest! {
    #[test]
    fn announcement_names_exactly_what_the_end_of_the_grace_periods_deletes(history in events()) {
        let mut site = Site::new();
        for event in history {
            site.apply(event);
            let mut entry = site.ledger.streams["gate"].clone();
            let announced = entry.overdue_without_grace(wall(site.now));
            entry.end_grace_periods();

            for minute in (1..site.now).step_by(TICK as usize) {
                let file = recorded_at(minute, false);
                let decision = decide(&file, &entry, conditions(site.now, true));
                let is_announced = announced.iter().any(|period| period.contains(&wall(minute)));
                prop_assert_eq!(is_announced, decision == Decision::Expired, "{:?}", entry);
            }
        }
    }
}

#[test]
fn files_that_expire_anyway_are_not_blamed_on_a_change() {
    for (shorter, is_announced) in [(None, false), (Some(2 * DAY), true)] {
        let mut site = Site::new();
        site.apply(Event::Set(0, Some(2 * DAY)));
        site.apply(Event::Set(1, Some(4 * DAY)));
        site.apply(Event::Wait(5 * DAY));
        site.apply(Event::Set(1, shorter));

        let entry = &site.ledger.streams["gate"];
        let periods = entry.lost_by_shortening(entry.next_deadline().unwrap());
        let is_listed = |age| periods.iter().any(|it| it.contains(&wall(site.now - age)));
        assert!(!is_listed(4 * DAY - HOUR));
        assert_eq!(is_listed(2 * DAY), is_announced);
    }
}

#[test]
fn grace_period_covers_a_camera_that_briefly_had_its_own_retention() {
    let mut site = Site::new();
    for (level, retention) in [(0, Some(DAY)), (1, Some(DAY)), (0, Some(30)), (1, None)] {
        site.apply(Event::Set(level, retention));
    }
    site.apply(Event::Wait(6 * HOUR));
    assert_eq!(site.files.len(), 3);
}

#[test]
fn new_node_inherits_a_grace_period_and_its_end() {
    for (level, shorter) in [(0, Some(30)), (1, Some(30)), (1, None)] {
        let [mut old, mut new] = [Site::new(), Site::new()];
        old.apply(Event::Set(level, Some(3 * DAY)));
        old.apply(Event::Set(level, shorter));
        new.apply(Event::Set(level, shorter));
        let [period] = old.ledger.shared_grace_periods().try_into().unwrap();
        new.ledger.inherit(&period, wall(old.now + HOUR));

        let file = recorded_at(old.now + 2 * HOUR, false);
        let decisions = [old.now + DAY - 1, old.now + DAY].map(|now| {
            new.ledger.release(wall(now));
            decide(&file, &new.ledger.streams["gate"], conditions(now, true))
        });
        assert_eq!(decisions, [Decision::Keep, Decision::Expired]);
    }
}

#[test]
fn starting_node_waits_until_it_has_applied_the_version_of_its_peers() {
    let mut members = [member("own"), member("peer")];
    let mut confirmation = Confirmation::new([members[1].node.clone()].into(), mono(0));
    assert!(!confirmation.update(&fleet(&members[..1]), mono(1)));

    members[1].settings.as_mut().unwrap().version = SettingsId::new("2-a").ok();
    assert!(!confirmation.update(&fleet(&members), mono(2)));

    members[0].settings = members[1].settings.clone();
    for is_written in [false, true] {
        members[0].settings.as_mut().unwrap().unwritten = !is_written;
        assert_eq!(confirmation.update(&fleet(&members), mono(3)), is_written);
    }
}

#[test]
fn old_recordings_without_a_ledger_are_not_deleted_immediately() {
    let decisions = |settings, former| {
        let seen = Observation {
            setting: Some(setting(settings)),
            oldest: Some(wall(0)),
            former,
            ..Observation::default()
        };
        let mut ledger = Ledger::default();
        [20 * DAY, 21 * DAY].map(|now| {
            ledger.update(&["gate".to_owned()].into(), |_| seen, wall(now));
            ledger.release(wall(now));
            decide(
                &recorded_at(0, false),
                &ledger.streams["gate"],
                conditions(now, true),
            )
        })
    };
    assert_eq!(decisions([None, None], None), [Decision::Keep; 2]);
    assert_eq!(
        decisions([Some(DAY), None], None),
        [Decision::Keep, Decision::Expired]
    );
    assert_eq!(
        decisions([Some(DAY), None], Some((Retention::Forever, wall(1)))),
        [Decision::Keep; 2]
    );
    // An upgrade does not interrupt the usual expiry.
    assert_eq!(
        decisions([Some(20 * DAY), None], None),
        [Decision::Expired; 2]
    );
}

#[test]
fn announced_deadline_is_not_that_of_a_corrected_mistake() {
    let mut ledger = Ledger::default();
    for (now, retention) in [
        (0, 30 * DAY),
        (HOUR, 30),
        (2 * HOUR, 60 * DAY),
        (9 * HOUR, DAY),
    ] {
        let seen = Observation {
            setting: Some(setting([Some(retention), None])),
            ..Observation::default()
        };
        ledger.update(&BTreeSet::new(), |_| seen, wall(now));
    }
    assert_eq!(
        ledger.streams[OTHER_STREAMS].next_deadline(),
        Some(wall(9 * HOUR + DAY))
    );
}

#[test]
fn ledger_remembers_camera_times_after_the_option_is_removed() {
    let mut ledger = Ledger::default();
    for (stream, has_camera_times) in [("gate", true), ("yard", false)] {
        let seen = Observation {
            setting: Some(setting([Some(DAY), None])),
            has_camera_times,
            ..Observation::default()
        };
        let streams = ["gate", stream].map(str::to_owned).into();
        ledger.update(&streams, |_| seen, wall(0));
        ledger = serde_json::from_value(serde_json::to_value(&ledger).unwrap()).unwrap();
    }
    assert!(ledger.streams["gate"].has_camera_times);
    assert!(!ledger.streams["yard"].has_camera_times);
}
