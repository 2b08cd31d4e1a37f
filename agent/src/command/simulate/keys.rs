//! Applies `--set KEY=VALUE` to a simulated policy. It accepts the policy keys of an agent's
//! configuration and a few aliases.

use mtxfleet_config::policy::keys::KEYS;
use mtxfleet_leader::engine::Policy;

use crate::terminal::table::Table;

/// Aliases: role-independent names for keys that differ by role, and former names of keys.
const ALIASES: [(&str, &[&str]); 3] = [
    ("per_node", &["cameras_per_node", "readers_per_node"]),
    (
        "bandwidth_per_node",
        &["inbound_per_node", "outbound_per_node"],
    ),
    ("assumed_lag", &["lag"]),
];

/// Sets the key `name` in a simulated scaling policy to the value `text`.
///
/// # Errors
///
/// Fails with a message that names the key. The policy is then unchanged.
pub(super) fn set(policy: &mut Policy, name: &str, text: &str) -> Result<(), String> {
    if name == "dry_run" {
        policy.dry_run = text
            .parse()
            .map_err(|_| format!("dry_run: expected true or false, found {text:?}"))?;
        return Ok(());
    }

    let itself = [name];
    let names = ALIASES
        .iter()
        .find(|(short, _)| *short == name)
        .map_or(&itself[..], |(_, names)| names);
    let known = KEYS
        .iter()
        .find(|key| names.contains(&key.name) && (names.len() == 1 || key.show(policy).is_some()));
    match known {
        Some(key) => key
            .set(policy, text)
            .map_err(|problem| format!("{name}: {problem}")),
        None => {
            let names: Vec<_> = KEYS.iter().map(|known| known.name).collect();
            Err(format!(
                "{name}: unknown key; the keys are {}",
                names.join(", ")
            ))
        }
    }
}

/// Returns a table of all keys with their values in `policy`.
pub(super) fn help(policy: &Policy) -> Table {
    let mut table = Table::new(&["KEY", "DEFAULT", "MEANING"]);
    for key in &KEYS {
        if let Some(value) = key.show(policy) {
            table.row(vec![key.name.to_owned(), value, key.meaning.to_owned()]);
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use mtxfleet_leader::distribution_orchestrator::policy;
    use mtxfleet_leader::ingestion_orchestrator;

    use super::*;

    #[test]
    fn errors_name_the_invalid_key_or_value() {
        let mut changed = policy();
        assert!(
            set(&mut changed, "headrom", "1")
                .is_err_and(|why| why.contains("headrom") && why.contains("headroom"))
        );
        assert!(set(&mut changed, "up_window", "10").is_err_and(|why| why.contains("no unit")));
        assert!(set(&mut changed, "min", "-1").is_err());
        assert!(
            set(&mut changed, "cameras_per_node", "9")
                .is_err_and(|why| why.contains("change --role"))
        );
        assert_eq!(changed, policy());
        assert_eq!(set(&mut changed, "grow_step", "3"), Ok(()));
        assert_eq!(changed.grow_step, Some(3));
    }

    #[test]
    fn aliases_and_legacy_values_are_accepted() {
        let mut readers = policy();
        let mut cameras = ingestion_orchestrator::policy();
        for changed in [&mut readers, &mut cameras] {
            for (name, text) in [
                ("per_node", "7"),
                ("bandwidth_per_node", "5000000"),
                ("assumed_lag", "9s"),
                ("grow_step", "none"),
                ("cpu_limit", "none"),
                ("dry_run", "true"),
                ("spare", "-0.5"),
            ] {
                assert_eq!(set(changed, name, text), Ok(()), "{name}");
            }

            let carried: Vec<f64> = changed.metrics.iter().map(|rule| rule.per_node).collect();
            assert_eq!((carried, changed.lead.lag.as_secs()), (vec![7.0, 5e6], 9));
            assert_eq!(
                (
                    changed.grow_step,
                    changed.cpu_limit,
                    changed.dry_run,
                    changed.spare
                ),
                (None, None, true, -0.5)
            );
        }
    }
}
