//! Sends handover reports and stream status records to the fleet. It uses Redis if possible, and
//! otherwise an agent.

use std::collections::VecDeque;
use std::time::Duration;

use mtxfleet_wire::{
    Backoff, ReportedRecords, StreamName, UnixMillis, WorkerId, WorkerRecord, WorkerReport,
    worker_field,
};
use tokio::sync::{mpsc, watch};
use url::Url;

use crate::clock::{millis, wall_now};
use crate::config::CheckedConfig;
use crate::status::backlog;
use crate::{Lag, Status, agent};

/// The maximum number of reports queued while Redis and all agents are unreachable. The oldest are
/// dropped first.
const QUEUE: usize = 64;

/// The approximate maximum length of the report stream in Redis.
const REPORTS_KEPT: usize = 10_000;

const RECORD_INTERVAL: Duration = Duration::from_secs(3);

/// The maximum number of stream status records per request. A record is at most 750 bytes, and
/// agents accept 64 KiB.
const RECORD_BATCH: usize = 64;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The initial retry delay. It doubles after each failure, up to `MAX_RETRY`.
const RETRY: Duration = Duration::from_millis(300);
const MAX_RETRY: Duration = Duration::from_secs(3);

/// Sends one stream's reports. When the sender is dropped, it tries each queued report once more
/// and returns.
pub(crate) async fn run(
    settings: CheckedConfig,
    http: reqwest::Client,
    mut reports: mpsc::Receiver<WorkerReport>,
) {
    let mut uplink = Uplink::new(settings, http);
    let mut queue: VecDeque<WorkerReport> = VecDeque::new();
    let mut backoff = Backoff::new(RETRY, MAX_RETRY);
    loop {
        while let Some(report) = queue.front() {
            if uplink.report(report).await {
                queue.pop_front();
                backoff.reset();
            } else {
                backoff.fail();
                break;
            }
        }

        let retry = tokio::time::sleep(backoff.delay());
        tokio::select! {
            report = reports.recv() => match report {
                Some(report) => queue.push_back(report),
                None => {
                    for report in &queue {
                        uplink.report(report).await;
                    }
                    return uplink.leave().await;
                }
            },
            () = retry, if !queue.is_empty() => {}
        }

        while queue.len() > QUEUE {
            tracing::warn!(
                "dropping a report: neither Redis nor an agent is reachable; check their URLs"
            );
            queue.pop_front();
        }
    }
}

/// Periodically sends the status records of all streams that share one event subscription. Runs
/// until it is dropped.
pub(crate) async fn send_records(
    settings: CheckedConfig,
    http: reqwest::Client,
    records: impl Fn() -> Vec<WorkerRecord>,
) {
    let mut uplink = Uplink::new(settings, http);
    let mut due = tokio::time::interval(RECORD_INTERVAL);
    due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        due.tick().await;
        // Fetch the records again for each batch. Otherwise the record of a stream that closed in
        // the meantime would be written again after its deletion.
        for nth in 0.. {
            let Some(some) = records().chunks(RECORD_BATCH).nth(nth).map(<[_]>::to_vec) else {
                break;
            };
            if !uplink.records(&some).await {
                break;
            }
        }
    }
}

/// The channels from which a stream's status record is built.
#[derive(Debug, Clone)]
pub(crate) struct StatusSource {
    pub status: watch::Receiver<Status>,
    pub lag: watch::Receiver<Lag>,
}

impl StatusSource {
    pub(crate) fn record(&self, worker: &WorkerId, stream: &StreamName) -> WorkerRecord {
        let status = self.status.borrow();
        let lag = *self.lag.borrow();
        WorkerRecord {
            worker: worker.clone(),
            stream: stream.clone(),
            counters: status.counters,
            legs: status.legs,
            last_pause_ms: status.last_pause.map(millis),
            backlog_ms: backlog(&status, &lag).map(millis),
            updated: UnixMillis(millis(wall_now())),
        }
    }
}

struct Uplink {
    settings: CheckedConfig,
    http: reqwest::Client,
    /// The agents to try, starting with the one that responded last.
    agents: VecDeque<Url>,
}

impl Uplink {
    fn new(settings: CheckedConfig, http: reqwest::Client) -> Self {
        let agents = settings.agents.clone().into();
        Self {
            settings,
            http,
            agents,
        }
    }

    /// Sends a report. Returns true if it was delivered or retrying is pointless.
    async fn report(&mut self, report: &WorkerReport) -> bool {
        let mut entry = redis::cmd("XADD");
        entry
            .arg(self.settings.keys.worker_reports())
            .arg("MAXLEN")
            .arg("~")
            .arg(REPORTS_KEPT);

        let is_kept = self
            .by_redis(entry.arg("*").arg("report").arg(json(report)))
            .await;
        if is_kept && self.agents_read_there().await {
            return true;
        }

        let mut is_refused = false;
        let failed = |error: reqwest::Error| {
            if error
                .status()
                .is_some_and(|status| status.is_client_error())
            {
                tracing::warn!(%error, "an agent rejected this worker's reports; check `worker_token`");
                is_refused = true;
            } else {
                tracing::debug!(%error, "cannot send a report to an agent");
            }
        };

        let is_taken = self
            .by_agents("worker-reports", &json(report), failed)
            .await;

        // Do not retry a report that an agent has rejected, unless the write to Redis failed too.
        // All agents share the same tokens, so every agent would reject it again.
        is_taken
            || ((is_kept || self.settings.redis.is_none())
                && (is_refused || self.agents.is_empty()))
    }

    /// Returns whether the agents use this Redis. If it has no nodes registered, the worker uses it
    /// only for checkpoints.
    async fn agents_read_there(&self) -> bool {
        let Some(redis) = &self.settings.redis else {
            return false;
        };
        self.agents.is_empty()
            || redis
                .exists(self.settings.keys.nodes())
                .await
                .unwrap_or(true)
    }

    /// Sends status records. Returns true if Redis or an agent accepted them.
    async fn records(&mut self, records: &[WorkerRecord]) -> bool {
        let mut fields = redis::cmd("HSET");
        fields.arg(self.settings.keys.workers());
        for record in records {
            fields
                .arg(worker_field(&record.worker, &record.stream))
                .arg(json(record));
        }

        let is_kept = self.by_redis(&fields).await;
        if is_kept && self.agents_read_there().await {
            return true;
        }

        let payload = json(&ReportedRecords {
            records: records.to_vec(),
            balancer: None,
        });

        // Older agents do not have this endpoint.
        let failed =
            |error: reqwest::Error| tracing::debug!(%error, "cannot send records to an agent");
        self.by_agents("worker-records", &payload, failed).await || is_kept
    }

    async fn by_redis(&self, command: &redis::Cmd) -> bool {
        let Some(redis) = &self.settings.redis else {
            return false;
        };
        let taken = redis.ask::<redis::Value>(command).await;
        taken
            .inspect_err(|why| tracing::debug!(why, "cannot write to Redis"))
            .is_ok()
    }

    /// Posts to each agent in turn until one accepts. `failed` is called for each failure.
    async fn by_agents(
        &mut self,
        what: &str,
        json: &str,
        mut failed: impl FnMut(reqwest::Error),
    ) -> bool {
        for _ in 0..self.agents.len() {
            let request = self
                .http
                .post(agent::url(&self.agents[0], what))
                .timeout(REQUEST_TIMEOUT);
            let mut request = request
                .header("content-type", "application/json")
                .body(json.to_owned());
            if let Some(token) = self.settings.token() {
                request = request.bearer_auth(token);
            }

            match request
                .send()
                .await
                .and_then(reqwest::Response::error_for_status)
            {
                Ok(_) => return true,
                Err(error) => failed(error),
            }
            self.agents.rotate_left(1);
        }

        false
    }

    /// Deletes the stream's record from Redis. Agents expire their copies automatically.
    async fn leave(&self) {
        let field = worker_field(&self.settings.worker, &self.settings.stream);
        self.by_redis(
            redis::cmd("HDEL")
                .arg(self.settings.keys.workers())
                .arg(field),
        )
        .await;
    }
}

/// Serializes a value to JSON. This cannot fail for reports and records.
fn json(payload: &impl serde::Serialize) -> String {
    serde_json::to_string(payload).unwrap_or_default()
}
