//! `mtxfleet workers` lists the statistics that AI workers report, such as handovers, losses and
//! backlog.

use std::time::Duration;

use mtxfleet_wire::WorkersView;

use super::api::{Api, Listing};
use super::output::{print_json, print_text};
use super::table::{Table, age, or_dash};

pub async fn run(Listing { access, json }: Listing) -> anyhow::Result<()> {
    let mut view: WorkersView = Api::new(&access)?.get("/v1/workers").await?;
    if json {
        return print_json(&view);
    }

    view.workers
        .retain(|record| record.worker.balancer_among(&view.balancers).is_none());
    let seconds = |ms: u64| format!("{:.3}s", Duration::from_millis(ms).as_secs_f64());
    let shown = Table::with_rows(&view.workers)
        .column("WORKER", |record| &record.worker)
        .column("STREAM", |record| &record.stream)
        .column("LEGS", |record| record.legs)
        .column("FRAMES", |record| record.counters.frames)
        .column("HANDOVERS", |record| record.counters.handovers)
        .column("UNPROVEN", |record| record.counters.unproven_handovers)
        .column("PAUSE", |record| or_dash(record.last_pause_ms.map(seconds)))
        .column("LOST", |record| record.counters.lost_packets)
        .column("MISSED", |record| record.counters.missed_frames)
        .column("DUPLICATES", |record| record.counters.duplicates_dropped)
        .column("REPLAYED", |record| record.counters.replayed)
        .column("BEHIND", |record| or_dash(record.backlog_ms.map(seconds)))
        .column("REPORTED", |record| {
            format!("{} ago", age(view.at.since(record.updated)))
        });

    let more = if view.left_out > 0 {
        format!("and {} more\n", view.left_out)
    } else {
        String::new()
    };
    print_text(format!("{}{more}", shown.table))
}
