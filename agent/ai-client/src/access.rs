//! What a worker was given beside the stable URL, tried once at the start. With a wrong fleet, token, agent or Redis its frames
//! come all the same; but no notice of a drain does, and the drain waits for this worker until its deadline.

use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_wire::{FleetView, StreamName, StreamView, with_causes};
use tokio::sync::oneshot;
use url::Url;

use crate::Error;
use crate::agent::{self, ANSWER, get, http_client, reason};
use crate::config::{CheckedConfig, StreamConfig};
use crate::frame::Track;

/// A stream that has not come by then is asked for: a node that has to fetch it takes half as long, keyframes close together.
const ASK_AFTER: Duration = Duration::from_secs(1);

/// Warns of everything that does not work.
pub(crate) async fn check(settings: CheckedConfig, http: reqwest::Client) {
    let stream = settings.stream.as_str();
    if let Err(why) = redis_of(&settings).await {
        tracing::warn!(stream, why, "no notice of a drain will come by Redis");
    }
    let asked = settings.agents.iter().map(async |url| {
        if let Err(why) = agent(&settings, &http, url).await {
            tracing::warn!(stream, agent = %url, why, "an agent is of no use to this worker");
        }
    });
    futures::future::join_all(asked).await;
}

async fn redis_of(settings: &CheckedConfig) -> Result<(), String> {
    let Some(redis) = &settings.redis else { return Ok(()) };
    match redis.exists(settings.keys.nodes()).await? {
        true => Ok(()),
        false => Err(format!("it knows no fleet called {}: check `cluster`", settings.cluster)),
    }
}

async fn agent(settings: &CheckedConfig, http: &reqwest::Client, agent: &Url) -> Result<(), String> {
    let fleet: FleetView = get(http, agent, "fleet").await?;
    if fleet.cluster != settings.cluster.as_str() {
        return Err(format!("it is of the fleet {}, and not of {}: check `cluster`", fleet.cluster, settings.cluster));
    }
    if settings.redis.is_some() && !settings.recordings {
        // Neither reports nor recordings go through it.
        return Ok(());
    }
    // The least that needs the token: what this one node has recorded just now.
    let url = agent::url(agent, &format!("recordings/{}?here=true&ago=0", settings.stream));
    let answer =
        crate::login::send(settings, http.get(url).timeout(ANSWER)).await.map_err(|error| with_causes(&error))?;
    match answer.status().as_u16() {
        401 | 403 => {
            let said = answer.text().await.unwrap_or_default();
            Err(format!("it refuses `worker_token`: {}", reason(&said)))
        }
        _ => Ok(()),
    }
}

/// Waits until a stream is open, or cannot be opened. When nobody publishes it, that is said soon, and not only at the end.
pub(crate) async fn opened(
    settings: &CheckedConfig,
    http: &reqwest::Client,
    mut opened: oneshot::Receiver<Result<Vec<Track>, Error>>,
) -> Result<Vec<Track>, Error> {
    let asked = async {
        tokio::time::sleep(ASK_AFTER).await;
        is_published(settings, http).await
    };
    let published = tokio::select! {
        opened = &mut opened => return opened.map_err(|_| Error::Task)?,
        published = asked => published,
    };
    let nobody = (published == Some(false)).then(|| format!("nobody publishes {}", settings.stream));
    if let Some(nobody) = &nobody {
        tracing::warn!("{nobody}; it is waited for");
    }
    match (opened.await.map_err(|_| Error::Task)?, nobody) {
        (Err(Error::NotOpened { after, why }), Some(nobody)) => {
            Err(Error::NotOpened { after, why: format!("{nobody}; {why}") })
        }
        (opened, _) => opened,
    }
}

/// As far as anybody knows.
async fn is_published(settings: &CheckedConfig, http: &reqwest::Client) -> Option<bool> {
    // Where there is no such fleet, nothing is known of its streams.
    if let Some(redis) = &settings.redis
        && let Ok(true) = redis.exists(settings.keys.nodes()).await
    {
        let mut asked = redis::cmd("HEXISTS");
        if let Ok(found) = redis.ask(asked.arg(settings.keys.streams()).arg(settings.stream.as_str())).await {
            return Some(found);
        }
    }
    Some(listed(settings, http).await.ok()?.contains(&settings.stream))
}

/// Why the fleet's streams are not known.
#[derive(Debug, thiserror::Error)]
pub enum NoList {
    /// As [`Error::Config`].
    #[error("the configuration is not valid:\n{0}")]
    Config(String),
    #[error("no agent says which streams there are: {0}")]
    Away(String),
}

/// Names of the streams that the fleet has now, for who reads cameras as they come and go. Agents are asked; `stream` of the
/// configuration is not looked at, as long as it is a valid name.
///
/// # Errors
/// [`NoList`], also where no agent is configured.
pub async fn published(config: StreamConfig) -> Result<Vec<String>, NoList> {
    let settings = CheckedConfig::try_from(config).map_err(NoList::Config)?;
    let http = http_client(&settings.given.trust).map_err(|error| NoList::Away(with_causes(&error)))?;
    let names = listed(&settings, &http).await.map_err(NoList::Away)?;
    Ok(names.iter().map(ToString::to_string).collect())
}

/// From the first agent that answers.
async fn listed(settings: &CheckedConfig, http: &reqwest::Client) -> Result<BTreeSet<StreamName>, String> {
    let streams: Vec<StreamView> = agent::first_of(&settings.agents, |agent| get(http, agent, "streams")).await?;
    let there = streams.into_iter().filter(|view| view.stream.owned && view.stream.ready);
    Ok(there.map(|view| view.stream.name).collect())
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderMap, StatusCode};
    use axum::routing;
    use serde_json::json;

    use super::*;

    const REFUSAL: &str =
        r#"{"type":"about:blank","title":"Unauthorized","status":401,"detail":"the token is not the one"}"#;

    /// An agent of the fleet `lab` that has `cam1`, and wants the token `right`.
    async fn an_agent() -> String {
        let recordings = async |headers: HeaderMap| match headers.get("authorization") {
            Some(token) if token == "Bearer right" => (StatusCode::OK, "{}"),
            _ => (StatusCode::UNAUTHORIZED, REFUSAL),
        };
        let fleet = json!({ "cluster": "lab", "seen_by": "i1", "at": 0, "members": [] });
        let cam1 = json!([{ "name": "cam1", "owned": true, "ready": true, "flowing": true, "since": 0, "legs": [],
            "readers": 0, "bitrate": null, "node": "i1" }]);
        let app = axum::Router::new()
            .route("/v1/fleet", routing::get(async || axum::Json(fleet)))
            .route("/v1/streams", routing::get(async || axum::Json(cam1)))
            .route("/v1/recordings/{stream}", routing::get(recordings));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        tokio::spawn(async { axum::serve(listener, app).await });
        url
    }

    fn settings(stream: &str, cluster: &str, token: &str, agent: &str) -> CheckedConfig {
        let config = StreamConfig::new(stream, "w", "rtsp://127.0.0.1:1", cluster);
        let (agents, worker_token) = (vec![agent.to_owned()], Some(token.to_owned()));
        CheckedConfig::try_from(StreamConfig { agents, worker_token, ..config }).expect("valid")
    }

    #[tokio::test]
    async fn what_would_keep_notices_from_a_worker_is_named() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let (here, http) = (an_agent().await, reqwest::Client::new());
        let said = async |cluster, token, at: &str| {
            let settings = settings("cam1", cluster, token, at);
            agent(&settings, &http, &settings.agents[0]).await.err().unwrap_or_default()
        };
        assert_eq!(said("lab", "right", &here).await, "");
        assert!(said("main", "right", &here).await.contains("of the fleet lab, and not of main: check `cluster`"));
        assert_eq!(said("lab", "wrong", &here).await, "it refuses `worker_token`: the token is not the one");
        assert_ne!(said("lab", "right", "http://127.0.0.1:1").await, "", "nobody listens there");
        let redis = Some("redis://127.0.0.1:1".to_owned());
        let config = StreamConfig { redis, ..StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab") };
        let no_redis = redis_of(&CheckedConfig::try_from(config).expect("valid")).await;
        assert!(no_redis.is_err_and(|why| why.contains("refused")));
    }

    #[tokio::test]
    async fn a_token_may_be_renewed_in_its_file() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let (here, http) = (an_agent().await, reqwest::Client::new());
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), "right until now\n").expect("written");
        let config = StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab");
        let worker_token_file = Some(file.path().to_owned());
        let config = StreamConfig { agents: vec![here], worker_token_file, ..config };
        let settings = CheckedConfig::try_from(config).expect("valid");
        assert!(agent(&settings, &http, &settings.agents[0]).await.is_err());
        std::fs::write(file.path(), "right\nthe next one\n").expect("written");
        assert_eq!(agent(&settings, &http, &settings.agents[0]).await, Ok(()));
        // As `fetch-token > FILE` leaves it until the next one has come.
        std::fs::write(file.path(), "").expect("written");
        assert_eq!(published(settings.given.clone()).await.expect("no mistake of the configuration"), ["cam1"]);
        assert_eq!(agent(&settings, &http, &settings.agents[0]).await, Ok(()), "with the last one, not the first");
    }

    #[tokio::test]
    async fn the_last_agent_that_is_left_says_which_streams_there_are() {
        let config = StreamConfig::new("any", "w", "rtsp://127.0.0.1:1", "lab");
        let mut settings = CheckedConfig::try_from(config).expect("valid");
        settings.agents = vec!["http://127.0.0.1:1".parse().expect("valid"); 5];
        settings.agents.push(an_agent().await.parse().expect("valid"));
        let http = http_client(&settings.given.trust).expect("a client");
        assert_eq!(listed(&settings, &http).await.map(|names| names.len()), Ok(1));
    }

    #[tokio::test]
    async fn the_streams_of_a_fleet_are_known_from_its_agents() {
        let (here, none) = (an_agent().await, "http://127.0.0.1:1".to_owned());
        let ask = async |agents: &[&String]| {
            let agents = agents.iter().copied().cloned().collect();
            published(StreamConfig { agents, ..StreamConfig::new("any", "w", "rtsp://127.0.0.1:1", "lab") }).await
        };
        assert_eq!(ask(&[&none, &here]).await.expect("one answers"), ["cam1"]);
        assert!(matches!(ask(&[&none]).await, Err(NoList::Away(_))));
        assert!(matches!(ask(&[]).await, Err(NoList::Away(_))));
    }

    #[tokio::test]
    async fn whether_anybody_publishes_a_stream_is_known_from_an_agent_and_else_not_at_all() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let (here, http) = (an_agent().await, reqwest::Client::new());
        for (stream, agent, published) in
            [("cam1", &here[..], Some(true)), ("cam99", &here[..], Some(false)), ("cam1", "http://127.0.0.1:1", None)]
        {
            assert_eq!(is_published(&settings(stream, "lab", "right", agent), &http).await, published, "{stream}");
        }
    }
}
