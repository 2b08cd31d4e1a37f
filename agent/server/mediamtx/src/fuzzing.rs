//! Entry points for the fuzz targets in `fuzz/`.

use crate::camera::track_of_response;

/// Parses arbitrary bytes as a camera's response to `DESCRIBE`.
pub fn camera(bytes: &[u8]) {
    let _ = track_of_response(bytes);
}
