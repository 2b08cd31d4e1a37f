//! Where MediaMTX asks.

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

/// Questions that may wait for `accept`.
const WAITING: u32 = 1024;

/// Listens until it is dropped, or told to leave.
#[derive(Debug)]
pub struct DoormanServer {
    address: SocketAddr,
    /// Somebody else was there first.
    pub has_company: bool,
    /// Dropped to leave.
    leave: oneshot::Sender<()>,
    task: tokio::task::JoinHandle<()>,
}

impl DoormanServer {
    /// Several processes of one user may listen at the same address; each question goes to one of them.
    ///
    /// # Errors
    /// When the address cannot be bound, as where a process of another user has it.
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
            // An error is a word, too: nobody has the server any more.
            let _ = left.await;
        };
        let serving = axum::serve(listener, router).with_graceful_shutdown(left);
        let task = tokio::spawn(async {
            let _never_fails = serving.await;
        });
        Ok(Self { address, has_company, leave, task })
    }

    /// Takes no more questions, and answers those that have come.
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

/// MediaMTX asks a reader who sent no login for one, whatever stands in the answer.
async fn answer(State(doorman): State<Arc<Doorman>>, Json(question): Json<Question>) -> StatusCode {
    if doorman.allows(&question).await { StatusCode::OK } else { StatusCode::UNAUTHORIZED }
}
