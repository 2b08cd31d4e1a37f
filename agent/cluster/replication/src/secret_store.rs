//! Keeps a copy of the settings history in a Kubernetes Secret, so that it survives the loss of all
//! pods.
//!
//! The Secret acts like one more peer. Every agent merges the stored versions into its own history,
//! and writes the Secret if it lacks any of the agent's versions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_cloud::kubernetes::StoredSecret;
use mtxfleet_fleet_settings::{History, Version};
use mtxfleet_node::problems::kinds;
use mtxfleet_sys::last_error::Finder;
use mtxfleet_wire::{NodeId, ProblemReport};
use tokio::sync::{mpsc, watch};

/// The data key under which the settings history is stored in the Kubernetes Secret.
pub const KEY: &str = "settings.json";

/// The size limit for the settings text in the Secret, which can hold at most 1 MiB. The limit
/// leaves room for JSON escapes and metadata. Older versions that do not fit are left out.
const MAX_TEXT_BYTES: usize = 512 << 10;

/// How often the Secret is read. Polling finds a Secret that was restored or emptied, and notices
/// an unreachable API server.
const POLL_INTERVAL: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub struct SecretStore {
    pub secret: StoredSecret,
    pub node: NodeId,
    pub history: watch::Receiver<Arc<History>>,
    /// Receives the stored versions after each read. An empty list means that the Secret holds no
    /// settings.
    pub restored: mpsc::Sender<Vec<Arc<Version>>>,
    pub problems: watch::Sender<Vec<ProblemReport>>,
}

impl SecretStore {
    /// Runs until the replicator ends.
    pub async fn run(mut self) {
        loop {
            let problem = self
                .synchronize()
                .await
                .err()
                .map(|error| format!("{error:#}"));
            if let Some(error) = problem
                .as_ref()
                .filter(|_| self.problems.borrow().is_empty())
            {
                tracing::warn!(%error, "cannot synchronize the fleet settings with kubernetes.settings_secret; \
                     retrying");
            }

            let delay = if problem.is_some() {
                RETRY_DELAY
            } else {
                POLL_INTERVAL
            };
            self.problems.send_replace(Vec::from_iter(
                problem.map(|why| kinds::KUBERNETES_API.found(&self.node, why)),
            ));

            if let Ok(Err(_)) = tokio::time::timeout(delay, self.history.changed()).await {
                return;
            }
        }
    }

    async fn synchronize(&mut self) -> anyhow::Result<()> {
        loop {
            let value = self.secret.read().await?;
            let stored = value
                .bytes
                .as_deref()
                .map(serde_json::from_slice::<History>)
                .transpose()
                .ok();
            let stored = stored.with_context(|| {
                format!(
                    "the key {KEY} in the Kubernetes Secret is damaged; remove that key from \
                     the Secret"
                )
            })?;
            let stored = stored.unwrap_or_default();

            self.restored
                .send(stored.versions().cloned().collect())
                .await?;
            let local = Arc::clone(&self.history.borrow_and_update());
            let Some(bytes) = update(&stored, &local)? else {
                return Ok(());
            };

            match self.secret.replace(&value, &bytes).await {
                // Another agent has just written the Secret, most likely with the same versions.
                Err(error) if error.is_conflict() => {}
                result => return Ok(result?),
            }
        }
    }
}

/// Corrects the reason for `settings_missing` while the Secret is unreadable. The settings may be
/// safe in the Secret, so the operator must not be advised to create new ones.
pub fn explain_missing(missing: Finder, problems: watch::Receiver<Vec<ProblemReport>>) -> Finder {
    Box::new(move || {
        let mut reports = missing();
        if !problems.borrow().is_empty() {
            for report in &mut reports {
                report.subject.why =
                    "cannot read the settings from the Kubernetes Secret; first fix the problem \
                     that `mtxfleet status` reports as kubernetes_api"
                        .to_owned();
            }
        }
        reports
    })
}

/// Returns the new contents of the Secret, or `None` if it is up to date.
fn update(stored: &History, local: &History) -> serde_json::Result<Option<Vec<u8>>> {
    let mut merged = stored.clone();
    merged.merge(local.versions().cloned());
    let mut newest = History::default();
    newest.merge(merged.missing_from(&BTreeSet::new(), MAX_TEXT_BYTES));
    (newest.digest() != stored.digest())
        .then(|| serde_json::to_vec(&newest))
        .transpose()
}

#[cfg(test)]
mod tests {
    use mtxfleet_fleet_settings::Change;
    use mtxfleet_wire::UnixMillis;

    use super::*;

    fn extended(history: &History, text: String) -> History {
        let (mut history, from) = (
            history.clone(),
            history.newest().map(|newest| newest.id.clone()),
        );
        history
            .change(
                Change {
                    from,
                    text,
                    ..Change::default()
                },
                1,
                UnixMillis(1),
            )
            .unwrap();

        history
    }

    fn written(stored: &History, local: &History) -> Option<History> {
        update(stored, local)
            .unwrap()
            .map(|bytes| serde_json::from_slice(&bytes).unwrap())
    }

    #[test]
    fn only_an_agent_with_new_versions_writes() {
        let empty = History::default();
        let first = extended(&empty, "a".to_owned());
        let second = extended(&first, "b".to_owned());
        assert_eq!(written(&first, &second), Some(second.clone()));
        for local in [&empty, &first, &second] {
            assert_eq!(written(&second, local), None);
        }
    }

    #[test]
    fn unreadable_secret_is_the_reason_for_missing_settings() {
        let problems = watch::Sender::default();
        let missing: Finder = Box::new(|| vec![kinds::SETTINGS_MISSING.found("a", "a new fleet")]);
        let finder = explain_missing(missing, problems.subscribe());
        assert_eq!(finder()[0].subject.why, "a new fleet");
        problems.send_replace(vec![kinds::KUBERNETES_API.found("a", "403")]);
        assert!(finder()[0].subject.why.contains("Kubernetes Secret"));
    }

    #[test]
    fn large_history_is_truncated_and_written_once() {
        let large = |history, letter: &str| extended(&history, letter.repeat(200 << 10));
        let local = ["a", "b", "c", "d"]
            .into_iter()
            .fold(History::default(), large);
        let stored = written(&History::default(), &local).unwrap();
        assert_eq!(
            (stored.versions().count(), stored.newest()),
            (2, local.newest())
        );
        assert_eq!(written(&stored, &local), None);
    }
}
