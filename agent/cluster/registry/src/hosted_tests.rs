//! Tests the registry against Redis as cloud providers offer it: with Sentinel, in cluster mode,
//! over TLS and with restricted users.

use std::path::Path;
use std::process::Command;

use mtxfleet_test_support::real_server::{find, free_address};
use mtxfleet_test_support::redis::TestRedis;

use super::stats::get;
use super::tests::{
    LIMIT, event, keys, names, projection, reachable, settings, stream, wait_until,
};
use super::*;

async fn try_command(redis: &TestRedis, words: &str) -> redis::RedisResult<redis::Value> {
    let mut command = redis::Cmd::new();
    words.split(' ').for_each(|word| _ = command.arg(word));
    command
        .query_async(
            &mut redis::Client::open(redis.url())?
                .get_multiplexed_async_connection()
                .await?,
        )
        .await
}

async fn run_command(redis: &TestRedis, words: &str) -> redis::Value {
    try_command(redis, words)
        .await
        .unwrap_or_else(|error| panic!("{words}: {error}"))
}

#[tokio::test]
async fn cluster_mode_works_through_any_server() {
    let in_a_cluster =
        || TestRedis::start_with(vec!["--cluster-enabled".to_owned(), "yes".to_owned()]);
    let (Some(named), Some(other)) = (in_a_cluster().await, in_a_cluster().await) else {
        return;
    };

    run_command(&other, "CLUSTER ADDSLOTSRANGE 0 16383").await;
    run_command(
        &named,
        &format!(
            "CLUSTER MEET {} {}",
            other.address.ip(),
            other.address.port()
        ),
    )
    .await;
    wait_until("both say that the cluster is up", async || {
        let up = async |redis: &TestRedis| {
            format!("{:?}", run_command(redis, "CLUSTER INFO").await).contains("cluster_state:ok")
        };
        up(&named).await && up(&other).await
    })
    .await;

    let (registry, mut events) = Registry::start(settings(named.url())).expect("starts");
    registry.project(projection("a", 1, vec![stream("cam1", "a", 1)], vec![]));
    registry.announce(&event(1));
    assert!(registry.flush(LIMIT).await && reachable(&mut events).await);
    assert_eq!(
        names(&mut other.connection().await, &keys().streams()).await,
        ["cam1"]
    );
    assert_eq!(
        get(&registry.stats().failures),
        0,
        "the client was redirected without a failure"
    );
}

#[tokio::test]
async fn registry_follows_a_sentinel_failover() {
    let (Some(first), Some(second)) = (TestRedis::start().await, TestRedis::start().await) else {
        return;
    };
    for redis in [&first, &second] {
        // Connections between loopback addresses appear to come from 127.0.0.1, so announce the
        // real address.
        run_command(
            redis,
            &format!("CONFIG SET replica-announce-ip {}", redis.address.ip()),
        )
        .await;
    }

    second.follow(&first).await;
    let sentinel = TestRedis::watching(&first, "yard").await;
    // The first Sentinel in the list is unreachable.
    let url = format!(
        "redis+sentinel://{},{}/yard",
        free_address(),
        sentinel.address
    );
    let (registry, mut events) = Registry::start(settings(url)).expect("starts");
    registry.project(projection("a", 1, vec![], vec![]));
    assert!(reachable(&mut events).await);
    assert_eq!(
        names(&mut first.connection().await, &keys().nodes()).await,
        ["a"]
    );

    wait_until(
        "the Sentinel knows both, and begins a fail-over",
        async || {
            let mut begin = redis::cmd("SENTINEL");
            begin
                .arg("FAILOVER")
                .arg("yard")
                .exec_async(&mut sentinel.connection().await)
                .await
                .is_ok()
        },
    )
    .await;

    let mut updated = 1;
    wait_until(
        "the second server has what the node writes now",
        async || {
            updated += 1;
            registry.project(projection("a", updated, vec![], vec![]));
            // Sentinel disconnects all clients of the server that it promotes, including this
            // test's clients.
            let is_primary = format!("{:?}", try_command(&second, "ROLE").await).contains("master");
            registry.flush(LIMIT).await;

            let record = format!(
                "{:?}",
                try_command(&second, &format!("HGET {} a", keys().nodes())).await
            );
            is_primary && record.contains(&format!("\\\"updated\\\":{updated}"))
        },
    )
    .await;
}

/// Uses the ACL file from the documentation, with this fleet's name filled in.
#[tokio::test]
async fn documented_acl_grants_exactly_the_needed_permissions() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let users = include_str!("../../../../docs/ref/redis-users.acl")
        .replace("{fleet}", &format!("{{{}}}", super::tests::cluster()));
    for user in users
        .lines()
        .filter(|user| !user.starts_with("user default"))
    {
        run_command(&redis, &user.replacen("user", "ACL SETUSER", 1)).await;
    }

    let url = |user: &str| {
        redis
            .url()
            .replace("redis://", &format!("redis://{user}:CHANGE-{user}@"))
    };
    let (registry, mut events) = Registry::start(RegistrySettings {
        cameras: true,
        ..settings(url("agent"))
    })
    .expect("starts");
    registry.project(projection("a", 1, vec![stream("cam1", "a", 1)], vec![]));
    registry.announce(&event(1));

    assert!(registry.flush(LIMIT).await && reachable(&mut events).await);
    registry.admit(super::tests::request("a", "d1", &["a", "b", "c"], 2));
    assert_eq!(
        super::tests::admission(&mut events).await,
        Admission::Admitted
    );
    assert_eq!(get(&registry.stats().failures), 0);
    assert_eq!(
        run_command(&redis, "ACL LOG").await,
        redis::Value::Array(Vec::new()),
        "the agent was denied a command"
    );

    let keys = keys();
    for (user, words, may) in [
        ("agent", "FLUSHALL".to_owned(), false),
        ("agent", "SET elsewhere 1".to_owned(), false),
        ("agent", "CLIENT PAUSE 1".to_owned(), false),
        ("worker", "CLIENT PAUSE 1".to_owned(), false),
        ("reader", "CLIENT PAUSE 1".to_owned(), false),
        ("worker", format!("EXISTS {}", keys.emptied()), true),
        ("worker", format!("HEXISTS {} cam1", keys.streams()), true),
        ("worker", format!("HSET {} cam1 x", keys.streams()), false),
        ("worker", format!("HGET {} cam1", keys.cameras()), false),
        ("reader", format!("HGETALL {}", keys.nodes()), true),
        ("reader", format!("HGETALL {}", keys.cameras()), false),
        (
            "reader",
            format!("XADD {} 1-1 a b", keys.worker_reports()),
            false,
        ),
    ] {
        let client = redis::Client::open(url(user)).expect("valid");
        let mut connection = client
            .get_multiplexed_async_connection()
            .await
            .expect("it logs in");
        let mut command = redis::Cmd::new();
        words.split(' ').for_each(|word| _ = command.arg(word));
        let done = command.exec_async(&mut connection).await;
        assert_eq!(done.is_ok(), may, "{user}: {words}: {done:?}");
    }
}

#[tokio::test]
async fn registry_works_without_permission_to_publish() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    run_command(
        &redis,
        "ACL SETUSER fleet on >secret ~* +@all resetchannels",
    )
    .await;

    let url = redis.url().replace("redis://", "redis://fleet:secret@");
    let (registry, mut events) = Registry::start(settings(url)).expect("starts");
    registry.project(projection("a", 1, vec![], vec![]));
    for number in 1..=3 {
        registry.announce(&event(number));
        assert!(registry.flush(LIMIT).await);
    }

    assert!(reachable(&mut events).await);
    assert_eq!(
        (
            get(&registry.stats().failures),
            get(&registry.stats().events_written)
        ),
        (0, 3)
    );
    assert_eq!(
        run_command(&redis, &format!("XLEN {}", keys().event_log())).await,
        redis::Value::Int(3),
        "each is there once"
    );
}

#[tokio::test]
async fn redis_that_rejects_events_is_unreachable_without_flapping() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    run_command(&redis, "ACL SETUSER fleet on >secret ~* &* +@all -xadd").await;

    let url = redis.url().replace("redis://", "redis://fleet:secret@");
    let (registry, mut events) = Registry::start(settings(url)).expect("starts");
    registry.project(projection("a", 1, vec![], vec![]));
    registry.announce(&event(1));
    assert!(!reachable(&mut events).await);

    wait_until("some attempts", async || {
        get(&registry.stats().failures) >= 4
    })
    .await;

    // The failure is reported once, regardless of the number of retries.
    let next_report = async { reachable(&mut events).await };
    assert!(
        tokio::time::timeout(Duration::from_millis(300), next_report)
            .await
            .is_err()
    );
}

#[tokio::test]
async fn problem_report_contains_the_redis_error() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let (registry, _events) = Registry::start(settings(redis.url())).expect("starts");
    let find = registry.stats().finder("a".parse().expect("valid"));
    let expect_problem = async |problem: Option<&str>, why: &str| {
        let is_expected = || match (&find()[..], problem) {
            ([found], Some(problem)) => found.problem == problem && found.subject.why.contains(why),
            (found, problem) => found.is_empty() && problem.is_none(),
        };
        wait_until(why, async || is_expected()).await;
    };

    registry.project(projection("a", 1, vec![], vec![]));
    run_command(&redis, "CONFIG SET maxmemory 1").await;
    registry.project(projection("a", 2, vec![], vec![]));
    expect_problem(Some("redis_away"), "used memory > 'maxmemory'").await;
    run_command(&redis, "CONFIG SET maxmemory 0").await;
    expect_problem(None, "it is back").await;
    run_command(&redis, "CLIENT PAUSE 1000 ALL").await;
    registry.project(projection("a", 3, vec![], vec![]));
    expect_problem(Some("redis_slow"), "more than 500 ms").await;
    registry.project(projection("a", 4, vec![], vec![]));
    expect_problem(None, "responses are fast again").await;
}

#[tokio::test]
async fn different_redis_error_is_logged_again() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    run_command(&redis, "ACL SETUSER fleet on >secret ~* &* +@all -time").await;

    let url = redis.url().replace("redis://", "redis://fleet:secret@");
    let (_registry, mut events) = Registry::start(settings(url)).expect("starts");
    assert!(!reachable(&mut events).await);

    let log = tempfile::NamedTempFile::new().expect("a file");
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(log.reopen().expect("opened"))
        .finish();

    // If there is only one dispatcher, `tracing` caches whether a log statement is enabled from the
    // first thread that reaches it, and applies that to all threads. A second dispatcher prevents
    // this.
    let _another = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::default());
    let _logging = tracing::subscriber::set_default(subscriber);
    run_command(&redis, "ACL SETUSER fleet <secret >another").await;

    let logged = || {
        std::fs::read_to_string(log.path())
            .expect("read")
            .contains("the registry is unreachable")
    };
    wait_until("a second warning", async || logged()).await;
}

fn openssl(dir: &Path, command: &str) {
    let output = Command::new("openssl")
        .args(command.split(' '))
        .current_dir(dir)
        .output()
        .expect("openssl runs");
    assert!(
        output.status.success(),
        "openssl {command}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[tokio::test]
async fn tls_server_is_trusted_only_with_its_own_ca() {
    mtxfleet_sys::tls::install_crypto();
    if find("openssl", "Redis through TLS").is_none() {
        return;
    }

    let dir = tempfile::tempdir().expect("a folder");
    let tls = free_address();
    let file = |name: &str| dir.path().join(name).display().to_string();
    std::fs::write(file("names"), format!("subjectAltName=IP:{}", tls.ip())).expect("written");

    let key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
    for authority in ["ca", "other"] {
        openssl(
            dir.path(),
            &format!(
                "req -x509 {key} -keyout {authority}.key -out {authority}.pem -days 2 -subj \
                 /CN={authority}"
            ),
        );
    }

    openssl(
        dir.path(),
        &format!("req {key} -keyout redis.key -out redis.csr -subj /CN=redis"),
    );
    openssl(
        dir.path(),
        "x509 -req -in redis.csr -CA ca.pem -CAkey ca.key -CAcreateserial -out redis.pem -days \
         2 -extfile names",
    );

    let port = tls.port().to_string();
    let arguments = [
        ("--tls-port", port),
        ("--tls-cert-file", file("redis.pem")),
        ("--tls-key-file", file("redis.key")),
        ("--tls-ca-cert-file", file("ca.pem")),
        ("--tls-auth-clients", "no".to_owned()),
    ];
    let arguments = arguments
        .into_iter()
        .flat_map(|(name, value)| [name.to_owned(), value])
        .collect();

    let Some(redis) = TestRedis::start_with(arguments).await else {
        return;
    };
    let url = format!("rediss://{}:{}", redis.address.ip(), tls.port());
    for (authority, is_trusted) in [
        (Some("ca.pem"), true),
        (Some("other.pem"), false),
        (None, false),
    ] {
        let authority = authority.map(|name| dir.path().join(name));
        let settings = RegistrySettings {
            ca_file: authority.clone(),
            ..settings(url.clone())
        };
        let (registry, mut events) = Registry::start(settings).expect("starts");
        registry.project(projection("a", 1, vec![], vec![]));
        assert_eq!(reachable(&mut events).await, is_trusted, "{authority:?}");
    }

    // Correct the CA file while the agent is running.
    let authority = dir.path().join("authority.pem");
    std::fs::copy(file("other.pem"), &authority).expect("copied");
    let settings = RegistrySettings {
        ca_file: Some(authority.clone()),
        ..settings(url)
    };
    let (_registry, mut events) = Registry::start(settings).expect("starts");
    assert!(!reachable(&mut events).await);
    std::fs::copy(file("ca.pem"), &authority).expect("copied");
    assert!(reachable(&mut events).await);
}
