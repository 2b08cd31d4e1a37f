//! Runs `redis-server` for the test cluster.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::address::Loopback;
use super::process::{Process, ProcessSpec};
use super::programs;
use super::wait::{TIMEOUT, wait_for};

/// What Redis retains when it is killed and restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Persistence {
    /// No data survives, as after a failover to an empty replica.
    Nothing,
    /// All data survives, because the append-only file is synced after every command.
    Everything,
}

/// The test cluster's Redis server.
#[derive(Debug)]
pub struct Redis {
    pub process: Process,
    address: SocketAddr,
}

impl Redis {
    /// Starts `redis-server` on a free loopback port.
    ///
    /// # Errors
    ///
    /// Fails if `redis-server` is not installed or does not respond.
    pub async fn start(
        loopback: &mut Loopback,
        persistence: Persistence,
        dir: &Path,
        logs: &Path,
    ) -> Result<Self> {
        let address = loopback.port()?;
        let data = dir.join("redis");
        std::fs::create_dir_all(&data)?;
        let append_only = if persistence == Persistence::Everything {
            "yes"
        } else {
            "no"
        };
        let spec = ProcessSpec::new("redis", programs::find("redis-server")?)
            .args([
                "--bind",
                &address.ip().to_string(),
                "--port",
                &address.port().to_string(),
            ])
            .args(["--daemonize", "no", "--protected-mode", "no", "--save", ""])
            .args([
                "--appendonly",
                append_only,
                "--appendfsync",
                "always",
                "--dir",
                &data.display().to_string(),
            ]);

        let mut redis = Self {
            process: spec.start(logs)?,
            address,
        };
        redis.wait_ready().await?;
        Ok(redis)
    }

    /// Returns `redis://host:port`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    /// Opens a connection for inspecting what the fleet wrote.
    ///
    /// # Errors
    /// Fails if Redis does not respond.
    pub async fn connect(&self) -> Result<redis::aio::MultiplexedConnection> {
        let client = redis::Client::open(self.url())?;
        client
            .get_multiplexed_async_connection()
            .await
            .with_context(|| format!("Redis at {}", self.address))
    }

    /// Restarts Redis after [`Process::kill`].
    ///
    /// # Errors
    /// Fails if Redis does not start.
    pub async fn restart(&mut self) -> Result<()> {
        self.process.restart()?;
        self.wait_ready().await
    }

    async fn wait_ready(&mut self) -> Result<()> {
        let client = redis::Client::open(self.url())?;
        wait_for("Redis to answer", TIMEOUT, async || -> Result<()> {
            self.process.check_alive()?;
            let mut connection = client.get_multiplexed_async_connection().await?;
            redis::cmd("PING")
                .query_async::<String>(&mut connection)
                .await?;
            Ok(())
        })
        .await
    }
}
