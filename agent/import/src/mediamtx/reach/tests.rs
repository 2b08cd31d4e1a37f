use mtxfleet_config::Config;
use mtxfleet_config::edit::{tables, text};
use toml_edit::DocumentMut;

use crate::mediamtx::listeners::Listener;
use crate::mediamtx::surroundings::{PublishedPort, Surroundings};
use crate::{plan, read};

const LOCAL: &str = "only from 127.0.0.0/8, ::1/128";
const ONLY_RTSP: &str = "rtmp: no\nhls: no\nwebrtc: no\nsrt: no\n";
const ANNA: &str = "authInternalUsers: [{user: anna, pass: x, permissions: \
    [{action: read}, {action: playback}, {action: api}]}]\n";

/// Returns the settings and the changes to access, for a machine that has two subnets.
fn migrate(file: &str, published: Option<Vec<PublishedPort>>) -> (DocumentMut, String) {
    let surroundings = Surroundings {
        subnets: vec![
            "10.0.0.0/24".parse().unwrap(),
            "10.9.0.0/24".parse().unwrap(),
        ],
        node_address: "10.0.0.5".parse().ok(),
        published,
        ..Surroundings::default()
    };
    let source = read(file.as_bytes(), &surroundings).unwrap();
    let mut settings = "[access]\nopen = false\nbalancers = []\n".parse().unwrap();
    let changes = plan::apply(&source, &mut settings).unwrap();
    let node = include_str!("../../../../../docs/ref/agent.toml");
    Config::parse_with_settings(node, "agent.toml", &settings.to_string()).unwrap();

    let access =
        changes.iter().filter_map(
            |change| match change.name.strip_prefix("external_networks.") {
                Some(service) => Some(format!("{service} = {}", change.details)),
                None => (change.kind == "user").then(|| change.details.clone()),
            },
        );
    (settings, Vec::from_iter(access).join("; "))
}

fn access(file: &str) -> String {
    migrate(file, None).1
}

#[test]
fn private_playback_and_api_limit_only_their_own_permissions() {
    let ports =
        "playback: yes\nplaybackAddress: 127.0.0.1:9996\napi: yes\napiAddress: 127.0.0.1:9997";
    let (mut settings, access) = migrate(&format!("{ANNA}{ports}"), None);
    assert_eq!(
        access,
        format!("may watch *; may play recordings of *, {LOCAL}; may use the control API, {LOCAL}")
    );

    let users = tables(&mut settings, "access.user").unwrap();
    let hashes = Vec::from_iter(users.iter().map(|user| text(user, "password")));
    assert_eq!(
        hashes[0], hashes[1],
        "a password with two hashes gets no ticket"
    );
}

#[test]
fn action_that_no_port_offered_is_left_out() {
    assert_eq!(access(ANNA), "may watch *");
    assert_eq!(
        access("rtsp: no\nrtmp: no\nwebrtc: no\nsrt: no"),
        "may watch *"
    );
    let protected =
        "rtsp: no\nrtmp: no\nwebrtc: no\npaths: {a: {srtPublishPassphrase: secret-phrase}}";
    assert_eq!(access(protected), "may watch *");
}

#[test]
fn bind_address_is_a_limit_only_if_the_fleet_listens_elsewhere() {
    let bound = |address| access(&format!("{ONLY_RTSP}{ANNA}rtspAddress: {address}:8554"));
    assert_eq!(bound("10.0.0.5"), "may watch *");
    assert_eq!(
        bound("10.9.0.5"),
        "may watch *, only from 10.9.0.0/24, 127.0.0.0/8, ::1/128"
    );
    let playback = access("playback: yes\nplaybackAddress: 10.0.0.5:9996");
    assert!(
        playback.contains("recordings of *, only from 10.0.0.0/24"),
        "{playback}"
    );

    let encrypted =
        format!("{ONLY_RTSP}{ANNA}rtspEncryption: strict\nrtspsAddress: 127.0.0.1:8322");
    assert_eq!(access(&encrypted), format!("may watch *, {LOCAL}"));
}

#[test]
fn playback_at_the_only_address_stays_private_on_machines_that_join() {
    let surroundings = Surroundings {
        subnets: vec!["10.0.0.0/24".parse().unwrap()],
        node_address: "10.0.0.5".parse().ok(),
        ..Surroundings::default()
    };
    let file = format!("{ANNA}playback: yes\nplaybackAddress: 10.0.0.5:9996");
    let users = read(file.as_bytes(), &surroundings).unwrap().users;
    let player = users.iter().find(|user| !user.permissions[2].is_empty());
    assert!(player.unwrap().networks.contains(&surroundings.subnets[0]));
}

#[test]
fn container_offers_only_what_its_published_ports_offer() {
    let hls = PublishedPort {
        inside: 8888,
        is_udp: false,
        outside: Listener { ip: None, port: 80 },
    };
    assert_eq!(
        migrate("api: no", Some(vec![hls])).1,
        format!("may publish *, {LOCAL}; may watch *")
    );
    assert_eq!(
        migrate("api: no", Some(Vec::new())).1,
        format!("may publish *, and watch *, {LOCAL}")
    );
}

#[test]
fn clients_of_a_proxy_do_not_get_the_permissions_of_its_address() {
    let proxy = "hlsTrustedProxies: [10.0.0.2]\n";
    let office =
        "authInternalUsers: [{user: any, ips: [10.0.0.2/31], permissions: [{action: read}]}]";
    assert_eq!(
        access(&format!("{proxy}{office}")),
        "may watch *, only from 10.0.0.3/32"
    );
    assert_eq!(access(&format!("{proxy}{ANNA}")), "may watch *");
    assert_eq!(
        access(&format!(
            "{proxy}authMethod: http\nauthHTTPAddress: https://login.example/"
        )),
        r#"hls = ["0.0.0.0/0", "::/0", "!10.0.0.2/32"]; playback = []"#
    );
}

#[test]
fn proxy_for_live_video_does_not_reach_private_recordings() {
    let anyone = |ips| {
        format!(
            "authInternalUsers: [{{user: any, ips: [{ips}], permissions: [{{action: playback}}]}}]"
        )
    };
    let playback = |proxy: &str, more: &str| {
        access(&format!(
            "playback: yes\nwebrtcTrustedProxies: [{proxy}]\n{more}"
        ))
    };
    assert_eq!(
        playback("10.0.0.2", &anyone("10.0.0.2/31")),
        "may play recordings of *, only from 10.0.0.3/32"
    );
    let bound = format!("{}\nplaybackAddress: 10.0.0.5:9996", anyone(""));
    let bound = playback("10.0.0.0/25", &bound);
    assert!(bound.contains("only from 10.0.0.128/25"), "{bound}");
    let server = playback(
        "10.0.0.2",
        "authMethod: http\nauthHTTPAddress: https://login.example/",
    );
    assert!(
        server.ends_with(r#"playback = ["0.0.0.0/0", "::/0", "!10.0.0.2/32"]"#),
        "{server}"
    );

    assert_eq!(
        playback("10.0.0.2", &anyone("")),
        "may play recordings of *"
    );
    assert!(playback("127.0.0.1", &anyone("127.0.0.1")).contains("127.0.0.1"));
}

#[test]
fn tokens_are_limited_for_each_protocol() {
    assert_eq!(
        access(
            "authMethod: jwt\nauthJWTJWKS: https://id.example/\nrtsp: no\nhlsAddress: 127.0.0.1:80"
        ),
        r#"rtsp = []; hls = ["127.0.0.0/8", "::1/128"]; playback = []"#
    );
}
