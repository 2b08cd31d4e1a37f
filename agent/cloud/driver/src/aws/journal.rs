//! Streams this machine's systemd journal to CloudWatch Logs, for `mtxfleet send-logs`.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_aws::{Aws, logs};
use mtxfleet_wire::{Backoff, UnixMillis};
use serde::Deserialize;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};
use tokio::process::Command;
use tokio::time::{Instant, timeout_at};

/// Entries that arrive within this time are sent in one request.
const BATCH_WINDOW: Duration = Duration::from_secs(1);
/// Longer entries are truncated.
const MAX_ENTRY_BYTES: usize = 200_000;
/// The maximum time span of a batch. CloudWatch rejects a request that spans more than a day.
const MAX_BATCH_SPAN_MS: u64 = 12 * 3_600_000;
/// The delay after the first failure. It doubles for each further attempt.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_ATTEMPTS: u32 = 8;

/// A journal entry, as `journalctl --output=json` prints it.
#[derive(Deserialize)]
struct Entry {
    #[serde(rename = "__CURSOR")]
    cursor: String,
    #[serde(rename = "__REALTIME_TIMESTAMP")]
    micros: String,
    #[serde(rename = "SYSLOG_IDENTIFIER", default)]
    by: Value,
    /// A string, or an array of bytes if the message is not valid text.
    #[serde(rename = "MESSAGE", default)]
    text: Value,
}

/// The entries for one request.
#[derive(Debug, Default, PartialEq)]
struct Batch {
    lines: Vec<(UnixMillis, String)>,
    bytes: usize,
    /// The journal cursor of the last entry.
    cursor: String,
}

impl Batch {
    fn push(&mut self, line: &str) {
        // Ignore other output of journalctl, such as boot separators.
        let Ok(entry) = serde_json::from_str::<Entry>(line) else {
            return;
        };

        let text = match &entry.text {
            Value::String(text) => text.clone(),
            Value::Array(bytes) => {
                let bytes: Vec<u8> = bytes
                    .iter()
                    .filter_map(|byte| byte.as_u64()?.try_into().ok())
                    .collect();
                String::from_utf8_lossy(&bytes).into_owned()
            }
            _ => String::new(),
        };
        let mut text = format!("{}: {text}", entry.by.as_str().unwrap_or("-"));

        text.truncate(text.floor_char_boundary(MAX_ENTRY_BYTES));
        self.bytes += text.len() + logs::BYTES_PER_LINE_OVERHEAD;
        self.lines.push((
            UnixMillis(entry.micros.parse::<u64>().unwrap_or_default() / 1_000),
            text,
        ));
        self.cursor = entry.cursor;
    }

    fn is_full(&self) -> bool {
        let millis = || self.lines.iter().map(|(at, _)| at.0);
        let span = millis().max().unwrap_or_default() - millis().min().unwrap_or_default();
        self.lines.len() == logs::MAX_LINES
            || self.bytes + 2 * MAX_ENTRY_BYTES > logs::MAX_BYTES
            || span > MAX_BATCH_SPAN_MS
    }
}

/// Follows the journal and sends it. `cursor` is a file that stores the position between runs.
/// Without a saved position, sending starts at the current boot.
pub(super) async fn send(aws: &Aws, group: &str, cursor: Option<&Path>) -> anyhow::Result<()> {
    let stream = aws.settings().machine.instance.as_str();
    retry(async || aws.open_log(group, stream).await).await?;
    let sent = cursor
        .and_then(|file| std::fs::read_to_string(file).ok())
        .filter(|sent| !sent.is_empty());
    let from = sent.map_or_else(
        || "--boot".to_owned(),
        |sent| format!("--after-cursor={sent}"),
    );

    // Without `--all`, journalctl prints `null` for messages over 4,096 bytes.
    let mut journal = Command::new("journalctl")
        .args(["--follow", "--no-tail", "--all", "--output=json", &from])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("journalctl")?;
    forward(
        aws,
        group,
        journal
            .stdout
            .take()
            .context("cannot read the output of journalctl")?,
        cursor,
    )
    .await
}

/// Sends entries from `journal` until it ends.
pub(super) async fn forward(
    aws: &Aws,
    group: &str,
    journal: impl AsyncRead + Unpin,
    cursor: Option<&Path>,
) -> anyhow::Result<()> {
    let stream = aws.settings().machine.instance.as_str();
    let mut lines = BufReader::new(journal).lines();
    loop {
        let mut batch = Batch::default();
        batch.push(&lines.next_line().await?.context("journalctl has exited")?);
        let until = Instant::now() + BATCH_WINDOW;
        while !batch.is_full()
            && let Ok(Ok(Some(line))) = timeout_at(until, lines.next_line()).await
        {
            batch.push(&line);
        }

        if batch.lines.is_empty() {
            continue;
        }

        // Sort the entries, because the clock may have been set back.
        batch.lines.sort_by_key(|(at, _)| *at);
        // The last entry may be days later than the others if the machine was stopped, as in a warm
        // pool.
        for lines in batch
            .lines
            .chunk_by(|(one, _), (next, _)| next.0 - one.0 < MAX_BATCH_SPAN_MS)
        {
            retry(async || aws.write_log(group, stream, lines).await).await?;
        }

        if let Some(file) = cursor {
            // Ignore errors when saving the cursor. If the disk is full, sending some entries twice
            // after a restart is better than sending none. Logging a warning would itself create
            // another journal entry.
            _ = std::fs::write(file, &batch.cursor);
        }
    }
}

async fn retry(
    ask: impl AsyncFn() -> Result<(), mtxfleet_leader::cloud::CloudError>,
) -> anyhow::Result<()> {
    let mut tried = 0;
    while let Err(error) = ask().await {
        tried += 1;
        if tried == MAX_ATTEMPTS {
            return Err(error.into());
        }
        tokio::time::sleep(Backoff::new(FIRST_PAUSE, Duration::MAX).after(tried - 1)).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_keep_source_and_time_and_tolerate_binary_messages() {
        let mut batch = Batch::default();
        for line in [
            r#"{"__CURSOR":"s=1;i=1","__REALTIME_TIMESTAMP":"1700000000123456","SYSLOG_IDENTIFIER":"mtxfleet","MESSAGE":"up"}"#,
            r#"{"__CURSOR":"s=1;i=2","__REALTIME_TIMESTAMP":"1700000001000000","MESSAGE":[104,105,255]}"#,
            "-- Boot 1 --",
            r#"{"__CURSOR":"s=1;i=3","__REALTIME_TIMESTAMP":"1700000002000000","SYSLOG_IDENTIFIER":"kernel","MESSAGE":null}"#,
        ] {
            batch.push(line);
        }

        let lines: Vec<(u64, &str)> = batch
            .lines
            .iter()
            .map(|(at, line)| (at.0, line.as_str()))
            .collect();
        let expected = [
            (1_700_000_000_123, "mtxfleet: up"),
            (1_700_000_001_000, "-: hi\u{fffd}"),
            (1_700_000_002_000, "kernel: "),
        ];
        assert_eq!(
            (lines.as_slice(), batch.cursor.as_str()),
            (expected.as_slice(), "s=1;i=3")
        );
    }

    #[test]
    fn batch_stays_within_aws_limits() {
        let line = |second: u64, length: usize| {
            let text = "x".repeat(length);
            format!(
                r#"{{"__CURSOR":"c","__REALTIME_TIMESTAMP":"{second}000000","MESSAGE":"{text}"}}"#
            )
        };
        let fill = |seconds: u64, length: usize| {
            let mut batch = Batch::default();
            let taken = (0..20_000).take_while(|n| {
                let is_full = batch.is_full();
                if !is_full {
                    batch.push(&line(n * seconds, length));
                }
                !is_full
            });
            (taken.count(), batch.bytes)
        };

        assert_eq!(fill(0, 10).0, logs::MAX_LINES);
        let (lines, bytes) = fill(0, 300_000);
        assert!(
            lines >= 3 && bytes <= logs::MAX_BYTES,
            "{lines} lines, {bytes} bytes"
        );
        assert!(fill(3_600, 10).0 < 24, "a batch spans less than a day");
    }
}
