//! Unit tests for one node's history of fleet settings. `tests/agree.rs` tests that the histories
//! of several nodes converge.

use super::*;

fn change(history: &mut History, text: &str, random: u32) -> Arc<Version> {
    let from = history.newest().map(|newest| newest.id.clone());
    let change = Change {
        from,
        text: text.to_owned(),
        ..Change::default()
    };
    history
        .change(change, random, UnixMillis(u64::from(random)))
        .expect("the change is based on the current version")
}

#[test]
fn outdated_change_is_rejected_and_names_the_current_version() {
    let mut history = History::default();
    let first = change(&mut history, "a", 1);
    let second = change(&mut history, "b", 2);
    let stale = Change {
        from: Some(first.id.clone()),
        text: "c".to_owned(),
        ..Change::default()
    };
    let refused = history
        .change(stale, 3, UnixMillis(3))
        .expect_err("the parent is outdated");
    assert_eq!(
        refused.to_string(),
        "the change is based on 1-00000001, but the current version is 2-00000002; redo it on \
         the current version"
    );
    assert_eq!(history.newest(), Some(&second));
    assert_eq!(
        change(&mut history, "b", 4),
        second,
        "identical text creates no version"
    );
}

#[test]
fn versions_are_found_by_number_and_lost_changes_are_reported_until_resolved() {
    let mut here = History::default();
    let mut there = History::default();
    change(&mut here, "a", 1);
    there.merge(here.versions().cloned());
    change(&mut there, "theirs", 9);

    for (text, random) in [("b", 2), ("c", 3)] {
        change(&mut here, text, random);
    }
    assert!(here.merge(there.versions().cloned()) && !here.merge(there.versions().cloned()));
    assert!(there.merge(here.versions().cloned()));
    assert_eq!(here, there);

    let text = |name: &str| here.find(name).map(|found| found.text.clone());
    assert_eq!(
        (
            text("2").as_deref(),
            text("2-00000009").as_deref(),
            text("7")
        ),
        (Some("b"), Some("theirs"), None)
    );

    let lost = |history: &History| {
        history
            .lost()
            .map(|lost| lost.id.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(lost(&here), ["2-00000009"]);
    assert!(here.view(here.find("2-00000009").expect("known")).lost);

    change(&mut here, "d", 4);
    assert_eq!(
        lost(&here),
        ["2-00000009"],
        "an unrelated change does not resolve it"
    );

    let newest = here.newest().expect("there").clone();
    let settles = here.lost().map(|lost| lost.id.clone()).collect();
    let as_it_is = Change {
        from: Some(newest.id.clone()),
        text: newest.text.clone(),
        settles,
        ..Change::default()
    };
    here.change(as_it_is, 5, UnixMillis(5))
        .expect("the change is based on the current version");
    assert_eq!(lost(&here), [] as [&str; 0]);
}

#[test]
fn missing_versions_are_sent_newest_first_in_batches() {
    let mut history = History::default();
    (1..=4).for_each(|n| drop(change(&mut history, &n.to_string().repeat(100), n)));
    let mut other = History::default();
    let mut rounds = 0;
    while other != history {
        let piece = history.missing_from(&other.ids(), 250);
        assert!(other.merge(piece));
        assert_eq!(
            other.newest(),
            history.newest(),
            "the current version is sent first"
        );
        rounds += 1;
    }

    assert_eq!(rounds, 2);
    assert_eq!(
        history.missing_from(&BTreeSet::new(), 1).len(),
        1,
        "an oversized version is sent alone"
    );
}

#[test]
fn history_is_bounded_and_round_trips_through_json() {
    let mut history = History::default();
    (1..=MAX_VERSIONS as u32 + 20).for_each(|n| drop(change(&mut history, &n.to_string(), n)));
    assert_eq!(history.versions().count(), MAX_VERSIONS);
    let saved = serde_json::to_string(&history).expect("written");
    assert_eq!(
        serde_json::from_str::<History>(&saved).expect("read"),
        history
    );
}

#[test]
fn newer_section_is_stored_as_comments_and_loaded_as_toml() {
    let text = "[log]\nlevel = \"warn\"\n[recording]\nretention = \"7d\"\n";
    let mut history = History::default();
    history
        .change(
            Change {
                text: text.to_owned(),
                ..Change::default()
            },
            1,
            UnixMillis(1),
        )
        .expect("the first version");

    let stored = serde_json::to_value(&history).expect("JSON");
    assert_eq!(
        stored[0]["text"],
        "[log]\nlevel = \"warn\"\n#@recording [recording]\n#@recording retention = \"7d\"\n"
    );
    assert_eq!(
        serde_json::from_value::<History>(stored).expect("a history"),
        history
    );
}
