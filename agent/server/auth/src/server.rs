//! The HTTP server that receives MediaMTX's authentication requests and passes them to the [`Authenticator`].

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;

use super::{ANSWER_WITHIN, Doorman, Question};

/// The listen backlog.
const WAITING: u32 = 1024;

/// Serves authentication requests until it is dropped or shut down.
#[derive(Debug)]
pub struct DoormanServer {
    address: SocketAddr,
    /// True if another process was already listening on the address.
    pub has_company: bool,
    /// Dropping this sender starts a graceful shutdown.
    leave: oneshot::Sender<()>,
    task: tokio::task::JoinHandle<()>,
}

impl DoormanServer {
    /// Starts listening. Several processes of the same user can share the address, and each connection goes to one of
    /// them.
    ///
    /// # Errors
    /// Fails if the address cannot be bound, for example because another user's process has it.
    pub async fn start(listen: SocketAddr, doorman: Arc<Doorman>) -> io::Result<Self> {
        let has_company = listen.port() != 0 && TcpStream::connect(listen).await.is_ok();
        let socket = if listen.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.set_reuseaddr(true)?;
        socket.set_reuseport(true)?;
        socket.bind(listen)?;
        let listener = socket.listen(WAITING)?;
        let address = listener.local_addr()?;
        let router = Router::new().fallback(post(answer)).with_state(doorman);
        let (leave, left) = oneshot::channel::<()>();
        let left = async {
            // An error means that the sender was dropped, which also signals shutdown.
            let _ = left.await;
        };
        let serving = axum::serve(listener, router).with_graceful_shutdown(left);
        let task = tokio::spawn(async {
            let _never_fails = serving.await;
        });
        Ok(Self { address, has_company, leave, task })
    }

    /// Stops accepting requests and finishes those in progress.
    pub async fn leave(self) {
        let Self { leave, mut task, .. } = self;
        drop(leave);
        if tokio::time::timeout(ANSWER_WITHIN, &mut task).await.is_err() {
            task.abort();
        }
    }

    pub const fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Returns only a status. MediaMTX challenges a client that sent no credentials regardless of the response body.
async fn answer(State(doorman): State<Arc<Doorman>>, Json(question): Json<Question>) -> StatusCode {
    if doorman.allows(&question).await { StatusCode::OK } else { StatusCode::UNAUTHORIZED }
}
