//! `[drain]`: deadlines and paces of the five phases.

use mtxfleet_drain::DrainSettings;

use super::section::Section;

#[derive(Debug)]
pub(super) struct DrainSection {
    /// Without what `[balancer.haproxy]` says.
    pub(super) settings: DrainSettings,
    pub(super) exit_when_drained: bool,
}

pub(super) fn drain(section: &Section<'_>) -> DrainSection {
    section.about(
        "Deadlines and paces of the [five phases](../guide/drain.md#phases). A drain keeps those that it \
         began with.",
    );
    let settings = DrainSettings {
        notice: section.key("notice", "Phase 1 waits so long for workers to acknowledge.").duration("3s", "0s"..="10m"),
        balancer_deadline: section
            .key("balancer_deadline", "Phase 2 waits so long for the load balancers.")
            .duration("15s", "0s"..="1h"),
        worker_deadline: section
            .key("worker_deadline", "Phase 3: workers still here after this are disconnected.")
            .duration("30s", "1s"..="1d"),
        warm_patience: section
            .key("warm_patience", "A worker is asked to move once another node has its stream open, or after this.")
            .duration("5s", "0s"..="10m"),
        batch: section
            .key("batch", "Share of the other nodes' spare bandwidth that moving workers may take at once.")
            .number(0.5, 0.01..=1.0),
        viewer_window: section
            .key(
                "viewer_window",
                "Phase 4: time for viewers to leave by themselves, `viewer_cut` included. Those on [the balancer's \
                 page](../guide/players.md) need 20 s.",
            )
            .duration("60s", "0s"..="1d"),
        viewer_cut: section
            .key(
                "viewer_cut",
                "The last part of it, in which those left are disconnected, evenly. Where `disconnects_per_second` \
                 makes it longer, it begins earlier, though not in the first 20 s, and may end later.",
            )
            .duration("10s", "0s"..="1d"),
        disconnects_per_second: section
            .key("disconnects_per_second", "Nobody is disconnected faster, unless the machine is gone before all are.")
            .number(20.0, 0.1..=10_000.0),
        cleanup_deadline: section
            .key(
                "cleanup_deadline",
                "Phase 5 waits so long for the last connection to go, and up to 3 s of it to hear what workers lost.",
            )
            .duration("10s", "0s"..="1h"),
        camera_deadline: section
            .key(
                "camera_deadline",
                "Phase 3 of an ingestion node, and any other move of cameras: when none has moved for so long, the \
                 rest is [cut off](../guide/drain.md#an-ingestion-node).",
            )
            .duration("5m", "1s"..="1d"),
        recording_grace: section
            .key(
                "recording_grace",
                "Phase 5 of an ingestion node waits so long, at most, for a worker that was cut off or is away, and \
                 may want its recordings.",
            )
            .duration("30s", "0s"..="1d"),
        ..DrainSettings::default()
    };
    let exit_when_drained = section
        .key("on_complete", "Whether the agent ends when the drain has.")
        .choice(&[("stay", false), ("exit", true)]);
    if settings.viewer_cut > settings.viewer_window && section.are_good(&["viewer_window", "viewer_cut"]) {
        let key = if section.has("viewer_cut") { "viewer_cut" } else { "viewer_window" };
        section.refuse(key, "drain.viewer_cut is the last part of drain.viewer_window; it must not be longer");
    }
    DrainSection { settings, exit_when_drained }
}
