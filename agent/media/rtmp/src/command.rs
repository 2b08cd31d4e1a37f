//! Follows the commands that start a session (section 7.2), to learn the stream's path and whether
//! the server accepted the client.

use percent_encoding::percent_decode_str;

use crate::amf::{self, Value};
use crate::message::{COMMAND, Message};

/// A client's `publish` or `play` command, interpreted by the same rules as MediaMTX.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    pub publishes: bool,
    pub path: String,
    /// The `user` and `pass` parameters of the query. A missing one is an empty string.
    pub credentials: (String, String),
    pub query: String,
    pub user_agent: String,
}

impl Request {
    /// Returns the chunks with which a new client publishes this stream, with one more parameter in
    /// its query.
    pub fn publish_with(&self, parameter: &str) -> Vec<u8> {
        let separator = if self.query.is_empty() { "" } else { "&" };
        let url = format!(
            "rtmp://fleet/{}?{}{separator}{parameter}",
            self.path, self.query
        );
        let bodies = [
            amf::command(
                "connect",
                1.0,
                &[
                    ("app", &self.path),
                    ("tcUrl", &url),
                    ("flashVer", &self.user_agent),
                ],
                &[],
            ),
            amf::command("createStream", 2.0, &[], &[]),
            amf::command("publish", 3.0, &[], &["", "live"]),
        ];
        let commands = bodies.map(|body| Message {
            kind: COMMAND,
            body,
            ..Message::default()
        });
        [Message::max_chunk_size()]
            .iter()
            .chain(&commands)
            .flat_map(Message::encode)
            .collect()
    }
}

/// The state of a client's commands before it publishes or plays.
#[derive(Debug, Default)]
pub struct Commands {
    /// The `tcUrl` of the `connect` command.
    url: Option<String>,
    user_agent: String,
}

/// A command that selects the stream cannot be parsed. MediaMTX may still accept it, so later
/// commands say nothing about the stream or the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cannot parse the connect, publish or play command")]
pub struct UnreadableCommand;

impl Commands {
    /// Returns the client's request if this message completes it. As in MediaMTX, only the first
    /// `connect` and the first `publish` or `play` count, so the caller must stop at the first
    /// result.
    pub fn observe(&mut self, message: &Message) -> Option<Result<Request, UnreadableCommand>> {
        let (name, mut arguments) = command(message)?;
        let Some(url) = &self.url else {
            let object = arguments.next().filter(|_| name == b"connect");
            let version = object
                .as_ref()
                .and_then(|object| object.property("flashVer"));
            self.user_agent = String::from_utf8_lossy(version.unwrap_or_default()).into_owned();
            let url = object.and_then(|object| {
                object
                    .property("tcUrl")
                    .or_else(|| object.property("tcurl"))
            });
            self.url = url.map(|url| String::from_utf8_lossy(url).trim_matches('\'').to_owned());
            return self.url.is_none().then_some(Err(UnreadableCommand));
        };
        if name != b"publish" && name != b"play" {
            return None;
        }

        let (path, query) = match arguments.nth(1).and_then(|key| key.as_bytes()) {
            None => return Some(Err(UnreadableCommand)),
            Some([] | [b'?', ..]) => path_and_query(url),
            Some(key) => path_and_query(&format!("{url}/{}", String::from_utf8_lossy(key))),
        };
        Some(Ok(Request {
            publishes: name == b"publish",
            path,
            credentials: (parameter(&query, "user"), parameter(&query, "pass")),
            query,
            user_agent: self.user_agent.clone(),
        }))
    }
}

/// The server's response to `publish` or `play`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Status {
    Accepted,
    /// The status code, such as `NetStream.Publish.Unauthorized`.
    Rejected(String),
}

impl Status {
    /// Returns `None` unless the message is an `onStatus` command.
    pub fn from_message(message: &Message) -> Option<Self> {
        let (_, mut arguments) = command(message).filter(|(name, _)| *name == b"onStatus")?;
        let information = arguments.nth(1)?;
        Some(match information.property("level")? {
            b"error" => {
                Self::Rejected(String::from_utf8_lossy(information.property("code")?).into_owned())
            }
            _ => Self::Accepted,
        })
    }
}

/// Returns a command's name and the values after its transaction ID.
fn command(message: &Message) -> Option<(&[u8], impl Iterator<Item = Value<'_>>)> {
    let mut values = amf::values(&message.body);
    let name = (message.kind == COMMAND)
        .then(|| values.next())??
        .as_bytes()?;
    Some((name, values.skip(1)))
}

/// Extracts the stream path and the query from an RTMP URL. It is split by hand, because
/// MediaMTX neither requires a valid host nor normalises the path.
fn path_and_query(url: &str) -> (String, String) {
    let url = url.split_once('#').map_or(url, |(before, _)| before);
    let (location, query) = url.split_once('?').unwrap_or((url, ""));
    let scheme = location
        .split_once(':')
        .filter(|(scheme, _)| !scheme.contains('/'));
    let location = scheme.map_or(location, |(_, rest)| rest);
    let path = location
        .strip_prefix("//")
        .map_or(location, |rest| rest.find('/').map_or("", |at| &rest[at..]));
    let path = percent_decode_str(path)
        .decode_utf8_lossy()
        .trim_start_matches('/')
        .to_owned();

    (path, query.to_owned())
}

/// Returns the first value of a query parameter. Like MediaMTX, it ignores a pair with a semicolon
/// or an invalid escape.
fn parameter(query: &str, name: &str) -> String {
    let decode = |text: &str| {
        percent_decode_str(&text.replace('+', " "))
            .decode_utf8_lossy()
            .into_owned()
    };
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    query
        .split('&')
        .filter(|pair| !pair.contains(';') && pair.split('%').skip(1).all(is_escape))
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .find(|(key, _)| decode(key) == name)
        .map_or_else(String::new, |(_, value)| decode(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> Vec<u8> {
        [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat()
    }

    fn message(name: &str, arguments: &[&[u8]]) -> Message {
        Message {
            kind: COMMAND,
            body: [&[2][..], &text(name), &[0; 9], &arguments.concat()].concat(),
            ..Message::default()
        }
    }

    /// Parses a test client's `connect` command followed by `action`. The `connect` command has an
    /// Enhanced RTMP codec list and a nested object before the URL.
    fn request(url: &str, action: &str, key: &str) -> Option<Request> {
        let others = [
            &text("fourCcList")[..],
            &[10, 0, 0, 0, 1, 2],
            &text("av01"),
            &text("map"),
            &[3, 0, 0, 9],
        ]
        .concat();
        let connect = message(
            "connect",
            &[
                &[8, 0, 0, 0, 3],
                &others,
                &text("tcUrl"),
                &[2],
                &text(url),
                &[0, 0, 9],
            ],
        );

        let mut commands = Commands::default();
        assert_eq!(commands.observe(&connect), None);
        assert_eq!(
            commands.observe(&message("FCPublish", &[&[5, 2], &text("other")])),
            None
        );

        commands
            .observe(&message(action, &[&[5, 2], &text(key)]))?
            .ok()
    }

    #[test]
    fn path_and_query_are_found_however_the_client_splits_the_url() {
        for (url, key, path, login) in [
            ("rtmp://lb:1935/cam1?user=ann&pass=x", "", "cam1", "ann:x"),
            (
                "rtmp://lb/site",
                "cam1?pass=x&user=a%40b+c",
                "site/cam1",
                "a@b c:x",
            ),
            ("rtmp://lb", "cam1", "cam1", ""),
            ("rtmp://lb/", "cam1", "cam1", ""),
            ("'rtmp://[::1]/a/b'", "c", "a/b/c", ""),
            ("rtmp://lb/cam%31?user=ann", "?user=ignored", "cam1", "ann"),
            ("rtmp://lb/live?user=ann&pass=x", "key", "live", "ann:x/key"),
            ("//site/cam1", "", "cam1", ""),
            ("rtmp:/site/cam1", "", "site/cam1", ""),
            (
                "rtmp://lb/cam1?user=b;b&user=%b&us%65r=ann&user=bob",
                "",
                "cam1",
                "ann",
            ),
        ] {
            let (user, password) = login.split_once(':').unwrap_or((login, ""));
            let credentials = (user.to_owned(), password.to_owned());
            let found = request(url, "publish", key).unwrap();
            assert_eq!(
                (found.publishes, &*found.path, found.credentials),
                (true, path, credentials),
                "{url} {key}"
            );
        }

        assert_eq!(
            request("rtmp://lb/cam1", "play", "").map(|request| request.publishes),
            Some(false)
        );
    }

    #[test]
    fn only_an_error_status_is_a_rejection() {
        let status = |name, level| {
            let object = [
                &text("level")[..],
                &[2],
                &text(level),
                &text("code"),
                &[2],
                &text("Code"),
            ]
            .concat();
            Status::from_message(&message(name, &[&[5, 3], &object, &[0, 0, 9]]))
        };

        assert_eq!(status("onStatus", "status"), Some(Status::Accepted));
        assert_eq!(
            status("onStatus", "error"),
            Some(Status::Rejected("Code".to_owned()))
        );
        assert_eq!(status("_result", "status"), None);
    }

    #[test]
    fn deeply_nested_command_is_reported_instead_of_skipped() {
        let nested = [[10, 0, 0, 0, 1].repeat(100_000), vec![5]].concat();
        assert_eq!(
            Commands::default().observe(&message("connect", &[&nested])),
            Some(Err(UnreadableCommand))
        );

        let mut connected = Commands {
            user_agent: String::new(),
            url: Some("rtmp://lb".to_owned()),
        };
        let publish = message("publish", &[&nested, &[2], &text("cam1")]);
        assert_eq!(connected.observe(&publish), Some(Err(UnreadableCommand)));
    }
}
