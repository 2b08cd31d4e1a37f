//! Helpers for commands that change the fleet settings. A change reads the current version, edits
//! it, submits it, and waits until every node has applied it.

use std::time::Duration;

use anyhow::{Context as _, bail};
use mtxfleet_config::saved::missing::tokens;
use mtxfleet_fleet_settings::ignored_by_older_agents;
use mtxfleet_node::problems::kinds::MACHINE_MISSING;
use mtxfleet_wire::{
    FleetView, Liveness, MemberView, SettingsCommand, SettingsId, SettingsVersion, SettingsView,
};
use tokio::time::Instant;
use toml_edit::DocumentMut;

use super::api::{Api, live_members};

/// The maximum number of attempts to make a change that keeps conflicting with concurrent changes.
const MAX_ATTEMPTS: usize = 8;
/// How long to wait for all nodes to apply a change. A change reaches 30 nodes within 5 s.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Applies `edit` to the fleet settings, and retries if a concurrent change comes first. Returns
/// the result of `edit` and a sentence that says which nodes have applied the change.
///
/// # Errors
/// Fails if `edit` fails, or if the edited settings are invalid.
pub async fn change<T>(
    api: &Api,
    why: &str,
    edit: impl Fn(&SettingsView, &mut DocumentMut) -> anyhow::Result<T>,
) -> anyhow::Result<(T, String)> {
    let mut settles = Vec::new();
    for _ in 0..MAX_ATTEMPTS {
        let current = api.settings(None).await?;
        let mut document = document(&current)?;
        let result = edit(&current, &mut document)?;
        let from = current.version.map(|version| version.version);
        let request = SettingsCommand {
            from,
            text: document.to_string(),
            by: author(),
            why: why.to_owned(),
            settles: settles.clone(),
        };
        let Some(made) = submit(api, &current.text, &request).await? else {
            continue;
        };

        match wait_for_rollout(api, &made.version).await? {
            Some(rollout) => {
                super::expire::warn_after_change(api, &current.text, &request.text).await;
                return Ok((result, rollout));
            }
            // A simultaneous change on another node overrode this version. Try again, and mark this
            // version as resolved in the next attempt.
            None => settles.push(made.version),
        }
    }

    bail!("another command keeps changing the fleet settings at the same time; try again")
}

/// Reports the removal of a user or a camera, which `exists` looks for. A declared entry remains in
/// effect, because the removal deletes only the copy that it was hiding.
pub async fn describe_removal(
    api: &Api,
    entry: &str,
    exists: impl Fn(&mut DocumentMut) -> anyhow::Result<bool>,
) -> String {
    let remains = async { exists(&mut document(&api.settings(None).await?)?) };
    match remains.await {
        Ok(false) => format!("Removed {entry}."),
        Ok(true) => format!(
            "Removed only a hidden copy of {entry}, which still exists. To remove it, delete it \
             from settings.file or the Helm values."
        ),
        Err(error) => format!(
            "Removed {entry}, but cannot check whether settings.file still declares it: {error:#}."
        ),
    }
}

/// Submits a version that replaces the text `current`, and warns if a node will ignore part of the
/// change. Returns `None` if the request is not based on the current version.
pub async fn submit(
    api: &Api,
    current: &str,
    request: &SettingsCommand,
) -> anyhow::Result<Option<SettingsVersion>> {
    super::client_addresses::check_change(api, current, &request.text).await?;
    // Check for nodes of older releases before submitting, because the change may revoke the token
    // that this command uses.
    let warning = older_nodes_warning(api, current, &request.text).await;
    let made = api.update_settings(request).await?;
    if made.is_some() {
        let networks = super::host_bits::warnings(current, &request.text);
        for warning in warning.into_iter().chain(networks) {
            eprintln!("warning: {warning}");
        }
    }
    if made.is_some() && revokes_worker_token(current, &request.text) {
        eprintln!(
            "warning: the previous worker token is no longer valid. Until the balancers and workers \
             have the new one, a drain or a reboot can lose frames. Run `mtxfleet up` now on each \
             machine that it has set up."
        );
    }
    Ok(made)
}

/// Whether a change revokes the first worker token, which is the one that programs send.
fn revokes_worker_token(old: &str, new: &str) -> bool {
    let (Ok(old), Ok(new)) = (old.parse(), new.parse()) else {
        return false;
    };
    tokens(&old, "worker_token")
        .first()
        .is_some_and(|in_use| !tokens(&new, "worker_token").contains(in_use))
}

async fn older_nodes_warning(api: &Api, old: &str, new: &str) -> Option<String> {
    if ignored_by_older_agents(new).is_subset(&ignored_by_older_agents(old)) {
        return None;
    }

    // Detect older agents by their lack of `/v1/revocations`. That route was added in the same
    // release as the settings that they would ignore.
    let answers = api
        .call_all(async |agent| agent.has_route("/v1/revocations").await)
        .await
        .ok()?;
    let older: Vec<&str> = answers
        .iter()
        .filter(|(_, answer)| matches!(answer, Ok(false)))
        .map(|(node, _)| node.as_str())
        .collect();
    (!older.is_empty()).then(|| {
        format!(
            "upgrade mtxfleet on {nodes}. The older release there ignores the retention in \
             [recording], and ignores user permissions that are regular expressions.",
            nodes = older.join(", ")
        )
    })
}

/// Waits for all nodes to apply `version`, and describes the outcome. Returns `None` if the version
/// lost to a concurrent change.
pub async fn wait_for_rollout(api: &Api, version: &SettingsId) -> anyhow::Result<Option<String>> {
    let until = Instant::now() + ROLLOUT_TIMEOUT;
    loop {
        let fleet = api.fleet().await?;
        // Ignore errors, because the change may have revoked the token that this command uses.
        let history = api.settings_history().await.unwrap_or_default();

        // A version that descends from this one also contains the change.
        let mut descendants = vec![version];
        for later in history.iter().rev() {
            if later
                .from
                .as_ref()
                .is_some_and(|from| descendants.contains(&from))
            {
                descendants.push(&later.version);
            }
        }

        if history
            .first()
            .is_some_and(|newest| !descendants.contains(&&newest.version))
        {
            return Ok(None);
        }

        let pending: Vec<String> = live_members(&fleet)
            .filter_map(|member| pending_reason(member, &descendants))
            .collect();
        if pending.is_empty() || Instant::now() >= until {
            return Ok(Some(describe_rollout(
                &fleet,
                pending,
                missing_machines(api, &fleet).await,
            )));
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the machines that gossip no longer lists. They may still serve clients by the old settings.
async fn missing_machines(api: &Api, fleet: &FleetView) -> Vec<String> {
    let problems = api
        .health()
        .await
        .map(|health| health.problems)
        .unwrap_or_default();
    problems
        .into_iter()
        .filter(|it| it.problem == MACHINE_MISSING.id)
        .flat_map(|it| it.concerns)
        .map(|subject| subject.name)
        .filter(|name| fleet.members.iter().all(|it| it.node.as_str() != name))
        .collect()
}

/// `pending` lists the responding nodes that have not applied the change.
fn describe_rollout(fleet: &FleetView, mut pending: Vec<String>, missing: Vec<String>) -> String {
    let mut sentences = Vec::new();
    if pending.is_empty() {
        sentences.push(format!(
            "In effect on {}.",
            mtxfleet_wire::counted(live_members(fleet).count(), "node")
        ));
    }

    let silent = fleet
        .members
        .iter()
        .filter(|member| member.liveness != Liveness::Alive);
    pending.extend(silent.map(|member| format!("{} (its agent is not responding)", member.node)));
    pending.extend(
        missing
            .iter()
            .map(|name| format!("{name} (the machine is missing)")),
    );
    if !pending.is_empty() {
        sentences.push(format!("Not yet in effect on {}.", pending.join(", ")));
    }

    let unsaved: Vec<&str> = live_members(fleet)
        .filter(|member| member.settings.as_ref().is_some_and(|it| it.unsaved))
        .map(|member| member.node.as_str())
        .collect();
    if !unsaved.is_empty() {
        sentences.push(format!(
            "WARNING: a restart can undo the change, because it could not be saved on {}. Check \
             the free disk space there.",
            unsaved.join(", ")
        ));
    }

    sentences.join(" ")
}

/// Returns the node's name and the reason, if none of `versions` is in effect on the node.
fn pending_reason(member: &MemberView, versions: &[&SettingsId]) -> Option<String> {
    let why = match &member.settings {
        None => "that node runs an older release of mtxfleet",
        Some(settings)
            if settings
                .version
                .as_ref()
                .is_none_or(|has| !versions.contains(&has)) =>
        {
            "that node has not received the change"
        }
        Some(settings) if settings.refused => {
            "the new fleet settings conflict with that node's agent.toml; see `mtxfleet status`"
        }
        Some(settings) if settings.unwritten => {
            "that node's mediamtx.yml is not updated yet; see `mtxfleet status`"
        }
        Some(_) => return None,
    };

    Some(format!("{} ({why})", member.node))
}

/// Returns `user@host`, which the settings history records as the author.
pub fn author() -> String {
    let name = |key: &str| std::env::var(key).ok().filter(|name| !name.is_empty());
    let user = name("SUDO_USER")
        .or_else(|| name("USER"))
        .unwrap_or_else(|| "unknown".to_owned());
    format!(
        "{user}@{}",
        sysinfo::System::host_name().unwrap_or_default()
    )
}

/// Parses the settings text into an editable document.
pub fn document(settings: &SettingsView) -> anyhow::Result<DocumentMut> {
    settings
        .text
        .parse()
        .context("the fleet settings are not valid TOML")
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::{Arc, Mutex};

    use axum::http::StatusCode;
    use axum::routing::get;
    use axum::{Json, Router};
    use mtxfleet_api::example;
    use mtxfleet_wire::{SettingsReport, UnixMillis};

    use super::*;
    use crate::command::api::AgentAccess;

    /// Starts a mock agent for a one-node fleet whose MediaMTX is down. Returns its address and its
    /// current settings text.
    pub async fn agent(text: &str) -> (AgentAccess, Arc<Mutex<String>>) {
        agent_reporting(text, false).await
    }

    /// Starts a mock agent for a one-node fleet, like [`agent`]. If `waits` is true, the node
    /// reports that it is waiting for the fleet settings.
    pub async fn agent_reporting(text: &str, waits: bool) -> (AgentAccess, Arc<Mutex<String>>) {
        let text = Arc::new(Mutex::new(text.to_owned()));
        let read = Arc::clone(&text);
        let written = Arc::clone(&text);
        let version = SettingsId::new("2-a").expect("valid");
        let mut fleet = example::full_snapshot().fleet;
        fleet.members[0].settings = Some(SettingsReport {
            version: Some(version.clone()),
            waits,
            ..Default::default()
        });

        let show = async move || {
            Json(SettingsView {
                version: None,
                text: read.lock().expect("not poisoned").clone(),
                own: Vec::new(),
            })
        };
        let change = async move |Json(SettingsCommand {
                                     text,
                                     by,
                                     why,
                                     from,
                                     ..
                                 })| {
            *written.lock().expect("not poisoned") = text;
            Json(SettingsVersion {
                version,
                from,
                at: UnixMillis(1),
                by,
                why,
                lost: false,
            })
        };

        let routes = Router::new()
            .route("/v1/fleet", get(async move || Json(fleet)))
            .route("/v1/settings", get(show).post(change))
            .route(
                "/v1/strangers",
                get(async || StatusCode::SERVICE_UNAVAILABLE),
            );
        (serve(routes).await, text)
    }

    pub async fn serve(routes: Router) -> AgentAccess {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let agent = Some(listener.local_addr().expect("bound").to_string());
        tokio::spawn(async move { axum::serve(listener, routes).await });
        AgentAccess {
            agent,
            token_file: None,
        }
    }

    /// Waits for the rollout of version `2-a` on a mock agent. `versions` is the agent's history as
    /// (version, parent) pairs, newest first.
    async fn rollout_status(
        versions: &[(&str, &str)],
        history_status: StatusCode,
    ) -> Option<String> {
        let id = |name: &str| SettingsId::new(name).expect("valid");
        let version = |(version, from): &(&str, &str)| SettingsVersion {
            version: id(version),
            from: Some(id(from)),
            at: UnixMillis(1),
            by: String::new(),
            why: String::new(),
            lost: false,
        };
        let history: Vec<_> = versions.iter().map(version).collect();
        let mut fleet = example::full_snapshot().fleet;
        fleet.members[0].settings = Some(SettingsReport {
            version: Some(id(versions[0].0)),
            ..Default::default()
        });

        let routes = Router::new()
            .route("/v1/fleet", get(async move || Json(fleet)))
            .route(
                "/v1/settings/history",
                get(async move || (history_status, Json(history))),
            );
        wait_for_rollout(&Api::new(&serve(routes).await).expect("made"), &id("2-a"))
            .await
            .expect("the agent responds")
    }

    #[tokio::test]
    async fn machine_that_gossip_has_dropped_is_named() {
        let health = serde_json::json!({
            "schema": 1, "cluster": "c", "seen_by": "i1", "at": 1, "well": false, "summary": "",
            "problems": [{
                "problem": "machine_missing", "severity": "warning", "means": "", "helps": "",
                "concerns": [MACHINE_MISSING.found("m3", "").subject], "since": 1,
            }],
        });
        let routes = Router::new().route("/v1/health", get(async move || Json(health)));
        let api = Api::new(&serve(routes).await).expect("made");
        let fleet = example::full_snapshot().fleet;
        let text = describe_rollout(&fleet, Vec::new(), missing_machines(&api, &fleet).await);
        assert!(text.contains("m3 (the machine is missing)"), "{text}");
    }

    #[tokio::test]
    async fn older_node_is_named_when_a_change_adds_something_that_it_ignores() {
        // The mock lacks the routes of this release.
        let api = Api::new(&agent("").await.0).expect("made");
        let plain = "[[access.user]]\nwatch = ['a*']\n";
        let regex = "[[access.user]]\nwatch = ['~a+']\n";
        let week = "recording.retention = '7d'\n";
        for (old, new, warns) in [
            (plain, regex, true),
            ("", week, true),
            ("", plain, false),
            (regex, regex, false),
        ] {
            assert_eq!(
                older_nodes_warning(&api, old, new).await.is_some(),
                warns,
                "{new}"
            );
        }
    }

    #[test]
    fn only_a_rotation_in_one_step_revokes_the_worker_token_in_use() {
        let [old, both, new] =
            ["'old'", "['new', 'old']", "'new'"].map(|it| format!("http.worker_token = {it}"));
        assert!(revokes_worker_token(&old, &new));
        assert!(!revokes_worker_token(&old, &both));
        assert!(!revokes_worker_token(&both, &new));
        assert!(!revokes_worker_token("", &new));
    }

    #[test]
    fn node_that_cannot_save_the_change_is_named() {
        let mut fleet = example::full_snapshot().fleet;
        fleet.members[0].settings.get_or_insert_default().unsaved = true;
        let text = describe_rollout(&fleet, Vec::new(), Vec::new());
        let expected = format!("could not be saved on {}.", fleet.members[0].node);
        assert!(text.contains(&expected), "{text}");
    }

    #[tokio::test]
    async fn change_that_revokes_its_own_token_succeeds() {
        let status = rollout_status(&[("2-a", "1-a")], StatusCode::UNAUTHORIZED).await;
        assert_eq!(status.as_deref(), Some("In effect on 1 node."));
    }

    #[tokio::test]
    async fn change_is_in_effect_if_a_descendant_is() {
        let status = rollout_status(
            &[("4-b", "3-b"), ("3-b", "2-a"), ("2-a", "1-a")],
            StatusCode::OK,
        )
        .await;
        assert_eq!(status.as_deref(), Some("In effect on 1 node."));
    }

    #[tokio::test]
    async fn change_is_lost_if_its_whole_branch_lost() {
        let versions = [
            ("3-b", "2-b"),
            ("3-a", "2-a"),
            ("2-b", "1-a"),
            ("2-a", "1-a"),
        ];
        assert_eq!(rollout_status(&versions, StatusCode::OK).await, None);
    }
}
