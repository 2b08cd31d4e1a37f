//! Verifies passwords on the blocking thread pool, and remembers the correct ones so that Argon2
//! runs once per password.
//!
//! The cache only records that a password matches a hash. The caller checks the path, action and
//! address on every request, and passes the hashes that are configured now. A cached result
//! therefore grants nothing by itself, and is never found again once the user is removed or the
//! password changes.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::password;

/// How long a verified password stays cached. It is long enough that the entry usually still exists
/// when a camera reconnects after a network outage.
const CACHE_TTL: Duration = Duration::from_secs(12 * 3600);

/// The maximum number of cached results. Only correct passwords are cached, so clients without a
/// valid password cannot fill the cache.
const MAX_CACHED: usize = 20_000;

/// The key of a cached password check: a digest of the submitted password and of the stored hashes,
/// which include their salts.
type CacheKey = [u8; 32];

#[derive(Debug)]
pub(super) struct Verifier {
    /// Limits how many passwords are hashed concurrently.
    pub(super) permits: Arc<Semaphore>,
    cache: Mutex<HashMap<CacheKey, (Instant, Vec<String>)>>,
}

impl Verifier {
    pub(super) fn new(concurrency: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(concurrency)),
            cache: Mutex::default(),
        }
    }

    /// Returns the distinct hashes that `password` matches.
    pub(super) async fn matching(&self, mut hashes: Vec<String>, password: &str) -> Vec<String> {
        if hashes.is_empty() {
            return hashes;
        }
        hashes.sort();
        hashes.dedup();

        let key = Sha256::new()
            .chain_update(hashes.join("\n"))
            .chain_update([0])
            .chain_update(password)
            .finalize()
            .into();
        if let Some(matching) = self.cached(&key) {
            return matching;
        }
        let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await else {
            return Vec::new();
        };

        // Another request may have verified the same password while this one waited.
        if let Some(matching) = self.cached(&key) {
            return matching;
        }

        let password = password.to_owned();
        let hashing = tokio::task::spawn_blocking(move || {
            hashes.retain(|hash| password::verify(hash, &password));
            // The permit stays taken until the hashing ends, even if the request is cancelled.
            (hashes, permit)
        });
        let Ok((matching, _permit)) = hashing.await else {
            return Vec::new();
        };

        if !matching.is_empty() {
            let mut cache = self.cache();
            cache.retain(|_, (verified, _)| verified.elapsed() < CACHE_TTL);
            if cache.len() < MAX_CACHED {
                cache.insert(key, (Instant::now(), matching.clone()));
            }
        }
        matching
    }

    fn cached(&self, key: &CacheKey) -> Option<Vec<String>> {
        let cache = self.cache();
        cache
            .get(key)
            .filter(|(verified, _)| verified.elapsed() < CACHE_TTL)
            .map(|(_, matching)| matching.clone())
    }

    fn cache(&self) -> MutexGuard<'_, HashMap<CacheKey, (Instant, Vec<String>)>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_verified_password_and_hash_skip_hashing_until_the_result_expires() {
        let [hash, other] = ["s3cret", "other"].map(|password| password::hash(password).unwrap());
        let verifier = Verifier::new(1);
        assert_eq!(
            verifier.matching(vec![hash.clone()], "s3cret").await,
            std::slice::from_ref(&hash)
        );
        assert!(
            verifier
                .matching(vec![hash.clone()], "wrong")
                .await
                .is_empty()
        );

        // While the only permit is taken, a result can only come from the cache.
        let _busy = verifier.permits.acquire().await.unwrap();
        tokio::time::pause();
        let is_cached = async |hash: &str, password: &str| {
            tokio::time::timeout(
                Duration::from_secs(1),
                verifier.matching(vec![hash.to_owned()], password),
            )
            .await
            .is_ok()
        };
        assert!(is_cached(&hash, "s3cret").await);
        assert!(!is_cached(&hash, "wrong").await && !is_cached(&other, "s3cret").await);

        tokio::time::advance(CACHE_TTL).await;
        assert!(!is_cached(&hash, "s3cret").await);
    }
}
