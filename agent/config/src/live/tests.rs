//! Tests which configuration changes apply immediately and which need a restart.

use std::time::Duration;

use super::*;
use crate::{LocalOverrides, Values};

const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

/// A valid password hash.
const HASH: &str = "sha256:6nHCWnpgIka0w5gkuFVniJSpb0O7m3ExnDlwCh4EUiI=";

fn config(lines: &str) -> Config {
    let minimal = format!(
        "[node]\nid = \"i1\"\nrole = \"ingestion\"\nadvertise = \"10.0.0.7\"\n[cluster]\n\
         name = \"a\"\nkey = \"{KEY}\"\n"
    );
    Config::parse(&(minimal + lines), "agent.toml").unwrap_or_else(|errors| panic!("{errors}"))
}

#[test]
fn live_keys_are_applied_and_others_are_listed() {
    let old = config(
        "[log]\nlevel = \"info\"\n[http]\nlisten = \"127.0.0.1:1\"\n[drain]\nnotice = \"3s\"\n",
    );
    let new = config(
        "min_ingestion = 3\n[http]\nlisten = \"127.0.0.1:2\"\ntoken = [\"0123456789abcdef\"]\n[drain]\nnotice = \"9s\"\n\
         on_complete = \"exit\"\n[distribution]\nsource = \"redirect\"\nmax = 9\n",
    );
    let changes = old.change_to(&new);
    assert!(
        !changes.can_self_restart(),
        "a new listen address might fail to bind"
    );

    let Changes {
        config,
        applied: taken,
        pending_restart: at_a_start,
    } = changes;
    let all = [
        "cluster.min_ingestion",
        "distribution.max",
        "distribution.source",
        "drain.notice",
        "drain.on_complete",
        "http.token",
    ];

    assert_eq!(
        taken, all,
        "removing log.level changes nothing, because it had the default value"
    );
    assert_eq!(at_a_start, ["http.listen"]);
    assert_eq!(
        (config.drain.notice, config.exit_when_drained),
        (Duration::from_secs(9), true)
    );
    assert_eq!(
        (
            config.policies.distribution.max,
            config.policies.ingestion.min
        ),
        (9, 3)
    );

    assert_eq!(
        (config.http.tokens.len(), config.http.listen.port()),
        (1, 1)
    );
    assert_eq!(config.distribution, new.distribution);

    // Keys that need a restart are reported on every reload until the restart happens.
    let again = config.change_to(&new);
    assert_eq!(
        (again.applied.len(), again.pending_restart),
        (0, at_a_start)
    );
    assert_eq!(config.change_to(&old).applied, all);
}

#[test]
fn dry_run_can_be_turned_off_without_a_restart() {
    let with = |dry_run: bool| {
        config(&format!(
            "[registry]\nurl = \"redis://h:1\"\n[orchestrator]\nenabled = true\n\
             dry_run = {dry_run}\n"
        ))
    };
    let changes = with(true).change_to(&with(false));
    assert_eq!(changes.applied, ["orchestrator.dry_run"]);
    assert!(
        !changes.config.policies.ingestion.dry_run && !changes.config.policies.distribution.dry_run
    );
}

#[test]
fn users_and_authentication_server_change_without_a_restart() {
    let users = |names: &[&str]| -> String {
        let user = |name: &&str| {
            format!("[[access.user]]\nname = \"{name}\"\npassword = \"{HASH}\"\nwatch = [\"*\"]\n")
        };
        names.iter().map(user).collect()
    };
    let no_users = config("");
    let one = config(&users(&["a"]));
    let two = config(&users(&["a", "b"]));
    let pairs = [
        (&one, &two, Some(2)),
        (&two, &one, Some(1)),
        (&no_users, &one, Some(1)),
        (&one, &no_users, None),
    ];

    for (from, to, count) in pairs {
        let changes = from.change_to(to);
        assert!(
            changes.pending_restart.is_empty() && !changes.applied.is_empty(),
            "{changes:?}"
        );
        assert_eq!(
            changes.config.access.map(|access| access.users.len()),
            count
        );
    }

    let elsewhere = config("[access]\nhttp = \"https://login.example/\"\n");
    for (from, to) in [(&elsewhere, &one), (&one, &elsewhere)] {
        let changes = from.change_to(to);
        assert!(changes.pending_restart.is_empty(), "{changes:?}");
        assert_eq!(
            changes.config.access.map(|access| access.http),
            to.access.clone().map(|access| access.http)
        );
    }
}

#[test]
fn changed_secret_file_is_detected_and_never_logged() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("token");
    let with = |token: &str| {
        std::fs::write(&file, token).expect("written");
        config(&format!("[http]\ntoken_file = {file:?}\n"))
    };
    let old = with("0123456789abcdef");
    let new = with("fedcba9876543210");
    let changes = old.change_to(&new);
    assert_eq!(changes.applied, ["http.token_file"]);
    assert_eq!(changes.config.http.tokens, new.http.tokens);
    assert!(!format!("{changes:?}").contains("fedcba"));
}

#[test]
fn every_fleet_key_applies_without_a_restart() {
    for key in crate::FLEET_KEYS {
        assert!(apply_fn(key).is_some(), "{key}");
    }
}

#[test]
fn key_tables_name_only_existing_keys() {
    let keys: Vec<String> = crate::reference()
        .keys()
        .chain(["camera", "paths", "path_defaults"].map(str::to_owned))
        .collect();
    let taken = LIVE_KEYS.iter().flat_map(|(names, _)| *names);
    for name in taken.chain(&MANUAL_RESTART_KEYS).chain(&crate::FLEET_KEYS) {
        assert!(keys.iter().any(|key| is_within(key, &[name])), "{name}");
    }
}

/// The test changes two keys. The settings replicator reads `cluster.require_auth_at_start` only at
/// startup, and the archive reads `mediamtx.min_disk_free` only at startup.
#[test]
fn startup_only_keys_trigger_a_self_restart() {
    let changes = config("starts_closed = true\n")
        .change_to(&config("[mediamtx]\nmin_disk_free = \"5GiB\"\n"));
    assert_eq!(
        changes.pending_restart,
        ["cluster.require_auth_at_start", "mediamtx.min_disk_free"]
    );
    assert!(changes.can_self_restart());
}

#[test]
fn live_change_gives_the_same_configuration_as_a_restart() {
    let minimal = format!(
        "node = {{ id = \"i1\", role = \"ingestion\", advertise = \"10.0.0.7\" }}\ncluster.name = \"a\"\ncluster.key = \"{KEY}\"\n\
         registry.url = \"redis://h:1\"\ncameras.redis = true\n"
    );
    let beginnings = [minimal.clone(), minimal + "access.jwks = \"https://h/\"\n"];
    let whole = |config: Config| {
        format!(
            "{:#?}",
            Config {
                own: LocalOverrides::default(),
                values: Values::default(),
                ..config
            }
        )
    };

    let mut untried = Vec::new();
    for section in crate::reference()
        .0
        .iter()
        .filter(|section| !section.is_repeated)
    {
        for entry in &section.keys {
            let key = format!("{}.{}", section.path, entry.name);
            // Secret files are covered by a separate test.
            if apply_fn(&key).is_none() || key.ends_with("_file") {
                continue;
            }

            let named = entry.values.split('`').skip(1).step_by(2);
            let others = [
                "7",
                "0.7",
                "0.07",
                "\"127.0.0.1:7\"",
                "\"17s\"",
                "\"17m\"",
                "\"7Gbit/s\"",
                "\"debug\"",
                "\"0123456789abcdef\"",
            ];

            let mut is_tried = false;
            for value in named.chain(others).chain([entry.example.as_str()]) {
                for text in &beginnings {
                    let Ok(new) = Config::parse(&format!("{text}{key} = {value}\n"), "agent.toml")
                    else {
                        continue;
                    };

                    let old = Config::parse(text, "agent.toml").expect("valid");
                    for (from, to) in [(&old, &new), (&new, &old)] {
                        let Changes {
                            config,
                            applied: taken,
                            pending_restart: at_a_start,
                        } = from.change_to(to);
                        if at_a_start.is_empty() {
                            is_tried |= taken.contains(&key);
                            assert!(whole(config) == whole(to.clone()), "{key} = {value}");
                        }
                    }
                }
            }

            untried.extend((!is_tried).then_some(key));
        }
    }

    assert_eq!(
        untried, [""; 0],
        "the test found no alternative value for these keys"
    );
}
