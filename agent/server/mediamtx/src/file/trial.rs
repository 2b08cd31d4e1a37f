//! Whether MediaMTX takes a file, and finds what it needs for it: it ends when not.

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

/// It takes some milliseconds, and more beside a thousand cameras.
const ANSWERS_WITHIN: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// What MediaMTX says.
    #[error("MediaMTX refuses it: {0}")]
    Refused(String),
    #[error("MediaMTX would end: {0}")]
    Lacking(String),
    /// Nothing is known of the file.
    #[error("it cannot be tried: {0}")]
    Untried(String),
}

/// Starts another MediaMTX with this text as its file. It reads all of it, and then finds the first address that it is to listen
/// at taken, by us: it ends before it pulls a camera, runs a hook or deletes a recording.
///
/// # Errors
/// See [`Refusal`].
pub async fn accepts(program: &str, text: &str) -> Result<(), Refusal> {
    let untried = |error: io::Error| Refusal::Untried(format!("{program}: {error}; mediamtx.program names it"));
    let taken = TcpListener::bind(("127.0.0.1", 0)).map_err(untried)?;
    let address = taken.local_addr().map_err(untried)?.to_string();
    let mut command = Command::new(program);
    command.arg("/dev/stdin").env("MTX_METRICS", "yes").env("MTX_METRICSADDRESS", &address);
    command.env("MTX_METRICSENCRYPTION", "no").env("MTX_LOGDESTINATIONS", "stdout").env("MTX_LOGLEVEL", "error");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut run = command.spawn().map_err(untried)?;
    let mut stdin = run.stdin.take().expect("piped");
    let told = async {
        // One that ended before it had read all says why.
        let _ = stdin.write_all(text.as_bytes()).await;
        drop(stdin);
        run.wait_with_output().await
    };
    let output = tokio::time::timeout(ANSWERS_WITHIN, told)
        .await
        .map_err(|_| Refusal::Untried(format!("{program} did not end within {ANSWERS_WITHIN:?}")))?
        .map_err(untried)?;
    let said = String::from_utf8_lossy(&output.stdout);
    if said.contains(&address) {
        return Ok(());
    }
    let said: Vec<&str> = said.lines().filter_map(|line| line.split_once("ERR").map(|(_, why)| why)).collect();
    let said = without_addresses(said.join("; ").trim_start_matches([':', ' ']));
    Err(if said.is_empty() { Refusal::Untried(format!("{program} said nothing")) } else { Refusal::Refused(said) })
}

/// Looks for what this file needs, and `old` did not, by which MediaMTX runs: ports that nobody has, and certificates. It is to be
/// at `file`.
///
/// # Errors
/// [`Refusal::Lacking`] for the first that is missing.
pub fn finds_all(new: &Document, old: &Document, file: &Path) -> Result<(), Refusal> {
    let had = old.needs();
    let port = |address: &str| address.rsplit_once(':').map(|(_, port)| port.to_owned());
    let is_new = |need: &Need| match need {
        // At another address MediaMTX itself may have the port yet.
        Need::Tcp(new) => !had.iter().any(|need| matches!(need, Need::Tcp(old) if port(old) == port(new))),
        Need::Udp(new) => !had.iter().any(|need| matches!(need, Need::Udp(old) if port(old) == port(new))),
        Need::Certificate { .. } => !had.contains(need),
    };
    for need in new.needs().iter().filter(|need| is_new(need)) {
        match need {
            Need::Tcp(address) => is_free(address, TcpListener::bind(whole(address))),
            Need::Udp(address) => is_free(address, UdpSocket::bind(whole(address))),
            Need::Certificate { certificate, key } => {
                let (certificate, key) = (Path::new(certificate), Path::new(key));
                is_certificate(certificate, key).and_then(|()| may_be_read(key, file))
            }
        }
        .map_err(Refusal::Lacking)?;
    }
    Ok(())
}

/// `:8888` is at all addresses.
fn whole(address: &str) -> String {
    if address.starts_with(':') { format!("[::]{address}") } else { address.to_owned() }
}

/// Another error may be this program's alone, which has fewer rights.
fn is_free<T>(address: &str, bound: io::Result<T>) -> Result<(), String> {
    match bound {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            Err(format!("{address}: another program has this port"))
        }
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable && !address.starts_with(':') => {
            Err(format!("{address}: {error}"))
        }
        _ => Ok(()),
    }
}

/// Where a relative path leads is for MediaMTX to know.
fn is_certificate(certificate: &Path, key: &Path) -> Result<(), String> {
    if certificate.is_relative() || key.is_relative() {
        return Ok(());
    }
    let first = CertificateDer::pem_file_iter(certificate).and_then(|mut all| all.next().transpose());
    match first {
        Ok(Some(_)) => {}
        Err(error) if is_forbidden(&error) => {}
        Ok(None) => return Err(format!("{}: there is no certificate in it", certificate.display())),
        Err(error) => return Err(format!("{}: {error}", certificate.display())),
    }
    match PrivateKeyDer::from_pem_file(key) {
        Err(error) if !is_forbidden(&error) => Err(format!("{}: {error}", key.display())),
        _ => Ok(()),
    }
}

/// To this program, and maybe not to MediaMTX.
fn is_forbidden(error: &pem::Error) -> bool {
    matches!(error, pem::Error::Io(error) if error.kind() == io::ErrorKind::PermissionDenied)
}

/// Where MediaMTX is another user, to whose group its file goes, a key that is for this program's eyes only is of no use.
fn may_be_read(key: &Path, file: &Path) -> Result<(), String> {
    let of = |path: &Path| std::fs::metadata(path).ok();
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let (Some(me), Some(key_file), Some(folder)) = (of(Path::new("/proc/self")), of(key), of(folder)) else {
        return Ok(());
    };
    let is_another = folder.gid() != me.gid();
    if is_another && key_file.mode() & 0o044 == 0 && [0, me.uid()].contains(&key_file.uid()) {
        return Err(format!(
            "{}: MediaMTX may not read it; give it the group of MediaMTX, and mode 0640",
            key.display()
        ));
    }
    Ok(())
}

/// MediaMTX repeats in its errors the URL that it was given, and a URL may hold a password, of some cameras in its path. So
/// each word with a URL in it is left out: no URL holds a space.
pub fn without_addresses(text: &str) -> String {
    let words: Vec<&str> = text.split(' ').map(|word| if word.contains("://") { "..." } else { word }).collect();
    words.join(" ")
}
