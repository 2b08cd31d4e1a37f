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

/// Whether `directory` cannot be listed, and has another owner than `root`. Below a recording
/// directory, that means that MediaMTX did not create it.
pub fn is_private_to_another(root: &Path, directory: &Path) -> bool {
    let owner = |path: &Path| {
        path.metadata()
            .ok()
            .map(|it| std::os::unix::fs::MetadataExt::uid(&it))
    };
    let is_denied = directory
        .read_dir()
        .is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied);
    // Root may own the top of a volume, which says nothing about MediaMTX's user.
    is_denied
        && owner(root).is_some_and(|root| root != 0)
        && owner(directory).is_some_and(|it| Some(it) != owner(root))
}
