//! Builds the `drain` crate's view of an ingestion node's cameras during a handover. The view lists
//! each camera's readers, on this node and on others, and its next owner.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_drain::{IngestionSide, ObservedCamera, ObservedLeg, Owner};
use mtxfleet_wire::{NodeId, Role, StreamName, StreamReport};

use super::Cameras;
use crate::View;

impl Cameras {
    /// Describes this node's cameras for the drain state machine. `more` lists additional streams
    /// whose cameras may have left this node but whose readers are still being moved.
    pub fn ingestion_side<'a>(
        &self,
        view: View<'_>,
        more: impl IntoIterator<Item = &'a StreamName>,
    ) -> IngestionSide {
        let mut cameras = view.server.cameras();
        // An on-demand path stays configured, but it is a camera only while it runs.
        cameras.retain(|camera| {
            camera.available
                || self.manages(&camera.stream)
                || !view.server.is_on_demand(camera.stream.as_str())
        });

        for camera in &mut cameras {
            camera.is_held = self.held.contains(view.now.mono, &camera.stream);
            for pull in &mut camera.pulls {
                // If the pulling node does not report the stream, its readers are unknown. Treat
                // the connection like a relay's, so that it is not disconnected early.
                let member = view.fleet.get(&pull.node);
                let is_reported = member.is_some_and(|member| {
                    member.peer.streams.iter().any(|s| s.name == camera.stream)
                });
                // A relay learns of the next owner only from its agent.
                let has_agent =
                    member.is_some_and(|member| member.liveness != mtxfleet_wire::Liveness::Dead);
                pull.moves = pull.moves && has_agent || !is_reported;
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
            listed: streams
                .into_iter()
                .filter(|stream| {
                    self.inventory.as_ref().is_some_and(|it| {
                        it.cameras.contains_key(stream) || it.is_unreadable(stream)
                    })
                })
                .collect(),
            cameras,
        }
    }

    /// Finds another node that delivers each stream. If several do, prefers the assigned node and
    /// then the lowest node ID.
    fn next_owners(
        &self,
        view: View<'_>,
        streams: &BTreeSet<StreamName>,
    ) -> BTreeMap<StreamName, Owner> {
        let mut owners = BTreeMap::new();
        for member in view.fleet.others_serving(Role::Ingestion) {
            let Some(facts) = &member.peer.facts else {
                continue;
            };
            for report in member
                .streams()
                .iter()
                .filter(|report| report.is_delivered() && streams.contains(&report.name))
            {
                let is_placed = self.is_placed_at(&report.name, &member.peer.node);
                if is_placed || !owners.contains_key(&report.name) {
                    let node = member.peer.node.clone();
                    let rtsp = facts.rtsp.clone();
                    owners.insert(
                        report.name.clone(),
                        Owner {
                            node,
                            rtsp,
                            since: report.since,
                        },
                    );
                }
            }
        }

        owners
    }
}

/// Returns the legs on nodes that pull these cameras from this node. Nodes that relay are excluded,
/// because their readers do not notice a change of owner.
fn legs_through(view: View<'_>, cameras: &[ObservedCamera]) -> Vec<ObservedLeg> {
    pulled(view, cameras)
        .into_iter()
        .flat_map(|(node, report)| legs_of(node, report))
        .collect()
}

/// Counts the ordinary viewers that watch these cameras through another node, which pulls the
/// stream from this node. Unlike workers, these viewers cannot be asked to move, so they must
/// reconnect when the cameras leave this node.
pub(crate) fn readers_through(view: View<'_>, cameras: &[ObservedCamera]) -> u32 {
    pulled(view, cameras)
        .into_iter()
        .map(|(_, report)| report.readers)
        .sum()
}

/// Returns the stream reports of the nodes that pull these cameras from this node.
pub(super) fn pulled<'a>(
    view: View<'a>,
    cameras: &'a [ObservedCamera],
) -> Vec<(&'a NodeId, &'a StreamReport)> {
    let pulls = |camera: &'a ObservedCamera| {
        let stays = camera.pulls.iter().filter(|pull| !pull.moves);
        stays.map(move |pull| (&pull.node, &camera.stream))
    };
    let pulled: BTreeSet<(&NodeId, &StreamName)> = cameras.iter().flat_map(pulls).collect();
    let report = |(node, stream): (&'a NodeId, &'a StreamName)| {
        let report = view
            .fleet
            .get(node)?
            .peer
            .streams
            .iter()
            .find(|report| report.name == *stream)?;
        Some((node, report))
    };

    pulled.into_iter().filter_map(report).collect()
}

fn legs_at_owners(view: View<'_>, streams: &BTreeSet<StreamName>) -> Vec<ObservedLeg> {
    let mut legs = Vec::new();
    for member in view
        .fleet
        .others()
        .filter(|member| member.has_role(Role::Ingestion))
    {
        let theirs = member
            .streams()
            .iter()
            .filter(|report| streams.contains(&report.name));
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
