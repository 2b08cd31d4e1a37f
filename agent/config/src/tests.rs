//! Tests the parsing of `agent.toml`, mainly its error messages.

use std::time::Duration;

use mtxfleet_wire::{Bitrate, Role};

use super::*;

const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

/// Returns a minimal valid file of 7 lines.
fn minimal() -> String {
    format!(
        "[node]\nid = \"dist-1\"\nrole = \"distribution\"\nadvertise = \"10.0.0.7\"\n[cluster]\n\
         name = \"prod\"\nkey = \"{KEY}\"\n"
    )
}

fn errors(text: &str) -> Vec<String> {
    let errors = Config::parse(text, "agent.toml").expect_err("this text has errors");
    errors.to_string().lines().map(str::to_owned).collect()
}

/// Returns the errors of the minimal file with `lines` appended, starting at line 8.
fn errors_with(lines: &str) -> Vec<String> {
    errors(&(minimal() + lines))
}

#[test]
fn mistyped_ip_that_parses_as_a_host_name_is_rejected() {
    let message = errors(&minimal().replace("10.0.0.7", "10.0.0.256")).concat();
    assert!(
        message.contains("cannot build a URL from 10.0.0.256:8780")
            && message.contains("Correct node.advertise"),
        "{message}"
    );
}

#[test]
fn minimal_file_has_the_expected_defaults() {
    let config = Config::parse(&minimal(), "agent.toml").unwrap();
    assert_eq!(config.node.role, Role::Distribution);
    assert_eq!(config.drain, mtxfleet_drain::DrainSettings::default());
    assert!(!config.exit_when_drained && config.webhooks.is_empty());
    assert_eq!(config.gossip.advertise, "10.0.0.7:7946");
    assert_eq!(config.gossip.interval, Duration::from_millis(200));
    assert_eq!(config.http.advertise.as_str(), "http://10.0.0.7:8780/");
    assert_eq!(
        config.mediamtx.advertised_rtsp(&config.node.advertise),
        "10.0.0.7:8554"
    );
    assert_eq!(config.mediamtx.capacity, Bitrate(1_000_000_000));
    assert_eq!(config.mediamtx.min_disk_free, 1 << 30);
    assert_eq!(config.resolver.limits.hold, Duration::from_secs(8));
    assert_eq!(config.cluster.keys().len(), 1);
    assert_eq!(
        (
            config.cluster.minimum(Role::Ingestion),
            config.cluster.minimum(Role::Distribution)
        ),
        (1, 2)
    );
}

#[test]
fn all_errors_are_reported_with_line_numbers() {
    let text = "\
[node]
role = \"relay\"
adverties = \"10.0.0.7\"

[mediamtx]
capacity = \"1Gbps\"
user = \"fleet\"
sample_every = 1

[gossip]
listen = \"localhost:7946\"
seeds = [\"10.0.0.5:7946\", \"nonsense\", 7]
suspect_phi = \"8\"

[drain]
worker_deadline = \"5\"
batch = 2
viewer_window = \"5s\"

[[webhook]]
secret = \"whsec_c2hvcnQ=\"
events = [\"drain.over\"]
";

    let expected = [
        "agent.toml:1: node.advertise: is missing; set it, for example advertise = \"10.0.0.7\"",
        "agent.toml:2: node.role: \"relay\" is not valid; use \"distribution\" or \"ingestion\"",
        "agent.toml:3: node.adverties: unknown key; did you mean \"advertise\"?",
        "agent.toml:6: mediamtx.capacity: \"Gbps\" is not a valid unit here; use bit/s, kbit/s, \
         Mbit/s, Gbit/s, for example \"800Mbit/s\"",
        "agent.toml:7: mediamtx.user: requires password: set both or neither",
        "agent.toml:8: mediamtx.sample_every: the value is a number; expected a quoted string, \
         for example \"1s\"",
        "agent.toml:11: gossip.listen: \"localhost:7946\" is not a listen address; use IP:PORT \
         or [IPV6]:PORT, not a host name",
        "agent.toml:12: gossip.seeds: seed \"nonsense\" is not valid: write host:port, such as \
         10.0.0.5:7946 or seeds.example:7946, or an SRV name, such as _gossip._udp.fleet.example",
        "agent.toml:12: gossip.seeds: the list contains a number; expected quoted strings",
        "agent.toml:13: gossip.suspect_phi: \"8\" is not valid; expected a number from 1 to \
         100, without quotes",
        "agent.toml:16: drain.worker_deadline: \"5\" has no unit; use for example \"5s\"",
        "agent.toml:17: drain.batch: 2 is not valid; expected a number from 0.01 to 1, without \
         quotes",
        "agent.toml:18: drain.viewer_window: drain.viewer_disconnect_period must not be longer \
         than drain.viewer_window, because it is the final part of that window",
        "agent.toml:20: webhook.url: is missing; set it, for example url = \
         \"https://hooks.example/mtxfleet\"",
        "agent.toml:21: webhook.secret: must be whsec_ followed by 24 to 64 bytes in base64; \
         generate one with `echo whsec_$(openssl rand -base64 32)`",
        "agent.toml:22: webhook.events: \"drain.over\" is not an event type; choose from \
         node.joined, node.state, node.suspected, node.health, node.replaced, drain.notice, \
         drain.phase, drain.move, drain.cancelled, drain.ended, camera.taken, \
         camera.handed_over, camera.unreachable, camera.reachable, inventory.taken, \
         inventory.refused, problem.found, problem.solved",
        "agent.toml: cluster.name: is missing; set it, for example name = \"prod\"",
        "agent.toml: cluster.key: is missing; set it to the 64 hexadecimal digits that `openssl \
         rand -hex 32` prints, or set key_file",
    ];

    let messages = errors(text);
    for (messages, expected) in messages.iter().zip(expected) {
        assert_eq!(messages, expected);
    }
    assert_eq!(messages.len(), expected.len(), "{messages:#?}");
}

#[test]
fn invalid_value_causes_no_follow_up_errors() {
    let hash = "sha256:6nHCWnpgIka0w5gkuFVniJSpb0O7m3ExnDlwCh4EUiI=";
    let cloud = "[cloud]\ndriver = \"local\"\nurl = \"http://h/\"\n";
    let archive = "[archive]\nurl = \"https://h/b\"\naccess_key = \"a\"\n";
    for (lines, key) in [
        (
            "min_distribution = -1\n[distribution]\nmin = 1",
            "cluster.min_distribution",
        ),
        (
            "starts_strict = true\nstrict = 0\n[access]\nhttp = \"http://h/\"",
            "cluster.strict",
        ),
        ("[access]\njwks = 1\njwt_issuer = \"x\"", "access.jwks"),
        ("[[access.user]]\nwatch = [1]", "access.user.watch"),
        (
            &format!("[[access.user]]\nname = 1\npassword = \"{hash}\"\nwatch = [\"*\"]"),
            "access.user.name",
        ),
        (
            &format!("{archive}secret_key_file = \"absent\""),
            "archive.secret_key_file",
        ),
        (
            &format!("[mediamtx]\nrecording_dir = 1\n{archive}secret_key = \"s\""),
            "mediamtx.recording_dir",
        ),
        (
            "[mediamtx]\nrtsps = 1\ncertificate = \"c\"\ncertificate_key = \"k\"",
            "mediamtx.rtsps",
        ),
        (
            "[http]\ntls_listen = 1\ncertificate = \"c\"\ncertificate_key = \"k\"",
            "http.tls_listen",
        ),
        (
            "[drain]\nviewer_window = 100\nviewer_cut = \"90s\"",
            "drain.viewer_window",
        ),
        (
            "[registry]\nurl = 1\nauthority = \"a\"\n[cameras]\nredis = true",
            "registry.url",
        ),
        ("[cloud]\ndriver = 1\nurl = \"http://h/\"", "cloud.driver"),
        ("[cloud]\ndriver = \"local\"\nurl = 1", "cloud.url"),
        (
            &format!("{cloud}[orchestrator]\nenabled = 0"),
            "orchestrator.enabled",
        ),
        (
            "[distribution]\nmin = 900\nmax = \"950\"",
            "distribution.max",
        ),
    ] {
        let messages = errors(&(minimal().replace("\"distribution\"", "\"ingestion\"") + lines));
        assert!(
            messages.len() == 1 && messages[0].contains(&format!(" {key}: ")),
            "{lines}: {messages:#?}"
        );
    }
}

#[test]
fn tables_after_an_invalid_one_are_still_checked() {
    let hook = format!("[[webhook]]\nsecret = \"whsec_{}\"\nurl = ", "A".repeat(32));
    let schedule = "[[ingestion.schedule]]\nname = \"a\"\ncron = \"0 1 * * *\"\nmin = 2\nlasts = ";
    let messages = errors_with(&format!(
        "{hook}1\n{hook}\"https://h/\"\n{schedule}1\n{schedule}\"1h\"\n"
    ));
    assert_eq!(messages.len(), 2, "{messages:#?}");
}

#[test]
fn an_unknown_key_is_found_at_any_depth() {
    let messages = errors_with(
        "[balancer.haproxy]\nquite = \"1s\"\n[balancer.elb]\narn = 1\n[[webhooks]]\nurl = \"\"\n",
    );
    assert_eq!(
        messages,
        [
            "agent.toml:9: balancer.haproxy.quite: unknown key; did you mean \"quiet_period\"?",
            "agent.toml:10: balancer.elb: unknown key; remove it, or see docs/ref/config.md for \
             all keys",
            "agent.toml:12: webhooks: unknown key; did you mean \"webhook\"?",
        ]
    );

    assert_eq!(
        errors_with("[foo]\n"),
        ["agent.toml:8: foo: unknown key; remove it, or see docs/ref/config.md for all keys"]
    );
    assert!(errors_with("[log]\n[node.x]\ny = 1\n")[0].contains("node.x"));
    assert!(Config::parse(&("top = 1\n".to_owned() + &minimal()), "agent.toml").is_err());
}

#[test]
fn syntax_errors_are_reported_with_other_errors() {
    let messages = errors_with("[drain]\nbatch = \nnotice = \"3\"\n[drain]\n");
    assert!(
        messages
            .iter()
            .any(|line| line.starts_with("agent.toml:9: ") && line.contains("not valid TOML")),
        "{messages:#?}"
    );
    assert!(
        messages
            .iter()
            .any(|line| line.starts_with("agent.toml:10: drain.notice")),
        "{messages:#?}"
    );
    assert!(
        messages
            .iter()
            .any(|line| line.starts_with("agent.toml:11: ") && line.contains("duplicate")),
        "{messages:#?}"
    );
    assert!(
        !messages.iter().any(|line| line.contains("is missing")),
        "{messages:#?}"
    );

    for garbage in [
        "=",
        "[",
        "\"",
        "[[",
        "\u{0}",
        "a = {",
        "x = 1\nx = 2",
        "[node",
        "\u{feff}",
    ] {
        assert!(Config::parse(garbage, "agent.toml").is_err(), "{garbage:?}");
    }
}

#[test]
fn values_out_of_range_name_the_range() {
    for (lines, messages) in [
        (
            "[resolver]\nhold = \"10s\"",
            "resolver.hold: \"10s\" is out of range; use 0ms to 9500ms",
        ),
        (
            "[resolver]\nlisten = \"0.0.0.0:8700\"",
            "resolver.listen: \"0.0.0.0:8700\" is not a loopback address",
        ),
        (
            "[resolver]\nmax_connections = -1",
            "resolver.max_connections: -1 is not valid; expected a whole number from 1 to 65536",
        ),
        (
            "[resolver]\nmax_connections = 0x1_0000_0000_0000_0000",
            "resolver.max_connections: ",
        ),
        (
            "[gossip]\nsuspect_phi = nan",
            "gossip.suspect_phi: nan is not valid",
        ),
        (
            "[gossip]\ndead_after = \"20s\"\ndead_node_grace = \"10s\"",
            "gossip.dead_node_grace: must be longer",
        ),
        (
            "[mediamtx]\nadvertise_rtsp_port = 70000",
            "mediamtx.advertise_rtsp_port: 70000 is not valid",
        ),
        ("[http]\ntoken = \"short\"", "http.token: must be 16 to 512"),
        (
            "[registry]\nurl = \"http://h:6379\"",
            "registry.url: is not a Redis URL",
        ),
        (
            "[balancer]\nnames = [\"live.example:443\"]",
            "balancer.names: \"live.example:443\" is not a DNS name; use for",
        ),
        (
            "[balancer]\nnames = [\"10.0.0.3\"]",
            "balancer.names: \"10.0.0.3\" is not a DNS name",
        ),
        (
            "[log]\nlevel = \"loud\"",
            "log.level: \"loud\" is not a log level",
        ),
        ("drain = 5", "cluster.drain: unknown key"),
    ] {
        let errors = errors_with(lines);
        assert!(
            errors.len() == 1 && errors[0].contains(messages),
            "{lines}: {errors:#?}"
        );
    }

    assert_eq!(
        errors(&("drain = 5\n".to_owned() + &minimal())),
        ["agent.toml:1: drain: the value is a number; expected a table [drain]"]
    );
}

#[test]
fn secrets_load_from_files_and_are_never_logged() {
    let dir = tempfile::tempdir().unwrap();
    // Use a byte order mark and CRLF, as Windows editors do.
    std::fs::write(dir.path().join("key"), format!("\u{feff}{KEY}\r\n")).unwrap();
    std::fs::write(dir.path().join("bad"), "secret-but-no-key\n").unwrap();

    let file = dir.path().join("agent.toml").display().to_string();
    let with = |cluster: &str| {
        let text = minimal().replace(&format!("key = \"{KEY}\"\n"), cluster)
            + "[http]\ntoken = \"0123456789abcdef-token\"\n[registry]\n\
                 url = \"redis://u:hidden@h:1\"\n";
        Config::parse(&text, &file)
    };
    let config = with(&format!(
        "key_file = \"key\"\nnext_key = \"{}\"\n",
        "ab".repeat(32)
    ))
    .unwrap();

    assert_eq!(config.cluster.key, ClusterKey::from_hex(KEY).unwrap());
    assert_eq!(config.cluster.keys().len(), 2);
    let shown = format!("{config:?}");
    for secret in ["0001020304", "abababab", "abcdef-token", "hidden"] {
        assert!(!shown.contains(secret), "{secret} in {shown}");
    }

    std::fs::write(
        dir.path().join("token"),
        "0123456789abcdef-token\n# rotated in May\n",
    )
    .unwrap();

    let remarked = Config::parse(&(minimal() + "[http]\ntoken_file = \"token\"\n"), &file).unwrap();
    assert_eq!(remarked.http.tokens.len(), 1);
    let messages = |cluster: &str| with(cluster).unwrap_err().to_string();
    let bad = messages("key_file = \"bad\"\n");
    assert!(
        bad.contains("its content must be 64 hexadecimal digits") && !bad.contains("secret-but"),
        "{bad}"
    );
    assert!(messages("key_file = \"absent\"\n").contains("cannot read"));
    assert!(
        messages(&format!("key_file = \"key\"\nkey = \"{KEY}\"\n"))
            .contains("cannot be used together with key")
    );
    assert!(
        Config::load(&dir.path().join("absent.toml"))
            .unwrap_err()
            .to_string()
            .contains("cannot be read")
    );
}

#[test]
fn drain_uses_the_same_camera_overlap_as_other_moves() {
    let text = minimal().replace("\"distribution\"", "\"ingestion\"");
    for (lines, seconds) in [
        ("", [10, 3]),
        ("[cameras]\nrelease_delay = \"7s\"\n", [7, 7]),
        (
            "[cameras]\nfile = \"cameras.toml\"\nlet_go_after = \"7s\"\n",
            [7, 7],
        ),
    ] {
        let config = Config::parse(&(text.clone() + lines), "agent.toml").unwrap();
        let overlaps = [config.drain.release_after, config.drain.release_held_after];
        assert_eq!(overlaps, seconds.map(Duration::from_secs), "{lines}");
    }
}

#[test]
fn truncated_or_corrupted_file_does_not_panic() {
    let example = include_str!("../../../docs/ref/agent.toml").replace("\n# ", "\n");
    assert!(
        example.is_ascii(),
        "the test slices at arbitrary byte offsets"
    );
    for cut in (0..example.len()).step_by(61) {
        _ = Config::parse(&example[..cut], "agent.toml");
        let changed = format!("{}\"{}", &example[..cut], &example[cut + 1..]);
        _ = Config::parse(&changed, "agent.toml");
    }
}

#[test]
fn warns_if_workers_need_the_operator_token() {
    let warns = |lines: &str| {
        let config = Config::parse(&(minimal() + "[http]\n" + lines), "agent.toml").unwrap();
        config
            .warnings()
            .any(|note| note.contains("http.worker_token"))
    };
    let token = "token = \"0123456789abcdef\"\n";
    assert!(warns(token) && warns(&format!("{token}worker_{token}")));
    assert!(!warns(&format!(
        "{token}worker_token = \"fedcba9876543210\"\n"
    )));
}

#[test]
fn webhook_events_accept_a_prefix_wildcard() {
    let hook = |events| {
        let secret = format!("whsec_{}", "A".repeat(32));
        let text = minimal()
            + &format!(
                "[[webhook]]\nurl = \"https://h/\"\nsecret = \"{secret}\"\n\
                 events = [\"{events}\"]\n"
            );
        Config::parse(&text, "agent.toml").is_ok()
    };
    assert!(hook("drain.*") && hook("drain.ended"));
    assert!(!hook("drains.*") && !hook("drain"));
}

#[test]
fn cloud_keys_must_match_the_driver() {
    let redis = "[registry]\nurl = \"redis://h:1\"\n";
    let cloud = |lines: &str| {
        let text = format!("{}[cloud]\n{lines}\n{redis}", minimal());
        Config::parse(&text, "agent.toml").map(|config| config.cloud)
    };
    assert_eq!(cloud("").unwrap(), None);

    let local = cloud("driver = \"local\"\nurl = \"http://127.0.0.1:8770\"\n")
        .unwrap()
        .unwrap();
    assert_eq!(
        local.driver,
        CloudDriver::Local {
            url: "http://127.0.0.1:8770".parse().unwrap()
        }
    );

    let exec = "driver = \"exec\"\nlist = [\"ls\", \"-x\"]\ngrow = [\"g\"]\nend = [\"e\"]\n";
    let CloudDriver::Exec { list, .. } = cloud(exec).unwrap().unwrap().driver else {
        panic!("another driver")
    };

    assert_eq!(list, ["ls", "-x"]);
    for (lines, messages) in [
        (
            "url = \"http://h/\"",
            "agent.toml:9: cloud.url: has no effect without driver = \"local\"",
        ),
        (
            "driver = \"local\"",
            "cloud.url: is missing; set it, for example url = \"http://127.0.0.1:8770\"",
        ),
        (
            "driver = \"exec\"\nlist = [\"l\"]\nend = [\"e\"]",
            "cloud.grow: is missing",
        ),
        (
            "driver = \"exec\"\nlist = [\"\"]\nend = [\"e\"]\ngrow = [\"g\"]",
            "cloud.list: contains an empty string",
        ),
        (
            "driver = \"own\"",
            "cloud.driver: \"own\" is not valid; use \"local\" or \"exec\" or \"aws\"",
        ),
        (
            "driver = \"local\"\nurl = \"http://h/\"\n[cloud.aws]",
            "cloud.aws: has no effect without driver = \"aws\"",
        ),
        (
            "driver = \"aws\"\nurl = \"http://h/\"",
            "cloud.url: has no effect without driver = \"local\"",
        ),
        (
            "driver = \"aws\"\n[cloud.aws]\ntarget_groups = [\"rtsp\"]",
            "cloud.aws.target_groups: \"rtsp\" is not an ARN",
        ),
    ] {
        let errors = cloud(lines).unwrap_err().to_string();
        assert!(errors.contains(messages), "{lines}: {errors}");
    }
}

#[test]
fn aws_metadata_supplies_address_zone_and_instance() {
    let text = format!(
        "[node]\nrole = \"distribution\"\n[cluster]\nname = \"prod\"\nkey = \"{KEY}\"\n[cloud]\ndriver = \"aws\"\n\
         [registry]\nurl = \"redis://h:1\"\n"
    );
    assert!(
        Config::parse(&text, "agent.toml").is_ok(),
        "the file is valid without metadata too"
    );

    let machine = Machine {
        instance: mtxfleet_wire::InstanceId::new("i-0abc").unwrap(),
        region: "eu-central-1".into(),
        zone: "eu-central-1a".into(),
        address: "10.1.2.3".into(),
        public: Some("198.51.100.7".into()),
        group: None,
        image: None,
    };
    let on = |text: &str| {
        read(
            text,
            "agent.toml",
            Some(machine.clone()),
            SavedSettings::Unknown,
        )
        .unwrap()
    };

    let config = on(&text);
    assert_eq!(
        (config.node.id.as_str(), config.node.zone.as_str()),
        ("i-0abc", "eu-central-1a")
    );
    assert_eq!(
        (
            config.node.instance.as_ref(),
            config.node.advertise.as_str()
        ),
        (Some(&machine.instance), "10.1.2.3")
    );

    assert_eq!(config.gossip.advertise, "10.1.2.3:7946");
    let cloud = config.cloud.unwrap();
    assert_eq!(
        cloud.growing.poll_interval,
        Duration::from_secs(15),
        "AWS rate limits apply to the whole account"
    );

    let CloudDriver::Aws(aws) = cloud.driver else {
        panic!("another driver")
    };
    assert_eq!(aws.machine, machine);

    let serves = |keys: &str| {
        on(&format!("{text}[mediamtx]\n{keys}"))
            .mediamtx
            .rendered
            .webrtc
            .map(|it| it.additional_hosts)
    };
    assert_eq!(serves(""), None);
    assert_eq!(
        serves("webrtc = \"0.0.0.0:8889\""),
        Some(vec!["198.51.100.7".to_owned()])
    );

    let own = "webrtc = \"0.0.0.0:8889\"\nwebrtc_public = [\"live.example\"]";
    assert_eq!(serves(own), Some(vec!["live.example".to_owned()]));
    let named = on(&text.replace(
        "[node]\n",
        "[node]\nid = \"d\"\nadvertise = \"d.example\"\nzone = \"z\"\n",
    ));
    assert_eq!(
        (
            named.node.id.as_str(),
            named.node.advertise.as_str(),
            named.node.zone.as_str()
        ),
        ("d", "d.example", "z")
    );
}

#[test]
fn lease_shorter_than_a_cloud_call_is_rejected() {
    let short = minimal() + "[registry]\nurl = \"redis://h:1\"\nlease_ttl = \"4s\"\n";
    assert!(Config::parse(&short, "agent.toml").is_ok());
    let messages =
        errors(&(short + "[cloud]\ndriver = \"local\"\nurl = \"http://127.0.0.1:8770\"\n"));
    assert_eq!(
        messages,
        [
            "agent.toml:10: registry.lease_ttl: must be 5s or longer with a [cloud] section, \
             because each cloud call must finish within the lease"
        ]
    );
}

#[test]
fn policy_errors_say_how_to_fix_them() {
    let redis = "[registry]\nurl = \"redis://h:1\"\n";
    for (lines, messages) in [
        (
            "[distribution]\nmin = 5\nmax = 3\n",
            "agent.toml:9: distribution.min: 5 is greater than max (3); lower min or raise max",
        ),
        (
            "[distribution]\nmax = 1\n",
            "agent.toml:9: distribution.max: 2 is greater than max (1); lower min or raise max",
        ),
        (
            "[distribution]\nmin = 1\n",
            "distribution.min: 1 is below cluster.min_distribution (2), the number of nodes \
             that must stay in service; raise min to at least that number",
        ),
        (
            "[distribution]\nreaders_per_node = 0\n",
            "distribution.readers_per_node: 0 is not valid; expected a number from 1",
        ),
        (
            "[distribution]\ncameras_per_node = 5\n",
            "distribution.cameras_per_node: unknown key",
        ),
        (
            "[ingestion]\nup_window = 5\n",
            "ingestion.up_window: the value is a number; expected a quoted string",
        ),
        (
            "[orchestrator]\nenabled = \"yes\"\n",
            "orchestrator.enabled: the value is a string; expected true or false, without quotes",
        ),
        (
            "[orchestrator]\nenabled = true\n",
            "orchestrator.enabled: the orchestrator is elected through Redis; set registry.url",
        ),
        (
            "[[ingestion.schedule]]\nname = \"a\"\ncron = \"often\"\nlasts = \"1h\"\nmin = 2\n",
            "ingestion.schedule: \"a\": cron: ",
        ),
        (
            "[[distribution.schedule]]\nname = \"night\"\ncron = \"0 1 * * *\"\nlasts = \"1h\"\n\
             min = 1\n",
            "distribution.schedule: the min of schedule \"night\" is below \
             cluster.min_distribution (2)",
        ),
    ] {
        let errors = errors_with(lines);
        assert!(
            errors.len() == 1 && errors[0].contains(messages),
            "{lines}: {errors:#?}"
        );
    }

    let text = minimal()
        + redis
        + "[orchestrator]\nenabled = true\ndry_run = true\n[distribution]\ngrow_step = 2\ncpu_limit = 0\n\
           outbound_per_node = \"1Gbit/s\"\n[[distribution.schedule]]\nname = \"s\"\ncron = \"0 14 * * 6\"\n\
           lasts = \"6h\"\nmin = 4\n";
    let config = Config::parse(&text, "agent.toml").unwrap_or_else(|errors| panic!("{errors}"));
    let policy = config.policies.distribution;
    assert!(policy.dry_run && config.policies.ingestion.dry_run);
    assert_eq!(
        (
            policy.grow_step,
            policy.cpu_limit,
            policy.metrics[1].per_node
        ),
        (Some(2), None, 1e9)
    );

    assert_eq!(
        (
            policy.schedules[0].min,
            policy.schedules[0].time_zone.as_str()
        ),
        (Some(4), "UTC")
    );

    let minimal = Config::parse(&minimal(), "agent.toml").unwrap();
    assert!(!minimal.orchestrator.enabled && minimal.orchestrator().is_none());
    assert_eq!(
        minimal.policies.distribution,
        mtxfleet_leader::distribution_orchestrator::policy()
    );
    let mut ingestion = minimal.policies.ingestion;
    ingestion
        .metrics
        .retain(|rule| rule.metric != mtxfleet_leader::engine::Metric::Outbound);
    assert_eq!(ingestion, mtxfleet_leader::ingestion_orchestrator::policy());
}

#[test]
fn ingestion_scales_by_its_outgoing_traffic_too() {
    let text = format!(
        "node = {{ role = 'ingestion', advertise = '10.0.0.7' }}\ncluster = {{ name = 'a', \
         key = '{}' }}\nmediamtx.capacity = '300Mbit/s'",
        "0f".repeat(32)
    );
    let policy = Config::parse(&text, "agent.toml")
        .unwrap()
        .policies
        .ingestion;
    assert_eq!(policy.capacity().0, [50.0, 400e6, 300e6, 0.8]);
}
