//! Fault injection for the simulation. These methods crash, stop, freeze and restart machines,
//! agents and MediaMTX servers.

use mtxfleet_wire::{NodeId, NodeState};

use super::World;
use super::server::{Cause, Client, Server};
use crate::event::Event;
use crate::server::sample::MachineSample;
use crate::tests::id;

/// MediaMTX closes a source that sends no data for this many milliseconds (the default
/// `readTimeout`).
const SOURCE_READ_TIMEOUT: u64 = 10_000;
/// Readers of a hung server disconnect after this many milliseconds.
const HUNG_SERVER_TIMEOUT: u64 = 4_000;

impl World {
    /// Kills the whole machine without notifying its peers or clients.
    pub(super) fn crash(&mut self, node: &str) {
        let node = id(node);
        self.transcript
            .external_event(self.now, format_args!("{node} crashes"));
        self.lose_server(&node, Cause::Fault);
        if let Some(machine) = self.machines.get_mut(&node) {
            machine.dead_since = Some(self.now);
        }
        if self
            .machines
            .get_mut(&node)
            .and_then(|machine| machine.agent.take())
            .is_some()
        {
            self.schedule_failure_detection(&node);
        }
    }

    /// Kills only the agent. MediaMTX keeps serving.
    pub(super) fn kill_agent(&mut self, node: &str) {
        let node = id(node);
        self.transcript
            .external_event(self.now, format_args!("the agent of {node} is killed"));
        let Some(machine) = self.machines.get_mut(&node) else {
            return;
        };

        machine.agent = None;
        let warm = machine
            .server
            .sessions
            .iter()
            .filter(|(_, session)| matches!(session.client, Client::Warm(_)));
        let warm: Vec<String> = warm.map(|(id, _)| id.clone()).collect();
        for session in warm {
            self.close_session(&node, &session, Cause::Fault);
        }
        self.schedule_failure_detection(&node);
    }

    /// Starts a new agent with the state that the previous agent left on disk. Does nothing if the
    /// machine is dead or gone.
    pub(super) fn start_agent_again(&mut self, node: &str) {
        let node = id(node);
        let waits = self
            .machines
            .get(&node)
            .is_some_and(|machine| machine.agent.is_none() && machine.dead_since.is_none());
        if waits {
            self.transcript
                .external_event(self.now, format_args!("the agent of {node} starts again"));
            self.start_agent(&node);
        }
    }

    /// Stops the agent gracefully. A drained node leaves the fleet permanently, unless its machine
    /// is being kept.
    pub(super) fn stop_agent(&mut self, node: &NodeId) {
        let now = self.now;
        let wall = self.wall();
        let Some(agent) = self.agent_mut(node) else {
            return;
        };

        let effects = agent.node.stop(agent.time(now, wall));
        let leaves = agent.node.is_leaving_permanently();
        self.execute(node, effects);
        if let Some(machine) = self.machines.get_mut(node) {
            machine.agent = None;
        }
        if leaves {
            self.leave(node)
        } else {
            self.schedule_failure_detection(node)
        }
    }

    /// Removes a machine whose instance has been terminated.
    pub(super) fn remove_machine(&mut self, node: &NodeId) {
        self.stop_agent(node);
        // A drained node should have no clients left. Any client that is disconnected now therefore
        // counts as deliberately disconnected, which the invariants check.
        let cause = if self.state(node) == NodeState::Offline {
            Cause::Kicked
        } else {
            Cause::Fault
        };
        self.lose_server(node, cause);
        self.machines.remove(node);
        self.transcript
            .external_event(self.now, format_args!("{node} is gone"));
    }

    /// Stops the node's MediaMTX abruptly. Each connected client notices after its own delay.
    fn lose_server(&mut self, node: &NodeId, cause: Cause) {
        let now = self.now;
        let Some(machine) = self.machines.get_mut(node) else {
            return;
        };

        let lost = std::mem::replace(&mut machine.server, Server::stopped());
        for (id, session) in lost.sessions {
            if let Client::Pull(reader) = &session.client
                && let Some(machine) = self.machines.get_mut(reader)
            {
                machine.server.stall(now, &session.stream);
            }

            let notices = match session.client {
                Client::Pull(_) => SOURCE_READ_TIMEOUT,
                _ => self.draw("notices", &id, 1_000, 3_000),
            };
            let node = node.clone();
            self.after(notices, move |world| {
                world.session_ended(&node, &id, session, cause)
            });
        }

        let theirs = self.machines.iter().flat_map(|(owner, machine)| {
            let pulls = machine
                .server
                .sessions
                .iter()
                .filter(|(_, session)| session.client == Client::Pull(node.clone()));
            pulls.map(|(id, _)| (owner.clone(), id.clone()))
        });
        let theirs: Vec<(NodeId, String)> = theirs.collect();
        for (owner, session) in theirs {
            self.after(SOURCE_READ_TIMEOUT, move |world| {
                world.close_session(&owner, &session, Cause::Fault)
            });
        }
    }

    /// Simulates running `mediamtx.restart_command`.
    pub(super) fn restart_server(&mut self, node: &NodeId) {
        if !self.restarts_help {
            return;
        }
        self.lose_server(node, Cause::Fault);
        let up_at = self.now + self.draw("restart", node.as_str(), 500, 1_500);
        if let Some(machine) = self.machines.get_mut(node) {
            machine.server = Server::starting(up_at);
        }
    }

    /// Makes MediaMTX exit. It stays down unless the agent restarts it.
    pub(super) fn break_server(&mut self, node: &str) {
        self.transcript
            .external_event(self.now, format_args!("the server of {node} ends"));
        self.lose_server(&id(node), Cause::Fault);
    }

    /// Makes MediaMTX hang. It stops responding, and its clients disconnect after a timeout.
    pub(super) fn hang_server(&mut self, node: &str) {
        self.transcript
            .external_event(self.now, format_args!("the server of {node} hangs"));
        let node = id(node);
        let now = self.now;
        let Some(machine) = self.machines.get_mut(&node) else {
            return;
        };

        machine.server.hangs_since = Some(now);
        self.after(HUNG_SERVER_TIMEOUT, move |world| {
            if world
                .machines
                .get(&node)
                .is_some_and(|machine| machine.server.hangs_since == Some(now))
            {
                world.lose_server(&node, Cause::Fault);
            }
        });
    }

    /// Stalls every stream on the node's MediaMTX, so that readers stay connected but receive no
    /// data.
    pub(super) fn stall_streams(&mut self, node: &str) {
        self.transcript
            .external_event(self.now, format_args!("the streams of {node} stand still"));
        let now = self.now;
        let Some(machine) = self.machines.get_mut(&id(node)) else {
            return;
        };

        machine.server.is_stalled = true;
        let streams: Vec<_> = machine.server.paths.keys().cloned().collect();
        streams
            .iter()
            .for_each(|stream| machine.server.stall(now, stream));
    }

    pub(super) fn fill_disk(&mut self, node: &str) {
        self.transcript
            .external_event(self.now, format_args!("the disk of {node} is full"));
        self.deliver(
            &id(node),
            Event::Machine(MachineSample {
                disk_free: Some(0),
                ..MachineSample::default()
            }),
        );
    }

    /// Freezes or resumes the agent's process, as SIGSTOP and SIGCONT do.
    pub(super) fn freeze_agent(&mut self, node: &str, is_frozen: bool) {
        let what = if is_frozen { "is frozen" } else { "goes on" };
        self.transcript
            .external_event(self.now, format_args!("the agent of {node} {what}"));
        let node = id(node);
        let Some(agent) = self.agent_mut(&node) else {
            return;
        };

        agent.is_frozen = is_frozen;
        let backlog = std::mem::take(&mut agent.backlog);
        if is_frozen {
            return self.schedule_failure_detection(&node);
        }

        self.gossip_update(&node, |peer| peer.alive = true);
        for event in backlog {
            self.deliver(&node, event);
        }
    }

    /// Freezes or resumes both the agent and MediaMTX.
    pub(super) fn freeze_machine(&mut self, node: &str, is_frozen: bool) {
        self.freeze_agent(node, is_frozen);
        if is_frozen {
            return self.hang_server(node);
        }

        let now = self.now;
        if let Some(machine) = self.machines.get_mut(&id(node)) {
            match machine.server.hangs_since.take() {
                Some(_) => {}
                // The freeze outlasted the clients' timeout, so the server resumes with no
                // sessions.
                None => machine.server = Server::starting(now),
            }
        }
    }

    /// Boots a crashed machine again.
    pub(super) fn revive(&mut self, node: &str) {
        self.transcript
            .external_event(self.now, format_args!("{node} starts again"));
        let node = id(node);
        let now = self.now;
        let Some(machine) = self.machines.get_mut(&node) else {
            return;
        };
        machine.server = Server::starting(now);
        machine.dead_since = None;
        self.start_agent(&node);
    }
}
