//! Root does not trust the agent's account.
//!
//! That account owns `/etc/mtxfleet`, since the agent writes MediaMTX's file there. So it can make any name in that folder lead to any file,
//! and `agent.toml` name any. Whatever root's commands do with these, they do with the rights of that account.
//!
//! Linux keeps rights for each thread, and those that it starts inherit them.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

pub(super) const FOLDER: &str = "/etc/mtxfleet";

#[derive(Debug, Clone, Copy)]
pub(super) struct Owner {
    user: u32,
    /// The folder's, which is MediaMTX's.
    group: u32,
}

impl Owner {
    /// Of a path that root must not trust; `None` for any other, and for anybody but root.
    pub(super) fn of(path: &Path) -> Option<Self> {
        Self::within(Path::new(FOLDER), path)
    }

    fn within(folder: &Path, path: &Path) -> Option<Self> {
        let is_inside = geteuid().is_root() && std::path::absolute(path).ok()?.starts_with(folder);
        let folder = std::fs::metadata(folder).ok().filter(|folder| is_inside && folder.uid() != 0)?;
        Some(Self { user: folder.uid(), group: folder.gid() })
    }

    /// For good. Before this thread has started others.
    pub(super) fn take_on(self) -> std::io::Result<()> {
        let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
        let own_group = users.lines().find_map(|line| {
            let mut ids = line.split(':').skip(2).map(str::parse::<u32>);
            ids.next()?.ok().filter(|user| *user == self.user).and(ids.next()?.ok())
        });
        let (user, group) = (Uid::from_raw(self.user), Gid::from_raw(self.group));
        set_thread_groups(&Vec::from_iter(own_group.map(Gid::from_raw)))?;
        set_thread_res_gid(group, group, group)?;
        Ok(set_thread_res_uid(user, user, user)?)
    }

    fn does<T: Send>(self, work: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
        let work = || self.take_on().map_err(anyhow::Error::from).and_then(|()| work());
        std::thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// Work with `path`, or with what the file there names.
pub(super) fn as_owner_of<T: Send>(path: &Path, work: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
    match Owner::of(path) {
        Some(owner) => owner.does(work),
        None => work(),
    }
}

/// The same for all that this command does from here on.
pub(super) fn become_owner_of(path: &Path) -> std::io::Result<()> {
    Owner::of(path).map_or(Ok(()), Owner::take_on)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;

    #[test]
    fn a_link_in_the_agents_folder_leads_root_nowhere_that_the_agent_cannot_go() {
        let around = tempfile::tempdir().expect("a folder");
        let (folder, roots) = (around.path().join("mtxfleet"), around.path().join("shadow"));
        let link = folder.join("http.token");
        std::fs::set_permissions(around.path(), PermissionsExt::from_mode(0o755)).expect("its own");
        std::fs::create_dir(&folder).expect("made");
        assert!(Owner::within(&folder, &link).is_none(), "a folder of one's own");
        if !geteuid().is_root() {
            return eprintln!("skipped: what root does in another's folder: this is not root");
        }
        std::fs::write(&roots, "secret").expect("written");
        std::fs::set_permissions(&roots, PermissionsExt::from_mode(0o640)).expect("its own");
        symlink(&roots, &link).expect("linked");
        chown(&folder, Some(60_001), Some(60_002)).expect("root may");
        assert!(Owner::within(&folder, &roots).is_none());
        let owner = Owner::within(&folder, &link).expect("another's");
        assert!(
            owner.does(|| Ok(std::fs::read(&link)?)).is_err() && owner.does(|| Ok(std::fs::write(&link, "")?)).is_err()
        );
        owner.does(|| Ok(std::fs::write(folder.join("new"), "")?)).expect("its own folder");
        let new = std::fs::metadata(folder.join("new")).expect("there");
        assert_eq!((new.uid(), new.gid()), (60_001, 60_002));
        assert_eq!(std::fs::read(&link).expect("this thread is root still"), b"secret");
    }
}
