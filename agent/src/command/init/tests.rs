//! Tests `mtxfleet init` and `mtxfleet invite` in temporary directories.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};

use clap::Parser as _;
use mtxfleet_wire::{FleetView, Liveness, MemberView, NodeFacts};
use toml::Value;

use super::*;

#[derive(clap::Parser)]
struct Line {
    #[command(flatten)]
    init: Init,
}

fn init(dir: &Path, flags: &str) -> anyhow::Result<Plan> {
    let args = ["init", "--directory", dir.to_str().expect("text")]
        .into_iter()
        .chain(flags.split_whitespace());
    let line = Line::try_parse_from(args).unwrap_or_else(|error| panic!("{error}"));
    let plan = line.init.plan(true, None)?;
    config_dir::write(&plan.dir, &plan.files)?;
    Ok(plan)
}

fn refused(folder: &Path, flags: &str) -> String {
    let before = files(folder);
    let error = format!("{:#}", init(folder, flags).err().expect("it is refused"));
    assert_eq!(files(folder), before, "nothing is written");
    error
}

fn files(folder: &Path) -> Vec<(String, String)> {
    let all = std::fs::read_dir(folder)
        .into_iter()
        .flatten()
        .map(|entry| entry.expect("an entry").path());
    let text = |path: PathBuf| {
        (
            path.display().to_string(),
            std::fs::read_to_string(&path).unwrap_or_default(),
        )
    };
    let mut all: Vec<_> = all.map(text).collect();
    all.sort();
    all
}

fn load(folder: &Path) -> Config {
    Config::load(&folder.join(AGENT_TOML)).unwrap_or_else(|errors| panic!("{errors}"))
}

#[test]
fn init_writes_a_valid_node_with_private_secrets() {
    let all = tempfile::tempdir().expect("a directory");
    let folder = all.path().join("mtxfleet");
    let plan = init(
        &folder,
        "--role ingestion --advertise 127.77.0.1 --set cluster.min_distribution=1",
    )
    .expect("set up");
    let config = load(&folder);
    assert_eq!(
        (
            config.cluster.min_distribution,
            config.http.listen.to_string().as_str()
        ),
        (1, "127.77.0.1:8780")
    );

    assert_eq!(
        config.mediamtx.restart_command,
        ["touch", "/run/mtxfleet/mediamtx.restart"]
    );
    assert_eq!(
        config.mediamtx.rendered.file,
        Some(folder.join(MEDIAMTX_YML)),
        "the agent manages the file"
    );

    for (name, mode) in [
        ("agent.toml", 0o600),
        ("cluster.key", 0o600),
        ("settings.toml", 0o600),
        ("mediamtx.yml", 0o640),
    ] {
        let found = std::fs::metadata(folder.join(name))
            .expect("written")
            .permissions()
            .mode()
            & 0o777;
        assert_eq!(found, mode, "{name}");
    }

    let server = std::fs::read_to_string(folder.join(MEDIAMTX_YML)).expect("written");
    assert!(
        server.contains("/var/lib/mediamtx/recordings"),
        "MediaMTX records to the agent's recording directory:\n{server}"
    );
    assert_eq!(
        server,
        render_mediamtx(config).expect("rendered"),
        "the file matches the output of `mtxfleet render`"
    );

    let written = std::fs::read_to_string(folder.join(AGENT_TOML)).expect("written");
    assert!(
        written.contains("/usr/share/doc/mtxfleet/config.md"),
        "the header links to the packaged reference:\n{written}"
    );

    let summary = plan.summary(&[], true);
    assert!(
        summary.contains("TZ=UTC mediamtx ") && summary.contains("mtxfleet agent --config"),
        "{summary}"
    );
}

#[test]
fn existing_files_are_reported_and_never_overwritten() {
    let folder = tempfile::tempdir().expect("a directory");
    init(folder.path(), "--role ingestion --advertise 127.77.0.1").expect("set up");
    let again = refused(folder.path(), "--role distribution --advertise 127.77.0.1");
    assert!(
        again.contains("agent.toml already exists, so nothing was written"),
        "{again}"
    );

    std::fs::remove_file(folder.path().join(AGENT_TOML)).expect("there");
    let other = refused(folder.path(), "--role distribution --advertise 127.77.0.1");
    assert!(other.contains("mediamtx.yml already exists"), "{other}");

    let before = files(folder.path());
    init(folder.path(), "--role ingestion --advertise 127.77.0.1")
        .expect("an interrupted setup can be repeated");
    assert!(
        before
            .iter()
            .all(|file| files(folder.path()).contains(file)),
        "the same secrets"
    );
}

#[test]
fn second_machine_joins_with_an_invitation() {
    let all = tempfile::tempdir().expect("a directory");
    let [first, second, third] = ["first", "second", "third"].map(|name| all.path().join(name));
    let secret = all.path().join("archive.secret");
    std::fs::write(&secret, "s3cret\n").expect("written");

    let shared = format!(
        "--set cluster.name=berlin --set drain.viewer_window=5m --set \
         registry.url=redis://127.0.0.1:1 --set balancer.names=[\"live.example\"] --set \
         balancer.addresses=[\"203.0.113.7\"] --set archive.url=https://s3.example/berlin --set \
         archive.access_key=AKIA --set archive.secret_key_file={}",
        secret.display()
    );
    init(
        &first,
        &format!("--role ingestion --advertise 127.77.0.1 {shared}"),
    )
    .expect("set up");

    let mut text = std::fs::read_to_string(first.join(AGENT_TOML)).expect("written");
    text += &format!(
        "\n[[webhook]]\nurl = \"https://hooks.example/\"\nsecret = \"whsec_{}\"\n",
        "A".repeat(32)
    );
    std::fs::write(first.join(AGENT_TOML), text).expect("written");

    let (mut invitation, _) = invite::invitation(&first.join(AGENT_TOML)).expect("an invitation");
    let member = |name: &str, at: &str, liveness| MemberView {
        node: name.parse().expect("valid"),
        liveness,
        facts: Some(NodeFacts {
            gossip: at.to_owned(),
            ..NodeFacts::minimal(Role::Distribution)
        }),
        load: None,
        drain: None,
        moves: None,
        cameras: None,
        settings: None,
    };

    let members = vec![
        member("first", "127.77.0.1:7946", Liveness::Alive),
        member("gone", "127.77.0.8:7946", Liveness::Dead),
        member("other", "127.77.0.9:7946", Liveness::Alive),
    ];
    let seen_by = members[0].node.clone();
    let at = mtxfleet_wire::UnixMillis(1);
    let fleet = FleetView {
        cluster: "berlin".to_owned(),
        seen_by,
        at,
        members,
    };

    invite::add_seeds(&mut invitation, &fleet).expect("named");
    let file = all.path().join("invitation.toml");
    std::fs::write(&file, invitation.write().expect("TOML")).expect("written");

    init(
        &second,
        &format!("--from {} --role distribution", file.display()),
    )
    .expect("it joins");

    let one = load(&first);
    let two = load(&second);
    assert_eq!(two.cluster, one.cluster);
    assert!(
        two.http.tokens.is_empty() && one.http.tokens.len() == 1,
        "the second node gets the token from the fleet settings"
    );
    assert_eq!(two.drain.viewer_window, std::time::Duration::from_secs(300));
    assert_eq!(
        two.gossip.seeds,
        ["127.77.0.1:7946", "127.77.0.9:7946"],
        "other live nodes are seeds too"
    );
    assert_eq!(
        two.webhooks.len(),
        1,
        "webhooks are copied, because each agent sends only its own events"
    );
    assert!(
        two.node.advertise.starts_with("127."),
        "the node advertises the address that routes to the first node: {}",
        two.node.advertise
    );
    assert!(two.registry.url.is_some());
    assert_eq!(
        (two.balancer.names, two.balancer.addresses),
        (one.balancer.names, one.balancer.addresses)
    );

    std::fs::remove_file(secret).expect("there");
    let keys = load(&second)
        .archive
        .expect("the archive is shared")
        .keys
        .expect("shared");
    assert_eq!((keys.0.as_str(), keys.1.expose()), ("AKIA", "s3cret"));

    // Copying the key file is also enough to join.
    let joins = "--role distribution --advertise 127.77.0.3 --join 127.77.0.1";
    let lacks = refused(&third, joins);
    assert!(
        lacks.contains("run `mtxfleet invite` on that node"),
        "{lacks}"
    );

    std::fs::create_dir(&third).expect("made");
    let key = third.join("cluster.key");
    std::fs::copy(first.join("cluster.key"), &key).expect("copied");
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).expect("its own");

    // Give the directory another owner, as in the Debian package. Only root can do this.
    let is_root = chown(&third, Some(4242), Some(4243)).is_ok();
    init(&third, joins).expect("it joins");
    let copied = key.metadata().expect("there");
    let parent = third.metadata().expect("there");
    assert_eq!(copied.mode() & 0o777, 0o600);
    assert_eq!(
        (copied.uid(), copied.gid()),
        (parent.uid(), parent.gid()),
        "root: {is_root}"
    );
    assert_eq!(
        (load(&third).cluster.key, load(&third).gossip.seeds),
        (one.cluster.key, vec!["127.77.0.1:7946".to_owned()])
    );
}

#[test]
fn symlink_target_keeps_its_permissions() {
    let all = tempfile::tempdir().expect("a directory");
    let folder = all.path().join("mtxfleet");
    let elsewhere = all.path().join("elsewhere");
    std::fs::create_dir(&folder).expect("made");
    std::fs::write(&elsewhere, "0123456789abcdef-token\n").expect("written");
    std::fs::set_permissions(&elsewhere, std::fs::Permissions::from_mode(0o644)).expect("its own");
    symlink(&elsewhere, folder.join("http.token")).expect("a link");
    init(&folder, "--role ingestion --advertise 127.77.0.1").expect("set up");
    assert_eq!(
        load(&folder).http.tokens[0].expose(),
        "0123456789abcdef-token"
    );
    assert_eq!(elsewhere.metadata().expect("there").mode() & 0o777, 0o644);
}

#[test]
fn multiple_tokens_survive_a_repeated_init() {
    let all = tempfile::tempdir().expect("a directory");
    let folder = all.path().join("mtxfleet");
    let file = all.path().join("init.toml");
    std::fs::write(
        &file,
        "[http]\ntoken = [\"operator-operator\", \"operator-tomorrow\"]\n",
    )
    .expect("written");

    let flags = format!(
        "--from {} --role ingestion --advertise 127.77.0.1",
        file.display()
    );
    for _ in 0..2 {
        init(&folder, &flags).expect("set up");
        let tokens = load(&folder).http.tokens;
        assert_eq!(
            (tokens.len(), tokens[0].expose(), tokens[1].expose()),
            (2, "operator-operator", "operator-tomorrow")
        );
        std::fs::remove_file(folder.join(AGENT_TOML)).expect("there");
    }
}

#[test]
fn both_roles_share_a_machine() {
    let folder = tempfile::tempdir().expect("a directory");
    let alone = refused(folder.path(), "--role distribution --beside");
    assert!(
        alone.contains("requires an existing node on this machine"),
        "{alone}"
    );

    init(
        folder.path(),
        "--role ingestion --advertise 127.77.0.1 --set node.id=m1",
    )
    .expect("set up");

    let plan = init(folder.path(), "--role distribution --second-node")
        .expect("the second node is set up");
    let one = load(folder.path());
    let two = load(&folder.path().join("distribution"));
    assert_eq!(
        (two.node.id.as_str(), &two.node.advertise),
        ("m1-distribution", &one.node.advertise)
    );

    let listens = |config: &Config| {
        [
            config.gossip.listen.to_string(),
            config.http.listen.to_string(),
            config.resolver.listen.to_string(),
            config.balancer.agent_check.to_string(),
            config.mediamtx.rtsp.clone(),
            config.mediamtx.api.to_string(),
            config.mediamtx.metrics.to_string(),
            config.mediamtx.playback.to_string(),
        ]
    };

    let here = listens(&one);
    let second_ports = listens(&two);
    assert!(
        here.iter().all(|address| !second_ports.contains(address)),
        "{here:?} {second_ports:?}"
    );
    assert_ne!(one.node.state_dir, two.node.state_dir);
    assert_eq!(
        two.mediamtx.restart_command,
        ["touch", "/run/mtxfleet/mediamtx@distribution.restart"]
    );
    assert_eq!(two.gossip.seeds, ["127.77.0.1:7946"]);
    assert_eq!(
        two.mediamtx.rendered.file,
        Some(folder.path().join("distribution/mediamtx.yml"))
    );
    assert!(plan.summary(&[], true).contains("mtxfleet agent"));

    // The second MediaMTX listens on the same IP address as the first.
    let other = tempfile::tempdir().expect("a directory");
    let listen = "--set mediamtx.rtsp_listen=127.77.0.1:8600 --set mediamtx.rtsp=127.77.0.1:8600";
    init(
        other.path(),
        &format!("--role ingestion --advertise 127.77.0.1 {listen}"),
    )
    .expect("set up");
    init(other.path(), "--role distribution --beside").expect("the second node is set up");

    let mediamtx = load(&other.path().join("distribution")).mediamtx;
    assert_eq!(
        mediamtx
            .rendered
            .rtsp_listen
            .map(|listen| listen.to_string())
            .as_deref(),
        Some("127.77.0.1:9600")
    );
    assert_eq!(mediamtx.rtsp, "127.77.0.1:9600");
}

#[test]
fn printed_invite_command_uses_an_absolute_path() {
    let flags = "init --directory here --role ingestion --advertise 127.77.0.1";
    let line = Line::try_parse_from(flags.split(' ')).unwrap_or_else(|error| panic!("{error}"));
    let summary = line
        .init
        .plan(true, None)
        .expect("it could be set up")
        .summary(&[], true);
    let config = std::path::absolute("here/agent.toml").expect("a path");
    assert!(
        summary.contains(&format!("mtxfleet invite --config {}", config.display())),
        "{summary}"
    );
}

#[test]
fn user_data_file_sets_up_a_node_and_an_invalid_one_writes_nothing() {
    let all = tempfile::tempdir().expect("a directory");
    let folder = all.path().join("mtxfleet");
    let file = all.path().join("init.toml");
    let from = format!("--from {}", file.display());
    let good = format!(
        "role = \"distribution\"\njoin = \"127.0.0.1\"\n[cluster]\nkey = \"{}\"\n[cloud]\ndriver = \"local\"\nurl = \"http://127.0.0.1:1\"\n\
         [registry]\nurl = \"redis://127.0.0.1:1\"\n",
        "0f".repeat(32)
    );
    for (wrong, expected) in [
        ("", "is empty"),
        ("role = ", "is not valid TOML"),
        ("#cloud-config\nrunmcd: []\n", "is not valid TOML"),
        (
            &good.replace("distribution", "distributoin"),
            "node.role: \"distributoin\" is not valid; use",
        ),
        (
            &good.replace("driver", "drivre"),
            "cloud.drivre: unknown key; did you mean \"driver\"?",
        ),
        (
            &good.replace("[cluster]", "node = 3\n[cluster]"),
            "must be a table",
        ),
        (
            &good.replace("0f0f", "0f"),
            "cluster.key: must be 64 hexadecimal digits",
        ),
        (&good.replace("role =", "rolle ="), "the node has no role"),
    ] {
        std::fs::write(&file, wrong).expect("written");
        let error = refused(&folder, &from);
        assert!(error.contains(expected), "{expected:?} is not in:\n{error}");
    }

    // These inputs arrive instead of an invitation when SSH or sudo fails, or when a cloud image
    // forbids root logins.
    for (wrong, expected) in [
        ("", "is empty"),
        ("Please login as the user \"admin\".\n", "Please login"),
    ] {
        let error = format!(
            "{:#}",
            parse_input(Path::new("-"), wrong).expect_err("the input is not an invitation")
        );
        assert!(
            error.contains("standard input") && error.contains("SSH") && error.contains(expected),
            "{error}"
        );
    }

    std::fs::write(&file, &good).expect("written");
    init(&folder, &from).expect("set up");
    let config = load(&folder);
    assert!(
        config.cloud.is_some() && config.gossip.seeds == ["127.0.0.1:7946"],
        "{config:?}"
    );

    let text = std::fs::read_to_string(folder.join(AGENT_TOML)).expect("written");
    assert!(
        !text.contains("0f0f"),
        "secrets are stored in separate files:\n{text}"
    );
}

#[test]
fn aws_config_has_no_instance_specific_keys() {
    let folder = tempfile::tempdir().expect("a directory");
    let flags = "--role ingestion --set cloud.driver=aws --set registry.url=redis://127.0.0.1:1 --join \
         127.0.0.1";
    std::fs::write(folder.path().join("cluster.key"), "0f".repeat(32)).expect("written");

    let plan = init(folder.path(), flags).expect("set up");
    let text = std::fs::read_to_string(folder.path().join(AGENT_TOML)).expect("written");
    let settings = InitKeys::parse(&text).expect("TOML");
    for key in ["node.id", "node.advertise", "node.instance", "node.zone"] {
        assert_eq!(settings.get(key), None, "{text}");
    }

    assert_eq!(settings.text("http.listen"), Some("0.0.0.0:8780"), "{text}");
    let summary = plan.summary(&[], true);
    assert!(
        summary.starts_with("Created ingestion node in the fleet") && !summary.contains("invite"),
        "{summary}"
    );

    // An autoscaling group has one role, so a second node's orchestrator would scale the wrong
    // group.
    let refusal = refused(folder.path(), "--role distribution --beside");
    assert!(
        refusal.contains("launch another instance for this role"),
        "{refusal}"
    );

    // An explicit address is still written.
    let named = tempfile::tempdir().expect("a directory");
    let flags = "--role ingestion --set cloud.driver=aws --set registry.url=redis://127.0.0.1:1 \
         --advertise 127.77.0.1";
    init(named.path(), flags).expect("set up");
    assert_eq!(
        load(named.path()).http.listen.to_string(),
        "127.77.0.1:8780"
    );
}

#[test]
fn seeds_get_the_default_port_and_set_values_need_no_quotes() {
    let mut settings = InitKeys::default();
    for (text, key, value) in [
        (
            "cluster.min_distribution=1",
            "cluster.min_distribution",
            Value::Integer(1),
        ),
        (
            "registry.url=redis://:a=b@10.0.0.5:6379",
            "registry.url",
            "redis://:a=b@10.0.0.5:6379".into(),
        ),
        ("drain.viewer_window=5m", "drain.viewer_window", "5m".into()),
        (
            "mediamtx.restart_command=[\"a\", \"b\"]",
            "mediamtx.restart_command",
            vec!["a", "b"].into(),
        ),
        (
            "balancer.haproxy.quiet=\"2s\"",
            "balancer.haproxy.quiet",
            "2s".into(),
        ),
    ] {
        settings.set_text(text).expect(text);
        assert_eq!(settings.get(key), Some(&value), "{text}");
    }

    for wrong in ["cluster", "role=ingestion"] {
        settings.set_text(wrong).expect_err(wrong);
    }
    settings
        .set(
            "gossip.seeds",
            vec![
                "10.0.0.5",
                "10.0.0.6:7000",
                "fd00::5",
                "[fd00::6]:1",
                "_gossip._udp.fleet.example",
            ],
        )
        .expect("set");

    settings.complete_seeds();
    let seeds = [
        "10.0.0.5:7946",
        "10.0.0.6:7000",
        "[fd00::5]:7946",
        "[fd00::6]:1",
        "_gossip._udp.fleet.example",
    ];
    assert_eq!(settings.seeds(), seeds);
}

/// Returns the configuration that the AWS template stores as a secret, with CloudFormation's
/// substitutions applied.
fn settings_of_template() -> String {
    let template = include_str!("../../../../packaging/aws/fleet.yaml");
    let (_, rest) = template
        .split_once("SecretString: !Sub\n        - |\n")
        .expect("it has settings");
    let (text, _) = rest.split_once("\n        - ").expect("they end");
    let text: Vec<&str> = text.lines().map(str::trim).collect();
    [
        (
            "{{resolve:secretsmanager:${ClusterKey}}}",
            "0f".repeat(32).as_str(),
        ),
        (
            "{{resolve:secretsmanager:${OperatorToken}}}",
            "operator-operator",
        ),
        (
            "{{resolve:secretsmanager:${WorkerToken}}}",
            "worker-worker-worker",
        ),
        (
            "{{resolve:secretsmanager:${RedisToken}}}",
            "redis-redis-redis",
        ),
        ("${Redis.PrimaryEndPoint.Address}", "redis.example"),
        ("${AWS::StackName}", "berlin"),
        ("${AWS::Region}", "eu-central-1"),
        ("${AWS::URLSuffix}", "amazonaws.com"),
        ("${Strict}", "true"),
        ("${Tls}", "tls = \"all\""),
        ("${Archive}", "berlin-archive"),
        ("${Ingestion}", "15"),
        ("${IngestionMin}", "3"),
        ("${Distribution}", "27"),
    ]
    .iter()
    .fold(text.join("\n"), |text, (from, to)| text.replace(from, to))
}

#[test]
fn aws_template_sets_up_both_roles() {
    let settings = settings_of_template();
    assert!(
        !settings.contains('$') && !settings.contains("{{"),
        "{settings}"
    );

    for role in ["ingestion", "distribution"] {
        let folder = tempfile::tempdir().expect("a directory");
        let file = folder.path().join("init.toml");
        std::fs::write(&file, format!("role = \"{role}\"\n{settings}\n")).expect("written");
        let to = folder.path().join("mtxfleet");
        init(
            &to,
            &format!("--advertise 127.77.0.1 --from {}", file.display()),
        )
        .expect("set up");

        let config = load(&to);
        assert_eq!(
            (config.node.role.as_str(), config.cluster.name.as_str()),
            (role, "berlin")
        );

        let url = config
            .registry
            .url
            .as_ref()
            .map(|url| url.expose().to_owned());
        assert_eq!(
            url.as_deref(),
            Some("rediss://:redis-redis-redis@redis.example:6379")
        );
        assert!(config.orchestrator.enabled && config.archive.is_some() && config.cloud.is_some());

        // The balancers forward HLS and WHEP viewers to these servers.
        let served = &config.mediamtx.rendered;
        assert!(served.file.is_some() && served.hls.is_some() && served.webrtc.is_some());
        assert!(config.cluster.strict && to.join("fleet.pem").exists());
    }
}

#[test]
fn existing_recordings_are_not_deleted_before_a_retention_is_set() {
    let root = tempfile::tempdir().expect("a directory");
    let recordings = root.path().join("recordings");
    std::fs::create_dir_all(recordings.join("site/gate")).expect("created");
    let rendered = |name: &str| {
        let flags = format!(
            "--role ingestion --advertise 127.77.0.1 --set mediamtx.recording_dir={}",
            recordings.display()
        );
        init(&root.path().join(name), &flags).expect("set up");
        let text =
            std::fs::read_to_string(root.path().join(name).join(MEDIAMTX_YML)).expect("written");
        mediamtx_config::Document::parse(&text)
            .expect("valid")
            .with_own_retentions()
            .retention()
    };

    assert_ne!(rendered("empty"), Some(mediamtx_config::Retention::Forever));
    std::fs::write(recordings.join("site/gate/old.mp4"), "video").expect("written");
    assert_eq!(rendered("used"), Some(mediamtx_config::Retention::Forever));
}
