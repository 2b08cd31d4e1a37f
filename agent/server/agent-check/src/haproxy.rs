//! HAProxy's agent-check: a poller connects, may say who it is (`agent-send`), and is answered one line that says what
//! the load balancer is to do with this node.
//!
//! | word | answer | effect (HAProxy 2.6) |
//! |---|---|---|
//! | [`BalancerWord::Up`] | `up 75%` | weight; an operator's own drain by hand stays |
//! | [`BalancerWord::Ready`] | `ready up 75%` | leaves `drain` and `maint` too; [`ReadyHeard`] knows who still has to hear it |
//! | [`BalancerWord::Drain`] | `drain` | nothing new comes, what runs goes on |
//! | [`BalancerWord::Down`] | `down` | nothing new comes; sessions of players stay, since rendered files have `option persist` |
//!
//! HAProxy takes the percentage of the server's own weight, in whole numbers, and that weight is 1 unless its file says
//! otherwise: 90 % of it is 0, which is out of service. So a share is said only to pollers whose `agent-send` has
//! [`mediamtx_config::haproxy::HAS_WEIGHTS`] as its second line, or at the end of its only one. Others hear `up 100%`, and not a plain `up`, which would
//! leave a server at the 0 that it may have.
//!
//! A load balancer of a zone that sees to itself hears a share of 1 %, which leaves this node to those of its own: it is not out of
//! service there, and takes over at once where nobody else is left.
//!
//! Silence changes nothing at the load balancer, so an agent that is to be obeyed must answer. The node decides which
//! word; here it is only said. Reference: HAProxy 2.6 configuration manual, `agent-check`.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mediamtx_config::haproxy::HAS_WEIGHTS;
use mtxfleet_node::effect::BalancerWord;
use mtxfleet_node::publishing::ready_heard::ReadyHeard;
use mtxfleet_state_dir::state_file::StateFile;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::LoadBalancer;
use super::players::{self, Shown};

/// A poller that sends a line does so with its connection; one that does not waits for the answer this long. To that
/// the kernel of its machine adds 40 ms (it delays the end of the handshake when there is nothing to send), so an
/// `agent-inter` of 100 ms, which is the poll's timeout too, needs `agent-send`.
const LINE: Duration = Duration::from_millis(50);

/// The most that is read of a poller's lines.
const MAX_LINE: usize = 256;

/// Bound on answering and closing.
const ANSWER: Duration = Duration::from_secs(2);

/// One load balancer polls once per backend and second, and each poll lasts some milliseconds.
const MAX_CONNECTIONS: usize = 64;

/// After `accept` failed, as it does when the process has no file descriptor left.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub struct AgentCheckSettings {
    /// Where pollers connect; port 0 takes a free one.
    pub listen: SocketAddr,
    /// Those that had heard `ready` when the agent ended: an operator's drain in HAProxy outlasts its restart.
    pub ready_heard: BTreeSet<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot listen for agent-checks on {listen}; choose another address in balancer.haproxy.agent_check")]
pub struct AgentCheckError {
    listen: SocketAddr,
    source: io::Error,
}

/// A poller was answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Poll {
    /// The first line that its `agent-send` makes it send, trimmed, without its weight; without one its IP address. Two backends of one load
    /// balancer poll separately, and only `agent-send` tells them apart.
    pub who: String,
    /// What it was told. A poll that was answered before the word changed does not count as told, however late its
    /// report is read.
    pub said: BalancerWord,
    pub from: IpAddr,
}

/// Counted since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AgentCheckCounters {
    pub answered: u64,
    /// Connections closed at once, as there were too many.
    pub refused: u64,
    /// Polls that broke before they were answered.
    pub broken: u64,
    /// Answered, but not reported: the channel was full.
    pub unreported: u64,
}

/// Answers agent checks. Dropping it closes the listener and every connection.
#[derive(Debug)]
pub struct AgentCheck {
    local: SocketAddr,
    responder: Arc<Responder>,
    task: AbortHandle,
}

/// What pollers are to be told, and what they tell.
#[derive(Debug, Default)]
struct Responder {
    word: watch::Sender<Option<BalancerWord>>,
    served: watch::Sender<BTreeSet<String>>,
    ready_heard: watch::Sender<ReadyHeard>,
    shown: watch::Sender<Option<Shown>>,
    counters: watch::Sender<AgentCheckCounters>,
}

impl AgentCheck {
    /// Answers the word that is set, and reports each poll on `polls`. Before there is one, a poll waits for it for a moment,
    /// and is closed unanswered then, which changes nothing at the load balancer. When `polls` is full the report is dropped and
    /// counted: the poller comes again within seconds.
    ///
    /// # Errors
    /// When the address cannot be bound.
    pub async fn start(settings: AgentCheckSettings, polls: mpsc::Sender<Poll>) -> Result<Self, AgentCheckError> {
        let AgentCheckSettings { listen, ready_heard } = settings;
        let failed = |source| AgentCheckError { listen, source };
        let listener = TcpListener::bind(listen).await.map_err(failed)?;
        let local = listener.local_addr().map_err(failed)?;
        let ready_heard = watch::Sender::new(ReadyHeard::before(ready_heard));
        let responder = Arc::new(Responder { ready_heard, ..Responder::default() });
        let task = tokio::spawn(serve(listener, Arc::clone(&responder), polls)).abort_handle();
        Ok(Self { local, responder, task })
    }

    /// Keeps in this file who has heard `ready`, until this value is dropped.
    pub fn keep_in(&self, file: StateFile<BTreeSet<String>>) {
        let mut ready_heard = self.responder.ready_heard.subscribe();
        tokio::spawn(async move {
            while ready_heard.changed().await.is_ok() {
                let by = ready_heard.borrow_and_update().by();
                if let Err(error) = file.save(Some(by)).await {
                    tracing::warn!(%error, "which load balancers know this node is not on disk; free space in node.state_dir");
                }
            }
        });
    }

    pub const fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Where a balancer shows streams, as the last that said so has it.
    pub fn shown(&self) -> watch::Receiver<Option<Shown>> {
        self.responder.shown.subscribe()
    }

    pub fn counters(&self) -> AgentCheckCounters {
        *self.responder.counters.borrow()
    }
}

impl LoadBalancer for AgentCheck {
    /// Every poll that is answered after this call gets this word.
    fn set_word(&self, word: BalancerWord) {
        self.responder.word.send_replace(Some(word));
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
    /// Waits until there is a word. Taken at the last moment, so that no poll answered after a change gets the word before it.
    async fn word_for(&self, who: &str) -> io::Result<BalancerWord> {
        let word = *self.word.subscribe().wait_for(Option::is_some).await.map_err(io::Error::other)?;
        let mut word = word.ok_or(io::ErrorKind::NotConnected)?;
        self.ready_heard.send_if_modified(|ready_heard| {
            let before = ready_heard.by();
            word = ready_heard.answer(who, word);
            ready_heard.by() != before
        });
        match &mut word {
            BalancerWord::Up { weight } | BalancerWord::Ready { weight } if self.is_served(who) => *weight = 1,
            _ => {}
        }
        Ok(word)
    }

    /// Its name, which ends with that of its zone, is the first part of what it says.
    fn is_served(&self, who: &str) -> bool {
        let name = who.split('/').next().unwrap_or_default();
        let is_of = |zone: &String| name.strip_suffix(zone.as_str()).is_some_and(|name| name.ends_with('.'));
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
                    tracing::warn!(%error, "agent-check: a connection could not be accepted; if files ran out, raise LimitNOFILE");
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                }
            },
            Some(_) = connections.join_next() => while connections.try_join_next().is_some() {},
        }
    }
}

async fn handle(mut stream: TcpStream, peer: SocketAddr, responder: Arc<Responder>, polls: mpsc::Sender<Poll>) {
    let sent = first_line(&mut stream).await;
    if players::is_question(&sent) {
        if let Some(shown) = players::page(&sent, peer.ip()) {
            responder.shown.send_replace(Some(shown));
        }
        let word = *responder.word.borrow();
        // Who asks may leave at any time.
        let _ = tokio::time::timeout(ANSWER, players::answer(sent, stream, word)).await;
        return;
    }
    let Greeting { name, has_weights } = Greeting::of(&sent);
    let who = if name.is_empty() { peer.ip().to_string() } else { name };
    let answer = async {
        let word = responder.word_for(&who).await?;
        stream.write_all(text(word, has_weights).as_bytes()).await?;
        stream.shutdown().await?;
        Ok::<_, io::Error>(word)
    };
    let Ok(Ok(said)) = tokio::time::timeout(ANSWER, answer).await else {
        responder.counters.send_modify(|counted| counted.broken += 1);
        return;
    };
    responder.counters.send_modify(|counted| counted.answered += 1);
    if polls.try_send(Poll { who, said, from: peer.ip() }).is_err() {
        responder.counters.send_modify(|counted| counted.unreported += 1);
    }
}

/// What a poller says of itself.
pub(crate) struct Greeting {
    /// Its first line, or what came of it.
    name: String,
    /// Its servers have a weight of which a share can be taken.
    has_weights: bool,
}

/// Reads to the end of the first line, its bound in length, in time, or its own end. HAProxy sends all lines at once, so what
/// follows the first has come with it.
async fn first_line(stream: &mut TcpStream) -> Vec<u8> {
    let mut sent = Vec::with_capacity(MAX_LINE);
    let read = async {
        while sent.len() < MAX_LINE && !sent.contains(&b'\n') && !sent.ends_with(HAS_WEIGHTS.as_bytes()) {
            let most = (MAX_LINE - sent.len()) as u64;
            if !matches!(stream.take(most).read_buf(&mut sent).await, Ok(1..)) {
                break;
            }
        }
    };
    // Time over or not: what has come is taken.
    let _ = tokio::time::timeout(LINE, read).await;
    sent
}

impl Greeting {
    pub(crate) fn of(sent: &[u8]) -> Self {
        let mut lines = sent.split(|b| *b == b'\n');
        let printable = |c: char| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c };
        let first = String::from_utf8_lossy(lines.next().unwrap_or_default());
        let first = first.trim();
        // A server that HAProxy was given while it ran: its command is one line, and so is what it sends.
        let name = first.strip_suffix(HAS_WEIGHTS).unwrap_or(first).trim_end();
        Self {
            name: name.chars().map(printable).collect(),
            has_weights: name != first || lines.next().is_some_and(|line| line.trim_ascii() == HAS_WEIGHTS.as_bytes()),
        }
    }
}

fn text(word: BalancerWord, has_weights: bool) -> String {
    let share = |weight| if has_weights { weight } else { 100 };
    match word {
        BalancerWord::Up { weight } => format!("up {}%\n", share(weight)),
        BalancerWord::Ready { weight } => format!("ready up {}%\n", share(weight)),
        BalancerWord::Drain => "drain\n".to_owned(),
        BalancerWord::Down => "down\n".to_owned(),
    }
}

#[cfg(test)]
#[path = "tests/haproxy.rs"]
mod tests;
