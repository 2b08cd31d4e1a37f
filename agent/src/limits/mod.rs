//! Checks that the limits in `docs/ref/limits.md` match the constants in the source code.

mod memory;

const PAGE: &str = include_str!("../../../docs/ref/limits.md");

/// For each row of the page: part of its text, the source that defines the limit, and snippets that
/// this source must contain.
const LIMITS: [(&str, &str, &[&str]); 30] = [
    (
        "Connections to each listen address of the HTTP API | 1,536 in total, and 768 from one \
         client address |",
        concat!(
            include_str!("../../server/api/src/serve.rs"),
            include_str!("../../server/api/src/client_limit.rs")
        ),
        &["connections: 1536,", "self.capacity.div_ceil(2)"],
    ),
    (
        "Total size of the HTTP responses over 64 KiB that are being sent | 128 MiB |",
        concat!(
            include_str!("../../server/api/src/serve.rs"),
            include_str!("../../server/api/src/budget.rs")
        ),
        &[
            "response_budget: 128 << 20,",
            "const MIN_COUNTED_BYTES: usize = 64 * 1024;",
        ],
    ),
    (
        "Time that an HTTP client may take to read a response | 15 s for each 64 KiB |",
        include_str!("../../server/api/src/serve.rs"),
        &["from_secs(15)", "MIN_PROGRESS_BYTES: usize = 64 * 1024;"],
    ),
    (
        "Size of an HTTP request body | 64 KiB, also at the control API |",
        concat!(
            include_str!("../../server/api/src/commands.rs"),
            include_str!("../../server/control/src/server.rs")
        ),
        &[
            "const MAX_BODY_BYTES: usize = 64 * 1024;",
            "const MAX_BODY_BYTES: usize = 64 << 10;",
        ],
    ),
    (
        "Size of a request that carries fleet settings | 2 MiB |",
        include_str!("../../server/api/src/fleet_settings.rs"),
        &[
            "MAX_TEXT_BYTES: usize = 1 << 20;",
            "MAX_BODY_BYTES: usize = 2 * MAX_TEXT_BYTES;",
        ],
    ),
    (
        "| 16 KiB for a balancer's state or a grant, 256 KiB for status records, session \
         checks and forwarded API calls, and 4 MiB for a list of clients |",
        concat!(
            include_str!("../../server/api/src/access.rs"),
            include_str!("../../server/api/src/balancers.rs"),
            include_str!("../../server/api/src/commands.rs"),
            include_str!("../../server/control/src/server.rs")
        ),
        &[
            "MAX_REPORT_BYTES: usize = 16 << 10;",
            "MAX_GRANT_BYTES: usize = 16 * 1024;",
            "ReportedRecords, { 4 * MAX_BODY_BYTES }",
            "MAX_CHECK_BYTES: usize = 256 * 1024;",
            "MAX_CALL_BYTES: usize = 4 * MAX_BODY_BYTES;",
            "MAX_CLIENT_LIST_BYTES: usize = 4 << 20;",
        ],
    ),
    (
        "Total size of the bodies that the control API is processing | 512 KiB |",
        include_str!("../../server/control/src/server.rs"),
        &["MAX_PARSED_BYTES: usize = 8 * MAX_BODY_BYTES;"],
    ),
    (
        "Subscribers to `/v1/events` | 1,024 in total, and 512 from one client address |",
        include_str!("../../server/api/src/feed.rs"),
        &["const MAX_CLIENTS: usize = 1024;"],
    ),
    (
        "Worker names in the filter of one event subscription | 100 |",
        include_str!("../../core/wire/src/event.rs"),
        &["pub const MAX_WORKER_FILTERS: usize = 100;"],
    ),
    (
        "Worker connections listed in one event | 400 |",
        include_str!("../../server/api/src/feed/frame.rs"),
        &["const MAX_LEGS_PER_EVENT: usize = 400;"],
    ),
    (
        "Events queued for a slow subscriber | 256 |",
        include_str!("../../server/api/src/feed.rs"),
        &["const MAX_LAG: usize = 256;"],
    ),
    (
        "Concurrent downloads of recordings | 128 |",
        include_str!("../../server/recordings/src/lib.rs"),
        &["const MAX_CONCURRENT_PLAYBACKS: usize = 128;"],
    ),
    (
        "Length of one playback request | 3,600 s |",
        include_str!("../../server/recordings/src/query.rs"),
        &["const MAX_DURATION_SECONDS: f64 = 3600.0;"],
    ),
    (
        "Workers listed by the HTTP API | 2,000 |",
        include_str!("../../server/api/src/workers.rs"),
        &["const MAX_RETURNED: usize = 2_000;"],
    ),
    (
        "Concurrent password checks | 4 for streams, and 2 for recordings |",
        include_str!("../../server/auth/src/lib.rs"),
        &[
            "const MAX_CONCURRENT_CHECKS: usize = 4;",
            "const MAX_CONCURRENT_LOCAL_CHECKS: usize = 2;",
        ],
    ),
    (
        "from one client address | 4, where a failed check counts for 2 s | Further checks wait in \
         a queue. If 64 are waiting",
        include_str!("../../server/api/src/auth/guesses.rs"),
        &[
            "const MAX_CONCURRENT: usize = 4;",
            "const MAX_WAITING: usize = 64;",
            "const FAILURE_DELAY: Duration = Duration::from_secs(2);",
        ],
    ),
    (
        "Size of the key set at `access.jwks` | 256 KiB |",
        include_str!("../../server/auth/src/jwt.rs"),
        &["const MAX_JWKS_BYTES: usize = 256 * 1024;"],
    ),
    (
        "Concurrent HAProxy agent checks | 64 |",
        include_str!("../../server/agent-check/src/haproxy.rs"),
        &["const MAX_CONNECTIONS: usize = 64;"],
    ),
    (
        "Streams that a node opens in advance for viewers from draining nodes | 200 |",
        include_str!("../../server/mediamtx/src/settings.rs"),
        &["const MAX_WARM_STREAMS: usize = 200;"],
    ),
    (
        "Lookups that wait for a stream to appear | 75% of `resolver.max_connections`, and 32 \
         for one stream |",
        include_str!("../../server/resolver/src/lib.rs"),
        &["held_per_stream: 32,", "connections - connections / 4"],
    ),
    (
        "Size of the stream list that one node announces | 16 parts of 60,000 bytes, which is \
         about 6,000 streams |",
        include_str!("../../core/wire/src/report.rs"),
        &[
            "const MAX_GOSSIP_VALUE: usize = 60_000;",
            "const STREAM_SHARDS: u8 = 16;",
        ],
    ),
    (
        "Size of one gossip message | 1 MiB |",
        include_str!("../../cluster/gossip/src/codec.rs"),
        &["const MAX_MESSAGE: usize = 1 << 20;"],
    ),
    (
        "Paths, or sessions of one protocol, in one MediaMTX server | 100,000 |",
        include_str!("../../server/mediamtx/src/listing.rs"),
        &[
            "const ITEMS_PER_PAGE: usize = 10_000;",
            "const MAX_PAGES: usize = 10;",
        ],
    ),
    (
        "Size of a camera inventory in a file or in Redis | 20,000 cameras and 16 MiB |",
        include_str!("../../core/node/src/inventory.rs"),
        &[
            "const MAX_INVENTORY_BYTES: usize = 16 << 20;",
            "const MAX_CAMERAS: usize = 20_000;",
        ],
    ),
    (
        "Offline cameras that one node diagnoses concurrently | 8 |",
        include_str!("../../core/node/src/cameras/probes.rs"),
        &["const MAX_CONCURRENT_REMOVALS: usize = 8;"],
    ),
    (
        "Size of the list of offline cameras that one node reports | 8 KiB, which is about 270 \
         names |",
        include_str!("../../core/wire/src/cameras.rs"),
        &[
            "const MAX_NAME_LIST_BYTES: usize = 8 << 10;",
            "const BYTES_PER_NAME_OVERHEAD: usize = 20;",
        ],
    ),
    (
        "Video that a balancer buffers for each publishing camera | 10 s and 16 MiB |",
        include_str!("../../media/ingest/src/ring.rs"),
        &[
            "const RETENTION: Duration = Duration::from_secs(10);",
            "const MAX_BYTES: usize = 16 * 1024 * 1024;",
        ],
    ),
    (
        "Queue for one slow viewer of a balancer or local relay | 2,048 frames and 16 MiB |",
        include_str!("../../media/fanout/src/channel/subscriber.rs"),
        &[
            "const QUEUE_ITEMS: usize = 2048;",
            "const QUEUE_BYTES: usize = 16 << 20;",
        ],
    ),
    (
        "Live frames that a worker holds while it reads a recording | 4,096 frames; 4 MiB per \
         stream, plus 64 MiB shared by the process |",
        concat!(
            include_str!("../../media/reader/src/assembly.rs"),
            include_str!("../../media/reader/src/budget.rs")
        ),
        &[
            "const MAX_HELD_FRAMES: usize = 4096;",
            "const PER_STREAM_BYTES: usize = 4 << 20;",
            "const SHARED_BYTES: usize = 64 << 20;",
        ],
    ),
    (
        "Recording segments listed for a request without a time range | 2,880 |",
        include_str!("../../server/recordings/src/disk/directory.rs"),
        &["const MAX_NEWEST_SEGMENTS: usize = 2_880;"],
    ),
];

fn compact(code: &str) -> String {
    code.split_whitespace().collect()
}

#[test]
fn documented_limits_match_the_code() {
    let rows: Vec<&str> = PAGE
        .lines()
        .filter(|line| line.starts_with("| "))
        .skip(1)
        .collect();
    assert_eq!(
        rows.len(),
        LIMITS.len(),
        "the page and this test list different numbers of limits"
    );

    for (row_text, code, has) in LIMITS {
        assert!(
            rows.iter().any(|row| row.contains(row_text)),
            "{row_text} is not on docs/ref/limits.md"
        );
        for constant in has {
            assert!(
                compact(code).contains(&compact(constant)),
                "{row_text} does not match the code, which has no {constant:?}"
            );
        }
    }
}
