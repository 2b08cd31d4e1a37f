//! The responder for HAProxy's agent checks. A poller connects, optionally identifies itself
//! (`agent-send`), and receives one line that says how to treat this node.
//!
//! | State | Response | Effect in HAProxy 2.6 |
//! |---|---|---|
//! | [`BackendState::Up`] | `up 75%` | Sets the weight. A manual drain by an operator stays in effect. |
//! | [`BackendState::Ready`] | `ready up 75%` | Also clears `drain` and `maint`. [`ReadyTracker`] tracks which pollers still need this. |
//! | [`BackendState::Drain`] | `drain` | Stops new connections. Existing ones continue. |
//! | [`BackendState::Down`] | `down` | Stops new connections. Player sessions stay, because generated files have `option persist`. |
//!
//! HAProxy applies the percentage to the server's configured weight and rounds down. The default
//! weight is 1, so 90 % would give 0 and take the node out of service. A percentage below 100 is
//! therefore sent only if `agent-send` has [`mediamtx_config::haproxy::HAS_WEIGHTS`] as its second
//! line or at the end of its only line. Other pollers receive `up 100%`, because a plain `up` would
//! leave an existing weight of 0 in place.
//!
//! A load balancer whose own zone has enough nodes receives a weight of 1 %. It then prefers its
//! local nodes, but can fail over to this node immediately.
//!
//! HAProxy keeps the previous state if it gets no response. The node decides the state, and this
//! module only reports it. See `agent-check` in the HAProxy 2.6 configuration manual.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mediamtx_config::haproxy::HAS_WEIGHTS;
use mtxfleet_node::effect::BackendState;
use mtxfleet_node::load_balancer::LoadBalancer;
use mtxfleet_node::publishing::ready_tracker::ReadyTracker;
use mtxfleet_state_dir::state_file::StateFile;
use mtxfleet_wire::BalancerState;
use mtxfleet_wire::StreamName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::players::{self, AnnouncedPage};

/// How long to wait for a poller to identify itself with `agent-send`.
///
/// A poller that sends nothing gets its response only after this timeout, plus 40 ms because the
/// poller's kernel delays the end of the TCP handshake. HAProxy also uses `agent-inter` as the
/// timeout of a poll, so an `agent-inter` of 100 ms requires `agent-send`.
const GREETING_TIMEOUT: Duration = Duration::from_millis(50);

/// The maximum number of bytes to read from a poller.
const MAX_LINE: usize = 256;
/// The limits on the list of cameras from one balancer.
const MAX_HELD_CAMERAS: usize = 8_192;
const MAX_CAMERA_LIST_BYTES: u64 = 256 << 10;

/// The timeout for responding and closing the connection.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of concurrent agent-check connections. Few are needed, because a load
/// balancer polls once per second per backend and each poll takes milliseconds.
const MAX_CONNECTIONS: usize = 64;

/// The delay after `accept` fails, which happens when the process runs out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub struct AgentCheckSettings {
    /// The listen address. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// The load balancers (pollers) that had already received the response `ready` before the agent
    /// restarted. They do not receive it again, so an operator's manual drain in HAProxy survives
    /// the restart.
    pub ready_reported: BTreeSet<String>,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "cannot listen for agent checks on {listen}; choose another address in \
     balancer.haproxy.agent_check"
)]
pub struct AgentCheckError {
    listen: SocketAddr,
    source: io::Error,
}

/// A record of one answered agent check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Poll {
    /// The poller's name: the first line of its `agent-send` text without the weight marker, or its
    /// IP address if it sent no name. Each backend of a load balancer polls separately, and only
    /// `agent-send` tells the backends apart.
    pub poller: String,
    /// The state that was sent to the poller. The node's state may have changed by the time this
    /// record is read.
    pub state: BackendState,
    pub from: IpAddr,
    /// The balancer's own state, which `mtxfleet balancer` sends as the third line of its agent
    /// check.
    pub balancer: Option<BalancerState>,
    /// The publishing cameras that `mtxfleet balancer` moves itself. It sends their names, one per
    /// line, after it has received `drain` or `up 0%`.
    pub cameras: Option<BTreeSet<StreamName>>,
}

/// Counters since the responder started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AgentCheckCounters {
    pub answered: u64,
    /// Connections that were closed immediately because of the connection limit.
    pub refused: u64,
    /// Polls that failed before a response was sent.
    pub broken: u64,
    /// Polls that were answered, but whose `Poll` record was dropped because the `polls` channel
    /// was full.
    pub unreported: u64,
}

/// Answers agent checks. Dropping it closes the listener and every connection.
#[derive(Debug)]
pub struct AgentCheck {
    local: SocketAddr,
    responder: Arc<Responder>,
    task: AbortHandle,
}

/// The state that the connection tasks share.
#[derive(Debug, Default)]
struct Responder {
    state: watch::Sender<Option<BackendState>>,
    leaving_players: watch::Sender<BTreeSet<u32>>,
    served: watch::Sender<BTreeSet<String>>,
    ready_reported: watch::Sender<ReadyTracker>,
    player_page: watch::Sender<Option<AnnouncedPage>>,
    counters: watch::Sender<AgentCheckCounters>,
}

impl AgentCheck {
    /// Starts answering agent checks, and sends a record of each poll to `polls`.
    ///
    /// Until a state is set, a poll waits briefly and is then closed without a response, which
    /// changes nothing in the load balancer. If `polls` is full, the record is dropped and counted
    /// as unreported. That is harmless, because the load balancer polls again within seconds.
    ///
    /// # Errors
    ///
    /// Fails if the address cannot be bound.
    pub async fn start(
        settings: AgentCheckSettings,
        polls: mpsc::Sender<Poll>,
    ) -> Result<Self, AgentCheckError> {
        let AgentCheckSettings {
            listen,
            ready_reported,
        } = settings;
        let failed = |source| AgentCheckError { listen, source };
        let listener = TcpListener::bind(listen).await.map_err(failed)?;
        let local = listener.local_addr().map_err(failed)?;
        let ready_reported = watch::Sender::new(ReadyTracker::restore(ready_reported));
        let responder = Arc::new(Responder {
            ready_reported,
            ..Responder::default()
        });
        let task = tokio::spawn(serve(listener, Arc::clone(&responder), polls)).abort_handle();

        Ok(Self {
            local,
            responder,
            task,
        })
    }

    /// Saves the list of load balancers that have received the response `ready` to `file`, and
    /// keeps it up to date until the responder is dropped.
    pub fn persist_to(&self, file: StateFile<BTreeSet<String>>) {
        let mut ready_reported = self.responder.ready_reported.subscribe();
        tokio::spawn(async move {
            while ready_reported.changed().await.is_ok() {
                let by = ready_reported.borrow_and_update().completed();
                if let Err(error) = file.save(Some(by)).await {
                    tracing::warn!(%error, "cannot save the load balancer state; check the free space in \
                         node.state_dir");
                }
            }
        });
    }

    pub const fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Returns the address of the player page that a balancer announced most recently.
    pub fn player_page(&self) -> watch::Receiver<Option<AnnouncedPage>> {
        self.responder.player_page.subscribe()
    }

    pub fn counters(&self) -> AgentCheckCounters {
        *self.responder.counters.borrow()
    }
}

impl LoadBalancer for AgentCheck {
    /// Sets the backend state that all later agent checks receive.
    fn set_state(&self, state: BackendState) {
        self.responder.state.send_replace(Some(state));
    }

    fn move_players(&self, players: BTreeSet<u32>) {
        self.responder.leaving_players.send_replace(players);
    }

    fn set_served(&self, zones: BTreeSet<String>) {
        self.responder.served.send_replace(zones);
    }
}

impl Drop for AgentCheck {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Responder {
    /// Returns the state to send to a poller, waiting until one is set. Call this just before
    /// responding, so that no poll gets an outdated state.
    async fn state_for(&self, poller: &str) -> io::Result<BackendState> {
        let state = *self
            .state
            .subscribe()
            .wait_for(Option::is_some)
            .await
            .map_err(io::Error::other)?;
        let mut state = state.ok_or(io::ErrorKind::NotConnected)?;
        self.ready_reported.send_if_modified(|ready_reported| {
            let before = ready_reported.completed();
            state = ready_reported.answer(poller, state);
            ready_reported.completed() != before
        });

        match &mut state {
            BackendState::Up { weight } | BackendState::Ready { weight }
                if self.is_served(poller) =>
            {
                *weight = 1.min(*weight)
            }
            _ => {}
        }
        Ok(state)
    }

    /// Returns true if the polling load balancer is in a zone that has enough nodes of its own. The
    /// zone is read from `poller`, which has the form `NAME.ZONE/...`.
    fn is_served(&self, poller: &str) -> bool {
        let name = poller.split('/').next().unwrap_or_default();
        let is_of = |zone: &String| {
            name.strip_suffix(zone.as_str())
                .is_some_and(|name| name.ends_with('.'))
        };
        self.served.borrow().iter().any(is_of)
    }
}

async fn serve(listener: TcpListener, responder: Arc<Responder>, polls: mpsc::Sender<Poll>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(_) if connections.len() >= MAX_CONNECTIONS => responder.counters.send_modify(|counted| counted.refused += 1),
                Ok((stream, peer)) => _ = connections.spawn(handle(stream, peer, Arc::clone(&responder), polls.clone())),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an agent-check connection; if the process is out of file \
                         descriptors, raise LimitNOFILE");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(_) = connections.join_next() => while connections.try_join_next().is_some() {},
        }
    }
}

async fn handle(
    mut stream: TcpStream,
    peer: SocketAddr,
    responder: Arc<Responder>,
    polls: mpsc::Sender<Poll>,
) {
    let sent = first_line(&mut stream).await;
    if players::is_http_request(&sent) {
        if let Some(player_page) = players::page(&sent, peer.ip()) {
            responder.player_page.send_replace(Some(player_page));
        }
        let leaving = players::leaving(
            *responder.state.borrow(),
            &responder.leaving_players.borrow(),
        );
        // Ignore errors, because the web player may disconnect at any time.
        let _ =
            tokio::time::timeout(RESPONSE_TIMEOUT, players::answer(sent, stream, leaving)).await;
        return;
    }

    let Greeting {
        name,
        has_weights,
        balancer,
    } = Greeting::parse(&sent);
    let poller = if name.is_empty() {
        peer.ip().to_string()
    } else {
        name
    };
    let answer = async {
        let state = responder.state_for(&poller).await?;
        stream
            .write_all(text(state, has_weights).as_bytes())
            .await?;
        stream.shutdown().await?;
        Ok::<_, io::Error>(state)
    };

    let Ok(Ok(state)) = tokio::time::timeout(RESPONSE_TIMEOUT, answer).await else {
        responder
            .counters
            .send_modify(|counted| counted.broken += 1);
        return;
    };

    responder
        .counters
        .send_modify(|counted| counted.answered += 1);
    let cameras = match (state, balancer) {
        (BackendState::Drain | BackendState::Up { weight: 0 }, Some(_)) => {
            held_cameras(stream).await
        }
        _ => None,
    };
    if polls
        .try_send(Poll {
            poller,
            state,
            from: peer.ip(),
            balancer,
            cameras,
        })
        .is_err()
    {
        responder
            .counters
            .send_modify(|counted| counted.unreported += 1);
    }
}

async fn held_cameras(stream: TcpStream) -> Option<BTreeSet<StreamName>> {
    let mut names = String::new();
    tokio::time::timeout(
        RESPONSE_TIMEOUT,
        stream
            .take(MAX_CAMERA_LIST_BYTES)
            .read_to_string(&mut names),
    )
    .await
    .ok()?
    .ok()?;
    Some(
        names
            .lines()
            .filter_map(|name| StreamName::new(name).ok())
            .take(MAX_HELD_CAMERAS)
            .collect(),
    )
}

/// The text with which a load balancer identifies itself at the start of an agent check (HAProxy's
/// `agent-send`).
pub(crate) struct Greeting {
    /// The load balancer's name, which is the first line that it sent, with control characters
    /// replaced.
    name: String,
    /// True if the load balancer has configured server weights above HAProxy's default of 1.
    /// Otherwise any percentage below 100 would round the weight down to 0.
    has_weights: bool,
    balancer: Option<BalancerState>,
}

/// Reads until the first newline, the size limit, the timeout or the end of the stream. HAProxy
/// sends all lines together, so any second line arrives with the first.
async fn first_line(stream: &mut TcpStream) -> Vec<u8> {
    let mut sent = Vec::with_capacity(MAX_LINE);
    let read = async {
        while sent.len() < MAX_LINE
            && !sent.contains(&b'\n')
            && !sent.ends_with(HAS_WEIGHTS.as_bytes())
        {
            let remaining = (MAX_LINE - sent.len()) as u64;
            if !matches!(stream.take(remaining).read_buf(&mut sent).await, Ok(1..)) {
                break;
            }
        }
    };

    // On a timeout, use whatever has arrived.
    let _ = tokio::time::timeout(GREETING_TIMEOUT, read).await;
    sent
}

impl Greeting {
    pub(crate) fn parse(sent: &[u8]) -> Self {
        let mut lines = sent.split(|b| *b == b'\n');
        let printable = |c: char| {
            if c.is_control() {
                char::REPLACEMENT_CHARACTER
            } else {
                c
            }
        };
        let first = String::from_utf8_lossy(lines.next().unwrap_or_default());
        let first = first.trim();

        // A server that was added through HAProxy's runtime API can send only one line. In that
        // case the `HAS_WEIGHTS` marker follows the name on the same line.
        let name = first.strip_suffix(HAS_WEIGHTS).unwrap_or(first).trim_end();
        Self {
            name: name.chars().map(printable).collect(),
            has_weights: name != first
                || lines
                    .next()
                    .is_some_and(|line| line.trim_ascii() == HAS_WEIGHTS.as_bytes()),
            balancer: lines
                .next()
                .and_then(|line| BalancerState::from_line(&String::from_utf8_lossy(line))),
        }
    }
}

fn text(state: BackendState, has_weights: bool) -> String {
    let share = |weight| if has_weights { weight } else { 100 };
    match state {
        BackendState::Up { weight } => format!("up {}%\n", share(weight)),
        BackendState::Ready { weight } => format!("ready up {}%\n", share(weight)),
        BackendState::Drain => "drain\n".to_owned(),
        BackendState::Down => "down\n".to_owned(),
    }
}

#[cfg(test)]
#[path = "tests/haproxy.rs"]
mod tests;
