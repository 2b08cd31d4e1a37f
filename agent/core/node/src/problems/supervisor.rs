//! Rewrites remedies for nodes that run in containers. The problem catalogue gives its commands for
//! systemd.

use super::intent::Intent;
use super::kubectl::Release;

/// The system that runs the agent and MediaMTX.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Supervisor {
    #[default]
    Systemd,
    Compose,
    Kubernetes(Release),
}

impl Supervisor {
    /// Translates a suggested fix from systemd commands to commands for the system that runs this
    /// node. Returns `None` if it needs no change.
    pub(super) fn translate(&self, remedy: &str) -> Option<String> {
        match self {
            Self::Systemd => None,
            Self::Compose => Some(compose(remedy, Intent::from_remedy(remedy)?)),
            Self::Kubernetes(release) => release.translate(remedy),
        }
    }
}

fn compose(remedy: &str, intent: Intent<'_>) -> String {
    // Keep the rest of the remedy, which may say what to correct before the restart.
    let restart = remedy.replace("systemctl restart mtxfleet", "docker compose restart agent");
    match intent {
        Intent::RestartAgent | Intent::RestartMediaMtx | Intent::RestartBoth => {
            restart.replace("systemctl restart", "docker compose restart")
        }
        Intent::Inspect => "on NAME: docker compose ps".to_owned(),
        // The compose file has no balancer.
        Intent::InspectBalancer => remedy.to_owned(),
        Intent::ReadLog { container } => {
            format!("on NAME: docker compose logs --since 10m {container}")
        }
        Intent::Run(command) => format!("on NAME: docker compose exec agent {command}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problems::kinds;

    #[test]
    fn no_remedy_for_a_container_mentions_systemd() {
        let kubernetes = Supervisor::Kubernetes(Release {
            namespace: "video".to_owned(),
            ingestion: "in".to_owned(),
            distribution: "out".to_owned(),
        });
        for kind in kinds::ALL {
            let is_about_balancer = kind.remedy.contains("mtxfleet-lb");
            for supervisor in [&kubernetes]
                .into_iter()
                .chain((!is_about_balancer).then_some(&Supervisor::Compose))
            {
                let remedy = supervisor
                    .translate(kind.remedy)
                    .unwrap_or_else(|| kind.remedy.to_owned());
                assert!(
                    !remedy.contains("systemctl") && !remedy.contains("journalctl"),
                    "{}: {remedy}",
                    kind.id
                );
            }
        }

        for kind in kinds::ALL
            .iter()
            .filter(|kind| kind.remedy.contains("after you have"))
        {
            assert!(
                kubernetes
                    .translate(kind.remedy)
                    .is_some_and(|remedy| remedy.starts_with("helm")),
                "{}",
                kind.id
            );
        }

        let remedy = kubernetes.translate(kinds::STREAMS_STILL.remedy);
        assert_eq!(
            remedy.as_deref(),
            Some("kubectl --namespace video logs NAME --container mediamtx --since 10m")
        );
    }
}
