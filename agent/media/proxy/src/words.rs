//! What agents say of their nodes to load balancers: the same line that HAProxy asks for, so that a node in a drain knows when this
//! balancer sends nobody any more.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use mediamtx_config::haproxy::HAS_WEIGHTS;
use mtxfleet_wire::NodeId;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(1);

/// An answer has some ten characters.
const LONGEST: u64 = 64;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Word {
    /// The node takes new connections.
    pub is_open: bool,
    /// Its share of them, above 0.
    pub weight: f64,
}

impl Word {
    /// `None` where it says nothing of that.
    fn of(answer: &str) -> Option<Self> {
        let mut words = answer.split_ascii_whitespace();
        let is_open = words.clone().find_map(|word| match word {
            "up" | "ready" => Some(true),
            "drain" | "maint" | "down" | "fail" | "stopped" => Some(false),
            _ => None,
        })?;
        let share = words.find_map(|word| word.strip_suffix('%')?.parse().ok());
        Some(Self { is_open, weight: share.unwrap_or(100.0_f64).max(1.0) })
    }
}

/// Asks all at once. Who does not answer is left out: his last word holds.
pub(super) async fn ask(balancer: &str, agents: impl Iterator<Item = (NodeId, SocketAddr)>) -> HashMap<NodeId, Word> {
    let asking = agents.map(|(node, agent)| {
        let greeting = format!("{balancer}/rtsp/{node}\n{HAS_WEIGHTS}\n");
        async move {
            let word = timeout(TIMEOUT, ask_one(agent, &greeting)).await;
            Some((node, word.ok()?.ok()??))
        }
    });
    asking.collect::<JoinSet<_>>().join_all().await.into_iter().flatten().collect()
}

async fn ask_one(agent: SocketAddr, greeting: &str) -> io::Result<Option<Word>> {
    let mut stream = TcpStream::connect(agent).await?;
    stream.write_all(greeting.as_bytes()).await?;
    let mut answer = String::new();
    stream.take(LONGEST).read_to_string(&mut answer).await?;
    Ok(Word::of(&answer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_understood_as_haproxy_does() {
        let word = |is_open, weight| Some(Word { is_open, weight });
        for (answer, understood) in [
            ("ready up 75%\n", word(true, 75.0)),
            ("up 0%\n", word(true, 1.0)),
            ("drain\n", word(false, 100.0)),
            ("", None),
        ] {
            assert_eq!(Word::of(answer), understood, "{answer:?}");
        }
    }
}
