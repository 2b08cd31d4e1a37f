//! `mtxfleet user` manages the users that may publish and watch streams. Users are stored in the
//! fleet settings, so they apply to all nodes.

mod list;

use std::collections::BTreeSet;

use anyhow::{Context as _, anyhow, ensure};
use mtxfleet_config::edit::{
    API_USERS, PERMISSIONS, describe_permissions, has, is_named, set_api_password, tables, text,
};
use mtxfleet_config::{password, units};
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::rfc3339;
use mtxfleet_wire::{FleetView, SettingsView, StreamView, UnixMillis};
use tokio::time::Instant;
use toml_edit::{Array, DocumentMut, Table, value};

use super::api::{AgentAccess, Api};
use super::output::print_text;
use super::revoked::Ended;
use super::settings_change::{change, describe_removal};
use super::{input, urls};

/// The alphabet of generated passwords. It omits look-alike characters, and is safe in URLs and
/// camera forms.
const LETTERS: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
/// The length of generated passwords, which gives 80 bits. Some cameras accept no more than 16
/// characters.
const LENGTH: usize = 16;

#[derive(Debug, clap::Subcommand)]
pub enum User {
    /// Add a user and print the URLs to enter in the camera or player.
    Add {
        /// Name of the user.
        name: String,
        /// Streams that the user may publish, such as gate, 'gate/*', '*', or a regular expression
        /// after '~'. Can be repeated.
        #[arg(long, value_name = "STREAMS", value_parser = stream_pattern)]
        publish: Vec<String>,
        /// Streams that the user may watch. Can be repeated.
        #[arg(long, value_name = "STREAMS", value_parser = stream_pattern)]
        watch: Vec<String>,
        /// Streams whose recordings the user may play. Can be repeated.
        #[arg(long, value_name = "STREAMS", value_parser = stream_pattern)]
        recordings: Vec<String>,
        /// Let the user use the control API, which shows camera passwords and changes all paths.
        #[arg(long)]
        api: bool,
        /// Read an existing password from standard input instead of generating one. A `sha256:` or
        /// `argon2:` hash from a mediamtx.yml also works.
        #[arg(long)]
        password_stdin: bool,
        #[command(flatten)]
        access: AgentAccess,
    },
    /// List users and their permissions.
    List(AgentAccess),
    /// Remove a user, and disconnect its cameras and viewers.
    Remove {
        /// Name of the user.
        name: String,
        #[command(flatten)]
        access: AgentAccess,
    },
    /// Give a user a new password, and disconnect the sessions that use the old one.
    Password {
        /// Name of the user.
        name: String,
        /// Keep the old password and its sessions for this long, such as 2h or 7d.
        #[arg(long, value_name = "TIME", default_value = "0s")]
        keep: String,
        #[command(flatten)]
        access: AgentAccess,
    },
}

impl User {
    pub async fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Add {
                name,
                publish,
                watch,
                recordings,
                api,
                password_stdin,
                access,
            } => {
                let advice =
                    format!("run: echo PASSWORD | mtxfleet user add {name} --password-stdin");
                let given = password_stdin
                    .then(|| input::hidden_password(&format!("Password for {name}: "), &advice));
                add(
                    &access,
                    &name,
                    given.transpose()?,
                    [publish, watch, recordings],
                    api,
                )
                .await
            }
            Self::List(access) => list::run(&access).await,
            Self::Remove { name, access } => remove(&access, &name).await,
            Self::Password { name, keep, access } => rotate_password(&access, &name, &keep).await,
        }
    }
}

async fn add(
    access: &AgentAccess,
    name: &str,
    given: Option<String>,
    permissions: [Vec<String>; 3],
    has_api: bool,
) -> anyhow::Result<()> {
    let has_streams = permissions.iter().any(|streams| !streams.is_empty());
    ensure!(
        has_streams || has_api,
        "user {name} needs at least one permission; pass an option such as `--publish \
         '{name}/*'` or `--watch '*'`"
    );

    let api = Api::new(access)?;
    let secret = given.clone().map_or_else(new_password, Ok)?;
    let hash = match password::is_hash(&secret) {
        true => password::check(&secret)
            .map_err(|_| anyhow!("the password hash is incomplete or malformed"))?,
        false => password::hash(&secret)?,
    };
    let fleet = api.fleet().await?;
    let add = |current: &SettingsView, document: &mut DocumentMut| {
        let was_open = is_open(current, document)? && !is_waiting(&fleet, current);
        ensure!(
            !exists(document, name)?,
            "user {name} already exists; run `mtxfleet user password {name}` to give it a new \
             password"
        );

        let users = tables(document, "access.user")?;
        users.extend(has_streams.then(|| entry(name, &hash, &permissions)));
        if has_api {
            mtxfleet_auth::settings::name(name).map_err(anyhow::Error::msg)?;
            warn_of_own_api_users(current);
            tables(document, API_USERS)?.push(entry(name, &hash, &Default::default()));
        }
        if was_open {
            // Keep the fleet open, so that adding the first user does not lock out clients without
            // credentials.
            document["access"]["open"] = value(true);
        }
        let unlisted_paths = document
            .get("applications")
            .and_then(|section| section.get("unlisted_paths")?.as_bool());
        Ok((was_open, unlisted_paths == Some(false)))
    };

    let ((was_open, needs_path), rollout) =
        change(&api, &format!("user {name} added"), add).await?;
    let mut rights = Vec::from_iter(has_streams.then(|| describe_permissions(&permissions)));
    rights.extend(has_api.then(|| "use the control API".to_owned()));
    let mut text = format!("{name} may {}.", rights.join(", and "));
    text += &match given {
        Some(_) => " ".to_owned(),
        None => {
            let details =
                connection_details(&api, name, &secret, &permissions[0], &permissions[1]).await;
            format!(" The password is shown only once:\n{details}")
        }
    };

    text += &format!("{rollout}\n");
    if needs_path && !permissions[0].is_empty() {
        text += "This fleet refuses stream names that its [paths] do not list. If the camera's name is \
             new, add a table such as [paths.\"site/cam1\"] with `mtxfleet settings edit`.\n";
    }
    if was_open {
        text += "The fleet still accepts clients without credentials. Run `mtxfleet require-auth` \
             to require authentication.\n";
    }
    print_text(text)
}

async fn remove(access: &AgentAccess, name: &str) -> anyhow::Result<()> {
    let api = Api::new(access)?;
    let remove = |current: &SettingsView, document: &mut DocumentMut| {
        let is_open = is_open(current, document)?;
        require_user(current, document, name)?;
        for key in ["access.user", API_USERS] {
            tables(document, key)?.retain(|user| !is_named(user, name));
        }
        // Removing the last user must not turn authentication off.
        if document["access"].get("open").is_none() {
            document["access"]["open"] = value(is_open);
        }
        Ok(is_open)
    };

    let began = Instant::now();
    let (is_open, rollout) = change(&api, &format!("user {name} removed"), remove).await?;
    let ended = Ended::wait(&api, began, Some(name)).await;
    let warning = if is_open {
        "The fleet does not require authentication, so every client still has access. Run \
         `mtxfleet require-auth` to change that.\n"
    } else {
        ""
    };
    let removed = describe_removal(&api, &format!("user {name}"), |it| exists(it, name)).await;
    print_text(format!("{removed} {rollout} {ended}\n{warning}"))
}

async fn rotate_password(access: &AgentAccess, name: &str, keep: &str) -> anyhow::Result<()> {
    let api = Api::new(access)?;
    let keep = units::duration(keep).ok().with_context(|| {
        format!("--keep: {keep:?} is not a number with a unit; write for example 30m, 2h or 7d")
    })?;
    let secret = new_password()?;
    let hash = password::hash(&secret)?;
    let end = UnixMillis(Clock::wall().0 + keep.as_millis() as u64);
    let until = end.to_rfc3339();
    let renew = |current: &SettingsView, document: &mut DocumentMut| {
        is_open(current, document)?;
        require_user(current, document, name)?;
        let has_api = set_api_password(document, name, &hash)?;
        let users = tables(document, "access.user")?;
        // A user can have several passwords. The newest is in an entry without an expiry, or else
        // in the last entry.
        let newest = users
            .iter()
            .filter(|user| is_named(user, name))
            .max_by_key(|user| !user.contains_key("until"));
        let newest = newest.cloned().unwrap_or_default();
        let is_replaced = |user: &Table| {
            !user.contains_key("until") || text(user, "password") == text(&newest, "password")
        };
        let mut new = Vec::new();
        let mut replaced = BTreeSet::new();

        for old in users
            .iter_mut()
            .filter(|user| is_named(user, name) && is_replaced(user))
        {
            new.push(old.clone());
            replaced.extend(text(old, "password").map(str::to_owned));
            if text(old, "until")
                .and_then(rfc3339::parse)
                .is_none_or(|expiry| expiry > end)
            {
                old["until"] = value(&until);
            }
        }

        users.retain(|user| !keep.is_zero() || !is_named(user, name));
        new.iter_mut()
            .for_each(|new| new["password"] = value(&hash));
        let streams = ["publish", "watch"].map(|key| {
            Vec::from_iter(BTreeSet::from_iter(
                new.iter().flat_map(|entry| strings(entry, key)),
            ))
        });
        let is_only_for_api = new.is_empty();
        users.extend(new);
        Ok((
            streams,
            (has_api, is_only_for_api),
            text(&newest, "until").and_then(rfc3339::parse),
            merge_warning(name, &replaced),
        ))
    };

    let began = Instant::now();
    let (([publishes, watches], (has_api, is_only_for_api), expiry, warning), rollout) =
        change(&api, &format!("password of {name} changed"), renew).await?;
    let mut text = format!("{name} has a new password. It is shown only once:\n");
    text += &connection_details(&api, name, &secret, &publishes, &watches).await;
    if has_api {
        text += "It also gives access to the control API.\n";
    }
    text.extend(warning);
    let now = Clock::wall();
    text.extend(expiry.map(|expiry| describe_expiry(expiry, now)));

    if !keep.is_zero() && expiry.is_none_or(|expiry| expiry > now) {
        let until = expiry.unwrap_or(end).min(end).to_rfc3339();
        if has_api {
            text += "The control API accepts only the new password from now on, because \
                 --keep does not apply to it.\n";
        }
        if !is_only_for_api {
            text += &format!(
                "The old password is valid until {until}. Clients that still use it are then \
                 disconnected.\n"
            );
        }
        return print_text(format!("{text}{rollout}\n"));
    }

    // The password is printed first, so that it is not lost if the wait is interrupted.
    print_text(format!("{text}{rollout}\n"))?;
    print_text(format!("{}\n", Ended::wait(&api, began, Some(name)).await))
}

fn describe_expiry(expiry: UnixMillis, now: UnixMillis) -> String {
    let time = expiry.to_rfc3339();
    if expiry > now {
        format!("The user's own time limit, {time}, also applies to the new password.\n")
    } else {
        format!(
            "The user expired at {time}, so neither password works. To change the user's `until`, \
             run `mtxfleet settings edit`.\n"
        )
    }
}

/// A migrated user can have several passwords, each with its own permissions.
fn merge_warning(name: &str, replaced: &BTreeSet<String>) -> Option<String> {
    (replaced.len() > 1).then(|| {
        format!(
            "warning: the new password replaces {} passwords of {name}, and has the permissions of \
             all of them. Check `mtxfleet user list` before you pass it on.\n",
            replaced.len()
        )
    })
}

/// `mtxfleet hash-password` reads a password and prints the hash to use in `[[access.user]]`.
pub fn hash_password() -> anyhow::Result<()> {
    let given =
        input::hidden_password("Password: ", "run: echo PASSWORD | mtxfleet hash-password")?;
    print_text(format!("{}\n", password::hash(&given)?))
}

/// Returns true if the fleet accepts clients without credentials.
///
/// # Errors
/// Fails if the node's own file has an `[access]` section, which overrides the fleet settings.
pub fn is_open(current: &SettingsView, document: &DocumentMut) -> anyhow::Result<bool> {
    ensure!(
        !current.own.iter().any(|key| key == "access"),
        "users are defined in the [access] section of each node's agent.toml, which overrides \
         the fleet settings; run `mtxfleet settings adopt` to move them to the fleet settings"
    );
    let access = document.get("access");
    let open = access
        .and_then(|access| access.get("open"))
        .and_then(|open| open.as_bool());
    Ok(open.unwrap_or(access.is_none()))
}

/// Whether the node is still waiting for the fleet settings. It then has none to show, but admits
/// no client.
pub fn is_waiting(fleet: &FleetView, current: &SettingsView) -> bool {
    let report = fleet
        .members
        .iter()
        .find(|member| member.node == fleet.seen_by)
        .and_then(|member| member.settings.as_ref());
    current.version.is_none() && report.is_none_or(|report| report.waits)
}

pub fn entry(name: &str, hash: &str, permissions: &[Vec<String>; 3]) -> Table {
    let mut user = Table::new();
    user["name"] = value(name);
    user["password"] = value(hash);
    for (right, streams) in PERMISSIONS.iter().zip(permissions) {
        if !streams.is_empty() {
            user[*right] = value(streams.iter().collect::<Array>());
        }
    }
    user
}

/// Returns the user's streams for each of [`PERMISSIONS`].
fn permissions_of(user: &Table) -> [Vec<String>; 3] {
    PERMISSIONS.map(|right| strings(user, right))
}

fn strings(user: &Table, key: &str) -> Vec<String> {
    let list = user.get(key).and_then(|list| list.as_array());
    list.into_iter()
        .flatten()
        .filter_map(|item| Some(item.as_str()?.to_owned()))
        .collect()
}

fn exists(document: &mut DocumentMut, name: &str) -> anyhow::Result<bool> {
    Ok(has(tables(document, "access.user")?, name) || has(tables(document, API_USERS)?, name))
}

fn require_user(
    current: &SettingsView,
    document: &mut DocumentMut,
    name: &str,
) -> anyhow::Result<()> {
    ensure!(
        exists(document, name)?,
        "there is no user {name}; run `mtxfleet user list` to see all users"
    );
    warn_of_own_api_users(current);
    Ok(())
}

fn warn_of_own_api_users(current: &SettingsView) {
    if current.own.iter().any(|key| key == API_USERS) {
        eprintln!(
            "warning: this command does not cover the control API, because agent.toml has its own \
             [[{API_USERS}]] entries; run `mtxfleet settings adopt` to move them to the fleet settings"
        );
    }
}

/// Generates a random password for a user.
///
/// # Errors
///
/// Fails if the operating system cannot provide random bytes.
pub fn new_password() -> anyhow::Result<String> {
    let mut bytes = [0; LENGTH];
    getrandom::fill(&mut bytes).context("cannot get random bytes from the operating system")?;
    Ok(bytes
        .iter()
        .map(|byte| char::from(LETTERS[usize::from(byte % 32)]))
        .collect())
}

/// Returns a URL with credentials for each stream, or only the password if the user can neither
/// publish nor watch.
async fn connection_details(
    api: &Api,
    name: &str,
    secret: &str,
    publishes: &[String],
    watches: &[String],
) -> String {
    // The password has already changed, so it must be shown even if these requests fail.
    let base = urls::of_fleet(api).await.unwrap_or_default();
    let live: Vec<StreamView> = api.get("/v1/streams").await.unwrap_or_default();
    let line = |base: &Option<String>, stream: &str| {
        format!(
            "  {}\n",
            urls::rtsp(base.as_deref(), stream, Some((name, secret)))
        )
    };
    let example = |pattern: &str| {
        if pattern.starts_with('~') {
            "STREAM".to_owned()
        } else {
            pattern.replace('*', "cam1")
        }
    };

    let mut text: String = publishes
        .iter()
        .map(|pattern| line(&base.publish, &example(pattern)))
        .collect();
    for pattern in watches {
        let matches = |stream: &&str| {
            pattern
                .strip_suffix('*')
                .is_some_and(|prefix| stream.starts_with(prefix))
        };
        let existing = live
            .iter()
            .map(|view| view.stream.name.as_str())
            .filter(matches)
            .min();
        text += &line(&base.watch, existing.unwrap_or(&example(pattern)));
    }
    text.extend(
        base.browser
            .filter(|_| !watches.is_empty())
            .map(|page| format!("  {page}\n")),
    );

    if text.is_empty() {
        format!("  {secret}\n")
    } else {
        text
    }
}

/// Refuses a pattern that can match nothing. The fleet settings must accept it, because a stored user
/// may have one.
fn stream_pattern(text: &str) -> Result<String, &'static str> {
    if !text.starts_with('~') && (text.starts_with('/') || text.ends_with('/')) {
        return Err(
            "no stream's name starts or ends with a slash; write for example gate or 'gate/*'",
        );
    }
    if !text.starts_with('~') && text.contains(',') {
        return Err("no stream's name contains a comma; repeat the option for each stream");
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::settings_change::tests::{agent, agent_reporting};

    #[test]
    fn list_of_streams_is_refused_but_a_comma_in_an_expression_is_not() {
        assert!(stream_pattern("gate,yard").is_err_and(|why| why.contains("repeat the option")));
        assert!(stream_pattern("~^cam[0-9]{1,3}$").is_ok());
    }

    #[test]
    fn new_password_of_an_expired_user_is_reported_as_useless() {
        let describe = |now| describe_expiry(UnixMillis(1_000), UnixMillis(now));
        assert!(describe(999).contains("also applies"));
        assert!(describe(1_000).contains("neither password works"));
    }

    #[tokio::test]
    async fn first_user_leaves_an_open_fleet_open_and_a_waiting_fleet_closed() {
        for waits in [false, true] {
            let (access, settings) = agent_reporting("", waits).await;
            add(
                &access,
                "gate",
                None,
                [vec!["gate".to_owned()], Vec::new(), Vec::new()],
                false,
            )
            .await
            .expect("added");
            assert_eq!(
                mtxfleet_config::saved::closed::is_closed(&settings.lock().expect("not poisoned")),
                waits
            );
        }
    }

    #[tokio::test]
    async fn user_that_remains_in_effect_is_not_reported_as_removed() {
        let (access, _) = agent("[[access.user]]\nname = \"carl\"\n").await;
        let api = Api::new(&access).unwrap();
        let describe = async |name| describe_removal(&api, name, |it| exists(it, name)).await;
        assert_eq!(describe("erin").await, "Removed erin.");
        assert!(describe("carl").await.contains("which still exists"));

        let unknown = describe_removal(&api, "carl", |_| anyhow::bail!("unreadable")).await;
        assert!(unknown.contains("cannot check"), "{unknown}");
    }

    #[tokio::test]
    async fn commands_cover_the_control_api() {
        for watch in [vec!["*".to_owned()], Vec::new()] {
            let (access, settings) = agent("[access]\nopen = false\n").await;
            let permissions = [Vec::new(), watch, Vec::new()];
            let add = async || {
                add(
                    &access,
                    "anna",
                    Some("old".to_owned()),
                    permissions.clone(),
                    true,
                )
                .await
            };
            let opens_api = || {
                let mut document = settings.lock().unwrap().parse().unwrap();
                let entries = tables(&mut document, API_USERS).unwrap();
                Vec::from_iter(
                    entries
                        .iter()
                        .map(|entry| password::verify(text(entry, "password").unwrap(), "old")),
                )
            };

            add().await.unwrap();
            add().await.expect_err("the user exists");
            assert_eq!(opens_api(), [true]);
            rotate_password(&access, "anna", "1h").await.unwrap();
            assert_eq!(opens_api(), [false]);
            remove(&access, "anna").await.unwrap();
            assert_eq!(*settings.lock().unwrap(), "[access]\nopen = false\n");
        }
    }

    const SOON: &str = "2001-01-01T00:00:00Z";
    const LATE: &str = "2999-01-01T00:00:00Z";

    /// Gives the user `anna` a new password and returns the resulting entries as password, stream
    /// and expiry.
    async fn renewed(entries: &[(&str, &str, Option<&str>)], keep: &str) -> Vec<String> {
        let entry = |(password, stream, until): &(&str, &str, Option<&str>)| {
            let until = until
                .map(|until| format!("until = {until:?}\n"))
                .unwrap_or_default();
            format!(
                "[[access.user]]\nname = \"anna\"\npassword = {password:?}\n\
                 watch = [{stream:?}]\n{until}"
            )
        };
        let (access, settings) = agent(&entries.iter().map(entry).collect::<String>()).await;
        rotate_password(&access, "anna", keep)
            .await
            .expect("renewed");

        let mut document: DocumentMut = settings
            .lock()
            .expect("not poisoned")
            .parse()
            .expect("TOML");
        let shown = |user: &Table| {
            let password = text(user, "password")
                .filter(|hash| !hash.contains(':'))
                .unwrap_or("new");
            let until = text(user, "until").map(|until| {
                if [SOON, LATE].contains(&until) {
                    until
                } else {
                    "kept"
                }
            });
            format!(
                "{} {password} {}",
                permissions_of(user)[1][0],
                until.unwrap_or("permanent")
            )
        };

        let mut all: Vec<_> = tables(&mut document, "access.user")
            .expect("tables")
            .iter()
            .map(shown)
            .collect();
        all.sort();
        all
    }

    #[tokio::test]
    async fn new_password_inherits_current_permissions_only() {
        let entries = [
            ("a", "gate", None),
            ("b", "hall", None),
            ("b", "roof", Some(LATE)),
            ("c", "yard", Some(LATE)),
        ];
        let new = [
            "gate new permanent".to_owned(),
            "hall new permanent".to_owned(),
            format!("roof new {LATE}"),
        ];
        assert_eq!(renewed(&entries, "0s").await, new);

        let old = [
            "gate a kept",
            "hall b kept",
            "roof b kept",
            &format!("yard c {LATE}"),
        ]
        .map(str::to_owned);
        let mut both = [&new[..], &old].concat();
        both.sort();
        assert_eq!(renewed(&entries, "1h").await, both);
    }

    #[tokio::test]
    async fn new_password_does_not_extend_a_users_expiry() {
        let renewed = renewed(&[("a", "gate", Some(SOON))], "1h").await;
        assert_eq!(
            renewed,
            [format!("gate a {SOON}"), format!("gate new {SOON}")]
        );
    }

    #[tokio::test]
    async fn password_is_shown_for_a_recordings_only_user() {
        let api = Api::new(&agent("").await.0).expect("a client");
        let shown = async |watches: &[String]| {
            connection_details(&api, "anna", "s3cret", &[], watches).await
        };
        assert_eq!(
            shown(&["gate/*".to_owned()]).await,
            "  rtsp://anna:s3cret@127.0.0.1:8554/gate/cam1\n"
        );
        assert_eq!(shown(&[]).await, "  s3cret\n");
    }
}
