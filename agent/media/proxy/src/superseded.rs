//! Disconnects a silent camera whose stream now reaches another node. This happens when a camera
//! changes networks and reconnects through a different balancer, while its old connection stays
//! open without data.

use std::time::Duration;

use mtxfleet_ingest::{Publishing, SilentCamera};
use mtxfleet_wire::StreamView;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Periodically disconnects the cameras that have reconnected elsewhere. Never returns.
/// `agents_url` is the URL of the local proxy to the agents.
pub(crate) async fn disconnect_superseded_cameras(publishing: &Publishing, agents_url: &str) {
    // Do not keep idle connections, so that each request opens a new one and reaches the next
    // agent.
    let client = crate::agents::client()
        .pool_max_idle_per_host(0)
        .build()
        .unwrap_or_default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if publishing.silent_cameras().is_empty() {
            continue;
        }

        let fetch = async {
            client
                .get(format!("{agents_url}/v1/streams"))
                .send()
                .await?
                .json::<Vec<StreamView>>()
                .await
        };
        let Ok(streams) = fetch.await else { continue };

        for camera in publishing
            .silent_cameras()
            .iter()
            .filter(|camera| is_superseded(camera, &streams))
        {
            camera.supersede.cancel();
        }
    }
}

/// Whether another node receives the stream from a publisher that connected later.
fn is_superseded(camera: &SilentCamera, streams: &[StreamView]) -> bool {
    let owners = streams
        .iter()
        .filter(|view| view.stream.owned && view.stream.name.as_str() == camera.path);
    let (ours, others): (Vec<_>, Vec<_>) =
        owners.partition(|view| camera.nodes.contains(&view.node));
    let our_claim = ours.iter().map(|view| view.stream.claim).max();
    others
        .iter()
        .any(|view| view.stream.flowing && Some(view.stream.claim) > our_claim)
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::NodeId;
    use serde_json::json;

    use super::*;

    fn owner(node: &str, name: &str, flowing: bool, claim: u64) -> StreamView {
        let view = json!({
            "node": node, "name": name, "owned": true, "ready": true, "flowing": flowing, "since": 0, "claim": claim,
            "legs": [], "readers": 0,
        });
        serde_json::from_value(view).unwrap()
    }

    #[test]
    fn only_a_later_publisher_that_sends_data_supersedes_a_silent_camera() {
        let nodes = vec![NodeId::new("ours").unwrap()];
        let camera = SilentCamera {
            path: "cam1".to_owned(),
            nodes,
            supersede: Default::default(),
        };
        for (other, expected) in [
            (owner("other", "cam1", true, 3), true),
            (owner("other", "cam1", false, 3), false),
            (owner("other", "cam1", true, 1), false),
            (owner("other", "cam2", true, 3), false),
        ] {
            assert_eq!(
                is_superseded(&camera, &[owner("ours", "cam1", true, 2), other.clone()]),
                expected,
                "{other:?}"
            );
        }
    }
}
