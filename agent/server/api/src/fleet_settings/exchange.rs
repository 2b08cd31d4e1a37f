//! Transfers versions of the fleet settings between agents. They are compressed and encrypted with
//! the cluster key, because they contain passwords.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_config_reader::ClusterKey;
use mtxfleet_fleet_settings::{History, Version};
use mtxfleet_gossip_cipher::{Cipher, NONCE, TAG};
use mtxfleet_recordings::fetch;
use mtxfleet_sys::agent_credentials::AgentCredentials;
use mtxfleet_wire::SettingsId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub const ADDRESS: &str = "/v1/settings/versions";

/// The maximum amount of settings text in one response. A single version that exceeds this limit is
/// still sent.
const BATCH_BYTES: usize = 1 << 20;
const MAX_RESPONSE_BYTES: usize = 8 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A request for missing versions of the fleet settings.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct KnownVersions {
    /// The versions that the calling agent already has.
    pub has: BTreeSet<SettingsId>,
}

/// Returns the encrypted versions that are missing from `known`.
///
/// # Errors
/// Fails if the operating system cannot provide random bytes.
pub fn encrypt_missing(
    history: &History,
    known: &KnownVersions,
    key: &ClusterKey,
) -> anyhow::Result<Vec<u8>> {
    let lacking = history.missing_from(&known.has, BATCH_BYTES);
    seal(
        &serde_json::to_vec(&lacking.iter().map(Arc::as_ref).collect::<Vec<&Version>>())?,
        key,
    )
}

fn seal(text: &[u8], key: &ClusterKey) -> anyhow::Result<Vec<u8>> {
    let mut packed = zstd::bulk::compress(text, 0)?;
    let mut nonce = [0; NONCE];
    getrandom::fill(&mut nonce).context("cannot get random bytes from the operating system")?;
    let tag = Cipher::new(&key.settings_key()).seal(&nonce, &[], &mut packed);
    Ok([&nonce[..], &tag, &packed].concat())
}

fn open(sealed: &[u8], keys: &[ClusterKey]) -> anyhow::Result<Vec<u8>> {
    let (nonce, rest) = sealed
        .split_first_chunk::<NONCE>()
        .context("the encrypted settings are truncated")?;
    let (tag, packed) = rest
        .split_first_chunk::<TAG>()
        .context("the encrypted settings are truncated")?;
    let with = |key: &ClusterKey| {
        let mut packed = packed.to_vec();
        Cipher::new(&key.settings_key())
            .open(nonce, &[], &mut packed, tag)
            .then_some(packed)
    };
    let packed = keys
        .iter()
        .find_map(with)
        .context("the settings were encrypted with a different cluster.key")?;

    Ok(zstd::bulk::decompress(&packed, MAX_RESPONSE_BYTES)?)
}

/// Fetches the versions that this agent lacks from the agent at `http`. One call may return only
/// some of them.
///
/// # Errors
/// Fails if the request fails or the response cannot be decrypted with any of `keys`.
pub async fn fetch_missing(
    client: &reqwest::Client,
    agent_login: &AgentCredentials,
    keys: &[ClusterKey],
    http: &str,
    has: BTreeSet<SettingsId>,
) -> anyhow::Result<Vec<Arc<Version>>> {
    let url = format!("{}{ADDRESS}", http.trim_end_matches('/'));
    let request = agent_login.sign(
        client
            .post(url)
            .json(&KnownVersions { has })
            .timeout(REQUEST_TIMEOUT),
        true,
    );
    let sealed = fetch(request, MAX_RESPONSE_BYTES).await?;
    decrypt(&sealed, keys)
}

/// Returns the versions in the output of [`encrypt_missing`], newest first.
///
/// # Errors
/// Fails if the data is damaged or was encrypted with none of `keys`.
pub fn decrypt(sealed: &[u8], keys: &[ClusterKey]) -> anyhow::Result<Vec<Arc<Version>>> {
    let versions: Vec<Version> = serde_json::from_slice(&open(sealed, keys)?)?;
    Ok(versions.into_iter().map(Arc::new).collect())
}

#[cfg(test)]
mod tests {
    use mtxfleet_fleet_settings::Change;
    use mtxfleet_wire::UnixMillis;

    use super::*;

    #[test]
    fn versions_decrypt_only_with_a_matching_key() {
        let [old, new] = [0x0f, 0xab].map(|byte| ClusterKey::new([byte; 32]));
        let mut history = History::default();
        let text = "token = \"s3cret-s3cret-s3cret\"\n".repeat(4);
        history
            .change(
                Change {
                    text,
                    ..Change::default()
                },
                1,
                UnixMillis(1),
            )
            .expect("create the first version");

        let sealed = encrypt_missing(
            &history,
            &KnownVersions {
                has: BTreeSet::new(),
            },
            &old,
        )
        .expect("sealed");
        assert!(!sealed.windows(6).any(|part| part == b"s3cret"));

        for keys in [&[old][..], &[new, old]] {
            let opened = open(&sealed, keys).expect("one of the keys matches");
            assert_eq!(
                serde_json::from_slice::<History>(&opened).expect("read"),
                history
            );
        }
        open(&sealed, &[new]).expect_err("a different key should fail");
        open(&sealed[..30], &[old]).expect_err("truncated data should fail");
    }
}
