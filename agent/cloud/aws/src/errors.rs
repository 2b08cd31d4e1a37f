//! Maps AWS error codes to [`CloudError`] variants, which tell the caller whether and when to
//! retry.

use aws_sdk_autoscaling::error::{ProvideErrorMetadata, SdkError};
use mtxfleet_leader::cloud::CloudError;

/// AWS error codes for requests that had no effect and can be retried later.
const BUSY: [&str; 8] = [
    "Throttling",
    "ThrottlingException",
    "RequestLimitExceeded",
    "TooManyRequestsException",
    "SlowDown",
    "ResourceContention",
    "ResourceContentionFault",
    "ScalingActivityInProgress",
];
/// Codes that mean that the instance's role lacks a permission.
const DENIED: [&str; 3] = [
    "AccessDenied",
    "AccessDeniedException",
    "UnauthorizedOperation",
];
/// Codes that mean that the credentials are no longer valid. The last three come from S3.
const STALE: [&str; 9] = [
    "ExpiredToken",
    "ExpiredTokenException",
    "RequestExpired",
    "InvalidClientTokenId",
    "UnrecognizedClientException",
    "AuthFailure",
    "InvalidAccessKeyId",
    "InvalidToken",
    "TokenRefreshRequired",
];
/// Error codes for requests that AWS understood and rejected. For these codes, only the error
/// message gives the specific reason.
const REFUSED: [&str; 2] = ["ValidationError", "ValidationException"];

/// A rejection that means that the request has nothing left to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gone {
    Instance,
    LifecycleAction,
}

impl Gone {
    /// Auto Scaling has one code for all of these rejections, so only its message identifies them.
    pub(crate) fn from_error(error: &impl ProvideErrorMetadata) -> Option<Self> {
        if !REFUSED.contains(&error.code()?) {
            return None;
        }

        match error.message()? {
            message if message.contains("Instance Id not found") => Some(Self::Instance),
            message if message.contains("No active Lifecycle Action") => {
                Some(Self::LifecycleAction)
            }
            _ => None,
        }
    }
}

/// A failed call to a service whose SDK is not linked.
#[derive(Debug)]
pub(crate) struct ServiceError {
    /// The error code without its namespace, if AWS responded.
    pub(crate) code: Option<String>,
    pub(crate) error: CloudError,
}

impl From<CloudError> for ServiceError {
    fn from(error: CloudError) -> Self {
        Self { code: None, error }
    }
}

impl From<ServiceError> for CloudError {
    fn from(failure: ServiceError) -> Self {
        failure.error
    }
}

/// Whether a retry with new credentials could succeed.
pub(crate) fn is_stale(code: &str) -> bool {
    STALE.contains(&code)
}

/// Classifies an SDK error. `action` is the IAM action name, such as
/// `autoscaling:SetDesiredCapacity`.
pub(crate) fn classify<E, R>(action: &str, error: &SdkError<E, R>) -> CloudError
where
    E: ProvideErrorMetadata + std::error::Error + 'static,
    R: std::fmt::Debug + 'static,
{
    if matches!(error, SdkError::TimeoutError(_)) {
        return CloudError::TimedOut;
    }
    let Some(code) = error.code() else {
        return CloudError::Failed(format!("{action}: {}", mtxfleet_wire::with_causes(error)));
    };

    let message = error.message().unwrap_or("no reason given");
    match code {
        code if BUSY.contains(&code) => CloudError::Throttled(format!("{message} ({action})")),
        code if DENIED.contains(&code) => CloudError::Refused(format!(
            "the instance's role lacks the permission {action}; add it to the role's policy"
        )),
        code if REFUSED.contains(&code) => CloudError::Refused(message.to_owned()),
        code => CloudError::Failed(format!("{action}: {message} ({code})")),
    }
}
