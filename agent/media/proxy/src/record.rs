//! Reports the proxy's viewers and cameras to an agent. Nodes cannot work this out themselves, because they see only
//! one reader per shared stream, and see cameras at the cameras' own addresses.

use std::time::Duration;

use mtxfleet_ingest::Publishing;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{BalancerRecord, StreamName, ToldRecords, text_of};

use crate::gate::Gate;
use crate::process::RtspSettings;

const EVERY: Duration = Duration::from_secs(2);

/// Sends reports periodically while `serving` runs, and once more when it ends. `agents` is the URL of the local proxy
/// to the agents. After a failure, a new connection is opened, which reaches the next agent.
pub(super) async fn tell_during(
    serving: impl Future<Output = ()>,
    settings: &RtspSettings,
    agents: &str,
    gate: &Gate,
    publishing: &Publishing,
) {
    let new_client = || crate::agents::client().build().unwrap_or_default();
    let mut client = new_client();
    let mut tell = async || {
        let token = settings.worker_token_file.as_ref().and_then(|file| std::fs::read(file).and_then(text_of).ok());
        let Some(token) = token else { return };
        let told = ToldRecords { records: Vec::new(), balancer: Some(record(&settings.name, gate, publishing)) };
        let request = client.post(format!("{agents}/v1/worker-records")).bearer_auth(token.trim());
        if let Err(error) = request.json(&told).send().await.and_then(reqwest::Response::error_for_status) {
            tracing::debug!(%error, "cannot report viewers and cameras to an agent");
            client = new_client();
        }
    };
    let telling = async {
        loop {
            tell().await;
            tokio::time::sleep(EVERY).await;
        }
    };
    tokio::select! {
        () = serving => tell().await,
        () = telling => {}
    }
}

fn record(name: &str, gate: &Gate, publishing: &Publishing) -> BalancerRecord {
    let watched = gate.shared.status().into_iter().filter(|stream| !stream.readers.is_empty());
    let cameras = publishing.status().cameras.into_iter();
    BalancerRecord {
        balancer: name.to_owned(),
        process: std::process::id(),
        viewers: watched.map(|stream| (stream.stream, stream.readers.len() as u32)).collect(),
        cameras: cameras.filter_map(|path| StreamName::new(path).ok()).collect(),
        refused: gate.logins.refused(),
        updated: Clock::wall(),
    }
}
