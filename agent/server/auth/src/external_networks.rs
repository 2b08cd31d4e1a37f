//! Reads `[external_networks]`, which does for external authentication what `networks` does for a
//! user. It is a section of its own, because older agents reject unknown keys in `[access]`.

use std::collections::BTreeMap;

use mediamtx_config::Network;
use mtxfleet_config_reader::section::Section;

use crate::AuthRequest;

#[derive(Debug, Clone, Default)]
pub struct ExternalNetworks(BTreeMap<&'static str, Vec<Network>>);

impl ExternalNetworks {
    pub fn read(section: &Section<'_>) -> Self {
        section.about(
            "The networks from which `access.http` and `access.jwks` can admit clients. A missing \
             key allows all networks, and an empty list allows none. An entry that starts with `!` \
             is an exception. A \
             [migration](../start/migrate.md#private-ports-stay-private) sets these keys for ports \
             that were private or off.",
        );
        let keys = [
            ("rtsp", "Networks of RTSP clients."),
            ("rtmp", "Networks of RTMP clients."),
            ("hls", "Networks of HLS viewers."),
            ("webrtc", "Networks of WebRTC clients."),
            ("srt", "Networks of SRT clients."),
            ("playback", "Networks of clients that play recordings."),
            ("api", "Networks of clients of the control API."),
        ];
        let read = |(key, meaning)| {
            let entries = section
                .key(key, meaning)
                .otherwise("all")
                .list(&["10.1.0.0/16"], entry);
            let [allowed, exceptions] = [false, true].map(|wanted| {
                Vec::from_iter(
                    entries
                        .iter()
                        .filter(|(_, is_exception)| *is_exception == wanted)
                        .map(|(network, _)| *network),
                )
            });
            section
                .has(key)
                .then(|| (key, Network::subtract(&allowed, &exceptions)))
        };
        Self(keys.into_iter().filter_map(read).collect())
    }

    pub fn depend_on_address(&self) -> bool {
        self.0.values().any(|networks| !networks.is_empty())
    }

    /// Returns the networks of the protocols whose clients can come through a load balancer.
    pub(super) fn balanced(&self) -> Vec<Network> {
        let is_balanced = |key: &str| !matches!(key, "playback" | "api");
        let lists = self.0.iter().filter(|(key, _)| is_balanced(key));
        lists.flat_map(|(_, networks)| networks.clone()).collect()
    }

    pub(super) fn allow(&self, request: &AuthRequest) -> bool {
        let key = match (request.action.as_str(), request.text("protocol")) {
            // A worker fetches the frames that its RTSP session has missed.
            ("read", "") => "rtsp",
            ("publish" | "read", protocol) => protocol,
            (action, _) => action,
        };
        self.0
            .get(key)
            .is_none_or(|networks| request.is_from(networks))
    }
}

/// Returns the network, and whether it is an exception.
fn entry(text: &str) -> Result<(Network, bool), String> {
    let exception = text.strip_prefix('!');
    Ok((exception.unwrap_or(text).parse()?, exception.is_some()))
}
