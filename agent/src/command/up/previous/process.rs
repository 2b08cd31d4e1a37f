//! Reads from `/proc` how a process was started and where it listens, and starts it again.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use mtxfleet_sys::program;

use crate::command::init::old_server::quote;

pub(crate) struct Process {
    pub program: PathBuf,
    pub directory: PathBuf,
    pub environment: Vec<(String, String)>,
    /// Whether its paths lead to other files here, as in a container.
    pub has_own_root: bool,
    arguments: Vec<OsString>,
    /// The options of `setpriv` for its user and groups.
    account: [String; 3],
    umask: u32,
    /// Its network namespace, if that is not ours. The open file keeps it in existence.
    network: Option<File>,
    log: Option<File>,
}

impl Process {
    pub(super) fn read(pid: u32) -> anyhow::Result<Self> {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let list = |name: &str| {
            let bytes = fs::read(process.join(name))?;
            let parts = bytes
                .split(|byte| *byte == 0)
                .filter(|part| !part.is_empty());
            anyhow::Ok(Vec::from_iter(
                parts.map(|part| OsStr::from_bytes(part).to_owned()),
            ))
        };
        let variable = |entry: &OsString| {
            let (name, value) = entry.to_str()?.split_once('=')?;
            Some((name.to_owned(), value.to_owned()))
        };
        let is_own = |name: &str| {
            let identity = |of: &Path| {
                fs::metadata(of.join(name))
                    .ok()
                    .map(|it| (it.dev(), it.ino()))
            };
            identity(&process) != identity(Path::new("/proc/self"))
        };

        let program = fs::read_link(process.join("exe"))?;
        let output = Some(process.join("fd/1")).filter(|output| output.is_file());
        let status = fs::read_to_string(process.join("status"))?;
        let umask = status
            .lines()
            .find_map(|line| line.strip_prefix("Umask:\t"));
        Ok(Self {
            umask: u32::from_str_radix(umask.unwrap_or("022"), 8)?,
            program: program
                .to_string_lossy()
                .trim_end_matches(" (deleted)")
                .into(),
            directory: fs::read_link(process.join("cwd"))?,
            environment: list("environ")?.iter().filter_map(variable).collect(),
            has_own_root: is_own("root"),
            arguments: list("cmdline")?.into_iter().skip(1).collect(),
            account: account(&status).context("cannot read the old server's user")?,
            network: is_own("ns/net")
                .then(|| File::open(process.join("ns/net")))
                .transpose()?,
            // Root must not give the process a file that it could only read.
            log: output
                .filter(|output| {
                    output
                        .symlink_metadata()
                        .is_ok_and(|link| link.mode() & 0o200 != 0)
                })
                .and_then(|output| File::options().append(true).open(output).ok()),
        })
    }

    pub(crate) const fn has_own_network(&self) -> bool {
        self.network.is_some()
    }

    pub(super) fn start_again(&self) -> anyhow::Result<()> {
        ensure!(!self.has_own_root, "its container has no known engine");
        let tool = |name| {
            program::find(name)
                .map(OsString::from)
                .with_context(|| format!("{name} is not installed"))
        };
        let mut words = Vec::new();
        if let Some(network) = &self.network {
            let option = format!(
                "--net=/proc/{}/fd/{}",
                std::process::id(),
                network.as_raw_fd()
            );
            words.extend([tool("nsenter")?, option.into()]);
        }
        if rustix::process::geteuid().is_root() {
            words.push(tool("setpriv")?);
            words.extend(self.account.clone().map(OsString::from));
        }

        // Another user's variables, such as LD_PRELOAD, must not reach the programs that run as root.
        // They must not appear on a command line either, so a shell reads them from its input.
        words.push("/bin/sh".into());
        let script = tempfile::tempfile()?;
        script.write_all_at(self.script().as_bytes(), 0)?;

        let log = || {
            self.log
                .as_ref()
                .and_then(|log| log.try_clone().ok())
                .map_or_else(Stdio::null, Stdio::from)
        };
        Command::new(&words[0])
            .args(&words[1..])
            .arg("-s")
            .arg(&self.program)
            .args(&self.arguments)
            .env_clear()
            .current_dir(&self.directory)
            .stdin(script)
            .stdout(log())
            .stderr(log())
            .process_group(0)
            .spawn()?;
        Ok(())
    }

    /// A name that a shell cannot export, such as `MTX_PATHS_CAM-1_SOURCE`, needs `env`.
    fn script(&self) -> String {
        let mut exports = format!("umask {:o}\n", self.umask);
        let mut others = String::new();
        for (name, value) in &self.environment {
            let word = quote(Path::new(&format!("{name}={value}")));
            let is_identifier = name.starts_with(|c: char| !c.is_ascii_digit())
                && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
            match is_identifier {
                true => exports += &format!("export {word}\n"),
                false => others += &format!(" {word}"),
            }
        }
        format!("{exports}exec /usr/bin/env --{others} \"$@\" </dev/null\n")
    }
}

fn account(status: &str) -> Option<[String; 3]> {
    let ids = |key| {
        Some(
            status
                .lines()
                .find_map(|line| line.strip_prefix(key))?
                .split_whitespace(),
        )
    };
    let groups = match &Vec::from_iter(ids("Groups:")?)[..] {
        [] => "--clear-groups".to_owned(),
        groups => format!("--groups={}", groups.join(",")),
    };
    Some([
        format!("--reuid={}", ids("Uid:")?.next()?),
        format!("--regid={}", ids("Gid:")?.next()?),
        groups,
    ])
}

/// The kernel's table of sockets, and the state in which a socket of that table waits for clients.
pub(super) const TCP: (&str, &str) = ("tcp", "0A");
pub(super) const UDP: (&str, &str) = ("udp", "07");

/// Returns the ports on which a process listens. There are none once it has exited.
pub(super) fn ports(pid: u32, (table, state): (&str, &str)) -> BTreeSet<u16> {
    let files = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    let sockets = BTreeSet::from_iter(files.filter_map(|file| fs::read_link(file.path()).ok()));
    let port = |line: &str| {
        let fields = Vec::from_iter(line.split_whitespace());
        let is_own = sockets.contains(Path::new(&format!("socket:[{}]", fields.get(9)?)));
        let port = u16::from_str_radix(fields[1].rsplit(':').next()?, 16).ok();
        port.filter(|_| is_own && fields[3] == state)
    };
    let tables = ["", "6"].map(|family| {
        fs::read_to_string(format!("/proc/{pid}/net/{table}{family}")).unwrap_or_default()
    });
    tables.concat().lines().filter_map(port).collect()
}
