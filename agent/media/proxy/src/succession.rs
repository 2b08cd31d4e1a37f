//! How one process takes over from another, which it calls at `rtsp.sock` in the balancer's folder. The listening sockets go over first,
//! so that nobody who is connecting is refused. From then on that name is the successor's, and the old one's connections call there, each
//! for itself ([`mtxfleet_rtsp::Successor`]). Those through TLS stay until they end; the old process ends with the last one.

use std::io;
use std::net::TcpListener;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use mtxfleet_rtsp::{Call, Errand};
use tokio::net::UnixListener;

pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join("rtsp.sock")
}

/// The identity of the process that runs there; `None` when none does.
pub(super) async fn look(dir: &Path) -> io::Result<Option<String>> {
    Ok(ask(dir, &Errand::Look).await?.map(|(identity, _)| identity))
}

pub(super) async fn retire(dir: &Path) -> io::Result<()> {
    ask(dir, &Errand::Retire).await.map(drop)
}

/// The sockets of the process that runs there, which takes nobody from now on; none when none does.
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

/// Where the others call.
#[derive(Debug)]
pub(super) struct Calls(UnixListener);

impl Calls {
    /// From now on this process is the one that is called.
    pub(super) fn listen(dir: &Path) -> io::Result<Self> {
        let (path, new) = (path(dir), dir.join("rtsp.sock.new"));
        _ = std::fs::remove_file(&new);
        let listener = UnixListener::bind(&new)?;
        std::fs::rename(new, path)?;
        Ok(Self(listener))
    }

    /// Answers until this process is to take nobody any more. Connections of those before it go to `take_over`.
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
                Err(error) => tracing::info!(%error, "a call is not understood"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn whoever_is_connecting_is_accepted_by_the_successor() {
        let dir = tempfile::tempdir().expect("a folder");
        let old = TcpListener::bind("127.0.0.1:0").expect("a port");
        let at = old.local_addr().expect("bound");
        let _connecting = std::net::TcpStream::connect(at).expect("it listens");
        assert_eq!(look(dir.path()).await.expect("nobody runs"), None);
        let answering = Calls::listen(dir.path()).expect("a socket").answer("one", vec![old], |_, _| {});
        let ((), taken) = tokio::join!(answering, async {
            assert_eq!(look(dir.path()).await.expect("it answers").as_deref(), Some("one"));
            succeed(dir.path()).await.expect("handed over")
        });
        assert_eq!(taken[0].local_addr().expect("bound"), at);
        taken[0].accept().expect("who waited is there");
        assert_eq!(look(dir.path()).await.expect("nobody runs"), None);
    }
}
