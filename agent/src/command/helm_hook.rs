//! `mtxfleet helm-hook` is the command of the Helm chart's setup Job.

use anyhow::Context as _;
use mtxfleet_cloud::kubernetes::{DeclaredDeployment, Setup};
use mtxfleet_daemon::process::init_default_logging;

use super::init::random;
use super::user::new_password;

#[derive(Debug, clap::Args)]
pub struct HelmHook {
    /// The release's namespace.
    #[arg(long)]
    namespace: String,
    /// The Secret in which to generate the credentials that it lacks.
    #[arg(long)]
    credentials: Option<String>,
    /// The Secret with the fleet settings. The credentials are kept for as long as it exists.
    #[arg(long)]
    state_secret: String,
    /// A Deployment, as a JSON object with `name`, `replicas` and `autoscaled`.
    #[arg(long = "deployment", value_parser = |text: &str| serde_json::from_str::<DeclaredDeployment>(text))]
    deployments: Vec<DeclaredDeployment>,
}

impl HelmHook {
    pub async fn run(self) -> anyhow::Result<()> {
        init_default_logging();
        let setup = Setup::in_cluster(&self.namespace)?;
        if let Some(name) = &self.credentials {
            let generated = [
                ("cluster.key", random()?),
                ("http.token", random()?),
                ("worker.token", random()?),
                ("camera.password", new_password()?),
                ("viewer.password", new_password()?),
            ];
            setup
                .ensure_credentials(name, &generated, &self.state_secret, &self.deployments)
                .await
                .with_context(|| format!("cannot store the credentials in the Secret {name}"))?;
        }

        for deployment in &self.deployments {
            let name = &deployment.name;
            let replicas = setup
                .ensure_replicas(deployment)
                .await
                .with_context(|| format!("cannot set the replica count of Deployment {name}"))?;
            match replicas {
                Some(replicas) => tracing::info!(replicas, "Deployment {name} is up to date"),
                None => tracing::info!("Deployment {name} does not exist yet"),
            }
        }
        Ok(())
    }
}
