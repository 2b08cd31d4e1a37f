//! `mtxfleet agent`: starts every part, and runs the event loop over them.

mod api;
mod configuration;
mod fleet;
mod server;
mod settings;
mod wiring;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use self::api::Api;
use self::configuration::Configuration;
use self::fleet::Fleet;
use self::server::Server;
use self::settings::node_settings;
use self::wiring::Wiring;
use super::process::{LogLevel, log_by, stop_signal};
use crate::config::Config;
use crate::edge::availability_file::AvailabilityFile;
use crate::edge::system::MachineSampler;
use crate::edge::systemd::Systemd;
use crate::edge::{cloud, state_file, tls};
use crate::event_loop::{Edges, EventLoop, Inbox};
use crate::node::{Node, Now};

#[derive(Debug, clap::Args)]
pub struct Agent {
    /// The configuration, a TOML file.
    #[arg(long, default_value = "/etc/mtxfleet/agent.toml")]
    config: PathBuf,
}

impl Agent {
    pub async fn run(self) -> anyhow::Result<()> {
        // From here on it ends no process.
        let hangup = signal(SignalKind::hangup())?;
        super::account::become_owner_of(&self.config)?;
        let config = Config::load(&self.config)?;
        let log = log_by(&config);
        for warning in config.warnings() {
            tracing::warn!("{warning}");
        }
        tls::install_crypto();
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
    let mut wiring = Wiring::open(config, path)?;
    wiring.follow(move |config| log(&config.log.level));
    let (state_file, drain) = wiring.file("drain.json")?;
    let (terms_file, terms) = wiring.file("terms.json")?;
    let (controls_file, controls) = wiring.file("controls.json")?;
    let availability = AvailabilityFile::new(&wiring.state);
    let configuration = Configuration::open(&wiring)?;
    let fleet = Fleet::start(&mut wiring, &configuration.report()).await?;
    let server = Server::start(&mut wiring)?;
    let (api, logins) = Api::start(&mut wiring, &configuration, &fleet, &server, &availability).await?;
    let (mut reloading, orders, reloads) = configuration.start(&mut wiring, &fleet, &api, logins);
    let diagnostics = fleet.diagnostics(&mut wiring);

    let Wiring { config, clock, started, snapshot, pace, .. } = wiring;
    let now = Now { mono: clock.mono(), wall: started };
    let settings = node_settings(&config, fleet.facts, terms.unwrap_or_default(), controls.unwrap_or_default());
    let (node, first) = Node::start(settings, drain, now);
    let node = node.with_availability(availability.load(), now);
    let (gossip, moves, (checked_in, checked)) = (fleet.gossip.counters(), diagnostics.moves(), mpsc::channel(8));
    let edges = Edges {
        gossip: fleet.gossip,
        registry: fleet.registry,
        cloud: fleet.cloud,
        resolver: fleet.resolver,
        agent_check: fleet.agent_check,
        names: fleet.names,
        mediamtx: server.mediamtx,
        warmer: server.warmer,
        removed_paths: server.removed_paths,
        pulls: server.pulls,
        inventory: server.inventory_in_registry,
        webhooks: api.webhooks,
        feed: api.feed,
        recordings_fetched: api.recordings_fetched,
        forwarder: api.forwarder,
        machine: MachineSampler::new(config.mediamtx.recording_dir.clone()),
        restart_command: config.mediamtx.restart_command.clone(),
        checked: checked_in,
        snapshot,
        state_file,
        terms_file,
        controls_file,
        availability,
        diagnostics,
    };
    let inbox = Inbox {
        peers: fleet.peers,
        registry: fleet.registry_events,
        cloud: fleet.cloud_answers,
        polls: fleet.polls,
        inventory: server.inventory,
        pulls: server.pull_events,
        looks: server.looks,
        archive: api.uploads,
        http: api.requests,
        learned: api.learned,
        reloads,
        checked,
    };
    tracing::info!(
        node = %config.node.id, role = %config.node.role, cluster = %config.cluster.name, http = %api.server.address(), "agent started"
    );
    let (stop_signal, mut anew) = (stop_signal()?, None);
    let stop = async {
        tokio::select! {
            () = stop_signal => {}
            () = reloading.run(hangup, orders) => anew = Some(0),
        }
    };
    tokio::select! {
        ended = EventLoop::new(clock, config.cluster.name.to_string(), node, edges, pace).run(first, inbox, stop) => ended?,
        last = gossip.later_start.wait() => {
            tracing::warn!("the others know a later start of this node: its clock was ahead then, or is behind; the agent starts anew");
            anew = Some(*last);
        }
        address = moves => {
            tracing::warn!(%address, "this machine has another address, and the others were told the old one; the agent starts anew");
            anew = Some(0);
        }
    }
    reloading.logins.leave().await;
    if let Some(after) = anew {
        return Err(state_file::start_anew(after)).context("the agent cannot start anew; start it again");
    }
    tracing::info!("agent stopped");
    Ok(())
}
