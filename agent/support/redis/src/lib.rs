//! Connects to Redis in its common deployments: standalone, over TLS (`rediss://`), behind
//! Sentinel, and in cluster mode.
//!
//! **Sentinel.** The URL `redis+sentinel://[USER:PASSWORD@]HOST:PORT,HOST:PORT/NAME[/DB]`, or
//! `rediss+sentinel://`, lists the Sentinels that monitor the service NAME. Each new connection
//! asks all of them for the current primary (see "Sentinel clients" in the Redis documentation).
//! After a failover, commands fail and the next connection reaches the new primary.
//!
//! **Cluster mode.** Every key of a fleet contains the fleet's name in braces, so all keys are in
//! one slot on one server (see "Hash tags" in the Redis cluster specification). A connection starts
//! at the server in the URL and follows `MOVED` redirects to that server. If the slot moves later,
//! commands fail and the next connection finds it again. Pub/sub channels span the whole cluster.
//!
//! Architecture invariant: there is no connection pool and no retry here. Each task owns its
//! connection and decides what to do when it fails.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use mtxfleet_wire::decode_pem;
use redis::aio::{MultiplexedConnection, PubSub};
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, ConnectionInfo, ErrorKind,
    IntoConnectionInfo as _, RedisConnectionInfo, RedisError, RedisResult, TlsCertificates, Value,
};

/// The maximum number of `MOVED` redirects to follow. More than this means that the cluster
/// disagrees about who owns the slot.
const MAX_REDIRECTS: usize = 4;

const SENTINEL_PORT: u16 = 26379;

/// A handle for connecting to one Redis deployment. Its `Debug` output omits the password.
#[derive(Debug, Clone)]
pub struct Redis {
    /// The connection settings. With Sentinel, the address is only a placeholder.
    client: Client,
    sentinels: Option<Sentinels>,
    /// The certificate authority file. It is read again for each connection, because certificates
    /// are rotated while programs run.
    authority: Option<PathBuf>,
}

#[derive(Debug, Clone)]
struct Sentinels {
    /// The `HOST:PORT` of each Sentinel.
    addresses: Vec<String>,
    /// The name of the monitored service.
    name: String,
}

/// An error in the URL or TLS settings. No server was contacted.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(
        "is not a Redis URL; use redis://[USER:PASSWORD@]HOST:PORT, rediss:// for TLS, or \
         redis+sentinel://HOST:PORT,HOST:PORT/NAME"
    )]
    Url(#[source] RedisError),
    #[error("cannot read the certificate authorities in {file}; it must be a readable PEM file")]
    Authorities {
        file: String,
        source: std::io::Error,
    },
    #[error("{file} contains no usable certificate authority; it must be a PEM file")]
    NoAuthority { file: String, source: RedisError },
    #[error(
        "a certificate authority requires TLS; use a rediss:// URL, or remove the authority setting"
    )]
    NoTls,
}

/// Connecting failed, or a command failed. In the second case it is unknown whether Redis executed
/// the command.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("Redis did not respond within {0:?}")]
    TimedOut(Duration),
    #[error("Redis: {0}")]
    Redis(#[from] RedisError),
    /// The server that a cluster redirected to is unreachable. This happens, for example, when a
    /// cluster in a container advertises addresses that are only valid inside the container.
    #[error("cannot reach {address}, the Redis cluster node that has the fleet's keys: {why}")]
    Cluster { address: String, why: String },
    #[error("the Redis cluster keeps redirecting requests for the fleet's keys")]
    TooManyRedirects,
    #[error("cannot get the Redis primary from any Sentinel: {0}")]
    Sentinels(Box<Self>),
    /// The server that Sentinel named is not the primary. The Sentinel's information is out of
    /// date, for example because it was partitioned during a failover.
    #[error("a Sentinel named {0} as the primary, but that server is a replica")]
    NotPrimary(String),
}

impl Redis {
    /// Parses the URL without connecting. `authority` is a PEM file with the certificate
    /// authorities to trust for `rediss://`, and defaults to the system's. A self-signed server
    /// certificate can be used if it is marked `CA:FALSE`.
    ///
    /// # Errors
    /// Returns an [`OpenError`] if the URL or the file is invalid.
    pub fn open(url: &str, authority: Option<&Path>) -> Result<Self, OpenError> {
        let (url, sentinels) = Sentinels::split_url(url).map_err(OpenError::Url)?;
        let info = url.into_connection_info().map_err(OpenError::Url)?;
        if matches!(info.addr(), ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. } if host.is_empty())
        {
            return Err(OpenError::Url(config_error("the URL has no host")));
        }
        let Some(file) = authority else {
            let client = Client::open(info).map_err(OpenError::Url)?;
            return Ok(Self {
                client,
                sentinels,
                authority: None,
            });
        };

        if !matches!(info.addr(), ConnectionAddr::TcpTls { .. }) {
            return Err(OpenError::NoTls);
        }
        let shown = || file.display().to_string();
        let pem = std::fs::read(file)
            .map(decode_pem)
            .map_err(|source| OpenError::Authorities {
                file: shown(),
                source,
            })?;
        let client = trusting(info, pem).map_err(|source| OpenError::NoAuthority {
            file: shown(),
            source,
        })?;

        Ok(Self {
            client,
            sentinels,
            authority: Some(file.to_owned()),
        })
    }

    /// Returns a client for the server in the URL, or for the current primary if Sentinel is used.
    async fn primary(&self, timeout: Duration) -> Result<Client, ConnectError> {
        let named = self.client(timeout).await;
        let Some(Sentinels { addresses, name }) = &self.sentinels else {
            return Ok(named);
        };

        let mut queries = FuturesUnordered::new();
        for address in addresses {
            let sentinel = with_address(&named, address)?;
            let name = name.clone();
            queries.push(async move {
                let address = within(timeout, query_primary(sentinel.clone(), name)).await?;
                let primary = with_address(&sentinel, &address)?;
                let is_confirmed = within(timeout, is_primary(&primary)).await?;
                if is_confirmed {
                    Ok(primary)
                } else {
                    Err(ConnectError::NotPrimary(address))
                }
            });
        }

        let mut why = ConnectError::TimedOut(timeout);
        while let Some(answer) = queries.next().await {
            match answer {
                Ok(primary) => return Ok(primary),
                Err(error) => why = error,
            }
        }
        Err(ConnectError::Sentinels(Box::new(why)))
    }

    /// Returns a client that trusts the current contents of the authority file, or its initial
    /// contents if the file is unreadable.
    async fn client(&self, timeout: Duration) -> Client {
        let Some(file) = &self.authority else {
            return self.client.clone();
        };
        let read = tokio::time::timeout(timeout, tokio::fs::read(file))
            .await
            .ok()
            .and_then(Result::ok);
        let client = read.and_then(|pem| {
            trusting(self.client.get_connection_info().clone(), decode_pem(pem)).ok()
        });
        client.unwrap_or_else(|| self.client.clone())
    }

    /// Connects to the server that has `key`, which can be any key of the fleet. `timeout` applies
    /// to each step of connecting, but not to later commands.
    ///
    /// # Errors
    /// Returns a [`ConnectError`] if that server cannot be reached.
    pub async fn connect(
        &self,
        key: &str,
        timeout: Duration,
    ) -> Result<MultiplexedConnection, ConnectError> {
        let named = self.primary(timeout).await?;
        let mut connection = within(timeout, connect(&named)).await?;
        for _ in 0..MAX_REDIRECTS {
            let found = within(
                timeout,
                redis::cmd("EXISTS").arg(key).exec_async(&mut connection),
            )
            .await;
            let address = match found {
                Ok(()) => return Ok(connection),
                Err(ConnectError::Redis(error)) => {
                    error.redirect_node().map(|(address, _)| address.to_owned())
                }
                Err(error) => return Err(error),
            };

            // Leave other errors to the caller's first command, which reports them with more
            // context.
            let Some(address) = address else {
                return Ok(connection);
            };

            let unreachable = |error: ConnectError| ConnectError::Cluster {
                address: address.clone(),
                why: error.to_string(),
            };
            let client = with_address(&named, &address).map_err(unreachable)?;
            connection = within(timeout, connect(&client))
                .await
                .map_err(unreachable)?;
        }

        Err(ConnectError::TooManyRedirects)
    }

    /// Opens a pub/sub connection.
    ///
    /// # Errors
    /// Returns a [`ConnectError`] if Redis cannot be reached.
    pub async fn listen(&self, timeout: Duration) -> Result<PubSub, ConnectError> {
        let client = self.primary(timeout).await?;
        within(timeout, client.get_async_pubsub()).await
    }
}

impl Sentinels {
    /// Splits a Sentinel URL into a plain Redis URL and the list of Sentinels. Other URLs are
    /// returned unchanged.
    fn split_url(url: &str) -> RedisResult<(String, Option<Self>)> {
        let Some((scheme, rest)) = url.split_once("+sentinel://") else {
            return Ok((url.to_owned(), None));
        };
        let (credentials, rest) = rest
            .rsplit_once('@')
            .map_or(("", rest), |(credentials, _)| {
                rest.split_at(credentials.len() + 1)
            });
        let (hosts, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (name, database) = path.split_once('/').unwrap_or((path, ""));
        if name.is_empty() {
            return Err(config_error("the Sentinel URL has no service name"));
        }

        let with_port = |host: &str| {
            let has_port = host
                .rsplit_once(':')
                .is_some_and(|(_, port)| !port.ends_with(']'));
            if has_port {
                host.to_owned()
            } else {
                format!("{host}:{SENTINEL_PORT}")
            }
        };
        let addresses: Vec<String> = hosts.split(',').map(with_port).collect();
        let named = |address: &String| format!("{scheme}://{credentials}{address}/{database}");

        for address in &addresses {
            named(address).into_connection_info()?;
        }
        Ok((
            named(&addresses[0]),
            Some(Self {
                addresses,
                name: name.to_owned(),
            }),
        ))
    }
}

/// Asks one Sentinel for the primary's `HOST:PORT`.
async fn query_primary(sentinel: Client, name: String) -> RedisResult<String> {
    let info = sentinel.get_connection_info();
    let servers = info.redis_settings();
    let ask = async |credentials: RedisConnectionInfo| {
        let mut connection =
            connect(&Client::open(info.clone().set_redis_settings(credentials))?).await?;
        let mut command = redis::cmd("SENTINEL");
        command.arg("GET-MASTER-ADDR-BY-NAME").arg(&name);
        command
            .query_async::<Option<(String, u16)>>(&mut connection)
            .await
    };
    let found = match ask(RedisConnectionInfo::default()).await {
        // A Sentinel that requires authentication usually has the same credentials as its servers.
        Err(error) if error.code() == Some("NOAUTH") => {
            let credentials =
                RedisConnectionInfo::default().set_password(servers.password().unwrap_or_default());
            ask(servers
                .username()
                .map_or(credentials.clone(), |user| credentials.set_username(user)))
            .await?
        }
        answer => answer?,
    };

    let none = || {
        (
            ErrorKind::MasterNameNotFoundBySentinel,
            "the Sentinel does not monitor this service",
            name.clone(),
        )
            .into()
    };
    found
        .map(|(host, port)| format!("{host}:{port}"))
        .ok_or_else(none)
}

/// Asks a server whether it is the primary, as step 3 of Redis's Sentinel client specification
/// requires.
async fn is_primary(server: &Client) -> RedisResult<bool> {
    let mut connection = connect(server).await?;
    let role = match redis::cmd("ROLE")
        .query_async::<Vec<Value>>(&mut connection)
        .await
    {
        Ok(reply) => reply.into_iter().next(),
        // `ROLE` is in the ACL category `@dangerous`, which restricted users lack. `HELLO` reports
        // the role too.
        Err(error) if error.code() == Some("NOPERM") => redis::cmd("HELLO")
            .query_async::<HashMap<String, Value>>(&mut connection)
            .await?
            .remove("role"),
        Err(error) => return Err(error),
    };

    Ok(matches!(role, Some(Value::BulkString(role)) if role == b"master"))
}

fn config_error(why: &'static str) -> RedisError {
    (ErrorKind::InvalidClientConfig, why).into()
}

fn trusting(info: ConnectionInfo, authorities: Vec<u8>) -> RedisResult<Client> {
    Client::build_with_tls(
        info,
        TlsCertificates {
            client_tls: None,
            root_cert: Some(authorities),
        },
    )
}

/// Returns a client with the same settings for another `HOST:PORT`. An empty host keeps the host of
/// the URL.
fn with_address(client: &Client, address: &str) -> Result<Client, ConnectError> {
    let info = client.get_connection_info();
    let (named, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let at = |host: &String| {
        if named.is_empty() {
            host.clone()
        } else {
            named.trim_matches(['[', ']']).to_owned()
        }
    };
    let port = |old: u16| port.parse().unwrap_or(old);
    let address = match info.addr() {
        ConnectionAddr::Tcp(host, old) => ConnectionAddr::Tcp(at(host), port(*old)),
        ConnectionAddr::TcpTls {
            host,
            port: old,
            insecure,
            tls_params,
        } => ConnectionAddr::TcpTls {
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
    // Callers apply a timeout to each command, because a blocking read needs a longer one.
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    client
        .get_multiplexed_async_connection_with_config(&config)
        .await
}

/// Runs a command with a timeout.
///
/// # Errors
/// Returns [`ConnectError::TimedOut`] or [`ConnectError::Redis`].
pub async fn within<T>(
    timeout: Duration,
    command: impl Future<Output = RedisResult<T>>,
) -> Result<T, ConnectError> {
    match tokio::time::timeout(timeout, command).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(ConnectError::TimedOut(timeout)),
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_test_support::redis::TestRedis;

    use super::*;

    fn address(redis: &Client) -> String {
        redis.get_connection_info().addr().to_string()
    }

    #[test]
    fn redirect_may_omit_the_host() {
        let redis = Redis::open("rediss://fleet:secret@[::1]:6379/0", None).expect("valid");
        for (redirect, expected) in [
            (":6381", "::1:6381"),
            ("10.0.0.7:6380", "10.0.0.7:6380"),
            ("fe80::7:6380", "fe80::7:6380"),
        ] {
            let client = with_address(&redis.client, redirect).expect("valid");
            assert_eq!(address(&client), expected);
            assert!(
                matches!(
                    client.get_connection_info().addr(),
                    ConnectionAddr::TcpTls { .. }
                ),
                "TLS stays"
            );
        }
    }

    #[test]
    fn sentinel_url_is_parsed() {
        let url = "rediss+sentinel://fleet:p%40ss@10.0.0.1:26380,sentinel-2,[::1]/yard/3";
        let Redis {
            client, sentinels, ..
        } = Redis::open(url, None).expect("valid");
        let Sentinels { addresses, name } = sentinels.expect("named");
        assert_eq!(
            (&addresses[..], name.as_str()),
            (
                &["10.0.0.1:26380", "sentinel-2:26379", "[::1]:26379"].map(str::to_owned)[..],
                "yard"
            )
        );

        let settings = client.get_connection_info().redis_settings();
        assert_eq!(
            (settings.username(), settings.password(), settings.db()),
            (Some("fleet"), Some("p@ss"), 3)
        );

        for wrong in [
            "redis+sentinel://h:1",
            "redis+sentinel://h:1/",
            "redis+sentinel://h:x/yard",
            "redis+sentinel:///yard",
        ] {
            assert!(
                matches!(Redis::open(wrong, None), Err(OpenError::Url(_))),
                "{wrong}"
            );
        }
    }

    #[test]
    fn invalid_settings_fail_early_and_debug_hides_the_password() {
        assert!(matches!(
            Redis::open("http://h:1", None),
            Err(OpenError::Url(_))
        ));
        assert!(matches!(
            Redis::open("redis://h:1", Some(Path::new("/ca.pem"))),
            Err(OpenError::NoTls)
        ));
        assert!(matches!(
            Redis::open("rediss://h:1", Some(Path::new("/nowhere"))),
            Err(OpenError::Authorities { .. })
        ));
        assert!(!format!("{:?}", Redis::open("rediss://u:hunter2@h:1", None)).contains("hunter2"));
    }

    #[tokio::test]
    async fn replica_named_by_an_outdated_sentinel_is_rejected() {
        let (Some(primary), Some(replica)) = (TestRedis::start().await, TestRedis::start().await)
        else {
            return;
        };

        replica.follow(&primary).await;
        for server in [&primary, &replica] {
            let mut add_user = redis::cmd("ACL");
            add_user.arg(&[
                "SETUSER",
                "limited",
                "on",
                ">secret",
                "~*",
                "+@all",
                "-@dangerous",
            ]);
            add_user
                .exec_async(&mut server.connection().await)
                .await
                .expect("the user is added");
        }

        let outdated = TestRedis::watching(&replica, "yard").await;
        let current = TestRedis::watching(&primary, "yard").await;
        for user in ["", "limited:secret@"] {
            let connect = async |sentinels: String| {
                let redis = Redis::open(&format!("redis+sentinel://{user}{sentinels}/yard"), None)
                    .expect("valid");
                redis.connect("key", Duration::from_secs(20)).await
            };
            let error = connect(outdated.address.to_string())
                .await
                .expect_err("the replica is rejected");
            assert!(error.to_string().contains("is a replica"), "{error}");

            let mut connection = connect(format!("{},{}", outdated.address, current.address))
                .await
                .expect("connected");
            redis::cmd("SET")
                .arg("key")
                .arg(1)
                .exec_async(&mut connection)
                .await
                .expect("the primary accepts writes");
        }
    }
}
