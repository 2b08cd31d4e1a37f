//! The HTTP API: `docs/ref/http-api.md`.
//!
//! ```text
//!  event loop -- watch<Arc<Snapshot>> ---> reads   (/readyz /metrics /v1/health /v1/node /v1/fleet /v1/streams /v1/drain
//!                                             /v1/orchestrators /v1/decisions)
//!             -- EventFeed::publish ----> /v1/events, over server-sent events
//!  MediaMTX's playback ----------------> /v1/recordings /v1/playback
//!  the agent's disk -------------------> /v1/availability/record
//!  Redis, agents, when somebody looks -> /v1/workers, /page.json
//!             <- mpsc<HttpRequest> ------ orders  (POST and DELETE /v1/drain and /v1/protect, POST /v1/pause, /v1/resume,
//!                                           /v1/forget, /v1/worker-reports)
//!             <- mpsc<ReloadOrder> -------- POST /v1/reload, to whoever reads the configuration
//!             <- mpsc<SettingsRequest> ---- POST /v1/settings, to whoever keeps the fleet's settings
//! ```
//! Reads never ask the event loop anything: they show the newest snapshot, or what Redis, MediaMTX and the disk keep. Every client is
//! bounded in connections, in bytes and in time.

mod access;
mod amplification;
mod api;
mod auth;
pub mod backfill;
mod budget;
mod certificate;
mod drains;
mod error;
mod events;
#[doc(hidden)]
pub mod example;
mod feed;
pub mod fleet_settings;
pub mod metrics;
mod once;
mod openapi;
mod orders;
mod page;
mod places;
pub(crate) mod recordings;
mod reference;
mod routes;
mod serve;
pub mod settings;
mod silent_cameras;
pub mod strangers;
pub mod workers;

#[cfg(test)]
mod tests;

pub use auth::{Auth, Keys};
pub use certificate::CertificateFiles;
pub use feed::EventFeed;
pub use metrics::{Metrics, figures};
pub use openapi::document;
pub use page::live::Days;
pub use recordings::PlaybackSettings;
pub use reference::page as reference;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use mtxfleet_node::drain::totals::Totals;
use mtxfleet_registry::RecordsInRedis;
use mtxfleet_wire::{
    AvailabilityView, Control, ControlOrder, DecisionView, DrainOrder, DrainRefusal, DrainView, FleetView, Forgotten,
    HealthView, Liveness, MemberView, NodeId, OrchestratorView, ReloadView, RenewalOrder, StreamName, StreamReport,
    StreamView, UnixMillis, WorkerReport,
};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};

use crate::fleet_settings::SettingsHandle;
use crate::workers::WorkerRecords;

#[derive(Debug, Clone)]
pub struct HttpSettings {
    pub listen: SocketAddr,
    /// Shown there to the fleet's other machines, which begin with TLS.
    pub identity: mtxfleet_tls::Identity,
    /// The same through TLS, for people.
    pub tls: Option<(SocketAddr, CertificateFiles)>,
    pub keys: Keys,
    pub playback: PlaybackSettings,
    /// `None`: the fleet has no registry.
    pub workers: Option<RecordsInRedis>,
    /// The record of availability.
    pub record: PathBuf,
    /// To whoever reads the configuration.
    pub reloads: mpsc::Sender<ReloadOrder>,
    /// The fleet's settings.
    pub settings: SettingsHandle,
}

/// Somebody wants the configuration read again, and waits for what came of it: the errors of a file that is refused.
pub type ReloadOrder = oneshot::Sender<Result<ReloadView, String>>;

/// What the API shows, as the event loop last knew it.
#[derive(Debug, Clone, PartialEq)]
pub struct Snapshot {
    pub node: MemberView,
    pub fleet: FleetView,
    pub health: HealthView,
    /// Streams of all nodes, by node: shared with whoever reported them, since a copy would cost more than most events.
    pub streams: Vec<(NodeId, Arc<[StreamReport]>)>,
    /// The drain under way, or the last one.
    pub drain: Option<DrainView>,
    /// Of all drains of this node since its agent started.
    pub drained: Totals,
    /// Whether this node can take new sessions, and if not, why.
    pub ready: Result<(), Vec<String>>,
    pub orchestrators: Vec<OrchestratorView>,
    /// Of both roles, as many as are known here, the newest last.
    pub decisions: Vec<Arc<DecisionView>>,
    /// Decisions of this node since its agent started: by rule and outcome.
    pub decided: Vec<(String, &'static str, u64)>,
    /// Reckoned once a minute.
    pub availability: Arc<AvailabilityView>,
}

impl Snapshot {
    /// For programs.
    pub fn stream_views(&self) -> Vec<StreamView> {
        self.streams_with_silent(false)
    }

    fn streams_with_silent(&self, owned: bool) -> Vec<StreamView> {
        let views = |(node, streams): &(NodeId, Arc<[StreamReport]>)| {
            let view = |stream: &StreamReport| StreamView { stream: stream.clone(), node: node.clone(), why: None };
            streams.iter().map(view).collect::<Vec<_>>()
        };
        silent_cameras::among(self.streams.iter().flat_map(views).collect(), &self.fleet, owned)
    }

    /// What is shown until the event loop has looked for the first time.
    pub fn starting(cluster: &str, node: &NodeId, at: UnixMillis) -> Self {
        Self {
            node: MemberView {
                node: node.clone(),
                liveness: Liveness::Alive,
                facts: None,
                load: None,
                drain: None,
                moves: None,
                cameras: None,
                settings: None,
            },
            fleet: FleetView { cluster: cluster.to_owned(), seen_by: node.clone(), at, members: Vec::new() },
            health: mtxfleet_node::verdict::starting(cluster, node, at),
            streams: Vec::new(),
            drain: None,
            drained: Totals::default(),
            ready: Err(vec!["the agent is starting".to_owned()]),
            orchestrators: Vec::new(),
            decisions: Vec::new(),
            decided: Vec::new(),
            availability: Arc::default(),
        }
    }
}

/// What somebody wants from the node. An answer that does not come within 5 s is a 503 to the client.
#[derive(Debug)]
pub enum HttpRequest {
    Drain {
        order: DrainOrder,
        answer: oneshot::Sender<Result<DrainView, DrainRefusal>>,
    },
    Undrain {
        answer: oneshot::Sender<Result<DrainView, DrainRefusal>>,
    },
    /// Pause a role, or resume it.
    Control {
        order: ControlOrder,
        paused: bool,
        answer: oneshot::Sender<Control>,
    },
    /// Replace all machines of a role, or no more of them.
    Renew {
        order: RenewalOrder,
        answer: oneshot::Sender<Control>,
    },
    /// Keep this node, or no longer.
    Protect {
        protected: bool,
        answer: oneshot::Sender<MemberView>,
    },
    /// Miss a camera no more.
    Forget {
        stream: StreamName,
        answer: oneshot::Sender<Forgotten>,
    },
    /// From a worker that does not reach Redis, to any agent.
    WorkerReport(WorkerReport),
}

/// The API listens while this value lives.
#[derive(Debug)]
pub struct HttpServer {
    address: SocketAddr,
    tls_address: Option<SocketAddr>,
    /// Where tokens are replaced while it listens.
    pub auth: Arc<Auth>,
    /// What workers say of themselves.
    pub workers: WorkerRecords,
    /// What the status page shows of the last day.
    pub days: Days,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl HttpServer {
    /// Binds and serves on the current tokio runtime.
    ///
    /// # Errors
    /// When the address cannot be bound; nothing was started.
    pub async fn start(
        settings: HttpSettings,
        snapshot: watch::Receiver<Arc<Snapshot>>,
        requests: mpsc::Sender<HttpRequest>,
        feed: EventFeed,
        metrics: Arc<Metrics>,
    ) -> std::io::Result<Self> {
        Self::start_with(settings, snapshot, requests, feed, metrics, serve::Limits::default()).await
    }

    async fn start_with(
        settings: HttpSettings,
        snapshot: watch::Receiver<Arc<Snapshot>>,
        requests: mpsc::Sender<HttpRequest>,
        feed: EventFeed,
        metrics: Arc<Metrics>,
        limits: serve::Limits,
    ) -> std::io::Result<Self> {
        let listener = TcpListener::bind(settings.listen).await?;
        let address = listener.local_addr()?;
        let tls = match settings.tls {
            Some((address, files)) => {
                let acceptor = files.acceptor().map_err(std::io::Error::other)?;
                Some((TcpListener::bind(address).await?, acceptor))
            }
            None => None,
        };
        let tls_address = tls.as_ref().map(|(listener, _)| listener.local_addr()).transpose()?;
        let counts = Arc::new(serve::Counts::default());
        metrics.register_collector(serve::collector(Arc::clone(&counts), feed.clone()));
        let auth = Arc::new(auth::Auth::new(settings.keys));
        metrics.register_collector(auth.collector());
        let budget = budget::Budget::new(limits.answers);
        let client = settings.playback.agent_login.client().build().map_err(std::io::Error::other)?;
        let recordings = recordings::Recordings::new(settings.playback, budget.clone());
        let workers = WorkerRecords::new(settings.workers, snapshot.clone(), Arc::clone(&auth), client);
        let days = Days::default();
        let mut tasks = vec![tokio::spawn(days.clone().keep(snapshot.clone()))];
        let router = routes::router(routes::App {
            snapshot,
            requests,
            reloads: settings.reloads,
            feed,
            metrics,
            auth: Arc::clone(&auth),
            recordings,
            workers: workers.clone(),
            record: Arc::new(once::OfFile::new(settings.record, budget.clone())),
            live: Arc::new(page::live::Live::new(days.clone(), budget.clone())),
            answers: once::Answers::new(budget),
            settings: settings.settings,
        });
        if let Some((listener, acceptor)) = tls {
            let run = serve::run(
                listener,
                serve::Tls { acceptor, is_required: true },
                router.clone(),
                Arc::clone(&counts),
                limits,
            );
            tasks.push(tokio::spawn(run));
        }
        let tls = serve::Tls { acceptor: settings.identity.server().into(), is_required: false };
        tasks.push(tokio::spawn(serve::run(listener, tls, router, counts, limits)));
        Ok(Self { address, tls_address, auth, workers, days, tasks })
    }

    /// Where it listens; the port is a real one when `listen` asked for port 0.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    pub const fn tls_address(&self) -> Option<SocketAddr> {
        self.tls_address
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}
