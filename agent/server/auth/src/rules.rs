//! Matches users and permissions the same way as MediaMTX does (`internal/auth/manager.go`,
//! v1.20.1).

use mediamtx_config::Network;

use super::AuthRequest;

/// Permission to perform one action on some paths.
#[derive(Debug, Clone, Default)]
pub(super) struct Permission {
    pub(super) action: String,
    /// A path, or a regular expression prefixed with `~`. An empty value matches every path.
    pub(super) path: String,
}

impl Permission {
    pub(super) fn allows(&self, request: &AuthRequest) -> bool {
        let has_path = matches!(request.action.as_str(), "publish" | "read" | "playback");
        self.action == request.action && (!has_path || path_matches(&self.path, &request.path))
    }
}
/// Whether the path of a permission covers a stream. An empty path covers all streams, and `~`
/// starts a regular expression.
pub(super) fn path_matches(path: &str, stream: &str) -> bool {
    match path.strip_prefix('~') {
        Some(pattern) => {
            mtxfleet_paths::pattern::compile(pattern).is_some_and(|regex| regex.is_match(stream))
        }
        None => path.is_empty() || path == stream,
    }
}

/// One `[[access.user]]` entry.
#[derive(Debug)]
pub(super) struct User {
    pub(super) name: String,
    /// The password hash. `None` matches any client from `networks`.
    pub(super) password: Option<String>,
    networks: Vec<Network>,
    permissions: Vec<Permission>,
}

impl From<&mediamtx_config::User> for User {
    fn from(user: &mediamtx_config::User) -> Self {
        let permission = |permission: &mediamtx_config::Permission| Permission {
            action: permission.action.name().to_owned(),
            path: permission.path.clone(),
        };
        Self {
            name: user.user.clone(),
            password: Some(user.password.clone()).filter(|password| !password.is_empty()),
            networks: user
                .ips
                .iter()
                .map(|network| {
                    network
                        .parse()
                        .expect("the configuration validated this network")
                })
                .collect(),
            permissions: user.permissions.iter().map(permission).collect(),
        }
    }
}

impl User {
    /// Returns true if this entry requires neither a password nor a source network.
    pub(super) fn is_anonymous(&self) -> bool {
        self.password.is_none() && Network::admit_anyone(&self.networks)
    }

    /// Returns true if the request's user name, address and action match. The password is not
    /// checked.
    pub(super) fn may(&self, request: &AuthRequest) -> bool {
        self.matches_client(request)
            && self
                .permissions
                .iter()
                .any(|permission| permission.allows(request))
    }

    pub(super) fn may_watch_something(&self) -> bool {
        self.permissions
            .iter()
            .any(|permission| permission.action == "read")
    }

    pub(super) fn matches_client(&self, request: &AuthRequest) -> bool {
        (self.password.is_none() || self.name == request.user)
            && (self.networks.is_empty() || request.is_from(&self.networks))
    }
}
