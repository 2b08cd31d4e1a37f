//! What every part of an agent is started with, and where it enters what it tells the node, counts, finds wrong, and follows.

use std::path::PathBuf;
use std::sync::Arc;

use futures::{StreamExt as _, stream};
use mtxfleet_wire::{Finding, UnixMillis, with_causes};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, watch};

use crate::command::reloading::Follower;
use crate::config::Config;
use crate::edge::clock::Clock;
use crate::edge::http::{Metrics, Snapshot};
use crate::edge::last_error::Finder;
use crate::edge::state_dir::{StateDir, Writer};
use crate::edge::state_file::StateFile;
use crate::event_loop::edges::Events;
use crate::node::effect::Pace;
use crate::node::event::Event;

pub(super) struct Wiring {
    /// As it was at the start.
    pub config: Arc<Config>,
    pub path: PathBuf,
    pub clock: Clock,
    pub started: UnixMillis,
    pub state: StateDir,
    pub metrics: Arc<Metrics>,
    pub snapshot: watch::Sender<Arc<Snapshot>>,
    pub pace: watch::Sender<Pace>,
    /// The fleet's settings; `None`: not known.
    pub fleets: watch::Sender<Option<Arc<str>>>,
    /// MediaMTX's file, where the agent writes it, lacks the users of the configuration.
    pub unwritten: watch::Sender<bool>,
    pub events: Events,
    /// For the verdict.
    pub finders: Vec<Finder>,
    /// Told of another configuration, in this order.
    pub followers: Vec<Follower>,
}

impl Wiring {
    pub(super) fn open(config: Config, path: PathBuf) -> anyhow::Result<Self> {
        let (clock, started) = (Clock::start(), Clock::wall());
        let writer = Writer { node: config.node.id.clone(), instance: config.node.instance.clone() };
        let starting = Snapshot::starting(config.cluster.name.as_str(), &config.node.id, started);
        Ok(Self {
            state: StateDir::open(&config.node.state_dir, writer)?,
            config: Arc::new(config),
            path,
            clock,
            started,
            metrics: Arc::default(),
            snapshot: watch::Sender::new(Arc::new(starting)),
            pace: watch::Sender::new(Pace::Calm),
            fleets: watch::Sender::new(None),
            unwritten: watch::Sender::new(false),
            events: Events::new(),
            finders: Vec::new(),
            followers: Vec::new(),
        })
    }

    /// A file of the state folder, and what it holds; when that cannot be read it is said, and nothing is held.
    pub(super) fn file<T>(&self, name: &str) -> anyhow::Result<(StateFile<T>, Option<T>)>
    where
        T: Serialize + DeserializeOwned + Send + 'static,
    {
        let file = StateFile::open(&self.state, name)?;
        let held = file.load().unwrap_or_else(|error| {
            tracing::error!(error = %with_causes(&error), "no saved state; repair the file, or remove it");
            None
        });
        Ok((file, held))
    }

    /// The node hears what comes there.
    pub(super) fn hear<T: Send + 'static>(&mut self, mut news: mpsc::Receiver<T>, event: fn(T) -> Event) {
        self.events.push(stream::poll_fn(move |context| news.poll_recv(context)).map(event).boxed());
    }

    /// The same, of what is sent here; so many wait.
    pub(super) fn tell<T: Send + 'static>(&mut self, waiting: usize, event: fn(T) -> Event) -> mpsc::Sender<T> {
        let (tell, news) = mpsc::channel(waiting);
        self.hear(news, event);
        tell
    }

    /// With each later configuration.
    pub(super) fn follow(&mut self, follower: impl Fn(&Config) + Send + Sync + 'static) {
        self.followers.push(Box::new(follower));
    }

    /// With this one, and each later one.
    pub(super) fn apply(&mut self, follower: impl Fn(&Config) + Send + Sync + 'static) {
        follower(&self.config);
        self.follow(follower);
    }

    /// A part of the configuration, as it is now and later.
    pub(super) fn watch<T: Send + Sync + 'static>(&mut self, part: fn(&Config) -> T) -> watch::Receiver<T> {
        let (tell, told) = watch::channel(part(&self.config));
        self.follow(move |config| _ = tell.send_replace(part(config)));
        told
    }

    pub(super) fn find_in(&mut self, findings: watch::Receiver<Vec<Finding>>) {
        self.finders.push(Box::new(move || findings.borrow().clone()));
    }
}
