//! Writes log lines to CloudWatch Logs, so that they survive the termination of the instance.

use mtxfleet_leader::cloud::CloudError;
use mtxfleet_wire::UnixMillis;
use serde_json::{Value, json};

use crate::aws::Aws;
use crate::errors::ServiceError;

/// The maximum number of lines per PutLogEvents call. The call is also limited to `MAX_BYTES`, and
/// each line counts 26 extra bytes
/// ([AWS](https://docs.aws.amazon.com/AmazonCloudWatchLogs/latest/APIReference/API_PutLogEvents.html)).
pub const MAX_LINES: usize = 10_000;
pub const MAX_BYTES: usize = 1_048_576;
pub const BYTES_PER_LINE_OVERHEAD: usize = 26;

const ALREADY_EXISTS: &str = "ResourceAlreadyExistsException";

impl Aws {
    /// Creates the log stream `stream` in `group`, unless it already exists.
    ///
    /// # Errors
    /// Returns a [`CloudError`] if the request fails.
    pub async fn open_log(&self, group: &str, stream: &str) -> Result<(), CloudError> {
        let opened = self
            .log(
                "CreateLogStream",
                &json!({ "logGroupName": group, "logStreamName": stream }),
            )
            .await;
        match opened {
            Err(failure) if failure.code.as_deref() == Some(ALREADY_EXISTS) => Ok(()),
            opened => Ok(opened?),
        }
    }

    /// Appends lines, which must be sorted by time.
    ///
    /// # Errors
    /// Returns a [`CloudError`] if the request fails. Either no line was written or the outcome is
    /// unknown.
    pub async fn write_log(
        &self,
        group: &str,
        stream: &str,
        lines: &[(UnixMillis, String)],
    ) -> Result<(), CloudError> {
        let event =
            |(at, line): &(UnixMillis, String)| json!({ "timestamp": at.0, "message": line });
        let events: Vec<Value> = lines.iter().map(event).collect();
        let all = json!({ "logGroupName": group, "logStreamName": stream, "logEvents": events });
        Ok(self.log("PutLogEvents", &all).await?)
    }

    async fn log(&self, action: &str, body: &Value) -> Result<(), ServiceError> {
        self.post_json(
            &format!("logs:{action}"),
            &format!("Logs_20140328.{action}"),
            body,
        )
        .await
        .map(|_| ())
    }
}
