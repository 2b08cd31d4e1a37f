//! Tests the availability history and the detection of missing cameras, on virtual time.
use proptest::prelude::*;

use super::*;

/// 2026-11-23 00:00 UTC, in seconds.
const MIDNIGHT: u64 = 1_795_392_000;

fn node(name: &str) -> AvailabilitySubject {
    AvailabilitySubject::Node(name.into())
}

fn stream(name: &str) -> AvailabilitySubject {
    AvailabilitySubject::Stream(name.into())
}

/// An availability history on virtual time. It is sampled every 15 s, the longest gap that counts
/// as monitored.
struct World {
    kept: Availabilities,
    second: u64,
}

impl World {
    fn new() -> Self {
        Self {
            kept: Availabilities::new(None, wall(0)),
            second: 0,
        }
    }

    fn run(&mut self, seconds: u64, seen: &[(AvailabilitySubject, bool)]) {
        let end = self.second + seconds;
        while self.second < end {
            self.second += (end - self.second).min(15);
            self.kept
                .sample(mono(self.second), wall(self.second), seen.iter().cloned());
        }
    }

    /// Runs until `until` with a camera that publishes from 08:00 to 18:00. Returns the hours at
    /// whose end it was reported as missing.
    fn run_by_day(&mut self, until: u64) -> Vec<u64> {
        let mut missed = Vec::new();
        let there = [(stream("gate"), true)];
        while self.second < until {
            let hour = self.second / HOUR % 24;
            self.run(HOUR, if (8..18).contains(&hour) { &there } else { &[] });
            self.publishes();
            missed.extend(self.kept.missing_streams().map(|_| hour));
        }
        missed
    }

    /// Marks the stream `gate` as published by its camera.
    fn publishes(&mut self) {
        self.kept.note_sources([(&gate(), true)].into_iter());
    }

    /// Simulates an agent that starts now with `record` as its saved availability history.
    fn another_agent(&self, record: Option<Record>) -> Self {
        Self {
            kept: Availabilities::new(record, wall(self.second)),
            second: self.second,
        }
    }

    fn line(&mut self, of: &AvailabilitySubject) -> Option<AvailabilityLine> {
        self.kept.recompute(wall(self.second));
        self.kept
            .view()
            .lines
            .iter()
            .find(|line| line.of == *of)
            .cloned()
    }
}

fn gate() -> StreamName {
    StreamName::new("gate").expect("valid")
}

fn mono(second: u64) -> Mono {
    Mono(Duration::from_secs(second))
}

fn wall(second: u64) -> UnixMillis {
    UnixMillis((MIDNIGHT + second) * 1_000)
}

#[test]
fn outage_appears_in_all_windows() {
    let mut world = World::new();
    let up = [(node("a"), true)];
    let down = [(node("a"), false)];
    world.run(5, &up);
    world.run(3 * HOUR - 900, &up);
    world.run(900, &down);
    world.run(HOUR, &up);

    let line = world.line(&node("a")).expect("known");
    for window in [line.day, line.week, line.month] {
        assert_eq!(
            (
                window.watched_seconds,
                window.watched_seconds - window.available_seconds
            ),
            (4 * HOUR, 900)
        );
    }

    assert_eq!(
        line.up_since,
        Some(wall(5 + 3 * HOUR + 15)),
        "the first sample after the outage"
    );
}

#[test]
fn windows_end_and_nothing_older_than_a_month_is_kept() {
    let mut world = World::new();
    world.run(5, &[(node("a"), true)]);
    world.run(DAY, &[(node("a"), false)]);
    world.run(DAY, &[(node("a"), true)]);

    let line = world.line(&node("a")).expect("known");
    assert!(line.day.ratio().expect("watched") > 0.999, "{line:?}");
    let week = line.week.ratio().expect("watched");
    assert!((week - 0.5).abs() < 0.001, "{week}");

    world.run(40 * DAY, &[(node("a"), true)]);
    let line = world.line(&node("a")).expect("known");
    assert_eq!(line.month.ratio(), Some(1.0));
    let history = &world.kept.kept[&node("a")];
    assert!(history.hours.len() <= HOURS && history.days.len() <= DAYS);
}

#[test]
fn unmonitored_time_is_not_counted() {
    let mut world = World::new();
    world.run(HOUR, &[(node("a"), true)]);
    world.second += 6 * HOUR;
    world.run(HOUR, &[(node("a"), true)]);
    let day = world.line(&node("a")).expect("known").day;
    assert_eq!(day.ratio(), Some(1.0));
    assert!(day.watched_seconds <= 2 * HOUR, "{day:?}");
}

#[test]
fn missing_stream_is_unavailable_and_dropped_after_a_month() {
    let mut world = World::new();
    world.run(HOUR, &[(stream("cam1"), true)]);
    world.run(HOUR, &[]);
    let day = world.line(&stream("cam1")).expect("known").day;
    assert!(
        (day.ratio().expect("watched") - 0.5).abs() < 0.01,
        "{day:?}"
    );
    world.run(32 * DAY, &[]);
    assert_eq!(world.line(&stream("cam1")), None);
}

#[test]
fn daytime_camera_is_reported_only_in_its_usual_hours() {
    let mut world = World::new();
    let gate = [(stream("gate"), true)];
    // Each day starts at midnight. The camera is down for eight hours, up for ten hours, and down
    // for six hours.
    let mut missed_at = |days: u64, comes: bool| {
        let mut missed = Vec::new();
        for hour in 0..days * 24 {
            let is_there = comes && (8..18).contains(&(hour % 24));
            world.run(HOUR, if is_there { &gate } else { &[] });
            world
                .kept
                .note_sources([(&StreamName::new("gate").expect("valid"), true)].into_iter());
            missed.extend(world.kept.missing_streams().map(|_| hour % 24));
        }
        missed
    };

    missed_at(3, true);
    assert_eq!(
        missed_at(4, true),
        [] as [u64; 0],
        "the usual pattern is not reported"
    );

    let by_day: Vec<u64> = (9..15).collect();
    assert_eq!(
        missed_at(2, false),
        [by_day.clone(), by_day].concat(),
        "reported from an hour after it is due, on both days"
    );
    assert_eq!(missed_at(1, true), [] as [u64; 0]);
}

#[test]
fn new_node_learns_schedules_and_earlier_outages() {
    let mut old = World::new();
    old.run_by_day(6 * DAY + 14 * HOUR);
    let mut alone = old.another_agent(None);
    assert_eq!(
        alone.run_by_day(7 * DAY),
        [18, 19, 20],
        "without another agent's history, the camera is reported"
    );

    let mut young = old.another_agent(None);
    young.kept.learn(old.kept.record());
    assert_eq!(
        young.kept.missing_streams().count(),
        0,
        "no sample has been taken yet"
    );
    assert_eq!(young.run_by_day(7 * DAY), [] as [u64; 0]);

    old.run(600, &[]);
    let mut later = old.another_agent(None);
    later.kept.learn(old.kept.record());
    later.run(60, &[]);
    assert_eq!(later.kept.missing_streams().collect::<Vec<_>>(), [gate()]);
}

#[test]
fn history_is_learned_after_the_first_samples_of_a_camera() {
    let mut old = World::new();
    old.run(HOUR, &[(stream("gate"), true)]);
    old.publishes();
    let mut young = old.another_agent(None);
    young.run(30, &[(stream("gate"), true)]);
    young.publishes();

    young.kept.learn(old.kept.record());
    young.run(HOUR / 2, &[]);
    assert_eq!(young.kept.missing_streams().collect::<Vec<_>>(), [gate()]);
}

#[test]
fn peer_history_is_merged_for_known_cameras() {
    let mut old = World::new();
    old.run_by_day(DAY);
    let mut restarted = old.another_agent(Some(old.kept.record()));
    old.run_by_day(4 * DAY + 20 * HOUR);
    restarted.second = old.second;
    restarted.run(60, &[]);
    assert_eq!(
        restarted.kept.missing_streams().count(),
        1,
        "one day of history shows no pattern"
    );

    restarted.kept.learn(old.kept.record());
    restarted.run(60, &[]);
    assert_eq!(restarted.kept.missing_streams().count(), 0);
}

#[test]
fn forgotten_camera_is_not_reported_or_relearned() {
    let mut world = World::new();
    world.run(HOUR, &[(stream("gate"), true)]);
    world.publishes();
    let before = world.kept.record();
    world.run(60, &[]);
    assert!(
        world.kept.missing_streams().count() == 1
            && world.kept.knows(&gate())
            && world.kept.knows_publishers()
    );

    world.kept.forget(&gate());
    world.run(60, &[]);
    assert!(
        world.kept.missing_streams().count() == 0
            && !world.kept.knows(&gate())
            && !world.kept.knows_publishers()
    );
    assert_eq!(world.line(&stream("gate")), None);

    let mut restarted_agent = world.another_agent(Some(before.clone()));
    restarted_agent.run(60, &[]);
    assert_eq!(restarted_agent.kept.missing_streams().count(), 1);

    restarted_agent.kept.learn(world.kept.record());
    world.kept.learn(before);
    for agent in [&mut restarted_agent, &mut world] {
        agent.run(60, &[]);
        assert_eq!(agent.kept.missing_streams().count(), 0);
    }

    // A different camera now uses the same name.
    world.run(HOUR, &[(stream("gate"), true)]);
    world.publishes();
    assert_eq!(
        world.line(&stream("gate")).expect("known").day.ratio(),
        Some(1.0),
        "the history starts again"
    );
    world.run(60, &[]);
    assert_eq!(world.kept.missing_streams().count(), 1);
}

#[test]
fn brief_test_stream_is_never_reported() {
    for (seconds, missed) in [(3, 0), (10, 0), (60, 1)] {
        // Try several start times, because agents sample at different offsets.
        for first in 1..=5 {
            let mut world = World::new();
            world.run(HOUR + first, &[]);
            for second in 0..seconds + 60 {
                world.second += 1;
                if second % 5 == first % 5 {
                    let there = (second < seconds).then(|| (stream("gate"), true));
                    world
                        .kept
                        .sample(mono(world.second), wall(world.second), there);
                    world.publishes();
                }
            }

            assert_eq!(
                world.kept.missing_streams().count(),
                missed,
                "available for {seconds} s"
            );
        }
    }
}

#[test]
fn downtime_is_derived_from_an_old_format_record() {
    let mut world = World::new();
    world.run(HOUR, &[(stream("gate"), true)]);
    world
        .kept
        .note_sources([(&StreamName::new("gate").expect("valid"), true)].into_iter());
    world.run(HOUR / 2, &[]);

    let mut record = world.kept.record();
    record
        .kept
        .iter_mut()
        .for_each(|(_, history)| (history.down_seconds, history.usual_hours) = Default::default());
    world.kept = Availabilities::new(Some(record), wall(world.second));
    world.run(HOUR / 2 - 60, &[]);
    assert_eq!(world.kept.missing_streams().count(), 1);

    world.run(120, &[]);
    assert_eq!(
        world.kept.missing_streams().count(),
        0,
        "the camera has been down for longer than it was up"
    );
}

#[test]
fn drained_node_is_not_monitored() {
    let mut world = World::new();
    world.run(HOUR, &[(node("a"), true)]);
    let before = world.line(&node("a")).expect("known").day;
    world.run(HOUR, &[]);

    let line = world.line(&node("a")).expect("known");
    assert_eq!(
        (line.day, line.up_since),
        (before, None),
        "a drained node is not monitored"
    );

    world.run(5, &[(node("a"), true)]);
    assert_eq!(
        world.line(&node("a")).expect("known").up_since,
        Some(wall(2 * HOUR + 5)),
        "the node is up since its return"
    );
}

#[test]
fn new_node_is_monitored_once_it_has_served() {
    let mut world = World::new();
    world.run(60, &[(node("a"), false)]);
    assert_eq!(world.line(&node("a")), None);

    world.run(60, &[(node("a"), true)]);
    world.run(20, &[(node("a"), false)]);
    let day = world.line(&node("a")).expect("it has served").day;
    assert_eq!(
        (day.available_seconds, day.watched_seconds),
        (60, 80),
        "downtime counts once the node has served"
    );
}

#[test]
fn history_survives_restart_and_other_versions_are_ignored() {
    let mut world = World::new();
    world.run(HOUR, &[(node("a"), true), (stream("cam1"), false)]);
    let record = world.kept.record();
    let text = serde_json::to_string(&record).expect("JSON");
    let back: Record = serde_json::from_str(&text).expect("and back");
    assert_eq!(back, record);

    world.kept = Availabilities::new(Some(back), wall(world.second + 60));
    world.second += 60;
    world.run(HOUR, &[(node("a"), false), (stream("cam1"), true)]);
    let day = world.line(&node("a")).expect("known").day;
    assert!(
        (day.ratio().expect("watched") - 0.5).abs() < 0.01,
        "{day:?}"
    );

    let other = Availabilities::new(
        Some(Record {
            version: VERSION + 1,
            ..record
        }),
        wall(0),
    );
    assert!(other.kept.is_empty());
}

#[test]
fn up_since_survives_only_a_short_restart() {
    let mut world = World::new();
    world.run(HOUR, &[(node("a"), true)]);
    let since = world.line(&node("a")).expect("known").up_since;
    let mut restart = |restarted: u64, seen: bool| {
        world.kept = Availabilities::new(Some(world.kept.record()), wall(world.second + restarted));
        world.second += restarted;
        world.run(60, &[(node("a"), seen)]);
        world.line(&node("a")).expect("known").up_since
    };
    assert_eq!(restart(2, true), since);
    assert_eq!(
        restart(80, true),
        since,
        "the agent was killed, and its record is a minute old"
    );
    assert_ne!(restart(100, true), since);
    assert_eq!(
        restart(2, false),
        None,
        "the node went down during the restart"
    );
}

#[test]
fn history_is_saved_once_a_minute_and_bounded() {
    let mut kept = Availabilities::new(None, wall(0));
    let many = |from: u64| (0..3_000).map(move |n| (stream(&format!("cam{}", from + n)), true));
    let saves = (0..300)
        .step_by(5)
        .filter(|second| kept.sample(mono(*second), wall(*second), many(0)))
        .count();
    assert_eq!(saves, 4);

    kept.sample(
        mono(400),
        wall(400),
        many(10_000).chain([(node("a"), true)]),
    );
    kept.recompute(wall(400));
    assert_eq!(kept.kept.len(), MAX_KEPT);
    assert!(kept.kept.contains_key(&node("a")), "nodes stay");
}

proptest! {
    #[test]
    fn clock_jumps_never_overfill_a_window(steps in prop::collection::vec((0_u64..40, any::<bool>(), -90_000_i64..90_000), 1..300)) {
        let mut kept = Availabilities::new(None, wall(0));
        let (mut second, mut offset) = (0_u64, 0_i64);
        for (passed, up, jump) in steps {
            second += passed;
            if passed % 13 == 0 {
                offset += jump;
            }
            let at = UnixMillis(((MIDNIGHT + 40 * DAY + second) as i64 + offset).max(0) as u64 * 1_000);
            kept.sample(mono(second), at, [(node("a"), up)]);
            kept.recompute(at);
            for line in &kept.view().lines {
                for window in [line.day, line.week, line.month] {
                    prop_assert!(window.available_seconds <= window.watched_seconds);
                }
                prop_assert!(line.day.watched_seconds <= DAY && line.month.watched_seconds <= 30 * DAY);
            }
        }
    }

    #[test]
    fn records_are_learned_in_any_order_and_twice(
        seen in prop::collection::vec((prop::collection::btree_set(0_u64..6, 0..4), any::<bool>()), 1..6),
    ) {
        let record = |(days, forgotten): &(BTreeSet<u64>, bool)| {
            let mut history = History { published: true, forgotten: *forgotten, ..History::default() };
            history.days = days.iter().map(|day| (*day, (HOUR as u32, DAY as u32))).collect();
            days.iter().for_each(|day| history.usual_hours.note(day * 24 + day));
            Record { version: VERSION, at: wall(0), kept: vec![(stream("gate"), history)] }
        };
        let learned = |records: Vec<Record>| {
            let mut kept = Availabilities::new(None, wall(0));
            records.into_iter().for_each(|record| kept.learn(record));
            let history = &kept.kept[&stream("gate")];
            (history.usual_hours.clone(), history.forgotten, history.last_day())
        };
        let (once, back) = (seen.iter().map(record), seen.iter().rev().map(record));
        let twice = once.clone().chain(back.clone()).collect();
        let once = learned(once.collect());
        prop_assert_eq!(&once, &learned(back.collect()));
        prop_assert_eq!(&once, &learned(twice));
    }

    #[test]
    fn arbitrary_record_does_not_panic(text in ".{0,200}") {
        if let Ok(record) = serde_json::from_str::<Record>(&text) {
            let _ = Availabilities::new(Some(record), wall(0));
        }
    }
}

#[test]
fn unset_clock_at_startup_does_not_erase_history() {
    let mut world = World::new();
    world.run(3 * DAY, &[(node("a"), true)]);
    let mut kept = Availabilities::new(Some(world.kept.record()), wall(0));
    let seen = || [(node("a"), true)];
    for second in (5..300).step_by(5) {
        assert!(!kept.sample(mono(second), wall(second), seen()));
    }

    kept.sample(mono(300), wall(3 * DAY + 300), seen());
    let month = |kept: &Availabilities| kept.view().lines[0].month.watched_seconds;
    assert!(month(&kept) > 3 * DAY - 60, "{}", month(&kept));
    assert_eq!(
        kept.view().lines[0].up_since,
        Some(wall(3 * DAY + 300)),
        "the time in between is unknown"
    );

    // If the saved record was written while the clock was ahead, the agent trusts the current clock
    // after a while.
    let mut kept = Availabilities::new(Some(world.kept.record()), wall(0));
    kept.sample(mono(HOUR), wall(HOUR), seen());
    assert!(month(&kept) <= DAY, "{}", month(&kept));
}

#[test]
fn view_shows_a_change_at_the_next_sample() {
    let mut world = World::new();
    for is_up in [false, true, false, true] {
        world.run(5, &[(stream("gate"), is_up)]);
        assert_eq!(world.kept.view().lines[0].up_since.is_some(), is_up);
    }
}
