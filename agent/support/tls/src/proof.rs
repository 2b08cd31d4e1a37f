//! Query parameters that only a node or a balancer can produce.
//!
//! The query is all that MediaMTX reports about a session in every protocol. Even the user name is
//! unverified if anonymous clients are allowed. Nodes sign with the password of the fleet's user,
//! and balancers with the worker token.

use std::net::IpAddr;

use ring::hmac;

const OWN_PREFIX: &str = "mtxfleet-own=";
const CLIENT_PREFIX: &str = "mtxfleet-client=";
const SIGNATURE_BYTES: usize = 12;

/// Returns the parameter that marks a connection as one of the fleet's own.
pub fn own_connection(secret: &str) -> String {
    sign(secret, OWN_PREFIX)
}

/// Returns the parameter with which a balancer passes on an SRT client's address. It has no colon,
/// which separates the parts of a stream ID.
pub fn client_address(secret: &str, address: IpAddr) -> String {
    let address = address.to_canonical().to_string().replace(':', "-");
    sign(secret, &format!("{CLIENT_PREFIX}{address}_"))
}

/// Returns the address in a parameter from [`client_address`], if it was signed with `secret`.
pub fn verify_client_address(secret: &str, parameter: &str) -> Option<IpAddr> {
    let (address, _) = parameter.strip_prefix(CLIENT_PREFIX)?.split_once('_')?;
    let address = address.replace('-', ":").parse().ok()?;
    // Comparing hashes keeps the timing from revealing how close a guess is.
    let [expected, sent] = [&client_address(secret, address), parameter]
        .map(|text| crate::fingerprint(text.as_bytes()));
    (expected == sent).then_some(address)
}

/// Whether a parameter has the form of a proof, so that applications must not see it.
pub fn is_proof(parameter: &str) -> bool {
    parameter.starts_with(OWN_PREFIX) || parameter.starts_with(CLIENT_PREFIX)
}

fn sign(secret: &str, text: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let signature = hmac::sign(&key, text.as_bytes());
    format!(
        "{text}{}",
        crate::hex(&signature.as_ref()[..SIGNATURE_BYTES])
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_accepted_only_with_its_own_signature() {
        for address in ["10.0.0.7", "fd00::7"].map(|text| text.parse().unwrap()) {
            let parameter = client_address("token", address);
            assert!(!parameter.contains(':'));
            assert_eq!(verify_client_address("token", &parameter), Some(address));
            assert_eq!(verify_client_address("other", &parameter), None);
            assert_eq!(
                verify_client_address("token", &parameter.replace("7_", "8_")),
                None
            );
        }
    }
}
