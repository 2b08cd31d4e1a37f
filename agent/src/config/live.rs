//! What of the configuration may change while the agent runs: one table, by key.

use super::{Config, InventorySource};
use crate::node::health::ills::HealthSettings;

/// Takes what one line of the table names. `None`: only a start can, since its section was not there, or is not any more.
type Take = fn(&mut Config, &Config) -> Option<()>;

/// A name stands for its key, or for all keys of its section; of two that fit, the longer one counts. What no line names needs a
/// restart. `docs/ref/config.md` has the same list.
const LIVE: [(&str, Take); 27] = [
    ("access", |live, new| {
        // Users that move to a login server must not be gone before that is asked.
        let elsewhere = |config: &Config| {
            let access = config.access.as_ref().filter(|access| access.needs_doorman())?;
            Some((access.http.clone(), access.tokens.clone(), access.doorman))
        };
        (elsewhere(live) == elsewhere(new)).then(|| live.access.clone_from(&new.access))
    }),
    ("balancer.haproxy.expected_pollers", drains),
    ("balancer.haproxy.quiet", drains),
    ("camera", |live, new| {
        let is_own = |config: &Config| {
            config.cameras.as_ref().is_some_and(|cameras| cameras.inventory != InventorySource::Fleet)
        };
        // Once there were some, they are also let go of when the last one goes.
        if !is_own(live) && !is_own(new) && new.cameras.is_some() {
            live.cameras.clone_from(&new.cameras);
        }
        Some(())
    }),
    ("cameras.let_go_after", cameras),
    ("cameras.settle", cameras),
    ("cluster.min_distribution", sizes),
    ("cluster.min_ingestion", sizes),
    ("cluster.starts_strict", strictness),
    ("cluster.strict", strictness),
    ("cluster.tls", strictness),
    ("distribution", sizes),
    ("distribution.relay_max_streams", at_a_start),
    ("distribution.source", at_a_start),
    ("drain", drains),
    ("http.token", tokens),
    ("http.token_file", tokens),
    ("http.worker_token", tokens),
    ("http.worker_token_file", tokens),
    ("ingestion", sizes),
    ("log.level", |live, new| {
        live.log.level.clone_from(&new.log.level);
        Some(())
    }),
    ("mediamtx.capacity", server),
    ("mediamtx.disk_patience", server),
    ("mediamtx.min_disk_free", server),
    ("mediamtx.restart_back_off", server),
    ("mediamtx.rtsp_readers", server),
    ("orchestrator.dry_run", |live, new| {
        // Without an orchestrator it says whether drained machines end, which is asked at a start.
        live.orchestrator.enabled.then_some(())?;
        live.orchestrator.dry_run = new.orchestrator.dry_run;
        live.policies.set_dry_run(new.orchestrator.dry_run);
        Some(())
    }),
];

const fn at_a_start(_: &mut Config, _: &Config) -> Option<()> {
    None
}

fn cameras(live: &mut Config, new: &Config) -> Option<()> {
    live.cameras.as_mut()?.settings = new.cameras.as_ref()?.settings;
    live.drain.let_go_after = new.drain.let_go_after;
    Some(())
}

fn drains(live: &mut Config, new: &Config) -> Option<()> {
    live.drain.clone_from(&new.drain);
    live.exit_when_drained = new.exit_when_drained;
    live.balancer.expected_pollers.clone_from(&new.balancer.expected_pollers);
    live.balancer.quiet = new.balancer.quiet;
    Some(())
}

/// Policies follow the minimum, where they have none of their own.
fn sizes(live: &mut Config, new: &Config) -> Option<()> {
    live.cluster.min_ingestion = new.cluster.min_ingestion;
    live.cluster.min_distribution = new.cluster.min_distribution;
    live.policies.clone_from(&new.policies);
    live.policies.set_dry_run(live.orchestrator.dry_run);
    Some(())
}

fn strictness(live: &mut Config, new: &Config) -> Option<()> {
    (live.cluster.strict, live.cluster.tls) = (new.cluster.strict, new.cluster.tls);
    Some(())
}

fn tokens(live: &mut Config, new: &Config) -> Option<()> {
    live.http.tokens.clone_from(&new.http.tokens);
    live.http.worker_tokens.clone_from(&new.http.worker_tokens);
    Some(())
}

fn server(live: &mut Config, new: &Config) -> Option<()> {
    live.mediamtx.capacity = new.mediamtx.capacity;
    live.mediamtx.min_disk_free = new.mediamtx.min_disk_free;
    // The command itself waits for a restart.
    let can_restart = live.mediamtx.health.can_restart;
    live.mediamtx.health = HealthSettings { can_restart, ..new.mediamtx.health };
    live.mediamtx.rtsp_readers = new.mediamtx.rtsp_readers;
    Some(())
}

/// What came of comparing a running configuration with another.
#[derive(Debug)]
pub struct Changes {
    /// The running one, with what could be taken.
    pub config: Config,
    /// Keys, such as `drain.notice`.
    pub taken: Vec<String>,
    pub needs_restart: Vec<String>,
}

impl Config {
    /// Takes from `new` what may change while the agent runs.
    #[must_use]
    pub fn change_to(&self, new: &Self) -> Changes {
        let mut changes = Changes { config: self.clone(), taken: Vec::new(), needs_restart: Vec::new() };
        for key in self.values.other_than(&new.values) {
            match take(key).and_then(|take| take(&mut changes.config, new)) {
                Some(()) => {
                    changes.config.values.copy(key, &new.values);
                    changes.taken.push(key.to_owned());
                }
                None => changes.needs_restart.push(key.to_owned()),
            }
        }
        changes
    }
}

fn take(key: &str) -> Option<Take> {
    let names = |name: &str| key.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'));
    let fitting = LIVE.iter().filter(|(name, _)| names(name));
    fitting.max_by_key(|(name, _)| name.len()).map(|(_, take)| *take)
}

#[cfg(test)]
mod tests;
