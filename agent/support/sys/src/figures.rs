//! Figures, as each part gives its own to `/metrics`.

/// A metric by name. Names follow Prometheus's conventions: `mtxfleet_`, base units, `_total` for counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metric {
    pub name: &'static str,
    pub help: &'static str,
    /// It only grows.
    pub counts: bool,
}

impl Metric {
    /// A figure that goes up and down.
    pub const fn gauge(name: &'static str, help: &'static str) -> Self {
        Self { name, help, counts: false }
    }

    /// A figure that only grows while the process lives.
    pub const fn counter(name: &'static str, help: &'static str) -> Self {
        Self { name, help, counts: true }
    }

    pub const fn sample(&'static self, value: f64) -> Sample {
        Sample { metric: self, labels: Vec::new(), value }
    }

    pub fn labelled(&'static self, labels: &[(&'static str, &str)], value: f64) -> Sample {
        let labels = labels.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        Sample { metric: self, labels, value }
    }
}

/// Declares figures, and a list of them for the reference: `figures! { FIGURES; gauge NAME = "mtxfleet_name", "What it says."; }`.
#[macro_export]
macro_rules! figures {
    ($list:ident; $($kind:ident $name:ident = $text:literal, $help:literal;)*) => {
        $(static $name: $crate::figures::Metric = $crate::figures::Metric::$kind($text, $help);)*
        /// All of these.
        pub static $list: &[&$crate::figures::Metric] = &[$(&$name),*];
    };
}

/// One line of `/metrics`.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    pub metric: &'static Metric,
    pub labels: Vec<(&'static str, String)>,
    pub value: f64,
}

/// Gives an edge's figures when asked. Must not wait.
pub type Collector = Box<dyn Fn() -> Vec<Sample> + Send + Sync>;
