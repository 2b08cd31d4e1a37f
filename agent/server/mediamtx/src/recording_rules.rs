//! Which streams the running MediaMTX records, and how long their recordings must be kept.

use std::collections::BTreeMap;
use std::time::Duration;

use mediamtx_config::{Expiry, Retention, overridden_stream, override_path};
use mtxfleet_node::server::sample::{OwnFile, Retentions, ServerProblem};
use mtxfleet_paths::pattern::compile;
use mtxfleet_wire::UnixMillis;

use crate::MediaMtx;
use crate::listing::is_wildcard;

/// MediaMTX's defaults for `recordPath` and `recordDeleteAfter`.
const STOCK_PATH: &str = "./recordings/%path/%Y-%m-%d_%H-%M-%S-%f";
const STOCK_RETENTION: Retention = Retention::For(Duration::from_secs(86_400));

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    pub records: bool,
    /// Whether the names and headers of the files have the camera's time instead of the machine's.
    pub has_camera_times: bool,
    pub retention: Retention,
    /// Whether MediaMTX leaves the deletion of expired files to the agent.
    pub agent_expires: bool,
    /// Whether the retention is that of the path, and not the default.
    pub is_own: bool,
    /// The retention of a path that was removed before 0.3.0, and the time of its removal.
    pub former: Option<(Retention, UnixMillis)>,
}

#[derive(Debug, Default)]
pub struct Rules {
    /// Whether the rules include the retentions that the agent enforces.
    pub has_expiry: bool,
    paths: BTreeMap<String, Rule>,
    /// The regular expressions that can match more than one stream.
    patterns: BTreeMap<String, Rule>,
    former: Vec<(String, (Retention, UnixMillis))>,
}

impl Rules {
    fn insert(&mut self, path: String, rule: Rule) {
        if path.starts_with('~') && overridden_stream(&path).is_none() {
            self.patterns.insert(path, rule);
        } else {
            self.paths.insert(path, rule);
        }
    }

    /// Returns the streams that have a retention under their exact name.
    pub fn with_own_retention(&self) -> impl Iterator<Item = String> {
        let own = self.paths.iter().filter(|(_, rule)| rule.is_own);
        own.filter_map(|(path, _)| {
            overridden_stream(path).or_else(|| (!is_wildcard(path)).then(|| path.clone()))
        })
    }

    /// Returns the rule of the path that MediaMTX uses for the stream. If several regular
    /// expressions may match, the longest retention counts.
    pub fn for_stream(&self, stream: &str) -> Option<Rule> {
        let matching = self
            .patterns
            .iter()
            .filter(|(path, _)| may_match(path, stream));
        let rule = self
            .paths
            .get(stream)
            .or(self.paths.get(&override_path(stream)))
            .or_else(|| {
                matching
                    .map(|(_, rule)| rule)
                    .max_by_key(|rule| rule.retention)
            })
            .or(self.paths.get("all_others"))
            .or(self.paths.get("all"))?;

        let former = self
            .former
            .iter()
            .filter(|(path, _)| may_match(path, stream))
            .map(|(_, former)| *former);
        Some(Rule {
            former: former.reduce(|a, b| (a.0.max(b.0), a.1.max(b.1))),
            ..*rule
        })
    }
}

/// An expression that this agent cannot evaluate may match anything.
fn may_match(path: &str, stream: &str) -> bool {
    match (overridden_stream(path), path.strip_prefix('~')) {
        (Some(name), _) => name == stream,
        (None, Some(pattern)) => compile(pattern).is_none_or(|regex| regex.is_match(stream)),
        (None, None) => path == stream || is_wildcard(path),
    }
}

impl MediaMtx {
    /// Reads the rules from the running configuration.
    ///
    /// # Errors
    /// The same as for [`MediaMtx::sample`].
    pub async fn recording_rules(&self) -> Result<Rules, ServerProblem> {
        let configured = self.configured().await?;
        let expiry = self.expiry_for(&self.poller.lock().await.own_file);

        let mut rules = Rules {
            has_expiry: expiry.is_some(),
            ..Rules::default()
        };
        // MediaMTX may not have loaded a camera's new retention yet.
        for (path, retention) in expiry.iter().flat_map(|expiry| &expiry.paths) {
            if overridden_stream(path).is_some() {
                let rule = Rule {
                    records: false,
                    has_camera_times: false,
                    retention: *retention,
                    agent_expires: true,
                    is_own: true,
                    former: None,
                };
                rules.paths.insert(path.clone(), rule);
            }
        }
        for path in configured {
            let own = Retention::of_mediamtx(&path.record_delete_after);
            let by_agent = expiry
                .as_ref()
                .filter(|_| own == Some(Retention::Forever))
                .map(|expiry| expiry.of_path(&path.name));
            // The agent must not apply a short retention to a stream that the path may not match.
            let is_understood = path.name.strip_prefix('~').is_none_or(|pattern| {
                overridden_stream(&path.name).is_some() || compile(pattern).is_some()
            });
            // A file from before 0.3.0 may inherit MediaMTX's defaults by accident. The API does not
            // show whether an operator chose them, so the agent never enforces them.
            let is_inherited = path.record_path == STOCK_PATH && own == Some(STOCK_RETENTION);
            let retention = by_agent
                .or(own)
                .filter(|_| is_understood && !is_inherited)
                .unwrap_or(Retention::Forever);
            let is_own = expiry
                .as_ref()
                .is_some_and(|expiry| expiry.own(&path.name).is_some());
            rules.insert(
                path.name,
                Rule {
                    records: path.record == Some(true),
                    has_camera_times: path.record == Some(true) && path.use_absolute_timestamp,
                    retention,
                    agent_expires: by_agent.is_some(),
                    is_own,
                    former: None,
                },
            );
        }
        for (path, (retention, removed)) in expiry.into_iter().flat_map(|expiry| expiry.former) {
            rules
                .former
                .push((path, (retention, UnixMillis(removed.as_millis() as u64))));
        }
        Ok(rules)
    }

    /// Returns the agent's retentions, but only if MediaMTX is known to run the agent's file.
    /// Another server's recordings must not be deleted.
    pub(crate) fn expiry_for(&self, running: &OwnFile) -> Option<Expiry> {
        let is_in_effect =
            !running.lacks_fleet && running.retentions.default == Some(Retention::Forever);
        self.expiry.borrow().clone().filter(|_| is_in_effect)
    }
}

/// Summarizes the agent's retentions for the node.
pub(crate) fn retentions(expiry: &Expiry) -> Retentions {
    let mut default = expiry.default;
    let mut streams = BTreeMap::new();
    for (path, &retention) in &expiry.paths {
        match overridden_stream(path) {
            None if is_wildcard(path) => default = default.max(retention),
            stream => {
                _ = streams
                    .entry(stream.unwrap_or_else(|| path.clone()))
                    .or_insert(retention)
            }
        }
    }
    Retentions {
        default: Some(default),
        streams,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_specific_path_decides() {
        let kept = |seconds| Retention::For(Duration::from_secs(seconds));
        let paths = [
            ("all_others", 5),
            ("~^site/", 2),
            ("~door$", 3),
            ("site/gate", 1),
            ("~^(?:site/yard)$", 4),
        ];
        let rule = |seconds| Rule {
            records: true,
            has_camera_times: false,
            retention: kept(seconds),
            agent_expires: true,
            is_own: true,
            former: None,
        };
        let former = (kept(9), UnixMillis(1));
        let mut rules = Rules {
            former: vec![(override_path("hall"), former)],
            ..Rules::default()
        };
        for (path, seconds) in paths {
            rules.insert(path.to_owned(), rule(seconds));
        }

        let streams = ["site/gate", "site/roof", "site/door", "site/yard", "hall"];
        let found = streams.map(|stream| rules.for_stream(stream).unwrap());
        assert_eq!(found.map(|rule| rule.retention), [1, 2, 3, 4, 5].map(kept));
        assert_eq!(
            found.map(|rule| rule.former),
            [None, None, None, None, Some(former)]
        );
    }
}
