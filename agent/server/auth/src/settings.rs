//! Reads the `[access]` section, which says who may publish, watch and play recordings. Without it,
//! anyone who can reach the ports may publish and watch.
//!
//! If the section lists only users, they are written to MediaMTX's configuration, and MediaMTX
//! authenticates them without the agent. MediaMTX supports only one authentication method at a
//! time. If the section also has an authentication server or tokens, MediaMTX therefore asks the
//! agent's `Authenticator` about every client.

use std::net::SocketAddr;

use mediamtx_config::{Action, Auth, Network, Permission, User};
use mtxfleet_config_reader::FLEET_USER;
use mtxfleet_config_reader::addresses::{http_url, socket};
use mtxfleet_config_reader::section::Section;
use mtxfleet_node::server::sample::AnonymousAccess;
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::rfc3339;
use mtxfleet_wire::{Role, UnixMillis};
use url::Url;

use super::{ExternalNetworks, password};

/// The `[access]` section.
#[derive(Debug, Clone)]
pub struct Access {
    /// The `[[access.user]]` entries, in MediaMTX's format.
    pub users: Vec<User>,
    pub http: Option<Url>,
    pub tokens: Option<JwtSettings>,
    pub external_networks: ExternalNetworks,
    pub auth_listen: SocketAddr,
    pub balancers: Vec<Network>,
    /// Additional web origins whose pages may play streams. If this is unset, a fleet in strict
    /// mode allows no other origins, and any other fleet allows all origins.
    pub origins: Option<Vec<String>>,
    /// The time at which the next password expires.
    pub next_expiry: Option<UnixMillis>,
    /// The users whose entries have all expired. They lose the control API too.
    pub expired_users: Vec<String>,
    /// The name and the password hash of each entry that has expired.
    pub expired_logins: Vec<(String, String)>,
    /// True if the node has not received the fleet settings yet. It admits no client until it has
    /// them.
    pub is_provisional: bool,
}

/// The settings for verifying JSON Web Tokens that carry MediaMTX's permissions claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtSettings {
    pub jwks: Url,
    pub issuer: Option<String>,
    pub audience: Option<String>,
    pub claim: String,
}

impl Access {
    /// Returns the rules that apply without an `[access]` section: anyone may publish and watch.
    pub fn allow_all() -> Self {
        let users = vec![User::anyone([Action::Publish, Action::Read])];
        // This address is unused, because MediaMTX applies these rules itself.
        let auth_listen = ([127, 0, 0, 1], 0).into();
        let balancers = Vec::new();
        let is_provisional = false;
        Self {
            users,
            http: None,
            tokens: None,
            auth_listen,
            balancers,
            origins: None,
            next_expiry: None,
            expired_users: Vec::new(),
            expired_logins: Vec::new(),
            external_networks: ExternalNetworks::default(),
            is_provisional,
        }
    }

    /// Returns rules that reject every client.
    pub fn deny_all() -> Self {
        Self {
            users: Vec::new(),
            is_provisional: true,
            ..Self::allow_all()
        }
    }

    /// Returns true if an authentication server or tokens are configured, so that MediaMTX must ask
    /// the agent.
    pub const fn needs_http_auth(&self) -> bool {
        self.http.is_some() || self.tokens.is_some()
    }

    /// Returns true if practically any client may perform the action without credentials.
    pub fn allows_anonymous(&self, action: Action) -> bool {
        let networks = self.anonymous_networks(action);
        !networks.is_empty() && Network::admit_anyone(&networks)
    }

    /// Returns the networks from which a client without credentials may perform the action on at
    /// least one stream.
    pub fn anonymous_networks(&self, action: Action) -> Vec<Network> {
        let may = |user: &&User| {
            user.user == "any"
                && user
                    .permissions
                    .iter()
                    .any(|permission| permission.action == action)
        };
        let networks = |user: &User| match &user.ips[..] {
            [] => Network::all().to_vec(),
            ips => ips
                .iter()
                .filter_map(|network| network.parse().ok())
                .collect(),
        };
        self.users.iter().filter(may).flat_map(networks).collect()
    }

    /// Returns the networks to which users and external authentication are limited, excluding the
    /// load balancers' addresses.
    pub fn networks(&self) -> impl Iterator<Item = Network> {
        let has_external = self.http.is_some() || self.tokens.is_some();
        let external = Network::subtract(&self.external_networks.balanced(), &self.balancers);
        self.users
            .iter()
            .flat_map(|user| &user.ips)
            .filter_map(|network| network.parse().ok())
            .chain(external.into_iter().filter(move |_| has_external))
    }

    /// Returns MediaMTX's authentication settings for a node of this role. Distribution nodes allow
    /// no publishing.
    pub fn auth(&self, role: Role) -> Auth {
        if self.needs_http_auth() {
            return Auth::Agent {
                address: self.auth_listen,
            };
        }

        let mut users = self.users.clone();
        for user in &mut users {
            user.permissions.retain(|permission| {
                role == Role::Ingestion || permission.action != Action::Publish
            });
        }
        users.retain(|user| !user.permissions.is_empty());
        Auth::Internal { users }
    }

    /// Returns what unauthenticated clients may do on a node of this role.
    pub fn open(&self, role: Role) -> AnonymousAccess {
        let publish = role == Role::Ingestion && self.allows_anonymous(Action::Publish);
        AnonymousAccess {
            publish,
            watch: self.allows_anonymous(Action::Read),
        }
    }
}

/// Reads `[access]`. Returns `None` if the section is absent.
pub fn access(section: &Section<'_>, is_strict: bool) -> Option<Access> {
    section.about(
        "Authentication: who may publish, watch and play recordings. Without this section, \
         [anyone who can reach the ports](../operate/users.md) may publish and watch. Set the \
         whole section either in the fleet settings or in a node's own file.",
    );

    let http_url = |text: &str| match http_url(text)? {
        url if is_strict
            && url.scheme() == "http"
            && !mtxfleet_paths::source::is_local(url.as_str()) =>
        {
            Err(
                "must use https:// for another machine, because an attacker on the network could \
             read credentials or forge the response; on a private network, set \
             applications.plain_http_auth = true"
                    .to_owned(),
            )
        }
        url => Ok(url),
    };
    let origins = section
        .key(
            "origins",
            "Web origins, in addition to the fleet's own, whose pages may play HLS and WebRTC. \
             Use `*` for all. By default all origins are allowed, or none if the fleet is \
             `strict`.",
        )
        .list(&["https://app.example"], crate::origin::parse);

    let balancers = section
        .key(
            "balancers",
            "Addresses of load balancers that [forward their clients' \
             addresses](../operate/balancers.md#client-addresses). Required if any user has \
             `networks`. Use `[]` if there are none.",
        )
        .list(&["10.0.0.3"], |text| text.parse::<Network>());
    let http = section
        .key(
            "http",
            "URL of an [authentication server](../operate/users.md#external-authentication) \
             that implements MediaMTX's HTTP authentication. It decides on clients that match no \
             user in this section.",
        )
        .optional("https://login.example/mediamtx", http_url);

    let jwks = section
        .key(
            "jwks",
            "URL of the key set for verifying JSON Web Tokens (RS, PS, ES256, ES384, EdDSA). A \
             removed key stays valid for up to 5 minutes. A new key is accepted within 2 s.",
        )
        .optional("https://id.example/jwks", http_url);
    let issuer = section
        .key("jwt_issuer", "Required `iss` claim of tokens.")
        .optional("https://id.example", text);
    let audience = section
        .key("jwt_audience", "Required `aud` claim of tokens.")
        .optional("mediamtx", text);
    let claim = section
        .key(
            "jwt_claim",
            "Name of the claim that lists a token's permissions, in MediaMTX's format.",
        )
        .text("mediamtx_permissions", text);
    let auth_listen = section
        .key(
            "auth_listen",
            "Loopback address on which the agent receives MediaMTX's authentication requests. \
             Used only with `http` or `jwks`.",
        )
        .text("127.0.0.1:8710", |text| match socket(text)? {
            address if address.ip().is_loopback() => Ok(address),
            _ => Err(format!(
                "{text:?} is not on loopback, but passwords are sent to it; use 127.0.0.1 or \
                 [::1]"
            )),
        });

    let open = section
        .key(
            "open",
            "If `true`, anyone may publish and watch, so that you can hand out credentials \
             before requiring them. If `false`, authentication is required even if there are no \
             users.",
        )
        .optional_flag();
    let tables = section.tables("user");
    let has_balancers_key = section.has("balancers");
    let users: Vec<_> = tables
        .iter()
        .filter_map(|table| user(table, &balancers, has_balancers_key))
        .collect();

    if !section.is_present() {
        return None;
    }
    if tables.is_empty() && !["http", "jwks", "open"].iter().any(|key| section.has(key)) {
        section.refuse(
            "user",
            "no client could publish or watch; add [[access.user]] tables, http or jwks, or set \
             open = false if this is intended",
        );
    }

    let now = Clock::wall();
    let next_expiry = users
        .iter()
        .filter_map(|(_, until)| *until)
        .filter(|until| *until > now)
        .min();
    let (valid, expired): (Vec<_>, Vec<_>) = users
        .into_iter()
        .partition(|(_, until)| until.is_none_or(|until| until > now));
    let mut users: Vec<User> = valid.into_iter().map(|(user, _)| user).collect();
    let expired_logins: Vec<_> = expired
        .into_iter()
        .map(|(entry, _)| (entry.user, entry.password))
        .collect();
    let expired_users = expired_logins
        .iter()
        .map(|(name, _)| name.clone())
        .filter(|name| users.iter().all(|entry| entry.user != *name))
        .collect();
    if open == Some(true) {
        users.extend(Access::allow_all().users);
    }

    for key in ["jwt_issuer", "jwt_audience", "jwt_claim"] {
        if !section.has("jwks") && section.has(key) {
            section.refuse(
                key,
                "has no effect without jwks; set jwks or remove this key",
            );
        }
    }

    let origins = section.has("origins").then_some(origins);
    let tokens = jwks.map(|jwks| JwtSettings {
        jwks,
        issuer,
        audience,
        claim,
    });
    Some(Access {
        users,
        http,
        tokens,
        auth_listen,
        balancers,
        origins,
        next_expiry,
        expired_users,
        expired_logins,
        external_networks: ExternalNetworks::default(),
        is_provisional: false,
    })
}

fn user(
    section: &Section<'_>,
    balancers: &[Network],
    has_balancers_key: bool,
) -> Option<(User, Option<UnixMillis>)> {
    section.about(
        "A user and its permissions. A client gets the permissions of every matching entry. In \
         stream names, `*` matches any characters, including slashes.",
    );

    let name = section
        .key(
            "name",
            "User name. Requires `password`. An entry without both matches any client from \
             `networks`.",
        )
        .optional("gate-camera", name);
    let password = section
        .key(
            "password",
            "Password hash from `mtxfleet hash-password`, or a `sha256:` or `argon2:` hash in \
             MediaMTX's format.",
        )
        .optional("argon2:$argon2id$...", password::read_stored);

    let until = section
        .key(
            "until",
            "Expiry time. After it, this entry no longer allows new connections.",
        )
        .optional("2027-01-31T12:00:00Z", |text| {
            rfc3339::parse(text).ok_or_else(|| {
                format!(
                    "{text:?} is not an RFC 3339 time; use for example \"2027-01-31T12:00:00Z\""
                )
            })
        });

    if until.is_some_and(|until| until <= Clock::wall()) {
        // Record that the password has expired, so that a reload detects a change although the text
        // of the file is the same.
        section.note("until", "over");
    }

    let networks = section
        .key(
            "networks",
            "Networks from which this user may connect. An empty list allows all. The client's \
             own address is checked, never that of a load balancer in `balancers`.",
        )
        .list(&["10.1.0.0/16"], |text| text.parse::<Network>());
    let publish = section.key("publish", "Streams that this user may publish. In each list of streams, an entry that starts with \
         `~` is a regular expression.").list(&["gate/*"], streams);
    let watch = section
        .key(
            "watch",
            "Streams that this user may read. Workers and relays need this permission too.",
        )
        .list(&["*"], streams);
    let recordings = section
        .key(
            "recordings",
            "Streams whose recordings this user may play from `/v1/playback` on any agent.",
        )
        .list(&["*"], streams);

    if !section.are_valid(&["name", "password", "networks"]) {
        return None;
    }
    let (here, other) = if name.is_some() {
        ("name", "password")
    } else {
        ("password", "name")
    };
    if name.is_some() != password.is_some() {
        section.refuse(
            here,
            format!(
                "is set without {other}; set both, or neither to allow any client from `networks`"
            ),
        );
        return None;
    }

    if !networks.is_empty() && !has_balancers_key {
        // Clients behind a balancer appear to come from its address, whatever their real network
        // is.
        section.refuse(
            "networks",
            "a load balancer hides client addresses. In a separate change, first list the \
             balancers in access.balancers, and follow the steps that this prints. If clients \
             connect without a balancer, set access.balancers = []",
        );
        return None;
    }

    // A balancer that does not forward client addresses would otherwise get every client admitted
    // under its own address.
    let ips = Network::subtract(&networks, balancers);
    if ips.is_empty() && !networks.is_empty() {
        section.refuse(
            "networks",
            format!(
                "contains only load balancer addresses, so it can never match a client; give {} \
                 other networks with `mtxfleet settings edit`",
                name.as_deref().unwrap_or("this entry")
            ),
        );
        return None;
    }

    let allowed = [
        (Action::Publish, publish),
        (Action::Read, watch),
        (Action::Playback, recordings),
    ];
    let permissions: Vec<Permission> = allowed
        .into_iter()
        .flat_map(|(action, paths)| {
            paths
                .into_iter()
                .map(move |path| Permission { action, path })
        })
        .collect();

    if permissions.is_empty() && section.are_valid(&["publish", "watch", "recordings"]) {
        section.refuse(
            "watch",
            "this user has no permissions; set watch, publish or recordings, for example to \
                 [\"*\"]",
        );
        return None;
    }

    let user = User {
        user: name.unwrap_or_else(|| "any".to_owned()),
        password: password.unwrap_or_default(),
        ips: ips.iter().map(ToString::to_string).collect(),
        permissions,
    };
    Some((user, until))
}

/// Converts a stream pattern, in which `*` matches any characters, to MediaMTX's path syntax. A
/// pattern that starts with `~` is a regular expression, as in MediaMTX.
///
/// # Errors
/// Fails if the pattern is invalid.
pub fn streams(pattern: &str) -> Result<String, String> {
    if let Some(regex) = pattern.strip_prefix('~') {
        return match mtxfleet_paths::pattern::portable(regex) {
            Some(portable) if portable == regex => Ok(pattern.to_owned()),
            Some(portable) => Err(format!(
                "older agents reject {pattern}; write ~{portable} instead"
            )),
            None => Err(format!("{pattern:?} is not a valid regular expression")),
        };
    }

    let fits = |c: char| c.is_ascii_alphanumeric() || "_-./*".contains(c);
    if pattern.is_empty() || !pattern.chars().all(fits) {
        return Err(format!(
            "{pattern:?} is not a stream pattern; use for example \"site/cam1\", \"site/*\", or \
             \"*\" for all"
        ));
    }

    Ok(match pattern {
        "*" => String::new(),
        name if !name.contains('*') => name.to_owned(),
        pattern => format!("~^{}$", pattern.replace('.', "\\.").replace('*', ".*")),
    })
}

/// Validates a user name.
///
/// # Errors
/// Fails if the name is reserved, or has a character that MediaMTX rejects.
pub fn name(text: &str) -> Result<String, String> {
    // Accept the same characters as MediaMTX (`conf/credential.go`), but reject names with a
    // special meaning.
    let fits = |c: char| c.is_ascii_alphanumeric() || "!$()*+.;<=>[]^_-{}@#&".contains(c);
    match text {
        FLEET_USER | "any" => Err(format!("{text:?} is a reserved name; choose another")),
        text if !text.is_empty() && text.chars().all(fits) => Ok(text.to_owned()),
        _ => Err(format!(
            "{text:?} is not a valid user name; allowed characters are A-Z a-z 0-9 and ! $ ( ) \
             * + . ; < = > [ ] ^ _ - {{ }} @ # &"
        )),
    }
}

fn text(text: &str) -> Result<String, String> {
    if text.is_empty() {
        Err("must not be empty".to_owned())
    } else {
        Ok(text.to_owned())
    }
}

#[cfg(test)]
mod tests;
