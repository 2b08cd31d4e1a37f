//! Tests of the API over TLS, including certificate renewal.

use std::path::Path;
use std::process::Command;

use mtxfleet_rtsp::tls::{Tls, Trust};
use mtxfleet_test_support::real_server::{find, wait_for};

use super::*;

/// Generates a certificate and its key, and returns the certificate's fingerprint.
fn renew(directory: &Path) -> String {
    let openssl = |command: &str| {
        let output = Command::new("openssl")
            .args(command.split(' '))
            .current_dir(directory)
            .output()
            .expect("run the command");
        assert!(
            output.status.success(),
            "openssl {command}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).expect("text")
    };

    openssl(
        "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=live.example \
         -keyout tls.key -out tls.crt",
    );

    let output = openssl("x509 -in tls.crt -noout -fingerprint -sha256");
    output
        .trim()
        .split_once('=')
        .expect("name and value")
        .1
        .to_owned()
}

async fn get(address: SocketAddr, fingerprint: &str) -> std::io::Result<String> {
    let tls = Tls::new(&Trust::Certificate(fingerprint.to_owned()), "live.example")
        .map_err(std::io::Error::other)?;
    let mut stream = tls.wrap(TcpStream::connect(address).await?).await?;
    stream
        .write_all(b"GET /livez HTTP/1.1\r\nHost: live.example\r\nConnection: close\r\n\r\n")
        .await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

#[tokio::test]
async fn plain_port_also_accepts_tls_with_the_fleet_certificate() {
    let settings = tokens();
    let fingerprint = settings.identity.fingerprint();
    let api = api_with(settings, Limits::default()).await;
    assert!(
        get(api.server.address(), &fingerprint)
            .await
            .expect("a response")
            .starts_with("HTTP/1.1 200")
    );
    assert!(
        reqwest::get(format!("http://{}/livez", api.server.address()))
            .await
            .expect("a response")
            .status()
            .is_success()
    );
}

#[tokio::test]
async fn renewed_certificate_is_served_without_a_restart() {
    if find("openssl", "the HTTP API through TLS").is_none() {
        return;
    }
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let first = renew(directory.path());
    let [certificate, key] = ["tls.crt", "tls.key"].map(|name| directory.path().join(name));
    let tls = Some((
        ([127, 0, 0, 1], 0).into(),
        CertificateFiles {
            certificate: certificate.clone(),
            key,
        },
    ));

    let api = api_with(HttpSettings { tls, ..tokens() }, Limits::default()).await;
    let address = api.server.tls_address().expect("it listens");
    assert!(
        get(address, &first)
            .await
            .expect("a response")
            .starts_with("HTTP/1.1 200")
    );

    std::fs::write(&certificate, "half of a renewal").expect("written");
    assert!(
        get(address, &first).await.is_ok(),
        "the previous certificate should still be served"
    );

    let second = renew(directory.path());
    wait_for("the new certificate", async || {
        get(address, &second).await.is_ok()
    })
    .await;
    assert!(get(address, &first).await.is_err());

    let nowhere = CertificateFiles {
        certificate: "/nowhere/tls.crt".into(),
        key: "/nowhere/tls.key".into(),
    };
    assert!(
        nowhere
            .acceptor()
            .err()
            .is_some_and(|fault| fault.to_string().contains("/nowhere/tls.crt"))
    );
}
