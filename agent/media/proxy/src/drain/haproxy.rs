//! Stops the balancer's HAProxy for a drain, through its master socket. A graceful stop closes the
//! ports and ends idle HTTP connections. Long-lived sessions, such as RTMP, remain until they are
//! closed one by one.

use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

const TIMEOUT: Duration = Duration::from_secs(2);

/// A client's session in one of HAProxy's worker processes.
#[derive(Debug)]
pub(crate) struct Session {
    worker: i32,
    id: String,
}

impl Session {
    /// Closes the session. Returns false if it had already ended.
    pub(super) async fn close(&self, dir: &Path) -> bool {
        let response = request(
            dir,
            &format!("@!{} shutdown session {}", self.worker, self.id),
        )
        .await;
        response.is_ok_and(|error| error.trim().is_empty())
    }
}

/// Whether HAProxy is running and has not been told to stop.
pub(crate) async fn is_accepting(dir: &Path) -> bool {
    UnixStream::connect(dir.join("stats.sock")).await.is_ok()
}

/// Starts a graceful stop unless one is in progress. Returns whether HAProxy is still running.
pub(crate) async fn stop_gracefully(dir: &Path) -> bool {
    if is_accepting(dir).await {
        signal_master(dir, Signal::USR1).await;
    }
    UnixStream::connect(dir.join("master.sock")).await.is_ok()
}

pub(crate) async fn terminate(dir: &Path) {
    signal_master(dir, Signal::TERM).await;
}

pub(crate) async fn sessions(dir: &Path) -> Vec<Session> {
    let mut sessions = Vec::new();
    for worker in processes(dir, "worker").await {
        let table = request(dir, &format!("@!{worker} show sess"))
            .await
            .unwrap_or_default();
        let clients = table.lines().filter(|line| line.contains(" proto=tcp"));
        sessions.extend(clients.filter_map(|line| {
            Some(Session {
                worker,
                id: line.split_once(':')?.0.to_owned(),
            })
        }));
    }

    sessions
}

async fn signal_master(dir: &Path, signal: Signal) {
    for master in processes(dir, "master")
        .await
        .into_iter()
        .filter_map(Pid::from_raw)
    {
        if let Err(error) = kill_process(master, signal) {
            tracing::warn!(%error, "cannot stop HAProxy");
        }
    }
}

/// Returns the IDs of HAProxy's processes of one kind.
async fn processes(dir: &Path, kind: &str) -> Vec<i32> {
    let table = request(dir, "show proc").await.unwrap_or_default();
    let id = |line: &str| {
        let mut fields = line.split_whitespace();
        fields
            .next()?
            .parse()
            .ok()
            .filter(|id| *id > 0 && fields.next() == Some(kind))
    };
    table.lines().filter_map(id).collect()
}

async fn request(dir: &Path, command: &str) -> io::Result<String> {
    let exchange = async {
        let mut stream = UnixStream::connect(dir.join("master.sock")).await?;
        stream.write_all(format!("{command}\n").as_bytes()).await?;
        // The master keeps reading commands until end of file.
        stream.shutdown().await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.map(|_| response)
    };
    tokio::time::timeout(TIMEOUT, exchange).await?
}
