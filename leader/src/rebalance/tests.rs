//! Runs one rebalancer per node, in steps of a second. Each node sees old reports of the others.

use super::*;
use crate::random::Random;

const CAPACITY: Amounts = Amounts([50.0, 400.0, 0.0, 0.8]);

struct Camera {
    node: usize,
    load: Amounts,
    /// The second in which a move ends, and its destination.
    arrival: Option<(usize, usize)>,
}

struct Fleet {
    random: Random,
    nodes: Vec<(Rebalancer<u64>, Admission)>,
    cameras: BTreeMap<u64, Camera>,
    reports: Vec<Vec<Usage>>,
    max_lag: u64,
    /// Every move to this node fails, and so does each tenth camera's.
    unreachable: Option<usize>,
    moves: usize,
}

impl Fleet {
    fn new(seed: u64, counts: &[usize], [bitrate, cpu]: [f64; 2]) -> Self {
        let mut fleet = Self {
            random: Random::new(seed),
            nodes: counts.iter().map(|_| Default::default()).collect(),
            cameras: BTreeMap::new(),
            reports: Vec::new(),
            max_lag: seed % 6,
            unreachable: None,
            moves: 0,
        };
        for (node, count) in counts.iter().enumerate() {
            (0..*count).for_each(|_| fleet.add(node, Amounts([1.0, bitrate, 0.0, cpu])));
        }
        fleet
    }

    /// Each node gets a number of cameras with one bitrate.
    fn with_bitrates(seed: u64, nodes: &[(usize, f64)]) -> Self {
        let mut fleet = Self::new(seed, &vec![0; nodes.len()], [0.0; 2]);
        for (node, (count, bitrate)) in nodes.iter().enumerate() {
            (0..*count).for_each(|_| fleet.add(node, Amounts([1.0, *bitrate, 0.0, 0.0])));
        }
        fleet
    }

    fn add(&mut self, node: usize, load: Amounts) {
        self.cameras.insert(
            self.random.next(),
            Camera {
                node,
                load,
                arrival: None,
            },
        );
    }

    fn usages(&self) -> Vec<Usage> {
        let empty = |node: usize| Usage {
            node: NodeId::new(node.to_string()).unwrap(),
            load: Amounts::default(),
            capacity: CAPACITY,
        };
        let mut usages = Vec::from_iter((0..self.nodes.len()).map(empty));
        for camera in self.cameras.values() {
            usages[camera.node].load.add_scaled(camera.load, 1.0);
        }
        usages
    }

    fn busiest(&self) -> f64 {
        self.usages()
            .iter()
            .flat_map(|usage| Resource::ALL.map(|it| usage.share(it)))
            .fold(0.0, f64::max)
    }

    fn run(&mut self, seconds: usize) {
        for _ in 0..seconds {
            let second = self.reports.len();
            for camera in self.cameras.values_mut() {
                if let Some((_, to)) = camera.arrival.take_if(|(at, _)| *at == second) {
                    camera.node = to;
                    self.moves += 1;
                }
            }
            self.reports.push(self.usages());
            (0..self.nodes.len()).for_each(|node| self.step(node, second));
        }
    }

    fn step(&mut self, node: usize, second: usize) {
        let now = Mono(Duration::from_secs(second as u64));
        let own = &self.reports[second][node];
        let mut others = self.reports
            [second.saturating_sub(self.random.between(0, self.max_lag) as usize)]
        .clone();
        others.remove(node);

        let (rebalancer, admission) = &mut self.nodes[node];
        *admission = rebalancer.observe(now, own, &others);
        let Some(cause) = rebalancer.begin_round(now) else {
            return;
        };
        let here = self
            .cameras
            .iter()
            .filter(|(_, camera)| camera.node == node);
        let clients = here.map(|(key, camera)| Client {
            key: *key,
            load: camera.load,
            cost: 1 + *key as usize % 3,
            moves_in_group: false,
            is_exchangeable: true,
        });
        let moves = rebalancer.plan(now, cause, own, others, clients.collect());
        assert!(moves.len() <= MAX_MOVING);

        for (key, to) in moves {
            let to = to.as_str().parse().unwrap();
            if self
                .unreachable
                .is_none_or(|node| node != to && key % 10 != 0)
            {
                self.cameras.get_mut(&key).unwrap().arrival =
                    Some((second + self.random.between(1, 3) as usize, to));
            }
        }
    }
}

#[test]
fn burst_is_relieved_within_half_a_minute_by_its_cheapest_cameras() {
    for seed in 0..12 {
        let mut fleet = Fleet::new(seed, &[150, 0, 0, 0], [1.0, 0.0]);
        fleet.run(30);
        assert_eq!((fleet.busiest(), fleet.moves), (1.0, 100), "seed {seed}");
        assert!(
            fleet
                .cameras
                .iter()
                .all(|(key, camera)| camera.node != 0 || key % 3 != 0)
        );
    }
}

#[test]
fn any_spread_converges_with_few_moves_despite_old_reports_and_failures() {
    for seed in 0..120 {
        let mut random = Random::new(seed);
        let mut counts =
            Vec::from_iter((0..random.between(1, 4)).map(|_| random.below(160) as usize));
        let fewest: usize = counts.iter().map(|count| count.saturating_sub(50)).sum();
        counts.resize(
            counts.len().max(counts.iter().sum::<usize>().div_ceil(50)),
            0,
        );
        let unreachable = random.one_in(2).then_some(counts.len());
        counts.extend(unreachable.map(|_| 0));

        let mut fleet = Fleet::new(seed, &counts, [1.0, 0.0]);
        fleet.unreachable = unreachable;
        fleet.run(400);
        assert!(fleet.busiest() <= 1.0, "seed {seed}: {:?}", fleet.usages());
        assert!(
            fleet.moves * 10 <= fewest * 12,
            "seed {seed}: {} moves for {counts:?}",
            fleet.moves
        );
    }
}

#[test]
fn bandwidth_and_cpu_are_relieved_too() {
    for (load, moves) in [([16.0, 0.0], 15), ([1.0, 0.024], 7)] {
        let mut fleet = Fleet::new(3, &[40, 0], load);
        fleet.run(300);
        assert_eq!((fleet.busiest() <= 1.0, fleet.moves), (true, moves));
    }
}

#[test]
fn nodes_that_are_full_by_different_measures_exchange_cameras() {
    for (seed, quiet) in (0..12).zip([50, 52].into_iter().cycle()) {
        let mut fleet = Fleet::with_bitrates(seed, &[(quiet, 1.0), (30, 16.0)]);
        fleet.run(180);
        assert!(fleet.busiest() <= 1.0, "seed {seed}: {:?}", fleet.usages());
        assert!(fleet.moves <= 16, "seed {seed}: {} moves", fleet.moves);
    }
}

#[test]
fn no_exchange_is_tried_if_a_node_has_room_or_another_node_is_needed() {
    for (nodes, moves) in [
        (&[(50, 1.0), (30, 16.0), (0, 0.0)][..], 5),
        (&[(80, 1.0), (30, 16.0)], 0),
    ] {
        let mut fleet = Fleet::with_bitrates(1, nodes);
        fleet.run(180);
        let first_node = fleet.usages()[0].load[Resource::Inbound];
        assert_eq!((fleet.moves, first_node), (moves, nodes[0].0 as f64));
    }
}

#[test]
fn exchange_takes_no_link_far_above_its_capacity() {
    let mut fleet = Fleet::with_bitrates(1, &[(90, 3.0), (1, 380.0)]);
    for _ in 0..180 {
        fleet.run(1);
        let share = fleet.usages()[1].share(Resource::Inbound);
        assert!(share <= 1.1, "{share}");
    }
}

#[test]
fn moves_end_with_any_mix_of_bitrates() {
    for seed in 0..120 {
        let mut random = Random::new(seed);
        let nodes = Vec::from_iter((0..random.between(2, 4)).map(|_| {
            (
                random.between(10, 65) as usize,
                random.one_of(&[0.5, 2.0, 7.0, 9.0, 16.0, 30.0]),
            )
        }));
        let mut fleet = Fleet::with_bitrates(seed, &nodes);
        fleet.run(700);
        let moves = fleet.moves;
        fleet.run(400);
        assert_eq!(fleet.moves, moves, "seed {seed}: {nodes:?}");
        assert!(moves <= fleet.cameras.len(), "seed {seed}: {moves} moves");
    }
}

#[test]
fn load_that_fits_nowhere_stays_and_one_node_stays_open() {
    for (counts, bitrate) in [([90, 60, 50], 1.0), ([1, 0, 0], 500.0)] {
        let mut fleet = Fleet::new(1, &counts, [bitrate, 0.0]);
        fleet.run(100);
        assert_eq!(
            (fleet.moves, fleet.nodes[0].1, fleet.nodes[2].1),
            (0, Admission::Closed, Admission::Open)
        );
    }
}

#[test]
fn hour_of_steady_load_with_random_arrivals_causes_no_move() {
    for seed in 0..4 {
        let mut fleet = Fleet::new(seed, &[40; 5], [1.0, 0.0]);
        let mut was_full = false;
        for _ in 0..3_600 {
            fleet.cameras.retain(|_, _| !fleet.random.one_in(600));
            let open =
                Vec::from_iter((0..5).filter(|node| fleet.nodes[*node].1 == Admission::Open));
            was_full |= open.len() < 5;
            if fleet.random.one_in(3) {
                let node = fleet.random.one_of(&open);
                fleet.add(node, Amounts([1.0, 1.0, 0.0, 0.0]));
            }
            fleet.run(1);
        }
        assert_eq!((fleet.moves, was_full), (0, true), "seed {seed}");
    }
}
