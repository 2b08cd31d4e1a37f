//! Keeps MediaMTX's paths in line with the cameras that this node should pull. Paths are added
//! through the API, restored after MediaMTX restarts, and deleted when a camera moves to another
//! node.
//!
//! The agent marks its paths with [`MARK_KEY`], a setting for a different source type that MediaMTX
//! stores but ignores. The mark contains a hash of the inventory entry, and a second hash that
//! excludes the credentials. The agent can therefore recognize its paths after either process
//! restarts. **Paths without the mark are never changed.**
//!
//! If the agent manages MediaMTX's file, large changes go through [the file](PathsByFile), because
//! the API's cost is quadratic in the number of paths. In one measurement with 600 cameras on 2
//! cores, the API took 136 s and the file 3.1 s.
//!
//! MediaMTX itself connects to the cameras, and retries each unreachable one every 5 s.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Once};
use std::time::Duration;

use mediamtx_config::override_path;
use mtxfleet_node::effect::DesiredPulls;
use mtxfleet_node::event::{Event, ProbeResult, PullsReport};
use mtxfleet_node::inventory::Camera;
use mtxfleet_wire::StreamName;
use tokio::sync::{mpsc, watch};

use super::paths_by_file::{Marks, PathsByFile};
use super::{MediaMtx, ServerProblem, listing, paths_by_file};
use crate::camera;
use crate::file::redact_urls;
pub use mtxfleet_node::inventory::MARK_KEY;

/// The prefix of the mark, which is the setting value that identifies a camera path as added by the
/// agent.
pub const MARK: &str = "mtxfleet camera ";

/// The delay before retrying after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How often to check again if one of the operator's own paths has the same name as a camera. Such
/// a conflict lasts until the path or the camera is renamed.
const CONFLICT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How long to wait for an acknowledged change to appear in MediaMTX's lists.
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a camera path that is not in the desired state is kept after it is found. In that time,
/// the node can decide to keep the path until its readers have moved.
const UNEXPECTED_PATH_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// The minimum time between two batches of camera probe results that are sent to the node. A probe
/// finds out why a pulled camera sends no data.
const PROBE_BATCH_INTERVAL: Duration = Duration::from_millis(50);

/// A handle to the task that reconciles camera paths. Dropping it stops the task and leaves the
/// paths unchanged.
#[derive(Debug)]
pub struct Pulls {
    mediamtx: Arc<MediaMtx>,
    desired: watch::Sender<Option<DesiredPulls>>,
    probe_results: mpsc::UnboundedSender<ProbeResult>,
}

impl Pulls {
    /// Starts the task. It reports MediaMTX's camera paths once MediaMTX responds, and changes
    /// nothing until a desired state is set. Pass `by_file` if the agent manages MediaMTX's
    /// configuration file.
    pub fn start(
        mediamtx: Arc<MediaMtx>,
        by_file: Option<PathsByFile>,
    ) -> (Self, mpsc::Receiver<Event>) {
        let (orders, wanted) = watch::channel(None);
        let (events, seen) = mpsc::channel(4);
        tokio::spawn(reconcile_forever(
            Arc::clone(&mediamtx),
            by_file,
            wanted,
            events.clone(),
        ));
        let (probe_results, results) = mpsc::unbounded_channel();
        tokio::spawn(report_probes(results, events));
        (
            Self {
                mediamtx,
                desired: orders,
                probe_results,
            },
            seen,
        )
    }

    /// Replaces the desired set of cameras.
    pub fn set_desired(&self, orders: DesiredPulls) {
        self.desired.send_replace(Some(orders));
    }

    /// Subscribes to changes of the desired state.
    pub fn subscribe(&self) -> watch::Receiver<Option<DesiredPulls>> {
        self.desired.subscribe()
    }

    /// Triggers another reconciliation. Call this when an expected path is missing from MediaMTX.
    pub fn check(&self) {
        self.desired.send_modify(|_| {});
    }

    /// Probes a camera after the given delay, to find out why it sends no data.
    pub fn probe(&self, camera: Arc<Camera>, after: Duration) {
        let results = self.probe_results.clone();
        let mediamtx = Arc::clone(&self.mediamtx);
        tokio::spawn(async move {
            tokio::time::sleep(after).await;
            let version = match camera.credentials() {
                Some(_) => mediamtx.running_version().await.and_then(|it| it.0),
                None => None,
            };
            let answer = camera::probe(&camera, version).await;
            let result = answer.map_or_else(
                |fault| fault.to_string(),
                |()| "the camera responds normally".to_owned(),
            );

            // Log at debug level, because this repeats while the camera is down and the node
            // reports the reason itself.
            tracing::debug!(stream = %camera.name, result, "probed camera");
            let stream = camera.name.clone();
            let hash = camera.hash.clone();
            let _ = results.send(ProbeResult {
                stream,
                hash,
                answer,
            });
        });
    }
}

/// Returns the name of a pulled camera's path, and its settings as a JSON object.
pub fn camera_path(camera: &Camera) -> (String, String) {
    (
        camera.name.to_string(),
        camera.path_settings(&mark_of(camera)).to_string(),
    )
}

fn mark_of(camera: &Camera) -> String {
    format!("{MARK}{} {}", camera.hash, camera.settings_hash)
}

/// Sends probe results to the node. A lone result is sent immediately, and those that follow it are
/// batched.
async fn report_probes(
    mut results: mpsc::UnboundedReceiver<ProbeResult>,
    events: mpsc::Sender<Event>,
) {
    let mut batch = Vec::new();
    while results.recv_many(&mut batch, usize::MAX).await > 0 {
        if events
            .send(Event::CamerasProbed(std::mem::take(&mut batch)))
            .await
            .is_err()
        {
            return;
        }
        tokio::time::sleep(PROBE_BATCH_INTERVAL).await;
    }
}

async fn reconcile_forever(
    mediamtx: Arc<MediaMtx>,
    mut by_file: Option<PathsByFile>,
    mut wanted: watch::Receiver<Option<DesiredPulls>>,
    events: mpsc::Sender<Event>,
) {
    let mut complained = false;
    let mut refused = BTreeMap::new();
    // The camera paths that have been reported to the node.
    let mut known = BTreeSet::new();

    // Reconcile after every restart of MediaMTX. It usually starts without cameras. In a container
    // of its own, it starts with those in its file, which may have moved to other nodes.
    let mut starts = mediamtx.starts.subscribe();
    let mut marks = mediamtx.marks.subscribe();
    loop {
        starts.mark_unchanged();
        marks.mark_unchanged();
        let orders = wanted.borrow_and_update().clone();
        let done = {
            let _no_other_change = mediamtx.configuring.lock().await;
            // Changing hundreds of paths can take many seconds, so stop early if the desired state
            // changes, as in a drain.
            let is_outdated =
                || wanted.has_changed().unwrap_or(false) && *wanted.borrow() != orders;
            mediamtx
                .reconcile(orders.as_ref(), by_file.as_mut(), &known, is_outdated)
                .await
        };

        let pause = match done {
            Ok(None) => continue,
            Ok(Some(report)) => {
                complained = false;
                // The path is retried every second, but each error is logged only once.
                for (stream, why) in report
                    .refused
                    .iter()
                    .filter(|(stream, why)| refused.get(*stream) != Some(*why))
                {
                    tracing::warn!(%stream, why, "MediaMTX rejected a camera's path, will retry");
                }

                refused.clone_from(&report.refused);
                let names = refused.keys().cloned().collect();
                mediamtx.refused_cameras.send_replace(names);
                let has_unexpected = orders.is_some() && !report.unordered.is_empty();
                let pause = if has_unexpected {
                    Some(UNEXPECTED_PATH_GRACE_PERIOD)
                } else {
                    retry_delay(&report)
                };
                known.clone_from(&report.ours);

                if events.send(Event::PathsCompared(report)).await.is_err() {
                    return;
                }
                pause
            }
            Err(error) => {
                if !std::mem::replace(&mut complained, true) {
                    tracing::warn!(%error, "cannot reconcile the paths of pulled cameras, will retry");
                }
                Some(RETRY_INTERVAL)
            }
        };

        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            _ = starts.changed() => {}
            _ = marks.changed(), if pause.is_none_or(|it| it == CONFLICT_CHECK_INTERVAL) => {}
            () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
        }
    }
}

/// Returns the delay before the next reconciliation if nothing changes, or `None` to wait until
/// MediaMTX's paths change.
fn retry_delay(report: &PullsReport) -> Option<Duration> {
    match (report.refused.is_empty(), report.conflicting.is_empty()) {
        (false, _) => Some(RETRY_INTERVAL),
        (true, false) => Some(CONFLICT_CHECK_INTERVAL),
        (true, true) => None,
    }
}

impl MediaMtx {
    pub(super) async fn marks(&self) -> Result<Marks, ServerProblem> {
        let marks = listing::marks(self.configured().await?);
        // Store the list of paths without notifying subscribers. The only task that would wake up
        // is the caller, which gets the list as the return value.
        self.marks.send_if_modified(|known| {
            known.clone_from(&marks);
            false
        });
        Ok(marks)
    }

    /// Compares MediaMTX's paths with the desired state and applies the differences. Returns `None`
    /// if the desired state changed before the work was done.
    ///
    /// A path is deleted only if it is in `known`, the set of paths that have already been reported
    /// to the node. There is no overall timeout, because changing hundreds of paths takes seconds.
    async fn reconcile(
        &self,
        orders: Option<&DesiredPulls>,
        by_file: Option<&mut PathsByFile>,
        known: &BTreeSet<StreamName>,
        is_outdated: impl Fn() -> bool,
    ) -> Result<Option<PullsReport>, ServerProblem> {
        let mut present = self.marks().await?;
        match (orders, by_file) {
            (Some(orders), Some(by_file)) if !has_unexpected_paths(&present, orders, known) => {
                present = by_file
                    .apply(self, orders, &present)
                    .await
                    .unwrap_or(present);
            }
            (Some(orders), None) if paths_by_file::takes_long(orders, &present) => {
                static WARNED: Once = Once::new();
                WARNED.call_once(|| {
                    tracing::warn!(
                        cameras = orders.pull.len(),
                        "adding this many cameras one at a time is slow, set mediamtx.file so \
                         that MediaMTX can load them all at once"
                    );
                });
            }
            _ => {}
        }

        let mut report = PullsReport::default();
        let ours = hashes(&present);
        report.ours = ours.keys().cloned().collect();
        let marked = ours.iter().filter_map(|(name, (hash, rest))| {
            Some((name.clone(), ((*hash).to_owned(), (*rest)?.to_owned())))
        });
        report.hashes = marked.collect();

        let Some(orders) = orders else {
            return Ok(Some(report));
        };

        let wanted: BTreeSet<&StreamName> = orders.pull.iter().map(|camera| &camera.name).collect();
        for name in ours
            .keys()
            .filter(|name| !wanted.contains(name) && !orders.keep.contains(*name))
        {
            if !known.contains(name) {
                report.unordered.insert(name.clone());
                continue;
            }
            if is_outdated() {
                return Ok(None);
            }
            self.delete_path(name).await?;
            tracing::info!(stream = %name, "stopped pulling camera");
            report.ours.remove(name);
        }

        for camera in &orders.pull {
            let verb = match (
                ours.get(&camera.name),
                present.contains_key(camera.name.as_str()),
            ) {
                (Some((hash, _)), _) if **hash == *camera.hash => continue,
                (Some(_), _) => "replace",
                (None, true) => {
                    report.conflicting.insert(camera.name.clone());
                    continue;
                }
                (None, false) => "add",
            };

            if is_outdated() {
                return Ok(None);
            }
            let settings = self.with_recording_override(camera, &present).await?;
            match self
                .put_path(verb, &camera.name, &settings)
                .await
                .map_err(without_urls)
            {
                Ok(true) => {
                    tracing::info!(stream = %camera.name, "started pulling camera");
                    report.ours.insert(camera.name.clone());
                    report.hashes.insert(
                        camera.name.clone(),
                        (camera.hash.clone(), camera.settings_hash.clone()),
                    );
                }
                Ok(false) => {
                    _ = report.refused.insert(
                        camera.name.clone(),
                        "404: the path was deleted concurrently".to_owned(),
                    )
                }
                Err(ServerProblem::UnexpectedResponse(why)) => {
                    _ = report.refused.insert(camera.name.clone(), why)
                }
                Err(away) => return Err(away),
            }
        }

        if !report.ours.iter().eq(ours.keys()) {
            self.wait_until_listed(&report.ours).await?;
        }
        Ok(Some(report))
    }

    /// Returns the settings of a camera's path, including its override from `[[recording.camera]]`.
    /// MediaMTX uses only the most specific path, so the values must be copied from the override's
    /// path.
    async fn with_recording_override(
        &self,
        camera: &Camera,
        present: &Marks,
    ) -> Result<String, ServerProblem> {
        let mut settings = camera.path_settings(&mark_of(camera));
        if self.is_paused.load(Ordering::Relaxed) && settings.get("record").is_some() {
            settings["record"] = false.into();
        }
        let name = override_path(camera.name.as_str());
        if present.contains_key(&name)
            && let Some(path) = self
                .configured()
                .await?
                .into_iter()
                .find(|path| path.name == name)
        {
            // The API reports a retention of zero as an empty string.
            let retention = Some(path.record_delete_after).filter(|text| !text.is_empty());
            settings["recordDeleteAfter"] = retention.as_deref().unwrap_or("0s").into();
            settings["recordSegmentDuration"] = path.record_segment_duration.into();
        }

        Ok(settings.to_string())
    }

    /// Waits until MediaMTX's lists reflect the changes, which happens after it has acknowledged
    /// them. Reconciling again too early would add a path twice or treat a deleted path as present.
    async fn wait_until_listed(&self, ours: &BTreeSet<StreamName>) -> Result<(), ServerProblem> {
        let listed = async {
            while !hashes(&self.marks().await?).keys().eq(ours) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Ok(())
        };
        // A timeout is not an error, because MediaMTX may have restarted with different paths.
        tokio::time::timeout(LISTING_TIMEOUT, listed)
            .await
            .unwrap_or(Ok(()))
    }
}

/// Parses the label (mark) that the agent stores in a camera's path. Returns the hash of the
/// camera's inventory entry, and the hash of that entry without its credentials.
///
/// Older agents wrote only the first hash.
pub(super) fn parse_mark(mark: &str) -> Option<(&str, Option<&str>)> {
    let hashes = mark.strip_prefix(MARK)?;
    Some(
        hashes
            .split_once(' ')
            .map_or((hashes, None), |(hash, rest)| (hash, Some(rest))),
    )
}

/// Returns the camera paths that the agent has added, each with the hashes of the inventory entry
/// from which it was created.
fn hashes(present: &Marks) -> BTreeMap<StreamName, (&str, Option<&str>)> {
    let ours = present
        .iter()
        .filter_map(|(name, mark)| Some((StreamName::new(name.as_str()).ok()?, parse_mark(mark)?)));
    ours.collect()
}

/// Whether MediaMTX has camera paths that are not desired and have not been reported to the node
/// yet.
fn has_unexpected_paths(
    present: &Marks,
    orders: &DesiredPulls,
    known: &BTreeSet<StreamName>,
) -> bool {
    let ordered = |name: &str| {
        orders
            .pull
            .iter()
            .any(|camera| camera.name.as_str() == name)
    };
    let is_known = |name: &str| {
        StreamName::new(name).is_ok_and(|name| known.contains(&name) || orders.keep.contains(&name))
    };
    present
        .iter()
        .any(|(name, mark)| mark.starts_with(MARK) && !is_known(name) && !ordered(name))
}

fn without_urls(error: ServerProblem) -> ServerProblem {
    match error {
        ServerProblem::Unreachable(text) => ServerProblem::Unreachable(redact_urls(&text)),
        ServerProblem::UnexpectedResponse(text) => {
            ServerProblem::UnexpectedResponse(redact_urls(&text))
        }
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_node::effect::Pace;
    use mtxfleet_sys::clock::Clock;
    use mtxfleet_test_support::real_server::{RealServer, wait_for};

    use super::super::{MediaMtxSettings, poll_server};
    use super::*;

    fn mediamtx(server: &RealServer) -> MediaMtx {
        let api = format!("http://{}", server.api).parse().expect("a URL");
        MediaMtx::new(MediaMtxSettings {
            api,
            credentials: None,
            timeout: Duration::from_secs(10),
        })
        .expect("valid")
    }

    fn old_file() -> String {
        format!(
            "paths:\n  old:\n    source: rtsp://127.0.0.1:1/a\n    {MARK_KEY}: {MARK}abc\n  own:\n"
        )
    }

    #[tokio::test]
    async fn unwanted_camera_path_is_removed_whenever_it_reappears() {
        let Some(mut server) = RealServer::start("a restart of MediaMTX", "paths:\n  own:\n").await
        else {
            return;
        };

        let agents = Arc::new(mediamtx(&server));
        let other = mediamtx(&server);
        let (_pace, paces) = watch::channel(Pace::Normal);
        let (samples, mut seen) = mpsc::channel(1);
        let every = Duration::from_secs(1);
        tokio::spawn(poll_server(
            Arc::clone(&agents),
            Clock::start(),
            every,
            || true,
            paces,
            samples,
        ));

        tokio::spawn(async move { while seen.recv().await.is_some() {} });
        let (pulls, mut events) = Pulls::start(Arc::clone(&agents), None);
        pulls.set_desired(DesiredPulls::default());
        tokio::spawn(async move { while events.recv().await.is_some() {} });
        wait_for("the first poll", async || *agents.starts.borrow() > 0).await;

        let comes_and_goes = async || {
            for is_there in [true, false] {
                while !other
                    .marks()
                    .await
                    .is_ok_and(|paths| paths.contains_key("old") == is_there)
                {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        };
        let soon = Duration::from_secs(40);

        server.start_again(&old_file()).await;
        tokio::time::timeout(soon, comes_and_goes())
            .await
            .expect("the path should be removed after a restart");

        let old =
            serde_json::json!({"source": "rtsp://127.0.0.1:1/a", MARK_KEY: format!("{MARK}abc")})
                .to_string();
        other
            .put_path("add", &StreamName::new("old").expect("valid"), &old)
            .await
            .expect("add the path");
        tokio::time::timeout(soon, comes_and_goes())
            .await
            .expect("the path should be removed without a restart too");
        assert!(
            other
                .marks()
                .await
                .expect("list the paths")
                .contains_key("own")
        );
    }

    #[tokio::test]
    async fn stale_camera_path_is_reported_before_it_is_deleted() {
        let Some(server) = RealServer::start("a MediaMTX with an old file", &old_file()).await
        else {
            return;
        };

        let mediamtx = mediamtx(&server);
        let orders = DesiredPulls::default();
        let mut known = BTreeSet::new();
        for (ours, unordered) in [(1, 1), (0, 0), (0, 0)] {
            let report = mediamtx
                .reconcile(Some(&orders), None, &known, || false)
                .await
                .expect("compared")
                .expect("new");
            assert_eq!(
                (report.ours.len(), report.unordered.len()),
                (ours, unordered),
                "{report:?}"
            );
            known = report.ours;
        }
    }

    #[tokio::test]
    async fn pulled_camera_gets_its_recording_override() {
        let file = format!(
            "paths:\n  '{}': {{recordDeleteAfter: 0s, recordSegmentDuration: 10m}}\n",
            override_path("gate")
        );
        let Some(server) = RealServer::start("a recording override", &file).await else {
            return;
        };

        let text = ["gate", "yard"]
            .map(|name| format!("[[camera]]\nname = '{name}'\nurl = 'rtsp://127.0.0.1:1/a'\n"));
        let key = mtxfleet_config_reader::ClusterKey::new([7; 32]);
        let inventory =
            mtxfleet_node::inventory::Inventory::parse(&text.concat(), "cameras.toml", &key)
                .expect("valid");
        let desired = DesiredPulls {
            pull: inventory.cameras.into_values().collect(),
            ..DesiredPulls::default()
        };
        let mediamtx = mediamtx(&server);
        mediamtx
            .reconcile(Some(&desired), None, &BTreeSet::new(), || false)
            .await
            .expect("reconciled");

        let paths = mediamtx.configured().await.expect("listed");
        let settings = |name: &str| {
            let path = paths
                .iter()
                .find(|path| path.name == name)
                .expect("the camera was added");
            [&path.record_delete_after, &path.record_segment_duration].map(|text| {
                mediamtx_config::Retention::of_mediamtx(text)
                    .expect("a duration")
                    .to_string()
            })
        };

        assert_eq!(
            [settings("gate"), settings("yard")],
            [["forever", "10m"], ["1d", "1h"]]
        );
    }

    #[test]
    fn urls_are_redacted_from_errors() {
        let redacted = |text: &str| {
            without_urls(ServerProblem::UnexpectedResponse(text.to_owned())).to_string()
        };
        let error = r#"400: {"error":"invalid source: 'rtsp://10.1.1.2/user=a\u0026password=b' is not valid"}"#;
        assert_eq!(
            redacted(error),
            redacted(r#"400: {"error":"invalid source: ... is not valid"}"#)
        );
    }

    #[test]
    fn conflicting_and_rejected_paths_are_retried() {
        let cam1 = StreamName::new("cam1").expect("valid");
        let mut report = PullsReport::default();
        assert_eq!(retry_delay(&report), None);

        report.conflicting.insert(cam1.clone());
        assert_eq!(
            retry_delay(&report),
            Some(CONFLICT_CHECK_INTERVAL),
            "the operator may rename that path"
        );
        report.refused.insert(cam1, "404".to_owned());
        assert_eq!(retry_delay(&report), Some(RETRY_INTERVAL));
    }
}
