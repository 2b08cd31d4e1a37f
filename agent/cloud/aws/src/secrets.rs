//! AWS Secrets Manager, for a machine's first boot: whoever may describe instances reads their user data.

use mtxfleet_leader::cloud::CloudError;
use serde::Deserialize;
use serde_json::json;

use crate::aws::Aws;

const ACTION: &str = "secretsmanager:GetSecretValue";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Given {
    secret_string: String,
}

impl Aws {
    /// The text of a secret, by its name or ARN.
    ///
    /// # Errors
    /// [`CloudError`]; no error shows any of it.
    pub async fn secret(&self, id: &str) -> Result<String, CloudError> {
        let text = self.ask_json(ACTION, "secretsmanager.GetSecretValue", &json!({ "SecretId": id })).await?;
        let given = serde_json::from_str(&text).map(|given: Given| given.secret_string);
        given.map_err(|_| CloudError::Failed(format!("{ACTION}: it has no text")))
    }
}
