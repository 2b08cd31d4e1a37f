//! Turns MediaMTX's authentication settings into `[access]`. `reach` then limits each permission
//! to the clients that could use it.

use mediamtx_config::{Map, Network, Yaml};
use mtxfleet_auth::settings::{name as check_user_name, streams as check_streams};
use mtxfleet_config::password;
use mtxfleet_paths::pattern::{compile, portable};

use super::listeners::is_on;
use super::paths::Path;
use super::{is_set, list, text};
use crate::{Source, UserEntry};

/// MediaMTX's actions, in the order of [`UserEntry::permissions`].
const ACTIONS: [&str; 3] = ["publish", "read", "playback"];

/// One entry of `authInternalUsers`.
struct Account<'a> {
    user: &'a str,
    pass: Option<&'a str>,
    ips: &'a [Yaml],
    /// Pairs of action and path.
    permissions: Vec<(&'a str, &'a str)>,
}

pub(super) fn import(root: &Map, paths: &[Path<'_>], source: &mut Source) {
    let mut copy = |pairs: &[(&'static str, &str)]| {
        let value = |(key, from): &(&'static str, &str)| Some((*key, text(root.get(from))?.into()));
        source.settings.extend(pairs.iter().filter_map(value));
    };
    match text(root.get("authMethod")).unwrap_or("internal") {
        _ if text(root.get("externalAuthenticationURL")).is_some() => {
            copy(&[("access.http", "externalAuthenticationURL")])
        }
        "http" => copy(&[("access.http", "authHTTPAddress")]),
        "jwt" => copy(&[
            ("access.jwks", "authJWTJWKS"),
            ("access.jwt_claim", "authJWTClaimKey"),
            ("access.jwt_issuer", "authJWTIssuer"),
            ("access.jwt_audience", "authJWTAudience"),
        ]),
        "internal" => {
            if has_legacy_credentials(paths) && is_on(root, "playback") {
                source.skipped.push(
                    "No user may play recordings. With keys such as readUser, MediaMTX lets \
                     everyone play them without a password. To allow it, give a user the \
                     permission `recordings` with `mtxfleet settings edit`."
                        .to_owned(),
                );
            }
            return import_accounts(root, accounts(root, paths), source);
        }
        other => {
            return source.errors.push(format!(
                "authMethod: {other:?} is not valid; use internal, http or jwt"
            ));
        }
    }

    source.notes.push(
        "Every node must be able to reach the authentication server at the URL above.".to_owned(),
    );

    let is_plain = |url: &str| url.starts_with("http://") && !mtxfleet_paths::source::is_local(url);
    if source.settings.iter().any(|(key, url)| {
        ["access.http", "access.jwks"].contains(key) && url.as_str().is_some_and(is_plain)
    }) {
        source
            .settings
            .push(("applications.plain_http_auth", true.into()));
        source.notes.push(
            "The authentication server does not use HTTPS, so keep it on a private network."
                .to_owned(),
        );
    }
    if is_on(root, "api") {
        source
            .settings
            .push(("applications.external_api_auth", true.into()));
    }

    // Everyone may do what is excluded from authentication.
    let key = if text(root.get("authMethod")) == Some("jwt") {
        "authJWTExclude"
    } else {
        "authHTTPExclude"
    };
    let excluded = permissions(root.get(key), "any").map(|permissions| {
        vec![Account {
            user: "any",
            pass: None,
            ips: &[],
            permissions,
        }]
    });
    import_accounts(root, excluded, source);
}

fn import_api_account(root: &Map, account: &Account<'_>, source: &mut Source) {
    if !account.ips.is_empty() && root.get("apiTrustedProxies").is_some_and(is_set) {
        return source.skipped.push(format!(
            "The API permission of {} is not imported, because all clients of a proxy would get \
             it.",
            account.user
        ));
    }

    // Only the credentials and the networks of the result are used.
    match convert(
        &Account {
            permissions: vec![("read", "")],
            ..*account
        },
        &mut source.skipped,
    ) {
        Ok(Some(user)) if user.credentials.is_some() => source.applications.api_users.push(user),
        Ok(Some(user)) if user.networks.is_empty() => source
            .applications
            .anonymous_api
            .extend(["0.0.0.0/0", "::/0"].map(str::to_owned)),
        Ok(user) => source.applications.anonymous_api.extend(
            user.into_iter()
                .flat_map(|user| user.networks)
                .map(|network| network.to_string()),
        ),
        Err(problem) => source
            .errors
            .push(format!("user {}: {problem}", account.user)),
    }
}

fn import_metrics_account(root: &Map, account: &Account<'_>, source: &mut Source) {
    let may = |wanted| {
        account
            .permissions
            .iter()
            .any(|(action, _)| *action == wanted)
    };
    let is_behind_proxy = root.get("metricsTrustedProxies").is_some_and(is_set);
    let anonymous = &mut source.applications.anonymous_metrics;

    match (account.user, account.ips) {
        _ if !may("metrics") => {}
        ("any", []) => anonymous.extend(["0.0.0.0/0", "::/0"].map(str::to_owned)),
        ("any", ips) if !is_behind_proxy => anonymous.extend(
            ips.iter()
                .filter_map(|ip| text(Some(ip)))
                .map(str::to_owned),
        ),
        (user, _) if user != "any" && may("api") && is_on(root, "api") => {}
        (user, _) if is_behind_proxy => source.skipped.push(format!(
            "The metrics permission of {user} is not imported. Add that client's address to \
             applications.anonymous_metrics in agent.toml, unless a proxy has the same address. \
             The fleet ignores metricsTrustedProxies, so it would admit all clients of that proxy."
        )),
        (user, _) => source.skipped.push(format!(
            "The metrics permission of {user} is not imported. Add that client's address to \
             applications.anonymous_metrics in agent.toml."
        )),
    }
}

fn import_accounts(root: &Map, accounts: Result<Vec<Account<'_>>, String>, source: &mut Source) {
    let accounts = match accounts {
        Ok(accounts) => accounts,
        Err(problem) => return source.errors.push(format!("authInternalUsers: {problem}")),
    };
    for account in accounts {
        if is_on(root, "metrics") {
            import_metrics_account(root, &account, source);
        }
        if is_on(root, "api")
            && account
                .permissions
                .iter()
                .any(|(action, _)| *action == "api")
        {
            import_api_account(root, &account, source);
            if account
                .permissions
                .iter()
                .all(|(action, _)| !ACTIONS.contains(action))
            {
                continue;
            }
        }

        match convert(&account, &mut source.skipped) {
            Ok(Some(user)) => add(&mut source.users, user),
            Ok(None) => {}
            Err(problem) => source
                .errors
                .push(format!("user {}: {problem}", account.user)),
        }
    }

    source.skipped.dedup();
}

/// Merges entries that differ only in their permissions.
pub(super) fn add(users: &mut Vec<UserEntry>, new: UserEntry) {
    let Some(same) = users.iter_mut().find(|user| {
        user.credentials == new.credentials
            && user.networks == new.networks
            && user.is_for_everyone == new.is_for_everyone
    }) else {
        return users.push(new);
    };

    for (streams, more) in same.permissions.iter_mut().zip(new.permissions) {
        let more: Vec<String> = more
            .into_iter()
            .filter(|pattern| !streams.contains(pattern))
            .collect();
        streams.extend(more);
    }
}

/// Each action, with the keys of a path that restricted it before `authInternalUsers`.
const LEGACY: [[&str; 4]; 2] = [
    ["publish", "publishUser", "publishPass", "publishIPs"],
    ["read", "readUser", "readPass", "readIPs"],
];

fn has_legacy_credentials(paths: &[Path<'_>]) -> bool {
    paths.iter().any(|path| {
        LEGACY
            .iter()
            .flat_map(|keys| &keys[1..])
            .any(|key| path.get(key).is_some())
    })
}

fn accounts<'a>(root: &'a Map, paths: &[Path<'a>]) -> Result<Vec<Account<'a>>, String> {
    if has_legacy_credentials(paths) {
        let of_path = |path: &Path<'a>, [action, user, pass, ips]: [&'static str; 4]| {
            let streams = if ["all", "all_others"].contains(&path.name) {
                ""
            } else {
                path.name
            };
            let user = path.text(user).unwrap_or("any");
            let pass = path.text(pass);
            let ips = list(path.get(ips), ips)?;
            Ok(Account {
                user,
                pass,
                ips,
                permissions: vec![(action, streams)],
            })
        };

        return paths
            .iter()
            .flat_map(|path| LEGACY.map(|keys| of_path(path, keys)))
            .chain([Ok(local_api_account())])
            .collect();
    }

    let Some(entries) = root.get("authInternalUsers") else {
        let permissions = ACTIONS.map(|action| (action, "")).to_vec();
        return Ok(vec![
            local_api_account(),
            Account {
                user: "any",
                pass: None,
                ips: &[],
                permissions,
            },
        ]);
    };

    let account = |entry: &'a Yaml| {
        let Yaml::Map(entry) = entry else {
            return Err("each entry must have the keys user, pass and permissions".to_owned());
        };
        let user = text(entry.get("user")).ok_or("an entry has no user")?;

        // Reject unknown keys. A misspelled `ips` or `path` would otherwise silently remove a
        // restriction.
        only_keys(entry, &["user", "pass", "ips", "permissions"], user)?;

        let permissions = permissions(entry.get("permissions"), user)?;
        Ok(Account {
            user,
            pass: text(entry.get("pass")),
            ips: list(entry.get("ips"), "ips")?,
            permissions,
        })
    };

    list(Some(entries), "it")?.iter().map(account).collect()
}

/// MediaMTX's default rule for the control API.
fn local_api_account() -> Account<'static> {
    static LOOPBACK: std::sync::LazyLock<[Yaml; 2]> =
        std::sync::LazyLock::new(|| ["127.0.0.1", "::1"].map(|ip| Yaml::Text(ip.to_owned())));
    Account {
        user: "any",
        pass: None,
        ips: &*LOOPBACK,
        permissions: vec![("api", ""), ("metrics", "")],
    }
}

fn permissions<'a>(
    listed: Option<&'a Yaml>,
    user: &str,
) -> Result<Vec<(&'a str, &'a str)>, String> {
    let permission = |permission: &'a Yaml| match permission {
        Yaml::Map(permission) => {
            only_keys(permission, &["action", "path"], user)?;
            let path = match permission.get("path") {
                None | Some(Yaml::Null) => "",
                Some(Yaml::Text(path) | Yaml::Number(path)) => path,
                Some(_) => {
                    return Err(format!(
                        "a permission of user {user} has a path that is not a string; put \
                             the path in quotes"
                    ));
                }
            };
            Ok((text(permission.get("action")).unwrap_or_default(), path))
        }
        _ => Err(format!(
            "each permission of user {user} must have an action"
        )),
    };
    list(listed, "permissions")?
        .iter()
        .map(permission)
        .collect()
}

fn only_keys(map: &Map, known: &[&str], user: &str) -> Result<(), String> {
    match map.entries().find(|(key, _)| !known.contains(key)) {
        Some((key, _)) => Err(format!(
            "user {user} has the unknown key {key:?}; use {valid_keys}",
            valid_keys = known.join(", ")
        )),
        None => Ok(()),
    }
}

/// Returns `None` for an account that the fleet cannot represent, or that has no access to streams.
fn convert(account: &Account<'_>, skipped: &mut Vec<String>) -> Result<Option<UserEntry>, String> {
    let Account {
        user, pass, ips, ..
    } = *account;
    let mut permissions: [Vec<String>; 3] = Default::default();
    for (action, path) in &account.permissions {
        match (
            ACTIONS.iter().position(|known| known == action),
            pattern(path),
        ) {
            (Some(index), Some(pattern)) => permissions[index].push(pattern),
            (Some(_), None) => skipped.push(format!(
                "The permission of {user} for {path:?} is not imported, because that path is \
                 neither a stream name nor a supported regular expression."
            )),
            (None, _) if ["api", "metrics", "pprof"].contains(action) => {}
            (None, _) => {
                return Err(format!(
                    "{action:?} is not an action; use publish, read or playback"
                ));
            }
        }
    }

    let networks = ips
        .iter()
        .map(|ip| text(Some(ip)).unwrap_or_default().parse::<Network>());
    let mut networks = networks.collect::<Result<Vec<_>, _>>()?;
    let covers = Network::all().map(|all| networks.contains(&all));
    if covers == [true; 2] {
        networks.clear();
    }

    let mut skip = |message: String| {
        skipped.push(message);
        Ok(None)
    };
    let credentials = match pass {
        _ if permissions.iter().all(Vec::is_empty) && user == "any" => return Ok(None),
        _ if permissions.iter().all(Vec::is_empty) => {
            return skip(format!(
                "An entry of user {user} is not imported, because it gives no access to streams."
            ));
        }
        Some(_) if user == "any" => {
            return Err(
                "the user `any` matches every client, so it cannot have a password; rename the \
                 user"
                    .to_owned(),
            );
        }
        None if user == "any" => None,
        _ if password::is_hash(user) => {
            return skip(
                "A user whose name is stored as a hash in mediamtx.yml is not imported. Add \
                 that user with `mtxfleet user add --password-stdin`."
                    .to_owned(),
            );
        }
        _ if check_user_name(user).is_err() => {
            return skip(format!(
                "User {user:?} is not imported, because the fleet does not allow that name."
            ));
        }
        None => {
            return skip(format!(
                "User {user} has no password and is not imported. Add the user with `mtxfleet \
                 user add`."
            ));
        }
        Some(pass) if password::is_hash(pass) && password::check(pass).is_err() => {
            return Err("the password hash is incomplete or malformed".to_owned());
        }
        Some(pass) => Some((user.to_owned(), pass.to_owned())),
    };

    Ok(Some(UserEntry {
        is_for_everyone: credentials.is_none() && Network::admit_anyone(&networks),
        credentials,
        networks,
        permissions,
    }))
}

/// Converts a permission's path to a stream pattern of the fleet.
fn pattern(path: &str) -> Option<String> {
    let pattern = match path.strip_prefix('~') {
        Some(regex) => wildcard(regex).or_else(|| {
            compile(regex)
                .and(portable(regex))
                .map(|regex| format!("~{regex}"))
        })?,
        None if path.is_empty() => "*".to_owned(),
        // MediaMTX compares such a path literally, so it grants nothing.
        None if path.contains('*') => return None,
        None => path.to_owned(),
    };
    check_streams(&pattern).is_ok().then_some(pattern)
}

/// Returns the `*` pattern that matches exactly the same names as `regex`, if there is one.
/// Wildcards are easier to read, and agents of earlier releases understand them.
fn wildcard(regex: &str) -> Option<String> {
    let (start, rest) = regex
        .strip_prefix('^')
        .map_or(("*", regex), |rest| ("", rest));
    let (end, rest) = rest
        .strip_suffix('$')
        .map_or(("*", rest), |rest| ("", rest));
    let rest = rest.replace("(.*)", ".*");
    let mut pattern = start.to_owned();
    let mut chars = rest.chars();
    while let Some(c) = chars.next() {
        pattern.push(match c {
            '.' => chars.next().filter(|next| *next == '*')?,
            '\\' => chars.next().filter(|next| "./-_".contains(*next))?,
            c if c.is_ascii_alphanumeric() || "_-/".contains(c) => c,
            _ => return None,
        });
    }

    Some((pattern + end).replace("**", "*")).filter(|pattern| !pattern.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_simple_expressions_become_wildcards() {
        for (path, expected) in [
            ("~^site/parking-.*$", Some("site/parking-*")),
            ("~^site\\.a/(.*)", Some("site.a/*")),
            ("~gate", Some("*gate*")),
            ("~^cam[0-9]+$", Some("~^cam[0-9]+$")),
            ("~^a.b$", Some("~^a.b$")),
            ("~^(a", None),
            ("site/*", None),
        ] {
            assert_eq!(pattern(path).as_deref(), expected, "{path}");
        }
    }

    proptest! {
        #[test]
        fn converted_pattern_matches_the_same_streams(regex in r"\^?(a|/|\.\*|\\\.|\.|\*|\(\.\*\)){1,4}\$?", stream in "[ab./]{1,4}") {
            let matches = |regex: &str| compile(regex).is_some_and(|regex| regex.is_match(&stream));
            let converted = pattern(&format!("~{regex}")).map(|pattern| check_streams(&pattern).expect("valid"));
            let is_allowed = converted.is_some_and(|path| path.strip_prefix('~').map_or(path.is_empty() || path == stream, matches));
            prop_assert_eq!(is_allowed, matches(&regex));
        }
    }
}
