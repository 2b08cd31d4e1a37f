//! Names the differences in behaviour that follow from defaults, and so need not show in a file's
//! keys.

use mediamtx_config::Map;

use super::listeners::{self, Listeners, allows_transport};
use super::paths::Path;
use super::{Options, is_set};
use crate::Source;

pub(super) fn report(
    root: &Map,
    paths: &[Path<'_>],
    listeners: &Listeners,
    options: Options,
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
        are_mixed && options.pins_local_sources && !source.users.is_empty(),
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
        options.takes_ports && listeners.webrtc.is_some(),
        "WHIP publishers send media to the port after that of WebRTC viewers, usually UDP 8190.",
    );
    note(
        is_external && listeners.metrics.is_some(),
        "A client with credentials needs the action api to read the metrics.",
    );
    note(
        listeners.api.is_some(),
        "As in a restart of MediaMTX, paths that were added through its API are lost. Add them \
         once more, and the fleet keeps them.",
    );
    note(
        !source.record_paths.is_empty(),
        "New recordings are in mediamtx.recording_dir on the camera's node, not in recordPath.",
    );

    if !options.takes_ports {
        report_paths(paths, options, source);
        report_listeners(root, listeners, &mut source.skipped);
    }
}

/// `mtxfleet import` adds to a fleet, so it leaves the rules for all streams as they are.
fn report_paths(paths: &[Path<'_>], options: Options, source: &mut Source) {
    let mut note =
        |applies: bool, message: &str| source.notes.extend(applies.then(|| message.to_owned()));
    let published = || paths.iter().filter(|path| path.is_published());

    note(
        !published().any(|path| mtxfleet_paths::is_catch_all(path.name)),
        "The fleet accepts publishers for names that are not listed in the file. To refuse \
         them, list the names in [paths] and set applications.unlisted_paths = false.",
    );
    note(
        published().any(|path| !path.is_recorded(options)),
        "Published streams are now recorded, and users who may play recordings can download \
         them. To prevent that, set record = false in [path_defaults].",
    );
}

fn report_listeners(root: &Map, listeners: &Listeners, skipped: &mut Vec<String>) {
    let mut report = |section: &str, keys: &[(&str, Option<listeners::Listener>)], what: &str| {
        let lines: Vec<String> = keys
            .iter()
            .filter_map(|(key, listener)| Some(format!("{key} = \"{}\"", (*listener)?)))
            .collect();
        skipped.extend((!lines.is_empty()).then(|| {
            format!(
                "{what} If clients use them, add these settings to [{section}] in agent.toml: {}.",
                lines.join(", ")
            )
        }));
    };
    report(
        "mediamtx",
        &[
            ("hls", listeners.hls),
            ("webrtc", listeners.webrtc),
            ("rtmp", listeners.rtmp),
            ("srt", listeners.srt),
            ("webrtc_media_tcp", listeners.webrtc_tcp),
            (
                "webrtc_media",
                listeners
                    .webrtc_udp
                    .filter(|listener| listener.port != 8189),
            ),
        ],
        "Protocols other than RTSP are not enabled.",
    );
    report(
        "applications",
        &[
            ("api_listen", listeners.api),
            ("playback_listen", listeners.playback),
            ("metrics_listen", listeners.metrics),
        ],
        "The ports of the control API, the playback server and the metrics are not opened, and \
         API users are not imported. Agents serve /v3 and /v1/playback on port 8780, and the \
         node's own MediaMTX must use other ports than these.",
    );

    let port = listeners.rtsp.port;
    let origins = listeners::origins(root, [("hls", listeners.hls), ("webrtc", listeners.webrtc)]);
    let messages = [
(port != 8554, format!("The old server's RTSP port {port} is not imported. To make the new MediaMTX listen on that \
     port, set mediamtx.rtsp = \"127.0.0.1:{port}\" in agent.toml.")),
(listeners.rtp.is_some(), "Nodes do not accept RTSP over UDP. Start the balancer with --udp-port if clients need it.".to_owned()),
(!origins.is_empty(), format!("To let pages on other sites play streams, set access.origins = {origins:?}.")),
(!listeners.webrtc_hosts.is_empty(), format!("For webrtcAdditionalHosts, set mediamtx.webrtc_public = {:?} in agent.toml.", listeners.webrtc_hosts)),
];
    skipped.extend(
        messages
            .into_iter()
            .filter_map(|(applies, message)| applies.then_some(message)),
    );
}
