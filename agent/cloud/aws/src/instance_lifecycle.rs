//! Reads this instance's lifecycle state and termination notices from the metadata service. The
//! agent polls them every few seconds.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use mtxfleet_leader::cloud::CloudError;
use mtxfleet_leader::lifecycle::TerminationNotice;
use mtxfleet_wire::UnixMillis;
use serde::Deserialize;
use url::form_urlencoded::Serializer;

use crate::aws::Aws;
use crate::metadata::{Metadata, MetadataError};

/// The instance tag with which an operator protects an instance from being drained.
pub const PROTECTED: &str = "mtxfleet:protected";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InstanceLifecycle {
    /// Whether the Auto Scaling group is terminating the instance. The instance metadata shows this
    /// well before the lifecycle hook starts waiting.
    pub is_terminating: bool,
    /// Whether the instance is in a warm pool or entering one. It should initialize but not serve
    /// clients.
    pub is_warm: bool,
    /// Whether the instance has been put in standby.
    pub is_in_standby: bool,
    /// Whether the instance has only just launched, so that its metadata has no target lifecycle
    /// state yet.
    pub is_new: bool,
    /// Spot interruption notices, rebalance recommendations and maintenance events. Each has a
    /// description and, if known, the time of termination.
    pub notices: Vec<(String, Option<UnixMillis>)>,
    pub is_protected: bool,
    /// The error from the latest poll, if some values could not be refreshed.
    pub failed: Option<MetadataError>,
}

/// The last value received for each metadata path. The outer `Option` is `None` until the path has
/// been read once.
#[derive(Debug, Default)]
pub struct LifecyclePoller {
    target: Option<Option<String>>,
    protected: Option<Option<String>>,
    spot: Option<Option<String>>,
    rebalance: Option<Option<String>>,
    maintenance: Option<Option<String>>,
}

#[derive(Deserialize)]
struct Spot {
    action: String,
    time: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Maintenance {
    code: String,
    #[serde(default)]
    not_before: String,
    #[serde(default)]
    state: String,
}

impl LifecyclePoller {
    /// Polls all paths. A path that fails keeps its previous value and does not affect the others.
    ///
    /// # Errors
    /// Returns a [`MetadataError`] if a request failed and neither the target state nor any notice
    /// is known.
    pub async fn poll(&mut self, metadata: &Metadata) -> Result<InstanceLifecycle, MetadataError> {
        let mut failed = None;
        for (text, path) in [
            (&mut self.target, "autoscaling/target-lifecycle-state"),
            (
                &mut self.protected,
                format!("tags/instance/{PROTECTED}").as_str(),
            ),
            (&mut self.spot, "spot/instance-action"),
            (&mut self.rebalance, "events/recommendations/rebalance"),
            (&mut self.maintenance, "events/maintenance/scheduled"),
        ] {
            match metadata.get(&format!("meta-data/{path}")).await {
                Ok(value) => *text = Some(value),
                Err(error) => failed = failed.or(Some(error)),
            }
        }

        let lifecycle = self.lifecycle();
        match failed {
            Some(error) if self.target.is_none() && lifecycle.notices.is_empty() => Err(error),
            failed => Ok(InstanceLifecycle {
                failed,
                ..lifecycle
            }),
        }
    }

    fn lifecycle(&self) -> InstanceLifecycle {
        let text = |value: &Option<Option<String>>| value.clone().flatten();
        // The metadata has no target lifecycle state just after launch.
        let target = text(&self.target);
        let is_new = target.is_none();
        let target = target.unwrap_or_default();
        let recommended = text(&self.rebalance)
            .map(|_| "AWS expects to reclaim this spot instance soon".to_owned());
        let notices = text(&self.spot)
            .map(|text| spot(&text))
            .into_iter()
            .chain(recommended.map(|why| (why, None)));
        InstanceLifecycle {
            is_terminating: target.trim().trim_start_matches("Warmed:") == "Terminated",
            is_warm: target.trim().starts_with("Warmed:"),
            is_in_standby: target.trim() == "Standby",
            is_new,
            notices: notices
                .chain(
                    text(&self.maintenance)
                        .iter()
                        .flat_map(|text| maintenance(text)),
                )
                .collect(),
            is_protected: text(&self.protected).is_some_and(|value| value.trim() == "true"),
            failed: None,
        }
    }
}

impl InstanceLifecycle {
    /// Reads the lifecycle state once. For repeated polling, use [`LifecyclePoller`].
    ///
    /// # Errors
    /// Returns the errors of [`LifecyclePoller::poll`].
    pub async fn fetch(metadata: &Metadata) -> Result<Self, MetadataError> {
        LifecyclePoller::default().poll(metadata).await
    }

    /// Returns the most urgent termination notice, if any. `ends_by` is the deadline to use if the
    /// Auto Scaling group is terminating the instance and no lifecycle hook delays the termination.
    pub fn termination_notice(&self, ends_by: Option<UnixMillis>) -> Option<TerminationNotice> {
        let by_group = self.is_terminating.then(|| {
            (
                "its Auto Scaling group is terminating it".to_owned(),
                ends_by,
            )
        });
        let all = || by_group.iter().chain(&self.notices);

        // Choose the notice with the earliest deadline.
        let (why, by) = all().min_by_key(|(_, by)| by.map_or(u64::MAX, |by| by.0))?;
        Some(TerminationNotice {
            why: why.clone(),
            by: *by,
            by_group: self.is_terminating,
        })
    }
}

impl Aws {
    /// Asks EC2 whether this instance has the tag [`PROTECTED`]. Use this if the metadata does not
    /// expose tags.
    ///
    /// # Errors
    /// Returns a [`CloudError`] if the request fails.
    pub async fn is_tagged_protected(&self) -> Result<bool, CloudError> {
        let parameters = BTreeMap::from([
            ("Action", "DescribeTags"),
            ("Version", "2016-11-15"),
            ("Filter.1.Name", "resource-id"),
            (
                "Filter.1.Value.1",
                self.settings().machine.instance.as_str(),
            ),
            ("Filter.2.Name", "key"),
            ("Filter.2.Value.1", PROTECTED),
            ("Filter.3.Name", "value"),
            ("Filter.3.Value.1", "true"),
        ]);

        let body = Serializer::new(String::new())
            .extend_pairs(parameters)
            .finish();
        let headers = [("content-type", "application/x-www-form-urlencoded")];
        Ok(self
            .post("ec2:DescribeTags", &headers, body)
            .await?
            .contains("<resourceId>"))
    }
}

/// Parses a spot interruption notice. An unparsable notice still counts, because AWS gives only two
/// minutes of warning.
fn spot(text: &str) -> (String, Option<UnixMillis>) {
    let notice: Option<Spot> = serde_json::from_str(text).ok();
    let by = notice
        .as_ref()
        .and_then(|notice| notice.time.parse::<Timestamp>().ok());
    let action = notice.map_or_else(
        || "is reclaiming".to_owned(),
        |notice| format!("will {}", notice.action),
    );
    (format!("AWS {action} this spot instance"), by.map(wall))
}

fn maintenance(text: &str) -> Vec<(String, Option<UnixMillis>)> {
    let events: Vec<Maintenance> = serde_json::from_str(text).unwrap_or_else(|error| {
        tracing::warn!(%error, text, "cannot parse the maintenance events from the metadata service");
        Vec::new()
    });
    let is_open = |event: &Maintenance| !matches!(event.state.as_str(), "completed" | "canceled");
    let notice = |event: Maintenance| {
        let time = DateTime::strptime("%d %b %Y %H:%M:%S GMT", &event.not_before).ok();
        let time = time
            .and_then(|time| time.to_zoned(TimeZone::UTC).ok())
            .map(|time| wall(time.timestamp()));
        (
            format!(
                "AWS has scheduled maintenance for this instance ({})",
                event.code
            ),
            time,
        )
    };

    events.into_iter().filter(is_open).map(notice).collect()
}

fn wall(time: Timestamp) -> UnixMillis {
    UnixMillis(time.as_millisecond().max(0).cast_unsigned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_are_parsed_and_an_unparsable_spot_notice_counts() {
        let spot_notice = spot(r#"{"action":"terminate","time":"2017-09-18T08:22:00Z"}"#);
        assert_eq!(
            spot_notice,
            (
                "AWS will terminate this spot instance".to_owned(),
                Some(UnixMillis(1_505_722_920_000))
            )
        );
        assert_eq!(
            spot("soon"),
            ("AWS is reclaiming this spot instance".to_owned(), None)
        );

        let listed = r#"[{"NotBefore":"21 Jan 2019 09:00:43 GMT","Code":"system-reboot","Description":"x",
            "EventId":"instance-event-1","NotAfter":"21 Jan 2019 09:17:23 GMT","State":"active"},
            {"NotBefore":"21 Jan 2019 09:00:43 GMT","Code":"instance-stop","State":"canceled"}]"#;
        let reboot = "AWS has scheduled maintenance for this instance (system-reboot)".to_owned();
        assert_eq!(
            maintenance(listed),
            [(reboot, Some(UnixMillis(1_548_061_243_000)))]
        );
        assert_eq!(maintenance("[]"), []);
        assert_eq!(maintenance("none"), []);
    }

    #[test]
    fn earliest_notice_wins_and_group_termination_is_flagged() {
        let notices = vec![
            ("rebalance".to_owned(), None),
            ("spot".to_owned(), Some(UnixMillis(5))),
        ];
        let mut lifecycle = InstanceLifecycle {
            notices,
            ..InstanceLifecycle::default()
        };
        let notice = |why: &str, by, by_group| {
            Some(TerminationNotice {
                why: why.to_owned(),
                by,
                by_group,
            })
        };

        assert_eq!(
            lifecycle.termination_notice(None),
            notice("spot", Some(UnixMillis(5)), false)
        );

        lifecycle.is_terminating = true;
        assert_eq!(
            lifecycle.termination_notice(None),
            notice("spot", Some(UnixMillis(5)), true)
        );

        lifecycle.notices.clear();
        assert_eq!(
            lifecycle.termination_notice(None),
            notice("its Auto Scaling group is terminating it", None, true)
        );
        assert_eq!(InstanceLifecycle::default().termination_notice(None), None);
    }
}
