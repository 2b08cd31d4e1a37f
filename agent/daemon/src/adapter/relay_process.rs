//! Starts `mtxfleet node-relay`, and names the files that the relay shares with the agent.

use std::process::Stdio;

use mtxfleet_config::{Config, LogFormat};
use mtxfleet_resolver::relay::{Launch, RelaySettings};

/// The executable of this process, even if the file has been replaced or removed since.
const OWN_EXECUTABLE: &str = "/proc/self/exe";

/// The directory of the relays' sockets, within the state directory.
pub const SUBDIRECTORY: &str = "relay";

/// The file in the state directory through which a relay in its own container reports its CPU and
/// memory usage.
pub const USAGE_FILE: &str = "relay-usage.json";

pub fn executable_id() -> String {
    mtxfleet_proxy::process::RtspSettings::executable_id().unwrap_or_default()
}

/// Returns how the agent finds and starts its relay.
pub fn settings(config: &Config) -> RelaySettings {
    let state_dir = config.node.state_dir.clone();
    let log = config.log.clone();
    let launch: Launch = Box::new(move || {
        let mut command = tokio::process::Command::new(OWN_EXECUTABLE);
        command
            .arg0("mtxfleet")
            .args(["node-relay", "--started-by-agent", "--state-dir"])
            .arg(&state_dir);
        command
            .args(["--log-level", &log.level])
            .args((log.format == LogFormat::Json).then_some("--log-json"));

        // In its own process group, the relay does not receive the agent's Ctrl-C.
        command
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        Box::pin(async move {
            match command.status().await {
                Ok(status) => format!("the relay process exited ({status})"),
                Err(error) => format!("cannot run the relay process: {error}"),
            }
        })
    });

    RelaySettings {
        dir: config.node.state_dir.join(SUBDIRECTORY),
        program: executable_id(),
        launch,
    }
}
