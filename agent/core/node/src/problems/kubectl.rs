//! Writes remedies as `kubectl` and `helm` commands. A node has the name of its pod, but the
//! subject of a problem can also be an address, a stream or a Deployment.

use super::intent::Intent;
use super::kinds;

/// Where the fleet runs in a Kubernetes cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Release {
    pub namespace: String,
    /// The names of the two roles' Deployments.
    pub ingestion: String,
    pub distribution: String,
}

impl Release {
    /// Returns the command that makes all node pods read their Secrets again.
    pub fn restart_command(&self) -> String {
        let Self {
            namespace,
            ingestion,
            distribution,
        } = self;
        format!(
            "kubectl --namespace {namespace} rollout restart deployment {ingestion} {distribution}"
        )
    }

    /// Returns `None` if the remedy needs no change.
    pub(super) fn translate(&self, remedy: &str) -> Option<String> {
        let namespace = &self.namespace;
        if remedy == kinds::OTHER_KEY.remedy {
            return Some(self.restart_command());
        }
        Some(match helm_change(remedy) {
            Some(change) => format!("helm upgrade --namespace {namespace}, with {change}"),
            None => format!(
                "kubectl --namespace {namespace} {}",
                self.arguments(remedy)?
            ),
        })
    }

    fn arguments(&self, remedy: &str) -> Option<String> {
        let specific = [
            (
                &kinds::OTHER_CLUSTER,
                "get pods --all-namespaces --field-selector status.podIP=NAME",
            ),
            (
                &kinds::STREAM_NOT_RECORDED,
                "logs --selector app.kubernetes.io/component=ingestion --container mediamtx \
                 --tail 1000 | grep recorder",
            ),
            (&kinds::NODE_UNREACHABLE, "describe networkpolicies"),
            (
                &kinds::CLOCK_OFF,
                "get pod NAME --output wide, to find the machine that needs NTP",
            ),
        ];
        if let Some((_, arguments)) = specific.iter().find(|(kind, _)| kind.remedy == remedy) {
            return Some((*arguments).to_owned());
        }
        if let Some(arguments) = remedy.strip_prefix("kubectl ") {
            return Some(arguments.to_owned());
        }
        if remedy.starts_with("mtxfleet ") {
            return Some(format!("exec deployment/{} -- {remedy}", self.ingestion));
        }

        Some(match Intent::from_remedy(remedy)? {
            // The replacement pod also gets the current configuration and Secrets.
            Intent::RestartAgent | Intent::RestartMediaMtx | Intent::RestartBoth => {
                "delete pod NAME".to_owned()
            }
            Intent::Inspect => "describe pod NAME".to_owned(),
            Intent::InspectBalancer => {
                "get pods --selector app.kubernetes.io/component=balancer".to_owned()
            }
            Intent::ReadLog { container } => {
                format!("logs NAME --container {container} --since 10m")
            }
            Intent::Run(command) => format!("exec NAME -- {command}"),
        })
    }
}

/// Returns the change to the Helm values for a remedy that edits a node's software or
/// configuration, which are read-only in a pod.
fn helm_change(remedy: &str) -> Option<&'static str> {
    let storage = "ingestion.persistence.enabled=true or the value archive.url";
    let changes = [
        (
            &kinds::MEDIAMTX_TOO_OLD,
            "an image that has a supported MediaMTX version",
        ),
        (
            &kinds::SEEDS_SILENT,
            "the correct value of clusterDomain, from which the addresses in gossip.seeds are \
             derived",
        ),
        (&kinds::ADDRESS_FAMILY, "ipv6=true"),
        (&kinds::RECORDINGS_PIN_NODE, storage),
        (&kinds::RECORDINGS_TEMPORARY, storage),
        (&kinds::BALANCER_NEAR_CAPACITY, "a higher balancer.replicas"),
        (
            &kinds::RETENTION_DIFFERS,
            "one recording.retention in settings.extra",
        ),
        (
            &kinds::WEBHOOK_FAILS,
            "the correct url of the [[webhook]] entry in settings.extra",
        ),
        (
            &kinds::RECORDINGS_OPEN,
            "no recordings for anonymous users in settings.access",
        ),
        (
            &kinds::API_OPEN,
            "only single addresses for applications.anonymous_api in nodes.config",
        ),
        (&kinds::CLIENTS_HIDDEN, "NAME in settings.access.balancers"),
        (
            &kinds::INVENTORIES_DIFFER,
            "the cameras in settings.cameras",
        ),
        (
            &kinds::SETTINGS_DIFFER,
            "these keys in settings.extra instead of nodes.config, and tokens only in the Secret with the credentials",
        ),
        (
            &kinds::OWN_SETTINGS_DIFFER,
            "one file for mediamtx.overrides in nodes.extraVolumes",
        ),
        (
            &kinds::CERTIFICATE_EXPIRES,
            "a renewed certificate in nodes.extraVolumes",
        ),
    ];
    changes
        .into_iter()
        .find_map(|(kind, change)| (kind.remedy == remedy).then_some(change))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A problem is recognised by its remedy, so a shared one would get another problem's advice.
    #[test]
    fn remedy_that_changes_helm_values_belongs_to_one_problem() {
        for kind in kinds::ALL
            .iter()
            .filter(|it| helm_change(it.remedy).is_some())
        {
            let sharing = kinds::ALL.iter().filter(|it| it.remedy == kind.remedy);
            assert_eq!(Vec::from_iter(sharing.map(|it| it.id)), [kind.id]);
        }
    }

    #[test]
    fn remedies_name_only_pods_and_files_that_exist() {
        let release = Release {
            namespace: "video".to_owned(),
            ingestion: "in".to_owned(),
            distribution: "out".to_owned(),
        };
        let translate = |kind: &kinds::Kind| {
            release
                .translate(kind.remedy)
                .unwrap_or_else(|| kind.remedy.to_owned())
        };

        // These concern only balancers that share a machine with nodes.
        let of_machines = [&kinds::ADDRESS_CONFLICT, &kinds::CERTIFICATES_DIFFER];
        for remedy in kinds::ALL
            .iter()
            .copied()
            .filter(|kind| !of_machines.contains(kind))
            .map(translate)
        {
            let programs = ["kubectl --namespace video ", "helm ", "dig ", "redis-cli "];
            assert!(programs.iter().any(|it| remedy.starts_with(it)), "{remedy}");
            assert!(
                !remedy
                    .replace("/etc/mtxfleet/agent.toml", "")
                    .contains("/etc/"),
                "{remedy}"
            );
        }
        // The subjects of these problems are not pods.
        for kind in [
            &kinds::OTHER_KEY,
            &kinds::OTHER_CLUSTER,
            &kinds::STREAM_NOT_RECORDED,
            &kinds::RECORDING_INTERRUPTED,
        ] {
            assert!(!translate(kind).contains(" NAME"), "{}", kind.id);
        }
    }
}
