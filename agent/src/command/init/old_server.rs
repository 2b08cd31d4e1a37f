//! Finds a standalone MediaMTX that is running on this machine, and tells the operator how to
//! replace it with the new node and how to go back. `init` itself never stops that server or
//! changes its files.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use mediamtx_config::{Document, Yaml};
use mtxfleet_import::recordings;

use super::host::{device, is_writable_in_units};

/// The files that MediaMTX tries when it is started without an argument (`internal/core/core.go`,
/// v1.20.1).
const DEFAULT_FILES: [&str; 5] = [
    "rtsp-simple-server.yml",
    "mediamtx.yml",
    "/usr/local/etc/mediamtx.yml",
    "/usr/etc/mediamtx.yml",
    "/etc/mediamtx/mediamtx.yml",
];

pub(crate) const UNIT_DIR: &str = "/etc/systemd/system";

/// The name under which the operator's unit is kept if it has the same name as the packaged one.
pub(crate) const KEPT_UNIT: &str = "mediamtx-before-mtxfleet";

/// Takes new recordings inside the old server's directory. No stream can have this name, so that
/// server's cleaner leaves them alone.
pub(crate) const SUBDIRECTORY: &str = "@mtxfleet";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OldServer {
    pub pid: u32,
    pub manager: Manager,
    /// The path of the standalone MediaMTX's configuration file, as its own process sees it.
    pub file: PathBuf,
    /// The directory to which the standalone MediaMTX records, if it records and is not in a
    /// container.
    pub recordings: Option<PathBuf>,
}

/// What started the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Manager {
    Unit(String),
    Container {
        /// The program `docker` or `podman`.
        engine: &'static str,
        id: String,
    },
    Shell,
}

impl OldServer {
    /// Searches `proc` for a MediaMTX with a hand-written file. A server that is bound to an
    /// address other than the node's is ignored, because the node does not replace it.
    pub(crate) fn find(proc: &Path, advertise: Option<&str>) -> Option<Self> {
        Self::search(proc, &|_, text| listens_at(text, advertise))
            .into_iter()
            .next()
    }

    /// Searches for each MediaMTX that runs with `file`, also in a container that has the file
    /// mounted.
    pub(crate) fn running_with(file: &Path) -> Vec<Self> {
        let identity = |file: &Path| {
            fs::metadata(file)
                .ok()
                .map(|found| (found.dev(), found.ino()))
        };
        Self::search(Path::new("/proc"), &|its_file, _| {
            identity(its_file) == identity(file)
        })
    }

    /// `is_wanted` receives the path and the text of each server's file.
    fn search(proc: &Path, is_wanted: &dyn Fn(&Path, &str) -> bool) -> Vec<Self> {
        let pids = fs::read_dir(proc)
            .into_iter()
            .flatten()
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        pids.filter_map(|pid: u32| Self::inspect(&proc.join(pid.to_string()), pid, is_wanted))
            .collect()
    }

    fn inspect(process: &Path, pid: u32, is_wanted: &dyn Fn(&Path, &str) -> bool) -> Option<Self> {
        let read = |name: &str| fs::read_to_string(process.join(name)).ok();
        read("comm").filter(|name| name.trim() == "mediamtx")?;
        // Note whether a system account or the current user owns the process. Any user can start a
        // program named `mediamtx`, and that program's configuration file would influence where the
        // node records.
        let owner = fs::metadata(process).ok()?.uid();
        let is_trusted = owner < 1000 || owner == rustix::process::geteuid().as_raw();
        let directory = fs::read_link(process.join("cwd")).ok()?;
        let command = read("cmdline")?;
        let given = command
            .split('\0')
            .skip(1)
            .find(|argument| !argument.is_empty() && !argument.starts_with('-'));
        let inside = |file: &Path| {
            process
                .join("root")
                .join(file.strip_prefix("/").unwrap_or(file))
        };
        let candidates = given
            .map_or(DEFAULT_FILES.to_vec(), |given| vec![given])
            .into_iter()
            .map(|file| directory.join(file));
        let file: PathBuf = candidates
            .filter(|file| !file.starts_with("/dev"))
            .find(|file| inside(file).is_file())?
            .components()
            .collect();
        let text = crate::command::input::text(&inside(&file), 1 << 24)
            .ok()
            .filter(|text| !Document::is_rendered(text))?;

        if !is_wanted(&inside(&file), &text) {
            return None;
        }

        let manager = Manager::from_cgroup(&read("cgroup").unwrap_or_default());
        let record_path = mtxfleet_import::read(text.as_bytes(), &Default::default())
            .ok()
            .and_then(|source| source.record_paths.patterns.into_iter().next());
        let record_path =
            record_path.filter(|_| is_trusted && !matches!(manager, Manager::Container { .. }));
        let recordings = record_path
            .map(|path| directory.join(recordings::split(&path).0))
            .filter(|directory| directory.is_dir());
        Some(Self {
            pid,
            manager,
            file,
            recordings,
        })
    }

    /// Returns a directory for new recordings on the disk that holds the old ones, unless `default`
    /// is on that disk.
    pub(crate) fn recording_dir(&self, default: &Path) -> Option<PathBuf> {
        let old = self
            .recordings
            .as_ref()
            .filter(|old| is_writable_in_units(old))
            .filter(|old| device(old) != device(default))?;
        let beside = PathBuf::from(format!("{}-mtxfleet", old.display()));

        Some(if device(&beside) == device(old) {
            beside
        } else {
            old.join(SUBDIRECTORY)
        })
    }

    /// Returns the steps of the switch. `start` starts the node, and `flags` select it for
    /// `mtxfleet import`.
    pub(crate) fn instructions(&self, start: &str, flags: &str, has_units: bool) -> String {
        let has_same_name = has_units && self.manager == Manager::Unit("mediamtx".to_owned());
        let (stop, resume) = match &self.manager {
            // The operator's systemd unit has the same name as the packaged unit and hides it.
            // Rename the operator's unit, because `systemctl revert` would delete it.
            Manager::Unit(_) if has_same_name => {
                let mut stop = "systemctl disable --now mediamtx".to_owned();
                for suffix in ["service", "service.d"]
                    .iter()
                    .filter(|suffix| Path::new(&format!("{UNIT_DIR}/mediamtx.{suffix}")).exists())
                {
                    _ = write!(
                        stop,
                        " && mv {UNIT_DIR}/mediamtx.{suffix} {UNIT_DIR}/{KEPT_UNIT}.{suffix}"
                    );
                }

                (
                    stop + " && systemctl daemon-reload",
                    format!("run `systemctl enable --now {KEPT_UNIT}`"),
                )
            }
            Manager::Unit(unit) => (
                format!("systemctl disable --now {unit}"),
                format!("run `systemctl enable --now {unit}`"),
            ),
            Manager::Container { engine, id } => (
                format!("{engine} stop {id}"),
                format!("run `{engine} start {id}`"),
            ),
            Manager::Shell => (
                format!("kill {}", self.pid),
                "start the old server as before".to_owned(),
            ),
        };

        let mut text = format!(
            "Another MediaMTX is running (process {pid}, {config_file}). To replace it, run the commands below. They \
             stop that server, start mtxfleet, and import the server's cameras, users, retention and recordings. To \
             preview the import, add --dry-run to `mtxfleet import`.\n  {stop}\n  {start}\n  ",
            pid = self.pid,
            config_file = self.file.display()
        );
        _ = match (&self.manager, &self.recordings) {
            (Manager::Container { .. }, _) => {
                writeln!(
                    text,
                    "mtxfleet import FILE --recordings DIRECTORY{flags}\nReplace FILE and DIRECTORY with the host \
                     paths of the container's mediamtx.yml and recordings."
                )
            }
            (_, Some(directory)) => {
                writeln!(
                    text,
                    "mtxfleet import {} --recordings {}{flags}",
                    quote(&self.file),
                    quote(directory)
                )
            }
            (_, None) => writeln!(text, "mtxfleet import {}{flags}", quote(&self.file)),
        };

        let stop_node = if has_units {
            "run `systemctl disable --now mediamtx mtxfleet`"
        } else {
            "stop the node"
        };
        text + &format!(
            "The old server's files stay as they are. To return to the old server, {stop_node}, \
             then {resume}."
        )
    }
}

fn listens_at(config: &str, advertise: Option<&str>) -> bool {
    if let Ok(document) = Document::parse(config)
        && let Some(Yaml::Text(address)) = document.settings().get("rtspAddress")
        && let Some((host, _)) = address.rsplit_once(':')
    {
        return ["", "0.0.0.0", "[::]"].contains(&host)
            || Some(host.trim_matches(['[', ']'])) == advertise;
    }
    true
}

impl Manager {
    fn from_cgroup(cgroup: &str) -> Self {
        let groups = || cgroup.lines().filter_map(|line| line.rsplit('/').next());
        let id = |group: &str| {
            let id = group
                .trim_start_matches("docker-")
                .trim_start_matches("libpod-")
                .trim_end_matches(".scope");
            (id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
                .then(|| id[..12].to_owned())
        };

        // Accept only a unit whose name suggests a video server. A MediaMTX that was started by
        // hand can run inside the unit of a login service, which must not be stopped.
        let is_own_unit = |unit: &&str| {
            ["mtx", "rtsp", "stream", "cam", "video", "nvr"]
                .iter()
                .any(|word| unit.contains(word))
        };
        let unit = groups()
            .find_map(|group| group.strip_suffix(".service"))
            .filter(is_own_unit)
            .filter(|_| cgroup.contains("system.slice"));
        let engine = if cgroup.contains("libpod") {
            "podman"
        } else {
            "docker"
        };
        cgroup
            .split(['/', '\n'])
            .rev()
            .find_map(id)
            .map(|id| Self::Container { engine, id })
            .or(unit.map(|unit| Self::Unit(unit.to_owned())))
            .unwrap_or(Self::Shell)
    }
}

/// Quotes a path for a shell, if necessary.
pub(crate) fn quote(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    if is_plain {
        text
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Looks for a server in a mock `/proc`, whose only process has this configuration and control
    /// group.
    fn find(root: &Path, config: &str, cgroup: &str) -> Option<OldServer> {
        let proc = tempfile::tempdir().expect("a directory");
        let home = root.join("old server");
        let process = proc.path().join("42");
        [&process, &home.join("recordings")]
            .into_iter()
            .for_each(|path| fs::create_dir_all(path).expect("created"));

        for (file, text) in [
            ("comm", "mediamtx\n"),
            ("cmdline", "./mediamtx\0"),
            ("cgroup", cgroup),
        ] {
            fs::write(process.join(file), text).expect("written");
        }

        fs::write(home.join("mediamtx.yml"), config).expect("written");
        symlink(&home, process.join("cwd"))
            .and_then(|()| symlink("/", process.join("root")))
            .expect("linked");
        OldServer::find(proc.path(), Some("10.0.0.5"))
    }

    #[test]
    fn instructions_stop_the_old_server_and_keep_its_unit() {
        let root = tempfile::tempdir().expect("a directory");
        let steps = |cgroup: &str| {
            let server = find(
                root.path(),
                "paths:\n  all_others:\n    record: yes\n",
                cgroup,
            )
            .expect("found");
            server.instructions("START", "", true)
        };
        let home = root.path().join("old server").display().to_string();
        let same_name = steps("0::/system.slice/mediamtx.service\n");

        assert!(
            same_name.contains(&format!(
                "START\n  mtxfleet import '{home}/mediamtx.yml' --recordings '{home}/recordings'\n"
            )),
            "{same_name}"
        );
        assert!(
            same_name.contains("systemctl enable --now mediamtx-before-mtxfleet"),
            "{same_name}"
        );
        assert!(
            steps("0::/system.slice/rtsp.service\n").contains("  systemctl disable --now rtsp\n")
        );
        assert!(steps("0::/system.slice/ssh.service\n").contains("  kill 42\n"));
        assert!(
            steps(&format!(
                "0::/system.slice/docker-{}.scope\n",
                "ab".repeat(32)
            ))
            .contains("  docker stop abababababab\n")
        );
        let podman = format!(
            "0::/machine.slice/libpod-{}.scope/container\n",
            "cd".repeat(32)
        );
        assert!(steps(&podman).contains("  podman stop cdcdcdcdcdcd\n"));
    }

    #[test]
    fn nodes_and_servers_on_other_addresses_are_ignored() {
        let root = tempfile::tempdir().expect("a directory");
        assert!(find(root.path(), "# Ingestion node of mtxfleet, rendered\n", "").is_none());
        assert!(find(root.path(), "rtspAddress: 10.0.0.6:8554\n", "").is_none());
        assert!(find(root.path(), "rtspAddress: 10.0.0.5:8554\n", "").is_some());
    }
}
