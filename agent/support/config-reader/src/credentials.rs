//! A user name and password for Basic authentication.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// A user name and password. The `Debug` output omits the password, so that it cannot end up in a
/// log.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub user: String,
    pub password: String,
}

impl Credentials {
    /// Returns the `Authorization` header value for the Basic scheme (RFC 7617), which works for
    /// both HTTP and RTSP.
    pub fn basic(&self) -> String {
        format!(
            "Basic {}",
            STANDARD.encode(format!("{}:{}", self.user, self.password))
        )
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}
