//! `mtxfleet doorman` runs the authentication fallback. It shares the agent's authentication port, so that MediaMTX can
//! still authenticate clients while the agent is down.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use super::logins::Logins;
use super::process::{LogLevel, log_by, stop_signal};
use crate::config::Config;
use crate::edge::access::DoormanServer;
use crate::edge::clock::Clock;
use crate::edge::settings::disk;
use crate::edge::systemd::Systemd;

const LOOK_EVERY: Duration = Duration::from_secs(2);

/// With an authentication server or JSON Web Tokens, MediaMTX asks the agent to authenticate each client. This service
/// answers the same requests on the same address, so that restarting either process does not lock clients out. SIGHUP
/// reloads the configuration.
#[derive(Debug, clap::Args)]
pub struct Doorman {
    /// Path to the agent's TOML configuration file.
    #[arg(long, default_value = "/etc/mtxfleet/agent.toml")]
    config: PathBuf,
}

impl Doorman {
    pub async fn run(self) -> anyhow::Result<()> {
        super::account::become_owner_of(&self.config)?;
        let config = Config::load(&self.config)?;
        let set_level = log_by(&config.log);
        answer(&self.config, config, set_level).await
    }
}

/// Serves authentication requests until a stop signal arrives. Returns immediately if MediaMTX does not use HTTP
/// authentication.
async fn answer(file: &Path, config: Config, set_level: LogLevel) -> anyhow::Result<()> {
    let mut hangup = signal(SignalKind::hangup())?;
    let mut stop = std::pin::pin!(stop_signal()?);
    let mut logins = Logins::start(&config).await?;
    if let Some(systemd) = Systemd::of_environment() {
        systemd.say_ready();
    }
    if logins.servers.is_empty() {
        tracing::info!("the authentication fallback is not needed, because neither access.http nor access.jwks is set; exiting");
        return Ok(());
    }
    let addresses: Vec<_> = logins.servers.iter().map(DoormanServer::address).collect();
    tracing::info!(?addresses, "authentication fallback started");
    let next_end = |config: &Config| config.access.as_ref().and_then(|access| access.next_end);
    let mut ends = next_end(&config);
    // Watch both files for changes. The agent saves the fleet settings to the first, and `mtxfleet reload` notifies
    // only the agent.
    let settings = config.node.state_dir.join(disk::FILE);
    let written = || [&*settings, file].map(|file| std::fs::metadata(file).and_then(|file| file.modified()).ok());
    let (mut known, mut looks) = (written(), tokio::time::interval(LOOK_EVERY));
    // A rejected configuration is retried on every tick, because a file that it names may appear later.
    let mut is_refused = false;
    loop {
        tokio::select! {
            () = &mut stop => break,
            Some(()) = hangup.recv() => is_refused = false,
            _ = looks.tick() => {
                let now = written();
                if now == known && !is_refused && ends.is_none_or(|end| end > Clock::wall()) {
                    continue;
                }
                is_refused &= std::mem::replace(&mut known, now) == now;
            }
        }
        let followed = async {
            let new = Config::load(file)?;
            logins.follow(&new).await?;
            anyhow::Ok(new)
        };
        match followed.await {
            Ok(new) => {
                (ends, is_refused) = (next_end(&new), false);
                set_level(&new.log.level);
                tracing::info!("configuration reloaded");
            }
            Err(_) if std::mem::replace(&mut is_refused, true) => {}
            Err(errors) => tracing::error!("the new configuration is invalid; keeping the current users:\n{errors:#}"),
        }
    }
    logins.leave().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use mtxfleet_test_support::real_server::free_address;
    use serde_json::json;

    use super::*;
    use crate::edge::server_file::compose;
    use crate::edge::tls;

    const USER: &str = "[[access.user]]\nname = \"a\"\npublish = [\"*\"]\n\
                        password = \"sha256:6nHCWnpgIka0w5gkuFVniJSpb0O7m3ExnDlwCh4EUiI=\"\n";

    fn write(file: &Path, access: &str) -> Config {
        let key = "0f".repeat(32);
        let text = format!(
            "node.role = \"ingestion\"\nnode.advertise = \"10.0.0.7\"\ncluster = {{ name = \"a\", key = \"{key}\" }}\n\
             mediamtx.file = \"mediamtx.yml\"\n{access}"
        );
        std::fs::write(file, text).expect("written");
        Config::load(file).expect("good")
    }

    #[tokio::test]
    async fn it_ends_well_where_mediamtx_asks_nobody() {
        tls::install_crypto();
        let folder = tempfile::tempdir().expect("a directory");
        let file = folder.path().join("agent.toml");
        for access in ["", USER] {
            let config = write(&file, access);
            let ended = tokio::time::timeout(Duration::from_secs(20), answer(&file, config, Box::new(|_| {}))).await;
            ended.expect("the command exits").expect("an error would make systemd restart the service");
        }
    }

    /// MediaMTX's file is only rewritten once no client is connected, which may take days.
    #[tokio::test]
    async fn a_mediamtx_that_still_asks_is_answered_by_what_the_configuration_says_now() {
        tls::install_crypto();
        let folder = tempfile::tempdir().expect("a directory");
        let file = folder.path().join("agent.toml");
        let elsewhere = format!("[access]\nhttp = \"http://127.0.0.1:1/\"\ndoorman = \"{}\"\n", free_address());
        for (access, lets_anybody) in [("", true), (USER, false), (&elsewhere, false)] {
            let asked = free_address();
            let before = write(&file, &format!("[access]\nhttp = \"http://127.0.0.1:1/\"\ndoorman = \"{asked}\"\n"));
            let text = compose(&before).expect("good").document.to_string();
            std::fs::write(folder.path().join("mediamtx.yml"), text).expect("written");

            let config = write(&file, access);
            let fleet = config.cluster.key.fleet_credentials();
            let ask = async |question: serde_json::Value| {
                let request = reqwest::Client::new().post(format!("http://{asked}/")).json(&question);
                request.send().await.map(|answer| answer.status().is_success())
            };
            let answers = async {
                let api = json!({ "action": "api", "ip": "127.0.0.1", "user": fleet.user, "password": fleet.password });
                while ask(api.clone()).await.is_err() {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                let camera = json!({ "action": "publish", "ip": "10.0.0.9", "path": "cam1" });
                [ask(api).await, ask(camera).await].map(|answer| answer.expect("answered"))
            };
            tokio::select! {
                ended = answer(&file, config, Box::new(|_| {})) => panic!("{access}: {ended:?}"),
                answers = answers => assert_eq!(answers, [true, lets_anybody], "{access}"),
            }
        }
    }

    /// `mtxfleet reload` notifies only the agent, so this process must notice the change itself.
    #[tokio::test]
    async fn a_next_key_is_taken_without_a_signal_also_where_its_file_comes_later() {
        tls::install_crypto();
        let folder = tempfile::tempdir().expect("a directory");
        let (file, asked) = (folder.path().join("agent.toml"), free_address());
        let config = write(&file, &format!("[access]\nhttp = \"http://127.0.0.1:1/\"\ndoorman = \"{asked}\"\n"));
        let until_let_in = async |key: u8| {
            let fleet = crate::config::ClusterKey::new([key; 32]).fleet_credentials();
            let api = json!({ "action": "api", "ip": "127.0.0.1", "user": fleet.user, "password": fleet.password });
            let client = reqwest::Client::new();
            let ask = || client.post(format!("http://{asked}/")).json(&api).send();
            while !ask().await.is_ok_and(|answer| answer.status().is_success()) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let replaced = async {
            until_let_in(0x0f).await;
            let text = std::fs::read_to_string(&file).expect("read");
            std::fs::write(&file, text.replace(" }", ", next_key_file = \"next.key\" }")).expect("written");
            tokio::time::sleep(LOOK_EVERY * 3 / 2).await;
            std::fs::write(folder.path().join("next.key"), "1e".repeat(32)).expect("written");
            until_let_in(0x1e).await;
        };
        tokio::select! {
            ended = answer(&file, config, Box::new(|_| {})) => panic!("{ended:?}"),
            done = tokio::time::timeout(Duration::from_secs(20), replaced) => done.expect("the new key is accepted"),
        }
    }
}
