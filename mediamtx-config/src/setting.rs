//! Validation shared by all rendered files. Each error names the setting and says how to correct
//! it.

use std::net::SocketAddr;
use std::time::Duration;

/// A setting that is invalid and prevented rendering.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{setting}: {problem}")]
pub struct InvalidSetting {
    /// The path of the setting within the struct, such as `recording.delete_after`.
    pub setting: String,
    /// What is wrong and how to correct it.
    pub problem: String,
}

pub(crate) fn invalid<T>(setting: &str, problem: impl Into<String>) -> Result<T, InvalidSetting> {
    Err(InvalidSetting {
        setting: setting.to_owned(),
        problem: problem.into(),
    })
}

/// Requires a loopback address. Any client of the API, metrics or playback ports could read every
/// stream or disconnect every session.
pub(crate) fn loopback(setting: &str, address: SocketAddr) -> Result<(), InvalidSetting> {
    if address.ip().is_loopback() {
        return Ok(());
    }
    invalid(
        setting,
        format!(
            "{address} is reachable from other machines; use a loopback address such as \
             127.0.0.1:9997"
        ),
    )
}

/// Rejects duplicate listen addresses. MediaMTX and HAProxy would reject them too, but later and
/// without naming the settings.
pub(crate) fn distinct(listeners: &[(&str, SocketAddr)]) -> Result<(), InvalidSetting> {
    for (index, (setting, address)) in listeners.iter().enumerate() {
        if let Some((other, _)) = listeners[..index]
            .iter()
            .find(|(_, taken)| taken == address)
        {
            return invalid(
                setting,
                format!("{address} is already used by {other}; choose a different port"),
            );
        }
    }
    Ok(())
}

/// Validates a name that is used unquoted in a query string, backend or cookie. It may contain
/// letters, digits and the characters in `marks`.
pub(crate) fn name(setting: &str, text: &str, marks: &str) -> Result<(), InvalidSetting> {
    let fits = |c: char| c.is_ascii_alphanumeric() || marks.contains(c);
    if !text.is_empty() && text.len() <= 128 && text.chars().all(fits) {
        return Ok(());
    }
    invalid(
        setting,
        format!(
            "{text:?} is not a valid name; use 1 to 128 characters from A-Z a-z 0-9 and {marks}"
        ),
    )
}

/// Validates a value that must remain a single token in a configuration line.
pub(crate) fn word(setting: &str, text: &str) -> Result<(), InvalidSetting> {
    if !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_ascii_graphic() && !"\"'\\#".contains(c))
    {
        return Ok(());
    }

    invalid(
        setting,
        format!("{text:?} must be one word without spaces, quotes, # or \\"),
    )
}

pub(crate) fn positive(setting: &str, value: Duration) -> Result<(), InvalidSetting> {
    if value >= Duration::from_millis(1) && value <= Duration::from_secs(30 * 86_400) {
        return Ok(());
    }
    invalid(
        setting,
        format!("{value:?} is out of range; it must be from 1 ms to 30 days"),
    )
}

/// Formats a duration as `2s` or `1500ms`, which both MediaMTX and HAProxy accept.
pub(crate) fn duration(value: Duration) -> String {
    if value.subsec_millis() == 0 {
        format!("{}s", value.as_secs())
    } else {
        format!("{}ms", value.as_millis())
    }
}
