//! What an ingestion node sees of its cameras while they change hands, for crate `drain`: who reads them, here and elsewhere,
//! and who has them next.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_drain::{IngestionSide, ObservedCamera, ObservedLeg, Owner};
use mtxfleet_wire::{NodeId, Role, StreamName, StreamReport};

use super::Cameras;
use crate::View;

impl Cameras {
    /// `more` are streams that it may have no longer, and whose readers matter.
    pub fn side<'a>(&self, view: View<'_>, more: impl IntoIterator<Item = &'a StreamName>) -> IngestionSide {
        let mut cameras = view.server.cameras();
        for camera in &mut cameras {
            for pull in &mut camera.pulls {
                // Of a node that says nothing of the stream it is not known who reads there.
                let member = view.fleet.get(&pull.node);
                let is_told = member.is_some_and(|member| member.peer.streams.iter().any(|s| s.name == camera.stream));
                pull.moves |= !is_told;
            }
        }
        let here = cameras.iter().map(|camera| camera.stream.clone());
        let streams: BTreeSet<StreamName> = here.chain(more.into_iter().cloned()).collect();
        IngestionSide {
            legs_elsewhere: legs_through(view, &cameras),
            legs_at_owners: legs_at_owners(view, &streams),
            distribution: view.candidates(Role::Distribution),
            owners: self.next_owners(view, &streams),
            recording_readers: self.recordings.wanted_by(),
            cameras,
        }
    }

    /// Of several, the one that is to have it, or else the first in the order of their ids.
    fn next_owners(&self, view: View<'_>, streams: &BTreeSet<StreamName>) -> BTreeMap<StreamName, Owner> {
        let mut owners = BTreeMap::new();
        for member in view.fleet.others_serving(Role::Ingestion) {
            let Some(facts) = &member.peer.facts else { continue };
            for report in
                member.streams().iter().filter(|report| report.is_delivered() && streams.contains(&report.name))
            {
                let is_placed = self.is_placed_at(&report.name, &member.peer.node);
                if is_placed || !owners.contains_key(&report.name) {
                    let (node, rtsp) = (member.peer.node.clone(), facts.rtsp.clone());
                    owners.insert(report.name.clone(), Owner { node, rtsp, since: report.since });
                }
            }
        }
        owners
    }
}

/// Legs at the nodes that pull a camera from here. A node that reads it from elsewhere is no concern of this one, nor is
/// one that relays: who reads there notices nothing.
fn legs_through(view: View<'_>, cameras: &[ObservedCamera]) -> Vec<ObservedLeg> {
    pulled(view, cameras).into_iter().flat_map(|(node, report)| legs_of(node, report)).collect()
}

/// Who else reads there: nobody can lead them over.
pub(crate) fn readers_through(view: View<'_>, cameras: &[ObservedCamera]) -> u32 {
    pulled(view, cameras).into_iter().map(|(_, report)| report.readers).sum()
}

/// What the nodes that pull these cameras from here say of them.
fn pulled<'a>(view: View<'a>, cameras: &'a [ObservedCamera]) -> Vec<(&'a NodeId, &'a StreamReport)> {
    let pulls = |camera: &'a ObservedCamera| {
        let stays = camera.pulls.iter().filter(|pull| !pull.moves);
        stays.map(move |pull| (&pull.node, &camera.stream))
    };
    let pulled: BTreeSet<(&NodeId, &StreamName)> = cameras.iter().flat_map(pulls).collect();
    let report = |(node, stream): (&'a NodeId, &'a StreamName)| {
        let report = view.fleet.get(node)?.peer.streams.iter().find(|report| report.name == *stream)?;
        Some((node, report))
    };
    pulled.into_iter().filter_map(report).collect()
}

fn legs_at_owners(view: View<'_>, streams: &BTreeSet<StreamName>) -> Vec<ObservedLeg> {
    let mut legs = Vec::new();
    for member in view.fleet.others().filter(|member| member.is_of(Role::Ingestion)) {
        let theirs = member.streams().iter().filter(|report| streams.contains(&report.name));
        legs.extend(theirs.flat_map(|report| legs_of(&member.peer.node, report)));
    }
    legs
}

fn legs_of(node: &NodeId, report: &StreamReport) -> Vec<ObservedLeg> {
    let leg = |leg: &mtxfleet_wire::Leg| ObservedLeg {
        leg: leg.leg.clone(),
        worker: leg.worker.clone(),
        stream: report.name.clone(),
        at: Some(node.clone()),
        session: String::new(),
        bitrate: report.bitrate,
    };
    report.legs.iter().map(leg).collect()
}
