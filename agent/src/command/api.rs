//! The HTTP client that subcommands use to call an agent's API, and the command-line flags that
//! select the agent.

use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use futures::future::join_all;
use mtxfleet_wire::{
    DrainCommand, DrainRefusal, DrainView, FleetView, HealthView, Liveness, LoadReport, MemberView,
    NodeId, ReloadView, RequestedBy, SettingsCommand, SettingsVersion, SettingsView, WorkersView,
    decode_text,
};
use reqwest::header::{AUTHORIZATION, RETRY_AFTER};
use reqwest::{Method, Response, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::error::Elapsed;

use super::exit::Exit;
use super::init::local;

/// How often a command polls while it waits for a condition.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a command waits for a restarting agent.
pub const AGENT_RESTART_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for one download, which contains at most an hour of video. The agent aborts the
/// download earlier if a source stalls.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

/// Flags that select an agent and authenticate to it.
#[derive(Debug, Clone, clap::Args)]
pub struct AgentAccess {
    /// Address of any agent in the fleet [default: the agent on this machine].
    #[arg(long, env = "MTXFLEET_AGENT")]
    pub agent: Option<String>,
    /// File that contains the operator token (`http.token`). You can set MTXFLEET_TOKEN instead
    /// [default: the local agent's token, unless --agent is set].
    #[arg(long)]
    pub token_file: Option<PathBuf>,
}

/// Flags of a command that prints a table.
#[derive(Debug, clap::Args)]
pub struct Listing {
    #[command(flatten)]
    pub access: AgentAccess,
    /// Print the API's JSON response instead of a table.
    #[arg(long)]
    pub json: bool,
}

/// Flags of a command that acts on one node.
#[derive(Debug, clap::Args)]
pub struct NodeArgs {
    /// The node to act on [default: the node of the agent that is contacted].
    pub node: Option<NodeId>,
    /// Print the API's JSON response instead of text.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub access: AgentAccess,
}

impl NodeArgs {
    /// Returns a client for the selected node's agent.
    pub async fn agent(&self) -> anyhow::Result<Api> {
        Api::new(&self.access)?.for_node(self.node.as_ref()).await
    }
}

#[derive(Debug, Clone)]
pub struct Api {
    client: reqwest::Client,
    agent: String,
    token: Option<String>,
    /// True if the user gave an `https://` address. The token is then never sent to any agent
    /// unencrypted.
    needs_tls: bool,
}

impl Api {
    /// Creates a client for the agent that the command-line flags select.
    ///
    /// # Errors
    ///
    /// Fails if the token file cannot be read.
    pub fn new(access: &AgentAccess) -> anyhow::Result<Self> {
        mtxfleet_sys::tls::install_crypto();
        let (agent, local_token) = match &access.agent {
            Some(agent) if agent.contains("://") => (agent.clone(), None),
            Some(address) => (format!("http://{address}"), None),
            None => local::access()?,
        };
        let token = match &access.token_file {
            Some(file) => {
                let text = mtxfleet_daemon::account::as_owner_of(file, || {
                    Ok(std::fs::read(file).and_then(decode_text)?)
                });
                Some(
                    text.with_context(|| format!("cannot read the token from {}", file.display()))?
                        .trim()
                        .to_owned(),
                )
            }
            None => std::env::var("MTXFLEET_TOKEN").ok().or(local_token),
        };

        // A token file may list several valid tokens. Send the first.
        let token = token.map(|text| text.lines().next().unwrap_or_default().trim().to_owned());
        let client = client(None)?;
        let needs_tls = is_https(&agent);
        Ok(Self {
            client,
            agent: agent.trim_end_matches('/').to_owned(),
            token,
            needs_tls,
        })
    }

    /// Creates a client for the agent with this configuration file, ignoring the environment.
    pub fn of_config(config: &Path) -> anyhow::Result<Self> {
        let (agent, token) = local::access_of(config)?;
        Ok(Self {
            client: client(None)?,
            agent,
            token,
            needs_tls: false,
        })
    }

    pub async fn fleet(&self) -> anyhow::Result<FleetView> {
        self.get("/v1/fleet").await
    }

    /// Returns the agent's start time, or `None` if the agent has not published it yet.
    pub async fn started(&self) -> anyhow::Result<Option<mtxfleet_wire::UnixMillis>> {
        let node: MemberView = self.get("/v1/node").await?;
        Ok(node.facts.map(|facts| facts.started))
    }

    /// Returns the load report of this agent's node.
    ///
    /// # Errors
    /// Fails if the agent is unreachable or has not produced a report yet.
    pub async fn load(&self) -> anyhow::Result<LoadReport> {
        let node: MemberView = self.get("/v1/node").await?;
        node.load
            .context("the node's agent is still starting; try again")
    }

    /// Returns the fleet's health summary.
    ///
    /// # Errors
    ///
    /// Fails if the agent is unreachable or has no health summary yet.
    pub async fn health(&self) -> anyhow::Result<HealthView> {
        self.get("/v1/health").await
    }

    /// Gives the health summary the few seconds that it needs to drop a problem that has ended.
    pub async fn wait_until_solved(&self, is_affected: impl Fn(&mtxfleet_wire::Problem) -> bool) {
        const MAX_DELAY: Duration = Duration::from_secs(6);
        let solved = async {
            while self
                .health()
                .await
                .is_ok_and(|health| health.problems.iter().any(&is_affected))
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        _ = tokio::time::timeout(MAX_DELAY, solved).await;
    }

    /// Returns the known balancers, or an empty list if the request fails.
    pub async fn balancers(&self) -> Vec<mtxfleet_wire::BalancerRecord> {
        self.get::<WorkersView>("/v1/workers")
            .await
            .map(|view| view.balancers)
            .unwrap_or_default()
    }

    /// Returns the balancers that report their state. An agent of an earlier release knows none.
    pub async fn balancer_states(&self) -> anyhow::Result<Vec<mtxfleet_wire::BalancerView>> {
        let response = self
            .send(self.client.get(self.url("/v1/balancers")))
            .await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(Vec::new());
        }
        read(response).await
    }

    /// Returns the current or latest drain, or `None` if there has been none since the agent
    /// started.
    pub async fn drain(&self) -> anyhow::Result<Option<DrainView>> {
        let response = self.send(self.client.get(self.url("/v1/drain"))).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        Ok(Some(read(response).await?))
    }

    /// Requests a drain. The inner error is the node's reason for refusing.
    pub async fn request_drain(
        &self,
        order: &DrainCommand,
    ) -> anyhow::Result<Result<DrainView, DrainRefusal>> {
        let post_drain = |order: &DrainCommand| {
            self.authorised(self.client.post(self.url("/v1/drain")).json(order))
        };
        let mut response = post_drain(order).await?;

        // Agents of the previous release reject the unknown `ordered_by` field, so retry without
        // it.
        if response.status() == StatusCode::BAD_REQUEST && !order.ordered_by.is_operator() {
            response = post_drain(&DrainCommand {
                ordered_by: RequestedBy::Operator,
                ..order.clone()
            })
            .await?;
        }
        read_drain_response(response).await
    }

    pub async fn request_undrain(&self) -> anyhow::Result<Result<DrainView, DrainRefusal>> {
        read_drain_response(
            self.authorised(self.client.delete(self.url("/v1/drain")))
                .await?,
        )
        .await
    }

    /// Makes the agent reload its configuration.
    ///
    /// # Errors
    /// Fails with every error in the file. The running configuration is then unchanged.
    pub async fn request_reload(&self) -> anyhow::Result<ReloadView> {
        self.with_token(Method::POST, "/v1/reload").await
    }

    /// Returns a client with the same token for another node's agent. `None` selects the current
    /// agent.
    ///
    /// # Errors
    /// Fails if the node, or the address of its agent, is unknown.
    pub async fn for_node(&self, node: Option<&NodeId>) -> anyhow::Result<Self> {
        let fleet = self.fleet().await?;
        self.for_member(&fleet, node.unwrap_or(&fleet.seen_by))
    }

    /// Returns a client for the agent of `node`, whose address is taken from `fleet`. Unlike
    /// [`Self::for_node`], this sends no request.
    ///
    /// # Errors
    ///
    /// Fails if the node, or the address of its agent, is unknown.
    pub fn for_member(&self, fleet: &FleetView, node: &NodeId) -> anyhow::Result<Self> {
        let Some(member) = fleet.members.iter().find(|member| member.node == *node) else {
            let known: Vec<&str> = fleet
                .members
                .iter()
                .map(|member| member.node.as_str())
                .collect();
            bail!(
                "there is no node {node} in this fleet; its nodes are {nodes}",
                nodes = known.join(", ")
            );
        };

        // Keep the address that already works. The agent's advertised address may be reachable from
        // other nodes only.
        if *node == fleet.seen_by {
            return Ok(self.clone());
        }
        let Some(facts) = &member.facts else {
            bail!("the address of the agent on {node} is not known yet; try again")
        };

        Ok(Self {
            agent: facts.agent_url(),
            client: client(facts.tls.agent.clone())?,
            ..self.clone()
        })
    }

    /// Calls the agents of all live nodes concurrently and returns each node's result.
    pub async fn call_all<T>(
        &self,
        call: impl AsyncFn(Self) -> anyhow::Result<T>,
    ) -> anyhow::Result<Vec<(NodeId, anyhow::Result<T>)>> {
        let fleet = self.fleet().await?;
        let of = async |node: &NodeId| call(self.for_member(&fleet, node)?).await;
        Ok(join_all(
            live_members(&fleet).map(async |member| (member.node.clone(), of(&member.node).await)),
        )
        .await)
    }

    /// Returns the given version of the fleet settings, or the latest version.
    ///
    /// # Errors
    /// Fails if the token is not the operator token, or if the version does not exist.
    pub async fn settings(&self, version: Option<&str>) -> anyhow::Result<SettingsView> {
        let query: Vec<(&str, &str)> = version
            .map(|version| ("version", version))
            .into_iter()
            .collect();
        let stored: SettingsView = read(
            self.authorised(self.client.get(self.url("/v1/settings")).query(&query))
                .await?,
        )
        .await?;
        Ok(SettingsView {
            text: mtxfleet_config_reader::renamed::to_current(&stored.text),
            ..stored
        })
    }

    /// Returns the versions of the fleet settings, newest first.
    pub async fn settings_history(&self) -> anyhow::Result<Vec<SettingsVersion>> {
        self.with_token(Method::GET, "/v1/settings/history").await
    }

    /// Submits new fleet settings. Returns `None` if a concurrent change came first.
    ///
    /// # Errors
    /// Fails with every validation error. The settings are then unchanged.
    pub async fn update_settings(
        &self,
        order: &SettingsCommand,
    ) -> anyhow::Result<Option<SettingsVersion>> {
        // Send renamed keys under their former names, because the agent may run an earlier release.
        let order = SettingsCommand {
            text: mtxfleet_config_reader::renamed::to_former(&order.text),
            ..order.clone()
        };
        let response = self
            .authorised(self.client.post(self.url("/v1/settings")).json(&order))
            .await?;
        match response.status() {
            StatusCode::CONFLICT => Ok(None),
            StatusCode::UNPROCESSABLE_ENTITY => {
                let problem: serde_json::Value = response
                    .json()
                    .await
                    .context("cannot parse the agent's response")?;
                Err(Exit::Refused.with(
                    problem["error"]
                        .as_str()
                        .unwrap_or("the agent rejected the settings"),
                ))
            }
            _ => read(response).await.map(Some),
        }
    }

    /// Whether the agent serves `path`. Agents of earlier releases lack some routes.
    pub async fn has_route(&self, path: &str) -> anyhow::Result<bool> {
        Ok(self.send(self.client.get(self.url(path))).await?.status() != StatusCode::NOT_FOUND)
    }

    /// Sends a GET request without the token.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        read(self.send(self.client.get(self.url(path))).await?).await
    }

    /// Sends an authenticated request that has no body.
    pub async fn with_token<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
    ) -> anyhow::Result<T> {
        read(
            self.authorised(self.client.request(method, self.url(path)))
                .await?,
        )
        .await
    }

    /// Sends an authenticated GET request whose response may take long to arrive, and returns it if
    /// it is successful.
    pub async fn download(&self, path: &str, query: &impl Serialize) -> anyhow::Result<Response> {
        let request = self
            .client
            .get(self.url(path))
            .query(query)
            .timeout(DOWNLOAD_TIMEOUT);
        successful(self.authorised(request).await?).await
    }

    /// Like [`Self::download`], but returns `None` for status 404.
    pub async fn download_if_found(
        &self,
        path: &str,
        query: &impl Serialize,
    ) -> anyhow::Result<Option<Response>> {
        let request = self
            .client
            .get(self.url(path))
            .query(query)
            .timeout(DOWNLOAD_TIMEOUT);
        match self.authorised(request).await? {
            response if response.status() == reqwest::StatusCode::NOT_FOUND => Ok(None),
            response => successful(response).await.map(Some),
        }
    }

    /// Sends an authenticated POST request with a JSON body and parses the response.
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        post: &impl Serialize,
    ) -> anyhow::Result<T> {
        read(
            self.authorised(self.client.post(self.url(path)).json(post))
                .await?,
        )
        .await
    }

    async fn authorised(&self, request: reqwest::RequestBuilder) -> anyhow::Result<Response> {
        let mut request = request.build()?;
        let mut client = self.client.clone();
        if let Some(token) = &self.token {
            if let Some(certificate) = self.certificate(request.url()).await {
                _ = request.url_mut().set_scheme("https");
                client = self::client(Some(certificate))?;
            } else if self.needs_tls && !is_https(&self.agent) {
                bail!(
                    "refusing to send the token unencrypted to the agent at {agent}; pass `--agent \
                     https://HOST:PORT` with that node's http.tls_listen address",
                    agent = self.agent
                );
            }

            let bearer = format!("Bearer {token}")
                .parse()
                .context("the token contains invalid characters")?;
            request.headers_mut().insert(AUTHORIZATION, bearer);
        }

        let response = self
            .send(reqwest::RequestBuilder::from_parts(client, request))
            .await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            if let Some(restart) = self.token.as_deref().and_then(local::pod_restart_command) {
                bail!(
                    "the agent rejected the token in this pod's Secret; if the Secret has \
                     changed, restart the agents with: {restart}"
                );
            }
            let what = if self.token.is_some() {
                "the agent rejected the token"
            } else {
                "this command requires a token"
            };
            bail!(
                "{what}; pass a copy of a node's /etc/mtxfleet/http.token with --token-file, or \
                 set MTXFLEET_TOKEN"
            );
        }

        Ok(response)
    }

    /// Asks an agent that was given as `http://` for its certificate fingerprint, so that the
    /// request can be upgraded to TLS. This protects the token from eavesdroppers, but not from an
    /// attacker who impersonates the agent.
    async fn certificate(&self, url: &reqwest::Url) -> Option<String> {
        let port = url
            .port()
            .filter(|_| url.scheme() == "http" && !self.needs_tls)?;
        let facts = self.get::<MemberView>("/v1/node").await.ok()?.facts?;
        // Use the fingerprint only if the URL has the agent's advertised port. With any other port,
        // a reverse proxy may be in front of the agent.
        facts
            .tls
            .agent
            .filter(|_| facts.http.ends_with(&format!(":{port}")))
    }

    async fn send(&self, request: reqwest::RequestBuilder) -> anyhow::Result<Response> {
        request.send().await.map_err(|error| {
            let cause = anyhow::Error::new(error).root_cause().to_string();
            anyhow::anyhow!(
                "cannot reach an agent at {}: {cause}; check that it is running, or name \
                 another agent with --agent",
                self.agent
            )
        })
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.agent)
    }
}

pub fn live_members(fleet: &FleetView) -> impl Iterator<Item = &MemberView> {
    fleet
        .members
        .iter()
        .filter(|member| member.liveness == Liveness::Alive)
}

/// Polls until `poll` returns a value or `timeout` elapses.
pub async fn wait_for<T>(
    timeout: Duration,
    poll: impl AsyncFn() -> Option<T>,
) -> Result<T, Elapsed> {
    let polling = async {
        loop {
            match poll().await {
                Some(found) => return found,
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    tokio::time::timeout(timeout, polling).await
}

/// Builds an HTTP client. `certificate` is the fingerprint to pin, as the agent advertises it in
/// gossip.
fn client(certificate: Option<String>) -> reqwest::Result<reqwest::Client> {
    // The timeout is long because the response to a drain request waits until the registry has
    // admitted the drain.
    mtxfleet_sys::agent_credentials::direct_to(Vec::from_iter(certificate))
        .timeout(Duration::from_secs(10))
        .build()
}

fn is_https(agent: &str) -> bool {
    agent
        .get(..8)
        .is_some_and(|scheme| scheme.eq_ignore_ascii_case("https://"))
}

async fn read_drain_response(
    response: Response,
) -> anyhow::Result<Result<DrainView, DrainRefusal>> {
    if response.status() == StatusCode::CONFLICT {
        return Ok(Err(response.json().await.context(
            "the agent refused the request, and this command cannot parse the agent's error \
                 response",
        )?));
    }
    Ok(Ok(read(response).await?))
}

/// Parses the response body, or returns the error that it contains.
async fn read<T: DeserializeOwned>(response: Response) -> anyhow::Result<T> {
    let hint = "cannot parse the agent's response; check that the agent runs the same version as this \
         command";
    successful(response).await?.json().await.context(hint)
}

/// Turns an error response into an error. A refusal and a temporary outage each get their own exit
/// code.
async fn successful(response: Response) -> anyhow::Result<Response> {
    let status = response.status();
    let is_temporary =
        status == StatusCode::SERVICE_UNAVAILABLE && response.headers().contains_key(RETRY_AFTER);
    if status.is_success() {
        return Ok(response);
    }

    let text = response.text().await.unwrap_or_default();
    let error = serde_json::from_str::<serde_json::Value>(&text).ok();
    match error.as_ref().and_then(|error| error["error"].as_str()) {
        Some(refusal) if status == StatusCode::CONFLICT => Err(Exit::Refused.with(refusal)),
        Some(busy) if is_temporary => Err(Exit::Busy.with(busy)),
        Some(error) => bail!("the agent returned {status}: {error}"),
        None => bail!(
            "the agent returned {status}; check that the address is an agent's HTTP port, which \
             is 8780 by default"
        ),
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{NodeFacts, Role, UnixMillis};

    use super::*;

    #[tokio::test]
    async fn wrong_and_missing_tokens_give_different_errors() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let access = AgentAccess {
            agent: Some(listener.local_addr().expect("bound").to_string()),
            token_file: None,
        };
        let refuses = axum::Router::new().fallback(async || StatusCode::UNAUTHORIZED);
        tokio::spawn(async move { axum::serve(listener, refuses).await });

        for (token, expected) in [
            (Some("wrong"), "the agent rejected the token"),
            (None, "this command requires a token"),
        ] {
            let api = Api {
                token: token.map(str::to_owned),
                ..Api::new(&access).expect("create the client")
            };
            let refused = api
                .request_undrain()
                .await
                .expect_err("the request is rejected")
                .to_string();
            assert!(
                refused.contains(expected) && refused.contains("http.token with --token-file"),
                "{refused}"
            );
        }
    }

    #[tokio::test]
    async fn token_is_never_sent_unencrypted_after_https() {
        let agent = |agent: &str| AgentAccess {
            agent: Some(agent.to_owned()),
            token_file: None,
        };
        let member = |name: &str| MemberView {
            node: name.parse().expect("valid"),
            liveness: Liveness::Alive,
            facts: Some(NodeFacts {
                http: "http://127.0.0.1:1".to_owned(),
                ..NodeFacts::minimal(Role::Distribution)
            }),
            load: None,
            drain: None,
            moves: None,
            cameras: None,
            settings: None,
        };

        let members = ["d1", "d2"].map(member).to_vec();
        let fleet = FleetView {
            cluster: "a".to_owned(),
            seen_by: members[0].node.clone(),
            at: UnixMillis(1),
            members,
        };
        let error_of = async |given: &str, node: &str| {
            let api = Api {
                token: Some("secret".to_owned()),
                ..Api::new(&agent(given)).expect("made")
            };
            let for_node = api
                .for_member(&fleet, &node.parse().expect("valid"))
                .expect("known");
            format!(
                "{:#}",
                for_node
                    .request_undrain()
                    .await
                    .expect_err("the port is closed")
            )
        };

        let refused = error_of("https://127.0.0.1:1", "d2").await;
        assert!(
            refused.contains("refusing to send the token unencrypted"),
            "{refused}"
        );

        for (given, node) in [("https://127.0.0.1:1", "d1"), ("http://127.0.0.1:1", "d2")] {
            let tried = error_of(given, node).await;
            assert!(tried.contains("cannot reach an agent"), "{tried}");
        }
    }
}
