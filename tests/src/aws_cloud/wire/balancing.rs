//! The model's handlers for the target group calls of the Elastic Load Balancing API, version
//! 2015-12-01.

use super::parameters::Parameters;
use super::unknown_action;
use super::xml::Xml;
use crate::aws_cloud::cloud::Cloud;
use crate::aws_cloud::refusal::AwsError;
use crate::aws_cloud::targets::{BalancerKind, Target, TargetGroup};

/// A target as given in a request: an instance ID, and a port unless it is the group's default.
type Named = (String, Option<u16>);

impl Cloud {
    pub(super) fn balancing(
        &mut self,
        action: &str,
        params: &Parameters,
        out: &mut Xml,
    ) -> Result<(), AwsError> {
        match action {
            "DescribeTargetHealth" => self.target_health(params, out),
            "RegisterTargets" => {
                let targets = named(params);
                for (id, _) in &targets {
                    if !self.runs(id) {
                        let message = format!(
                            "The following targets are not in a running state and cannot be \
                             registered: '{id}'"
                        );
                        return Err(AwsError::new(400, "InvalidTarget", message));
                    }
                }

                let now = self.now();
                let group = self.target_group(params)?;
                targets
                    .iter()
                    .for_each(|(id, port)| group.register(id, *port, now));
                Ok(())
            }
            "DeregisterTargets" => {
                let now = self.now();
                let group = self.target_group(params)?;
                // A missing port means the group's default port.
                let own = group.port;
                named(params)
                    .iter()
                    .for_each(|(id, port)| group.deregister(id, Some(port.unwrap_or(own)), now));
                Ok(())
            }
            "DescribeTargetGroups" => {
                let arns = params.list("TargetGroupArns");
                let names = params.list("Names");
                let all = self.targets.0.values();
                let wanted = all.filter(|group| arns.is_empty() || arns.contains(&group.arn));
                let wanted = wanted.filter(|group| names.is_empty() || names.contains(&group.name));
                out.members("TargetGroups", wanted, |out, group| {
                    out.field("TargetGroupArn", &group.arn)
                        .field("TargetGroupName", &group.name)
                        .field(
                            "Protocol",
                            if group.kind == BalancerKind::Network {
                                "TCP"
                            } else {
                                "HTTP"
                            },
                        )
                        .field("Port", group.port)
                        .field("TargetType", "instance");
                });

                Ok(())
            }
            "DescribeTargetGroupAttributes" => {
                let group = self.target_group(params)?;
                let mut attributes = vec![(
                    "deregistration_delay.timeout_seconds",
                    group.deregistration_delay.as_secs().to_string(),
                )];
                if group.kind == BalancerKind::Network {
                    let cuts = "deregistration_delay.connection_termination.enabled";
                    attributes.push((cuts, group.cuts_drained.to_string()));
                    let cuts = "target_health_state.unhealthy.connection_termination.enabled";
                    attributes.push((cuts, group.cuts_unhealthy.to_string()));
                }

                out.members("Attributes", attributes, |out, (key, value)| {
                    out.field("Key", key).field("Value", value);
                });
                Ok(())
            }
            _ => unknown_action(action),
        }
    }

    fn target_group(&mut self, params: &Parameters) -> Result<&mut TargetGroup, AwsError> {
        let arn = params.required("TargetGroupArn")?;
        let unknown = || {
            AwsError::new(
                400,
                "TargetGroupNotFound",
                "One or more target groups not found",
            )
        };
        self.targets.0.get_mut(arn).ok_or_else(unknown)
    }

    /// Reports the requested targets, even if they are not registered. If none are requested,
    /// reports all registered targets.
    fn target_health(&mut self, params: &Parameters, out: &mut Xml) -> Result<(), AwsError> {
        let group = self.target_group(params)?;
        let wanted = match named(params) {
            none if none.is_empty() => group
                .targets
                .iter()
                .map(|target| (target.instance.clone(), Some(target.port)))
                .collect(),
            some => some,
        };
        out.members("TargetHealthDescriptions", wanted, |out, (id, port)| {
            let port = port.unwrap_or(group.port);
            let found = group
                .targets
                .iter()
                .find(|target| target.instance == id && target.port == port);
            let absent = (
                "unused",
                Some("Target.NotRegistered"),
                "Target is not registered to the target group",
            );
            let (state, reason, description) = found.map_or(absent, Target::health);
            out.inside("Target", |out| _ = out.field("Id", &id).field("Port", port));
            out.field("HealthCheckPort", port);
            out.inside("TargetHealth", |out| {
                let described = Some(description).filter(|text| !text.is_empty());
                out.field("State", state)
                    .maybe("Reason", reason)
                    .maybe("Description", described);
            });
        });

        Ok(())
    }
}

fn named(params: &Parameters) -> Vec<Named> {
    let targets = params.structures("Targets", "Id");
    let name = |target: &super::parameters::Structure<'_>| {
        Some((
            target.text("Id")?.to_owned(),
            target.text("Port").and_then(|port| port.parse().ok()),
        ))
    };
    targets.iter().filter_map(name).collect()
}
