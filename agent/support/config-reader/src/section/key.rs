//! Reads one key of a section. Each method parses a value type, checks its range, and adds the key
//! to the reference.
//!
//! On an error, a method returns the same as for an unset key: the default or `None`. A list omits
//! its invalid items. Use [`Section::are_valid`] to tell such a fallback from a real value.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use mtxfleet_wire::Bitrate;
use toml::Spanned;
use toml::de::DeValue;

use super::{Section, describe, kind, plain};
use crate::reference::{KeyEntry, Unset};
use crate::{renamed, units};

#[derive(Debug, Clone, Copy)]
#[must_use = "call a method that reads this key"]
pub struct Key<'s, 'a> {
    pub(super) section: &'s Section<'a>,
    pub(super) name: &'static str,
    meaning: &'s str,
    /// A description of the default, if it is not a fixed value.
    otherwise: Option<&'s str>,
}

impl<'s, 'a> Key<'s, 'a> {
    pub(super) const fn new(
        section: &'s Section<'a>,
        name: &'static str,
        meaning: &'s str,
    ) -> Self {
        Self {
            section,
            name,
            meaning,
            otherwise: None,
        }
    }

    /// Describes a default that depends on the machine or on other keys.
    pub const fn otherwise(self, description: &'s str) -> Self {
        Self {
            otherwise: Some(description),
            ..self
        }
    }

    /// Reads a string and parses it with `parse`. The default must be valid.
    pub fn text<T>(self, default: &str, parse: impl Fn(&str) -> Result<T, String>) -> T {
        self.document(Unset::Default, || (format!("{default:?}"), String::new()));
        self.text_or(default, parse)
    }

    /// Reads a required string. The error for a missing key shows `example`.
    pub fn required<T>(
        self,
        example: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Option<T> {
        self.document(Unset::Required, || such_as(format!("{example:?}")));
        let value = self.parsed(None, example, parse);
        if !self.section.has(self.name) {
            self.section.absent_key(
                self.name,
                &format!(
                    "is missing; set it, for example {key} = {example:?}",
                    key = self.name
                ),
            );
        }
        value
    }

    pub fn optional<T>(
        self,
        example: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Option<T> {
        self.document(Unset::Nothing, || such_as(format!("{example:?}")));
        self.parsed(None, example, parse)
    }

    /// Reads one of a fixed set of strings. The first choice is the default.
    pub fn choice<T: Copy>(self, choices: &[(&str, T)]) -> T {
        self.document(Unset::Default, || one_of(choices));
        self.text_or(choices[0].0, |text| find(text, choices))
    }

    pub fn optional_choice<T: Copy>(self, choices: &[(&str, T)]) -> Option<T> {
        self.document(Unset::Nothing, || one_of(choices));
        self.optional(choices[0].0, |text| find(text, choices))
    }

    pub fn required_choice<T: Copy>(self, choices: &[(&str, T)]) -> Option<T> {
        self.document(Unset::Required, || one_of(choices));
        self.required(choices[0].0, |text| find(text, choices))
    }

    pub fn duration(self, default: &str, range: RangeInclusive<&str>) -> Duration {
        self.document(Unset::Default, || {
            (
                format!("{default:?}"),
                format!("{} to {}", range.start(), range.end()),
            )
        });
        self.text_or(default, |text| duration_within(text, &range))
    }

    pub fn optional_duration(self, example: &str, range: RangeInclusive<&str>) -> Option<Duration> {
        self.document(Unset::Nothing, || {
            (
                format!("{example:?}"),
                format!("{} to {}", range.start(), range.end()),
            )
        });
        self.parsed(None, example, |text| duration_within(text, &range))
    }

    pub fn bitrate(self, default: &str) -> Bitrate {
        self.text(default, |text| {
            units::bitrate(text).and_then(|rate| {
                if rate.0 > 0 {
                    Ok(rate)
                } else {
                    Err("must be greater than 0".to_owned())
                }
            })
        })
    }

    pub fn flag(self, default: bool) -> bool {
        self.document(Unset::Default, || {
            (default.to_string(), "`true`, `false`".to_owned())
        });
        self.boolean(Some(&default.to_string())).unwrap_or(default)
    }

    pub fn optional_flag(self) -> Option<bool> {
        self.document(Unset::Nothing, || {
            ("true".to_owned(), "`true`, `false`".to_owned())
        });
        self.boolean(None)
    }

    pub fn integer(self, default: u64, range: RangeInclusive<u64>) -> u64 {
        self.document(Unset::Default, || {
            (
                default.to_string(),
                format!("{} to {}", range.start(), range.end()),
            )
        });
        self.read_integer(Some(&default.to_string()), range)
            .unwrap_or(default)
    }

    pub fn optional_integer(self, range: RangeInclusive<u64>) -> Option<u64> {
        self.document(Unset::Nothing, || {
            (
                range.start().to_string(),
                format!("{} to {}", range.start(), range.end()),
            )
        });
        self.read_integer(None, range)
    }

    pub fn number(self, default: f64, range: RangeInclusive<f64>) -> f64 {
        self.document(Unset::Default, || {
            (
                default.to_string(),
                format!("{} to {}", range.start(), range.end()),
            )
        });
        self.any_number(Some(&default.to_string()), range)
            .unwrap_or(default)
    }

    pub fn optional_number(self, range: RangeInclusive<f64>) -> Option<f64> {
        self.document(Unset::Nothing, || {
            (
                range.start().to_string(),
                format!("{} to {}", range.start(), range.end()),
            )
        });
        self.any_number(None, range)
    }

    /// Reads a list of strings, which is empty if the key is unset. Each invalid item gets its own
    /// error.
    pub fn list<T>(self, example: &[&str], parse: impl Fn(&str) -> Result<T, String>) -> Vec<T> {
        self.document(Unset::Nothing, || such_as(format!("{example:?}")));
        let Some(value) = self.value(Some("[]")) else {
            return Vec::new();
        };
        let DeValue::Array(items) = value.get_ref() else {
            let problem = format!(
                "the value is {found}; expected a list such as [\"a\", \"b\"]",
                found = kind(value.get_ref())
            );
            return self.wrong(value, problem).unwrap_or_default();
        };

        let item = |item: &Spanned<DeValue<'_>>| match item.get_ref() {
            DeValue::String(text) => self.accept(item.span(), parse(text)),
            other => self.wrong(
                item,
                format!(
                    "the list contains {found}; expected quoted strings",
                    found = kind(other)
                ),
            ),
        };
        items.iter().filter_map(item).collect()
    }

    /// Adds the key to the reference, unless it is already there. `shown` returns the default or
    /// example in TOML syntax, and a description of the allowed values.
    fn document(&self, unset: Unset, shown: impl FnOnce() -> (String, String)) {
        self.section.entry(|section| {
            if section.keys.iter().all(|key| key.name != self.name) {
                let (example, values) = shown();
                let unset = self
                    .otherwise
                    .map_or(unset, |description| Unset::Depends(description.to_owned()));
                let former = renamed::former_name(&section.path, self.name);
                let former = former
                    .map(|former| format!(" Former name: `{former}`."))
                    .unwrap_or_default();
                section.keys.push(KeyEntry {
                    name: self.name,
                    meaning: format!("{}{former}", self.meaning),
                    unset,
                    example,
                    values,
                });
            }
        });
    }

    /// Returns the key's value and records it for comparison. An explicit `default` compares equal
    /// to an unset key.
    fn value(&self, default: Option<&str>) -> Option<&'a Spanned<DeValue<'a>>> {
        self.section.known.borrow_mut().push(self.name);
        let value = self.section.written(self.name);
        let written = value.map(|value| plain(value.get_ref()));

        // A NUL character marks an unset key, because no real value contains one.
        self.section.note(
            self.name,
            written
                .as_deref()
                .or(self.otherwise)
                .or(default)
                .unwrap_or("\0"),
        );
        value
    }

    fn text_or<T>(&self, default: &str, parse: impl Fn(&str) -> Result<T, String>) -> T {
        let written = self.parsed(Some(default), default, &parse);
        written.unwrap_or_else(|| parse(default).expect("a default in the source is valid"))
    }

    fn parsed<T>(
        &self,
        default: Option<&str>,
        example: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Option<T> {
        let value = self.value(default)?;
        match value.get_ref() {
            DeValue::String(text) => self.accept(value.span(), parse(text)),
            // Do not quote the value, because it may be a password.
            other => self.wrong(
                value,
                format!(
                    "the value is {found}; expected a quoted string, for example {example:?}",
                    found = kind(other)
                ),
            ),
        }
    }

    fn boolean(&self, default: Option<&str>) -> Option<bool> {
        let value = self.value(default)?;
        match value.get_ref() {
            DeValue::Boolean(flag) => Some(*flag),
            other => self.wrong(
                value,
                format!(
                    "the value is {found}; expected true or false, without quotes",
                    found = kind(other)
                ),
            ),
        }
    }

    fn read_integer(&self, default: Option<&str>, range: RangeInclusive<u64>) -> Option<u64> {
        self.within(default, "a whole number", range, |value| {
            let number = value.as_integer()?;
            u64::try_from(i128::from_str_radix(number.as_str(), number.radix()).ok()?).ok()
        })
    }

    fn any_number(&self, default: Option<&str>, range: RangeInclusive<f64>) -> Option<f64> {
        self.within(default, "a number", range, |value| match value {
            DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
                .ok()
                .map(|n| n as f64),
            DeValue::Float(number) => number.as_str().parse().ok(),
            _ => None,
        })
    }

    fn within<T: PartialOrd + std::fmt::Display>(
        &self,
        default: Option<&str>,
        what: &str,
        range: RangeInclusive<T>,
        read: impl Fn(&DeValue<'_>) -> Option<T>,
    ) -> Option<T> {
        let value = self.value(default)?;
        if let Some(number) = read(value.get_ref()).filter(|number| range.contains(number)) {
            return Some(number);
        }

        let written = describe(value.get_ref());
        let min = range.start();
        let max = range.end();
        self.wrong(
            value,
            format!("{written} is not valid; expected {what} from {min} to {max}, without quotes"),
        )
    }

    fn accept<T>(&self, span: Range<usize>, parsed: Result<T, String>) -> Option<T> {
        parsed
            .map_err(|problem| self.section.record_error(self.name, Some(span), problem))
            .ok()
    }

    fn wrong<T>(&self, value: &Spanned<DeValue<'_>>, problem: String) -> Option<T> {
        self.accept(value.span(), Err(problem))
    }
}

fn duration_within(text: &str, range: &RangeInclusive<&str>) -> Result<Duration, String> {
    let [min, max] = [range.start(), range.end()]
        .map(|bound| units::duration(bound).expect("a range in the source is valid"));
    let value = units::duration(text)?;
    if (min..=max).contains(&value) {
        return Ok(value);
    }

    let (low, high) = (units::show_duration(min), units::show_duration(max));
    Err(format!("{text:?} is out of range; use {low} to {high}"))
}

fn such_as(example: String) -> (String, String) {
    let values = format!("such as `{example}`");
    (example, values)
}

fn one_of<T>(choices: &[(&str, T)]) -> (String, String) {
    let description: Vec<String> = choices
        .iter()
        .map(|(choice, _)| format!("`{choice:?}`"))
        .collect();
    (format!("{:?}", choices[0].0), description.join(", "))
}

fn find<T: Copy>(text: &str, choices: &[(&str, T)]) -> Result<T, String> {
    let names: Vec<String> = choices
        .iter()
        .map(|(name, _)| format!("{name:?}"))
        .collect();
    let found = choices
        .iter()
        .find(|(name, _)| *name == text)
        .map(|(_, value)| *value);
    found.ok_or_else(|| format!("{text:?} is not valid; use {}", names.join(" or ")))
}
