//! With `alwaysAvailable` MediaMTX shows a picture of its own while a camera is away, and keeps the readers. Distribution nodes
//! among them would go on showing it though another node has the camera by now: they are disconnected, and ask anew.

use mtxfleet_wire::StreamName;

use super::Cameras;
use crate::View;
use crate::outbox::Outbox;

impl Cameras {
    /// After each look at the server.
    pub fn send_on(view: View<'_>, out: &mut Outbox) {
        let has_its_own =
            |stream: &str| view.server.path(stream).is_some_and(|path| !path.available && path.source.is_empty());
        let mut left_behind = view.server.readers.pulls.iter().filter(|pull| has_its_own(&pull.stream)).peekable();
        if left_behind.peek().is_none() {
            return;
        }
        let owners = view.fleet.owners();
        let is_elsewhere = |stream: &str| StreamName::new(stream).is_ok_and(|stream| owners.contains_key(&stream));
        let pulls = left_behind.filter(|pull| is_elsewhere(&pull.stream));
        out.extend(pulls.filter_map(|pull| view.server.readers.disconnect(pull.session.clone())));
    }
}
