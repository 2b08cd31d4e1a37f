//! `mtxfleet settings` shows, edits and rolls back the fleet settings. Any agent accepts a change
//! and replicates it to the others.

mod anonymous;
pub(super) mod api_users;
mod file;
mod secrets;

use std::io::{IsTerminal as _, Write as _};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{bail, ensure};
use mtxfleet_api::fleet_settings::MAX_TEXT_BYTES;
use mtxfleet_config::saved::closed;
use mtxfleet_wire::{SettingsCommand, SettingsId, SettingsVersion, SettingsView};
use tokio::time::Instant;

use self::file::SettingsFile;
use super::api::{AgentAccess, Api, Listing};
use super::exit::{self, Exit};
use super::input;
use super::output::{print_json, print_text};
use super::revoked::Ended;
use super::settings_change::{self, author, wait_for_rollout};
use super::table::Table;

#[derive(Debug, clap::Subcommand)]
pub enum Settings {
    /// Print the settings or an earlier version, with secrets hidden. `settings edit --from`
    /// accepts the output.
    Show {
        /// A version from `mtxfleet settings history` [default: the latest].
        version: Option<String>,
        /// Include passwords and tokens.
        #[arg(long)]
        secrets: bool,
        #[command(flatten)]
        access: AgentAccess,
    },
    /// Edit the fleet settings in $VISUAL, $EDITOR or vi.
    Edit {
        /// Replace the settings with this file instead of opening an editor. Use `-` for standard
        /// input.
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
        /// Apply the file even if it looks incomplete or makes a user anonymous, or if the settings
        /// have changed since `settings show` printed it.
        #[arg(long, requires = "from")]
        force: bool,
        /// Reason to record in the history.
        #[arg(
            long = "reason",
            alias = "why",
            value_name = "TEXT",
            default_value = "",
            hide_default_value = true
        )]
        why: String,
        #[command(flatten)]
        access: AgentAccess,
    },
    /// List the versions of the fleet settings, with author, time and reason.
    History(Listing),
    /// Roll the fleet settings back to an earlier version.
    Restore {
        /// A version from `mtxfleet settings history`.
        version: String,
        #[command(flatten)]
        access: AgentAccess,
    },
    /// Discard changes that lost to a concurrent change, and stop reporting them.
    #[command(alias = "settle")]
    DiscardLost(AgentAccess),
    /// Move the fleet-wide keys from this machine's agent.toml into the fleet settings.
    Adopt(super::adopt::Adopt),
}

impl Settings {
    pub async fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Show {
                version,
                secrets,
                access,
            } => print_text(file::render(
                &Api::new(&access)?.settings(version.as_deref()).await?,
                secrets,
            )),
            Self::Edit {
                from,
                force,
                why,
                access,
            } => edit(&Api::new(&access)?, from, force, why).await,
            Self::History(Listing { json, access }) => history(&Api::new(&access)?, json).await,
            Self::Restore { version, access } => restore(&Api::new(&access)?, &version).await,
            Self::DiscardLost(access) => discard_lost(&Api::new(&access)?).await,
            Self::Adopt(adopt) => adopt.run().await,
        }
    }
}

async fn edit(api: &Api, file: Option<PathBuf>, force: bool, why: String) -> anyhow::Result<()> {
    // The input is read first, because it may come from a slow pipe.
    let given = file
        .map(|file| input::text(&file, MAX_TEXT_BYTES as u64))
        .transpose()?;
    ensure!(
        !given
            .as_deref()
            .is_some_and(mtxfleet_import::backup::is_backup),
        "this is a backup; apply it with `mtxfleet restore`"
    );
    let current = api.settings(None).await?;
    let SettingsView { version, text, own } = current.clone();
    let from = version.map(|version| version.version);
    if !own.is_empty() {
        eprintln!(
            "note: this node's agent.toml overrides these fleet settings: {keys}",
            keys = own.join(", ")
        );
    }

    if let Some(file) = given.as_deref().map(SettingsFile::parse) {
        let base = match file.stale_base(&current) {
            Some(base) => api.settings(Some(base)).await.ok().map(|base| base.text),
            None => None,
        };
        let new = file.resolve(&current, base.as_deref(), force)?;
        note_side_effects(&current, &new);
        let removals = file::describe_removals(&current, &new);
        submit(api, &text, new_request(from, new, why, Vec::new())).await?;
        eprint!("{}", removals.unwrap_or_default());
        return Ok(());
    }

    ensure!(
        std::io::stdin().is_terminal(),
        "cannot open an editor without a terminal; pass the new settings with --from FILE"
    );

    let file = EditorFile::new(&text)?;
    loop {
        let new = api_users::follow_edit(&text, file.edit()?);
        if new == text {
            return print_text("No changes.\n");
        }

        note_side_effects(&current, &new);
        let began = Instant::now();
        let request = new_request(from.clone(), new, why.clone(), Vec::new());
        let saving = async {
            if file::removes_token(&current, &request.text) {
                return Err(Exit::Refused.with(
                    "without http.token, you could no longer change the settings; keep that key, \
                     or apply a file with --from FILE --force",
                ));
            }
            anonymous::check_edit(&text, &request.text)?;
            settings_change::submit(api, &text, &request).await
        };
        let error = match saving.await {
            Ok(Some(made)) => {
                return report_rollout(api, &made.version, began, [&text, &request.text]).await;
            }
            Ok(None) => {
                return Err(Exit::Refused.with(format!(
                    "{CONFLICT_MESSAGE}; your edits are saved in {file}",
                    file = file.keep()
                )));
            }
            Err(error) => error,
        };

        if exit::code_for(&error) != Some(Exit::Refused) || !confirm_retry(&error)? {
            return Err(error.context(format!("your edits are saved in {}", file.keep())));
        }
    }
}

fn note_side_effects(current: &SettingsView, new: &str) {
    note_kept_access(&current.text, new);
    super::client_addresses::note_first_balancers(&current.text, new);
    for key in file::overridden_tokens(current, new) {
        eprintln!(
            "warning: the old http.{key} stays valid, and the new one has no effect, on each node \
             whose agent.toml sets it, as this one does. On Kubernetes and AWS, that is every \
             node; see \"Rotate a token\" in the manual."
        );
    }
}

/// Tells the operator if the current `[access]` section stays in effect because `new` has none. The
/// agent is what keeps the section, and this function only prints a note.
fn note_kept_access(current: &str, new: &str) {
    if closed::keep_closed(current, new.to_owned()) != new {
        eprintln!(
            "note: the new settings have no [access] section, so the current [access] section \
             is kept; to allow clients without credentials, set access.open = true"
        );
    }
}

const CONFLICT_MESSAGE: &str = "the settings changed while you were editing, and saving would undo that change; start \
     again from the latest version";

/// Prints the error and asks whether to reopen the editor.
fn confirm_retry(error: &anyhow::Error) -> anyhow::Result<bool> {
    let answer = input::answer(&format!("{error}\nEdit again? [Y/n] "))?;
    Ok(answer.is_some_and(|line| !line.trim().starts_with(['n', 'N'])))
}

fn new_request(
    from: Option<SettingsId>,
    text: String,
    why: String,
    settles: Vec<SettingsId>,
) -> SettingsCommand {
    SettingsCommand {
        from,
        text,
        by: author(),
        why,
        settles,
    }
}

async fn submit(api: &Api, current: &str, request: SettingsCommand) -> anyhow::Result<()> {
    let began = Instant::now();
    match settings_change::submit(api, current, &request).await? {
        Some(made) => report_rollout(api, &made.version, began, [current, &request.text]).await,
        None => Err(Exit::Refused.with(CONFLICT_MESSAGE)),
    }
}

async fn report_rollout(
    api: &Api,
    version: &SettingsId,
    began: Instant,
    [old, new]: [&str; 2],
) -> anyhow::Result<()> {
    match wait_for_rollout(api, version).await? {
        Some(rollout) => {
            print_text(format!("Version {version}. {rollout}\n"))?;
            super::expire::warn_after_change(api, old, new).await;
            let ended = Ended::wait(api, began, None).await;
            if ended.count > 0 || ended.is_withdrawn {
                print_text(format!("{ended}\n"))
            } else {
                Ok(())
            }
        }
        None => Err(Exit::Refused.with(format!(
            "a concurrent change to the fleet settings came first. The fleet merges your version \
             {version} within seconds, and `mtxfleet status` then reports any conflict"
        ))),
    }
}

async fn history(api: &Api, json: bool) -> anyhow::Result<()> {
    let all = api.settings_history().await?;
    if json {
        return print_json(&all);
    }

    let mut table = Table::new(&["VERSION", "TIME", "AUTHOR", "REASON"]);
    for SettingsVersion {
        version,
        at,
        by,
        why,
        lost,
        ..
    } in all
    {
        let why = if lost {
            format!("{why} (CONFLICTS with a concurrent change)")
        } else {
            why
        };
        table.row(vec![version.to_string(), at.to_rfc3339(), by, why]);
    }

    print_text(table)
}

async fn restore(api: &Api, name: &str) -> anyhow::Result<()> {
    let old = api.settings(Some(name)).await?;
    let current = api.settings(None).await?;
    note_kept_access(&current.text, &old.text);
    let from = current.version.map(|version| version.version);
    let Some(SettingsVersion { version, lost, .. }) = old.version else {
        bail!(
            "there is no version {name} of the fleet settings; run `mtxfleet settings history` \
             to list the versions"
        )
    };

    let mut restored = old.text.parse()?;
    super::restore::keep_tokens(&mut restored, &current.text.parse()?)?;
    super::restore::keep_retention(&mut restored, &current.text.parse()?)?;
    super::restore::keep_storage(&mut restored, &current.text.parse()?);
    super::client_addresses::update_restored(api, &mut restored, &current.text.parse()?).await?;
    let changes =
        super::restore::differences(&current.text.parse()?, &restored.to_string().parse()?);
    let why = format!("restored version {version}");
    submit(
        api,
        &current.text,
        new_request(
            from,
            restored.to_string(),
            why,
            if lost { vec![version] } else { Vec::new() },
        ),
    )
    .await?;
    // A rollback can bring back a removed user.
    if !changes.is_empty() {
        eprint!("{}", super::import::changes_table(&changes, true));
    }
    Ok(())
}

async fn discard_lost(api: &Api) -> anyhow::Result<()> {
    let all = api.settings_history().await?;
    let lost: Vec<SettingsId> = all
        .into_iter()
        .filter(|version| version.lost)
        .map(|lost| lost.version)
        .collect();
    if lost.is_empty() {
        return print_text("There are no lost changes.\n");
    }

    let SettingsView { version, text, .. } = api.settings(None).await?;
    let named: Vec<&str> = lost.iter().map(SettingsId::as_str).collect();
    let why = format!("discarded {}", named.join(", "));
    submit(
        api,
        &text,
        new_request(
            version.map(|version| version.version),
            text.clone(),
            why,
            lost,
        ),
    )
    .await
}

/// A temporary file that only the current user can read. It is deleted on drop.
struct EditorFile(tempfile::TempPath);

impl EditorFile {
    fn new(text: &str) -> anyhow::Result<Self> {
        let mut file = tempfile::Builder::new()
            .prefix("mtxfleet-settings-")
            .suffix(".toml")
            .tempfile()?;
        let help = "# Fleet settings apply to all nodes. They use the same keys as agent.toml; see \
             docs/ref/config.md.\n";
        file.write_all(if text.is_empty() { help } else { text }.as_bytes())?;
        Ok(Self(file.into_temp_path()))
    }

    fn edit(&self) -> anyhow::Result<String> {
        let named = |key: &str| std::env::var(key).ok().filter(|editor| !editor.is_empty());
        let editor = named("VISUAL")
            .or_else(|| named("EDITOR"))
            .unwrap_or_else(|| "vi".to_owned());

        // Use a shell, because the editor command may have arguments, as in `code --wait`.
        let ended = Command::new("sh")
            .arg("-c")
            .arg(format!("{editor} \"$1\""))
            .arg("sh")
            .arg(&self.0)
            .status()?;
        ensure!(
            ended.success(),
            "the editor {editor} failed, so nothing was changed"
        );
        Ok(std::fs::read_to_string(&self.0)?)
    }

    fn keep(self) -> String {
        let path = self.0.display().to_string();
        self.0
            .keep()
            .map_or(path, |kept| kept.display().to_string())
    }
}
