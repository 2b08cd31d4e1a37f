//! Issues and checks the access keys with which calls to the AWS model are signed.

use std::time::Duration;

use mtxfleet_wire::Mono;

use super::cloud::Ids;
use super::refusal::AwsError;

/// The metadata service issues new credentials this long before the old ones expire.
const ROTATION_MARGIN: Duration = Duration::from_secs(300);

/// The access key ID and secret of the test user, for tests that call the API directly.
pub const USER: (&str, &str) = ("AKIDOFATEST", "a-secret-of-a-test");

#[derive(Debug, Clone)]
pub struct Credentials {
    pub key_id: String,
    pub secret: String,
    pub token: String,
    pub issued: Mono,
    pub expires: Mono,
    /// The ID of the instance that these credentials belong to.
    pub instance: String,
}

#[derive(Debug, Default)]
pub struct Keys(Vec<Credentials>);

impl Keys {
    pub(super) fn current(
        &mut self,
        instance: &str,
        now: Mono,
        lifetime: Duration,
        ids: &mut Ids,
    ) -> Credentials {
        let newest = self.0.iter().rev().find(|keys| keys.instance == instance);
        if let Some(good) =
            newest.filter(|keys| now + ROTATION_MARGIN.min(lifetime / 2) < keys.expires)
        {
            return good.clone();
        }

        let short = |text: String| text.replace('-', "").to_uppercase();
        let new = Credentials {
            key_id: format!("ASIA{}", &short(ids.token())[..16]),
            secret: ids.token(),
            token: format!("session-{}", ids.token()),
            issued: now,
            expires: now + lifetime,
            instance: instance.to_owned(),
        };
        self.0.push(new.clone());
        new
    }

    /// Validates a key and returns its instance (`None` for the test user) and its secret.
    pub(super) fn check(
        &self,
        key_id: &str,
        token: Option<&str>,
        now: Mono,
    ) -> Result<(Option<String>, String), AwsError> {
        if key_id == USER.0 {
            return Ok((None, USER.1.to_owned()));
        }
        let invalid = || {
            AwsError::new(
                403,
                "InvalidClientTokenId",
                "The security token included in the request is invalid.",
            )
        };
        let known = self
            .0
            .iter()
            .find(|keys| keys.key_id == key_id && Some(keys.token.as_str()) == token);
        let keys = known.ok_or_else(invalid)?;

        if keys.expires <= now {
            return Err(AwsError::new(
                403,
                "ExpiredToken",
                "The security token included in the request is expired",
            ));
        }
        Ok((Some(keys.instance.clone()), keys.secret.clone()))
    }
}
