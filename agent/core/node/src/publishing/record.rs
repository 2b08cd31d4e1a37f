//! Builds this node's own gossip record. Peers receive the same record that the node's components
//! read locally.
//!
//! The orchestrator's election terms, scaling plan, decisions and operator overrides are kept
//! separately, in `sizing`.

use std::sync::Arc;

use mtxfleet_drain::{CameraMove, WorkerMove};
use mtxfleet_wire::{LoadReport, NodeState, NodeTls, RebalancingReport, Rtsps, UnixMillis};

use crate::server::retention::HOLDS_RECORDINGS;
use crate::{Node, Now};

impl Node {
    /// Rebuilds this node's own gossip record. Called once per event, after the event is
    /// dispatched. Changes later in the same event update only parts of the record.
    pub fn refresh_record(&mut self, now: Now) {
        let load = self.load(now);
        let tls = self.tls();
        let me = self.fleet.me_mut();
        if let Some(facts) = &mut me.peer.facts {
            facts.tls = tls;
        }

        me.peer.load = Some(load);
        me.sampled_at = self.server.sampled_at.unwrap_or(now.mono);
        self.refresh_streams();
        self.refresh_drain(now);
        self.refresh_cameras();
    }

    pub fn refresh_streams(&mut self) {
        self.fleet.me_mut().peer.streams = Arc::clone(&self.server.streams);
    }

    pub fn refresh_drain(&mut self, now: Now) {
        let status = self.status(now);
        let me = &mut self.fleet.me_mut().peer;
        me.drain = self.drain.report();
        if let Some(load) = &mut me.load {
            (load.state, load.protected, load.declines, load.leaves) = status;
        }
    }

    pub fn refresh_cameras(&mut self) {
        let carried = self.carried_cameras();
        let me = &mut self.fleet.me_mut().peer;
        me.moves = self
            .cameras
            .camera_move
            .as_ref()
            .map(CameraMove::report)
            .or_else(|| {
                self.rebalancing
                    .readers
                    .workers
                    .as_ref()
                    .map(WorkerMove::report)
            });
        me.cameras = self.settings.cameras.map(|_| self.cameras.report());
        if let Some(load) = &mut me.load {
            load.cameras = carried;
        }
    }

    pub fn load(&self, now: Now) -> LoadReport {
        let settings = &self.settings;
        let server = &self.server;
        let is_known = server.sampled_at.is_some();
        let age = server
            .sampled_at
            .map(|sampled_at| now.mono.since(sampled_at))
            .unwrap_or_default();
        let (state, protected, declines, leaves) = self.status(now);

        // If MediaMTX delegates authentication to the agent, only the `[access]` settings show
        // whether anonymous publishing is allowed.
        let by_access = settings.expected.open.filter(|open| open.publish);
        let open = by_access.or(server.own_file.open);
        LoadReport {
            state,
            server: server.health.clone(),
            cameras: self.carried_cameras(),
            workers: is_known.then_some(server.load.workers),
            viewers: is_known.then_some(server.load.players.viewers),
            arrived: server.load.players.arrived.clone(),
            inbound: server.load.inbound,
            outbound: server.traffic.outbound(),
            discarded_packets: server.traffic.discarded_packets(),
            anybody_publishes: open.map(|open| open.publish),
            restricts_viewers: open.is_some_and(|open| open.publish && !open.watch),
            rtsp_tls: server.own_file.tls_only_at.is_some(),
            suspects: self.fleet.suspects().cloned().collect(),
            forgotten: self.roster.forgotten(),
            health: Some(self.health.report.clone()),
            cpu: server.machine.cpu,
            memory: server.machine.memory,
            disk_free: server.machine.disk_free,
            capacity: settings.capacity,
            rebalancing: Some(Box::new(RebalancingReport {
                capacity: settings.capacities,
                leaving: self.cameras.held.requests(now.mono),
                history: self.rebalancing.history.clone(),
            })),
            redis: settings.has_registry.then_some(self.reaches_registry),
            protected,
            declines,
            joined_after: self.sizing.controls.joined_after(),
            leaves,
            unarchived: self.unarchived(),
            recording: server.recording_report(settings).map(Box::new),
            own_settings: server.own_file.status.own_settings.clone(),
            access: server.own_file.status.access.clone(),
            notes: server.notes.clone(),
            mediamtx_version: server.own_file.version.clone(),
            waiting_settings: server.waiting_settings(),
            findings: self.problems.own.clone(),
            balancers: Some(self.publishing.balancers.polling_count(now.mono)),
            balancers_at: self.problems.names.pollers.clone(),
            watch: self.problems.names.watch(),
            sampled: UnixMillis(now.wall.0.saturating_sub(age.as_millis() as u64)),
        }
    }

    /// Returns the TLS endpoints that MediaMTX actually serves.
    ///
    /// RTSPS is no longer advertised once TLS is disabled in the configuration. That is safe
    /// because the plain RTSP port is open too.
    fn tls(&self) -> NodeTls {
        let facts = &self.settings.facts;
        let file = &self.server.own_file;
        let port = |address: &str| {
            address
                .rsplit_once(':')
                .and_then(|(_, port)| port.parse::<u16>().ok())
        };

        // The advertised RTSP port may differ from the local one. Shift the RTSPS port by the same
        // amount.
        let shift = port(&facts.rtsp)
            .zip(port(&self.settings.own_rtsp))
            .map_or(0, |(far, near)| far.wrapping_sub(near));
        let rtsps = file
            .rtsps
            .clone()
            .filter(|_| facts.tls.agent.is_some() || file.tls_only_at.is_some());
        let rtsps = rtsps.map(|rtsps| Rtsps {
            port: rtsps.port.wrapping_add(shift),
            ..rtsps
        });
        let tls = NodeTls {
            rtsps,
            players: file.players_by_tls,
            ..facts.tls.clone()
        };

        if tls.is_none() {
            NodeTls::default()
        } else {
            tls
        }
    }

    /// Returns the node's state, whether it is protected from scale-in, why it refuses to be
    /// drained by autoscaling, and whether it is waiting for a replacement.
    fn status(&self, now: Now) -> (NodeState, bool, Option<String>, bool) {
        let drain = &self.drain;
        let is_kept = drain.state == NodeState::Offline && drain.keeps_machine();
        let leaves = drain.state == NodeState::Active
            && self.machine.vacate_reason(now.wall).is_some()
            || drain.state == NodeState::Draining && self.is_shutting_down();
        let is_protected = self.sizing.controls.is_protected() || is_kept;

        // Decline scaling plans while this node must keep recordings. Orchestrators of every
        // release, including older ones, do not drain a node that declines.
        let declines = drain
            .declines()
            .or_else(|| self.must_keep_recordings().then_some(HOLDS_RECORDINGS));
        (
            drain.state,
            is_protected,
            declines.map(str::to_owned),
            leaves,
        )
    }

    /// Returns the number of cameras that count as this node's load. A camera that another node has
    /// taken over counts as that node's load instead.
    fn carried_cameras(&self) -> Option<u32> {
        let server = &self.server;
        server.sampled_at.map(|_| {
            server.load.cameras
                + self
                    .cameras
                    .unreachable_count(&self.settings.id, &self.fleet)
        })
    }
}
