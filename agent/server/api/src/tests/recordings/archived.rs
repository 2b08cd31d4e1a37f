//! Tests in which a node and the archive each have part of the same stream.

use mtxfleet_ai_client::segment::Index;
use mtxfleet_archive::Archive;
use mtxfleet_archive::settings;
use mtxfleet_config_reader::Secret;
use mtxfleet_test_support::storage::Store;
use tokio::net::TcpListener;

use super::*;

fn archive_at(storage: std::net::SocketAddr) -> Archive {
    install_crypto();
    let url = format!("http://{storage}/recordings/berlin").parse().expect("a URL");
    let keys = Some(("AKIDEXAMPLE".to_owned(), Secret::new("secret")));
    let settings = settings::Archive { url, region: Some("eu-central-1".to_owned()), keys };
    Archive::new(&settings, None).expect("create the archive client")
}

#[tokio::test]
async fn deleted_range_comes_from_the_archive_and_the_rest_from_the_node() {
    let store = Store::default();
    // The archive has two seconds from 15:22:30. The node's recording starts at 15:22:33.
    store.insert("site/cam3/1795447350000-1795447352000-r-0.mp4", segment(0, 1_795_447_350));
    // The archive also has the node's first file, but the node has more after it.
    store.insert("site/cam3/1795447353817-1795447355817-s-0.mp4", segment(0, 1_795_447_353));
    let mut settings = tokens();
    settings.playback.server = Some(playback_server().await);
    settings.playback.archive = Some(archive_at(store.start().await));
    let api = api_with(settings, Limits::default()).await;
    let play = async |second: &str| {
        let path = format!("/v1/playback/site/cam3?start=2026-11-23T15:22:{second}Z&duration=3600");
        fetch(&api, &path, Some("worker")).await
    };
    let (status, archived) = play("30.5").await;
    let index = Index::read(&archived[..]).expect("a file");
    assert_eq!((status, index.frames.len()), (200, 50));
    assert_eq!(play("34").await, (200, MP4.to_vec()));
    // The archive has nothing for this time.
    assert_eq!(play("33").await, (200, MP4.to_vec()));
}

#[tokio::test]
async fn worker_gets_a_partial_list_when_a_node_and_the_archive_hang() {
    let temp_dir = tempfile::tempdir().expect("create a temporary directory");
    let stream_dir = temp_dir.path().join("site/cam1");
    std::fs::create_dir_all(&stream_dir).expect("create a temporary directory");
    std::fs::write(stream_dir.join("0.mp4"), segment(0, 1_000)).expect("a file");
    let listen = async || TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let (node, storage) = (listen().await, listen().await);
    let address = |listener: &TcpListener| listener.local_addr().expect("bound");
    let mut settings = tokens();
    settings.playback.directory = Some(temp_dir.path().to_owned());
    settings.playback.archive = Some(archive_at(address(&storage)));
    let api = api_with(settings, Limits::default()).await;
    let mut snapshot = full_snapshot();
    let mut member = snapshot.node.clone();
    member.node = NodeId::new("i2").expect("id");
    let facts = member.facts.as_mut().expect("set");
    (facts.role, facts.http) = (Role::Ingestion, format!("http://{}", address(&node)));
    snapshot.fleet.members.push(member);
    api.snapshot.send_replace(Arc::new(snapshot));

    let two_seconds = async {
        let asked = [node.accept().await.expect("a connection"), storage.accept().await.expect("a connection")];
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(2)).await;
        tokio::time::resume();
        asked
    };
    let asking = fetch(&api, "/v1/recordings/site/cam1?ago=60", Some("worker"));
    let ((status, body), _asked) = tokio::join!(asking, two_seconds);
    let view: RecordingsView = serde_json::from_slice(&body).expect("a view");
    assert_eq!((status, view.segments.len()), (200, 1), "{view:?}");
    let unanswered: Vec<&str> = view.unanswered.iter().map(|node| node.node.as_str()).collect();
    assert_eq!(unanswered, ["i2", "archive"]);
    assert_eq!(view.unanswered[1].why, "the archive did not respond in time");
}
