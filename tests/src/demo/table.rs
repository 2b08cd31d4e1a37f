//! Prints the demo's table of frames sent, received and lost for each reader.

use crate::cluster::TestCluster;
use crate::cluster::audience::{ReaderResult, Results};

pub(super) fn print(cluster: &TestCluster, results: &Results) {
    let kind = |stream: &str| {
        let camera = cluster.cameras.iter().find(|camera| camera.name == stream);
        camera.map_or("", |camera| camera.kind.label())
    };
    println!(
        "\n{:<34} {:>6} {:>8} {:>5} {:>10} {:>9} {:>10} {:>9}",
        "", "sent", "received", "lost", "duplicated", "reordered", "max pause", "max delay"
    );

    let part = |title: &str, rows: &[ReaderResult], stayed: &str| {
        if !rows.is_empty() {
            println!("{title}");
        }
        for row in rows {
            let frames = &row.frames;
            let reader = format!("  {:<15} {:<16}", row.worker, kind(&row.stream));
            let cut = match (row.disconnects, row.undecodable) {
                (Some(0), _) => format!("   {stayed}"),
                (Some(times), Some(frames)) => {
                    format!("   disconnects: {times}, undecodable frames: {frames}")
                }
                _ => String::new(),
            };
            let foreign = if frames.foreign > 0 {
                format!("   corrupted frames: {}", frames.foreign)
            } else {
                String::new()
            };

            println!(
                "{reader:<34} {:>6} {:>8} {:>5} {:>10} {:>9} {:>7} ms {:>6} ms{cut}{foreign}",
                frames.sent,
                frames.received,
                frames.lost,
                frames.duplicated,
                frames.out_of_order,
                frames.longest_pause_ms,
                frames.longest_delay_ms,
            );
        }
    };

    part(
        "AI workers using the mtxfleet client library",
        &results.workers,
        "",
    );
    part(
        "RTSP viewers through `mtxfleet balancer`",
        &results.via_balancer,
        "never disconnected",
    );
    part(
        "For comparison: RTSP viewers through HAProxy, reconnecting immediately",
        &results.control,
        "not on a drained node",
    );

    let of_all = results.workers.iter().chain(&results.control);
    let camera = of_all
        .clone()
        .map(|row| row.frames.camera_pause_ms)
        .max()
        .unwrap_or_default();
    let interval = of_all
        .map(|row| row.frames.frame_interval_ms)
        .max()
        .unwrap_or_default();
    println!(
        "\nMax pause is the longest wait for a frame. The cameras send one every {interval} ms, and paused for \
     up to {camera} ms."
    );
    println!(
        "Max delay is the largest extra latency of any frame between the ingestion node and the \
         reader."
    );
    println!(
        "Undecodable frames arrived after a reconnect but before the next keyframe. They are \
         not counted as lost."
    );
    println!(
        "Frames are compared by content with a reference recording made at the ingestion node."
    );
}
