//! Polls the inventory of pulled cameras from Redis, over a dedicated connection.

use std::time::Duration;

use mtxfleet_node::inventory::{CameraFields, exceeds_limits};
use tokio::sync::mpsc;

use super::{Backoff, ConnectError, Link, RegistryEvent};

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A change to the camera inventory in Redis is accepted only if the inventory is still the same
/// this much later, because an operator may be writing the hash field by field.
const SETTLED_AFTER: Duration = Duration::from_millis(500);

pub(super) async fn run(link: Link, events: mpsc::Sender<RegistryEvent>) {
    let mut backoff = Backoff::new();
    loop {
        // The main task reports connection errors. The last inventory stays in effect.
        let _ = follow(&link, &events, &mut backoff).await;
        tokio::time::sleep(backoff.pause()).await;
    }
}

async fn follow(
    link: &Link,
    events: &mpsc::Sender<RegistryEvent>,
    backoff: &mut Backoff,
) -> Result<(), ConnectError> {
    let mut connection = link.connect().await?;
    let mut last = None;
    loop {
        let mut fields = CameraFields::new();
        // Stop reading as soon as the inventory is known to be too large.
        let take = |part: Vec<(String, String)>| {
            fields.extend(part);
            !exceeds_limits(&fields)
        };
        link.scan(&mut connection, &link.keys.cameras(), take)
            .await?;
        backoff.reset();

        let is_stable = last.as_ref() == Some(&fields);
        if is_stable {
            // Send an unchanged inventory too, because a password file that it names may have
            // changed.
            let _ = events.send(RegistryEvent::Cameras(fields.clone())).await;
        }

        last = Some(fields);
        tokio::time::sleep(if is_stable {
            POLL_INTERVAL
        } else {
            SETTLED_AFTER
        })
        .await;
    }
}
