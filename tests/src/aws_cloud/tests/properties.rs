//! Checks invariants of the modelled Auto Scaling group under random sequences of operations.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_leader::random::Random;
use mtxfleet_wire::UnixMillis;

use crate::aws_cloud::hooks::{Hook, HookResult, Transition};
use crate::aws_cloud::instance::{Machine, Stage};
use crate::aws_cloud::targets::{BalancerKind, TargetGroup};
use crate::aws_cloud::{Cloud, Group, MachineAction, UndocumentedBehavior};

const GROUP: &str = "g";
const STEPS: usize = 150;

fn a_cloud(random: &mut Random) -> Cloud {
    let mut cloud = Cloud::new(random.next(), UnixMillis(0));
    let mut coin = || random.one_in(2);
    cloud.undocumented = UndocumentedBehavior {
        repeated_terminate_decrements: coin(),
        zone_balance_respects_protection: coin(),
        self_deregistration_shortens_termination: coin(),
        group_registers_again: coin(),
        forced_deletion_runs_hooks: coin(),
        abandoned_launches_run_termination_hooks: coin(),
    };

    let target_group =
        cloud.create_target_group(TargetGroup::new("rtsp", BalancerKind::Network, 8554));
    cloud.create_group(Group {
        hooks: vec![
            Hook::new("launch", Transition::Launching),
            Hook::new("end", Transition::Terminating),
        ],
        zones: ["a", "b"].map(str::to_owned).to_vec(),
        target_groups: vec![target_group],
        protects_new_instances: coin(),
        capacity_rebalance: coin(),
        retains: coin(),
        ..Group::new(GROUP, 1, 6, 3)
    });

    cloud
}

/// Applies one random operation, which the model may reject, and advances the clock.
fn disturb(cloud: &mut Cloud, random: &mut Random) {
    let ids: Vec<String> = cloud.groups[GROUP]
        .instances
        .iter()
        .map(|instance| instance.id.clone())
        .collect();
    let Some(id) = ids.get(random.below(ids.len().max(1) as u64) as usize) else {
        return;
    };

    let flag = random.one_in(2);
    let number = random.below(8) as i64;
    match random.below(9) {
        0 => _ = cloud.in_group(GROUP, |group, context| group.terminate(id, flag, context)),
        1 => {
            _ = cloud.in_group(GROUP, |group, context| {
                group.set_desired(number, flag, context.now)
            })
        }
        2 => cloud.interrupt(id),
        3 => cloud.lose(id),
        4 => cloud.recommend_rebalance(id),
        5 => {
            let ids = std::slice::from_ref(id);
            _ = cloud.in_group(GROUP, |group, context| {
                group.set_aside(ids, Stage::EnteringStandby, flag, context)
            });
        }
        _ => answer(
            cloud,
            id,
            if random.one_in(8) {
                HookResult::Abandon
            } else {
                HookResult::Continue
            },
        ),
    }

    cloud.advance(Duration::from_secs(random.below(400)));
}

fn answer(cloud: &mut Cloud, id: &str, result: HookResult) {
    for hook in ["launch", "end"] {
        _ = cloud.in_group(GROUP, |group, context| {
            group.answer_hook(hook, Some(id), None, Some(result), context)
        });
    }
}

#[test]
fn machines_start_and_stop_once_and_converge_to_desired_capacity() {
    for seed in 0..200 {
        let mut random = Random::new(seed);
        let mut cloud = a_cloud(&mut random);
        let mut runs: BTreeMap<String, bool> = BTreeMap::new();
        let mut follow = |cloud: &mut Cloud| {
            for act in cloud.take_actions() {
                match act {
                    MachineAction::Start { instance, .. } => {
                        assert_eq!(
                            runs.insert(instance.clone(), true),
                            None,
                            "seed {seed}: {instance} started twice"
                        );
                    }
                    MachineAction::Stop { instance, .. } => {
                        assert_eq!(
                            runs.insert(instance.clone(), false),
                            Some(true),
                            "seed {seed}: {instance} stopped"
                        );
                    }
                    MachineAction::Launched { .. } | MachineAction::Pause { .. } => {}
                }
            }

            let group = &cloud.groups[GROUP];
            for instance in &group.instances {
                let running = instance.machine == Machine::Running;
                let started = runs.get(&instance.id).copied().unwrap_or(false);
                assert_eq!(running, started, "seed {seed}: {instance:?}");
            }

            let present = runs.iter().filter(|(_, runs)| **runs);
            for (id, _) in present {
                assert!(
                    group.instance(id).is_some(),
                    "seed {seed}: {id} is still running but is not in the group"
                );
            }
        };

        for _ in 0..STEPS {
            disturb(&mut cloud, &mut random);
            follow(&mut cloud);
        }

        // Complete all hooks and let the group settle.
        for _ in 0..20 {
            for id in cloud.groups[GROUP]
                .instances
                .iter()
                .map(|it| it.id.clone())
                .collect::<Vec<_>>()
            {
                answer(&mut cloud, &id, HookResult::Continue);
            }
            cloud.advance(Duration::from_secs(400));
            follow(&mut cloud);
        }

        let group = &cloud.groups[GROUP];
        let serving = group
            .counted()
            .filter(|instance| instance.stage == Stage::InService)
            .count();
        assert!(
            serving >= group.desired as usize,
            "seed {seed}: {serving} of {}",
            group.desired
        );
        assert!(
            serving == group.desired as usize || group.protects_new_instances,
            "seed {seed}: {serving}"
        );
    }
}
