use mtxfleet_config::Config;
use mtxfleet_state_dir::state_dir::{StateDir, Writer};

use super::*;

fn keeper(folder: &std::path::Path, state: &StateDir, cluster: Cluster) -> SettingsReplicator {
    let file = StateFile::<Saved>::open(state, disk::FILE).expect("opened");
    let id = NodeId::new("i1").expect("valid");
    SettingsReplicator {
        saved: file
            .load()
            .expect("read")
            .and_then(|saved| saved.for_cluster(&cluster))
            .unwrap_or_default(),
        cluster,
        file,
        initial_file: folder.join(disk::INITIAL_FILE),
        check: Arc::new(|_| Vec::new()),
        declared: watch::channel(Arc::default()).1,
        restored: mpsc::channel(1).1,
        text: watch::Sender::default(),
        history: watch::Sender::default(),
        reloads: mpsc::channel(1).0,
        node: mpsc::channel(1).0,
        snapshots: watch::channel(Arc::new(Snapshot::starting("a", &id, Clock::wall()))).1,
        client: reqwest::Client::new(),
        agent_credentials: AgentCredentials {
            token: String::new(),
            legacy_token: watch::Sender::default(),
            certificates: vec![],
        },
        unwritten: watch::channel(false).1,
        waits: false,
        refused: None,
        unsaved: watch::Sender::default(),
        pace: Default::default(),
        merger: Merger::default(),
        is_previewing: false,
    }
}

/// A node without settings whose `agent.toml` and state are in one directory.
struct TestNode {
    folder: tempfile::TempDir,
    keeper: SettingsReplicator,
    _state: StateDir,
}

impl TestNode {
    fn new(starts_closed: bool) -> Self {
        mtxfleet_sys::tls::install_crypto();
        let folder = tempfile::tempdir().expect("a directory");
        let key = "0f".repeat(32);
        let file = folder.path().join("agent.toml");
        let path = folder.path();
        let node = format!(
            "node = {{ id = \"i1\", role = \"ingestion\", advertise = \"10.0.0.7\", \
                 state_dir = {path:?} }}"
        );
        let text = format!(
            "{node}\ncluster = {{ name = \"a\", key = \"{key}\", starts_closed = \
                 {starts_closed} }}\n"
        );

        std::fs::write(&file, text).expect("written");
        let state = StateDir::open(
            path,
            Writer {
                node: NodeId::new("i1").expect("valid"),
                instance: None,
            },
        )
        .expect("opened");
        let keeper = keeper(path, &state, Config::load(&file).expect("valid").cluster);
        Self {
            folder,
            keeper,
            _state: state,
        }
    }

    async fn change(&mut self, text: &str) {
        let from = self
            .keeper
            .saved
            .history
            .newest()
            .map(|newest| newest.id.clone());
        self.keeper
            .change(SettingsCommand {
                from,
                text: text.to_owned(),
                ..SettingsCommand::default()
            })
            .await
            .expect("accepted");
    }

    /// Whether the agent would admit anonymous publishers if it started now.
    fn is_open(&self) -> bool {
        Config::load(&self.folder.path().join("agent.toml"))
            .expect("valid")
            .open_access_warning()
            .is_some()
    }
}

#[tokio::test]
async fn declared_user_is_in_effect_but_is_neither_replicated_nor_removable() {
    let mut node = TestNode::new(true);
    let file = node.keeper.initial_file.with_file_name("declared.toml");
    std::fs::write(
        &file,
        "[[access.user]]\nname = \"gate\"\npassword = \"secret\"\n",
    )
    .expect("written");

    let declared = Arc::new(Declared::load(&file).expect("valid"));
    node.keeper.declared = watch::channel(Arc::clone(&declared)).1;
    node.keeper.restore(Vec::new()).await;
    assert!(
        !node.keeper.is_waiting(),
        "an empty Secret means that the fleet is new"
    );

    let removal = SettingsCommand {
        text: closed::NO_USERS.to_owned(),
        ..SettingsCommand::default()
    };
    let refusal = node.keeper.change(removal).await;
    assert!(
        matches!(refusal, Err(SettingsRefusal::Invalid(why)) if why.starts_with("user gate is declared"))
    );

    node.change(&declared.apply("log.level = \"warn\"")).await;
    assert_eq!(node.keeper.saved.text(), Some("[log]\nlevel = \"warn\"\n"));
    assert!(
        node.keeper
            .text
            .borrow()
            .as_ref()
            .is_some_and(|text| text.contains("gate") && text.contains("warn"))
    );
}

#[tokio::test]
async fn text_from_an_older_agent_is_validated_with_its_newer_sections() {
    let mut node = TestNode::new(false);
    node.keeper.check = Arc::new(|text| {
        text.lines()
            .filter(|line| *line == "wrong = 1")
            .map(str::to_owned)
            .collect()
    });

    let text = "#@recording [recording]\n#@recording wrong = 1\n".to_owned();
    assert!(
        node.keeper
            .change(SettingsCommand {
                text,
                ..SettingsCommand::default()
            })
            .await
            .is_err()
    );
}

#[tokio::test]
async fn only_an_explicit_request_opens_a_fleet_that_started_without_settings() {
    let mut node = TestNode::new(true);
    for text in ["log.level = \"warn\"", ""] {
        node.change(text).await;
        assert!(!node.is_open(), "{text}");
    }
    node.change("access.open = true").await;
    assert!(node.is_open());
}

#[tokio::test]
async fn closed_node_stays_closed_when_its_settings_are_damaged_or_lost() {
    let mut node = TestNode::new(false);
    assert!(node.is_open());
    let settings = node.folder.path().join(disk::FILE);
    std::fs::write(&settings, "{").expect("written");
    assert!(!node.is_open());
    node.change(closed::NO_USERS).await;
    std::fs::remove_file(settings).expect("removed");
    assert!(!node.is_open());
}

#[tokio::test]
async fn change_that_cannot_be_saved_takes_effect_and_is_reported() {
    let mut node = TestNode::new(false);
    let (events, mut received) = mpsc::channel(1);
    node.keeper.node = events;
    let temporary = node.folder.path().join(disk::FILE).with_extension("new");
    std::fs::create_dir(&temporary).expect("made");
    node.change(closed::NO_USERS).await;
    assert!(node.keeper.saved.text().is_some_and(closed::is_closed));
    assert!(matches!(received.try_recv(), Ok(Event::Settings(report)) if report.unsaved));
    assert_eq!(node.keeper.unsaved.borrow().len(), 1);

    std::fs::remove_dir(&temporary).expect("removed");
    node.change("log.level = \"warn\"").await;
    assert!(matches!(received.try_recv(), Ok(Event::Settings(report)) if !report.unsaved));
    assert!(node.keeper.unsaved.borrow().is_empty());
}

#[tokio::test]
async fn recent_change_stays_in_effect_while_its_merge_waits() {
    let [mut here, mut there] = [TestNode::new(false), TestNode::new(false)];
    let versions = |node: &TestNode| Vec::from_iter(node.keeper.saved.history.versions().cloned());
    let text = |deletes: bool, level: &str| {
        format!("[storage]\ndelete_oldest = {deletes}\n[log]\nlevel = \"{level}\"\n")
    };
    here.change(&text(true, "info")).await;
    there.keeper.take("here", versions(&here)).await;

    here.change(&text(false, "info")).await;
    there.change(&text(true, "warn")).await;
    there.change(&text(true, "error")).await;
    here.keeper.take("there", versions(&there)).await;

    assert_eq!(here.keeper.saved.text(), Some(text(true, "error").as_str()));
    let in_effect = here.keeper.text.borrow().clone().expect("settings");
    assert!(
        in_effect.contains("delete_oldest = false") && in_effect.contains("error"),
        "{in_effect}"
    );
}

#[tokio::test]
async fn falling_back_to_older_settings_does_not_open_the_node() {
    for newest in [
        "[access]\nopen = false\n[log]\nlevel = \"loud\"",
        "[access]\nhttp = \"no URL\"",
    ] {
        let mut node = TestNode::new(false);
        node.change("access.open = true").await;
        node.change(newest).await;
        assert!(!node.is_open(), "{newest}");
    }
}

#[tokio::test]
async fn new_node_does_not_open_among_nodes_that_are_closed_by_their_own_configuration() {
    for (publishes, restricts_viewers, opens) in [
        (false, false, false),
        (true, true, false),
        (true, false, true),
    ] {
        let mut node = TestNode::new(true);
        let mut now = mtxfleet_api::example::full_snapshot();
        now.fleet.seen_by = NodeId::new("new").expect("valid");
        let other = &mut now.fleet.members[0];
        other.liveness = Liveness::Alive;
        other.settings = Some(SettingsReport::default());
        other.facts.as_mut().expect("facts").role = Role::Ingestion;
        let load = other.load.as_mut().expect("a load report");
        load.anybody_publishes = Some(publishes);
        load.restricts_viewers = restricts_viewers;
        node.keeper
            .detect_fleet_without_settings(&now, &mut Some(Instant::now() - GOSSIP_SETTLE_TIME))
            .await;

        assert_eq!(node.is_open(), opens);
    }
}

#[tokio::test]
async fn saved_settings_survive_a_cluster_key_rotation() {
    mtxfleet_sys::tls::install_crypto();
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = |key: &str, next: &str| {
        let key = key.repeat(32);
        let next = next.repeat(32);
        let node = "node = { id = \"i1\", role = \"ingestion\", advertise = \"10.0.0.7\" }";
        let text =
            format!("{node}\ncluster = {{ name = \"a\", key = \"{key}\", next_key = \"{next}\" }}");
        Config::parse(&text, "agent.toml").expect("good").cluster
    };
    let id = NodeId::new("i1").expect("valid");
    let state = StateDir::open(
        dir.path(),
        Writer {
            node: id,
            instance: None,
        },
    )
    .expect("opened");

    let first = dir.path().join(disk::INITIAL_FILE);
    std::fs::write(&first, "log.level = \"warn\"").expect("written");
    // The agent restarts at each step of the rotation.
    for cluster in [cluster("0f", "1e"), cluster("1e", "0f")] {
        keeper(dir.path(), &state, cluster).begin().await;
    }

    assert_eq!(
        disk::texts(dir.path(), dir.path(), &cluster("1e", "1e")),
        ["log.level = \"warn\""]
    );
}
