//! Starts the components that communicate with the rest of the fleet: gossip, Redis, the cloud
//! driver, the resolver and the load balancer checks.

use std::convert::identity;
use std::sync::Arc;

use mtxfleet_agent_check::{AgentCheck, AgentCheckSettings};
use mtxfleet_cloud::CloudHandle;
use mtxfleet_config::{Access, InventorySource};
use mtxfleet_leader::OwnReport;
use mtxfleet_node::problems::kinds;
use mtxfleet_state_dir::state_file;
use mtxfleet_wire::{Role, SettingsReport};
use tokio::sync::mpsc;

use super::settings::facts;
use super::wiring::Wiring;
use crate::adapter::diagnostics::{self, Diagnostics};
use crate::adapter::stable_names::{self, NameMonitor};
use crate::adapter::{address_holder, collectors, relay_process};
use crate::event_loop::adapters::Fleet;

impl Fleet {
    pub(super) async fn start(
        wiring: &mut Wiring,
        settings: SettingsReport,
        known_nodes: impl Iterator<Item = String>,
    ) -> anyhow::Result<Self> {
        let config = Arc::clone(&wiring.config);
        let node = &config.node;
        let cluster = &config.cluster;
        let generation = state_file::next_generation(&wiring.state, wiring.started);
        let mut gossip = config.gossip.clone();
        gossip.seeds.extend(known_nodes);
        let (gossip, peers) = gossip
            .start(
                cluster.name.clone(),
                node.id.clone(),
                cluster.keys(),
                generation,
            )
            .await?;
        if let Some(floating) = config.http.floating_listen {
            address_holder::follow(floating, gossip.found_seeds().clone())?;
        }

        let facts = facts(&config, &wiring.path, gossip.advertised(), wiring.started);
        // Publish the settings report first, so that a peer that receives the node's facts already
        // has it.
        gossip.set(OwnReport::Settings(settings)).await?;
        gossip
            .set(OwnReport::Facts(Box::new(facts.clone())))
            .await?;

        let has_cameras = config
            .cameras
            .as_ref()
            .is_some_and(|cameras| cameras.inventory == InventorySource::Redis);
        let (registry, registry_events) =
            config.registry.start(&cluster.name, has_cameras)?.unzip();
        if let Some(registry) = &registry {
            wiring
                .metrics
                .register_collector(registry.stats().collector());
            wiring
                .finders
                .push(registry.stats().finder(node.id.clone()));
        }

        let mut cloud = None;
        let mut balancers = Vec::new();
        if let Some(settings) = &config.cloud {
            let (started, answers) =
                CloudHandle::new(&settings.driver, &cluster.name, node.role, wiring.clock)?;
            wiring
                .metrics
                .register_collector(started.stats().collector());
            wiring.add_event_source(answers, identity);
            balancers.extend(started.load_balancer());
            cloud = Some(started);
        }

        let mut resolver = None;
        if node.role == Role::Distribution {
            let started = config.resolver.start(
                node.id.clone(),
                facts.rtsp.clone(),
                cluster.key.fleet_credentials(),
            );
            let started = started.await?.with_relay(relay_process::settings(&config));
            let started = Arc::clone(resolver.insert(Arc::new(started)));
            let shared_resolver = Arc::clone(&started);
            let id = node.id.clone();
            let problem = move || {
                shared_resolver
                    .relay_failure()
                    .map(|why| kinds::RELAY_UNAVAILABLE.found(&id, why))
            };

            wiring
                .finders
                .push(Box::new(move || problem().into_iter().collect()));
            wiring.apply(move |config| {
                // Require credentials for the relay only if the fleet requires authentication.
                // Otherwise a hand-written `mediamtx.yml` may have a source without credentials.
                let is_open = |access: &Access| {
                    Access::allow_all()
                        .users
                        .iter()
                        .all(|user| access.users.contains(user))
                };
                let keys = config
                    .cluster
                    .accepted_keys()
                    .filter(|_| !config.access.as_ref().is_none_or(is_open));

                started.require_credentials(keys.map(|key| key.fleet_credentials()));
                started.relay(config.distribution.relayed());
            });
        }

        let (file, ready_reported) = wiring.file("balancers.json")?;
        let (polls_in, polls) = mpsc::channel(64);
        let check = AgentCheckSettings {
            listen: config.balancer.agent_check,
            ready_reported: ready_reported.unwrap_or_default(),
        };
        let agent_check = Arc::new(AgentCheck::start(check, polls_in).await?);
        agent_check.persist_to(file);
        collectors::register(&wiring.metrics, &gossip, resolver.as_ref(), &agent_check);

        let wanted = wiring.watch(|config| {
            (
                config.balancer.names.clone(),
                config.balancer.addresses.clone(),
            )
        });
        let names = NameMonitor::follow(
            wanted,
            gossip.advertised().ip(),
            stable_names::system_resolver,
        )
        .with_pages(agent_check.player_page());

        wiring.metrics.register_collector(names.collector());
        balancers.push(agent_check);
        Ok(Self {
            facts,
            gossip,
            peers,
            registry,
            registry_events,
            cloud,
            resolver,
            balancers,
            polls,
            names,
        })
    }

    /// Starts diagnostics. Call this last, because it takes the problem finders that all other
    /// components registered.
    pub(super) fn diagnostics(&self, wiring: &mut Wiring) -> Diagnostics {
        let config = &wiring.config;
        let advertised = self.gossip.advertised();
        let finders = std::mem::take(&mut wiring.finders);
        let node = config.node.id.clone();
        let advertise = config.gossip.advertise.clone();
        let mixed = config.mixed_families(Some(advertised.ip())).into_iter();
        Diagnostics::watch(
            node,
            self.gossip.counters(),
            advertise,
            advertised,
            mixed,
            finders,
            diagnostics::lookup,
        )
    }
}
