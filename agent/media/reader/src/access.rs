//! Checks a worker's Redis and agent settings at startup, and lists the fleet's streams.
//!
//! With a wrong cluster name, token, agent or Redis URL, frames still arrive but drain notices do
//! not. A drain would then wait for this worker until its deadline, so these mistakes are logged as
//! warnings.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use mtxfleet_wire::{FleetView, StreamName, StreamView, with_causes};
use tokio::sync::oneshot;
use url::Url;

use crate::Error;
use crate::agent::{self, REQUEST_TIMEOUT, get, http_client, reason};
use crate::config::{CheckedConfig, StreamConfig};
use crate::leg::Described;

/// If a stream has not opened after this long, the worker checks whether any camera publishes it.
/// If the camera sends frequent keyframes, a node needs about half this time to start pulling the
/// stream.
const ASK_AFTER: Duration = Duration::from_secs(1);

/// Logs a warning for each Redis or agent setting that does not work.
pub(crate) async fn check(settings: CheckedConfig, http: reqwest::Client) {
    // Remember which settings have been checked, so that the check is not repeated. A balancer
    // opens many streams with the same settings, often at the same moment.
    static CHECKED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());
    if settings.given.connector.is_some() && !crate::lock(&CHECKED).insert(settings.connection_key)
    {
        return;
    }

    let stream = settings.stream.as_str();
    if let Err(why) = check_redis(&settings).await {
        tracing::warn!(stream, why, "cannot receive drain notices through Redis");
    }

    let asked = settings.agents.iter().map(async |url| {
        if let Err(why) = agent(&settings, &http, url).await {
            tracing::warn!(stream, agent = %url, why, "this worker cannot use the agent");
        }
    });
    futures::future::join_all(asked).await;
}

async fn check_redis(settings: &CheckedConfig) -> Result<(), String> {
    let Some(redis) = &settings.redis else {
        return Ok(());
    };
    match redis.exists(settings.keys.nodes()).await? {
        true => Ok(()),
        false => Err(format!(
            "Redis has no fleet named {}: check `cluster`",
            settings.cluster
        )),
    }
}

async fn agent(
    settings: &CheckedConfig,
    http: &reqwest::Client,
    agent: &Url,
) -> Result<(), String> {
    let fleet: FleetView = get(http, agent, "fleet").await?;
    if fleet.cluster != settings.cluster.as_str() {
        return Err(format!(
            "the agent belongs to fleet {}, not {}: check `cluster`",
            fleet.cluster, settings.cluster
        ));
    }
    if settings.redis.is_some() && !settings.recordings {
        // The agent is used for neither reports nor recordings, so the token does not matter.
        return Ok(());
    }

    // This is the cheapest request that needs the token. It lists only the most recent recording on
    // the agent's own node.
    let url = agent::url(
        agent,
        &format!("recordings/{}?here=true&ago=0", settings.stream),
    );
    let answer = crate::auth::send(settings, http.get(url).timeout(REQUEST_TIMEOUT))
        .await
        .map_err(|error| with_causes(&error))?;
    match answer.status().as_u16() {
        401 | 403 => {
            // The agent sets this header if it accepted the token but not the RTSP credentials.
            let rejected = match answer
                .headers()
                .contains_key(mtxfleet_wire::CREDENTIALS_HEADER)
            {
                true => "the user name or password",
                false => "`worker_token`",
            };
            let text = answer.text().await.unwrap_or_default();
            Err(format!("the agent rejected {rejected}: {}", reason(&text)))
        }
        _ => Ok(()),
    }
}

/// Waits until the stream opens or fails. If the stream is not published, logs a warning early
/// instead of only at the timeout.
pub(crate) async fn opened(
    settings: &CheckedConfig,
    http: &reqwest::Client,
    mut opened: oneshot::Receiver<Result<Described, Error>>,
) -> Result<Described, Error> {
    let asked = async {
        tokio::time::sleep(ASK_AFTER).await;
        is_published(settings, http).await
    };
    let published = tokio::select! {
        opened = &mut opened => return opened.map_err(|_| Error::Task)?,
        published = asked => published,
    };
    let unpublished =
        (published == Some(false)).then(|| format!("stream {} is not published", settings.stream));
    if let Some(unpublished) = &unpublished {
        tracing::warn!("{unpublished}; waiting for it");
    }

    match (opened.await.map_err(|_| Error::Task)?, unpublished) {
        (Err(Error::NotOpened { after, why }), Some(unpublished)) => Err(Error::NotOpened {
            after,
            why: format!("{unpublished}; {why}"),
        }),
        (opened, _) => opened,
    }
}

/// Asks Redis or an agent whether the stream is published. Returns `None` if neither can say.
async fn is_published(settings: &CheckedConfig, http: &reqwest::Client) -> Option<bool> {
    // Trust Redis only if it has this fleet's node list. Otherwise it may belong to another fleet,
    // and a missing stream entry would not mean that the stream is unpublished.
    if let Some(redis) = &settings.redis
        && let Ok(true) = redis.exists(settings.keys.nodes()).await
    {
        let mut asked = redis::cmd("HEXISTS");
        if let Ok(found) = redis
            .ask(
                asked
                    .arg(settings.keys.streams())
                    .arg(settings.stream.as_str()),
            )
            .await
        {
            return Some(found);
        }
    }

    Some(
        listed(settings, http)
            .await
            .ok()?
            .contains(&settings.stream),
    )
}

/// The reason why [`published`] could not list the fleet's streams.
#[derive(Debug, thiserror::Error)]
pub enum ListError {
    /// The configuration is invalid. See [`Error::Config`].
    #[error("the configuration is not valid:\n{0}")]
    Config(String),
    #[error("cannot get the stream list from any agent: {0}")]
    Away(String),
}

/// Asks the agents for the names of the streams that the fleet currently has. Use this to follow
/// cameras as they are added and removed. `config.stream` must be a valid name but is otherwise
/// ignored.
///
/// # Errors
/// [`ListError`] if the configuration is invalid, no agent is configured, or no agent responds.
pub async fn published(config: StreamConfig) -> Result<Vec<String>, ListError> {
    let settings = CheckedConfig::try_from(config).map_err(ListError::Config)?;
    let http =
        http_client(&settings.given.trust).map_err(|error| ListError::Away(with_causes(&error)))?;
    let names = listed(&settings, &http).await.map_err(ListError::Away)?;
    Ok(names.iter().map(ToString::to_string).collect())
}

/// Returns the ready streams according to the first agent that responds.
async fn listed(
    settings: &CheckedConfig,
    http: &reqwest::Client,
) -> Result<BTreeSet<StreamName>, String> {
    let streams: Vec<StreamView> =
        agent::first_of(&settings.agents, |agent| get(http, agent, "streams")).await?;
    let there = streams
        .into_iter()
        .filter(|view| view.stream.owned && view.stream.ready);
    Ok(there.map(|view| view.stream.name).collect())
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderMap, StatusCode};
    use axum::routing;
    use serde_json::json;

    use super::*;

    const REFUSAL: &str = r#"{"type":"about:blank","title":"Unauthorized","status":401,"detail":"the token is not the one"}"#;

    /// Starts a mock agent of the fleet `lab`, which has `cam1` and expects the token `right`.
    async fn mock_agent() -> String {
        let recordings = async |headers: HeaderMap| match headers.get("authorization") {
            Some(token) if token == "Bearer right" => (StatusCode::OK, HeaderMap::new(), "{}"),
            Some(token) if token == "Bearer strict" => {
                let challenge = (
                    mtxfleet_wire::CREDENTIALS_HEADER.parse().expect("a name"),
                    "wanted".parse().expect("a value"),
                );
                (
                    StatusCode::UNAUTHORIZED,
                    HeaderMap::from_iter([challenge]),
                    REFUSAL,
                )
            }
            _ => (StatusCode::UNAUTHORIZED, HeaderMap::new(), REFUSAL),
        };

        let fleet = json!({ "cluster": "lab", "seen_by": "i1", "at": 0, "members": [] });
        let cam1 = json!([{ "name": "cam1", "owned": true, "ready": true, "flowing": true, "since": 0, "legs": [],
            "readers": 0, "bitrate": null, "node": "i1" }]);
        let app = axum::Router::new()
            .route("/v1/fleet", routing::get(async || axum::Json(fleet)))
            .route("/v1/streams", routing::get(async || axum::Json(cam1)))
            .route("/v1/recordings/{stream}", routing::get(recordings));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        tokio::spawn(async { axum::serve(listener, app).await });
        url
    }

    fn settings(stream: &str, cluster: &str, token: &str, agent: &str) -> CheckedConfig {
        let config = StreamConfig::new(stream, "w", "rtsp://127.0.0.1:1", cluster);
        let agents = vec![agent.to_owned()];
        let worker_token = Some(token.to_owned());
        CheckedConfig::try_from(StreamConfig {
            agents,
            worker_token,
            ..config
        })
        .expect("valid")
    }

    #[tokio::test]
    async fn misconfigurations_that_block_notices_are_reported() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let here = mock_agent().await;
        let http = reqwest::Client::new();
        let text = async |cluster, token, at: &str| {
            let settings = settings("cam1", cluster, token, at);
            agent(&settings, &http, &settings.agents[0])
                .await
                .err()
                .unwrap_or_default()
        };
        assert_eq!(text("lab", "right", &here).await, "");
        assert!(
            text("main", "right", &here)
                .await
                .contains("belongs to fleet lab, not main: check `cluster`")
        );
        assert_eq!(
            text("lab", "wrong", &here).await,
            "the agent rejected `worker_token`: the token is not the one"
        );
        assert!(
            text("lab", "strict", &here)
                .await
                .starts_with("the agent rejected the user name or password")
        );
        assert_ne!(
            text("lab", "right", "http://127.0.0.1:1").await,
            "",
            "nothing listens on this port"
        );

        let redis = Some("redis://127.0.0.1:1".to_owned());
        let config = StreamConfig {
            redis,
            ..StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab")
        };
        let no_redis = check_redis(&CheckedConfig::try_from(config).expect("valid")).await;
        assert!(no_redis.is_err_and(|why| why.contains("refused")));
    }

    #[tokio::test]
    async fn token_file_can_be_rotated() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let here = mock_agent().await;
        let http = reqwest::Client::new();
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), "right until now\n").expect("written");

        let config = StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab");
        let worker_token_file = Some(file.path().to_owned());
        let config = StreamConfig {
            agents: vec![here],
            worker_token_file,
            ..config
        };
        let settings = CheckedConfig::try_from(config).expect("valid");
        assert!(agent(&settings, &http, &settings.agents[0]).await.is_err());

        std::fs::write(file.path(), "right\nthe next one\n").expect("written");
        assert_eq!(agent(&settings, &http, &settings.agents[0]).await, Ok(()));
        // A shell redirection such as `fetch-token > FILE` leaves the token file empty until the
        // new token arrives.
        std::fs::write(file.path(), "").expect("written");
        assert_eq!(
            published(settings.given.clone())
                .await
                .expect("the configuration is still valid"),
            ["cam1"]
        );
        assert_eq!(
            agent(&settings, &http, &settings.agents[0]).await,
            Ok(()),
            "the most recently read token is used"
        );
    }

    #[tokio::test]
    async fn stream_list_falls_back_to_the_last_agent() {
        let config = StreamConfig::new("any", "w", "rtsp://127.0.0.1:1", "lab");
        let mut settings = CheckedConfig::try_from(config).expect("valid");
        settings.agents = vec!["http://127.0.0.1:1".parse().expect("valid"); 5];
        settings
            .agents
            .push(mock_agent().await.parse().expect("valid"));

        let http = http_client(&settings.given.trust).expect("a client");
        assert_eq!(
            listed(&settings, &http).await.map(|names| names.len()),
            Ok(1)
        );
    }

    #[tokio::test]
    async fn streams_are_listed_by_agents() {
        let here = mock_agent().await;
        let none = "http://127.0.0.1:1".to_owned();
        let ask = async |agents: &[&String]| {
            let agents = agents.iter().copied().cloned().collect();
            published(StreamConfig {
                agents,
                ..StreamConfig::new("any", "w", "rtsp://127.0.0.1:1", "lab")
            })
            .await
        };
        assert_eq!(ask(&[&none, &here]).await.expect("one answers"), ["cam1"]);
        assert!(matches!(ask(&[&none]).await, Err(ListError::Away(_))));
        assert!(matches!(ask(&[]).await, Err(ListError::Away(_))));
    }

    #[tokio::test]
    async fn publication_is_unknown_without_an_agent() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let here = mock_agent().await;
        let http = reqwest::Client::new();
        for (stream, agent, published) in [
            ("cam1", &here[..], Some(true)),
            ("cam99", &here[..], Some(false)),
            ("cam1", "http://127.0.0.1:1", None),
        ] {
            assert_eq!(
                is_published(&settings(stream, "lab", "right", agent), &http).await,
                published,
                "{stream}"
            );
        }
    }
}
