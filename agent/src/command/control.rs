//! `mtxfleet pause | resume | renew | protect | unprotect`: what operators decide over the orchestrators' heads.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use clap::builder::PossibleValuesParser;
use mtxfleet_wire::{Control, ControlOrder, FleetView, ImageId, MemberView, Renewal, RenewalOrder, RenewalStep, Role};
use reqwest::Method;

use super::api::{AgentAccess, Api, OfNode};
use super::output::{say, say_json, tell};

/// `ingestion` or `distribution`, as an argument.
pub(super) fn role() -> impl clap::builder::TypedValueParser<Value = Role> {
    use clap::builder::TypedValueParser as _;
    PossibleValuesParser::new(["ingestion", "distribution"]).map(|text| match text.as_str() {
        "ingestion" => Role::Ingestion,
        _ => Role::Distribution,
    })
}

/// Flags of a command that orders something of one role.
#[derive(Debug, clap::Args)]
pub struct OfRole {
    #[arg(value_parser = role())]
    role: Role,
    /// For the record.
    #[arg(long, default_value = "")]
    reason: String,
    /// The API's JSON instead of words.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    access: AgentAccess,
}

pub async fn pause(flags: OfRole) -> anyhow::Result<()> {
    let ends = format!("`mtxfleet resume {}` ends it", flags.role);
    let words = format!("is paused: nothing is begun or cancelled, drains under way go on; {ends}");
    order_of_role(flags, "/v1/pause", &words).await
}

pub async fn resume(flags: OfRole) -> anyhow::Result<()> {
    order_of_role(flags, "/v1/resume", "is orchestrated again").await
}

/// `words`: what is said of the role afterwards.
async fn order_of_role(OfRole { role, reason, json, access }: OfRole, path: &str, words: &str) -> anyhow::Result<()> {
    let control: Control = Api::new(&access)?.order(path, &ControlOrder { role, why: reason }).await?;
    tell(json, &control, format!("{role} {words}\n"))
}

#[derive(Debug, clap::Args)]
pub struct Renew {
    /// Of one role only.
    #[arg(value_parser = role())]
    role: Option<Role>,
    /// The new image, such as ami-0abc: machines of others go, also those that start later, from a warm pool say [default: all
    /// that are there now go].
    #[arg(long, conflicts_with_all = ["stop", "go_on"])]
    image: Option<ImageId>,
    /// Replace no more of them; one that drains already still goes.
    #[arg(long, conflicts_with = "go_on")]
    stop: bool,
    /// After --stop: replace those that are left.
    #[arg(long = "continue")]
    go_on: bool,
    /// For the record.
    #[arg(long, default_value = "")]
    reason: String,
    /// The API's JSON instead of words; without a role, by role.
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
            None => launched(&api.fleet().await?),
        };
        ensure!(!roles.is_empty(), "no cloud has launched a machine of this fleet, so none would launch another");
        let mut orders = BTreeMap::new();
        for role in roles {
            let order = RenewalOrder { role, step, image: self.image.clone(), why: self.reason.clone() };
            orders.insert(role, api.order::<Renewal>("/v1/renew", &order).await?);
        }
        if self.json {
            return match self.role {
                Some(role) => say_json(&orders[&role]),
                None => say_json(&orders),
            };
        }
        let roles = orders.keys().map(|role| role.as_str()).collect::<Vec<_>>().join(" and ");
        let role = self.role.map(|role| format!(" {role}")).unwrap_or_default();
        let which = self.image.map(|image| format!(" that are not of {image}")).unwrap_or_default();
        say(match step {
            RenewalStep::Stop => {
                format!("no more machines of {roles} are replaced; `mtxfleet renew{role} --continue` goes on\n")
            }
            _ => format!(
                "all machines of {roles}{which} are replaced, one at a time; `mtxfleet decisions` says how many are left, and \
                 `mtxfleet renew{role} --stop` ends it\n"
            ),
        })
    }
}

/// Roles of which a cloud launched machines.
fn launched(fleet: &FleetView) -> BTreeSet<Role> {
    let facts = fleet.members.iter().filter_map(|member| member.facts.as_ref());
    facts.filter(|facts| facts.instance.is_some()).map(|facts| facts.role).collect()
}

pub async fn protect(flags: OfNode) -> anyhow::Result<()> {
    order_protection(flags, Method::POST, "is protected: no plan drains it; an operator still can").await
}

pub async fn unprotect(flags: OfNode) -> anyhow::Result<()> {
    order_protection(flags, Method::DELETE, "is no longer protected").await
}

async fn order_protection(flags: OfNode, method: Method, words: &str) -> anyhow::Result<()> {
    let view: MemberView = flags.agent().await?.with_token(method, "/v1/protect").await?;
    tell(flags.json, &view, format!("{} {words}\n", view.node))
}
