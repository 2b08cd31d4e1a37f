//! Executes the effects that nodes return. Each effect is recorded, checked against the invariants
//! and passed to the model that handles it.

use std::collections::BTreeSet;

use mtxfleet_leader::OwnReport;
use mtxfleet_wire::{EventKind, NodeId, StreamName};

use super::redis::AdmissionRequest;
use super::server::{Cause, Client};
use super::{Millis, World, millis};
use crate::effect::{CheckList, Effect};
use crate::event::{Checked, Event, Via};

/// The retry delay for an agent that reads a stream itself to keep the stream open.
const WARM_RETRY_DELAY: Millis = 500;

impl World {
    /// Executes the effects in order.
    pub(super) fn execute(&mut self, node: &NodeId, effects: Vec<Effect>) {
        for effect in effects {
            self.transcript.effect(self.now, node, &effect);
            self.check_effect(node, &effect);
            self.execute_one(node, effect);
        }
    }

    fn execute_one(&mut self, node: &NodeId, effect: Effect) {
        match effect {
            Effect::Publish(OwnReport::Facts(facts)) => {
                self.gossip_update(node, |peer| peer.facts = Some(*facts))
            }
            Effect::Publish(OwnReport::Load(load)) => self.gossip_load(node, load),
            Effect::Publish(OwnReport::Streams(streams)) => {
                self.gossip_update(node, |peer| peer.streams = streams)
            }
            Effect::Publish(OwnReport::Drain(drain)) => {
                self.gossip_update(node, |peer| peer.drain = drain)
            }
            Effect::Publish(OwnReport::Moves(moves)) => {
                self.gossip_update(node, |peer| peer.moves = moves)
            }
            Effect::Publish(OwnReport::Plan(plan)) => {
                self.gossip_update(node, |peer| peer.plan = Some((*plan).into()))
            }
            Effect::Publish(OwnReport::Obeyed(plan)) => {
                self.gossip_update(node, |peer| peer.plan = plan)
            }
            Effect::Publish(OwnReport::Decisions(report)) => {
                self.gossip_metrics(node, |peer| peer.decisions = Some((*report).into()));
            }
            Effect::Publish(OwnReport::Controls(controls)) => {
                self.gossip_update(node, |peer| peer.controls = controls.into())
            }
            Effect::Publish(OwnReport::Terms(terms)) => {
                self.gossip_update(node, |peer| peer.terms = Some(terms))
            }
            Effect::Publish(OwnReport::Cameras(cameras)) => {
                self.gossip_update(node, |peer| peer.cameras = Some(cameras))
            }
            Effect::Project(projection) => self.redis.project(&projection),
            Effect::Announce(event) => {
                if let EventKind::CamerasHandedOver {
                    record: Some(record),
                    ..
                } = &event.what
                {
                    self.handed_over.push((**record).clone());
                }
                self.notify_workers(node, &event, true);
            }
            Effect::Echo(event) => self.notify_workers(node, &event, false),
            Effect::Admit {
                drain,
                node: drained,
                role,
                serving,
                minimum,
                plan,
            } => {
                self.ask_admission(
                    node,
                    AdmissionRequest {
                        drain,
                        node: drained,
                        role,
                        serving,
                        minimum,
                        plan,
                    },
                );
            }
            Effect::ReleaseAdmission { node } => self.redis.release(&node),
            Effect::Lease(order) => self.ask_lease(node, order),
            Effect::WriteFenced(writes) => self.write_fenced(node, writes),
            Effect::Persist(saved) => self.on_disk(node, |machine| machine.saved = saved),
            Effect::PersistControls(saved) => {
                self.on_disk(node, |machine| machine.controls = saved)
            }
            Effect::SaveTerms(terms) => {
                self.on_disk(node, |machine| machine.terms = terms);
                self.deliver_after(0, node, Event::TermsSaved { terms, done: true });
            }
            Effect::BackendState(word) => {
                self.in_agent(node, |agent| agent.backend_state = Some(word))
            }
            // These effects need no simulation, because the simulated balancers have no zones and
            // the fleet settings never change.
            Effect::ServedZones(_)
            | Effect::MovePlayers(_)
            | Effect::Publish(OwnReport::Settings(_)) => {}
            Effect::Owners(owners) => {
                let owners = owners
                    .into_iter()
                    .map(|(stream, owner)| (stream, owner.node))
                    .collect();
                self.in_agent(node, |agent| agent.owners = owners);
            }
            Effect::KeepWarm(streams) => self.keep_warm(node, streams),
            Effect::SetPace(pace) => {
                if self.agent(node).is_some_and(|agent| agent.pace != pace) {
                    self.in_agent(node, |agent| agent.pace = pace);
                    self.restart_polling(node);
                }
            }
            Effect::Disconnect { session, .. } => {
                let delay = self.draw("kick", &session, 5, 40);
                let node = node.clone();
                self.after(delay, move |world| {
                    world.close_session(&node, &session, Cause::Kicked)
                });
            }
            Effect::Check(list) => self.check(node, list),
            Effect::ForwardReport { http, report, .. } => {
                let to = self
                    .machines
                    .values()
                    .find(|machine| machine.settings.facts.http == http);
                if let Some(to) = to.map(|machine| machine.settings.id.clone()) {
                    let delay = self.draw("forward", to.as_str(), 2, 20);
                    self.deliver_after(
                        delay,
                        &to,
                        Event::WorkerReport {
                            report,
                            via: Via::Http,
                        },
                    );
                }
            }
            Effect::Answer { ticket, answer } => {
                self.answers.insert(ticket.0, answer);
            }
            // The simulation does not persist availability data.
            Effect::SaveAvailability | Effect::PersistRoster(_) => {}
            Effect::Cloud(ask) => self.ask_cloud(node, ask),
            // The simulated cloud has no lifecycle hooks.
            Effect::AnswerHook(_) => {}
            Effect::RestartServer => self.restart_server(node),
            Effect::Exit => self.stop_agent(node),
            Effect::Pull(orders) => self.set_pulls(node, orders),
            Effect::CheckPulls => self.schedule_reconcile(node),
            // Simulated cameras always respond successfully.
            Effect::ProbeCamera { camera, after } => {
                let delay = millis(after) + self.draw("ask", camera.name.as_str(), 50, 600);
                let stream = camera.name.clone();
                let hash = camera.hash.clone();
                self.deliver_after(
                    delay,
                    node,
                    Event::CamerasProbed(vec![crate::event::ProbeResult {
                        stream,
                        hash,
                        answer: Ok(()),
                    }]),
                );
            }
            Effect::RemovePaths(streams) => self.remove_paths(node, streams),
            // There is nothing to check, because a path that was removed from the simulated
            // MediaMTX never comes back.
            Effect::CheckRemovedPaths => {}
        }
    }

    fn on_disk(&mut self, node: &NodeId, write: impl FnOnce(&mut super::Machine)) {
        if let Some(machine) = self.machines.get_mut(node) {
            write(machine);
        }
    }

    fn in_agent(&mut self, node: &NodeId, change: impl FnOnce(&mut super::machine::Agent)) {
        if let Some(agent) = self.agent_mut(node) {
            change(agent);
        }
    }

    fn keep_warm(&mut self, node: &NodeId, streams: Vec<StreamName>) {
        let wanted: BTreeSet<&StreamName> = streams.iter().collect();
        let before = self
            .agent(node)
            .map(|agent| agent.warm.clone())
            .unwrap_or_default();
        let gone = before.iter().filter(|stream| !wanted.contains(stream));
        let gone: Vec<String> = gone.map(warm_id).collect();
        self.in_agent(node, |agent| agent.warm = streams);

        for session in gone {
            self.close_session(node, &session, Cause::Left);
        }
        self.warm(node);
    }

    /// Opens every stream that the agent wants to keep open without readers, and retries until all
    /// of them are open.
    fn warm(&mut self, node: &NodeId) {
        let (Some(agent), Some(machine)) = (self.agent(node), self.machines.get(node)) else {
            return;
        };
        let is_open = |stream: &&StreamName| machine.server.sessions.contains_key(&warm_id(stream));
        let missing: Vec<StreamName> = agent
            .warm
            .iter()
            .filter(|stream| !is_open(stream))
            .cloned()
            .collect();
        let mut is_complete = true;
        for stream in missing {
            if !self.open_session(node, &warm_id(&stream), &stream, Client::Warm(node.clone())) {
                self.pull_from_owner(node, &stream);
                is_complete = false;
            }
        }

        if !is_complete {
            self.warm_soon(node);
        }
    }

    pub(super) fn warm_soon(&mut self, node: &NodeId) {
        let node = node.clone();
        self.after(WARM_RETRY_DELAY, move |world| world.warm(&node));
    }

    fn check(&mut self, node: &NodeId, list: CheckList) {
        let answers = |rtsp: &str| {
            let at = self
                .machines
                .values()
                .find(|machine| machine.settings.facts.rtsp == rtsp);
            at.is_some_and(|machine| machine.server.is_up(self.now))
        };
        let own = list.own.map(|_| self.machines[node].server.is_up(self.now));
        let peers = list
            .peers
            .into_iter()
            .map(|peer| (peer.node, answers(&peer.rtsp)))
            .collect();
        let silent = list
            .silent
            .into_iter()
            .map(|(node, rtsp)| (node, answers(&rtsp)))
            .collect();
        let delay = self.draw("check", node.as_str(), 2, 60);

        self.deliver_after(delay, node, Event::Checked(Checked { own, peers, silent }));
    }
}

fn warm_id(stream: &StreamName) -> String {
    format!("warm.{stream}")
}
