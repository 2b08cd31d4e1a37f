//! What `fuzz/` tries.

use crate::camera::described;

/// What a camera answers, or whatever is at its address.
pub fn camera(bytes: &[u8]) {
    let _ = described(bytes);
}
