use mtxfleet_config::edit::{cameras, remove_path, tables};
use mtxfleet_config::{ClusterKey, Inventory};
use mtxfleet_import::backup::Backup;
use mtxfleet_import::{plan, spreadsheet};
use mtxfleet_paths::{Fields, Paths};
use proptest::prelude::*;
use serde_json::{Value, json};
use toml_edit::DocumentMut;

use crate::changes::has_ended;
use crate::configured::{Configured, show_default_retention};
use crate::edit::{Edit, Verb};
use crate::reply::Error;

const KEY: ClusterKey = ClusterKey::new([7; 32]);
const GATE: &str =
    "[[camera]]\nname = 'gate'\nurl = 'rtsp://10.0.0.9/1'\nuser = 'admin'\npassword = ''\n";

fn configured(settings: &str) -> Configured {
    Configured::parse(None, settings.to_owned()).unwrap()
}

fn show(settings: &str) -> Value {
    configured(settings).show(&Fields::new(), "gate").into()
}

fn built_in() -> Fields {
    let of_node = json!({ "rtspTransport": "automatic", "recordDeleteAfter": "" });
    let mut defaults = serde_json::from_value(of_node).unwrap();
    show_default_retention(&mut defaults, &Fields::new());
    defaults
}

fn write(settings: &str, verb: Verb, name: &str, body: Value) -> Result<String, Error> {
    let mut current = configured(settings);
    let edit = Edit {
        verb,
        name: Some(name.to_owned()).filter(|name| !name.is_empty()),
        fields: serde_json::from_value(body).unwrap(),
        node: "m1".parse().ok(),
    };
    let edit = edit.checked(&current, &built_in(), &[])?;
    let mut document = settings.parse().unwrap();
    edit.apply(&mut current.paths, true)?;
    edit.store(&current.paths, &mut document)
        .map_err(Error::bad)?;
    Ok(document.to_string())
}

/// Returns what a node pulls.
fn pulled(settings: &str) -> Inventory {
    Inventory::from_settings(settings, &KEY)
        .unwrap()
        .with_paths(&configured(settings).paths, |it| it, &KEY)
}

fn export(settings: &str, secrets: bool) -> String {
    let mut document = settings.parse().unwrap();
    spreadsheet::write(
        &cameras(&mut document).unwrap(),
        tables(&mut document, "recording.camera").unwrap(),
        secrets,
    )
}

fn import(settings: &str, file: &str) -> String {
    let mut document = settings.parse().unwrap();
    plan::apply(
        &mtxfleet_import::read(file.as_bytes(), &Default::default()).unwrap(),
        &mut document,
    )
    .unwrap();
    document.to_string()
}

prop_compose! {
    fn any_camera()(
        url in r"(rtsp|rtsps|rtmp)://(10\.0\.0\.9|cam\.lan|\[fd00::9\]):8554/[a-z]{1,3}(%20x|@1)?(\?a=1&b=2)?",
        login in prop::option::of(("[a-z][!-~]{0,5}", r"|[ -~é]{1,12}|%40|\$MTX_QUERY")),
        transport in prop::option::of("tcp|udp"),
        fingerprint in prop::option::of("[0-9a-f]{64}"),
        (record, absolute, single) in any::<(Option<bool>, Option<bool>, bool)>(),
    ) -> String {
        let (user, password) = login.unzip();
        let mut camera = json!({
            "name": "gate", "url": url, "user": user, "password": password, "transport": transport,
            "fingerprint": fingerprint, "record": record, "absolute_timestamp": absolute,
            "single_connection": single,
        });
        camera.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        toml::to_string(&json!({ "camera": [camera] })).unwrap()
    }
}

proptest! {
    #[test]
    fn any_camera_survives_every_route_and_unrelated_edits(camera in any_camera()) {
        let original = Inventory::parse(&camera, "cameras.toml", &KEY).unwrap().cameras;
        prop_assert_eq!(original.len(), 1);
        let settings = camera + "[[recording.camera]]\nname = 'gate'\nretention = '9d'\n";
        let backup = Backup {
            created: String::new(),
            fleet: String::new(),
            settings_version: None,
            settings: settings.clone(),
            node: None,
            separate_balancers: Vec::new(),
        };
        for copy in [
            import("", &export(&settings, true)),
            import(&settings, &export(&settings, false)),
            Backup::parse(&backup.to_json().unwrap()).unwrap().settings,
            write(&settings, Verb::Add, "other", json!({})).unwrap(),
            write(&settings, Verb::Patch, "gate", json!({})).unwrap(),
            write(&settings, Verb::Replace, "gate", show(&settings)).unwrap(),
        ] {
            prop_assert_eq!(&pulled(&copy).cameras, &original, "{}", copy);
            prop_assert_eq!(show(&copy), show(&settings));
        }

        // MediaMTX has no key for `single_connection`.
        let settings = settings.replace("single_connection = true", "");
        let added = write("", Verb::Add, "gate", show(&settings)).unwrap();
        prop_assert_eq!(pulled(&added), pulled(&settings));
        prop_assert_eq!(pulled(&import("", &export(&added, true))), pulled(&settings));
        prop_assert_eq!(&import(&added, &export(&added, false)), &added);

        let file = json!({ "paths": { "gate": show(&settings) } });
        let migrated = show(&import("", &format!("{file:#}")));
        prop_assert_eq!(&migrated["source"], &show(&settings)["source"]);
    }
}

/// Another hash would make an upgraded node reconnect to the camera.
#[test]
fn camera_is_hashed_as_in_earlier_releases() {
    let path = r#"{"rpiCameraTextOverlay":"","rtspTransport":"tcp","source":"rtsp://admin:$MTX_QUERY@10.0.0.9/1","sourceOnDemand":false}"#;
    let (_, camera) = pulled(GATE).cameras.pop_first().unwrap();
    let rest = format!("rest {} false", path.replace("admin:$MTX_QUERY@", ""));
    assert_eq!(camera.hash, KEY.inventory_hash(path.as_bytes()));
    assert_eq!(camera.settings_hash, KEY.inventory_hash(rest.as_bytes()));
}

#[test]
fn removed_camera_leaves_no_path_that_accepts_publishers() {
    let both = write(GATE, Verb::Patch, "gate", json!({ "rtspAnyPort": true })).unwrap();
    assert!(
        both.starts_with(GATE) && both.contains("[paths.gate]"),
        "{both}"
    );
    let mut document: DocumentMut = both.parse().unwrap();
    remove_path(&mut document, "gate").unwrap();
    assert_eq!(document.to_string(), "");
}

#[test]
fn values_that_cannot_take_effect_are_refused() {
    for (name, body) in [
        ("a", json!({ "rtspUDPReadBufferSize": u64::MAX })),
        ("a", json!({ "rtspUDPSourcePortRange": [1, null] })),
        (r"~\p{Greek}", json!({})),
    ] {
        assert_eq!(write("", Verb::Add, name, body).unwrap_err().status, 400);
    }
    assert!(write(GATE, Verb::Patch, "gate", json!({ "sourceOnDemand": true })).is_err());
}

#[test]
fn restricted_values_are_accepted_only_if_they_change_nothing() {
    let settings = "[path_defaults]\nrunOnAvailable = 'notify'\n";
    let same =
        json!({ "runOnReady": "notify", "recordPath": "./recordings/%path/%Y-%m-%d_%H-%M-%S-%f" });
    assert!(
        write(settings, Verb::Add, "a", same)
            .unwrap()
            .ends_with("[paths.a]\n")
    );
    assert_eq!(
        write(settings, Verb::Add, "a", json!({ "runOnReady": "sh" }))
            .unwrap_err()
            .status,
        422
    );
}

#[test]
fn path_is_pinned_while_its_source_is_local() {
    let local = write(
        "",
        Verb::Add,
        "a",
        json!({ "source": "rtsp://localhost:9/a" }),
    )
    .unwrap();
    let remote = write(
        &local,
        Verb::Patch,
        "a",
        json!({ "source": "rtsp://cam/a" }),
    )
    .unwrap();
    assert_eq!([local, remote].map(|it| it.contains("m1")), [true, false]);
}

#[test]
fn replaced_path_keeps_its_pin_and_an_inherited_command_needs_one() {
    let pinned = "[paths.a]\nsource = 'rtsp://localhost:9/a'\nnode = 'm2'\n";
    let body = json!({ "source": "rtsp://localhost:9/a" });
    let replaced = write(pinned, Verb::Replace, "a", body).unwrap();
    assert_eq!(configured(&replaced).paths.paths["a"]["node"], "m2");

    let defaults = "[path_defaults]\nrunOnInit = 'ffmpeg'\n";
    let added = write(defaults, Verb::Add, "a", json!({})).unwrap();
    assert_eq!(configured(&added).paths.paths["a"]["node"], "m1");
}

#[test]
fn default_retention_is_shown_but_never_stored() {
    let shown = configured(GATE).show(&built_in(), "gate")["recordDeleteAfter"].clone();
    assert_eq!(shown, "5m0s");
    let written = write(
        GATE,
        Verb::Patch,
        "gate",
        json!({ "recordDeleteAfter": shown }),
    );
    assert!(!written.unwrap().contains("retention"));

    let forever = json!({ "recordDeleteAfter": "" });
    assert!(write("", Verb::Add, "~^keep/", forever).is_err());
}

#[test]
fn stream_ends_only_if_its_name_means_another_camera() {
    for (new, ends) in [
        (String::new(), true),
        (GATE.replace("/1", "/2"), true),
        (GATE.replace("''", "'new'") + "record = false", false),
        ("paths.gate.source = 'rtsp://10.0.0.9/1'".to_owned(), false),
    ] {
        let [before, after] = [GATE, &new].map(|it| Paths::parse(it).unwrap());
        assert_eq!(has_ended("gate", &before, &after), ends, "{new}");
    }
}

#[test]
fn deleted_path_keeps_only_a_retention_that_is_longer_than_the_default() {
    for (retention, stays) in [("1m", false), ("90d", true)] {
        let body = json!({ "recordDeleteAfter": retention });
        let added = write("[recording]\nretention = '30d'\n", Verb::Add, "gate", body).unwrap();
        let deleted = write(&added, Verb::Delete, "gate", json!({})).unwrap();
        assert_eq!(deleted.contains("gate"), stays, "{deleted}");
    }
}

#[test]
fn retention_of_a_deleted_path_rises_with_the_default() {
    let mut settings = "[recording]\nretention = '30d'\n".to_owned();
    for name in ["gate", "yard"] {
        settings = write(
            &settings,
            Verb::Add,
            name,
            json!({ "recordDeleteAfter": "40d" }),
        )
        .unwrap();
    }
    settings = write(&settings, Verb::Delete, "gate", json!({})).unwrap();
    settings = write(
        &settings,
        Verb::Patch,
        "",
        json!({ "recordDeleteAfter": "90d" }),
    )
    .unwrap();

    for (name, retention) in [("gate", "90d"), ("yard", "40d")] {
        assert_eq!(
            configured(&settings).show(&Fields::new(), name)["recordDeleteAfter"],
            retention
        );
    }
}

#[test]
fn saving_the_shown_transport_does_not_reconnect_a_camera() {
    let settings = "[paths.gate]\nsource = 'rtsp://10.0.0.9/1'\n";
    let body = json!({ "rtspTransport": "automatic" });
    for name in ["gate", ""] {
        let saved = write(settings, Verb::Patch, name, body.clone()).unwrap();
        assert_eq!(pulled(&saved), pulled(settings));
    }
    assert!(
        write("", Verb::Add, "gate", body)
            .unwrap()
            .contains("automatic")
    );
}

#[test]
fn former_key_for_publisher_overrides_is_shown_under_both_names() {
    assert_eq!(
        show("paths.gate.disablePublisherOverride = true")["overridePublisher"],
        false
    );
}
