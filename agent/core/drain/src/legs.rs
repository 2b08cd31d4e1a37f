//! Tracks workers' legs during a drain and builds the notices that are sent to the workers.

use std::collections::BTreeSet;

use mtxfleet_wire::{LegEnd, LegId, LegNotice, LegOutcome, MoveReason, Phase};

use crate::action::Action;
use crate::drain::{Drain, MAX_CANDIDATES};
use crate::leg::LegProgress;
use crate::observation::{Observation, ObservedLeg, Successor};
use crate::ranking::keep_order;

/// The maximum number of ended legs listed in the record. A node normally has hundreds. The limit
/// exists because a client can keep creating legs, and the whole state is written to disk on every
/// change.
const MAX_ENDED_LEGS: usize = 2_000;

impl Drain {
    pub(crate) fn notice(&mut self, leg: &LegId, candidates: &[Successor]) -> Option<LegNotice> {
        let progress = self.legs.get(leg)?;
        let worker = progress.worker.clone();
        let stream = progress.stream.clone();
        let all = keep_order(&mut self.order_of_nodes, &stream, candidates)
            .into_iter()
            .map(|node| node.to_candidate(&stream));

        // Reserve the last place in the list of suggested nodes for a node that already has the
        // stream open (`warm`), regardless of its rank.
        let offered = all
            .enumerate()
            .filter(|(place, candidate)| candidate.warm || *place < MAX_CANDIDATES - 1);
        let candidates = offered
            .map(|(_, candidate)| candidate)
            .take(MAX_CANDIDATES)
            .collect();
        Some(LegNotice {
            leg: leg.clone(),
            worker,
            candidates,
            stream,
            reason: MoveReason::NodeLeaves,
        })
    }

    /// Builds the first drain notice for a leg. If this node owns the leg's camera, the notice
    /// lists no candidate nodes, because the next owner is not known yet.
    fn first_notice(&mut self, leg: &LegId, candidates: &[Successor]) -> Option<LegNotice> {
        let progress = self.legs.get(leg)?;
        let reason = match self.cameras.get(&progress.stream) {
            None => return self.notice(leg, candidates),
            Some(camera) if camera.must_reconnect() => MoveReason::CameraLeaves,
            Some(_) if progress.at.is_some() => MoveReason::OwnerChanges,
            Some(_) => MoveReason::NodeLeaves,
        };
        let worker = progress.worker.clone();
        let stream = progress.stream.clone();
        Some(LegNotice {
            leg: leg.clone(),
            worker,
            stream,
            candidates: Vec::new(),
            reason,
        })
    }

    /// Notifies the workers of new legs, in any phase. A leg that has disappeared counts as moved,
    /// unless the drain disconnected the leg or its camera.
    pub(crate) fn note_legs(&mut self, seen: &Observation, actions: &mut Vec<Action>) {
        if seen.sampled_at.is_none() {
            return;
        }
        let legs = self.affected_legs(&seen.legs, seen.ingestion.as_ref());
        let bridge = |leg: &ObservedLeg| {
            seen.ingestion
                .as_ref()
                .is_some_and(|side| side.legs_at_owners.contains(leg))
        };
        for leg in &legs {
            self.legs
                .entry(leg.leg.clone())
                .or_insert_with(|| LegProgress {
                    worker: leg.worker.clone(),
                    stream: leg.stream.clone(),
                    at: leg.at.clone(),
                    bridge: bridge(leg),
                    // A bridge leg (a temporary leg to a camera's next owner) needs no notice,
                    // because the worker opened it at this drain's request.
                    acknowledged: bridge(leg),
                    notified: false,
                    asked: false,
                    asked_once: false,
                    moved_to: None,
                    end: LegEnd::Here,
                    counters: None,
                    lost_before: None,
                    missed_before: None,
                    unproven_before: None,
                    extra_pause_ms: None,
                    failed: None,
                    failed_since: None,
                });
        }

        let listed: BTreeSet<&LegId> = legs.iter().map(|leg| &leg.leg).collect();
        // The first sample can predate the drain, and list the legs of a balancer that has just handed
        // its viewers over. They are gone before they get the notice, so this drain did not move them.
        if self.phase == Phase::PreNotification {
            self.legs.retain(|id, leg| {
                leg.acknowledged || listed.contains(id) || leg.worker.balancer().is_none()
            });
        }

        let mut unnotified = Vec::new();
        for (id, leg) in &mut self.legs {
            leg.retry_if_due(seen.now);
            // A leg that counted as moved has reappeared, so treat it as still connected. It may
            // just have been missing from one report of its node.
            if matches!(leg.end, LegEnd::Moved(_)) && listed.contains(id) {
                leg.end = LegEnd::Here;
            }
            if leg.end == LegEnd::Here && !listed.contains(id) {
                let camera_left = self
                    .cameras
                    .get(&leg.stream)
                    .is_some_and(|camera| camera.disconnected.is_some());
                leg.end = if camera_left {
                    LegEnd::CameraLeft
                } else {
                    LegEnd::Moved(leg.moved_to.clone())
                };
            }

            if leg.end == LegEnd::Here && !leg.acknowledged && !leg.notified {
                leg.notified = true;
                unnotified.push(id.clone());
            }
        }

        self.forget_ended_legs();
        let notices: Vec<LegNotice> = unnotified
            .iter()
            .filter_map(|leg| self.first_notice(leg, &seen.candidates))
            .collect();
        if !notices.is_empty() {
            actions.push(Action::Notify(notices));
        }
    }

    /// Removes ended legs above the limit, starting with unacknowledged legs, which carry the least
    /// information.
    fn forget_ended_legs(&mut self) {
        let ended = |leg: &LegProgress| leg.end != LegEnd::Here;
        let more = self
            .legs
            .values()
            .filter(|leg| ended(leg))
            .count()
            .saturating_sub(MAX_ENDED_LEGS);
        if more == 0 {
            return;
        }

        let mut least: Vec<(bool, LegId)> = self
            .legs
            .iter()
            .filter(|(_, leg)| ended(leg))
            .map(|(id, leg)| (leg.acknowledged, id.clone()))
            .collect();
        least.sort_by_key(|(acknowledged, _)| *acknowledged);

        for (_, id) in least.into_iter().take(more) {
            self.legs.remove(&id);
            self.legs_more += 1;
        }
    }

    pub(crate) fn leg_outcomes(&self) -> Vec<LegOutcome> {
        let cost = |now: Option<u64>, before: Option<u64>| Some(now?.saturating_sub(before?));
        let outcome = |(id, leg): (&LegId, &LegProgress)| LegOutcome {
            leg: id.clone(),
            worker: leg.worker.clone(),
            stream: leg.stream.clone(),
            acknowledged: leg.acknowledged,
            how: leg.end.clone(),
            counters: leg.counters,
            lost_packets: cost(leg.counters.map(|now| now.lost_packets), leg.lost_before),
            missed_frames: cost(leg.counters.map(|now| now.missed_frames), leg.missed_before),
            unproven: cost(
                leg.counters.map(|now| now.unproven_handovers),
                leg.unproven_before,
            ) > Some(0),
            extra_pause_ms: leg.extra_pause_ms,
        };

        self.legs.iter().map(outcome).collect()
    }
}
