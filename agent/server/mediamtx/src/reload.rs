//! Replaces MediaMTX's configuration file at a time when MediaMTX will notice it, and waits for the
//! reload.

use std::time::Duration;

use hyper::Method;

use super::MediaMtx;
use crate::file::RELOAD_COOLDOWN;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The timeout for reading MediaMTX's settings before its configuration file is replaced. It is
/// short because an unresponsive MediaMTX must not delay the file that may repair it.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_millis(250);

const UPDATE_TIMEOUT: Duration = Duration::from_secs(4);

impl MediaMtx {
    /// Waits until the file reflects the configuration and the overrides as they are now.
    pub async fn update_file(&self) {
        let (request, done) = tokio::sync::oneshot::channel();
        if let Some(writer) = self.file_updates.get() {
            _ = writer.try_send(request);
            _ = tokio::time::timeout(UPDATE_TIMEOUT, done).await;
        }
    }

    /// Runs `write`, which calls [`crate::file::replace_and_reload`], and waits until MediaMTX's
    /// global settings show that it has reloaded. If they stay the same, this waits for
    /// [`RELOAD_COOLDOWN`].
    ///
    /// # Errors
    /// Fails if `write` fails.
    pub async fn reload_with<T: Send + 'static>(
        &self,
        write: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let before = tokio::time::timeout(FIRST_POLL_TIMEOUT, self.global_settings())
            .await
            .ok()
            .flatten();
        let written = tokio::task::spawn_blocking(write).await??;

        let has_reloaded = async {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                if let Some(before) = &before
                    && self
                        .global_settings()
                        .await
                        .is_some_and(|now| now != *before)
                {
                    return;
                }
            }
        };

        _ = tokio::time::timeout(RELOAD_COOLDOWN, has_reloaded).await;
        Ok(written)
    }

    async fn global_settings(&self) -> Option<String> {
        self.request(Method::GET, "/v3/config/global/get".to_owned(), "")
            .await
            .ok()
            .flatten()
    }
}
