//! Makes a fleet look like one MediaMTX to applications.
//!
//! | Job | Modules |
//! |---|---|
//! | Ports, access and routes | `server`, `origins`, `v3`, `global`, `playback`, `reply` |
//! | Requests between agents | `peers` |
//! | Reading and changing paths | `configured`, `edit`, `writer` |
//! | Lists for the whole fleet | `streams`, `sessions`, `own_connections`, `recordings`, `metrics` |
//! | Behaviour of paths | `demand`, `presence`, `changes`, `hooks`, `remux` |
#![expect(missing_debug_implementations, reason = "the parts hold secrets")]

mod changes;
mod configured;
mod demand;
mod edit;
mod ending;
mod global;
pub mod hooks;
mod metrics;
mod origins;
mod own_connections;
mod peers;
mod playback;
mod presence;
mod recordings;
mod remux;
mod reply;
mod server;
mod sessions;
mod streams;
#[cfg(test)]
mod tests;
mod v3;
mod validation;
mod writer;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mediamtx_config::Document;
use mtxfleet_api::host::Host;
use mtxfleet_config::Config;
use mtxfleet_fleet_settings::Version;
use mtxfleet_mediamtx::{MediaMtx, Warmer};
use mtxfleet_paths::Paths;
use mtxfleet_sys::agent_credentials::AgentCredentials;
use mtxfleet_wire::StreamName;
use tokio::sync::{Semaphore, broadcast, mpsc, watch};

/// What this crate needs from the agent.
pub struct Parts {
    pub host: Host,
    pub config: watch::Receiver<Arc<Config>>,
    pub credentials: AgentCredentials,
    /// The client for the requests of applications.
    pub mediamtx: Arc<MediaMtx>,
    /// The node's own client, which alone is connected to the task that writes `mediamtx.yml`.
    pub node_mediamtx: Arc<MediaMtx>,
    /// Returns the paths that are in effect on this node, given its overrides.
    pub local_paths: fn(&Config, &Document) -> Paths,
    /// Adds versions to this node's history of the fleet settings.
    pub versions: mpsc::Sender<(&'static str, Vec<Arc<Version>>)>,
}

/// This node's paths, after the configuration and the overrides from which they were made.
type LocalPaths = (Arc<Config>, Document, Arc<Paths>);

struct Control {
    parts: Parts,
    client: reqwest::Client,
    /// Has one permit for each byte of a request body.
    bodies: Semaphore,
    configured: configured::Cache,
    writes: mpsc::Sender<writer::Queued>,
    accepted: validation::Accepted,
    balancers: sessions::Balancers,
    streams: streams::Cache,
    demand: demand::Demand,
    expected: presence::Expected,
    published: changes::Published,
    /// When this agent last answered the deletion of a path.
    last_deletion: Mutex<Option<tokio::time::Instant>>,
    /// The settings whose changes have been acted on.
    noticed: Mutex<Option<Arc<configured::Configured>>>,
    local_paths: Mutex<Option<LocalPaths>>,
}

/// Starts all tasks. `missing` reports the streams that a distribution node's viewers are waiting
/// for.
///
/// # Errors
/// Fails if the HTTP client cannot be created.
pub fn start(
    parts: Parts,
    warmer: Warmer,
    missing: Option<broadcast::Receiver<StreamName>>,
) -> anyhow::Result<()> {
    let (writes, queue) = mpsc::channel(writer::MAX_BATCH);
    let control = Arc::new(Control {
        client: parts.credentials.client().build()?,
        parts,
        writes,
        bodies: Semaphore::new(server::MAX_PARSED_BYTES),
        configured: Default::default(),
        accepted: Default::default(),
        balancers: Default::default(),
        streams: Default::default(),
        expected: Default::default(),
        published: Default::default(),
        last_deletion: Mutex::default(),
        noticed: Default::default(),
        local_paths: Default::default(),
        demand: demand::Demand::new(warmer),
    });

    server::start(&control);
    tokio::spawn(Arc::clone(&control).write_batches(queue));
    tokio::spawn(Arc::clone(&control).follow_changes());
    remux::start(&control)?;
    tokio::spawn(control.follow_demand(missing));
    Ok(())
}

impl Control {
    fn config(&self) -> Arc<Config> {
        Arc::clone(&self.parts.config.borrow())
    }

    fn local_paths(&self) -> Result<Arc<Paths>, reply::Error> {
        let config = self.config();
        let overrides = self.overrides().map_err(reply::Error::unavailable)?;
        let mut cached = lock(&self.local_paths);
        cached
            .take_if(|(of, own, _)| !Arc::ptr_eq(of, &config) || !own.has_settings_of(&overrides));
        let (.., paths) = cached.get_or_insert_with(|| {
            let paths = (self.parts.local_paths)(&config, &overrides);
            (config, overrides, Arc::new(paths))
        });
        Ok(Arc::clone(paths))
    }

    fn overrides(&self) -> anyhow::Result<Document> {
        match &self.config().mediamtx.rendered.own_settings {
            Some(file) => Document::parse(&mtxfleet_config_reader::file::read_text(file)?)
                .map_err(anyhow::Error::msg),
            None => Ok(Document::default()),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
