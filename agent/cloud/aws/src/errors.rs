//! What an error of AWS means: to be asked again soon, later, or not at all.

use aws_sdk_autoscaling::error::{ProvideErrorMetadata, SdkError};
use mtxfleet_leader::cloud::CloudError;

/// Nothing was done, and later it will be.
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
/// The instance's role lacks a right.
const DENIED: [&str; 3] = ["AccessDenied", "AccessDeniedException", "UnauthorizedOperation"];
/// Asked with credentials that are no longer good; the next call has others. The last three are S3's words.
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
/// It heard, and will not. What exactly is in the message only.
const REFUSED: [&str; 2] = ["ValidationError", "ValidationException"];

/// Whether another call does better with new credentials.
pub(crate) fn is_stale(code: &str) -> bool {
    STALE.contains(&code)
}

/// `action` as in a policy, such as `autoscaling:SetDesiredCapacity`.
pub(crate) fn read<E, R>(action: &str, error: &SdkError<E, R>) -> CloudError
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
    let message = error.message().unwrap_or("it says no reason");
    match code {
        code if BUSY.contains(&code) => CloudError::Throttled(format!("{message} ({action})")),
        code if DENIED.contains(&code) => {
            CloudError::Refused(format!("the instance's role has no right to {action}; allow it in the role's policy"))
        }
        code if REFUSED.contains(&code) => CloudError::Refused(message.to_owned()),
        code => CloudError::Failed(format!("{action}: {message} ({code})")),
    }
}
