//! `mtxfleet require-auth` makes an open fleet require authentication. It first lists the clients
//! that would be unable to reconnect.

use std::io::IsTerminal as _;

use mediamtx_config::Network;
use mtxfleet_wire::{SettingsView, UNAUTHENTICATED_PATH, UnauthenticatedClientView};
use reqwest::Method;
use toml_edit::{DocumentMut, value};

use super::api::{AgentAccess, Api};
use super::exit::Exit;
use super::input;
use super::output::print_text;
use super::settings_change::{change, document};
use super::table::Table;
use super::user::is_open;

/// First lists the connected clients that have no valid credentials. They cannot reconnect, and
/// can be disconnected if they depend on an anonymous entry that this command removes.
#[derive(Debug, clap::Args)]
pub struct RequireAuth {
    /// Do not ask for confirmation, even if unauthenticated clients are connected.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    access: AgentAccess,
}

impl RequireAuth {
    pub async fn run(self) -> anyhow::Result<()> {
        let api = Api::new(&self.access)?;
        let current = api.settings(None).await?;
        let mut settings = document(&current)?;
        let was_open = is_open(&current, &settings)? || remove_open_entries(&mut settings);
        let mut report = unauthenticated_clients(&api).await?;
        let auth_server = settings.get("access").and_then(|access| access.get("http"));
        if auth_server.is_some() && !report.is_empty() {
            report += "Your authentication server may still admit clients without credentials.\n";
        }
        let shown = if report.is_empty() {
            "All connected clients are authenticated, or in a network that needs no credentials.\n"
        } else {
            &report
        };
        if !was_open {
            refuse_open_api(&api).await?;
            return print_text(format!(
                "The fleet already requires authentication.\n{shown}"
            ));
        }

        print_text(shown)?;
        if !self.yes && !report.is_empty() && !confirmed()? {
            return Err(Exit::Refused.with(
                "nothing was changed; create credentials with `mtxfleet user add`, or pass \
                 --yes to require authentication anyway",
            ));
        }

        let close = |current: &SettingsView, document: &mut DocumentMut| {
            is_open(current, document)?;
            if !document.contains_key("access") {
                document["access"] = toml_edit::table();
            }
            document["access"]["open"] = value(false);
            remove_open_entries(document);
            Ok(())
        };
        let ((), rollout) = change(&api, "authentication required", close).await?;
        let until = if report.is_empty() {
            ""
        } else {
            " `mtxfleet status` lists the unauthenticated clients until they have all disconnected."
        };

        print_text(format!(
            "New connections now require authentication. {rollout}{until}\n"
        ))?;
        refuse_open_api(&api).await
    }
}

/// Fails if the control API admits anonymous clients, which the fleet settings cannot change.
async fn refuse_open_api(api: &Api) -> anyhow::Result<()> {
    // Older agents have neither the route nor the control API.
    if !api.has_route("/v1/health").await? {
        return Ok(());
    }
    let mut health = api.health().await?;
    health.problems.retain(|it| it.problem == "api_open");
    health.summary = "the control API still admits anonymous clients".to_owned();
    anyhow::ensure!(health.problems.is_empty(), super::health::render(&health));
    Ok(())
}

/// Removes the entries that admit any client from any address, such as those from a migration.
/// Returns whether there were any.
fn remove_open_entries(settings: &mut DocumentMut) -> bool {
    let users = settings.get_mut("access").and_then(|access| {
        access
            .as_table_mut()?
            .get_mut("user")?
            .as_array_of_tables_mut()
    });
    users.is_some_and(|users| {
        let before = users.len();
        users.retain(|user| {
            let networks = user.get("networks").and_then(|list| list.as_array());
            let networks = networks
                .into_iter()
                .flatten()
                .filter_map(|it| it.as_str()?.parse().ok());
            user.contains_key("name") || !Network::admit_anyone(&Vec::from_iter(networks))
        });
        users.len() < before
    })
}

/// Returns a table of the unauthenticated clients of all nodes and balancers, followed by what
/// could not be queried. The text is empty if there are neither.
async fn unauthenticated_clients(api: &Api) -> anyhow::Result<String> {
    let mut failures = String::new();
    let clients = match api.with_token(Method::GET, UNAUTHENTICATED_PATH).await {
        Ok(clients) => clients,
        Err(error) => {
            failures = format!("cannot list the clients of the balancers: {error:#}\n");
            clients_of_nodes(api, &mut failures).await?
        }
    };
    if clients.is_empty() {
        return Ok(failures);
    }

    let mut table = Table::new(&["STREAM", "ACTION", "ADDRESS", "PROTOCOL", "NODE", "USER"]);
    for (place, client) in clients {
        let action = if client.publishes {
            "publishes"
        } else {
            "watches"
        };
        let user = if client.user.is_empty() {
            "none".to_owned()
        } else {
            client.user
        };
        table.row(vec![
            client.stream,
            action.to_owned(),
            client.address,
            client.protocol,
            place,
            user,
        ]);
    }
    Ok(format!(
        "These clients are connected now, but may be disconnected and cannot reconnect once \
         authentication is required:\n\n{table}\n{failures}"
    ))
}

/// Asks each node separately, for a fleet in which an agent is old or does not respond.
async fn clients_of_nodes(
    api: &Api,
    failures: &mut String,
) -> anyhow::Result<Vec<(String, UnauthenticatedClientView)>> {
    // Use the former name of the route, which agents of every release have.
    let ask = async |agent: Api| {
        agent
            .with_token::<Vec<_>>(Method::GET, "/v1/strangers")
            .await
    };
    let mut all = Vec::new();
    for (node, answer) in api.call_all(ask).await? {
        match answer {
            Ok(clients) => all.extend(clients.into_iter().map(|it| (node.to_string(), it))),
            Err(error) => *failures += &format!("cannot list the clients of {node}: {error:#}\n"),
        }
    }
    Ok(all)
}

fn confirmed() -> anyhow::Result<bool> {
    let is_yes = |line: String| line.trim().eq_ignore_ascii_case("y");
    Ok(std::io::stdin().is_terminal()
        && input::answer("Require authentication? [y/N] ")?.is_some_and(is_yes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::settings_change::tests::{agent, serve};

    #[tokio::test]
    async fn open_control_api_is_an_error() {
        let health = serde_json::json!({
            "schema": 1, "cluster": "c", "seen_by": "i1", "at": 1, "well": false, "summary": "",
            "problems": [{
                "problem": "api_open", "severity": "warning", "concerns": [], "means": "",
                "helps": "limit anonymous_api", "since": 1,
            }],
        });
        let route = axum::routing::get(async move || axum::Json(health));
        let access = serve(axum::Router::new().route("/v1/health", route)).await;
        let error = refuse_open_api(&Api::new(&access).unwrap()).await;
        assert!(error.unwrap_err().to_string().contains("anonymous_api"));
    }

    #[tokio::test]
    async fn anonymous_entry_is_kept_only_if_its_networks_limit_it() {
        let kept = "[access]\nopen = false\n[[access.user]]\nnetworks = ['::1']\nwatch = ['*']\n";
        for networks in ["", "networks = ['0.0.0.0/0']\n", "networks = ['::/0']\n"] {
            let (access, text) = agent(&format!(
                "{kept}[[access.user]]\n{networks}publish = ['*']\n"
            ))
            .await;
            RequireAuth { yes: true, access }.run().await.unwrap();
            assert_eq!(*text.lock().unwrap(), kept);
        }
    }

    #[tokio::test]
    async fn unresponsive_node_does_not_block_close() {
        let (access, text) = agent("").await;
        let output = unauthenticated_clients(&Api::new(&access).expect("made"))
            .await
            .expect("the fleet is listed");
        assert!(
            output.contains("\ncannot list the clients of d1: "),
            "{output}"
        );

        RequireAuth { yes: true, access }
            .run()
            .await
            .expect("closed");
        assert_eq!(
            *text.lock().expect("not poisoned"),
            "[access]\nopen = false\n"
        );
    }
}
