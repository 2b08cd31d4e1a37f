//! `mtxfleet init`: from a machine with the program to a node.
//!
//! What is asked for, by flags or in a file, is a part of `agent.toml`. What it leaves open is found out, and the whole is
//! checked as the agent checks it, before anything is written.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use mtxfleet_tls::Identity;
use mtxfleet_wire::Role;

use self::first::First;
use self::folder::{File, Readers};
use self::settings::InitKeys;
use super::account::{FOLDER, Owner, become_owner_of};
use super::input;
use super::output::say;
use super::render::mediamtx_of;
use crate::config::{Cloud, CloudDriver, ClusterTls, Config};
use crate::edge::mediamtx::settings::FLEET_PEM;
use crate::edge::settings::disk::FIRST;

mod first;
mod folder;
mod invite;
pub mod local;
mod machine;
mod settings;

pub use invite::Invite;

const AGENT_TOML: &str = "agent.toml";
const MEDIAMTX_YML: &str = "mediamtx.yml";

/// Where a secret stands in `agent.toml`, and the file that it is kept in. Any of them may come from another node.
const SECRETS: [(&str, &str); 3] =
    [("cluster.key", "cluster.key"), ("http.token", "http.token"), ("http.worker_token", "worker.token")];

/// A second node on one machine listens at the usual ports and so many.
const SHIFT_BESIDE: u16 = 1000;
const PORTS_BESIDE: [(&str, &str); 5] = [
    ("mediamtx.api", "http://127.0.0.1:10997"),
    ("mediamtx.metrics", "http://127.0.0.1:10998"),
    ("mediamtx.playback", "http://127.0.0.1:10996"),
    ("mediamtx.rtsp", "127.0.0.1:9554"),
    ("resolver.listen", "127.0.0.1:9700"),
];

/// More than a cloud passes to a machine that it starts.
const LARGEST_FILE: u64 = 1 << 20;

#[derive(Debug, clap::Args)]
pub struct Init {
    /// Cameras publish to ingestion nodes; viewers and workers read from distribution nodes.
    #[arg(long, value_parser = ["ingestion", "distribution"])]
    role: Option<String>,
    /// Address at which other machines reach this one [default: the one from which it reaches --join].
    #[arg(long)]
    advertise: Option<String>,
    /// A node of the fleet to join; repeat for others. Its secrets must be here: see --from.
    #[arg(long, value_name = "NODE")]
    join: Vec<String>,
    /// Any key of agent.toml, such as cluster.min_distribution=1; repeat for others.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// What `mtxfleet invite` printed on another node, or a file of your own: role, advertise, join, and sections as in
    /// agent.toml. `-` is standard input. Flags go before it.
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// Where the files go. A secret that lies there already is taken over.
    #[arg(long, default_value = "/etc/mtxfleet")]
    directory: PathBuf,
    /// A second node on this machine, of the fleet of the one in --directory: its files go to a folder there that is called
    /// as its role, and its ports are the usual ones and 1000.
    #[arg(long, requires = "role", conflicts_with_all = ["from", "join"])]
    beside: bool,
    /// Of a new fleet: anybody may publish and watch without a login. For a lab.
    #[arg(long, conflicts_with_all = ["join", "beside"])]
    open: bool,
}

/// Everything that will be written, checked.
struct Plan {
    folder: PathBuf,
    files: Vec<File>,
    config: Config,
    /// Its role, and its name where the file says that.
    node: String,
    /// Where a fleet begins with this node.
    first: Option<First>,
}

impl Init {
    /// # Errors
    /// When something is wrong or is there already; then nothing is written.
    pub fn run(self) -> anyhow::Result<()> {
        let plan = self.plan(machine::has_units())?;
        let new = folder::write(&plan.folder, &plan.files)?;
        say(plan.told(&new, machine::has_units()))
    }

    fn plan(mut self, has_units: bool) -> anyhow::Result<Plan> {
        // What is printed is typed elsewhere, too.
        self.directory = std::path::absolute(&self.directory).context("--directory")?;
        let role = self.role.clone();
        let folder = match &role {
            Some(role) if self.beside => self.directory.join(role),
            _ => self.directory.clone(),
        };
        let agent_toml = folder.join(AGENT_TOML);
        if agent_toml.exists() {
            bail!(
                "{} is there already, and nothing is written; move it away, or name another --directory",
                agent_toml.display()
            );
        }
        let beside = role.filter(|_| self.beside);
        let open = self.open;
        let mut settings = self.asked()?;
        complete(&mut settings, beside.as_deref(), has_units)?;
        let begins = settings.seeds().is_empty() && settings.get("cloud").is_none() && settings.get("access").is_none();
        let secrets = secrets(&mut settings, &folder, begins)?;
        if begins && !open {
            // Those who are invited have it before they hear the fleet's settings, so that their MediaMTX starts as it is to be.
            settings.fill("cluster.starts_strict", true)?;
        }
        let first = begins.then(|| First::new(&folder, &settings, open)).transpose()?;
        ensure!(
            first.is_some() || !open,
            "--open is for a new fleet; one that is there has settings, or gets them by `mtxfleet settings`"
        );

        let config = check(&settings, &folder, first.as_ref())?;
        for (key, file) in SECRETS {
            if settings.remove(key).is_some() {
                settings.set(&format!("{key}_file"), file)?;
            }
        }
        let mediamtx = mediamtx_of(config.clone())?;
        let id = settings.text("node.id").map(|id| format!(" {id}")).unwrap_or_default();
        let node = format!("{} node{id}", config.node.role);
        let pages = if has_units { "/usr/share/doc/mtxfleet" } else { "docs/ref" };
        let text = format!(
            "# {node} of fleet {}. Every key: {pages}/config.md. After a change: mtxfleet check-config {}\n{}",
            config.cluster.name,
            agent_toml.display(),
            settings.write()?
        );
        // The agent's last: it says that all is there.
        let mut files = secrets;
        if let Some(first) = &first {
            files.push(File { name: FIRST, text: first.text.clone(), readers: Readers::Owner });
        }
        if config.cluster.tls != ClusterTls::Off {
            let text = Identity::of(&config.cluster.key.server_seed()).secret_pem();
            files.push(File { name: FLEET_PEM, text, readers: Readers::Group });
        }
        files.push(File { name: MEDIAMTX_YML, text: mediamtx, readers: Readers::Group });
        files.push(File { name: AGENT_TOML, text, readers: Readers::Owner });
        Ok(Plan { folder, files, config, node, first })
    }

    /// By the file, then by the flags.
    fn asked(self) -> anyhow::Result<InitKeys> {
        let from = self.from.as_ref().map(|file| given(file, &input::text(file, LARGEST_FILE)?)).transpose()?;
        if Owner::of(&self.directory).is_some() && self.directory == Path::new(FOLDER) {
            folder::hand_over(&self.directory, SECRETS.map(|(_, name)| name).into_iter().chain([FIRST]))?;
        }
        become_owner_of(&self.directory)?;
        let mut settings = match from {
            Some(given) => given,
            None if self.beside => neighbour(&self.directory)?,
            None => InitKeys::default(),
        };
        let flags = [("node.role", self.role), ("node.advertise", self.advertise)];
        for (key, value) in flags {
            if let Some(value) = value {
                settings.set(key, value)?;
            }
        }
        if !self.join.is_empty() {
            settings.set("gossip.seeds", self.join)?;
        }
        for text in &self.set {
            settings.set_text(text)?;
        }
        settings.complete_seeds();
        Ok(settings)
    }
}

/// Its fleet, address and name, and where its MediaMTX is to listen.
fn neighbour(directory: &Path) -> anyhow::Result<InitKeys> {
    let (mut settings, config) = invite::invitation(&directory.join(AGENT_TOML))
        .context("--beside is for a second node on a machine that has one")?;
    ensure!(!asks_who_it_is(&settings), "on AWS a machine is in the group of one role: launch another for this role");
    settings.set("node.advertise", config.node.advertise)?;
    settings.set("node.id", config.node.id.as_str())?;
    if let Some(file) = config.registry.authority {
        settings.set("registry.authority", file.display().to_string())?;
    }
    if let Some(listen) = config.mediamtx.rendered.rtsp_listen {
        let listen = SocketAddr::new(listen.ip(), listen.port().saturating_add(SHIFT_BESIDE));
        settings.set("mediamtx.rtsp_listen", listen.to_string())?;
        settings.set("mediamtx.rtsp", local::near(listen).to_string())?;
    }
    Ok(settings)
}

/// `beside` is the role of a second node on this machine.
fn complete(settings: &mut InitKeys, beside: Option<&str>, has_units: bool) -> anyhow::Result<()> {
    if settings.get("node.role").is_none() {
        bail!("what is this node for? Give --role ingestion or --role distribution");
    }
    if settings.text("node.role") == Some(Role::Distribution.as_str()) {
        // Only ingestion nodes pull cameras.
        settings.take_away("cameras");
    }
    settings.fill("cluster.name", "fleet")?;
    if settings.get("access").is_none() {
        settings.fill("cluster.starts_closed", true)?;
    }
    let listen = match asks_who_it_is(settings) && beside.is_none() {
        true => settings.text("node.advertise").map_or_else(machine::everywhere, machine::listen_at),
        false => identify(settings)?,
    };

    let shift = if beside.is_some() { SHIFT_BESIDE } else { 0 };
    for (key, port) in [("gossip.listen", 7946), ("http.listen", 8780), ("balancer.haproxy.agent_check", 8790)] {
        settings.fill(key, SocketAddr::new(listen, port + shift).to_string())?;
    }
    let (mut unit, mut recordings) = ("mediamtx".to_owned(), "/var/lib/mediamtx/recordings".to_owned());
    if let Some(role) = beside {
        let id = settings.text("node.id").unwrap_or_default().to_owned();
        settings.set("node.id", format!("{id}-{role}"))?;
        settings.fill("node.state_dir", format!("/var/lib/mtxfleet/{role}"))?;
        for (key, value) in PORTS_BESIDE {
            settings.fill(key, value)?;
        }
        (unit, recordings) = (format!("mediamtx@{role}"), format!("/var/lib/mediamtx/{role}/recordings"));
    }
    // So that a change cuts nobody, and many pulled cameras come at once.
    settings.fill("mediamtx.file", MEDIAMTX_YML)?;
    if settings.text("node.role") == Some(Role::Ingestion.as_str()) {
        settings.fill("mediamtx.recording_dir", recordings)?;
    }
    if has_units {
        let restart = vec!["touch".to_owned(), format!("/run/mtxfleet/{unit}.restart")];
        settings.fill("mediamtx.restart_command", restart)?;
    }
    Ok(())
}

/// On AWS an agent asks at each start who its machine is. In a file that would be true for one machine, and its address may be
/// another's tomorrow.
fn asks_who_it_is(settings: &InitKeys) -> bool {
    settings.text("cloud.driver") == Some("aws")
}

/// Who this machine is, and where its servers are to listen.
fn identify(settings: &mut InitKeys) -> anyhow::Result<IpAddr> {
    if settings.get("node.advertise").is_none() {
        let address = machine::address(&settings.seeds())?;
        settings.set("node.advertise", address.to_string())?;
    }
    // What is no text is for the check.
    let advertise = settings.text("node.advertise").unwrap_or_default().to_owned();
    settings.fill("node.id", machine::node_id(&advertise))?;
    for (key, value) in machine::of_cloud(Path::new(machine::INSTANCE_DATA)) {
        settings.fill(key, value)?;
    }
    Ok(machine::listen_at(&advertise))
}

/// Gives every secret: asked for, found in the folder, or new. Those that stand in `settings` afterwards get a file. Where a fleet
/// `begins`, and at nodes that join it, tokens are in its settings.
fn secrets(settings: &mut InitKeys, folder: &Path, begins: bool) -> anyhow::Result<Vec<File>> {
    let mut files = Vec::new();
    for (key, name) in SECRETS {
        let file_key = format!("{key}_file");
        if settings.get(&file_key).is_some() {
            continue;
        }
        let asked = settings.lines(key);
        if let Some(here) = folder::secret(folder, name)? {
            ensure!(
                asked.is_none_or(|asked| lines(&here).starts_with(&lines(&asked))),
                "{} is there and holds another one than was given; which is the fleet's?",
                folder.join(name).display()
            );
            // Checked as the agent will read it.
            settings.remove(key);
            settings.set(&file_key, name)?;
            files.push(File { name, text: here, readers: Readers::Owner });
            continue;
        }
        let secret = match asked {
            Some(asked) => asked,
            None if key != "cluster.key" && (begins || !settings.seeds().is_empty()) => continue,
            None if !settings.seeds().is_empty() => bail!(
                "to join {}, this machine needs its key: run there `mtxfleet invite`, and give what it prints to --from; or \
                 copy its cluster.key to {}",
                settings.seeds()[0],
                folder.display()
            ),
            None => random()?,
        };
        // One a line, as in their file, while two are good.
        match lines(&secret) {
            several if several.len() > 1 => settings.set(key, several)?,
            _ => settings.set(key, secret.as_str())?,
        }
        files.push(File { name, text: format!("{secret}\n"), readers: Readers::Owner });
    }
    Ok(files)
}

fn lines(text: &str) -> Vec<&str> {
    text.lines().map(str::trim).collect()
}

fn random() -> anyhow::Result<String> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).context("this machine gives no random numbers")?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Errors name the key, and no line: the text is not written yet.
fn check(settings: &InitKeys, folder: &Path, first: Option<&First>) -> anyhow::Result<Config> {
    let file = folder.join(AGENT_TOML).display().to_string();
    let text = settings.write()?;
    let config = match first {
        Some(first) => Config::parse_over(&text, &file, &first.text),
        None => Config::parse(&text, &file),
    };
    config.map_err(|errors| {
        let lines: Vec<String> =
            errors.errors().iter().map(|error| format!("{}: {}", error.key, error.problem)).collect();
        anyhow::anyhow!("nothing is written:\n{}", lines.join("\n"))
    })
}

/// The settings in `text`, which `file` holds.
fn given(file: &Path, text: &str) -> anyhow::Result<InitKeys> {
    let (shown, hint) = if file == Path::new("-") {
        let hint = "; run the command before the `|` by itself, and see whether SSH or sudo refuses it";
        ("standard input".to_owned(), hint)
    } else {
        (file.display().to_string(), "")
    };
    ensure!(!text.trim().is_empty(), "{shown} is empty{hint}");
    InitKeys::parse(text).with_context(|| format!("{shown} is no TOML{hint}"))
}

impl Plan {
    /// What was done, and the next command.
    fn told(&self, new: &[PathBuf], has_units: bool) -> String {
        let mut text = format!("{} of fleet {} is set up", self.node, self.config.cluster.name);
        for file in &self.files {
            let path = self.folder.join(file.name);
            let how = if new.contains(&path) { "" } else { "  (was there)" };
            let _ = write!(text, "\n  {}{how}", path.display());
        }
        let shown = |name| self.folder.join(name).display().to_string();
        let default = self.folder == Path::new("/etc/mtxfleet");
        let next = match self.folder.strip_prefix("/etc/mtxfleet").ok().and_then(Path::to_str) {
            Some("") if has_units => "systemctl enable --now mediamtx mtxfleet".to_owned(),
            Some(name) if has_units && !name.contains('/') => {
                format!("systemctl enable --now mediamtx@{name} mtxfleet@{name}")
            }
            // It names recordings by its local time.
            _ => {
                format!("TZ=UTC mediamtx {} &\n  mtxfleet agent --config {} &", shown(MEDIAMTX_YML), shown(AGENT_TOML))
            }
        };
        let _ = writeln!(text, "\n\nStart it:\n  {next}");
        text.extend(self.first.as_ref().map(|first| first.told(&self.config)));
        if !matches!(&self.config.cloud, Some(Cloud { driver: CloudDriver::Aws(_), .. })) {
            let config = if default { String::new() } else { format!(" --config {}", shown(AGENT_TOML)) };
            let address = &self.config.node.advertise;
            let invite =
                format!("ssh root@{address} mtxfleet invite{config} | mtxfleet init --from - --role distribution");
            let _ = writeln!(text, "Next machine:\n  {invite}");
            let _ = writeln!(text, "If a node has its host name already, add --set node.id=NAME.");
        }
        text
    }
}

#[cfg(test)]
mod tests;
