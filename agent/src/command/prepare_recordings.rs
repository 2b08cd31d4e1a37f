//! `mtxfleet prepare-recordings` runs as MediaMTX's user before MediaMTX starts. It does to the
//! recording directory what the agent has no permission for.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mediamtx_config::Document;
use rustix::fs::Mode;

#[derive(Debug, clap::Args)]
pub struct PrepareRecordings {
    /// The mediamtx.yml that names the recording directory.
    file: PathBuf,
}

impl PrepareRecordings {
    pub fn run(self) -> anyhow::Result<()> {
        prepare(&self.file)
    }
}

pub(super) fn prepare(file: &Path) -> anyhow::Result<()> {
    let text =
        std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    let document = Document::parse(&text).map_err(anyhow::Error::msg)?;
    let Some(record_path) = document
        .record_path()
        .filter(|_| Document::is_rendered(&text))
    else {
        return Ok(());
    };
    let (directory, _) = mtxfleet_import::recordings::split(record_path);
    mtxfleet_recordings::prepare_directory(&directory).with_context(|| {
        format!(
            "cannot prepare {}, which must belong to MediaMTX's user",
            directory.display()
        )
    })
}

/// Keeps other accounts out of the files that this process and its children create, as `UMask=`
/// does in the systemd units.
pub(super) fn restrict_new_files() {
    let restricted = Mode::WGRP | Mode::RWXO;
    rustix::process::umask(rustix::process::umask(restricted) | restricted);
}
