//! The types and macro with which each component declares its Prometheus metrics and supplies
//! samples to `/metrics`.

/// The definition of a metric. Names follow Prometheus conventions: the prefix `mtxfleet_`, base
/// units, and `_total` for counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metric {
    pub name: &'static str,
    pub help: &'static str,
    /// True for a counter, false for a gauge.
    pub is_counter: bool,
}

impl Metric {
    /// Defines a metric whose value can go up and down.
    pub const fn gauge(name: &'static str, help: &'static str) -> Self {
        Self {
            name,
            help,
            is_counter: false,
        }
    }

    /// Defines a metric whose value only increases while the process runs.
    pub const fn counter(name: &'static str, help: &'static str) -> Self {
        Self {
            name,
            help,
            is_counter: true,
        }
    }

    pub const fn sample(&'static self, value: f64) -> Sample {
        Sample {
            metric: self,
            labels: Vec::new(),
            value,
        }
    }

    pub fn labelled(&'static self, labels: &[(&'static str, &str)], value: f64) -> Sample {
        let labels = labels
            .iter()
            .map(|(name, value)| (*name, (*value).to_owned()))
            .collect();
        Sample {
            metric: self,
            labels,
            value,
        }
    }
}

/// Declares metrics as statics, plus a list of them for the reference page. The input is the list's
/// name and one line per metric, such as `METRICS; gauge NAME = "mtxfleet_name", "Description.";`.
#[macro_export]
macro_rules! metrics {
    ($list:ident; $($kind:ident $name:ident = $text:literal, $help:literal;)*) => {
        $(static $name: $crate::metrics::Metric = $crate::metrics::Metric::$kind($text, $help);)*
        /// All metrics that this module declares.
        pub static $list: &[&$crate::metrics::Metric] = &[$(&$name),*];
    };
}

/// One line of `/metrics`.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    pub metric: &'static Metric,
    pub labels: Vec<(&'static str, String)>,
    pub value: f64,
}

/// Returns an adapter's current samples. It must not block.
pub type Collector = Box<dyn Fn() -> Vec<Sample> + Send + Sync>;
