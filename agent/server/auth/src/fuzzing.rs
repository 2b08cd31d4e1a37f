//! The entry point for the `fuzz/` target of this crate.

use crate::jwt;

/// Parses a JSON Web Token, followed by a key set on the next line.
pub fn tokens(bytes: &[u8]) {
    let _ = jwt::read(&String::from_utf8_lossy(bytes));
}
