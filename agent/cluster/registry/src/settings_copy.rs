//! Stores the encrypted copy of the fleet settings. The key has no expiry, so `volatile-*` eviction
//! policies leave it alone.

use mtxfleet_redis::ConnectError;
use redis::FromRedisValue;

use super::Link;

/// Reads and writes the encrypted copy of the fleet settings in Redis. Each method opens its own
/// connection, because they are called only about once a minute.
#[derive(Debug, Clone)]
pub struct SettingsCopy(pub(super) Link);

impl SettingsCopy {
    /// # Errors
    /// Fails if Redis is unreachable or rejects the command.
    pub async fn load(&self, name: &str) -> Result<Option<Vec<u8>>, ConnectError> {
        self.query(redis::cmd("HGET").arg(self.key()).arg(name))
            .await
    }

    /// # Errors
    /// Fails if Redis is unreachable or rejects the command.
    pub async fn save(&self, name: &str, copy: &[u8]) -> Result<(), ConnectError> {
        self.query(redis::cmd("HSET").arg(self.key()).arg(name).arg(copy))
            .await
    }

    fn key(&self) -> String {
        self.0.keys.table("settings")
    }

    async fn query<T: FromRedisValue>(&self, command: &redis::Cmd) -> Result<T, ConnectError> {
        self.0.query(&mut self.0.connect().await?, command).await
    }
}
