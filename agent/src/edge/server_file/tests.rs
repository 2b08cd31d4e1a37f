//! Tests the configuration file writer, mostly against the real MediaMTX. No write may disconnect a client.

use mediamtx_config::{Action, User};
use mtxfleet_test_support::real_server::{Process, RealServer, find, free_address, wait_for};

use super::super::mediamtx::{MediaMtxSettings, PathsByFile, Pulls};
use super::*;
use crate::config::{Access, Inventory};
use crate::node::event::Event;
use crate::node::server::sample::ServerSample;

const WHAT: &str = "rewriting the configuration of a real MediaMTX";

struct Beside {
    folder: tempfile::TempDir,
    config: Arc<Config>,
    mediamtx: Arc<MediaMtx>,
    clock: Clock,
    program: PathBuf,
    rtsp: std::net::SocketAddr,
}

impl Beside {
    fn new() -> Option<Self> {
        let (program, _) = (find("mediamtx", WHAT)?, find("ffmpeg", WHAT)?);
        Self::with(program)
    }

    fn with(program: PathBuf) -> Option<Self> {
        let folder = tempfile::tempdir().expect("a directory");
        let rtsp = free_address();
        let text = format!(
            "[node]\nid = \"i\"\nrole = \"ingestion\"\nadvertise = \"127.0.0.1\"\n[cluster]\nname = \"a\"\nkey = \"{}\"\n[mediamtx]\n\
             api = \"http://{}\"\nmetrics = \"http://{}\"\nplayback = \"http://{}\"\nrtsp = \"{rtsp}\"\nrtsp_listen = \"{rtsp}\"\n\
             recording_dir = {:?}\nfile = \"mediamtx.yml\"\nown_settings = \"own.yml\"\nprogram = {program:?}\n",
            "0f".repeat(32),
            free_address(),
            free_address(),
            free_address(),
            folder.path().join("recordings"),
        );
        let config = Config::parse(&text, folder.path().join("agent.toml").to_str()?);
        let config = config.unwrap_or_else(|errors| panic!("{errors}"));
        let settings = MediaMtxSettings {
            api: config.mediamtx.api.clone(),
            credentials: Some(config.cluster.key.fleet_credentials()),
            timeout: config.mediamtx.timeout,
        };
        let mediamtx = Arc::new(MediaMtx::new(settings).expect("valid"));
        Some(Self { folder, config: Arc::new(config), mediamtx, clock: Clock::start(), program, rtsp })
    }

    fn file(&self) -> PathBuf {
        self.config.mediamtx.rendered.file.clone().expect("it is named")
    }

    fn keeper(&self, pulls: &Pulls) -> ServerFileWriter {
        let config = watch::channel(Arc::clone(&self.config)).1;
        ServerFileWriter::new(self.file(), config, Arc::clone(&self.mediamtx), Some(pulls.orders()), self.clock)
    }

    fn settings(&self, text: &str) {
        std::fs::write(self.folder.path().join("own.yml"), text).expect("written");
    }

    async fn sample(&self) -> ServerSample {
        self.mediamtx.sample(&self.clock).await.expect("it answers")
    }

    /// Returns each stream's start time and the connected sessions, in a form that can be compared.
    async fn connected(&self) -> String {
        let sample = self.sample().await;
        let there = sample.paths.iter().filter(|path| path.available);
        let paths: Vec<_> = there.map(|path| (&path.name, path.available_since)).collect();
        let sessions: BTreeSet<_> = sample.sessions.iter().map(|session| &session.id).collect();
        format!("{paths:?} {sessions:?}")
    }

    /// Returns the settings that MediaMTX has loaded. `settings` is `global` or `pathdefaults`.
    async fn in_force(&self, settings: &str) -> serde_json::Value {
        let login = self.config.cluster.key.fleet_credentials();
        let url = self.config.mediamtx.api.join(&format!("/v3/config/{settings}/get")).expect("valid");
        let request = reqwest::Client::new().get(url).basic_auth(login.user, Some(login.password));
        request.send().await.expect("answered").json().await.expect("JSON")
    }

    async fn record_delete_after(&self) -> String {
        self.in_force("pathdefaults").await["recordDeleteAfter"].as_str().unwrap_or_default().to_owned()
    }
}

#[tokio::test]
async fn a_file_that_was_written_by_hand_is_kept_beside_the_agents() {
    crate::edge::tls::install_crypto();
    // MediaMTX is not running and cannot validate the file.
    let beside = Beside::with("/no/such/program".into()).expect("a configuration");
    beside.settings("# nothing yet\n");
    std::fs::write(beside.file(), "logLevel: debug\n").expect("written");
    let mut keeper =
        ServerFileWriter { pulls: None, ..beside.keeper(&Pulls::start(Arc::clone(&beside.mediamtx), None).0) };
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::Written);
    let text = |name: &str| std::fs::read_to_string(beside.folder.path().join(name)).expect("there");
    assert_eq!(text("mediamtx.yml.before-mtxfleet"), "logLevel: debug\n");
    assert!(Document::is_rendered(&text("mediamtx.yml")));

    beside.settings("apiAddress: :9997\n");
    let kept = keeper.look().await;
    assert!(matches!(kept, Ok(Kept::AsItWas)), "{kept:?}");
    let said = keeper.word(kept).text;
    assert!(
        said.contains("own.yml: apiAddress") && said.contains("set mediamtx.api in agent.toml instead"),
        "{said}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_camera_whose_entry_is_wrong_holds_up_no_setting_and_stays_in_the_file() {
    crate::edge::tls::install_crypto();
    // MediaMTX is not running and cannot validate the file.
    let beside = Beside::with("/no/such/program".into()).expect("a configuration");
    beside.settings("# nothing yet\n");
    let (pulls, _events) = Pulls::start(Arc::clone(&beside.mediamtx), None);
    let mut keeper = beside.keeper(&pulls);
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::Written);
    let text = || std::fs::read_to_string(beside.file()).expect("there");
    let camera = |name| format!("  {name}:\n    source: rtsp://127.0.0.1:1/a\n    {MARK_KEY}: {MARK}abc\n");
    std::fs::write(beside.file(), text() + &camera("gate") + &camera("not-here")).expect("written");
    pulls.order(PullOrders { keep: ["gate".parse().expect("valid")].into(), ..PullOrders::default() });
    beside.settings("pathDefaults:\n  recordDeleteAfter: 2d\n");
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::Written);
    let text = text();
    assert!(text.contains("recordDeleteAfter: \"2d\"") && text.contains("gate:"), "{text}");
    assert!(!text.contains("not-here"), "{text}");
}

#[tokio::test]
async fn a_file_for_which_mediamtx_ended_is_written_anew_with_the_cameras_in_it() {
    let Some(program) = find("mediamtx", WHAT) else { return };
    crate::edge::tls::install_crypto();
    let beside = Beside::with(program).expect("a configuration");
    let program = beside.program.to_str().expect("text");
    beside.settings("# nothing yet\n");
    let (pulls, _events) = Pulls::start(Arc::clone(&beside.mediamtx), None);
    assert_eq!(beside.keeper(&pulls).look().await.expect("sync succeeds"), Kept::Written);
    let text = || std::fs::read_to_string(beside.file()).expect("there");
    let camera = format!("  gate:\n    source: rtsp://127.0.0.1:1/a\n    {MARK_KEY}: {MARK}abc\n");
    std::fs::write(beside.file(), text() + &camera + "hlsVariant: none\n").expect("written");
    accepts(program, &text()).await.expect_err("there is no such variant");

    let mut keeper = beside.keeper(&pulls);
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::NotYet, "MediaMTX may be starting");
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::Written);
    assert!(text().contains("gate") && !text().contains("hlsVariant"), "{}", text());
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::AsItWas);

    let _server = Process::start(program, &[beside.file().to_str().expect("text")]);
    wait_for("MediaMTX answers", async || beside.mediamtx.sample(&beside.clock).await.is_ok()).await;
    pulls.order(PullOrders::default());
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::Written, "MediaMTX may have started with the old file");
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::AsItWas);
}

#[tokio::test(start_paused = true)]
async fn users_change_whatever_else_is_wrong_with_a_new_file() {
    crate::edge::tls::install_crypto();
    // MediaMTX is not running and cannot validate the file.
    let beside = Beside::with("/no/such/program".into()).expect("a configuration");
    let (pulls, _events) = Pulls::start(Arc::clone(&beside.mediamtx), None);
    let keeper = |user: &str| {
        let users = vec![User::named(user, "s3cret", [Action::Read])];
        let access = Some(Access { users, ..Access::of_everybody() });
        let config = Arc::new(Config { access, ..(*beside.config).clone() });
        ServerFileWriter { pulls: None, config: watch::channel(config).1, ..beside.keeper(&pulls) }
    };
    beside.settings("# nothing yet\n");
    assert_eq!(keeper("anna").look().await.expect("sync succeeds"), Kept::Written);
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = format!("rtmp: yes\nrtmpAddress: {}\n", taken.local_addr().expect("bound"));
    for (before, user, own) in [("anna", "ben", "hls: [\n"), ("ben", "carl", &taken)] {
        beside.settings(own);
        keeper(user).look().await.expect_err("it is wrong");
        let text = std::fs::read_to_string(beside.file()).expect("there");
        assert!(Document::is_rendered(&text) && !text.contains("rtmpAddress"), "{text}");
        assert!(text.contains(user) && !text.contains(before), "{text}");
    }
}

#[tokio::test]
async fn settings_change_beside_a_camera_that_publishes_and_one_that_is_pulled_and_neither_is_cut() {
    crate::edge::tls::install_crypto();
    let Some(beside) = Beside::new() else { return };
    let Some(elsewhere) = RealServer::start(WHAT, "paths:\n  all_others:\n").await else { return };
    beside.settings("# nothing yet\n");
    let (pulls, _events) = Pulls::start(Arc::clone(&beside.mediamtx), None);
    let mut keeper = beside.keeper(&pulls);
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::Written, "MediaMTX needs a file to start");
    beside.settings("pathDefaults:\n  recordDeleteAfter: 2d\n");
    pulls.order(PullOrders::default());
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::Written);
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::AsItWas);

    let program = beside.program.to_str().expect("text");
    let _server = Process::start(program, &[beside.file().to_str().expect("text")]);
    wait_for("MediaMTX listens", async || tokio::net::TcpStream::connect(beside.rtsp).await.is_ok()).await;
    let _far = elsewhere.publish("far");
    let entry = |name| format!("[[camera]]\nname = \"{name}\"\nurl = \"{}\"\n", elsewhere.url("far"));
    let inventory = entry("far") + &entry("yard");
    let inventory = Inventory::parse(&inventory, "cameras.toml", &beside.config.cluster.key).expect("valid");
    let mut pull: Vec<_> = inventory.cameras.into_values().collect();
    pulls.order(PullOrders { pull: pull.clone(), ..PullOrders::default() });
    let near = RealServer::publisher(&format!("rtsp://{}/near", beside.rtsp), Duration::from_secs(1));
    wait_for("three cameras", async || {
        beside
            .mediamtx
            .sample(&beside.clock)
            .await
            .is_ok_and(|sample| sample.paths.iter().filter(|path| path.available).count() == 3)
    })
    .await;
    let before = beside.connected().await;
    // Simulate a camera whose inventory entry has become invalid.
    let keep = pull.pop().into_iter().map(|camera| camera.name.clone()).collect();
    pulls.order(PullOrders { pull, keep, ..PullOrders::default() });

    beside.settings("pathDefaults:\n  recordDeleteAfter: 30d\npaths:\n  new:\n    runOnReady: \"true\"\n");
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::Written);
    wait_for("the archive", async || beside.record_delete_after().await == "30d").await;
    let text = std::fs::read_to_string(beside.file()).expect("there");
    assert!(text.contains("far:") && text.contains("yard:"), "the file lists the pulled cameras: {text}");
    assert_eq!(beside.connected().await, before);

    // Connected clients stay connected after they lose access.
    for user in ["anna", "ben"] {
        let users = vec![User::named(user, "s3cret", [Action::Read])];
        let access = Some(Access { users, ..Access::of_everybody() });
        let config = watch::channel(Arc::new(Config { access, ..(*beside.config).clone() })).1;
        let kept = ServerFileWriter { config, ..beside.keeper(&pulls) }.look().await;
        assert_eq!(kept.expect("sync succeeds"), Kept::Written);
        wait_for("the new user", async || {
            let users = beside.in_force("global").await["authInternalUsers"].to_string();
            users.contains(user) && !users.contains("\"any\"")
        })
        .await;
        assert_eq!(beside.connected().await, before);
    }
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::Written, "authentication is off again");

    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = taken.local_addr().expect("bound");
    for (own, why) in [
        ("rtmp: maybe\n", "MediaMTX rejects the configuration: json"),
        (&format!("rtmp: yes\nrtmpAddress: {taken}\n"), "the port is in use by another program"),
        (
            "hls: yes\nhlsAddress: 127.0.0.1:0\nhlsEncryption: yes\nhlsServerCert: /no/such.crt\nhlsServerKey: /a\n",
            "/no/such.crt",
        ),
    ] {
        beside.settings(own);
        let refused = format!("{:#}", keeper.look().await.expect_err("MediaMTX would exit"));
        assert!(refused.contains(why), "{refused}");
    }
    let mut config = (*beside.config).clone();
    config.mediamtx.rendered.program = "/no/such/program".to_owned();
    beside.settings("pathDefaults:\n  recordDeleteAfter: 29d\n");
    let mut untried = ServerFileWriter { config: watch::channel(Arc::new(config)).1, ..beside.keeper(&pulls) };
    let refused = format!("{:#}", untried.look().await.expect_err("MediaMTX might exit"));
    assert!(refused.contains("check mediamtx.program"), "{refused}");

    beside.settings("pathDefaults:\n  recordDeleteAfter: 31d\n  runOnReady: \"true\"\n");
    let Kept::Waits(cuts) = keeper.look().await.expect("sync succeeds") else { panic!("clients are connected") };
    assert_eq!(cuts, ["pathDefaults.runOnReady"]);
    wait_for("the non-disruptive setting", async || beside.record_delete_after().await == "31d").await;
    assert_eq!(beside.connected().await, before);
    drop(near);
    pulls.order(PullOrders::default());
    wait_for("all clients to disconnect", async || beside.sample().await.sessions.is_empty()).await;
    assert_eq!(keeper.look().await.expect("sync succeeds"), Kept::Written);
}

/// Assigns `many` cameras, one of which accepts only a single connection, and then removes them all. Returns how long
/// MediaMTX took to add the paths and to remove them.
async fn many_cameras_come_and_go(beside: &Beside, many: usize, by_file: Option<PathsByFile>) -> [Duration; 2] {
    let name = |n: usize| if n == 0 { "single".to_owned() } else { format!("site/cam{n}") };
    let entry = |n: usize| {
        let name = name(n);
        format!("[[camera]]\nname = \"{name}\"\nurl = \"rtsp://127.0.0.1:1/{n}\"\nsingle_connection = {}\n", n == 0)
    };
    let inventory: String = (0..many).map(entry).collect();
    let inventory = Inventory::parse(&inventory, "cameras.toml", &beside.config.cluster.key).expect("valid");
    let all = PullOrders { pull: inventory.cameras.into_values().collect(), ..PullOrders::default() };
    let is_by_file = by_file.is_some();
    let (pulls, mut events) = Pulls::start(Arc::clone(&beside.mediamtx), by_file);
    let mut took = [Duration::ZERO; 2];
    for (orders, took) in [all, PullOrders::default()].into_iter().zip(&mut took) {
        let (wanted, began) = (orders.pull.len(), tokio::time::Instant::now());
        pulls.order(orders);
        let has_them = async {
            loop {
                match events.recv().await.expect("the task is running") {
                    Event::PathsCompared(report) if report.ours.len() == wanted => return,
                    Event::PathsCompared(_) => {}
                    other => panic!("{other:?}"),
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(300), has_them).await.expect("MediaMTX has the paths");
        *took = began.elapsed();
        let file = std::fs::read_to_string(beside.file()).expect("there");
        let listed = file.matches("/cam").count();
        assert_eq!(listed, if is_by_file { wanted.saturating_sub(1) } else { 0 }, "{file}");
        assert!(file.starts_with("# Ingestion node of mtxfleet"), "{file}");
        assert!(!file.contains("single"), "another node may own this camera by the time MediaMTX restarts");
    }
    took
}

/// Starts MediaMTX with a file that the agent wrote, and a camera that publishes to it.
async fn with_a_publisher(beside: &Beside) -> [Process; 2] {
    crate::edge::tls::install_crypto();
    beside.settings("# nothing yet\n");
    let (pulls, _events) = Pulls::start(Arc::clone(&beside.mediamtx), None);
    assert_eq!(beside.keeper(&pulls).look().await.expect("sync succeeds"), Kept::Written);
    let server = Process::start(beside.program.to_str().expect("text"), &[beside.file().to_str().expect("text")]);
    wait_for("MediaMTX listens", async || tokio::net::TcpStream::connect(beside.rtsp).await.is_ok()).await;
    let near = RealServer::publisher(&format!("rtsp://{}/near", beside.rtsp), Duration::from_secs(1));
    wait_for("a camera that publishes", async || {
        let sample = beside.mediamtx.sample(&beside.clock).await;
        sample.is_ok_and(|sample| sample.paths.iter().any(|path| path.available))
    })
    .await;
    [server, near]
}

#[tokio::test]
async fn many_cameras_come_and_go_by_the_file_and_who_is_connected_stays() {
    let Some(beside) = Beside::new() else { return };
    let _running = with_a_publisher(&beside).await;
    let before = beside.connected().await;
    let by_file = PathsByFile::new(beside.file(), beside.program.display().to_string());
    many_cameras_come_and_go(&beside, 120, Some(by_file)).await;
    assert_eq!(beside.connected().await, before);
}

/// A benchmark that is run manually.
#[tokio::test]
#[ignore = "a measurement: cargo test -p mtxfleet --lib six_hundred_cameras -- --ignored --nocapture"]
async fn six_hundred_cameras_by_the_file_and_one_by_one() {
    let Some(beside) = Beside::new() else { return };
    let _running = with_a_publisher(&beside).await;
    let by_file = PathsByFile::new(beside.file(), beside.program.display().to_string());
    let [come, go] = many_cameras_come_and_go(&beside, 600, Some(by_file)).await;
    println!("through the file: {come:?} to add 600 paths, {go:?} to remove them");
    let [come, go] = many_cameras_come_and_go(&beside, 600, None).await;
    println!("one by one: {come:?}, {go:?}");
}

#[tokio::test]
async fn mediamtx_says_what_is_wrong_with_a_file_and_repeats_no_password() {
    let Some(program) = find("mediamtx", WHAT) else { return };
    let program = program.to_str().expect("text");
    assert_eq!(accepts(program, "rtspAddress: 127.0.0.1:0\npaths:\n  all_others:\n").await, Ok(()));
    let Err(Refusal::Refused(why)) = accepts(program, "paths:\n  a:\n    source: rtsp://u:s3cret@:x/\n").await else {
        panic!("no such source")
    };
    assert!(!why.is_empty() && !why.contains("s3cret"), "{why}");
    let Err(Refusal::Untried(_)) = accepts("/no/such/program", "").await else { panic!("validation needs the program") };
}
