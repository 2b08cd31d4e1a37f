//! What workers say of themselves, gathered when somebody looks.
//!
//! ```text
//!  worker --> Redis ------------------------------------------+--> /v1/workers, the status page, the verdict
//!         --> without one any agent, which keeps it a while --+
//! ```

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use mtxfleet_registry::RecordsInRedis;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{BalancerRecord, Liveness, UnixMillis, WorkerRecord, WorkersView, worker_field};
use tokio::sync::watch;
use tokio::time::Instant;

use super::recordings::fetch;
use super::{Auth, Snapshot};

/// How old an answer may be, a failure too: however many pages are open, Redis and the other agents are asked once in this time.
const GOOD_FOR: Duration = Duration::from_secs(1);

/// For another agent.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
const ANSWER_BYTES: usize = 4 << 20;

/// Records shown at most, of those that wrote last: 200 cameras with ten workers each, which a browser can still show.
pub(super) const AT_MOST: usize = 2_000;

/// Records that this agent keeps: those told last, some 500 bytes each.
const KEPT: usize = 5_000;

/// Workers tell theirs every 3 s. One that stopped was closed, or tells another agent.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// Balancers tell theirs every 2 s, each to one agent.
const BALANCER_KEPT_FOR: Duration = Duration::from_secs(7);
const BALANCERS_KEPT: usize = 32;

/// What [`WorkerRecords::read`] found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FoundWorkers {
    /// By worker and stream.
    pub records: Vec<WorkerRecord>,
    /// Beside those, those that cannot be read among them.
    pub left_out: usize,
    /// As [`WorkersView::whole`].
    pub whole: bool,
    /// When each spoke last, by [`worker_field`], those left out too but for those that cannot be read.
    pub heard: BTreeMap<String, UnixMillis>,
    pub has_unreadable: bool,
    /// Somebody is silent who may have heard others, or nobody takes what workers tell.
    pub is_unsure: bool,
    pub balancers: Vec<BalancerRecord>,
}

impl FoundWorkers {
    pub(super) fn view(&self) -> WorkersView {
        let (workers, balancers) = (self.records.clone(), self.balancers.clone());
        WorkersView { at: Clock::wall(), workers, left_out: self.left_out, whole: self.whole, balancers }
    }
}

type Answer = Result<Arc<FoundWorkers>, String>;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct WorkerRecords(Arc<Sources>);

#[derive(Debug)]
struct Sources {
    redis: Option<RecordsInRedis>,
    /// What workers told this agent, and when.
    told: Mutex<BTreeMap<String, (Instant, WorkerRecord)>>,
    /// The same of balancers, the oldest first.
    balancers: Mutex<Vec<(Instant, BalancerRecord)>>,
    fleet: watch::Receiver<Arc<Snapshot>>,
    auth: Arc<Auth>,
    http: reqwest::Client,
    last: Arc<tokio::sync::Mutex<Option<(Instant, Answer)>>>,
    spoken: Mutex<Spoken>,
}

/// When workers spoke, by this agent's clock: theirs may be wrong.
#[derive(Debug, Default)]
struct Spoken {
    /// When their records were read last.
    read: UnixMillis,
    /// By [`worker_field`]: as the record has it, and by this clock.
    times: BTreeMap<String, (UnixMillis, UnixMillis)>,
}

impl Spoken {
    /// A record that has changed since the last reading was written after that.
    fn correct(&mut self, now: UnixMillis, records: &mut [WorkerRecord]) {
        let (read, before) = (std::mem::replace(&mut self.read, now), std::mem::take(&mut self.times));
        for record in records {
            let (name, said) = (worker_field(&record.worker, &record.stream), record.updated);
            record.updated = match before.get(&name) {
                Some((known, here)) if *known == said => *here,
                Some(_) => said.max(read).min(now),
                None => said.min(now),
            };
            self.times.insert(name, (said, record.updated));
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
        let (told, balancers, last, spoken) = Default::default();
        Self(Arc::new(Sources { redis, told, balancers, fleet, auth, http, last, spoken }))
    }

    /// Within some seconds; an answer may be a second old.
    ///
    /// # Errors
    /// Why Redis cannot be read, in words, where no agent knows of any worker either.
    pub async fn read(&self) -> Answer {
        let mut last = Arc::clone(&self.0.last).lock_owned().await;
        if let Some((at, answer)) = &*last
            && at.elapsed() < GOOD_FOR
        {
            return answer.clone();
        }
        let sources = Arc::clone(&self.0);
        // A task of its own: who asked may go away, and all would be asked anew by the next one, at once.
        let asking = tokio::spawn(async move {
            let answer = sources.gather().await.map(Arc::new);
            *last = Some((Instant::now(), answer.clone()));
            answer
        });
        asking.await.unwrap_or_else(|_| Err("the agent is ending".to_owned()))
    }

    /// What workers told this agent.
    pub fn here(&self) -> WorkersView {
        self.0.here()
    }

    pub fn take_of_balancer(&self, record: BalancerRecord) {
        let mut told = self.0.balancers.lock().unwrap_or_else(PoisonError::into_inner);
        told.retain(|(_, known)| by_process(known, &record).is_ne());
        if told.len() >= BALANCERS_KEPT {
            told.remove(0);
        }
        told.push((Instant::now(), record));
    }

    /// What a program says of the streams that it reads.
    pub fn take(&self, records: Vec<WorkerRecord>) {
        let now = Instant::now();
        let mut told = self.0.told.lock().unwrap_or_else(PoisonError::into_inner);
        told.extend(records.into_iter().map(|record| (worker_field(&record.worker, &record.stream), (now, record))));
        if told.len() > KEPT {
            let mut by_age: Vec<(Instant, String)> = told.iter().map(|(name, (at, _))| (*at, name.clone())).collect();
            by_age.sort_unstable();
            by_age.iter().take(told.len() - KEPT).for_each(|(_, name)| _ = told.remove(name));
        }
    }
}

impl Sources {
    fn here(&self) -> WorkersView {
        let told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = told.values().filter(|(at, _)| at.elapsed() < KEPT_FOR);
        let workers = fresh.map(|(_, record)| record.clone()).collect();
        let told = self.balancers.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = told.iter().filter(|(at, _)| at.elapsed() < BALANCER_KEPT_FOR);
        let balancers = fresh.map(|(_, record)| record.clone()).collect();
        WorkersView { at: Clock::wall(), workers, left_out: 0, whole: self.auth.takes_reports(), balancers }
    }

    async fn gather(&self) -> Result<FoundWorkers, String> {
        let here = self.here();
        let now = Arc::clone(&self.fleet.borrow());
        // What reaches a dead agent alone reaches nobody.
        let others = now.fleet.members.iter().filter(|member| member.node != now.node.node);
        let others = others.filter(|member| member.liveness != Liveness::Dead);
        let agents: Vec<Option<String>> =
            others.map(|member| member.facts.as_ref().map(mtxfleet_wire::NodeFacts::agent_url)).collect();
        let in_redis = async {
            match &self.redis {
                Some(redis) => redis.read().await,
                None => Ok((Vec::new(), 0)),
            }
        };
        let (in_redis, answers) = tokio::join!(in_redis, join_all(agents.into_iter().map(|agent| self.ask(agent))));
        let mut whole = here.whole && answers.iter().all(|view| view.as_ref().is_some_and(|view| view.whole));
        let nobody_takes = !here.whole && !answers.iter().flatten().any(|view| view.whole);
        let mut is_unsure = nobody_takes || answers.iter().any(Option::is_none);
        let (mut records, mut balancers) = (here.workers, here.balancers);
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
        // A worker that lost Redis, or its agent, stands in several places: the newest record counts.
        records.sort_by(|a, b| by_name(a, b).then(b.updated.cmp(&a.updated)));
        records.dedup_by(|a, b| by_name(a, b).is_eq());
        let spoke = |record: &WorkerRecord| (worker_field(&record.worker, &record.stream), record.updated);
        let heard = records.iter().map(spoke).collect();
        self.spoken.lock().unwrap_or_else(PoisonError::into_inner).correct(Clock::wall(), &mut records);
        if records.len() > AT_MOST {
            left_out += records.len() - AT_MOST;
            records.sort_by_key(|record| std::cmp::Reverse(record.updated));
            records.truncate(AT_MOST);
            records.sort_by(by_name);
        }
        Ok(FoundWorkers { records, left_out, whole, heard, has_unreadable, is_unsure, balancers })
    }

    /// `None` for one that does not answer, or is of a release before and knows of no workers.
    async fn ask(&self, agent: Option<String>) -> Option<WorkersView> {
        let url = format!("{}/v1/worker-records", agent?);
        serde_json::from_slice(&fetch(self.http.get(url).timeout(ANSWER_WITHIN), ANSWER_BYTES).await.ok()?).ok()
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

    /// Of an agent that takes reports and knows no other.
    pub(super) fn alone(redis: Option<RecordsInRedis>) -> WorkerRecords {
        mtxfleet_sys::tls::install_crypto();
        let node = NodeId::new("d1").expect("id");
        let (_, fleet) = watch::channel(Arc::new(Snapshot::starting("test", &node, UnixMillis(1))));
        let keys = Keys { workers: vec!["worker".to_owned()], ..Keys::default() };
        WorkerRecords::new(redis, fleet, Arc::new(Auth::new(keys)), reqwest::Client::new())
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
    async fn an_agent_keeps_what_workers_told_it_last_within_bounds_and_for_a_minute() {
        let workers = alone(None);
        workers.take((0..KEPT).map(|number| record(number, 1)).collect());
        tokio::time::advance(Duration::from_secs(1)).await;
        workers.take(vec![record(0, 2), record(KEPT, 2)]);
        let kept = workers.here().workers;
        assert_eq!((kept.len(), &kept[0], &kept[1]), (KEPT, &record(0, 2), &record(2, 1)), "the oldest went");
        tokio::time::advance(KEPT_FOR).await;
        assert_eq!(workers.here().workers, []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_worker_that_speaks_is_not_taken_for_silent_though_its_clock_is_slow() {
        let (workers, began) = (alone(None), Clock::wall());
        let mut seen = Vec::new();
        for updated in [1, 2, 2] {
            workers.take(vec![record(0, updated)]);
            seen.push(workers.read().await.expect("read").records[0].updated);
            tokio::time::advance(GOOD_FOR).await;
        }
        assert!(seen[0] == UnixMillis(1) && seen[1] >= began && seen[2] == seen[1], "{seen:?}");
    }
}
