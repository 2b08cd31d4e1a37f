//! `mtxfleet agent`: builds every edge from the configuration, and runs the event loop over them.

mod settings;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use anyhow::Context as _;
use mtxfleet_tls::Identity;
use mtxfleet_wire::{Role, Terms, with_causes};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};

use self::settings::{certificate_files, facts, node_settings};
use super::process::{LogLevel, log_by, stop_signal};
use super::reloading::{Reloading, machine_of, told};
use super::{doors, tokens};
use crate::config::{Config, ConfigErrors, Inventory, InventorySource};
use crate::edge::archive::Archive;
use crate::edge::availability_file::AvailabilityFile;
use crate::edge::clock::Clock;
use crate::edge::cloud::{self, CloudHandle};
use crate::edge::forwarder::Forwarder;
use crate::edge::http::fleet_settings::Desk;
use crate::edge::http::{EventFeed, HttpServer, HttpSettings, Metrics, PlaybackSettings, Snapshot};
use crate::edge::load_balancer::settings::Balancer;
use crate::edge::load_balancer::{AgentCheck, AgentCheckSettings};
use crate::edge::mediamtx::{AllAtOnce, LetGo, Pulls, look_at_server};
use crate::edge::names::Names;
use crate::edge::registry::RegistryHandle;
use crate::edge::server_file::Keeper;
use crate::edge::settings as fleet_settings;
use crate::edge::settings::disk::Saved;
use crate::edge::state_dir::{StateDir, Writer};
use crate::edge::state_file::{self, StateFile};
use crate::edge::surroundings::{Finder, Surroundings};
use crate::edge::system::MachineSampler;
use crate::edge::systemd::Systemd;
use crate::edge::webhook::Webhooks;
use crate::edge::{certificates, collectors, inventory, learning, losses, names, strangers, surroundings, tls};
use crate::event_loop::{Edges, EventLoop, Inbox};
use crate::node::effect::{Pace, PullOrders};
use crate::node::sizing::controls::SavedControls;
use crate::node::{Node, Now};

#[derive(Debug, clap::Args)]
pub struct Agent {
    /// The configuration, a TOML file.
    #[arg(long, default_value = "/etc/mtxfleet/agent.toml")]
    config: PathBuf,
}

impl Agent {
    pub async fn run(self) -> anyhow::Result<()> {
        super::account::become_owner_of(&self.config)?;
        let config = Config::load(&self.config)?;
        let log = log_by(&config);
        for warning in config.warnings() {
            tracing::warn!("{warning}");
        }
        tls::install_crypto();
        // From here on it ends no process.
        let hangup = signal(SignalKind::hangup())?;
        let asked = on_this_machine(config, &self.config);
        let config = match Systemd::of_environment() {
            Some(systemd) => systemd.while_waiting(asked).await?,
            None => asked.await?,
        };
        run(config, self.config, log, hangup).await
    }
}

/// The same configuration with what the cloud says of this machine, where the file at `path` leaves that to the cloud.
async fn on_this_machine(config: Config, path: &Path) -> anyhow::Result<Config> {
    let Some(cloud) = &config.cloud else { return Ok(config) };
    match cloud::this_machine(&cloud.driver, &config.cluster.name, config.node.role).await? {
        Some(machine) => Ok(Config::load_on(path, Some(machine))?),
        None => Ok(config),
    }
}

async fn run(config: Config, path: PathBuf, log: LogLevel, hangup: Signal) -> anyhow::Result<()> {
    let clock = Clock::start();
    let started = Clock::wall();
    let node_id = config.node.id.clone();
    let metrics = Arc::new(Metrics::default());
    let feed = EventFeed::default();

    let writer = Writer { node: node_id.clone(), instance: config.node.instance.clone() };
    let state_dir = StateDir::open(&config.node.state_dir, writer)?;
    let state_file = StateFile::open(&state_dir, "drain.json")?;
    let terms_file = StateFile::open(&state_dir, "terms.json")?;
    let controls_file = StateFile::open(&state_dir, "controls.json")?;
    let paths_file = StateFile::open(&state_dir, "paths.json")?;
    let balancers_file = StateFile::open(&state_dir, "balancers.json")?;
    let settings_file = StateFile::<Saved>::open(&state_dir, fleet_settings::disk::FILE)?;
    let generation = state_file::next_generation(&state_dir, started);
    let (gossip, peers) =
        config.gossip.start(config.cluster.name.clone(), node_id.clone(), config.cluster.keys(), generation).await?;
    let facts = facts(&config, &path, gossip.advertised(), started);
    let saved_settings = loaded(&settings_file).and_then(|saved| saved.if_of(&config.cluster)).unwrap_or_default();
    let (fleets_now, fleets) = watch::channel(saved_settings.text().map(Arc::from));
    // Whoever hears the facts knows that, too.
    gossip.set_settings(&fleet_settings::report(&saved_settings, &config.cluster)).await?;
    gossip.set_facts(&facts).await?;
    let source = config.cameras.as_ref().map(|cameras| &cameras.inventory);
    let has_cameras = source == Some(&InventorySource::Redis);
    let (registry, registry_events) = config.registry.start(&config.cluster.name, has_cameras)?.unzip();
    let driver = config.cloud.as_ref().map(|cloud| &cloud.driver);
    let cloud = driver.map(|driver| CloudHandle::new(driver, &config.cluster.name, config.node.role, clock));
    let (cloud, cloud_answers) = cloud.transpose()?.unzip();
    if let Some(cloud) = &cloud {
        metrics.register_collector(cloud.stats().collector());
    }
    let (mediamtx, warmer) = config.mediamtx.start(&node_id, &config.cluster.key.fleet_credentials())?;
    let paths_gone = loaded(&paths_file).unwrap_or_default();
    let let_go = LetGo::start(Arc::clone(&mediamtx), paths_file, paths_gone);
    let rendered = &config.mediamtx.rendered;
    let by_file = rendered.file.clone().map(|file| AllAtOnce::new(file, rendered.program.clone()));
    // The fleet's settings may name cameras later.
    let pulls_here = config.node.role == Role::Ingestion;
    let (pulls, pull_events) = pulls_here.then(|| Pulls::start(Arc::clone(&mediamtx), by_file)).unzip();
    if source.is_none() {
        pulls.iter().for_each(|pulls| pulls.order(PullOrders::default()));
    }
    tokens::write_down(&path, &config);
    let (config_now, configs) = watch::channel(Arc::new(config.clone()));
    if let Some(file) = config.mediamtx.rendered.file.clone() {
        let (pulls, mediamtx) = (pulls.as_ref().map(Pulls::orders), Arc::clone(&mediamtx));
        tokio::spawn(Keeper::new(file, configs, mediamtx, pulls, clock).run());
    }
    let inventory = match source {
        Some(InventorySource::File(file)) => Some(inventory::watch_file(file.clone(), config.cluster.key)),
        Some(InventorySource::Fleet) | None if pulls_here => {
            Some(inventory::of_settings(fleets.clone(), config.cluster.key))
        }
        Some(InventorySource::Redis | InventorySource::Fleet) | None => None,
    };
    let resolver = match config.node.role {
        Role::Distribution => {
            let (own, fleet) = (facts.rtsp.clone(), config.cluster.key.fleet_credentials());
            let resolver = config.resolver.start(node_id.clone(), own, fleet, config.distribution);
            Some(Arc::new(resolver.await?))
        }
        Role::Ingestion => None,
    };
    let (polls_in, polls) = mpsc::channel(64);
    let ready_heard = loaded(&balancers_file).unwrap_or_default();
    let check = AgentCheckSettings { listen: config.balancer.agent_check, ready_heard };
    let agent_check = Arc::new(AgentCheck::start(check, polls_in).await?);
    agent_check.keep_in(balancers_file);

    let (snapshot, snapshots) =
        watch::channel(Arc::new(Snapshot::starting(config.cluster.name.as_str(), &node_id, started)));
    if let Some(systemd) = Systemd::of_environment() {
        tokio::spawn(systemd.follow(snapshots.clone()));
    }
    let (requests, http) = mpsc::channel(64);
    let (reload, reload_orders) = mpsc::channel(4);
    let answering = doors::doorman(&config)?;
    let doorman_servers = doors::serve(&config, &answering).await?;
    if doorman_servers.iter().any(|server| !server.has_company) {
        tracing::warn!(
            "nobody else answers MediaMTX on this machine, which lets nobody new in while this process is away; run \
             `mtxfleet doorman` beside the agent"
        );
    }
    metrics.register_collector(answering.collector());
    let availability = AvailabilityFile::new(&state_dir);
    let (history_now, history) = watch::channel(Arc::default());
    let (changes_in, changes) = mpsc::channel(8);
    let (own_now, own_keys) = watch::channel(config.own.keys.clone());
    let settings_desk = Desk {
        history: history.clone(),
        changes: changes_in,
        own: own_keys,
        key: config.cluster.key,
        mediamtx: Arc::clone(&mediamtx),
        doorman: Arc::clone(&answering),
    };
    let recordings_fetched = Arc::<AtomicU32>::default();
    let recordings = config.mediamtx.recording_dir.clone().filter(|_| config.node.role == Role::Ingestion);
    let signer = || cloud::role_of_machine(driver, &config.cluster.name, config.node.role);
    let archive = config.archive.as_ref().map(|archive| Archive::new(archive, signer()?)).transpose()?;
    let min_free = config.mediamtx.min_disk_free;
    let (pace, paces) = watch::channel(Pace::Calm);
    let uploads = archive
        .as_ref()
        .zip(recordings.clone())
        .map(|(archive, folder)| archive.follow(folder, Arc::clone(&mediamtx), min_free, clock, paces.clone()));
    let colleague = doors::colleague(&config);
    let client = colleague.client().build()?;
    let http_settings = HttpSettings {
        listen: config.http.listen,
        identity: Identity::of(&config.cluster.key.agent_seed()),
        tls: config.http.tls.clone(),
        keys: doors::keys(&config, Some(Arc::clone(&answering))),
        playback: PlaybackSettings {
            server: (config.node.role == Role::Ingestion).then(|| config.mediamtx.playback.clone()),
            folder: recordings,
            archive,
            credentials: config.cluster.key.fleet_credentials(),
            colleague: colleague.clone(),
            fetched: Arc::clone(&recordings_fetched),
        },
        workers: registry.as_ref().map(RegistryHandle::worker_records),
        record: availability.path.clone(),
        reloads: reload.clone(),
        settings: settings_desk,
    };
    let listen = http_settings.listen;
    let server = HttpServer::start(http_settings, snapshots, requests, feed.clone(), Arc::clone(&metrics)).await;
    let server =
        server.with_context(|| format!("cannot serve HTTP on {listen}; choose another address in http.listen"))?;
    let webhooks = Webhooks::start(config.webhooks.clone())?;

    collectors::register(&metrics, &gossip, resolver.as_ref(), &agent_check);
    if let Some(registry) = &registry {
        metrics.register_collector(registry.stats().collector());
    }
    let redis = registry.as_ref().map(|registry| registry.stats().finder(node_id.clone()));
    metrics.register_collector(webhooks.collector());

    let saved = loaded(&state_file);
    let terms = loaded(&terms_file).unwrap_or_default();
    let controls = loaded(&controls_file).unwrap_or_default();
    let now = Now { mono: clock.mono(), wall: started };
    let (node, first) = Node::start(node_settings(&config, facts.clone(), terms, controls), saved, now);
    let node = node.with_availability(availability.load(), now);
    let (checked_in, checked) = mpsc::channel(8);
    let (looks_in, looks) = mpsc::channel(1);
    tokio::spawn(look_at_server(
        Arc::clone(&mediamtx),
        clock,
        config.mediamtx.sample_every,
        config.orchestrator.enabled || facts.role == Role::Ingestion,
        paces,
        looks_in,
    ));

    let (reloads_in, reloads) = mpsc::channel(1);
    let (refused, refusals) = watch::channel(told(&node_id, &config.own.differing, &[]));
    let logins = answering.finder(node_id.clone());
    let without_login =
        strangers::watch(node_id.clone(), Arc::clone(&mediamtx), Arc::clone(&answering), snapshot.subscribe());
    let (checked_path, checked_on, checked_key) = (path.clone(), machine_of(&config), config.cluster.key);
    let keeper = fleet_settings::Keeper {
        cluster: config.cluster.clone(),
        file: settings_file,
        saved: saved_settings,
        first: path.with_file_name(fleet_settings::disk::FIRST),
        check: Arc::new(move |text| {
            let read = Config::load_over(&checked_path, checked_on.clone(), Some(text));
            let mut errors: Vec<String> = read.err().iter().flat_map(ConfigErrors::lines).collect();
            match Inventory::of_settings(text, &checked_key) {
                Ok(inventory) => errors.extend(inventory.problems.lines()),
                Err(wrong) => errors.extend(wrong.lines()),
            }
            errors
        }),
        text: fleets_now,
        history: history_now,
        reloads: reload,
        node: reloads_in.clone(),
        snapshots: snapshot.subscribe(),
        client: client.clone(),
        colleague: colleague.clone(),
        refused: None,
    };
    tokio::spawn(keeper.run(changes));
    let reloading = Reloading {
        path,
        running: config.clone(),
        log,
        auth: Arc::clone(&server.auth),
        doorman: answering,
        fleets,
        config: config_now,
        own: own_now,
        refused,
        settings: Box::new(move |config| {
            node_settings(config, facts.clone(), Terms::default(), SavedControls::default())
        }),
        node: reloads_in,
    };
    tokio::spawn(reloading.run(hangup, reload_orders));
    let losses = losses::watch(server.workers.clone(), snapshot.subscribe());
    let certificates = certificates::watch(node_id.clone(), certificate_files(&config));
    let mut finders: Vec<Finder> = vec![
        Box::new(move || losses.borrow().clone()),
        Box::new(move || certificates.borrow().clone()),
        Box::new(move || refusals.borrow().clone()),
        webhooks.finder(node_id.clone()),
        logins,
        fleet_settings::finder(history),
        without_login,
    ];
    finders.extend(redis);
    let told = gossip.advertised();
    let mixed = config.mixed_families(Some(told.ip())).into_iter();
    let (counters, told_of, advertise) = (gossip.counters(), gossip.counters(), config.gossip.advertise.clone());
    let surroundings =
        Surroundings::watch(node_id.clone(), counters, advertise, told, mixed, finders, surroundings::look_up);
    let moves = surroundings.moves();
    let Balancer { names, addresses, .. } = &config.balancer;
    let names = Names::follow(names.clone(), addresses.clone(), told.ip(), names::system_resolver);
    let names = names.with_pages(agent_check.shown());
    metrics.register_collector(names.collector());
    let forwarder = Forwarder { client: client.clone(), colleague };
    let (learned_in, learned) = mpsc::channel(1);
    tokio::spawn(learning::from_others(client.clone(), snapshot.subscribe(), learned_in));
    tokio::spawn(learning::last_day(client, snapshot.subscribe(), server.days.clone()));
    let edges = Edges {
        gossip,
        registry,
        cloud,
        mediamtx,
        warmer,
        let_go,
        pulls,
        inventory: inventory::Reading::of_registry(
            config.cameras.as_ref().map(|cameras| cameras.password_dir.clone()).unwrap_or_default(),
            config.cluster.key,
        ),
        resolver,
        agent_check,
        webhooks,
        feed,
        snapshot,
        state_file,
        terms_file,
        controls_file,
        machine: MachineSampler::new(config.mediamtx.recording_dir.clone()),
        recordings_fetched,
        forwarder,
        availability,
        restart_command: config.mediamtx.restart_command.clone(),
        checked: checked_in,
        surroundings,
        names,
    };
    let inbox = Inbox {
        inventory,
        pulls: pull_events,
        peers,
        registry: registry_events,
        cloud: cloud_answers,
        archive: uploads,
        polls,
        http,
        reloads,
        learned,
        looks,
        checked,
    };
    tracing::info!(
        node = %node_id, role = %config.node.role, cluster = %config.cluster.name, http = %server.address(), "agent started"
    );
    let event_loop = EventLoop::new(clock, config.cluster.name.to_string(), node, edges, pace);
    tokio::select! {
        ended = event_loop.run(first, inbox, stop_signal()?) => ended?,
        last = told_of.later_start.wait() => {
            tracing::warn!("the others know a later start of this node: its clock was ahead then, or is behind; the agent starts anew");
            return Err(state_file::start_anew(*last)).context("the agent cannot start anew; start it again");
        }
        address = moves => {
            tracing::warn!(%address, "this machine has another address, and the others were told the old one; the agent starts anew");
            return Err(state_file::start_anew(0)).context("the agent cannot start anew; start it again");
        }
    }
    for server in doorman_servers {
        server.leave().await;
    }
    tracing::info!("agent stopped");
    Ok(())
}

/// What the file holds; when that cannot be read it is said, and nothing is held.
fn loaded<T: Serialize + DeserializeOwned + Send + 'static>(file: &StateFile<T>) -> Option<T> {
    file.load().unwrap_or_else(|error| {
        tracing::error!(error = %with_causes(&error), "no saved state; repair the file, or remove it");
        None
    })
}
