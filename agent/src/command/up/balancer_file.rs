//! Reads and writes `balancer.conf`, which holds the command-line options of the machine's balancer.

use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use clap::Args as _;

use super::ROLES;
use super::layout::Layout;
use super::machine::{
    HEALTH_PORT, Machine, NODE_HLS_PORT, NODE_WEBRTC_PORT, NodePorts, RELOCATION_PORT,
};
use super::nodes::{self, read_file, write_file};
use super::plan::Plan;
use crate::command::balancer::Balancer;
use crate::command::init::local::local_address;

pub(super) const FILE: &str = "balancer.conf";
const PREFIX: &str = "OPTIONS=";

/// The name and the value of each option. A flag has an empty value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Options(pub Vec<(String, String)>);

impl Options {
    /// Returns the options with which a new machine starts.
    pub(super) fn from_plan(plan: &Plan) -> Self {
        let mut options = Self::of_machine(&plan.machine);
        // A container cannot see which ports are published, so each must offer only what it did.
        if plan.layout.is_container && plan.migration.is_some() {
            options.set("--no-camera-pages", "");
        }
        options
    }

    pub(super) fn of_machine(machine: &Machine) -> Self {
        let public = &machine.listeners;
        let [ingestion, distribution] = ROLES.map(NodePorts::for_role);
        let agents = [ingestion.agent, distribution.agent]
            .map(|port| format!("http://{}", local_address(machine.internal(port))));

        let mut options = Self::default();
        options.set("--name", &machine.name);
        options.set("--agents", agents.join(","));
        options.set("--advertise", &machine.advertise);
        options.set("--health-bind", machine.internal(HEALTH_PORT));
        options.set("--ingestion-bind", machine.public(public.rtsp));
        options.set("--distribution-bind", machine.public(public.rtsp));
        if let Some(rtmp) = public.rtmp {
            options.set("--ingestion-rtmp-bind", machine.public(rtmp));
            options.set("--rtmp-bind", machine.public(rtmp));
            options.set("--rtmp-port", ingestion.rtmp);
            options.set("--distribution-rtmp-port", distribution.rtmp);
        }
        if let Some(rtp) = public.rtp {
            options.set("--udp-port", rtp.port);
        }
        if let Some(srt) = public.srt {
            options.set("--srt-bind", machine.public(srt));
            options.set("--srt-port", ingestion.srt);
            options.set("--distribution-srt-port", distribution.srt);
        }
        if let Some(hls) = public.hls {
            options.set("--hls-bind", machine.public(hls));
            options.set("--hls-port", NODE_HLS_PORT);
        }
        if let Some(webrtc) = public.webrtc {
            options.set("--whep-bind", machine.public(webrtc));
            options.set("--whep-port", NODE_WEBRTC_PORT);
        }
        options
    }

    /// Finds the options in a file's text, as the balancer's systemd unit does.
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let text = join_lines(text);
        let line = text
            .lines()
            .rev()
            .find_map(|line| line.strip_prefix(PREFIX))
            .with_context(|| format!("{FILE} has no line that starts with {PREFIX}"))?;

        check_all_used(&text, line)?;

        let mut options = Vec::<(String, String)>::new();
        for word in line.trim().trim_matches(['"', '\'']).split_whitespace() {
            match options.last_mut() {
                Some((_, value)) if value.is_empty() && !word.starts_with("--") => *value += word,
                _ => {
                    let (name, value) = word.split_once('=').unwrap_or((word, ""));
                    options.push((name.to_owned(), value.to_owned()));
                }
            }
        }
        Ok(Self(options))
    }

    /// Fails if the balancer would not start with these options from `file`.
    pub(super) fn check(&self, file: &Path) -> anyhow::Result<()> {
        self.check_syntax()?;
        let Some(name) = self.get("--certificate") else {
            return Ok(());
        };
        let certificate = file.with_file_name("").join(name);
        mtxfleet_proxy::certificate::check(&certificate.to_string_lossy())
            .with_context(|| format!("correct {name} first"))
    }

    fn check_syntax(&self) -> anyhow::Result<()> {
        let command = Balancer::augment_args(clap::Command::new("balancer").no_binary_name(true));
        // Another line of the file may set MTXFLEET_AGENTS.
        let command = command.mut_arg("agents", |agents| agents.required(false));
        let Err(error) = command.try_get_matches_from(self.words()) else {
            return Ok(());
        };
        let text = error.to_string();
        let reason = text.trim_start_matches("error: ").split("Usage:").next();
        let reason = reason.and_then(|it| it.split("For more information").next());
        let words = Vec::from_iter(reason.unwrap_or_default().split_whitespace());
        bail!("correct {FILE} first: {}", words.join(" "))
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, value)| value.as_str())
    }

    pub(super) fn set(&mut self, name: &str, value: impl ToString) {
        match self.0.iter_mut().find(|(known, _)| known == name) {
            Some((_, old)) => *old = value.to_string(),
            None => self.0.push((name.to_owned(), value.to_string())),
        }
    }

    /// Changes these options as `old` has changed to `new`.
    pub(super) fn merge(&mut self, old: &Self, new: &Self) {
        for (name, _) in old.0.iter().filter(|option| !new.0.contains(option)) {
            self.0.retain(|(known, _)| known != name);
        }
        for (name, value) in new.0.iter().filter(|option| !old.0.contains(option)) {
            self.set(name, value);
        }
    }

    /// Replaces the name and addresses in options that were copied from another machine.
    fn adopt(&mut self, machine: &Machine) {
        if self
            .get("--name")
            .is_none_or(|it| it == machine.name.as_str())
        {
            return;
        }
        for (name, value) in Self::of_machine(machine).0 {
            if ["--name", "--agents", "--advertise", "--health-bind"].contains(&name.as_str()) {
                self.set(&name, value);
            }
        }
    }

    fn words(&self) -> Vec<String> {
        let words = self.0.iter().flat_map(|(name, value)| [name, value]);
        words.filter(|word| !word.is_empty()).cloned().collect()
    }
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{PREFIX}{}", self.words().join(" "))
    }
}

/// Fails if a line of the file has options that are missing from `used`. systemd skips such a line
/// silently, which could turn TLS off.
pub(in crate::command) fn check_all_used(text: &str, used: &str) -> anyhow::Result<()> {
    for option in text
        .lines()
        .filter_map(|line| line.split_whitespace().next())
    {
        let option = option.trim_end_matches(['"', '\'', '\\']);
        ensure!(
            !option.starts_with("--") || used.contains(option),
            "{FILE} has {option} on a separate line; move it to the line that starts with {PREFIX}"
        );
    }
    Ok(())
}

fn join_lines(text: &str) -> String {
    text.split("\\\n").collect()
}

pub(super) fn path(layout: &Layout) -> PathBuf {
    layout.balancer_config.join(FILE)
}

pub(super) fn read(layout: &Layout) -> anyhow::Result<Options> {
    Options::parse(&read_file(&path(layout))?)
}

pub(super) fn arguments(layout: &Layout) -> anyhow::Result<Vec<String>> {
    Ok(read(layout)?.words())
}

/// Changes the options in a file, and keeps its other lines.
pub(super) fn edit(file: &Path, change: impl FnOnce(&mut Options)) -> anyhow::Result<()> {
    let text = join_lines(&read_file(file)?);
    let old = Options::parse(&text)?;
    let mut new = old.clone();
    change(&mut new);
    if new == old {
        return Ok(());
    }
    let others = text.lines().filter(|line| !line.starts_with(PREFIX));
    let others: String = others.flat_map(|line| [line, "\n"]).collect();
    write_file(file, &format!("{others}{new}"))
}

/// Writes the balancer's options and token. The agents must have received the fleet settings.
pub(super) fn write(plan: &Plan) -> anyhow::Result<()> {
    let Plan {
        layout, machine, ..
    } = plan;
    if layout.has_services {
        write_file(
            &layout.balancer_config.join("worker.token"),
            &read_file(&layout.config.join("worker.token"))?,
        )?;
    }

    let file = path(layout);
    if !file.exists() {
        let mut options = Options::from_plan(plan);
        if let Some(invitation) = &plan.invitation {
            invitation
                .profile
                .adapt_balancer(&mut options, machine, &layout.balancer_config)?;
        }
        write_file(&file, &options.to_string())?;
    }
    edit(&file, |options| {
        options.adopt(machine);
        if let Some(address) = machine.address {
            options.set("--floating-address", address);
            options.set("--relocation-bind", machine.internal(RELOCATION_PORT));
        }
    })
}

/// Adds `--send-proxy` if the fleet needs it. Call this only once all nodes expect that protocol,
/// because the next `mtxfleet up` concludes from the option that they do.
pub(super) fn pass_on_client_addresses(layout: &Layout) -> anyhow::Result<()> {
    let access = nodes::load(layout)?.access;
    if access.is_none_or(|access| access.balancers.is_empty()) {
        return Ok(());
    }
    edit(&path(layout), |options| options.set("--send-proxy", ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_similar_values_do_not_disturb_an_edit() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(FILE);
        let comment = "# --agents needs no --send-proxy\n";
        write_file(
            &file,
            &format!(
                "{comment}OPTIONS=\"--agents-bind=[::]:1 \\\n --floating-address 10.0.0.10\"\n"
            ),
        )
        .unwrap();

        let change = |options: &mut Options| {
            options.set("--floating-address", "10.0.0.1");
            options.set("--send-proxy", "");
        };
        edit(&file, change).unwrap();
        let line = "OPTIONS=--agents-bind [::]:1 --floating-address 10.0.0.1 --send-proxy\n";
        assert_eq!(read_file(&file).unwrap(), [comment, line].concat());
    }

    #[test]
    fn option_on_a_separate_line_is_refused() {
        let error = Options::parse("OPTIONS=--name m1\n  --certificate /site.pem\n").unwrap_err();
        assert!(error.to_string().contains("--certificate on a separate"));
    }

    #[test]
    fn mistyped_option_is_refused() {
        let machine = Machine::new("m1".parse().unwrap(), "127.0.0.1".to_owned());
        let valid = Options::of_machine(&machine);
        let file = Path::new(FILE);
        valid.check(file).unwrap();
        for (name, value, expected) in [
            ("--rtsps-bnid", "0.0.0.0:322", "'--rtsps-bind'"),
            ("--hls-bind", "0.0.0.0;8888", "invalid value"),
            ("--rtsps-bind", "0.0.0.0:322", "--certificate"),
            ("--certificate", "missing.pem", "correct missing.pem first"),
        ] {
            let mut options = valid.clone();
            options.set(name, value);
            let error = options.check(file).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn copied_file_gets_this_machines_name_and_keeps_other_edits() {
        let [first, second] = [("m1", "127.0.0.1"), ("m2", "127.0.0.2")]
            .map(|(name, address)| Machine::new(name.parse().unwrap(), address.to_owned()));
        let mut options = Options::of_machine(&first);
        options.set("--certificate", "/site.pem");
        options.adopt(&second);
        assert_eq!(
            ["--name", "--health-bind", "--certificate"].map(|name| options.get(name).unwrap()),
            ["m2", "127.0.0.2:8781", "/site.pem"]
        );
    }
}
