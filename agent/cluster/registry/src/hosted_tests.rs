//! Tests the registry against Redis as cloud providers offer it: with Sentinel, in cluster mode, over TLS and with
//! restricted users.

use std::path::Path;
use std::process::Command;

use mtxfleet_test_support::real_server::{find, free_address};
use mtxfleet_test_support::redis::TestRedis;

use super::stats::get;
use super::tests::{LIMIT, bounded, event, keys, names, projection, reachable, settings, stream};
use super::*;

async fn ask(redis: &TestRedis, words: &str) -> redis::RedisResult<redis::Value> {
    let mut command = redis::Cmd::new();
    words.split(' ').for_each(|word| _ = command.arg(word));
    command.query_async(&mut redis::Client::open(redis.url())?.get_multiplexed_async_connection().await?).await
}

async fn order(redis: &TestRedis, words: &str) -> redis::Value {
    ask(redis, words).await.unwrap_or_else(|error| panic!("{words}: {error}"))
}

#[tokio::test]
async fn a_cluster_serves_whichever_of_its_servers_is_named() {
    let in_a_cluster = || TestRedis::start_with(vec!["--cluster-enabled".to_owned(), "yes".to_owned()]);
    let (Some(named), Some(other)) = (in_a_cluster().await, in_a_cluster().await) else { return };
    order(&other, "CLUSTER ADDSLOTSRANGE 0 16383").await;
    order(&named, &format!("CLUSTER MEET {} {}", other.address.ip(), other.address.port())).await;
    bounded("both say that the cluster is up", async || {
        let up =
            async |redis: &TestRedis| format!("{:?}", order(redis, "CLUSTER INFO").await).contains("cluster_state:ok");
        up(&named).await && up(&other).await
    })
    .await;

    let (registry, mut events) = Registry::start(settings(named.url())).expect("starts");
    registry.project(projection("a", 1, vec![stream("cam1", "a", 1)], vec![]));
    registry.announce(&event(1));
    assert!(registry.flush(LIMIT).await && reachable(&mut events).await);
    assert_eq!(names(&mut other.connection().await, &keys().streams()).await, ["cam1"]);
    assert_eq!(get(&registry.stats().failures), 0, "the client was redirected without a failure");
}

#[tokio::test]
async fn behind_a_sentinel_the_registry_goes_with_whichever_server_is_the_primary() {
    let (Some(first), Some(second)) = (TestRedis::start().await, TestRedis::start().await) else { return };
    for redis in [&first, &second] {
        // Connections between loopback addresses appear to come from 127.0.0.1, so announce the real address.
        order(redis, &format!("CONFIG SET replica-announce-ip {}", redis.address.ip())).await;
    }
    second.follow(&first).await;
    let sentinel = TestRedis::watching(&first, "yard").await;
    // The first Sentinel in the list is unreachable.
    let url = format!("redis+sentinel://{},{}/yard", free_address(), sentinel.address);
    let (registry, mut events) = Registry::start(settings(url)).expect("starts");
    registry.project(projection("a", 1, vec![], vec![]));
    assert!(reachable(&mut events).await);
    assert_eq!(names(&mut first.connection().await, &keys().nodes()).await, ["a"]);

    bounded("the Sentinel knows both, and begins a fail-over", async || {
        let mut begin = redis::cmd("SENTINEL");
        begin.arg("FAILOVER").arg("yard").exec_async(&mut sentinel.connection().await).await.is_ok()
    })
    .await;
    let mut updated = 1;
    bounded("the second server has what the node writes now", async || {
        updated += 1;
        registry.project(projection("a", updated, vec![], vec![]));
        // Sentinel disconnects all clients of the server that it promotes, including this test's clients.
        let is_primary = format!("{:?}", ask(&second, "ROLE").await).contains("master");
        registry.flush(LIMIT).await;
        let record = format!("{:?}", ask(&second, &format!("HGET {} a", keys().nodes())).await);
        is_primary && record.contains(&format!("\\\"updated\\\":{updated}"))
    })
    .await;
}

/// Uses the ACL file from the documentation, with this fleet's name filled in.
#[tokio::test]
async fn the_users_of_the_shipped_file_may_do_what_they_are_for_and_no_more() {
    let Some(redis) = TestRedis::start().await else { return };
    let users = include_str!("../../../../docs/ref/redis-users.acl")
        .replace("{fleet}", &format!("{{{}}}", super::tests::cluster()));
    for user in users.lines().filter(|user| !user.starts_with("user default")) {
        order(&redis, &user.replacen("user", "ACL SETUSER", 1)).await;
    }
    let url = |user: &str| redis.url().replace("redis://", &format!("redis://{user}:CHANGE-{user}@"));
    let (registry, mut events) =
        Registry::start(RegistrySettings { cameras: true, ..settings(url("agent")) }).expect("starts");
    registry.project(projection("a", 1, vec![stream("cam1", "a", 1)], vec![]));
    registry.announce(&event(1));
    assert!(registry.flush(LIMIT).await && reachable(&mut events).await);
    registry.admit(super::tests::request("a", "d1", &["a", "b", "c"], 2));
    assert_eq!(super::tests::admission(&mut events).await, Admission::Admitted);
    assert_eq!(get(&registry.stats().failures), 0);
    assert_eq!(order(&redis, "ACL LOG").await, redis::Value::Array(Vec::new()), "the agent was denied a command");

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
        ("reader", format!("XADD {} 1-1 a b", keys.worker_reports()), false),
    ] {
        let client = redis::Client::open(url(user)).expect("valid");
        let mut connection = client.get_multiplexed_async_connection().await.expect("it logs in");
        let mut command = redis::Cmd::new();
        words.split(' ').for_each(|word| _ = command.arg(word));
        let done = command.exec_async(&mut connection).await;
        assert_eq!(done.is_ok(), may, "{user}: {words}: {done:?}");
    }
}

#[tokio::test]
async fn a_user_who_may_publish_nothing_costs_no_registry() {
    let Some(redis) = TestRedis::start().await else { return };
    order(&redis, "ACL SETUSER fleet on >secret ~* +@all resetchannels").await;
    let url = redis.url().replace("redis://", "redis://fleet:secret@");
    let (registry, mut events) = Registry::start(settings(url)).expect("starts");
    registry.project(projection("a", 1, vec![], vec![]));
    for number in 1..=3 {
        registry.announce(&event(number));
        assert!(registry.flush(LIMIT).await);
    }
    assert!(reachable(&mut events).await);
    assert_eq!((get(&registry.stats().failures), get(&registry.stats().events_written)), (0, 3));
    assert_eq!(
        order(&redis, &format!("XLEN {}", keys().event_log())).await,
        redis::Value::Int(3),
        "each is there once"
    );
}

#[tokio::test]
async fn a_redis_that_takes_no_events_is_away_and_not_back_ten_times_a_second() {
    let Some(redis) = TestRedis::start().await else { return };
    order(&redis, "ACL SETUSER fleet on >secret ~* &* +@all -xadd").await;
    let url = redis.url().replace("redis://", "redis://fleet:secret@");
    let (registry, mut events) = Registry::start(settings(url)).expect("starts");
    registry.project(projection("a", 1, vec![], vec![]));
    registry.announce(&event(1));
    assert!(!reachable(&mut events).await);
    bounded("some attempts", async || get(&registry.stats().failures) >= 4).await;
    // The failure is reported once, regardless of the number of retries.
    let said_more = async { reachable(&mut events).await };
    assert!(tokio::time::timeout(Duration::from_millis(300), said_more).await.is_err());
}

#[tokio::test]
async fn what_ails_redis_is_told_in_its_own_words() {
    let Some(redis) = TestRedis::start().await else { return };
    let (registry, _events) = Registry::start(settings(redis.url())).expect("starts");
    let find = registry.stats().finder("a".parse().expect("valid"));
    let told = async |problem: Option<&str>, why: &str| {
        let is_so = || match (&find()[..], problem) {
            ([found], Some(problem)) => found.problem == problem && found.concerned.why.contains(why),
            (found, problem) => found.is_empty() && problem.is_none(),
        };
        bounded(why, async || is_so()).await;
    };
    registry.project(projection("a", 1, vec![], vec![]));
    order(&redis, "CONFIG SET maxmemory 1").await;
    registry.project(projection("a", 2, vec![], vec![]));
    told(Some("redis_away"), "used memory > 'maxmemory'").await;
    order(&redis, "CONFIG SET maxmemory 0").await;
    told(None, "it is back").await;
    order(&redis, "CLIENT PAUSE 1000 ALL").await;
    registry.project(projection("a", 3, vec![], vec![]));
    told(Some("redis_slow"), "more than 500 ms").await;
    registry.project(projection("a", 4, vec![], vec![]));
    told(None, "responses are fast again").await;
}

#[tokio::test]
async fn another_reason_why_redis_is_away_is_logged_too() {
    let Some(redis) = TestRedis::start().await else { return };
    order(&redis, "ACL SETUSER fleet on >secret ~* &* +@all -time").await;
    let url = redis.url().replace("redis://", "redis://fleet:secret@");
    let (_registry, mut events) = Registry::start(settings(url)).expect("starts");
    assert!(!reachable(&mut events).await);
    let log = tempfile::NamedTempFile::new().expect("a file");
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().expect("opened")).finish();
    // With only one dispatcher, tracing caches for all threads whether the first thread to reach a log statement is
    // interested in it. A second dispatcher prevents that.
    let _another = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::default());
    let _logging = tracing::subscriber::set_default(subscriber);
    order(&redis, "ACL SETUSER fleet <secret >another").await;
    let logged = || std::fs::read_to_string(log.path()).expect("read").contains("the registry is unreachable");
    bounded("a second warning", async || logged()).await;
}

fn openssl(folder: &Path, command: &str) {
    let output = Command::new("openssl").args(command.split(' ')).current_dir(folder).output().expect("openssl runs");
    assert!(output.status.success(), "openssl {command}: {}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn a_redis_behind_tls_is_trusted_by_its_authority_and_by_no_other() {
    mtxfleet_sys::tls::install_crypto();
    if find("openssl", "Redis through TLS").is_none() {
        return;
    }
    let (folder, tls) = (tempfile::tempdir().expect("a folder"), free_address());
    let file = |name: &str| folder.path().join(name).display().to_string();
    std::fs::write(file("names"), format!("subjectAltName=IP:{}", tls.ip())).expect("written");
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
    for authority in ["ca", "other"] {
        openssl(
            folder.path(),
            &format!("req -x509 {key} -keyout {authority}.key -out {authority}.pem -days 2 -subj /CN={authority}"),
        );
    }
    openssl(folder.path(), &format!("req {key} -keyout redis.key -out redis.csr -subj /CN=redis"));
    openssl(
        folder.path(),
        "x509 -req -in redis.csr -CA ca.pem -CAkey ca.key -CAcreateserial -out redis.pem -days 2 -extfile names",
    );
    let port = tls.port().to_string();
    let arguments = [
        ("--tls-port", port),
        ("--tls-cert-file", file("redis.pem")),
        ("--tls-key-file", file("redis.key")),
        ("--tls-ca-cert-file", file("ca.pem")),
        ("--tls-auth-clients", "no".to_owned()),
    ];
    let arguments = arguments.into_iter().flat_map(|(name, value)| [name.to_owned(), value]).collect();
    let Some(redis) = TestRedis::start_with(arguments).await else { return };
    let url = format!("rediss://{}:{}", redis.address.ip(), tls.port());
    for (authority, is_trusted) in [(Some("ca.pem"), true), (Some("other.pem"), false), (None, false)] {
        let authority = authority.map(|name| folder.path().join(name));
        let settings = RegistrySettings { authority: authority.clone(), ..settings(url.clone()) };
        let (registry, mut events) = Registry::start(settings).expect("starts");
        registry.project(projection("a", 1, vec![], vec![]));
        assert_eq!(reachable(&mut events).await, is_trusted, "{authority:?}");
    }
    // Correct the CA file while the agent is running.
    let authority = folder.path().join("authority.pem");
    std::fs::copy(file("other.pem"), &authority).expect("copied");
    let settings = RegistrySettings { authority: Some(authority.clone()), ..settings(url) };
    let (_registry, mut events) = Registry::start(settings).expect("starts");
    assert!(!reachable(&mut events).await);
    std::fs::copy(file("ca.pem"), &authority).expect("copied");
    assert!(reachable(&mut events).await);
}
