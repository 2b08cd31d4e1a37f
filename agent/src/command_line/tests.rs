//! Checks that every command in the manual, the problem remedies and the systemd units parses, and
//! that exit codes match the manual.

use std::collections::BTreeSet;
use std::path::Path;

use axum::http::{Method, StatusCode, Uri};
use axum::{Json, Router};
use clap::error::ErrorKind;
use mtxfleet_node::problems::kinds;
use serde_json::{Value, json};

use super::*;

#[path = "../../../tests/src/manual.rs"]
mod manual;

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

#[test]
fn manual_commands_are_found_in_blocks_and_inline() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::create_dir(dir.path().join("docs")).expect("made");
    let page = "```sh\nmtxfleet a   # why\n```\nIt is `mtxfleet b`:\n\n    mtxfleet c\n";
    std::fs::write(dir.path().join("README.md"), page).expect("written");

    let texts =
        |found: Vec<manual::Line>| found.into_iter().map(|line| line.text).collect::<Vec<_>>();
    assert_eq!(
        texts(manual::commands(dir.path())),
        ["mtxfleet a", "mtxfleet c"]
    );
    assert_eq!(texts(manual::mentioned(dir.path())), ["mtxfleet b"]);
}

/// Splits a line into commands and arguments, as a shell would. Command substitutions (`$(...)`)
/// are dropped.
fn split_shell(line: &str) -> Vec<Vec<String>> {
    let mut all = vec![vec![String::new()]];
    let mut quote = None;
    let mut inner = 0;
    for character in line.chars() {
        let command = all.last_mut().expect("one at least");
        let mode = command.last_mut().expect("one at least");
        match character {
            '(' if inner > 0 || mode.ends_with('$') => inner += 1,
            ')' if inner > 0 => inner -= 1,
            _ if inner > 0 => {}
            _ if quote == Some(character) => quote = None,
            '\'' | '"' if quote.is_none() => quote = Some(character),
            '|' | '&' | ';' | '>' | '\n' if quote.is_none() => all.push(vec![String::new()]),
            _ if quote.is_none() && character.is_whitespace() => command.push(String::new()),
            _ => mode.push(character),
        }
    }

    all.iter_mut()
        .for_each(|command| command.retain(|mode| !mode.is_empty() && mode != "$"));
    all
}

/// Returns the parse errors of the `mtxfleet` commands in a line. If `mentioned` is set, the
/// command appears in prose and may omit required arguments.
fn refused(line: &str, mentioned: bool) -> Vec<String> {
    let may_lack = mentioned || line.contains("$(");
    let mut refused = Vec::new();
    for command in split_shell(line) {
        // The manual's loops use this variable for a node's name.
        let args: Vec<&str> = command
            .iter()
            .map(|word| if word == "$node" { "m1" } else { word.as_str() })
            .collect();
        let args = match &args[..] {
            ["ssh", _, rest @ ..] | ["sudo", rest @ ..] => rest,
            all => all,
        };
        if args
            .first()
            .is_none_or(|program| program.rsplit('/').next() != Some("mtxfleet"))
        {
            continue;
        }
        let Err(error) = Command::try_parse_from(args) else {
            continue;
        };

        let lacks = [
            ErrorKind::MissingRequiredArgument,
            ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand,
        ];
        let lacks_value = error.kind() == ErrorKind::InvalidValue
            && args.last().is_some_and(|arg| arg.starts_with("--"));
        if error.kind() != ErrorKind::DisplayHelp
            && !(may_lack && (lacks_value || lacks.contains(&error.kind())))
        {
            refused.push(format!("{line}: {error}"));
        }
    }

    refused
}

#[test]
fn every_command_in_the_manual_parses() {
    let commands = manual::commands(root());
    let count = commands
        .iter()
        .filter(|line| line.text.contains("mtxfleet "))
        .count();
    assert!(count > 50, "{count} are found");

    let of_blocks = commands.iter().flat_map(|line| refused(&line.text, false));
    let mentioned = manual::mentioned(root())
        .into_iter()
        .flat_map(|line| refused(&line.text, true));
    let wrong: Vec<String> = of_blocks.chain(mentioned).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(
        refused("ssh a mtxfleet invite | mtxfleet drian --wait", false).len(),
        1
    );
}

#[test]
fn every_remedy_has_a_valid_command_that_the_status_page_can_copy() {
    let (_, known) = include_str!("../../server/api/src/page/page.js")
        .split_once("?((?:")
        .expect("it knows commands");
    let programs: Vec<&str> = known
        .split(')')
        .next()
        .unwrap_or_default()
        .split('|')
        .collect();
    for kind in kinds::ALL {
        // A role name is valid for every kind of argument.
        let helps = kind.remedy.replace("NAME", "ingestion");
        let command = helps
            .split_once(": ")
            .map_or(&*helps, |(_, command)| command);
        let command = [", to ", ", with ", ", if ", ", after "]
            .iter()
            .fold(command, |text, end| text.split(end).next().unwrap_or(text));
        assert!(
            command
                .split(' ')
                .next()
                .is_some_and(|program| programs.contains(&program)),
            "{}: {command}",
            kind.id
        );

        assert_eq!(refused(command, false), [] as [&str; 0], "{}", kind.id);
    }
}

#[test]
fn unit_commands_parse_and_reload_checks_the_configuration() {
    let units = std::fs::read_dir(root().join("packaging/systemd"))
        .expect("there")
        .map(|unit| unit.expect("readable"));
    let text: String = units
        .map(|unit| std::fs::read_to_string(unit.path()).expect("text"))
        .collect();
    let commands = text
        .lines()
        .filter_map(|line| line.strip_prefix("Exec")?.split_once('='));
    let wrong: Vec<String> = commands
        .flat_map(|(_, command)| {
            refused(
                &command
                    .replace("$OPTIONS", "")
                    .replace(" %i", " mediamtx")
                    .replace("${DRAIN_WITHIN}", "2m"),
                true,
            )
        })
        .collect();

    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(
        text.contains("ExecReload=/usr/bin/mtxfleet check-config "),
        "without this check, `systemctl reload` would succeed on an invalid file"
    );
}

/// Starts mock agents at `URL/MODE`, where `MODE` selects the behaviour.
///
/// If it is a severity, the agent reports that health and refuses all requests. With `busy` it
/// returns 503, and with `admitting` it has a drain that Redis has not admitted yet.
async fn agents() -> String {
    let answer = async |method: Method,
                        uri: Uri|
           -> (StatusCode, [(&'static str, &'static str); 1], Json<Value>) {
        let (mode, address) = uri.path()[1..].split_once('/').expect("both");
        let node = json!({ "node": "d1", "liveness": "alive", "facts": null, "load": null });
        let problem = json!({ "problem": "x", "severity": mode, "concerns": [], "means": "", "helps": "", "since": 1 });
        let is_healthy = mode == "well";
        let problems = if is_healthy {
            json!([])
        } else {
            json!([problem])
        };
        let fleet = json!({ "cluster": "a", "seen_by": "d1", "at": 1, "members": [node] });
        let health = json!({
            "schema": 1, "cluster": "a", "seen_by": "d1", "at": 1, "well": is_healthy, "summary": "", "problems": problems
        });
        let (status, body) = match (mode, address) {
            ("busy", _) => (
                StatusCode::SERVICE_UNAVAILABLE,
                json!({ "error": "try again" }),
            ),
            (_, "v1/fleet") => (StatusCode::OK, fleet),
            (_, "v1/health") => (StatusCode::OK, health),
            ("admitting", _) if method == Method::GET => {
                (StatusCode::NOT_FOUND, json!({ "error": "no drain" }))
            }
            ("admitting", _) => (
                StatusCode::CONFLICT,
                json!({ "refused": "already_draining", "drain": "d1.7", "error": "" }),
            ),
            _ => (
                StatusCode::CONFLICT,
                json!({ "refused": "already_offline", "error": "not now" }),
            ),
        };

        (status, [("retry-after", "1")], Json(body))
    };

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    tokio::spawn(async move {
        axum::serve(listener, Router::new().route("/well/v1/recordings/gate", axum::routing::get(async || r#"{"stream":"gate","spans":[],"unanswered":[{"node":"i1","why":"down"}]}"#)).fallback(answer)).await
    });
    url
}

#[tokio::test]
async fn exit_codes_match_the_manual() {
    let url = agents().await;
    let mut codes = BTreeSet::new();
    for (line, code) in [
        (format!("status --check --agent {url}/well"), 0),
        (format!("status --check --agent {url}/warning"), 4),
        (format!("status --check --agent {url}/critical"), 5),
        (format!("drain --agent {url}/well"), 3),
        (format!("undrain --agent {url}/well"), 3),
        (format!("reload --agent {url}/well"), 3),
        (format!("renew distribution --agent {url}/well"), 3),
        (format!("forget cam7 --agent {url}/well"), 3),
        (format!("recordings gate --agent {url}/well"), 6),
        (format!("streams --agent {url}/busy"), 75),
        (format!("drain --wait --agent {url}/admitting"), 75),
        // This port is closed.
        ("status --agent http://127.0.0.1:1".to_owned(), 1),
        ("drian".to_owned(), 2),
    ] {
        let found = match Command::try_parse_from(["mtxfleet"].into_iter().chain(line.split(' '))) {
            Ok(command) => exit_code(run(command).await),
            Err(error) => error.exit_code() as u8,
        };
        assert_eq!(found, code, "{line}");
        codes.insert(code.to_string());
    }

    let page = std::fs::read_to_string(root().join("docs/ref/commands.md")).expect("readable");
    let (_, table) = page
        .split_once("| Exit code |")
        .expect("it has a table of them");
    let rows = table
        .lines()
        .skip(2)
        .map_while(|line| line.strip_prefix("| ")?.split(' ').next());
    assert_eq!(rows.map(str::to_owned).collect::<BTreeSet<_>>(), codes);
}

#[test]
fn error_output_includes_context() {
    let refused = || exit::Exit::Refused.with("it is wrong");
    let unread =
        || anyhow::Error::from(ConfigErrors::one("agent.toml", "cannot be read".to_owned()));
    let errors = [
        exit::Exit::Warning.with(""),
        refused(),
        refused().context("your text is in FILE"),
        unread(),
        unread().context("--beside is for a second node"),
    ];
    let expected = [
        "",
        "mtxfleet: it is wrong\n",
        "mtxfleet: your text is in FILE: it is wrong\n",
        "agent.toml: cannot be read\n",
        "mtxfleet: --beside is for a second node\nagent.toml: cannot be read\n",
    ];

    assert_eq!(errors.each_ref().map(format_error), expected);
}
