//! What `fuzz/` tries.

use crate::connection::is_question;

/// What MediaMTX, or whoever has an account on the machine, asks the resolver.
pub fn resolver(bytes: &[u8]) {
    is_question(bytes);
}
