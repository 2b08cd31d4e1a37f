//! Lays out `--help`: the commands in groups, and examples under the common ones. clap cannot group
//! subcommands.

use std::fmt::Write as _;

use clap::CommandFactory as _;

/// The headings in `--help` and the commands under each. A command that is missing here is listed
/// under "Other".
const GROUPS: [(&str, &[&str]); 5] = [
    (
        "Set up",
        &["up", "init", "invite", "import", "check-config"],
    ),
    (
        "Operate",
        &[
            "drain",
            "undrain",
            "apply",
            "renew",
            "pause",
            "resume",
            "protect",
            "unprotect",
            "forget",
            "expire",
            "backup",
            "restore",
        ],
    ),
    (
        "Inspect",
        &[
            "status",
            "streams",
            "workers",
            "recordings",
            "clip",
            "decisions",
            "availability",
        ],
    ),
    (
        "Configure",
        &["camera", "user", "settings", "require-auth", "reload"],
    ),
    ("Run", &["balancer", "relay", "simulate", "completions"]),
];

/// The commands that units, images and scripts run. Only the reference lists them.
const HELPERS: [&str; 20] = [
    "before-shutdown",
    "after-boot",
    "before-stop",
    "after-start",
    "balancer-ready",
    "socket-mover",
    "agent",
    "auth-fallback",
    "run-mediamtx",
    "stop-cleaner",
    "prepare-recordings",
    "node-relay",
    "local-cloud",
    "send-logs",
    "user-data",
    "secret",
    "render",
    "hash-password",
    "man",
    "openapi",
];

const FOOTER: &str = "\
Run `mtxfleet COMMAND --help` for a command's options and examples.
The commands for services and machine images are listed in `man mtxfleet`.
Every agent also serves a status page, by default at http://NODE:8780/.";

/// The examples in `--help`, each as a purpose and its command-line arguments. An example is shown
/// under every command that its arguments name.
const EXAMPLES: &[(&str, &str)] = &[
    ("Start a complete fleet on this machine", "up"),
    (
        "Replace a running MediaMTX",
        "up /etc/mediamtx/mediamtx.yml",
    ),
    (
        "Join a fleet, with the output of `mtxfleet invite`",
        "up --join -",
    ),
    ("Take a whole machine out of service", "drain --machine m2"),
    (
        "Create the first node of a fleet with separate roles",
        "init --role ingestion",
    ),
    (
        "Add a distribution node to the same machine",
        "init --role distribution --second-node",
    ),
    (
        "Join a fleet, with the output of `mtxfleet invite`",
        "init --role distribution --from invitation.toml",
    ),
    (
        "Save an invitation for another machine",
        "invite > invitation.toml",
    ),
    (
        "Preview the import of an existing MediaMTX configuration",
        "import /usr/local/etc/mediamtx.yml --dry-run",
    ),
    ("Import cameras from a spreadsheet", "import cameras.csv"),
    ("Save the settings and keys", "backup fleet.backup"),
    (
        "Preview what a backup would change",
        "restore fleet.backup --dry-run",
    ),
    (
        "List the recordings of a camera since 08:00",
        "recordings gate --start 08:00",
    ),
    (
        "Export five minutes of video",
        "clip gate --start 14:30 --duration 5m --output gate.mp4",
    ),
    (
        "Check a file before reloading the agent",
        "check-config /etc/mtxfleet/agent.toml",
    ),
    ("Preview which clients would move", "drain dist-1 --dry-run"),
    (
        "Drain a node and follow its progress",
        "drain dist-1 --wait",
    ),
    ("Return a node to service", "undrain dist-1"),
    ("Apply pending MediaMTX settings on all nodes", "apply"),
    ("Replace every distribution instance", "renew distribution"),
    (
        "Stop adding and removing distribution nodes",
        "pause distribution --reason maintenance",
    ),
    (
        "Resume autoscaling of distribution nodes",
        "resume distribution",
    ),
    ("Keep autoscaling from draining a node", "protect dist-1"),
    ("Remove that protection", "unprotect dist-1"),
    ("Stop reporting a camera that was removed", "forget gate"),
    (
        "Show what a shortened retention will delete",
        "expire --dry-run",
    ),
    ("Refresh the status every second", "status --watch"),
    (
        "Check another machine's fleet from a monitoring script",
        "status --check --agent http://10.0.0.5:8780",
    ),
    ("List all streams as JSON", "streams --json"),
    ("See whether any AI worker has lost frames", "workers"),
    (
        "Follow autoscaling decisions as they are made",
        "decisions --role distribution --follow",
    ),
    (
        "Add a camera for the fleet to pull, and prompt for its password",
        "camera add gate rtsp://admin@10.1.1.20/stream1",
    ),
    ("List the cameras", "camera list"),
    ("Stop pulling a camera", "camera remove gate"),
    (
        "Add a viewer who may watch every stream",
        "user add anna --watch '*'",
    ),
    (
        "Add a camera that may publish one stream",
        "user add gate-camera --publish gate",
    ),
    ("Remove a user", "user remove anna"),
    (
        "Save the settings to a file",
        "settings show > settings.toml",
    ),
    (
        "Apply the edited file",
        "settings edit --from settings.toml --reason maintenance",
    ),
    ("Roll back to version 7", "settings restore 7"),
    (
        "Require authentication, after listing the clients that have no credentials",
        "require-auth",
    ),
    ("Apply changes to a node's agent.toml", "reload dist-1"),
    (
        "Run the agent in the foreground",
        "agent --config /etc/mtxfleet/agent.toml",
    ),
    (
        "Run a load balancer that discovers the nodes through one agent",
        "balancer --agents http://10.0.0.5:8780 --ingestion-bind 0.0.0.0:8554",
    ),
    (
        "Run a local RTSP server that keeps its clients connected during drains",
        "relay --cluster fleet --upstream rtsp://live.example:9554 --agents http://10.0.0.5:8780",
    ),
    (
        "Install completions for bash",
        "completions bash > /etc/bash_completion.d/mtxfleet",
    ),
];

/// Returns the definition of the command line with its help laid out.
pub(super) fn program() -> clap::Command {
    with_groups(super::Command::command()).mut_subcommands(|command| with_examples(command, ""))
}

fn with_groups(program: clap::Command) -> clap::Command {
    let visible: Vec<&clap::Command> = program
        .get_subcommands()
        .filter(|command| !command.is_hide_set() && !HELPERS.contains(&command.get_name()))
        .collect();
    let is_grouped = |name: &&str| GROUPS.iter().any(|(_, names)| names.contains(name));
    let others: Vec<&str> = visible
        .iter()
        .map(|command| command.get_name())
        .filter(|name| !is_grouped(name))
        .collect();
    let width = visible
        .iter()
        .map(|command| command.get_name().len())
        .max()
        .unwrap_or_default();
    let mut list = String::new();

    for (heading, names) in GROUPS
        .iter()
        .map(|(heading, names)| (*heading, *names))
        .chain([("Other", &others[..])])
    {
        let commands = names
            .iter()
            .filter_map(|name| visible.iter().find(|command| command.get_name() == *name));
        for (index, command) in commands.enumerate() {
            if index == 0 {
                _ = writeln!(list, "\n{heading}:");
            }
            let about = command
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            let first_sentence = about.split(". ").next().unwrap_or_default();
            _ = writeln!(list, "  {:width$}  {first_sentence}", command.get_name());
        }
    }

    program.help_template(format!(
        "{{about}}\n\nUsage: {{usage}}\n{list}\nOptions:\n{{options}}\n\n{FOOTER}\n"
    ))
}

/// Adds the matching examples to a command's help. `parent` is the names of the enclosing commands,
/// each followed by a space.
fn with_examples(command: clap::Command, parent: &str) -> clap::Command {
    let path = format!("{parent}{} ", command.get_name());
    let own = EXAMPLES
        .iter()
        .filter(|(_, arguments)| format!("{arguments} ").starts_with(&path));
    let text: Vec<String> = own
        .map(|(purpose, arguments)| format!("  # {purpose}\n  mtxfleet {arguments}"))
        .collect();
    let command = command.mut_subcommands(|inner| with_examples(inner, &path));
    if text.is_empty() {
        command
    } else {
        command.after_help(format!("Examples:\n{}", text.join("\n\n")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_example_parses() {
        for (_, example) in EXAMPLES {
            let arguments = example
                .split(' ')
                .take_while(|word| *word != ">")
                .map(|word| word.trim_matches('\''));
            let parsed = program().try_get_matches_from(["mtxfleet"].into_iter().chain(arguments));
            parsed.unwrap_or_else(|error| panic!("{example}: {error}"));
        }
    }

    #[test]
    fn example_is_shown_for_its_command_and_the_parent() {
        let help = |line: &str| {
            program()
                .try_get_matches_from(line.split(' '))
                .expect_err("help")
                .to_string()
        };
        assert!(help("mtxfleet user --help").contains("\n  mtxfleet user remove anna"));

        let add = help("mtxfleet user add --help");
        assert!(
            add.contains("\n  mtxfleet user add anna") && !add.contains("user remove anna"),
            "{add}"
        );
    }

    #[test]
    fn command_without_a_group_is_still_listed() {
        let commands = [
            ("status", false),
            ("new", false),
            ("internal", true),
            ("send-logs", false),
        ];
        let commands = commands
            .map(|(name, is_hidden)| clap::Command::new(name).about("Does it").hide(is_hidden));
        let help = with_groups(clap::Command::new("mtxfleet").subcommands(commands))
            .render_help()
            .to_string();
        assert!(
            help.contains(
                "\n\nInspect:\n  status  Does it\n\nOther:\n  new     Does it\n\nOptions:"
            ),
            "{help}"
        );
    }
}
