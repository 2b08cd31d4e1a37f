//! The HTTP server that receives MediaMTX's authentication requests and passes them to the
//! [`Authenticator`].

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;

use super::{AUTH_TIMEOUT, AuthRequest, Authenticator};

/// The listen backlog.
const BACKLOG: u32 = 1024;

/// Serves authentication requests until it is dropped or shut down.
#[derive(Debug)]
pub struct AuthListener {
    address: SocketAddr,
    /// True if another process was already listening on the address.
    pub is_shared: bool,
    /// Dropping this sender starts a graceful shutdown.
    shutdown: oneshot::Sender<()>,
    task: tokio::task::JoinHandle<()>,
}

impl AuthListener {
    /// Starts listening. Several processes of the same user can share the address, and each
    /// connection goes to one of them.
    ///
    /// # Errors
    /// Fails if the address cannot be bound, for example because another user's process has it.
    pub async fn start(listen: SocketAddr, authenticator: Arc<Authenticator>) -> io::Result<Self> {
        let is_shared = listen.port() != 0 && TcpStream::connect(listen).await.is_ok();
        let socket = if listen.is_ipv4() {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        socket.set_reuseaddr(true)?;
        socket.set_reuseport(true)?;
        socket.bind(listen)?;

        let listener = socket.listen(BACKLOG)?;
        let address = listener.local_addr()?;
        let router = Router::new()
            .fallback(post(answer))
            .with_state(authenticator);
        let (shutdown, left) = oneshot::channel::<()>();
        let left = async {
            // An error means that the sender was dropped, which also signals shutdown.
            let _ = left.await;
        };
        let serving = axum::serve(listener, router).with_graceful_shutdown(left);
        let task = tokio::spawn(async {
            let _never_fails = serving.await;
        });

        Ok(Self {
            address,
            is_shared,
            shutdown,
            task,
        })
    }

    /// Stops accepting requests and finishes those in progress.
    pub async fn shutdown(self) {
        let Self {
            shutdown, mut task, ..
        } = self;
        drop(shutdown);
        if tokio::time::timeout(AUTH_TIMEOUT, &mut task).await.is_err() {
            task.abort();
        }
    }

    pub const fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Returns only a status. MediaMTX challenges a client that sent no credentials regardless of the
/// response body.
async fn answer(
    State(authenticator): State<Arc<Authenticator>>,
    Json(request): Json<AuthRequest>,
) -> StatusCode {
    if authenticator.allows(&request).await {
        StatusCode::OK
    } else {
        StatusCode::UNAUTHORIZED
    }
}
