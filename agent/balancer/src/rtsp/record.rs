//! Tells an agent who watches and publishes here: nodes see one reader of each stream, and cameras at their own addresses.

use std::io;
use std::time::Duration;

use mtxfleet_platform::clock::Clock;
use mtxfleet_publish::Publishing;
use mtxfleet_wire::{BalancerRecord, StreamName, ToldRecords, text_of};

use super::gate::Gate;
use super::process::RtspSettings;

const EVERY: Duration = Duration::from_secs(2);

pub(super) struct Teller<'a> {
    settings: &'a RtspSettings,
    gate: &'a Gate,
    publishing: &'a Publishing,
    client: reqwest::Client,
    /// Leads to an agent; after a failure a new connection does, to the next.
    url: String,
}

impl<'a> Teller<'a> {
    pub(super) fn new(
        settings: &'a RtspSettings,
        gate: &'a Gate,
        publishing: &'a Publishing,
        agents: &str,
    ) -> io::Result<Self> {
        let client = crate::agents::client().build().map_err(io::Error::other)?;
        Ok(Self { settings, gate, publishing, client, url: format!("{agents}/v1/worker-records") })
    }

    /// And once more when that is over.
    pub(super) async fn during(mut self, serving: impl Future<Output = ()>) {
        let telling = async {
            loop {
                self.tell().await;
                tokio::time::sleep(EVERY).await;
            }
        };
        tokio::select! {
            () = serving => self.tell().await,
            () = telling => {}
        }
    }

    async fn tell(&mut self) {
        let token =
            self.settings.worker_token_file.as_ref().and_then(|file| std::fs::read(file).and_then(text_of).ok());
        let Some(token) = token else { return };
        let told = ToldRecords { records: Vec::new(), balancer: Some(self.record()) };
        let request = self.client.post(&self.url).bearer_auth(token.trim());
        if let Err(error) = request.json(&told).send().await.and_then(reqwest::Response::error_for_status) {
            tracing::debug!(%error, "an agent does not take who is served here");
            self.client = crate::agents::client().build().unwrap_or_default();
        }
    }

    fn record(&self) -> BalancerRecord {
        let watched = self.gate.shared.status().into_iter().filter(|stream| !stream.readers.is_empty());
        let cameras = self.publishing.status().cameras.into_iter();
        BalancerRecord {
            balancer: self.settings.name.clone(),
            process: std::process::id(),
            viewers: watched.map(|stream| (stream.stream, stream.readers.len() as u32)).collect(),
            cameras: cameras.filter_map(|path| StreamName::new(path).ok()).collect(),
            refused: self.gate.logins.refused(),
            updated: Clock::wall(),
        }
    }
}
