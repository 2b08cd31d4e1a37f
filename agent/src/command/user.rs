//! `mtxfleet user`: who may publish and watch, on all nodes.

use anyhow::{Context as _, ensure};
use mtxfleet_sys::rfc3339;
use mtxfleet_wire::{FleetView, MemberView, Role, SettingsView, UnixMillis};
use tokio::time::Instant;
use toml_edit::{Array, DocumentMut, Table, value};
use url::Url;

use super::api::{AgentAccess, Api, living};
use super::changing::{change, document, has, is_named, tables, text};
use super::output::say;
use super::revoked::Ended;
use super::{input, table};
use crate::config::{password, units};
use crate::edge::clock::Clock;

/// Characters of a password that nobody takes for others, and that cameras and URLs take.
const LETTERS: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
/// Some cameras take no more than 16 characters. These have 80 bits.
const LENGTH: usize = 16;

/// What may be done with which streams.
const RIGHTS: [&str; 3] = ["publish", "watch", "recordings"];

#[derive(Debug, clap::Subcommand)]
pub enum User {
    /// Add a user, and print what to type into the camera or player.
    Add {
        name: String,
        /// Streams that it may publish, such as gate, 'gate/*' or '*'; repeat for others.
        #[arg(long, value_name = "STREAMS")]
        publish: Vec<String>,
        /// Streams that it may watch.
        #[arg(long, value_name = "STREAMS")]
        watch: Vec<String>,
        /// Streams whose recordings it may play.
        #[arg(long, value_name = "STREAMS")]
        recordings: Vec<String>,
        #[command(flatten)]
        access: AgentAccess,
    },
    /// Show who may do what.
    List(AgentAccess),
    /// Remove a user, and disconnect its cameras and viewers.
    Remove {
        name: String,
        #[command(flatten)]
        access: AgentAccess,
    },
    /// Give a user a new password, and disconnect the sessions that use the old one.
    Password {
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
            Self::Add { name, publish, watch, recordings, access } => {
                add(&access, &name, [publish, watch, recordings]).await
            }
            Self::List(access) => list(&access).await,
            Self::Remove { name, access } => remove(&access, &name).await,
            Self::Password { name, keep, access } => renew(&access, &name, &keep).await,
        }
    }
}

async fn add(access: &AgentAccess, name: &str, rights: [Vec<String>; 3]) -> anyhow::Result<()> {
    ensure!(
        rights.iter().any(|streams| !streams.is_empty()),
        "what may {name} do? Give --publish '{name}/*', or --watch '*'"
    );
    let api = Api::new(access)?;
    let secret = new_password()?;
    let hash = password::hash(&secret)?;
    // A node that is still waiting for the fleet settings has none to show, but admits no client.
    let fleet = api.fleet().await?;
    let report =
        fleet.members.iter().find(|member| member.node == fleet.seen_by).and_then(|member| member.settings.as_ref());
    let is_waiting = report.is_none_or(|report| report.waits);
    let add = |now: &SettingsView, document: &mut DocumentMut| {
        let was_open = is_open(now, document)? && !(is_waiting && now.version.is_none());
        let users = tables(document, "access.user")?;
        ensure!(!has(users, name), "{name} is there already; `mtxfleet user password {name}` gives it a new password");
        users.push(entry(name, &hash, &rights));
        if was_open {
            // Whoever has no login yet is not cut off by this.
            document["access"]["open"] = value(true);
        }
        Ok(was_open)
    };
    let (was_open, who) = change(&api, &format!("user {name} added"), add).await?;
    let fleet = api.fleet().await?;
    let mut text = format!("{name} may {}. Its password is shown this once:\n", may(&rights));
    text += &to_type_in(&fleet, name, &secret, &rights[0], &rights[1]);
    text += &format!("{who}\n");
    if was_open {
        text += "The fleet is open: others need no login yet. `mtxfleet close` changes that.\n";
    }
    say(text)
}

async fn list(access: &AgentAccess) -> anyhow::Result<()> {
    let now = Api::new(access)?.settings(None).await?;
    let mut shown = table::Table::new(&["USER", "PUBLISHES", "WATCHES", "RECORDINGS", "PASSWORD"]);
    for user in tables(&mut document(&now)?, "access.user")?.iter() {
        let name = text(user, "name").unwrap_or("anybody from its networks").to_owned();
        let [publishes, watches, recordings] = rights(user).map(|streams| streams.join(", "));
        let until = text(user, "until").map(|until| format!("until {until}"));
        shown.row(vec![name, publishes, watches, recordings, until.unwrap_or_default()]);
    }
    if now.own.iter().any(|key| key == "access") {
        eprintln!("note: this node has users of its own in agent.toml, and these do not hold there");
    }
    say(shown)
}

async fn remove(access: &AgentAccess, name: &str) -> anyhow::Result<()> {
    let api = Api::new(access)?;
    let remove = |now: &SettingsView, document: &mut DocumentMut| {
        let is_open = is_open(now, document)?;
        let users = tables(document, "access.user")?;
        ensure!(has(users, name), "there is no user {name}; `mtxfleet user list` has all");
        users.retain(|user| !is_named(user, name));
        // Without any user it is not open again.
        if document["access"].get("open").is_none() {
            document["access"]["open"] = value(false);
        }
        Ok(is_open)
    };
    let began = Instant::now();
    let (is_open, who) = change(&api, &format!("user {name} removed"), remove).await?;
    let ended = Ended::wait(&api, began, Some(name)).await;
    let warning =
        if is_open { "The fleet is open, so every client still has access. Run `mtxfleet close`.\n" } else { "" };
    say(format!("Removed user {name}. {who} {ended}\n{warning}"))
}

async fn renew(access: &AgentAccess, name: &str, keep: &str) -> anyhow::Result<()> {
    let api = Api::new(access)?;
    let keep = units::duration(keep).map_err(anyhow::Error::msg).context("--keep")?;
    let secret = new_password()?;
    let hash = password::hash(&secret)?;
    let end = UnixMillis(Clock::wall().0 + keep.as_millis() as u64);
    let until = end.to_rfc3339();
    let renew = |now: &SettingsView, document: &mut DocumentMut| {
        is_open(now, document)?;
        let users = tables(document, "access.user")?;
        // Of several passwords the newest has an entry without an end, or else the last one.
        let newest = users.iter().filter(|user| is_named(user, name)).max_by_key(|user| !user.contains_key("until"));
        let newest = newest.with_context(|| format!("there is no user {name}; `mtxfleet user list` has all"))?.clone();
        let is_replaced =
            |user: &Table| !user.contains_key("until") || text(user, "password") == text(&newest, "password");
        let mut new = Vec::new();
        for old in users.iter_mut().filter(|user| is_named(user, name) && is_replaced(user)) {
            new.push(old.clone());
            if text(old, "until").and_then(rfc3339::parse).is_none_or(|its| its > end) {
                old["until"] = value(&until);
            }
        }
        users.retain(|user| !keep.is_zero() || !is_named(user, name));
        new.iter_mut().for_each(|new| new["password"] = value(&hash));
        users.extend(new);
        Ok(rights(&newest))
    };
    let began = Instant::now();
    let ([publishes, watches, _], who) = change(&api, &format!("a new password for {name}"), renew).await?;
    let fleet = api.fleet().await?;
    let mut text = format!("{name} has a new password, shown this once:\n");
    text += &to_type_in(&fleet, name, &secret, &publishes, &watches);
    if !keep.is_zero() {
        return say(format!("{text}The old password is valid until {until}. Its sessions end then.\n{who}\n"));
    }
    // The password is printed first, so that it is not lost if the wait is interrupted.
    say(format!("{text}{who}\n"))?;
    say(format!("{}\n", Ended::wait(&api, began, Some(name)).await))
}

/// `mtxfleet hash-password`: reads one line, and prints what `[[access.user]]` holds in the place of that password.
pub fn hash_password() -> anyhow::Result<()> {
    let given = input::password("Password (it is shown): ", "write: echo PASSWORD | mtxfleet hash-password")?;
    say(format!("{}\n", password::hash(&given)?))
}

/// Whether everybody gets in now.
///
/// # Errors
/// Where each node's own file says who may come in: the fleet's settings change nothing there.
pub fn is_open(now: &SettingsView, document: &DocumentMut) -> anyhow::Result<bool> {
    ensure!(
        !now.own.iter().any(|key| key == "access"),
        "the users stand in [access] of each node's agent.toml; `mtxfleet settings adopt` makes them the fleet's"
    );
    let access = document.get("access");
    let open = access.and_then(|access| access.get("open")).and_then(|open| open.as_bool());
    Ok(open.unwrap_or(access.is_none()))
}

pub fn entry(name: &str, hash: &str, rights: &[Vec<String>; 3]) -> Table {
    let mut user = Table::new();
    user["name"] = value(name);
    user["password"] = value(hash);
    for (right, streams) in RIGHTS.iter().zip(rights) {
        if !streams.is_empty() {
            user[*right] = value(streams.iter().collect::<Array>());
        }
    }
    user
}

/// The streams of each of [`RIGHTS`].
fn rights(user: &Table) -> [Vec<String>; 3] {
    RIGHTS.map(|right| {
        let streams = user.get(right).and_then(|streams| streams.as_array()).into_iter().flatten();
        streams.filter_map(|streams| Some(streams.as_str()?.to_owned())).collect()
    })
}

fn may(rights: &[Vec<String>; 3]) -> String {
    let of =
        |(what, streams): (&str, &Vec<String>)| (!streams.is_empty()).then(|| format!("{what} {}", streams.join(", ")));
    let words = ["publish", "watch", "play recordings of"];
    words.into_iter().zip(rights).filter_map(of).collect::<Vec<_>>().join(", and ")
}

/// # Errors
/// When the machine gives no random numbers.
pub fn new_password() -> anyhow::Result<String> {
    let mut bytes = [0; LENGTH];
    getrandom::fill(&mut bytes).context("this machine gives no random numbers")?;
    Ok(bytes.iter().map(|byte| char::from(LETTERS[usize::from(byte % 32)])).collect())
}

/// A URL for each stream; the password alone for who only plays recordings.
fn to_type_in(fleet: &FleetView, name: &str, secret: &str, publishes: &[String], watches: &[String]) -> String {
    let mut text = String::new();
    for (role, streams) in [(Role::Ingestion, publishes), (Role::Distribution, watches)] {
        text.extend(streams.iter().map(|streams| format!("  {}\n", url(fleet, role, name, secret, streams))));
    }
    if text.is_empty() { format!("  {secret}\n") } else { text }
}

/// What to type in, at the first node of this role that lives.
fn url(fleet: &FleetView, role: Role, name: &str, secret: &str, streams: &str) -> String {
    let has_role = |member: &&MemberView| member.facts.as_ref().is_some_and(|facts| facts.role == role);
    let first = living(fleet).filter(has_role).min_by_key(|member| &member.node);
    let at = first.and_then(|member| member.facts.as_ref()).map_or("HOST:8554", |facts| &facts.rtsp);
    let plain = format!("rtsp://{at}/{}", streams.replace('*', "cam1"));
    let Ok(mut url) = Url::parse(&plain) else { return plain };
    // Neither fails: there is a host.
    _ = (url.set_username(name), url.set_password(Some(secret)));
    url.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::changing::tests::{agent, agent_reporting};

    #[tokio::test]
    async fn first_user_leaves_an_open_fleet_open_and_a_waiting_fleet_closed() {
        for waits in [false, true] {
            let (access, settings) = agent_reporting("", waits).await;
            add(&access, "gate", [vec!["gate".to_owned()], Vec::new(), Vec::new()]).await.expect("added");
            assert_eq!(crate::edge::settings::closed::is_closed(&settings.lock().expect("not poisoned")), waits);
        }
    }

    const SOON: &str = "2001-01-01T00:00:00Z";
    const LATE: &str = "2999-01-01T00:00:00Z";

    /// Anna's entries, each its password, stream and end, after she has got a new password.
    async fn renewed(entries: &[(&str, &str, Option<&str>)], keep: &str) -> Vec<String> {
        let entry = |(password, stream, until): &(&str, &str, Option<&str>)| {
            let until = until.map(|until| format!("until = {until:?}\n")).unwrap_or_default();
            format!("[[access.user]]\nname = \"anna\"\npassword = {password:?}\nwatch = [{stream:?}]\n{until}")
        };
        let (access, settings) = agent(&entries.iter().map(entry).collect::<String>()).await;
        renew(&access, "anna", keep).await.expect("renewed");
        let mut document: DocumentMut = settings.lock().expect("whole").parse().expect("TOML");
        let shown = |user: &Table| {
            let password = text(user, "password").filter(|hash| !hash.contains(':')).unwrap_or("new");
            let until = text(user, "until").map(|until| if [SOON, LATE].contains(&until) { until } else { "kept" });
            format!("{} {password} {}", rights(user)[1][0], until.unwrap_or("for good"))
        };
        let mut all: Vec<_> = tables(&mut document, "access.user").expect("tables").iter().map(shown).collect();
        all.sort();
        all
    }

    #[tokio::test]
    async fn a_new_password_has_the_rights_of_all_entries_and_none_of_a_password_before() {
        let entries = [("a", "gate", None), ("b", "hall", None), ("b", "roof", Some(LATE)), ("c", "yard", Some(LATE))];
        let new = ["gate new for good".to_owned(), "hall new for good".to_owned(), format!("roof new {LATE}")];
        assert_eq!(renewed(&entries, "0s").await, new);
        let old = ["gate a kept", "hall b kept", "roof b kept", &format!("yard c {LATE}")].map(str::to_owned);
        let mut both = [&new[..], &old].concat();
        both.sort();
        assert_eq!(renewed(&entries, "1h").await, both);
    }

    #[tokio::test]
    async fn a_user_with_an_end_gets_a_new_password_and_no_more_time() {
        let renewed = renewed(&[("a", "gate", Some(SOON))], "1h").await;
        assert_eq!(renewed, [format!("gate a {SOON}"), format!("gate new {SOON}")]);
    }

    #[test]
    fn a_new_password_is_shown_also_to_who_only_plays_recordings() {
        let seen_by = mtxfleet_wire::NodeId::new("d1").expect("valid");
        let fleet = FleetView { cluster: "a".to_owned(), seen_by, at: UnixMillis(1), members: Vec::new() };
        let shown = |watches: &[String]| to_type_in(&fleet, "anna", "s3cret", &[], watches);
        assert_eq!(shown(&["gate/*".to_owned()]), "  rtsp://anna:s3cret@HOST:8554/gate/cam1\n");
        assert_eq!(shown(&[]), "  s3cret\n");
    }
}
