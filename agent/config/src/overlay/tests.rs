//! Tests how the fleet settings merge with a node's own file.

use std::time::Duration;

use super::*;
use crate::Config;

const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
const HASH: &str = "sha256:6nHCWnpgIka0w5gkuFVniJSpb0O7m3ExnDlwCh4EUiI=";

/// Returns a minimal node file of 7 lines, followed by `more`.
fn own(more: &str) -> String {
    format!(
        "[node]\nid = \"i1\"\nrole = \"ingestion\"\nadvertise = \"10.0.0.7\"\n[cluster]\n\
         name = \"a\"\nkey = \"{KEY}\"\n{more}"
    )
}

fn over(more: &str, fleet_settings: &str) -> Config {
    Config::parse_with_settings(&own(more), "agent.toml", fleet_settings)
        .unwrap_or_else(|errors| panic!("{errors}"))
}

fn user(name: &str) -> String {
    format!("[[access.user]]\nname = \"{name}\"\npassword = \"{HASH}\"\nwatch = [\"*\"]\n")
}

#[test]
fn own_retention_of_one_camera_hides_no_other() {
    let entry =
        |name, time| format!("[[recording.camera]]\nname = '{name}'\nretention = '{time}'\n");
    let fleet_settings = entry("door", "1d") + &entry("gate", "30d");
    let expected = entry("door", "90d") + &entry("gate", "30d");
    assert_eq!(
        over(&entry("door", "90d"), &fleet_settings).recording,
        over("", &expected).recording
    );
}

#[test]
fn local_key_wins_and_differences_are_reported() {
    let fleet_settings = "[cluster]\nmin_ingestion = 3\nmin_distribution = 4\n[drain]\nnotice = \"9s\"\nbatch = 0.3\n\
                  [http]\ntoken = \"fleet-fleet-fleet\"\n";
    let config = over(
        "min_ingestion = 2\n[drain]\nnotice = \"9s\"\n",
        fleet_settings,
    );
    assert_eq!(
        (
            config.cluster.min_ingestion,
            config.cluster.min_distribution
        ),
        (2, 4)
    );

    assert_eq!(
        (config.drain.notice, config.drain.batch),
        (Duration::from_secs(9), 0.3)
    );
    assert_eq!(config.http.tokens[0].expose(), "fleet-fleet-fleet");
    assert_eq!(config.own.keys, ["cluster.min_ingestion", "drain.notice"]);
    assert_eq!(config.own.differing, ["cluster.min_ingestion"]);

    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("token");
    std::fs::write(&file, "own-own-own-own-own\n").expect("written");
    let config = over(&format!("[http]\ntoken_file = {file:?}\n"), fleet_settings);
    assert_eq!(
        config
            .http
            .tokens
            .iter()
            .map(|token| token.expose())
            .collect::<Vec<_>>(),
        ["own-own-own-own-own"]
    );

    assert_eq!(config.own.differing, ["http.token_file"]);
}

#[test]
fn local_inventory_counts_as_an_override() {
    let config = over("[cameras]\nfile = \"/srv/cameras.toml\"\n", "");
    assert_eq!(config.own.keys, ["cameras.file"]);
}

#[test]
fn local_users_are_not_merged_with_fleet_users() {
    let names = |config: &Config| -> Vec<String> {
        config
            .access
            .iter()
            .flat_map(|access| &access.users)
            .map(|user| user.user.clone())
            .collect()
    };
    let open = "[access]\nopen = true\n".to_owned() + &user("b");
    assert_eq!(
        names(&over("", &open)),
        ["b", "any"],
        "named users plus anonymous access"
    );

    let own = over(&user("a"), &open);
    assert_eq!(
        names(&own),
        ["a"],
        "the fleet settings cannot open a node that has its own users"
    );
    assert_eq!(own.own.differing, ["access"]);
    assert_eq!(
        names(&over("", "[access]\nopen = false\n")),
        [] as [&str; 0]
    );
    assert!(
        over("", "").access.is_none(),
        "without [access], authentication is off"
    );
}

#[test]
fn starts_closed_denies_access_until_settings_arrive() {
    let closed = own("starts_closed = true\n");
    let access = |fleet_settings: Option<&str>| match fleet_settings {
        Some(fleet_settings) => {
            Config::parse_with_settings(&closed, "agent.toml", fleet_settings)
                .expect("valid")
                .access
        }
        None => Config::parse(&closed, "agent.toml").expect("valid").access,
    };
    assert!(access(None).is_some_and(|access| access.users.is_empty()));
    assert!(access(Some("")).is_none());
    assert_eq!(
        access(Some(&user("a"))).map(|access| access.users.len()),
        Some(1)
    );
}

#[test]
fn starts_closed_node_opens_if_the_fleet_has_no_access_section() {
    let own = own("starts_closed = true\n");
    let closed = Config::parse(&own, "agent.toml").expect("valid");
    for fleet_settings in ["", "[drain]\nnotice = \"9s\"\n"] {
        let merged =
            Config::parse_with_settings(&own, "agent.toml", fleet_settings).expect("valid");
        let changes = closed.change_to(&merged);
        assert!(
            changes.config.access.is_none() && changes.pending_restart.is_empty(),
            "{fleet_settings:?}: {:?}",
            changes.applied
        );
        assert_eq!(changes.config.change_to(&merged).applied, [""; 0]);
    }
}

#[test]
fn errors_point_to_the_right_text_and_line() {
    let errors = |more: &str, fleet_settings: &str| {
        let errors = Config::parse_with_settings(&own(more), "agent.toml", fleet_settings)
            .expect_err("it is wrong");
        errors.lines().collect::<Vec<_>>()
    };
    let both = errors(
        "[drain]\nnotice = \"5\"\n",
        "# ours\n[drain]\nbatch = 2\n\n[log]\nlevel = \"loud\"\n",
    );
    assert!(
        both[0].starts_with("agent.toml:9: drain.notice: "),
        "{both:?}"
    );
    assert!(
        both[1].starts_with("settings:3: drain.batch: ")
            && both[2].starts_with("settings:6: log.level: "),
        "{both:?}"
    );

    let syntax = errors("", "[drain]\nnotice = \n");
    assert!(
        syntax[0].starts_with("settings:2: ") && syntax[0].contains("not valid TOML"),
        "{syntax:?}"
    );

    let first = errors("", "dran = 1\n");
    assert!(
        first[0].starts_with(
            "settings:1: dran: cannot be set in the fleet settings; did you mean \"drain\"?"
        ),
        "{first:?}"
    );
}

#[test]
fn no_fleet_key_names_a_program_or_file() {
    for refused in [
        "[mediamtx]\nrestart_command = [\"true\"]\n",
        "[mediamtx]\nprogram = \"/bin/true\"\n",
        "[mediamtx]\nown_settings = \"own.yml\"\n",
        "[http]\ntoken_file = \"/etc/passwd\"\n",
        "[cloud]\ndriver = \"exec\"\ngrow = [\"true\"]\n",
        "[cameras]\nfile = \"/etc/passwd\"\n",
        "[cameras]\npassword_dir = \"/etc\"\n",
        "[access]\ndoorman = \"127.0.0.1:1\"\n",
        "[node]\nstate_dir = \"/tmp\"\n",
        "[archive]\nsecret_key_file = \"/etc/passwd\"\n",
    ] {
        let errors = Config::parse_with_settings(&own(""), "agent.toml", refused)
            .expect_err(refused)
            .to_string();
        assert!(
            errors.contains("cannot be set in the fleet settings"),
            "{refused}: {errors}"
        );
    }

    // Catch new keys in fleet-wide sections whose names suggest a file or program.
    let names = |key: &str| {
        [
            "file",
            "dir",
            "command",
            "program",
            "certificate",
            "key",
            "listen",
        ]
        .iter()
        .any(|end| key.ends_with(end))
    };

    for key in crate::reference().keys().filter(|key| is_fleet_key(key)) {
        assert!(!names(&key), "{key}");
    }
}

#[test]
fn own_key_overrides_the_fleet_settings_under_either_name() {
    let with = |own_key: &str, fleet_key: &str| {
        let own = own(&format!("[drain]\n{own_key} = \"7s\"\n"));
        let fleet = format!("[drain]\n{fleet_key} = \"8s\"\n[cameras]\nlet_go_after = \"9s\"\n");
        let config = crate::Config::parse_with_settings(&own, "agent.toml", &fleet).expect("valid");
        (config.drain.viewer_cut.as_secs(), config.own.differing)
    };
    let expected = (7, vec!["drain.viewer_disconnect_period".to_owned()]);
    assert_eq!(with("viewer_disconnect_period", "viewer_cut"), expected);
    assert_eq!(with("viewer_cut", "viewer_disconnect_period"), expected);
}
