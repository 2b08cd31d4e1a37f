//! Tests of importing an existing MediaMTX configuration file.

use mtxfleet_config::edit::tables;
use mtxfleet_config::{Config, password};
use toml_edit::DocumentMut;

use super::*;
use crate::mediamtx::existing_fleet::{ExistingFleet, remove_anonymous};

const SERVER: &str = r#"
playback: yes
authInternalUsers:
- user: any
  ips: ['127.0.0.1', '::1']
  permissions: [{action: api}]
- user: any
  permissions: [{action: read, path: public}]
- user: guard
  pass: 012345
  permissions: [{action: read}, {action: playback, path: '~^cam[0-9]+$'}]
- user: desk
  pass: sha256:6nHCWnpgIka0w5gkuFVniJSpb0O7m3ExnDlwCh4EUiI=
  ips: [10.1.0.0/16]
  permissions: [{action: publish, path: '~^desk/.*$'}]
pathDefaults: {record: yes, recordDeleteAfter: 7d}
paths:
  gate: &udp
    source: rtsp://admin:a%40b@10.0.0.9/1
    rtspTransport: udp
  office:
    <<: *udp
    source: rtsp://10.0.0.9/2
    record: no
  vault: {source: 'rtsp://10.0.0.9/3', recordDeleteAfter: 0s, runOnReady: notify}
  web: {source: 'https://video.example/a.m3u8'}
"#;

fn add_to(settings: &str, file: &[u8]) -> Result<Source, String> {
    let mut source = read(file, &Surroundings::default())?;
    remove_anonymous(&mut source);
    let fleet = ExistingFleet {
        settings: settings.parse().expect("TOML"),
        ..ExistingFleet::default()
    };
    fleet.limit(&mut source);
    Ok(source)
}

/// Imports a file into `settings`. Returns the new settings and the changes, or the errors.
fn import(settings: &str, file: impl AsRef<[u8]>) -> Result<(String, Vec<String>), String> {
    let mut document: DocumentMut = settings.parse().expect("TOML");
    let changes = plan::apply(&add_to(settings, file.as_ref())?, &mut document)
        .map_err(|error| error.to_string())?;
    let changes = changes.iter().map(|change| {
        format!(
            "{} {} {}: {}",
            change.verb, change.kind, change.name, change.details
        )
    });
    Ok((document.to_string(), changes.collect()))
}

fn table(text: &str) -> toml::Table {
    text.parse().expect("TOML")
}

#[test]
fn import_leaves_the_external_authentication_of_a_fleet_alone() {
    let fleet = "[access]\nhttp = 'https://first/auth'\n[external_networks]\napi = ['127.0.0.1']\n";
    for file in [
        "authMethod: http\nauthHTTPAddress: http://anna:secret@second/auth",
        "authMethod: jwt\nauthJWTJWKS: https://second/keys\nauthJWTIssuer: second",
        "authMethod: http\nauthHTTPAddress: https://first/auth\napi: yes\napiTrustedProxies: [10.0.0.7]",
    ] {
        let file = format!("{file}\npaths: {{all_others: }}");
        let (settings, changes) = import(fleet, &file).unwrap();
        assert_eq!(table(&settings), table(fleet), "{changes:?}");
        let skipped = add_to(fleet, file.as_bytes()).unwrap().skipped.join("\n");
        assert!(
            skipped.contains("whole fleet") && !skipped.contains("secret"),
            "{skipped}"
        );
        let notes = add_to(fleet, file.as_bytes()).unwrap().notes.join("\n");
        assert!(!notes.contains("authentication"), "{notes}");

        let first = add_to("", file.as_bytes()).unwrap();
        assert!(
            first
                .notes
                .join("\n")
                .contains("all of the fleet's streams")
        );
    }
}

#[test]
fn user_that_loses_networks_in_an_import_does_not_keep_the_api_there() {
    let file = |ips: &str| {
        format!(
            "authInternalUsers: [{{user: eve, pass: secret, ips: [{ips}], permissions: [{{action: read}}]}}]"
        )
    };
    let (fleet, _) = import("", file("10.0.0.0/8")).unwrap();
    let has_api = |networks: &str, ips| {
        let api = format!("[[applications.api_user]]\nname = 'eve'\nnetworks = [{networks}]\n");
        let (settings, _) = import(&format!("{fleet}{api}"), file(ips)).unwrap();
        settings.contains("api_user")
    };
    assert!(!has_api("", "10.9.0.0/16"));
    assert!(has_api("'10.9.1.0/24'", "10.9.0.0/16"));
    assert!(has_api("", "10.0.0.0/8, 192.168.0.0/16"));
}

#[test]
fn anonymous_use_of_a_private_port_is_limited_to_loopback() {
    let anonymous = |host: &str| {
        let file = format!(
            "api: yes\napiAddress: '{host}:9997'\nmetrics: yes\nmetricsAddress: '{host}:9998'\n\
             authInternalUsers: [{{user: any, permissions: [{{action: api}}, {{action: metrics}}]}}]"
        );
        let applications = take_over(&file, &[]).applications;
        assert_eq!(applications.anonymous_api, applications.anonymous_metrics);
        applications.anonymous_api
    };
    assert_eq!(anonymous("127.0.0.1"), ["127.0.0.0/8", "::1/128"]);
    assert_eq!(anonymous(""), ["0.0.0.0/0", "::/0"]);
}

#[test]
fn preview_says_that_a_camera_replaces_an_on_demand_source() {
    let settings = "[paths.gate]\nsource = 'rtsp://10.0.0.9/1'\nsourceOnDemand = true\n";
    let file = "name,url\ngate,rtsp://10.0.0.9/2\nyard,rtsp://10.0.0.9/3\n";
    let (_, changes) = import(settings, file).expect("valid");
    let replaces = Vec::from_iter(changes.iter().map(|it| it.contains("replaces the source")));
    assert_eq!(replaces, [true, false], "{changes:?}");
}

#[test]
fn pattern_keeps_its_segment_duration() {
    let file = "api: yes\npaths: {'~^cam': {record: yes, recordSegmentDuration: 10m}}";
    let (text, _) = import("", file).expect("valid");
    let recording = &table(&text)["recording"];
    assert_eq!(recording["segment_duration"].as_str(), Some("10m"));
}

#[test]
fn server_configuration_becomes_valid_fleet_settings() {
    let (text, _) = import("[access]\nbalancers = []\n", SERVER).expect("valid");
    let mut settings = table(&text);
    let hash = settings["access"]["user"][0]
        .as_table_mut()
        .and_then(|user| user.remove("password"))
        .expect("a password");
    assert!(password::verify(hash.as_str().expect("text"), "012345"));

    let expected = r#"
        camera = [
            { name = "gate", url = "rtsp://10.0.0.9/1", user = "admin", password = "a@b", transport = "udp" },
            { name = "office", url = "rtsp://10.0.0.9/2", transport = "udp", record = false },
            { name = "vault", url = "rtsp://10.0.0.9/3" },
        ]
        recording = { retention = "7d", segment_duration = "1h", camera = [{ name = "vault", retention = "forever" }] }
        paths.web.source = "https://video.example/a.m3u8"
        access.balancers = []
        [[access.user]]
        name = "guard"
        watch = ["*"]
        recordings = ["~^cam[0-9]+$"]
        [[access.user]]
        name = "desk"
        password = "sha256:6nHCWnpgIka0w5gkuFVniJSpb0O7m3ExnDlwCh4EUiI="
        networks = ["10.1.0.0/16"]
        publish = ["desk/*"]
    "#;

    assert_eq!(settings, table(expected));
    Config::parse_with_settings(
        include_str!("../../../docs/ref/agent.toml"),
        "agent.toml",
        &text,
    )
    .expect("agents accept them");
}

#[test]
fn second_import_changes_nothing() {
    let (once, _) = import("", SERVER).expect("valid");
    assert_eq!(import(&once, SERVER), Ok((once.clone(), Vec::new())));
    let (_, changes) = import(
        &once,
        SERVER.replace("012345", "other").replace("a%40b", "c"),
    )
    .expect("valid");
    assert!(
        changes[0].ends_with("replaces the current password"),
        "{changes:?}"
    );
    assert_eq!(changes[1..], ["change camera gate: new password"]);
}

#[test]
fn what_is_left_behind_is_named() {
    let skipped = add_to("", SERVER.as_bytes())
        .expect("valid")
        .skipped
        .join("\n");
    for part in [
        "access.origins",
        "runOnAvailable of vault",
        "--allow-anonymous",
    ] {
        assert!(skipped.contains(part), "{part}: {skipped}");
    }

    let users = read(SERVER.as_bytes(), &Surroundings::default())
        .expect("valid")
        .users;
    assert_eq!(
        (&users[0].credentials, &users[0].permissions[1][..]),
        (&None, &["public".to_owned()][..])
    );
}

#[test]
fn missing_keys_have_the_defaults_of_the_server_that_read_the_file() {
    let file = "paths:\n  gate: {source: 'rtsp://10.0.0.9/1'}\n";
    assert_eq!(
        import("", file).expect("valid").1,
        ["add camera gate: rtsp://10.0.0.9/1, record no"]
    );

    let (_, changes) = import("", format!("pathDefaults: {{record: yes}}\n{file}")).expect("valid");
    assert_eq!(changes[0], "set setting recording.retention: 1d");
    let own = mediamtx::overrides::read(file.as_bytes(), &Surroundings::default()).expect("valid");
    assert!(
        own.settings.is_empty()
            && own.cameras[0]
                .fields
                .iter()
                .all(|(key, value)| *key != "record" || value.is_none())
    );
}

#[test]
fn new_cameras_record_although_the_path_defaults_do_not() {
    let fleet = "[path_defaults]\nrecord = false\n[paths.old]\nsource = 'rtsp://10.0.0.1/a'\n";
    let file = "name,url,record\nnew,rtsp://10.0.0.2/a,\noff,rtsp://10.0.0.3/a,no\nold,rtsp://10.0.0.1/a,\n";
    let (settings, _) = import(fleet, file).expect("valid");
    let (settings, _) = import(&settings, "name,url\nbare,rtsp://10.0.0.4/a\n").expect("valid");

    let paths = mtxfleet_paths::Paths::parse(&settings).expect("valid");
    let records = ["new", "bare", "off", "old"].map(|name| paths.effective(name)["record"] == true);
    assert_eq!(records, [true, true, false, false]);
    assert_eq!(import(&settings, file).expect("valid").1, [""; 0]);
}

#[test]
fn parameter_after_the_query_placeholder_stays_in_the_query() {
    let file = "paths: {a: {source: 'rtsp://10.0.0.9/a?$MTX_QUERY&channel=1'}}";
    let (settings, _) = import("", file).expect("valid");
    assert!(settings.contains("/a?&channel=1"), "{settings}");
}

#[test]
fn credentials_in_paths_become_users() {
    let file = "paths:\n  a: {readUser: anna, readPass: x, publishIPs: [10.0.0.7]}\n  b: {readUser: anna, readPass: x}\n";
    let (_, changes) = import("", file).expect("valid");
    assert_eq!(
        changes,
        [
            "add user (no credentials): may publish a, only from 10.0.0.7/32",
            "add user anna: may watch a, b",
            "add path a: record: no",
            "add path b: record: no"
        ]
    );
}

#[test]
fn mistakes_that_would_widen_access_or_drop_a_camera_are_errors() {
    for (from, to, error) in [
        ("ips: [10.1", "ip: [10.1", "unknown key \"ip\""),
        ("path: '~^desk", "paths: '~^desk", "unknown key \"paths\""),
        ("10.1.0.0/16", "10.1.0.0/99", "user desk: "),
        ("  vault: {", "vault: {", ""),
        ("record: no", "record: 'no'", "paths.office: record must be"),
        ("7d", "7 days", "is not a duration"),
    ] {
        let found = import("", SERVER.replace(from, to)).expect_err(to);
        assert!(found.contains(error), "{found}");
    }
}

#[test]
fn spreadsheet_is_read_however_it_was_saved() {
    let expected = table(
        r#"camera = [{ name = "gate", url = "rtsp://10.0.0.9/1", user = "admin", password = "ä,b;c" }]"#,
    );
    let plain = "name,url,user,password\ngate,rtsp://10.0.0.9/1,admin,\"ä,b;c\"\n";
    let utf16 = |text: &str| {
        text.encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect::<Vec<u8>>()
    };
    let files: [Vec<u8>; 10] = [
        plain.into(),
        format!("\u{feff}{}", plain.replace('\n', "\r\n")).into(),
        plain.replace('\n', "\r").into(),
        utf16("\u{feff}Camera Name\tRTSP \
             URL\tLogin\tPwd\r\ngate\trtsp://10.0.0.9/1\tadmin\tä,b;c\r\n"),
        utf16(plain),
        b"sep=;\nKameras, Werk 1;;;\n;;;\nNr;Name;Adresse;Benutzer;Kennwort\nHalle 1\n1;gate;rtsp://10.0.0.9/1;admin;\"\xe4,b;c\"\nSumme;1\n".into(),
        "Address | Stream | Name (unique)\nMain St 1 | rtsp://admin:ä,b;c@10.0.0.9/1 | gate\n".into(),
        "gate, rtsp://admin:%C3%A4%2Cb%3Bc@10.0.0.9/1\n".into(),
        "Cam No.,Camera Name,RTSP Stream,Cam User,Device \
         Password\n1,gate,rtsp://10.0.0.9/1,admin,\"ä,b;c\"\n".into(),
        "id,name,url,password\n7,gate,rtsp://admin@10.0.0.9/1,\"ä,b;c\"\n".into(),
    ];

    for file in files {
        let shown = String::from_utf8_lossy(&file).into_owned();
        assert_eq!(
            import("", &file).map(|(text, _)| table(&text)).as_ref(),
            Ok(&expected),
            "{shown}"
        );
    }
}

#[test]
fn every_wrong_row_is_reported_with_its_line_and_without_its_password() {
    let file = "Cameras\n\nname,url,user,password,record\nBack Door,rtsp://10.0.0.9/1,u,s3cret,\na,ftp://10.0.0.9/2,u,s3cret,\n\
                b,rtsp://10.0.0.9/3,u,s3cret,maybe\nc,rtsp://10.0.0.9/4,,s3cret,\nd,rtsp://u:other@10.0.0.9/5,u,s3cret,\ne,,,,\n\
                f,rtsp://10.0.0.9/6,u,s3,cret,no\ng,rtsp://10.0.0.9/7,,,\ng,rtsp://10.0.0.9/8,,,\nh,rtsp://10.0.0.9/9,u\n";
    let errors = import("", file).expect_err("invalid");
    let lines: Vec<&str> = errors
        .lines()
        .filter_map(|error| error.strip_prefix("line ")?.split(':').next())
        .collect();
    assert_eq!(
        lines,
        ["4", "5", "6", "7", "8", "9", "10", "12", "13"],
        "{errors}"
    );
    assert!(
        errors.contains("\"Back-Door\"") && !errors.contains("cret"),
        "{errors}"
    );
}

#[test]
fn file_that_cannot_be_interpreted_says_why() {
    for (file, error) in [
        ("", "empty"),
        ("PK\u{3}\u{4}", "save the sheet as CSV"),
        ("name,url\n", "found no cameras"),
        ("a,rtsp://10.0.0.9/1,u,p\n", "no header"),
        (
            "name,url,URL\na,rtsp://10.0.0.9/1,rtsp://10.0.0.9/2\n",
            "rename one",
        ),
        ("place,url\na,rtsp://10.0.0.9/1\n", "the heading \"name\""),
        (
            "name,url,note\na,rtsp://10.0.0.9/1,\"x\nb,rtsp://10.0.0.9/2,y\"\n",
            "closing quote",
        ),
    ] {
        let found = import("", file).expect_err(file);
        assert!(found.contains(error), "{file}: {found}");
    }
}

#[test]
fn exported_cameras_are_imported_unchanged() {
    let (settings, _) = import("", SERVER).expect("valid");
    let mut document: DocumentMut = settings.parse().expect("TOML");
    let [cameras, overrides] = ["camera", "recording.camera"]
        .map(|key| tables(&mut document, key).expect("tables").clone());
    let hidden = spreadsheet::write(&cameras, &overrides, false);
    let complete = spreadsheet::write(&cameras, &overrides, true);
    assert!(!hidden.contains("a@b"));
    assert_eq!(
        import(&settings, &hidden),
        Ok((settings.clone(), Vec::new()))
    );
    assert!(
        import("", &hidden)
            .expect_err("the password is unknown")
            .contains("has no password")
    );

    let copy = table(&import("", complete).expect("valid").0);
    let original = table(&settings);
    assert_eq!(
        (&copy["camera"], &copy["recording"]["camera"]),
        (&original["camera"], &original["recording"]["camera"])
    );
}

#[test]
fn columns_that_a_spreadsheet_lacks_keep_their_values() {
    let (settings, _) = import("", SERVER).expect("valid");
    let (_, changes) = import(
        &settings,
        "name,url,Retention (days)\ngate,rtsp://10.0.0.8/1,30\n",
    )
    .expect("valid");
    assert_eq!(
        changes,
        [
            "change camera gate: rtsp://10.0.0.8/1",
            "add recording of gate: retention 30d"
        ]
    );
}

#[test]
fn six_months_are_not_read_as_six_minutes() {
    let file = |retention| format!("name,url,retention\ngate,rtsp://10.0.0.8/1,{retention}\n");
    for retention in ["6M", "6 M", "6 months"] {
        import("", file(retention)).expect_err(retention);
    }
    import("", file("180D")).expect("valid");
}

#[test]
fn export_has_no_formula_and_no_secret_from_a_url_and_imports_unchanged() {
    let file =
        "name,url,user,password\n-gate,rtsp://10.0.0.9/live?password=s3cret&ch=1,=1+1,@s3cret\n";
    let (settings, changes) = import("", file).expect("valid");
    let mut document: DocumentMut = settings.parse().expect("TOML");
    let cameras = tables(&mut document, "camera").expect("tables");
    let export = |with_secrets| spreadsheet::write(cameras, &Default::default(), with_secrets);

    let hidden = export(false);
    assert!(
        hidden.contains("\n'-gate,rtsp://10.0.0.9/live?password=(hidden)&ch=1,'=1+1,(hidden),"),
        "{hidden}"
    );
    assert!(!changes.concat().contains("s3cret"), "{changes:?}");
    assert_eq!(
        import(&settings, &hidden),
        Ok((settings.clone(), Vec::new()))
    );
    assert_eq!(
        import(&settings, hidden.replace("ch=1", "ch=2"))
            .expect("valid")
            .0,
        settings.replace("ch=1", "ch=2")
    );
    assert!(
        import("", &hidden)
            .expect_err("the secret is unknown")
            .contains("does not know the secret")
    );
    assert_eq!(import("", export(true)).expect("valid").0, settings);
}

fn take_over(file: &str, variables: &[(&str, &str)]) -> Source {
    let variables = Vec::from_iter(
        variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned())),
    );
    read(
        file.as_bytes(),
        &Surroundings {
            variables,
            ..Surroundings::default()
        },
    )
    .expect("valid")
}

#[test]
fn retention_of_the_defaults_is_kept_without_any_path() {
    let (settings, _) =
        import("", "pathDefaults: {record: yes, recordDeleteAfter: 0s}").expect("valid");
    assert!(settings.contains("retention = \"forever\""), "{settings}");
}

#[test]
fn variables_override_the_file() {
    let source = take_over(
        "api: no",
        &[
            ("MTX_API", "yes"),
            ("MTX_PATHS_GATE_SOURCE", "rtmp://a/b"),
            ("MTX_AUTHINTERNALUSERS_1_IPS", "10.0.0.0/8"),
        ],
    );
    assert_eq!(source.applications.anonymous_api, ["10.0.0.0/8"]);
    assert_eq!(Vec::from_iter(source.applications.paths.pulled()), ["gate"]);
}

#[test]
fn access_does_not_get_wider() {
    for file in [
        "api: no",
        "api: yes\napiTrustedProxies: [127.0.0.1]",
        "api: yes\nauthMethod: http",
    ] {
        let source = take_over(file, &[]);
        assert!(source.applications.anonymous_api.is_empty(), "{file}");
        assert!(
            source
                .users
                .iter()
                .all(|user| user.permissions[2].is_empty()),
            "nobody could play recordings"
        );
        assert_eq!(source.applications.paths.defaults["record"], false);
    }
}

#[test]
fn both_commands_convert_users_and_named_paths_alike() {
    let file = "playback: yes\nplaybackAddress: 127.0.0.1:9996\nhlsTrustedProxies: [10.0.0.2]
authInternalUsers: [{user: desk, pass: x, ips: [10.0.0.0/30, 127.0.0.1], permissions: [{action: read}, {action: playback}]}]
paths:
  gate: {source: 'rtsp://10.0.0.9/1', sourceOnDemand: yes}
  web: {source: 'https://video.example/a.m3u8'}
  desk:";
    let [new, added] = [take_over(file, &[]), add_to("", file.as_bytes()).unwrap()];
    assert_eq!(new.users, added.users);
    for name in ["gate", "web", "desk"] {
        assert_eq!(
            new.applications.paths.effective(name),
            added.applications.paths.effective(name)
        );
    }
}

#[test]
fn import_leaves_the_other_streams_and_the_hooks_of_a_fleet_alone() {
    let fleet = "[recording]\nretention = '30d'\n[paths.desk]\nrunOnAvailable = 'notify'\n";
    let file = "api: yes\npaths:\n  all_others:\n  desk: {record: yes, runOnReady: other}";
    assert_eq!(
        import(fleet, file).unwrap().1,
        ["add recording of desk: retention 1d, segment_duration 1h"]
    );
    assert_eq!(import("", "api: yes").unwrap().1, [""; 0]);
}

#[test]
fn empty_values_mean_what_they_mean_to_mediamtx() {
    for value in ["", "''"] {
        let file = format!("hls:\npathDefaults:\n  record: yes\n  recordDeleteAfter: {value}\n");
        let source = take_over(&file, &[]);
        let retention = source
            .settings
            .iter()
            .find(|(key, _)| *key == "recording.retention");
        assert_eq!(retention.unwrap().1.as_str(), Some("forever"));
        assert!(source.listeners.unwrap().hls.is_some());
    }
}

#[test]
fn path_that_is_not_recording_keeps_its_own_retention() {
    let file =
        "api: yes\npathDefaults: {recordDeleteAfter: 1m}\npaths: {idle: {recordDeleteAfter: 90d}}";
    let settings = merge::settings_of(&mut take_over(file, &[]), &DocumentMut::new()).unwrap();
    let retentions = retentions::Retentions::from_settings(&settings);
    assert_eq!(
        [Some("idle"), None].map(|it| retentions.get(it).unwrap().as_secs()),
        [90 * 86_400, 60]
    );
}

#[test]
fn preview_warns_of_what_behaves_differently_in_a_fleet() {
    for (file, warning, is_expected) in [
        (
            "paths: {a: {source: 'unix+mpegts:///tmp/a.sock'}}",
            "PrivateTmp",
            true,
        ),
        (
            "paths: {a: {runOnReady: 'touch /var/tmp/a'}}",
            "PrivateTmp",
            true,
        ),
        (
            "paths: {a: {runOnReady: 'touch /srv/tmp/a $HOME/var/tmp/a'}}",
            "PrivateTmp",
            false,
        ),
        (
            "paths: {a: {source: 'rtmp://camera/tmp/a'}}",
            "PrivateTmp",
            false,
        ),
        (
            "paths: {a: {runOnReady: 'ffmpeg -i rtsp://localhost:8554/$MTX_PATH a.mp4'}}",
            "fixed port",
            true,
        ),
        (
            "paths: {a: {runOnDemand: 'ffmpeg -i rtsp://localhost:$RTSP_PORT/b a.mp4'}}",
            "another stream",
            true,
        ),
        (
            "paths: {a: {runOnReady: 'ffmpeg -i rtsp://localhost:$RTSP_PORT/$MTX_PATH rtsp://localhost:$RTSP_PORT/b'}}",
            "A hook ",
            false,
        ),
        (
            "paths: {a: {runOnDemand: 'ffmpeg -i rtsp://localhost:8554/b rtsp://localhost:8554/$MTX_PATH'}}",
            "A hook ",
            false,
        ),
        ("hlsCDNSecret: secret", "CDN", true),
        ("hlsCDNSecret: ''", "CDN", false),
    ] {
        let notes = take_over(file, &[]).notes.join("\n");
        assert_eq!(notes.contains(warning), is_expected, "{file}: {notes}");
    }
}

#[test]
fn open_playback_beside_legacy_credentials_is_reported_as_left_out() {
    for (playback, is_reported) in [("yes", true), ("no", false)] {
        let file = format!("playback: {playback}\npaths: {{a: {{readUser: anna, readPass: x}}}}");
        let skipped = take_over(&file, &[]).skipped.join("\n");
        assert_eq!(
            skipped.contains("play recordings"),
            is_reported,
            "{skipped}"
        );
    }
}

#[test]
fn redirect_is_reported_once_with_its_effect_on_publishers() {
    let file = "paths:\n  old: {source: redirect, sourceRedirect: /new}\n  all_others:\n";
    let source = take_over(file, &[]);
    let reports = Vec::from_iter(source.skipped.iter().filter(|it| it.starts_with("old:")));
    assert!(
        matches!(reports[..], [report] if report.contains("can now publish")),
        "{reports:?}"
    );
    assert!(!source.applications.paths.paths.contains_key("old"));
}

#[test]
fn cdn_secret_of_a_private_port_is_left_out() {
    for (hls, is_kept) in [(":8888", true), ("127.0.0.1:8888", false)] {
        let source = take_over(&format!("hlsCDNSecret: secret\nhlsAddress: {hls}"), &[]);
        let is_reported = source.skipped.join("\n").contains("hlsCDNSecret");
        let overrides = &source.applications.overrides;
        assert_eq!(
            (overrides.contains_key("hlsCDNSecret"), is_reported),
            (is_kept, !is_kept),
            "{hls}"
        );
    }
}

#[test]
fn preview_names_the_paths_whose_retention_follows_another_default() {
    let file =
        "pathDefaults: {record: yes}\npaths: {door: {}, '~^vault/': {recordDeleteAfter: 30d}}";
    let notes = take_over(file, &[]).notes.join("\n");
    assert!(notes.contains("also applies to ~^vault/."), "{notes}");
    assert!(notes.contains("of the default: door."), "{notes}");

    let inherited = file.replace("recordDeleteAfter: 30d", "");
    let notes = take_over(&inherited, &[]).notes.join("\n");
    assert!(!notes.contains("retention"), "{notes}");
}

#[test]
fn origin_that_a_wildcard_of_the_other_port_covers_is_kept() {
    let file = "api: yes\nplayback: yes\napiAllowOrigins: ['https://*.a.example']\n\
                playbackAllowOrigins: ['https://www.a.example', 'https://b.example']\npaths:\n  all:\n";
    let source = crate::read(file.as_bytes(), &Default::default()).expect("valid");
    assert_eq!(source.applications.origins, ["https://www.a.example"]);
}

#[test]
fn origins_of_the_metrics_narrow_the_shared_list() {
    let file = "api: yes\nmetrics: yes\nmetricsAllowOrigins: ['https://a']\npaths:\n  all:\n";
    let source = crate::read(file.as_bytes(), &Default::default()).expect("valid");
    assert_eq!(source.applications.origins, ["https://a"]);
    let notes = source.notes.join("\n");
    assert!(notes.contains("and metricsAllowOrigins differ"), "{notes}");
}

#[test]
fn access_settings_that_the_fleet_lacks_are_explained() {
    for (settings, expected, is_reported) in [
        ("authJWTInHTTPQuery: yes", "Authorization header", true),
        ("authJWTInHTTPQuery: no", "authJWTInHTTPQuery", false),
        (
            "metrics: yes\nmetricsTrustedProxies: [127.0.0.1]",
            "all clients of that proxy",
            true,
        ),
    ] {
        let file = format!("{settings}\npaths:\n  all:\n");
        let source = crate::read(file.as_bytes(), &Default::default()).expect("valid");
        let skipped = source.skipped.join("\n");
        assert_eq!(skipped.contains(expected), is_reported, "{skipped}");
    }
}

#[test]
fn ports_that_share_their_origins_get_the_narrower_list() {
    for (list, wanted) in [("['https://a']", &["https://a"][..]), ("[]", &[])] {
        let file = format!(
            "api: yes\nplayback: yes\nplaybackAllowOrigins: {list}\nhlsAllowOrigins: {list}\npaths:\n  all:\n"
        );
        let source = crate::read(file.as_bytes(), &Default::default()).expect("valid");
        let players = source
            .settings
            .iter()
            .find(|(key, _)| *key == "access.origins");
        assert_eq!(players.expect("set").1.to_string(), format!("{wanted:?}"));
        assert_eq!(source.applications.origins, wanted);
    }
}

#[test]
fn migrated_paths_inherit_only_what_they_inherited_before() {
    let file = "api: yes\npathDefaults: {recordDeleteAfter: 30d}\npaths:\n  \
                gate: {source: 'rtsp://10.0.0.9/1'}\n  \
                vault: {source: 'rtsp://10.0.0.9/2', record: no, recordDeleteAfter: 30d}\n";
    let mut settings = DocumentMut::new();
    plan::apply(
        &read(file.as_bytes(), &Surroundings::default()).expect("valid"),
        &mut settings,
    )
    .expect("valid");
    settings["path_defaults"]["record"] = true.into();
    settings["recording"]["retention"] = "2d".into();

    let paths = mtxfleet_paths::Paths::parse(&settings.to_string()).expect("valid");
    let retentions = retentions::Retentions::from_settings(&settings);
    for (name, records, days) in [("gate", true, 2), ("vault", false, 30)] {
        assert_eq!(paths.effective(name)["record"], records, "{name}");
        assert_eq!(
            retentions.get(Some(name)).expect("set").as_secs(),
            days * 86_400,
            "{name}"
        );
    }
}

#[test]
fn imported_user_keeps_its_time_limit_and_does_not_inherit_the_api() {
    let hash = password::hash("old").expect("a hash");
    let login = format!("name = 'admin'\npassword = '{hash}'\n");
    let limits = "until = '2026-01-01T00:00:00Z'\nnetworks = ['::1']\n";
    let settings = format!("[[applications.api_user]]\n{login}[[access.user]]\n{login}{limits}");
    for (secret, has_api) in [("old", true), ("new", false)] {
        let file = format!(
            "authInternalUsers: [{{user: admin, pass: {secret}, permissions: [{{action: read}}]}}]"
        );
        let (imported, changes) = import(&settings, &file).expect("valid");
        assert!(imported.contains("2026-01-01"), "{imported}");
        assert_eq!(imported.contains("api_user"), has_api);
        assert_eq!(changes.concat().contains("loses the control API"), !has_api);
        assert!(changes.concat().contains("no longer limited"));
        assert!(import(&imported, &file).expect("valid").1.is_empty());
    }
}
