//! Tests state directory ownership against fixtures that released versions of the agent wrote.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_node::health::availability::Availabilities;
use mtxfleet_node::saved::{Saved, SavedControls};
use mtxfleet_wire::{Mono, Role, StreamName, Terms, UnixMillis};

use super::*;
use crate::availability_file::AvailabilityFile;
use crate::state_file::{StateFile, next_generation};

/// State from a release that did not record the owner. `dist-1` is drained, and `dist-2` is in
/// service and protected.
fn released(node: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../../tests/data/released/state")
        .join(node)
}

/// State of the drained node `dist-1`, from a release that embedded the writer in each file.
fn signed() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../../tests/data/released/state-version-2/dist-1")
}

/// Saved state of the node `dist-1`, written while all instances of its role were being replaced.
/// As in [`signed`], each file names the node that wrote it.
fn renewed() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../../tests/data/released/state-version-3/dist-1")
}

/// State of `ingest-1` ten seconds after its only camera disappeared, from a release that records
/// when each camera was last seen.
fn missing() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../../tests/data/released/state-version-4/ingest-1")
}

/// State of the drained node `i-1`, from a release that records the owner in `owner.json` and uses
/// the original file format.
fn owned() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/data/released/state-version-5/i-1")
}

fn writer(node: &str, instance: Option<&str>) -> Writer {
    Writer {
        node: node.parse().unwrap(),
        instance: instance.map(|instance| instance.parse().unwrap()),
    }
}

fn image_of(dir: &Path) -> tempfile::TempDir {
    let image = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(dir)
        .unwrap()
        .flatten()
        .filter(|file| file.path().is_file())
    {
        std::fs::copy(file.path(), image.path().join(file.file_name())).unwrap();
    }
    image
}

/// Everything that can be loaded from a state directory.
#[derive(Debug, PartialEq)]
struct LoadedState {
    drain: Option<Saved>,
    terms: Option<Terms>,
    controls: Option<SavedControls>,
    paths: Option<BTreeMap<StreamName, String>>,
    availability: Option<Record>,
    generation: UnixMillis,
}

const NOTHING: LoadedState = LoadedState {
    drain: None,
    terms: None,
    controls: None,
    paths: None,
    availability: None,
    generation: UnixMillis(1),
};

fn load_state(path: &Path, writer: Writer) -> LoadedState {
    fn load<T: Serialize + DeserializeOwned + Send + 'static>(
        dir: &StateDir,
        name: &str,
    ) -> Option<T> {
        StateFile::open(dir, name).unwrap().load().unwrap()
    }

    let dir = StateDir::open(path, writer).unwrap();
    LoadedState {
        drain: load(&dir, "drain.json"),
        terms: load(&dir, "terms.json"),
        controls: load(&dir, "controls.json"),
        paths: load(&dir, "paths.json"),
        availability: AvailabilityFile::new(&dir).load(),
        generation: next_generation(&dir, UnixMillis(1)),
    }
}

#[tokio::test]
async fn state_without_an_owner_loads_on_its_own_node() {
    let drained = image_of(&released("dist-1"));
    let of_drained = load_state(drained.path(), writer("dist-1", Some("i-1")));
    assert!(
        matches!(&of_drained.drain, Some(Saved::Offline(record)) if record.node.as_str() == "dist-1")
    );
    assert!(
        of_drained
            .availability
            .is_some_and(|record| !record.kept.is_empty())
    );
    assert!(
        of_drained.generation > UnixMillis(1_700_000_000_000),
        "the clock is behind the last start"
    );

    let serving = image_of(&released("dist-2"));
    let of_serving = load_state(serving.path(), writer("dist-2", None));
    let controls = of_serving.controls.expect("there");
    assert!(
        controls.protected
            && controls
                .controls
                .iter()
                .any(|control| control.role == Role::Ingestion)
    );
    assert_eq!(of_serving.drain, None);
}

#[tokio::test]
async fn signed_files_load_only_on_their_own_node() {
    let drained = image_of(&signed());
    let itself = load_state(drained.path(), writer("dist-1", None));
    assert!(
        matches!(&itself.drain, Some(Saved::Offline(record)) if record.node.as_str() == "dist-1")
    );
    assert!(
        itself
            .availability
            .is_some_and(|record| !record.kept.is_empty())
    );
    assert!(itself.terms.is_some() && itself.generation > UnixMillis(1_700_000_000_000));
    assert_eq!(
        load_state(image_of(&signed()).path(), writer("dist-2", None)),
        NOTHING
    );
}

#[tokio::test]
async fn owned_directory_loads_only_on_its_own_node() {
    let itself = load_state(image_of(&owned()).path(), writer("i-1", Some("i-1")));
    assert!(matches!(&itself.drain, Some(Saved::Offline(record)) if record.node.as_str() == "i-1"));
    assert!(itself.generation > UnixMillis(1_700_000_000_000));
    assert_eq!(
        load_state(image_of(&owned()).path(), writer("i-2", None)),
        NOTHING
    );
}

#[tokio::test]
async fn renewal_request_is_loaded() {
    let itself = load_state(image_of(&renewed()).path(), writer("dist-1", Some("i-1")));
    let controls = itself.controls.expect("there");
    assert!(
        controls.protected
            && controls
                .controls
                .iter()
                .any(|control| control.renewal.is_some())
    );
    assert!(
        matches!(&itself.drain, Some(Saved::Offline(record)) if record.node.as_str() == "dist-1")
    );
}

#[tokio::test]
async fn camera_availability_round_trips() {
    let written = content(&missing().join("availability.json.zst")).unwrap();
    let written: serde_json::Value = serde_json::from_slice(&written).unwrap();
    let record = load_state(image_of(&missing()).path(), writer("ingest-1", Some("i-7")))
        .availability
        .expect("there");
    assert_eq!(serde_json::to_value(&record).unwrap(), written["state"]);

    let mut kept = Availabilities::new(Some(record.clone()), record.at);
    kept.sample(
        Mono(Duration::from_secs(20)),
        UnixMillis(record.at.0 + 20_000),
        [],
    );
    assert_eq!(
        kept.missing_streams()
            .map(|camera| camera.to_string())
            .collect::<Vec<_>>(),
        ["gate"]
    );
}

#[tokio::test]
async fn cloned_image_loads_no_state_from_another_node() {
    for node in ["dist-1", "dist-2"] {
        let image = image_of(&released(node));
        assert_eq!(
            load_state(image.path(), writer("dist-9", None)),
            NOTHING,
            "state of {node} without a recorded owner"
        );
        assert!(
            image
                .path()
                .join(FOREIGN_STATE_DIR)
                .join("availability.json.zst")
                .exists(),
            "put aside"
        );

        assert_eq!(
            load_state(image.path(), writer("dist-9", None)).drain,
            None,
            "the next start loads nothing either"
        );
    }
}

#[test]
fn log_names_the_owner_of_ignored_state() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(log.reopen().unwrap())
        .finish();

    // Create a second dispatcher. With only one, `tracing` caches whether a call site is enabled on
    // the first thread that reaches it, and applies that result to all threads.
    let _another = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::default());
    let _logging = tracing::subscriber::set_default(subscriber);
    StateDir::open(image_of(&signed()).path(), writer("dist-2", None)).unwrap();

    let logged = std::fs::read_to_string(log.path()).unwrap();
    assert!(
        logged.contains("the state of dist-1, but this is dist-2; moved that state aside"),
        "{logged}"
    );
}

#[tokio::test]
async fn other_instance_loads_nothing_and_files_stay_backward_compatible() {
    let dir = tempfile::tempdir().unwrap();
    let first = StateDir::open(dir.path(), writer("dist-1", Some("i-1"))).unwrap();
    let controls = SavedControls {
        protected: true,
        ..SavedControls::default()
    };
    StateFile::open(&first, "controls.json")
        .unwrap()
        .save(Some(controls.clone()))
        .await
        .unwrap();
    StateFile::open(&first, "terms.json")
        .unwrap()
        .save(Some(Terms::default()))
        .await
        .unwrap();

    assert_eq!(next_generation(&first, UnixMillis(7)), UnixMillis(7));
    AvailabilityFile::new(&first)
        .flush(Record::default(), Duration::from_secs(10))
        .await;

    let read = |file: &str| content(&dir.path().join(file)).unwrap();
    assert_eq!(read("generation"), b"7");
    assert_eq!(
        serde_json::from_slice::<SavedControls>(&read("controls.json")).unwrap(),
        controls
    );
    assert_eq!(
        serde_json::from_slice::<Record>(&read("availability.json.zst")).unwrap(),
        Record::default()
    );

    for same in [writer("dist-1", Some("i-1")), writer("dist-1", None)] {
        let itself = image_of(dir.path());
        assert_eq!(
            load_state(itself.path(), same).controls,
            Some(controls.clone()),
            "started again"
        );
    }

    for other in [writer("dist-1", Some("i-2")), writer("dist-2", Some("i-1"))] {
        let image = image_of(dir.path());
        assert_eq!(load_state(image.path(), other), NOTHING);
    }
}

#[tokio::test]
async fn file_without_an_owner_belongs_to_the_directory_owner() {
    let dir = image_of(&released("dist-2"));
    load_state(dir.path(), writer("dist-2", None));
    // That start rewrote no state file except `generation`.
    let image = image_of(dir.path());
    assert_eq!(load_state(image.path(), writer("dist-9", None)), NOTHING);
    assert!(
        load_state(dir.path(), writer("dist-2", None))
            .controls
            .is_some_and(|controls| controls.protected)
    );
}
