//! Tests the parsing of `[access]` and its conversion to MediaMTX users.

use mediamtx_config::{Action, Auth, User};
use mtxfleet_config_reader::section;
use mtxfleet_wire::Role;

use super::{Access, access};

const HASH: &str = "sha256:6nHCWnpgIka0w5gkuFVniJSpb0O7m3ExnDlwCh4EUiI=";

fn parsed(text: &str) -> Result<Option<Access>, String> {
    let read = section::read(text, "agent.toml", |root| {
        access(&root.table("access"), false)
    });
    read.map_err(|errors| errors.to_string())
}

fn users(access: &str, role: Role) -> Vec<User> {
    match parsed(access).unwrap().unwrap().auth(role) {
        Auth::Internal { users } => users,
        other => panic!("{other:?}"),
    }
}

#[test]
fn users_are_converted_by_role_and_stream() {
    let text = format!(
        "[access]\n[[access.user]]\nname = \"gate\"\npassword = \"{HASH}\"\npublish = [\"gate.1\"]\nwatch = [\"site/*.b\", \"x\"]\n\
         [[access.user]]\nname = \"camera\"\npassword = \"{HASH}\"\npublish = [\"*\"]\n"
    );
    let paths = |user: &User, action| {
        let of_action = user
            .permissions
            .iter()
            .filter(move |permission| permission.action == action);
        of_action
            .map(|permission| permission.path.clone())
            .collect::<Vec<_>>()
    };

    let [gate, camera] = &users(&text, Role::Ingestion)[..] else {
        panic!("two users")
    };
    assert_eq!((gate.user.as_str(), gate.password.as_str()), ("gate", HASH));
    assert_eq!(paths(gate, Action::Publish), ["gate.1"]);
    assert_eq!(paths(gate, Action::Read), ["~^site/.*\\.b$", "x"]);
    assert_eq!(paths(camera, Action::Publish), [""], "all");

    let [gate] = &users(&text, Role::Distribution)[..] else {
        panic!("distribution nodes have no publishers")
    };
    assert!(paths(gate, Action::Publish).is_empty() && paths(gate, Action::Read).len() == 2);
}

#[test]
fn balancer_addresses_are_excluded_from_networks() {
    let anonymous_user = "[[access.user]]\nnetworks = [\"10.0.0.0/30\"]\nwatch = [\"*\"]\n";
    let seen = |balancers: &str| {
        users(
            &format!("[access]\nbalancers = {balancers}\n{anonymous_user}"),
            Role::Distribution,
        )
    };
    let [user] = &seen("[\"10.0.0.1\"]")[..] else {
        panic!("one")
    };

    assert_eq!(
        (user.user.as_str(), &user.ips[..]),
        (
            "any",
            &["10.0.0.0/32".to_owned(), "10.0.0.2/31".to_owned()][..]
        )
    );
    assert_eq!(seen("[]")[0].ips, ["10.0.0.0/30"]);

    // Excluding the balancers' addresses leaves this user with no networks. That must be an error,
    // because MediaMTX treats an empty list as allowing every address.
    let swallowed = parsed(&format!(
        "[access]\nbalancers = [\"10.0.0.0/8\"]\n{anonymous_user}"
    ))
    .unwrap_err();
    assert!(
        swallowed.contains("only load balancer addresses"),
        "{swallowed}"
    );

    let hidden = parsed(&format!("[access]\n{anonymous_user}")).unwrap_err();
    assert!(
        hidden.contains("a load balancer hides client addresses"),
        "{hidden}"
    );
}

#[test]
fn external_networks_count_as_limits_that_an_unlisted_balancer_defeats() {
    let includes_balancer = |keys: &str, networks: &str| {
        let read = |root: section::Section<'_>| crate::ExternalNetworks::read(&root);
        let access = Access {
            external_networks: section::read(networks, "agent.toml", read).unwrap(),
            ..parsed(&format!("[access]\n{keys}")).unwrap().unwrap()
        };
        let mut networks = access.networks();
        networks.any(|network| network.contains([10, 0, 0, 5].into()))
    };
    let server = "http = 'http://127.0.0.1:1/'";
    let listed = format!("{server}\nbalancers = ['10.0.0.5']");
    let limit = "rtsp = ['10.0.0.0/24']";
    assert!(includes_balancer(server, limit));
    assert!(!includes_balancer(&listed, limit));
    assert!(!includes_balancer("open = false", limit));
    assert!(!includes_balancer(server, "api = ['10.0.0.0/24']"));
}

#[test]
fn anonymous_publisher_is_detected() {
    let open = |user: &str| {
        let access = parsed(&format!(
            "[access]\nbalancers = []\n[[access.user]]\n{user}"
        ))
        .unwrap();
        access.unwrap().allows_anonymous(Action::Publish)
    };
    assert!(open("publish = [\"*\"]\n"));
    assert!(!open("watch = [\"*\"]\n"));
    assert!(!open("networks = [\"10.0.0.0/8\"]\npublish = [\"*\"]\n"));
    assert!(!open(&format!(
        "name = \"gate\"\npassword = \"{HASH}\"\npublish = [\"*\"]\n"
    )));
}

#[test]
fn useless_or_ambiguous_access_settings_are_errors() {
    assert!(parsed("").unwrap().is_none());
    let cases = [
        ("[access]\n", "no client could publish or watch"),
        (
            "[access]\njwt_issuer = \"x\"\nhttp = \"http://h/\"\n",
            "has no effect without jwks",
        ),
        (
            "[access]\ndoorman = \"0.0.0.0:1\"\nhttp = \"http://h/\"\n",
            "not on loopback",
        ),
        (
            "[[access.user]]\nname = \"a\"\nwatch = [\"*\"]\n",
            "access.user.name: is set without password",
        ),
        (
            "[[access.user]]\nname = \"fleet\"\nwatch = [\"*\"]\n",
            "a reserved name",
        ),
        (
            "[[access.user]]\nname = \"a\"\npassword = \"secret\"\nwatch = [\"*\"]\n",
            "mtxfleet hash-password",
        ),
        (
            "[[access.user]]\nwatch = [\"a b\"]\n",
            "is not a stream pattern",
        ),
        ("[[access.user]]\n", "has no permissions"),
    ];

    for (text, wanted) in cases {
        let message = parsed(text).unwrap_err();
        assert!(
            message.contains(wanted) && !message.contains("secret"),
            "{text}: {message}"
        );
    }
}

#[test]
fn mediamtx_asks_the_agent_with_an_auth_server_or_tokens() {
    for one in [
        "http = \"http://login.example/\"",
        "jwks = \"https://id.example/jwks\"",
    ] {
        let access = parsed(&format!("[access]\n{one}\n")).unwrap().unwrap();
        assert!(
            matches!(access.auth(Role::Distribution), Auth::Agent { address } if address == access.auth_listen)
        );
    }
}
