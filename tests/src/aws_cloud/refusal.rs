//! Error responses of the AWS model.

/// An AWS error response. Most errors share the code `ValidationError` and differ only in their
/// message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AwsError {
    pub status: u16,
    pub code: &'static str,
    pub message: String,
}

impl AwsError {
    #[must_use]
    pub fn new(status: u16, code: &'static str, message: impl Into<String>) -> Self {
        Self {
            status,
            code,
            message: message.into(),
        }
    }
}

/// Returns the `ValidationError` with which Auto Scaling rejects a well-formed request.
pub(super) fn refuse<T>(message: String) -> Result<T, AwsError> {
    Err(AwsError::new(400, "ValidationError", message))
}
