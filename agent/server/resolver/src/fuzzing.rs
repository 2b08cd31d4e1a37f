//! Entry points for the fuzz targets in `fuzz/`.

use crate::connection::Request;

/// Parses arbitrary bytes as a request. Any local user can connect to the resolver.
pub fn resolver(bytes: &[u8]) {
    if let Ok(Some((message, length))) = mtxfleet_rtsp::message::parse(bytes) {
        Request::from_message(&message, bytes[..length].into());
    }
}
