//! Reads the `[kubernetes]` section, which names the API server and the objects that the agent may
//! change.

use std::path::PathBuf;

use mtxfleet_config_reader::addresses::{http_url, path};
use mtxfleet_config_reader::section::Section;
use url::Url;

const CREDENTIALS_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The `[kubernetes]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubernetesSettings {
    pub namespace: String,
    /// The URL of the Kubernetes API server, or `None` if neither the configuration nor the
    /// environment names it.
    pub api_url: Option<Url>,
    /// The directory with the files `token` and `ca.crt`.
    pub credentials_dir: PathBuf,
    pub settings_secret: Option<String>,
    pub ingestion_deployment: Option<String>,
    pub distribution_deployment: Option<String>,
    pub watched_deployments: Vec<String>,
}

impl KubernetesSettings {
    /// Returns the settings of a pod that has no configuration file.
    pub(super) fn in_cluster(namespace: &str) -> anyhow::Result<Self> {
        Ok(Self {
            namespace: object_name(namespace).map_err(anyhow::Error::msg)?,
            api_url: in_cluster_url(),
            credentials_dir: CREDENTIALS_DIR.into(),
            settings_secret: None,
            ingestion_deployment: None,
            distribution_deployment: None,
            watched_deployments: Vec::new(),
        })
    }
}

/// Reads `[kubernetes]`. Returns `None` if the section is absent or invalid.
pub fn kubernetes(section: &Section<'_>) -> Option<KubernetesSettings> {
    section.about(
        "The agent's access to the Kubernetes API. The [Helm \
             chart](../deploy/kubernetes.md) sets these keys.",
    );

    let namespace = section
        .key("namespace", "Namespace of the fleet's pods.")
        .otherwise("required in this section")
        .optional("video", object_name);
    let api_url = section
        .key("api_url", "URL of the API server.")
        .otherwise(
            "from the environment variables `KUBERNETES_SERVICE_HOST` and \
             `KUBERNETES_SERVICE_PORT`",
        )
        .optional("https://10.96.0.1", http_url);
    let credentials_dir = section
        .key(
            "credentials_dir",
            "Directory with the service account's `token` and the API server's `ca.crt`. The \
             token is read for every request, so it can be rotated.",
        )
        .text(CREDENTIALS_DIR, path);

    let settings_secret = section
        .key(
            "settings_secret",
            "Name of an existing Secret in which the agents store the fleet settings, so that \
             they survive the loss of all pods.",
        )
        .optional("mtxfleet-state", object_name);
    let ingestion_deployment = section
        .key(
            "ingestion_deployment",
            "Deployment of the ingestion pods. Required for the `kubernetes` cloud driver.",
        )
        .optional("mtxfleet-ingestion", object_name);
    let distribution_deployment = section
        .key(
            "distribution_deployment",
            "Deployment of the distribution pods. Required for the `kubernetes` cloud driver.",
        )
        .optional("mtxfleet-distribution", object_name);
    let watched_deployments = section
        .key(
            "watched_deployments",
            "Deployments for which `mtxfleet status` reports pods that cannot be created, \
             scheduled or started.",
        )
        .list(&["mtxfleet-ingestion"], object_name);

    if section.is_present() && !section.has("namespace") {
        section.absent_key(
            "namespace",
            "is missing; set it to the namespace of the fleet's pods",
        );
    }

    Some(KubernetesSettings {
        namespace: namespace?,
        api_url: api_url.or_else(in_cluster_url),
        credentials_dir,
        settings_secret,
        ingestion_deployment,
        distribution_deployment,
        watched_deployments,
    })
}

/// Returns the API server's URL from the environment variables that the kubelet sets in every
/// container.
fn in_cluster_url() -> Option<Url> {
    let host = std::env::var("KUBERNETES_SERVICE_HOST").ok()?;
    let port = std::env::var("KUBERNETES_SERVICE_PORT").ok()?;
    let host = if host.contains(':') {
        format!("[{host}]")
    } else {
        host
    };
    format!("https://{host}:{port}").parse().ok()
}

/// Names become parts of request paths, so only the characters of a DNS subdomain (RFC 1123) are
/// accepted.
fn object_name(text: &str) -> Result<String, String> {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_valid = text.len() <= 253
        && text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text
            .chars()
            .all(|c| is_alphanumeric(c) || c == '-' || c == '.');
    if is_valid {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "{text:?} is not a Kubernetes name; use lowercase letters, digits, `-` and `.`"
        ))
    }
}
