//! Many paths of cameras in one change, by the file that the agent writes for MediaMTX.
//!
//! For each path that its API adds, changes or deletes, MediaMTX makes the settings of *all* paths anew (`Conf.Validate` in
//! `internal/conf/conf.go`, v1.20.1), one such change after another: 600 cameras keep a core busy for 20 s. From its file it
//! reads them in one go. What this leaves undone, the API does.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mediamtx_config::Document;
use mtxfleet_node::effect::PullOrders;
use mtxfleet_wire::StreamName;

use super::client::Client;
use super::pulls::{MARK, MARK_KEY, camera_path, said_of};
use super::{MediaMtx, ServerProblem, listing};
use crate::file::{HEARS_AGAIN, accepts, replace_anew};

/// Paths that are changed, times those that there are: each takes some 0.1 ms. From half a second on the file is quicker, which
/// another MediaMTX tries first.
const QUICK: usize = 5_000;

/// From some seconds on it is said that there is a quicker way.
const LONG: usize = 10 * QUICK;

/// All that the path of a camera is given, [`MARK_KEY`] beside: see `Camera::path_settings`.
const SETTINGS: [&str; 6] =
    ["source", "sourceOnDemand", "rtspTransport", "sourceFingerprint", "useAbsoluteTimestamp", "record"];

/// MediaMTX begins to read 10 ms after the change; a busy machine takes longer.
const READS_WITHIN: Duration = Duration::from_secs(5);
const ASK_EVERY: Duration = Duration::from_millis(100);

/// Every path of MediaMTX's configuration, with its [`MARK_KEY`].
pub(super) type Marks = HashMap<String, String>;

#[derive(Debug)]
pub struct PathsByFile {
    file: PathBuf,
    /// A MediaMTX that tries the file.
    program: String,
    /// The last text that did not help: it would not the next time.
    in_vain: Option<String>,
}

impl PathsByFile {
    /// `file` is MediaMTX's, and the agent writes it.
    pub const fn new(file: PathBuf, program: String) -> Self {
        Self { file, program, in_vain: None }
    }

    /// Has the paths of cameras as ordered, where that is the quicker way; what MediaMTX has then. `None`: nothing was changed.
    pub(super) async fn bring_about(
        &mut self,
        mediamtx: &MediaMtx,
        orders: &PullOrders,
        present: &Marks,
    ) -> Option<Marks> {
        let changes = changes(orders, present);
        if !is_quicker(orders, present) {
            return None;
        }
        let done = async {
            let text = self.text(mediamtx, orders, present).await?;
            if self.in_vain.as_ref() == Some(&text) {
                return Ok(None);
            }
            let done = self.write(mediamtx, orders, &text).await;
            self.in_vain = done.is_err().then_some(text);
            done.inspect(|_| tracing::info!(changes, "paths of pulled cameras were changed by MediaMTX's file"))
                .map(Some)
        };
        done.await.unwrap_or_else(|error: anyhow::Error| {
            let why = format!("{error:#}");
            tracing::warn!(changes, why, "the paths of pulled cameras are changed one by one, which takes long");
            None
        })
    }

    /// The file as it is, with these cameras in the place of those in it.
    async fn text(&self, mediamtx: &MediaMtx, orders: &PullOrders, present: &Marks) -> anyhow::Result<String> {
        let old = tokio::fs::read_to_string(&self.file).await.context("its file cannot be read")?;
        ensure!(Document::is_rendered(&old), "its file was written by hand");
        let mut document = Document::parse(&old).map_err(anyhow::Error::msg)?.without_marked(MARK_KEY, MARK);
        // Reading its file, MediaMTX forgets what it was told by its API. What it was to forget, in a drain, it is told again.
        let others: BTreeSet<&str> =
            present.iter().filter(|(_, mark)| !mark.starts_with(MARK)).map(|(name, _)| name.as_str()).collect();
        let in_file: BTreeSet<&str> = document.paths().collect();
        let lost: Vec<&&str> = others.difference(&in_file).collect();
        ensure!(
            lost.is_empty(),
            "its file lacks paths that it has, and that are no cameras of the inventory: {lost:?}"
        );
        // MediaMTX that is started again begins with those in the file. One that serves a single connection may be with
        // another node then.
        let cameras =
            orders.pull.iter().filter(|camera| !camera.single_connection || is_ours(present, camera.name.as_str()));
        document.add_paths(cameras.map(|camera| camera_path(camera))).map_err(anyhow::Error::msg)?;
        document.add_paths(mediamtx.kept(&orders.keep).await?).map_err(anyhow::Error::msg)?;
        let heading = old.lines().take_while(|line| line.starts_with('#'));
        Ok(heading.map(|line| format!("{line}\n")).collect::<String>() + &document.to_string())
    }

    async fn write(&self, mediamtx: &MediaMtx, orders: &PullOrders, text: &str) -> anyhow::Result<Marks> {
        // MediaMTX ends when it refuses its file.
        accepts(&self.program, text).await?;
        let deaf = Arc::clone(&mediamtx.deaf).lock_owned().await;
        let (file, text) = (self.file.clone(), text.to_owned());
        // Also where the API has changed what was read from this very text.
        tokio::task::spawn_blocking(move || replace_anew(&file, &text)).await?.context("its file cannot be written")?;
        tokio::spawn(async move {
            tokio::time::sleep(HEARS_AGAIN).await;
            drop(deaf);
        });
        let has_read = async {
            loop {
                tokio::time::sleep(ASK_EVERY).await;
                let present = mediamtx.marks().await?;
                if changes(orders, &present) == 0 {
                    return Ok::<_, ServerProblem>(present);
                }
            }
        };
        let has_read = tokio::time::timeout(READS_WITHIN, has_read).await;
        Ok(has_read.with_context(|| format!("it has not read its file within {READS_WITHIN:?}"))??)
    }
}

impl MediaMtx {
    /// Those of these cameras that it has, as it has them: it may have been told of them by its API alone. It closes none that a new
    /// file has so.
    ///
    /// # Errors
    /// As [`Self::sample`].
    pub async fn kept(&self, cameras: &BTreeSet<StreamName>) -> Result<Vec<(String, String)>, ServerProblem> {
        if cameras.is_empty() {
            return Ok(Vec::new());
        }
        let all = self.act(async |client: &mut Client| listing::settings(client).await).await?;
        let cameras: BTreeSet<&str> = cameras.iter().map(StreamName::as_str).collect();
        let kept = all.into_iter().filter(|(name, path)| {
            let mark = path.get(MARK_KEY).and_then(serde_json::Value::as_str);
            mark.is_some_and(|mark| mark.starts_with(MARK)) && cameras.contains(name.as_str())
        });
        let as_added = |(name, mut path): (String, listing::PathSettings)| {
            path.retain(|key, _| key == MARK_KEY || SETTINGS.contains(&key.as_str()));
            (name, serde_json::Value::Object(path).to_string())
        };
        Ok(kept.map(as_added).collect())
    }
}

fn is_quicker(orders: &PullOrders, present: &Marks) -> bool {
    // A single change is not worth a trial, however many paths there are.
    changes(orders, present) > 1 && work(orders, present) >= QUICK
}

/// Whether it takes MediaMTX long to change them one by one.
pub(super) fn takes_long(orders: &PullOrders, present: &Marks) -> bool {
    work(orders, present) >= LONG
}

/// Settings of paths that MediaMTX makes anew when they are changed one by one.
fn work(orders: &PullOrders, present: &Marks) -> usize {
    changes(orders, present) * usize::midpoint(present.len(), orders.pull.len())
}

fn is_ours(present: &Marks, name: &str) -> bool {
    present.get(name).is_some_and(|mark| mark.starts_with(MARK))
}

/// How many paths the file would add, change or take away.
fn changes(orders: &PullOrders, present: &Marks) -> usize {
    let pulled = orders.pull.iter().map(|camera| &camera.name);
    let wanted: BTreeSet<&str> = pulled.chain(&orders.keep).map(StreamName::as_str).collect();
    let gone = present.keys().filter(|name| is_ours(present, name) && !wanted.contains(name.as_str())).count();
    let come = orders.pull.iter().filter(|camera| match present.get(camera.name.as_str()) {
        None => !camera.single_connection,
        // A path of the operator's own stays.
        Some(mark) => said_of(mark).is_some_and(|(hash, _)| hash != camera.hash),
    });
    gone + come.count()
}

#[cfg(test)]
mod tests {
    use mtxfleet_config_reader::ClusterKey;
    use mtxfleet_node::inventory::Inventory;
    use mtxfleet_test_support::real_server::{RealServer, wait_for};

    use super::super::MediaMtxSettings;
    use super::*;

    #[tokio::test]
    async fn a_camera_whose_entry_is_wrong_stays_as_it_is_and_slows_no_other_down() {
        let what = "many cameras beside one whose entry is wrong, on the real MediaMTX";
        let Some(server) = RealServer::start(what, "paths:\n  all_others:\n").await else { return };
        let api = format!("http://{}", server.api).parse().expect("a URL");
        let settings = MediaMtxSettings { api, credentials: None, timeout: Duration::from_secs(10) };
        let mediamtx = MediaMtx::new(settings).expect("valid");
        let entry = |n: usize| {
            let more = format!("fingerprint = \"{}\"\nabsolute_timestamp = true\nrecord = false\n", "ab".repeat(32));
            format!("[[camera]]\nname = \"cam{n}\"\nurl = \"rtsps://127.0.0.1:1/{n}\"\n{more}")
        };
        let inventory: String = (0..200).map(entry).collect();
        let inventory = Inventory::parse(&inventory, "cameras.toml", &ClusterKey::new([7; 32])).expect("valid");
        let mut pull: Vec<_> = inventory.cameras.into_values().collect();
        let wrong = pull.remove(0);
        // It came alone, and is not in the file.
        let (name, settings) = camera_path(&wrong);
        mediamtx.put_path("add", &wrong.name, &settings).await.expect("answered");
        wait_for("it to be listed", async || mediamtx.marks().await.is_ok_and(|paths| paths.contains_key(&name))).await;

        let present = mediamtx.marks().await.expect("answered");
        let orders = PullOrders { pull, keep: [wrong.name.clone()].into(), ..PullOrders::default() };
        assert!(is_quicker(&orders, &present));
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("mediamtx.yml");
        std::fs::write(&file, "# Ingestion node of mtxfleet, rendered\npaths:\n  all_others:\n").expect("written");
        let text = PathsByFile::new(file, String::new()).text(&mediamtx, &orders, &present).await.expect("a file");
        let cameras = Document::parse(&text).expect("valid").marked(MARK_KEY, MARK);
        assert_eq!(cameras.len(), 200);
        let (_, kept) = cameras.iter().find(|(camera, _)| *camera == name).expect("it is in the file");
        let [kept, before] = [kept, &settings].map(|text| Document::parse(text).expect("valid"));
        assert!(kept.has_settings_of(&before), "MediaMTX would close it: {kept} and not {before}");
    }
}
