//! API commands that several modules share. They use the command connection, and each request has
//! its own timeout.

use hyper::Method;
use mtxfleet_wire::StreamName;

use super::client::Client;
use super::listing::{self, ConfiguredPath};
use super::{MediaMtx, ServerProblem};

impl MediaMtx {
    /// Lists all configured paths.
    pub(super) async fn configured(&self) -> Result<Vec<ConfiguredPath>, ServerProblem> {
        let paths = self
            .with_command_client(async |client: &mut Client| listing::configured(client).await)
            .await?;
        paths.ok_or_else(|| {
            ServerProblem::UnexpectedResponse(
                "404 for /v3/config/paths/list: this MediaMTX version may be unsupported \
                 (tested with 1.20)"
                    .to_owned(),
            )
        })
    }

    /// Returns a path's configuration as JSON, or `None` if the path does not exist.
    pub(super) async fn configuration(
        &self,
        stream: &StreamName,
    ) -> Result<Option<String>, ServerProblem> {
        self.request(Method::GET, format!("/v3/config/paths/get/{stream}"), "")
            .await
    }

    /// Adds or replaces a path. `verb` is `add` or `replace`, and `settings` is a JSON object.
    /// Returns false if the path does not exist.
    pub(super) async fn put_path(
        &self,
        verb: &str,
        stream: &StreamName,
        settings: &str,
    ) -> Result<bool, ServerProblem> {
        Ok(self
            .request(
                Method::POST,
                format!("/v3/config/paths/{verb}/{stream}"),
                settings,
            )
            .await?
            .is_some())
    }

    /// Deletes a path. It is not an error if the path does not exist.
    pub(super) async fn delete_path(&self, stream: &StreamName) -> Result<(), ServerProblem> {
        self.request(
            Method::DELETE,
            format!("/v3/config/paths/delete/{stream}"),
            "",
        )
        .await
        .map(drop)
    }

    /// Sends a request and returns the response body, or `None` for a 404.
    pub async fn request(
        &self,
        method: Method,
        path: String,
        body: &str,
    ) -> Result<Option<String>, ServerProblem> {
        let body = body.to_owned();
        let text = |answer: &[u8]| String::from_utf8_lossy(answer).into_owned();
        self.with_command_client(async move |client: &mut Client| {
            Ok(client.exchange(method, &path, body.into()).await?.map(text))
        })
        .await
    }

    pub(super) async fn with_command_client<T>(
        &self,
        act: impl AsyncFnOnce(&mut Client) -> Result<T, ServerProblem>,
    ) -> Result<T, ServerProblem> {
        let acting = async { act(&mut *self.commands.lock().await).await };
        let timeout = self.configuration_timeout();
        tokio::time::timeout(timeout, acting)
            .await
            .unwrap_or_else(|_| Err(self.timeout_error(timeout)))
    }
}
