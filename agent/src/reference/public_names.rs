//! Pins every name that users, stored data or other releases depend on, so that a rename in the
//! code cannot change one.
//!
//! `tests/data/released/public-names.txt` lists the names of all releases so far. Before a release,
//! run this test with `MTXFLEET_PIN_NAMES=1` to add the new ones.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use mtxfleet_config::Inventory;
use mtxfleet_config_reader::renamed::{self, RenamedKey};
use mtxfleet_node::problems::kinds;

use super::serialized_names;

/// Directories whose serde types are sent to other processes or stored.
const SOURCE_DIRECTORIES: [&str; 2] = ["agent", "leader"];

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn add_command(command: &clap::Command, path: &str, names: &mut BTreeSet<String>) {
    for argument in command.get_arguments() {
        let longs = argument
            .get_long()
            .into_iter()
            .chain(argument.get_all_aliases().unwrap_or_default());
        names.extend(longs.map(|long| format!("flag {path} --{long}")));
        names.extend(
            argument
                .get_short()
                .map(|short| format!("flag {path} -{short}")),
        );
        names.extend(
            argument
                .get_env()
                .map(|variable| format!("variable {path} {}", variable.display())),
        );
    }

    for subcommand in command.get_subcommands() {
        for name in subcommand.get_all_aliases().chain([subcommand.get_name()]) {
            let path = format!("{path} {name}");
            add_command(subcommand, &path, names);
            names.insert(format!("command {path}"));
        }
    }
}

/// Commands, flags, configuration keys, routes, metrics and problem IDs, one line each.
fn interface_names() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    add_command(
        &<crate::command_line::Command as clap::CommandFactory>::command(),
        "mtxfleet",
        &mut names,
    );
    names.extend(
        mtxfleet_config::reference()
            .keys()
            .chain(Inventory::reference().keys())
            .map(|key| format!("key {key}")),
    );

    for RenamedKey {
        section,
        name,
        former,
    } in renamed::KEYS
    {
        if names.contains(&format!("key {section}.{name}")) {
            names.insert(format!("key {section}.{former}"));
        }
    }

    for (path, methods) in mtxfleet_api::document()["paths"]
        .as_object()
        .expect("the OpenAPI document lists paths")
    {
        let methods = methods
            .as_object()
            .expect("a path lists its methods")
            .keys();
        names.extend(methods.map(|method| format!("route {method} {path}")));
    }

    let page = super::metrics();
    let metrics = page
        .lines()
        .filter_map(|row| row.strip_prefix("| `")?.split_once('`'));
    names.extend(metrics.map(|(name, _)| format!("metric {name}")));
    names.extend(kinds::ALL.iter().map(|kind| format!("problem {}", kind.id)));
    names
}

#[test]
fn released_names_still_exist() {
    let types: Vec<BTreeSet<String>> = SOURCE_DIRECTORIES
        .iter()
        .flat_map(|name| serialized_names::in_directory(&repository().join(name)))
        .collect();
    let interface = interface_names();
    let file = repository().join("tests/data/released/public-names.txt");
    let text = std::fs::read_to_string(&file).expect("the list of released names is readable");

    // Match a type by its serialized names, because its Rust name may change. A type may gain
    // serialized names, but must not lose any.
    let exists = |line: &&str| match line.strip_prefix("serialized ") {
        Some(names) => types
            .iter()
            .any(|current| names.split(' ').all(|name| current.contains(name))),
        None => interface.contains(*line),
    };
    let missing: Vec<&str> = text.lines().filter(|line| !exists(line)).collect();
    assert!(
        missing.is_empty(),
        "these released names no longer exist:\n{}",
        missing.join("\n")
    );

    if std::env::var_os("MTXFLEET_PIN_NAMES").is_some() {
        let serialized = types
            .into_iter()
            .map(|names| format!("serialized {}", Vec::from_iter(names).join(" ")));
        let lines: BTreeSet<String> = interface.into_iter().chain(serialized).collect();
        std::fs::write(&file, Vec::from_iter(lines).join("\n") + "\n")
            .expect("the list is writable");
    }
}
