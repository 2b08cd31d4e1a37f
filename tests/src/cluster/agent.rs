//! A handle to an agent process in the test cluster, and a client for the agent's HTTP API.

use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use mtxfleet_wire::{
    AvailabilitySubject, AvailabilityView, CLIENT_IDLE_TIMEOUT, ControlCommand, DecisionView,
    DrainCommand, DrainRefusal, DrainView, FleetView, HealthView, MemberView, NodeId,
    OrchestratorView, Role, StreamView,
};
use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;

use super::process::Process;
use super::wait::{TIMEOUT, wait_for};

/// The timeout for a request to an agent. An agent that takes longer to respond is considered hung.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a camera must be connected before the agent would report it as missing after a
/// disconnect. This covers three consecutive polls by the agent.
const KNOWN_AFTER: Duration = Duration::from_secs(20);

/// An agent that the test cluster started directly, rather than through a cloud driver.
#[derive(Debug)]
pub struct Agent {
    pub process: Process,
    pub http: SocketAddr,
    pub api: Api,
}

impl std::ops::Deref for Agent {
    type Target = Api;
    fn deref(&self) -> &Api {
        &self.api
    }
}

/// A client for the HTTP API of one agent.
#[derive(Debug, Clone)]
pub struct Api {
    pub node: NodeId,
    /// The base URL, `http://host:port`.
    pub url: String,
    pub(super) token: String,
}

impl Api {
    /// Returns the base URL, `http://host:port`.
    #[must_use]
    pub fn url(&self) -> String {
        self.url.clone()
    }

    /// Calls `GET /v1/orchestrators`, which returns each role's orchestrator with its plan and
    /// recent decisions.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not respond or the response is invalid, as [`Self::fleet`] does.
    pub async fn orchestrators(&self) -> Result<Vec<OrchestratorView>> {
        self.get("/v1/orchestrators")
            .await?
            .context("no orchestrators")
    }

    /// Calls `POST` or `DELETE /v1/protect`. The orchestrator never drains a protected node.
    ///
    /// # Errors
    /// Fails if the agent does not respond or rejects the request.
    pub async fn protect(&self, protected: bool) -> Result<()> {
        let method = if protected {
            Method::POST
        } else {
            Method::DELETE
        };
        let request = client()
            .request(method, self.url() + "/v1/protect")
            .bearer_auth(&self.token);
        request.send().await?.error_for_status()?;
        Ok(())
    }

    /// Returns the bearer token for the API.
    #[must_use]
    pub fn token(&self) -> &str {
        &self.token
    }

    /// Calls `GET /v1/fleet`, which returns all nodes as this agent sees them.
    ///
    /// # Errors
    /// Fails if the agent does not respond or the response is invalid.
    pub async fn fleet(&self) -> Result<FleetView> {
        self.get("/v1/fleet").await?.context("no fleet")
    }

    /// Calls `GET /v1/health`, which returns the fleet's health summary.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not respond or the response is invalid, as [`Self::fleet`] does.
    pub async fn health(&self) -> Result<HealthView> {
        self.get("/v1/health").await?.context("no health summary")
    }

    /// Calls `GET /v1/node`, which describes this agent's own node.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not respond or the response is invalid, as [`Self::fleet`] does.
    pub async fn member(&self) -> Result<MemberView> {
        self.get("/v1/node").await?.context("no node")
    }

    /// Calls `GET /v1/streams`, which lists the fleet's streams.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not respond or the response is invalid, as [`Self::fleet`] does.
    pub async fn streams(&self) -> Result<Vec<StreamView>> {
        self.get("/v1/streams").await?.context("no streams")
    }

    /// Calls `GET /v1/orchestrators` and returns the entry for one role.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not respond or the response is invalid, as [`Self::fleet`] does.
    pub async fn orchestrator(&self, role: Role) -> Result<OrchestratorView> {
        let views: Vec<OrchestratorView> = self
            .get("/v1/orchestrators")
            .await?
            .context("no orchestrators")?;
        views
            .into_iter()
            .find(|view| view.role == role)
            .with_context(|| format!("no orchestrator of {role}"))
    }

    /// Calls `GET /v1/decisions`, which lists one role's scaling decisions, including those that
    /// the agent received from other nodes.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not respond or the response is invalid, as [`Self::fleet`] does.
    pub async fn decisions(&self, role: Role) -> Result<Vec<DecisionView>> {
        self.get(&format!("/v1/decisions?role={role}"))
            .await?
            .context("no decisions")
    }

    /// Calls `GET /v1/availability`, which returns uptime statistics that the agent computed within
    /// the last minute.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not respond or the response is invalid, as [`Self::fleet`] does.
    pub async fn availability(&self) -> Result<AvailabilityView> {
        self.get("/v1/availability")
            .await?
            .context("no availability")
    }

    /// Waits until the agent would report this camera as missing if it disconnected. The agent
    /// treats a camera that was connected for only a few seconds as a trial and forgets it.
    ///
    /// # Errors
    /// Fails if the agent does not see the camera in time.
    pub async fn wait_known(&self, camera: &str) -> Result<()> {
        wait_for("the camera to be known", TIMEOUT, async || {
            let lines = self.availability().await?.lines;
            let camera = lines
                .iter()
                .find(|line| line.of == AvailabilitySubject::Stream(camera.to_owned()));
            let since = camera
                .and_then(|line| line.up_since)
                .with_context(|| format!("{lines:?}"))?;
            let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
            ensure!(
                now >= Duration::from_millis(since.0) + KNOWN_AFTER,
                "{lines:?}"
            );

            Ok(())
        })
        .await
    }

    /// Calls `POST /v1/pause`, which pauses autoscaling for one role.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not respond or rejects the request.
    pub async fn pause(&self, role: Role, why: &str) -> Result<()> {
        let path = "/v1/pause";
        let order = ControlCommand {
            role,
            why: why.to_owned(),
        };
        let request = client()
            .post(self.url() + path)
            .bearer_auth(&self.token)
            .json(&order);
        request
            .send()
            .await?
            .error_for_status()
            .with_context(|| format!("{}: POST {path}", self.node))?;
        Ok(())
    }

    /// Calls `GET /v1/drain`. Returns the current or most recent drain, or `None` if there has been
    /// none.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not respond or the response is invalid, as [`Self::fleet`] does.
    pub async fn drain_view(&self) -> Result<Option<DrainView>> {
        self.get("/v1/drain").await
    }

    /// Calls `POST /v1/drain`. The inner error means that the agent refused to drain.
    ///
    /// # Errors
    /// Fails if the agent does not respond or the response is invalid.
    pub async fn drain(&self, order: &DrainCommand) -> Result<Result<DrainView, DrainRefusal>> {
        self.change(Method::POST, Some(order)).await
    }

    /// Calls `DELETE /v1/drain`, which cancels a drain or returns a drained node to service.
    ///
    /// # Errors
    /// Fails if the agent does not respond or the response is invalid.
    pub async fn undrain(&self) -> Result<Result<DrainView, DrainRefusal>> {
        self.change(Method::DELETE, None).await
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        let call = format!("{}: GET {path}", self.node);
        let answer = client()
            .get(self.url() + path)
            .send()
            .await
            .with_context(|| call.clone())?;
        match answer.status() {
            StatusCode::OK => {
                let body = answer.text().await.with_context(|| call.clone())?;
                Ok(Some(
                    serde_json::from_str(&body)
                        .with_context(|| format!("{call} answered {body}"))?,
                ))
            }
            StatusCode::NOT_FOUND | StatusCode::NO_CONTENT => Ok(None),
            other => bail!(
                "{call} answered {other}: {}",
                answer.text().await.unwrap_or_default()
            ),
        }
    }

    async fn change(
        &self,
        method: Method,
        order: Option<&DrainCommand>,
    ) -> Result<Result<DrainView, DrainRefusal>> {
        let call = format!("{}: {method} /v1/drain", self.node);
        let mut request = client()
            .request(method, self.url() + "/v1/drain")
            .bearer_auth(&self.token);
        if let Some(order) = order {
            request = request.json(order);
        }

        let answer = request.send().await.with_context(|| call.clone())?;
        let status = answer.status();
        let body = answer.text().await.with_context(|| call.clone())?;
        let unexpected = || format!("{call} answered {status}: {body}");
        match status {
            status if status.is_success() => {
                Ok(Ok(serde_json::from_str(&body).with_context(unexpected)?))
            }
            StatusCode::CONFLICT => Ok(Err(serde_json::from_str(&body).with_context(unexpected)?)),
            _ => bail!(unexpected()),
        }
    }
}

/// Returns the shared HTTP client, which keeps a connection to each agent open.
///
/// # Panics
/// Panics if no TLS provider is available.
pub fn client() -> &'static reqwest::Client {
    static CLIENT: OnceLock<reqwest::Client> = OnceLock::new();
    CLIENT.get_or_init(|| {
        // An error only means that a provider is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        reqwest::Client::builder()
            .timeout(REQUEST_TIMEOUT)
            .pool_idle_timeout(CLIENT_IDLE_TIMEOUT)
            .build()
            .expect("a client without proxies or certificates")
    })
}
