//! Performs the node's effects by passing each one to the adapter that is responsible for it.

use std::sync::Arc;

use mtxfleet_leader::OwnReport;
use mtxfleet_leader::cloud::CloudError;
use mtxfleet_leader::election::LeaseResponse;
use mtxfleet_leader::term_check::FencedResponse;
use mtxfleet_mediamtx::checks;
use mtxfleet_node::effect::Effect;
use mtxfleet_node::event::Event;
use mtxfleet_registry::AdmitRequest;
use mtxfleet_wire::{FleetEvent, NodeId};

use super::{Adapters, EventLoop, log_lines};

impl EventLoop {
    /// Performs the effects in order. The node puts the effects that save state first, so that
    /// state reaches the disk before anything acts on it.
    ///
    /// The drain's progress is the exception, and is gossiped before it is saved. Hundreds of
    /// workers may report together, so their reports are saved in one write at the next tick. If
    /// the agent is killed before that write, it asks the workers to report again after it
    /// restarts. At worst, the drain record lacks their counters.
    pub(super) async fn perform(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            if !matches!(
                effect,
                Effect::Persist(_) | Effect::Publish(OwnReport::Drain(_))
            ) {
                self.save().await;
            }
            self.perform_one(effect).await;
        }
    }

    pub(super) async fn save(&mut self) {
        if let Some(saved) = self.unsaved.take()
            && let Err(error) = self.adapters.files.drain.save(saved).await
        {
            tracing::error!(%error, "cannot save the drain state; check the free space in node.state_dir");
        }
    }

    async fn perform_one(&mut self, effect: Effect) {
        let Adapters {
            fleet,
            server,
            api,
            files,
            ..
        } = &mut self.adapters;
        match effect {
            Effect::Publish(report) => {
                // Gossip these immediately. Workers learn of a drain from any agent, and peers with
                // older settings need to fetch the new ones.
                let is_urgent = matches!(
                    report,
                    OwnReport::Drain(_) | OwnReport::Moves(_) | OwnReport::Settings(_)
                );
                if let Err(error) = fleet.gossip.set(report).await {
                    tracing::warn!(%error, "cannot send this node's status to the other nodes, so they keep its \
                         previous status");
                }
                if is_urgent {
                    fleet.gossip.push().await;
                }
            }
            Effect::PersistControls(saved) => {
                if let Err(error) = files.controls.save(Some(saved)).await {
                    tracing::error!(%error, "cannot save the autoscaling state that `mtxfleet pause` or `mtxfleet \
                         protect` has set; check the free space in node.state_dir");
                }
            }
            Effect::PersistRoster(saved) => {
                if let Err(error) = files.roster.save(Some(saved)).await {
                    tracing::error!(%error, "cannot save the list of machines; check the free space in node.state_dir");
                }
            }
            Effect::Project(projection) => {
                fleet
                    .registry
                    .as_ref()
                    .inspect(|registry| registry.project(*projection));
            }
            Effect::Announce(event) => announce(&self.adapters, self.node.id(), &event),
            Effect::Echo(event) => api.feed.publish(&event),
            Effect::Admit {
                drain,
                node,
                role,
                serving,
                minimum,
                plan,
            } => {
                let request = AdmitRequest {
                    drain,
                    node,
                    role,
                    serving,
                    minimum,
                    plan,
                };
                fleet
                    .registry
                    .as_ref()
                    .inspect(|registry| registry.admit(request));
            }
            Effect::ReleaseAdmission { node } => {
                fleet
                    .registry
                    .as_ref()
                    .inspect(|registry| registry.release(node));
            }
            Effect::Persist(saved) => self.unsaved = Some(saved),
            Effect::Lease(order) => match &fleet.registry {
                Some(registry) => registry.lease(order),
                None => {
                    let answer = LeaseResponse::Unreachable("no registry is configured".to_owned());
                    self.follow_up_events.push_back(Event::LeaseAnswered {
                        role: order.role,
                        number: order.number,
                        answer,
                    });
                }
            },
            Effect::WriteFenced(writes) => match &fleet.registry {
                Some(registry) => registry.write_fenced(writes),
                None => {
                    let answer =
                        FencedResponse::Unreachable("no registry is configured".to_owned());
                    self.follow_up_events.push_back(Event::FencedWritten {
                        number: writes.number,
                        answer,
                    });
                }
            },
            Effect::Cloud(ask) => match &fleet.cloud {
                Some(cloud) => cloud.ask(ask),
                None => {
                    let answer = Err(CloudError::Failed("no cloud is configured".to_owned()));
                    self.follow_up_events.push_back(Event::CloudAnswered {
                        number: ask.number,
                        answer,
                    });
                }
            },
            Effect::AnswerHook(ask) => {
                fleet.cloud.as_ref().inspect(|cloud| cloud.answer_hook(ask));
            }
            Effect::SaveTerms(terms) => {
                let saved = files.terms.save(Some(terms)).await;
                if let Err(error) = &saved {
                    tracing::error!(%error, "cannot save the state of the orchestrator election; check the free \
                         space in node.state_dir");
                }
                self.follow_up_events.push_back(Event::TermsSaved {
                    terms,
                    done: saved.is_ok(),
                });
            }
            Effect::BackendState(word) => fleet
                .balancers
                .iter()
                .for_each(|balancer| balancer.set_state(word)),
            Effect::MovePlayers(players) => fleet
                .balancers
                .iter()
                .for_each(|balancer| balancer.move_players(players.clone())),
            Effect::ServedZones(zones) => fleet
                .balancers
                .iter()
                .for_each(|balancer| balancer.set_served(zones.clone())),
            Effect::Owners(owners) => {
                fleet
                    .resolver
                    .as_ref()
                    .inspect(|resolver| resolver.set_owners(owners));
            }
            Effect::KeepWarm(streams) => server.warmer.set(streams),
            Effect::RemovePaths(streams) => server.removed_paths.set(streams),
            Effect::CheckRemovedPaths => server.removed_paths.check(),
            Effect::Pull(orders) => {
                server
                    .pulls
                    .as_ref()
                    .inspect(|pulls| pulls.set_desired(orders));
            }
            Effect::CheckPulls => {
                server.pulls.as_ref().inspect(|pulls| pulls.check());
            }
            Effect::ProbeCamera { camera, after } => {
                server
                    .pulls
                    .as_ref()
                    .inspect(|pulls| pulls.probe(camera, after));
            }
            Effect::Disconnect {
                protocol,
                session,
                publishes,
            } => {
                let mediamtx = Arc::clone(&server.mediamtx);
                tokio::spawn(async move {
                    let done = match publishes {
                        Some(stream) => {
                            mediamtx
                                .disconnect_publisher(&stream, protocol, &session)
                                .await
                        }
                        None => mediamtx.disconnect(protocol, &session).await,
                    };
                    if let Err(error) = done {
                        tracing::warn!(%error, session, "cannot disconnect a session; retrying");
                    }
                });
            }
            Effect::Check(list) => {
                let client = api.forwarder.client.clone();
                let checked = server.checked.clone();
                tokio::spawn(async move {
                    let seen = checks::check(list, &client).await;
                    let _ = checked.send(seen).await;
                });
            }
            Effect::RestartServer => {
                tokio::spawn(checks::restart_server(server.restart_command.clone()));
            }
            Effect::SaveAvailability => files.availability.save(self.node.availability_record()),
            Effect::ForwardReport {
                http,
                knows_agents,
                report,
            } => {
                api.forwarder.forward(http, knows_agents, report);
            }
            Effect::Answer { ticket, answer } => {
                if let Some(waiting) = self.answers.remove(&ticket) {
                    // The client may have disconnected.
                    let _ = waiting.send(answer);
                }
            }
            Effect::SetPace(pace) => {
                self.pace.send_replace(pace);
            }
            Effect::Exit => self.exit = true,
        }
    }
}

fn announce(Adapters { fleet, api, .. }: &Adapters, own: &NodeId, event: &FleetEvent) {
    if let Some(line) = log_lines::line(&event.node, own, &event.what) {
        tracing::info!(node = %event.node, event = event.what.name(), "{line}");
    }
    api.feed.publish(event);
    fleet
        .registry
        .as_ref()
        .inspect(|registry| registry.announce(event));
    api.webhooks.send(event);
}
