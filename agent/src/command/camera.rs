//! `mtxfleet camera` adds, lists and removes pulled cameras by editing the fleet settings.

use std::io::IsTerminal as _;

use anyhow::{anyhow, ensure};
use clap::builder::BoolishValueParser;
use mtxfleet_config::edit::{cameras, has, remove_path, tables, text};
use mtxfleet_config::url_secrets;
use mtxfleet_import::camera::{
    CameraEntry, CameraUrl, check_name, normalize_fingerprint, validate,
};
use mtxfleet_import::{plan, spreadsheet};
use mtxfleet_mediamtx::camera;
use mtxfleet_wire::{SettingsView, StreamView};
use toml_edit::DocumentMut;

use super::api::{AgentAccess, Api};
use super::output::print_text;
use super::settings_change::{change, describe_removal, document};
use super::{input, table};

#[derive(Debug, clap::Subcommand)]
pub enum Camera {
    /// Add a camera for the fleet to pull. Prompts for its password, or reads it from standard
    /// input.
    Add(Add),
    /// List the cameras that the fleet pulls.
    List {
        /// Print every option of every camera as CSV, which `mtxfleet import` reads.
        #[arg(long)]
        csv: bool,
        /// Include passwords in the CSV. Without them, an import keeps the current passwords.
        #[arg(long, requires = "csv")]
        secrets: bool,
        #[command(flatten)]
        access: AgentAccess,
    },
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
    /// User name for the camera, if the URL has none.
    #[arg(long)]
    user: Option<String>,
    /// RTP transport [default: tcp].
    #[arg(long, value_parser = ["tcp", "udp"])]
    transport: Option<String>,
    /// SHA-256 fingerprint of the certificate of an rtsps:// camera, if it is self-signed.
    #[arg(long, value_name = "SHA256")]
    fingerprint: Option<String>,
    /// Whether to record the camera [default: yes].
    #[arg(long, value_name = "yes|no", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    record: Option<bool>,
    /// How long to keep its recordings, such as 30d or forever [default: recording.retention].
    #[arg(long, value_name = "TIME")]
    retention: Option<String>,
    /// Length of one recording file, such as 10m [default: recording.segment_duration].
    #[arg(long, value_name = "TIME")]
    segment_duration: Option<String>,
    /// Use the camera's clock for timestamps instead of the node's.
    #[arg(long)]
    absolute_timestamp: bool,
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
            Self::List {
                csv,
                secrets,
                access,
            } => list(&Api::new(&access)?, csv, secrets).await,
            Self::Remove { name, access } => remove(&Api::new(&access)?, &name).await,
        }
    }
}

impl Add {
    async fn run(self) -> anyhow::Result<()> {
        let name = &self.name;
        let entry = self.entry()?;
        let answer = probe(&entry).await?;
        let api = Api::new(&self.access)?;
        warn_of_publisher(&api, name).await?;
        let add = |current: &SettingsView, document: &mut DocumentMut| {
            require_fleet_inventory(current)?;
            ensure!(
                !has(&cameras(document)?, name),
                "camera {name} already exists; run `mtxfleet camera remove {name}` first"
            );
            ensure!(
                !plan::has_other_source(document, name),
                "path {name} already has a source; remove it with `mtxfleet settings edit` first"
            );
            let note = earlier_retention(document, name).filter(|_| self.retention.is_none());
            insert(&entry, document).map(|()| note.unwrap_or_default())
        };

        let (note, rollout) = change(&api, &format!("camera {name} added"), add).await?;
        print_text(format!("{answer}\nAdded camera {name}. {rollout}\n{note}"))?;

        let urls = super::urls::of_fleet(&api).await?;
        let rtsp = urls.watch.map(|base| format!("  {base}{name}\n"));
        let page = urls.browser.map(|base| format!("  {base}#{name}\n"));
        print_text(rtsp.into_iter().chain(page).collect::<String>())
    }

    /// Collects the camera's keys. Prompts for the password if there is a user and the URL has no
    /// password.
    fn entry(&self) -> anyhow::Result<CameraEntry> {
        check_name(&self.name).map_err(anyhow::Error::msg)?;
        let CameraUrl {
            url,
            user,
            password,
        } = CameraUrl::split(&self.url);
        ensure!(
            user.is_none() || self.user.is_none(),
            "the URL already has a user name; remove the name from the URL, or omit --user"
        );

        let mut entry = CameraEntry {
            place: format!("camera {}", self.name),
            name: self.name.clone(),
            fields: Vec::new(),
        };
        entry.set("url", Some(url));
        if let Some(user) = user.or(self.user.clone()) {
            let advice = "pass the password on standard input, or write the URL as rtsp://USER:@HOST if \
                 the password is empty";
            let prompt = || {
                input::hidden_password(&format!("Password for {user} on {}: ", self.name), advice)
            };
            let password = password.map_or_else(prompt, Ok)?;
            entry.set("user", Some(user));
            entry.set("password", Some(password));
        }

        entry.set("transport", self.transport.as_deref());
        entry.set(
            "fingerprint",
            self.fingerprint.as_deref().map(normalize_fingerprint),
        );
        entry.set("record", self.record);
        entry.set("retention", self.retention.as_deref());
        entry.set("segment_duration", self.segment_duration.as_deref());
        entry.set(
            "absolute_timestamp",
            self.absolute_timestamp.then_some(true),
        );
        entry.set("single_connection", self.single_connection.then_some(true));

        // Drop the unset fields, so that they do not remove existing values. In particular, an
        // earlier camera of this name may have a retention that still protects its recordings.
        entry.fields.retain(|(_, value)| value.is_some());
        Ok(entry)
    }
}

/// A pulled camera takes its name from a publisher, which may be a mistake. Scripts are not asked.
async fn warn_of_publisher(api: &Api, name: &str) -> anyhow::Result<()> {
    let live: Vec<StreamView> = api.get("/v1/streams").await?;
    if live
        .iter()
        .any(|it| it.stream.pushed && it.stream.name.as_str() == name)
    {
        // `camera remove` would delete the publisher's own path too.
        let undo = match api.settings(None).await?.version {
            Some(current) => format!("settings restore {}", current.version),
            None => format!("camera remove {name}"),
        };
        eprintln!(
            "warning: a client is publishing {name}. This disconnects it and its viewers, and it \
             cannot return. If that is a mistake, run `mtxfleet {undo}` before any other change."
        );
        input::confirm("Replace the publisher?", !std::io::stdin().is_terminal())?;
    }
    Ok(())
}

/// Describes a retention that the name already has, such as that of a removed camera.
fn earlier_retention(document: &DocumentMut, name: &str) -> Option<String> {
    let overrides = document
        .get("recording")?
        .get("camera")?
        .as_array_of_tables()?;
    let own = overrides.iter().find(|it| text(it, "name") == Some(name))?;
    Some(format!(
        "The name {name} already had the retention {}, which still applies. To change it, run \
         `mtxfleet settings edit`.\n",
        text(own, "retention")?
    ))
}

fn insert(entry: &CameraEntry, document: &mut DocumentMut) -> anyhow::Result<()> {
    let mut errors = Vec::new();
    plan::apply_cameras(
        std::slice::from_ref(entry),
        document,
        &mut Vec::new(),
        &mut errors,
    )?;
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Fails if the node would ignore cameras in the fleet settings.
pub(super) fn require_fleet_inventory(current: &SettingsView) -> anyhow::Result<()> {
    ensure!(
        !current
            .own
            .iter()
            .any(|key| key.starts_with("cameras.file") || key.starts_with("cameras.redis")),
        "this command cannot change the cameras, because this fleet reads them from a separate \
         inventory; edit the file named by cameras.file in agent.toml, or the inventory in Redis \
         if cameras.redis is set"
    );
    Ok(())
}

/// Connects to the camera from this machine and describes the result.
async fn probe(entry: &CameraEntry) -> anyhow::Result<String> {
    let mut document = DocumentMut::new();
    insert(entry, &mut document)?;
    let inventory = tables(&mut document, "camera")?
        .get(0)
        .map(validate)
        .transpose()
        .map_err(|errors| anyhow!(errors.join("\n")))?;
    let Some(found) = inventory.and_then(|inventory| inventory.cameras.into_values().next()) else {
        return Ok(String::new());
    };

    Ok(
        match camera::probe(&found, mtxfleet_mediamtx::version::installed("mediamtx")).await {
            Ok(()) => "The camera is reachable from this machine.".to_owned(),
            Err(fault) => format!(
                "Cannot read the camera from this machine: {fault}. The fleet will keep retrying."
            ),
        },
    )
}

async fn list(api: &Api, csv: bool, secrets: bool) -> anyhow::Result<()> {
    let mut document = document(&api.settings(None).await?)?;
    let cameras = cameras(&mut document)?;
    if csv {
        return print_text(spreadsheet::write(
            &cameras,
            tables(&mut document, "recording.camera")?,
            secrets,
        ));
    }

    let mut shown = table::Table::new(&["CAMERA", "URL", "USER"]);
    for camera in &cameras {
        shown.row(
            ["name", "url", "user"]
                .map(|key| url_secrets::hide(text(camera, key).unwrap_or_default()))
                .to_vec(),
        );
    }
    print_text(shown)
}

async fn remove(api: &Api, name: &str) -> anyhow::Result<()> {
    let remove = |_: &SettingsView, document: &mut DocumentMut| {
        ensure!(
            has(&cameras(document)?, name),
            "there is no camera {name}; run `mtxfleet camera list` to see all cameras"
        );
        mtxfleet_import::retentions::drop_unless_longer(document, name)?;
        remove_path(document, name)
    };
    let ((), rollout) = change(api, &format!("camera {name} removed"), remove).await?;
    let exists = |document: &mut DocumentMut| Ok(has(&cameras(document)?, name));
    let removed = describe_removal(api, &format!("camera {name}"), exists).await;
    print_text(format!("{removed} {rollout}\n"))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        add: Add,
    }

    fn settings_after(arguments: &str) -> toml::Table {
        let entry = Line::parse_from(["add"].into_iter().chain(arguments.split(' ')))
            .add
            .entry()
            .expect("valid");
        let mut document = DocumentMut::new();
        insert(&entry, &mut document).expect("valid");
        document.to_string().parse().expect("TOML")
    }

    #[test]
    fn password_in_url_skips_the_prompt_even_if_empty() {
        for (credentials, password) in [("admin:a%23+b@c", "a#+b@c"), ("admin:", "")] {
            let settings = settings_after(&format!("yard rtsp://{credentials}@10.1.1.20/a"));
            let fields = ["url", "user", "password"].map(|key| settings["camera"][0][key].as_str());
            assert_eq!(fields, ["rtsp://10.1.1.20/a", "admin", password].map(Some));
        }
    }

    #[test]
    fn a_retention_that_the_name_already_has_is_reported() {
        let settings = "[[recording.camera]]\nname = 'yard'\nretention = '1m'"
            .parse()
            .expect("TOML");
        assert!(earlier_retention(&settings, "yard").is_some_and(|it| it.contains("retention 1m")));
        assert_eq!(earlier_retention(&settings, "gate"), None);
    }

    #[test]
    fn every_option_is_stored() {
        let options = "--transport udp --record no --retention 30d --segment-duration 10m \
             --absolute-timestamp --single-connection";
        let settings = settings_after(&format!(
            "yard rtsps://10.1.1.20/a --fingerprint {} {options}",
            ["AB"; 32].join(":")
        ));
        let expected = format!(
            "[[camera]]\nname = 'yard'\nurl = 'rtsps://10.1.1.20/a'\ntransport = 'udp'\nfingerprint = '{}'\nrecord = false\n\
             absolute_timestamp = true\nsingle_connection = true\n\
             [[recording.camera]]\nname = 'yard'\nretention = '30d'\nsegment_duration = '10m'\n",
            "ab".repeat(32)
        );

        assert_eq!(Ok(settings), expected.parse());
    }

    #[test]
    fn name_of_an_on_demand_path_is_taken() {
        let text = "paths.yard = { source = 'rtsp://h/a', sourceOnDemand = true }\npaths.gate.record = true";
        let settings = text.parse().expect("TOML");
        assert!(
            plan::has_other_source(&settings, "yard") && !plan::has_other_source(&settings, "gate")
        );
    }
}
