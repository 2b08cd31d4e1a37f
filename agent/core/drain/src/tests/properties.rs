//! Property tests that run drains through random failures, restarts and client behavior.
use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_wire::{LegEnd, LegId, Mono, Phase};
use proptest::prelude::*;

use super::world::{Behavior, World, candidate};
use crate::{Action, DrainSettings, Reader};

fn behavior() -> impl Strategy<Value = Behavior> {
    prop_oneof![
        6 => (0..30u32).prop_map(|after| Behavior::Moves { after }),
        1 => Just(Behavior::Stays),
        1 => Just(Behavior::Silent),
    ]
}

/// A change in the environment during one poll.
#[derive(Debug, Clone)]
enum Disturbance {
    Nothing,
    AgentKilled(u64),
    ServerDown(bool),
    WorkerJoins(u8, Behavior),
    ViewerLeaves,
    CandidateGoes,
    CandidateComes,
}

fn disturbance() -> impl Strategy<Value = Disturbance> {
    prop_oneof![
        12 => Just(Disturbance::Nothing),
        1 => (0..5000u64).prop_map(Disturbance::AgentKilled),
        1 => any::<bool>().prop_map(Disturbance::ServerDown),
        1 => (0..4u8, behavior()).prop_map(|(stream, behavior)| Disturbance::WorkerJoins(stream, behavior)),
        1 => Just(Disturbance::ViewerLeaves),
        1 => Just(Disturbance::CandidateGoes),
        1 => Just(Disturbance::CandidateComes),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// In every scenario, the drain finishes in bounded time and runs each phase once, in order.
    /// Every leg is notified before it is told to move, is not disconnected before the worker
    /// deadline, and appears in the record.
    #[test]
    fn phases_run_in_order_and_no_worker_is_disconnected_early(
        workers in prop::collection::vec((0..4u8, behavior()), 0..12),
        viewers in 0..30usize,
        pollers in prop::collection::vec(0..8u32, 0..3),
        disturbances in prop::collection::vec(disturbance(), 0..150),
    ) {
        let settings = DrainSettings::default();
        let mut world = World::new(settings.clone());
        for (stream, behavior) in workers {
            world = world.with_worker(&format!("cam{stream}"), behavior);
        }
        world.viewers = (0..viewers).map(|n| Reader { session: format!("viewer-{n}"), stream: "cam1".into() }).collect();
        for (n, every) in pollers.into_iter().enumerate() {
            world.pollers.insert(format!("lb-{n}"), every);
        }
        let mut disturbances = disturbances.into_iter();
        let mut notified: BTreeSet<LegId> = BTreeSet::new();
        let mut phase_three_at = None;
        let mut sessions_of_legs: BTreeSet<String> = BTreeSet::new();
        let mut away = Duration::ZERO;
        let record = loop {
            match disturbances.next().unwrap_or(Disturbance::ServerDown(false)) {
                Disturbance::Nothing => {}
                Disturbance::AgentKilled(ms) => {
                    away += Duration::from_millis(ms);
                    world.restart_agent(Duration::from_millis(ms));
                }
                Disturbance::ServerDown(is_away) => world.server_up = !is_away,
                Disturbance::WorkerJoins(stream, behavior) if world.drain.phase() < Phase::ViewerDraining => {
                    let n = 100 + world.steps as usize;
                    let leg = super::world::leg(n, &format!("cam{stream}"));
                    world.workers.push(super::world::Worker { leg, behavior, ordered_for: None });
                }
                Disturbance::WorkerJoins(..) => {}
                Disturbance::ViewerLeaves => { world.viewers.pop(); }
                Disturbance::CandidateGoes => { world.candidates.pop(); }
                Disturbance::CandidateComes => {
                    let name = format!("dist-{}", 2 + world.candidates.len());
                    world.candidates.push(candidate(&name, Some(50_000_000), &["cam1", "cam2"]));
                }
            }
            sessions_of_legs.extend(world.workers.iter().map(|worker| worker.leg.session.clone()));
            let mut ended = None;
            for action in world.poll() {
                match action {
                    Action::Notify(legs) => notified.extend(legs.into_iter().map(|leg| leg.leg)),
                    Action::Move(legs) => for leg in legs {
                        prop_assert!(notified.contains(&leg.leg), "{:?} was told to move without a notice", leg.leg);
                        prop_assert!(!leg.candidates.is_empty());
                    },
                    Action::PhaseEntered(Phase::WorkerMigration) => phase_three_at = Some(world.now),
                    Action::Disconnect { session } if sessions_of_legs.contains(&session) => {
                        // After an agent restart, the drain may count up to half of the phase's
                        // deadline as already spent.
                        let since = world.now.saturating_sub(phase_three_at.expect("phase three"));
                        prop_assert!(since + Duration::from_secs(1) >= settings.worker_deadline / 2, "disconnected after {since:?}");
                    }
                    Action::Ended(record) => ended = Some(record),
                    _ => {}
                }
            }
            if let Some(record) = ended {
                break record;
            }
            let longest = settings.total(false) + Duration::from_secs(60) + away;
            prop_assert!(world.now < longest * 4, "not over after {:?}: {:?}", world.now, world.drain.view(Mono(world.now)));
        };
        let phases: Vec<Phase> = record.phases.iter().map(|phase| phase.phase).collect();
        prop_assert_eq!(phases, Phase::ALL);
        prop_assert_eq!(record.legs.len(), notified.len());
        let server_hid_them = record.phases[4].timed_out;
        for leg in &record.legs {
            prop_assert!(server_hid_them || leg.how != LegEnd::Here, "{leg:?} is still here: {record:?}");
        }
    }
}
