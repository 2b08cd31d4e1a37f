//! `mtxfleet auth-fallback` runs the authentication fallback. It shares the agent's authentication
//! port, so that MediaMTX can still authenticate clients while the agent is down.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mtxfleet_auth::AuthListener;
use mtxfleet_config::Config;
use mtxfleet_config::saved::disk;
use mtxfleet_daemon::adapter::systemd::Systemd;
use mtxfleet_daemon::auth::AuthService;
use mtxfleet_daemon::process::{LogLevel, init_logging, stop_signal};
use mtxfleet_sys::clock::Clock;
use tokio::signal::unix::{SignalKind, signal};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// With an authentication server or JSON Web Tokens, MediaMTX asks the agent to authenticate each
/// client. This service answers the same requests on the same address, so that restarting either
/// process does not lock clients out. SIGHUP reloads the configuration.
#[derive(Debug, clap::Args)]
pub struct AuthFallback {
    /// Path to the agent's TOML configuration file.
    #[arg(long, default_value = "/etc/mtxfleet/agent.toml")]
    config: PathBuf,
}

impl AuthFallback {
    pub async fn run(self) -> anyhow::Result<()> {
        mtxfleet_daemon::account::become_owner_of(&self.config)?;
        let config = Config::load(&self.config)?;
        let set_level = init_logging(&config.log);
        serve(&self.config, config, set_level).await
    }
}

/// Serves authentication requests until a stop signal arrives. Returns immediately if MediaMTX does
/// not use HTTP authentication.
async fn serve(file: &Path, config: Config, set_level: LogLevel) -> anyhow::Result<()> {
    let mut hangup = signal(SignalKind::hangup())?;
    let mut stop = std::pin::pin!(stop_signal()?);
    let mut auth = AuthService::start(&config).await?;
    if let Some(systemd) = Systemd::from_env() {
        systemd.notify_ready();
    }

    if auth.servers.is_empty() {
        tracing::info!(
            "exiting, because `mtxfleet auth-fallback` is only needed with an external \
             authentication server, and neither access.http nor access.jwks is set"
        );
        return Ok(());
    }

    let addresses: Vec<_> = auth.servers.iter().map(AuthListener::address).collect();
    tracing::info!(?addresses, "authentication fallback started");
    let next_end = |config: &Config| config.access.as_ref().and_then(|access| access.next_expiry);
    let mut ends = next_end(&config);

    // Watch the saved fleet settings and `agent.toml` for changes. This process gets no other
    // notice of them, because `mtxfleet reload` notifies only the agent.
    let settings = config.node.state_dir.join(disk::FILE);
    let written = || {
        [&*settings, file].map(|file| {
            std::fs::metadata(file)
                .and_then(|file| file.modified())
                .ok()
        })
    };
    let mut known = written();
    let mut ticks = tokio::time::interval(POLL_INTERVAL);

    // A rejected configuration is retried on every tick, because a file that it names may appear
    // later.
    let mut is_refused = false;
    loop {
        tokio::select! {
            () = &mut stop => break,
            Some(()) = hangup.recv() => is_refused = false,
            _ = ticks.tick() => {
                let now = written();
                if now == known && !is_refused && ends.is_none_or(|end| end > Clock::wall()) {
                    continue;
                }
                is_refused &= std::mem::replace(&mut known, now) == now;
            }
        }

        let followed = async {
            let new = Config::load(file)?;
            auth.reconfigure(&new).await?;
            anyhow::Ok(new)
        };
        match followed.await {
            Ok(new) => {
                ends = next_end(&new);
                is_refused = false;
                set_level(&new.log.level);
                tracing::info!("configuration reloaded");
            }
            Err(_) if std::mem::replace(&mut is_refused, true) => {}
            Err(errors) => tracing::error!(
                "the new configuration is invalid; keeping the current users:\n{errors:#}"
            ),
        }
    }

    auth.shutdown().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use mtxfleet_daemon::adapter::server_file::compose;
    use mtxfleet_sys::tls;
    use mtxfleet_test_support::real_server::free_address;
    use serde_json::json;

    use super::*;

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
    async fn exits_successfully_when_not_needed() {
        tls::install_crypto();
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("agent.toml");
        for access in ["", USER] {
            let config = write(&file, access);
            let ended = tokio::time::timeout(
                Duration::from_secs(20),
                serve(&file, config, Box::new(|_| {})),
            )
            .await;
            ended
                .expect("the command exits")
                .expect("an error would make systemd restart the service");
        }
    }

    /// The old authentication address must still be served, because MediaMTX's file is rewritten
    /// only when no client is connected. That may take days.
    #[tokio::test]
    async fn old_auth_address_is_served_with_the_current_configuration() {
        tls::install_crypto();
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("agent.toml");
        let elsewhere = format!(
            "[access]\nhttp = \"http://127.0.0.1:1/\"\ndoorman = \"{}\"\n",
            free_address()
        );
        for (access, is_open) in [("", true), (USER, false), (&elsewhere, false)] {
            let auth_address = free_address();
            let before = write(
                &file,
                &format!(
                    "[access]\nhttp = \"http://127.0.0.1:1/\"\ndoorman = \"{auth_address}\"\n"
                ),
            );
            let text = compose(&before).expect("good").document.to_string();
            std::fs::write(dir.path().join("mediamtx.yml"), text).expect("written");

            let config = write(&file, access);
            let fleet = config.cluster.key.fleet_credentials();
            let ask = async |question: serde_json::Value| {
                let request = reqwest::Client::new()
                    .post(format!("http://{auth_address}/"))
                    .json(&question);
                request
                    .send()
                    .await
                    .map(|answer| answer.status().is_success())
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
                ended = serve(&file, config, Box::new(|_| {})) => panic!("{access}: {ended:?}"),
                answers = answers => assert_eq!(answers, [true, is_open], "{access}"),
            }
        }
    }

    /// `mtxfleet reload` notifies only the agent, so this process must notice the change itself.
    #[tokio::test]
    async fn next_key_is_picked_up_without_a_signal_even_if_its_file_appears_later() {
        tls::install_crypto();
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("agent.toml");
        let auth_address = free_address();
        let config = write(
            &file,
            &format!("[access]\nhttp = \"http://127.0.0.1:1/\"\ndoorman = \"{auth_address}\"\n"),
        );
        let wait_until_accepted = async |key: u8| {
            let fleet = mtxfleet_config::ClusterKey::new([key; 32]).fleet_credentials();
            let api = json!({ "action": "api", "ip": "127.0.0.1", "user": fleet.user, "password": fleet.password });
            let client = reqwest::Client::new();
            let ask = || {
                client
                    .post(format!("http://{auth_address}/"))
                    .json(&api)
                    .send()
            };
            while !ask().await.is_ok_and(|answer| answer.status().is_success()) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };

        let replaced = async {
            wait_until_accepted(0x0f).await;
            let text = std::fs::read_to_string(&file).expect("read");
            std::fs::write(
                &file,
                text.replace(" }", ", next_key_file = \"next.key\" }"),
            )
            .expect("written");
            tokio::time::sleep(POLL_INTERVAL * 3 / 2).await;
            std::fs::write(dir.path().join("next.key"), "1e".repeat(32)).expect("written");
            wait_until_accepted(0x1e).await;
        };

        tokio::select! {
            ended = serve(&file, config, Box::new(|_| {})) => panic!("{ended:?}"),
            done = tokio::time::timeout(Duration::from_secs(20), replaced) => done.expect("the new key is accepted"),
        }
    }
}
