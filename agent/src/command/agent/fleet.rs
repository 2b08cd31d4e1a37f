//! The parts that face the rest of the fleet: gossip, Redis, the cloud, the resolver, load balancers.

use std::sync::Arc;

use mtxfleet_wire::{NodeFacts, Role, SettingsReport};
use tokio::sync::mpsc;

use super::settings::facts;
use super::wiring::Wiring;
use crate::config::InventorySource;
use crate::edge::cloud::CloudHandle;
use crate::edge::diagnostics::{self, Diagnostics};
use crate::edge::gossip::Gossip;
use crate::edge::load_balancer::{AgentCheck, AgentCheckSettings, Poll};
use crate::edge::names::{self, Names};
use crate::edge::registry::{RegistryEvent, RegistryHandle};
use crate::edge::resolver::Resolver;
use crate::edge::{collectors, state_file};
use crate::node::event::{Event, Peer};

pub(super) struct Fleet {
    pub facts: NodeFacts,
    pub gossip: Gossip,
    pub peers: mpsc::Receiver<Vec<Peer>>,
    pub registry: Option<RegistryHandle>,
    pub registry_events: Option<mpsc::Receiver<RegistryEvent>>,
    pub cloud: Option<CloudHandle>,
    pub cloud_answers: Option<mpsc::Receiver<Event>>,
    pub resolver: Option<Arc<Resolver>>,
    pub agent_check: Arc<AgentCheck>,
    pub polls: mpsc::Receiver<Poll>,
    pub names: Names,
}

impl Fleet {
    pub(super) async fn start(wiring: &mut Wiring, settings: &SettingsReport) -> anyhow::Result<Self> {
        let config = Arc::clone(&wiring.config);
        let (node, cluster) = (&config.node, &config.cluster);
        let generation = state_file::next_generation(&wiring.state, wiring.started);
        let (gossip, peers) =
            config.gossip.start(cluster.name.clone(), node.id.clone(), cluster.keys(), generation).await?;
        let facts = facts(&config, &wiring.path, gossip.advertised(), wiring.started);
        // Whoever hears the facts knows that, too.
        gossip.set_settings(settings).await?;
        gossip.set_facts(&facts).await?;

        let has_cameras = config.cameras.as_ref().is_some_and(|cameras| cameras.inventory == InventorySource::Redis);
        let (registry, registry_events) = config.registry.start(&cluster.name, has_cameras)?.unzip();
        if let Some(registry) = &registry {
            wiring.metrics.register_collector(registry.stats().collector());
            wiring.finders.push(registry.stats().finder(node.id.clone()));
        }

        let cloud =
            config.cloud.as_ref().map(|cloud| CloudHandle::new(&cloud.driver, &cluster.name, node.role, wiring.clock));
        let (cloud, cloud_answers) = cloud.transpose()?.unzip();
        if let Some(cloud) = &cloud {
            wiring.metrics.register_collector(cloud.stats().collector());
        }

        let mut resolver = None;
        if node.role == Role::Distribution {
            let started = config.resolver.start(node.id.clone(), facts.rtsp.clone(), cluster.key.fleet_credentials());
            let started = Arc::clone(resolver.insert(Arc::new(started.await?)));
            wiring.apply(move |config| started.relay(config.distribution.relayed()));
        }

        let ((file, ready_heard), (polls_in, polls)) = (wiring.file("balancers.json")?, mpsc::channel(64));
        let check =
            AgentCheckSettings { listen: config.balancer.agent_check, ready_heard: ready_heard.unwrap_or_default() };
        let agent_check = Arc::new(AgentCheck::start(check, polls_in).await?);
        agent_check.keep_in(file);
        collectors::register(&wiring.metrics, &gossip, resolver.as_ref(), &agent_check);

        let wanted = wiring.watch(|config| (config.balancer.names.clone(), config.balancer.addresses.clone()));
        let names =
            Names::follow(wanted, gossip.advertised().ip(), names::system_resolver).with_pages(agent_check.shown());
        wiring.metrics.register_collector(names.collector());
        Ok(Self {
            facts,
            gossip,
            peers,
            registry,
            registry_events,
            cloud,
            cloud_answers,
            resolver,
            agent_check,
            polls,
            names,
        })
    }

    /// Last of all: it takes every part's finder.
    pub(super) fn diagnostics(&self, wiring: &mut Wiring) -> Diagnostics {
        let (config, told, finders) = (&wiring.config, self.gossip.advertised(), std::mem::take(&mut wiring.finders));
        let (node, advertise) = (config.node.id.clone(), config.gossip.advertise.clone());
        let mixed = config.mixed_families(Some(told.ip())).into_iter();
        Diagnostics::watch(node, self.gossip.counters(), advertise, told, mixed, finders, diagnostics::look_up)
    }
}
