//! Warns about TLS certificates that are about to expire. Servers keep presenting an expired
//! certificate, so clients that verify it start failing without notice.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mtxfleet_node::problems::kinds;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{NodeId, ProblemReport, UnixMillis, decode_pem};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};
use tokio::sync::watch;
use tokio::time::Instant;

const DAY: Duration = Duration::from_secs(86_400);
/// How long before expiry to warn. Automatic renewal should have happened by then.
const WARN_BEFORE: Duration = DAY.saturating_mul(14);
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Checks the files periodically and publishes problems for the health summary. Stops when the
/// receiver is dropped.
pub fn watch(node: NodeId, files: BTreeSet<PathBuf>) -> watch::Receiver<Vec<ProblemReport>> {
    let (found, problems) = watch::channel(Vec::new());
    tokio::spawn(async move {
        while !found.is_closed() {
            let mut reasons = Vec::new();
            for file in &files {
                reasons.extend(expiry_warning(file).await);
            }

            found.send_replace(
                kinds::CERTIFICATE_EXPIRES
                    .found_for(&node, reasons.into_iter())
                    .into_iter()
                    .collect(),
            );
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    });

    problems
}

/// Logs a daily warning while the certificate is close to expiry. Load balancers use this because
/// they have no health summary. Never returns.
pub async fn log_daily(file: PathBuf) {
    let mut logged = String::new();
    let mut repeat_at = Instant::now();
    loop {
        // The file can be replaced at any time, so a different warning does not wait for a day.
        if let Some(warning) = expiry_warning(&file).await
            && (warning != logged || Instant::now() >= repeat_at)
        {
            tracing::warn!(
                "renew the TLS certificate, because clients reject an expired certificate: \
                 {warning}"
            );
            logged = warning;
            repeat_at = Instant::now() + DAY;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns a message such as `/etc/mtxfleet/tls.crt expires on 2026-03-31`, or `None` if expiry is
/// not close or the file is unreadable.
async fn expiry_warning(file: &Path) -> Option<String> {
    let (from, until) = validity(&decode_pem(tokio::fs::read(file).await.ok()?))?;
    Some(format!(
        "{} {}",
        file.display(),
        describe_expiry(from, until, Clock::wall())?
    ))
}

fn describe_expiry(from: UnixMillis, until: UnixMillis, now: UnixMillis) -> Option<String> {
    // For a short-lived certificate, warn only in the last quarter of its lifetime. Most tools
    // renew a certificate when a third of its lifetime remains.
    let warn_before = WARN_BEFORE.min(until.since(from) / 4);
    let verb = if now > until { "expired" } else { "expires" };
    (until.since(now) <= warn_before).then(|| format!("{verb} on {}", &until.to_rfc3339()[..10]))
}

/// Returns the validity period of the first certificate in a PEM file, which is the server's own
/// certificate.
fn validity(pem: &[u8]) -> Option<(UnixMillis, UnixMillis)> {
    let certificate = CertificateDer::from_pem_slice(pem).ok()?;
    let certificate = ParsedCertificate::try_from(&certificate).ok()?;
    // rustls exposes the dates only in the errors for a time outside the validity period. It checks
    // the dates before the trust chain, so an empty root store is enough.
    let date_for = |time| {
        let no_roots = RootCertStore::empty();
        let time = UnixTime::since_unix_epoch(time);
        match verify_server_cert_signed_by_trust_anchor(&certificate, &no_roots, &[], time, &[]) {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidYetContext {
                    not_before: date, ..
                }
                | CertificateError::ExpiredContext {
                    not_after: date, ..
                },
            )) => Some(UnixMillis(date.as_secs() * 1_000)),
            _ => None,
        }
    };

    Some((
        date_for(Duration::ZERO).unwrap_or_default(),
        date_for(Duration::MAX)?,
    ))
}

#[cfg(test)]
mod tests {
    use mtxfleet_node::event::Event;
    use mtxfleet_node::test_harness::World;
    use mtxfleet_wire::Role;

    use super::*;

    /// A certificate that is valid from 2024-01-01 to 2024-03-31.
    const OLD: &str = "-----BEGIN CERTIFICATE-----
MIIBCDCBu6ADAgECAgEBMAUGAytlcDAXMRUwEwYDVQQDDAxsaXZlLmV4YW1wbGUw
HhcNMjQwMTAxMDAwMDAwWhcNMjQwMzMxMDAwMDAwWjAXMRUwEwYDVQQDDAxsaXZl
LmV4YW1wbGUwKjAFBgMrZXADIQCST5PXykoqEegyJQHW6MLKptH+emI8CLER07Ol
4/OJD6MsMCowCQYDVR0TBAIwADAdBgNVHQ4EFgQUaxpexUr9WJmFrgTHw6SfeGAb
yeEwBQYDK2VwA0EAWyq8XyFgu5WJn2Yg3LyHy1tjaX5nX6kXFjtzNOrOkUZyYvc+
Ud0i/LiNu5/GsvgRA1p4NQtL6cfzPjo5OXAuBQ==
-----END CERTIFICATE-----
";

    fn old() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("live.pem");
        std::fs::write(&file, OLD).expect("written");
        (dir, file)
    }

    #[test]
    fn warning_starts_two_weeks_before_expiry_or_in_the_last_quarter() {
        let key = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n-----END PRIVATE KEY-----\n";
        let (from, until) =
            validity(format!("{key}{OLD}").as_bytes()).expect("the PEM has a certificate");
        assert_eq!(
            [from, until].map(UnixMillis::to_rfc3339),
            ["2024-01-01T00:00:00.000Z", "2024-03-31T00:00:00.000Z"]
        );
        assert_eq!(validity(key.as_bytes()), None);

        let before = |days: u64| UnixMillis(until.0 - days * 86_400_000);
        assert_eq!(describe_expiry(from, until, before(15)), None);
        assert_eq!(
            describe_expiry(from, until, before(14)).as_deref(),
            Some("expires on 2024-03-31")
        );
        assert_eq!(
            describe_expiry(from, until, UnixMillis(until.0 + 1)).as_deref(),
            Some("expired on 2024-03-31")
        );
        assert_eq!(
            [2, 1].map(|days| describe_expiry(before(6), until, before(days)).is_some()),
            [false, true]
        );
    }

    #[tokio::test]
    async fn expired_certificate_is_reported_with_file_and_date() {
        let (_dir, file) = old();
        let me = NodeId::new("me").expect("valid");
        let mut problems = watch(me, [file.clone(), "/nowhere/tls.crt".into()].into());
        let found = tokio::time::timeout(Duration::from_secs(20), problems.changed()).await;
        found
            .expect("the first check is immediate")
            .expect("the task is running");

        let mut world = World::serving(Role::Distribution);
        world.apply(Event::Diagnostics(problems.borrow().clone()));
        (0..10).for_each(|_| drop(world.after(1_000).apply(Event::Tick)));
        let problems = world.node.health_view(world.now, "fleet").problems;
        let reported = problems
            .iter()
            .find(|reported| reported.problem == "certificate_expires")
            .expect("the problem is reported");
        assert_eq!(
            reported.concerns[0].to_string(),
            format!("me ({} expired on 2024-03-31)", file.display())
        );
    }

    #[tokio::test(start_paused = true)]
    async fn balancer_logs_the_warning_for_a_new_file_and_then_once_a_day() {
        let (_dir, file) = old();
        let log = tempfile::NamedTempFile::new().expect("a file");
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(log.reopen().expect("opened"))
            .finish();

        // Create a second dispatcher. With only one, `tracing` caches whether a call site is
        // enabled on the first thread that reaches it, and applies that result to all threads.
        let _another = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::default());
        let _logging = tracing::subscriber::set_default(subscriber);
        let staged = file.with_extension("new");
        std::fs::rename(&file, &staged).expect("moved");
        tokio::spawn(log_daily(file.clone()));
        tokio::time::sleep(DAY / 4).await;
        std::fs::rename(&staged, &file).expect("installed");
        tokio::time::sleep(DAY * 5 / 2).await;

        let logged = std::fs::read_to_string(log.path()).expect("read");
        assert_eq!(
            logged.matches("live.pem expired on 2024-03-31").count(),
            3,
            "{logged}"
        );
    }
}
