//! What the worker tells the fleet: reports about handovers, and how its streams fare. Through Redis, else through an agent.

use std::collections::VecDeque;
use std::time::Duration;

use mtxfleet_wire::{StreamName, ToldRecords, UnixMillis, WorkerId, WorkerRecord, WorkerReport, worker_field};
use tokio::sync::{mpsc, watch};
use url::Url;

use crate::clock::{millis, wall_now};
use crate::config::CheckedConfig;
use crate::metrics::backlog;
use crate::{Lag, Status, agent};

/// Reports that wait while neither Redis nor an agent can be reached; the oldest are dropped.
const QUEUE: usize = 64;

/// The fleet keeps about this many reports.
const REPORTS_KEPT: usize = 10_000;

const RECORD_EVERY: Duration = Duration::from_secs(3);

/// Records told at once: 750 bytes each at most, and agents take 64 KiB.
const RECORDS_AT_ONCE: usize = 64;

const ANSWER: Duration = Duration::from_secs(1);

/// First wait after a failure, doubled up to the longest.
const RETRY: Duration = Duration::from_millis(300);
const LONGEST_RETRY: Duration = Duration::from_secs(3);

/// Of one stream. Runs until the reports' sender is gone and what was queued has been sent once.
pub(crate) async fn run(settings: CheckedConfig, http: reqwest::Client, mut reports: mpsc::Receiver<WorkerReport>) {
    let mut uplink = Uplink::new(settings, http);
    let mut queue: VecDeque<WorkerReport> = VecDeque::new();
    let mut wait = RETRY;
    loop {
        while let Some(report) = queue.front() {
            if uplink.report(report).await {
                queue.pop_front();
                wait = RETRY;
            } else {
                wait = (wait * 2).min(LONGEST_RETRY);
                break;
            }
        }
        let retry = tokio::time::sleep(wait);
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
                "a report is dropped: neither Redis nor an agent can be reached from here; check their URLs"
            );
            queue.pop_front();
        }
    }
}

/// Of all streams of a process, until it is dropped.
pub(crate) async fn tell_records(
    settings: CheckedConfig,
    http: reqwest::Client,
    records: impl Fn() -> Vec<WorkerRecord>,
) {
    let mut uplink = Uplink::new(settings, http);
    let mut due = tokio::time::interval(RECORD_EVERY);
    due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        due.tick().await;
        // Looked at anew each time: a stream that was closed meanwhile has taken its record back.
        for nth in 0.. {
            let Some(some) = records().chunks(RECORDS_AT_ONCE).nth(nth).map(<[_]>::to_vec) else { break };
            if !uplink.records(&some).await {
                break;
            }
        }
    }
}

/// Where it is seen how a stream fares.
#[derive(Debug, Clone)]
pub(crate) struct Figures {
    pub status: watch::Receiver<Status>,
    pub lag: watch::Receiver<Lag>,
}

impl Figures {
    pub(crate) fn record(&self, worker: &WorkerId, stream: &StreamName) -> WorkerRecord {
        let (status, lag) = (self.status.borrow(), *self.lag.borrow());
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
    /// The one that answered last comes first.
    agents: VecDeque<Url>,
}

impl Uplink {
    fn new(settings: CheckedConfig, http: reqwest::Client) -> Self {
        let agents = settings.agents.clone().into();
        Self { settings, http, agents }
    }

    /// True when it arrived somewhere, or never can.
    async fn report(&mut self, report: &WorkerReport) -> bool {
        let mut entry = redis::cmd("XADD");
        entry.arg(self.settings.keys.worker_reports()).arg("MAXLEN").arg("~").arg(REPORTS_KEPT);
        let is_kept = self.by_redis(entry.arg("*").arg("report").arg(json(report))).await;
        if is_kept && self.agents_read_there().await {
            return true;
        }
        let mut is_refused = false;
        let failed = |error: reqwest::Error| {
            if error.status().is_some_and(|status| status.is_client_error()) {
                tracing::warn!(%error, "an agent refuses this worker's reports; check `worker_token`");
                is_refused = true;
            } else {
                tracing::debug!(%error, "an agent took no report");
            }
        };
        let is_taken = self.by_agents("worker-reports", &json(report), failed).await;
        // The others have the same tokens.
        is_taken || ((is_kept || self.settings.redis.is_none()) && (is_refused || self.agents.is_empty()))
    }

    /// One that has checkpoints alone knows no nodes.
    async fn agents_read_there(&self) -> bool {
        let Some(redis) = &self.settings.redis else { return false };
        self.agents.is_empty() || redis.exists(self.settings.keys.nodes()).await.unwrap_or(true)
    }

    /// True when somebody has them.
    async fn records(&mut self, records: &[WorkerRecord]) -> bool {
        let mut fields = redis::cmd("HSET");
        fields.arg(self.settings.keys.workers());
        for record in records {
            fields.arg(worker_field(&record.worker, &record.stream)).arg(json(record));
        }
        let is_kept = self.by_redis(&fields).await;
        if is_kept && self.agents_read_there().await {
            return true;
        }
        let told = json(&ToldRecords { records: records.to_vec(), balancer: None });
        // One of a release before has no such address.
        let failed = |error: reqwest::Error| tracing::debug!(%error, "an agent took no record");
        self.by_agents("worker-records", &told, failed).await || is_kept
    }

    async fn by_redis(&self, command: &redis::Cmd) -> bool {
        let Some(redis) = &self.settings.redis else { return false };
        let taken = redis.ask::<redis::Value>(command).await;
        taken.inspect_err(|why| tracing::debug!(why, "Redis does not take what this worker tells")).is_ok()
    }

    /// Tells one agent after the other, until one takes it. `failed` hears of each that does not.
    async fn by_agents(&mut self, what: &str, json: &str, mut failed: impl FnMut(reqwest::Error)) -> bool {
        for _ in 0..self.agents.len() {
            let request = self.http.post(agent::url(&self.agents[0], what)).timeout(ANSWER);
            let mut request = request.header("content-type", "application/json").body(json.to_owned());
            if let Some(token) = self.settings.token() {
                request = request.bearer_auth(token);
            }
            match request.send().await.and_then(reqwest::Response::error_for_status) {
                Ok(_) => return true,
                Err(error) => failed(error),
            }
            self.agents.rotate_left(1);
        }
        false
    }

    /// The record goes with the stream. An agent forgets it by itself.
    async fn leave(&self) {
        let field = worker_field(&self.settings.worker, &self.settings.stream);
        self.by_redis(redis::cmd("HDEL").arg(self.settings.keys.workers()).arg(field)).await;
    }
}

/// Of names and numbers, which can always be written so.
fn json(told: &impl serde::Serialize) -> String {
    serde_json::to_string(told).unwrap_or_default()
}
