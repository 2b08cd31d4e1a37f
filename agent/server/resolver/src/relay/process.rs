//! The relay process. It serves the connections that it receives from the agent, or from the relay
//! that it replaces.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mtxfleet_connections::{HandoverConnection, HandoverKind, Successor};
use mtxfleet_fanout::Source;
use mtxfleet_reader::Credentials;
use mtxfleet_wire::{NodeId, StreamName};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::directory::Directory;
use super::protocol::{Request, Status};
use super::routes::{self, Upstreams};
use crate::ACCEPT_RETRY_DELAY;

/// How long a new relay waits for the agent that started it.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Selects when a relay process exits. It never exits while MediaMTX is reading a stream from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lifetime {
    /// The agent started the relay. The relay exits once it has no streams, if the agent is down or
    /// has told it to stop.
    WhileNeeded,
    /// The relay runs in its own container. It keeps running without an agent, and exits only after
    /// an agent has told it to stop.
    Service,
}

struct Relay {
    program: String,
    lifetime: Lifetime,
    source: OnceLock<(NodeId, Source)>,
    upstreams: watch::Sender<Upstreams>,
    successor: Successor,
    usage: watch::Sender<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    agents: usize,
    connections: usize,
    has_had_agent: bool,
    is_retired: bool,
}

/// Counts one of MediaMTX's connections until it is dropped.
struct Counted(watch::Sender<Usage>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.send_modify(|usage| usage.connections -= 1);
    }
}

/// Runs a relay until it is no longer needed. `program` identifies the executable. Dropping the
/// future closes all streams.
///
/// # Errors
/// Fails if the relay's socket cannot be created in `dir`.
pub async fn run(dir: &Path, program: String, lifetime: Lifetime) -> io::Result<()> {
    let dir = Directory::open(dir)?;
    let id = uuid::Uuid::new_v4().simple().to_string();
    let listener = dir.listen(&id)?;
    let (source, upstreams, usage) = Default::default();
    let relay = Arc::new(Relay {
        program,
        lifetime,
        source,
        upstreams,
        successor: Successor::at(dir.current()),
        usage,
    });

    tokio::select! {
        () = relay.accept(listener) => {}
        () = relay.unneeded() => {}
    }
    dir.remove(&id);
    Ok(())
}

impl Relay {
    async fn unneeded(&self) {
        let mut usage = self.usage.subscribe();
        _ = tokio::time::timeout(AGENT_TIMEOUT, usage.wait_for(|usage| usage.has_had_agent))
            .await
            .is_ok();
        let is_orphan = |usage: &Usage| self.lifetime == Lifetime::WhileNeeded && usage.agents == 0;
        _ = usage
            .wait_for(|usage| usage.connections == 0 && (usage.is_retired || is_orphan(usage)))
            .await
            .is_ok();
    }

    async fn accept(self: &Arc<Self>, listener: UnixListener) {
        // All work runs in these tasks, so that it ends with this future.
        let mut tasks = JoinSet::new();
        let (to_serve, mut sockets) = tokio::sync::mpsc::unbounded_channel();
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((caller, _)) => _ = tasks.spawn(Arc::clone(self).answer(caller.into(), to_serve.clone())),
                    Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
                },
                Some(pending) = sockets.recv() => {
                    tasks.spawn(Arc::clone(self).serve(pending));
                }
                Some(_) = tasks.join_next() => {}
            }
        }
    }

    async fn answer(self: Arc<Self>, mut caller: HandoverConnection, to_serve: PendingSender) {
        match caller.receive_json().await.map(|(kind, _)| kind) {
            Ok(HandoverKind::GetSettings) => {
                self.usage.send_modify(|usage| {
                    (usage.agents, usage.has_had_agent) = (usage.agents + 1, true)
                });
                while self.answer_agent(&mut caller, &to_serve).await.is_ok() {}
                self.usage.send_modify(|usage| usage.agents -= 1);
                tracing::info!(
                    streams = self.status().connections,
                    "the agent has disconnected from the relay"
                );
            }
            Ok(HandoverKind::Viewer(stream)) => {
                if let Err(error) = self.take_over(stream, caller).await {
                    tracing::info!(%error, "cannot take a stream over from the previous relay yet");
                }
            }
            Ok(_) | Err(_) => {}
        }
    }

    async fn answer_agent(
        &self,
        agent: &mut HandoverConnection,
        to_serve: &PendingSender,
    ) -> io::Result<()> {
        let (request, mut files) = agent.receive().await?;
        match serde_json::from_slice(&request).unwrap_or(Request::Status) {
            Request::Configure {
                node,
                user,
                password,
            } => {
                self.source.get_or_init(|| {
                    (
                        node.clone(),
                        routes::source(node, self.upstreams.subscribe()),
                    )
                });
                self.upstreams
                    .send_modify(|known| known.credentials = Some(Credentials { user, password }));
            }
            Request::Routes(routes) => self.upstreams.send_modify(|known| known.routes = routes),
            Request::Serve { stream, read } => {
                let socket = files.pop().ok_or(io::ErrorKind::InvalidData)?;
                _ = to_serve.send(Pending {
                    stream,
                    socket,
                    read,
                    counted: self.count(),
                });
            }
            Request::Retire => {
                self.usage.send_modify(|usage| usage.is_retired = true);
                self.successor.started.cancel();
            }
            Request::End { stream, since } => {
                if let Some((_, source)) = self.source.get() {
                    source.end(&stream, since);
                }
            }
            Request::Status => {}
        }

        agent.send_json(&self.status(), &[]).await
    }

    async fn serve(
        self: Arc<Self>,
        Pending {
            stream,
            socket,
            read,
            counted: _counted,
        }: Pending,
    ) {
        if let (Some((_, source)), Ok(socket)) =
            (self.source.get(), mtxfleet_connections::adopt(socket))
        {
            source
                .serve(
                    socket,
                    &read,
                    self.successor.clone(),
                    HandoverKind::Viewer(stream.as_str().into()),
                )
                .await;
        }
    }

    async fn take_over(
        &self,
        name: serde_json::Value,
        previous: HandoverConnection,
    ) -> io::Result<()> {
        let stream: StreamName = serde_json::from_value(name.clone())?;
        // Refuse the handover unless this relay knows the stream's owner. It may not yet, if the
        // agent has only just started.
        let is_ready =
            !self.usage.borrow().is_retired && self.upstreams.borrow().routes.contains_key(&stream);
        let source = self.source.get().filter(|_| is_ready);
        let (_, source) =
            source.ok_or_else(|| io::Error::other(format!("this relay cannot read {stream}")))?;
        let _counted = self.count();
        source
            .take_over(
                &stream,
                previous,
                self.successor.clone(),
                HandoverKind::Viewer(name),
            )
            .await
    }

    fn count(&self) -> Counted {
        self.usage.send_modify(|usage| usage.connections += 1);
        Counted(self.usage.clone())
    }

    fn status(&self) -> Status {
        let totals = self
            .source
            .get()
            .map(|(_, source)| source.totals().into())
            .unwrap_or_default();
        let usage = self.usage.borrow();
        Status {
            program: self.program.clone(),
            node: self.source.get().map(|(node, _)| node.clone()),
            is_service: self.lifetime == Lifetime::Service,
            is_retired: usage.is_retired,
            connections: usage.connections,
            totals,
        }
    }
}

/// A connection from MediaMTX that the agent has passed to this process.
struct Pending {
    stream: StreamName,
    socket: OwnedFd,
    read: Vec<u8>,
    counted: Counted,
}

type PendingSender = tokio::sync::mpsc::UnboundedSender<Pending>;
