//! Tests in which a node and the archive each have part of the same stream.

use mtxfleet_archive::Archive;
use mtxfleet_archive::settings;
use mtxfleet_config_reader::Secret;
use mtxfleet_mp4::fixtures::{as_segment, numbered_frames, numbers_in};
use mtxfleet_test_support::storage::Store;
use tokio::net::TcpListener;

use super::*;

fn archive_at(storage: std::net::SocketAddr) -> Archive {
    install_crypto();
    let url = format!("http://{storage}/recordings/berlin")
        .parse()
        .expect("a URL");
    let keys = Some(("AKIDEXAMPLE".to_owned(), Secret::new("secret")));
    let settings = settings::Archive {
        url,
        region: Some("eu-central-1".to_owned()),
        keys,
    };
    Archive::new(&settings, None).expect("create the archive client")
}

#[tokio::test]
async fn clip_joins_the_archive_and_a_node_and_reports_its_gaps() {
    let store = Store::default();
    // Frame 0 is at 15:22:30. The node has frames 100 to 249, and its clock is 200 ms behind the
    // earlier owner's.
    for (run, frames, start) in [
        (1, 1_000..1_050, 1_795_447_340_000),
        (2, 0..137, 1_795_447_350_200),
    ] {
        let end = start + frames.len() as i64 * 40;
        let file = as_segment(
            &numbered_frames(&Vec::from_iter(frames)),
            run,
            0,
            0,
            start * 1_000_000,
        );
        for stream in ["site/cam3", "half"] {
            store.insert(&format!("{stream}/{start}-{end}-{run}-0.mp4"), file.clone());
        }
    }

    let mut settings = tokens();
    settings.playback.server = Some(playback_server().await);
    settings.playback.archive = Some(archive_at(store.start().await));
    let api = api_with(settings, Limits::default()).await;
    let play = async |stream: &str, second: u32, duration: u32| {
        let url = api.url(&format!(
            "/v1/playback/{stream}?start=2026-11-23T15:22:{second}Z&duration={duration}"
        ));
        let response = api
            .client
            .get(url)
            .bearer_auth("worker")
            .send()
            .await?
            .error_for_status()?;
        let gaps = response
            .headers()
            .get("mtxfleet-gaps")
            .map(|gaps| gaps.to_str().expect("text").to_owned());

        reqwest::Result::Ok((numbers_in(&response.bytes().await?), gaps))
    };

    let gap = "2026-11-23T15:22:22.000Z/2026-11-23T15:22:30.200Z".to_owned();
    assert_eq!(
        play("site/cam3", 20, 20).await.expect("a clip"),
        ((1_000..1_050).chain(0..250).collect(), Some(gap))
    );
    assert_eq!(
        play("site/cam3", 34, 6).await.expect("a clip"),
        ((100..250).collect(), None)
    );
    assert!(
        play("half", 31, 9).await.is_err(),
        "a clip whose second source fails must not look complete"
    );
}

#[tokio::test]
async fn worker_gets_a_partial_list_when_a_node_and_the_archive_hang() {
    let temp_dir = tempfile::tempdir().expect("create a temporary directory");
    let stream_dir = temp_dir.path().join("site/cam1");
    std::fs::create_dir_all(&stream_dir).expect("create a temporary directory");
    std::fs::write(stream_dir.join("0.mp4"), segment(0, 1_000)).expect("a file");

    let listen = async || TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let node = listen().await;
    let storage = listen().await;
    let address = |listener: &TcpListener| listener.local_addr().expect("bound");
    let mut settings = tokens();
    settings.playback.disk = Some(Arc::new(mtxfleet_recordings::Disk::new(
        temp_dir.path().to_owned(),
        false,
    )));
    settings.playback.archive = Some(archive_at(address(&storage)));

    let api = api_with(settings, Limits::default()).await;
    let mut snapshot = full_snapshot();
    let mut member = snapshot.node.clone();
    member.node = NodeId::new("i2").expect("id");

    let facts = member.facts.as_mut().expect("set");
    facts.role = Role::Ingestion;
    facts.http = format!("http://{}", address(&node));
    snapshot.fleet.members.push(member);
    api.snapshot.send_replace(Arc::new(snapshot));

    let two_seconds = async {
        let asked = [
            node.accept().await.expect("a connection"),
            storage.accept().await.expect("a connection"),
        ];
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(2)).await;
        tokio::time::resume();
        asked
    };
    let asking = fetch(&api, "/v1/recordings/site/cam1?ago=60", Some("worker"));
    let ((status, body), _asked) = tokio::join!(asking, two_seconds);
    let view: RecordingsView = serde_json::from_slice(&body).expect("a view");

    assert_eq!((status, view.segments.len()), (200, 1), "{view:?}");
    let unanswered: Vec<&str> = view
        .unanswered
        .iter()
        .map(|node| node.node.as_str())
        .collect();
    assert_eq!(unanswered, ["i2", "archive"]);
    assert_eq!(
        view.unanswered[1].why,
        "the archive did not respond in time"
    );
}
