//! Tests of the resolver between a real distribution MediaMTX and a real ingestion MediaMTX.

use mtxfleet_mediamtx::{MediaMtx, MediaMtxSettings};
use mtxfleet_node::server::sample::{Protocol, ServerSample, SessionState};
use mtxfleet_sys::clock::Clock;
use mtxfleet_test_support::real_server::{RealServer, find, free_address};

use super::*;

/// A resolver, a distribution server that uses it as its only source, and an ingestion server.
struct Site {
    resolver: Resolver,
    distribution: RealServer,
    ingestion: RealServer,
    clock: Clock,
}

impl Site {
    /// Returns `None` if MediaMTX or ffmpeg is not installed.
    async fn start(what: &str) -> Option<Self> {
        Self::with(
            start(|limits| limits.hold = Duration::from_secs(8)).await,
            what,
        )
        .await
    }

    async fn with(resolver: Resolver, what: &str) -> Option<Self> {
        Self::with_resolver(resolver, what, "", "").await
    }

    /// Starts the ingestion and distribution servers. `more` adds settings to the ingestion server.
    /// `trusts` is the certificate fingerprint that the distribution server accepts.
    async fn with_resolver(
        resolver: Resolver,
        what: &str,
        more: &str,
        trusts: &str,
    ) -> Option<Self> {
        find("ffmpeg", what)?;
        let ingestion = RealServer::start(what, &format!("{more}paths:\n  all_others:\n")).await?;
        let paths = format!(
            "paths:\n  '~^(.+)$':\n    source: rtsp://{}/$G1\n    sourceOnDemand: yes\n    rtspTransport: tcp\n    \
             sourceFingerprint: '{trusts}'\n",
            resolver.local_addr()
        );
        let distribution = RealServer::start(what, &paths).await?;
        Some(Self {
            resolver,
            distribution,
            ingestion,
            clock: Clock::start(),
        })
    }

    async fn sample(&self, server: &RealServer) -> ServerSample {
        let api = format!("http://{}", server.api).parse().unwrap();
        let settings = MediaMtxSettings {
            api,
            credentials: None,
            timeout: Duration::from_secs(60),
        };
        MediaMtx::new(settings)
            .unwrap()
            .sample(&self.clock)
            .await
            .unwrap()
    }

    /// Waits until the stream is available on the ingestion server.
    async fn is_published(&self, path: &str) {
        wait_for("the camera", async || {
            self.sample(&self.ingestion)
                .await
                .paths
                .iter()
                .any(|p| p.name == path && p.available)
        })
        .await;
    }

    /// Whether a reader of the distribution server is receiving data.
    async fn is_read(&self, path: &str) -> bool {
        let sample = self.sample(&self.distribution).await;
        sample
            .sessions
            .iter()
            .any(|s| s.path == path && s.state == SessionState::Read && s.outbound_bytes > 10_000)
    }
}

#[tokio::test]
async fn reader_gets_media_through_the_redirect() {
    let Some(site) = Site::start("a 302 followed by the real MediaMTX").await else {
        return;
    };
    let _camera = site.ingestion.publish("site/cam1");
    site.is_published("site/cam1").await;
    site.resolver.set_owners(vec![owner(
        "site/cam1",
        "i1",
        &site.ingestion.rtsp.to_string(),
    )]);

    let _reader = site.distribution.read("site/cam1");
    wait_for("media", async || site.is_read("site/cam1").await).await;
    assert_eq!(
        site.resolver.counters(),
        ResolverCounters {
            redirects: 1,
            ..Default::default()
        }
    );

    // The query string lets the owner distinguish the fleet's pull from a viewer.
    let sample = site.sample(&site.ingestion).await;
    let pull = sample
        .sessions
        .iter()
        .find(|s| s.state == SessionState::Read)
        .unwrap();
    assert_eq!(pull.query, PULL_QUERY);
}

/// During a rotation of the cluster key, the two servers have different certificates.
#[tokio::test]
async fn owner_is_read_over_tls_only_with_the_pinned_certificate() {
    let what = "TLS between nodes";
    let folder = tempfile::tempdir().unwrap();
    let [shown, other] = [1, 2].map(|seed| mtxfleet_tls::Identity::from_seed(&[seed; 32]));
    let pem = folder.path().join("fleet.pem").display().to_string();
    let at = free_address();
    std::fs::write(&pem, shown.secret_pem()).unwrap();

    let tls = format!(
        "rtspEncryption: optional\nrtspsAddress: {at}\nrtspServerKey: {pem}\n\
         rtspServerCert: {pem}\n"
    );
    let Some(site) =
        Site::with_resolver(start(|_| {}).await, what, &tls, &shown.fingerprint()).await
    else {
        return;
    };

    let streams = [
        ("trusted", &shown, true),
        ("carried", &shown, false),
        ("forged", &other, false),
    ];
    let _cameras = streams.map(|(stream, ..)| site.ingestion.publish(stream));
    let owners = streams.map(|(stream, pinned, is_trusted)| {
        let (stream, owner) = owner(stream, "i1", &site.ingestion.rtsp.to_string());
        let rtsps = Some(mtxfleet_wire::Rtsps {
            port: at.port(),
            fingerprint: pinned.fingerprint(),
        });
        (
            stream,
            StreamOwner {
                rtsps,
                is_trusted,
                ..owner
            },
        )
    });

    site.resolver.set_owners(owners.into());
    let mut readers = Vec::new();
    for (stream, ..) in streams {
        site.is_published(stream).await;
        readers.push(site.distribution.read(stream));
    }

    wait_for("media", async || {
        site.is_read("trusted").await && site.is_read("carried").await
    })
    .await;
    wait_for("the last reader to be refused", async || {
        readers[2].has_ended()
    })
    .await;

    let sessions = site.sample(&site.ingestion).await.sessions;
    let pulls: Vec<_> = sessions
        .iter()
        .filter(|s| s.state == SessionState::Read)
        .map(|s| s.protocol)
        .collect();
    assert_eq!(pulls, [Protocol::Rtsps; 2]);
}

#[tokio::test]
async fn reader_that_arrives_before_the_owner_is_known_gets_media() {
    let Some(site) = Site::start("a held request from the real MediaMTX").await else {
        return;
    };
    let _camera = site.ingestion.publish("cam1");
    site.is_published("cam1").await;

    let mut reader = site.distribution.read("cam1");
    wait_for("a held request", async || {
        site.resolver.counters().holding == 1
    })
    .await;
    site.resolver
        .set_owners(vec![owner("cam1", "i1", &site.ingestion.rtsp.to_string())]);
    wait_for("media", async || site.is_read("cam1").await).await;
    assert!(!reader.has_ended());
    assert_eq!(
        site.resolver.counters(),
        ResolverCounters {
            redirects: 1,
            held: 1,
            ..Default::default()
        }
    );
}

/// A redirect before the camera is back would make MediaMTX wait 5 s before it retries.
#[tokio::test]
async fn reader_is_redirected_only_after_its_camera_has_restarted() {
    let Some(site) = Site::start("a camera that restarts, at the real MediaMTX").await else {
        return;
    };
    let camera = site.ingestion.publish("cam1");
    site.is_published("cam1").await;
    site.resolver
        .set_owners(vec![owner("cam1", "i1", &site.ingestion.rtsp.to_string())]);

    let mut first = site.distribution.read("cam1");
    wait_for("media", async || site.is_read("cam1").await).await;
    drop(camera);
    wait_for("the reader to be disconnected", async || first.has_ended()).await;

    let mut back = site.distribution.read("cam1");
    wait_for("a held request", async || {
        site.resolver.counters().holding == 1
    })
    .await;

    let _camera = site.ingestion.publish("cam1");
    wait_for("media again", async || site.is_read("cam1").await).await;
    assert!(!back.has_ended());
    assert_eq!(
        site.resolver.counters(),
        ResolverCounters {
            redirects: 2,
            held: 1,
            ..Default::default()
        }
    );
}

#[tokio::test]
async fn own_stream_does_not_cause_a_loop() {
    let Some(site) = Site::start("a loop of the real MediaMTX").await else {
        return;
    };

    // Simulate a wrong report that names the distribution node itself as the owner. The resolver
    // does not recognize the reported address as its own, so only the node ID reveals the redirect
    // loop.
    site.resolver.set_owners(vec![owner(
        "cam1",
        "d1",
        &site.distribution.rtsp.to_string(),
    )]);

    let mut reader = site.distribution.read("cam1");
    wait_for("a held request", async || {
        site.resolver.counters().holding == 1
    })
    .await;
    wait_for("the hold to time out", async || {
        site.resolver.counters().own >= 1
    })
    .await;
    wait_for("the reader to exit", async || reader.has_ended()).await;

    let counters = site.resolver.counters();
    assert_eq!(counters.redirects, 0);
    assert!(
        counters.held <= 3,
        "MediaMTX should not retry in a loop: {counters:?}"
    );
}

/// MediaMTX closes a source that sends nothing for 10 s.
#[tokio::test]
async fn relayed_reader_survives_a_long_wait_for_a_keyframe() {
    let machine = relaying::Machine::new();
    let Some(site) = Site::with(
        machine.agent("v1", 10).await,
        "keyframes that are far apart",
    )
    .await
    else {
        return;
    };

    let _camera = site
        .ingestion
        .publish_with_keyframes_every("cam1", Duration::from_secs(14));
    site.is_published("cam1").await;
    site.resolver
        .set_owners(vec![owner("cam1", "i1", &site.ingestion.rtsp.to_string())]);

    let mut reader = site.distribution.read("cam1");
    wait_for("media", async || {
        reader.has_ended() || site.is_read("cam1").await
    })
    .await;
    assert!(!reader.has_ended());
    assert_eq!(
        site.resolver.counters(),
        ResolverCounters {
            relayed: 1,
            ..Default::default()
        }
    );
}
