//! Stores the encrypted copy of the fleet settings next to the recordings.

use std::path::Path;

use super::Archive;

/// Returns the object key of a settings copy. It cannot collide with a segment's key, because those
/// always contain a slash.
fn key(name: &str) -> String {
    format!("mtxfleet-settings-{name}")
}

impl Archive {
    /// # Errors
    /// Fails if the storage is unreachable or rejects the request.
    pub async fn load_settings(&self, name: &str) -> anyhow::Result<Option<Vec<u8>>> {
        let Some(response) = self.storage.get(&key(name)).await? else {
            return Ok(None);
        };
        Ok(Some(response.bytes().await?.into()))
    }

    /// # Errors
    /// Fails if the storage is unreachable or rejects the request.
    pub async fn save_settings(&self, name: &str, file: &Path, length: u64) -> anyhow::Result<()> {
        Ok(self.storage.put(&key(name), file, length).await?)
    }
}
