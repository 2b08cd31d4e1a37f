//! Scaling policies: how `[ingestion]` and `[distribution]` say them, and how they would have done (`mtxfleet simulate`).

mod keys;
pub mod simulate;

use std::ops::RangeInclusive;

use mtxfleet_config_reader::section::{self, Section};
use mtxfleet_config_reader::{ConfigErrors, units};
use mtxfleet_leader::engine::{Policy, Schedule};
use mtxfleet_wire::Role;

/// The policy in `[ingestion]` or `[distribution]`; what does not stand there is as in `policy`. At least `least` nodes are to
/// stay in service whoever drains one, as `cluster.min_ROLE` says; `None`: nobody knows how many.
pub fn policy(section: &Section<'_>, role: Role, mut policy: Policy, least: Option<u32>) -> Policy {
    section.about("How this cluster is [sized](simulate.md#the-rule).");
    let least_key = format!("cluster.min_{role}");
    policy.min = least.unwrap_or(policy.min).max(1);
    let has_good_keys = keys::read(section, &mut policy, &format!("`{least_key}`"));
    let tables = section.tables("schedule");
    policy.schedules = tables.iter().filter_map(|table| schedule(table, 1..=1000, 0.0..=1000.0)).collect();
    if !has_good_keys || !tables.iter().all(Section::is_good) {
        return policy;
    }
    let under = |min: u32| least.filter(|least| min < *least);
    if let Some(least) = under(policy.min) {
        let problem =
            format!("{} is below {least_key}, {least}, under which no drain is admitted; raise it", policy.min);
        section.refuse("min", problem);
        return policy;
    }
    for schedule in &policy.schedules {
        if let Some(least) = schedule.min.and_then(under) {
            let problem =
                format!("{:?}: its min is below {least_key}, {least}, under which no drain is admitted", schedule.name);
            section.refuse("schedule", problem);
            return policy;
        }
    }
    for error in policy.errors() {
        // The key that the file has, when two do not fit each other.
        let key = match error.key {
            "min" if !section.has("min") => "max",
            "schedules" => "schedule",
            key => key,
        };
        section.refuse(key, error.problem);
    }
    policy
}

/// `[[ingestion.schedule]]`, `[[distribution.schedule]]`. `nodes` and `spare`: what may be written.
fn schedule(section: &Section<'_>, nodes: RangeInclusive<u64>, spare: RangeInclusive<f64>) -> Option<Schedule> {
    section.about("Other bounds at certain times.");
    let text = |text: &str| Ok(text.to_owned());
    let name = section.key("name", "Named in decisions.").required("match day", text);
    let cron = section
        .key("cron", "When it begins: minute, hour, day of the month, month, day of the week.")
        .required("0 14 * * 6", text);
    let time_zone = section
        .key("time_zone", "Of `cron`, such as `Europe/Berlin`; daylight saving time is followed.")
        .text("UTC", text);
    let lasts =
        section.key("lasts", "It holds for so long from each beginning: 1m to 31d.").required("6h", units::duration);
    // Those that are absent are as the policy has them.
    let min = section
        .key("min", "In the place of the policy's while it holds; of several schedules the most.")
        .optional_integer(nodes.clone());
    let max = section.key("max", "The same.").optional_integer(nodes);
    let spare = section.key("spare", "The same.").optional_number(spare);
    let inhibit_scale_down = section.key("inhibit_scale_down", "Nothing shrinks while it holds.").flag(false);
    let (min, max) = (min.map(|nodes| nodes as u32), max.map(|nodes| nodes as u32));
    Some(Schedule { name: name?, cron: cron?, time_zone, lasts: lasts?, min, max, spare, inhibit_scale_down })
}

/// One role's policy out of an agent's configuration, of which nothing else is looked at; it may have no more than that
/// section. What does not stand there is as in `defaults`.
///
/// # Errors
/// Every error of the section.
fn policy_of(text: &str, file_name: &str, role: Role, defaults: Policy) -> Result<Policy, ConfigErrors> {
    section::read(text, file_name, |root| {
        let cluster = root.table("cluster");
        let min = match role {
            Role::Ingestion => "min_ingestion",
            Role::Distribution => "min_distribution",
        };
        // A section alone says nothing of the cluster; in a whole file the key has its default.
        let least = cluster.is_there().then(|| cluster.key(min, "").integer(defaults.min.into(), 0..=1000));
        let least = least.filter(|_| cluster.is_good());
        let section = root.table(role.as_str());
        cluster.ignore();
        root.ignore();
        if role == Role::Distribution {
            section.leave(&["source", "relay_max_streams"]);
        }
        policy(&section, role, defaults, least.map(|nodes| nodes as u32))
    })
}

/// `[[schedules]]` of a file that has the keys of one policy and no sections, as `mtxfleet simulate` takes it, too.
///
/// # Errors
/// All that cannot be read of them. What they are worth is for [`Policy::errors`] to say.
fn schedules(text: &str, file_name: &str) -> Result<Vec<Schedule>, ConfigErrors> {
    let any = |section: &Section<'_>| schedule(section, 0..=u32::MAX.into(), f64::MIN..=f64::MAX);
    section::read(text, file_name, |root| {
        let tables = root.tables("schedules");
        root.ignore();
        tables.iter().filter_map(any).collect()
    })
}
