//! Finds the media server for tests and the demo. This is the real MediaMTX if it is available, and
//! otherwise the mock server.
//!
//! The search order is:
//!
//! 1. The executable named by `$MEDIAMTX_BIN`.
//! 2. `mediamtx` on `PATH`.
//! 3. The official release [`RELEASE`], downloaded once into `~/.cache/mtxfleet/` or under
//!    `$XDG_CACHE_HOME`. Set `MTXFLEET_NO_DOWNLOAD` to skip this step.
//! 4. The mock server `mtxfleet-mock-server` next to the running executable, with a notice on
//!    standard error.
//!
//! The download is verified against the release's `checksums.sha256`. Both files come from
//! MediaMTX's GitHub releases over HTTPS. This detects a corrupted or swapped archive, but not a
//! release that was replaced entirely.

use std::{
    env, fmt, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use sha2::{Digest, Sha256};

/// The MediaMTX release that the project is tested with. It is downloaded if MediaMTX is not
/// installed.
pub const RELEASE: &str = "v1.20.1";

const RELEASES_URL: &str = "https://github.com/bluenviron/mediamtx/releases/download";
/// The timeout for connecting to the download server. It is short, so that a machine without
/// internet access falls back to the mock server quickly.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for downloading the release archive, which is about 30 MB.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_ARCHIVE_BYTES: u64 = 200 * 1024 * 1024;

/// A media server that is started as `path CONFIG.yml`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerBinary {
    /// The executable.
    pub path: PathBuf,
    /// Whether this is the real server or the mock.
    pub kind: ServerKind,
}

/// The kind of a [`ServerBinary`]. It is displayed as `mediamtx v1.20.1`, or as `mock server`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerKind {
    /// MediaMTX itself.
    Real {
        /// As printed by `mediamtx --version`, e.g. `v1.20.1`.
        version: String,
    },
    /// The mock server `mtxfleet-mock-server`, built from this crate.
    Mock,
}

impl fmt::Display for ServerKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ServerKind::Real { version } => write!(f, "mediamtx {version}"),
            ServerKind::Mock => f.write_str("mock server"),
        }
    }
}

/// Returns the real server if it is available, and otherwise the mock server.
///
/// This blocks while a release is downloaded: for up to two minutes, or three seconds without
/// internet access.
///
/// # Errors
///
/// Fails if `$MEDIAMTX_BIN` is set but does not work, because an explicit choice is never replaced
/// silently. Also fails if there is no real server and the mock server has not been built.
pub fn find() -> anyhow::Result<ServerBinary> {
    match find_real()? {
        Ok(found) => Ok(found),
        Err(reasons) => {
            let found = find_mock()?;
            eprintln!(
                "NOTICE: MediaMTX was not found, so the mock server {} is used instead:",
                found.path.display()
            );
            for reason in reasons {
                eprintln!("NOTICE:   {reason}");
            }
            eprintln!("NOTICE: to use the real server, install mediamtx or set MEDIAMTX_BIN.");
            Ok(found)
        }
    }
}

/// Returns the real MediaMTX. The inner `Err` lists why each step of the search failed.
///
/// # Errors
///
/// Fails if `$MEDIAMTX_BIN` is set but does not work.
pub fn find_real() -> anyhow::Result<Result<ServerBinary, Vec<String>>> {
    if let Some(path) = env::var_os("MEDIAMTX_BIN") {
        let found = real(Path::new(&path)).with_context(|| {
            format!("MEDIAMTX_BIN is {path:?}, which does not work; correct or unset it")
        })?;
        return Ok(Ok(found));
    }

    let mut reasons = Vec::new();
    let on_path = env::split_paths(&env::var_os("PATH").unwrap_or_default())
        .map(|dir| dir.join("mediamtx"))
        .find(|candidate| candidate.is_file());
    match on_path.map(|path| real(&path)) {
        Some(Ok(found)) => return Ok(Ok(found)),
        Some(Err(error)) => reasons.push(format!("mediamtx on PATH does not work: {error:#}")),
        None => reasons.push("no mediamtx on PATH".to_owned()),
    }

    match downloaded() {
        Ok(found) => return Ok(Ok(found)),
        // Report only the root cause. The outer errors just add the URL, and every skipped test
        // repeats this message.
        Err(error) => reasons.push(format!(
            "cannot download release {RELEASE}: {}",
            error.root_cause()
        )),
    }
    Ok(Err(reasons))
}

/// Finds the mock server next to the running executable, or one level up for tests in `deps/`.
/// Build it with `cargo build -p mtxfleet-tests --bin mtxfleet-mock-server`.
///
/// # Errors
///
/// Fails if the mock server has not been built.
pub fn find_mock() -> anyhow::Result<ServerBinary> {
    let exe = env::current_exe().context("cannot determine the path of the running executable")?;
    exe.ancestors()
        .skip(1)
        .take(2)
        .map(|dir| dir.join("mtxfleet-mock-server"))
        .find(|candidate| candidate.is_file())
        .map(|path| ServerBinary {
            path,
            kind: ServerKind::Mock,
        })
        .with_context(|| {
            format!(
                "mtxfleet-mock-server was not found next to {}; run: cargo build -p \
                 mtxfleet-tests --bins",
                exe.display()
            )
        })
}

/// Checks that the executable is MediaMTX by running it with `--version`.
fn real(path: &Path) -> anyhow::Result<ServerBinary> {
    let output = Command::new(path)
        .arg("--version")
        .output()
        .with_context(|| format!("run {}", path.display()))?;
    let version = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    ensure!(
        output.status.success() && version.starts_with('v'),
        "--version printed {version:?} ({})",
        output.status
    );

    Ok(ServerBinary {
        path: path.to_owned(),
        kind: ServerKind::Real { version },
    })
}

/// Returns the cached release, and downloads it first if necessary.
fn downloaded() -> anyhow::Result<ServerBinary> {
    ensure!(
        env::var_os("MTXFLEET_NO_DOWNLOAD").is_none(),
        "MTXFLEET_NO_DOWNLOAD is set"
    );
    ensure!(
        cfg!(target_os = "linux"),
        "releases are fetched on Linux only"
    );

    let arch = match env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => bail!("no release for {other}"),
    };
    let cache = env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(|| env::var_os("HOME").map(|home| Path::new(&home).join(".cache")))
        .context("neither HOME nor XDG_CACHE_HOME is set")?
        .join("mtxfleet");
    let target = cache.join(format!("mediamtx-{RELEASE}-{arch}"));
    if !target.is_file() {
        fs::create_dir_all(&cache).with_context(|| format!("create {}", cache.display()))?;
        let name = format!("mediamtx_{RELEASE}_linux_{arch}.tar.gz");
        let (sums, archive) = fetch_in_thread(name.clone())?;
        verify(&sums, &name, &archive)?;

        let work = tempfile::tempdir_in(&cache)?;
        let packed = work.path().join("release.tar.gz");
        fs::write(&packed, &archive)?;
        let status = Command::new("tar")
            .arg("-xzf")
            .arg(&packed)
            .arg("-C")
            .arg(work.path())
            .arg("mediamtx")
            .status()?;
        ensure!(status.success(), "tar could not unpack {name}: {status}");
        // Rename the file into place, so that concurrent processes never run a partial file.
        fs::rename(work.path().join("mediamtx"), &target)?;
    }

    real(&target)
}

/// Downloads the release's checksums and archive. This uses a separate thread, because the caller
/// may already be inside a runtime.
fn fetch_in_thread(name: String) -> anyhow::Result<(String, Vec<u8>)> {
    let fetch = async move {
        // An error only means that a provider is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = reqwest::Client::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(DOWNLOAD_TIMEOUT)
            .build()?;
        let get = async |file: &str| -> anyhow::Result<Vec<u8>> {
            let url = format!("{RELEASES_URL}/{RELEASE}/{file}");
            let mut response = client.get(&url).send().await?.error_for_status()?;
            let mut body = Vec::new();
            while let Some(chunk) = response.chunk().await? {
                ensure!(
                    body.len() as u64 + chunk.len() as u64 <= MAX_ARCHIVE_BYTES,
                    "{url} is too large"
                );
                body.extend_from_slice(&chunk);
            }
            Ok(body)
        };

        let sums = String::from_utf8(get("checksums.sha256").await?)
            .context("checksums.sha256 is not text")?;
        anyhow::Ok((sums, get(&name).await?))
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    match std::thread::spawn(move || runtime.block_on(fetch)).join() {
        Ok(result) => result,
        Err(_) => bail!("the download failed unexpectedly"),
    }
}

/// Checks `archive` against its entry in `sums`, which is in `sha256sum` format.
fn verify(sums: &str, name: &str, archive: &[u8]) -> anyhow::Result<()> {
    let expected = sums
        .lines()
        .filter_map(|line| line.split_once(char::is_whitespace))
        .find(|(_, file)| file.trim_start().trim_start_matches('*') == name)
        .map(|(sum, _)| sum.to_ascii_lowercase())
        .with_context(|| format!("checksums.sha256 does not list {name}"))?;
    let seen = Sha256::digest(archive)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect::<String>();
    ensure!(
        seen == expected,
        "{name} has SHA-256 {seen}, not {expected}"
    );

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_is_accepted_only_with_the_listed_checksum() {
        let sums = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad  a.tar.gz\n00  \
             b.tar.gz\n";
        verify(sums, "a.tar.gz", b"abc").unwrap();
        assert!(verify(sums, "b.tar.gz", b"abc").is_err());
        assert!(verify(sums, "c.tar.gz", b"abc").is_err());
    }

    #[test]
    fn a_program_that_is_not_mediamtx_is_refused() {
        assert!(real(Path::new("/bin/true")).is_err());
        assert!(real(Path::new("/nonexistent/mediamtx")).is_err());
    }
}
