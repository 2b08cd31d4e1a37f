//! Asks the installed MediaMTX program for its version. A version that is too old exits at startup,
//! so its API cannot be asked.

use std::process::{Command, Stdio};

pub use mtxfleet_node::server::version::{Support, Version};

/// Returns the version of `program`, or `None` if it is not installed or reports none. This call
/// blocks briefly.
pub fn installed(program: &str) -> Option<Version> {
    let output = Command::new(program)
        .arg("--version")
        .stdin(Stdio::null())
        .output()
        .ok()?;
    Version::parse(&String::from_utf8_lossy(&output.stdout))
}
