//! Tests of access revocation.

use mediamtx_config::{Action, Permission, User};
use mtxfleet_wire::ticket_user;

use super::*;

const fn at(seconds: u64) -> UnixMillis {
    UnixMillis(seconds * 1000)
}

fn viewer(name: &str, hash: &str, path: &str) -> User {
    User {
        permissions: vec![Permission {
            action: Action::Read,
            path: path.to_owned(),
        }],
        ..User::named(name, hash, [])
    }
}

fn access(users: &[User]) -> Access {
    Access {
        users: users.to_vec(),
        ..Access::allow_all()
    }
}

/// Returns a permission history in which the users changed from `before` to `after` at second 100.
/// MediaMTX applied the change at second 101.
fn changed(before: &[User], after: &[User]) -> Ledger {
    let mut ledger = Ledger::default();
    ledger.update(Some(&access(before)), at(0));
    ledger.update(Some(&access(after)), at(100));
    ledger.mark_applied(at(101));
    ledger
}

fn session<'a>(user: &'a str, stream: &'a str, started: u64) -> Session<'a> {
    Session {
        user,
        address: Some([10, 1, 0, 7].into()),
        publishes: false,
        stream,
        started: at(started),
    }
}

fn is_revoked(ledger: &Ledger, user: &str, stream: &str, started: u64) -> bool {
    ledger.is_revoked(&session(user, stream, started), at(200), Duration::ZERO)
}

#[test]
fn removing_a_user_revokes_only_that_user() {
    let ledger = changed(
        &[viewer("anna", "a", ""), viewer("bob", "b", "")],
        &[viewer("bob", "b", "")],
    );
    assert!(is_revoked(&ledger, "anna", "cam1", 50));
    assert!(
        is_revoked(&ledger, "anna", "cam1", 105),
        "a slower node admitted it"
    );

    for other in ["bob", "", "known-to-the-authentication-server", FLEET_USER] {
        assert!(!is_revoked(&ledger, other, "cam1", 50), "{other}");
    }
}

#[test]
fn password_change_revokes_only_sessions_that_may_have_used_the_old_password() {
    let ledger = changed(
        &[viewer("anna", "old", ""), viewer("anna", "new", "")],
        &[viewer("anna", "new", "")],
    );
    assert!(is_revoked(&ledger, "anna", "cam1", 50));
    assert!(!is_revoked(&ledger, "anna", "cam1", 102));
    let [old, new] = ["old", "new"].map(|hash| ticket_user("anna", &password_tag(hash)));
    assert!(is_revoked(&ledger, &old, "cam1", 102));
    assert!(!is_revoked(&ledger, &new, "cam1", 50));
}

#[test]
fn narrowed_permissions_revoke_only_what_is_no_longer_allowed() {
    let before = [User::named("anna", "a", [Action::Read, Action::Publish])];
    let ledger = changed(&before, &[viewer("anna", "a", "~^gate/.*$")]);
    assert!(is_revoked(&ledger, "anna", "yard", 50) && !is_revoked(&ledger, "anna", "gate/1", 50));
    assert!(ledger.is_revoked(
        &Session {
            publishes: true,
            ..session("anna", "gate/1", 50)
        },
        at(200),
        Duration::ZERO
    ));

    for (name, hash) in [("anna", "a"), ("any", "")] {
        let from = |network: &str| {
            [User {
                ips: vec![network.to_owned()],
                ..viewer(name, hash, "")
            }]
        };
        assert!(
            is_revoked(
                &changed(&from("10.0.0.0/8"), &from("10.2.0.0/16")),
                "anna",
                "cam1",
                50
            ),
            "{name}"
        );

        assert!(
            !is_revoked(
                &changed(&from("10.0.0.0/8"), &from("10.1.0.0/16")),
                "anna",
                "cam1",
                50
            ),
            "{name}"
        );
    }
}

#[test]
fn closing_a_fleet_or_removing_a_user_from_an_open_fleet_revokes_nothing() {
    let everyone = Access::allow_all().users;
    assert!(!is_revoked(&changed(&everyone, &[]), "", "cam1", 50));
    let with_anna = [&everyone[..], &[viewer("anna", "a", "")]].concat();
    assert!(!is_revoked(
        &changed(&with_anna, &everyone),
        "anna",
        "cam1",
        50
    ));
}

#[test]
fn node_that_waits_for_the_settings_revokes_nothing() {
    let mut ledger = changed(&[], &[viewer("anna", "a", "")]);
    ledger.update(Some(&Access::deny_all()), at(150));
    assert!(!is_revoked(&ledger, "anna", "cam1", 120));
}

#[test]
fn sessions_end_even_if_mediamtx_never_gets_the_change() {
    let mut ledger = changed(&[], &[viewer("anna", "a", "")]);
    // Serialize and reload the state, to simulate a restart of the agent between the two updates.
    ledger = serde_json::from_str(&serde_json::to_string(&ledger).unwrap()).unwrap();
    ledger.update(Some(&access(&[])), at(150));

    let ends =
        |started, now, delay| ledger.is_revoked(&session("anna", "cam1", started), at(now), delay);
    assert!(
        !ends(120, 151, Duration::ZERO)
            && ends(120, 153, Duration::ZERO)
            && ends(900, 901, Duration::ZERO)
    );
    assert!(!ends(120, 153, BALANCER_HEAD_START) && ends(120, 156, BALANCER_HEAD_START));
    assert_ne!(ledger.revision(at(900)), ledger.revision(at(901)));
    ledger.mark_applied(at(160));
    assert_eq!(ledger.revision(at(900)), ledger.revision(at(901)));
}
