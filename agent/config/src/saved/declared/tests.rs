//! Tests of loading the fleet settings from a file.

use super::*;
use crate::password;

const CLOSED: &str = "access.open = false\n";
const GATE: &str = "[[camera]]\nname = \"gate\"\nurl = \"rtsp://10.0.0.1/\"\n";
const OTHER_GATE: &str = "[[camera]]\nname = \"gate\"\nurl = \"rtsp://10.0.0.9/\"\n";
const YARD: &str = "[[camera]]\nname = \"yard\"\nurl = \"rtsp://10.0.0.2/\"\n";

fn load(text: &str) -> Result<Declared, String> {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("password"), "from a file\n").unwrap();
    std::fs::write(directory.path().join("settings.toml"), text).unwrap();
    Declared::load(&directory.path().join("settings.toml"))
}

fn table(text: &str) -> Table {
    text.parse().unwrap()
}

#[test]
fn declared_entries_win_and_other_entries_stay() {
    let declared = load(&format!("drain.notice = \"9s\"\n{GATE}")).unwrap();
    let replicated = format!("drain = {{ notice = \"1s\", batch = 0.2 }}\n{OTHER_GATE}{YARD}");
    let expected = format!("{CLOSED}drain = {{ notice = \"9s\", batch = 0.2 }}\n{GATE}{YARD}");
    assert_eq!(table(&declared.apply(&replicated)), table(&expected));
    assert_eq!(
        declared.conflicts(&replicated),
        ["camera gate", "drain.notice"]
    );
    assert!(
        declared.conflicts(&expected).is_empty(),
        "equal values do not conflict"
    );
}

#[test]
fn hidden_copy_of_a_user_conflicts_even_if_it_is_equal() {
    let declared = load("[[access.user]]\nname = \"dora\"\npassword = \"long enough\"").unwrap();
    assert_eq!(declared.conflicts(&declared.apply("")), ["user dora"]);
}

#[test]
fn retention_of_one_camera_hides_no_other() {
    let entry =
        |name, time| format!("[[recording.camera]]\nname = '{name}'\nretention = '{time}'\n");
    let declared = load(&entry("dock", "90d")).unwrap();
    let replicated = entry("dock", "1d") + &entry("yard", "30d");
    let expected = [CLOSED, &entry("dock", "90d"), &entry("yard", "30d")].concat();
    assert_eq!(table(&declared.apply(&replicated)), table(&expected));
    assert_eq!(declared.conflicts(&replicated), ["recording.camera dock"]);
}

#[test]
fn edit_replicates_only_what_is_not_declared() {
    let declared = load(GATE).unwrap();
    let edited = declared.apply("") + YARD;
    assert_eq!(table(&declared.subtract(&edited, "").unwrap()), table(YARD));
}

#[test]
fn declared_entry_cannot_be_changed_or_removed() {
    let declared = load(GATE).unwrap();
    for edited in [OTHER_GATE, YARD] {
        assert_eq!(
            declared.subtract(&format!("{CLOSED}{edited}"), YARD),
            Err(vec!["camera gate".to_owned()])
        );
    }
}

#[test]
fn text_from_a_backup_need_not_contain_the_declared_entries() {
    assert_eq!(
        table(&load(GATE).unwrap().subtract(YARD, "").unwrap()),
        table(YARD)
    );
}

#[test]
fn hidden_entry_survives_other_edits_until_it_is_removed() {
    let declared = load(GATE).unwrap();
    let kept = declared
        .subtract(&format!("{CLOSED}{GATE}{YARD}"), OTHER_GATE)
        .unwrap();
    assert_eq!(table(&kept), table(&format!("{OTHER_GATE}{YARD}")));
    assert_eq!(
        table(
            &declared
                .subtract(&format!("{CLOSED}{YARD}"), &kept)
                .unwrap()
        ),
        table(YARD)
    );
}

#[test]
fn without_declared_settings_texts_keep_their_comments() {
    let text = format!("# The main entrance.\n{GATE}");
    assert_eq!(Declared::default().apply(&text), text);
    assert_eq!(Declared::default().subtract(&text, ""), Ok(text));
}

#[test]
fn file_requires_authentication_unless_it_says_otherwise() {
    for (text, open) in [("", false), ("access.open = true", true)] {
        assert_eq!(
            table(&load(text).unwrap().apply(""))["access"]["open"],
            Value::Boolean(open)
        );
    }
}

#[test]
fn passwords_of_users_are_hashed_and_those_of_cameras_are_not() {
    let hashed = password::hash("hashed").unwrap();
    let user = |name: &str, key: &str, value: &str| {
        format!("[[access.user]]\nname = \"{name}\"\n{key} = \"{value}\"\n")
    };
    let users = [
        user("a", "password", "plain"),
        user("b", "password_file", "password"),
        user("c", "password", &hashed),
    ];
    let effective = table(
        &load(&format!(
            "{}{GATE}password_file = \"password\"",
            users.concat()
        ))
        .unwrap()
        .apply(""),
    );

    for (index, expected) in ["plain", "from a file", "hashed"].into_iter().enumerate() {
        assert!(
            password::verify(
                effective["access"]["user"][index]["password"]
                    .as_str()
                    .unwrap(),
                expected
            ),
            "{expected}"
        );
    }

    assert_eq!(
        effective["camera"][0]["password"].as_str(),
        Some("from a file")
    );
}

#[test]
fn errors_locate_the_problem_without_quoting_the_file() {
    assert!(
        load("\npassword = hunter2")
            .unwrap_err()
            .ends_with("settings.toml:2: invalid TOML")
    );
    assert!(
        load(&format!("{GATE}password_file = \"absent\""))
            .unwrap_err()
            .starts_with("camera gate: cannot read ")
    );
    assert_eq!(
        load("[[access.user]]\nname = \"a\"\npassword = \"\"").unwrap_err(),
        "user a: the password is empty"
    );
}

#[test]
fn renamed_key_is_one_entry_under_both_names() {
    let declared = load("[drain]\nwarmup_timeout = \"9s\"").unwrap();
    assert_eq!(
        declared.conflicts("[drain]\nwarm_patience = \"1s\"").len(),
        1
    );
    assert_eq!(
        declared.subtract(&declared.apply(""), ""),
        Ok(String::new())
    );
}

#[test]
fn path_without_keys_is_kept() {
    let declared = Declared(super::parse("access.open = false").expect("TOML"));
    let replicated = declared
        .subtract("access.open = false\n[paths.show]\n", "")
        .expect("accepted");
    assert!(declared.apply(&replicated).contains("[paths.show]"));
}

#[test]
fn changed_user_loses_a_permission_for_the_api_that_the_file_hides() {
    let entry = |list, name| format!("[[{list}]]\nname = '{name}'\npassword = 'old'\n");
    let [user, api] = ["access.user", "applications.api_user"];
    let declared = load(&entry(api, "app")).unwrap();
    let others = entry(user, "bob") + &entry(api, "bob");
    let replicated = [entry(user, "eve"), entry(api, "eve"), others.clone()].concat();

    for eve in [String::new(), entry(user, "eve").replace("old", "new")] {
        let edited = declared.apply(&(eve.clone() + &others));
        let stored = declared.subtract(&edited, &replicated).unwrap();
        assert_eq!(table(&stored), table(&(others.clone() + &eve)));
    }
}
