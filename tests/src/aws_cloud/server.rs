//! The HTTP front end of the AWS model. It listens on loopback, with one port for the APIs and one
//! metadata port per instance.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::cloud::Cloud;
use super::metadata::{MetadataRequest, TTL_HEADER};
use super::signature::Signable;

/// How often the model's clock catches up with real time.
const TICK: Duration = Duration::from_millis(20);

/// The maximum size of a request body in bytes.
const MAX_BODY: usize = 1 << 20;

type Shared = Arc<Mutex<Cloud>>;

/// The running server. Dropping it closes all its sockets.
#[derive(Debug)]
pub struct Server {
    /// The endpoint of the Auto Scaling and Elastic Load Balancing APIs, `http://127.0.0.1:PORT`.
    pub url: String,
    cloud: Shared,
    tasks: Mutex<JoinSet<()>>,
}

impl Server {
    /// # Errors
    /// Fails if no port can be bound.
    pub async fn start(cloud: Cloud) -> Result<Self> {
        let cloud = Arc::new(Mutex::new(cloud));
        let routes = Router::new().fallback(call).with_state(Arc::clone(&cloud));
        let mut server = Self {
            url: String::new(),
            cloud,
            tasks: Mutex::default(),
        };
        server.url = server.serve(routes).await?;
        Ok(server)
    }

    /// Locks the model, which blocks all API calls. Do not hold the guard across an `await`.
    pub fn cloud(&self) -> MutexGuard<'_, Cloud> {
        lock(&self.cloud)
    }

    /// Starts the metadata service of one instance and returns its URL.
    ///
    /// # Errors
    /// Fails if no port can be bound.
    pub async fn metadata(&self, instance: &str) -> Result<String> {
        let state = (Arc::clone(&self.cloud), instance.to_owned());
        self.serve(Router::new().fallback(metadata).with_state(state))
            .await
    }

    /// Makes the model's clock follow real time from now on. Tests can still advance it further.
    pub fn follow_real_time(&self) {
        let cloud = Arc::clone(&self.cloud);
        self.spawn(async move {
            let mut last = Instant::now();
            loop {
                tokio::time::sleep(TICK).await;
                let now = Instant::now();
                lock(&cloud).advance(now - last);
                last = now;
            }
        });
    }

    async fn serve(&self, routes: Router) -> Result<String> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let url = format!("http://{}", listener.local_addr()?);
        self.spawn(async move { _ = axum::serve(listener, routes).await });
        Ok(url)
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .spawn(task);
    }
}

fn lock(cloud: &Shared) -> MutexGuard<'_, Cloud> {
    cloud.lock().unwrap_or_else(PoisonError::into_inner)
}

fn texts(headers: &HeaderMap) -> BTreeMap<String, String> {
    let text = |name| {
        headers
            .get_all(name)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .collect::<Vec<_>>()
            .join(",")
    };
    headers
        .keys()
        .map(|name| (name.as_str().to_owned(), text(name)))
        .collect()
}

async fn call(State(cloud): State<Shared>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let Ok(body) = to_bytes(body, MAX_BODY).await else {
        return StatusCode::PAYLOAD_TOO_LARGE.into_response();
    };

    let headers = texts(&head.headers);
    let signed = Signable {
        method: head.method.as_str(),
        path: head.uri.path(),
        query: head.uri.query().unwrap_or_default(),
        headers: &headers,
        body: &body,
    };
    let answer = lock(&cloud).answer(&signed);
    match answer {
        Some((status, text)) => {
            let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            (status, [("content-type", "text/xml")], text).into_response()
        }
        None => broken_response(),
    }
}

/// Returns a response whose connection breaks before the body is complete.
fn broken_response() -> Response {
    let broken = futures::stream::iter([Err::<bytes::Bytes, _>(std::io::Error::other(
        "simulated lost response",
    ))]);
    Body::from_stream(broken).into_response()
}

async fn metadata(
    State((cloud, instance)): State<(Shared, String)>,
    method: axum::http::Method,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let question = MetadataRequest {
        method: method.as_str(),
        path: uri.path(),
        headers: &texts(&headers),
    };
    let (reply, late) = lock(&cloud).ask_metadata(&instance, &question);
    tokio::time::sleep(late).await;

    let status = StatusCode::from_u16(reply.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    match reply.ttl {
        Some(ttl) => (status, [(TTL_HEADER, ttl.to_string())], reply.body).into_response(),
        None => (status, reply.body).into_response(),
    }
}
