//! Checks a configuration file before it is installed. MediaMTX exits if its file is invalid or
//! needs a port or certificate that is unavailable.

use std::io;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use mediamtx_config::{Document, Need};
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

/// The timeout for validating a configuration file. Validation normally takes milliseconds, but
/// takes much longer on a machine that serves a thousand cameras.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(20);

/// An address without a port, on which nothing can listen. A port that the agent occupies would not
/// do, because it becomes free if the agent exits during the validation.
const UNUSABLE_ADDRESS: &str = "mtxfleet-validation";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// MediaMTX rejected the file with this message.
    #[error("MediaMTX rejects the configuration: {0}")]
    Refused(String),
    #[error("MediaMTX would exit: {0}")]
    MissingResource(String),
    /// Validation could not run, so the file may or may not be valid.
    #[error("cannot validate the configuration: {0}")]
    NotValidated(String),
}

/// Validates `text` by starting a second MediaMTX with it.
///
/// The first address that the second MediaMTX tries to bind is unusable. It therefore exits right
/// after parsing the file, before it pulls a camera, runs a hook or deletes a recording.
///
/// # Errors
///
/// See [`Refusal`].
pub async fn accepts(program: &str, text: &str) -> Result<(), Refusal> {
    let untried = |error: io::Error| {
        Refusal::NotValidated(format!("{program}: {error}; check mediamtx.program"))
    };
    let mut command = Command::new(program);
    command
        .arg("/dev/stdin")
        .env("MTX_METRICS", "yes")
        .env("MTX_METRICSADDRESS", UNUSABLE_ADDRESS);
    command
        .env("MTX_METRICSENCRYPTION", "no")
        .env("MTX_LOGDESTINATIONS", "stdout")
        .env("MTX_LOGLEVEL", "error");
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);

    let mut run = command.spawn().map_err(untried)?;
    let mut stdin = run.stdin.take().expect("piped");
    let run_to_exit = async {
        // Ignore write errors. If MediaMTX exits early, its output gives the reason.
        let _ = stdin.write_all(text.as_bytes()).await;
        drop(stdin);
        run.wait_with_output().await
    };
    let output = tokio::time::timeout(VALIDATION_TIMEOUT, run_to_exit)
        .await
        .map_err(|_| {
            Refusal::NotValidated(format!(
                "{program} did not exit within {VALIDATION_TIMEOUT:?}"
            ))
        })?
        .map_err(untried)?;

    let log = String::from_utf8_lossy(&output.stdout);
    // MediaMTX prefixes an error in the file with `ERR:`, and may quote any text from the file.
    if log.contains(UNUSABLE_ADDRESS) && !log.contains("ERR:") {
        return Ok(());
    }

    let log: Vec<&str> = log
        .lines()
        .filter_map(|line| line.split_once("ERR").map(|(_, why)| why))
        .collect();
    let log = redact_urls(log.join("; ").trim_start_matches([':', ' ']));
    Err(if log.is_empty() {
        Refusal::NotValidated(format!(
            "{program} ended without an error message ({})",
            output.status
        ))
    } else {
        Refusal::Refused(log)
    })
}

/// Checks the ports and certificates that `new` needs and the running configuration `old` does not.
/// `file` is the path at which `new` will be installed.
///
/// # Errors
/// Returns [`Refusal::MissingResource`] for the first one that is unavailable.
pub fn check_resources(new: &Document, old: &Document, file: &Path) -> Result<(), Refusal> {
    let had = old.needs();
    let port = |address: &str| address.rsplit_once(':').map(|(_, port)| port.to_owned());
    let is_new = |need: &Need| match need {
        // Compare only ports, because the running MediaMTX may hold the same port on another
        // address.
        Need::Tcp(new) => !had
            .iter()
            .any(|need| matches!(need, Need::Tcp(old) if port(old) == port(new))),
        Need::Udp(new) => !had
            .iter()
            .any(|need| matches!(need, Need::Udp(old) if port(old) == port(new))),
        Need::Certificate { .. } => !had.contains(need),
    };

    for need in new.needs().iter().filter(|need| is_new(need)) {
        match need {
            Need::Tcp(address) => is_free(address, TcpListener::bind(with_wildcard_host(address))),
            Need::Udp(address) => is_free(address, UdpSocket::bind(with_wildcard_host(address))),
            Need::Certificate { certificate, key } => {
                let certificate = Path::new(certificate);
                let key = Path::new(key);
                is_certificate(certificate, key).and_then(|()| may_be_read(key, file))
            }
        }
        .map_err(Refusal::MissingResource)?;
    }

    Ok(())
}

/// Expands an address such as `:8888`, which means all interfaces.
fn with_wildcard_host(address: &str) -> String {
    if address.starts_with(':') {
        format!("[::]{address}")
    } else {
        address.to_owned()
    }
}

/// Interprets the result of a test bind. Errors that do not show the address to be unavailable are
/// ignored, because the agent may have fewer privileges than MediaMTX.
fn is_free<T>(address: &str, bound: io::Result<T>) -> Result<(), String> {
    match bound {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            Err(format!("{address}: the port is in use by another program"))
        }
        Err(error)
            if error.kind() == io::ErrorKind::AddrNotAvailable && !address.starts_with(':') =>
        {
            Err(format!("{address}: {error}"))
        }
        _ => Ok(()),
    }
}

/// Checks that the certificate and key can be parsed. Relative paths are skipped, because only
/// MediaMTX knows their base directory.
fn is_certificate(certificate: &Path, key: &Path) -> Result<(), String> {
    if certificate.is_relative() || key.is_relative() {
        return Ok(());
    }
    let first =
        CertificateDer::pem_file_iter(certificate).and_then(|mut all| all.next().transpose());
    match first {
        Ok(Some(_)) => {}
        Err(error) if is_forbidden(&error) => {}
        Ok(None) => {
            return Err(format!(
                "{}: the file contains no certificate",
                certificate.display()
            ));
        }
        Err(error) => return Err(format!("{}: {error}", certificate.display())),
    }

    match PrivateKeyDer::from_pem_file(key) {
        Err(error) if !is_forbidden(&error) => Err(format!("{}: {error}", key.display())),
        _ => Ok(()),
    }
}

/// Whether the agent lacks permission to read the file. MediaMTX may still be able to read it.
fn is_forbidden(error: &pem::Error) -> bool {
    matches!(error, pem::Error::Io(error) if error.kind() == io::ErrorKind::PermissionDenied)
}

/// Rejects a private key file that MediaMTX would be unable to read. If the configuration directory
/// belongs to another group, MediaMTX runs as a different user. It then cannot read a key that only
/// root or the agent may read.
fn may_be_read(key: &Path, file: &Path) -> Result<(), String> {
    let of = |path: &Path| std::fs::metadata(path).ok();
    let directory = file
        .parent()
        .filter(|directory| !directory.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let (Some(me), Some(key_file), Some(directory)) =
        (of(Path::new("/proc/self")), of(key), of(directory))
    else {
        return Ok(());
    };

    let is_another = directory.gid() != me.gid();
    if is_another && key_file.mode() & 0o044 == 0 && [0, me.uid()].contains(&key_file.uid()) {
        return Err(format!(
            "{}: MediaMTX has no permission to read this file; change its group to MediaMTX's \
             and its mode to 0640",
            key.display()
        ));
    }
    Ok(())
}

/// Replaces every word that contains a URL with `...`. MediaMTX repeats URLs in its errors, and
/// they may contain passwords, even in the path. Splitting on spaces is safe because URLs contain
/// none.
pub fn redact_urls(text: &str) -> String {
    let words: Vec<&str> = text
        .split(' ')
        .map(|word| if word.contains("://") { "..." } else { word })
        .collect();
    words.join(" ")
}
