//! Returns a machine's files to their state before a run that has failed.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use super::layout::Layout;
use super::nodes::{read_file, write_file};
use super::{ROLES, balancer_file, floating, machine};

/// The files that a run can change on a machine that is already set up. `None` means absent.
pub(super) struct OldFiles(Vec<(PathBuf, Option<String>)>);

impl OldFiles {
    pub(super) fn read(layout: &Layout) -> anyhow::Result<Self> {
        let mut files = vec![
            layout.config.join(machine::FILE),
            balancer_file::path(layout),
            layout.balancer_config.join(floating::CONFIG_FILE),
        ];
        files.extend(
            ROLES
                .map(|role| layout.agent_toml(role))
                .into_iter()
                .filter(|file| file.exists()),
        );
        files
            .into_iter()
            .map(|file| {
                Ok((
                    file.clone(),
                    file.exists().then(|| read_file(&file)).transpose()?,
                ))
            })
            .collect::<anyhow::Result<_>>()
            .map(Self)
    }

    /// Returns whether any file had changed.
    pub(super) fn restore(mut self) -> anyhow::Result<bool> {
        self.0.retain(|(file, text)| read_file(file).ok() != *text);
        for (file, text) in &self.0 {
            match text {
                Some(text) => write_file(file, text)?,
                None => fs::remove_file(file)?,
            }
        }
        Ok(!self.0.is_empty())
    }
}

/// Removes what a failed setup has created, so that the next attempt starts from scratch.
/// Recordings are kept.
pub(super) struct NewFiles {
    directories: [PathBuf; 4],
    kept: BTreeSet<PathBuf>,
}

impl NewFiles {
    pub(super) fn watch(layout: &Layout) -> Self {
        let directories = [
            &layout.config,
            &layout.state,
            &layout.balancer_config,
            &layout.balancer_state,
        ]
        .map(PathBuf::clone);
        let kept = entries(&directories)
            .chain([layout.recordings.clone()])
            .collect();
        Self { directories, kept }
    }

    pub(super) fn remove(self) {
        for path in entries(&self.directories).filter(|path| !self.kept.contains(path)) {
            _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
        }
    }
}

fn entries(directories: &[PathBuf]) -> impl Iterator<Item = PathBuf> {
    directories
        .iter()
        .flat_map(fs::read_dir)
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}
