//! Converts a `mediamtx.yml` or a spreadsheet of cameras into changes to the fleet settings.
//!
//! ```text
//!  bytes --> text --> spreadsheet or mediamtx --> Source --> plan::apply --> edited settings and a list of changes
//! ```
//! Only `recordings` touches the disk. `command/import.rs` talks to the operator and to the agent.

pub mod backup;
pub mod camera;
pub mod mediamtx;
pub mod merge;
pub mod plan;
pub mod recordings;
pub mod retentions;
pub mod spreadsheet;
mod text;

#[cfg(test)]
mod tests;

use mediamtx_config::Network;
use toml_edit::Value;

use self::camera::CameraEntry;
use self::mediamtx::surroundings::Surroundings;

/// The maximum number of rows or paths in a file. It is more than the cameras that fit in the fleet
/// settings.
const MAX_ENTRIES: usize = 50_000;

/// This limit includes empty lines, of which a spreadsheet may export a million.
const MAX_LINES: usize = 2_000_000;

/// Everything that was read from one file.
#[derive(Debug, Default)]
pub struct Source {
    pub cameras: Vec<CameraEntry>,
    pub users: Vec<UserEntry>,
    /// The paths, hooks and API permissions that applications need.
    pub applications: mediamtx::applications::Applications,
    /// Other fleet settings, by dotted key.
    pub settings: Vec<(&'static str, Value)>,
    /// The old server's addresses, if the file is a `mediamtx.yml`.
    pub listeners: Option<mediamtx::listeners::Listeners>,
    pub record_paths: recordings::RecordPaths,
    /// Messages about the parts of the file that cannot be imported, and what to do instead.
    pub skipped: Vec<String>,
    /// Messages about imported settings that behave differently in the fleet, and about assumptions
    /// that were made about the file.
    pub notes: Vec<String>,
    /// Messages about unknown keys that resemble a known one, or belong elsewhere in the file.
    pub typos: Vec<String>,
    /// Invalid entries. Nothing may be imported unless this is empty.
    pub errors: Vec<String>,
}

impl Source {
    /// Whether nodes must know the addresses of a balancer's clients.
    pub fn depends_on_addresses(&self) -> bool {
        let has_entries = |value: &Value| value.as_array().is_some_and(|list| !list.is_empty());
        self.users.iter().any(|user| !user.networks.is_empty())
            || self.settings.iter().any(|(key, value)| {
                *key == "access.http" || key.starts_with("external_networks.") && has_entries(value)
            })
    }
}

/// An imported user, before it becomes an `[[access.user]]` table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserEntry {
    /// The name and the password, which is plain text or a hash. `None` for clients without
    /// credentials.
    pub credentials: Option<(String, String)>,
    pub networks: Vec<Network>,
    /// Whether the file's rule names neither a user nor addresses.
    pub is_for_everyone: bool,
    /// The stream patterns for `publish`, `watch` and `recordings`.
    pub permissions: [Vec<String>; 3],
}

/// Reads a file in either format. The format is detected from the contents.
///
/// # Errors
/// Fails if the file as a whole cannot be read. Problems with single entries are in
/// [`Source::errors`].
pub fn read(bytes: &[u8], surroundings: &Surroundings) -> Result<Source, String> {
    let text::Decoded { text, is_guessed } = text::decode(bytes)?;
    if text.trim().is_empty() {
        return Err("the file is empty".to_owned());
    }
    if text.lines().nth(MAX_LINES).is_some() {
        return Err(format!("the file has more than {MAX_LINES} lines"));
    }
    if crate::backup::is_backup(&text) {
        return Err(
            "this is a backup; apply it with `mtxfleet restore`, or start a new fleet with \
             `mtxfleet up --restore`"
                .to_owned(),
        );
    }

    let mut source = if mediamtx::is_config(&text) {
        mediamtx::read(&text, surroundings)?
    } else {
        spreadsheet::read(&text)?
    };
    for camera in source
        .cameras
        .iter()
        .filter(|camera| is_guessed && !camera.is_ascii())
    {
        source.notes.push(format!(
            "{place}: the file is not UTF-8, so accented characters were read as Windows-1252. \
             If {camera} rejects its credentials, save the file as UTF-8 and import it again.",
            place = camera.place,
            camera = camera.name
        ));
    }

    Ok(source)
}

/// Joins the first few names and says how many more there are.
pub fn abbreviate<T: AsRef<str>>(names: &[T]) -> String {
    const MAX_LISTED: usize = 5;
    let listed = names
        .iter()
        .take(MAX_LISTED)
        .map(AsRef::as_ref)
        .collect::<Vec<_>>()
        .join(", ");
    match names.len().saturating_sub(MAX_LISTED) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}
