//! Sends requests to the agent of a particular node, over TLS if the node announces a certificate
//! for its agent.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use mtxfleet_tls::{Trusted, proof, trusting};
use mtxfleet_wire::decode_text;
use reqwest::{Method, RequestBuilder};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::node::{Encryption, Node};

/// The maximum number of cached HTTP clients, one for each pinned certificate. A fleet normally has
/// one agent certificate, or two while its cluster key is being rotated.
const MAX_CLIENTS: usize = 8;

/// Keeps one HTTP client, with its open connections, for each pinned certificate.
#[derive(Debug, Default)]
pub struct AgentClient {
    worker_token_file: Option<PathBuf>,
    proof: OnceLock<String>,
    clients: Mutex<HashMap<String, reqwest::Client>>,
}

impl AgentClient {
    pub fn new(worker_token_file: Option<PathBuf>) -> Self {
        Self {
            worker_token_file,
            ..Self::default()
        }
    }

    pub const fn has_token(&self) -> bool {
        self.worker_token_file.is_some()
    }

    /// Returns the worker token. The file is read each time, because the token can be replaced.
    ///
    /// # Errors
    /// Fails if there is no token file, or if it cannot be read.
    pub fn token(&self) -> io::Result<String> {
        let file = self
            .worker_token_file
            .as_ref()
            .ok_or_else(|| io::Error::other("the balancer has no worker token"))?;
        let tokens = std::fs::read(file).and_then(decode_text)?;
        Ok(tokens
            .split_whitespace()
            .next()
            .unwrap_or_default()
            .to_owned())
    }

    /// Returns the query parameter that marks the balancer's own connections. It stays the same when
    /// the token is replaced, because open connections keep it.
    pub fn proof(&self) -> Option<&str> {
        if self.proof.get().is_none() {
            let token = self.token().ok().filter(|token| !token.is_empty())?;
            _ = self.proof.set(proof::own_connection(&token));
        }
        self.proof.get().map(String::as_str)
    }

    /// Posts `body` as JSON with the worker token, and parses the response.
    ///
    /// # Errors
    ///
    /// Fails if there is no token or the agent's address is unknown. Also fails if the agent does
    /// not respond within `timeout` or returns an error status.
    pub async fn post<T: DeserializeOwned>(
        &self,
        node: &Node,
        path: &str,
        body: &impl Serialize,
        timeout: Duration,
    ) -> io::Result<T> {
        send(
            self.request(Method::POST, node, path)?
                .bearer_auth(self.token()?)
                .json(body)
                .timeout(timeout),
        )
        .await
    }

    /// Sends a GET request without a token, and parses the response.
    ///
    /// # Errors
    ///
    /// Fails if the agent's address is unknown, or if the agent does not respond within `timeout`
    /// or returns an error status.
    pub async fn get<T: DeserializeOwned>(
        &self,
        node: &Node,
        path: &str,
        query: &impl Serialize,
        timeout: Duration,
    ) -> io::Result<T> {
        send(
            self.request(Method::GET, node, path)?
                .query(query)
                .timeout(timeout),
        )
        .await
    }

    fn request(&self, method: Method, node: &Node, path: &str) -> io::Result<RequestBuilder> {
        let (address, encryption) = node
            .agent
            .as_ref()
            .ok_or_else(|| io::Error::other("the agent's address is unknown"))?;
        let (scheme, fingerprint) = match encryption {
            Encryption::Pinned(pinned) => ("https", pinned.fingerprint.as_str()),
            Encryption::Plain | Encryption::AnyCertificate => ("http", ""),
        };
        Ok(self
            .client(fingerprint)
            .map_err(io::Error::other)?
            .request(method, format!("{scheme}://{address}{path}")))
    }

    fn client(&self, fingerprint: &str) -> reqwest::Result<reqwest::Client> {
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients.get(fingerprint) {
            return Ok(client.clone());
        }

        if clients.len() >= MAX_CLIENTS {
            clients.clear();
        }

        // A preconfigured TLS backend also avoids loading the system's root certificates.
        let builder = reqwest::Client::builder()
            .no_proxy()
            .pool_idle_timeout(mtxfleet_wire::CLIENT_IDLE_TIMEOUT);
        let client = builder
            .tls_backend_preconfigured(trusting(Trusted::Only(fingerprint.to_owned())))
            .build()?;
        clients.insert(fingerprint.to_owned(), client.clone());
        Ok(client)
    }
}

async fn send<T: DeserializeOwned>(request: RequestBuilder) -> io::Result<T> {
    async { request.send().await?.error_for_status()?.json().await }
        .await
        .map_err(io::Error::other)
}
