//! Renders MediaMTX's authentication settings.
//!
//! MediaMTX uses one authentication method at a time. With `http` or `jwt`, it ignores the users in
//! its file (v1.20.1).

use std::net::SocketAddr;

use crate::common::{Common, Credential};
use crate::setting::{self, InvalidSetting, invalid};
use crate::yaml::{Map, Yaml};

/// The operator's access rules for a server. The fleet's own user is added when rendering.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Auth {
    /// MediaMTX checks a list of users in its file.
    Internal { users: Vec<User> },
    /// MediaMTX asks the local agent, which checks both the fleet's credentials and the operator's
    /// rules.
    Agent { address: SocketAddr },
}

impl Auth {
    pub fn anyone(actions: impl IntoIterator<Item = Action>) -> Self {
        Self::Internal {
            users: vec![User::anyone(actions)],
        }
    }

    pub(crate) fn check(&self) -> Result<(), InvalidSetting> {
        match self {
            Self::Internal { users } => users
                .iter()
                .enumerate()
                .try_for_each(|(index, user)| user.check(&format!("auth.users[{index}]"))),
            Self::Agent { address } => setting::loopback("auth.address", *address),
        }
    }
}

/// One entry of `authInternalUsers`.
#[derive(Clone, PartialEq, Eq)]
pub struct User {
    /// The user `any` matches everyone, including anonymous clients, and its password is ignored.
    pub user: String,
    pub password: String,
    /// The addresses and networks from which the user may connect. Empty allows all.
    pub ips: Vec<String>,
    pub permissions: Vec<Permission>,
}

impl User {
    pub fn anyone(actions: impl IntoIterator<Item = Action>) -> Self {
        Self::named("any", "", actions)
    }

    pub fn named(
        user: impl Into<String>,
        password: impl Into<String>,
        actions: impl IntoIterator<Item = Action>,
    ) -> Self {
        let permissions = actions
            .into_iter()
            .map(|action| Permission {
                action,
                path: String::new(),
            })
            .collect();
        Self {
            user: user.into(),
            password: password.into(),
            ips: Vec::new(),
            permissions,
        }
    }

    fn on_loopback(self) -> Self {
        Self {
            ips: vec!["127.0.0.1".to_owned(), "::1".to_owned()],
            ..self
        }
    }

    fn check(&self, name: &str) -> Result<(), InvalidSetting> {
        // MediaMTX rejects the whole file if a credential has other characters
        // (`conf/credential.go`).
        let fits = |c: char| c.is_ascii_alphanumeric() || "!$()*+.;<=>[]^_-{}@#&".contains(c);
        for (part, text) in [("user", &self.user), ("password", &self.password)] {
            let hashed = text.starts_with("sha256:") || text.starts_with("argon2:");
            if !hashed && !text.chars().all(fits) {
                let problem = "may contain only A-Z a-z 0-9 and ! $ ( ) * + . ; < = > [ ] ^ _ - { } @ # \
                     &, unless given as a sha256: or argon2: hash";
                return invalid(&format!("{name}.{part}"), problem);
            }
        }

        if self.user.is_empty() || (self.user != "any" && self.password.is_empty()) {
            return invalid(
                name,
                "needs a user and a password; to allow everyone, use the user \"any\"",
            );
        }
        Ok(())
    }

    fn render(&self) -> Map {
        let permissions: Vec<Map> = self.permissions.iter().map(Permission::render).collect();
        let mut map = Map::default();
        map.put("user", self.user.as_str())
            .put("pass", self.password.as_str());
        map.put("ips", self.ips.clone())
            .put("permissions", permissions);
        map
    }
}

impl std::fmt::Debug for User {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut user = f.debug_struct("User");
        user.field("user", &self.user)
            .field("ips", &self.ips)
            .field("permissions", &self.permissions);
        user.finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permission {
    pub action: Action,
    /// A path, or `~` followed by a regular expression. Empty matches every path.
    pub path: String,
}

impl Permission {
    fn render(&self) -> Map {
        let mut map = Map::default();
        map.put("action", self.action.name())
            .put("path", self.path.as_str());
        map
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Publish,
    Read,
    Playback,
    Api,
    Metrics,
}

impl Action {
    /// Returns the action's name in MediaMTX's configuration.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Publish => "publish",
            Self::Read => "read",
            Self::Playback => "playback",
            Self::Api => "api",
            Self::Metrics => "metrics",
        }
    }
}

impl Common {
    pub(crate) fn render_auth(&self, map: &mut Map) {
        let local = [Action::Api, Action::Metrics, Action::Playback];
        match &self.auth {
            Auth::Internal { users } => {
                let mut all: Vec<Map> = Vec::new();
                for Credential { user, password } in
                    std::iter::once(&self.fleet.credential).chain(&self.fleet.next_credential)
                {
                    // The fleet's own user may always read streams. Agents open streams before
                    // viewers arrive, and that must work even if viewers need credentials.
                    all.push(User::named(user, password, [Action::Read]).render());
                    all.push(User::named(user, password, local).on_loopback().render());
                }

                if self.anonymous_loopback_api {
                    all.push(
                        User::anyone([Action::Api, Action::Metrics])
                            .on_loopback()
                            .render(),
                    );
                }

                all.extend(users.iter().map(User::render));
                map.put("authMethod", "internal")
                    .put("authInternalUsers", all);
            }
            Auth::Agent { address } => {
                map.put("authMethod", "http")
                    .put("authHTTPAddress", format!("http://{address}/"));
                map.put("authHTTPExclude", Vec::<Yaml>::new());
            }
        }
    }
}
