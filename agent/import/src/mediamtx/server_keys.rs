//! Says what happens to each top-level key of a `mediamtx.yml`. A key that is not listed here is
//! reported.

use mediamtx_config::{Map, Yaml};
use mtxfleet_paths::keys::lists;

use super::retention::duration;
use super::{is_set, list, text};
use crate::Source;

/// Other modules read these keys.
const CONVERTED: &str = "paths pathDefaults record recordPath recordFormat recordPartDuration recordSegmentDuration \
     recordDeleteAfter authMethod authInternalUsers authHTTPAddress externalAuthenticationURL \
     authHTTPExclude authJWTJWKS authJWTClaimKey authJWTExclude authJWTIssuer authJWTAudience \
     api apiAddress apiAllowOrigin apiAllowOrigins playback playbackAddress playbackAllowOrigin \
     playbackAllowOrigins rtsp rtspDisable protocols rtspTransports rtspAddress rtpAddress \
     rtcpAddress rtmp rtmpDisable rtmpAddress hls hlsDisable hlsAddress hlsAllowOrigin \
     hlsAllowOrigins webrtc webrtcDisable webrtcAddress webrtcAllowOrigin webrtcAllowOrigins \
     webrtcLocalUDPAddress webrtcLocalTCPAddress webrtcAdditionalHosts webrtcICEUDPMuxAddress \
     webrtcICETCPMuxAddress webrtcICEHostNAT1To1IPs srt srtAddress moq metrics metricsAddress \
     metricsAllowOrigin metricsAllowOrigins";

/// These keys go into the overrides of every node.
const COPIED: &str = "logLevel logStructured sysLogPrefix dumpPackets readTimeout writeTimeout udpReadBufferSize \
     rtspUDPReadBufferSize runOnConnect runOnConnectRestart runOnDisconnect hlsVariant \
     hlsSegmentCount hlsSegmentDuration hlsPartDuration hlsSegmentMaxSize hlsMuxerCloseAfter \
     hlsCDNSecret webrtcIPsFromInterfaces webrtcIPsFromInterfacesList webrtcICEServers2 \
     webrtcICEServers webrtcSTUNGatherTimeout webrtcHandshakeTimeout webrtcTrackGatherTimeout \
     hlsAlwaysRemux hlsDirectory logDestinations writeQueueSize readBufferCount";

/// These keys only refine a feature that is reported as a whole.
const DETAILS: &str = "logFile apiServerKey apiServerCert metricsServerKey \
     metricsServerCert metricsTrustedProxies pprofAddress \
     pprofEncryption pprofServerKey pprofServerCert pprofAllowOrigin pprofAllowOrigins \
     pprofTrustedProxies playbackServerKey playbackServerCert rtspsAddress multicastIPRange \
     multicastRTPPort multicastRTCPPort srtpAddress srtcpAddress multicastSRTPPort \
     multicastSRTCPPort serverKey serverCert rtspServerKey rtspServerCert rtmpsAddress \
     rtmpServerKey rtmpServerCert hlsServerKey hlsServerCert webrtcServerKey webrtcServerCert \
     moqHTTP2Address moqHTTP3Address moqQUICAddress moqServerKey moqServerCert moqAllowOrigins \
     moqTrustedProxies moqHTTPS2Address moqHTTPS3Address";

/// Returns whether a value behaves differently in the fleet.
type Differs = fn(&Yaml) -> bool;

const REPORTED: [(&str, Differs, &str); 7] = [
    (
        "encryption rtspEncryption rtmpEncryption hlsEncryption webrtcEncryption apiEncryption \
         playbackEncryption metricsEncryption",
        is_set,
        "The fleet starts without these TLS certificates, and accepts unencrypted clients. See \
         the manual's page on TLS.",
    ),
    (
        "apiTrustedProxies playbackTrustedProxies rtspTrustedProxies rtmpTrustedProxies \
         hlsTrustedProxies webrtcTrustedProxies",
        is_set,
        "A client behind these proxies has the proxy's address, so access rules that depend on \
         addresses leave out these proxies. That also affects other programs and hooks at their \
         addresses, over any protocol, so give those a user with a password.",
    ),
    (
        "authHTTPFingerprint authJWTJWKSFingerprint",
        is_set,
        "Add the server's certificate to each machine's trust store, or all clients are refused. \
         It must name the server in subjectAltName. A self-signed one also needs \
         basicConstraints=CA:FALSE, which `openssl req -x509` does not set by default.",
    ),
    (
        "authJWTInHTTPQuery",
        is_set,
        "The fleet accepts a token in the query only over RTSP and RTMP. HTTP clients must send it \
         in the Authorization header.",
    ),
    (
        "authMethods rtspAuthMethods",
        |value| has_other_than(value, "basic"),
        "Digest authentication is not supported. Clients must use Basic authentication.",
    ),
    (
        "pprof",
        is_set,
        "To profile one node, turn it on in that node's overrides.",
    ),
    (
        "udpMaxPayloadSize",
        |value| number(value) < Some(1452),
        "Packets have up to 1452 bytes.",
    ),
];

pub(super) fn all() -> impl Iterator<Item = &'static str> {
    [CONVERTED, COPIED, DETAILS]
        .into_iter()
        .chain(REPORTED.map(|(keys, ..)| keys))
        .flat_map(|keys| keys.split(' '))
}

pub(super) fn import(root: &Map, source: &mut Source) {
    // The playback server uses a client's address only for access rules.
    let ignores_addresses = source.users.iter().all(|user| user.networks.is_empty())
        && source.settings.iter().all(|(key, _)| *key != "access.http");
    let has_effect = |key: &str| key != "playbackTrustedProxies" || !ignores_addresses;
    let mut report = |matches: &dyn Fn(&str, &Yaml) -> bool, message: &str| {
        let keys: Vec<&str> = root
            .entries()
            .filter(|(key, value)| matches(key, value))
            .map(|(key, _)| key)
            .collect();
        source
            .skipped
            .extend((!keys.is_empty()).then(|| format!("{}: {message}", keys.join(", "))));
    };
    for (keys, differs, message) in REPORTED {
        report(
            &|key, value| lists(keys, key) && differs(value) && has_effect(key),
            message,
        );
    }
    report(
        &|key, _| all().all(|known| known != key),
        "MediaMTX 1.20 has no such setting.",
    );

    source.applications.overrides = root
        .entries()
        .filter(|(key, value)| is_copied(key, value))
        .map(|(key, value)| (key.to_owned(), value.to_json()))
        .collect();
    move_files(source);
}

/// A node's MediaMTX can write only below its working directory, on any machine.
fn move_files(source: &mut Source) {
    let overrides = &mut source.applications.overrides;
    let mut note = |what: &str| {
        source.notes.push(format!(
            "{what} in /var/lib/mediamtx on each machine, or in the directory of `mtxfleet up`."
        ))
    };

    if let Some(directory) = overrides.get_mut("hlsDirectory") {
        *directory = "hls".into();
        note("HLS segments are written to the directory hls");
    }
    if let Some(destinations) = overrides
        .get_mut("logDestinations")
        .and_then(|list| list.as_array_mut())
    {
        destinations.retain(|destination| destination != "stdout");
        destinations.push("stdout".into());
        if destinations.contains(&"file".into()) {
            note("The log file is mediamtx.log");
        }
    }
    if let Some(size) = overrides.remove("readBufferCount") {
        overrides.insert("writeQueueSize".to_owned(), size);
    }
}

fn is_copied(key: &str, value: &Yaml) -> bool {
    match key {
        // The fleet needs at least its own 25 s, for streams that are moving.
        "readTimeout" => text(Some(value))
            .and_then(duration)
            .is_some_and(|time| time.as_secs() > 25),
        "writeQueueSize" | "readBufferCount" => number(value) > Some(2048),
        "logDestinations" => has_other_than(value, "stdout"),
        "webrtcIPsFromInterfaces" => *value == Yaml::Bool(false),
        key => lists(COPIED, key) && is_set(value),
    }
}

fn has_other_than(value: &Yaml, usual: &str) -> bool {
    list(Some(value), "")
        .unwrap_or_default()
        .iter()
        .any(|item| text(Some(item)) != Some(usual))
}

fn number(value: &Yaml) -> Option<u64> {
    text(Some(value))?.parse().ok()
}
