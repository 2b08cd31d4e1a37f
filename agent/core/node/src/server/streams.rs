//! Turns a MediaMTX sample into the stream reports that this node gossips.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_drain::Reader;
use mtxfleet_wire::{Leg, Role, StreamName, StreamReport};

use super::readers::Readers;
use super::sample::{PathSample, Protocol, ServerSample};
use super::traffic::Traffic;

/// Returns a report for each active path, sorted by name.
pub(super) fn reports(
    role: Role,
    sample: &ServerSample,
    readers: &Readers,
    traffic: &Traffic,
) -> Vec<StreamReport> {
    let mut legs: BTreeMap<&str, Vec<Leg>> = BTreeMap::new();
    for leg in &readers.legs {
        let known = Leg {
            worker: leg.worker.clone(),
            leg: leg.leg.clone(),
        };
        legs.entry(leg.stream.as_str()).or_default().push(known);
    }

    let mut others: BTreeMap<&str, u32> = BTreeMap::new();
    for reader in readers.anonymous.iter().chain(&readers.viewers) {
        *others.entry(&reader.stream).or_default() += 1;
    }

    let plays_hls =
        |viewer: &&Reader| readers.protocols.get(&viewer.session) == Some(&Protocol::Hls);
    let by_hls: BTreeSet<&str> = readers
        .viewers
        .iter()
        .filter(plays_hls)
        .map(|viewer| viewer.stream.as_str())
        .collect();
    let report = |path: &PathSample| {
        let mut legs = legs.remove(path.name.as_str()).unwrap_or_default();
        legs.sort();
        Some(StreamReport {
            // Skip paths whose names are not valid stream names.
            name: StreamName::new(path.name.as_str()).ok()?,
            owned: is_owned(role, path),
            pushed: is_owned(role, path) && !path.is_pulled(),
            ready: path.available,
            flowing: traffic.flows(&path.name, sample.at),
            since: path.available_since.unwrap_or_default(),
            continues_from: None,
            claim: 0,
            legs,
            readers: others.get(path.name.as_str()).copied().unwrap_or(0),
            hls: by_hls.contains(path.name.as_str()),
            bitrate: traffic.bitrate(&path.name),
        })
    };

    // MediaMTX still lists an on-demand path after its source has closed.
    let is_carried = |path: &&PathSample| path.available || path.readers > 0;
    let mut reports: Vec<StreamReport> = sample
        .paths
        .iter()
        .filter(is_carried)
        .filter_map(report)
        .collect();

    // MediaMTX normally lists paths in this order already.
    reports.sort_by(|a, b| a.name.cmp(&b.name));
    reports
}

/// Whether this node receives the path's stream directly from its camera. That is true for any path
/// with a source on an ingestion node.
fn is_owned(role: Role, path: &PathSample) -> bool {
    role == Role::Ingestion && !path.source.is_empty()
}
