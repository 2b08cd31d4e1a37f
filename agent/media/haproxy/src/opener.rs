//! Whoever plays HLS waits for whole segments, where nobody has played that stream for a minute. So while a node drains, HAProxy is asked
//! for what is watched there: the nodes that its viewers will be sent to have it ready.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use mtxfleet_wire::{Mono, StreamName};
use reqwest::{RequestBuilder, StatusCode};
use tokio::task::JoinSet;

use crate::settings::Frontends;

/// HAProxy has heard by then that the node takes nobody.
const BEGIN_AFTER: Duration = Duration::from_secs(2);

/// MediaMTX closes after a minute what nobody plays.
const AGAIN_AFTER: Duration = Duration::from_secs(30);

/// A keyframe and a segment take some seconds.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct Opener {
    client: reqwest::Client,
    /// HAProxy's own.
    hls: String,
    /// By `warm` the agents know that nobody watches.
    query: String,
    next: Option<Mono>,
}

impl Opener {
    /// `None` where no HLS is served.
    ///
    /// # Errors
    /// When there is no client for HTTP.
    pub fn new(frontends: &Frontends) -> Result<Option<Self>, reqwest::Error> {
        let Some((bind, _)) = frontends.hls else { return Ok(None) };
        let ip = match bind.ip() {
            ip if !ip.is_unspecified() => ip,
            IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        };
        let scheme = if frontends.tls.is_some() { "https" } else { "http" };
        // The certificate is for the name that viewers know.
        let client = reqwest::Client::builder().no_proxy().timeout(TIMEOUT).tls_danger_accept_invalid_certs(true);
        Ok(Some(Self {
            client: client.build()?,
            hls: format!("{scheme}://{}", SocketAddr::new(ip, bind.port())),
            query: format!("warm={}", frontends.name),
            next: None,
        }))
    }

    /// Soon after a drain begins, and again as long as there is one.
    pub fn is_due(&mut self, now: Mono, is_draining: bool) -> bool {
        if !is_draining {
            self.next = None;
            return false;
        }
        let is_due = now >= *self.next.get_or_insert(Mono(now.0 + BEGIN_AFTER));
        if is_due {
            self.next = Some(Mono(now.0 + AGAIN_AFTER));
        }
        is_due
    }

    pub fn open(&self, streams: BTreeSet<StreamName>) {
        let ask = |stream: StreamName| self.client.get(format!("{}/{stream}/index.m3u8?{}", self.hls, self.query));
        let mut asking: Vec<_> = streams.into_iter().map(ask).collect();
        tokio::spawn(async move {
            // Where one wants a login, the others would only be refused, too.
            let Some(first) = asking.pop() else { return };
            if first.send().await.is_ok_and(|answer| answer.status() == StatusCode::UNAUTHORIZED) {
                return;
            }
            asking.into_iter().map(RequestBuilder::send).collect::<JoinSet<_>>().join_all().await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_opened_soon_after_a_drain_begins_and_again_while_it_lasts() {
        _ = rustls::crypto::ring::default_provider().install_default();
        let hls = Some((SocketAddr::from(([0, 0, 0, 0], 9888)), 8888));
        let frontends = Frontends { name: "lb-1".to_owned(), hls, ..Frontends::default() };
        let mut opener = Opener::new(&frontends).unwrap().expect("HLS is served");
        assert_eq!(opener.hls, "http://127.0.0.1:9888", "no address is everywhere");
        let mut due = |second, is_draining| opener.is_due(Mono(Duration::from_secs(second)), is_draining);
        let of_one: Vec<u64> = (10..100).filter(|second| due(*second, true)).collect();
        assert_eq!(of_one, [12, 42, 72]);
        assert!(!due(100, false) && !due(101, true) && due(103, true), "the next drain");
    }
}
