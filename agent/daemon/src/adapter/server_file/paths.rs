//! Turns the `[paths]` of the fleet settings into this node's paths and hooks.

use std::collections::BTreeSet;

use mediamtx_config::Document;
use mtxfleet_config::Config;
use mtxfleet_control::hooks::{RUNNER_PATH, TOKEN_VARIABLE, token};
use mtxfleet_paths::source::without_reader_query;
use mtxfleet_paths::{CATCH_ALL, Fields, Paths, hooks, is_catch_all, is_pulled, keys, on_node};
use mtxfleet_wire::Role;

/// Adds the paths that are not pulled like cameras. Returns a warning if the node does not allow
/// some of their values.
pub(super) fn add(document: &mut Document, config: &Config) -> Option<String> {
    let applications = &config.applications;
    let paths = &applications.paths;

    if config.node.role == Role::Ingestion {
        let mut names: Vec<&str> = paths.paths.keys().map(String::as_str).collect();
        match paths.catch_all() {
            // MediaMTX needs a matching path to list and expire recordings, so the catch-all stays.
            None if !applications.unlisted_paths => {
                document.set_fleet_paths([(CATCH_ALL.to_owned(), without_stream())])
            }
            None if !paths.defaults.is_empty() => names.push(CATCH_ALL),
            _ => {}
        }

        document.set_fleet_paths(names.into_iter().filter_map(|name| {
            let fields = Some(paths.effective(name)).filter(|fields| !is_pulled(name, fields))?;
            let fields = on_node(fields, config.node.id.as_str())
                .and_then(|fields| allowed(fields, config))
                .map_or_else(without_stream, hide_reader_query);
            Some((
                if is_catch_all(name) { CATCH_ALL } else { name }.to_owned(),
                fields,
            ))
        }));
    }

    let refused: BTreeSet<&str> = paths
        .values()
        .filter(|(key, value)| !keys::is_allowed(key, value, &applications.allowed_values))
        .map(|(key, _)| key.as_str())
        .collect();
    (!refused.is_empty()).then(|| {
        format!(
            "some values of {} in the fleet settings have no effect here; add them to \
         applications.allowed_values in agent.toml",
            Vec::from_iter(refused).join(", ")
        )
    })
}

/// Returns the settings of a path that refuses publishers.
fn without_stream() -> Fields {
    mediamtx_config::WITHOUT_STREAM
        .into_iter()
        .map(|(key, value)| (key.to_owned(), value.into()))
        .collect()
}

/// The reader that starts an on-demand source is another node. Its query has the proof that hides a
/// connection from the control API, which a camera must not learn.
fn hide_reader_query(mut fields: Fields) -> Fields {
    if let Some(serde_json::Value::String(source)) = fields.get_mut("source") {
        *source = without_reader_query(source);
    }
    fields
}

/// Drops the values that this node does not allow. Returns `None` if one of them is the source.
fn allowed(fields: Fields, config: &Config) -> Option<Fields> {
    let had_source = fields.contains_key("source");
    let mut fields = keys::for_mediamtx(fields);
    fields.retain(|key, value| keys::is_allowed(key, value, &config.applications.allowed_values));
    (fields.contains_key("source") == had_source).then_some(fields)
}

/// Adapts the settings of a pulled camera to this node.
pub fn for_camera(fields: Fields, config: &Config) -> Fields {
    let mut fields = allowed(fields, config).unwrap_or_default();
    for (key, value) in fields
        .iter_mut()
        .filter(|(key, _)| key.starts_with("runOn"))
    {
        if let Some(command) = command_line("hook", config)
            .zip(value.as_str())
            .and_then(|(wrapper, command)| hooks::adapt(&wrapper, key, command))
        {
            *value = command.into();
        }
    }
    fields
}

pub(super) fn adapt_hooks(document: &mut Document, config: &Config, overrides: &Document) {
    let Some((wrapper, runner)) =
        command_line("hook", config).zip(command_line("client-hooks", config))
    else {
        return;
    };
    document.replace_texts(&|key, command| hooks::adapt(&wrapper, key, command));

    if has_client_hooks(config, overrides) {
        // MediaMTX starts the runner, so that hooks run as its user and not as the agent's.
        let mut path = without_stream();
        path.insert(
            "runOnInit".to_owned(),
            format!(
                "env {TOKEN_VARIABLE}={} {runner}",
                token(&config.cluster.key)
            )
            .into(),
        );
        path.insert("runOnInitRestart".to_owned(), true.into());
        document.set_fleet_paths([(RUNNER_PATH.to_owned(), path)]);
    }
}

pub fn has_client_hooks(config: &Config, overrides: &Document) -> bool {
    in_effect(config, overrides)
        .values()
        .any(|(key, value)| hooks::OF_CLIENTS.contains(&key.as_str()) && keys::is_on(value))
}

/// Returns `None` if MediaMTX runs the hooks unchanged.
fn command_line(command: &str, config: &Config) -> Option<String> {
    config
        .mediamtx
        .rendered
        .file
        .as_ref()
        .filter(|_| config.applications.fleet_hooks)?;
    let program = std::env::current_exe().ok()?.display().to_string();
    // On Linux, a connection to a wildcard address reaches this machine.
    Some(format!(
        "'{}' {command} --agent {}",
        program.trim_end_matches(" (deleted)"),
        config.http.listen
    ))
}

/// Returns the paths on this node, from the fleet settings and the overrides. The defaults also
/// hold the hooks for connections.
pub fn in_effect(config: &Config, overrides: &Document) -> Paths {
    let local = |fields: &Fields| {
        on_node(fields.clone(), config.node.id.as_str())
            .and_then(|fields| allowed(fields, config))
            .unwrap_or_default()
    };
    let fleet = &config.applications.paths;
    let own = overrides.settings();

    let mut paths = Paths {
        defaults: own.map("pathDefaults").to_json(),
        paths: fleet
            .paths
            .iter()
            .map(|(name, fields)| (name.clone(), local(fields)))
            .collect(),
        ..Paths::default()
    };
    paths.defaults.extend(local(&fleet.defaults));
    paths.defaults.extend(
        own.entries()
            .filter(|(key, _)| key.starts_with("runOn"))
            .map(|(key, value)| (key.to_owned(), value.to_json())),
    );
    for (name, _) in own.map("paths").entries() {
        paths
            .paths
            .entry(name.to_owned())
            .or_default()
            .extend(own.map("paths").map(name).to_json());
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_demand_source_does_not_get_the_query_of_a_node() {
        let text = format!(
            "node.role = 'ingestion'\nnode.advertise = '192.0.2.1'\ncluster.name = 'a'\n\
             cluster.key = '{}'",
            "0f".repeat(32)
        );
        let mut config = Config::parse(&text, "agent.toml").unwrap();
        let fields = Fields::from_iter([
            ("source".to_owned(), "rtsp://192.0.2.9/a?$MTX_QUERY".into()),
            ("sourceOnDemand".to_owned(), true.into()),
        ]);
        let settings = std::sync::Arc::make_mut(&mut config.applications.paths);
        settings.paths.insert("gate".to_owned(), fields);

        let mut document = Document::parse("paths: {}").unwrap();
        assert_eq!(add(&mut document, &config), None);
        let file = document.to_string();
        assert!(file.contains("rtsp://192.0.2.9/a\""), "{file}");
    }
}
