//! Tests of which requests the resolver passes to the relay. The relay itself is tested in `mtxfleet-fanout`.

use super::*;

pub(super) async fn relaying(max_streams: usize, change: impl FnOnce(&mut ResolverLimits)) -> Resolver {
    let mut settings = settings();
    change(&mut settings.limits);
    let resolver = Resolver::start(settings).await.unwrap();
    resolver.relay(Some(max_streams));
    resolver
}

/// Starts a mock owner that accepts connections and never responds.
async fn unresponsive_owner() -> (tokio::net::TcpListener, String) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap().to_string();
    (listener, at)
}

#[tokio::test]
async fn relay_reads_from_the_owner_as_a_pull_of_this_node() {
    let resolver = relaying(10, |_| {}).await;
    let (server, at) = unresponsive_owner().await;
    resolver.set_owners(vec![owner("site/cam1", "i1", &at)]);
    let mut client = connect(&resolver).await;
    client.write_all(describe("site/cam1").as_bytes()).await.unwrap();
    let (mut leg, _) = server.accept().await.unwrap();
    let asked = answer(&mut leg).await;
    assert!(asked.starts_with("DESCRIBE rtsp://") || asked.starts_with("OPTIONS rtsp://"), "{asked}");
    assert!(asked.contains("/site/cam1?pull=d1&leg="), "{asked}");
    assert_eq!(resolver.counters(), ResolverCounters { relayed: 1, ..Default::default() });
    resolver.relay(None);
    assert!(resolver.carries_streams() && resolver.relayed().is_none(), "existing relayed streams should continue");
}

#[tokio::test]
async fn stream_without_an_owner_times_out_in_relay_mode_too() {
    let resolver = relaying(10, |_| {}).await;
    assert!(ask(&mut connect(&resolver).await, &describe("cam1")).await.starts_with("RTSP/1.0 404 Not Found"));
    assert_eq!(resolver.counters(), ResolverCounters { unknown: 1, held: 1, ..Default::default() });
    // The relay never reads from this node either, under any of its names.
    let itself = resolver.local_addr().to_string();
    resolver.set_owners(vec![
        owner("a", "d1", "127.10.0.1:1"),
        owner("b", "i1", "127.10.0.9:8554"),
        owner("c", "i2", &itself),
    ]);
    for stream in ["a", "b", "c"] {
        assert!(ask(&mut connect(&resolver).await, &describe(stream)).await.starts_with("RTSP/1.0 404"));
    }
    assert_eq!((resolver.counters().own, resolver.counters().relayed), (3, 0));
}

#[tokio::test]
async fn streams_beyond_the_limit_are_redirected() {
    let resolver = relaying(2, |_| {}).await;
    let (_server, at) = unresponsive_owner().await;
    resolver.set_owners(["a", "b", "c"].map(|stream| owner(stream, "i1", &at)).into());
    let mut relayed = Vec::new();
    for stream in ["a", "b"] {
        let mut client = connect(&resolver).await;
        client.write_all(describe(stream).as_bytes()).await.unwrap();
        relayed.push(client);
    }
    wait_for("two relayed", async || resolver.counters().relayed == 2).await;
    let found = ask(&mut connect(&resolver).await, &describe("c")).await;
    assert!(found.contains(&format!("\r\nLocation: rtsp://{at}/c?pull=d1\r\n")), "{found}");
    assert_eq!(resolver.counters().relay_full, 1);
    // Relayed connections do not count towards the resolver's connection limit.
    drop(relayed);
}

#[tokio::test]
async fn stream_of_an_unpinned_tls_only_owner_is_redirected() {
    let resolver = relaying(10, |_| {}).await;
    resolver.set_owners(vec![through_tls("cam1", "i1", "127.10.0.1:8322")]);
    let found = ask(&mut connect(&resolver).await, &describe("cam1")).await;
    assert!(found.contains("\r\nLocation: rtsps://127.10.0.1:8322/cam1?pull=d1\r\n"), "{found}");
    // The owner is unreachable, so the request is held first.
    assert_eq!(resolver.counters(), ResolverCounters { redirects: 1, held: 1, ..Default::default() });
}

#[tokio::test]
async fn garbage_is_refused_before_and_after_a_stream_is_relayed() {
    let resolver = relaying(10, |_| {}).await;
    let (_server, at) = unresponsive_owner().await;
    resolver.set_owners(vec![owner("cam1", "i1", &at)]);
    let mut client = connect(&resolver).await;
    client.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    assert!(answer(&mut client).await.starts_with("RTSP/1.0 400"));
    assert_eq!(resolver.counters().refused_garbage, 1);
    let mut client = connect(&resolver).await;
    let mut bytes = describe("cam1").into_bytes();
    bytes.extend(std::iter::repeat_n(b'x', 100_000));
    // The server may close the connection before everything is written.
    let _ = client.write_all(&bytes).await;
    while !is_closed(&mut client).await {}
}

#[tokio::test]
async fn dropping_the_resolver_closes_relayed_streams() {
    let resolver = relaying(10, |_| {}).await;
    let (_server, at) = unresponsive_owner().await;
    resolver.set_owners(vec![owner("cam1", "i1", &at)]);
    let mut client = connect(&resolver).await;
    client.write_all(describe("cam1").as_bytes()).await.unwrap();
    wait_for("relayed", async || resolver.counters().relayed == 1).await;
    drop(resolver);
    while !is_closed(&mut client).await {}
}
