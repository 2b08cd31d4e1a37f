//! `mtxfleet camera` adds, lists and removes pulled cameras by editing the fleet settings.

use anyhow::{Context as _, ensure};
use mtxfleet_wire::SettingsView;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use toml_edit::{DocumentMut, Table, value};
use url::Url;

use super::api::{AgentAccess, Api};
use super::output::print_text;
use super::settings_change::{change, document, has, is_named, tables, text};
use super::{input, table};
use crate::adapter::mediamtx::camera;
use crate::config::{ClusterKey, Inventory};

#[derive(Debug, clap::Subcommand)]
pub enum Camera {
    /// Add a camera for the fleet to pull. Prompts for its password, or reads it from standard input.
    Add(Add),
    /// List the cameras that the fleet pulls.
    List(AgentAccess),
    /// Stop pulling a camera.
    Remove {
        /// Name of the camera.
        name: String,
        #[command(flatten)]
        access: AgentAccess,
    },
}

#[derive(Debug, clap::Args)]
pub struct Add {
    /// Stream name of the camera in the fleet, such as site/gate.
    name: String,
    /// The camera's URL, such as rtsp://viewer@10.1.1.20:554/stream1.
    url: String,
    /// The camera accepts only one connection at a time.
    #[arg(long)]
    single_connection: bool,
    #[command(flatten)]
    access: AgentAccess,
}

impl Camera {
    pub async fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Add(add) => add.run().await,
            Self::List(access) => list(&Api::new(&access)?).await,
            Self::Remove { name, access } => remove(&Api::new(&access)?, &name).await,
        }
    }
}

impl Add {
    async fn run(self) -> anyhow::Result<()> {
        let name = self.name.clone();
        let entry = self.entry()?;
        let answer = probe(&entry).await?;
        let api = Api::new(&self.access)?;
        let add = |current: &SettingsView, document: &mut DocumentMut| {
            ensure!(
                !current.own.iter().any(|key| key.starts_with("cameras.file") || key.starts_with("cameras.redis")),
                "this fleet reads its cameras from a separate inventory; add the camera to the source named \
                 in [cameras] of agent.toml"
            );
            let cameras = tables(document, "camera")?;
            ensure!(!has(cameras, &name), "camera {name} already exists; run `mtxfleet camera remove {name}` first");
            cameras.push(entry.clone());
            Ok(())
        };
        let ((), rollout) = change(&api, &format!("camera {name} added"), add).await?;
        print_text(format!("{answer}\nAdded camera {name}. {rollout}\n"))
    }

    /// Builds the `[[camera]]` table. Takes the user from the URL, and prompts for the password if the URL has none.
    fn entry(&self) -> anyhow::Result<Table> {
        let mut url = Url::parse(&self.url)
            .with_context(|| "invalid camera URL; use a form such as rtsp://viewer@10.1.1.20:554/stream1")?;
        // `Url` does not distinguish an empty password from a missing one.
        let empty = self.url.contains(&format!("//{}:@", url.username())).then(String::new);
        let (user, given) = (percent_decode(url.username()), url.password().map(percent_decode).or(empty));
        _ = (url.set_username(""), url.set_password(None));
        let mut entry = Table::new();
        entry["name"] = value(&self.name);
        entry["url"] = value(url.as_str());
        if !user.is_empty() {
            let password = match given {
                Some(password) => password,
                None => prompt_password(&format!("Password for {user} on {}: ", self.name))?,
            };
            entry["user"] = value(user);
            entry["password"] = value(password);
        }
        if self.single_connection {
            entry["single_connection"] = value(true);
        }
        Ok(entry)
    }
}

/// Connects to the camera from this machine and describes the result.
async fn probe(entry: &Table) -> anyhow::Result<String> {
    let mut document = DocumentMut::new();
    tables(&mut document, "camera")?.push(entry.clone());
    // A dummy key is enough, because the hashes that it produces are discarded.
    let inventory = Inventory::from_settings(&document.to_string(), &ClusterKey::new([0; 32]))?;
    ensure!(inventory.problems.is_empty(), "{}", inventory.problems);
    let Some(found) = inventory.cameras.into_values().next() else { return Ok(String::new()) };
    Ok(match camera::probe(&found).await {
        Ok(()) => "The camera is reachable.".to_owned(),
        Err(fault) => format!("Cannot read the camera from this machine: {fault}. The fleet will keep retrying."),
    })
}

/// Prompts for a password with terminal echo disabled.
fn prompt_password(question: &str) -> anyhow::Result<String> {
    let stdin = std::io::stdin();
    // This fails if standard input is not a terminal.
    let before = tcgetattr(&stdin).ok();
    if let Some(mut no_echo) = before.clone() {
        no_echo.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&stdin, OptionalActions::Now, &no_echo)?;
    }
    let password =
        input::password(question, "pass it on standard input, or put USER:@ in the URL for an empty password");
    if let Some(before) = &before {
        tcsetattr(&stdin, OptionalActions::Now, before)?;
        eprintln!();
    }
    password
}

/// Percent-decodes one component of a URL.
fn percent_decode(text: &str) -> String {
    // Reuse the form decoder, after escaping the characters that are special only in forms.
    let field = text.replace('+', "%2B").replace('&', "%26").replace('=', "%3D");
    url::form_urlencoded::parse(field.as_bytes()).next().map(|(text, _)| text.into_owned()).unwrap_or_default()
}

async fn list(api: &Api) -> anyhow::Result<()> {
    let mut document = document(&api.settings(None).await?)?;
    let mut shown = table::Table::new(&["CAMERA", "URL", "USER"]);
    for camera in tables(&mut document, "camera")?.iter() {
        shown.row(["name", "url", "user"].map(|key| text(camera, key).unwrap_or_default().to_owned()).to_vec());
    }
    print_text(shown)
}

async fn remove(api: &Api, name: &str) -> anyhow::Result<()> {
    let remove = |_: &SettingsView, document: &mut DocumentMut| {
        let cameras = tables(document, "camera")?;
        ensure!(has(cameras, name), "there is no camera {name}; run `mtxfleet camera list` to see all cameras");
        cameras.retain(|camera| !is_named(camera, name));
        Ok(())
    };
    let ((), rollout) = change(api, &format!("camera {name} removed"), remove).await?;
    print_text(format!("Removed camera {name}. {rollout}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_in_url_skips_the_prompt_even_if_empty() {
        for (credentials, password) in [("admin:a%23+b@c", "a#+b@c"), ("admin:", "")] {
            let (url, access) =
                (format!("rtsp://{credentials}@10.1.1.20/a"), AgentAccess { agent: None, token_file: None });
            let entry =
                Add { name: "yard".to_owned(), url, single_connection: false, access }.entry().expect("valid entry");
            let fields = ["url", "user", "password"].map(|key| text(&entry, key));
            assert_eq!(fields, ["rtsp://10.1.1.20/a", "admin", password].map(Some));
        }
    }
}
