//! Opens HLS streams in advance while a node drains.
//!
//! If a stream has not been played over HLS on a node for a minute, a player on that node must wait
//! until whole segments have been produced. This module requests the draining node's streams
//! through HAProxy, which prepares them on the nodes that will get its viewers.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use mtxfleet_connections::AgentClient;
use mtxfleet_tls::proof;
use mtxfleet_wire::{Mono, StreamName};
use reqwest::{RequestBuilder, StatusCode};
use tokio::task::JoinSet;

use crate::settings::Frontends;

/// How long after a node starts to drain its HLS streams are opened on other nodes. By then,
/// HAProxy has stopped sending new clients to the node.
const BEGIN_AFTER: Duration = Duration::from_secs(2);

/// The interval between the requests that keep a draining node's HLS streams open on other nodes.
/// MediaMTX closes an HLS stream that has had no player for a minute.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// The request timeout, which allows for the wait for a keyframe and a segment.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct HlsWarmer {
    client: reqwest::Client,
    /// The base URL of HAProxy's own HLS frontend.
    hls: String,
    /// The query string of the requests that open HLS streams in advance. Its `warm` parameter
    /// tells agents not to count the request as a viewer.
    query: String,
    agents: AgentClient,
    next: Option<Mono>,
}

impl HlsWarmer {
    /// Returns `None` if the balancer does not serve HLS.
    ///
    /// # Errors
    /// Fails if the HTTP client cannot be created.
    pub fn new(
        frontends: &Frontends,
        worker_token_file: Option<PathBuf>,
    ) -> Result<Option<Self>, reqwest::Error> {
        let Some((bind, _)) = frontends.hls else {
            return Ok(None);
        };
        let ip = match bind.ip() {
            ip if !ip.is_unspecified() => ip,
            IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        };
        let scheme = if frontends.tls.is_some() {
            "https"
        } else {
            "http"
        };

        // Skip verification, because the certificate is issued for the public name and not for this
        // local address.
        let client = mtxfleet_sys::agent_credentials::direct()
            .timeout(TIMEOUT)
            .tls_danger_accept_invalid_certs(true);
        Ok(Some(Self {
            client: client.build()?,
            hls: format!("{scheme}://{}", SocketAddr::new(ip, bind.port())),
            query: format!("warm={}", frontends.name),
            agents: AgentClient::new(worker_token_file),
            next: None,
        }))
    }

    /// Whether to open the draining nodes' HLS streams on other nodes now. That is due shortly
    /// after a drain starts, and periodically while it lasts.
    pub fn is_due(&mut self, now: Mono, is_draining: bool) -> bool {
        if !is_draining {
            self.next = None;
            return false;
        }
        let is_due = now >= *self.next.get_or_insert(Mono(now.0 + BEGIN_AFTER));
        if is_due {
            self.next = Some(Mono(now.0 + REPEAT_INTERVAL));
        }
        is_due
    }

    pub fn open(&self, streams: BTreeSet<StreamName>) {
        let mut query = self.query.clone();
        if let Ok(token) = self.agents.token() {
            query += &format!("&{}", proof::own_connection(&token));
        }
        let ask = |stream: StreamName| {
            self.client
                .get(format!("{}/{stream}/index.m3u8?{query}", self.hls))
        };
        let mut requests: Vec<_> = streams.into_iter().map(ask).collect();
        tokio::spawn(async move {
            // If the first stream requires authentication, the others would be rejected too.
            let Some(first) = requests.pop() else { return };
            if first
                .send()
                .await
                .is_ok_and(|answer| answer.status() == StatusCode::UNAUTHORIZED)
            {
                return;
            }

            requests
                .into_iter()
                .map(RequestBuilder::send)
                .collect::<JoinSet<_>>()
                .join_all()
                .await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_opened_early_in_a_drain_and_periodically() {
        _ = rustls::crypto::ring::default_provider().install_default();
        let hls = Some((SocketAddr::from(([0, 0, 0, 0], 9888)), 8888));
        let frontends = Frontends {
            name: "lb-1".to_owned(),
            hls,
            ..Frontends::default()
        };
        let mut warmer = HlsWarmer::new(&frontends, None)
            .unwrap()
            .expect("HLS is served");
        assert_eq!(
            warmer.hls, "http://127.0.0.1:9888",
            "a wildcard address is reached through loopback"
        );

        let mut due =
            |second, is_draining| warmer.is_due(Mono(Duration::from_secs(second)), is_draining);
        let due_at: Vec<u64> = (10..100).filter(|second| due(*second, true)).collect();
        assert_eq!(due_at, [12, 42, 72]);
        assert!(
            !due(100, false) && !due(101, true) && due(103, true),
            "the next drain"
        );
    }
}
