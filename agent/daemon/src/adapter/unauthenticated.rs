//! Reports clients of this node's MediaMTX that are still connected but could not authenticate
//! again, once the fleet requires authentication. It also reports such cameras after they
//! disconnect, because they can no longer publish.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_api::Snapshot;
use mtxfleet_api::unauthenticated::list;
use mtxfleet_auth::Authenticator;
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_node::problems::kinds;
use mtxfleet_sys::last_error::Finder;
use mtxfleet_wire::{NodeId, ProblemReport, UnauthenticatedClientView};
use tokio::sync::watch;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How long a locked-out camera is reported. After that it is assumed to be decommissioned.
const REPORT_DURATION: Duration = Duration::from_secs(86_400);

pub fn watch(
    node: NodeId,
    mediamtx: Arc<MediaMtx>,
    authenticator: Arc<Authenticator>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
) -> Finder {
    let (found, seen) = watch::channel(Vec::<ProblemReport>::new());
    tokio::spawn(async move {
        // For each stream, the publisher's address and when it was last seen.
        let mut cameras = BTreeMap::<String, (String, Instant)>::new();
        let mut earlier = Vec::new();
        while !found.is_closed() {
            tokio::time::sleep(POLL_INTERVAL).await;
            // An authentication server may admit a client by its address alone. The clients that it
            // refuses are reported as `login_refused`.
            if authenticator.allows_anonymous() || authenticator.has_auth_server() {
                cameras.clear();
                found.send_replace(Vec::new());
                continue;
            }

            // If MediaMTX is down, no client is connected.
            let listed = list(&mediamtx, &authenticator).await.unwrap_or_default();
            let all = without_just_revoked(&listed, &earlier);
            earlier = listed;
            let now = Instant::now();
            let publishes = all.iter().filter(|client| client.publishes);
            cameras.extend(
                publishes.map(|camera| (camera.stream.clone(), (camera.address.clone(), now))),
            );

            let snapshot = Arc::clone(&snapshots.borrow());
            let is_flowing = |stream: &str| {
                snapshot
                    .streams
                    .iter()
                    .flat_map(|(_, streams)| streams.iter())
                    .any(|of| of.name.as_str() == stream && of.flowing)
            };
            cameras.retain(|stream, (_, last)| {
                *last == now || (last.elapsed() < REPORT_DURATION && !is_flowing(stream))
            });

            let gone =
                cameras.iter().filter(|(_, (_, last))| *last != now).map(
                    |(stream, (address, _))| {
                        kinds::NO_LOGIN.found(
                    stream,
                    format!("{address} published this stream on {node} without credentials and is \
                         now offline"),
                )
                    },
                );
            let connected = all.iter().map(
                |UnauthenticatedClientView {
                     stream,
                     publishes,
                     address,
                     ..
                 }| {
                    let does = if *publishes { "publishes" } else { "watches" };
                    kinds::NO_LOGIN.found(stream, format!("{address} {does} this stream on {node}"))
                },
            );

            found.send_replace(connected.chain(gone).collect());
        }
    });

    Box::new(move || seen.borrow().clone())
}

/// The fleet disconnects a user within seconds of its removal. A client with a user name therefore
/// counts only if the `earlier` poll has listed it too.
fn without_just_revoked(
    listed: &[UnauthenticatedClientView],
    earlier: &[UnauthenticatedClientView],
) -> Vec<UnauthenticatedClientView> {
    listed
        .iter()
        .filter(|client| client.user.is_empty() || earlier.contains(client))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn camera_with_a_user_is_reported_only_if_it_stays() {
        let [anonymous, named] = ["", "gate"].map(|user| UnauthenticatedClientView {
            stream: "cam1".to_owned(),
            publishes: true,
            protocol: "rtsp".to_owned(),
            address: "10.0.0.9:5000".to_owned(),
            user: user.to_owned(),
        });
        let both = [anonymous.clone(), named];

        assert_eq!(without_just_revoked(&both, &[]), [anonymous]);
        assert_eq!(without_just_revoked(&both, &both), both);
    }
}
