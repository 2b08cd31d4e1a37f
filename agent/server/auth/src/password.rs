//! Hashes and verifies the passwords in `[access]`. The formats are those of MediaMTX:
//! `argon2:$argon2id$...`, or `sha256:` followed by base64.

use std::sync::{Mutex, PoisonError};

use argon2::password_hash::phc::PasswordHash;
use argon2::{Algorithm, Argon2, Block, Params, PasswordHasher as _, Version};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

/// The Argon2 cost is 4 MiB and three passes, as in MediaMTX's own example. MediaMTX computes the
/// hash for every request, so a thousand readers that reconnect together must not exhaust its
/// memory.
const MEMORY_KIB: u32 = 4096;
const PASSES: u32 = 3;

/// Whether MediaMTX would treat the text as a hash rather than as a plain password.
pub fn is_hash(text: &str) -> bool {
    text.starts_with("sha256:") || text.starts_with("argon2:")
}

/// Validates a new password hash, and returns it in the form that MediaMTX reads.
///
/// # Errors
/// Fails if the text is not a supported hash. The message does not include the text.
pub fn check(text: &str) -> Result<String, String> {
    let usable = match text.split_once(':') {
        Some(("argon2", hash)) => in_standard_form(hash),
        Some(("sha256", hash)) => STANDARD
            .decode(hash)
            .is_ok_and(|bytes| bytes.len() == 32)
            .then(|| text.to_owned()),
        _ => None,
    };
    usable.ok_or_else(|| {
        "must be a password hash; generate one with mtxfleet hash-password".to_owned()
    })
}

/// Like [`check`], for a hash in the settings. Earlier releases stored hashes of other algorithms.
/// Such a hash matches no password, but must not make the agent or MediaMTX reject all users.
///
/// # Errors
/// Fails if the text is not a hash.
pub fn read_stored(text: &str) -> Result<String, String> {
    check(text).or_else(|error| {
        let hash = text.strip_prefix("argon2:").map(PasswordHash::new);
        match hash {
            Some(Ok(PasswordHash { hash: Some(_), .. })) => {
                Ok(format!("sha256:{}", STANDARD.encode([0; 32])))
            }
            _ => Err(error),
        }
    })
}

/// MediaMTX needs the version, and the parameters in one order. Some libraries write neither.
fn in_standard_form(hash: &str) -> Option<String> {
    let hash = PasswordHash::new(hash).ok()?;
    let algorithm = Algorithm::try_from(hash.algorithm.as_str()).ok()?;
    let version = hash.version.unwrap_or(Version::default().into());
    let params = Params::try_from(&hash).ok()?;
    Some(format!(
        "argon2:${algorithm}$v={version}$m={},t={},p={}${}${}",
        params.m_cost(),
        params.t_cost(),
        u8::try_from(params.p_cost()).ok()?,
        hash.salt?,
        hash.hash?,
    ))
}

/// Returns true if `password` matches the hash. This takes a few milliseconds, so do not call it on
/// an async runtime thread.
pub fn verify(hashed: &str, password: &str) -> bool {
    match hashed.split_once(':') {
        Some(("argon2", hash)) => {
            PasswordHash::new(hash)
                .ok()
                .and_then(|hash| verify_argon2(&hash, password))
                == Some(true)
        }
        Some(("sha256", hash)) => STANDARD
            .decode(hash)
            .is_ok_and(|hash| constant_time_eq(&hash, &Sha256::digest(password))),
        _ => false,
    }
}

/// Returns `None` if the hash has invalid parameters.
fn verify_argon2(hash: &PasswordHash, password: &str) -> Option<bool> {
    /// A pool of Argon2 work buffers, one per concurrent password check. Allocating a block of this
    /// size and alignment for each check would fragment the heap.
    static MEMORY: Mutex<Vec<Vec<Block>>> = Mutex::new(Vec::new());
    let free = || MEMORY.lock().unwrap_or_else(PoisonError::into_inner);
    let algorithm = Algorithm::try_from(hash.algorithm.as_str()).ok()?;
    let version = hash
        .version
        .map_or(Ok(Version::default()), Version::try_from)
        .ok()?;
    let argon2 = Argon2::new(algorithm, version, Params::try_from(hash).ok()?);
    let salt = hash.salt.as_ref()?;
    let right = hash.hash.as_ref()?;
    let mut given = vec![0; right.as_bytes().len()];
    let mut memory = free().pop().unwrap_or_default();

    memory.resize(argon2.params().block_count(), Block::default());
    let result = argon2.hash_password_into_with_memory(
        password.as_bytes(),
        salt,
        &mut given,
        memory.as_mut_slice(),
    );
    free().push(memory);
    result
        .ok()
        .map(|()| constant_time_eq(&given, right.as_bytes()))
}

/// Hashes a password with Argon2id and a random salt.
///
/// # Errors
/// Fails if the operating system cannot provide random bytes.
pub fn hash(password: &str) -> Result<String, argon2::password_hash::Error> {
    let params = Params::new(MEMORY_KIB, PASSES, 1, None)?;
    let hash = Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password(password.as_bytes())?;
    Ok(format!("argon2:{hash}"))
}

/// Compares two byte strings in constant time.
pub fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len()
        && a.iter()
            .zip(b)
            .fold(0, |differing, (a, b)| differing | (a ^ b))
            == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_hash_formats_verify() {
        // The hash below was generated with `printf mypass | openssl dgst -binary -sha256 | openssl
        // base64`.
        let sha256 = "sha256:6nHCWnpgIka0w5gkuFVniJSpb0O7m3ExnDlwCh4EUiI=";
        let made = hash("mypass").unwrap();
        for hashed in [sha256, &made] {
            assert_eq!(check(hashed).as_deref(), Ok(hashed));
            assert!(
                verify(hashed, "mypass") && !verify(hashed, "mypas") && !verify(hashed, ""),
                "{hashed}"
            );
        }
        assert_ne!(hash("mypass").unwrap(), made, "salted");
    }

    #[test]
    fn hash_of_another_library_gets_the_form_that_mediamtx_reads() {
        let made = hash("mypass").unwrap();
        for other in [
            made.replace("t=3,p=1", "p=1,t=3"),
            made.replace("$v=19", ""),
        ] {
            assert_ne!(other, made);
            assert_eq!(read_stored(&other).as_ref(), Ok(&made));
        }
    }

    #[test]
    fn hash_of_another_algorithm_is_refused_and_a_stored_one_matches_nothing() {
        let other = "argon2:$pbkdf2-sha256$i=1000,l=16$c2FsdHNhbHQ$aGFzaGhhc2hoYXNoaGFzaA";
        assert!(check(other).is_err());
        let stored = read_stored(other).unwrap();
        assert!(check(&stored).is_ok() && !verify(&stored, ""));
        assert!(read_stored("argon2:secret").is_err());
    }

    #[test]
    fn invalid_hash_is_rejected_without_echoing_it() {
        for wrong in [
            "",
            "secret",
            "sha256:secret",
            "argon2:secret",
            "argon2:$argon2id$v=19$m=4096,t=3,p=1$MTIzNDU2Nzg",
        ] {
            let problem = check(wrong).unwrap_err();
            assert!(
                !problem.contains("secret") && !verify(wrong, "secret"),
                "{problem}"
            );
        }
    }
}
