//! The agent's HTTP API, documented in `docs/ref/http-api.md`. It serves the node's state, metrics,
//! events, recordings and the status page, and passes operators' commands to the event loop.
//!
//! ```text
//!  event loop -- watch<Arc<Snapshot>> ---> reads   (/readyz /metrics /v1/health /v1/node /v1/fleet /v1/streams /v1/drain
//!                                             /v1/orchestrators /v1/decisions)
//!             -- EventFeed::publish ----> /v1/events, over server-sent events
//!  MediaMTX's playback ----------------> /v1/recordings /v1/playback
//!  the agent's disk -------------------> /v1/availability/record
//!  Redis and other agents, on demand --> /v1/workers, /page.json
//!             <- mpsc<HttpRequest> ------ commands (POST and DELETE /v1/drain and /v1/protect, POST /v1/pause, /v1/resume,
//!                                           /v1/forget, /v1/worker-reports)
//!             <- mpsc<ReloadRequest> ---- POST /v1/reload, to the configuration loader
//!             <- mpsc<SettingsRequest> -- POST /v1/settings, to the fleet settings task
//! ```
//! Read requests never wait for the event loop. They are served from the latest snapshot, or from
//! Redis, MediaMTX or the disk. Every client is subject to limits on connections, bytes and time.
//!
//! The main modules are:
//!
//! - Server: `serve`, `certificate`, `auth`, `error` and `settings`.
//! - Limits and caching: `client_limit`, `budget` and `cache`.
//! - Routes and their documentation: `routes`, `api`, `openapi` and `reference`.
//! - Handlers: `commands`, `access`, `balancers`, `workers`, `fleet_settings`, `recordings` and
//!   `page`.
//! - Events: `events` and `feed`.
//! - Metrics: `metrics`, `drains`, `amplification` and `former_metrics`.

mod access;
mod amplification;
mod api;
mod auth;
pub mod backfill;
mod balancers;
mod budget;
mod cache;
mod camera_pages;
mod certificate;
mod client_limit;
mod commands;
mod drains;
mod error;
mod events;
#[doc(hidden)]
pub mod example;
mod feed;
pub mod fleet_settings;
mod former_metrics;
pub mod host;
pub mod metrics;
mod openapi;
mod page;
pub(crate) mod recordings;
mod reference;
mod routes;
mod serve;
pub mod settings;
pub mod unauthenticated;
mod unreachable_cameras;
pub mod workers;

#[cfg(test)]
mod tests;

pub use auth::{Auth, Keys};
pub use certificate::CertificateFiles;
pub use feed::EventFeed;
pub use metrics::{Metrics, metric_definitions};
use mtxfleet_recordings::PlaybackSettings;
pub use openapi::document;
pub use page::live::Days;
pub use reference::page as reference;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use mtxfleet_node::drain::totals::Totals;
use mtxfleet_registry::RecordsInRedis;
use mtxfleet_wire::{
    AvailabilityView, Control, ControlCommand, DecisionView, DrainCommand, DrainRefusal, DrainView,
    FleetView, Forgotten, HealthView, Liveness, MemberView, NodeId, OrchestratorView, ReloadView,
    RenewalCommand, StreamName, StreamReport, StreamView, UnixMillis, WorkerReport,
};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};

use crate::fleet_settings::SettingsHandle;
use crate::workers::WorkerRecords;

#[derive(Debug, Clone)]
pub struct HttpSettings {
    pub listen: SocketAddr,
    /// The certificate presented on `listen` to other fleet machines, which connect with TLS.
    pub identity: mtxfleet_tls::Identity,
    /// An optional additional listener that serves the same API over TLS, for browsers and
    /// operators.
    pub tls: Option<(SocketAddr, CertificateFiles)>,
    pub keys: Keys,
    pub playback: PlaybackSettings,
    /// Access to the worker records in Redis. `None` if the fleet has no registry.
    pub workers: Option<RecordsInRedis>,
    /// The file that stores the availability history.
    pub record: PathBuf,
    /// The channel to the task that reloads the configuration.
    pub reloads: mpsc::Sender<ReloadRequest>,
    pub settings: SettingsHandle,
}

/// A request to reload the configuration. The reply is the result of the reload, or the errors in a
/// rejected file.
pub type ReloadRequest = oneshot::Sender<Result<ReloadView, String>>;

/// The state that the API serves, as last published by the event loop.
#[derive(Debug, Clone, PartialEq)]
pub struct Snapshot {
    pub node: MemberView,
    pub fleet: FleetView,
    pub health: HealthView,
    /// The streams of all nodes, by node. The lists are shared, because copying them would cost
    /// more than handling most events.
    pub streams: Vec<(NodeId, Arc<[StreamReport]>)>,
    /// The current drain, or else the most recent one.
    pub drain: Option<DrainView>,
    /// Totals over all drains of this node since the agent started.
    pub drained: Totals,
    /// Whether this node can accept new sessions, with the reasons if it cannot.
    pub ready: Result<(), Vec<String>>,
    pub orchestrators: Vec<OrchestratorView>,
    /// The known scaling decisions for both roles, oldest first.
    pub decisions: Vec<Arc<DecisionView>>,
    /// The number of scaling decisions that this agent has made since it started, by rule and
    /// outcome.
    pub decided: Vec<(String, &'static str, u64)>,
    /// The availability statistics, which are recomputed once a minute.
    pub availability: Arc<AvailabilityView>,
}

impl Snapshot {
    /// Returns the streams of all nodes, as served by `GET /v1/streams`.
    pub fn stream_views(&self) -> Vec<StreamView> {
        self.streams_with_silent(false)
    }

    fn streams_with_silent(&self, owned: bool) -> Vec<StreamView> {
        let views = |(node, streams): &(NodeId, Arc<[StreamReport]>)| {
            let view = |stream: &StreamReport| StreamView {
                stream: stream.clone(),
                node: node.clone(),
                why: None,
            };
            streams.iter().map(view).collect::<Vec<_>>()
        };
        unreachable_cameras::merge_into(
            self.streams.iter().flat_map(views).collect(),
            &self.fleet,
            owned,
        )
    }

    /// Returns the snapshot that is served until the event loop publishes its first one.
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
            fleet: FleetView {
                cluster: cluster.to_owned(),
                seen_by: node.clone(),
                at,
                members: Vec::new(),
            },
            health: mtxfleet_node::problems::starting(cluster, node, at),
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

/// A command for the event loop. If the reply takes longer than 5 s, the client gets a 503
/// response.
#[derive(Debug)]
pub enum HttpRequest {
    Drain {
        order: DrainCommand,
        answer: oneshot::Sender<Result<DrainView, DrainRefusal>>,
    },
    Undrain {
        answer: oneshot::Sender<Result<DrainView, DrainRefusal>>,
    },
    /// Pauses or resumes autoscaling for a role.
    Control {
        order: ControlCommand,
        paused: bool,
        answer: oneshot::Sender<Control>,
    },
    /// Starts or stops the replacement of all machines of a role.
    Renew {
        order: RenewalCommand,
        answer: oneshot::Sender<Control>,
    },
    /// Turns scale-in protection for this node on or off.
    Protect {
        protected: bool,
        answer: oneshot::Sender<MemberView>,
    },
    /// Stops reporting a camera as missing.
    Forget {
        stream: StreamName,
        answer: oneshot::Sender<Forgotten>,
    },
    /// A report from a worker that cannot reach Redis. Workers may send these to any agent.
    WorkerReport(WorkerReport),
}

/// A running HTTP server. Dropping it stops the listeners.
#[derive(Debug)]
pub struct HttpServer {
    pub host: host::Host,

    address: SocketAddr,
    tls_address: Option<SocketAddr>,
    /// The API's authentication state, through which the accepted tokens can be replaced while the
    /// server runs.
    pub auth: Arc<Auth>,
    /// The status records that workers publish.
    pub workers: WorkerRecords,
    /// The 24-hour history shown on the status page.
    pub days: Days,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl HttpServer {
    /// Binds the listeners and serves on the current tokio runtime.
    ///
    /// # Errors
    /// Fails, without starting anything, if an address cannot be bound or the certificate cannot be
    /// loaded.
    pub async fn start(
        settings: HttpSettings,
        snapshot: watch::Receiver<Arc<Snapshot>>,
        requests: mpsc::Sender<HttpRequest>,
        feed: EventFeed,
        metrics: Arc<Metrics>,
    ) -> std::io::Result<Self> {
        Self::start_with(
            settings,
            snapshot,
            requests,
            feed,
            metrics,
            serve::Limits::default(),
        )
        .await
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
                let acceptor = files.acceptor()?;
                Some((TcpListener::bind(address).await?, acceptor))
            }
            None => None,
        };
        let tls_address = tls
            .as_ref()
            .map(|(listener, _)| listener.local_addr())
            .transpose()?;
        let counts = Arc::new(serve::Counts::default());

        metrics.register_collector(serve::collector(Arc::clone(&counts), feed.clone()));
        let auth = Arc::new(auth::Auth::new(settings.keys));
        metrics.register_collector(auth.collector());
        let budget = budget::Budget::new(limits.response_budget);
        let client = settings
            .playback
            .agent_login
            .client()
            .build()
            .map_err(std::io::Error::other)?;
        let recordings = Arc::new(mtxfleet_recordings::Recordings::new(settings.playback));
        let workers = WorkerRecords::new(
            settings.workers,
            snapshot.clone(),
            Arc::clone(&auth),
            client.clone(),
        );
        let days = Days::default();
        let mut tasks = vec![tokio::spawn(days.clone().record(snapshot.clone()))];

        tasks.push(tokio::spawn(days.drains.clone().record(
            snapshot.clone(),
            workers.clone(),
            client,
        )));

        let app = Arc::new(routes::App {
            mounted: host::Mounted::default(),
            balancers: balancers::Balancers::default(),
            snapshot,
            requests,
            reloads: settings.reloads,
            feed,
            metrics,
            auth: Arc::clone(&auth),
            recordings,
            workers: workers.clone(),
            record: Arc::new(cache::CachedFile::new(settings.record, budget.clone())),
            live: Arc::new(page::live::Live::new(days.clone(), budget.clone())),
            answers: cache::ResponseCache::new(budget.clone()),
            budget,
            settings: settings.settings,
        });
        let router = routes::router(Arc::clone(&app));
        let host = host::Host::new(
            app,
            settings.identity.server().into(),
            Arc::clone(&counts),
            limits,
        );

        if let Some((listener, acceptor)) = tls {
            let run = serve::run(
                listener,
                serve::Tls {
                    acceptor,
                    is_required: true,
                },
                router.clone(),
                Arc::clone(&counts),
                limits,
            );
            tasks.push(tokio::spawn(run));
        }

        let tls = serve::Tls {
            acceptor: settings.identity.server().into(),
            is_required: false,
        };
        tasks.push(tokio::spawn(serve::run(
            listener, tls, router, counts, limits,
        )));
        Ok(Self {
            host,
            address,
            tls_address,
            auth,
            workers,
            days,
            tasks,
        })
    }

    /// Returns the bound address, including the assigned port if `listen` specified port 0.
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
