//! A minimal HTTP/1.1 client for MediaMTX's API on loopback. It keeps one connection alive, sends
//! one request at a time, and reads size-limited bodies into a reused buffer. A pooled client with
//! TLS would cost several times as much CPU and memory as the rest of a sample.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, body::Incoming};
use hyper_util::rt::TokioIo;
use mtxfleet_node::server::sample::ServerProblem;
use mtxfleet_wire::with_causes;
use tokio::net::TcpStream;
use tokio::task::AbortHandle;
use url::Url;

use super::Credentials;

/// The size limit for a response body. For comparison, a page of 1,000 sessions takes about 1 MiB
/// (v1.20.1).
const MAX_BODY: usize = 16 * 1024 * 1024;

/// Limits hyper's read buffer, which would otherwise grow to 400 KiB.
const READ_BUFFER: usize = 64 * 1024;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    #[error(
        "mediamtx.api {0}: only plain http is supported, and the API should listen on loopback"
    )]
    Scheme(Url),
    #[error("mediamtx.api {0}: the URL has no host")]
    Host(Url),
    #[error(
        "mediamtx.api: put the credentials in mediamtx.user and mediamtx.password, not in the URL"
    )]
    CredentialsInUrl,
}

/// The body of a 200 response, or `None` for a 404, which means that the session or list does not
/// exist.
type ApiResult<'a> = Result<Option<&'a [u8]>, ServerProblem>;

#[derive(Debug)]
pub(super) struct Client {
    host: String,
    port: u16,
    /// The value of the `Host` header.
    authority: HeaderValue,
    /// The path prefix before `/v3`. Empty unless the API is behind a proxy.
    prefix: String,
    authorization: Option<HeaderValue>,
    connection: Option<Connection>,
    /// The number of connections opened so far.
    connections: u64,
    /// The response buffer. It keeps the capacity of the largest response, because a response of
    /// that size recurs within a minute. Allocating the buffer again would cost more than reading
    /// the response.
    body: Vec<u8>,
}

/// A connection whose driver task is aborted on drop, even in the middle of a request.
#[derive(Debug)]
struct Connection {
    sender: SendRequest<Full<Bytes>>,
    driver: AbortHandle,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl Client {
    pub(super) fn new(api: &Url, credentials: Option<&Credentials>) -> Result<Self, SettingsError> {
        if api.scheme() != "http" {
            return Err(SettingsError::Scheme(api.clone()));
        }
        if !api.username().is_empty() || api.password().is_some() {
            return Err(SettingsError::CredentialsInUrl);
        }

        let no_host = || SettingsError::Host(api.clone());
        let url_host = api.host_str().ok_or_else(no_host)?;
        let port = api.port_or_known_default().ok_or_else(no_host)?;
        let authorization = credentials.map(|credentials| {
            let mut value =
                HeaderValue::try_from(credentials.basic()).expect("base64 is a valid header value");
            value.set_sensitive(true);
            value
        });
        Ok(Self {
            host: url_host
                .trim_start_matches('[')
                .trim_end_matches(']')
                .to_owned(),
            port,
            authority: HeaderValue::try_from(format!("{url_host}:{port}"))
                .map_err(|_| no_host())?,
            prefix: api.path().trim_end_matches('/').to_owned(),
            authorization,
            connection: None,
            connections: 0,
            body: Vec::new(),
        })
    }

    /// Returns the number of connections opened so far. A new connection may mean that the server
    /// has restarted.
    pub(super) const fn connections(&self) -> u64 {
        self.connections
    }

    pub(super) fn host(&self) -> &str {
        &self.host
    }
    pub(super) async fn get(&mut self, path_and_query: &str) -> ApiResult<'_> {
        self.exchange(Method::GET, path_and_query, Bytes::new())
            .await
    }

    /// Sends a request and reads the response. The connection is reused only after the whole body
    /// has been read, so a failed or cancelled request cannot leave stale data for the next one.
    pub(super) async fn exchange(
        &mut self,
        method: Method,
        path_and_query: &str,
        body: Bytes,
    ) -> ApiResult<'_> {
        let kept = self
            .connection
            .take()
            .filter(|connection| connection.sender.is_ready());
        let was_kept = kept.is_some();
        let mut connection = match kept {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let mut sent = connection
            .sender
            .send_request(self.request(&method, path_and_query, body.clone())?)
            .await;

        if was_kept
            && sent
                .as_ref()
                .is_err_and(|e| e.is_canceled() || e.is_incomplete_message() || e.is_closed())
        {
            // The server closed the idle connection, which is normal, so retry on a new one.
            connection = self.connect().await?;
            sent = connection
                .sender
                .send_request(self.request(&method, path_and_query, body.clone())?)
                .await;
        }

        let response = sent.map_err(|e| self.unreachable_error(&e))?;
        let status = response.status();
        let html = is_html(&response);
        self.read_body(response).await?;
        self.connection = Some(connection);

        match status {
            StatusCode::OK if html => Err(ServerProblem::UnexpectedResponse(format!(
                "received a web page instead of JSON: does mediamtx.api ({}) point at \
                 MediaMTX's API?",
                self.display_address()
            ))),
            StatusCode::OK => Ok(Some(&self.body)),
            StatusCode::NOT_FOUND => Ok(None),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                Err(ServerProblem::UnexpectedResponse(format!(
                    "{}: render mediamtx.yml again. If you maintain that file yourself, set \
                     mediamtx.user and mediamtx.password to a user that has the permission \
                     `action: api`",
                    status.as_u16()
                )))
            }
            _ => Err(ServerProblem::UnexpectedResponse(format!(
                "{status} for {path_and_query}: {}",
                excerpt(&self.body)
            ))),
        }
    }

    fn request(
        &self,
        method: &Method,
        path_and_query: &str,
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, ServerProblem> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{path_and_query}", self.prefix))
            .header(HOST, &self.authority)
            .header(ACCEPT, "application/json");
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        if !body.is_empty() {
            request = request.header(CONTENT_TYPE, "application/json");
        }

        request.body(Full::new(body)).map_err(|e| {
            ServerProblem::UnexpectedResponse(format!(
                "cannot build the request for {path_and_query}: {e}"
            ))
        })
    }

    async fn connect(&mut self) -> Result<Connection, ServerProblem> {
        let stream = TcpStream::connect((self.host.as_str(), self.port))
            .await
            .map_err(|e| {
                ServerProblem::Unreachable(format!(
                    "{}: {e}; is MediaMTX running, with `api: yes` and this `apiAddress`?",
                    self.display_address()
                ))
            })?;

        // Each request is one small write, so Nagle's algorithm would only add delay.
        stream
            .set_nodelay(true)
            .map_err(|e| self.unreachable_error(&e))?;

        let (sender, driver) = http1::Builder::new()
            .max_buf_size(READ_BUFFER)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|e| self.unreachable_error(&e))?;

        // The driver's result can be ignored, because errors also surface in the affected request.
        let driver = tokio::spawn(driver);
        self.connections += 1;
        Ok(Connection {
            sender,
            driver: driver.abort_handle(),
        })
    }

    async fn read_body(&mut self, response: Response<Incoming>) -> Result<(), ServerProblem> {
        self.body.clear();
        let mut incoming = response.into_body();
        while let Some(frame) = incoming.frame().await {
            let frame = frame.map_err(|e| self.unreachable_error(&e))?;
            let Some(data) = frame.data_ref() else {
                continue;
            };
            if self.body.len() + data.len() > MAX_BODY {
                return Err(ServerProblem::UnexpectedResponse(format!(
                    "the response exceeds {} MiB",
                    MAX_BODY >> 20
                )));
            }
            self.body.extend_from_slice(data);
        }

        Ok(())
    }

    fn unreachable_error(&self, error: &dyn std::error::Error) -> ServerProblem {
        ServerProblem::Unreachable(format!(
            "{}: {}",
            self.display_address(),
            with_causes(error)
        ))
    }

    fn display_address(&self) -> &str {
        self.authority.to_str().unwrap_or("MediaMTX")
    }
}

fn is_html(response: &Response<Incoming>) -> bool {
    let content_type = response.headers().get(CONTENT_TYPE);
    content_type
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.starts_with("text/html"))
}

/// Returns the start of a body as a single line, for error messages.
pub(super) fn excerpt(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(&body[..body.len().min(160)]);
    text.chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}
