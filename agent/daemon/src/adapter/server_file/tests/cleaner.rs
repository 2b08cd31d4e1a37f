//! Checks that the real MediaMTX deletes only what the agent's settings ask for.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;

use mediamtx_config::Retention;
use mtxfleet_mediamtx::file::has_unwanted_cleaner;
use mtxfleet_wire::Role;

use super::*;

const RELEASED: &str =
    include_str!("../../../../../../tests/data/released/recordings/distribution.yml");
const WEEK: Retention = Retention::For(Duration::from_secs(7 * 86_400));
const READABLE: DiskState = DiskState {
    is_readable: true,
    is_full: false,
};

impl Fixture {
    fn change(&mut self, change: impl FnOnce(&mut Config)) {
        change(Arc::make_mut(&mut self.config));
    }

    /// Runs a program next to the recording directory, and returns whether an old file survives.
    async fn keeps_old_recording(&self, program: &Path, text: &str) -> bool {
        let recording = self
            .dir
            .path()
            .join("recordings/gate/2020-01-01_00-00-00-000000.mp4");
        std::fs::create_dir_all(recording.parent().unwrap()).unwrap();
        std::fs::write(&recording, "video").unwrap();
        std::fs::write(self.file(), text).unwrap();

        // MediaMTX starts its cleaner before it listens for RTSP. When that fails, it waits for the
        // cleaner's first pass and exits.
        let output = tokio::process::Command::new(program)
            .arg(self.file())
            .current_dir(self.dir.path())
            .envs([
                ("MTX_RTSPADDRESS", "no-port"),
                ("MTX_RTSPTRANSPORTS", "tcp"),
                ("MTX_METRICS", "no"),
                ("MTX_PLAYBACK", "no"),
            ])
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(Duration::from_secs(60), output)
            .await
            .unwrap()
            .unwrap();
        let log = String::from_utf8_lossy(&output.stdout);
        assert!(log.contains("missing port"), "{log}");
        recording.exists()
    }
}

fn fixture() -> Option<Fixture> {
    mtxfleet_sys::tls::install_crypto();
    let fixture = Fixture::with(find("mediamtx", WHAT)?)?;
    fixture.settings("# nothing yet\n");
    Some(fixture)
}

#[tokio::test]
async fn released_file_deletes_recordings_until_it_is_corrected() {
    let Some(fixture) = fixture() else { return };
    assert!(
        !fixture
            .keeps_old_recording(&fixture.program, RELEASED)
            .await
    );
    let corrected = Document::without_unwanted_cleaner(RELEASED)
        .unwrap()
        .unwrap();
    assert!(
        fixture
            .keeps_old_recording(&fixture.program, &corrected)
            .await
    );
}

#[tokio::test]
async fn shared_overrides_turn_on_no_cleaner() {
    let Some(mut fixture) = fixture() else { return };
    for role in [Role::Distribution, Role::Ingestion] {
        fixture.change(|config| {
            config.node.role = role;
            config.recording.defaults.retention = Some(WEEK);
        });
        for overrides in [
            "# nothing yet",
            "recordDeleteAfter: 7d",
            "pathDefaults: {record: yes, recordDeleteAfter: 7d}\npaths: {all_others: {}}",
            "paths: {gate: {recordDeleteAfter: 7d}}",
        ] {
            fixture.settings(overrides);
            let mut composed = compose(&fixture.config).unwrap();
            if role == Role::Ingestion {
                composed.adapt_to(READABLE, None);
                assert_eq!(composed.document.expiry().unwrap().of_path("gate"), WEEK);
            }
            let text = composed.document.to_string();
            assert!(
                fixture.keeps_old_recording(&fixture.program, &text).await,
                "{text}"
            );
            assert_eq!(Document::without_unwanted_cleaner(&text), Ok(None));
            assert_eq!(composed.warnings, [""; 0]);
        }
    }
}

#[tokio::test]
async fn distribution_node_that_records_warns_that_nothing_expires() {
    let Some(mut fixture) = fixture() else { return };
    fixture.change(|config| config.node.role = Role::Distribution);
    fixture.settings("paths: {'~^(.+)$': {record: yes}}");
    let warnings = compose(&fixture.config).unwrap().warnings;
    assert!(warnings.concat().contains("never deletes"), "{warnings:?}");
}

#[tokio::test]
async fn ingestion_node_that_does_not_record_deletes_only_by_a_known_retention() {
    let Some(mut fixture) = fixture() else { return };
    let rolling = compose(&fixture.config).unwrap().document;
    fixture.change(|config| config.mediamtx.rendered.record = false);
    let first = compose(&fixture.config).unwrap().document;
    assert!(
        fixture
            .keeps_old_recording(&fixture.program, &first.to_string())
            .await
    );

    for old in [first, rolling] {
        let mut next = compose(&fixture.config).unwrap();
        next.keep_retentions_of(&old, &fixture.config);
        assert_eq!(next.document.retention(), old.retention());
        assert_eq!(next.warnings, [""; 0]);
    }

    fixture.change(|config| config.recording.defaults.retention = Some(WEEK));
    assert_eq!(
        compose(&fixture.config).unwrap().document.retention(),
        Some(WEEK)
    );
}

#[tokio::test]
async fn agent_corrects_an_old_file_despite_invalid_or_deferred_settings() {
    let Some(mut fixture) = fixture() else { return };
    // A listener that is not MediaMTX leaves the agent unsure about clients, so it defers changes.
    let rtsp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    fixture.change(|config| {
        config.node.role = Role::Distribution;
        config.mediamtx.rtsp = rtsp.local_addr().unwrap().to_string();
    });
    for overrides in ["{", "paths: {'~^(.+)$': {maxReaders: 1}}"] {
        fixture.settings(overrides);
        std::fs::write(
            fixture.file(),
            format!("{RELEASED}    recordDeleteAfter: 7d\n"),
        )
        .unwrap();
        let mut writer = ServerFileWriter {
            pulls: None,
            ..fixture.writer(&Pulls::start(Arc::clone(&fixture.mediamtx), None).0)
        };
        let outcome = writer.sync().await;
        assert_eq!(
            matches!(outcome, Ok(SyncOutcome::Deferred(_))),
            overrides != "{",
            "{outcome:?}"
        );
        assert!(
            !has_unwanted_cleaner(&fixture.file()).unwrap(),
            "{overrides}"
        );
    }
}

#[tokio::test]
async fn validation_that_outlives_its_agent_deletes_nothing() {
    let Some(fixture) = fixture() else { return };
    // The agent runs this text in a shell instead of MediaMTX. It saves the agent's variables in a
    // script, which starts the real server after the agent has finished.
    let late = fixture.dir.path().join("late");
    let save = format!(
        "{{ echo '#!/bin/sh'; export -p | grep ' MTX_'; echo 'exec {:?} \"$@\"'; }} >{late:?}\n",
        fixture.program
    );
    accepts("sh", &save).await.unwrap_err();
    std::fs::set_permissions(&late, std::fs::Permissions::from_mode(0o700)).unwrap();

    assert!(
        fixture
            .keeps_old_recording(&late, "paths: {gate: {}}")
            .await
    );
}

#[tokio::test]
async fn error_that_quotes_the_validation_address_is_still_an_error() {
    let Some(fixture) = fixture() else { return };
    let text = "paths: {gate: {source: mtxfleet-validation}}";
    let result = accepts(fixture.program.to_str().unwrap(), text).await;
    assert!(matches!(result, Err(Refusal::Refused(_))), "{result:?}");
}
