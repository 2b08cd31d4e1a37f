//! Finds executables and their libraries.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

/// Debian installs HAProxy and keepalived here, outside the `PATH` of ordinary users.
const SYSTEM_DIRECTORIES: [&str; 2] = ["/usr/local/sbin", "/usr/sbin"];

/// Returns the file that runs as `program`, which is a name or a path.
pub fn find(program: &str) -> Option<PathBuf> {
    let is_executable = |file: &PathBuf| {
        file.metadata()
            .is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
    };
    if program.contains('/') {
        return Some(PathBuf::from(program)).filter(is_executable);
    }

    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(SYSTEM_DIRECTORIES.map(PathBuf::from))
        .map(|directory| directory.join(program))
        .find(is_executable)
}

/// Returns the shared libraries that a process has loaded. `process` is its ID or `self`. The kernel
/// appends ` (deleted)` to the name of a file that has been replaced, so that path does not exist.
pub fn libraries(process: &str) -> BTreeSet<PathBuf> {
    let maps = std::fs::read_to_string(format!("/proc/{process}/maps")).unwrap_or_default();
    let files = maps
        .lines()
        .filter_map(|line| Some(&line[line.find('/')?..]));
    files
        .filter(|file| file.contains(".so"))
        .map(PathBuf::from)
        .collect()
}
