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

/// Whether `directory` has another owner than `root`, and it or one of its files cannot be read.
/// Below a recording directory, that means that MediaMTX did not create it.
pub fn is_private_to_another(root: &Path, directory: &Path) -> bool {
    const SAMPLED_FILES: usize = 16;
    let owner = |path: &Path| {
        path.metadata()
            .ok()
            .map(|it| std::os::unix::fs::MetadataExt::uid(&it))
    };
    let is_denied = |path: &Path| {
        rustix::fs::access(path, rustix::fs::Access::READ_OK) == Err(rustix::io::Errno::ACCESS)
    };
    let files = || {
        directory
            .read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .take(SAMPLED_FILES)
    };

    // Root may own the top of a volume, which says nothing about MediaMTX's user.
    owner(root).is_some_and(|root| root != 0 && owner(directory) != Some(root))
        && (is_denied(directory) || files().any(|file| is_denied(&file.path())))
}
