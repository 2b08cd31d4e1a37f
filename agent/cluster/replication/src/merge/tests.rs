use mtxfleet_fleet_settings::Change;
use mtxfleet_wire::fnv1a;

use super::*;

const LATER: UnixMillis = UnixMillis(1_000_000);

fn text(history: &History) -> &str {
    &history.newest().unwrap().text
}

fn changed(history: &History, text: &str) -> History {
    let mut history = history.clone();
    let change = Change {
        from: history.newest().map(|it| it.id.clone()),
        text: text.to_owned(),
        ..Change::default()
    };
    history
        .change(change, fnv1a(text.as_bytes()) as u32, UnixMillis(1))
        .unwrap();
    history
}

fn receive(own: &History, other: &History, now: UnixMillis) -> History {
    let mut merger = Merger::default();
    let mut history = own.clone();
    history.merge(other.versions().cloned());
    merger.observe(own, &history, now);
    merger.merge_due(&history).unwrap_or(history)
}

/// Checks the result whichever side wins, and returns the conflicts.
#[track_caller]
fn check([base, one, other, expected]: [&str; 4]) -> Vec<String> {
    let [conflicts, _] = [(one, other), (other, one)].map(|(current, lost)| {
        let (text, conflicts) = merge(&Branch {
            base,
            lost,
            current,
            changes: Vec::new(),
        })
        .unwrap();
        assert_eq!(Entries::parse(&text), Entries::parse(expected), "{text}");
        conflicts
    });
    conflicts
}

#[test]
fn both_sides_reach_the_same_version_with_all_changes_and_comments() {
    let user = |name| format!("[[access.user]]\nname = '{name}'\nwatch = ['*']\n");
    let start = "# Ours.\n[log]\nlevel = 'warn'\n";
    let base = changed(&History::default(), &format!("{start}{}", user("old")));
    let one = changed(
        &base,
        &format!("{}{}[paths.'a.b']\n", text(&base), user("desk")),
    );
    let other = changed(
        &base,
        &format!("{start}{}[[camera]]\nname = 'gate'\n", user("guard")),
    );

    let merged = receive(&one, &other, LATER);
    assert_eq!(merged, receive(&other, &one, LATER));
    assert_eq!(merged.lost().count(), 0);
    assert_eq!(
        ["# Ours.", "desk", "a.b", "guard", "gate", "old"].map(|word| text(&merged).contains(word)),
        [true, true, true, true, true, false]
    );
    assert_eq!(
        receive(&one, &other, UnixMillis(2)).lost().count(),
        1,
        "its author may still retry"
    );
}

#[test]
fn conflict_keeps_the_narrower_access() {
    let user = |fields: &str| match fields {
        "" => "[access]".to_owned(),
        _ => format!("access.user = [{{ name = 'desk', {fields} }}]"),
    };
    for case in [
        ["watch = ['a']", "", "watch = ['*']", ""],
        [
            "watch = ['a', 'b']",
            "watch = ['a']",
            "watch = ['*'], publish = ['*']",
            "watch = ['a']",
        ],
        [
            "password = '1', watch = ['*']",
            "password = '2', watch = ['*']",
            "password = '1', watch = ['a']",
            "password = '2', watch = ['a']",
        ],
        [
            "watch = ['*']",
            "watch = ['a']",
            "watch = ['*'], networks = ['::1']",
            "watch = ['a'], networks = ['::1']",
        ],
        [
            "watch = ['*']",
            "watch = ['*'], networks = ['::2']",
            "watch = ['*'], networks = ['::1']",
            "",
        ],
    ] {
        assert_eq!(
            check(case.map(user).each_ref().map(String::as_str)),
            ["user desk"]
        );
    }
    let desk = user("watch = ['a']");
    check([
        &desk,
        "[access]",
        &format!("{desk}\n[[applications.api_user]]\nname = 'desk'"),
        "[access]",
    ]);
    check([
        "",
        "access.open = true",
        "access.open = false",
        "access.open = false",
    ]);
    check([
        "http.token = 'a'",
        "http.token = ['a', 'b']",
        "http.token = 'b'",
        "http.token = ['b']",
    ]);
    check([
        "external_networks.hls = ['a', 'b']",
        "",
        "external_networks.hls = ['a']",
        "external_networks.hls = ['a']",
    ]);
    check(["[[camera]]\nname = 'a'", "[paths.a]", "", ""]);
}

#[test]
fn fleet_stays_closed_when_each_side_removes_one_of_its_two_users() {
    let [a, b] = ["a", "b"].map(|name| format!("[[access.user]]\nname = '{name}'\n"));
    assert!(check([&format!("{a}{b}"), &a, &b, "[access]"]).is_empty());
}

#[test]
fn conflict_keeps_the_longer_retention() {
    let all = |time| format!("[recording]\nretention = '{time}'\n");
    let one = |time| {
        format!(
            "{}[[recording.camera]]\nname = 'a'\nretention = '{time}'",
            all("7d")
        )
    };
    check([&all("7d"), &all("100h"), &all("30d"), &all("30d")]);
    check([&one("9d"), &all("7d"), &one("forever"), &one("forever")]);
    check([&one("9d"), &all("7d"), &one("1d"), &all("7d")]);
}

#[test]
fn user_that_was_added_and_removed_on_the_winning_side_stays_removed_and_is_reported() {
    let base = changed(&History::default(), "[access]");
    let added = "[[access.user]]\nname = 'desk'";
    let winner = changed(&changed(&base, added), "[access]");
    let merged = receive(&winner, &changed(&base, &format!("{added}\n")), LATER);
    assert!(!text(&merged).contains("desk"));
    let lost = merged.lost().next().unwrap();
    assert!(
        merged
            .merge_of(&lost.id)
            .unwrap()
            .why
            .ends_with("conflicts in user desk")
    );
}

#[test]
fn machine_that_returns_after_a_restore_discards_no_change() {
    let add =
        |history: History, name| changed(&history, &format!("{}[paths.p{name}]\n", text(&history)));
    let backup = (0..5).fold(changed(&History::default(), "[access]\n"), add);
    let initial =
        mtxfleet_fleet_settings::continuing(backup.newest().unwrap().id.as_str(), text(&backup));
    let restored = History::starting_with(&initial, 1, UnixMillis(2));
    assert_eq!(text(&restored), text(&backup));
    let restored = add(restored, 99);

    for later_changes in 0..4 {
        let old = (5..5 + later_changes).fold(backup.clone(), add);
        for merged in [
            receive(&restored, &old, LATER),
            receive(&old, &restored, LATER),
        ] {
            assert_eq!(text(&merged).matches("paths.p").count(), 6 + later_changes);
            assert_eq!(merged.lost().count(), 0);
        }
    }
}

#[test]
fn three_nodes_that_exchange_at_random_keep_every_path() {
    for seed in 0..40 {
        let mut nodes = [(); 3].map(|()| changed(&History::default(), "[access]\n"));
        let mut added = 0;
        for step in 0..80 {
            let random = (fnv1a(format!("{step} {seed} salt").as_bytes()) >> 20) as usize;
            let (at, from) = (random % 3, random / 3 % 3);
            nodes[at] = if at == from && added < 6 && step < 25 {
                added += 1;
                changed(
                    &nodes[at],
                    &format!("{}[paths.p{step}]\n", text(&nodes[at])),
                )
            } else {
                receive(&nodes[at], &nodes[from], LATER)
            };
        }
        for node in &nodes {
            assert_eq!(node, &nodes[0], "seed {seed}");
            assert_eq!(
                (text(node).matches("paths.p").count(), node.lost().count()),
                (added, 0),
                "seed {seed}"
            );
        }
    }
}
