//! Reloads the declared settings when their file changes, and reports invalid files and conflicts.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_api::fleet_settings::SettingsOverlay;
use mtxfleet_config::saved::declared::Declared;
use mtxfleet_fleet_settings::History;
use mtxfleet_node::problems::kinds;
use mtxfleet_wire::{NodeId, ProblemReport};
use tokio::sync::watch;

use crate::Check;

/// How often the file is polled. The kubelet updates a mounted Secret by replacing a symlink, which
/// polling detects more reliably than inotify.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The file in `settings.file`, and its last valid contents.
#[derive(Debug, Clone)]
pub struct DeclaredFile {
    path: PathBuf,
    current: watch::Sender<Arc<Declared>>,
}

impl SettingsOverlay for DeclaredFile {
    fn apply(&self, replicated: &str) -> String {
        self.current.borrow().apply(replicated)
    }
}

/// The outcome of the latest validation, which is repeated only if one of its inputs changes.
#[derive(Default)]
struct LastPoll {
    inputs: Option<(Result<Declared, String>, String)>,
    problems: Vec<ProblemReport>,
}

impl DeclaredFile {
    pub fn open(path: PathBuf) -> anyhow::Result<Self> {
        let declared = Declared::load(&path).map_err(anyhow::Error::msg)?;
        Ok(Self {
            path,
            current: watch::Sender::new(Arc::new(declared)),
        })
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<Declared>> {
        self.current.subscribe()
    }

    /// Polls the file until the agent stops.
    pub async fn watch(
        self,
        node: NodeId,
        check: Check,
        history: watch::Receiver<Arc<History>>,
        problems: watch::Sender<Vec<ProblemReport>>,
    ) {
        let mut last = LastPoll::default();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let replicated = history
                .borrow()
                .newest()
                .map(|newest| newest.text.clone())
                .unwrap_or_default();
            let file = self.clone();
            let own = node.clone();
            let check = Arc::clone(&check);
            let polled =
                tokio::task::spawn_blocking(move || file.poll(last, &own, &check, replicated));

            last = match polled.await {
                Ok(polled) => polled,
                Err(error) if error.is_cancelled() => return,
                Err(error) => LastPoll {
                    inputs: None,
                    problems: vec![self.refuse(&node, &error.to_string())],
                },
            };
            problems.send_replace(last.problems.clone());
        }
    }

    fn poll(&self, last: LastPoll, node: &NodeId, check: &Check, replicated: String) -> LastPoll {
        let inputs = (Declared::load(&self.path), replicated);
        if last.inputs.as_ref() == Some(&inputs) {
            return last;
        }

        let (loaded, replicated) = &inputs;
        let mut problems = Vec::new();
        if let Err(error) = loaded
            .clone()
            .and_then(|declared| self.adopt(declared, check, replicated))
        {
            problems.push(self.refuse(node, &error));
        }

        let conflicts = self.current.borrow().conflicts(replicated);
        problems.extend(
            kinds::SETTINGS_CONFLICT
                .found_for("the fleet settings", conflicts.into_iter().take(10)),
        );
        LastPoll {
            inputs: Some(inputs),
            problems,
        }
    }

    /// Logs why the file's contents do not take effect, and returns the problem to report.
    fn refuse(&self, node: &NodeId, error: &str) -> ProblemReport {
        let file = self.path.display().to_string();
        tracing::error!(
            file,
            "the fleet settings in settings.file are invalid, so the previous settings stay in \
             effect:\n{error}"
        );

        // The error may quote a secret, and the health summary is public.
        kinds::CONFIG_REFUSED.found(node, file)
    }

    /// Puts the new contents of `settings.file` (`declared`) into effect, unless they cause
    /// validation errors that the current contents do not.
    fn adopt(&self, declared: Declared, check: &Check, replicated: &str) -> Result<(), String> {
        if declared == **self.current.borrow() {
            return Ok(());
        }
        let known = check(&self.apply(replicated));
        let errors: Vec<_> = check(&declared.apply(replicated))
            .into_iter()
            .filter(|error| !known.contains(error))
            .collect();
        if !errors.is_empty() {
            return Err(errors.join("\n"));
        }

        tracing::info!(file = %self.path.display(), "the fleet settings declared in settings.file have changed");
        self.current.send_replace(Arc::new(declared));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn panic_in_validation_is_reported_and_the_file_is_still_watched() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("declared.toml");
        std::fs::write(&path, "log.level = \"info\"").unwrap();
        let file = DeclaredFile::open(path.clone()).unwrap();
        let check: Check = Arc::new(|text| {
            assert!(!text.contains("loud"), "a bug");
            Vec::new()
        });
        let (_history, history) = watch::channel(Arc::default());
        let (problems, mut reported) = watch::channel(Vec::new());
        let node = NodeId::new("a").unwrap();
        tokio::spawn(file.clone().watch(node, check, history, problems));

        for (level, expected) in [("loud", vec!["config_refused"]), ("warn", vec![])] {
            std::fs::write(&path, format!("log.level = \"{level}\"")).unwrap();
            let changed = reported.wait_for(|found| {
                let ids = found.iter().map(|report| report.problem.as_str());
                ids.eq(expected.iter().copied())
            });
            tokio::time::timeout(POLL_INTERVAL * 5, changed)
                .await
                .unwrap()
                .unwrap();
        }
        assert!(file.apply("").contains("warn"));
    }

    #[test]
    fn valid_changes_apply_and_invalid_ones_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("declared.toml");
        std::fs::write(&path, "log.level = \"info\"").unwrap();
        let file = DeclaredFile::open(path.clone()).unwrap();
        let node = NodeId::new("a").unwrap();
        let check: Check = Arc::new(|text| {
            Vec::from_iter(text.contains("loud").then(|| "unknown level".to_owned()))
        });
        let mut last = LastPoll::default();
        for (text, replicated, level, problem) in [
            ("log.level = \"warn\"", "", "warn", None),
            ("log.level = \"loud\"", "", "warn", Some("config_refused")),
            ("log.level = ", "", "warn", Some("config_refused")),
            (
                "log.level = \"error\"",
                "log.level = \"off\"",
                "error",
                Some("settings_conflict"),
            ),
            ("log.level = \"error\"", "", "error", None),
        ] {
            std::fs::write(&path, text).unwrap();
            last = file.poll(last, &node, &check, replicated.to_owned());
            assert!(file.apply(replicated).contains(level), "{text}");
            assert_eq!(
                last.problems.first().map(|report| report.problem.as_str()),
                problem,
                "{text}"
            );
        }
    }
}
