//! The disk.

use std::path::Path;

/// Bytes that are free where this folder is, or would be. sysinfo's list of disks would do, but knows no tmpfs, and a directory's own file system is found more surely by asking
/// for it.
pub fn free_space(dir: &Path) -> Option<u64> {
    let space = dir.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok())?;
    // What is free for ordinary users; the rest is root's reserve.
    Some(space.f_frsize.saturating_mul(space.f_bavail))
}
