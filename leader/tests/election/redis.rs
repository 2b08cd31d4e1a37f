//! A model of Redis for the election simulation. It has a master and a lagging replica, and
//! simulates lossy failovers, split brain, restarts from old snapshots and clock jumps. It
//! reimplements `lease.lua` in Rust. The `registry` crate tests the script itself against a real
//! Redis.

use std::collections::VecDeque;
use std::time::Duration;

use mtxfleet_leader::election::{LeaseOperation, LeaseRequest, LeaseResponse};
use mtxfleet_wire::{LeaseHolder, NodeId, RunId, Token};

use mtxfleet_leader::random::Random;

#[derive(Debug, Clone)]
struct Lease {
    by: LeaseHolder,
    /// The expiry time on the server's clock, in milliseconds.
    ends: i64,
}

#[derive(Debug, Clone, Copy)]
struct Term {
    token: Token,
    history: u64,
    /// No lease holder may act as orchestrator before this time on the Redis server's clock.
    quiet: i64,
}

/// The data that a server stores and replicates.
#[derive(Debug, Clone, Default)]
struct Data {
    lease: Option<Lease>,
    term: Option<Term>,
}

#[derive(Debug)]
struct Server {
    data: Data,
    /// The replication ID, which changes on every start and promotion.
    history: u64,
    /// How far the server's clock is ahead of true time, in milliseconds.
    lead: i64,
}

#[derive(Debug)]
pub struct Redis {
    servers: [Server; 2],
    master: usize,
    /// The writes being replicated, each with its arrival time.
    replicating: VecDeque<(u64, Data)>,
    pub up: bool,
    /// A bit mask of the nodes that still talk to the old master after a failover.
    pub split: u32,
    /// The replication lag in milliseconds, or `None` if the replica is disconnected.
    pub lag: Option<u64>,
    /// Whether a lease is granted only after the replica has it.
    waits: bool,
    /// Whether scripts can read the replication ID.
    exposes_replication_id: bool,
    snapshot: Data,
    histories: Random,
}

impl Redis {
    pub fn new(mut random: Random, waits: bool, exposes_replication_id: bool) -> Self {
        let server = |random: &mut Random| Server {
            data: Data::default(),
            history: random.next(),
            lead: 0,
        };
        Self {
            servers: [server(&mut random), server(&mut random)],
            master: 0,
            replicating: VecDeque::new(),
            up: true,
            split: 0,
            lag: Some(5),
            waits,
            exposes_replication_id,
            snapshot: Data::default(),
            histories: random,
        }
    }

    /// Returns the index of the server that this node talks to.
    fn serving(&self, node: usize) -> usize {
        if self.split & (1 << node) != 0 {
            1 - self.master
        } else {
            self.master
        }
    }

    pub fn eval(&mut self, true_ms: u64, from: usize, request: &LeaseRequest) -> LeaseResponse {
        let at = self.serving(from);
        let exposes_replication_id = self.exposes_replication_id;
        let mut answer = self.servers[at].lease(true_ms as i64, request, exposes_replication_id);
        if let LeaseResponse::Granted { epoch, .. } = answer
            && self.waits
        {
            // During a split brain, neither server has a replica.
            if self.split == 0 && self.lag.is_some_and(|lag| lag < 1_000) {
                self.replicating.clear();
                self.servers[1 - at].data = self.servers[at].data.clone();
            } else {
                answer = LeaseResponse::NotReplicated { epoch };
            }
        }

        if at == self.master
            && let Some(lag) = self.lag
        {
            self.replicating
                .push_back((true_ms + lag, self.servers[at].data.clone()));
        }
        answer
    }

    /// Whether the Redis server that node `from` talks to would accept a write with this fencing
    /// token.
    pub fn takes_fenced(&self, from: usize, token: Token) -> bool {
        self.servers[self.serving(from)]
            .data
            .term
            .is_some_and(|term| term.token == token)
    }

    pub fn pass(&mut self, true_ms: u64) {
        while let Some((_, data)) = self.replicating.pop_front_if(|(at, _)| *at <= true_ms) {
            if self.split == 0 {
                self.servers[1 - self.master].data = data;
            }
        }
    }

    /// Promotes the replica and drops unreplicated writes. `split` is a bit mask of the nodes that
    /// keep using the old master.
    pub fn fail_over(&mut self, split: u32) {
        self.replicating.clear();
        self.master = 1 - self.master;
        self.servers[self.master].history = self.histories.next();
        self.split = split;
        if split == 0 {
            self.join();
        }
    }

    /// Ends a split brain. All nodes use the master, and the other server becomes its replica.
    pub fn join(&mut self) {
        self.split = 0;
        self.servers[1 - self.master].data = self.servers[self.master].data.clone();
    }

    pub fn save_snapshot(&mut self) {
        self.snapshot = self.servers[self.master].data.clone();
    }

    /// Restarts the master from its last snapshot.
    pub fn restart(&mut self) {
        self.servers[self.master].data = self.snapshot.clone();
        self.servers[self.master].history = self.histories.next();
        self.replicating.clear();
        self.join();
    }

    pub fn flush(&mut self) {
        self.servers[self.master].data = Data::default();
        self.replicating.clear();
    }

    pub fn step_clock(&mut self, by_ms: i64) {
        for server in &mut self.servers {
            server.lead += by_ms;
        }
    }
}

impl Server {
    /// The Rust equivalent of `lease.lua`.
    fn lease(
        &mut self,
        true_ms: i64,
        request: &LeaseRequest,
        exposes_replication_id: bool,
    ) -> LeaseResponse {
        let now = true_ms + self.lead;
        self.data.lease.take_if(|lease| lease.ends <= now);
        let ends = now + request.ttl.as_millis() as i64;
        let held = self.data.lease.as_ref().map(|lease| lease.by.token);
        let own = held
            .filter(|token| token.run == request.run)
            .map(|token| token.epoch);
        if let LeaseOperation::Release { epoch } = request.operation {
            if own == Some(epoch) {
                self.data.lease = None;
            }
            return LeaseResponse::Released;
        }

        let history = if exposes_replication_id {
            self.history
        } else {
            0
        };
        let floor = if let LeaseOperation::Take { floor } = request.operation {
            floor
        } else {
            0
        };
        let past_lost = self
            .data
            .term
            .is_none_or(|term| term.history != history || floor > term.token.epoch);
        let quiet = self.data.term.map_or(0, |term| {
            (term.quiet - now).clamp(0, request.ttl.as_millis() as i64)
        });
        let wait = if past_lost {
            request.ttl
        } else {
            Duration::from_millis(quiet as u64)
        };

        match (request.operation, own) {
            (LeaseOperation::Renew { epoch }, Some(own)) if own == epoch && !past_lost => {
                self.data
                    .lease
                    .iter_mut()
                    .for_each(|lease| lease.ends = ends);
                LeaseResponse::Granted {
                    epoch,
                    wait: Duration::ZERO,
                }
            }
            (LeaseOperation::Renew { .. }, _) => LeaseResponse::Lost,
            (LeaseOperation::Take { floor }, own) => {
                if let (Some(lease), None, false) = (&self.data.lease, own, past_lost) {
                    let left = Duration::from_millis((lease.ends - now) as u64);
                    return LeaseResponse::Held {
                        by: lease.by.clone(),
                        left,
                    };
                }
                if let (Some(epoch), false) = (own.filter(|epoch| *epoch > floor), past_lost) {
                    self.data
                        .lease
                        .iter_mut()
                        .for_each(|lease| lease.ends = ends);
                    return LeaseResponse::Granted { epoch, wait };
                }

                let jump = if past_lost {
                    Random::new(history ^ request.run.0).next() >> 40
                } else {
                    0
                };
                let epoch = self.data.term.map_or(0, |term| term.token.epoch).max(floor) + 1 + jump;
                let token = Token {
                    epoch,
                    run: request.run,
                };
                self.data.term = Some(Term {
                    token,
                    history,
                    quiet: now + wait.as_millis() as i64,
                });
                self.data.lease = Some(Lease {
                    by: LeaseHolder {
                        node: request.node.clone(),
                        token,
                    },
                    ends,
                });

                LeaseResponse::Granted { epoch, wait }
            }
            (LeaseOperation::Release { .. }, _) => LeaseResponse::Released,
        }
    }
}

/// Returns the node IDs `n0`, `n1` and so on, which sort in numeric order.
pub fn node_id(number: usize) -> NodeId {
    NodeId::new(format!("n{number}")).expect("valid")
}

/// Returns the ID of an agent process, which is unique for each node and each restart of that node.
pub fn run_id(node: usize, start: u64) -> RunId {
    RunId(node as u64 + 1 + (start << 8))
}
