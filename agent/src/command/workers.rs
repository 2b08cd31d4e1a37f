//! `mtxfleet workers`: what AI workers say of themselves: moved how often, what was lost, how far behind.

use std::time::Duration;

use mtxfleet_wire::{WorkerRecord, WorkersView};

use super::api::{Api, Listing};
use super::output::{say, say_json};
use super::table::{Table, age, known};

pub async fn run(Listing { access, json }: Listing) -> anyhow::Result<()> {
    let view: WorkersView = Api::new(&access)?.get("/v1/workers").await?;
    if json {
        return say_json(&view);
    }
    let heading = [
        "WORKER",
        "STREAM",
        "LEGS",
        "FRAMES",
        "HANDOVERS",
        "UNPROVEN",
        "PAUSE",
        "LOST",
        "MISSED",
        "DUPLICATES",
        "REPLAYED",
        "BEHIND",
        "SAID",
    ];
    let mut table = Table::new(&heading);
    for worker in view.workers {
        let said = format!("{} ago", age(view.at.since(worker.updated)));
        table.row(row(worker, said));
    }
    let more = if view.left_out > 0 { format!("and {} more\n", view.left_out) } else { String::new() };
    say(format!("{table}{more}"))
}

fn row(worker: WorkerRecord, said: String) -> Vec<String> {
    let counters = worker.counters;
    let seconds = |ms: u64| format!("{:.3}s", Duration::from_millis(ms).as_secs_f64());
    vec![
        worker.worker.to_string(),
        worker.stream.to_string(),
        worker.legs.to_string(),
        counters.frames.to_string(),
        counters.handovers.to_string(),
        counters.unproven_handovers.to_string(),
        known(worker.last_pause_ms.map(seconds)),
        counters.lost_packets.to_string(),
        counters.missed_frames.to_string(),
        counters.duplicates_dropped.to_string(),
        counters.replayed.to_string(),
        known(worker.backlog_ms.map(seconds)),
        said,
    ]
}
