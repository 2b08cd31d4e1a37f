//! What an agent shows to another whose address it has from gossip.

use tokio::sync::watch;

/// Good for reports and recordings alone: whoever names an address of its own in gossip learns no token that orders, nor one
/// that workers have.
#[derive(Clone)]
pub struct AgentLogin {
    /// Derived from the cluster key.
    pub token: String,
    /// For agents of a release before ([`mtxfleet_wire::NodeFacts::knows_agents`]), which want a worker's or an operator's. It follows the
    /// configuration.
    pub before: watch::Sender<Option<String>>,
    /// Fingerprints of what the fleet's agents show through TLS.
    pub certificates: Vec<String>,
}

impl AgentLogin {
    /// For [`mtxfleet_wire::NodeFacts::agent_url`].
    pub fn client(&self) -> reqwest::ClientBuilder {
        direct_to(self.certificates.clone())
    }

    /// `knows_agents` is what the other says of itself.
    pub fn sign(&self, request: reqwest::RequestBuilder, knows_agents: bool) -> reqwest::RequestBuilder {
        match &*self.before.borrow() {
            _ if knows_agents => request.bearer_auth(&self.token),
            Some(token) => request.bearer_auth(token),
            None => request,
        }
    }
}

impl std::fmt::Debug for AgentLogin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AgentLogin(...)")
    }
}

/// For this machine's MediaMTX and for other agents: no proxy that the environment names stands in between, and is told a
/// credential.
pub fn direct() -> reqwest::ClientBuilder {
    reqwest::Client::builder().no_proxy().pool_idle_timeout(mtxfleet_wire::KEPT_FOR)
}

/// The same for agents that may show one of these certificates.
pub fn direct_to(fingerprints: Vec<String>) -> reqwest::ClientBuilder {
    direct().tls_backend_preconfigured(mtxfleet_tls::trusting(mtxfleet_tls::Trusted::Also(fingerprints)))
}
