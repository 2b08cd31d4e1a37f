//! Drops root privileges before a command touches files that the agent's account controls.
//!
//! The agent's account owns `/etc/mtxfleet`, because the agent writes `mediamtx.yml` there. That
//! account could replace any file in the directory with a symlink, or make `agent.toml` name any
//! path. Commands run by root therefore access these files with the permissions of the agent's
//! account.
//!
//! On Linux, user and group IDs are per thread, and new threads inherit them.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

pub const CONFIG_DIR: &str = "/etc/mtxfleet";

#[derive(Debug, Clone, Copy)]
pub struct Owner {
    user: u32,
    /// The group of the directory, which is MediaMTX's group.
    group: u32,
}

impl Owner {
    /// Returns the account to switch to before accessing `path`. Returns `None` unless the process
    /// runs as root and `path` is inside a configuration directory that another account owns.
    pub fn for_file(path: &Path) -> Option<Self> {
        Self::within(Path::new(CONFIG_DIR), path)
    }

    fn within(dir: &Path, path: &Path) -> Option<Self> {
        let is_inside = geteuid().is_root() && std::path::absolute(path).ok()?.starts_with(dir);
        let dir = std::fs::metadata(dir)
            .ok()
            .filter(|dir| is_inside && dir.uid() != 0)?;
        Some(Self {
            user: dir.uid(),
            group: dir.gid(),
        })
    }

    /// Permanently switches the current thread to this account. Call this before the thread spawns
    /// other threads.
    pub fn switch_to(self) -> std::io::Result<()> {
        let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
        let own_group = users.lines().find_map(|line| {
            let mut ids = line.split(':').skip(2).map(str::parse::<u32>);
            ids.next()?
                .ok()
                .filter(|user| *user == self.user)
                .and(ids.next()?.ok())
        });
        let user = Uid::from_raw(self.user);
        let group = Gid::from_raw(self.group);
        set_thread_groups(&Vec::from_iter(own_group.map(Gid::from_raw)))?;
        set_thread_res_gid(group, group, group)?;
        Ok(set_thread_res_uid(user, user, user)?)
    }

    fn run_as<T: Send>(self, work: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
        let work = || {
            self.switch_to()
                .map_err(anyhow::Error::from)
                .and_then(|()| work())
        };
        std::thread::scope(|scope| scope.spawn(work).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// Runs `work` as the owner of `path`. Use this for any access to `path`, or to a file that its
/// contents name.
pub fn as_owner_of<T: Send>(
    path: &Path,
    work: impl FnOnce() -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    match Owner::for_file(path) {
        Some(owner) => owner.run_as(work),
        None => work(),
    }
}

/// Drops root privileges for the rest of the command if the agent's account controls `path`.
/// [`as_owner_of`] does the same for a single operation.
pub fn become_owner_of(path: &Path) -> std::io::Result<()> {
    Owner::for_file(path).map_or(Ok(()), Owner::switch_to)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;

    #[test]
    fn root_follows_symlinks_in_config_dir_with_agent_permissions() {
        let parent = tempfile::tempdir().expect("create a temporary directory");
        let dir = parent.path().join("mtxfleet");
        let root_file = parent.path().join("shadow");
        let link = dir.join("http.token");
        std::fs::set_permissions(parent.path(), PermissionsExt::from_mode(0o755))
            .expect("set permissions");
        std::fs::create_dir(&dir).expect("create the directory");
        assert!(
            Owner::within(&dir, &link).is_none(),
            "no switch is needed for the caller's own directory"
        );

        if !geteuid().is_root() {
            return mtxfleet_test_support::notes::skipped("the privilege drop", "it needs root");
        }
        std::fs::write(&root_file, "secret").expect("written");
        std::fs::set_permissions(&root_file, PermissionsExt::from_mode(0o640))
            .expect("set permissions");
        symlink(&root_file, &link).expect("linked");
        chown(&dir, Some(60_001), Some(60_002)).expect("root can change the owner");
        assert!(Owner::within(&dir, &root_file).is_none());

        let owner = Owner::within(&dir, &link).expect("another account owns the directory");
        assert!(
            owner.run_as(|| Ok(std::fs::read(&link)?)).is_err()
                && owner.run_as(|| Ok(std::fs::write(&link, "")?)).is_err()
        );

        owner
            .run_as(|| Ok(std::fs::write(dir.join("new"), "")?))
            .expect("the owner can write to its directory");
        let new = std::fs::metadata(dir.join("new")).expect("the file exists");
        assert_eq!((new.uid(), new.gid()), (60_001, 60_002));
        assert_eq!(
            std::fs::read(&link).expect("this thread is still root"),
            b"secret"
        );
    }
}
