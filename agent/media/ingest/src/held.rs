//! The task that serves one held camera, which is a publishing camera whose connection ends at the
//! balancer. The task reads the camera's packets into the ring buffer and forwards them to the
//! camera's node, or to two nodes during a move.

mod handover;
mod mirror;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
pub(crate) use handover::take_over;
use mtxfleet_connections::node::Node;
use mtxfleet_connections::threads::MediaThread;
use mtxfleet_connections::{HandoverConnection, SessionInfo, threads};
use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::task;
use mtxfleet_wire::{Mono, NodeId};
use tokio::io::AsyncWriteExt as _;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval_at, timeout};
use tokio_util::io::{poll_read_buf, poll_write_buf};

use crate::handshake::{Connection, Handshake};
use crate::input::{Buffers, Input};
use crate::leg::{Leg, LegEvent};
use crate::plan::{Command, EndReason, LegId, OPEN_TIMEOUT, OpenError, PathState, Plan};
use crate::publishing::{Claim, Publishing};
use crate::ring::{Ring, StartPoint};
use crate::video::Video;

/// How often the choice of nodes to which the camera is published is re-evaluated against the
/// current node list.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a node may take to record and forward a packet that it has read. After a node fails,
/// this much extra data is resent to the next node.
const NODE_PROCESSING_DELAY: Duration = Duration::from_secs(1);

/// A camera that sends nothing for this long is disconnected. This matches the MediaMTX timeout
/// that `mtxfleet render mediamtx` sets.
const IDLE_TIMEOUT: Duration = Duration::from_secs(25);

/// A camera that has sent no packet for this long is not published to another node. The camera may
/// have reconnected elsewhere, and publishing this old connection would replace its new one.
const SILENT_AFTER: Duration = Duration::from_secs(1);

/// How long the node has to read the remaining packets after the camera disconnects.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum free buffer space for one read.
const READ_SIZE: usize = 8 * 1024;
/// The read buffer grows in blocks of this size, which consecutive packets share.
const BLOCK_SIZE: usize = 64 * 1024;

pub(crate) struct Held {
    publishing: Arc<Publishing>,
    handshake: Arc<Handshake>,
    claim: Claim,
    camera: Socket,
    input: Input,
    buffers: Buffers,
    plan: Plan,
    legs: Vec<Leg>,
    tasks: JoinSet<Event>,
    /// The time at which the task last woke up.
    now: Mono,
    /// After the camera's node has failed, the arrival time of the oldest packet that the node may
    /// not have processed.
    resend_from: Option<Mono>,
    /// The time at which the camera disconnected.
    disconnected_at: Option<Mono>,
    /// Set while a balancer on another machine gets a copy of the camera's bytes.
    leaving: Option<mirror::Leaving>,
    /// Set while `camera` is such a copy.
    arriving: Option<mirror::Arriving>,
}

enum Event {
    /// Data arrived from the camera.
    Read,
    /// The camera's connection closed.
    Ended,
    /// An event from the connection to a node at this index in `legs`.
    Leg(usize, LegEvent),
    Opened(LegId, NodeId, Result<Connection, OpenError>),
    /// The connection to the camera's current node closed. The value is the state of the camera's
    /// path on that node, as found by a DESCRIBE request.
    Closed(LegId, PathState),
    /// A connection to the new balancer process is ready for handing over the camera. The number
    /// counts the earlier failed attempts.
    HandoverReady(HandoverConnection, u32),
    /// The camera must now be given to the other machine, or copying to it has failed.
    MirrorEnded(std::io::Result<mirror::Ended>),
    Tick,
}

impl Held {
    /// `read` contains the bytes that were received from the camera after its RECORD request or
    /// `publish` command.
    pub(crate) fn new(
        publishing: &Arc<Publishing>,
        camera: Socket,
        read: BytesMut,
        input: Input,
        handshake: Handshake,
        connection: Connection,
    ) -> Self {
        tracing::info!(path = handshake.path, client = %handshake.client, node = %connection.node, "camera started publishing");
        let mut held = Self::without_node(publishing, camera, read, input, handshake);
        held.plan = Plan::new(connection.node.clone(), held.now);
        held.legs.push(Leg::new(
            0,
            held.handshake.probe(&connection),
            connection,
            &held.buffers.ring,
            StartPoint::default(),
            held.now,
        ));
        held
    }

    fn without_node(
        publishing: &Arc<Publishing>,
        camera: Socket,
        read: BytesMut,
        input: Input,
        handshake: Handshake,
    ) -> Self {
        let now = publishing.now();
        let claim = publishing.claim(&handshake.path);
        let mut buffers = Buffers::new(read, claim.state.keyframes.clone(), now);
        if let Input::Rtsp(input) = &input {
            buffers.ring.injector.h264 = input.video.as_ref().and_then(Video::h264);
        }

        Self {
            publishing: Arc::clone(publishing),
            claim,
            camera,
            input,
            plan: Plan::default(),
            legs: Vec::new(),
            leaving: None,
            arriving: None,
            handshake: Arc::new(handshake),
            buffers,
            tasks: JoinSet::new(),
            now,
            resend_from: None,
            disconnected_at: None,
        }
    }

    pub(crate) async fn run(self) {
        MediaThread::least_busy().run(self.serve()).await;
    }

    async fn serve(mut self) {
        threads::move_here(&mut self.camera);
        self.legs
            .iter_mut()
            .for_each(|leg| threads::move_here(&mut leg.connection.socket));
        self.schedule_handover(0);

        let mut superseded = pin!(self.claim.state.superseded.clone().cancelled_owned());
        let registration = self.publishing.settings.sessions.register(SessionInfo {
            client: self.handshake.client,
            query: self.handshake.query(),
            is_rtmp: matches!(
                self.handshake.requests,
                crate::handshake::Requests::Rtmp(..)
            ),
            user: self.handshake.user.clone(),
            address: self
                .publishing
                .settings
                .send_proxy
                .then_some(self.handshake.client),
            publishes: true,
            stream: self.claim.path.clone(),
            authenticated: self.handshake.authenticated,
        });

        // Start the timer from a time that all cameras share, so that they tick together and the
        // process wakes up only once for all of them.
        let mut ticks = interval_at(self.publishing.began, POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        self.process_input();

        let mut last_received = self.now;
        let why = loop {
            let must_wait = self
                .owner()
                .is_some_and(|leg| leg.is_far_behind(&self.buffers.ring, self.now));
            let unprocessed = self.buffers.read.len();
            let may_read = self.disconnected_at.is_none() && !must_wait;
            let Self {
                camera,
                buffers:
                    Buffers {
                        read,
                        answers,
                        ring,
                        ..
                    },
                legs,
                tasks,
                now,
                ..
            } = &mut self;

            let event = tokio::select! {
                event = poll_fn(|cx| poll_camera(cx, camera, answers, may_read.then_some(read))) => event,
                event = poll_fn(|cx| poll_legs(cx, legs, ring, *now)) => event,
                Some(done) = tasks.join_next() => task::output(done).unwrap_or(Event::Tick),
                _ = ticks.tick() => Event::Tick,
                () = &mut superseded => break "replaced by another publisher on the same path".to_owned(),
            };
            self.now = self.publishing.now();

            match event {
                Event::Read => {
                    last_received = self.now;
                    self.mirror_input(unprocessed);
                    self.process_input();
                    if self.disconnected_at.is_none() {
                        continue;
                    }
                }
                Event::Ended if self.complete_arrival() => {}
                Event::Ended => self.finish(),
                Event::HandoverReady(call, _) if call.is_remote() => self.start_mirror(call),
                Event::MirrorEnded(ended) => {
                    if self.leave(ended).await {
                        return;
                    }
                }
                Event::Leg(index, event) => self.on_leg_event(index, event),
                Event::Opened(id, node, opened) => self.opened(id, node, opened),
                Event::Closed(id, found) => self.plan.closed(id, found, self.now),
                Event::HandoverReady(call, tries) => match self.hand_over(call).await {
                    Ok(()) => return,
                    Err(error) => {
                        tracing::info!(path = self.claim.path, %error, "camera handover failed, will retry");
                        self.schedule_handover(tries + 1);
                    }
                },
                Event::Tick if registration.revoked.is_cancelled() => {
                    break "it was disconnected by a revocation, a drain or an address move"
                        .to_owned();
                }
                Event::Tick => self.send(),
            }

            if let Some(why) = self.follow_plan() {
                break why.to_string();
            }
            let is_all_read = self
                .owner()
                .is_some_and(|leg| leg.is_done(&self.buffers.ring));
            match self.disconnected_at {
                None if self.now.since(last_received) >= IDLE_TIMEOUT => {
                    break "timed out waiting for data".to_owned();
                }
                Some(since) if is_all_read || self.now.since(since) >= FLUSH_TIMEOUT => {
                    break "the camera disconnected".to_owned();
                }
                _ => {}
            }
        };

        tracing::info!(path = self.claim.path, client = %self.handshake.client, why, "camera stopped publishing");
        // Send the response to the camera's last request, usually TEARDOWN.
        _ = timeout(POLL_INTERVAL, self.camera.write_all(&self.buffers.answers)).await;
    }

    /// Processes the data received from the camera.
    fn process_input(&mut self) {
        self.buffers.ring.sent = self
            .legs
            .iter()
            .map(Leg::sent)
            .min()
            .unwrap_or(self.buffers.ring.end());

        let is_over = self.input.process(&mut self.buffers, self.now);
        let read = &mut self.buffers.read;
        if read.capacity() - read.len() < READ_SIZE {
            read.reserve(BLOCK_SIZE);
        }
        self.send();
        if is_over {
            self.finish();
        }
    }

    /// Marks the camera as disconnected, and immediately asks each of its nodes whether the node
    /// has read all packets.
    fn finish(&mut self) {
        self.disconnected_at = Some(self.now);
        self.legs.iter_mut().for_each(Leg::probe_now);
        self.send();
    }

    fn send(&mut self) {
        for index in (0..self.legs.len()).rev() {
            let leg = &mut self.legs[index];
            let sent = leg.send(&self.buffers.ring, self.now);
            if leg.skipped_bytes > 0 && self.plan.owner() == Some(leg.id) {
                self.publishing.counters().lost_bytes += std::mem::take(&mut leg.skipped_bytes);
            }
            if let Err(error) = sent {
                self.on_leg_event(index, LegEvent::Closed(error.to_string()));
            }
        }
    }

    fn on_leg_event(&mut self, index: usize, event: LegEvent) {
        let is_owner = self.plan.owner() == Some(self.legs[index].id);
        match event {
            LegEvent::Data(data) if is_owner && !self.handshake.is_srtp() => {
                self.buffers.send_to_camera(&data)
            }
            LegEvent::Data(_) => {}
            // The camera has disconnected, so send the remaining data and immediately ask the node
            // again to confirm that it has read everything.
            LegEvent::Acknowledged if self.disconnected_at.is_some() => self.send(),
            LegEvent::Acknowledged => {}
            LegEvent::Closed(why) => {
                let leg = self.legs.remove(index);
                tracing::info!(path = self.claim.path, node = %leg.connection.node, why, "connection to the camera's node closed");
                if !is_owner {
                    return self.plan.closed(leg.id, PathState::Free, self.now);
                }

                self.resend_from = Some(self.unprocessed_since(&leg));
                let publishing = Arc::clone(&self.publishing);
                let handshake = Arc::clone(&self.handshake);
                let node = publishing
                    .settings
                    .nodes
                    .borrow()
                    .iter()
                    .find(|node| node.id == leg.connection.node)
                    .cloned();
                self.tasks.spawn(async move {
                    let found = match node {
                        Some(node) => handshake.path_state(&publishing, &node).await,
                        None => PathState::Gone,
                    };
                    Event::Closed(leg.id, found)
                });
            }
        }
    }

    /// Returns the arrival time of the oldest packet that the node behind the connection `leg` may
    /// not have processed.
    fn unprocessed_since(&self, leg: &Leg) -> Mono {
        let unread = self
            .buffers
            .ring
            .arrival_time(leg.acknowledged())
            .unwrap_or(self.now);
        Mono(unread.0.saturating_sub(NODE_PROCESSING_DELAY))
    }

    fn opened(&mut self, id: LegId, node: NodeId, opened: Result<Connection, OpenError>) {
        let now = self.now;
        let connection = match opened {
            Ok(connection) => connection,
            Err(why) => {
                tracing::warn!(path = self.claim.path, %node, %why, "cannot publish camera to node");
                return self.plan.failed(id, &why, now);
            }
        };
        let late = self
            .owner()
            .filter(|leg| leg.is_late(now))
            .map(|leg| self.unprocessed_since(leg));
        let failed = self.resend_from.take().or(late);

        self.publishing.counters().moved += 1;
        self.publishing.counters().rescued += u64::from(failed.is_some());
        let begin = self
            .input
            .start(&self.buffers.ring, failed.unwrap_or(now), now);
        let ago = self
            .buffers
            .ring
            .arrival_time(begin.at)
            .map(|arrived| now.since(arrived));
        tracing::info!(path = self.claim.path, %node, is_rescue = failed.is_some(), ?ago, "camera is now published to another node");
        self.legs.push(Leg::new(
            id,
            self.handshake.probe(&connection),
            connection,
            &self.buffers.ring,
            begin,
            now,
        ));

        self.plan.opened(id, now);
        self.send();
    }

    /// Opens and closes connections to nodes as the camera's `Plan` decides. Returns the reason if
    /// the camera must be disconnected.
    fn follow_plan(&mut self) -> Option<EndReason> {
        self.cancel_mirror_without_node();
        if self.leaving.is_some() {
            // A new leg could replace that of the other balancer.
            return None;
        }
        self.report_readiness();

        let now = self.now;
        let nodes = Arc::clone(&self.publishing.settings.nodes.borrow());
        let is_silent = self.disconnected_at.is_none()
            && now.since(self.buffers.last_packet_at) >= SILENT_AFTER;
        self.claim.state.set_silent_at(is_silent.then(|| {
            self.legs
                .iter()
                .map(|leg| leg.connection.node.clone())
                .collect()
        }));

        let ranked = || {
            if is_silent {
                Vec::new()
            } else {
                mirror::usable_nodes(&self.publishing, &self.claim.path, self.arriving.as_ref())
            }
        };
        let is_stuck = |id| {
            self.legs
                .iter()
                .any(|leg| leg.id == id && leg.is_stuck(now))
        };

        for command in self
            .plan
            .step(now, &self.claim.path, &nodes, ranked, is_stuck)
        {
            match command {
                Command::Open(id, node) => self.open(id, *node),
                Command::Close(id) => self.legs.retain(|leg| leg.id != id),
                Command::End(why) => return Some(why),
            }
        }
        None
    }

    fn open(&mut self, id: LegId, node: Node) {
        let publishing = Arc::clone(&self.publishing);
        let handshake = Arc::clone(&self.handshake);
        let is_delivered = self.owner().is_some_and(|leg| !leg.is_stuck(self.now));
        let limit = if is_delivered {
            crate::plan::MOVE_TIMEOUT
        } else {
            OPEN_TIMEOUT
        };

        self.tasks.spawn(async move {
            let opened = timeout(limit, handshake.replay(&publishing, &node)).await;
            let opened =
                opened.unwrap_or_else(|_| Err(OpenError::Unreachable("timed out".to_owned())));
            Event::Opened(id, node.id, opened)
        });
    }

    fn owner(&self) -> Option<&Leg> {
        self.legs
            .iter()
            .find(|leg| self.plan.owner() == Some(leg.id))
    }
}

/// Writes pending responses to the camera, and reads from it unless `read` is `None`.
fn poll_camera(
    cx: &mut Context<'_>,
    camera: &mut Socket,
    answers: &mut BytesMut,
    read: Option<&mut BytesMut>,
) -> Poll<Event> {
    while !answers.is_empty()
        && let Poll::Ready(written) = poll_write_buf(Pin::new(camera), cx, answers)
    {
        if !matches!(written, Ok(1..)) {
            answers.clear();
        }
    }

    let Some(read) = read else {
        return Poll::Pending;
    };
    poll_read_buf(Pin::new(camera), cx, read).map(|read| {
        if let Ok(1..) = read {
            Event::Read
        } else {
            Event::Ended
        }
    })
}

fn poll_legs(cx: &mut Context<'_>, legs: &mut [Leg], ring: &Ring, now: Mono) -> Poll<Event> {
    let mut polled = legs.iter_mut().enumerate().map(|(index, leg)| {
        leg.poll(cx, ring, now)
            .map(|event| Event::Leg(index, event))
    });
    polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
}
