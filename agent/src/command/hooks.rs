//! The two commands through which MediaMTX runs hooks. The agent decides which hooks run, but they
//! run as MediaMTX's user.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt as _;
use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_control::hooks::{
    CLIENTS_PATH, ClientHook, STREAM_PATH, TOKEN_VARIABLE, running_marker,
};
use mtxfleet_daemon::process::stop_signal;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, kill_process_group};
use serde::de::DeserializeOwned;
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::sleep;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The same delay as in MediaMTX.
const RESTART_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub struct Hook {
    #[arg(long)]
    agent: SocketAddr,
    key: String,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Hook {
    /// Replaces this process with the command, unless the stream has only moved. Without an answer
    /// from the agent, the command runs.
    pub async fn run(self) -> anyhow::Result<()> {
        let stream = std::env::var("MTX_PATH").unwrap_or_default();
        let request = client()?
            .get(format!("http://{}{STREAM_PATH}", self.agent))
            .query(&[("stream", &stream), ("key", &self.key)]);
        if !fetch(request).await.unwrap_or(true) {
            return Ok(());
        }

        // The command inherits the socket, which tells the agent that it is still running.
        let marker = UnixDatagram::bind_addr(&running_marker(self.agent, &stream, &self.key)?);
        marker
            .iter()
            .try_for_each(|socket| fcntl_setfd(socket, FdFlags::empty()))?;
        Err(std::process::Command::new(&self.command[0])
            .args(&self.command[1..])
            .exec())
        .with_context(|| format!("cannot run {}", self.key))
    }
}

#[derive(Debug, clap::Args)]
pub struct ClientHooks {
    #[arg(long)]
    agent: SocketAddr,
}

impl ClientHooks {
    pub async fn run(self) -> anyhow::Result<()> {
        let mut tasks = JoinSet::new();
        tokio::select! { result = self.follow(&mut tasks) => result?, () = stop_signal()? => {} }
        tasks.join_all().await;
        Ok(())
    }

    /// Follows the agent's list until MediaMTX exits. Nothing changes while the agent does not
    /// answer.
    async fn follow(&self, tasks: &mut JoinSet<()>) -> anyhow::Result<()> {
        let token = std::env::var(TOKEN_VARIABLE).context(TOKEN_VARIABLE)?;
        let client = client()?;
        let mediamtx = rustix::process::getppid();
        let mut present = BTreeMap::new();

        while rustix::process::getppid() == mediamtx {
            let request = client
                .get(format!("http://{}{CLIENTS_PATH}", self.agent))
                .bearer_auth(&token);
            if let Ok(hooks) = fetch::<BTreeMap<String, ClientHook>>(request).await {
                present.retain(|key, _| hooks.contains_key(key));
                for (key, hook) in hooks {
                    present.entry(key).or_insert_with(|| {
                        let (presence, left) = oneshot::channel();
                        tasks.spawn(accompany(hook, left));
                        presence
                    });
                }
            }
            while tasks.try_join_next().is_some() {}
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Runs the first command until the client has left, and then the second.
async fn accompany(hook: ClientHook, left: oneshot::Receiver<()>) {
    let mut child = None;
    let running = async {
        loop {
            child = spawn(&hook.start, &hook.environment);
            if let Some(child) = &mut child {
                _ = child.wait().await;
            }
            sleep(if hook.restarts {
                RESTART_DELAY
            } else {
                Duration::MAX
            })
            .await;
        }
    };
    tokio::select! { () = running => {}, _ = left => {} }

    if let Some(group) = child.and_then(|child| Pid::from_raw(child.id()?.cast_signed())) {
        _ = kill_process_group(group, Signal::INT);
    }
    if let Some(mut child) = spawn(&hook.end, &hook.environment) {
        _ = child.wait().await;
    }
}

/// As MediaMTX does, this splits the command before it replaces variables.
fn spawn(command: &str, environment: &BTreeMap<String, String>) -> Option<Child> {
    let words = split(command).or_else(|| {
        eprintln!("a hook has unbalanced quotes");
        None
    })?;
    let mut words = words.iter().map(|word| expand(word, environment));
    let mut command = Command::new(words.next()?);
    command
        .args(words)
        .env_remove(TOKEN_VARIABLE)
        .env_remove("MTX_PATH")
        .env_remove("RTSP_PATH")
        .envs(environment)
        .process_group(0);
    command
        .spawn()
        .inspect_err(|error| eprintln!("cannot run a hook: {error}"))
        .ok()
}

/// Splits a command into words. Like MediaMTX, this joins continued lines and treats `#` as an
/// ordinary character.
fn split(command: &str) -> Option<Vec<String>> {
    // shlex would read `#` as the start of a comment. Replace it temporarily with NUL, which is
    // invalid in an argument.
    let words = shlex::split(&command.replace("\\\n", "").replace('#', "\0"))?;
    Some(words.iter().map(|word| word.replace('\0', "#")).collect())
}

/// Replaces `$NAME` and `${NAME}`.
fn expand(word: &str, environment: &BTreeMap<String, String>) -> String {
    let mut parts = word.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let length = part
            .find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .unwrap_or(part.len());
        let (name, rest) = part
            .strip_prefix('{')
            .and_then(|rest| rest.split_once('}'))
            .unwrap_or(part.split_at(length));
        expanded += &match name {
            "" => "$".to_owned(),
            name => environment
                .get(name)
                .cloned()
                .or_else(|| std::env::var(name).ok())
                .unwrap_or_default(),
        };
        expanded += rest;
    }
    expanded
}

fn client() -> reqwest::Result<reqwest::Client> {
    mtxfleet_sys::agent_credentials::direct_to(Vec::new())
        .timeout(REQUEST_TIMEOUT)
        .build()
}

async fn fetch<T: DeserializeOwned>(request: reqwest::RequestBuilder) -> reqwest::Result<T> {
    request.send().await?.error_for_status()?.json().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continued_lines_and_hash_signs_give_the_words_of_mediamtx() {
        let words = split("notify \\\n  #alerts 'a # b'").unwrap();
        assert_eq!(words, ["notify", "#alerts", "a # b"]);
    }
}
