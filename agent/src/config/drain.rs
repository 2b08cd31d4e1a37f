//! Reads the `[drain]` section, which sets the timeouts and rate limits of the five drain phases.

use mtxfleet_drain::DrainSettings;

use super::section::Section;

#[derive(Debug)]
pub(super) struct DrainSection {
    /// The drain settings, except those that come from `[balancer.haproxy]`.
    pub(super) settings: DrainSettings,
    pub(super) exit_when_drained: bool,
}

pub(super) fn drain(section: &Section<'_>) -> DrainSection {
    section.about(
        "Timeouts and rate limits of the [five drain phases](../operate/drain.md#phases). Changes do not \
         affect a drain in progress.",
    );
    let settings = DrainSettings {
        notice: section
            .key("notice", "How long phase 1 waits for workers to acknowledge the drain notice.")
            .duration("3s", "0s"..="10m"),
        balancer_deadline: section
            .key("balancer_deadline", "How long phase 2 waits for load balancers to remove the node.")
            .duration("15s", "0s"..="1h"),
        worker_deadline: section
            .key(
                "worker_deadline",
                "How long phase 3 waits for workers to move. Remaining workers are then disconnected.",
            )
            .duration("30s", "1s"..="1d"),
        warm_timeout: section
            .key(
                "warmup_timeout",
                "How long to wait for another node to open a worker's stream before the worker is asked to move \
             anyway.",
            )
            .duration("5s", "0s"..="10m"),
        batch: section
            .key("batch", "Fraction of the other nodes' spare bandwidth that one batch of moving workers may use.")
            .number(0.5, 0.01..=1.0),
        viewer_window: section
            .key(
                "viewer_window",
                "How long phase 4 gives viewers to leave, including `viewer_disconnect_period`. Viewers on [the \
                 balancer's web page](../connect/browsers.md) need 20 s.",
            )
            .duration("60s", "0s"..="1d"),
        viewer_cut: section
            .key(
                "viewer_disconnect_period",
                "The final part of `viewer_window`, during which remaining viewers are disconnected at an \
                 even rate. If `disconnects_per_second` requires more time, this part starts earlier (but \
                 not in the first 20 s) and may end later.",
            )
            .duration("10s", "0s"..="1d"),
        disconnects_per_second: section
            .key(
                "disconnects_per_second",
                "Maximum rate of disconnections. It is exceeded only if the machine would otherwise go down first.",
            )
            .number(20.0, 0.1..=10_000.0),
        cleanup_deadline: section
            .key(
                "cleanup_deadline",
                "How long phase 5 waits for the last connection to close. Up to 3 s of this time is spent \
                 collecting the workers' loss reports.",
            )
            .duration("10s", "0s"..="1h"),
        camera_deadline: section
            .key(
                "camera_deadline",
                "Timeout for moving cameras, in phase 3 of an ingestion node or any other handover. If no \
                 camera moves for this long, the remaining cameras are \
                 [disconnected](../operate/drain.md#drain-an-ingestion-node).",
            )
            .duration("5m", "1s"..="1d"),
        recording_grace: section
            .key(
                "recording_grace",
                "How long phase 5 of an ingestion node waits for a disconnected or absent worker that may \
                 still need its recordings.",
            )
            .duration("30s", "0s"..="1d"),
        ..DrainSettings::default()
    };
    let exit_when_drained = section
        .key("on_complete", "Whether the agent keeps running or exits after a completed drain.")
        .choice(&[("stay", false), ("exit", true)]);
    if settings.viewer_cut > settings.viewer_window && section.are_valid(&["viewer_window", "viewer_disconnect_period"])
    {
        let key = if section.has("viewer_disconnect_period") { "viewer_disconnect_period" } else { "viewer_window" };
        section.refuse(
            key,
            "drain.viewer_disconnect_period must not be longer than drain.viewer_window, because it is the final part of that \
         window",
        );
    }
    DrainSection { settings, exit_when_drained }
}
