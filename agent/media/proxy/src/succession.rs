//! The handover from one proxy process to the next, over the Unix socket `rtsp.sock` in the balancer's directory.
//!
//! The new process takes the listening sockets first, so no connecting client is refused. It then takes over
//! `rtsp.sock`, and the old process hands over its connections one by one ([`mtxfleet_rtsp::Successor`]). TLS
//! connections cannot be handed over, so the old process keeps running until the last of them closes.

use std::io;
use std::net::TcpListener;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use mtxfleet_rtsp::{Call, Errand};
use tokio::net::UnixListener;

pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join("rtsp.sock")
}

/// Returns the identity (settings hash) of the running proxy process, or `None` if none is running.
pub(super) async fn look(dir: &Path) -> io::Result<Option<String>> {
    Ok(ask(dir, &Errand::Look).await?.map(|(identity, _)| identity))
}

pub(super) async fn retire(dir: &Path) -> io::Result<()> {
    ask(dir, &Errand::Retire).await.map(drop)
}

/// Takes the listening sockets from the running process, which then stops accepting clients. Returns an empty list if
/// no process is running.
pub(super) async fn succeed(dir: &Path) -> io::Result<Vec<TcpListener>> {
    Ok(ask(dir, &Errand::Succeed).await?.map(|(_, sockets)| sockets).unwrap_or_default())
}

async fn ask(dir: &Path, errand: &Errand) -> io::Result<Option<(String, Vec<TcpListener>)>> {
    let (identity, files) = match Call::to(&path(dir), errand).await {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(None);
        }
        call => call?.hear().await?,
    };
    Ok(Some((identity, files.into_iter().map(TcpListener::from).collect())))
}

/// The Unix socket on which this process receives control requests and handed-over connections.
#[derive(Debug)]
pub(super) struct Calls(UnixListener);

impl Calls {
    /// Binds the control socket, atomically replacing that of the previous process.
    pub(super) fn listen(dir: &Path) -> io::Result<Self> {
        let (path, new) = (path(dir), dir.join("rtsp.sock.new"));
        _ = std::fs::remove_file(&new);
        let listener = UnixListener::bind(&new)?;
        std::fs::rename(new, path)?;
        Ok(Self(listener))
    }

    /// Serves requests until this process is retired or replaced. Connections handed over by earlier processes are
    /// passed to `take_over`.
    pub(super) async fn answer(self, identity: &str, sockets: Vec<TcpListener>, take_over: impl Fn(Errand, Call)) {
        loop {
            let Ok((stream, _)) = self.0.accept().await else {
                tokio::time::sleep(crate::server::ACCEPT_AGAIN).await;
                continue;
            };
            let mut call = Call::from(stream);
            match call.hear().await.map(|(errand, _)| errand) {
                Ok(Errand::Look) => _ = call.say(&identity, &[]).await,
                Ok(Errand::Retire) => return drop(call.say(&identity, &[]).await),
                Ok(Errand::Succeed) => {
                    let files: Vec<_> = sockets.iter().map(TcpListener::as_fd).collect();
                    if call.say(&identity, &files).await.is_ok() {
                        return;
                    }
                }
                Ok(errand) => take_over(errand, call),
                Err(error) => tracing::info!(%error, "invalid request on the control socket"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn whoever_is_connecting_is_accepted_by_the_successor() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let old = TcpListener::bind("127.0.0.1:0").expect("a port");
        let at = old.local_addr().expect("bound");
        let _connecting = std::net::TcpStream::connect(at).expect("connect to the listener");
        assert_eq!(look(dir.path()).await.expect("query the control socket"), None);
        let answering = Calls::listen(dir.path()).expect("a socket").answer("one", vec![old], |_, _| {});
        let ((), taken) = tokio::join!(answering, async {
            assert_eq!(look(dir.path()).await.expect("query the control socket").as_deref(), Some("one"));
            succeed(dir.path()).await.expect("handed over")
        });
        assert_eq!(taken[0].local_addr().expect("bound"), at);
        taken[0].accept().expect("the pending connection should be accepted");
        assert_eq!(look(dir.path()).await.expect("query the control socket"), None);
    }
}
