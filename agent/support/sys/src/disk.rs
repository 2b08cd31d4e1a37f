//! Measures free disk space.

use std::path::Path;

/// Returns the free bytes on the file system that contains `dir`, or would contain it. This calls
/// `statvfs` directly, because sysinfo's disk list omits tmpfs and makes it harder to find the
/// right file system.
pub fn free_space(dir: &Path) -> Option<u64> {
    let space = dir
        .ancestors()
        .find_map(|dir| rustix::fs::statvfs(dir).ok())?;
    // Count only the space available to ordinary users, without root's reserve.
    Some(space.f_frsize.saturating_mul(space.f_bavail))
}
