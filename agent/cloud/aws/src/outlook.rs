//! What is to become of this machine, as its metadata service says: looked at every few seconds.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use mtxfleet_leader::cloud::CloudError;
use mtxfleet_leader::lifecycle::Farewell;
use mtxfleet_wire::UnixMillis;
use serde::Deserialize;
use url::form_urlencoded::Serializer;

use crate::aws::Aws;
use crate::metadata::{Metadata, MetadataError};

/// Of the instance: an operator wants it kept.
pub const PROTECTED: &str = "mtxfleet:protected";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outlook {
    /// The group ends it. That shows long before the group's hook opens.
    pub is_ending: bool,
    /// It enters a warm pool, or is in one: it is to be ready, and to serve nobody.
    pub is_warm: bool,
    /// Somebody has put it in standby.
    pub is_in_standby: bool,
    /// What its group means it for is not said yet.
    pub is_new: bool,
    /// Spot notice, rebalance recommendation, maintenance: why, and when it is gone, where that is known.
    pub notices: Vec<(String, Option<UnixMillis>)>,
    pub is_protected: bool,
    /// Why a part of it is as it was heard before.
    pub failed: Option<MetadataError>,
}

/// The service's texts on all that, each as it was last heard.
#[derive(Debug, Default)]
pub struct Heard {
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

impl Heard {
    /// Asks for each. One that fails stays as it was, and hides no other.
    ///
    /// # Errors
    /// [`MetadataError`], while it is not known what the group means the machine for, nor of any notice.
    pub async fn ask(&mut self, metadata: &Metadata) -> Result<Outlook, MetadataError> {
        let mut failed = None;
        for (text, path) in [
            (&mut self.target, "autoscaling/target-lifecycle-state"),
            (&mut self.protected, format!("tags/instance/{PROTECTED}").as_str()),
            (&mut self.spot, "spot/instance-action"),
            (&mut self.rebalance, "events/recommendations/rebalance"),
            (&mut self.maintenance, "events/maintenance/scheduled"),
        ] {
            match metadata.get(&format!("meta-data/{path}")).await {
                Ok(heard) => *text = Some(heard),
                Err(error) => failed = failed.or(Some(error)),
            }
        }
        let outlook = self.outlook();
        match failed {
            Some(error) if self.target.is_none() && outlook.notices.is_empty() => Err(error),
            failed => Ok(Outlook { failed, ..outlook }),
        }
    }

    fn outlook(&self) -> Outlook {
        let text = |heard: &Option<Option<String>>| heard.clone().flatten();
        // Absent on an instance that has just been launched.
        let target = text(&self.target);
        let (is_new, target) = (target.is_none(), target.unwrap_or_default());
        let recommended = text(&self.rebalance).map(|_| "AWS expects to take this spot instance back soon".to_owned());
        let notices = text(&self.spot).map(|text| spot(&text)).into_iter().chain(recommended.map(|why| (why, None)));
        Outlook {
            is_ending: target.trim().trim_start_matches("Warmed:") == "Terminated",
            is_warm: target.trim().starts_with("Warmed:"),
            is_in_standby: target.trim() == "Standby",
            is_new,
            notices: notices.chain(text(&self.maintenance).iter().flat_map(|text| maintenance(text))).collect(),
            is_protected: text(&self.protected).is_some_and(|value| value.trim() == "true"),
            failed: None,
        }
    }
}

impl Outlook {
    /// # Errors
    /// As [`Heard::ask`], which whoever asks again needs.
    pub async fn ask(metadata: &Metadata) -> Result<Self, MetadataError> {
        Heard::default().ask(metadata).await
    }

    /// `ends_by`: where the group ends it and no hook would hold it.
    pub fn farewell(&self, ends_by: Option<UnixMillis>) -> Option<Farewell> {
        let by_group = self.is_ending.then(|| ("its group ends it".to_owned(), ends_by));
        let all = || by_group.iter().chain(&self.notices);
        // The reason that leaves the least time.
        let (why, by) = all().min_by_key(|(_, by)| by.map_or(u64::MAX, |by| by.0))?;
        Some(Farewell { why: why.clone(), by: *by, by_group: self.is_ending })
    }
}

impl Aws {
    /// Whether this instance has the tag [`PROTECTED`], for where its metadata shows no tags.
    ///
    /// # Errors
    /// [`CloudError`]
    pub async fn is_tagged_protected(&self) -> Result<bool, CloudError> {
        let asked = BTreeMap::from([
            ("Action", "DescribeTags"),
            ("Version", "2016-11-15"),
            ("Filter.1.Name", "resource-id"),
            ("Filter.1.Value.1", self.settings().machine.instance.as_str()),
            ("Filter.2.Name", "key"),
            ("Filter.2.Value.1", PROTECTED),
            ("Filter.3.Name", "value"),
            ("Filter.3.Value.1", "true"),
        ]);
        let body = Serializer::new(String::new()).extend_pairs(asked).finish();
        let headers = [("content-type", "application/x-www-form-urlencoded")];
        Ok(self.ask("ec2:DescribeTags", &headers, body).await?.contains("<resourceId>"))
    }
}

/// One that cannot be read is a notice all the same: AWS gives it two minutes ahead.
fn spot(text: &str) -> (String, Option<UnixMillis>) {
    let notice: Option<Spot> = serde_json::from_str(text).ok();
    let by = notice.as_ref().and_then(|notice| notice.time.parse::<Timestamp>().ok());
    let action = notice.map_or_else(|| "takes".to_owned(), |notice| format!("is to {}", notice.action));
    (format!("AWS {action} this spot instance"), by.map(wall))
}

fn maintenance(text: &str) -> Vec<(String, Option<UnixMillis>)> {
    let events: Vec<Maintenance> = serde_json::from_str(text).unwrap_or_else(|error| {
        tracing::warn!(%error, text, "the metadata service lists maintenance in an unknown form");
        Vec::new()
    });
    let is_open = |event: &Maintenance| !matches!(event.state.as_str(), "completed" | "canceled");
    let notice = |event: Maintenance| {
        let time = DateTime::strptime("%d %b %Y %H:%M:%S GMT", &event.not_before).ok();
        let time = time.and_then(|time| time.to_zoned(TimeZone::UTC).ok()).map(|time| wall(time.timestamp()));
        (format!("AWS has maintenance of it ahead ({})", event.code), time)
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
    fn notices_are_read_as_aws_writes_them_and_one_in_another_form_still_counts() {
        let spot_notice = spot(r#"{"action":"terminate","time":"2017-09-18T08:22:00Z"}"#);
        assert_eq!(
            spot_notice,
            ("AWS is to terminate this spot instance".to_owned(), Some(UnixMillis(1_505_722_920_000)))
        );
        assert_eq!(spot("soon"), ("AWS takes this spot instance".to_owned(), None));
        let listed = r#"[{"NotBefore":"21 Jan 2019 09:00:43 GMT","Code":"system-reboot","Description":"x",
            "EventId":"instance-event-1","NotAfter":"21 Jan 2019 09:17:23 GMT","State":"active"},
            {"NotBefore":"21 Jan 2019 09:00:43 GMT","Code":"instance-stop","State":"canceled"}]"#;
        let reboot = "AWS has maintenance of it ahead (system-reboot)".to_owned();
        assert_eq!(maintenance(listed), [(reboot, Some(UnixMillis(1_548_061_243_000)))]);
        assert_eq!(maintenance("[]"), []);
        assert_eq!(maintenance("none"), []);
    }

    #[test]
    fn the_notice_that_leaves_least_time_counts_and_only_the_group_waits_for_an_answer() {
        let notices = vec![("rebalance".to_owned(), None), ("spot".to_owned(), Some(UnixMillis(5)))];
        let mut outlook = Outlook { notices, ..Outlook::default() };
        let said = |why: &str, by, by_group| Some(Farewell { why: why.to_owned(), by, by_group });
        assert_eq!(outlook.farewell(None), said("spot", Some(UnixMillis(5)), false));
        outlook.is_ending = true;
        assert_eq!(outlook.farewell(None), said("spot", Some(UnixMillis(5)), true));
        outlook.notices.clear();
        assert_eq!(outlook.farewell(None), said("its group ends it", None, true));
        assert_eq!(Outlook::default().farewell(None), None);
    }
}
