//! Recognizes what a remedy from the problem catalogue is meant to do.

/// The purpose of a suggested fix that is written as a systemd command, so that it can be
/// translated for Docker Compose or Kubernetes.
pub(super) enum Intent<'a> {
    RestartAgent,
    RestartMediaMtx,
    RestartBoth,
    Inspect,
    InspectBalancer,
    ReadLog {
        container: &'a str,
    },
    /// A command with no special translation, to be run on the node's machine.
    Run(&'a str),
}

impl<'a> Intent<'a> {
    /// Determines the purpose of a suggested fix. Returns `None` if the fix is the same under
    /// systemd, Docker Compose and Kubernetes.
    pub(super) fn from_remedy(remedy: &'a str) -> Option<Self> {
        let restarts = |unit| remedy.contains(&format!("systemctl restart {unit}"));
        Some(match (restarts("mtxfleet"), restarts("mediamtx")) {
            (true, true) => Self::RestartBoth,
            (true, false) => Self::RestartAgent,
            (false, true) => Self::RestartMediaMtx,
            _ if remedy.contains("systemctl status mtxfleet-") => Self::InspectBalancer,
            _ if remedy.contains("systemctl") => Self::Inspect,
            _ if remedy.contains("journalctl --unit mediamtx") => Self::ReadLog {
                container: "mediamtx",
            },
            // MediaMTX's container runs this command at each start, and logs its error.
            _ if remedy.contains("prepare-recordings") => Self::ReadLog {
                container: "mediamtx",
            },
            _ if remedy.contains("journalctl") => Self::ReadLog { container: "agent" },
            _ => {
                let runs_in_container = |command: &&str| {
                    ["mtxfleet ", "df ", "grep "]
                        .iter()
                        .any(|p| command.starts_with(p))
                };
                Self::Run(remedy.strip_prefix("on NAME: ").filter(runs_in_container)?)
            }
        })
    }
}
