//! `mtxfleet camera`: cameras that the fleet connects to.

use anyhow::{Context as _, ensure};
use mtxfleet_wire::SettingsView;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use toml_edit::{DocumentMut, Table, value};
use url::Url;

use super::api::{AgentAccess, Api};
use super::changing::{change, document, has, is_named, tables, text};
use super::output::say;
use super::{input, table};
use crate::config::{ClusterKey, Inventory};
use crate::edge::mediamtx::camera;

#[derive(Debug, clap::Subcommand)]
pub enum Camera {
    /// Have the fleet connect to a camera. Its password is asked for, or read from standard input.
    Add(Add),
    /// Show the cameras that the fleet connects to.
    List(AgentAccess),
    /// Let go of a camera.
    Remove {
        name: String,
        #[command(flatten)]
        access: AgentAccess,
    },
}

#[derive(Debug, clap::Args)]
pub struct Add {
    /// What it is called in the fleet, such as site/gate.
    name: String,
    /// Such as rtsp://viewer@10.1.1.20:554/stream1.
    url: String,
    /// It serves one connection at a time.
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
        let answer = ask(&entry).await?;
        let api = Api::new(&self.access)?;
        let add = |now: &SettingsView, document: &mut DocumentMut| {
            ensure!(
                !now.own.iter().any(|key| key.starts_with("cameras.file") || key.starts_with("cameras.redis")),
                "this fleet has its cameras in an inventory of their own: [cameras] of agent.toml names it"
            );
            let cameras = tables(document, "camera")?;
            ensure!(!has(cameras, &name), "{name} is there already; `mtxfleet camera remove {name}` first");
            cameras.push(entry.clone());
            Ok(())
        };
        let ((), who) = change(&api, &format!("camera {name} added"), add).await?;
        say(format!("{answer}\n{name} is one of the fleet's cameras. {who}\n"))
    }

    /// With the user of the URL, and a password that is asked for.
    fn entry(&self) -> anyhow::Result<Table> {
        let mut url = Url::parse(&self.url)
            .with_context(|| "that is no URL; write for example rtsp://viewer@10.1.1.20:554/stream1")?;
        // A parsed URL does not tell an empty password from none.
        let empty = self.url.contains(&format!("//{}:@", url.username())).then(String::new);
        let (user, given) = (decoded(url.username()), url.password().map(decoded).or(empty));
        _ = (url.set_username(""), url.set_password(None));
        let mut entry = Table::new();
        entry["name"] = value(&self.name);
        entry["url"] = value(url.as_str());
        if !user.is_empty() {
            let password = match given {
                Some(password) => password,
                None => asked_for(&format!("Password of {user} at {}: ", self.name))?,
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

/// Whether it delivers to this machine, in words.
async fn ask(entry: &Table) -> anyhow::Result<String> {
    let mut document = DocumentMut::new();
    tables(&mut document, "camera")?.push(entry.clone());
    // The key makes hashes, of which nothing is kept.
    let inventory = Inventory::of_settings(&document.to_string(), &ClusterKey::new([0; 32]))?;
    ensure!(inventory.problems.is_empty(), "{}", inventory.problems);
    let Some(found) = inventory.cameras.into_values().next() else { return Ok(String::new()) };
    Ok(match camera::ask(&found).await {
        Ok(()) => "The camera answers as it should.".to_owned(),
        Err(fault) => format!("The camera delivers nothing to this machine: {fault}. The fleet tries on."),
    })
}

/// Without showing it.
fn asked_for(question: &str) -> anyhow::Result<String> {
    let stdin = std::io::stdin();
    // Of what is no terminal there are none.
    let before = tcgetattr(&stdin).ok();
    if let Some(mut silent) = before.clone() {
        silent.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&stdin, OptionalActions::Now, &silent)?;
    }
    let password = input::password(question, "write it on standard input, or USER:@ in the URL for an empty one");
    if let Some(before) = &before {
        tcsetattr(&stdin, OptionalActions::Now, before)?;
        eprintln!();
    }
    password
}

/// What stands for another character in a URL is that character.
fn decoded(text: &str) -> String {
    // A form's fields are written alike, but for the plus.
    let field = text.replace('+', "%2B").replace('&', "%26").replace('=', "%3D");
    url::form_urlencoded::parse(field.as_bytes()).next().map(|(text, _)| text.into_owned()).unwrap_or_default()
}

async fn list(api: &Api) -> anyhow::Result<()> {
    let mut document = document(&api.settings(None).await?)?;
    let mut shown = table::Table::new(&["CAMERA", "URL", "USER"]);
    for camera in tables(&mut document, "camera")?.iter() {
        shown.row(["name", "url", "user"].map(|key| text(camera, key).unwrap_or_default().to_owned()).to_vec());
    }
    say(shown)
}

async fn remove(api: &Api, name: &str) -> anyhow::Result<()> {
    let remove = |_: &SettingsView, document: &mut DocumentMut| {
        let cameras = tables(document, "camera")?;
        ensure!(has(cameras, name), "there is no camera {name}; `mtxfleet camera list` has all");
        cameras.retain(|camera| !is_named(camera, name));
        Ok(())
    };
    let ((), who) = change(api, &format!("camera {name} removed"), remove).await?;
    say(format!("The fleet lets go of {name}. {who}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_in_the_url_is_not_asked_for_nor_is_an_empty_one() {
        for (login, password) in [("admin:a%23+b@c", "a#+b@c"), ("admin:", "")] {
            let (url, access) = (format!("rtsp://{login}@10.1.1.20/a"), AgentAccess { agent: None, token_file: None });
            let entry = Add { name: "yard".to_owned(), url, single_connection: false, access }.entry().expect("whole");
            let said = ["url", "user", "password"].map(|key| text(&entry, key));
            assert_eq!(said, ["rtsp://10.1.1.20/a", "admin", password].map(Some));
        }
    }
}
