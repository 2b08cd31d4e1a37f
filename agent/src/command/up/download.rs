//! Finds MediaMTX, or installs the supported release.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use mtxfleet_mediamtx::version::{self, Support, Version};
use mtxfleet_node::server::version::OLDEST_SUPPORTED;
use mtxfleet_sys::program;
use sha2::{Digest as _, Sha256};

use super::Up;
use super::layout::Layout;
use super::previous::Previous;
use super::services::run;
use crate::command::input;
use crate::terminal::output::print_text;

pub(super) const RELEASES: &str = "https://github.com/bluenviron/mediamtx/releases/download";
/// The directories in which systemd looks for a unit's program.
const UNIT_PATH: [&str; 4] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin"];
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

fn installed(layout: &Layout) -> Option<PathBuf> {
    let target = layout.programs.join("mediamtx");
    match layout.has_services {
        true => UNIT_PATH
            .iter()
            .find_map(|directory| program::find(&format!("{directory}/mediamtx"))),
        false => program::find(&target.to_string_lossy()).or_else(|| program::find("mediamtx")),
    }
}

fn version_of(program: &Path) -> Option<Version> {
    version::installed(&program.to_string_lossy())
}

/// Returns the old server's binary, if the fleet can use a copy of it.
fn reusable(previous: Option<&Previous>) -> Option<&Path> {
    previous?
        .trusted_program()
        .filter(|program| version_of(program).map(Version::support) == Some(Support::Supported))
}

/// Says which version [`find_or_install`] will choose.
pub(super) fn describe(layout: &Layout, previous: Option<&Previous>) -> String {
    let new = installed(layout)
        .as_deref()
        .or(reusable(previous))
        .map_or(Some(OLDEST_SUPPORTED), version_of);
    compare(
        previous
            .and_then(Previous::trusted_program)
            .and_then(version_of),
        new,
    )
}

fn compare(old: Option<Version>, new: Option<Version>) -> String {
    let Some(new) = new else {
        return "The fleet will run the installed MediaMTX, which reports no version.\n".to_owned();
    };
    let remark = match (new.problem(), old) {
        (Some(problem), _) => format!(" {problem}."),
        (_, Some(old)) if old > new => {
            format!(" The old server runs {old}, whose newer features will be missing.")
        }
        _ => String::new(),
    };
    format!("The fleet will run MediaMTX {new}.{remark}\n")
}

pub(super) async fn find_or_install(
    layout: &Layout,
    previous: Option<&Previous>,
    flags: &Up,
) -> anyhow::Result<PathBuf> {
    let target = layout.programs.join("mediamtx");
    if let Some(installed) = installed(layout) {
        check_version(&installed)?;
        return Ok(std::path::absolute(installed)?);
    }

    std::fs::create_dir_all(&layout.programs)?;
    let directory = tempfile::tempdir_in(&layout.programs)?;
    let new = directory.path().join("mediamtx");
    match reusable(previous) {
        Some(program) => _ = std::fs::copy(program, &new)?,
        None => {
            let question = format!(
                "MediaMTX is not installed. Download version {OLDEST_SUPPORTED} to {}?",
                target.display()
            );
            input::confirm(&question, flags.yes)
                .context("MediaMTX is not installed, and was not downloaded")?;
            download(&flags.mediamtx_releases, directory.path()).await?;
        }
    }

    std::fs::set_permissions(&new, std::fs::Permissions::from_mode(0o755))?;
    check_version(&new)?;
    std::fs::rename(new, &target)?;
    print_text(format!("Installed {}.\n", target.display()))?;
    Ok(target)
}

fn check_version(program: &Path) -> anyhow::Result<()> {
    let shown = program.display();
    let runs = std::process::Command::new(program)
        .arg("--version")
        .output()
        .is_ok_and(|output| output.status.success());
    ensure!(
        runs,
        "{shown} does not run on this machine; replace or delete it"
    );

    if let Some(version) = version_of(program)
        && let Some(problem) = version.problem()
    {
        ensure!(
            version.support() != Support::CannotStart,
            "{problem}. Replace {shown}, which does not affect a running server, and try again"
        );
        eprintln!("mtxfleet: warning: {problem}");
    }
    Ok(())
}

/// Unpacks `mediamtx` into `directory`, if the archive has the checksum that the release lists.
async fn download(releases: &str, directory: &Path) -> anyhow::Result<()> {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "arm" => "armv7",
        other => bail!("MediaMTX has no release for {other}; build it and put it on the PATH"),
    };
    let release = format!("{}/v{OLDEST_SUPPORTED}", releases.trim_end_matches('/'));
    let name = format!("mediamtx_v{OLDEST_SUPPORTED}_linux_{architecture}.tar.gz");

    let checksums = fetch(&format!("{release}/checksums.sha256")).await?;
    let checksums = String::from_utf8_lossy(&checksums);
    let (expected, _) = checksums
        .lines()
        .filter_map(|line| line.split_once(' '))
        .find(|(_, file)| file.trim_matches([' ', '*']) == name)
        .with_context(|| format!("{release}/checksums.sha256 does not list {name}"))?;

    let archive = fetch(&format!("{release}/{name}")).await?;
    let actual: String = Sha256::digest(&archive)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    ensure!(
        actual.eq_ignore_ascii_case(expected),
        "{name} has the checksum {actual} instead of {expected}, so it was not installed"
    );

    let file = directory.join(name);
    std::fs::write(&file, archive)?;
    run(
        "tar",
        &[
            "--no-same-owner",
            "-xzf",
            &file.to_string_lossy(),
            "-C",
            &directory.to_string_lossy(),
            "mediamtx",
        ],
    )
    .await
}

async fn fetch(url: &str) -> anyhow::Result<Bytes> {
    let client = reqwest::Client::builder()
        .connect_timeout(STALL_TIMEOUT)
        .read_timeout(STALL_TIMEOUT)
        .build()?;
    let body = async {
        client
            .get(url)
            .send()
            .await?
            .error_for_status()?
            .bytes()
            .await
    };
    body.await
        .map_err(reqwest::Error::without_url)
        .with_context(|| format!("cannot download {url}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preview_names_a_downgrade_and_an_untested_version() {
        let [tested, newer] = ["1.20.1", "1.21.0"].map(Version::parse);
        assert_eq!(
            compare(tested, tested),
            "The fleet will run MediaMTX 1.20.1.\n"
        );
        assert!(compare(newer, tested).contains("1.20.1. The old server runs 1.21.0"));
        assert!(compare(newer, newer).contains("has not been tested"));
    }
}
