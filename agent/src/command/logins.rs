//! Sets up authentication from the configuration. This covers the tokens that the HTTP API accepts, the credentials
//! that the agent presents to peers, and the server that authenticates clients for MediaMTX.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use mediamtx_config::Document;
use mtxfleet_config_reader::Credentials;
use mtxfleet_tls::Identity;
use tokio::sync::watch;

use crate::config::{ClusterKey, Config, Secret};
use crate::edge::access::{Doorman, DoormanServer};
use crate::edge::agent_login::AgentLogin;
use crate::edge::http::{HttpServer, Keys};

/// Returns the tokens that the agent's HTTP API accepts.
pub(super) fn keys(config: &Config, doorman: Option<Arc<Doorman>>) -> Keys {
    let shown =
        |secrets: &[Secret]| -> Vec<String> { secrets.iter().map(|secret| secret.expose().to_owned()).collect() };
    Keys {
        operators: shown(&config.http.tokens),
        workers: shown(&config.http.worker_tokens),
        agents: config.cluster.good_keys().map(ClusterKey::agent_token).collect(),
        doorman,
        strict: config
            .cluster
            .strict
            .then(|| config.access.iter().flat_map(|access| access.balancers.clone()).collect()),
    }
}

/// Returns the credentials that this agent presents to other agents.
pub(super) fn agent_login(config: &Config) -> AgentLogin {
    AgentLogin {
        token: config.cluster.key.agent_token(),
        before: watch::Sender::new(token_for_older(config)),
        certificates: config.cluster.good_keys().map(|key| Identity::of(&key.agent_seed()).fingerprint()).collect(),
    }
}

/// Returns the token for agents of older releases, which do not accept the agent token. A strict fleet has no such
/// agents.
fn token_for_older(config: &Config) -> Option<String> {
    let token = config.http.worker_tokens.first().or_else(|| config.http.tokens.first());
    token.filter(|_| !config.cluster.strict).map(|secret| secret.expose().to_owned())
}

/// Returns a reload hook that updates the tokens that the API accepts and the legacy token that the agent presents.
pub(super) fn follower(server: &HttpServer, shown: &AgentLogin) -> impl Fn(&Config) + Send + Sync + use<> {
    let (auth, before) = (Arc::clone(&server.auth), shown.before.clone());
    move |config| {
        auth.replace_tokens(keys(config, None));
        before.send_replace(token_for_older(config));
    }
}

/// The authenticator, and the servers through which MediaMTX queries it.
#[derive(Debug)]
pub(super) struct Logins {
    pub doorman: Arc<Doorman>,
    pub servers: Vec<DoormanServer>,
}

impl Logins {
    /// Listens on the configured authentication address, and also on the address in MediaMTX's current file. That file
    /// keeps the old address until no client is connected.
    pub(super) async fn start(config: &Config) -> anyhow::Result<Self> {
        let doorman = Arc::new(Doorman::new(config.access.as_ref(), members(config))?);
        let mut logins = Self { doorman, servers: Vec::new() };
        logins.follow(config).await?;
        if let Some(address) = asked_at(config)
            && let Err(error) = logins.listen(address).await
        {
            // This is not fatal. The operator may have changed the address because the old one is unavailable.
            tracing::warn!(%address, %error, "cannot listen on the address where MediaMTX still sends authentication requests");
        }
        Ok(logins)
    }

    /// Applies a new configuration.
    ///
    /// # Errors
    /// Fails if the authentication address cannot be bound. Nothing is changed in that case.
    pub(super) async fn follow(&mut self, config: &Config) -> anyhow::Result<()> {
        if let Some(access) = config.access.as_ref().filter(|access| access.needs_doorman()) {
            let why = || format!("access.doorman: cannot listen on {}; choose another address", access.doorman);
            self.listen(access.doorman).await.with_context(why)?;
        }
        self.doorman.follow(config.access.as_ref(), members(config));
        Ok(())
    }

    async fn listen(&mut self, address: SocketAddr) -> std::io::Result<()> {
        if self.servers.iter().all(|server| server.address() != address) {
            self.servers.push(DoormanServer::start(address, Arc::clone(&self.doorman)).await?);
        }
        Ok(())
    }

    /// Stops accepting requests and finishes the requests in progress.
    pub(super) async fn leave(self) {
        for server in self.servers {
            server.leave().await;
        }
    }
}

fn members(config: &Config) -> Vec<Credentials> {
    config.cluster.good_keys().map(ClusterKey::fleet_credentials).collect()
}

/// Returns the loopback authentication address in the MediaMTX file, if an agent generated that file.
fn asked_at(config: &Config) -> Option<SocketAddr> {
    let text = std::fs::read_to_string(config.mediamtx.rendered.file.as_ref()?).ok()?;
    let mut lines = Document::is_rendered(&text).then(|| text.lines())?;
    let address = lines.find_map(|line| line.strip_prefix("authHTTPAddress: \"http://")?.strip_suffix("/\""))?;
    address.parse().ok().filter(|address: &SocketAddr| address.ip().is_loopback())
}
