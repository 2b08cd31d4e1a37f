//! Lets `mtxfleet-control` add its routes to this server, and use its authentication and its
//! limits.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use axum::Router;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use mtxfleet_auth::ApiAccess;
use mtxfleet_recordings::Recordings;
use mtxfleet_wire::{BalancerView, StreamName};
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use crate::Snapshot;
use crate::fleet_settings::SettingsHandle;
use crate::routes::{App, AppState};
use crate::serve::{self, Counts, Limits, Remote};

const BACKLOG: u32 = 128;
const PREFIXES: [&str; 2] = ["/v3/", "/v1/control/"];

#[derive(Debug, Default)]
pub(super) struct Mounted {
    router: OnceLock<Router>,
    wants_sessions_until: Mutex<Option<Instant>>,
}

impl Mounted {
    pub(super) fn wants_sessions(&self) -> bool {
        self.wants_sessions_until
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .is_some_and(|until| Instant::now() < until)
    }
}

pub(super) async fn dispatch(app: AppState, request: Request, next: Next) -> Response {
    let is_mounted = PREFIXES
        .iter()
        .any(|prefix| request.uri().path().starts_with(prefix));
    match app.mounted.router.get().filter(|_| is_mounted) {
        Some(router) => TowerToHyperService::new(router.clone())
            .call(request)
            .await
            .into_response(),
        None => next.run(request).await,
    }
}

#[derive(Clone)]
pub struct Host {
    app: Arc<App>,
    acceptor: TlsAcceptor,
    counts: Arc<Counts>,
    limits: Limits,
}

impl std::fmt::Debug for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Host")
    }
}

impl Host {
    pub(super) const fn new(
        app: Arc<App>,
        acceptor: TlsAcceptor,
        counts: Arc<Counts>,
        limits: Limits,
    ) -> Self {
        Self {
            app,
            acceptor,
            counts,
            limits,
        }
    }

    /// Serves the paths below `/v3` and `/v1/control` on the agent's ports.
    pub fn mount(&self, router: Router) {
        _ = self.app.mounted.router.set(router);
    }

    /// Serves another port, with the same limits as the agent's own.
    pub async fn serve(self, listener: TcpListener, router: Router) {
        serve::run(
            listener,
            serve::Tls {
                acceptor: self.acceptor,
                is_required: false,
            },
            router,
            self.counts,
            self.limits,
        )
        .await;
    }

    /// Serves the agent's API at an address that this machine has only at times.
    ///
    /// # Errors
    /// Fails if the port is in use.
    pub fn serve_floating(&self, address: std::net::SocketAddr) -> std::io::Result<()> {
        let socket = if address.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        }?;
        socket.set_reuseaddr(true)?;
        // Linux applies this option to IPv6 too.
        socket2::SockRef::from(&socket).set_freebind_v4(true)?;
        socket.bind(address)?;
        tokio::spawn(self.clone().serve(
            socket.listen(BACKLOG)?,
            crate::routes::router(Arc::clone(&self.app)),
        ));
        Ok(())
    }

    pub fn balancers(&self) -> Vec<BalancerView> {
        self.app.balancers.list()
    }

    pub fn now(&self) -> Arc<Snapshot> {
        self.app.now()
    }

    pub fn settings(&self) -> &SettingsHandle {
        &self.app.settings
    }

    pub fn recordings(&self) -> &Arc<Recordings> {
        &self.app.recordings
    }

    /// Returns the balancers, and asks them to send their sessions until the given time.
    pub fn request_sessions(&self, until: Instant) -> Vec<BalancerView> {
        *self
            .app
            .mounted
            .wants_sessions_until
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = Some(until);
        self.app.balancers.list()
    }

    /// Stops reporting a camera as missing.
    pub async fn forget(&self, stream: StreamName) {
        let (answer, _) = tokio::sync::oneshot::channel();
        _ = self
            .app
            .requests
            .send(crate::HttpRequest::Forget { stream, answer })
            .await;
    }

    pub fn client_address(request: &Parts) -> Option<IpAddr> {
        request
            .extensions
            .get()
            .map(|Remote(address)| address.to_canonical())
    }

    pub fn is_agent(&self, request: &Parts) -> bool {
        self.app.auth.agent(&request.headers).is_ok()
    }

    pub fn is_worker(&self, request: &Parts) -> bool {
        self.app.auth.worker(&request.headers).is_ok()
    }

    pub async fn allows_api(&self, access: &ApiAccess, request: &Parts) -> bool {
        self.app
            .auth
            .allows_api(
                access,
                &request.headers,
                request.uri.query().unwrap_or_default(),
                Self::client_address(request),
            )
            .await
    }

    pub async fn allows_playback(&self, stream: &StreamName, request: &Parts) -> bool {
        self.app
            .auth
            .recordings(
                &request.headers,
                request.uri.query().unwrap_or_default(),
                Self::client_address(request),
                stream,
            )
            .await
            .is_ok()
    }
}
