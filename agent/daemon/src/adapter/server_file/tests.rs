//! Tests the configuration file writer, mostly against the real MediaMTX. No write may disconnect a
//! client.

mod cleaner;

use mediamtx_config::{Action, User};
use mtxfleet_config::{Access, Inventory};
use mtxfleet_mediamtx::{MediaMtxSettings, PathsByFile, Pulls};
use mtxfleet_node::event::Event;
use mtxfleet_node::inventory::Camera;
use mtxfleet_node::server::sample::ServerSample;
use mtxfleet_test_support::real_server::{Process, RealServer, find, free_address, wait_for};

use super::*;

const WHAT: &str = "rewriting the configuration of a real MediaMTX";

struct Fixture {
    dir: tempfile::TempDir,
    config: Arc<Config>,
    mediamtx: Arc<MediaMtx>,
    clock: Clock,
    program: PathBuf,
    rtsp: std::net::SocketAddr,
}

impl Fixture {
    fn new() -> Option<Self> {
        let (program, _) = (find("mediamtx", WHAT)?, find("ffmpeg", WHAT)?);
        Self::with(program)
    }

    fn with(program: PathBuf) -> Option<Self> {
        let dir = tempfile::tempdir().expect("a directory");
        let rtsp = free_address();
        let text = format!(
            "[node]\nid = \"i\"\nrole = \"ingestion\"\nadvertise = \"127.0.0.1\"\n[cluster]\nname = \"a\"\nkey = \"{}\"\n[mediamtx]\n\
             api = \"http://{}\"\nmetrics = \"http://{}\"\nplayback = \"http://{}\"\nrtsp = \"{rtsp}\"\nrtsp_listen = \"{rtsp}\"\n\
             recording_dir = {:?}\nfile = \"mediamtx.yml\"\nown_settings = \"own.yml\"\nprogram = {program:?}\n",
            "0f".repeat(32),
            free_address(),
            free_address(),
            free_address(),
            dir.path().join("recordings"),
        );

        let config = Config::parse(&text, dir.path().join("agent.toml").to_str()?);
        let config = config.unwrap_or_else(|errors| panic!("{errors}"));
        let settings = MediaMtxSettings {
            api: config.mediamtx.api.clone(),
            credentials: Some(config.cluster.key.fleet_credentials()),
            timeout: config.mediamtx.timeout,
        };
        let mediamtx = Arc::new(MediaMtx::new(settings).expect("valid"));
        Some(Self {
            dir,
            config: Arc::new(config),
            mediamtx,
            clock: Clock::start(),
            program,
            rtsp,
        })
    }

    fn file(&self) -> PathBuf {
        self.config
            .mediamtx
            .rendered
            .file
            .clone()
            .expect("it is named")
    }

    fn writer(&self, pulls: &Pulls) -> ServerFileWriter {
        let config = watch::channel(Arc::clone(&self.config)).1;
        ServerFileWriter::new(
            self.file(),
            config,
            Arc::clone(&self.mediamtx),
            Some(pulls.subscribe()),
            self.clock,
        )
    }

    fn settings(&self, text: &str) {
        std::fs::write(self.dir.path().join("own.yml"), text).expect("written");
    }

    async fn sample(&self) -> ServerSample {
        self.mediamtx.sample(&self.clock).await.expect("it answers")
    }

    /// Returns each stream's start time and the connected sessions, in a form that can be compared.
    async fn connected(&self) -> String {
        let sample = self.sample().await;
        let there = sample.paths.iter().filter(|path| path.available);
        let paths: Vec<_> = there
            .map(|path| (&path.name, path.available_since))
            .collect();
        let sessions: BTreeSet<_> = sample.sessions.iter().map(|session| &session.id).collect();
        format!("{paths:?} {sessions:?}")
    }

    /// Returns the settings that MediaMTX has loaded. `settings` is `global` or `pathdefaults`.
    async fn loaded_settings(&self, settings: &str) -> serde_json::Value {
        let credentials = self.config.cluster.key.fleet_credentials();
        let url = self
            .config
            .mediamtx
            .api
            .join(&format!("/v3/config/{settings}/get"))
            .expect("valid");
        let request = reqwest::Client::new()
            .get(url)
            .basic_auth(credentials.user, Some(credentials.password));
        request
            .send()
            .await
            .expect("answered")
            .json()
            .await
            .expect("JSON")
    }

    async fn record_delete_after(&self) -> String {
        self.loaded_settings("pathdefaults").await["recordDeleteAfter"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    }
}

#[tokio::test]
async fn hand_written_file_is_backed_up() {
    mtxfleet_sys::tls::install_crypto();
    // MediaMTX is not running and cannot validate the file.
    let fixture = Fixture::with("/no/such/program".into()).expect("a configuration");
    fixture.settings("# nothing yet\n");
    std::fs::write(fixture.file(), "logLevel: debug\n").expect("written");

    let mut writer = ServerFileWriter {
        pulls: None,
        ..fixture.writer(&Pulls::start(Arc::clone(&fixture.mediamtx), None).0)
    };
    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::Written
    );

    let text = |name: &str| std::fs::read_to_string(fixture.dir.path().join(name)).expect("there");
    assert_eq!(text("mediamtx.yml.before-mtxfleet"), "logLevel: debug\n");
    assert!(Document::is_rendered(&text("mediamtx.yml")));

    fixture.settings("apiAddress: :9997\n");
    let kept = writer.sync().await;
    assert!(matches!(kept, Ok(SyncOutcome::Unchanged)), "{kept:?}");

    let status = writer.status(kept).text;
    assert!(
        status.contains("own.yml: apiAddress")
            && status.contains("set mediamtx.api in agent.toml instead"),
        "{status}"
    );
}

#[tokio::test(start_paused = true)]
async fn camera_with_invalid_entry_stays_in_the_file_and_blocks_nothing() {
    mtxfleet_sys::tls::install_crypto();
    // MediaMTX is not running and cannot validate the file.
    let fixture = Fixture::with("/no/such/program".into()).expect("a configuration");
    fixture.settings("# nothing yet\n");

    let (pulls, _events) = Pulls::start(Arc::clone(&fixture.mediamtx), None);
    let mut writer = fixture.writer(&pulls);
    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::Written
    );

    let text = || std::fs::read_to_string(fixture.file()).expect("there");
    let camera =
        |name| format!("  {name}:\n    source: rtsp://127.0.0.1:1/a\n    {MARK_KEY}: {MARK}abc\n");
    std::fs::write(
        fixture.file(),
        text() + &camera("gate") + &camera("not-here"),
    )
    .expect("written");
    pulls.set_desired(DesiredPulls {
        keep: ["gate".parse().expect("valid")].into(),
        ..DesiredPulls::default()
    });
    fixture.settings("pathDefaults:\n  recordDeleteAfter: 2d\n");

    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::Written
    );

    let text = text();
    assert!(
        text.contains("recordDeleteAfter: \"2d\"") && text.contains("gate:"),
        "{text}"
    );
    assert!(!text.contains("not-here"), "{text}");
}

#[tokio::test]
async fn camera_that_mediamtx_refuses_blocks_no_other_change() {
    mtxfleet_sys::tls::install_crypto();
    let Some(fixture) = Fixture::new() else {
        return;
    };
    fixture.settings("# nothing yet\n");
    let (pulls, mut events) = Pulls::start(Arc::clone(&fixture.mediamtx), None);
    let mut writer = fixture.writer(&pulls);
    writer.sync().await.expect("sync succeeds");
    let program = fixture.program.to_str().expect("text");
    let _server = Process::start(program, &[fixture.file().to_str().expect("text")]);

    let camera = |name: &str, key: &str, value: &str| {
        let path = serde_json::json!({"source": "rtsp://127.0.0.1:1/a", key: value});
        let path = path.as_object().expect("an object").clone();
        let name = name.parse().expect("valid");
        Camera::new(name, path, false, &fixture.config.cluster.key).expect("a URL")
    };
    pulls.set_desired(DesiredPulls {
        pull: vec![
            camera("refused", "rtspTransport", "pigeon"),
            camera("unprintable", "whepBearerToken", "a\u{7f}\u{85}\u{ffff}"),
        ],
        ..DesiredPulls::default()
    });
    let refusal = async {
        while !matches!(events.recv().await, Some(Event::PathsCompared(it)) if !it.refused.is_empty())
        {
        }
    };
    tokio::time::timeout(Duration::from_secs(60), refusal)
        .await
        .expect("MediaMTX refuses a camera");

    fixture.settings("paths:\n  new:\n");
    for _ in 0..2 {
        writer.sync().await.expect("sync succeeds");
    }
    let text = std::fs::read_to_string(fixture.file()).expect("there");
    let has = |name| text.contains(&format!("  {name}:"));
    assert_eq!(
        ["new", "unprintable", "refused"].map(has),
        [true, true, false],
        "{text}"
    );
}

#[tokio::test]
async fn file_that_crashed_mediamtx_is_rewritten_with_its_cameras() {
    let Some(program) = find("mediamtx", WHAT) else {
        return;
    };
    mtxfleet_sys::tls::install_crypto();

    let fixture = Fixture::with(program).expect("a configuration");
    let program = fixture.program.to_str().expect("text");
    fixture.settings("# nothing yet\n");
    let (pulls, _events) = Pulls::start(Arc::clone(&fixture.mediamtx), None);
    assert_eq!(
        fixture.writer(&pulls).sync().await.expect("sync succeeds"),
        SyncOutcome::Written
    );

    let text = || std::fs::read_to_string(fixture.file()).expect("there");
    let camera = format!("  gate:\n    source: rtsp://127.0.0.1:1/a\n    {MARK_KEY}: {MARK}abc\n");
    std::fs::write(fixture.file(), text() + &camera + "hlsVariant: none\n").expect("written");
    accepts(program, &text())
        .await
        .expect_err("there is no such variant");

    let mut writer = fixture.writer(&pulls);
    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::AwaitingCameras,
        "MediaMTX may be starting"
    );
    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::Written
    );
    assert!(
        text().contains("gate") && !text().contains("hlsVariant"),
        "{}",
        text()
    );
    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::Unchanged
    );

    let _server = Process::start(program, &[fixture.file().to_str().expect("text")]);
    wait_for("MediaMTX answers", async || {
        fixture.mediamtx.sample(&fixture.clock).await.is_ok()
    })
    .await;
    pulls.set_desired(DesiredPulls::default());
    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::Written,
        "MediaMTX may have started with the old file"
    );
    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::Unchanged
    );
}

#[tokio::test]
async fn retention_does_not_alternate_while_the_file_cannot_be_written() {
    mtxfleet_sys::tls::install_crypto();
    let fixture = Fixture::with("/no/such/program".into()).expect("a configuration");
    let (pulls, _events) = Pulls::start(Arc::clone(&fixture.mediamtx), None);
    let mut writer = ServerFileWriter {
        pulls: None,
        disk: Some(watch::channel(DiskState::default()).1),
        ..fixture.writer(&pulls)
    };
    let mut expiry = fixture.mediamtx.expiry.subscribe();
    fixture.settings("pathDefaults: {recordDeleteAfter: 720h}\n");
    writer.sync().await.expect("written");
    let written = expiry.borrow_and_update().clone();

    std::fs::create_dir(fixture.dir.path().join("mediamtx.yml.new")).expect("created");
    fixture.settings("pathDefaults: {recordDeleteAfter: 168h}\n");
    writer
        .sync()
        .await
        .expect_err("the temporary name is taken");
    assert_ne!(*expiry.borrow_and_update(), written);
    tokio::select! {
        biased;
        _ = expiry.wait_for(|expiry| *expiry == written) => panic!("the old retention has returned"),
        outcome = writer.sync() => assert!(outcome.is_err()),
    }
}

#[tokio::test(start_paused = true)]
async fn users_are_updated_even_if_other_settings_are_invalid() {
    mtxfleet_sys::tls::install_crypto();
    // MediaMTX is not running and cannot validate the file.
    let fixture = Fixture::with("/no/such/program".into()).expect("a configuration");
    let (pulls, _events) = Pulls::start(Arc::clone(&fixture.mediamtx), None);
    let writer = |user: &str| {
        let users = vec![User::named(user, "s3cret", [Action::Read])];
        let access = Some(Access {
            users,
            ..Access::allow_all()
        });
        let config = Arc::new(Config {
            access,
            ..(*fixture.config).clone()
        });
        ServerFileWriter {
            pulls: None,
            config: watch::channel(config).1,
            ..fixture.writer(&pulls)
        }
    };

    fixture.settings("# nothing yet\n");
    assert_eq!(
        writer("anna").sync().await.expect("sync succeeds"),
        SyncOutcome::Written
    );

    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = format!(
        "rtmp: yes\nrtmpAddress: {}\n",
        taken.local_addr().expect("bound")
    );
    for (before, user, own) in [("anna", "ben", "hls: [\n"), ("ben", "carl", &taken)] {
        fixture.settings(own);
        writer(user).sync().await.expect_err("it is wrong");
        let text = std::fs::read_to_string(fixture.file()).expect("there");
        assert!(
            Document::is_rendered(&text) && !text.contains("rtmpAddress"),
            "{text}"
        );
        assert!(text.contains(user) && !text.contains(before), "{text}");
    }
}

#[tokio::test]
async fn settings_change_without_disconnecting_published_or_pulled_cameras() {
    mtxfleet_sys::tls::install_crypto();
    let Some(fixture) = Fixture::new() else {
        return;
    };
    let Some(elsewhere) = RealServer::start(WHAT, "paths:\n  all_others:\n").await else {
        return;
    };

    fixture.settings("# nothing yet\n");
    let (pulls, _events) = Pulls::start(Arc::clone(&fixture.mediamtx), None);
    let mut writer = fixture.writer(&pulls);
    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::Written,
        "MediaMTX needs a file to start"
    );

    fixture.settings("pathDefaults:\n  recordDeleteAfter: 2d\n");
    pulls.set_desired(DesiredPulls::default());
    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::Written
    );
    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::Unchanged
    );

    let program = fixture.program.to_str().expect("text");
    let _server = Process::start(program, &[fixture.file().to_str().expect("text")]);
    wait_for("MediaMTX listens", async || {
        tokio::net::TcpStream::connect(fixture.rtsp).await.is_ok()
    })
    .await;

    let _far = elsewhere.publish("far");
    let entry = |name| {
        format!(
            "[[camera]]\nname = \"{name}\"\nurl = \"{}\"\n",
            elsewhere.url("far")
        )
    };
    let inventory = entry("far") + &entry("yard");
    let inventory =
        Inventory::parse(&inventory, "cameras.toml", &fixture.config.cluster.key).expect("valid");
    let mut pull: Vec<_> = inventory.cameras.into_values().collect();
    pulls.set_desired(DesiredPulls {
        pull: pull.clone(),
        ..DesiredPulls::default()
    });

    let near = RealServer::publisher(
        &format!("rtsp://{}/near", fixture.rtsp),
        Duration::from_secs(1),
    );
    wait_for("three cameras", async || {
        fixture
            .mediamtx
            .sample(&fixture.clock)
            .await
            .is_ok_and(|sample| sample.paths.iter().filter(|path| path.available).count() == 3)
    })
    .await;

    let before = fixture.connected().await;
    // Simulate a camera whose inventory entry has become invalid.
    let keep = pull
        .pop()
        .into_iter()
        .map(|camera| camera.name.clone())
        .collect();
    pulls.set_desired(DesiredPulls {
        pull,
        keep,
        ..DesiredPulls::default()
    });

    fixture.settings(
        "pathDefaults:\n  recordDeleteAfter: 30d\npaths:\n  new:\n    runOnReady: \"true\"\n",
    );
    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::Written
    );

    wait_for("the archive", async || {
        fixture.record_delete_after().await == "30d"
    })
    .await;

    let text = std::fs::read_to_string(fixture.file()).expect("there");
    assert!(
        text.contains("far:") && text.contains("yard:"),
        "the file lists the pulled cameras: {text}"
    );
    assert_eq!(fixture.connected().await, before);

    // Connected clients stay connected after they lose access.
    for user in ["anna", "ben"] {
        let users = vec![User::named(user, "s3cret", [Action::Read])];
        let access = Some(Access {
            users,
            ..Access::allow_all()
        });
        let config = watch::channel(Arc::new(Config {
            access,
            ..(*fixture.config).clone()
        }))
        .1;
        let kept = ServerFileWriter {
            config,
            ..fixture.writer(&pulls)
        }
        .sync()
        .await;

        assert_eq!(kept.expect("sync succeeds"), SyncOutcome::Written);
        wait_for("the new user", async || {
            let users = fixture.loaded_settings("global").await["authInternalUsers"].to_string();
            users.contains(user) && !users.contains("\"any\"")
        })
        .await;
        assert_eq!(fixture.connected().await, before);
    }

    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::Written,
        "authentication is off again"
    );

    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = taken.local_addr().expect("bound");
    for (own, why) in [
        ("rtmp: maybe\n", "MediaMTX rejects the configuration: json"),
        (
            &format!("rtmp: yes\nrtmpAddress: {taken}\n"),
            "the port is in use by another program",
        ),
        (
            "hls: yes\nhlsAddress: 127.0.0.1:0\nhlsEncryption: yes\n\
             hlsServerCert: /no/such.crt\nhlsServerKey: /a\n",
            "/no/such.crt",
        ),
    ] {
        fixture.settings(own);
        let refused = format!(
            "{:#}",
            writer.sync().await.expect_err("MediaMTX would exit")
        );
        assert!(refused.contains(why), "{refused}");
    }

    let mut config = (*fixture.config).clone();
    config.mediamtx.rendered.program = "/no/such/program".to_owned();
    fixture.settings("pathDefaults:\n  recordDeleteAfter: 29d\n");
    let mut untried = ServerFileWriter {
        config: watch::channel(Arc::new(config)).1,
        ..fixture.writer(&pulls)
    };
    let refused = format!(
        "{:#}",
        untried.sync().await.expect_err("MediaMTX might exit")
    );
    assert!(refused.contains("check mediamtx.program"), "{refused}");

    fixture.settings("pathDefaults:\n  recordDeleteAfter: 31d\n  runOnReady: \"true\"\n");
    let SyncOutcome::Deferred(cuts) = writer.sync().await.expect("sync succeeds") else {
        panic!("clients are connected")
    };

    assert_eq!(cuts, ["pathDefaults.runOnReady"]);
    wait_for("the non-disruptive setting", async || {
        fixture.record_delete_after().await == "31d"
    })
    .await;
    assert_eq!(fixture.connected().await, before);

    drop(near);
    pulls.set_desired(DesiredPulls::default());
    wait_for("all clients to disconnect", async || {
        fixture.sample().await.sessions.is_empty()
    })
    .await;
    assert_eq!(
        writer.sync().await.expect("sync succeeds"),
        SyncOutcome::Written
    );
}

/// Assigns `many` cameras, one of which accepts only a single connection, and then removes them
/// all. Returns how long MediaMTX took to add the paths and to remove them.
async fn add_and_remove_cameras(
    fixture: &Fixture,
    many: usize,
    by_file: Option<PathsByFile>,
) -> [Duration; 2] {
    let name = |n: usize| {
        if n == 0 {
            "single".to_owned()
        } else {
            format!("site/cam{n}")
        }
    };
    let entry = |n: usize| {
        let name = name(n);
        format!(
            "[[camera]]\nname = \"{name}\"\nurl = \"rtsp://127.0.0.1:1/{n}\"\n\
             single_connection = {}\n",
            n == 0
        )
    };

    let inventory: String = (0..many).map(entry).collect();
    let inventory =
        Inventory::parse(&inventory, "cameras.toml", &fixture.config.cluster.key).expect("valid");
    let all = DesiredPulls {
        pull: inventory.cameras.into_values().collect(),
        ..DesiredPulls::default()
    };
    let is_by_file = by_file.is_some();
    let (pulls, mut events) = Pulls::start(Arc::clone(&fixture.mediamtx), by_file);
    let mut took = [Duration::ZERO; 2];
    for (command, took) in [all, DesiredPulls::default()].into_iter().zip(&mut took) {
        let wanted = command.pull.len();
        let began = tokio::time::Instant::now();
        pulls.set_desired(command);
        let has_them = async {
            loop {
                match events.recv().await.expect("the task is running") {
                    Event::PathsCompared(report) if report.ours.len() == wanted => return,
                    Event::PathsCompared(_) => {}
                    other => panic!("{other:?}"),
                }
            }
        };

        tokio::time::timeout(Duration::from_secs(300), has_them)
            .await
            .expect("MediaMTX has the paths");
        *took = began.elapsed();

        let file = std::fs::read_to_string(fixture.file()).expect("there");
        let listed = file.matches("/cam").count();
        assert_eq!(
            listed,
            if is_by_file {
                wanted.saturating_sub(1)
            } else {
                0
            },
            "{file}"
        );
        assert!(file.starts_with("# Ingestion node of mtxfleet"), "{file}");
        assert!(
            !file.contains("single"),
            "another node may own this camera by the time MediaMTX restarts"
        );
    }

    took
}

/// Starts MediaMTX with a file that the agent wrote, and a camera that publishes to it.
async fn with_a_publisher(fixture: &Fixture) -> [Process; 2] {
    mtxfleet_sys::tls::install_crypto();
    fixture.settings("# nothing yet\n");
    let (pulls, _events) = Pulls::start(Arc::clone(&fixture.mediamtx), None);
    assert_eq!(
        fixture.writer(&pulls).sync().await.expect("sync succeeds"),
        SyncOutcome::Written
    );

    let server = Process::start(
        fixture.program.to_str().expect("text"),
        &[fixture.file().to_str().expect("text")],
    );
    wait_for("MediaMTX listens", async || {
        tokio::net::TcpStream::connect(fixture.rtsp).await.is_ok()
    })
    .await;

    let near = RealServer::publisher(
        &format!("rtsp://{}/near", fixture.rtsp),
        Duration::from_secs(1),
    );
    wait_for("a camera that publishes", async || {
        let sample = fixture.mediamtx.sample(&fixture.clock).await;
        sample.is_ok_and(|sample| sample.paths.iter().any(|path| path.available))
    })
    .await;
    [server, near]
}

#[tokio::test]
async fn bulk_camera_changes_through_the_file_keep_clients_connected() {
    let Some(fixture) = Fixture::new() else {
        return;
    };
    let _running = with_a_publisher(&fixture).await;
    let before = fixture.connected().await;
    let by_file = PathsByFile::new(fixture.file(), fixture.program.display().to_string());
    add_and_remove_cameras(&fixture, 120, Some(by_file)).await;
    assert_eq!(fixture.connected().await, before);
}

/// A benchmark that is run manually.
#[tokio::test]
#[ignore = "a measurement: cargo test -p mtxfleet --lib six_hundred_cameras -- --ignored --nocapture"]
async fn six_hundred_cameras_in_bulk_and_one_by_one() {
    let Some(fixture) = Fixture::new() else {
        return;
    };
    let _running = with_a_publisher(&fixture).await;
    let by_file = PathsByFile::new(fixture.file(), fixture.program.display().to_string());
    let [come, go] = add_and_remove_cameras(&fixture, 600, Some(by_file)).await;
    println!("through the file: {come:?} to add 600 paths, {go:?} to remove them");
    let [come, go] = add_and_remove_cameras(&fixture, 600, None).await;
    println!("one by one: {come:?}, {go:?}");
}

#[tokio::test]
async fn validation_error_does_not_leak_passwords() {
    let Some(program) = find("mediamtx", WHAT) else {
        return;
    };
    let program = program.to_str().expect("text");
    assert_eq!(
        accepts(program, "rtspAddress: 127.0.0.1:0\npaths:\n  all_others:\n").await,
        Ok(())
    );

    let Err(Refusal::Refused(why)) =
        accepts(program, "paths:\n  a:\n    source: rtsp://u:s3cret@:x/\n").await
    else {
        panic!("no such source")
    };

    assert!(!why.is_empty() && !why.contains("s3cret"), "{why}");
    let Err(Refusal::NotValidated(_)) = accepts("/no/such/program", "").await else {
        panic!("validation needs the program")
    };
}

#[tokio::test]
async fn path_that_was_removed_from_the_file_during_a_drain_stays_removed() {
    use mtxfleet_mediamtx::RemovedPaths;
    use mtxfleet_state_dir::state_dir::{StateDir, Writer};
    use mtxfleet_state_dir::state_file::StateFile;

    mtxfleet_sys::tls::install_crypto();
    let Some(fixture) = Fixture::new() else {
        return;
    };

    let path = |name: &str| format!("  {name}: {{source: 'rtsp://127.0.0.1:1/a'}}\n");
    fixture.settings(&format!("paths:\n{}{}", path("gone"), path("stays")));
    let mut writer = ServerFileWriter {
        pulls: None,
        ..fixture.writer(&Pulls::start(Arc::clone(&fixture.mediamtx), None).0)
    };
    writer.sync().await.expect("written");

    let _server = Process::start(
        fixture.program.to_str().expect("text"),
        &[fixture.file().to_str().expect("text")],
    );
    let has_paths = async |expected: &[&str]| {
        let sample = fixture.mediamtx.sample(&fixture.clock).await;
        sample.is_ok_and(|sample| {
            sample
                .paths
                .iter()
                .map(|path| path.name.as_str())
                .eq(expected.iter().copied())
        })
    };

    wait_for("both paths", async || has_paths(&["gone", "stays"]).await).await;

    let owner = Writer {
        node: fixture.config.node.id.clone(),
        instance: None,
    };
    let state = StateDir::open(&fixture.dir.path().join("state"), owner).expect("opened");
    let file = StateFile::open(&state, "paths.json").expect("opened");
    let removed = RemovedPaths::start(Arc::clone(&fixture.mediamtx), file, Default::default());
    removed.set(
        ["gone", "stays"]
            .map(|name| name.parse().expect("valid"))
            .to_vec(),
    );
    wait_for("the drain to remove them", async || has_paths(&[]).await).await;
    fixture.settings(&format!("paths:\n{}", path("stays")));

    assert_eq!(writer.sync().await.expect("written"), SyncOutcome::Written);
    removed.set(Vec::new());
    let saved = fixture.dir.path().join("state/paths.json");
    wait_for("the undrain", async || {
        !std::fs::read_to_string(&saved).is_ok_and(|text| text.contains("stays"))
    })
    .await;
    wait_for("only the remaining path", async || {
        has_paths(&["stays"]).await
    })
    .await;
}
