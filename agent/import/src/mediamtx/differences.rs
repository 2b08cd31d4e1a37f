//! Names the differences in behaviour that follow from defaults, and so need not show in a file's
//! keys.

use mediamtx_config::Map;

use super::is_set;
use super::listeners::{Listeners, allows_transport};
use super::surroundings::Surroundings;
use crate::Source;

pub(super) fn report(
    root: &Map,
    listeners: &Listeners,
    surroundings: &Surroundings,
    source: &mut Source,
) {
    let mut note =
        |applies: bool, message: &str| source.notes.extend(applies.then(|| message.to_owned()));
    let has_address_rule = source.users.iter().any(|user| {
        !user.networks.is_empty()
            && user.permissions[..2]
                .iter()
                .any(|streams| !streams.is_empty())
    });
    let stream_ports = [
        Some(listeners.rtsp),
        listeners.rtmp,
        listeners.hls,
        listeners.webrtc,
        listeners.srt,
    ];
    let are_mixed = stream_ports
        .iter()
        .flatten()
        .any(|listener| listener.ip != listeners.rtsp.ip);
    let is_external = source
        .settings
        .iter()
        .any(|(key, _)| ["access.http", "access.jwks"].contains(key));

    note(
        root.get("moq").is_none_or(is_set) || allows_transport(root, "multicast"),
        "Clients cannot use MoQ or RTSP multicast.",
    );
    note(
        are_mixed && surroundings.is_on_network() && !source.users.is_empty(),
        "The old server had RTSP turned off, or kept only some protocols private. A client that could \
         publish or watch over one protocol can do so over all of them at the nodes' own ports. To \
         prevent that, protect those ports with a firewall.",
    );
    note(
        has_address_rule && listeners.srt.is_some(),
        "A user that is limited to networks cannot use SRT through a balancer. Give such a client a \
         user without networks. From another machine, it can also use a node's own SRT port.",
    );
    note(
        listeners.webrtc.is_some(),
        "WHIP publishers send media to the port after that of WebRTC viewers, usually UDP 8190.",
    );
    note(
        is_external && listeners.metrics.is_some(),
        "A client with credentials needs the action api to read the metrics.",
    );
    note(
        listeners.metrics.is_some() && !source.applications.api_users.is_empty(),
        "Users of the API can also read the metrics, and only from addresses that may use the API.",
    );
    note(
        listeners.api.is_some(),
        "As in a restart of MediaMTX, changes that were made through its API are lost. Make them \
         once more, and the fleet keeps them.",
    );
    note(
        !source.record_paths.patterns.is_empty(),
        "New recordings are in mediamtx.recording_dir on the camera's node, not in recordPath.",
    );
}
