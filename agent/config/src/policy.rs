//! Reads scaling policies from the `[ingestion]` and `[distribution]` sections.

pub mod keys;

use std::ops::RangeInclusive;

use mtxfleet_config_reader::section::{self, Section};
use mtxfleet_config_reader::{ConfigErrors, units};
use mtxfleet_leader::engine::{Policy, Schedule};
use mtxfleet_wire::Role;

/// Reads the policy in `[ingestion]` or `[distribution]`, with `policy` supplying the defaults.
/// `cluster_min` is the value of `cluster.min_ROLE`, or `None` if it is unknown.
pub fn policy(
    section: &Section<'_>,
    role: Role,
    mut policy: Policy,
    cluster_min: Option<u32>,
) -> Policy {
    section.about("The [scaling policy](simulate.md#the-scaling-formula) of this role.");
    let cluster_min_key = format!("cluster.min_{role}");
    policy.min = cluster_min.unwrap_or(policy.min).max(1);
    let has_good_keys = keys::read(section, &mut policy, &format!("`{cluster_min_key}`"));
    let tables = section.tables("schedule");
    policy.schedules = tables
        .iter()
        .filter_map(|table| schedule(table, 1..=1000, 0.0..=1000.0))
        .collect();

    if !has_good_keys || !tables.iter().all(Section::is_valid) {
        return policy;
    }
    let under = |min: u32| cluster_min.filter(|cluster_min| min < *cluster_min);
    if let Some(cluster_min) = under(policy.min) {
        let problem = format!(
            "{min} is below {cluster_min_key} ({cluster_min}), the number of nodes that must \
             stay in service; raise min to at least that number",
            min = policy.min
        );
        section.refuse("min", problem);
        return policy;
    }

    for schedule in &policy.schedules {
        if let Some(cluster_min) = schedule.min.and_then(under) {
            let problem = format!(
                "the min of schedule {name:?} is below {cluster_min_key} ({cluster_min}), the \
                 number of nodes that must stay in service; raise the schedule's min to at least \
                 that number",
                name = schedule.name
            );
            section.refuse("schedule", problem);
            return policy;
        }
    }

    for error in policy.errors() {
        // If two keys conflict, report the error on the one that the file sets.
        let key = match error.key {
            "min" if !section.has("min") => "max",
            "schedules" => "schedule",
            key => key,
        };
        section.refuse(key, error.problem);
    }
    policy
}

/// Reads one `[[ingestion.schedule]]` or `[[distribution.schedule]]` table. `nodes` and `spare` are
/// the allowed ranges.
fn schedule(
    section: &Section<'_>,
    nodes: RangeInclusive<u64>,
    spare: RangeInclusive<f64>,
) -> Option<Schedule> {
    section.about("Overrides the policy's limits at scheduled times.");
    let text = |text: &str| Ok(text.to_owned());
    let name = section
        .key(
            "name",
            "Name of the schedule, as shown by `mtxfleet decisions`.",
        )
        .required("match day", text);
    let cron = section
        .key(
            "cron",
            "Start times as a cron expression: minute, hour, day of month, month, day of week.",
        )
        .required("0 14 * * 6", text);
    let time_zone = section
        .key(
            "time_zone",
            "Time zone of `cron`, such as `Europe/Berlin`. Daylight saving time is taken into \
             account.",
        )
        .text("UTC", text);

    let lasts = section
        .key(
            "duration",
            "How long the schedule stays active after each start, from 1m to 31d.",
        )
        .required("6h", units::duration);

    // Unset keys keep the policy's values.
    let min = section
        .key(
            "min",
            "Minimum number of nodes while the schedule is active, in place of the policy's \
             `min`. If schedules overlap, the highest value applies.",
        )
        .optional_integer(nodes.clone());
    let max = section
        .key(
            "max",
            "Maximum number of nodes while the schedule is active, in place of the policy's \
        `max`. If schedules overlap, the highest value applies.",
        )
        .optional_integer(nodes);

    let spare = section
        .key(
            "spare",
            "Spare capacity, in nodes, while the schedule is active, in place of the policy's \
             `spare`. If schedules overlap, the highest value applies.",
        )
        .optional_number(spare);
    let inhibit_scale_down = section
        .key(
            "inhibit_scale_down",
            "Do not remove nodes while the schedule is active.",
        )
        .flag(false);
    let min = min.map(|nodes| nodes as u32);
    let max = max.map(|nodes| nodes as u32);

    Some(Schedule {
        name: name?,
        cron: cron?,
        time_zone,
        lasts: lasts?,
        min,
        max,
        spare,
        inhibit_scale_down,
    })
}

/// Reads one role's policy from an agent's configuration and ignores the rest. The file may consist
/// of that section alone. Unset keys come from `defaults`.
///
/// # Errors
/// Fails with every error in the section.
pub fn policy_of(
    text: &str,
    file_name: &str,
    role: Role,
    defaults: Policy,
) -> Result<Policy, ConfigErrors> {
    section::read(text, file_name, |root| {
        let cluster = root.table("cluster");
        let min = match role {
            Role::Ingestion => "min_ingestion",
            Role::Distribution => "min_distribution",
        };

        // Without a `[cluster]` section the minimum is unknown. With one, the key's default
        // applies.
        let cluster_min = cluster
            .is_present()
            .then(|| cluster.key(min, "").integer(defaults.min.into(), 0..=1000));
        let cluster_min = cluster_min.filter(|_| cluster.is_valid());
        let section = root.table(role.as_str());
        cluster.ignore();
        root.ignore();
        if role == Role::Distribution {
            section.allow_keys(&["source", "relay_max_streams"]);
        }

        policy(
            &section,
            role,
            defaults,
            cluster_min.map(|nodes| nodes as u32),
        )
    })
}

/// Reads `[[schedules]]` from a flat policy file without sections, which `mtxfleet simulate` also
/// accepts.
///
/// # Errors
/// Fails with every parse error. [`Policy::errors`] validates the values later.
pub fn schedules(text: &str, file_name: &str) -> Result<Vec<Schedule>, ConfigErrors> {
    let any = |section: &Section<'_>| schedule(section, 0..=u32::MAX.into(), f64::MIN..=f64::MAX);
    section::read(text, file_name, |root| {
        let tables = root.tables("schedules");
        root.ignore();
        tables.iter().filter_map(any).collect()
    })
}
