//! A minimal mock fleet for a balancer. It has an agent that lists two nodes, and one RTSP server
//! that acts as both the ingestion and the distribution node. The server copies each publisher's
//! packets to the readers of the same path.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use mtxfleet_wire::{FleetView, Liveness, NodeFacts, NodeState, Role};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::sync::broadcast;
use tokio::task::JoinSet;

use super::clients::{Link, SDP, header};

/// A reader is disconnected if it falls this many socket reads behind its publisher.
const MAX_BACKLOG: usize = 256;

type Paths = Arc<Mutex<HashMap<String, broadcast::Sender<Bytes>>>>;

/// The mock agent and RTSP server that stand in for a fleet behind the balancer. Dropping this
/// value stops both.
pub struct MockNodes {
    pub agent_url: String,
    _tasks: JoinSet<()>,
}

pub async fn start() -> Result<MockNodes> {
    let bind = async || TcpListener::bind("127.0.0.1:0").await;
    let http = bind().await?;
    let check = bind().await?;
    let paths = Paths::default();
    let mut tasks = JoinSet::new();
    let agent_url = format!("http://{}", http.local_addr()?);
    let mut members = Vec::new();
    for (number, role) in [(1, Role::Ingestion), (2, Role::Distribution)] {
        let rtsp = bind().await?;
        let paths = Arc::clone(&paths);
        let mut member =
            mtxfleet_proxy::fixtures::member(number, Liveness::Alive, NodeState::Active);
        let address = rtsp.local_addr()?.to_string();
        let agent_check = check.local_addr()?.port();
        member.facts = Some(NodeFacts {
            rtsp: address,
            http: agent_url.clone(),
            agent_check,
            ..NodeFacts::minimal(role)
        });
        members.push(member);
        tasks.spawn(serve(rtsp, move |link| {
            serve_rtsp(link, Arc::clone(&paths))
        }));
    }

    let fleet: FleetView = mtxfleet_proxy::fixtures::view(members);
    let fleet = Arc::new(serde_json::to_string(&fleet)?);
    tasks.spawn(serve(http, move |link| {
        serve_http(link, Arc::clone(&fleet))
    }));
    tasks.spawn(serve(check, async |mut link: Link| {
        link.socket.write_all(b"ready up 100%\n").await?;
        link.socket.shutdown().await?;
        link.next().await.map(drop)
    }));
    Ok(MockNodes {
        agent_url,
        _tasks: tasks,
    })
}

async fn serve<F: Future<Output = Result<()>> + Send + 'static>(
    listener: TcpListener,
    handle: impl Fn(Link) -> F,
) {
    let mut connections = JoinSet::new();
    while let Ok((socket, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        if let Ok(link) = Link::new(socket) {
            connections.spawn(handle(link));
        }
    }
}

async fn serve_http(mut link: Link, fleet: Arc<String>) -> Result<()> {
    loop {
        let request = link.next().await?;
        if request.starts_with(b"GET /v1/events") {
            // Keep the agent's event stream open without sending anything, because the mock fleet
            // never changes.
            link.socket
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n")
                .await?;
            continue;
        }

        let body = if request.starts_with(b"GET /v1/fleet") {
            fleet.as_str()
        } else {
            "[]"
        };
        link.socket
            .write_all(
                format!(
                    "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}",
                    body.len()
                )
                .as_bytes(),
            )
            .await?;
    }
}

async fn serve_rtsp(mut link: Link, paths: Paths) -> Result<()> {
    let mut publishes = None::<broadcast::Sender<Bytes>>;
    let mut plays = None::<broadcast::Receiver<Bytes>>;
    loop {
        let mut message = tokio::select! {
            message = link.next() => message?,
            Some(packets) = async { Some(plays.as_mut()?.recv().await) } => {
                link.socket.write_all(&packets?).await?;
                continue;
            }
        };
        if message[0] == b'$' {
            while link.received.first() == Some(&b'$')
                && let Some(packet) = link.buffered()
            {
                message.unsplit(packet);
            }
            if let Some(readers) = &publishes {
                _ = readers.send(message.freeze());
            }
            continue;
        }

        let mut words = std::str::from_utf8(&message)?.split([' ', '?']);
        let (method, url) = words.next().zip(words.next()).context("not a request")?;
        let path = url.split('/').nth(3).unwrap_or_default().to_owned();
        let channel = paths
            .lock()
            .expect("no panic")
            .entry(path)
            .or_insert_with(|| broadcast::Sender::new(MAX_BACKLOG))
            .clone();
        let mut rest = "Session: 1\r\n\r\n".to_owned();
        match method {
            "DESCRIBE" => {
                rest = format!(
                    "Content-Base: {url}/\r\nContent-Type: application/sdp\r\n\
                     Content-Length: {}\r\n\r\n{SDP}",
                    SDP.len()
                );
            }
            "SETUP" => rest.insert_str(0, "Transport: RTP/AVP/TCP;unicast;interleaved=0-1\r\n"),
            "RECORD" => publishes = Some(channel),
            "PLAY" => plays = Some(channel.subscribe()),
            _ => {}
        }

        let response = format!(
            "RTSP/1.0 200 OK\r\nCSeq: {}\r\n{rest}",
            header(&message, "CSeq").unwrap_or("0")
        );
        link.socket.write_all(response.as_bytes()).await?;
    }
}
