//! Tests of the parsers for MediaMTX's API lists.

use super::*;

/// A response from v1.20.1 with one camera published by ffmpeg. The reader entry was added
/// afterwards.
const PATHS: &str = r#"{"itemCount":1,"pageCount":1,"items":[{"name":"cam1","confName":"all_others","ready":true,"readyTime":"2026-11-23T15:22:33.817718012Z","available":true,"availableTime":"2026-11-23T15:22:33.817718012Z","online":true,"onlineTime":"2026-11-23T15:22:33.817722799Z","source":{"type":"rtspSession","id":"99a5feed-e9db-4679-97d9-820192c2d840"},"tracks":["H264"],"tracks2":[{"codec":"H264","codecProps":{"width":160,"height":120,"profile":"High 4:4:4 Predictive","level":"1"}}],"readers":[{"type":"rtspSession","id":"99a5feed-e9db-4679-97d9-820192c2d841"}],"inboundBytes":36069,"outboundBytes":17,"inboundFramesInError":0,"bytesReceived":36069,"bytesSent":17}]}"#;

/// A response from v1.20.1.
const RTSP_SESSIONS: &str = r#"{"itemCount":1,"pageCount":1,"items":[{"id":"99a5feed-e9db-4679-97d9-820192c2d840","created":"2026-11-23T15:22:33.816577491Z","remoteAddr":"127.0.0.1:51396","state":"publish","path":"cam1","query":"","user":"","userAgent":"Lavf59.27.100","transport":"TCP","profile":"AVP","conns":["35ade8f2-30d0-4f5f-9792-c3e7e1b2b706"],"inboundBytes":36618,"inboundRTPPackets":39,"inboundRTPPacketsLost":0,"inboundRTPPacketsInError":0,"inboundRTPPacketsJitter":463.2980365283207,"inboundRTCPPackets":1,"inboundRTCPPacketsInError":0,"outboundBytes":0,"outboundRTPPackets":0,"outboundRTPPacketsReportedLost":0,"outboundRTPPacketsDiscarded":7,"outboundRTCPPackets":0,"bytesReceived":36618,"bytesSent":0,"rtpPacketsReceived":39,"rtpPacketsSent":0,"rtpPacketsLost":0,"rtpPacketsInError":0,"rtpPacketsJitter":463.2980365283207,"rtcpPacketsReceived":1,"rtcpPacketsSent":0,"rtcpPacketsInError":0}]}"#;

#[test]
fn path_is_parsed_with_its_reader_count() {
    let page = parse_paths(PATHS.as_bytes()).unwrap();
    let expected = PathSample {
        name: "cam1".to_owned(),
        available: true,
        available_since: Some(mtxfleet_wire::UnixMillis(1_795_447_353_817)),
        has_local_time: false,
        source: "rtspSession".to_owned(),
        inbound_bytes: 36_069,
        outbound_bytes: 17,
        readers: 1,
        has_hls_readers: false,
    };
    assert_eq!(
        (page.item_count, page.page_count, page.items),
        (1, 1, vec![expected])
    );
}

#[test]
fn session_is_parsed_with_its_discarded_packets() {
    let page = parse_sessions(Protocol::Rtsp, RTSP_SESSIONS.as_bytes()).unwrap();
    let expected = SessionSample {
        protocol: Protocol::Rtsp,
        id: "99a5feed-e9db-4679-97d9-820192c2d840".to_owned(),
        state: SessionState::Publish,
        path: "cam1".to_owned(),
        query: String::new(),
        remote: "127.0.0.1:51396".to_owned(),
        inbound_bytes: 36_618,
        outbound_bytes: 0,
        discarded_packets: 7,
    };

    assert_eq!(page.items, [expected]);
}

#[test]
fn deprecated_field_names_are_accepted() {
    let body =
        br#"{"itemCount":1,"pageCount":1,"items":[{"name":"cam1","ready":false,"readyTime":null,
        "source":null,"bytesReceived":5,"bytesSent":6,"readers":null}]}"#;
    let path = parse_paths(body).unwrap().items.remove(0);
    assert_eq!(
        (
            path.available,
            path.inbound_bytes,
            path.outbound_bytes,
            path.readers
        ),
        (false, 5, 6, 0)
    );

    assert_eq!((path.source.as_str(), path.available_since), ("", None));
}

#[test]
fn new_names_win_over_deprecated_ones() {
    let body =
        br#"{"itemCount":1,"pageCount":1,"items":[{"name":"cam1","ready":false,"available":true,
        "inboundBytes":50,"bytesReceived":5,"outboundBytes":60,"bytesSent":6}]}"#;
    let path = parse_paths(body).unwrap().items.remove(0);
    assert_eq!(
        (path.available, path.inbound_bytes, path.outbound_bytes),
        (true, 50, 60)
    );
}

#[test]
fn path_with_only_a_placeholder_is_not_available() {
    let path = |online: &str| {
        let body = format!(
            r#"{{"itemCount":1,"pageCount":1,"items":[{{"name":"cam1","available":true,
            "availableTime":"2026-11-23T15:22:33Z",{online},"inboundBytes":1,"outboundBytes":1}}]}}"#
        );
        let path = parse_paths(body.as_bytes()).unwrap().items.remove(0);
        (
            path.available,
            path.available_since.map(|since| since.0 % 100_000),
        )
    };
    assert_eq!(
        path(r#""online":false,"onlineTime":null"#),
        (false, Some(53_000))
    );
    assert_eq!(
        path(r#""online":true,"onlineTime":"2026-11-23T15:22:40Z""#),
        (true, Some(60_000)),
        "the camera is connected"
    );
}

#[test]
fn hls_session_without_a_state_is_a_reader() {
    let body = br#"{"itemCount":1,"pageCount":1,"items":[{"id":"a","path":"cam1","query":"","remoteAddr":"[::1]:1",
        "user":"","userAgent":"","isCDN":false,"outboundBytes":9}]}"#;
    let session = parse_sessions(Protocol::Hls, body).unwrap().items.remove(0);
    assert_eq!(
        (session.state, session.outbound_bytes),
        (SessionState::Read, 9)
    );
}

/// The fixture follows `internal/defs/api_moq.go` in v1.20.1, because only browsers can publish
/// over MoQ.
#[test]
fn moq_publisher_is_parsed_like_any_other() {
    let body = br#"{"itemCount":1,"pageCount":1,"items":[{"id":"a","remoteAddr":"127.0.0.1:1","state":"publish",
        "path":"cam1","query":"","userAgent":"","transport":"webtransport","version":"moqt-18","inboundBytes":9,
        "outboundBytes":0}]}"#;
    let session = parse_sessions(Protocol::Moq, body).unwrap().items.remove(0);
    assert_eq!(
        (session.protocol, session.state, session.inbound_bytes),
        (Protocol::Moq, SessionState::Publish, 9)
    );

    let path = parse_paths(PATHS.replace("rtspSession", "moqSession").as_bytes())
        .unwrap()
        .items
        .remove(0);
    assert!(path.available && !path.is_pulled());
}

#[test]
fn webrtc_client_is_idle_until_it_is_connected() {
    for (is_connected, state) in [(false, SessionState::Idle), (true, SessionState::Publish)] {
        let body = format!(
            r#"{{"itemCount":1,"pageCount":1,"items":[{{"id":"a","state":"publish","peerConnectionEstablished":{is_connected}}}]}}"#
        );
        let clients = parse_clients(Protocol::WebRtc, body.as_bytes()).unwrap();
        assert_eq!(clients.items[0].state, state);
    }
}

#[test]
fn text_with_escapes_is_unescaped() {
    let body =
        br#"{"itemCount":1,"pageCount":1,"items":[{"id":"a","state":"re\u0061d","path":"c\u002fm","query":"a=\"b\"&x",
        "remoteAddr":"","outboundBytes":9}]}"#;
    let session = parse_sessions(Protocol::Rtsp, body)
        .unwrap()
        .items
        .remove(0);
    assert_eq!(
        (session.path.as_str(), session.query.as_str()),
        ("c/m", "a=\"b\"&x")
    );
    assert_eq!(session.state, SessionState::Read);
}

#[test]
fn missing_field_is_an_error_rather_than_zero() {
    for body in [
        r#"{"itemCount":1,"pageCount":1,"items":[{"name":"cam1","available":true,"outboundBytes":1}]}"#,
        r#"{"itemCount":1,"pageCount":1,"items":[{"name":"cam1","available":true,"inboundBytes":1}]}"#,
        r#"{"itemCount":1,"pageCount":1,"items":[{"name":"cam1","inboundBytes":1,"outboundBytes":1}]}"#,
        r#"{"itemCount":1,"pageCount":1,"items":[{"available":true,"inboundBytes":1,"outboundBytes":1}]}"#,
        r#"{"itemCount":1,"pageCount":1,"items":[{"name":"cam1","available":true,"inboundBytes":-1,"outboundBytes":1}]}"#,
        r#"{"itemCount":1,"pageCount":1,"items":{}}"#,
        r#"{"pageCount":1,"items":[]}"#,
        r#"[]"#,
        r#"{"status":"error","error":"x"}"#,
    ] {
        assert!(parse_paths(body.as_bytes()).is_err(), "{body}");
    }
}

proptest::proptest! {
    #[test]
    fn truncated_or_corrupt_response_does_not_panic(cut in 0..PATHS.len(), at in 0..PATHS.len(), byte: u8) {
        let mut body = PATHS.as_bytes().to_vec();
        body[at] = byte;
        let _ = parse_paths(&body);
        let _ = parse_sessions(Protocol::Rtsp, &body);
        proptest::prop_assert!(parse_paths(&PATHS.as_bytes()[..cut]).is_err());
    }
}

#[test]
fn accepted_streams_are_derived_from_path_sources() {
    let takes = |items: &str| {
        let page = format!(r#"{{"itemCount":2,"pageCount":1,"items":[{items}]}}"#);
        takes(&parse_configured(page.as_bytes()).expect("a list").items)
    };
    let of_a_distribution_node = r#"{"name":"~^(.+)$","source":"rtsp://fleet:0f@127.0.0.1:8700/$G1?pull=dist-1"},
        {"name":"gate","source":"rtsp://10.0.0.9:554/1"}"#;
    assert_eq!(
        takes(of_a_distribution_node),
        Some(AcceptedSources {
            publishers: false,
            resolver_ports: [8700].into()
        })
    );

    let own = r#"{"name":"all_others","source":"publisher"}"#;
    assert_eq!(
        takes(own),
        Some(AcceptedSources {
            publishers: true,
            resolver_ports: [].into()
        })
    );
    assert_eq!(
        takes(r#"{"name":"all_others"}"#),
        None,
        "the source is not reported"
    );
}

#[test]
fn recording_paths_are_derived_from_the_configuration() {
    let recorded = |items: &str| {
        let page = format!(r#"{{"itemCount":2,"pageCount":1,"items":[{items}]}}"#);
        recorded(&parse_configured(page.as_bytes()).expect("a list").items)
    };
    let path = |record: bool, format: &str| {
        format!(
            r#"{{"name":"a","record":{record},"recordPath":"/{format}/%path/%s","recordFormat":"{format}"}}"#
        )
    };
    let [fmp4, mpegts, off] = [
        path(true, "fmp4"),
        path(true, "mpegts"),
        path(false, "fmp4"),
    ];

    assert_eq!(
        recorded(&format!("{fmp4},{mpegts}")),
        Some(["/fmp4/%path/%s".to_owned()].into())
    );
    assert_eq!(recorded(&off), Some([].into()));
    assert_eq!(
        recorded(r#"{"name":"a"}"#),
        None,
        "recording is not reported"
    );
}
