//! Generates a time zone whose daylight saving time changes while a test runs.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;

/// Writes a zone file for the `TZ` variable. The zone starts `offset` hours east of UTC. Its clocks
/// go forward one hour at the first of the `changes`, back at the second, and so on.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write(file: &Path, offset: i32, changes: &[SystemTime]) -> Result<()> {
    // TZif version 1 (RFC 8536, section 3): counts, transition times, transition types, offsets and
    // names.
    let mut bytes = b"TZif".to_vec();
    bytes.extend([0; 16]);

    for count in [0, 0, 0, changes.len() as u32, 2, 8] {
        bytes.extend(count.to_be_bytes());
    }
    for change in changes {
        bytes.extend((change.duration_since(UNIX_EPOCH)?.as_secs() as u32).to_be_bytes());
    }

    bytes.extend((0..changes.len()).map(|n| u8::from(n % 2 == 0)));
    for (is_summer, name) in [(0, 0), (1, 4)] {
        bytes.extend((3600 * (offset + i32::from(is_summer))).to_be_bytes());
        bytes.extend([is_summer, name]);
    }
    bytes.extend(b"WIN\0SUM\0");
    Ok(std::fs::write(file, bytes)?)
}

/// Returns times for daylight saving changes, spaced `every` apart, for longer than any test runs.
#[must_use]
pub fn often(every: Duration) -> Vec<SystemTime> {
    (1..200).map(|n| SystemTime::now() + every * n).collect()
}
