//! Installs ring as the TLS crypto provider for the whole process.

/// Installs the `ring` crate as the process's TLS crypto provider. Calling this again does nothing.
///
/// `reqwest` is built without a provider, so call this before creating the first HTTP client.
pub fn install_crypto() {
    // An error only means that a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
}
