//! Walks every key that the real MediaMTX reports, so that no generated file inherits a default
//! that writes, deletes, listens or runs something. A new key fails the test until it is listed here.

use mediamtx_config::{
    Common, DistributionServer, Hls, IngestionServer, Protocols, RtspEncryption, WebRtc,
};
use serde_json::{Map, Value, json};

use crate::server::{distribution, ingestion, json, start};
use crate::support::{TempDir, free, program};

type Settings = Map<String, Value>;

/// Keys that only tune what another key turns on. A `*` matches any prefix or suffix.
#[rustfmt::skip]
const HARMLESS: &[&str] = &[
    "*AllowOrigins", "*CloseAfter", "*Duration", "*Fingerprint", "*Passphrase", "*Restart", "*Size", "*Timeout",
    "*TrustedProxies", "alwaysAvailable*", "authHTTP*", "authJWT*", "rpiCamera*",
    "apiEncryption", "hlsEncryption", "metricsEncryption", "playbackEncryption", "pprofEncryption", "webrtcEncryption",
    "logLevel", "logStructured", "sysLogPrefix", "rtspAuthMethods", "hlsAlwaysRemux", "hlsCDNSecret", "hlsSegmentCount",
    "hlsVariant", "webrtcAdditionalHosts", "webrtcICEServers2", "webrtcIPsFromInterfaces", "webrtcIPsFromInterfacesList",
    "name", "maxReaders", "moqTransport", "overridePublisher", "rtpSDP", "rtspAnyPort", "rtspDemuxMpegts", "rtspRangeStart",
    "rtspRangeType", "rtspScale", "rtspTransport", "rtspUDPSourcePortRange", "sourceOnDemand", "sourceRedirect",
    "useAbsoluteTimestamp", "whepBearerToken",
    // MediaMTX only reads these files, except those for MoQ.
    "*ServerCert", "*ServerKey",
    // This only connects to the addresses that it lists.
    "forward",
];

fn is_harmless(key: &str) -> bool {
    HARMLESS.iter().any(|pattern| {
        *pattern == key
            || pattern
                .strip_prefix('*')
                .is_some_and(|end| key.ends_with(end))
            || pattern
                .strip_suffix('*')
                .is_some_and(|start| key.starts_with(start))
    })
}

/// Whether `settings` may leave a key out. A switch counts as off only if it is set explicitly.
fn may_inherit(key: &str, settings: &Settings) -> bool {
    let is = |switch: &str, value: Value| settings.get(switch) == Some(&value);
    let is_off = |switch: &str| is(switch, json!(false));
    match key {
        "logFile" => is("logDestinations", json!(["stdout"])),
        "pprofAddress" | "playbackAddress" | "rtmpAddress" | "hlsAddress" | "srtAddress" => {
            is_off(key.trim_end_matches("Address"))
        }
        "rtspsAddress" => is("rtspEncryption", json!("no")),
        "rtpAddress" | "rtcpAddress" | "srtpAddress" | "srtcpAddress" | "multicastIPRange"
        | "multicastRTPPort" | "multicastRTCPPort" | "multicastSRTPPort" | "multicastSRTCPPort" => {
            is("rtspTransports", json!(["tcp"]))
        }
        "rtmpEncryption" => is_off("rtmp"),
        "rtmpsAddress" => is_off("rtmp") || is("rtmpEncryption", json!("no")),
        "webrtcAddress" | "webrtcLocalUDPAddress" | "webrtcLocalTCPAddress" => is_off("webrtc"),
        "moqHTTP2Address" | "moqHTTP3Address" | "moqQUICAddress" | "moqServerKey"
        | "moqServerCert" => is_off("moq"),
        "recordFormat" => is_off("record"),
        _ => is_harmless(key),
    }
}

fn with_every_protocol(mut common: Common) -> Common {
    common.protocols = Protocols {
        rtmp: Some(free()),
        srt: Some(free()),
        moq: Some(free()),
    };
    common.fleet.players_pem = Some("fleet.pem".to_owned());
    common.fleet.rtsp_encryption = RtspEncryption::Optional {
        address: free(),
        key: "fleet.pem".to_owned(),
        certificate: "fleet.pem".to_owned(),
    };
    common
}

#[test]
fn every_key_that_writes_deletes_listens_or_runs_is_set_for_both_roles() {
    let Some(mediamtx) = program("mediamtx") else {
        return;
    };
    let folder = TempDir::new("keys");
    let ingestion = ingestion(&folder);
    let api = ingestion.common.api;
    let _running = start(
        &mediamtx,
        &folder,
        "i.yml",
        &ingestion.render().unwrap(),
        api,
    );
    let global = json(api, "/v3/config/global/get");
    let of_paths = json(api, "/v3/config/pathdefaults/get");
    assert!(global.get("rtsp").is_some() && of_paths.get("recordDeleteAfter").is_some());

    let mut not_recording = ingestion.clone();
    not_recording.recording.as_mut().unwrap().is_on = false;
    let without_directory = IngestionServer {
        recording: None,
        ..ingestion.clone()
    };
    let full_ingestion = IngestionServer {
        common: with_every_protocol(ingestion.common.clone()),
        ..ingestion.clone()
    };
    let distribution = distribution(free());
    let full_distribution = DistributionServer {
        common: with_every_protocol(distribution.common.clone()),
        hls: Some(Hls::new(free())),
        webrtc: Some(WebRtc {
            address: free(),
            udp: free(),
            tcp: None,
            additional_hosts: Vec::new(),
        }),
        ..distribution.clone()
    };

    let ingestions = [ingestion, not_recording, without_directory, full_ingestion]
        .map(|server| server.document().unwrap());
    let distributions = [distribution, full_distribution].map(|server| server.document().unwrap());
    for document in ingestions.iter().chain(&distributions) {
        let root = document.settings();
        for (known, settings) in [
            (&global, root.to_json()),
            (&of_paths, root.map("pathDefaults").to_json()),
        ] {
            let inherited: Vec<&String> = known
                .as_object()
                .unwrap()
                .keys()
                .filter(|key| !settings.contains_key(*key) && !may_inherit(key, &settings))
                .collect();
            assert!(
                inherited.is_empty(),
                "set {inherited:?} in this file, or list them as harmless:\n{document}"
            );
        }
    }
}
