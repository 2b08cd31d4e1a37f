//! The keys of a policy: one line for each, from which `[ingestion]` and `[distribution]` are read, `mtxfleet simulate --set`
//! takes them, and `--set help` shows them. A new key is a field of [`Policy`] and a line here.

use std::ops::RangeInclusive;
use std::time::Duration;

use mtxfleet_config_reader::section::Section;
use mtxfleet_config_reader::units;
use mtxfleet_leader::engine::{Metric, Policy};

pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) meaning: &'static str,
    field: Field,
}

/// Where a key's value is in a policy, and what it may be in an agent's configuration. A policy that is only simulated may also
/// be one that nobody would run: what [`Policy::errors`] takes.
enum Field {
    Nodes(fn(&mut Policy) -> &mut u32),
    /// 0: no limit.
    MostNodes(fn(&mut Policy) -> &mut Option<u32>),
    Number(fn(&mut Policy) -> &mut f64, RangeInclusive<f64>),
    /// From 0 to 1; 0: it is not looked at.
    Share(fn(&mut Policy) -> &mut Option<f64>),
    /// Up to a day.
    Time(fn(&mut Policy) -> &mut Duration),
    /// What a node carries, where the policy goes by this metric.
    Carries(Metric, RangeInclusive<f64>),
    /// The same in bits per second.
    CarriesBits(Metric),
}

const fn key(name: &'static str, field: Field, meaning: &'static str) -> Key {
    Key { name, meaning, field }
}

#[rustfmt::skip]
pub(crate) static KEYS: [Key; 19] = [
    key("min", Field::Nodes(|p| &mut p.min), "nodes in service, at least"),
    key("max", Field::Nodes(|p| &mut p.max), "nodes in service, at most"),
    key("cameras_per_node", Field::Carries(Metric::Cameras, 1.0..=100_000.0), "cameras that one node carries"),
    key("readers_per_node", Field::Carries(Metric::Readers, 1.0..=1_000_000.0), "viewers and workers that one node carries"),
    key("inbound_per_node", Field::CarriesBits(Metric::Inbound), "bandwidth that one node receives; the figure that asks for the most nodes counts"),
    key("outbound_per_node", Field::CarriesBits(Metric::Outbound), "bandwidth that one node sends; the figure that asks for the most nodes counts"),
    key("headroom", Field::Number(|p| &mut p.headroom, -0.5..=10.0), "share of the load kept free on top of it"),
    key("tolerance", Field::Number(|p| &mut p.tolerance, 0.0..=0.5), "share by which the wanted size must differ before anything is done"),
    key("up_window", Field::Time(|p| &mut p.up_window), "more must be wanted this long before nodes are launched; of cameras 4 s at least, since one that moves counts twice"),
    key("down_window", Field::Time(|p| &mut p.down_window), "less must be wanted all this time before a node is drained"),
    key("assumed_lead", Field::Time(|p| &mut p.lead.assumed), "from a launch to its first reader, until it was measured"),
    key("lag", Field::Time(|p| &mut p.lead.lag), "how old a figure is when it is decided on"),
    key("slope_window", Field::Time(|p| &mut p.lead.window), "time over which the growth is measured; in less than 20 s none is seen"),
    key("shrink_step", Field::Nodes(|p| &mut p.shrink_step), "nodes draining at once, at most"),
    key("grow_step", Field::MostNodes(|p| &mut p.grow_step), "nodes launched by one decision, at most; 0: no limit"),
    key("spare", Field::Number(|p| &mut p.spare, 0.0..=1000.0), "nodes' worth of capacity kept free on top of all; also parts of a node"),
    key("gain", Field::Number(|p| &mut p.lead.gain, 0.0..=10.0), "how much of the growth foreseen within the lead is provided for"),
    key("noise", Field::Number(|p| &mut p.lead.noise, 0.0..=100.0), "standard errors of the slope that count as noise"),
    key("cpu_limit", Field::Share(|p| &mut p.cpu_limit), "mean share of all cores above which the cluster grows by a fifth, and no node goes; 0: CPU is not looked at"),
];

/// Puts what stands in a section into `policy`, which has the defaults; false where an error was noted. `shown_min` is how the
/// documentation calls the default of `min`.
pub(super) fn read(section: &Section<'_>, policy: &mut Policy, shown_min: &str) -> bool {
    KEYS.iter().for_each(|key| key.read(section, policy, shown_min));
    section.are_good(&KEYS.each_ref().map(|key| key.name))
}

impl Key {
    fn read(&self, section: &Section<'_>, policy: &mut Policy, shown_min: &str) {
        let key = section.key(self.name, self.meaning);
        match &self.field {
            Field::Nodes(at) => {
                let key = if self.name == "min" { key.otherwise(shown_min) } else { key };
                *at(policy) = key.integer(u64::from(*at(policy)), 1..=1000) as u32;
            }
            Field::MostNodes(at) => {
                let step = key.integer(at(policy).unwrap_or(0).into(), 0..=1000) as u32;
                *at(policy) = Some(step).filter(|step| *step > 0);
            }
            Field::Number(at, range) => *at(policy) = key.number(*at(policy), range.clone()),
            Field::Share(at) => {
                let share = key.number(at(policy).unwrap_or(0.0), 0.0..=1.0);
                *at(policy) = Some(share).filter(|share| *share > 0.0);
            }
            Field::Time(at) => *at(policy) = key.duration(&units::show_duration(*at(policy)), "0s"..="1d"),
            Field::Carries(metric, range) => {
                if let Some(per_node) = carried(policy, *metric) {
                    *per_node = key.number(*per_node, range.clone());
                }
            }
            Field::CarriesBits(metric) => {
                if let Some(per_node) = carried(policy, *metric) {
                    *per_node = key.bitrate(&show_bits(*per_node)).0 as f64;
                }
            }
        }
    }

    /// Sets it in a policy that is simulated. The policy is as it was when this fails.
    ///
    /// # Errors
    /// Why the text does not do.
    pub(crate) fn set(&self, policy: &mut Policy, text: &str) -> Result<(), String> {
        let elsewhere = || "the other role's policy has it, and this one does not".to_owned();
        match &self.field {
            Field::Nodes(at) => *at(policy) = number(text)?,
            Field::MostNodes(at) => *at(policy) = unless_none(text)?.filter(|step| *step > 0),
            Field::Number(at, _) => *at(policy) = number(text)?,
            Field::Share(at) => *at(policy) = unless_none(text)?.filter(|share| *share != 0.0),
            Field::Time(at) => *at(policy) = units::duration(text)?,
            Field::Carries(metric, _) => *carried(policy, *metric).ok_or_else(elsewhere)? = number(text)?,
            Field::CarriesBits(metric) => {
                let bits = number(text).or_else(|_| units::bitrate(text).map(|rate| rate.0 as f64))?;
                *carried(policy, *metric).ok_or_else(elsewhere)? = bits;
            }
        }
        Ok(())
    }

    /// Its value as it is written; `None` where this policy does not have it.
    pub(crate) fn show(&self, policy: &Policy) -> Option<String> {
        let policy = &mut policy.clone();
        Some(match &self.field {
            Field::Nodes(at) => at(policy).to_string(),
            Field::MostNodes(at) => at(policy).unwrap_or(0).to_string(),
            Field::Number(at, _) => at(policy).to_string(),
            Field::Share(at) => at(policy).unwrap_or(0.0).to_string(),
            Field::Time(at) => units::show_duration(*at(policy)),
            Field::Carries(metric, _) => carried(policy, *metric)?.to_string(),
            Field::CarriesBits(metric) => show_bits(*carried(policy, *metric)?),
        })
    }
}

fn carried(policy: &mut Policy, metric: Metric) -> Option<&mut f64> {
    policy.metrics.iter_mut().find(|rule| rule.metric == metric).map(|rule| &mut rule.per_node)
}

fn show_bits(bits: f64) -> String {
    format!("{}Mbit/s", bits / 1e6)
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("{text:?} is no number that fits"))
}

fn unless_none<T: std::str::FromStr>(text: &str) -> Result<Option<T>, String> {
    if text == "none" { Ok(None) } else { number(text).map(Some) }
}

#[cfg(test)]
mod tests {
    use mtxfleet_leader::{distribution_orchestrator, ingestion_orchestrator};

    use super::*;

    #[test]
    fn every_key_is_read_back_as_it_is_shown() {
        for policy in [distribution_orchestrator::policy(), ingestion_orchestrator::policy()] {
            for key in &KEYS {
                let mut read = policy.clone();
                if let Some(shown) = key.show(&policy) {
                    key.set(&mut read, &shown).unwrap_or_else(|problem| panic!("{}: {problem}", key.name));
                }
                assert_eq!(read, policy, "{}", key.name);
            }
        }
    }
}
