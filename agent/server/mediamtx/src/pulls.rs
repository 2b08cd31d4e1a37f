//! Keeps MediaMTX's paths in line with the cameras that this node should pull. Paths are added through the API,
//! restored after MediaMTX restarts, and deleted when a camera moves to another node.
//!
//! The agent marks its paths with [`MARK_KEY`], a setting for a different source type that MediaMTX stores but ignores.
//! The mark contains a hash of the inventory entry, and a second hash that excludes the credentials. The agent can
//! therefore recognize its paths after either process restarts. **Paths without the mark are never changed.**
//!
//! If the agent manages MediaMTX's file, large changes go through [the file](PathsByFile), because the API's cost is
//! quadratic in the number of paths. In one measurement with 600 cameras on 2 cores, the API took 136 s and the file
//! 3.1 s.
//!
//! MediaMTX itself connects to the cameras, and retries each unreachable one every 5 s.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Once};
use std::time::Duration;

use mtxfleet_node::effect::PullOrders;
use mtxfleet_node::event::{Event, PullsReport};
use mtxfleet_node::inventory::Camera;
use mtxfleet_wire::StreamName;
use tokio::sync::{mpsc, watch};

use super::paths_by_file::{Marks, PathsByFile};
use super::{MediaMtx, ServerProblem, listing, paths_by_file};
use crate::camera;
use crate::file::without_addresses;
pub use mtxfleet_node::inventory::MARK_KEY;

/// The prefix of the mark on every camera path.
pub const MARK: &str = "mtxfleet camera ";

/// The delay before retrying after a failure.
const TRY_AGAIN: Duration = Duration::from_secs(1);

/// How often to check whether an operator's path still has a camera's name. Such a conflict lasts until one of them is
/// renamed.
const LOOK_AGAIN: Duration = Duration::from_secs(10);

/// How long to wait for an acknowledged change to appear in MediaMTX's lists.
const LISTED_WITHIN: Duration = Duration::from_secs(2);

/// When an unexpected camera path is found, the node has this long to decide to keep it while its readers move.
const DECIDED_WITHIN: Duration = Duration::from_secs(3);

/// A handle to the task that reconciles camera paths. Dropping it stops the task and leaves the paths unchanged.
#[derive(Debug)]
pub struct Pulls {
    orders: watch::Sender<Option<PullOrders>>,
    events: mpsc::Sender<Event>,
}

impl Pulls {
    /// Starts the task. It reports MediaMTX's camera paths once MediaMTX responds, and changes nothing until a desired
    /// state is set. Pass `by_file` if the agent manages MediaMTX's configuration file.
    pub fn start(mediamtx: Arc<MediaMtx>, by_file: Option<PathsByFile>) -> (Self, mpsc::Receiver<Event>) {
        let (orders, wanted) = watch::channel(None);
        let (events, seen) = mpsc::channel(4);
        tokio::spawn(carry_out(mediamtx, by_file, wanted, events.clone()));
        (Self { orders, events }, seen)
    }

    /// Replaces the desired set of cameras.
    pub fn order(&self, orders: PullOrders) {
        self.orders.send_replace(Some(orders));
    }

    /// Subscribes to changes of the desired state.
    pub fn orders(&self) -> watch::Receiver<Option<PullOrders>> {
        self.orders.subscribe()
    }

    /// Triggers another reconciliation. Call this when an expected path is missing from MediaMTX.
    pub fn check(&self) {
        self.orders.send_modify(|_| {});
    }

    /// Probes a camera after the given delay, to find out why it sends no data.
    pub fn ask(&self, camera: Arc<Camera>, after: Duration) {
        let events = self.events.clone();
        tokio::spawn(async move {
            tokio::time::sleep(after).await;
            let answer = camera::ask(&camera).await;
            let said = answer.map_or_else(|fault| fault.to_string(), |()| "the camera responds normally".to_owned());
            // Log at debug level, because this repeats while the camera is down and the node reports the reason itself.
            tracing::debug!(stream = %camera.name, said, "probed camera");
            let (stream, hash) = (camera.name.clone(), camera.hash.clone());
            let _ = events.send(Event::CameraAsked { stream, hash, answer }).await;
        });
    }
}

/// Returns the name of a pulled camera's path, and its settings as a JSON object.
pub fn camera_path(camera: &Camera) -> (String, String) {
    (camera.name.to_string(), camera.path_settings(&format!("{MARK}{} {}", camera.hash, camera.rest)).to_string())
}

async fn carry_out(
    mediamtx: Arc<MediaMtx>,
    mut by_file: Option<PathsByFile>,
    mut wanted: watch::Receiver<Option<PullOrders>>,
    events: mpsc::Sender<Event>,
) {
    let mut complained = false;
    let mut refused = BTreeMap::new();
    // The camera paths that have been reported to the node.
    let mut known = BTreeSet::new();
    // Reconcile after every restart of MediaMTX, because it restores the cameras in its file, and some may have moved
    // to other nodes since.
    let (mut starts, mut marks) = (mediamtx.starts.subscribe(), mediamtx.marks.subscribe());
    loop {
        starts.mark_unchanged();
        marks.mark_unchanged();
        let orders = wanted.borrow_and_update().clone();
        let done = {
            let _no_other_change = mediamtx.configuring.lock().await;
            // Changing hundreds of paths can take many seconds, so stop early if the desired state changes, as in a
            // drain.
            let is_old = || wanted.has_changed().unwrap_or(false) && *wanted.borrow() != orders;
            mediamtx.reconcile(orders.as_ref(), by_file.as_mut(), &known, is_old).await
        };
        let pause = match done {
            Ok(None) => continue,
            Ok(Some(report)) => {
                complained = false;
                // The path is retried every second, but each error is logged only once.
                for (stream, why) in report.refused.iter().filter(|(stream, why)| refused.get(*stream) != Some(*why)) {
                    tracing::warn!(%stream, why, "MediaMTX rejected a camera's path, will retry");
                }
                refused.clone_from(&report.refused);
                let has_news = orders.is_some() && !report.unordered.is_empty();
                let pause = if has_news { Some(DECIDED_WITHIN) } else { compare_again(&report) };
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
                Some(TRY_AGAIN)
            }
        };
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            _ = starts.changed() => {}
            _ = marks.changed(), if pause.is_none() => {}
            () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
        }
    }
}

/// Returns the delay before the next reconciliation if nothing changes, or `None` to wait until MediaMTX's paths
/// change.
fn compare_again(report: &PullsReport) -> Option<Duration> {
    match (report.refused.is_empty(), report.in_the_way.is_empty()) {
        (false, _) => Some(TRY_AGAIN),
        (true, false) => Some(LOOK_AGAIN),
        (true, true) => None,
    }
}

impl MediaMtx {
    pub(super) async fn marks(&self) -> Result<Marks, ServerProblem> {
        let marks = listing::marks(self.configured().await?);
        // Update without notifying, because the reconciler is the caller and already has these paths.
        self.marks.send_if_modified(|known| {
            known.clone_from(&marks);
            false
        });
        Ok(marks)
    }

    /// Compares MediaMTX's paths with the desired state and applies the differences. Only paths in `known`, which the
    /// node has already been told about, are deleted. Returns `None` if the desired state changed before the work was
    /// done. There is no overall timeout, because hundreds of paths take seconds.
    async fn reconcile(
        &self,
        orders: Option<&PullOrders>,
        by_file: Option<&mut PathsByFile>,
        known: &BTreeSet<StreamName>,
        is_old: impl Fn() -> bool,
    ) -> Result<Option<PullsReport>, ServerProblem> {
        let mut present = self.marks().await?;
        match (orders, by_file) {
            (Some(orders), Some(by_file)) if !has_unordered(&present, orders, known) => {
                present = by_file.bring_about(self, orders, &present).await.unwrap_or(present);
            }
            (Some(orders), None) if paths_by_file::takes_long(orders, &present) => {
                static SAID: Once = Once::new();
                SAID.call_once(|| {
                    tracing::warn!(
                        cameras = orders.pull.len(),
                        "adding this many cameras one at a time is slow, set mediamtx.file so that MediaMTX \
                         can load them all at once"
                    );
                });
            }
            _ => {}
        }
        let mut report = PullsReport::default();
        let ours = hashes(&present);
        report.ours = ours.keys().cloned().collect();
        let said = ours
            .iter()
            .filter_map(|(name, (hash, rest))| Some((name.clone(), ((*hash).to_owned(), (*rest)?.to_owned()))));
        report.hashes = said.collect();
        let Some(orders) = orders else { return Ok(Some(report)) };

        let wanted: BTreeSet<&StreamName> = orders.pull.iter().map(|camera| &camera.name).collect();
        for name in ours.keys().filter(|name| !wanted.contains(name) && !orders.keep.contains(*name)) {
            if !known.contains(name) {
                report.unordered.insert(name.clone());
                continue;
            }
            if is_old() {
                return Ok(None);
            }
            self.delete_path(name).await?;
            tracing::info!(stream = %name, "stopped pulling camera");
            report.ours.remove(name);
        }
        for camera in &orders.pull {
            let verb = match (ours.get(&camera.name), present.contains_key(camera.name.as_str())) {
                (Some((hash, _)), _) if **hash == *camera.hash => continue,
                (Some(_), _) => "replace",
                (None, true) => {
                    report.in_the_way.insert(camera.name.clone());
                    continue;
                }
                (None, false) => "add",
            };
            if is_old() {
                return Ok(None);
            }
            match self.put_path(verb, &camera.name, &camera_path(camera).1).await.map_err(without_urls) {
                Ok(true) => {
                    tracing::info!(stream = %camera.name, "started pulling camera");
                    report.ours.insert(camera.name.clone());
                    report.hashes.insert(camera.name.clone(), (camera.hash.clone(), camera.rest.clone()));
                }
                Ok(false) => _ = report.refused.insert(camera.name.clone(), "404: the path was deleted concurrently".to_owned()),
                Err(ServerProblem::Odd(why)) => _ = report.refused.insert(camera.name.clone(), why),
                Err(away) => return Err(away),
            }
        }
        if !report.ours.iter().eq(ours.keys()) {
            self.wait_until_listed(&report.ours).await?;
        }
        Ok(Some(report))
    }

    /// Waits until MediaMTX's lists reflect the changes, which happens after it has acknowledged them. Reconciling
    /// again too early would add a path twice or treat a deleted path as present.
    async fn wait_until_listed(&self, ours: &BTreeSet<StreamName>) -> Result<(), ServerProblem> {
        let listed = async {
            while !hashes(&self.marks().await?).keys().eq(ours) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Ok(())
        };
        // A timeout is not an error, because MediaMTX may have restarted with different paths.
        tokio::time::timeout(LISTED_WITHIN, listed).await.unwrap_or(Ok(()))
    }
}

/// Extracts the two hashes from a mark. Older agents wrote only the first.
pub(super) fn said_of(mark: &str) -> Option<(&str, Option<&str>)> {
    let said = mark.strip_prefix(MARK)?;
    Some(said.split_once(' ').map_or((said, None), |(hash, rest)| (hash, Some(rest))))
}

/// Returns the marked paths with their hashes.
fn hashes(present: &Marks) -> BTreeMap<StreamName, (&str, Option<&str>)> {
    let ours = present.iter().filter_map(|(name, mark)| Some((StreamName::new(name.as_str()).ok()?, said_of(mark)?)));
    ours.collect()
}

/// Whether MediaMTX has camera paths that are not desired and have not been reported to the node yet.
fn has_unordered(present: &Marks, orders: &PullOrders, known: &BTreeSet<StreamName>) -> bool {
    let ordered = |name: &str| orders.pull.iter().any(|camera| camera.name.as_str() == name);
    let is_told =
        |name: &str| StreamName::new(name).is_ok_and(|name| known.contains(&name) || orders.keep.contains(&name));
    present.iter().any(|(name, mark)| mark.starts_with(MARK) && !is_told(name) && !ordered(name))
}

fn without_urls(error: ServerProblem) -> ServerProblem {
    match error {
        ServerProblem::Away(text) => ServerProblem::Away(without_addresses(&text)),
        ServerProblem::Odd(text) => ServerProblem::Odd(without_addresses(&text)),
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_node::effect::Pace;
    use mtxfleet_sys::clock::Clock;
    use mtxfleet_test_support::real_server::{RealServer, wait_for};

    use super::super::{MediaMtxSettings, look_at_server};
    use super::*;

    fn mediamtx(server: &RealServer) -> MediaMtx {
        let api = format!("http://{}", server.api).parse().expect("a URL");
        MediaMtx::new(MediaMtxSettings { api, credentials: None, timeout: Duration::from_secs(10) }).expect("valid")
    }

    fn old_file() -> String {
        format!("paths:\n  old:\n    source: rtsp://127.0.0.1:1/a\n    {MARK_KEY}: {MARK}abc\n  own:\n")
    }

    #[tokio::test]
    async fn cameras_that_another_node_has_go_soon_when_a_start_brings_them_back_or_anything_else() {
        let Some(mut server) = RealServer::start("a restart of MediaMTX", "paths:\n  own:\n").await else {
            return;
        };
        let (agents, other) = (Arc::new(mediamtx(&server)), mediamtx(&server));
        let (_pace, paces) = watch::channel(Pace::Calm);
        let (looks, mut seen) = mpsc::channel(1);
        let every = Duration::from_secs(1);
        tokio::spawn(look_at_server(Arc::clone(&agents), Clock::start(), every, || true, paces, looks));
        tokio::spawn(async move { while seen.recv().await.is_some() {} });
        let (pulls, mut events) = Pulls::start(Arc::clone(&agents), None);
        pulls.order(PullOrders::default());
        tokio::spawn(async move { while events.recv().await.is_some() {} });
        wait_for("the first poll", async || *agents.starts.borrow() > 0).await;
        let comes_and_goes = async || {
            for is_there in [true, false] {
                while !other.marks().await.is_ok_and(|paths| paths.contains_key("old") == is_there) {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        };
        let soon = Duration::from_secs(40);

        server.start_again(&old_file()).await;
        tokio::time::timeout(soon, comes_and_goes()).await.expect("the path should be removed after a restart");
        let old = serde_json::json!({"source": "rtsp://127.0.0.1:1/a", MARK_KEY: format!("{MARK}abc")}).to_string();
        other.put_path("add", &StreamName::new("old").expect("valid"), &old).await.expect("add the path");
        tokio::time::timeout(soon, comes_and_goes()).await.expect("the path should be removed without a restart too");
        assert!(other.marks().await.expect("list the paths").contains_key("own"));
    }

    #[tokio::test]
    async fn a_camera_of_an_old_file_is_told_of_first_and_goes_when_nobody_wants_it_here() {
        let Some(server) = RealServer::start("a MediaMTX with an old file", &old_file()).await else { return };
        let mediamtx = mediamtx(&server);
        let orders = PullOrders::default();
        let mut known = BTreeSet::new();
        for (ours, unordered) in [(1, 1), (0, 0), (0, 0)] {
            let report =
                mediamtx.reconcile(Some(&orders), None, &known, || false).await.expect("compared").expect("new");
            assert_eq!((report.ours.len(), report.unordered.len()), (ours, unordered), "{report:?}");
            known = report.ours;
        }
    }

    #[test]
    fn no_address_is_repeated_from_an_error() {
        let said = |text: &str| without_urls(ServerProblem::Odd(text.to_owned())).to_string();
        let error = r#"400: {"error":"invalid source: 'rtsp://10.1.1.2/user=a\u0026password=b' is not valid"}"#;
        assert_eq!(said(error), said(r#"400: {"error":"invalid source: ... is not valid"}"#));
    }

    #[test]
    fn a_camera_that_could_not_be_added_is_tried_again_whatever_kept_it() {
        let cam1 = StreamName::new("cam1").expect("valid");
        let mut report = PullsReport::default();
        assert_eq!(compare_again(&report), None);
        report.in_the_way.insert(cam1.clone());
        assert_eq!(compare_again(&report), Some(LOOK_AGAIN), "the operator may rename that path");
        report.refused.insert(cam1, "404".to_owned());
        assert_eq!(compare_again(&report), Some(TRY_AGAIN));
    }
}
