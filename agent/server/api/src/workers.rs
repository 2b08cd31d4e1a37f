//! Gathers the status records of workers and balancers on demand, from Redis and from all agents.
//!
//! ```text
//!  worker --> Redis ---------------------------------------------+--> /v1/workers, status page, health summary
//!         --> without Redis: any agent, which caches the record -+
//! ```

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use mtxfleet_recordings::fetch;
use mtxfleet_registry::RecordsInRedis;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{
    BalancerRecord, Liveness, UnixMillis, WorkerRecord, WorkersView, worker_field,
};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Auth, Snapshot};

/// How long a result, including a failure, is cached. This limits the load on Redis and other
/// agents, however many clients there are.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// The timeout for requests to other agents.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// The maximum number of records returned. The most recent ones are kept. The limit allows for 200
/// cameras with ten workers each, which a browser can still display.
pub(super) const MAX_RETURNED: usize = 2_000;

/// The maximum number of records that this agent stores, keeping the most recent. Each takes about
/// 500 bytes.
const MAX_STORED: usize = 5_000;

/// How long a worker's record is kept. Workers report every 3 s, so a worker that sends nothing for
/// this long has exited or now reports to another agent.
const RECORD_TTL: Duration = Duration::from_secs(60);

/// How long a balancer's record is kept. Each balancer reports to one agent every 2 s.
const BALANCER_RECORD_TTL: Duration = Duration::from_secs(7);
const MAX_BALANCER_RECORDS: usize = 64;

/// The status records of workers and balancers that [`WorkerRecords::read`] gathered from Redis and
/// from all agents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FoundWorkers {
    /// The workers' status records, sorted by worker and stream.
    pub records: Vec<WorkerRecord>,
    /// The number of records omitted from `records`, including those that could not be parsed.
    pub left_out: usize,
    /// True if the list of workers is complete. It is incomplete if Redis or an agent could not
    /// supply its records (see [`WorkersView::whole`]).
    pub whole: bool,
    /// The time of each worker's last record, keyed by [`worker_field`]. Includes omitted records,
    /// except unparsable ones.
    pub last_seen: BTreeMap<String, UnixMillis>,
    pub has_unreadable: bool,
    /// Whether workers may be missing because a source did not respond or no agent accepts worker
    /// reports.
    pub is_unsure: bool,
    pub balancers: Vec<BalancerRecord>,
}

impl FoundWorkers {
    pub(super) fn view(&self) -> WorkersView {
        let workers = self.records.clone();
        let balancers = self.balancers.clone();
        WorkersView {
            at: Clock::wall(),
            workers,
            left_out: self.left_out,
            whole: self.whole,
            balancers,
        }
    }
}

type ReadResult = Result<Arc<FoundWorkers>, String>;

/// Stores and gathers worker records. Clones share the same state.
#[derive(Debug, Clone)]
pub struct WorkerRecords(Arc<Sources>);

#[derive(Debug)]
struct Sources {
    redis: Option<RecordsInRedis>,
    /// The records that workers sent to this agent, with their arrival times.
    received: Mutex<BTreeMap<String, (Instant, WorkerRecord)>>,
    /// The records that balancers sent to this agent, oldest first.
    balancers: Mutex<Vec<(Instant, BalancerRecord)>>,
    fleet: watch::Receiver<Arc<Snapshot>>,
    auth: Arc<Auth>,
    http: reqwest::Client,
    last: Arc<tokio::sync::Mutex<Option<(Instant, ReadResult)>>>,
    timestamps: Mutex<RecordTimes>,
}

/// Translates record timestamps to this agent's clock, because a worker's clock may be wrong.
#[derive(Debug, Default)]
struct RecordTimes {
    /// The time at which the records were last read.
    read: UnixMillis,
    /// Each record's own timestamp and its corrected one, keyed by [`worker_field`].
    times: BTreeMap<String, (UnixMillis, UnixMillis)>,
}

impl RecordTimes {
    /// Converts the records' timestamps to this agent's clock. No timestamp may lie in the future,
    /// and a record that has changed since the last read must have been written after that read.
    fn correct(&mut self, now: UnixMillis, records: &mut [WorkerRecord]) {
        let read = std::mem::replace(&mut self.read, now);
        let before = std::mem::take(&mut self.times);
        for record in records {
            let name = worker_field(&record.worker, &record.stream);
            let reported = record.updated;
            record.updated = match before.get(&name) {
                Some((known, here)) if *known == reported => *here,
                Some(_) => reported.max(read).min(now),
                None => reported.min(now),
            };
            self.times.insert(name, (reported, record.updated));
        }
    }
}

impl WorkerRecords {
    pub fn new(
        redis: Option<RecordsInRedis>,
        fleet: watch::Receiver<Arc<Snapshot>>,
        auth: Arc<Auth>,
        http: reqwest::Client,
    ) -> Self {
        let (received, balancers, last, timestamps) = Default::default();
        Self(Arc::new(Sources {
            redis,
            received,
            balancers,
            fleet,
            auth,
            http,
            last,
            timestamps,
        }))
    }

    /// Returns the records from all sources. This may take a few seconds, and the result may be up
    /// to one second old.
    ///
    /// # Errors
    /// Fails if Redis cannot be read and no agent knows of any worker.
    pub async fn read(&self) -> ReadResult {
        let mut last = Arc::clone(&self.0.last).lock_owned().await;
        if let Some((at, answer)) = &*last
            && at.elapsed() < CACHE_TTL
        {
            return answer.clone();
        }

        let sources = Arc::clone(&self.0);
        // Gather in a separate task, so that the result is cached even if this client disconnects.
        let asking = tokio::spawn(async move {
            let answer = sources.gather().await.map(Arc::new);
            *last = Some((Instant::now(), answer.clone()));
            answer
        });
        asking
            .await
            .unwrap_or_else(|_| Err("the agent is stopping".to_owned()))
    }

    /// Returns only the records that were sent to this agent.
    pub fn here(&self) -> WorkersView {
        self.0.here()
    }

    pub fn store_balancer(&self, record: BalancerRecord) {
        let mut received = self
            .0
            .balancers
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        received.retain(|(_, known)| by_process(known, &record).is_ne());
        if received.len() >= MAX_BALANCER_RECORDS {
            received.remove(0);
        }
        received.push((Instant::now(), record));
    }

    /// Stores the records that a worker process sent, one per stream.
    pub fn store(&self, records: Vec<WorkerRecord>) {
        let now = Instant::now();
        let mut received = self
            .0
            .received
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        received.extend(
            records
                .into_iter()
                .map(|record| (worker_field(&record.worker, &record.stream), (now, record))),
        );
        if received.len() > MAX_STORED {
            let mut by_age: Vec<(Instant, String)> = received
                .iter()
                .map(|(name, (at, _))| (*at, name.clone()))
                .collect();
            by_age.sort_unstable();
            by_age
                .iter()
                .take(received.len() - MAX_STORED)
                .for_each(|(_, name)| _ = received.remove(name));
        }
    }
}

impl Sources {
    fn here(&self) -> WorkersView {
        let received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = received
            .values()
            .filter(|(at, _)| at.elapsed() < RECORD_TTL);
        let workers = fresh.map(|(_, record)| record.clone()).collect();
        let received = self
            .balancers
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let fresh = received
            .iter()
            .filter(|(at, _)| at.elapsed() < BALANCER_RECORD_TTL);
        let balancers = fresh.map(|(_, record)| record.clone()).collect();

        WorkersView {
            at: Clock::wall(),
            workers,
            left_out: 0,
            whole: self.auth.accepts_reports(),
            balancers,
        }
    }

    async fn gather(&self) -> Result<FoundWorkers, String> {
        let here = self.here();
        let now = Arc::clone(&self.fleet.borrow());
        // Skip dead agents. Records that were sent only to them are lost.
        let others = now
            .fleet
            .members
            .iter()
            .filter(|member| member.node != now.node.node);
        let others = others.filter(|member| member.liveness != Liveness::Dead);
        let agents: Vec<Option<String>> = others
            .map(|member| {
                member
                    .facts
                    .as_ref()
                    .map(mtxfleet_wire::NodeFacts::agent_url)
            })
            .collect();

        let in_redis = async {
            match &self.redis {
                Some(redis) => redis.read().await,
                None => Ok((Vec::new(), 0)),
            }
        };
        let (in_redis, answers) = tokio::join!(
            in_redis,
            join_all(agents.into_iter().map(|agent| self.ask(agent)))
        );
        let mut whole = here.whole
            && answers
                .iter()
                .all(|view| view.as_ref().is_some_and(|view| view.whole));
        let none_accepts_reports = !here.whole && !answers.iter().flatten().any(|view| view.whole);
        let mut is_unsure = none_accepts_reports || answers.iter().any(Option::is_none);
        let mut records = here.workers;
        let mut balancers = here.balancers;

        for view in answers.into_iter().flatten() {
            records.extend(view.workers);
            balancers.extend(view.balancers);
        }

        balancers.sort_by(|a, b| by_process(a, b).then(b.updated.cmp(&a.updated)));
        balancers.dedup_by(|a, b| by_process(a, b).is_eq());
        let mut left_out = 0;
        match in_redis {
            Ok((found, more)) => {
                records.extend(found);
                left_out = more;
            }
            Err(why) if records.is_empty() && balancers.is_empty() => return Err(why),
            Err(_) => (whole, is_unsure) = (false, true),
        }

        let has_unreadable = left_out > 0;
        // A worker that switched between Redis and agents has several records, so keep the newest.
        records.sort_by(|a, b| by_name(a, b).then(b.updated.cmp(&a.updated)));
        records.dedup_by(|a, b| by_name(a, b).is_eq());

        let last_update =
            |record: &WorkerRecord| (worker_field(&record.worker, &record.stream), record.updated);
        let last_seen = records.iter().map(last_update).collect();
        self.timestamps
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .correct(Clock::wall(), &mut records);
        if records.len() > MAX_RETURNED {
            left_out += records.len() - MAX_RETURNED;
            records.sort_by_key(|record| std::cmp::Reverse(record.updated));
            records.truncate(MAX_RETURNED);
            records.sort_by(by_name);
        }

        Ok(FoundWorkers {
            records,
            left_out,
            whole,
            last_seen,
            has_unreadable,
            is_unsure,
            balancers,
        })
    }

    /// Fetches another agent's records. Returns `None` if the agent does not respond or is too old
    /// to have this endpoint.
    async fn ask(&self, agent: Option<String>) -> Option<WorkersView> {
        let url = format!("{}/v1/worker-records", agent?);
        serde_json::from_slice(
            &fetch(
                self.http.get(url).timeout(REQUEST_TIMEOUT),
                MAX_RESPONSE_BYTES,
            )
            .await
            .ok()?,
        )
        .ok()
    }
}

fn by_process(a: &BalancerRecord, b: &BalancerRecord) -> std::cmp::Ordering {
    (&a.balancer, a.process).cmp(&(&b.balancer, b.process))
}

fn by_name(a: &WorkerRecord, b: &WorkerRecord) -> std::cmp::Ordering {
    (&a.worker, &a.stream).cmp(&(&b.worker, &b.stream))
}

#[cfg(test)]
mod in_redis_tests;
#[cfg(test)]
mod tests {
    use mtxfleet_wire::{NodeId, StitchCounters};

    use super::*;
    use crate::Keys;

    /// Returns the records of an agent that accepts reports and has no peers.
    pub(super) fn alone(redis: Option<RecordsInRedis>) -> WorkerRecords {
        mtxfleet_sys::tls::install_crypto();
        let node = NodeId::new("d1").expect("id");
        let (_, fleet) = watch::channel(Arc::new(Snapshot::starting("test", &node, UnixMillis(1))));
        let keys = Keys {
            workers: vec!["worker".to_owned()],
            ..Keys::default()
        };
        WorkerRecords::new(
            redis,
            fleet,
            Arc::new(Auth::new(keys)),
            reqwest::Client::new(),
        )
    }

    fn record(number: usize, updated: u64) -> WorkerRecord {
        WorkerRecord {
            worker: format!("w{number:05}").parse().expect("id"),
            stream: "cam1".parse().expect("name"),
            counters: StitchCounters::default(),
            legs: 1,
            last_pause_ms: None,
            backlog_ms: None,
            updated: UnixMillis(updated),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stored_records_are_limited_by_count_and_age() {
        let workers = alone(None);
        workers.store((0..MAX_STORED).map(|number| record(number, 1)).collect());
        tokio::time::advance(Duration::from_secs(1)).await;
        workers.store(vec![record(0, 2), record(MAX_STORED, 2)]);

        let kept = workers.here().workers;
        assert_eq!(
            (kept.len(), &kept[0], &kept[1]),
            (MAX_STORED, &record(0, 2), &record(2, 1)),
            "the oldest record should be evicted"
        );
        tokio::time::advance(RECORD_TTL).await;
        assert_eq!(workers.here().workers, []);
    }

    #[tokio::test(start_paused = true)]
    async fn active_worker_with_a_slow_clock_is_not_considered_stale() {
        let workers = alone(None);
        let began = Clock::wall();
        let mut seen = Vec::new();
        for updated in [1, 2, 2] {
            workers.store(vec![record(0, updated)]);
            seen.push(workers.read().await.expect("read").records[0].updated);
            tokio::time::advance(CACHE_TTL).await;
        }

        assert!(
            seen[0] == UnixMillis(1) && seen[1] >= began && seen[2] == seen[1],
            "{seen:?}"
        );
    }
}
