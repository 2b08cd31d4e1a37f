//! Connections to Redis as it is sold: through TLS (`rediss://`), behind Sentinel, and in cluster mode.
//!
//! **Sentinel.** `redis+sentinel://[USER:PASSWORD@]HOST:PORT,HOST:PORT/NAME[/DB]`, or `rediss+sentinel://`, names who watches the servers
//! called NAME, and not them. All are asked at each connection where the primary is (Redis, "Sentinel clients"): after a fail-over commands
//! fail, and who connects anew is led on.
//!
//! **Cluster mode.** All keys of a fleet have its name in braces and so lie in one slot (Redis cluster specification, "Hash
//! tags"): one server of the cluster has them all. Any other answers `MOVED`, and says which. So a connection is made to
//! whichever server the URL names, and from there to the one that has the fleet. When the slot moves later, commands fail, and
//! who connects anew is led to its new place. Channels are the whole cluster's.
//!
//! Architecture invariant: no pool and no retries. Each task of the agent owns its connection and knows what to do without.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mtxfleet_wire::pem_of;
use redis::aio::{MultiplexedConnection, PubSub};
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, ConnectionInfo, ErrorKind, IntoConnectionInfo as _,
    RedisConnectionInfo, RedisError, RedisResult, TlsCertificates,
};
use tokio::task::JoinSet;

/// A cluster whose servers send one on for longer does not know itself where the slot is.
const HOPS: usize = 4;

const SENTINEL_PORT: u16 = 26379;

/// One Redis server, those behind Sentinels, or a cluster. `Debug` shows no password.
#[derive(Debug, Clone)]
pub struct Redis {
    /// Behind Sentinel its address is nobody's.
    client: Client,
    sentinels: Option<Sentinels>,
    /// Read again for each connection: a server's certificate changes while programs run.
    authority: Option<PathBuf>,
}

#[derive(Debug, Clone)]
struct Sentinels {
    /// `HOST:PORT` of each.
    addresses: Vec<String>,
    /// What they call the servers that they watch.
    name: String,
}

/// Nothing was contacted.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(
        "is no Redis address; write redis://[USER:PASSWORD@]HOST:PORT, rediss:// for TLS, or \
         redis+sentinel://HOST:PORT,HOST:PORT/NAME"
    )]
    Url(#[source] RedisError),
    #[error("the authorities in {file} cannot be read; write a PEM file")]
    Authorities { file: String, source: std::io::Error },
    #[error("{file} has no certificate of an authority that can be used; write a PEM file")]
    NoAuthority { file: String, source: RedisError },
    #[error("an authority is for TLS; write rediss:// in the address, or take the authority away")]
    NoTls,
}

/// There is no connection, or a command over it failed: whether Redis has carried that out is then unknown.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("Redis did not answer within {0:?}")]
    TimedOut(Duration),
    #[error("Redis: {0}")]
    Redis(#[from] RedisError),
    /// Such as a cluster in a container, which names addresses that only the container knows.
    #[error("Redis is in cluster mode, and the server that has the fleet's keys, {address}, cannot be reached: {why}")]
    Cluster { address: String, why: String },
    #[error("Redis is in cluster mode, and its servers send one on to each other for the fleet's keys")]
    Astray,
    #[error("no Sentinel says where Redis is: {0}")]
    Sentinels(Box<Self>),
}

impl Redis {
    /// `authority` is a PEM file of the authorities that may vouch for a server behind `rediss://`; a self-signed certificate
    /// is its own if it is marked `CA:FALSE`. Without one, those that this machine trusts.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(url: &str, authority: Option<&Path>) -> Result<Self, OpenError> {
        let (url, sentinels) = Sentinels::of(url).map_err(OpenError::Url)?;
        let info = url.into_connection_info().map_err(OpenError::Url)?;
        if matches!(info.addr(), ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. } if host.is_empty())
        {
            return Err(OpenError::Url(wrong("it names no host")));
        }
        let Some(file) = authority else {
            let client = Client::open(info).map_err(OpenError::Url)?;
            return Ok(Self { client, sentinels, authority: None });
        };
        if !matches!(info.addr(), ConnectionAddr::TcpTls { .. }) {
            return Err(OpenError::NoTls);
        }
        let shown = || file.display().to_string();
        let pem = std::fs::read(file).map(pem_of).map_err(|source| OpenError::Authorities { file: shown(), source })?;
        let client = trusting(info, pem).map_err(|source| OpenError::NoAuthority { file: shown(), source })?;
        Ok(Self { client, sentinels, authority: Some(file.to_owned()) })
    }

    /// Of the server that the URL names, or that is the primary now.
    async fn primary(&self, limit: Duration) -> Result<Client, ConnectError> {
        let named = self.client(limit).await;
        let Some(Sentinels { addresses, name }) = &self.sentinels else { return Ok(named) };
        let mut asked = JoinSet::new();
        for address in addresses {
            asked.spawn(within(limit, primary_by(at(&named, address)?, name.clone())));
        }
        let mut why = ConnectError::TimedOut(limit);
        while let Some(answer) = asked.join_next().await {
            match answer {
                Ok(Ok(address)) => return at(&named, &address),
                Ok(Err(error)) => why = error,
                Err(_) => {}
            }
        }
        Err(ConnectError::Sentinels(Box::new(why)))
    }

    /// By the authorities that are in their file now; by the first ones while it cannot be read.
    async fn client(&self, limit: Duration) -> Client {
        let Some(file) = &self.authority else { return self.client.clone() };
        let read = tokio::time::timeout(limit, tokio::fs::read(file)).await.ok().and_then(Result::ok);
        let client = read.and_then(|pem| trusting(self.client.get_connection_info().clone(), pem_of(pem)).ok());
        client.unwrap_or_else(|| self.client.clone())
    }

    /// A connection to the server that has `key`, any of the fleet's. Each step may take `limit`; commands over it have no
    /// limit of their own.
    ///
    /// # Errors
    /// [`ConnectError`].
    pub async fn connect(&self, key: &str, limit: Duration) -> Result<MultiplexedConnection, ConnectError> {
        let named = self.primary(limit).await?;
        let mut connection = within(limit, connect(&named)).await?;
        for _ in 0..HOPS {
            let found = within(limit, redis::cmd("EXISTS").arg(key).exec_async(&mut connection)).await;
            let address = match found {
                Ok(()) => return Ok(connection),
                Err(ConnectError::Redis(error)) => error.redirect_node().map(|(address, _)| address.to_owned()),
                Err(error) => return Err(error),
            };
            // Whatever else is wrong, the first command says better.
            let Some(address) = address else { return Ok(connection) };
            let unreachable =
                |error: ConnectError| ConnectError::Cluster { address: address.clone(), why: error.to_string() };
            let client = at(&named, &address).map_err(unreachable)?;
            connection = within(limit, connect(&client)).await.map_err(unreachable)?;
        }
        Err(ConnectError::Astray)
    }

    /// A connection on which the fleet's channels can be heard.
    ///
    /// # Errors
    /// [`ConnectError`].
    pub async fn listen(&self, limit: Duration) -> Result<PubSub, ConnectError> {
        let client = self.primary(limit).await?;
        within(limit, client.get_async_pubsub()).await
    }
}

impl Sentinels {
    /// The URL without them, which may name one server of all.
    fn of(url: &str) -> RedisResult<(String, Option<Self>)> {
        let Some((scheme, rest)) = url.split_once("+sentinel://") else { return Ok((url.to_owned(), None)) };
        let (login, rest) = rest.rsplit_once('@').map_or(("", rest), |(login, _)| rest.split_at(login.len() + 1));
        let (hosts, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (name, database) = path.split_once('/').unwrap_or((path, ""));
        if name.is_empty() {
            return Err(wrong("it does not say how the Sentinels call the servers that they watch"));
        }
        let with_port = |host: &str| {
            let has_port = host.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
            if has_port { host.to_owned() } else { format!("{host}:{SENTINEL_PORT}") }
        };
        let addresses: Vec<String> = hosts.split(',').map(with_port).collect();
        let named = |address: &String| format!("{scheme}://{login}{address}/{database}");
        for address in &addresses {
            named(address).into_connection_info()?;
        }
        Ok((named(&addresses[0]), Some(Self { addresses, name: name.to_owned() })))
    }
}

/// `HOST:PORT`, as this Sentinel has it.
async fn primary_by(sentinel: Client, name: String) -> RedisResult<String> {
    let info = sentinel.get_connection_info();
    let servers = info.redis_settings();
    let ask = async |login: RedisConnectionInfo| {
        let mut connection = connect(&Client::open(info.clone().set_redis_settings(login))?).await?;
        let mut command = redis::cmd("SENTINEL");
        command.arg("GET-MASTER-ADDR-BY-NAME").arg(&name);
        command.query_async::<Option<(String, u16)>>(&mut connection).await
    };
    let found = match ask(RedisConnectionInfo::default()).await {
        // Those that want a login mostly have that of their servers.
        Err(error) if error.code() == Some("NOAUTH") => {
            let login = RedisConnectionInfo::default().set_password(servers.password().unwrap_or_default());
            ask(servers.username().map_or(login.clone(), |user| login.set_username(user))).await?
        }
        answer => answer?,
    };
    let none = || (ErrorKind::MasterNameNotFoundBySentinel, "it watches no servers of this name", name.clone()).into();
    found.map(|(host, port)| format!("{host}:{port}")).ok_or_else(none)
}

fn wrong(why: &'static str) -> RedisError {
    (ErrorKind::InvalidClientConfig, why).into()
}

fn trusting(info: ConnectionInfo, authorities: Vec<u8>) -> RedisResult<Client> {
    Client::build_with_tls(info, TlsCertificates { client_tls: None, root_cert: Some(authorities) })
}

/// The same Redis, with the same credentials, at `HOST:PORT`. Without a host it is that of the URL.
fn at(client: &Client, address: &str) -> Result<Client, ConnectError> {
    let info = client.get_connection_info();
    let (named, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let at = |host: &String| if named.is_empty() { host.clone() } else { named.trim_matches(['[', ']']).to_owned() };
    let port = |old: u16| port.parse().unwrap_or(old);
    let address = match info.addr() {
        ConnectionAddr::Tcp(host, old) => ConnectionAddr::Tcp(at(host), port(*old)),
        ConnectionAddr::TcpTls { host, port: old, insecure, tls_params } => ConnectionAddr::TcpTls {
            host: at(host),
            port: port(*old),
            insecure: *insecure,
            tls_params: tls_params.clone(),
        },
        other => other.clone(),
    };
    Ok(Client::open(info.clone().set_addr(address))?)
}

async fn connect(client: &Client) -> RedisResult<MultiplexedConnection> {
    // Limits are put around each command, since a blocking read needs a longer one.
    let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    client.get_multiplexed_async_connection_with_config(&config).await
}

/// The answer to a command, if that comes in time.
///
/// # Errors
/// [`ConnectError::TimedOut`], [`ConnectError::Redis`].
pub async fn within<T>(limit: Duration, command: impl Future<Output = RedisResult<T>>) -> Result<T, ConnectError> {
    match tokio::time::timeout(limit, command).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(ConnectError::TimedOut(limit)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(redis: &Client) -> String {
        redis.get_connection_info().addr().to_string()
    }

    #[test]
    fn a_cluster_may_name_a_server_by_its_port_alone() {
        let redis = Redis::open("rediss://fleet:secret@[::1]:6379/0", None).expect("valid");
        for (said, expected) in
            [(":6381", "::1:6381"), ("10.0.0.7:6380", "10.0.0.7:6380"), ("fe80::7:6380", "fe80::7:6380")]
        {
            let client = at(&redis.client, said).expect("valid");
            assert_eq!(address(&client), expected);
            assert!(matches!(client.get_connection_info().addr(), ConnectionAddr::TcpTls { .. }), "TLS stays");
        }
    }

    #[test]
    fn sentinels_stand_in_the_address_with_the_name_of_what_they_watch() {
        let url = "rediss+sentinel://fleet:p%40ss@10.0.0.1:26380,sentinel-2,[::1]/yard/3";
        let Redis { client, sentinels, .. } = Redis::open(url, None).expect("valid");
        let Sentinels { addresses, name } = sentinels.expect("named");
        assert_eq!(
            (&addresses[..], name.as_str()),
            (&["10.0.0.1:26380", "sentinel-2:26379", "[::1]:26379"].map(str::to_owned)[..], "yard")
        );
        let settings = client.get_connection_info().redis_settings();
        assert_eq!((settings.username(), settings.password(), settings.db()), (Some("fleet"), Some("p@ss"), 3));
        for wrong in
            ["redis+sentinel://h:1", "redis+sentinel://h:1/", "redis+sentinel://h:x/yard", "redis+sentinel:///yard"]
        {
            assert!(matches!(Redis::open(wrong, None), Err(OpenError::Url(_))), "{wrong}");
        }
    }

    #[test]
    fn what_cannot_be_meant_is_refused_before_anything_is_contacted_and_no_password_is_shown() {
        assert!(matches!(Redis::open("http://h:1", None), Err(OpenError::Url(_))));
        assert!(matches!(Redis::open("redis://h:1", Some(Path::new("/ca.pem"))), Err(OpenError::NoTls)));
        assert!(matches!(Redis::open("rediss://h:1", Some(Path::new("/nowhere"))), Err(OpenError::Authorities { .. })));
        assert!(!format!("{:?}", Redis::open("rediss://u:hunter2@h:1", None)).contains("hunter2"));
    }
}
