//! The credentials and HTTP clients that an agent uses to call other agents, whose addresses it
//! learns from gossip.

use tokio::sync::watch;

/// The credentials that an agent presents to other agents. The agent token only allows reports and
/// recordings. Using it means that a node that advertises a rogue address cannot capture the
/// operator or worker token.
#[derive(Clone)]
pub struct AgentCredentials {
    /// The agent token, which is derived from the cluster key.
    pub token: String,
    /// The worker or operator token for agents of older releases, which do not accept the agent
    /// token (see [`mtxfleet_wire::NodeFacts::knows_agents`]). It is updated on reload.
    pub legacy_token: watch::Sender<Option<String>>,
    /// The fingerprints of the TLS certificates that the fleet's agents present.
    pub certificates: Vec<String>,
}

impl AgentCredentials {
    /// Returns a client builder for URLs from [`mtxfleet_wire::NodeFacts::agent_url`].
    pub fn client(&self) -> reqwest::ClientBuilder {
        direct_to(self.certificates.clone())
    }

    /// Adds the bearer token to a request. `knows_agents` is true if the other agent advertises
    /// that it accepts the agent token.
    pub fn sign(
        &self,
        request: reqwest::RequestBuilder,
        knows_agents: bool,
    ) -> reqwest::RequestBuilder {
        match &*self.legacy_token.borrow() {
            _ if knows_agents => request.bearer_auth(&self.token),
            Some(token) => request.bearer_auth(token),
            None => request,
        }
    }
}

impl std::fmt::Debug for AgentCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AgentCredentials(...)")
    }
}

/// Returns a client builder for the local MediaMTX and for other agents. It ignores proxy
/// environment variables, so that no proxy sees the credentials.
pub fn direct() -> reqwest::ClientBuilder {
    reqwest::Client::builder()
        .no_proxy()
        .pool_idle_timeout(mtxfleet_wire::CLIENT_IDLE_TIMEOUT)
}

/// Like [`direct`], but also trusts the certificates with these fingerprints.
pub fn direct_to(fingerprints: Vec<String>) -> reqwest::ClientBuilder {
    direct().tls_backend_preconfigured(mtxfleet_tls::trusting(mtxfleet_tls::Trusted::Also(
        fingerprints,
    )))
}
