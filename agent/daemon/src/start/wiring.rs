//! Shared state for starting the agent's components. Each component registers its event stream,
//! metrics, problem finders and reload callbacks with [`Wiring`].

use std::path::PathBuf;
use std::sync::Arc;

use futures::{StreamExt as _, stream};
use mtxfleet_api::{Metrics, Snapshot};
use mtxfleet_config::Config;
use mtxfleet_node::effect::Pace;
use mtxfleet_node::event::Event;
use mtxfleet_state_dir::state_dir::{StateDir, Writer};
use mtxfleet_state_dir::state_file::StateFile;
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::last_error::Finder;
use mtxfleet_wire::{ProblemReport, UnixMillis, with_causes};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, watch};

use crate::event_loop::adapters::Events;
use crate::reloader::ReloadHook;

pub(super) struct Wiring {
    /// The configuration at startup. Reloads do not update this field.
    pub config: Arc<Config>,
    pub path: PathBuf,
    pub clock: Clock,
    pub started: UnixMillis,
    pub state: StateDir,
    pub metrics: Arc<Metrics>,
    pub snapshot: watch::Sender<Arc<Snapshot>>,
    pub pace: watch::Sender<Pace>,
    /// The text of the fleet settings, or `None` if this node has not received them yet.
    pub fleet_settings: watch::Sender<Option<Arc<str>>>,
    /// True while the agent has yet to write the configured users to the MediaMTX configuration
    /// file that it manages.
    pub unwritten: watch::Sender<bool>,
    pub disk_state: watch::Sender<mtxfleet_recordings::DiskState>,
    pub events: Events,
    /// Sources of the problems that appear in the health summary.
    pub finders: Vec<Finder>,
    /// Callbacks that receive each reloaded configuration, in this order.
    pub reload_hooks: Vec<ReloadHook>,
}

impl Wiring {
    pub(super) fn open(config: Config, path: PathBuf) -> anyhow::Result<Self> {
        let clock = Clock::start();
        let started = Clock::wall();
        let writer = Writer {
            node: config.node.id.clone(),
            instance: config.node.instance.clone(),
        };
        let starting = Snapshot::starting(config.cluster.name.as_str(), &config.node.id, started);
        Ok(Self {
            state: StateDir::open(&config.node.state_dir, writer)?,
            config: Arc::new(config),
            path,
            clock,
            started,
            metrics: Arc::default(),
            snapshot: watch::Sender::new(Arc::new(starting)),
            pace: watch::Sender::new(Pace::Normal),
            fleet_settings: watch::Sender::new(None),
            unwritten: watch::Sender::new(false),
            disk_state: watch::Sender::default(),
            events: Events::new(),
            finders: Vec::new(),
            reload_hooks: Vec::new(),
        })
    }

    /// Opens a file in the state directory and loads its contents. If loading fails, logs the error
    /// and returns `None` as the contents.
    pub(super) fn file<T>(&self, name: &str) -> anyhow::Result<(StateFile<T>, Option<T>)>
    where
        T: Serialize + DeserializeOwned + Send + 'static,
    {
        let file = StateFile::open(&self.state, name)?;
        let contents = file.load().unwrap_or_else(|error| {
            tracing::error!(error = %with_causes(&error), "cannot load saved state; repair or remove the file");
            None
        });
        Ok((file, contents))
    }

    /// Forwards each message from the receiver to the node as an event.
    pub(super) fn add_event_source<T: Send + 'static>(
        &mut self,
        mut receiver: mpsc::Receiver<T>,
        event: fn(T) -> Event,
    ) {
        self.events.push(
            stream::poll_fn(move |context| receiver.poll_recv(context))
                .map(event)
                .boxed(),
        );
    }

    /// Creates a channel with the given capacity whose messages reach the node as events.
    pub(super) fn event_sender<T: Send + 'static>(
        &mut self,
        capacity: usize,
        event: fn(T) -> Event,
    ) -> mpsc::Sender<T> {
        let (sender, receiver) = mpsc::channel(capacity);
        self.add_event_source(receiver, event);
        sender
    }

    /// Calls `hook` after each reload.
    pub(super) fn on_reload(&mut self, hook: impl Fn(&Config) + Send + Sync + 'static) {
        self.reload_hooks.push(Box::new(hook));
    }

    /// Calls `hook` now and after each reload.
    pub(super) fn apply(&mut self, hook: impl Fn(&Config) + Send + Sync + 'static) {
        hook(&self.config);
        self.on_reload(hook);
    }

    /// Returns a watch channel that tracks one part of the configuration across reloads.
    pub(super) fn watch<T: Send + Sync + 'static>(
        &mut self,
        part: fn(&Config) -> T,
    ) -> watch::Receiver<T> {
        let (sender, receiver) = watch::channel(part(&self.config));
        self.on_reload(move |config| _ = sender.send_replace(part(config)));
        receiver
    }

    pub(super) fn add_problem_source(&mut self, problems: watch::Receiver<Vec<ProblemReport>>) {
        self.finders
            .push(Box::new(move || problems.borrow().clone()));
    }
}
