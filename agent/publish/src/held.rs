//! One camera that publishes: its packets go into the ring, and from there to its node, or to two of them.

mod succession;

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use mtxfleet_connection::node::Node;
use mtxfleet_connection::{Call, Socket, path};
use mtxfleet_relay::message::parse;
use mtxfleet_wire::{Mono, NodeId};
use rtsp_types::{Message, Method, Request, Response, StatusCode, Version, headers};
pub(crate) use succession::take_over;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval_at, timeout};
use tokio_util::io::{poll_read_buf, poll_write_buf};

use crate::leg::{Leg, Said};
use crate::plan::{Failed, Left, LegId, OPENS_WITHIN, Order, Plan, Why};
use crate::publishing::{Claim, Publishing};
use crate::recipe::{Connection, Recipe};
use crate::ring::{MOST_BYTES, Ring, Start};
use crate::video::{PacketKind, Video};

const LOOKED_EVERY: Duration = Duration::from_millis(100);

/// What a node had read when it failed, and may not have recorded or passed on.
const PASSED_ON_WITHIN: Duration = Duration::from_secs(1);

/// MediaMTX begins a recording anew, two seconds later, where packets are 5 s ahead of the clock since its beginning (v1.20.1,
/// `ntpDriftTolerance`). What is sent at once has to stay below.
const SENT_AT_ONCE: Duration = Duration::from_millis(4500);

/// A camera that says nothing for so long has gone without a word. MediaMTX waits as long, as `mtxfleet render mediamtx` sets it up.
const SILENT_FOR: Duration = Duration::from_secs(25);

/// When the camera has gone, its node is given the last packets for so long.
const LAST_PACKETS: Duration = Duration::from_secs(5);

/// Room for one read.
const READ: usize = 8 * 1024;
/// Packets lie behind one another in pieces of memory of this size.
const PIECE: usize = 64 * 1024;

/// A camera that takes no reports gets none.
const MOST_ANSWERS: usize = 16 * 1024;

pub(crate) struct Held {
    publishing: Arc<Publishing>,
    recipe: Arc<Recipe>,
    claim: Claim,
    session: Option<String>,
    camera: Socket,
    read: BytesMut,
    answers: BytesMut,
    video: Option<Video>,
    ring: Ring,
    plan: Plan,
    legs: Vec<Leg>,
    tasks: JoinSet<(LegId, Done)>,
    /// When the packets came that the last node may not have passed on.
    wanted: Option<Mono>,
    /// When the camera went.
    gone: Option<Mono>,
}

enum Done {
    Opened(NodeId, Result<Connection, Failed>),
    Left(Left),
    /// The successor, for the time that this says.
    Called(Call, u32),
}

impl Held {
    /// `read` is what has come of the camera's packets.
    pub(crate) fn new(
        publishing: &Arc<Publishing>,
        camera: Socket,
        read: BytesMut,
        recipe: Recipe,
        connection: Connection,
    ) -> Self {
        let (now, path) = (publishing.now(), path(&recipe.announce));
        tracing::info!(path, client = %recipe.client, node = %connection.node, "a camera publishes");
        let (mut ring, video) = (Ring::new(MOST_BYTES), Video::new(recipe.announce.body(), &recipe.setups));
        ring.bridge.h264 = video.as_ref().and_then(Video::h264);
        Self {
            publishing: Arc::clone(publishing),
            claim: publishing.claim(path),
            session: connection.session.clone(),
            camera,
            read,
            answers: BytesMut::new(),
            video,
            plan: Plan::new(connection.node.clone(), now),
            legs: vec![Leg::new(0, recipe.url(), connection, &ring, Start::default(), now)],
            recipe: Arc::new(recipe),
            ring,
            tasks: JoinSet::new(),
            wanted: None,
            gone: None,
        }
    }

    pub(crate) async fn run(mut self) -> io::Result<()> {
        self.call_successor(0);
        let mut news = pin!(changed(self.publishing.settings.nodes.clone()));
        let mut superseded = pin!(self.claim.superseded.clone().cancelled_owned());
        // All cameras at the same moments, so that the process is woken once for them.
        let mut looks = interval_at(self.publishing.began, LOOKED_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        self.take()?;
        let mut heard = self.publishing.now();
        let why = loop {
            let now = self.publishing.now();
            let (legs, ring) = (&mut self.legs, &self.ring);
            let said = std::future::poll_fn(|cx| {
                let ready = |(index, leg): (usize, &mut Leg)| match leg.poll(cx, ring, now) {
                    Poll::Ready(said) => Some((index, said)),
                    Poll::Pending => None,
                };
                legs.iter_mut().enumerate().find_map(ready).map_or(Poll::Pending, Poll::Ready)
            });
            let (camera, read, answers) = (&mut self.camera, &mut self.read, &mut self.answers);
            let (mut camera, is_there) = (Pin::new(camera), self.gone.is_none());
            let exchange = std::future::poll_fn(|cx| {
                while !answers.is_empty()
                    && let Poll::Ready(written) = poll_write_buf(camera.as_mut(), cx, answers)
                {
                    if !matches!(written, Ok(1..)) {
                        answers.clear();
                    }
                }
                if is_there { poll_read_buf(camera.as_mut(), cx, read) } else { Poll::Pending }
            });
            tokio::select! {
                read = exchange => {
                    let is_over = match read {
                        Ok(0) | Err(_) => true,
                        Ok(_) => self.take()?,
                    };
                    if !is_over {
                        heard = self.publishing.now();
                        continue;
                    }
                    self.gone = Some(self.publishing.now());
                    self.legs.iter_mut().for_each(Leg::hurry);
                    self.send();
                }
                (index, said) = said => self.hear(index, said),
                Some(Ok((id, done))) = self.tasks.join_next() => match done {
                    Done::Opened(node, opened) => self.opened(id, node, opened),
                    Done::Left(left) => self.plan.closed(id, left, self.publishing.now()),
                    Done::Called(call, tries) => match self.give(call).await {
                        Ok(()) => return Ok(()),
                        Err(error) => {
                            tracing::info!(path = self.claim.path, %error, "a camera stays with this process for now");
                            self.call_successor(tries + 1);
                        }
                    },
                },
                () = &mut superseded => break "another one publishes".to_owned(),
                nodes = &mut news => news.set(changed(nodes)),
                _ = looks.tick() => self.send(),
            }
            if let Some(why) = self.follow_plan() {
                break why.to_string();
            }
            if self.gone.is_none() && self.publishing.now().since(heard) >= SILENT_FOR {
                break "it is silent".to_owned();
            }
            if let Some(since) = self.gone
                && (self.owner().is_some_and(|leg| leg.is_done(&self.ring))
                    || self.publishing.now().since(since) >= LAST_PACKETS)
            {
                break "it has left".to_owned();
            }
        };
        tracing::info!(path = self.claim.path, client = %self.recipe.client, why, "a camera publishes no more");
        // The answer to its last word.
        _ = timeout(LOOKED_EVERY, self.camera.write_all(&self.answers)).await;
        Ok(())
    }

    /// Takes what has come from the camera. True when it says that it leaves.
    fn take(&mut self) -> io::Result<bool> {
        let mut is_over = false;
        loop {
            self.keep_packets(self.publishing.now());
            match self.read.first() {
                None | Some(b'$') => break,
                // Some clients send empty lines between messages.
                Some(b'\r' | b'\n') => self.read.advance(1),
                Some(_) => {
                    let Some((message, length)) = parse(&self.read)? else { break };
                    self.read.advance(length);
                    if let Message::Request(request) = message {
                        is_over |= *request.method() == Method::Teardown;
                        self.answer(&request);
                    }
                }
            }
        }
        if self.read.capacity() - self.read.len() < READ {
            self.read.reserve(PIECE);
        }
        self.send();
        Ok(is_over)
    }

    /// Whole packets with which what was read begins, and which came then.
    fn keep_packets(&mut self, came: Mono) {
        let mut length = 0;
        while let [b'$', channel, high, low, rest @ ..] = &self.read[length..]
            && let Some(packet) = rest.get(..usize::from(u16::from_be_bytes([*high, *low])))
        {
            let next = 4 + packet.len();
            let PacketKind { begins, is_late, is_keyframe } =
                self.video.as_mut().map(|video| video.look(*channel, packet)).unwrap_or_default();
            if begins {
                self.keep(came, std::mem::take(&mut length));
                self.ring.begin_frame(came, is_late);
            }
            if is_keyframe {
                self.ring.mark_keyframe();
            }
            length += next;
        }
        self.keep(came, length);
    }

    fn keep(&mut self, came: Mono, length: usize) {
        if length > 0 {
            self.ring.push(came, self.read.split_to(length).freeze());
        }
    }

    /// What a camera asks while it records, to keep its session alive.
    fn answer(&mut self, request: &Request<Vec<u8>>) {
        let status = match request.method() {
            Method::Options | Method::GetParameter | Method::SetParameter | Method::Record | Method::Teardown => {
                StatusCode::Ok
            }
            _ => StatusCode::MethodNotValidInThisState,
        };
        let mut answer = Response::builder(Version::V1_0, status).build(Vec::new());
        if let Some(sequence) = request.header(&headers::CSEQ) {
            answer.insert_header(headers::CSEQ, sequence.clone());
        }
        if let Some(session) = &self.session {
            answer.insert_header(headers::SESSION, session.clone());
        }
        let mut bytes = Vec::new();
        // Writing to memory does not fail.
        _ = answer.write(&mut bytes);
        // Who asks on and reads nothing gets no more.
        if self.answers.len() + bytes.len() <= MOST_ANSWERS {
            self.answers.extend_from_slice(&bytes);
        }
    }

    fn send(&mut self) {
        let now = self.publishing.now();
        for index in (0..self.legs.len()).rev() {
            let leg = &mut self.legs[index];
            let sent = leg.send(&self.ring, now);
            if leg.left_out > 0 && self.plan.owner() == Some(leg.id) {
                self.publishing.sums().lost_bytes += std::mem::take(&mut leg.left_out);
            }
            if let Err(error) = sent {
                self.hear(index, Said::Closed(error.to_string()));
            }
        }
    }

    fn hear(&mut self, index: usize, said: Said) {
        let is_owner = self.plan.owner() == Some(self.legs[index].id);
        match said {
            Said::Data(data) if is_owner && self.answers.len() + data.len() <= MOST_ANSWERS => {
                self.answers.extend_from_slice(&data);
            }
            Said::Data(_) => {}
            // It is asked for the rest at once.
            Said::HasRead if self.gone.is_some() => self.send(),
            Said::HasRead => {}
            Said::Closed(why) => {
                let leg = self.legs.remove(index);
                tracing::info!(path = self.claim.path, node = %leg.connection.node, why, "a node has a camera no more");
                if !is_owner {
                    return self.plan.closed(leg.id, Left::Free, self.publishing.now());
                }
                self.wanted = Some(self.may_lack(&leg));
                let (publishing, recipe) = (Arc::clone(&self.publishing), Arc::clone(&self.recipe));
                let node =
                    publishing.settings.nodes.borrow().iter().find(|node| node.id == leg.connection.node).cloned();
                self.tasks.spawn(async move {
                    let left = match node {
                        Some(node) => recipe.left(&publishing, &node).await,
                        None => Left::Gone,
                    };
                    (leg.id, Done::Left(left))
                });
            }
        }
    }

    /// When the first packet came that a node may not have passed on.
    fn may_lack(&self, leg: &Leg) -> Mono {
        let now = self.publishing.now();
        let unread = self.ring.came(leg.has_read()).unwrap_or(now);
        Mono(unread.0.saturating_sub(PASSED_ON_WITHIN))
    }

    fn opened(&mut self, id: LegId, node: NodeId, opened: Result<Connection, Failed>) {
        let now = self.publishing.now();
        let connection = match opened {
            Ok(connection) => connection,
            Err(why) => {
                tracing::warn!(path = self.claim.path, %node, %why, "a node does not take a camera");
                return self.plan.failed(id, &why, now);
            }
        };
        let stuck = self.owner().filter(|leg| leg.is_stuck(now)).map(|leg| self.may_lack(leg));
        let failed = self.wanted.take().or(stuck);
        self.publishing.sums().moved += 1;
        self.publishing.sums().rescued += u64::from(failed.is_some());
        let oldest = Mono(now.0.saturating_sub(SENT_AT_ONCE));
        let begin = self.ring.start(failed.unwrap_or(now), oldest);
        let ago = self.ring.came(begin.at).map(|came| now.since(came));
        tracing::info!(path = self.claim.path, %node, is_rescue = failed.is_some(), ?ago, "a camera is published at another node");
        self.legs.push(Leg::new(id, self.recipe.url(), connection, &self.ring, begin, now));
        self.plan.opened(id, now);
        self.send();
    }

    /// Why the camera has to go, if it has to.
    fn follow_plan(&mut self) -> Option<Why> {
        let now = self.publishing.now();
        let nodes = Arc::clone(&self.publishing.settings.nodes.borrow());
        let ranked = || self.publishing.ranked(&self.claim.path);
        let is_stuck = |id| self.legs.iter().any(|leg| leg.id == id && leg.is_stuck(now));
        for order in self.plan.step(now, &nodes, ranked, is_stuck) {
            match order {
                Order::Open(id, node) => self.open(id, node),
                Order::Close(id) => self.legs.retain(|leg| leg.id != id),
                Order::End(why) => return Some(why),
            }
        }
        None
    }

    fn open(&mut self, id: LegId, node: Node) {
        let (publishing, recipe) = (Arc::clone(&self.publishing), Arc::clone(&self.recipe));
        self.tasks.spawn(async move {
            let opened = timeout(OPENS_WITHIN, recipe.repeat(&publishing, &node)).await;
            let opened = opened.unwrap_or_else(|_| Err(Failed::Unreachable("it does not answer".to_owned())));
            (id, Done::Opened(node.id, opened))
        });
    }

    fn owner(&self) -> Option<&Leg> {
        self.legs.iter().find(|leg| self.plan.owner() == Some(leg.id))
    }
}

/// Owns its receiver, so that it can wait over many packets.
async fn changed<T>(mut receiver: watch::Receiver<T>) -> watch::Receiver<T> {
    if receiver.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
    receiver
}
