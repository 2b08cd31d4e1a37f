//! One simulated EC2 machine. It runs a media server and an agent, and restarts the agent as a
//! service manager would.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use mtxfleet_wire::{DrainRecord, NodeId, Role};

use super::{Image, Slot};
use crate::cluster::agent::Api;
use crate::cluster::media_server::{Listeners, MediaServer};
use crate::cluster::process::{Process, ProcessSpec};

#[derive(Debug)]
pub(super) struct Machine {
    /// The name of the slot (a fixed set of addresses) that the machine occupies.
    pub(super) slot: String,
    pub(super) api: Api,
    pub(super) at: Listeners,
    dir: PathBuf,
    agent: Process,
    server: Option<MediaServer>,
}

impl Machine {
    /// Starts the agent, configured with the model's metadata and API endpoints. The state
    /// directory may remain from an earlier boot.
    pub(super) fn boot(
        slot: &Slot,
        image: &Image,
        instance: &str,
        metadata: &str,
        services: &str,
    ) -> Result<Self> {
        let dir = image.dir.join(instance);
        std::fs::create_dir_all(&dir)?;
        let config = dir.join("agent.toml");
        let text = slot
            .config
            .replace("{state}", &dir.join("state").display().to_string())
            + &format!(
                "[cloud]\ndriver = \"aws\"\npoll_every = \"1s\"\n[cloud.aws]\nmetadata_url = \"{metadata}\"\n\
                 autoscaling_url = \"{services}\"\nelb_url = \"{services}\"\n"
            );
        std::fs::write(&config, text).with_context(|| config.display().to_string())?;

        let spec = ProcessSpec::new(instance, &image.agent).args([
            "agent",
            "--config",
            &config.display().to_string(),
        ]);

        // This environment variable stops the agent from contacting the real AWS if an endpoint is
        // missing from its configuration.
        let agent = spec
            .env("MTXFLEET_ASKS_THIS_MACHINE_ONLY", "true")
            .start(&image.logs)?;
        let api = Api {
            node: NodeId::new(instance)?,
            url: format!("http://{}", slot.http),
            token: image.token.clone(),
        };
        Ok(Self {
            slot: slot.name.clone(),
            api,
            at: slot.at,
            dir,
            agent,
            server: None,
        })
    }

    /// Starts the media server unless it is already running.
    pub(super) fn start_server(&mut self, image: &Image) -> Result<()> {
        if self.server.is_none() {
            let node = &self.api.node;
            let role = Role::Distribution;
            let fleet = &image.credential;
            let dir = &self.dir;
            self.server = Some(MediaServer::start(
                &image.server,
                node,
                role,
                self.at,
                fleet,
                dir,
                &image.logs,
            )?);
        }

        Ok(())
    }

    pub(super) fn kill_agent(&mut self) {
        self.agent.signal(libc::SIGKILL);
    }

    /// Restarts the agent if it has exited. A failed restart is retried at the next poll.
    pub(super) fn restart_agent_if_exited(&mut self) {
        if self.agent.ended().is_some() {
            _ = self.agent.restart();
        }
    }

    /// Kills both processes immediately. Returns the drain record from the state file, because the
    /// agent can no longer be asked.
    pub(super) fn power_off(mut self) -> Option<DrainRecord> {
        if let Some(server) = &mut self.server {
            server.process.kill();
        }
        self.agent.kill();
        let file = std::fs::read(self.dir.join("state/drain.json")).ok()?;
        let mut drain: serde_json::Value = serde_json::from_slice(&file).ok()?;
        serde_json::from_value(drain["offline"].take()).ok()
    }
}
