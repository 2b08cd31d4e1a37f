//! Tests of reading recordings through the agents.

use std::sync::{Arc, Mutex};

use axum::extract::RawQuery;
use axum::routing::get;
use mtxfleet_mp4::segment::{Index, Indexed};
use mtxfleet_wire::UnixMillis;
use serde_json::json;

use super::*;
use crate::config::StreamConfig;
use crate::resume::{DeliveredFrame, repeating};

/// A list with no recordings and one dead node that may have some.
const LISTED: &str =
    r#"{"stream":"cam1","spans":[],"unanswered":[{"node":"i1","why":"it is dead"}]}"#;

#[tokio::test]
async fn list_is_requested_around_the_gap_and_dead_nodes_are_awaited_once() {
    // Another test may already have installed the provider.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let asked = Arc::<Mutex<String>>::default();
    let noted = Arc::clone(&asked);
    let list = get(move |RawQuery(query): RawQuery| {
        *noted.lock().expect("not poisoned") = query.unwrap_or_default();
        std::future::ready(LISTED)
    });
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0))
        .await
        .expect("a port");
    let agent = format!("http://{}", listener.local_addr().expect("bound"));

    tokio::spawn(async move {
        axum::serve(
            listener,
            axum::Router::new().route("/v1/recordings/cam1", list),
        )
        .await
    });

    let config = StreamConfig {
        agents: vec![agent],
        ..StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab")
    };
    let settings = CheckedConfig::try_from(config).expect("valid");
    let last = DeliveredFrame {
        hash: 1,
        time: 0,
        wall: wall_now().saturating_sub(Duration::from_secs(90)),
    };
    for found_none_before in [false, true] {
        let need = Need {
            filling: 1,
            tail: vec![last],
            repeating: Vec::new(),
            fresh_decoder: false,
            waits: true,
        };
        let wanted = Wanted {
            codec: Codec::H264,
            clock_rate: 90_000,
            cut: false,
            found_none_before,
        };
        let mut reading = Reading::start(&settings, reqwest::Client::new(), wanted, need);
        let event = tokio::time::timeout(Duration::from_secs(20), reading.next())
            .await
            .expect("it answers");
        let is_given_up = matches!(event, Some(Event::Nothing(_)));

        assert!(
            is_given_up == found_none_before
                && (found_none_before || matches!(event, Some(Event::Unknown(_)))),
            "{event:?}"
        );
    }

    let asked = asked.lock().expect("not poisoned").clone();
    let value = |name: &str| {
        asked
            .split('&')
            .find_map(|pair| pair.strip_prefix(name))
            .map(str::to_owned)
    };
    let ago: Option<u64> = value("ago=").and_then(|seconds| seconds.parse().ok());
    assert!(
        ago.is_some_and(|ago| (90..120).contains(&ago)) && value("start=").is_some(),
        "{asked}"
    );
}

#[tokio::test]
async fn dead_and_frozen_agents_do_not_exhaust_the_recording_timeout() {
    // Another test may already have installed the provider.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let gone = tokio::net::TcpSocket::new_v4().expect("a socket");
    gone.bind(([127, 0, 0, 1], 0).into()).expect("a port");

    let address = gone.local_addr().expect("bound");
    let _gone = gone.listen(0);
    let mut waiting = Vec::new();

    // Fill the listen backlog, so that further connection attempts get no response.
    let connect = || {
        tokio::time::timeout(
            Duration::from_millis(300),
            tokio::net::TcpStream::connect(address),
        )
    };
    while let Ok(connected) = connect().await {
        waiting.push(connected);
    }

    let lives = tokio::net::TcpListener::bind(("127.0.0.1", 0))
        .await
        .expect("a port");
    let config = StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab");
    let mut settings = CheckedConfig::try_from(config).expect("valid");
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let agents = [
        frozen.local_addr().expect("bound"),
        address,
        address,
        address,
        lives.local_addr().expect("bound"),
    ];

    settings.agents = agents
        .map(|agent| format!("http://{agent}").parse().expect("valid"))
        .into();
    let (sender, mut asked) = mpsc::unbounded_channel();
    let list = get(async move || sender.send(()).map_or("", |()| LISTED));
    tokio::spawn(async move {
        axum::serve(
            lives,
            axum::Router::new().route("/v1/recordings/cam1", list),
        )
        .await
    });

    let tail = vec![DeliveredFrame {
        hash: 1,
        time: 0,
        wall: wall_now(),
    }];
    let need = Need {
        filling: 1,
        tail,
        repeating: Vec::new(),
        fresh_decoder: false,
        waits: true,
    };

    let wanted = Wanted {
        codec: Codec::H264,
        clock_rate: 90_000,
        cut: false,
        found_none_before: false,
    };
    let _reading = Reading::start(&settings, reqwest::Client::new(), wanted, need);
    tokio::time::timeout(settings.given.recording_timeout, asked.recv())
        .await
        .expect("it is asked in time");
}

/// Serves one segment that began at `start`. Returns the first event of a search for the frames
/// after `tail`, and the query of the index request.
async fn search_segment(
    start: Duration,
    index: Index,
    tail: Vec<DeliveredFrame>,
) -> (Option<Event>, String) {
    // Another test may already have installed the provider.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let asked = Arc::<Mutex<String>>::default();
    let noted = Arc::clone(&asked);
    let frames = get(async move |RawQuery(query): RawQuery| {
        *noted.lock().expect("not poisoned") = query.unwrap_or_default();
        serde_json::to_string(&index).expect("JSON")
    });
    let list = get(async move || {
        let segment = json!({"node": "i1", "run": "r", "number": 0, "start": start.as_millis()});
        let clock = json!({"node": "i1", "now": wall_now().as_millis()});
        json!({"stream": "cam1", "spans": [], "segments": [segment], "clocks": [clock]}).to_string()
    });
    let agent = axum::Router::new()
        .route("/v1/recordings/cam1", list)
        .route("/v1/playback/cam1", frames);
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0))
        .await
        .expect("a port");
    let agents = vec![format!("http://{}", listener.local_addr().expect("bound"))];

    tokio::spawn(async move { axum::serve(listener, agent).await });
    let config = StreamConfig {
        agents,
        ..StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab")
    };
    let settings = CheckedConfig::try_from(config).expect("valid");
    let need = Need {
        filling: 1,
        repeating: repeating(tail.iter().map(|frame| frame.hash)),
        tail,
        fresh_decoder: false,
        waits: true,
    };

    let wanted = Wanted {
        codec: Codec::H264,
        clock_rate: 90_000,
        cut: false,
        found_none_before: false,
    };
    let mut reading = Reading::start(&settings, reqwest::Client::new(), wanted, need);
    let event = tokio::time::timeout(Duration::from_secs(20), reading.next())
        .await
        .expect("it answers");
    let asked = asked.lock().expect("not poisoned").replace("%3A", ":");
    (event, asked)
}

/// A segment can hold an hour of frames, so the index request must be limited.
#[tokio::test]
async fn index_is_requested_around_the_gap() {
    let wall = Duration::from_secs(1_700_000_000);
    let tail = vec![DeliveredFrame {
        hash: 1,
        time: 0,
        wall,
    }];

    let start = wall.saturating_sub(Duration::from_secs(500));
    let (_, asked) = search_segment(start, Index::default(), tail).await;

    assert!(
        asked.starts_with("start=2023-11-14T22:13:20.000Z&") && asked.contains("index=true"),
        "{asked}"
    );
}

#[tokio::test]
async fn looping_clip_is_matched_in_the_right_loop_however_late_the_index_arrives() {
    const TICKS: u32 = 18_000;
    // The camera sends five frames a second, and repeats them after four seconds.
    let arrival = |number: u32| Duration::from_millis(1_700_000_000_000 + u64::from(number) * 200);
    let millis = |time: Duration| UnixMillis(time.as_millis() as u64);
    let delivered = |number: u32| DeliveredFrame {
        hash: u64::from(number % 20),
        time: i64::from(number * TICKS),
        wall: arrival(number),
    };
    // The node received frames 55 to 70 in one burst.
    let recorded = |number: u32| Indexed {
        hash: u64::from(number % 20),
        ticks: i64::from((number - 55) * TICKS),
        wall: millis(arrival(number + 15)),
        keyframe: number.is_multiple_of(5),
        at: 0,
    };
    let index = Index {
        frames: (55..=90).map(recorded).collect(),
        written: Some(millis(arrival(92))),
    };

    let (event, _) = search_segment(arrival(70), index, (0..=60).map(delivered).collect()).await;

    let Some(Event::Begin(entry)) = event else {
        panic!("{event:?}")
    };
    assert_eq!(entry.offset, i64::from(55 * TICKS));
    assert!(!entry.after_hole);
}
