//! Forwards a worker's report to the agent of the node that it concerns. Workers may send their
//! reports to any agent.

use std::time::Duration;

use mtxfleet_sys::agent_credentials::AgentCredentials;
use mtxfleet_wire::WorkerReport;

/// The timeout for forwarding one report.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends worker reports to other agents over HTTP.
#[derive(Debug, Clone)]
pub struct Forwarder {
    pub client: reqwest::Client,
    pub agent_credentials: AgentCredentials,
}

impl Forwarder {
    /// Sends the report in a background task. A failure is only logged, because a report merely
    /// speeds up a drain phase.
    pub fn forward(&self, http: String, knows_agents: bool, report: WorkerReport) {
        let url = format!("{}/v1/worker-reports", http.trim_end_matches('/'));
        let request = self.agent_credentials.sign(
            self.client.post(url).json(&report).timeout(FORWARD_TIMEOUT),
            knows_agents,
        );
        tokio::spawn(async move {
            if let Err(error) = request
                .send()
                .await
                .and_then(reqwest::Response::error_for_status)
            {
                tracing::warn!(%error, "cannot forward a worker's report");
            }
        });
    }
}
