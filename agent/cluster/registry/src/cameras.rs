//! The inventory of pulled cameras in Redis, read now and then over a connection of its own.

use std::time::Duration;

use mtxfleet_node::inventory::{CameraFields, is_too_much};
use tokio::sync::mpsc;

use super::{Backoff, ConnectError, Link, RegistryEvent};

const READ_EVERY: Duration = Duration::from_secs(5);

/// Who writes it field by field may be half way: a change is one when it is still there so much later.
const SETTLED_AFTER: Duration = Duration::from_millis(500);

pub(super) async fn run(link: Link, events: mpsc::Sender<RegistryEvent>) {
    let mut backoff = Backoff::new();
    loop {
        // The task that reports reachability says what is wrong; what was told stays in force.
        let _ = follow(&link, &events, &mut backoff).await;
        tokio::time::sleep(backoff.pause()).await;
    }
}

async fn follow(link: &Link, events: &mpsc::Sender<RegistryEvent>, backoff: &mut Backoff) -> Result<(), ConnectError> {
    let mut connection = link.connect().await?;
    let mut last = None;
    loop {
        let mut fields = CameraFields::new();
        // Of an inventory that is too large no more is taken than shows that.
        let take = |part: Vec<(String, String)>| {
            fields.extend(part);
            !is_too_much(&fields)
        };
        link.scan(&mut connection, &link.keys.cameras(), take).await?;
        backoff.reset();
        let stands_still = last.as_ref() == Some(&fields);
        if stands_still {
            // Also when it is what it was: a password file that it names may have changed.
            let _ = events.send(RegistryEvent::Cameras(fields.clone())).await;
        }
        last = Some(fields);
        tokio::time::sleep(if stands_still { READ_EVERY } else { SETTLED_AFTER }).await;
    }
}
