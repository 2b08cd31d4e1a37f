//! Who may do what on a server.
//!
//! MediaMTX has one method at a time, and beside `http` or `jwt` the users of its file count for nothing (v1.20.1).

use std::net::SocketAddr;

use crate::common::{Common, Credential};
use crate::setting::{self, InvalidSetting, invalid};
use crate::yaml::{Map, Yaml};

/// Who may do what on this server: the operator's own rules. The fleet's are added to them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Auth {
    /// Users in the file.
    Internal { users: Vec<User> },
    /// The agent beside this server is asked, which knows the fleet's own credential and who else may do what.
    Agent { address: SocketAddr },
}

impl Auth {
    pub fn anyone(actions: impl IntoIterator<Item = Action>) -> Self {
        Self::Internal { users: vec![User::anyone(actions)] }
    }

    pub(crate) fn check(&self) -> Result<(), InvalidSetting> {
        match self {
            Self::Internal { users } => {
                users.iter().enumerate().try_for_each(|(index, user)| user.check(&format!("auth.users[{index}]")))
            }
            Self::Agent { address } => setting::loopback("auth.address", *address),
        }
    }
}

/// One entry of `authInternalUsers`.
#[derive(Clone, PartialEq, Eq)]
pub struct User {
    /// `any` is everyone, anonymous ones too; the password is then unused.
    pub user: String,
    pub password: String,
    /// Addresses and networks it may come from; empty: any.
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
        let permissions = actions.into_iter().map(|action| Permission { action, path: String::new() }).collect();
        Self { user: user.into(), password: password.into(), ips: Vec::new(), permissions }
    }

    fn on_loopback(self) -> Self {
        Self { ips: vec!["127.0.0.1".to_owned(), "::1".to_owned()], ..self }
    }

    fn check(&self, name: &str) -> Result<(), InvalidSetting> {
        // MediaMTX's conf/credential.go: other characters make it refuse the whole file.
        let fits = |c: char| c.is_ascii_alphanumeric() || "!$()*+.;<=>[]^_-{}@#&".contains(c);
        for (part, text) in [("user", &self.user), ("password", &self.password)] {
            let hashed = text.starts_with("sha256:") || text.starts_with("argon2:");
            if !hashed && !text.chars().all(fits) {
                let problem = "may hold A-Z a-z 0-9 and ! $ ( ) * + . ; < = > [ ] ^ _ - { } @ # & only; or give its \
                               sha256: or argon2: hash";
                return invalid(&format!("{name}.{part}"), problem);
            }
        }
        if self.user.is_empty() || (self.user != "any" && self.password.is_empty()) {
            return invalid(name, "needs a user and a password; for everyone write the user \"any\"");
        }
        Ok(())
    }

    fn render(&self) -> Map {
        let permissions: Vec<Map> = self.permissions.iter().map(Permission::render).collect();
        let mut map = Map::default();
        map.put("user", self.user.as_str()).put("pass", self.password.as_str());
        map.put("ips", self.ips.clone()).put("permissions", permissions);
        map
    }
}

impl std::fmt::Debug for User {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut user = f.debug_struct("User");
        user.field("user", &self.user).field("ips", &self.ips).field("permissions", &self.permissions);
        user.finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permission {
    pub action: Action,
    /// A path, or a regular expression after `~`; empty: every path.
    pub path: String,
}

impl Permission {
    fn render(&self) -> Map {
        let mut map = Map::default();
        map.put("action", self.action.name()).put("path", self.path.as_str());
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
    /// As MediaMTX calls it.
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
                    // An agent reads its own node's streams, and warms them, also where viewers need a credential.
                    all.push(User::named(user, password, [Action::Read]).render());
                    all.push(User::named(user, password, local).on_loopback().render());
                }
                if self.anonymous_loopback_api {
                    all.push(User::anyone([Action::Api, Action::Metrics]).on_loopback().render());
                }
                all.extend(users.iter().map(User::render));
                map.put("authMethod", "internal").put("authInternalUsers", all);
            }
            Auth::Agent { address } => {
                map.put("authMethod", "http").put("authHTTPAddress", format!("http://{address}/"));
                map.put("authHTTPExclude", Vec::<Yaml>::new());
            }
        }
    }
}
