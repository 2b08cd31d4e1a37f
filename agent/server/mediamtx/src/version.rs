//! Asks the installed MediaMTX program for its version. A version that is too old exits at startup,
//! so its API cannot be asked.

use std::process::{Command, Stdio};

use hyper::Method;
use mtxfleet_sys::rfc3339;
use mtxfleet_wire::UnixMillis;

use crate::MediaMtx;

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

impl MediaMtx {
    /// Returns the version and the start time of the running server, or `None` if it does not
    /// report them.
    pub async fn running_version(&self) -> Option<(Option<Version>, UnixMillis)> {
        let text = self
            .request(Method::GET, "/v3/info".to_owned(), "")
            .await
            .ok()??;
        let info: serde_json::Value = serde_json::from_str(&text).ok()?;
        Some((
            Version::parse(info["version"].as_str()?),
            rfc3339::parse(info["started"].as_str()?)?,
        ))
    }
}
