//! `mtxfleet pause`, `resume`, `renew`, `protect` and `unprotect`: the commands with which an
//! operator overrides the orchestrators.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use clap::builder::PossibleValuesParser;
use mtxfleet_wire::{
    Control, ControlCommand, FleetView, ImageId, MemberView, Renewal, RenewalCommand, RenewalStep,
    Role,
};
use reqwest::Method;

use super::api::{AgentAccess, Api, NodeArgs};
use super::output::{print_json, print_result, print_text};

/// Parses a role argument: `ingestion` or `distribution`.
pub(super) fn role() -> impl clap::builder::TypedValueParser<Value = Role> {
    use clap::builder::TypedValueParser as _;
    PossibleValuesParser::new(["ingestion", "distribution"]).map(|text| match text.as_str() {
        "ingestion" => Role::Ingestion,
        _ => Role::Distribution,
    })
}

/// Flags of a command that acts on one role.
#[derive(Debug, clap::Args)]
pub struct RoleArgs {
    /// The role whose orchestrator to control.
    #[arg(value_parser = role())]
    role: Role,
    /// Reason to record with the change.
    #[arg(long, default_value = "")]
    reason: String,
    /// Print the API's JSON response instead of text.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    access: AgentAccess,
}

pub async fn pause(flags: RoleArgs) -> anyhow::Result<()> {
    let ends = format!("Run `mtxfleet resume {}` to resume.", flags.role);
    let message = format!(
        "autoscaling is paused. No nodes will be launched, drained, replaced or rebalanced, but \
         drains in progress continue. {ends}"
    );
    control_role(flags, "/v1/pause", &message).await
}

pub async fn resume(flags: RoleArgs) -> anyhow::Result<()> {
    control_role(flags, "/v1/resume", "autoscaling has resumed.").await
}

/// Sends the request, then prints the role followed by `message`.
async fn control_role(
    RoleArgs {
        role,
        reason,
        json,
        access,
    }: RoleArgs,
    path: &str,
    message: &str,
) -> anyhow::Result<()> {
    let control: Control = Api::new(&access)?
        .post(path, &ControlCommand { role, why: reason })
        .await?;
    print_result(json, &control, format!("{role} {message}\n"))
}

#[derive(Debug, clap::Args)]
pub struct Renew {
    /// Replace instances of this role only [default: both roles].
    #[arg(value_parser = role())]
    role: Option<Role>,
    /// The new image, such as ami-0abc. Every instance with a different image is replaced,
    /// including any that start later, for example from a warm pool [default: replace all current
    /// instances].
    #[arg(long, conflicts_with_all = ["stop", "go_on"])]
    image: Option<ImageId>,
    /// Stop replacing instances. An instance that is already draining is still replaced.
    #[arg(long, conflicts_with = "go_on")]
    stop: bool,
    /// Resume after --stop and replace the remaining instances.
    #[arg(long = "continue")]
    go_on: bool,
    /// Replace instances even if their recordings are not in an archive. Those recordings are lost.
    #[arg(long, conflicts_with = "stop")]
    force: bool,
    /// Reason to record with the change.
    #[arg(long, default_value = "")]
    reason: String,
    /// Print the API's JSON response instead of text. Without a role, the output is keyed by role.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    access: AgentAccess,
}

impl Renew {
    pub async fn run(self) -> anyhow::Result<()> {
        let step = match (self.stop, self.go_on) {
            (true, _) => RenewalStep::Stop,
            (_, true) => RenewalStep::Continue,
            _ => RenewalStep::Begin,
        };
        let api = Api::new(&self.access)?;
        let roles = match self.role {
            Some(role) => BTreeSet::from([role]),
            None => cloud_roles(&api.fleet().await?),
        };
        ensure!(
            !roles.is_empty(),
            "no node in this fleet is a cloud instance, so there is nothing to replace"
        );

        let mut renewals = BTreeMap::new();
        for role in roles {
            let request = RenewalCommand {
                role,
                step,
                image: self.image.clone(),
                force: self.force,
                why: self.reason.clone(),
            };
            renewals.insert(role, api.post::<Renewal>("/v1/renew", &request).await?);
        }

        if self.json {
            return match self.role {
                Some(role) => print_json(&renewals[&role]),
                None => print_json(&renewals),
            };
        }

        let roles = renewals
            .keys()
            .map(|role| role.as_str())
            .collect::<Vec<_>>()
            .join(" and ");
        let role = self.role.map(|role| format!(" {role}")).unwrap_or_default();
        let which = self
            .image
            .map(|image| format!(" that do not run {image}"))
            .unwrap_or_default();
        print_text(match step {
            RenewalStep::Stop => {
                format!(
                    "Stopped replacing {roles} instances. Run `mtxfleet renew{role} --continue` \
                     to resume.\n"
                )
            }
            _ => format!(
                "Replacing all {roles} instances{which}, one at a time. Run `mtxfleet decisions` to see \
                 progress, or `mtxfleet renew{role} --stop` to stop.\n"
            ),
        })
    }
}

/// Returns the roles that have at least one cloud instance.
fn cloud_roles(fleet: &FleetView) -> BTreeSet<Role> {
    let facts = fleet
        .members
        .iter()
        .filter_map(|member| member.facts.as_ref());
    facts
        .filter(|facts| facts.instance.is_some())
        .map(|facts| facts.role)
        .collect()
}

pub async fn protect(flags: NodeArgs) -> anyhow::Result<()> {
    set_protection(
        flags,
        Method::POST,
        "is protected: autoscaling will not drain this node, but an operator still can",
    )
    .await
}

pub async fn unprotect(flags: NodeArgs) -> anyhow::Result<()> {
    set_protection(flags, Method::DELETE, "is no longer protected").await
}

async fn set_protection(flags: NodeArgs, method: Method, message: &str) -> anyhow::Result<()> {
    let view: MemberView = flags
        .agent()
        .await?
        .with_token(method, "/v1/protect")
        .await?;
    print_result(flags.json, &view, format!("{} {message}\n", view.node))
}
