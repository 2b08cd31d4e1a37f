//! Configuration keys that have been renamed. Both names are accepted everywhere.
//!
//! Architecture invariant: text that an agent of an earlier release may read, such as the
//! replicated fleet settings, contains only the former names. Such an agent rejects every key that
//! it does not know.

use std::ops::Range;

use toml::de::{DeTable, DeValue};

#[derive(Debug, Clone, Copy)]
pub struct RenamedKey {
    /// The dotted section name, such as `balancer.haproxy`.
    pub section: &'static str,
    pub name: &'static str,
    pub former: &'static str,
}

const fn key(section: &'static str, name: &'static str, former: &'static str) -> RenamedKey {
    RenamedKey {
        section,
        name,
        former,
    }
}

pub const KEYS: &[RenamedKey] = &[
    key("access", "auth_listen", "doorman"),
    key("balancer.haproxy", "quiet_period", "quiet"),
    key("cameras", "rebalance_delay", "settle"),
    key("cameras", "release_delay", "let_go_after"),
    key("cloud", "max_replacements", "replace_at_most"),
    key("cloud", "poll_interval", "poll_every"),
    key("cloud", "terminate", "end"),
    key("cluster", "require_auth_at_start", "starts_closed"),
    key("cluster", "strict_by_default", "starts_strict"),
    key("distribution.schedule", "duration", "lasts"),
    key("drain", "viewer_disconnect_period", "viewer_cut"),
    key("drain", "warmup_timeout", "warm_patience"),
    key("ingestion.schedule", "duration", "lasts"),
    key("mediamtx", "disk_full_timeout", "disk_patience"),
    key("mediamtx", "overrides", "own_settings"),
    key("mediamtx", "poll_interval", "sample_every"),
    key("registry", "ca_file", "authority"),
    key("resolver", "owner_timeout", "hold"),
    // The policy file of `mtxfleet simulate`.
    key("schedules", "duration", "lasts"),
];

/// Returns the former name of the key `name` in `section`, if it has one.
pub fn former_name(section: &str, name: &str) -> Option<&'static str> {
    KEYS.iter()
        .find(|key| key.section == section && key.name == name)
        .map(|key| key.former)
}

/// Returns the current name of a key that may be written under its former name.
pub fn current_name<'a>(section: &str, written: &'a str) -> &'a str {
    KEYS.iter()
        .find(|key| key.section == section && key.former == written)
        .map_or(written, |key| key.name)
}

/// Rewrites TOML text to use the former key names. Everything else, including comments, stays as it
/// is.
pub fn to_former(text: &str) -> String {
    rename(text, |key| (key.name, key.former))
}

/// Rewrites TOML text to use the current key names.
pub fn to_current(text: &str) -> String {
    rename(text, |key| (key.former, key.name))
}

/// Selects the name to replace and its replacement.
type Direction = fn(&RenamedKey) -> (&'static str, &'static str);

fn rename(text: &str, direction: Direction) -> String {
    // Leave invalid text to the reader, which reports its errors.
    let Ok(document) = DeTable::parse(text) else {
        return text.to_owned();
    };

    let mut edits = Vec::new();
    find(document.get_ref(), "", direction, &mut edits);
    edits.sort_by_key(|(span, _)| std::cmp::Reverse(span.start));
    let mut text = text.to_owned();
    for (span, name) in edits {
        text.replace_range(span, name);
    }
    text
}

fn find(
    table: &DeTable<'_>,
    section: &str,
    direction: Direction,
    edits: &mut Vec<(Range<usize>, &'static str)>,
) {
    for (name, value) in table {
        let written: &str = name.get_ref();
        let mut renames = KEYS
            .iter()
            .filter(|key| key.section == section)
            .map(direction);

        // A table that has both names keeps them, so that the reader reports the conflict.
        if let Some((_, to)) =
            renames.find(|(from, to)| *from == written && !table.contains_key(*to))
        {
            edits.push((name.span(), to));
        }

        let inner: Vec<&DeTable<'_>> = match value.get_ref() {
            DeValue::Table(inner) => vec![inner],
            DeValue::Array(items) => items
                .iter()
                .filter_map(|item| item.get_ref().as_table())
                .collect(),
            _ => continue,
        };
        let path = if section.is_empty() {
            written.to_owned()
        } else {
            format!("{section}.{written}")
        };

        inner
            .into_iter()
            .for_each(|inner| find(inner, &path, direction, edits));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::section::read;

    #[test]
    fn only_keys_of_the_right_section_are_rewritten() {
        let text = |quiet, warmup, duration| {
            format!(
                "balancer.haproxy = {{ {quiet} = \"1s\" }}\n[drain]\n{warmup} = \"2s\" # warmup_timeout\n\
                 [[ingestion.schedule]]\nname = \"duration\"\n{duration} = \"6h\"\n[recording]\nduration = 1\n"
            )
        };
        let current = text("quiet_period", "warmup_timeout", "duration");
        let former = text("quiet", "warm_patience", "lasts");
        assert_eq!(
            [to_former(&current), to_former(&former)],
            [former.as_str(); 2]
        );
        assert_eq!(to_current(&former), current);
    }

    #[test]
    fn either_name_is_read_but_not_both() {
        let timeout = |keys: &str| {
            let text = to_former(&format!("[drain]\n{keys}"));
            let seconds = read(&text, "a.toml", |root| {
                root.table("drain")
                    .key("warmup_timeout", "")
                    .integer(0, 0..=9)
            });
            seconds.map_err(|errors| errors.to_string())
        };
        assert_eq!(
            [timeout("warmup_timeout = 7"), timeout("warm_patience = 7")],
            [Ok(7), Ok(7)]
        );

        let both = timeout("warmup_timeout = 7\nwarm_patience = 8").expect_err("a conflict");
        assert!(
            both.starts_with(
                "a.toml:3: drain.warm_patience: this key is the former name of warmup_timeout"
            ),
            "{both}"
        );

        let invalid = timeout("warm_patience = 10").expect_err("out of range");
        assert!(
            invalid.starts_with("a.toml:2: drain.warm_patience: 10 is not valid"),
            "{invalid}"
        );
    }
}
