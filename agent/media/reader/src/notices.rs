//! Receives fleet events from one agent's event stream, and falls back to Redis while no agent is
//! available.
//!
//! Agents are preferred because a reachable Redis may still know nothing about this fleet's drains.
//! It may belong to another fleet, or the draining node may be unable to reach it.
//!
//! Redis pub/sub does not keep messages for disconnected clients, so the event log is read after
//! each connection. It is also polled every few seconds, which detects dead connections. Receivers
//! discard duplicate events.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use futures::StreamExt as _;
use mtxfleet_redis::{ConnectError, Redis};
use mtxfleet_wire::{Backoff, FleetEvent, MAX_WORKER_FILTERS, RegistryKeys, WorkerId};
use redis::AsyncCommands as _;
use redis::streams::StreamRangeReply;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use url::Url;

use crate::config::CheckedConfig;
use crate::sse::{self, SseError};

/// How often the event log is polled in addition to pub/sub.
const LOG_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// The number of log entries read per request.
const LOG_PAGE: usize = 256;

/// How far back the event log in Redis is read on the first connection, in milliseconds. Older
/// events cannot concern this worker's legs.
const LOOK_BACK_MS: u64 = 60_000;

/// How long to wait for another agent before falling back to Redis.
const HEAD_START: Duration = Duration::from_secs(1);

/// How long a new agent connection must last before the worker stops listening to Redis. This
/// applies only if the previous agent connection was short. An agent that is isolated from the
/// other nodes disconnects its listeners after 10 s.
const TRUSTED_AFTER: Duration = Duration::from_secs(15);

/// The delay before resubscribing for a new worker, so that streams opened together cause only one
/// new request.
const RESUBSCRIBE_DELAY: Duration = Duration::from_millis(100);

/// The timeout for connecting to Redis and for each response.
const REDIS_TIMEOUT: Duration = Duration::from_secs(2);

const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Forwards fleet events until the future is dropped. Events from Redis use a separate channel,
/// because any Redis client could have forged them. `workers` names the workers whose streams are
/// listening.
pub(crate) async fn run(
    settings: &CheckedConfig,
    http: &reqwest::Client,
    workers: watch::Receiver<BTreeSet<WorkerId>>,
    from_redis: mpsc::Sender<FleetEvent>,
    from_agents: mpsc::Sender<FleetEvent>,
) {
    let (agent_connected, agent_available) = watch::channel(false);
    let mut agents = Agents {
        http: http.clone(),
        workers,
        events: from_agents,
        agent_connected,
    };
    tokio::join!(
        redis_fallback(settings, &from_redis, agent_available),
        agents.follow(settings)
    );
}

/// Receives events from Redis, if configured, while no agent is available.
async fn redis_fallback(
    settings: &CheckedConfig,
    events: &mpsc::Sender<FleetEvent>,
    mut agent_available: watch::Receiver<bool>,
) {
    let Some(redis) = &settings.redis else { return };
    let head_start = if settings.agents.is_empty() {
        Duration::ZERO
    } else {
        HEAD_START
    };
    while agent_available
        .wait_for(|available| !*available)
        .await
        .is_ok()
    {
        if tokio::time::timeout(head_start, agent_available.wait_for(|available| *available))
            .await
            .is_ok()
        {
            continue;
        }
        tokio::select! {
            () = follow_redis(redis.server(), &settings.keys, events) => {}
            _ = agent_available.wait_for(|available| *available) => {}
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error(transparent)]
    Redis(#[from] redis::RedisError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("no answer in {REDIS_TIMEOUT:?}")]
    Slow(#[from] tokio::time::error::Elapsed),
    #[error("the connection was closed")]
    Closed,
}

/// Receives events from Redis forever, reconnecting after failures.
async fn follow_redis(redis: &Redis, keys: &RegistryKeys, events: &mpsc::Sender<FleetEvent>) {
    let mut last = None;
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    let mut has_warned = false;
    loop {
        let mut was_there = false;
        let Err(error) = follow_redis_once(redis, keys, events, &mut was_there, &mut last).await;
        if was_there || !has_warned {
            tracing::warn!(%error, "cannot receive drain notices from Redis or any agent; a drain would disconnect \
                 this worker");
            backoff.reset();
            has_warned = true;
        } else {
            tracing::debug!(%error, "Redis is still unreachable");
        }
        tokio::time::sleep(backoff.fail()).await;
    }
}

/// Receives events over one Redis connection until it fails.
async fn follow_redis_once(
    redis: &Redis,
    keys: &RegistryKeys,
    events: &mpsc::Sender<FleetEvent>,
    is_there: &mut bool,
    last: &mut Option<String>,
) -> Result<Infallible, LinkError> {
    let mut log = redis.connect(&keys.event_log(), REDIS_TIMEOUT).await?;
    log.set_response_timeout(REDIS_TIMEOUT);
    let mut pubsub = redis.listen(REDIS_TIMEOUT).await?;
    let may_listen =
        match tokio::time::timeout(REDIS_TIMEOUT, pubsub.subscribe(keys.events())).await? {
            // In Redis 7, users have no pub/sub channel permissions by default. Continue without a
            // subscription, because polling the event log yields the same events a few seconds
            // later.
            Err(error) if error.code() == Some("NOPERM") => false,
            result => result.map(|()| true)?,
        };
    let mut messages = pubsub.into_on_message();
    let mut read_log = tokio::time::interval(LOG_POLL_INTERVAL);

    read_log.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        // The first tick fires immediately and picks up anything published before the subscription.
        tokio::select! {
            _ = read_log.tick() => {
                catch_up(&mut log, keys, events, last).await?;
                if !std::mem::replace(is_there, true) {
                    tracing::debug!("receiving notices from Redis because no agent is available");
                }
            }
            message = messages.next(), if may_listen => {
                let payload: String = message.ok_or(LinkError::Closed)?.get_payload()?;
                forward_event(&payload, events).await;
            }
        }
    }
}

/// Reads the event log in Redis from entry `last` to its end.
async fn catch_up(
    redis: &mut redis::aio::MultiplexedConnection,
    keys: &RegistryKeys,
    events: &mpsc::Sender<FleetEvent>,
    last: &mut Option<String>,
) -> Result<(), LinkError> {
    if last.is_none() {
        let newest: StreamRangeReply = redis.xrevrange_count(keys.event_log(), "+", "-", 1).await?;
        // An entry ID starts with its Unix time in milliseconds, by Redis's clock.
        let at = newest
            .ids
            .first()
            .and_then(|entry| entry.id.split('-').next()?.parse::<u64>().ok());
        *last = Some(format!(
            "{}-0",
            at.unwrap_or_default().saturating_sub(LOOK_BACK_MS)
        ));
    }

    while let Some(from) = last {
        let StreamRangeReply { ids, .. } = redis
            .xrange_count(keys.event_log(), format!("({from}"), "+", LOG_PAGE)
            .await?;
        for text in ids.iter().filter_map(|entry| entry.get::<String>("event")) {
            forward_event(&text, events).await;
        }

        if let Some(newest) = ids.last() {
            from.clone_from(&newest.id);
        }
        if ids.len() < LOG_PAGE {
            break;
        }
    }

    Ok(())
}

async fn forward_event(text: &str, events: &mpsc::Sender<FleetEvent>) {
    match serde_json::from_str(text) {
        Ok(event) => _ = events.send(event).await,
        Err(error) => tracing::debug!(%error, "ignoring an event that this version does not know"),
    }
}

/// Follows the event stream of one agent at a time.
struct Agents {
    http: reqwest::Client,
    workers: watch::Receiver<BTreeSet<WorkerId>>,
    events: mpsc::Sender<FleetEvent>,
    /// True while the connection to an agent is reliable enough that the worker need not listen to
    /// Redis for drain events.
    agent_connected: watch::Sender<bool>,
}

impl Agents {
    /// Follows the agents in rotation. Returns only if no agents are configured.
    async fn follow(&mut self, settings: &CheckedConfig) {
        let agents = &settings.agents;
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut trusted_after = Duration::ZERO;
        for agent in agents.iter().cycle() {
            tracing::debug!(%agent, "subscribing to an agent's events");

            let (connected_for, error) = self.listen(agent, trusted_after).await;
            self.agent_connected.send_replace(false);
            tracing::debug!(%agent, %error, "an agent's event stream failed");
            match connected_for {
                Some(connected_for) => {
                    trusted_after = if connected_for < TRUSTED_AFTER {
                        TRUSTED_AFTER
                    } else {
                        Duration::ZERO
                    };
                    backoff.reset();
                }
                None => _ = backoff.fail(),
            }

            // If Redis is configured, the Redis fallback logs the warning instead.
            let failures = backoff.failures() as usize;
            if failures == agents.len() && settings.redis.is_none() {
                tracing::warn!(stream = %settings.stream, %error, "cannot receive drain notices from any agent; a drain would disconnect this \
                     worker");
            }
            tokio::time::sleep(backoff.delay()).await;
        }
    }

    /// Follows one agent until it fails. Returns how long it was connected, if at all, and the
    /// error.
    async fn listen(
        &mut self,
        agent: &Url,
        trusted_after: Duration,
    ) -> (Option<Duration>, SseError) {
        let Self {
            http,
            workers,
            events,
            agent_connected,
        } = self;
        let mut answered: Option<Instant> = None;
        // Each agent orders events in its own way, and after a failure the same URL may lead to
        // another agent.
        let mut last = None;
        loop {
            let asked =
                Some(workers.borrow().clone()).filter(|asked| asked.len() <= MAX_WORKER_FILTERS);
            let answer = match sse::open(http, agent, asked.as_ref(), last.as_deref()).await {
                Ok(answer) => answer,
                Err(error) => return (answered.map(|at| at.elapsed()), error),
            };
            let since = *answered.get_or_insert_with(Instant::now);
            let believing = async {
                tokio::time::sleep_until(since + trusted_after).await;
                agent_connected.send_replace(true);
                std::future::pending::<()>().await;
            };
            let is_more = |now: &BTreeSet<WorkerId>| {
                asked.as_ref().is_some_and(|asked| !now.is_subset(asked))
            };

            tokio::select! {
                Err(error) = sse::read(answer, &mut last, events) => return (Some(since.elapsed()), error),
                () = believing => {}
                _ = workers.wait_for(is_more) => {}
            }

            // Pause so that streams that open together cause only one new subscription. The agent
            // later replays the events from this pause, including those for the legs of the new
            // workers.
            tokio::time::sleep(RESUBSCRIBE_DELAY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{EventKind, SCHEMA, UnixMillis};

    use super::*;
    use crate::shared_redis::tests::start_redis;

    async fn add(redis: &mut redis::aio::MultiplexedConnection, keys: &RegistryKeys, at: u64) {
        let what = EventKind::NodeSuspected;
        let id = format!("at-{at}").parse().expect("valid");
        let node = "d1".parse().expect("valid");
        let event = FleetEvent {
            schema: SCHEMA,
            id,
            at: UnixMillis(at),
            node,
            what,
        };
        let json = serde_json::to_string(&event).expect("JSON");
        let _: String = redis
            .xadd(keys.event_log(), format!("{at}-0"), &[("event", json)])
            .await
            .expect("added");
    }

    #[tokio::test]
    async fn user_without_channel_permission_reads_the_log() {
        let Some((server, _folder)) =
            start_redis("a user of Redis without the channel of events").await
        else {
            return;
        };

        let mut redis = server.connect().await.expect("it answers");
        let keys = RegistryKeys::new(&"lab".parse().expect("valid"));
        let permissions = ["worker", "on", ">secret", "~*", "resetchannels", "+@all"];
        redis::cmd("ACL")
            .arg("SETUSER")
            .arg(&permissions)
            .exec_async(&mut redis)
            .await
            .expect("a user");
        add(&mut redis, &keys, 1_760_000_000_000).await;

        let url = server.url().replace("redis://", "redis://worker:secret@");
        let worker = Redis::open(&url, None).expect("valid");
        let (events, mut received) = mpsc::channel(1);
        let mut is_there = false;
        let mut last = None;
        tokio::select! {
            ended = follow_redis_once(&worker, &keys, &events, &mut is_there, &mut last) => panic!("{ended:?}"),
            event = received.recv() => assert!(event.is_some()),
        }
    }

    #[tokio::test]
    async fn new_worker_reads_the_last_minute_then_new_events() {
        let Some((server, _folder)) =
            start_redis("the log of events, at the first connection").await
        else {
            return;
        };

        let mut redis = server.connect().await.expect("it answers");
        let keys = RegistryKeys::new(&"lab".parse().expect("valid"));
        let now = 1_760_000_000_000_u64;

        // Add more than two pages of events, one per second.
        for second in (0..600).rev() {
            add(&mut redis, &keys, now - 1_000 * second).await;
        }

        let (events, mut received) = mpsc::channel(1_000);
        let mut log = server.connect().await.expect("it answers");
        let mut last = None;
        let mut read = async || {
            catch_up(&mut log, &keys, &events, &mut last)
                .await
                .expect("read");
            std::iter::from_fn(|| received.try_recv().ok())
                .map(|event| event.at.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            read().await,
            (0..60)
                .rev()
                .map(|second| now - 1_000 * second)
                .collect::<Vec<_>>()
        );

        add(&mut redis, &keys, now + 1).await;
        assert_eq!(read().await, [now + 1]);
    }
}
