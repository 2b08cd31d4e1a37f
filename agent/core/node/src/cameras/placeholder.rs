//! Handles MediaMTX's `alwaysAvailable` option, which plays placeholder video and keeps readers
//! connected while a camera is down.
//!
//! A distribution node would keep reading the placeholder even after another ingestion node has the
//! camera. This module disconnects such distribution nodes, so that they look up the owner again.

use mtxfleet_wire::StreamName;

use super::Cameras;
use crate::View;
use crate::outbox::Outbox;

impl Cameras {
    /// Disconnects distribution nodes that read a placeholder for a stream that another node owns.
    /// Called after each MediaMTX sample.
    pub fn disconnect_placeholder_pulls(view: View<'_>, out: &mut Outbox) {
        let plays_placeholder = |stream: &str| {
            view.server
                .path(stream)
                .is_some_and(|path| !path.available && path.source.is_empty())
        };
        let mut left_behind = view
            .server
            .readers
            .pulls
            .iter()
            .filter(|pull| plays_placeholder(&pull.stream))
            .peekable();

        if left_behind.peek().is_none() {
            return;
        }
        let owners = view.fleet.owners();
        let is_elsewhere =
            |stream: &str| StreamName::new(stream).is_ok_and(|stream| owners.contains_key(&stream));
        let pulls = left_behind.filter(|pull| is_elsewhere(&pull.stream));
        out.extend(pulls.filter_map(|pull| view.server.readers.disconnect(pull.session.clone())));
    }
}
