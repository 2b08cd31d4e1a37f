//! Tests of the API client against the real MediaMTX.

use mtxfleet_config_reader::ClusterKey;
use mtxfleet_node::inventory::Inventory;
use mtxfleet_state_dir::state_dir::{StateDir, Writer};
use mtxfleet_state_dir::state_file::StateFile;
use mtxfleet_test_support::real_server::WAIT_TIMEOUT;
use mtxfleet_wire::StreamName;

use super::*;

const ANY_PATH: &str = "paths:\n  all_others:\n";

#[tokio::test]
async fn publishers_and_readers_are_listed_and_disconnected() {
    let what = "sampling and disconnecting on the real MediaMTX";
    let (Some(server), Some(_)) = (
        RealServer::start(what, ANY_PATH).await,
        find("ffmpeg", what),
    ) else {
        return;
    };

    let mediamtx = MediaMtx::new(settings(server.api)).unwrap();
    let clock = Clock::start();
    let nothing = mediamtx.sample(&clock).await.unwrap();
    assert!(nothing.sessions.is_empty());

    let _camera = server.publish("site/cam1");
    wait_for("an available path", async || {
        mediamtx
            .sample(&clock)
            .await
            .unwrap()
            .paths
            .iter()
            .any(|p| p.name == "site/cam1" && p.available)
    })
    .await;

    let mut reader = server.read("site/cam1?worker=w1&leg=l1");
    wait_for("an active reader", async || {
        mediamtx
            .sample(&clock)
            .await
            .unwrap()
            .sessions
            .iter()
            .any(|s| s.outbound_bytes > 0)
    })
    .await;

    let sample = mediamtx.sample(&clock).await.unwrap();
    let path = &sample.paths[0];
    assert_eq!((path.source.as_str(), path.readers), ("rtspSession", 1));
    assert!(
        path.inbound_bytes > 0
            && path.available_since.unwrap().since(Clock::wall()) < Duration::from_secs(60)
    );

    let of = |state| {
        sample
            .sessions
            .iter()
            .find(|s| s.state == state)
            .expect("both ends have a session")
    };
    assert_eq!(
        (
            of(SessionState::Publish).path.as_str(),
            of(SessionState::Publish).protocol
        ),
        ("site/cam1", Protocol::Rtsp)
    );

    let reading = of(SessionState::Read);
    assert_eq!(
        (reading.path.as_str(), reading.query.as_str()),
        ("site/cam1", "worker=w1&leg=l1")
    );
    assert!(reading.remote.parse::<SocketAddr>().is_ok());

    mediamtx
        .disconnect(Protocol::Rtsp, &reading.id)
        .await
        .unwrap();
    wait_for("the reader to exit", async || reader.has_ended()).await;
    mediamtx
        .disconnect(Protocol::Rtsp, &reading.id)
        .await
        .expect("a missing session is not an error");

    // A disabled protocol has no kick endpoint, and no sessions either, so this succeeds.
    mediamtx
        .disconnect(Protocol::Hls, &reading.id)
        .await
        .unwrap();
}

#[tokio::test]
async fn disabled_protocols_do_not_fail_a_poll() {
    let what = "disabled protocols on the real MediaMTX";
    let ensure_polled = async |server: &RealServer, case: &str| {
        let mediamtx = MediaMtx::new(settings(server.api)).unwrap();
        mediamtx.sample(&Clock::start()).await.expect(case);
        assert!(mediamtx.clients().await.is_ok(), "{case}");
    };
    let rtmp = format!("rtmp: yes\nrtmpAddress: {}\n", free_address());

    // The second case disables a protocol with its deprecated key.
    for more in [rtmp.as_str(), "hls: yes\nhlsDisable: yes\n"] {
        let Some(server) = RealServer::start(what, &format!("{more}{ANY_PATH}")).await else {
            return;
        };
        ensure_polled(&server, more).await;
    }

    let Some(server) = RealServer::with_tls_only(what, ANY_PATH).await else {
        return;
    };
    ensure_polled(&server, "only RTSPS").await;
}

#[tokio::test]
async fn hls_and_webrtc_sessions_are_listed_when_enabled() {
    let hls = free_address();
    let webrtc = free_address();
    let more = format!(
        "hls: yes\nhlsAddress: {hls}\nwebrtc: yes\nwebrtcAddress: {webrtc}\nwebrtcLocalUDPAddress: ''\n\
         webrtcLocalTCPAddress: {}\n{ANY_PATH}",
        free_address()
    );
    let Some(server) = RealServer::start("HLS sessions on the real MediaMTX", &more).await else {
        return;
    };
    let Some(_) = find("ffmpeg", "HLS sessions on the real MediaMTX") else {
        return;
    };

    let mediamtx = MediaMtx::new(settings(server.api)).unwrap();
    let clock = Clock::start();
    let _camera = server.publish("cam1");
    wait_for("an available path", async || {
        mediamtx
            .sample(&clock)
            .await
            .unwrap()
            .paths
            .iter()
            .any(|p| p.available)
    })
    .await;

    let url = format!("http://{hls}/cam1/index.m3u8");
    let _viewer = mtxfleet_test_support::real_server::Process::start(
        "ffmpeg",
        &[
            "-nostdin",
            "-loglevel",
            "error",
            "-i",
            &url,
            "-c",
            "copy",
            "-f",
            "null",
            "-",
        ],
    );

    let mut session = None;
    wait_for("an HLS session", async || {
        let sample = mediamtx.sample(&clock).await.unwrap();
        session = sample
            .sessions
            .into_iter()
            .find(|s| s.protocol == Protocol::Hls && s.outbound_bytes > 0);
        session.is_some()
    })
    .await;

    let session = session.unwrap();
    assert_eq!(
        (session.path.as_str(), session.state),
        ("cam1", SessionState::Read)
    );

    mediamtx
        .disconnect(Protocol::Hls, &session.id)
        .await
        .unwrap();
    let sample = mediamtx.sample(&clock).await.unwrap();
    assert!(sample.sessions.iter().all(|s| s.id != session.id));
}

/// Starts MediaMTX with RTMP and SRT enabled, and returns their addresses.
async fn with_every_protocol(what: &str) -> Option<(RealServer, SocketAddr, SocketAddr)> {
    let rtmp = free_address();
    let srt = free_address();
    let more = format!("rtmp: yes\nrtmpAddress: {rtmp}\nsrt: yes\nsrtAddress: {srt}\n{ANY_PATH}");
    let server = RealServer::start(what, &more).await?;
    find("ffmpeg", what)?;
    Some((server, rtmp, srt))
}

#[tokio::test]
async fn rtmp_and_srt_clients_are_listed_and_disconnected() {
    let Some((server, rtmp, srt)) = with_every_protocol("RTMP and SRT on the real MediaMTX").await
    else {
        return;
    };

    let mediamtx = MediaMtx::new(settings(server.api)).unwrap();
    let clock = Clock::start();
    let ffmpeg = |arguments: &[&str]| {
        let all = ["-nostdin", "-loglevel", "error"]
            .iter()
            .chain(arguments)
            .copied()
            .collect::<Vec<_>>();
        mtxfleet_test_support::real_server::Process::start("ffmpeg", &all)
    };
    let source_args = "-re -f lavfi -i testsrc=size=160x120:rate=10 -c:v libx264 -preset ultrafast -tune \
         zerolatency -g 10";
    let publish = |format: &str, url: &str| {
        ffmpeg(
            &source_args
                .split(' ')
                .chain(["-threads", "1", "-f", format, url])
                .collect::<Vec<_>>(),
        )
    };

    let read = |url: &str| ffmpeg(&["-i", url, "-c", "copy", "-f", "null", "-"]);
    let cameras = [
        (
            Protocol::Rtmp,
            publish("flv", &format!("rtmp://{rtmp}/by-rtmp")),
        ),
        (
            Protocol::Srt,
            publish(
                "mpegts",
                &format!("srt://{srt}?streamid=publish:by-srt&pkt_size=1316"),
            ),
        ),
    ];

    let mut paths = Vec::new();
    wait_for("both cameras", async || {
        paths = mediamtx.sample(&clock).await.unwrap().paths;
        paths.iter().filter(|path| path.available).count() == 2
    })
    .await;

    let sources: Vec<(&str, &str)> = paths
        .iter()
        .map(|path| (path.name.as_str(), path.source.as_str()))
        .collect();
    assert_eq!(sources, [("by-rtmp", "rtmpConn"), ("by-srt", "srtConn")]);

    let viewers = [
        (Protocol::Rtmp, read(&format!("rtmp://{rtmp}/by-srt"))),
        (
            Protocol::Srt,
            read(&format!("srt://{srt}?streamid=read:by-rtmp")),
        ),
    ];
    let find = async |protocol, state| {
        let mut found = None;
        wait_for(&format!("{state:?} by {protocol}"), async || {
            let sessions = mediamtx.sample(&clock).await.unwrap().sessions;
            found = sessions
                .into_iter()
                .find(|s| (s.protocol, s.state) == (protocol, state) && !s.path.is_empty());
            found.is_some()
        })
        .await;
        found.unwrap()
    };

    for (protocol, mut viewer) in viewers {
        let session = find(protocol, SessionState::Read).await;
        mediamtx.disconnect(protocol, &session.id).await.unwrap();
        wait_for("the viewer to exit", async || viewer.has_ended()).await;
    }

    for (protocol, mut camera) in cameras {
        let session = find(protocol, SessionState::Publish).await;
        let stream = StreamName::new(session.path.as_str()).unwrap();
        mediamtx
            .disconnect_publisher(&stream, protocol, &session.id)
            .await
            .unwrap();
        wait_for("the camera to exit", async || camera.has_ended()).await;
    }
}

/// A second MediaMTX acts as the MoQ client.
#[tokio::test]
async fn moq_viewer_is_listed_and_disconnected() {
    let what = "MoQ on the real MediaMTX";
    let (Some((server, path)), Some(_)) = (RealServer::with_moq(what).await, find("ffmpeg", what))
    else {
        return;
    };

    let mediamtx = MediaMtx::new(settings(server.api)).unwrap();
    let clock = Clock::start();
    let _camera = server.publish("cam1");
    wait_for("the camera", async || {
        mediamtx
            .sample(&clock)
            .await
            .unwrap()
            .paths
            .iter()
            .any(|path| path.available)
    })
    .await;

    let Some(_viewer) = RealServer::start(what, &format!("paths:\n{path}")).await else {
        return;
    };
    let session = async || {
        let sessions = mediamtx.sample(&clock).await.unwrap().sessions;
        sessions
            .into_iter()
            .find(|session| session.protocol == Protocol::Moq && session.outbound_bytes > 0)
    };
    let mut seen = None;
    wait_for("a session by MoQ", async || {
        seen = session().await;
        seen.is_some()
    })
    .await;

    let seen = seen.unwrap();
    assert_eq!(
        (seen.path.as_str(), seen.state),
        ("cam1", SessionState::Read)
    );

    mediamtx.disconnect(Protocol::Moq, &seen.id).await.unwrap();
    wait_for("the session to end", async || {
        session().await.is_none_or(|other| other.id != seen.id)
    })
    .await;
}

#[tokio::test]
async fn protected_api_works_only_with_credentials() {
    let users = "authInternalUsers:\n- user: fleet\n  pass: secret\n  permissions: [{action: api}]\n\
         paths:\n  all_others:\n";
    let Some(server) = RealServer::start("credentials on the real MediaMTX", users).await else {
        return;
    };

    let without = MediaMtx::new(settings(server.api)).unwrap();
    let clock = Clock::start();
    let why = text(without.sample(&clock).await.unwrap_err());
    assert!(
        why.contains("401") && why.contains("mediamtx.user"),
        "{why}"
    );

    let with = MediaMtx::new(MediaMtxSettings {
        credentials: Some(credentials()),
        ..settings(server.api)
    })
    .unwrap();
    with.sample(&clock).await.unwrap();
}

#[tokio::test]
async fn only_a_stream_with_a_video_track_has_video() {
    let paths = "paths:\n  lobby: {alwaysAvailable: yes, alwaysAvailableTracks: [{codec: Opus}, {codec: H264}]}\n  \
                 radio: {alwaysAvailable: yes, alwaysAvailableTracks: [{codec: Opus}]}\n";
    let Some(server) = RealServer::start("the tracks of a stream", paths).await else {
        return;
    };
    let mediamtx = MediaMtx::new(settings(server.api)).unwrap();
    for (name, expected) in [("lobby", true), ("radio", false), ("unknown", false)] {
        let stream = StreamName::new(name).unwrap();
        assert_eq!(mediamtx.has_video(&stream).await, expected, "{name}");
    }
}

#[tokio::test]
async fn incompatible_settings_in_a_custom_file_are_detected() {
    let paths = "paths:\n  gate:\n    source: rtsp://127.0.0.1:9/x\n    sourceOnDemand: yes\n  lobby:\n    alwaysAvailable: yes\n    \
                 alwaysAvailableTracks: [{codec: H264}]\n  made:\n    runOnDemand: 'true'\n  \"~^nvr/(.+)$\":\n    source: \
                 rtsp://127.0.0.1:9/$G1\n    sourceOnDemand: yes\n  all_others:\n";
    let Some(server) = RealServer::start("a custom mediamtx.yml", paths).await else {
        return;
    };

    let sample = MediaMtx::new(settings(server.api))
        .unwrap()
        .sample(&Clock::start())
        .await
        .unwrap();
    assert!(
        sample.own_file.version.starts_with('v'),
        "{:?}",
        sample.own_file
    );

    let mut on_demand = sample.own_file.on_demand.clone();
    on_demand.sort_unstable();
    assert_eq!(on_demand, ["gate", "made", "~^nvr/(.+)$"]);
    assert!(!sample.own_file.has_passwords_in_paths);
    assert!(
        sample
            .own_file
            .recorded
            .as_ref()
            .is_some_and(|at| at.is_empty()),
        "{:?}",
        sample.own_file
    );

    let lobby = sample
        .paths
        .iter()
        .find(|path| path.name == "lobby")
        .expect("listed");
    assert!(
        !lobby.available,
        "the path has only MediaMTX's placeholder video"
    );

    let passwords = "paths:\n  gate:\n    readUser: me\n    readPass: secret\n";
    let Some(server) = RealServer::start("passwords in paths", passwords).await else {
        return;
    };

    let sample = MediaMtx::new(settings(server.api))
        .unwrap()
        .sample(&Clock::start())
        .await
        .unwrap();
    assert!(sample.own_file.has_passwords_in_paths);
}

/// Measures the CPU cost of one sample with 200 paths, each with one reader. Run it manually in
/// release mode.
#[tokio::test]
#[ignore = "a measurement: cargo test --release -p mtxfleet-mediamtx --lib cost_of_a_sample -- \
     --ignored --nocapture"]
async fn cost_of_a_sample() {
    let path = |n| {
        format!(
            r#"{{"name":"cam{n}","confName":"all_others","ready":true,"readyTime":"2026-11-23T15:22:33.817718012Z","available":true,"availableTime":"2026-11-23T15:22:33.817718012Z","online":true,"onlineTime":"2026-11-23T15:22:33.817722799Z","source":{{"type":"rtspSession","id":"99a5feed-e9db-4679-97d9-820192c2d840"}},"tracks":["H264"],"tracks2":[{{"codec":"H264","codecProps":{{"width":160,"height":120,"profile":"High","level":"1"}}}}],"readers":[{{"type":"rtspSession","id":"99a5feed-e9db-4679-97d9-820192c2d841"}}],"inboundBytes":36069,"outboundBytes":17,"inboundFramesInError":0,"bytesReceived":36069,"bytesSent":17}}"#
        )
    };
    let session = |n| {
        format!(
            r#"{{"id":"99a5feed-e9db-4679-97d9-{n:012}","created":"2026-11-23T15:22:33.816577491Z","remoteAddr":"127.0.0.1:51396","state":"read","path":"cam{n}","query":"worker=w{n}&leg=99a5feed-e9db-4679-97d9-820192c2d840","user":"","userAgent":"Lavf59.27.100","transport":"TCP","profile":"AVP","conns":["35ade8f2-30d0-4f5f-9792-c3e7e1b2b706"],"inboundBytes":36618,"inboundRTPPackets":39,"inboundRTPPacketsLost":0,"inboundRTPPacketsInError":0,"inboundRTPPacketsJitter":463.2980365283207,"inboundRTCPPackets":1,"inboundRTCPPacketsInError":0,"outboundBytes":0,"outboundRTPPackets":0,"outboundRTPPacketsReportedLost":0,"outboundRTPPacketsDiscarded":7,"outboundRTCPPackets":0,"bytesReceived":36618,"bytesSent":0,"rtpPacketsReceived":39,"rtpPacketsSent":0,"rtpPacketsLost":0,"rtpPacketsInError":0,"rtpPacketsJitter":463.2980365283207,"rtcpPacketsReceived":1,"rtcpPacketsSent":0,"rtcpPacketsInError":0}}"#
        )
    };
    let list = |items: Vec<String>| {
        json(&format!(
            r#"{{"itemCount":{0},"pageCount":1,"items":[{1}]}}"#,
            items.len(),
            items.join(",")
        ))
    };

    // The mock server runs in its own thread, so that this thread's CPU time is only the agent's.
    let paths = list((0..200).map(path).collect());
    let sessions = list((0..400).map(session).collect());
    let rounds = 500;
    let (sender, address) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let mut first = vec![paths.clone(), sessions.clone()];
            first.extend((2..PROTOCOLS.len()).map(|_| not_found()));
            first.extend([not_found(), json(EMPTY)]);
            first.extend([paths, sessions].into_iter().cycle().take(2 * rounds));
            let server = MockServer::start(first).await;
            sender.send(server.address).unwrap();
            std::future::pending::<()>().await;
        });
    });

    let mediamtx = MediaMtx::new(settings(address.recv().unwrap())).unwrap();
    let clock = Clock::start();
    mediamtx.sample(&clock).await.unwrap();
    let before = thread_cpu();
    for _ in 0..rounds {
        let sample = mediamtx.sample(&clock).await.unwrap();
        assert_eq!((sample.paths.len(), sample.sessions.len()), (200, 400));
    }
    let each = (thread_cpu() - before) / rounds as u32;
    println!("one sample of 200 paths and 400 sessions: {each:?} of CPU");
}

/// Returns this thread's CPU time, from the nanosecond counter in `/proc/thread-self/schedstat`
/// (proc(5)).
pub(super) fn thread_cpu() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(text.split(' ').next().unwrap().parse().unwrap())
}

#[tokio::test]
async fn removed_path_is_restored_after_an_agent_restart() {
    let paths = "paths:\n  cam1:\n    source: rtsp://127.0.0.1:9/cam1\n    sourceOnDemand: yes\n";
    let Some(server) = RealServer::start("removing paths on the real MediaMTX", paths).await else {
        return;
    };

    let mediamtx = Arc::new(MediaMtx::new(settings(server.api)).unwrap());
    let dir = tempfile::tempdir().unwrap();
    let writer = Writer {
        node: "ing-1".parse().unwrap(),
        instance: None,
    };
    let state_dir = StateDir::open(dir.path(), writer).unwrap();
    let start = || {
        let file = StateFile::open(&state_dir, "paths.json").unwrap();
        let gone = file.load().unwrap().unwrap_or_default();
        RemovedPaths::start(Arc::clone(&mediamtx), file, gone)
    };
    let cam1 = StreamName::new("cam1").unwrap();
    let configured = async || {
        let found = mediamtx.configuration(&cam1).await.unwrap();
        found.and_then(|json| serde_json::from_str::<serde_json::Value>(&json).ok())
    };
    let before = configured().await.expect("the path is in the file");

    let first = start();
    first.set(vec![cam1.clone()]);
    wait_for("cam1 to be removed", async || configured().await.is_none()).await;

    // Simulate a restart of MediaMTX, which brings the path back.
    mediamtx
        .put_path("add", &cam1, &before.to_string())
        .await
        .unwrap();

    // Wait until MediaMTX lists the path. Otherwise `first` could still be writing its file when
    // `second` starts.
    wait_for("cam1 to reappear", async || configured().await.is_some()).await;
    first.check();
    wait_for("cam1 to be removed again", async || {
        configured().await.is_none()
    })
    .await;

    drop(first);
    let second = start();
    second.set(vec![cam1.clone()]);
    second.set(Vec::new());
    wait_for("cam1 to be restored", async || configured().await.is_some()).await;
    assert_eq!(configured().await.unwrap(), before);

    wait_for("the state file to be deleted", async || {
        !dir.path().join("paths.json").exists()
    })
    .await;
}

/// Challenges the first client for credentials, and returns its `Authorization` header.
async fn capture_credentials(camera: TcpListener) -> String {
    let (socket, _) = camera.accept().await.unwrap();
    let (read, mut write) = socket.into_split();
    let mut lines = BufReader::new(read).lines();
    let mut number = String::new();
    while let Some(line) = lines.next_line().await.unwrap() {
        if let Some(login) = line.strip_prefix("Authorization: ") {
            return login.to_owned();
        }
        if line.starts_with("CSeq: ") {
            number = line;
        } else if line.is_empty() {
            let answer = format!(
                "RTSP/1.0 401 Unauthorized\r\n{number}\r\n\
                 WWW-Authenticate: Basic realm=\"x\"\r\n\r\n"
            );
            write.write_all(answer.as_bytes()).await.unwrap();
        }
    }

    panic!("the client disconnected without sending credentials")
}

#[tokio::test]
async fn special_characters_in_credentials_reach_the_camera_unchanged() {
    let Some(server) = RealServer::start("unusual passwords on the real MediaMTX", ANY_PATH).await
    else {
        return;
    };

    let mediamtx = MediaMtx::new(settings(server.api)).unwrap();
    for (user, password) in [
        ("viewer", "50%off"),
        ("viewer", "abc%41d%"),
        ("viewer", "p@ss:w/rd#1?&=+ä"),
        ("viewer", "$MTX_QUERY"),
        ("viewer", ""),
        ("", "secret"),
    ] {
        let camera = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let [quoted_user, quoted_password] =
            [user, password].map(|text| toml::Value::from(text).to_string());
        let inventory = format!(
            "[[camera]]\nname = \"gate\"\nurl = \"rtsp://{}/live\"\nuser = {quoted_user}\n\
             password = {quoted_password}\n",
            camera.local_addr().unwrap()
        );
        let inventory =
            Inventory::parse(&inventory, "cameras.toml", &ClusterKey::new([7; 32])).unwrap();
        let (name, path) = camera_path(inventory.cameras.values().next().unwrap());
        mediamtx
            .put_path("replace", &StreamName::new(name).unwrap(), &path)
            .await
            .unwrap();

        let received = tokio::time::timeout(WAIT_TIMEOUT, capture_credentials(camera))
            .await
            .unwrap();
        let wanted = Credentials {
            user: user.to_owned(),
            password: password.to_owned(),
        };
        assert_eq!(received, wanted.basic(), "{user:?} {password:?}");
    }
}

#[tokio::test]
async fn recording_is_deleted_by_name_and_retention_marks_it_deletable() {
    let directory = tempfile::tempdir().unwrap();
    let record = |kept_for: &str| {
        let directory = directory.path().display();
        format!(
            "pathDefaults:\n  recordPath: {directory}/%path/%Y-%m-%d_%H-%M-%S-%f\n  recordDeleteAfter: {kept_for}\n\
             {ANY_PATH}"
        )
    };
    let cam1 = StreamName::new("site/cam1").unwrap();
    let name = "2039-10-25_02-59-30-123456.mp4";
    let what = "deleting recordings on the real MediaMTX";
    for (kept_for, is_ours) in [
        (
            format!("{}s", mediamtx_config::ARCHIVE_BUFFER.as_secs()),
            true,
        ),
        ("2d".to_owned(), false),
    ] {
        let Some(server) = RealServer::start(what, &record(&kept_for)).await else {
            return;
        };
        let mediamtx = MediaMtx::new(settings(server.api)).unwrap();
        assert_eq!(
            mediamtx
                .recording_rules()
                .await
                .unwrap()
                .for_stream("cam1")
                .unwrap()
                .retention
                == mediamtx_config::Retention::For(mediamtx_config::ARCHIVE_BUFFER),
            is_ours,
            "{kept_for}"
        );

        let file = directory.path().join("site/cam1").join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, "frames").unwrap();
        assert!(!mediamtx.lacks_recordings(&cam1).await);
        mediamtx.delete_recorded(&cam1, name).await.unwrap();
        assert!(!file.exists());
        assert!(mediamtx.lacks_recordings(&cam1).await);
    }
}

#[tokio::test]
async fn agent_does_not_enforce_the_default_retention_of_mediamtx() {
    let what = "the default retention of the real MediaMTX";
    let Some(server) = RealServer::start(what, ANY_PATH).await else {
        return;
    };
    let mediamtx = MediaMtx::new(settings(server.api)).unwrap();
    let rule = mediamtx
        .recording_rules()
        .await
        .unwrap()
        .for_stream("cam1")
        .unwrap();
    assert_eq!(rule.retention, mediamtx_config::Retention::Forever);
}
