//! Moves a held camera to a balancer on another machine.
//!
//! ```text
//!   camera ==> old balancer ==> its node
//!                   | a copy of every byte
//!                   v
//!              new balancer ==> another node
//! ```
//!
//! A node accepts one publisher per stream, so the new balancer uses another node, to which the
//! readers switch as in a drain. When the address moves, the camera's socket replaces the copy. An
//! empty message ends the copy.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use mtxfleet_connections::node::Node;
use mtxfleet_connections::{HandoverConnection, threads, udp};
use mtxfleet_rtsp::Socket;
use mtxfleet_wire::{Mono, NodeId};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

use super::{BLOCK_SIZE, Event, Held, NODE_PROCESSING_DELAY};
use crate::Publishing;
use crate::leg::Leg;

/// The attempt fails if the other balancer falls this many reads behind.
const MAX_QUEUED_READS: usize = 2048;
/// A camera that has been silent for this long moves without a node.
const MAX_SILENCE: Duration = Duration::from_secs(5);

/// What is known once the old balancer has stopped reading.
#[derive(Serialize, Deserialize)]
struct FinalState {
    answers: Vec<u8>,
    udp: Option<udp::Snapshot>,
}

pub(super) struct Leaving {
    copy: mpsc::Sender<Vec<u8>>,
    /// Whether the other balancer has reported that a node gets the stream from it.
    is_published: Arc<AtomicBool>,
}

pub(super) struct Ended {
    link: HandoverConnection,
    unsent: mpsc::Receiver<Vec<u8>>,
}

pub(super) struct Arriving {
    /// The nodes to which the old balancer publishes.
    occupied: Vec<NodeId>,
    ready: Option<oneshot::Sender<bool>>,
    /// The camera's socket, and the responses that it has not been sent yet.
    camera: oneshot::Receiver<(Socket, Vec<u8>)>,
    _task: AbortOnDropHandle<()>,
}

impl Arriving {
    /// Returns a socket that reads the copy. It discards responses, because the old balancer still
    /// sends those.
    pub(super) fn start(link: HandoverConnection, occupied: Vec<NodeId>) -> (Socket, Self) {
        let (reader, mut writer) = tokio::io::duplex(BLOCK_SIZE);
        let (ready, is_ready) = oneshot::channel();
        let (arrived, camera) = oneshot::channel();
        let task = tokio::spawn(async move {
            match receive_copy(link, &mut writer, is_ready).await {
                Ok(camera) => _ = arrived.send(camera),
                Err(error) => tracing::info!(%error, "a camera has not moved to this balancer"),
            }
        });

        (
            Socket::plaintext(tokio::io::join(reader, tokio::io::sink())),
            Self {
                occupied,
                ready: Some(ready),
                camera,
                _task: AbortOnDropHandle::new(task),
            },
        )
    }
}

impl Held {
    pub(super) fn start_mirror(&mut self, mut link: HandoverConnection) {
        let snapshot = self.snapshot();
        let (sender, unsent) = mpsc::channel(MAX_QUEUED_READS);
        let is_published = Arc::default();
        self.leaving = Some(Leaving {
            copy: sender,
            is_published: Arc::clone(&is_published),
        });

        let sending = async move {
            let (session, kept) = snapshot?;
            link.send_json(&session, &[]).await?;
            link.send(&kept, &[]).await?;
            drop(kept);
            send_copy(link, unsent, &is_published).await
        };
        self.tasks
            .spawn(async { Event::MirrorEnded(sending.await) });
    }

    /// Copies the input from the offset `from` to the other balancer.
    pub(super) fn mirror_input(&mut self, from: usize) {
        self.leaving.take_if(|Leaving { copy, .. }| {
            copy.try_send(self.buffers.read[from..].to_vec()).is_err()
        });
    }

    /// Cancels the move if no node gets the stream from either balancer, so that this one finds a
    /// new node.
    pub(super) fn cancel_mirror_without_node(&mut self) {
        let has_node = self.owner().is_some_and(|leg| !leg.is_stuck(self.now));
        self.leaving
            .take_if(|leaving| !has_node && !leaving.is_published.load(Relaxed));
    }

    /// Gives up the camera's sockets. Returns false if the camera stays here.
    pub(super) async fn leave(&mut self, ended: io::Result<Ended>) -> bool {
        let is_complete = self.leaving.take().is_some();
        let exported = self.export_camera();
        let answers = self.buffers.answers.to_vec();
        let giving = async {
            let Ended { link, mut unsent } = ended?;
            if !is_complete {
                return Err(interrupted());
            }

            let (files, udp) = exported?;
            let last = [
                Vec::new(),
                serde_json::to_vec(&FinalState { answers, udp })?,
            ];
            link.give_client(
                std::iter::from_fn(|| unsent.try_recv().ok())
                    .chain(last)
                    .collect(),
                files,
            )
            .await
        };

        let Err(error) = giving.await else {
            return true;
        };
        tracing::info!(path = self.claim.path, %error, "cannot move a camera to another balancer");
        self.schedule_handover(0);
        false
    }

    /// Notifies the old balancer once a node has the stream from this one, or if none can get it.
    pub(super) fn report_readiness(&mut self) {
        let Some(arriving @ Arriving { ready: Some(_), .. }) = &self.arriving else {
            return;
        };
        let is_ready = self.owner().is_some_and(Leg::has_caught_up)
            || self.now.since(self.buffers.last_packet_at) >= MAX_SILENCE
            || usable_nodes(&self.publishing, &self.claim.path, Some(arriving)).is_empty();

        if is_ready
            && let Some(ready) = self
                .arriving
                .as_mut()
                .and_then(|arriving| arriving.ready.take())
        {
            _ = ready.send(self.owner().is_some());
        }
    }

    /// Replaces the copy, which has ended, with the camera's socket. Returns false if there is
    /// none.
    pub(super) fn complete_arrival(&mut self) -> bool {
        let Some((camera, answers)) = self
            .arriving
            .as_mut()
            .and_then(|arriving| arriving.camera.try_recv().ok())
        else {
            return false;
        };
        tracing::info!(
            path = self.claim.path,
            "camera has moved here from another balancer"
        );
        self.arriving = None;
        self.camera = camera;
        self.buffers.answers = answers[..].into();
        threads::move_here(&mut self.camera);

        if self.owner().is_none() {
            self.resend_from = Some(Mono(
                self.buffers
                    .last_packet_at
                    .0
                    .saturating_sub(NODE_PROCESSING_DELAY),
            ));
        }
        self.schedule_handover(0);
        true
    }
}

/// Returns the nodes to which a camera may be published, in order of preference.
pub(super) fn usable_nodes(
    publishing: &Publishing,
    path: &str,
    arriving: Option<&Arriving>,
) -> Vec<Node> {
    let mut nodes = publishing.ranked(path);
    nodes.retain(|node| arriving.is_none_or(|arriving| !arriving.occupied.contains(&node.id)));
    nodes
}

async fn send_copy(
    mut link: HandoverConnection,
    mut unsent: mpsc::Receiver<Vec<u8>>,
    is_published: &AtomicBool,
) -> io::Result<Ended> {
    let mut is_ready = false;
    loop {
        let signal = async {
            if is_ready {
                link.wait_for_others().await
            } else {
                link.wait().await
            }
        };
        tokio::select! {
            bytes = unsent.recv() => link.send(&bytes.ok_or_else(interrupted)?, &[]).await?,
            result = signal => {
                result?;
                if is_ready {
                    return Ok(Ended { link, unsent });
                }
                is_published.store(link.receive_json().await?.0, Relaxed);
                is_ready = true;
            }
        }
    }
}

async fn receive_copy(
    mut link: HandoverConnection,
    copy: &mut DuplexStream,
    mut is_ready: oneshot::Receiver<bool>,
) -> io::Result<(Socket, Vec<u8>)> {
    loop {
        tokio::select! {
            Ok(is_published) = &mut is_ready, if !is_ready.is_terminated() => {
                link.send_json(&is_published, &[]).await?;
            }
            _ = link.wait() => match &link.receive_bytes().await?[..] {
                [] => break,
                bytes => copy.write_all(bytes).await?,
            },
        }
    }

    let (FinalState { answers, udp }, files) = link.receive_json().await?;
    Ok((link.take_client(files, udp).await?, answers))
}

fn interrupted() -> io::Error {
    io::Error::other("the other balancer reads too slowly, or the camera has lost its node")
}
