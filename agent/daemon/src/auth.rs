//! Sets up authentication from the configuration. This covers the tokens that the HTTP API accepts,
//! the credentials that the agent presents to peers, and the server that authenticates clients for
//! MediaMTX.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use mediamtx_config::Document;
use mtxfleet_api::{HttpServer, Keys};
use mtxfleet_auth::{AuthListener, Authenticator};
use mtxfleet_config::{ClusterKey, Config, Secret};
use mtxfleet_config_reader::Credentials;
use mtxfleet_sys::agent_credentials::AgentCredentials;
use mtxfleet_tls::Identity;
use tokio::sync::watch;

/// Returns the tokens that the agent's HTTP API accepts.
pub fn keys(config: &Config, authenticator: Option<Arc<Authenticator>>) -> Keys {
    let exposed = |secrets: &[Secret]| -> Vec<String> {
        secrets
            .iter()
            .map(|secret| secret.expose().to_owned())
            .collect()
    };
    Keys {
        operators: exposed(&config.http.tokens),
        workers: exposed(&config.http.worker_tokens),
        agents: config
            .cluster
            .accepted_keys()
            .map(ClusterKey::agent_token)
            .collect(),
        authenticator,
        strict: config.cluster.strict.then(|| {
            config
                .access
                .iter()
                .flat_map(|access| access.balancers.clone())
                .collect()
        }),
    }
}

/// Returns the credentials that this agent presents to other agents.
pub fn agent_credentials(config: &Config) -> AgentCredentials {
    AgentCredentials {
        token: config.cluster.key.agent_token(),
        legacy_token: watch::Sender::new(legacy_token(config)),
        certificates: config
            .cluster
            .accepted_keys()
            .map(|key| Identity::from_seed(&key.agent_seed()).fingerprint())
            .collect(),
    }
}

/// Returns the worker or operator token to present to agents of older releases, which do not accept
/// the agent token.
///
/// Returns `None` if `cluster.strict` is set, because such a fleet has no older agents.
fn legacy_token(config: &Config) -> Option<String> {
    let token = config
        .http
        .worker_tokens
        .first()
        .or_else(|| config.http.tokens.first());
    token
        .filter(|_| !config.cluster.strict)
        .map(|secret| secret.expose().to_owned())
}

/// Returns a reload hook that updates the tokens that the API accepts and the legacy token that the
/// agent presents.
pub fn reload_hook(
    server: &HttpServer,
    credentials: &AgentCredentials,
) -> impl Fn(&Config) + Send + Sync + use<> {
    let auth = Arc::clone(&server.auth);
    let before = credentials.legacy_token.clone();
    move |config| {
        auth.replace_tokens(keys(config, None));
        before.send_replace(legacy_token(config));
    }
}

/// The authenticator, and the servers through which MediaMTX queries it.
#[derive(Debug)]
pub struct AuthService {
    pub authenticator: Arc<Authenticator>,
    pub servers: Vec<AuthListener>,
}

impl AuthService {
    /// Listens on the configured authentication address, and also on the address in MediaMTX's
    /// current configuration file. The two can differ, because a new address is written to that
    /// file only when no client is connected.
    pub async fn start(config: &Config) -> anyhow::Result<Self> {
        let authenticator = Arc::new(Authenticator::new(
            config.access.as_ref(),
            fleet_credentials(config),
        )?);
        let mut service = Self {
            authenticator,
            servers: Vec::new(),
        };
        service.reconfigure(config).await?;
        if let Some(address) = current_auth_address(config)
            && let Err(error) = service.listen(address).await
        {
            // This is not fatal. The operator may have changed the address because the old one is
            // unavailable.
            tracing::warn!(%address, %error, "cannot listen on the address where MediaMTX still sends authentication requests");
        }

        Ok(service)
    }

    /// Applies a new configuration.
    ///
    /// # Errors
    /// Fails if the authentication address cannot be bound. Nothing is changed in that case.
    pub async fn reconfigure(&mut self, config: &Config) -> anyhow::Result<()> {
        if let Some(access) = config
            .access
            .as_ref()
            .filter(|access| access.needs_http_auth())
        {
            let why = || {
                format!(
                    "access.auth_listen: cannot listen on {address}; choose another address",
                    address = access.auth_listen
                )
            };
            self.listen(access.auth_listen).await.with_context(why)?;
        }

        self.authenticator
            .reconfigure(config.access.as_ref(), fleet_credentials(config));
        self.authenticator
            .set_grant_keys(config.cluster.accepted_keys().cloned().collect());
        let Keys {
            workers, operators, ..
        } = keys(config, None);
        self.authenticator
            .set_balancer_tokens([workers, operators].concat());
        self.authenticator
            .set_api_users(config.applications.api_access.users.clone());
        Ok(())
    }

    async fn listen(&mut self, address: SocketAddr) -> std::io::Result<()> {
        if self
            .servers
            .iter()
            .all(|server| server.address() != address)
        {
            self.servers
                .push(AuthListener::start(address, Arc::clone(&self.authenticator)).await?);
        }
        Ok(())
    }

    /// Stops accepting requests and finishes the requests in progress.
    pub async fn shutdown(self) {
        for server in self.servers {
            server.shutdown().await;
        }
    }
}

fn fleet_credentials(config: &Config) -> Vec<Credentials> {
    config
        .cluster
        .accepted_keys()
        .map(ClusterKey::fleet_credentials)
        .collect()
}

/// Returns the loopback authentication address in the MediaMTX file, if an agent generated that
/// file.
fn current_auth_address(config: &Config) -> Option<SocketAddr> {
    let text = std::fs::read_to_string(config.mediamtx.rendered.file.as_ref()?).ok()?;
    let mut lines = Document::is_rendered(&text).then(|| text.lines())?;
    let address = lines.find_map(|line| {
        line.strip_prefix("authHTTPAddress: \"http://")?
            .strip_suffix("/\"")
    })?;
    address
        .parse()
        .ok()
        .filter(|address: &SocketAddr| address.ip().is_loopback())
}
