//! `mtxfleet stop-cleaner` corrects a `mediamtx.yml` of an earlier release without an agent. The
//! package runs it during an upgrade, and before each start of MediaMTX. Before a start, it also
//! removes the pulled cameras from the file.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mtxfleet_mediamtx::file::{has_unwanted_cleaner, remove_pulled_cameras, stop_unwanted_cleaner};

use super::output::print_text;

#[derive(Debug, clap::Args)]
pub struct StopCleaner {
    /// The mediamtx.yml to correct. A file that mtxfleet did not generate is left unchanged.
    file: PathBuf,
    /// Change nothing, and fail if the file needs the correction.
    #[arg(long)]
    check: bool,
    /// Also remove the pulled cameras, which other nodes may have by now. MediaMTX must be stopped.
    #[arg(long, conflicts_with = "check")]
    before_start: bool,
}

impl StopCleaner {
    pub fn run(self) -> anyhow::Result<()> {
        mtxfleet_daemon::account::become_owner_of(&self.file)?;
        if self.check {
            check(&self.file)
        } else if self.before_start {
            correct(&self.file).map(|()| forget_cameras(&self.file))
        } else {
            correct(&self.file)
        }
    }
}

pub(super) fn check(file: &Path) -> anyhow::Result<()> {
    let shown = file.display();
    ensure!(
        !has_unwanted_cleaner(file).with_context(|| format!("cannot read {shown}"))?,
        "{shown} lets MediaMTX delete recordings before their retention has passed; run \
         `mtxfleet stop-cleaner {shown}`"
    );
    Ok(())
}

/// MediaMTX may start even if this fails, because the agent soon closes the cameras of other nodes.
pub(super) fn forget_cameras(file: &Path) {
    if let Err(error) = remove_pulled_cameras(file) {
        eprintln!(
            "warning: cannot remove the pulled cameras from {}: {error}",
            file.display()
        );
    }
}

pub(super) fn correct(file: &Path) -> anyhow::Result<()> {
    let shown = file.display();
    if stop_unwanted_cleaner(file)
        .with_context(|| format!("cannot turn off MediaMTX's recording cleaner in {shown}"))?
    {
        print_text(format!(
            "Turned off MediaMTX's recording cleaner in {shown}.\n"
        ))?;
    }
    Ok(())
}
