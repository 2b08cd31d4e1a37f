//! The agent's connection to one relay process. It keeps the relay's table of owners current,
//! passes MediaMTX's connections to it, and polls its status.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use mtxfleet_config_reader::Credentials;
use mtxfleet_connections::{HandoverConnection, HandoverKind};
use mtxfleet_wire::StreamName;
use tokio::sync::{mpsc, oneshot, watch};

use super::protocol::{Request, Status};
use super::routes::routes_of;
use crate::owners::{Own, Owners};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// The information that the agent sends to every relay process: this node's identity, the fleet's
/// credentials and the current stream owners.
#[derive(Debug, Clone)]
pub(super) struct RelayContext {
    pub own: Own,
    pub credentials: Credentials,
    pub owners: watch::Receiver<Owners>,
}

#[derive(Debug)]
pub(super) enum Command {
    /// Passes one of MediaMTX's connections to the relay. `is_full` receives true if the relay
    /// already has `max_streams`, and is dropped without a reply if the relay fails.
    Serve {
        stream: StreamName,
        socket: OwnedFd,
        read: Vec<u8>,
        max_streams: usize,
        is_full: oneshot::Sender<bool>,
    },
    Retire,
    End {
        stream: String,
        since: Duration,
    },
}

/// Serves the relay at `socket` until it has exited. `report` gets each status, or `None` when the
/// connection fails.
pub(super) async fn run(
    socket: PathBuf,
    mut context: RelayContext,
    mut commands: mpsc::UnboundedReceiver<Command>,
    report: impl Fn(Option<&Status>),
) {
    loop {
        match HandoverConnection::to(&socket, &HandoverKind::GetSettings).await {
            Ok(relay) => _ = converse(relay, &mut context, &mut commands, &report).await,
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
                ) =>
            {
                return;
            }
            Err(_) => {}
        }

        report(None);
        // Discard the queued commands. The resolver redirects their clients to the owner instead,
        // so they must not reach the relay after it reconnects.
        while commands.try_recv().is_ok() {}
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

async fn converse(
    mut relay: HandoverConnection,
    RelayContext {
        own,
        credentials,
        owners,
    }: &mut RelayContext,
    commands: &mut mpsc::UnboundedReceiver<Command>,
    report: &impl Fn(Option<&Status>),
) -> io::Result<()> {
    let Credentials { user, password } = credentials.clone();
    let mut status = exchange(
        &mut relay,
        &Request::Configure {
            node: own.node.clone(),
            user,
            password,
        },
        &[],
    )
    .await?;
    owners.mark_changed();

    loop {
        tokio::select! {
            // The relay must know a stream's owner before it gets the request for that stream.
            biased;
            Ok(()) = owners.changed() => {
                let routes = routes_of(&owners.borrow_and_update(), own);
                status = exchange(&mut relay, &Request::Routes(routes), &[]).await?;
            }
            Some(command) = commands.recv() => match command {
                Command::Retire => status = exchange(&mut relay, &Request::Retire, &[]).await?,
                Command::End { stream, since } => status = exchange(&mut relay, &Request::End { stream, since }, &[]).await?,
                Command::Serve { max_streams, is_full, .. } if status.connections >= max_streams => {
                    _ = is_full.send(true);
                    // Refresh the relay's connection count, which may have dropped. A steady flow
                    // of requests would otherwise keep the periodic status poll from running.
                    status = exchange(&mut relay, &Request::Status, &[]).await?;
                }
                Command::Serve { stream, socket, read, is_full, .. } => {
                    status = exchange(&mut relay, &Request::Serve { stream, read }, &[socket.as_fd()]).await?;
                    _ = is_full.send(false);
                }
            },
            () = tokio::time::sleep(POLL_INTERVAL) => status = exchange(&mut relay, &Request::Status, &[]).await?,
            // A relay only ever sends replies, so activity on an idle connection means that the
            // relay has closed it.
            closed = relay.wait() => return closed,
        }

        report(Some(&status));
    }
}

async fn exchange(
    relay: &mut HandoverConnection,
    request: &Request,
    files: &[BorrowedFd<'_>],
) -> io::Result<Status> {
    relay.send_json(request, files).await?;
    Ok(relay.receive_json().await?.0)
}
