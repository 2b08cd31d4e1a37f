//! `[access]`: who may publish, watch and play recordings. Without it, whoever reaches the ports may.
//!
//! Users become those of MediaMTX's own file, which then needs nobody to let them in. A login server or tokens are known to the
//! agent only (`Doorman`), since MediaMTX has one method at a time.

use std::net::SocketAddr;

use mediamtx_config::{Action, Auth, Network, Permission, User};
use mtxfleet_config_reader::FLEET_USER;
use mtxfleet_config_reader::addresses::{http_url, socket};
use mtxfleet_config_reader::section::Section;
use mtxfleet_node::server::sample::Open;
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::rfc3339;
use mtxfleet_wire::{Role, UnixMillis};
use url::Url;

use super::password;

/// `[access]`.
#[derive(Debug, Clone)]
pub struct Access {
    /// `[[access.user]]`, as MediaMTX has them.
    pub users: Vec<User>,
    pub http: Option<Url>,
    pub tokens: Option<Tokens>,
    pub doorman: SocketAddr,
    pub balancers: Vec<Network>,
    /// Sites whose pages may play, beside the fleet's own (in a strict fleet none, else all).
    pub origins: Option<Vec<String>>,
    /// When the next password ends.
    pub next_end: Option<UnixMillis>,
    /// The node has not received the fleet settings yet, and admits no client until it has.
    pub is_provisional: bool,
}

/// JSON web tokens with MediaMTX's claim in them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tokens {
    pub jwks: Url,
    pub issuer: Option<String>,
    pub audience: Option<String>,
    pub claim: String,
}

impl Access {
    /// What holds without `[access]`: anybody may publish and watch.
    pub fn of_everybody() -> Self {
        let users = vec![User::anyone([Action::Publish, Action::Read])];
        // MediaMTX need not ask for these.
        let doorman = ([127, 0, 0, 1], 0).into();
        let (balancers, is_provisional) = (Vec::new(), false);
        Self { users, http: None, tokens: None, doorman, balancers, origins: None, next_end: None, is_provisional }
    }

    /// Nobody gets in.
    pub fn of_nobody() -> Self {
        Self { users: Vec::new(), is_provisional: true, ..Self::of_everybody() }
    }

    /// Somebody beside the users' list has a say, so that MediaMTX must ask.
    pub const fn needs_doorman(&self) -> bool {
        self.http.is_some() || self.tokens.is_some()
    }

    /// Some user stands without name and networks, and may do this.
    pub fn lets_anybody(&self, action: Action) -> bool {
        let may = |user: &User| user.permissions.iter().any(|permission| permission.action == action);
        self.users.iter().any(|user| user.user == "any" && user.ips.is_empty() && may(user))
    }

    /// Where users may come from, but for the load balancers.
    pub fn networks(&self) -> impl Iterator<Item = Network> {
        self.users.iter().flat_map(|user| &user.ips).filter_map(|network| network.parse().ok())
    }

    /// As MediaMTX of a node of this role is told. Nobody publishes to distribution nodes.
    pub fn auth(&self, role: Role) -> Auth {
        if self.needs_doorman() {
            return Auth::Agent { address: self.doorman };
        }
        let mut users = self.users.clone();
        for user in &mut users {
            user.permissions.retain(|permission| role == Role::Ingestion || permission.action != Action::Publish);
        }
        users.retain(|user| !user.permissions.is_empty());
        Auth::Internal { users }
    }

    /// What it leaves to anybody on a node of this role.
    pub fn open(&self, role: Role) -> Open {
        let publish = role == Role::Ingestion && self.lets_anybody(Action::Publish);
        Open { publish, watch: self.lets_anybody(Action::Read) }
    }
}

/// `None`: there is no such section.
pub fn access(section: &Section<'_>, is_strict: bool) -> Option<Access> {
    section.about(
        "Who may publish, watch and play recordings; without this section, [whoever reaches the \
         ports](../security.md). It stands as a whole in the fleet's settings or in a node's own file.",
    );
    let http_url = |text: &str| match http_url(text)? {
        url if is_strict && url.scheme() == "http" && !is_here(&url) => {
            Err("is on another machine, and who listens in could read logins or change the answer; write https://"
                .to_owned())
        }
        url => Ok(url),
    };
    let origins = section
        .key(
            "origins",
            "Sites whose pages may play by HLS and WebRTC, beside the fleet's own; `*` for all. Without the key \
             all may, unless the fleet is `strict`.",
        )
        .list(&["https://app.example"], origin);
    let balancers = section
        .key(
            "balancers",
            "Load balancers that tell [where their clients come from](../guide/balancers.md#client-addresses). \
             Required, if only as `[]`, where a user has `networks`.",
        )
        .list(&["10.0.0.3"], |text| text.parse::<Network>());
    let http = section
        .key(
            "http",
            "A [login server](../security.md#your-own-login-server), asked as MediaMTX would ask it about whoever \
             is no user here.",
        )
        .optional("https://login.example/mediamtx", http_url);
    let jwks = section
        .key(
            "jwks",
            "The keys that JSON web tokens are signed with (RS, PS, ES256, ES384, EdDSA). One that is taken away \
             is good for 5 minutes more; a new one within 2 s.",
        )
        .optional("https://id.example/jwks", http_url);
    let issuer = section.key("jwt_issuer", "The `iss` that tokens must have.").optional("https://id.example", text);
    let audience = section.key("jwt_audience", "The `aud` that tokens must have.").optional("mediamtx", text);
    let claim = section
        .key("jwt_claim", "Where their permissions stand, as MediaMTX reads them.")
        .text("mediamtx_permissions", text);
    let doorman = section.key("doorman", "Where MediaMTX asks the agent, with `http` or `jwks`. On loopback.").text(
        "127.0.0.1:8710",
        |text| match socket(text)? {
            address if address.ip().is_loopback() => Ok(address),
            _ => Err(format!("{text:?} is not on loopback, and passwords go there; choose 127.0.0.1 or [::1]")),
        },
    );
    let open = section
        .key(
            "open",
            "`true`: everybody may publish and watch, so that users can get their logins before the fleet is \
             closed. `false`: only users may, also while there is none.",
        )
        .optional_flag();
    let tables = section.tables("user");
    let is_told = section.has("balancers");
    let users: Vec<_> = tables.iter().filter_map(|table| user(table, &balancers, is_told)).collect();
    if !section.is_there() {
        return None;
    }
    if tables.is_empty() && !["http", "jwks", "open"].iter().any(|key| section.has(key)) {
        section.refuse("user", "nobody could publish or watch; write tables [[access.user]], or http, or jwks, or open = false if that is meant");
    }
    let now = Clock::wall();
    let next_end = users.iter().filter_map(|(_, until)| *until).filter(|until| *until > now).min();
    let good = users.into_iter().filter(|(_, until)| until.is_none_or(|until| until > now));
    let mut users: Vec<User> = good.map(|(user, _)| user).collect();
    if open == Some(true) {
        users.extend(Access::of_everybody().users);
    }
    for key in ["jwt_issuer", "jwt_audience", "jwt_claim"] {
        if !section.has("jwks") && section.has(key) {
            section.refuse(key, "does nothing without jwks; write that, or take it away");
        }
    }
    let origins = section.has("origins").then_some(origins);
    let tokens = jwks.map(|jwks| Tokens { jwks, issuer, audience, claim });
    Some(Access { users, http, tokens, doorman, balancers, origins, next_end, is_provisional: false })
}

fn is_here(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// As browsers send it. MediaMTX takes a `*` in its host, too.
fn origin(text: &str) -> Result<String, String> {
    let site = ["https://", "http://"]
        .iter()
        .find_map(|scheme| text.strip_prefix(scheme))
        .map(|site| site.trim_end_matches('/'));
    if text == "*" || site.is_some_and(|site| !site.is_empty() && !site.contains(['/', '?', '#', ' '])) {
        return Ok(text.trim_end_matches('/').to_owned());
    }
    Err(format!("{text:?} is no site; write https://app.example without a path, or * for all"))
}

fn user(section: &Section<'_>, balancers: &[Network], is_told: bool) -> Option<(User, Option<UnixMillis>)> {
    section.about("All that apply count. In a stream's name `*` stands for any characters, slashes too.");
    let name = section
        .key("name", "With `password`. Without both: whoever comes from `networks`.")
        .optional("gate-camera", name);
    let password = section
        .key(
            "password",
            "What `mtxfleet hash-password` prints, or a `sha256:` or `argon2:` hash as in MediaMTX's file.",
        )
        .optional("argon2:$argon2id$...", password::check);
    let until = section.key("until", "It gets in no more from then on.").optional("2027-01-31T12:00:00Z", |text| {
        rfc3339::parse(text).ok_or_else(|| format!("{text:?} is no time; write for example \"2027-01-31T12:00:00Z\""))
    });
    if until.is_some_and(|until| until <= Clock::wall()) {
        // The same text says something else from then on.
        section.note("until", "over");
    }
    let networks = section
        .key(
            "networks",
            "Where it may come from; with none, anywhere. The client's own address counts, never that of one of \
             `balancers`.",
        )
        .list(&["10.1.0.0/16"], |text| text.parse::<Network>());
    let publish = section.key("publish", "Streams that it may publish.").list(&["gate/*"], streams);
    let watch =
        section.key("watch", "Streams that it may read. Workers and relays need that, too.").list(&["*"], streams);
    let recordings = section
        .key("recordings", "Streams that it may play back, at `/v1/playback` of any agent.")
        .list(&["*"], streams);
    if !section.are_good(&["name", "password", "networks"]) {
        return None;
    }
    let (here, other) = if name.is_some() { ("name", "password") } else { ("password", "name") };
    if name.is_some() != password.is_some() {
        section.refuse(here, format!("stands without {other}; write both, or none for whoever comes from `networks`"));
        return None;
    }
    if !networks.is_empty() && !is_told {
        // Everybody behind a balancer comes from its address, in the network or not.
        section.refuse(
            "networks",
            "a load balancer hides where clients come from; write in access.balancers the addresses of those that tell it, or \
             [] where clients connect without any",
        );
        return None;
    }
    let ips = without(&networks, balancers);
    if ips.is_empty() && !networks.is_empty() {
        section.refuse("networks", "holds nothing but load balancers, from whose own addresses no client comes");
        return None;
    }
    let allowed = [(Action::Publish, publish), (Action::Read, watch), (Action::Playback, recordings)];
    let permissions: Vec<Permission> = allowed
        .into_iter()
        .flat_map(|(action, paths)| paths.into_iter().map(move |path| Permission { action, path }))
        .collect();
    if permissions.is_empty() && section.are_good(&["publish", "watch", "recordings"]) {
        section.refuse("watch", "is missing, as publish and recordings are: this user may do nothing; write [\"*\"]");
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

/// A balancer that tells nothing leaves its own address, which must let nobody in.
fn without(networks: &[Network], balancers: &[Network]) -> Vec<Network> {
    balancers.iter().fold(networks.to_vec(), |networks, balancer| {
        networks.iter().flat_map(|network| network.without(balancer)).collect()
    })
}

/// Streams as MediaMTX writes them: `*` stands for any characters.
fn streams(pattern: &str) -> Result<String, String> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "_-./*".contains(c);
    if pattern.is_empty() || !pattern.chars().all(fits) {
        return Err(format!("{pattern:?} names no stream; write \"site/cam1\", \"site/*\", or \"*\" for all"));
    }
    Ok(match pattern {
        "*" => String::new(),
        name if !name.contains('*') => name.to_owned(),
        pattern => format!("~^{}$", pattern.replace('.', "\\.").replace('*', ".*")),
    })
}

fn name(text: &str) -> Result<String, String> {
    // As MediaMTX takes them (its conf/credential.go), but for what has a meaning there.
    let fits = |c: char| c.is_ascii_alphanumeric() || "!$()*+.;<=>[]^_-{}@#&".contains(c);
    match text {
        FLEET_USER | "any" => Err(format!("{text:?} has a meaning of its own; choose another")),
        text if !text.is_empty() && text.chars().all(fits) => Ok(text.to_owned()),
        _ => Err(format!(
            "{text:?} does not do; it may hold A-Z a-z 0-9 and ! $ ( ) * + . ; < = > [ ] ^ _ - {{ }} @ # &"
        )),
    }
}

fn text(text: &str) -> Result<String, String> {
    if text.is_empty() { Err("must not be empty".to_owned()) } else { Ok(text.to_owned()) }
}

#[cfg(test)]
mod tests;
