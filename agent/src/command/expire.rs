//! `mtxfleet expire` ends the grace period of a shortened retention. The commands that change a
//! retention also use this module, to say what will be deleted.

use anyhow::ensure;
use mtxfleet_import::retentions::{Retentions, rename_warning};
use mtxfleet_wire::{ExpireCommand, Liveness, NodeId, PendingDeletion, Role};

use super::api::{AgentAccess, Api};
use super::input;
use super::output::print_text;

const ROUTE: &str = "/v1/expire";

#[derive(Debug, clap::Args)]
pub struct Expire {
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Only show what will be deleted, and when.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    access: AgentAccess,
}

/// The responses of the ingestion nodes, with one line for each.
#[derive(Default)]
struct Answers {
    deletions: String,
    failures: String,
}

impl Expire {
    pub async fn run(self) -> anyhow::Result<()> {
        let api = Api::new(&self.access)?;
        let listed_with = api.settings(None).await?.text;
        let mut answers = ask(&api, true).await?;
        if answers.deletions.is_empty() && answers.failures.is_empty() {
            print_text("No recordings are waiting for the end of a grace period.\n")?;
        } else if self.dry_run || !self.yes {
            print_text(answers.deletions.clone())?;
        }

        if !self.dry_run && (self.yes || !answers.deletions.is_empty()) {
            input::confirm("End the grace period now? This cannot be undone.", self.yes)?;
            ensure!(
                api.settings(None).await?.text == listed_with,
                "the fleet settings have changed meanwhile, so nothing was deleted; run the command \
                 again to see what it would delete now"
            );
            answers = ask(&api, false).await?;
            print_text(answers.deletions)?;
            if answers.failures.is_empty() {
                print_text(
                    "The nodes now delete all recordings that exceed their retention.\nWith an \
                     archive, they upload each file first, and the archive keeps its copy.\nA node that \
                     is waiting for other machines to confirm its settings deletes within an hour.\n",
                )?;
            }
        }
        ensure!(
            answers.failures.is_empty(),
            "cannot ask these nodes; run the command again when they work:\n{}",
            answers.failures.trim_end()
        );
        Ok(())
    }
}

/// Prints what will be deleted, if a change from the settings `old` to `new` concerns a retention.
pub(super) async fn warn_after_change(api: &Api, old: &str, new: &str) {
    let [before, after] = [old, new].map(|text| text.parse().unwrap_or_default());
    let [old, new] = [&before, &after].map(Retentions::from_settings);
    let warnings = [
        old.removal_warning(&new),
        old.override_warning(&new),
        rename_warning(&before, &after),
    ];
    for warning in warnings.into_iter().flatten() {
        eprintln!("warning: {warning}");
    }
    if old != new {
        warn(ask(api, true).await.unwrap_or_default());
    }
}

/// Prints what one node will delete. Errors are ignored, because the change itself has succeeded.
pub(super) async fn warn_about_node(agent: &Api, node: &NodeId) {
    if let Ok(Some(pending)) = agent.post(ROUTE, &ExpireCommand { dry_run: true }).await {
        warn(Answers {
            deletions: describe(node, &pending),
            ..Answers::default()
        });
    }
}

fn describe(node: &NodeId, pending: &PendingDeletion) -> String {
    format!("  On {node}, {pending}.\n")
}

fn warn(
    Answers {
        deletions,
        failures,
    }: Answers,
) {
    if !deletions.is_empty() {
        eprintln!(
            "warning: the retention has been shortened.\n{deletions}{failures}To keep these recordings, set the longer \
             retention again before that time. To delete them now, run `mtxfleet expire`."
        );
    }
}

async fn ask(api: &Api, dry_run: bool) -> anyhow::Result<Answers> {
    let fleet = api.fleet().await?;
    let of_node = async |node: &NodeId, liveness| {
        ensure!(liveness == Liveness::Alive, "its agent is not responding");
        let agent = api.for_member(&fleet, node)?;
        ensure!(
            agent.has_route(ROUTE).await?,
            "its older release has no grace period"
        );
        agent
            .post::<Option<PendingDeletion>>(ROUTE, &ExpireCommand { dry_run })
            .await
    };
    let recorders = fleet.members.iter().filter(|it| {
        it.facts
            .as_ref()
            .is_some_and(|facts| facts.role == Role::Ingestion)
    });
    let asked = recorders.map(async |it| (&it.node, of_node(&it.node, it.liveness).await));

    let mut answers = Answers::default();
    for (node, answer) in futures::future::join_all(asked).await {
        match answer {
            Ok(Some(pending)) => answers.deletions += &describe(node, &pending),
            Ok(None) => {}
            Err(error) => answers.failures += &format!("  {node}: {error:#}\n"),
        }
    }
    Ok(answers)
}
