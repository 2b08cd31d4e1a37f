//! Entry points for the fuzz targets in `fuzz/`.

use crate::connection::is_complete_request;

/// Parses arbitrary bytes as a request. Any local user can connect to the resolver.
pub fn resolver(bytes: &[u8]) {
    is_complete_request(bytes);
}
