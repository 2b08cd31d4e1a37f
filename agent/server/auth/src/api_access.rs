//! Decides who has MediaMTX's `api` permission for the fleet's control API. The API of each node's
//! own MediaMTX stays closed.

use crate::{AuthRequest, Authenticator, Network};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ApiAccess {
    pub users: Vec<ApiUser>,
    /// Whether the authentication server and tokens can grant the permission. Many servers allow
    /// every action that they do not know.
    pub is_external: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiUser {
    pub name: String,
    /// The password's hash.
    pub password: String,
    pub networks: Vec<Network>,
}

impl Authenticator {
    pub async fn allows_api(&self, access: &ApiAccess, request: &AuthRequest) -> bool {
        let named: Vec<&ApiUser> = access
            .users
            .iter()
            .filter(|user| user.name == request.user)
            .collect();
        if named.is_empty() {
            return access.is_external && self.is_external_user(request, true).await;
        }
        if self.rules().expired_users.contains(&request.user) {
            return false;
        }

        let hashes = named
            .into_iter()
            .filter(|user| user.networks.is_empty() || request.is_from(&user.networks))
            .map(|user| user.password.clone())
            .collect();
        !self
            .recordings_verifier
            .matching(hashes, &request.password)
            .await
            .is_empty()
    }
}
