//! One Redis connection that all streams in a process share for handover reports, status records
//! and checkpoints. Drain notices use separate connections.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use mtxfleet_redis::Redis;
use mtxfleet_wire::with_causes;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, FromRedisValue, RedisResult, ScriptInvocation};
use tokio::time::Instant;

use crate::lock;

/// The timeout for each connection step and each response.
const TIMEOUT: Duration = Duration::from_secs(1);

/// After a failed connection attempt, requests fail immediately for this long.
const PAUSE: Duration = Duration::from_millis(200);

/// The Redis servers in use, keyed by a hash of their connection settings.
static ALL: Mutex<Vec<(u64, Weak<Server>)>> = Mutex::new(Vec::new());

#[derive(Debug, Clone)]
pub(crate) struct SharedRedis(Arc<Server>);

#[derive(Debug)]
struct Server {
    redis: Redis,
    /// One of the fleet's keys, which selects the right server in a Redis Cluster.
    key: String,
    state: tokio::sync::Mutex<Link>,
}

#[derive(Debug, Default)]
struct Link {
    shared: Option<SharedConnection>,
    /// The time and error of the last failed connection attempt.
    failed: Option<(Instant, String)>,
}

#[derive(Debug, Clone)]
struct SharedConnection {
    connection: MultiplexedConnection,
    /// Identifies this connection. The pointer is compared to check whether the connection has been
    /// replaced in the meantime.
    mark: Arc<()>,
}

impl SharedRedis {
    /// Returns the shared connection for `settings_hash`, creating it if necessary.
    pub(crate) fn new(settings_hash: u64, redis: Redis, key: String) -> Self {
        let mut all = lock(&ALL);
        all.retain(|(_, known)| known.strong_count() > 0);
        let known = all
            .iter()
            .find(|(by, _)| *by == settings_hash)
            .and_then(|(_, known)| known.upgrade());
        Self(known.unwrap_or_else(|| {
            let new = Arc::new(Server {
                redis,
                key,
                state: tokio::sync::Mutex::default(),
            });
            all.push((settings_hash, Arc::downgrade(&new)));
            new
        }))
    }

    pub(crate) fn server(&self) -> &Redis {
        &self.0.redis
    }

    /// Runs a command.
    ///
    /// # Errors
    /// Returns the error message. Redis may or may not have executed the command.
    pub(crate) async fn ask<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, String> {
        let mut shared = self.connection().await?;
        let answer = command.query_async(&mut shared.connection).await;
        self.discard_on_error(&shared, answer).await
    }

    /// Returns whether `key` exists.
    ///
    /// # Errors
    /// See [`SharedRedis::ask`].
    pub(crate) async fn exists(&self, key: String) -> Result<bool, String> {
        self.ask(redis::cmd("EXISTS").arg(key)).await
    }

    /// Runs a Lua script.
    ///
    /// # Errors
    /// See [`SharedRedis::ask`].
    pub(crate) async fn run(&self, script: &ScriptInvocation<'_>) -> Result<Vec<String>, String> {
        let mut shared = self.connection().await?;
        let answer = script.invoke_async(&mut shared.connection).await;
        self.discard_on_error(&shared, answer).await
    }

    /// Returns the connection, connecting if necessary. Concurrent callers wait for the same
    /// attempt.
    async fn connection(&self) -> Result<SharedConnection, String> {
        let mut state = self.0.state.lock().await;
        if let Some(shared) = &state.shared {
            return Ok(shared.clone());
        }
        if let Some((at, why)) = &state.failed
            && at.elapsed() < PAUSE
        {
            return Err(why.clone());
        }

        match self.0.redis.connect(&self.0.key, TIMEOUT).await {
            Ok(mut connection) => {
                connection.set_response_timeout(TIMEOUT);
                let shared = SharedConnection {
                    connection,
                    mark: Arc::default(),
                };
                state.shared = Some(shared.clone());
                Ok(shared)
            }
            Err(error) => {
                let why = with_causes(&error);
                state.failed = Some((Instant::now(), why.clone()));
                Err(why)
            }
        }
    }

    /// Discards the connection after any error, because a new connection may reach a healthier
    /// server.
    async fn discard_on_error<T>(
        &self,
        shared: &SharedConnection,
        answer: RedisResult<T>,
    ) -> Result<T, String> {
        if answer.is_err() {
            self.0
                .state
                .lock()
                .await
                .shared
                .take_if(|last| Arc::ptr_eq(&last.mark, &shared.mark));
        }
        answer.map_err(|error| error.to_string())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use mtxfleet_tests::cluster::address::Loopback;
    use mtxfleet_tests::cluster::programs;
    use mtxfleet_tests::cluster::redis::{Persistence, Redis};
    use mtxfleet_tests::notes;

    use crate::StreamConfig;
    use crate::config::CheckedConfig;

    /// Starts a Redis server. If redis-server is not installed, reports the test as skipped and
    /// returns `None`.
    pub(crate) async fn start_redis(what: &str) -> Option<(Redis, tempfile::TempDir)> {
        if let Err(error) = programs::find("redis-server") {
            notes::skipped(what, &format!("{error:#}"));
            return None;
        }

        let folder = tempfile::tempdir().expect("a folder");
        let redis = Redis::start(
            &mut Loopback::next(),
            Persistence::Nothing,
            folder.path(),
            folder.path(),
        )
        .await;
        Some((redis.expect("it starts"), folder))
    }

    pub(crate) fn settings(stream: &str, redis: &Redis) -> CheckedConfig {
        let config = StreamConfig::new(stream, "w", "rtsp://127.0.0.1:1", "lab");
        CheckedConfig::try_from(StreamConfig {
            redis: Some(redis.url()),
            ..config
        })
        .expect("valid")
    }

    async fn ask(settings: &CheckedConfig) -> Result<bool, String> {
        let redis = settings.redis.as_ref().expect("configured");
        redis
            .ask(redis::cmd("EXISTS").arg(settings.keys.nodes()))
            .await
    }

    #[tokio::test]
    async fn streams_share_one_connection_and_reconnect() {
        let Some((redis, _folder)) = start_redis("one connection to Redis for all streams").await
        else {
            return;
        };

        let mut other = redis.connect().await.expect("it answers");
        let mut accepted = async || -> u64 {
            let info: String = redis::cmd("INFO")
                .arg("stats")
                .query_async(&mut other)
                .await
                .expect("INFO");
            let count = info
                .lines()
                .find_map(|line| line.strip_prefix("total_connections_received:"));
            count
                .expect("the statistic is present")
                .trim()
                .parse()
                .expect("a number")
        };

        let before = accepted().await;
        let streams = ["cam1", "cam2", "cam3"].map(|stream| settings(stream, &redis));
        let all = futures::future::join_all(streams.iter().map(ask)).await;
        assert_eq!(all, [Ok(false), Ok(false), Ok(false)]);
        assert_eq!(accepted().await - before, 1);

        let mut killer = redis.connect().await.expect("it answers");
        let _: usize = redis::cmd("CLIENT")
            .arg(&["KILL", "TYPE", "normal", "SKIPME", "yes"])
            .query_async(&mut killer)
            .await
            .expect("killed");

        // The first request finds the broken connection and fails. The next request reconnects.
        let _ = ask(&streams[0]).await;
        assert_eq!(ask(&streams[1]).await, Ok(false));
    }
}
