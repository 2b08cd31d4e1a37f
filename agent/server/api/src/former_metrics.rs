//! Exports renamed metrics under their former names too, so that existing dashboards and alerts
//! keep working.

use mtxfleet_sys::metrics::{Metric, Sample};

struct Renamed {
    name: &'static str,
    former: Metric,
    /// The current and the former name of a label that was renamed with the metric.
    label: Option<(&'static str, &'static str)>,
}

static RENAMED: [Renamed; 7] = [
    Renamed {
        name: "mtxfleet_node_health_check_failing",
        former: Metric::gauge(
            "mtxfleet_node_ill",
            "The former name of `mtxfleet_node_health_check_failing`. Its label `check` is \
             named `ill` here.",
        ),
        label: Some(("check", "ill")),
    },
    Renamed {
        name: "mtxfleet_node_needs_replacement",
        former: Metric::gauge(
            "mtxfleet_node_hopeless",
            "The former name of `mtxfleet_node_needs_replacement`.",
        ),
        label: None,
    },
    Renamed {
        name: "mtxfleet_auth_requests_total",
        former: Metric::counter(
            "mtxfleet_access_answers_total",
            "The former name of `mtxfleet_auth_requests_total`.",
        ),
        label: None,
    },
    Renamed {
        name: "mtxfleet_auth_server_failures_total",
        former: Metric::counter(
            "mtxfleet_access_unanswered_total",
            "The former name of `mtxfleet_auth_server_failures_total`.",
        ),
        label: None,
    },
    Renamed {
        name: "mtxfleet_http_auth_requests_total",
        former: Metric::counter(
            "mtxfleet_http_logins_total",
            "The former name of `mtxfleet_http_auth_requests_total`. Its label `scope` is named \
             `door` here.",
        ),
        label: Some(("scope", "door")),
    },
    Renamed {
        name: "mtxfleet_gossip_indirect_probes_total",
        former: Metric::counter(
            "mtxfleet_gossip_doubts_total",
            "The former name of `mtxfleet_gossip_indirect_probes_total`.",
        ),
        label: None,
    },
    Renamed {
        name: "mtxfleet_resolver_pending_requests",
        former: Metric::gauge(
            "mtxfleet_resolver_held_questions",
            "The former name of `mtxfleet_resolver_pending_requests`.",
        ),
        label: None,
    },
];

pub(super) fn definitions() -> impl Iterator<Item = &'static Metric> {
    RENAMED.iter().map(|renamed| &renamed.former)
}

/// Returns a copy of the sample under its metric's former name, if the metric has one.
pub(super) fn copy(sample: &Sample) -> Option<Sample> {
    let renamed = RENAMED
        .iter()
        .find(|renamed| renamed.name == sample.metric.name)?;
    let mut copy = Sample {
        metric: &renamed.former,
        ..sample.clone()
    };
    if let Some((current, former)) = renamed.label {
        copy.labels
            .iter_mut()
            .filter(|(label, _)| *label == current)
            .for_each(|(label, _)| *label = former);
    }

    Some(copy)
}
