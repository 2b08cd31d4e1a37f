//! What `fuzz/` tries.

use crate::jwt;

/// What a viewer shows instead of a password, and the keys of a login server.
pub fn tokens(bytes: &[u8]) {
    let _ = jwt::read(&String::from_utf8_lossy(bytes));
}
