//! Reads the TLS certificate that the balancer presents.
//!
//! HAProxy loads the file only at startup and on reload. The certificate is therefore included in
//! the hash of HAProxy's settings, so that a new certificate triggers a reload.

use std::io;
use std::path::Path;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// Returns the certificates in a PEM file. The private key is omitted, because a hash of the result
/// appears in HAProxy's configuration.
///
/// # Errors
/// Fails if the file cannot be read or has no complete certificate, which can happen during a
/// renewal.
pub fn read(file: &Path) -> io::Result<String> {
    let named = |kind, why: &dyn std::fmt::Display| {
        io::Error::new(
            kind,
            format!("cannot read the certificate in {}: {why}", file.display()),
        )
    };
    let text = std::fs::read_to_string(file).map_err(|error| named(error.kind(), &error))?;
    let certificates: Vec<&str> = text
        .split(BEGIN)
        .skip(1)
        .filter_map(|rest| Some(rest.split_once(END)?.0))
        .collect();

    if certificates.is_empty() {
        return Err(named(
            io::ErrorKind::InvalidData,
            &"the file contains no complete certificate",
        ));
    }
    // Machines compare a checksum of the result, which must not depend on the line endings.
    Ok(certificates.concat().replace('\r', ""))
}

/// Checks that the file has a certificate with a matching key.
///
/// # Errors
/// Fails with the reason if it does not.
pub fn check(file: &str) -> io::Result<()> {
    crate::tls::Certificate::new(file).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_omitted_and_a_partial_certificate_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("live.pem");
        let read = |text: &str| {
            std::fs::write(&file, text).unwrap();
            read(&file).map_err(|error| error.to_string())
        };
        let key = "-----BEGIN PRIVATE KEY-----\nsecret\n-----END PRIVATE KEY-----\n";
        let one = format!("{BEGIN}\none\n{END}\n");
        let other = format!("{BEGIN}\nother\n{END}\n");
        let whole = read(&format!("{one}{key}{other}")).unwrap();
        assert!(
            whole.contains("one") && whole.contains("other") && !whole.contains("secret"),
            "{whole}"
        );
        assert_ne!(read(&format!("{one}{key}")).unwrap(), whole);
        assert_eq!(read(&one.replace('\n', "\r\n")), read(&one));
        assert!(
            read(&format!("{key}{BEGIN}\non"))
                .unwrap_err()
                .contains("live.pem: the file contains no complete certificate")
        );
    }
}
