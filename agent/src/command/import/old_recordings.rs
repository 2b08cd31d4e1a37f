//! Decides which recordings of the old server an import links into the local node, and explains it
//! to the operator.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mtxfleet_config::Config;
use mtxfleet_import::plan::Change;
use mtxfleet_import::recordings::Segment;
use mtxfleet_import::retentions::Retentions;
use mtxfleet_import::{Source, recordings};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{Role, counted, file_size};
use toml_edit::DocumentMut;

use crate::command::init::host::{device, has_units, is_hidden_from_units};
use crate::command::local_time::LocalTime;

#[derive(Debug, Default)]
pub(crate) struct OldRecordings {
    /// The segments that are within their retention and not linked yet.
    segments: Vec<Segment>,
    directories: Vec<String>,
    recording_dir: PathBuf,
}

impl OldRecordings {
    /// Searches the old server's directories. `settings` are the fleet settings after the import.
    /// Anything that the operator must know is added to `source`.
    pub(crate) fn find(
        working_dir: &Path,
        given: Option<&Path>,
        source: &mut Source,
        node: Option<&Config>,
        settings: &DocumentMut,
    ) -> anyhow::Result<Self> {
        let recording_dir = node
            .filter(|node| node.node.role == Role::Ingestion)
            .and_then(|node| node.mediamtx.recording_dir.clone());
        let mut found = Self {
            recording_dir: recording_dir.clone().unwrap_or_default(),
            ..Self::default()
        };
        let is_sandboxed = has_units()
            && node.is_some_and(|node| node.node.state_dir.starts_with("/var/lib/mtxfleet"));
        let mut matches = Vec::new();
        for record_path in &source.record_paths.patterns {
            let (directory, pattern) = recordings::split(record_path);
            // A relative path starts at the old server's working directory.
            let directory = given.map_or_else(|| working_dir.join(directory), Path::to_owned);
            let shown = std::path::absolute(&directory)
                .unwrap_or_else(|_| directory.clone())
                .display()
                .to_string();
            ensure!(
                given.is_none() || directory.is_dir(),
                "--recordings: {shown} is not a directory"
            );

            if !directory.is_dir() {
                source.skipped.push(format!(
                    "{shown} does not exist here. If another machine has recordings in it, run \
                     `mtxfleet import FILE --only-recordings --recordings DIRECTORY` there."
                ));
            } else if recording_dir.is_none() {
                source.notes.push(format!(
                    "To keep the recordings in {shown} playable, start an ingestion node on \
                     this machine and run this command again. Pass --config if the node's \
                     configuration file is not /etc/mtxfleet/agent.toml."
                ));
            } else if is_sandboxed && needs_hidden_links(&directory, &found.recording_dir) {
                source.notes.push(format!(
                    "The recordings in {shown} are not linked, because the fleet's services cannot \
                     read that directory. Bind-mount it below /srv through /etc/fstab, and run \
                     `mtxfleet import FILE --only-recordings --recordings DIRECTORY` with the new path."
                ));
            } else if directory.canonicalize().ok() != found.recording_dir.canonicalize().ok() {
                let segments = recordings::find(
                    &directory,
                    pattern,
                    &found.recording_dir,
                    &LocalTime::of_machine(Clock::wall())?.zone,
                )?;
                matches.extend(segments.into_iter().map(|it| (record_path.as_str(), it)));
                found.directories.push(shown);
            }
        }

        found.segments = source.record_paths.resolve(matches);
        found.directories.dedup();
        let is_kept = is_within_retention(settings);
        let expired = found.segments.iter().filter(|it| !is_kept(it)).count();
        source.notes.extend((expired > 0).then(|| {
            format!(
                "The fleet's retention does not cover {}. To play such files, keep them, raise the \
                 retention, and run `mtxfleet import FILE --only-recordings --recordings DIRECTORY`.",
                counted(expired, "old recording file")
            )
        }));
        found
            .segments
            .retain(|segment| is_kept(segment) && !segment.is_linked(&found.recording_dir));
        if found.segments.iter().any(|segment| !segment.is_public) {
            source.notes.push(format!(
                "Some old recordings are readable only by their owner. If the fleet's MediaMTX \
                 runs as another user, run `chgrp -R mediamtx {0} && chmod -R g+rX {0}`.",
                found.directories.join(" ")
            ));
        }

        Ok(found)
    }

    pub(crate) fn retain(&mut self, is_wanted: impl Fn(&Path) -> bool) {
        self.segments.retain(|segment| is_wanted(&segment.file));
    }

    pub(crate) fn change(&self) -> Option<Change> {
        let size = file_size(self.segments.iter().map(|segment| segment.bytes).sum());
        let details = format!(
            "{} ({size}) into {}",
            counted(self.segments.len(), "file"),
            self.recording_dir.display()
        );
        (!self.segments.is_empty()).then(|| Change {
            verb: "link",
            kind: "recordings",
            name: self.directories.join(", "),
            details,
        })
    }

    /// Creates the links and returns a description of the result.
    pub(crate) fn link(&self) -> anyhow::Result<String> {
        let mut are_hard_links = true;
        for segment in &self.segments {
            let failed = || {
                format!(
                    "cannot link {} into {}",
                    segment.file.display(),
                    self.recording_dir.display()
                )
            };
            are_hard_links &=
                recordings::link(segment, &self.recording_dir).with_context(failed)?;
        }

        let count = counted(self.segments.len(), "old recording file");
        let old = self.directories.join(", ");
        Ok(match are_hard_links {
            _ if self.segments.is_empty() => String::new(),
            true => format!(
                "Linked {count}. The original files in {old} are unchanged and never expire. Delete them once you \
                 are sure that you will not return to the old server. The links are hard links, so the fleet can \
                 still play the linked recordings after you delete the originals, but no others.\n"
            ),
            false => format!(
                "Linked {count} symbolically. Keep the original files in {old} until the retention period has \
                 passed, then delete them. New recordings go to {directory} (mediamtx.recording_dir).\n",
                directory = self.recording_dir.display()
            ),
        })
    }
}

/// Returns true if the links would be symbolic, and lead to where the packaged units cannot follow.
fn needs_hidden_links(old: &Path, recording_dir: &Path) -> bool {
    device(old) != device(recording_dir)
        && [std::path::absolute(old), old.canonicalize()]
            .iter()
            .flatten()
            .any(|path| is_hidden_from_units(path))
}

/// Returns a test for segments that MediaMTX would not delete immediately.
fn is_within_retention(settings: &DocumentMut) -> impl Fn(&Segment) -> bool {
    let retentions = Retentions::from_settings(settings);
    let now = Clock::wall().0;
    move |segment| {
        let age =
            Duration::from_millis(now.saturating_sub(segment.start.as_millisecond().max(0) as u64));
        retentions
            .get(Some(segment.stream.as_str()))
            .is_none_or(|retention| age < retention)
    }
}
