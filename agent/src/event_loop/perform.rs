//! Effects, each handed to the edge that carries it out.

use std::sync::Arc;

use mtxfleet_leader::cloud::CloudError;
use mtxfleet_leader::election::LeaseAnswer;
use mtxfleet_wire::{FleetEvent, NodeId};

use super::{Edges, EventLoop, lines};
use crate::edge::checks;
use crate::edge::registry::AdmitRequest;
use crate::node::effect::Effect;
use crate::node::event::Event;
use crate::node::sizing::fenced::FencedAnswer;

impl EventLoop {
    /// In order, since what must be on disk first stands first. Gossip of the drain does not wait for that: hundreds of workers report
    /// at a time, which changes nothing else, and is written once for all at the next tick. An agent that is killed before it asks them
    /// again; at worst the record lacks what they counted.
    pub(super) async fn perform(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            if !matches!(effect, Effect::Persist(_) | Effect::PublishDrain(_)) {
                self.save().await;
            }
            self.perform_one(effect).await;
        }
    }

    pub(super) async fn save(&mut self) {
        if let Some(saved) = self.unsaved.take()
            && let Err(error) = self.edges.state_file.save(saved).await
        {
            tracing::error!(%error, "the drain's state is not on disk; free space in node.state_dir");
        }
    }

    async fn perform_one(&mut self, effect: Effect) {
        let edges = &mut self.edges;
        match effect {
            Effect::PublishFacts(facts) => complain(edges.gossip.set_facts(&facts).await),
            Effect::PublishLoad(load) => complain(edges.gossip.set_load(&load).await),
            Effect::PublishStreams(streams) => {
                edges.gossip.set_streams(&streams).await;
            }
            // Workers wait for it at every agent.
            Effect::PublishDrain(drain) => {
                complain(edges.gossip.set_drain(drain.as_ref()).await);
                edges.gossip.tell().await;
            }
            Effect::PublishMoves(moves) => {
                complain(edges.gossip.set_moves(moves.as_ref()).await);
                edges.gossip.tell().await;
            }
            Effect::PersistControls(saved) => {
                if let Err(error) = edges.controls_file.save(Some(saved)).await {
                    tracing::error!(%error, "pauses and protection are not on disk; free space in node.state_dir");
                }
            }
            Effect::PublishPlan(plan) => complain(edges.gossip.set_plan(Some(&plan)).await),
            Effect::PassPlanOn(plan) => complain(edges.gossip.set_plan(plan.as_deref()).await),
            Effect::PublishDecisions(report) => complain(edges.gossip.set_decisions(&report).await),
            Effect::PublishControls(controls) => complain(edges.gossip.set_controls(&controls).await),
            // Whoever has older ones asks for these at once.
            Effect::PublishSettings(settings) => {
                complain(edges.gossip.set_settings(&settings).await);
                edges.gossip.tell().await;
            }
            Effect::Project(projection) => {
                edges.registry.as_ref().inspect(|registry| registry.project(*projection));
            }
            Effect::Announce(event) => announce(edges, self.node.id(), &event),
            Effect::Echo(event) => edges.feed.publish(&event),
            Effect::Admit { drain, node, role, serving, minimum, plan } => {
                let request = AdmitRequest { drain, node, role, serving, minimum, plan };
                edges.registry.as_ref().inspect(|registry| registry.admit(request));
            }
            Effect::ReleaseAdmission { node } => {
                edges.registry.as_ref().inspect(|registry| registry.release(node));
            }
            Effect::Persist(saved) => self.unsaved = Some(saved),
            Effect::Lease(order) => match &edges.registry {
                Some(registry) => registry.lease(order),
                None => {
                    let answer = LeaseAnswer::Unreachable("no registry is configured".to_owned());
                    self.happened.push_back(Event::LeaseAnswered { role: order.role, number: order.number, answer });
                }
            },
            Effect::WriteFenced(writes) => match &edges.registry {
                Some(registry) => registry.write_fenced(writes),
                None => {
                    let answer = FencedAnswer::Unreachable("no registry is configured".to_owned());
                    self.happened.push_back(Event::FencedWritten { number: writes.number, answer });
                }
            },
            Effect::Cloud(ask) => match &edges.cloud {
                Some(cloud) => cloud.ask(ask),
                None => {
                    let answer = Err(CloudError::Failed("no cloud is configured".to_owned()));
                    self.happened.push_back(Event::CloudAnswered { number: ask.number, answer });
                }
            },
            Effect::AnswerHook(ask) => {
                edges.cloud.as_ref().inspect(|cloud| cloud.answer_hook(ask));
            }
            Effect::SaveTerms(terms) => {
                let saved = edges.terms_file.save(Some(terms)).await;
                if let Err(error) = &saved {
                    tracing::error!(%error, "the terms are not on disk; free space in node.state_dir");
                }
                self.happened.push_back(Event::TermsSaved { terms, done: saved.is_ok() });
            }
            Effect::PublishTerms(terms) => complain(edges.gossip.set_terms(&terms).await),
            Effect::BalancerWord(word) => {
                edges.agent_check.set_word(word);
                edges.cloud.as_ref().inspect(|cloud| cloud.set_word(word));
            }
            Effect::ServedZones(zones) => edges.agent_check.set_served(zones),
            Effect::Owners(owners) => {
                edges.resolver.as_ref().inspect(|resolver| resolver.set_owners(owners));
            }
            Effect::KeepWarm(streams) => edges.warmer.set(streams),
            Effect::LetGo(streams) => edges.removed_paths.set(streams),
            Effect::CheckLetGo => edges.removed_paths.check(),
            Effect::Pull(orders) => {
                edges.pulls.as_ref().inspect(|pulls| pulls.order(orders));
            }
            Effect::CheckPulls => {
                edges.pulls.as_ref().inspect(|pulls| pulls.check());
            }
            Effect::AskCamera { camera, after } => {
                edges.pulls.as_ref().inspect(|pulls| pulls.ask(camera, after));
            }
            Effect::PublishCameras(cameras) => complain(edges.gossip.set_cameras(&cameras).await),
            Effect::Disconnect { protocol, session, publishes } => {
                let mediamtx = Arc::clone(&edges.mediamtx);
                tokio::spawn(async move {
                    let done = match publishes {
                        Some(stream) => mediamtx.disconnect_publisher(&stream, protocol, &session).await,
                        None => mediamtx.disconnect(protocol, &session).await,
                    };
                    if let Err(error) = done {
                        tracing::warn!(%error, session, "not disconnected; it is asked again");
                    }
                });
            }
            Effect::Check(list) => {
                let (client, checked) = (edges.forwarder.client.clone(), edges.checked.clone());
                tokio::spawn(async move {
                    let seen = checks::check(list, &client).await;
                    let _ = checked.send(seen).await;
                });
            }
            Effect::RestartServer => {
                tokio::spawn(checks::restart_server(edges.restart_command.clone()));
            }
            Effect::KeepAvailability => edges.availability.save(self.node.availability_record()),
            Effect::ForwardReport { http, knows_agents, report } => {
                edges.forwarder.forward(http, knows_agents, report);
            }
            Effect::Answer { ticket, answer } => {
                if let Some(waiting) = self.answers.remove(&ticket) {
                    // Who asked may have gone.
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

fn announce(edges: &Edges, own: &NodeId, event: &FleetEvent) {
    if let Some(line) = lines::line(&event.node, own, &event.what) {
        tracing::info!(node = %event.node, event = event.what.name(), "{line}");
    }
    edges.feed.publish(event);
    edges.registry.as_ref().inspect(|registry| registry.announce(event));
    edges.webhooks.send(event);
}

fn complain<E: std::fmt::Display>(result: Result<(), E>) {
    if let Err(error) = result {
        tracing::warn!(%error, "not gossiped: the others keep what they heard last");
    }
}
