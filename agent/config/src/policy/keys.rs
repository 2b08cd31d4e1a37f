//! The table of scaling policy keys. It drives the parsing of `[ingestion]` and `[distribution]`,
//! `mtxfleet simulate --set`, and `--set help`. To add a key, add a field to [`Policy`] and a line
//! here.

use std::ops::RangeInclusive;
use std::time::Duration;

use mtxfleet_config_reader::section::Section;
use mtxfleet_config_reader::units;
use mtxfleet_leader::engine::{Metric, Policy};

#[derive(Debug)]
pub struct Key {
    pub name: &'static str,
    pub meaning: &'static str,
    field: Field,
}

/// Where a key's value is stored in a `Policy`, and the range that an agent's configuration allows
/// for it. A simulated policy may use any value that [`Policy::errors`] accepts.
#[derive(Debug)]
enum Field {
    Nodes(fn(&mut Policy) -> &mut u32),
    /// A node count, where 0 means no limit.
    NodeLimit(fn(&mut Policy) -> &mut Option<u32>),
    Number(fn(&mut Policy) -> &mut f64, RangeInclusive<f64>),
    /// A fraction from 0 to 1, where 0 disables the rule.
    Share(fn(&mut Policy) -> &mut Option<f64>),
    /// A duration of up to one day.
    Time(fn(&mut Policy) -> &mut Duration),
    /// The capacity of one node, if the policy uses this metric.
    Capacity(Metric, RangeInclusive<f64>),
    /// The capacity of one node in bits per second, if the policy uses this metric.
    BitrateCapacity(Metric),
}

const fn key(name: &'static str, field: Field, meaning: &'static str) -> Key {
    Key {
        name,
        meaning,
        field,
    }
}

#[rustfmt::skip]
pub static KEYS: [Key; 19] = [
    key("min", Field::Nodes(|p| &mut p.min), "Minimum number of nodes in service."),
    key("max", Field::Nodes(|p| &mut p.max), "Maximum number of nodes in service."),
    key("cameras_per_node", Field::Capacity(Metric::Cameras, 1.0..=100_000.0), "Number of cameras that one node can handle."),
    key("readers_per_node", Field::Capacity(Metric::Readers, 1.0..=1_000_000.0), "Number of viewers and AI workers \
        that one node can handle."),
    key("inbound_per_node", Field::BitrateCapacity(Metric::Inbound), "Bandwidth that one node can receive. Autoscaling computes the required number of nodes \
         from both bandwidth and the number of clients, and uses the higher result."),
    key("outbound_per_node", Field::BitrateCapacity(Metric::Outbound), "Bandwidth that one node can send. Autoscaling computes the required number of nodes \
         from both bandwidth and the number of clients, and uses the higher result."),
    key("headroom", Field::Number(|p| &mut p.headroom, -0.5..=10.0), "Extra capacity to keep free, as a fraction of the load."),
    key("tolerance", Field::Number(|p| &mut p.tolerance, 0.0..=0.5), "The orchestrator acts only if the required number of nodes differs from the current \
         number by more than this fraction."),
    key("up_window", Field::Time(|p| &mut p.up_window), "How long the load must stay high before the orchestrator launches nodes. For ingestion \
         nodes the minimum is 4 s, because a camera that is moving between two nodes is briefly \
         counted on both."),
    key("down_window", Field::Time(|p| &mut p.down_window), "How long the load must stay low before the orchestrator drains a node."),
    key("assumed_lead", Field::Time(|p| &mut p.lead.assumed), "How long a new node takes from its launch until it serves clients. The orchestrator \
         uses this estimate until it has measured the real time."),
    key("lag", Field::Time(|p| &mut p.lead.lag), "Typical age of the load measurements. The orchestrator adds this time to a node's \
         startup time when it forecasts the load, so a larger value makes it scale out earlier."),
    key("slope_window", Field::Time(|p| &mut p.lead.window), "Period over which the orchestrator measures how fast the load is growing. It must be \
         at least 20 s for growth to be detected."),
    key("shrink_step", Field::Nodes(|p| &mut p.shrink_step), "Maximum number of nodes that drain concurrently."),
    key("grow_step", Field::NodeLimit(|p| &mut p.grow_step), "Maximum number of nodes that one decision launches. 0 means no limit."),
    key("spare", Field::Number(|p| &mut p.spare, 0.0..=1000.0), "Additional capacity to keep free, in nodes. Fractions are allowed."),
    key("gain", Field::Number(|p| &mut p.lead.gain, 0.0..=10.0), "How strongly autoscaling anticipates a rising load. The load growth that is expected \
         while a new node starts is multiplied by this factor."),
    key("noise", Field::Number(|p| &mut p.lead.noise, 0.0..=100.0), "Threshold for telling real load growth from random fluctuation. Autoscaling treats the \
         measured growth as noise if it is smaller than its standard error multiplied by this \
         value."),
    key("cpu_limit", Field::Share(|p| &mut p.cpu_limit), "If the nodes' mean CPU usage exceeds this fraction, the orchestrator adds 20% more \
         nodes and drains none. Set it to 0 to ignore CPU usage."),
];

/// Reads the section into `policy`, which holds the defaults. Returns false if there was an error.
/// `shown_min` is the default of `min` as the documentation shows it.
pub fn read(section: &Section<'_>, policy: &mut Policy, shown_min: &str) -> bool {
    KEYS.iter()
        .for_each(|key| key.read(section, policy, shown_min));
    section.are_valid(&KEYS.each_ref().map(|key| key.name))
}

impl Key {
    fn read(&self, section: &Section<'_>, policy: &mut Policy, shown_min: &str) {
        let key = section.key(self.name, self.meaning);
        match &self.field {
            Field::Nodes(at) => {
                let key = if self.name == "min" {
                    key.otherwise(shown_min)
                } else {
                    key
                };
                *at(policy) = key.integer(u64::from(*at(policy)), 1..=1000) as u32;
            }
            Field::NodeLimit(at) => {
                let step = key.integer(at(policy).unwrap_or(0).into(), 0..=1000) as u32;
                *at(policy) = Some(step).filter(|step| *step > 0);
            }
            Field::Number(at, range) => *at(policy) = key.number(*at(policy), range.clone()),
            Field::Share(at) => {
                let share = key.number(at(policy).unwrap_or(0.0), 0.0..=1.0);
                *at(policy) = Some(share).filter(|share| *share > 0.0);
            }
            Field::Time(at) => {
                *at(policy) = key.duration(&units::show_duration(*at(policy)), "0s"..="1d")
            }
            Field::Capacity(metric, range) => {
                if let Some(per_node) = capacity_mut(policy, *metric) {
                    *per_node = key.number(*per_node, range.clone());
                }
            }
            Field::BitrateCapacity(metric) => {
                if let Some(per_node) = capacity_mut(policy, *metric) {
                    *per_node = key.bitrate(&show_bits(*per_node)).0 as f64;
                }
            }
        }
    }

    /// Sets this key in a simulated policy.
    ///
    /// # Errors
    /// Fails if the value is invalid. The policy is then unchanged.
    pub fn set(&self, policy: &mut Policy, text: &str) -> Result<(), String> {
        let wrong_role = || {
            "this key does not apply to the simulated node role; change --role or remove the key"
                .to_owned()
        };
        match &self.field {
            Field::Nodes(at) => *at(policy) = number(text)?,
            Field::NodeLimit(at) => *at(policy) = unless_none(text)?.filter(|step| *step > 0),
            Field::Number(at, _) => *at(policy) = number(text)?,
            Field::Share(at) => *at(policy) = unless_none(text)?.filter(|share| *share != 0.0),
            Field::Time(at) => *at(policy) = units::duration(text)?,
            Field::Capacity(metric, _) => {
                *capacity_mut(policy, *metric).ok_or_else(wrong_role)? = number(text)?
            }
            Field::BitrateCapacity(metric) => {
                let bits =
                    number(text).or_else(|_| units::bitrate(text).map(|rate| rate.0 as f64))?;
                *capacity_mut(policy, *metric).ok_or_else(wrong_role)? = bits;
            }
        }

        Ok(())
    }

    /// Formats this key's value, or returns `None` if the policy does not have the key.
    pub fn show(&self, policy: &Policy) -> Option<String> {
        let policy = &mut policy.clone();
        Some(match &self.field {
            Field::Nodes(at) => at(policy).to_string(),
            Field::NodeLimit(at) => at(policy).unwrap_or(0).to_string(),
            Field::Number(at, _) => at(policy).to_string(),
            Field::Share(at) => at(policy).unwrap_or(0.0).to_string(),
            Field::Time(at) => units::show_duration(*at(policy)),
            Field::Capacity(metric, _) => capacity_mut(policy, *metric)?.to_string(),
            Field::BitrateCapacity(metric) => show_bits(*capacity_mut(policy, *metric)?),
        })
    }
}

fn capacity_mut(policy: &mut Policy, metric: Metric) -> Option<&mut f64> {
    policy
        .metrics
        .iter_mut()
        .find(|rule| rule.metric == metric)
        .map(|rule| &mut rule.per_node)
}

fn show_bits(bits: f64) -> String {
    format!("{}Mbit/s", bits / 1e6)
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse()
        .map_err(|_| format!("{text:?} is not a valid number for this key"))
}

fn unless_none<T: std::str::FromStr>(text: &str) -> Result<Option<T>, String> {
    if text == "none" {
        Ok(None)
    } else {
        number(text).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_leader::{distribution_orchestrator, ingestion_orchestrator};

    use super::*;

    #[test]
    fn every_key_round_trips() {
        for policy in [
            distribution_orchestrator::policy(),
            ingestion_orchestrator::policy(),
        ] {
            for key in &KEYS {
                let mut read = policy.clone();
                if let Some(shown) = key.show(&policy) {
                    key.set(&mut read, &shown)
                        .unwrap_or_else(|problem| panic!("{}: {problem}", key.name));
                }
                assert_eq!(read, policy, "{}", key.name);
            }
        }
    }
}
