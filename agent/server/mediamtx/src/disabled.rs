//! Confirms that a protocol whose session list returns 404 is really disabled. A newer MediaMTX may
//! have renamed the route instead, and a drain would then see no sessions and finish while clients
//! are still connected.

use mtxfleet_node::server::sample::{Protocol, ServerProblem};
use serde_json::Value;

use super::client::Client;
use super::listing;

/// Fails unless MediaMTX's configuration shows that all of these protocols are disabled.
pub(super) async fn confirm(
    client: &mut Client,
    unlisted: &[Protocol],
) -> Result<(), ServerProblem> {
    if unlisted.is_empty() {
        return Ok(());
    }
    let global = client.get("/v3/config/global/get").await?;
    let global: Value = global
        .and_then(|body| serde_json::from_slice(body).ok())
        .unwrap_or_default();
    match unlisted
        .iter()
        .find(|protocol| !is_disabled(&global, **protocol))
    {
        Some(protocol) => Err(ServerProblem::UnexpectedResponse(format!(
            "404 for /v3/{}/list although {protocol} is not disabled, so its sessions are \
             unknown; check that this version of MediaMTX is supported",
            listing::list(*protocol)
        ))),
        None => Ok(()),
    }
}

fn is_disabled(global: &Value, protocol: Protocol) -> bool {
    let is_off = |switch: &str| global[switch] == false;
    match protocol {
        Protocol::Rtsp => is_off("rtsp") || global["rtspEncryption"] == "strict",
        Protocol::Rtsps => is_off("rtsp") || global["rtspEncryption"] == "no",
        Protocol::Rtmp => is_off("rtmp") || global["rtmpEncryption"] == "strict",
        Protocol::Rtmps => is_off("rtmp") || global["rtmpEncryption"] == "no",
        Protocol::Hls => is_off("hls"),
        Protocol::WebRtc => is_off("webrtc"),
        Protocol::Srt => is_off("srt"),
        // Older versions have neither the protocol nor its setting.
        Protocol::Moq => global.is_object() && global["moq"] != true,
    }
}
