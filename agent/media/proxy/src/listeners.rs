//! Creates the proxy's listening sockets, and closes and reopens them for a drain. A socket that
//! has stopped listening stays bound, so that it can be handed to a new proxy process like an open
//! one.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener as Listener};
use std::time::Duration;

use socket2::{Domain, Protocol, SockRef, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::drain::Stage;
use crate::process::Bind;

/// The delay after a failed `accept`. It prevents a busy loop when the process has run out of file
/// descriptors.
pub(crate) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The length of the kernel's queue of connections waiting to be accepted.
const BACKLOG: i32 = 1024;

/// Returns one bound socket per address, reusing those inherited from the previous process where
/// possible.
pub(crate) fn bind_all(binds: &[Bind], mut inherited: Vec<Listener>) -> io::Result<Vec<Listener>> {
    let socket = |bind: &Bind| match inherited
        .iter()
        .position(|old| old.local_addr().ok() == Some(bind.address))
    {
        Some(index) => Ok(inherited.swap_remove(index)),
        None => self::bind(bind.address),
    };
    binds.iter().map(socket).collect()
}

/// Returns a socket that is bound but not yet listening.
pub(crate) fn bind(address: SocketAddr) -> io::Result<Listener> {
    let bound = || {
        let socket = socket2::Socket::new(
            Domain::for_address(address),
            Type::STREAM,
            Some(Protocol::TCP),
        )?;
        socket.set_reuse_address(true)?;

        // HAProxy or the previous proxy process may hold the port a little longer.
        socket.set_reuse_port(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        Ok(socket.into())
    };

    bound().map_err(|error: io::Error| io::Error::new(error.kind(), format!("{address}: {error}")))
}

pub(crate) fn listen(socket: &Listener) -> io::Result<TcpListener> {
    SockRef::from(socket).listen(BACKLOG)?;
    TcpListener::from_std(socket.try_clone()?)
}

pub(crate) async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection (if file descriptors ran out, raise `ulimit -n`)")
            }
        }
        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
    }
}

/// Passes each new connection to `serve`, and refuses connections while a drain has closed the
/// ports.
pub(crate) async fn accept_while_open(
    socket: Listener,
    mut stage: watch::Receiver<Stage>,
    serve: impl Fn(TcpStream, SocketAddr),
) {
    loop {
        // On Linux, a shutdown stops listening until `listen` is called again. A socket that is not
        // listening would keep the shutdown and pass it on to every later connection, whose reads
        // would then report end of file.
        if !stage.borrow().accepts_connections()
            && SockRef::from(&socket).is_listener().unwrap_or(true)
        {
            _ = SockRef::from(&socket).shutdown(Shutdown::Read);
        }

        if stage
            .wait_for(|stage| stage.accepts_connections())
            .await
            .is_err()
        {
            return;
        }

        let listener = match listen(&socket) {
            Ok(listener) => listener,
            Err(error) => {
                tracing::error!(address = ?socket.local_addr().ok(), %error, "cannot listen, will retry");
                tokio::time::sleep(LISTEN_RETRY_DELAY).await;
                continue;
            }
        };
        let accepting = async {
            loop {
                let (client, peer) = accept(&listener).await;
                serve(client, peer);
                // Admitting this connection may have evicted another. Yield so that the evicted
                // connection closes its socket first.
                tokio::task::yield_now().await;
            }
        };

        tokio::select! {
            () = accepting => {}
            _ = stage.wait_for(|stage| !stage.accepts_connections()) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn port_that_starts_closed_gives_working_connections_after_an_undrain() -> io::Result<()>
    {
        let socket = bind(([127, 0, 0, 1], 0).into())?;
        let address = socket.local_addr()?;
        let stage = watch::Sender::new(Stage::Closed);
        let (sender, mut accepted) = mpsc::unbounded_channel();
        let accepting = accept_while_open(socket, stage.subscribe(), |client, _| {
            _ = sender.send(client)
        });
        let connecting = async {
            assert!(TcpStream::connect(address).await.is_err());
            stage.send_replace(Stage::Serving);
            let _client = loop {
                match TcpStream::connect(address).await {
                    Ok(client) => break client,
                    Err(_) => tokio::task::yield_now().await,
                }
            };

            // The client has sent nothing, so a read must wait.
            accepted
                .recv()
                .await
                .expect("the sender is alive")
                .into_std()?
                .peek(&mut [0])
        };

        tokio::select! {
            biased;
            () = accepting => panic!("it accepts until the stage is dropped"),
            read = tokio::time::timeout(Duration::from_secs(10), connecting) => {
                assert_eq!(read?.map_err(|error| error.kind()), Err(io::ErrorKind::WouldBlock));
            }
        }
        Ok(())
    }
}
