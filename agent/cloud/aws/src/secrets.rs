//! Reads secrets from AWS Secrets Manager at a machine's first boot. Secrets cannot go in user
//! data, because anyone who may describe instances can read it.

use mtxfleet_leader::cloud::CloudError;
use serde::Deserialize;
use serde_json::json;

use crate::aws::Aws;

const ACTION: &str = "secretsmanager:GetSecretValue";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SecretResponse {
    secret_string: String,
}

impl Aws {
    /// Returns the value of the secret with this name or ARN.
    ///
    /// # Errors
    /// Returns a [`CloudError`], which never contains the secret.
    pub async fn secret(&self, id: &str) -> Result<String, CloudError> {
        let text = self
            .post_json(
                ACTION,
                "secretsmanager.GetSecretValue",
                &json!({ "SecretId": id }),
            )
            .await?;
        let response =
            serde_json::from_str(&text).map(|response: SecretResponse| response.secret_string);
        response
            .map_err(|_| CloudError::Failed(format!("{ACTION}: the secret has no string value")))
    }
}
