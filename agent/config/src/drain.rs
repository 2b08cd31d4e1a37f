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
        "Timeouts and rate limits of the [five drain phases](../operate/drain.md#phases). \
         Changes do not affect a drain in progress.",
    );

    let settings = DrainSettings {
        notice: section
            .key(
                "notice",
                "How long phase 1 of a drain waits for AI workers to acknowledge the drain \
                 notice.",
            )
            .duration("3s", "0s"..="10m"),
        balancer_deadline: section
            .key(
                "balancer_deadline",
                "How long phase 2 of a drain waits for load balancers to stop sending new \
                 clients to the node.",
            )
            .duration("15s", "0s"..="1h"),
        worker_deadline: section
            .key(
                "worker_deadline",
                "How long phase 3 of a drain waits for AI workers to move to another node. \
                 Remaining workers are then disconnected.",
            )
            .duration("30s", "1s"..="1d"),
        warm_timeout: section
            .key(
                "warmup_timeout",
                "Before a drain moves an AI worker, another node opens the worker's stream in \
                 advance. If the stream is not open after this time, the worker is asked to move \
                 anyway.",
            )
            .duration("5s", "0s"..="10m"),
        batch: section
            .key(
                "batch",
                "Limits how many AI workers a drain moves concurrently. The total bitrate of \
                 their streams may be at most this fraction of the other nodes' spare bandwidth.",
            )
            .number(0.5, 0.01..=1.0),
        viewer_window: section
            .key(
                "viewer_window",
                "How long phase 4 of a drain gives viewers to leave, including \
                 `viewer_disconnect_period`. The [balancer's web player](../connect/browsers.md) \
                 needs at least 20 s to move to another node.",
            )
            .duration("60s", "0s"..="1d"),
        viewer_cut: section
            .key(
                "viewer_disconnect_period",
                "A drain gradually disconnects the remaining viewers during this period at the \
                 end of `viewer_window`. If that would exceed `disconnects_per_second`, the \
                 disconnections start earlier, but not within the first 20 s of `viewer_window`.",
            )
            .duration("10s", "0s"..="1d"),
        disconnects_per_second: section
            .key(
                "disconnects_per_second",
                "Maximum number of clients that a drain disconnects per second. A drain exceeds \
                 this rate only if the machine is about to shut down.",
            )
            .number(20.0, 0.1..=10_000.0),
        cleanup_deadline: section
            .key(
                "cleanup_deadline",
                "How long phase 5 of a drain waits for the last connection to close. Up to 3 s \
                 of this time is spent collecting the AI workers' reports of lost frames.",
            )
            .duration("10s", "0s"..="1h"),
        camera_deadline: section
            .key(
                "camera_deadline",
                "Timeout for moving cameras to another ingestion node, for example in a drain. \
                 If no camera moves for this long, the remaining cameras are \
                 [disconnected](../operate/drain.md#drain-an-ingestion-node).",
            )
            .duration("5m", "1s"..="1d"),
        recording_grace: section
            .key(
                "recording_grace",
                "How long the drain of an ingestion node waits if an AI worker has recently lost \
                 its connection. During this time, that worker can fetch missed frames from the \
                 node's recordings.",
            )
            .duration("30s", "0s"..="1d"),
        ..DrainSettings::default()
    };

    let exit_when_drained = section
        .key(
            "on_complete",
            "Whether the agent keeps running or exits after a completed drain.",
        )
        .choice(&[("stay", false), ("exit", true)]);
    if settings.viewer_cut > settings.viewer_window
        && section.are_valid(&["viewer_window", "viewer_disconnect_period"])
    {
        let key = if section.has("viewer_disconnect_period") {
            "viewer_disconnect_period"
        } else {
            "viewer_window"
        };
        section.refuse(
            key,
            "drain.viewer_disconnect_period must not be longer than drain.viewer_window, \
             because it is the final part of that window",
        );
    }

    DrainSection {
        settings,
        exit_when_drained,
    }
}
