//! Reads worker reports from their capped Redis stream. The task has its own connection because the
//! read blocks.

use std::time::Duration;

use mtxfleet_wire::WorkerReport;
use redis::streams::StreamReadReply;
use tokio::sync::mpsc;

use super::stats::add;
use super::{Backoff, ConnectError, Link, RegistryEvent, within};

/// How long one read blocks. A longer time would delay noticing that Redis has hung.
const BLOCK: Duration = Duration::from_secs(5);

/// How far back the Redis stream of worker reports is read at startup. An agent that restarts
/// during a drain must not miss the reports sent in the meantime.
const LOOK_BACK: Duration = Duration::from_secs(60);

pub(super) async fn run(link: Link, events: mpsc::Sender<RegistryEvent>) {
    let mut last = None;
    let mut backoff = Backoff::new();
    loop {
        // Ignore the error, because the registry's main task already reports connection errors.
        let _ = follow(&link, &events, &mut last, &mut backoff).await;
        tokio::time::sleep(backoff.pause()).await;
    }
}

/// A position in the stream, as milliseconds since the Unix epoch on the Redis clock and a sequence
/// number.
type Position = (u64, u64);

/// Reads reports until an error occurs. `last` is the last entry read, and is kept across
/// connections so that no entry is missed.
async fn follow(
    link: &Link,
    events: &mpsc::Sender<RegistryEvent>,
    last: &mut Option<Position>,
    backoff: &mut Backoff,
) -> Result<(), ConnectError> {
    let mut connection = link.connect().await?;
    let now = link.redis_now(&mut connection).await?;
    backoff.reset();

    // If the last position is ahead of the Redis clock, it came from a previous Redis server with a
    // different clock. Ignore it.
    let start = last
        .filter(|(ms, _)| *ms <= now)
        .unwrap_or((now.saturating_sub(LOOK_BACK.as_millis() as u64), 0));
    *last = Some(start);

    let key = link.keys.worker_reports();
    loop {
        let (ms, sequence) = last.unwrap_or(start);
        let mut read = redis::cmd("XREAD");
        read.arg("COUNT")
            .arg(64)
            .arg("BLOCK")
            .arg(BLOCK.as_millis() as u64);
        read.arg("STREAMS")
            .arg(&key)
            .arg(format!("{ms}-{sequence}"));

        let reply: Option<StreamReadReply> =
            within(BLOCK + link.timeout, read.query_async(&mut connection)).await?;
        for entry in reply
            .into_iter()
            .flat_map(|reply| reply.keys)
            .flat_map(|stream| stream.ids)
        {
            *last = position(&entry.id).or(*last);
            let text: Option<String> = entry.get("report");
            match text.and_then(|text| serde_json::from_str::<WorkerReport>(&text).ok()) {
                Some(report) => {
                    add(&link.stats.worker_reports, 1);
                    let _ = events.send(RegistryEvent::WorkerReport(report)).await;
                }
                None => add(&link.stats.records_skipped, 1),
            }
        }
    }
}

fn position(id: &str) -> Option<Position> {
    let (ms, sequence) = id.split_once('-')?;
    Some((ms.parse().ok()?, sequence.parse().ok()?))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_stream_id_is_two_numbers() {
        assert_eq!(
            super::position("1526919030474-55"),
            Some((1_526_919_030_474, 55))
        );
        assert_eq!(super::position("x"), None);
    }
}
