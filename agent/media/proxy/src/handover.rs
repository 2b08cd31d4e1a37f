//! The handover from one proxy process to the next, over the Unix socket `rtsp.sock` in the
//! balancer's directory.
//!
//! The new process takes the listening sockets first, so no connecting client is refused. It then
//! takes over `rtsp.sock`, and the old process hands over its connections one by one
//! ([`mtxfleet_connections::Successor`]). Clients' TLS connections cannot be handed over, so the
//! old process keeps running until the last of them closes.

use std::fs::Permissions;
use std::io;
use std::net::TcpListener;
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use mtxfleet_connections::{HandoverConnection, HandoverKind};
use tokio::net::UnixListener;

pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join("rtsp.sock")
}

/// Returns the identity (settings hash) of the running proxy process, or `None` if none is running.
pub(super) async fn running_identity(dir: &Path) -> io::Result<Option<String>> {
    Ok(request(dir, &HandoverKind::GetSettings)
        .await?
        .map(|(identity, _)| identity))
}

/// Takes the listening sockets from the running process, which then stops accepting clients.
/// Returns an empty list if no process is running.
pub(super) async fn take_listeners(dir: &Path) -> io::Result<Vec<TcpListener>> {
    Ok(request(dir, &HandoverKind::TakeListeners)
        .await?
        .map(|(_, sockets)| sockets)
        .unwrap_or_default())
}

async fn request(
    dir: &Path,
    kind: &HandoverKind,
) -> io::Result<Option<(String, Vec<TcpListener>)>> {
    let (identity, files) = match HandoverConnection::to(&path(dir), kind).await {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
            ) =>
        {
            return Ok(None);
        }
        call => call?.receive_json().await?,
    };
    Ok(Some((
        identity,
        files.into_iter().map(TcpListener::from).collect(),
    )))
}

/// The Unix socket on which this process receives control requests and handed-over connections.
#[derive(Debug)]
pub(super) struct ControlSocket(UnixListener);

impl ControlSocket {
    /// Binds the control socket, atomically replacing that of the previous process.
    pub(super) fn listen(dir: &Path) -> io::Result<Self> {
        let path = path(dir);
        let new = dir.join("rtsp.sock.new");
        _ = std::fs::remove_file(&new);
        let listener = UnixListener::bind(&new)?;
        // The messages carry sockets, passwords and TLS keys, so the permissions must not depend on
        // the umask.
        std::fs::set_permissions(&new, Permissions::from_mode(0o600))?;
        std::fs::rename(new, path)?;
        Ok(Self(listener))
    }

    /// Serves control requests until a newer process takes over from this one. Connections handed
    /// over by earlier processes are passed to `take_over`.
    pub(super) async fn serve(
        self,
        identity: &str,
        sockets: Vec<TcpListener>,
        take_over: impl Fn(HandoverKind, HandoverConnection),
    ) {
        loop {
            let Ok((stream, _)) = self.0.accept().await else {
                tokio::time::sleep(crate::listeners::ACCEPT_RETRY_DELAY).await;
                continue;
            };

            let mut call = HandoverConnection::from(stream);
            match call.receive_json().await.map(|(kind, _)| kind) {
                Ok(HandoverKind::GetSettings) => _ = call.send_json(&identity, &[]).await,
                Ok(HandoverKind::Retire) => return drop(call.send_json(&identity, &[]).await),
                Ok(HandoverKind::TakeListeners) => {
                    let files: Vec<_> = sockets.iter().map(TcpListener::as_fd).collect();
                    if call.send_json(&identity, &files).await.is_ok() {
                        return;
                    }
                }
                Ok(kind) => take_over(kind, call),
                Err(error) => tracing::info!(%error, "invalid request on the control socket"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pending_connection_is_accepted_by_the_successor() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let old = TcpListener::bind("127.0.0.1:0").expect("a port");
        let at = old.local_addr().expect("bound");
        let _connecting = std::net::TcpStream::connect(at).expect("connect to the listener");
        assert_eq!(
            running_identity(dir.path())
                .await
                .expect("query the control socket"),
            None
        );

        let answering =
            ControlSocket::listen(dir.path())
                .expect("a socket")
                .serve("one", vec![old], |_, _| {});
        assert_eq!(
            path(dir.path())
                .metadata()
                .expect("the socket exists")
                .permissions()
                .mode()
                & 0o777,
            0o600
        );

        let ((), taken) = tokio::join!(answering, async {
            assert_eq!(
                running_identity(dir.path())
                    .await
                    .expect("query the control socket")
                    .as_deref(),
                Some("one")
            );
            take_listeners(dir.path()).await.expect("handed over")
        });
        assert_eq!(taken[0].local_addr().expect("bound"), at);

        taken[0]
            .accept()
            .expect("the pending connection should be accepted");
        assert_eq!(
            running_identity(dir.path())
                .await
                .expect("query the control socket"),
            None
        );
    }
}
