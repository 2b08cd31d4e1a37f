//! Checks that the limits in `docs/ref/limits.md` match the constants in the source code.

pub(in crate::adapter) mod memory;

const PAGE: &str = include_str!("../../../../docs/ref/limits.md");

/// For each row of the page: part of its text, the source that defines the limit, and snippets that this source must
/// contain.
const LIMITS: [(&str, &str, &[&str]); 27] = [
    (
        "connections to the HTTP API, at each of its addresses | 1,536, half of them from one address |",
        concat!(
            include_str!("../../../server/api/src/serve.rs"),
            include_str!("../../../server/api/src/client_limit.rs")
        ),
        &["connections: 1536,", "self.capacity.div_ceil(2)"],
    ),
    (
        "over 64 KiB that clients take at a time | 128 MiB |",
        concat!(include_str!("../../../server/api/src/serve.rs"), include_str!("../../../server/api/src/budget.rs")),
        &["response_budget: 128 << 20,", "const MIN_COUNTED_BYTES: usize = 64 * 1024;"],
    ),
    (
        "slowly | 15 s for each 64 KiB |",
        include_str!("../../../server/api/src/serve.rs"),
        &["from_secs(15)", "MIN_PROGRESS_BYTES: usize = 64 * 1024;"],
    ),
    (
        "body | 64 KiB; 256 KiB of",
        include_str!("../../../server/api/src/commands.rs"),
        &["const MAX_BODY_BYTES: usize = 64 * 1024;", "4 * MAX_BODY_BYTES"],
    ),
    (
        "clients of `/v1/events` | 1,024, half of them from one address |",
        include_str!("../../../server/api/src/feed.rs"),
        &["const MAX_CLIENTS: usize = 1024;"],
    ),
    (
        "that such a client names | 100 |",
        include_str!("../../../core/wire/src/event.rs"),
        &["pub const MAX_WORKER_FILTERS: usize = 100;"],
    ),
    (
        "legs in an event | 400 |",
        include_str!("../../../server/api/src/feed/frame.rs"),
        &["const MAX_LEGS_PER_EVENT: usize = 400;"],
    ),
    ("is behind | 256 |", include_str!("../../../server/api/src/feed.rs"), &["const MAX_LAG: usize = 256;"]),
    (
        "recordings played at a time | 128 |",
        include_str!("../../../server/api/src/recordings.rs"),
        &["const MAX_CONCURRENT_PLAYBACKS: usize = 128;"],
    ),
    (
        "one recording asked for | 3,600 s |",
        include_str!("../../../server/api/src/recordings/query.rs"),
        &["const MAX_DURATION_SECONDS: f64 = 3600.0;"],
    ),
    (
        "workers shown | 2,000,",
        include_str!("../../../server/api/src/workers.rs"),
        &["const MAX_RETURNED: usize = 2_000;"],
    ),
    (
        "passwords tried at a time | 4, and 2 for recordings |",
        include_str!("../../../server/auth/src/lib.rs"),
        &["const MAX_CONCURRENT_CHECKS: usize = 4;", "const MAX_CONCURRENT_LOCAL_CHECKS: usize = 2;"],
    ),
    (
        "from one address | 4, of which a wrong one counts for 2 s |",
        include_str!("../../../server/api/src/auth.rs"),
        &["const MAX_ATTEMPTS_PER_ADDRESS: usize = 4;", "const FAILURE_DELAY: Duration = Duration::from_secs(2);"],
    ),
    (
        "keys of `access.jwks` | 256 KiB |",
        include_str!("../../../server/auth/src/jwt.rs"),
        &["const MAX_JWKS_BYTES: usize = 256 * 1024;"],
    ),
    (
        "agent checks at a time | 64 |",
        include_str!("../../../server/agent-check/src/haproxy.rs"),
        &["const MAX_CONNECTIONS: usize = 64;"],
    ),
    (
        "neighbours | 200 |",
        include_str!("../../../server/mediamtx/src/settings.rs"),
        &["const MAX_WARM_STREAMS: usize = 200;"],
    ),
    (
        "not known yet | three quarters of `resolver.max_connections`, and 32 for a stream |",
        include_str!("../../../server/resolver/src/lib.rs"),
        &["held_per_stream: 32,", "connections - connections / 4"],
    ),
    (
        "streams of a node, as the others hear of them | 16 parts of 60,000 bytes:",
        include_str!("../../../core/wire/src/report.rs"),
        &["const MAX_GOSSIP_VALUE: usize = 60_000;", "const STREAM_SHARDS: u8 = 16;"],
    ),
    (
        "one message of gossip | 1 MiB |",
        include_str!("../../../cluster/gossip/src/codec.rs"),
        &["const MAX_MESSAGE: usize = 1 << 20;"],
    ),
    (
        "in MediaMTX | 100,000 |",
        include_str!("../../../server/mediamtx/src/listing.rs"),
        &["const ITEMS_PER_PAGE: usize = 10_000;", "const MAX_PAGES: usize = 10;"],
    ),
    (
        "an inventory of cameras, in a file or in Redis | 20,000 cameras, 16 MiB |",
        include_str!("../../../core/node/src/inventory.rs"),
        &["const MAX_INVENTORY_BYTES: usize = 16 << 20;", "const MAX_CAMERAS: usize = 20_000;"],
    ),
    (
        "why they deliver nothing | 8 |",
        include_str!("../../../core/node/src/cameras/probes.rs"),
        &["const MAX_CONCURRENT_REMOVALS: usize = 8;"],
    ),
    (
        "deliver nothing | 8 KiB,",
        include_str!("../../../core/wire/src/cameras.rs"),
        &["const MAX_NAME_LIST_BYTES: usize = 8 << 10;", "const BYTES_PER_NAME_OVERHEAD: usize = 20;"],
    ),
    (
        "camera that a balancer holds | 10 s, 16 MiB |",
        include_str!("../../../media/ingest/src/ring.rs"),
        &["const RETENTION: Duration = Duration::from_secs(10);", "const MAX_BYTES: usize = 16 * 1024 * 1024;"],
    ),
    (
        "reader of a relay, or viewer of a balancer | 2,048 frames, 16 MiB |",
        include_str!("../../../media/fanout/src/channel.rs"),
        &["const QUEUE_ITEMS: usize = 2048;", "const QUEUE_BYTES: usize = 16 << 20;"],
    ),
    (
        "wait for a recording | 4,096 frames; 4 MiB for each stream, and 64 MiB",
        concat!(include_str!("../../../ai-client/src/assembly.rs"), include_str!("../../../ai-client/src/budget.rs")),
        &[
            "const MAX_HELD_FRAMES: usize = 4096;",
            "const PER_STREAM_BYTES: usize = 4 << 20;",
            "const SHARED_BYTES: usize = 64 << 20;",
        ],
    ),
    (
        "segments listed without a time | 2,880",
        include_str!("../../../server/api/src/recordings/directories.rs"),
        &["const MAX_NEWEST_SEGMENTS: usize = 2_880;"],
    ),
];

#[test]
fn documented_limits_match_the_code() {
    let rows: Vec<&str> = PAGE.lines().filter(|line| line.starts_with("| ")).skip(1).collect();
    assert_eq!(rows.len(), LIMITS.len(), "the page and this test list different numbers of limits");
    for (row_text, code, has) in LIMITS {
        assert!(rows.iter().any(|row| row.contains(row_text)), "{row_text} is not on docs/ref/limits.md");
        for constant in has {
            assert!(code.contains(constant), "{row_text} does not match the code, which has no {constant:?}");
        }
    }
}
