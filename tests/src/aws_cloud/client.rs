//! A minimal client for the AWS Query protocol. It sends signed form fields and extracts text from
//! the XML response.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};

use super::REGION;
use super::credentials::USER;
use super::signature::{Signable, sign};
use crate::cluster::agent::client;

/// A client for one AWS service at one endpoint.
#[derive(Debug, Clone)]
pub struct QueryClient {
    pub url: String,
    /// The service name used in signatures.
    pub service: &'static str,
    pub version: &'static str,
    pub key_id: String,
    pub secret: String,
    /// The session token, which only instance credentials have.
    pub token: Option<String>,
}

impl QueryClient {
    #[must_use]
    pub fn auto_scaling(url: &str) -> Self {
        Self::new(url, "autoscaling", "2011-01-01")
    }

    #[must_use]
    pub fn balancing(url: &str) -> Self {
        Self::new(url, "elasticloadbalancing", "2015-12-01")
    }

    #[must_use]
    pub fn new(url: &str, service: &'static str, version: &'static str) -> Self {
        let key_id = USER.0.to_owned();
        let secret = USER.1.to_owned();
        Self {
            url: url.to_owned(),
            service,
            version,
            key_id,
            secret,
            token: None,
        }
    }

    /// Sends a signed request for the API action `action`, with `fields` as its parameters.
    ///
    /// # Errors
    ///
    /// Fails if no complete response arrives. An AWS error response is returned as `Ok`.
    pub async fn call(&self, action: &str, fields: &[(&str, &str)]) -> Result<QueryResponse> {
        let mut form = url::form_urlencoded::Serializer::new(String::new());
        form.append_pair("Action", action)
            .append_pair("Version", self.version)
            .extend_pairs(fields);

        let body = form.finish();
        let host = self
            .url
            .split_once("://")
            .context("a URL")?
            .1
            .trim_end_matches('/')
            .to_owned();
        let mut headers = BTreeMap::from([
            (
                "content-type".to_owned(),
                "application/x-www-form-urlencoded; charset=utf-8".to_owned(),
            ),
            ("host".to_owned(), host),
            (
                "x-amz-date".to_owned(),
                jiff::Timestamp::now()
                    .strftime("%Y%m%dT%H%M%SZ")
                    .to_string(),
            ),
        ]);

        if let Some(token) = &self.token {
            headers.insert("x-amz-security-token".to_owned(), token.clone());
        }
        let signed = Signable {
            method: "POST",
            path: "/",
            query: "",
            headers: &headers,
            body: body.as_bytes(),
        };
        let authorization = sign(&signed, REGION, self.service, &self.key_id, &self.secret);
        let mut request = client()
            .post(&self.url)
            .header("authorization", authorization);

        for (name, value) in headers.iter().filter(|(name, _)| *name != "host") {
            request = request.header(name, value);
        }
        let answer = request.body(body).send().await?;
        Ok(QueryResponse {
            status: answer.status().as_u16(),
            text: answer.text().await?,
        })
    }
}

#[derive(Debug, Clone)]
pub struct QueryResponse {
    pub status: u16,
    pub text: String,
}

impl QueryResponse {
    /// Returns the text of every XML element with this name, in document order.
    #[must_use]
    pub fn all(&self, name: &str) -> Vec<&str> {
        let open = format!("<{name}>");
        let close = format!("</{name}>");
        let parts = self.text.split(&open).skip(1);
        parts
            .filter_map(|part| Some(part.split_once(&close)?.0.trim()))
            .collect()
    }

    /// Returns the text of the first XML element with this name.
    #[must_use]
    pub fn one(&self, name: &str) -> Option<&str> {
        self.all(name).first().copied()
    }

    /// Returns the code and message if this is an error response.
    #[must_use]
    pub fn refusal(&self) -> Option<(&str, &str)> {
        Some((self.one("Code")?, self.one("Message")?)).filter(|_| self.status >= 400)
    }
}
