//! The entry point for the `fuzz/` target of this crate.

use crate::jwt;

/// Parses a JSON Web Token, followed by a key set on the next line. The same text is also compiled
/// as the regular expression of a permission.
pub fn tokens(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let _ = (jwt::read(&text), mtxfleet_paths::pattern::compile(&text));
}
