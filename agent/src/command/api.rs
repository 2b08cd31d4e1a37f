//! The HTTP API, as the subcommands use it.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use futures::future::join_all;
use mtxfleet_wire::{
    DrainOrder, DrainRefusal, DrainView, FleetView, HealthView, Liveness, LoadReport, MemberView, NodeId, OrderedBy,
    ReloadView, SettingsOrder, SettingsVersion, SettingsView, WorkersView, text_of,
};
use reqwest::header::{AUTHORIZATION, RETRY_AFTER};
use reqwest::{Method, Response, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::error::Elapsed;

use super::exit::Exit;
use super::init::local;

/// Between two looks at what is waited for.
pub const LOOK_EVERY: Duration = Duration::from_millis(250);

/// An agent that starts anew is waited for this long.
pub const AGENT_AWAY: Duration = Duration::from_secs(30);

/// Which agent to ask, and how to prove that one may change something.
#[derive(Debug, Clone, clap::Args)]
pub struct AgentAccess {
    /// Any agent of the fleet [default: this machine's].
    #[arg(long, env = "MTXFLEET_AGENT")]
    pub agent: Option<String>,
    /// File that holds the agents' `http.token`; or set MTXFLEET_TOKEN [default: that of this machine's agent, for it].
    #[arg(long)]
    pub token_file: Option<PathBuf>,
}

/// Flags of a command that shows a table.
#[derive(Debug, clap::Args)]
pub struct Listing {
    #[command(flatten)]
    pub access: AgentAccess,
    /// The API's JSON instead of a table.
    #[arg(long)]
    pub json: bool,
}

/// Flags of a command that orders something of one node.
#[derive(Debug, clap::Args)]
pub struct OfNode {
    /// The node; without it, the one whose agent is asked.
    pub node: Option<NodeId>,
    /// The API's JSON instead of words.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub access: AgentAccess,
}

impl OfNode {
    /// That node's own.
    pub async fn agent(&self) -> anyhow::Result<Api> {
        Api::new(&self.access)?.of_node(self.node.as_ref()).await
    }
}

#[derive(Debug, Clone)]
pub struct Api {
    client: reqwest::Client,
    agent: String,
    token: Option<String>,
    /// The agent that was named first is reached through TLS, so that the token goes to no other in clear.
    needs_tls: bool,
}

impl Api {
    /// # Errors
    /// When the token file cannot be read.
    pub fn new(access: &AgentAccess) -> anyhow::Result<Self> {
        crate::edge::tls::install_crypto();
        let (agent, local_token) = match &access.agent {
            Some(agent) if agent.contains("://") => (agent.clone(), None),
            Some(address) => (format!("http://{address}"), None),
            None => local::access()?,
        };
        let token = match &access.token_file {
            Some(file) => {
                let text = super::account::as_owner_of(file, || Ok(std::fs::read(file).and_then(text_of)?));
                Some(text.with_context(|| format!("cannot read the token from {}", file.display()))?.trim().to_owned())
            }
            None => std::env::var("MTXFLEET_TOKEN").ok().or(local_token),
        };
        // Of several that are good the first is shown.
        let token = token.map(|text| text.lines().next().unwrap_or_default().trim().to_owned());
        let client = client(None)?;
        let needs_tls = is_through_tls(&agent);
        Ok(Self { client, agent: agent.trim_end_matches('/').to_owned(), token, needs_tls })
    }

    pub async fn fleet(&self) -> anyhow::Result<FleetView> {
        self.get("/v1/fleet").await
    }

    /// When this agent started, once it says so.
    pub async fn started(&self) -> anyhow::Result<Option<mtxfleet_wire::UnixMillis>> {
        let node: MemberView = self.get("/v1/node").await?;
        Ok(node.facts.map(|facts| facts.started))
    }

    /// What the node whose agent this is says of itself.
    ///
    /// # Errors
    /// No agent answers, or one that has only started.
    pub async fn load(&self) -> anyhow::Result<LoadReport> {
        let node: MemberView = self.get("/v1/node").await?;
        node.load.context("its agent has only started")
    }

    /// # Errors
    /// No agent answers, or one that has no verdict yet.
    pub async fn health(&self) -> anyhow::Result<HealthView> {
        self.get("/v1/health").await
    }

    /// None where that cannot be told.
    pub async fn balancers(&self) -> Vec<mtxfleet_wire::BalancerRecord> {
        self.get::<WorkersView>("/v1/workers").await.map(|view| view.balancers).unwrap_or_default()
    }

    /// `None`: there was no drain since the agent started.
    pub async fn drain(&self) -> anyhow::Result<Option<DrainView>> {
        let response = self.send(self.client.get(self.url("/v1/drain"))).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        Ok(Some(read(response).await?))
    }

    /// The inner error says why the node refused.
    pub async fn order_drain(&self, order: &DrainOrder) -> anyhow::Result<Result<DrainView, DrainRefusal>> {
        let ask = |order: &DrainOrder| self.authorised(self.client.post(self.url("/v1/drain")).json(order));
        let mut response = ask(order).await?;
        // An agent of the release before refuses the field that it does not know.
        if response.status() == StatusCode::BAD_REQUEST && !order.ordered_by.is_operator() {
            response = ask(&DrainOrder { ordered_by: OrderedBy::Operator, ..order.clone() }).await?;
        }
        changed(response).await
    }

    pub async fn order_undrain(&self) -> anyhow::Result<Result<DrainView, DrainRefusal>> {
        changed(self.authorised(self.client.delete(self.url("/v1/drain"))).await?).await
    }

    /// Has the agent read its configuration again.
    ///
    /// # Errors
    /// All that is wrong with the file: then nothing has changed.
    pub async fn order_reload(&self) -> anyhow::Result<ReloadView> {
        self.with_token(Method::POST, "/v1/reload").await
    }

    /// The same access to the agent of another node; `None`: the agent that is asked.
    ///
    /// # Errors
    /// When the fleet does not know the node, or where its agent is.
    pub async fn of_node(&self, node: Option<&NodeId>) -> anyhow::Result<Self> {
        let fleet = self.fleet().await?;
        self.within(&fleet, node.unwrap_or(&fleet.seen_by))
    }

    /// The same, by a fleet that is known already.
    ///
    /// # Errors
    /// As [`Self::of_node`].
    pub fn within(&self, fleet: &FleetView, node: &NodeId) -> anyhow::Result<Self> {
        let Some(member) = fleet.members.iter().find(|member| member.node == *node) else {
            let known: Vec<&str> = fleet.members.iter().map(|member| member.node.as_str()).collect();
            bail!("no node {node} in fleet {}; it has {}", fleet.cluster, known.join(", "));
        };
        // The agent that answered is reached as it was; its own idea of its address may be good for other nodes only.
        if *node == fleet.seen_by {
            return Ok(self.clone());
        }
        let Some(facts) = &member.facts else { bail!("{node} has not said yet where its agent is; try again") };
        Ok(Self { agent: facts.agent_url(), client: client(facts.tls.agent.clone())?, ..self.clone() })
    }

    /// Asks the agents of all nodes that live at once, and gives what came of each.
    pub async fn ask_all<T>(
        &self,
        ask: impl AsyncFn(Self) -> anyhow::Result<T>,
    ) -> anyhow::Result<Vec<(NodeId, anyhow::Result<T>)>> {
        let fleet = self.fleet().await?;
        let of = async |node: &NodeId| ask(self.within(&fleet, node)?).await;
        Ok(join_all(living(&fleet).map(async |member| (member.node.clone(), of(&member.node).await))).await)
    }

    /// The fleet's settings: the newest, or this version.
    ///
    /// # Errors
    /// The token is not the operator's, or there is no such version.
    pub async fn settings(&self, version: Option<&str>) -> anyhow::Result<SettingsView> {
        let query: Vec<(&str, &str)> = version.map(|version| ("version", version)).into_iter().collect();
        read(self.authorised(self.client.get(self.url("/v1/settings")).query(&query)).await?).await
    }

    /// The newest first.
    pub async fn settings_history(&self) -> anyhow::Result<Vec<SettingsVersion>> {
        self.with_token(Method::GET, "/v1/settings/history").await
    }

    /// `None`: others have changed them meanwhile.
    ///
    /// # Errors
    /// All that is wrong with the text: then nothing has changed.
    pub async fn order_settings(&self, order: &SettingsOrder) -> anyhow::Result<Option<SettingsVersion>> {
        let response = self.authorised(self.client.post(self.url("/v1/settings")).json(order)).await?;
        match response.status() {
            StatusCode::CONFLICT => Ok(None),
            StatusCode::UNPROCESSABLE_ENTITY => {
                let problem: serde_json::Value = response.json().await.context("the agent's answer cannot be read")?;
                Err(Exit::Refused.with(problem["error"].as_str().unwrap_or("the settings are refused")))
            }
            _ => read(response).await.map(Some),
        }
    }

    /// What anybody may ask.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        read(self.send(self.client.get(self.url(path))).await?).await
    }

    /// What only the operator may ask, or orders without more words.
    pub async fn with_token<T: DeserializeOwned>(&self, method: Method, path: &str) -> anyhow::Result<T> {
        read(self.authorised(self.client.request(method, self.url(path))).await?).await
    }

    /// Orders something, and gives what came of it.
    pub async fn order<T: DeserializeOwned>(&self, path: &str, order: &impl Serialize) -> anyhow::Result<T> {
        read(self.authorised(self.client.post(self.url(path)).json(order)).await?).await
    }

    async fn authorised(&self, request: reqwest::RequestBuilder) -> anyhow::Result<Response> {
        let (mut request, mut client) = (request.build()?, self.client.clone());
        if let Some(token) = &self.token {
            if let Some(certificate) = self.certificate(request.url()).await {
                _ = request.url_mut().set_scheme("https");
                client = self::client(Some(certificate))?;
            } else if self.needs_tls && !is_through_tls(&self.agent) {
                bail!(
                    "the fleet knows this agent as {}, and the token would go there in clear; name the node's own http.tls_listen: \
                     --agent https://HOST:PORT",
                    self.agent
                );
            }
            let bearer = format!("Bearer {token}").parse().context("the token has characters that no token has")?;
            request.headers_mut().insert(AUTHORIZATION, bearer);
        }
        let response = self.send(reqwest::RequestBuilder::from_parts(client, request)).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            let what = if self.token.is_some() { "the agent does not take this token" } else { "this needs a token" };
            bail!("{what}; give the agents' http.token with --token-file, or in MTXFLEET_TOKEN");
        }
        Ok(response)
    }

    /// What the agent that was named by `http://` says it shows through TLS. That keeps the token from whoever listens, and not from who
    /// answers in the agent's place.
    async fn certificate(&self, url: &reqwest::Url) -> Option<String> {
        let port = url.port().filter(|_| url.scheme() == "http" && !self.needs_tls)?;
        let facts = self.get::<MemberView>("/v1/node").await.ok()?.facts?;
        // At another port a web server may stand before it.
        facts.tls.agent.filter(|_| facts.http.ends_with(&format!(":{port}")))
    }

    async fn send(&self, request: reqwest::RequestBuilder) -> anyhow::Result<Response> {
        let hint = || format!("no agent answers at {}; name one with --agent, or in MTXFLEET_AGENT", self.agent);
        request.send().await.with_context(hint)
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.agent)
    }
}

pub fn living(fleet: &FleetView) -> impl Iterator<Item = &MemberView> {
    fleet.members.iter().filter(|member| member.liveness == Liveness::Alive)
}

/// Looks until something is found, `within` this time.
pub async fn wait_for<T>(within: Duration, look: impl AsyncFn() -> Option<T>) -> Result<T, Elapsed> {
    let looks = async {
        loop {
            match look().await {
                Some(found) => return found,
                None => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    };
    tokio::time::timeout(within, looks).await
}

/// `certificate`: by which the fleet knows the agent.
fn client(certificate: Option<String>) -> reqwest::Result<reqwest::Client> {
    // An answer to an order may take as long as the registry's admission.
    crate::edge::agent_login::direct_to(Vec::from_iter(certificate)).timeout(Duration::from_secs(10)).build()
}

fn is_through_tls(agent: &str) -> bool {
    agent.get(..8).is_some_and(|scheme| scheme.eq_ignore_ascii_case("https://"))
}

async fn changed(response: Response) -> anyhow::Result<Result<DrainView, DrainRefusal>> {
    if response.status() == StatusCode::CONFLICT {
        return Ok(Err(response.json().await.context("the agent refused, but not in words that are understood")?));
    }
    Ok(Ok(read(response).await?))
}

/// The body, or the error in it. Where the fleet's rules refuse, that is no failure.
async fn read<T: DeserializeOwned>(response: Response) -> anyhow::Result<T> {
    let status = response.status();
    let passes = status == StatusCode::SERVICE_UNAVAILABLE && response.headers().contains_key(RETRY_AFTER);
    if status.is_success() {
        return response.json().await.context("the agent's answer cannot be read; is it of another version?");
    }
    let text = response.text().await.unwrap_or_default();
    let error = serde_json::from_str::<serde_json::Value>(&text).ok();
    match error.as_ref().and_then(|error| error["error"].as_str()) {
        Some(refusal) if status == StatusCode::CONFLICT => Err(Exit::Refused.with(refusal)),
        Some(busy) if passes => Err(Exit::Busy.with(busy)),
        Some(error) => bail!("the agent answers {status}: {error}"),
        None => bail!("the agent answers {status}"),
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{NodeFacts, Role, UnixMillis};

    use super::*;

    #[tokio::test]
    async fn who_has_a_wrong_token_hears_that_and_who_has_none_that_it_needs_one() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let access = AgentAccess { agent: Some(listener.local_addr().expect("bound").to_string()), token_file: None };
        let refuses = axum::Router::new().fallback(async || StatusCode::UNAUTHORIZED);
        tokio::spawn(async move { axum::serve(listener, refuses).await });
        for (token, said) in [(Some("wrong"), "the agent does not take this token"), (None, "this needs a token")] {
            let api = Api { token: token.map(str::to_owned), ..Api::new(&access).expect("made") };
            let refused = api.order_undrain().await.expect_err("it is refused").to_string();
            assert!(refused.contains(said) && refused.contains("http.token with --token-file"), "{refused}");
        }
    }

    #[tokio::test]
    async fn a_token_that_came_through_tls_goes_to_no_other_agent_in_clear() {
        let agent = |agent: &str| AgentAccess { agent: Some(agent.to_owned()), token_file: None };
        let member = |name: &str| MemberView {
            node: name.parse().expect("valid"),
            liveness: Liveness::Alive,
            facts: Some(NodeFacts { http: "http://127.0.0.1:1".to_owned(), ..NodeFacts::of(Role::Distribution) }),
            load: None,
            drain: None,
            moves: None,
            cameras: None,
            settings: None,
        };
        let members = ["d1", "d2"].map(member).to_vec();
        let fleet = FleetView { cluster: "a".to_owned(), seen_by: members[0].node.clone(), at: UnixMillis(1), members };
        let told = async |given: &str, node: &str| {
            let api = Api { token: Some("secret".to_owned()), ..Api::new(&agent(given)).expect("made") };
            let of_node = api.within(&fleet, &node.parse().expect("valid")).expect("known");
            format!("{:#}", of_node.order_undrain().await.expect_err("nobody listens there"))
        };
        let refused = told("https://127.0.0.1:1", "d2").await;
        assert!(refused.contains("the token would go there in clear"), "{refused}");
        for (given, node) in [("https://127.0.0.1:1", "d1"), ("http://127.0.0.1:1", "d2")] {
            let tried = told(given, node).await;
            assert!(tried.contains("no agent answers"), "{tried}");
        }
    }
}
