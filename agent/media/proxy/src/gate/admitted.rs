//! Decides from a request whether its client can be served from the balancer's own copy of the
//! stream, which viewers share, and with which options.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_connections::parse_basic_auth;
use mtxfleet_connections::target::Target;
use mtxfleet_connections::{HandoverKind, Introduction, SessionGrant};
use mtxfleet_wire::StreamName;
use rtsp_types::{Request, headers};
use serde::{Deserialize, Serialize};

use crate::upstream::Access;

/// How far a viewer may fall behind if it asks for `?latest` without a value.
const DEFAULT_LATEST: Duration = Duration::from_secs(2);

/// The query parameters of workers and relays, which handle drains without the balancer.
const NON_VIEWER_PARAMETERS: [&str; 2] = ["worker", "leg"];

/// A viewer that is served from the balancer's own copy of a stream. It is sent to a new process in
/// an upgrade, so the field names must not change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Admitted {
    pub stream: StreamName,
    pub access: Access,
    pub own: SocketAddr,
    pub latest: Option<Duration>,
    /// The user name of the ticket that the node accepted. A ticket is a credential that the
    /// balancer sends in place of the viewer's password.
    pub ticket_user: Option<String>,
    /// In a handover, the time since the viewer was authenticated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age: Option<Duration>,
    /// In a handover, the request that renews the viewer's grant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<mtxfleet_wire::GrantRequest>,
}

impl Admitted {
    pub(super) fn introduction(self, authenticated: tokio::time::Instant) -> Introduction {
        Introduction(Arc::new(move || {
            let current = Self {
                age: Some(authenticated.elapsed()),
                renewal: self.access.grant.as_ref().map(SessionGrant::renewal),
                ..self.clone()
            };
            HandoverKind::Viewer(serde_json::to_value(current).unwrap_or_default())
        }))
    }

    /// Checks whether the client can be served from a shared stream, and returns the reason if it
    /// cannot. `ends` holds the local and the remote address.
    pub(super) fn new(
        request: &Request<Vec<u8>>,
        target: &Target,
        ends: (SocketAddr, SocketAddr),
    ) -> Result<Self, &'static str> {
        if !is_viewer(target) {
            return Err("it is a worker or a node");
        }

        // A Digest response is valid for one node only. The balancer could not reuse it to move the
        // shared stream to another node.
        let login = request
            .header(&headers::AUTHORIZATION)
            .map(|header| parse_basic_auth(header.as_str()));
        let login = login
            .map(|login| login.ok_or("it does not use Basic authentication"))
            .transpose()?;
        let stream = StreamName::new(target.path.as_str())
            .map_err(|_| "its path is not a valid stream name")?;
        let query = target
            .query
            .split('&')
            .filter(|pair| pair.split('=').next() != Some("latest"));
        let access = Access {
            login,
            query: query.collect::<Vec<_>>().join("&"),
            client: ends.1,
            grant: None,
        };

        Ok(Self {
            stream,
            access,
            own: ends.0,
            latest: latest(target),
            ticket_user: None,
            age: None,
            renewal: None,
        })
    }
}

pub(super) fn is_viewer(target: &Target) -> bool {
    !parameters(target).any(|(name, _)| NON_VIEWER_PARAMETERS.contains(&name))
}

/// Returns the key that is hashed to choose a node.
///
/// Normally the key is the path, so that all clients of a stream reach the same node. If a worker
/// adds `&apart` to ask for a different node, the key includes the query.
pub(super) fn node_key(target: &Target) -> String {
    if target.query.ends_with("&apart") {
        format!("{}?{}", target.path, target.query)
    } else {
        target.path.clone()
    }
}

fn latest(target: &Target) -> Option<Duration> {
    let (_, value) = parameters(target).find(|(name, _)| *name == "latest")?;
    let seconds = value.and_then(|value| value.parse().ok());
    Some(
        seconds
            .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
            .unwrap_or(DEFAULT_LATEST),
    )
}

fn parameters(target: &Target) -> impl Iterator<Item = (&str, Option<&str>)> {
    let pairs = target.query.split('&').filter(|pair| !pair.is_empty());
    pairs.map(|pair| {
        pair.split_once('=')
            .map_or((pair, None), |(name, value)| (name, Some(value)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(query: &str) -> Target {
        Target {
            path: "site/cam1".to_owned(),
            query: query.to_owned(),
            track: None,
        }
    }

    #[test]
    fn query_distinguishes_workers_and_nodes_from_viewers() {
        for (query, expected) in [
            ("", true),
            ("token=worker", true),
            ("worker=a&leg=b", false),
            ("pull=d1&leg=b", false),
            ("pull=1&warm=1", true),
        ] {
            assert_eq!(is_viewer(&target(query)), expected, "{query}");
        }

        assert_eq!(node_key(&target("worker=a&leg=b")), "site/cam1");
        assert_eq!(
            node_key(&target("worker=a&leg=b&apart")),
            "site/cam1?worker=a&leg=b&apart"
        );
    }

    #[test]
    fn viewer_can_ask_for_the_latest_frames() {
        let limits = ["a=b", "latest", "a&latest=0.5"].map(|query| latest(&target(query)));
        assert_eq!(
            limits,
            [None, Some(DEFAULT_LATEST), Some(Duration::from_millis(500))]
        );
    }

    #[test]
    fn only_basic_credentials_can_be_reused() {
        assert_eq!(
            parse_basic_auth("basic YW5uOnM6Yw=="),
            Some(("ann".to_owned(), "s:c".to_owned()))
        );
        assert_eq!(parse_basic_auth("Digest username=\"ann\""), None);
    }
}
