//! Drops root privileges before a command touches files that the agent's account controls.
//!
//! The agent's account owns `/etc/mtxfleet`, because the agent writes `mediamtx.yml` there. That account could replace
//! any file in the directory with a symlink, or make `agent.toml` name any path. Commands run by root therefore access
//! these files with the permissions of the agent's account.
//!
//! On Linux, user and group IDs are per thread, and new threads inherit them.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

pub(super) const FOLDER: &str = "/etc/mtxfleet";

#[derive(Debug, Clone, Copy)]
pub(super) struct Owner {
    user: u32,
    /// The group of the directory, which is MediaMTX's group.
    group: u32,
}

impl Owner {
    /// Returns the account to switch to before accessing `path`. Returns `None` unless the process runs as root and
    /// `path` is inside a configuration directory that another account owns.
    pub(super) fn of(path: &Path) -> Option<Self> {
        Self::within(Path::new(FOLDER), path)
    }

    fn within(folder: &Path, path: &Path) -> Option<Self> {
        let is_inside = geteuid().is_root() && std::path::absolute(path).ok()?.starts_with(folder);
        let folder = std::fs::metadata(folder).ok().filter(|folder| is_inside && folder.uid() != 0)?;
        Some(Self { user: folder.uid(), group: folder.gid() })
    }

    /// Permanently switches the current thread to this account. Call this before the thread spawns other threads.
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

/// Runs `work` as the owner of `path`. Use this for any access to `path`, or to a file that its contents name.
pub(super) fn as_owner_of<T: Send>(path: &Path, work: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
    match Owner::of(path) {
        Some(owner) => owner.does(work),
        None => work(),
    }
}

/// Like [`as_owner_of`], but the switch lasts for the rest of the command.
pub(super) fn become_owner_of(path: &Path) -> std::io::Result<()> {
    Owner::of(path).map_or(Ok(()), Owner::take_on)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;

    #[test]
    fn a_link_in_the_agents_folder_leads_root_nowhere_that_the_agent_cannot_go() {
        let around = tempfile::tempdir().expect("create a temporary directory");
        let (folder, roots) = (around.path().join("mtxfleet"), around.path().join("shadow"));
        let link = folder.join("http.token");
        std::fs::set_permissions(around.path(), PermissionsExt::from_mode(0o755)).expect("set permissions");
        std::fs::create_dir(&folder).expect("create the directory");
        assert!(Owner::within(&folder, &link).is_none(), "no switch is needed for the caller's own directory");
        if !geteuid().is_root() {
            return eprintln!("skipped: testing the privilege drop requires root");
        }
        std::fs::write(&roots, "secret").expect("written");
        std::fs::set_permissions(&roots, PermissionsExt::from_mode(0o640)).expect("set permissions");
        symlink(&roots, &link).expect("linked");
        chown(&folder, Some(60_001), Some(60_002)).expect("root can change the owner");
        assert!(Owner::within(&folder, &roots).is_none());
        let owner = Owner::within(&folder, &link).expect("another account owns the directory");
        assert!(
            owner.does(|| Ok(std::fs::read(&link)?)).is_err() && owner.does(|| Ok(std::fs::write(&link, "")?)).is_err()
        );
        owner.does(|| Ok(std::fs::write(folder.join("new"), "")?)).expect("the owner can write to its directory");
        let new = std::fs::metadata(folder.join("new")).expect("the file exists");
        assert_eq!((new.uid(), new.gid()), (60_001, 60_002));
        assert_eq!(std::fs::read(&link).expect("this thread is still root"), b"secret");
    }
}
