//! `/v3/paths`: each stream once, as its owner sees it, with the readers of the whole fleet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_node::inventory::path_name;
use mtxfleet_paths::{CATCH_ALL, Paths, is_pattern};
use mtxfleet_wire::{NodeId, Role, StreamName};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::Control;
use crate::peers::Call;
use crate::reply::{Error, Query, Reply, elements, text};
use crate::sessions::KINDS;

/// A list costs every node a request for all of its paths, so clients that poll or page share one.
const MAX_AGE: Duration = Duration::from_millis(500);

type Live = BTreeMap<String, Value>;
pub(crate) type Cache = tokio::sync::Mutex<Option<(Instant, Arc<Live>)>>;

impl Control {
    pub(crate) async fn list_streams(&self, query: &Query) -> Reply {
        let mut cache = self.streams.lock().await;
        let live = match cache.as_ref().filter(|(read, _)| read.elapsed() < MAX_AGE) {
            Some((_, live)) => Arc::clone(live),
            None => {
                let live = Arc::new(self.live_streams(None).await?);
                *cache = Some((Instant::now(), Arc::clone(&live)));
                live
            }
        };
        drop(cache);

        let paths = &self.configured()?.paths;
        let names: BTreeSet<&String> = paths
            .paths
            .keys()
            .filter(|name| !is_pattern(name))
            .chain(live.keys())
            .collect();
        query.page(Vec::from_iter(names), |name| describe(name, &live, paths))
    }

    pub(crate) async fn stream(&self, name: &str) -> Reply {
        let not_found = || Error::not_found("path not found");
        let live = self
            .live_streams(Some(path_name(name).map_err(|_| not_found())?))
            .await?;
        let paths = &self.configured()?.paths;
        (live.contains_key(name) || paths.paths.contains_key(name))
            .then(|| describe(name, &live, paths))
            .ok_or_else(not_found)
    }

    pub(crate) async fn local_streams(
        &self,
        name: Option<StreamName>,
    ) -> Result<Vec<Value>, Error> {
        let mut paths = Vec::new();
        match name.map(|name| vec![name]).or_else(|| self.few_streams()) {
            Some(names) => {
                for name in names {
                    paths.push(self.read_mediamtx(format!("/v3/paths/get/{name}")).await?);
                }
            }
            None => paths = self.local_list("paths").await?,
        }
        paths.retain(|path| path["ready"] == true);
        Ok(paths)
    }

    /// Returns this node's streams if reading them one by one is faster than listing many idle
    /// paths.
    fn few_streams(&self) -> Option<Vec<StreamName>> {
        const PATHS_PER_REQUEST: usize = 50;
        let now = self.parts.host.now();
        let own = now
            .streams
            .iter()
            .filter(|(node, _)| *node == now.node.node)
            .flat_map(|(_, reports)| reports.iter());
        let names: Vec<_> = own
            .filter(|report| report.ready)
            .map(|report| report.name.clone())
            .collect();
        (self.config().applications.paths.paths.len() > PATHS_PER_REQUEST * (names.len() + 1))
            .then_some(names)
    }

    /// Returns the number of a node's claim to own a stream. The highest one wins.
    pub(crate) fn claim(&self, node: &NodeId, stream: &str) -> u64 {
        let now = self.parts.host.now();
        let mut reports = now
            .streams
            .iter()
            .filter(|(of, _)| of == node)
            .flat_map(|(_, reports)| reports.iter());
        reports
            .find(|report| report.name.as_str() == stream)
            .map_or(0, |report| report.claim)
    }

    async fn live_streams(&self, name: Option<StreamName>) -> Result<Live, Error> {
        let answers = self
            .ask_all(Some(Role::Ingestion), &Call::Streams(name))
            .await?;
        let mut found: Vec<(u64, Value)> = Vec::new();
        for (node, paths) in answers {
            found.extend(
                elements(paths)
                    .into_iter()
                    .map(|path| (self.claim(&node, text(&path, "name")), path)),
            );
        }
        found.sort_by_key(|(claim, _)| *claim);

        let mut live: Live = found
            .into_iter()
            .map(|(_, path)| (text(&path, "name").to_owned(), path))
            .collect();
        if live.is_empty() {
            return Ok(live);
        }
        live.values_mut()
            .for_each(|path| path["readers"] = json!([]));

        for session in self.sessions(&KINDS).await? {
            let Some(path) = live.get_mut(session.stream()) else {
                continue;
            };
            let reference = json!({ "type": session.kind.name, "id": session.item["id"] });
            match path["readers"].as_array_mut() {
                _ if session.publishes() => path["source"] = reference,
                Some(readers) => readers.push(reference),
                None => {}
            }
        }

        for report in self
            .parts
            .host
            .now()
            .streams
            .iter()
            .flat_map(|(_, reports)| reports.iter())
        {
            if let Some((path, since)) = live
                .get_mut(report.name.as_str())
                .zip(report.continues_from)
            {
                for key in ["readyTime", "availableTime", "onlineTime"] {
                    path[key] = since.to_rfc3339().into();
                }
            }
        }
        Ok(live)
    }
}

fn describe(name: &str, live: &Live, paths: &Paths) -> Value {
    let mut path = live.get(name).cloned().unwrap_or_else(|| idle(name, paths));
    path["confName"] = paths
        .find(name)
        .map_or(CATCH_ALL, |found| found.name)
        .into();
    path
}

/// Describes a configured path that has no stream.
fn idle(name: &str, paths: &Paths) -> Value {
    let fields = paths.effective(name);
    let types = [
        ("rtsp", "rtspSource"),
        ("rtmp", "rtmpSource"),
        ("http", "hlsSource"),
        ("srt", "srtSource"),
        ("whep", "webRTCSource"),
        ("moq", "moqSource"),
        ("rpi", "rpiCameraSource"),
        ("udp+rtp", "rtpSource"),
        ("unix+rtp", "rtpSource"),
        ("u", "mpegtsSource"),
    ];
    let source = types
        .iter()
        .find(|(start, _)| mtxfleet_paths::source(&fields).starts_with(start))
        .map(|(_, kind)| json!({ "type": kind, "id": "" }));

    // MediaMTX calls a path online as soon as it has a source, even one that is not connected.
    let online = source.as_ref().map(|_| "0001-01-01T00:00:00Z");
    json!({
        "name": name, "source": source, "tracks": [], "tracks2": [], "readers": [],
        "ready": false, "available": false, "online": online.is_some(),
        "readyTime": null, "availableTime": null, "onlineTime": online,
        "inboundBytes": 0, "outboundBytes": 0, "inboundFramesInError": 0,
        "bytesReceived": 0, "bytesSent": 0,
    })
}
