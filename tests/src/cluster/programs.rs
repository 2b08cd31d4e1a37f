//! Locates the programs that the test cluster runs.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};

/// Directories that are searched in addition to `PATH`. Debian installs haproxy in a directory that
/// is not on an ordinary user's `PATH`.
const EXTRA_DIRECTORIES: [&str; 3] = ["/usr/sbin", "/usr/local/sbin", "/sbin"];

/// Finds an installed program.
///
/// # Errors
/// Fails if the program is not installed. The error says how to install it.
pub fn find(name: &str) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(EXTRA_DIRECTORIES.map(PathBuf::from))
        .map(|directory| directory.join(name))
        .find(|candidate| candidate.is_file())
        .with_context(|| format!("{name} is not installed; run tests/setup/install-missing.sh"))
}

/// This environment variable selects the `mtxfleet` binary to test. `make package-test` sets it.
pub const TESTED: &str = "MTXFLEET_BIN";

/// Finds a binary of this workspace next to the running executable, or one level up because tests
/// run from `deps/`.
///
/// # Errors
/// Fails if the binary has not been built. The error says how to build it.
pub fn of_workspace(name: &str) -> Result<PathBuf> {
    if let Some(tested) = std::env::var_os(TESTED).filter(|_| name == "mtxfleet") {
        return Ok(tested.into());
    }
    let here =
        std::env::current_exe().context("cannot determine the path of the running executable")?;
    let directories = here.ancestors().skip(1).take(2);
    for candidate in directories.map(|directory| directory.join(name)) {
        if candidate.is_file() {
            return Ok(candidate);
        }
    }

    let release = if is_release(&here) { " --release" } else { "" };
    bail!(
        "{name} was not found next to {}; run: cargo build{release} -p mtxfleet -p \
         mtxfleet-tests --bins",
        here.display()
    )
}

fn is_release(path: &Path) -> bool {
    path.components().any(|part| part.as_os_str() == "release")
}
