//! Starts every component of the agent and runs the event loop over them. The
//! submodules start one group of components each.

mod api;
mod configuration;
mod control;
mod deployments;
mod fleet;
mod recordings;
mod server;
mod settings;
mod shutdown;
mod wiring;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mtxfleet_config::Config;
use mtxfleet_node::roster::SavedRoster;
use mtxfleet_node::{Node, Now};
use mtxfleet_state_dir::availability_file::AvailabilityFile;
use mtxfleet_state_dir::state_file;
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::configuration::Configuration;
use self::settings::node_settings;
use self::shutdown::StopSignals;
use self::wiring::Wiring;
use super::process::{LogLevel, init_logging};
use crate::adapter::systemd::Systemd;
use crate::event_loop::EventLoop;
use crate::event_loop::adapters::{Adapters, Api, Files, Fleet, Server};

/// Runs the agent with the configuration at `path` until a signal stops it.
pub async fn run(
    path: PathBuf,
    drain_on_sigterm: Option<std::time::Duration>,
) -> anyhow::Result<()> {
    // Install the handler first, so that an early SIGHUP does not terminate the process.
    let hangup = signal(SignalKind::hangup())?;
    let mut signals = StopSignals::install(drain_on_sigterm)?;
    super::account::become_owner_of(&path)?;

    let config = Config::load(&path)?;
    let log = init_logging(&config.log);
    for warning in config.warnings() {
        tracing::warn!("{warning}");
    }

    let resolving = with_instance_metadata(config, &path);
    let resolving = async {
        match Systemd::from_env() {
            Some(systemd) => systemd.while_waiting(resolving).await,
            None => resolving.await,
        }
    };
    let config = tokio::select! {
        biased;
        config = resolving => config?,
        () = signals.any() => return Ok(()),
    };

    serve(config, path, log, hangup, signals).await
}

/// Fills in the keys that the file at `path` leaves unset with the cloud's metadata for this
/// instance.
async fn with_instance_metadata(config: Config, path: &Path) -> anyhow::Result<Config> {
    let Some(cloud) = &config.cloud else {
        return Ok(config);
    };
    match mtxfleet_cloud::this_machine(&cloud.driver, &config.cluster.name, config.node.role)
        .await?
    {
        Some(machine) => Ok(Config::load_with_machine(path, Some(machine))?),
        None => Ok(config),
    }
}

async fn serve(
    config: Config,
    path: PathBuf,
    log: LogLevel,
    hangup: Signal,
    signals: StopSignals,
) -> anyhow::Result<()> {
    let mut wiring = Wiring::open(config, path)?;
    wiring.on_reload(move |config| log(&config.log.level));
    let (drain, drained) = wiring.file("drain.json")?;
    let (terms, known_terms) = wiring.file("terms.json")?;
    let (controls, saved_controls) = wiring.file("controls.json")?;
    let (roster, saved_roster) = wiring.file(SavedRoster::FILE)?;
    let saved_roster: SavedRoster = saved_roster.unwrap_or_default();
    let files = Files {
        drain,
        terms,
        controls,
        roster,
        availability: AvailabilityFile::new(&wiring.state),
    };

    let configuration = Configuration::open(&wiring)?;
    let fleet = Fleet::start(&mut wiring, configuration.report(), saved_roster.seeds()).await?;
    deployments::start(&mut wiring)?;
    let server = Server::start(&mut wiring)?;
    let (api, http, auth) = Api::start(
        &mut wiring,
        &configuration,
        &fleet,
        &server,
        &files.availability,
    )
    .await?;
    let (mut reloading, reload_requests) = configuration.start(&mut wiring, &fleet, &api, auth);
    let diagnostics = fleet.diagnostics(&mut wiring);

    let shutdown_requests = wiring.event_sender(1, mtxfleet_node::event::Event::ShutdownRequested);

    let Wiring {
        config,
        clock,
        started,
        snapshot,
        pace,
        events,
        ..
    } = wiring;
    let now = Now {
        mono: clock.mono(),
        wall: started,
    };
    let settings = node_settings(
        &config,
        fleet.facts.clone(),
        known_terms.unwrap_or_default(),
        saved_controls.unwrap_or_default(),
    );
    let (node, first) = Node::start(settings, drained, now);
    let node = node
        .with_availability(files.availability.load(), now)
        .with_roster(saved_roster);
    let gossip = fleet.gossip.counters();
    let moves = diagnostics.address_changed();
    let edges = Adapters {
        fleet,
        server,
        api,
        files,
        diagnostics,
        snapshot,
        events,
    };

    tracing::info!(
        node = %config.node.id, role = %config.node.role, cluster = %config.cluster.name, http = %http.address(), "agent started"
    );

    let mut restart_after = None;
    let mut shared_dirs = vec![config.node.state_dir.as_path()];
    shared_dirs.extend(config.container.mediamtx_usage_file.parent());
    let stop = async {
        let reloads = reloading.run(hangup, reload_requests);
        if signals.wait(shutdown_requests, &shared_dirs, reloads).await == shutdown::Stop::Restart {
            restart_after = Some(0);
        }
    };
    tokio::select! {
        ended = EventLoop::new(clock, config.cluster.name.to_string(), node, edges, pace).run(first, stop) => ended?,
        last = gossip.later_start.wait() => {
            tracing::warn!("restarting the agent because this machine's clock has jumped backwards (other \
                 nodes have recorded a later start time for this agent)");
            restart_after = Some(*last);
        }
        address = moves => {
            tracing::warn!(%address, "this machine's address differs from the address that the agent advertises to \
                 other nodes; restarting the agent");
            restart_after = Some(0);
        }
    }

    reloading.auth.shutdown().await;
    if let Some(after) = restart_after {
        return Err(state_file::restart_process(after))
            .context("the agent failed to restart itself; start it manually");
    }
    tracing::info!("agent stopped");
    Ok(())
}
