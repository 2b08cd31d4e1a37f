//! Tickets are substitute credentials for clients that connect through a balancer. They spare
//! MediaMTX the cost of Argon2 hashing.
//!
//! MediaMTX hashes the password for every DESCRIBE, SETUP and ANNOUNCE, one request at a time. The
//! agent therefore writes a second entry for each user into `mediamtx.yml`, with the same
//! permissions and networks. The password of that entry is derived from the cluster key and has 128
//! bits, so the cheaper SHA-256 hash is enough to protect it. A balancer that presents the user's
//! real password to the agent receives the ticket.
//!
//! MediaMTX still checks the path, action and address of every request. When a user's password is
//! removed from the file, its ticket is removed too.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mediamtx_config::{Auth, User};
use mtxfleet_config_reader::ClusterKey;
use mtxfleet_wire::{BasicCredentials, ticket_user};
use sha2::{Digest as _, Sha256};

/// Returns a short tag that identifies one of a user's passwords.
///
/// MediaMTX lists only the user name of a session, so the tag is made part of the user name in the
/// ticket (the substitute credential that balancers send).
pub(super) fn password_tag(hash: &str) -> String {
    Sha256::digest(hash)[..4]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

pub(super) fn issue(key: &ClusterKey, user: &str, hash: &str) -> BasicCredentials {
    BasicCredentials {
        user: ticket_user(user, &password_tag(hash)),
        password: key.ticket_password(user, hash),
    }
}

/// Returns credentials that MediaMTX treats like a wrong password for the user, but without running
/// Argon2.
pub(super) fn for_wrong_password(user: &str, hash: &str) -> BasicCredentials {
    BasicCredentials {
        user: ticket_user(user, &password_tag(hash)),
        password: "wrong".to_owned(),
    }
}

/// Adds the MediaMTX user entries that accept tickets, the substitute credentials that balancers
/// send. There is one for each user with a password and each cluster key.
pub fn add_entries<'a>(mut auth: Auth, keys: impl Iterator<Item = &'a ClusterKey>) -> Auth {
    if let Auth::Internal { users } = &mut auth {
        let with_password = || users.iter().filter(|user| !user.password.is_empty());
        let tickets: Vec<User> = keys
            .flat_map(|key| with_password().map(move |user| entry(key, user)))
            .collect();
        users.extend(tickets);
    }
    auth
}

fn entry(key: &ClusterKey, user: &User) -> User {
    let ticket = issue(key, &user.user, &user.password);
    let password = format!(
        "sha256:{}",
        STANDARD.encode(Sha256::digest(ticket.password))
    );
    User {
        user: ticket.user,
        password,
        ..user.clone()
    }
}

#[cfg(test)]
mod tests {
    use mediamtx_config::Action;

    use super::*;
    use crate::password;

    #[test]
    fn ticket_has_the_permissions_and_networks_of_its_user_and_ends_with_the_password() {
        let key = ClusterKey::new([1; 32]);
        let anna = User {
            ips: vec!["10.1.0.0/16".to_owned()],
            ..User::named("anna", "argon2:a", [Action::Read])
        };
        let users = vec![anna.clone(), User::anyone([Action::Read])];
        let Auth::Internal { users } = add_entries(Auth::Internal { users }, [&key].into_iter())
        else {
            panic!()
        };
        let [_, _, entry] = &users[..] else {
            panic!("only anna gets a ticket")
        };

        assert!(entry.ips == anna.ips && entry.permissions == anna.permissions);
        let opens = |ticket: BasicCredentials| password::verify(&entry.password, &ticket.password);
        assert_eq!(issue(&key, "anna", "argon2:a").user, entry.user);
        assert!(opens(issue(&key, "anna", "argon2:a")));
        assert!(!opens(issue(&key, "anna", "argon2:b")) && !opens(issue(&key, "bob", "argon2:a")));
        assert!(!opens(issue(&ClusterKey::new([2; 32]), "anna", "argon2:a")));
        assert!(!opens(for_wrong_password("anna", "argon2:a")));
    }
}
