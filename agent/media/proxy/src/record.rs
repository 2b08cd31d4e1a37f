//! Reports the proxy's viewers and cameras to an agent.
//!
//! Nodes cannot determine these themselves. A node sees only one reader for all viewers of a shared
//! stream, and sees each camera under the camera's own address instead of the balancer's.

use std::time::Duration;

use mtxfleet_connections::AgentClient;
use mtxfleet_ingest::Publishing;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{BalancerRecord, ReportedRecords, StreamName};

use crate::gate::Gate;
use crate::process::RtspSettings;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Sends reports periodically while `serving` runs, and once more when it ends. `agents` is the URL
/// of the local proxy to the agents. After a failure, a new connection is opened, which reaches the
/// next agent.
pub(super) async fn report_while(
    serving: impl Future<Output = ()>,
    settings: &RtspSettings,
    agents: &str,
    gate: &Gate,
    publishing: &Publishing,
    mut near_capacity: impl FnMut() -> Option<String>,
) {
    let new_client = || crate::agents::client().build().unwrap_or_default();
    let mut client = new_client();
    let tokens = AgentClient::new(settings.worker_token_file.clone());
    let mut report = async || {
        let Ok(token) = tokens.token() else { return };

        let body = ReportedRecords {
            records: Vec::new(),
            balancer: Some(record(&settings.name, gate, publishing, near_capacity())),
        };
        let request = client
            .post(format!("{agents}/v1/worker-records"))
            .bearer_auth(token);
        if let Err(error) = request
            .json(&body)
            .send()
            .await
            .and_then(reqwest::Response::error_for_status)
        {
            tracing::debug!(%error, "cannot report viewers and cameras to an agent");
            client = new_client();
        }
    };

    let reporting = async {
        loop {
            report().await;
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    };
    tokio::select! {
        () = serving => report().await,
        () = reporting => {}
    }
}

fn record(
    name: &str,
    gate: &Gate,
    publishing: &Publishing,
    near_capacity: Option<String>,
) -> BalancerRecord {
    let streams_with_viewers = gate
        .shared
        .status()
        .into_iter()
        .filter(|stream| !stream.readers.is_empty());
    let cameras = publishing.status().cameras.into_iter();
    BalancerRecord {
        balancer: name.to_owned(),
        process: std::process::id(),
        viewers: streams_with_viewers
            .map(|stream| (stream.stream, stream.readers.len() as u32))
            .collect(),
        cameras: cameras
            .filter_map(|path| StreamName::new(path).ok())
            .collect(),
        refused: gate.logins.repeated_failures(),
        unprotected: [gate.unprotected.list(), publishing.unprotected.list()].concat(),
        near_capacity,
        updated: Clock::wall(),
    }
}
