//! Sends requests to the agent of a particular node, over TLS if the node announces a certificate for its agent.

use std::collections::HashMap;
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use mtxfleet_tls::{Trusted, trusting};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::node::{Encryption, Node};

/// A fleet has one agent certificate, or two while its key is replaced.
const MAX_CLIENTS: usize = 8;

/// Keeps one HTTP client, with its open connections, for each pinned certificate.
#[derive(Debug, Default)]
pub struct AgentClient(Mutex<HashMap<String, reqwest::Client>>);

impl AgentClient {
    /// Posts `body` as JSON and parses the response.
    ///
    /// # Errors
    /// Fails if the agent's address is unknown, it does not respond within `timeout`, or it returns an error status.
    pub async fn post<T: DeserializeOwned>(
        &self,
        node: &Node,
        path: &str,
        token: Option<&str>,
        body: &impl Serialize,
        timeout: Duration,
    ) -> io::Result<T> {
        let (address, encryption) = node.agent.as_ref().ok_or_else(|| io::Error::other("the agent's address is unknown"))?;
        let (scheme, fingerprint) = match encryption {
            Encryption::Vouched(pinned) => ("https", pinned.fingerprint.as_str()),
            Encryption::Plain | Encryption::AnyCertificate => ("http", ""),
        };
        let send = async {
            let mut request = self.client(fingerprint)?.post(format!("{scheme}://{address}{path}")).json(body);
            if let Some(token) = token {
                request = request.bearer_auth(token);
            }
            request.timeout(timeout).send().await?.error_for_status()?.json().await
        };
        send.await.map_err(io::Error::other)
    }

    fn client(&self, fingerprint: &str) -> reqwest::Result<reqwest::Client> {
        let mut clients = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients.get(fingerprint) {
            return Ok(client.clone());
        }
        if clients.len() >= MAX_CLIENTS {
            clients.clear();
        }
        // A preconfigured TLS backend also avoids loading the system's root certificates.
        let builder = reqwest::Client::builder().no_proxy().pool_idle_timeout(mtxfleet_wire::KEPT_FOR);
        let client = builder.tls_backend_preconfigured(trusting(Trusted::Only(fingerprint.to_owned()))).build()?;
        clients.insert(fingerprint.to_owned(), client.clone());
        Ok(client)
    }
}
