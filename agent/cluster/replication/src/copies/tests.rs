//! Tests of the stored copies of the fleet settings.

use mtxfleet_config::Config;
use mtxfleet_fleet_settings::Change;
use mtxfleet_test_support::redis::TestRedis;
use mtxfleet_wire::UnixMillis;

use super::*;

const KEY: ClusterKey = ClusterKey::new([1; 32]);
const OTHER_KEY: ClusterKey = ClusterKey::new([2; 32]);

fn config(more: &str) -> Config {
    mtxfleet_sys::tls::install_crypto();
    Config::parse(
        &format!(
            "{}{more}",
            include_str!("../../../../../docs/ref/agent.toml")
        ),
        "agent.toml",
    )
    .expect("valid")
}

fn history(texts: &[&str]) -> History {
    let mut history = History::default();
    for text in texts {
        let from = history.newest().map(|newest| newest.id.clone());
        history
            .change(
                Change {
                    from,
                    text: (*text).to_owned(),
                    ..Change::default()
                },
                1,
                UnixMillis(1),
            )
            .expect("current");
    }

    history
}

/// Synchronizes `store` with a node whose settings history is `texts`. Returns the newest settings
/// text that the node receives from the store.
async fn sync(store: Store, keys: &[ClusterKey], texts: &[&str]) -> Option<String> {
    let found = sync_history(store, keys, &history(texts)).await;
    found.first().map(|newest| newest.text.clone())
}

async fn sync_history(store: Store, keys: &[ClusterKey], history: &History) -> Vec<Arc<Version>> {
    let (found, mut received) = mpsc::channel(1);
    let node = NodeId::new("i1").expect("valid");
    let copier = Copier {
        node,
        store,
        keys: keys.to_vec(),
        history: watch::channel(Arc::default()).1,
        found,
    };
    copier
        .sync(history, &mut None)
        .await
        .expect("the store is reachable");
    received
        .try_recv()
        .map(|(_, versions)| versions)
        .unwrap_or_default()
}

async fn newest_settings_survive(store: impl Fn() -> Store) {
    assert_eq!(sync(store(), &[KEY], &[]).await, None);
    assert_eq!(sync(store(), &[KEY], &["# old", "# s3cret"]).await, None);
    let copy = store()
        .load(&name(&KEY))
        .await
        .expect("reachable")
        .expect("written");
    assert!(!copy.windows(6).any(|part| part == b"s3cret"));
    assert_eq!(
        sync(store(), &[KEY], &["# old"]).await.as_deref(),
        Some("# s3cret"),
        "a stale node catches up"
    );

    let backup = mtxfleet_fleet_settings::continuing("1-00000001", "# old");
    let restored = History::starting_with(&backup, 2, UnixMillis(2));
    let found = sync_history(store(), &[KEY], &restored).await;
    assert!(
        found.iter().any(|version| version.text == "# s3cret"),
        "a restored node receives the changes since its backup"
    );
    assert_eq!(
        sync(store(), &[OTHER_KEY], &["# a", "# b", "# c"]).await,
        None,
        "another fleet has its own copy"
    );
    assert_eq!(
        sync(store(), &[KEY], &[]).await.as_deref(),
        Some("# s3cret")
    );

    let rotated = ClusterKey::new([3; 32]);
    assert_eq!(
        sync(store(), &[rotated, KEY], &[]).await.as_deref(),
        Some("# s3cret")
    );

    store()
        .save(&name(&KEY), &copy[..copy.len() - 1])
        .await
        .expect("written");
    assert_eq!(sync(store(), &[KEY], &["# repaired"]).await, None);
    assert_eq!(
        sync(store(), &[KEY], &[]).await.as_deref(),
        Some("# repaired")
    );

    let backup = mtxfleet_fleet_settings::continuing("5-00000001", "# later");
    let restored = History::starting_with(&backup, 2, UnixMillis(2));
    assert!(
        sync_history(store(), &[KEY], &restored).await.is_empty(),
        "a copy that is older than the backup is not imported"
    );
}

#[tokio::test]
async fn newest_settings_survive_in_redis() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let config = config(&format!("[registry]\nurl = {:?}\n", redis.url()));
    let (registry, _events) = config
        .registry
        .start(&config.cluster.name, false)
        .expect("valid")
        .expect("configured");
    newest_settings_survive(|| Store::Redis(registry.settings_copy())).await;
}

#[tokio::test]
async fn newest_settings_survive_in_the_archive() {
    let bucket = mtxfleet_test_support::storage::Store::default();
    let url = format!("http://{}/recordings", bucket.start().await);
    let config = config(&format!(
        "[archive]\nurl = {url:?}\nregion = \"eu-central-1\"\naccess_key = \"AKIDEXAMPLE\"\n\
         secret_key = \"b\"\n"
    ));
    let archive = Archive::new(config.archive.as_ref().expect("configured"), None).expect("valid");
    let scratch = tempfile::tempdir().expect("a directory");
    newest_settings_survive(|| Store::Archive {
        archive: archive.clone(),
        scratch: Some(scratch.path().to_owned()),
    })
    .await;
}

#[test]
fn released_copy_is_readable() {
    let copy = std::fs::read(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../tests/data/released/backup/copy-version-1"
    ))
    .expect("a sample");
    let key = ClusterKey::new([0x0f; 32]);
    assert_eq!(name(&key), "0ad6bb436c6258ec");
    assert!(
        decode(&copy, &key).expect("readable")[0]
            .text
            .contains("name = \"site/gate\"")
    );
}
