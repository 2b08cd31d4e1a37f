//! A camera as an operator describes it, in a file or on the command line, before it becomes a
//! `[[camera]]` table.

use std::net::Ipv4Addr;

use mtxfleet_config::{ClusterKey, ConfigErrors, Inventory};
use mtxfleet_node::inventory::path_name;
use percent_encoding::percent_decode_str;
use toml_edit::{ArrayOfTables, DocumentMut, Item, Table, Value};
use url::Url;

#[derive(Debug, Clone)]
pub struct CameraEntry {
    /// Where the file defines the camera, such as `line 7`.
    pub place: String,
    pub name: String,
    /// The keys that the imported file sets. A value of `None` removes the key. An existing camera
    /// keeps all keys that are not listed.
    pub fields: Vec<(&'static str, Option<Value>)>,
}

impl CameraEntry {
    pub fn set(&mut self, key: &'static str, value: Option<impl Into<Value>>) {
        self.fields.push((key, value.map(Into::into)));
    }

    pub(super) fn is_ascii(&self) -> bool {
        self.fields
            .iter()
            .filter_map(|(_, value)| value.as_ref()?.as_str())
            .all(str::is_ascii)
    }
}

/// A camera's URL, separated from the credentials in it.
#[derive(Debug, PartialEq, Eq)]
pub struct CameraUrl {
    pub url: String,
    pub user: Option<String>,
    pub password: Option<String>,
}

impl CameraUrl {
    /// Separates the credentials from a camera's URL. They may be percent-encoded or unescaped. The
    /// URL itself is validated later, by [`validate`].
    pub fn split(text: &str) -> Self {
        let text = text.trim();
        let without_credentials = || Self {
            url: text.to_owned(),
            user: None,
            password: None,
        };
        let Some((scheme, rest)) = text.split_once("://") else {
            return without_credentials();
        };
        let Some(at) = end_of_credentials(text, rest) else {
            return without_credentials();
        };

        let (user, password) = match rest[..at].split_once(':') {
            Some((user, password)) => (user, Some(password)),
            None => (&rest[..at], None),
        };

        // A `%` that does not decode to text is part of the password.
        let decode = |text: &str| {
            percent_decode_str(text)
                .decode_utf8()
                .map_or_else(|_| text.to_owned(), Into::into)
        };
        let is_empty = user.is_empty() && password.is_none_or(str::is_empty);
        Self {
            url: format!("{scheme}://{}", &rest[at + 1..]),
            user: (!is_empty).then(|| decode(user)),
            password: password.filter(|_| !is_empty).map(decode),
        }
    }
}

/// Returns the position in `rest` of the `@` that precedes the host. Both a password and a path may
/// contain `@`.
fn end_of_credentials(whole: &str, rest: &str) -> Option<usize> {
    let authority = |text: &str| text.find(['/', '?', '#']).unwrap_or(text.len());
    let is_address = |at: usize| {
        let after = rest[at..].trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        let ends_host = after.is_empty() || after.starts_with([':', '/', '?', '#']);
        ends_host
            && rest[at..rest.len() - after.len()]
                .parse::<Ipv4Addr>()
                .is_ok()
    };
    let standard = rest[..authority(rest)].rfind('@');
    if is_address(standard.map_or(0, |at| at + 1)) {
        return standard;
    }

    let before_address = rest
        .match_indices('@')
        .map(|(at, _)| at)
        .find(|at| is_address(at + 1));
    let is_valid = Url::parse(whole).is_ok_and(|url| url.fragment().is_none());
    match before_address.filter(|at| rest[..*at].contains(':')) {
        Some(at) => Some(at),
        None if is_valid => standard,
        None => rest.rfind('@'),
    }
}

/// Checks a camera's name. The error suggests a valid one.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
    let problem = match path_name(name) {
        _ if name.is_empty() => return Err("the camera has no name".to_owned()),
        _ if !name.chars().all(is_allowed) => {
            format!(
                "{name:?} is not a valid camera name, because only A-Z a-z 0-9 . _ - / are allowed"
            )
        }
        Ok(_) => return Ok(()),
        Err(problem) => problem,
    };
    let mut suggestion = String::new();

    for c in name.chars() {
        match c {
            '\\' => suggestion.push('/'),
            c if is_allowed(c) => suggestion.push(c),
            c => suggestion += transliterate(c).unwrap_or(" "),
        }
    }

    let clean = |part: &str| {
        let words = part
            .split_whitespace()
            .map(|word| word.trim_matches(['-', '.']))
            .filter(|word| !word.is_empty());
        words.collect::<Vec<_>>().join("-")
    };
    let parts: Vec<String> = suggestion
        .split('/')
        .map(clean)
        .filter(|part| !part.is_empty())
        .collect();
    let suggestion = Some(parts.join("/")).filter(|name| path_name(name).is_ok());

    Err(format!(
        "{problem}; use for example {:?}",
        suggestion.as_deref().unwrap_or("site/gate")
    ))
}

/// Returns the ASCII spelling of common Latin letters.
pub(super) fn transliterate(letter: char) -> Option<&'static str> {
    #[rustfmt::skip]
    const LETTERS: [(&str, &str); 17] = [
        ("àáâãåą", "a"), ("äæ", "ae"), ("çćč", "c"), ("èéêëęě", "e"), ("ìíîïı", "i"), ("ł", "l"), ("ñńň", "n"),
        ("òóôõø", "o"), ("öœ", "oe"), ("ř", "r"), ("śšş", "s"), ("ß", "ss"), ("ùúûů", "u"), ("ü", "ue"), ("ý", "y"),
        ("źżž", "z"),
        // Combining accents, as macOS writes them.
        ("\u{300}\u{301}\u{302}\u{303}\u{308}\u{30a}\u{327}", ""),
    ];

    let lower = letter
        .to_lowercase()
        .next()
        .filter(|lower| !lower.is_ascii())?;
    LETTERS
        .iter()
        .find(|(letters, _)| letters.contains(lower))
        .map(|(_, ascii)| *ascii)
}

/// Accepts a certificate fingerprint as OpenSSL and browsers show it.
pub fn normalize_fingerprint(text: &str) -> String {
    text.replace([':', ' '], "").to_lowercase()
}

/// Reads one `[[camera]]` table as an agent would.
///
/// # Errors
/// Returns one message for each invalid key.
pub fn validate(camera: &Table) -> Result<Inventory, Vec<String>> {
    let mut document = DocumentMut::new();
    document["camera"] = Item::ArrayOfTables(ArrayOfTables::from_iter([camera.clone()]));
    let messages = |errors: &ConfigErrors| {
        let key = |key: &str| key.rsplit('.').next().unwrap_or_default().to_owned();
        errors
            .errors()
            .iter()
            .map(|error| format!("{}: {}", key(&error.key), error.problem))
            .collect()
    };

    // A dummy key is enough, because the hashes that it produces are discarded.
    match Inventory::from_settings(&document.to_string(), &ClusterKey::new([0; 32])) {
        Ok(inventory) if inventory.problems.is_empty() => Ok(inventory),
        Ok(inventory) => Err(messages(&inventory.problems)),
        Err(errors) => Err(messages(&errors)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_found_whether_or_not_they_are_encoded() {
        for (text, url, user, password) in [
            (
                "rtsp://admin:Cam%402024%23x@10.0.0.9/a",
                "rtsp://10.0.0.9/a",
                Some("admin"),
                Some("Cam@2024#x"),
            ),
            (
                "rtsp://admin:Cam@2024#x@10.0.0.9:554/a",
                "rtsp://10.0.0.9:554/a",
                Some("admin"),
                Some("Cam@2024#x"),
            ),
            (
                "rtsp://admin:Cam@2024#x@gate.lan/a",
                "rtsp://gate.lan/a",
                Some("admin"),
                Some("Cam@2024#x"),
            ),
            (
                "rtsp://admin:12/3?4@10.0.0.9/a",
                "rtsp://10.0.0.9/a",
                Some("admin"),
                Some("12/3?4"),
            ),
            (
                "rtsp://admin:50%+%ff@[::1]/a",
                "rtsp://[::1]/a",
                Some("admin"),
                Some("50%+%ff"),
            ),
            (
                "rtsp://admin:@gate.lan/a",
                "rtsp://gate.lan/a",
                Some("admin"),
                Some(""),
            ),
            (
                "rtsp://admin@gate.lan/live@1",
                "rtsp://gate.lan/live@1",
                Some("admin"),
                None,
            ),
            (
                "rtsp://10.0.0.9:554/to@10.0.0.8",
                "rtsp://10.0.0.9:554/to@10.0.0.8",
                None,
                None,
            ),
            ("rtsp://:@gate.lan/a", "rtsp://gate.lan/a", None, None),
        ] {
            let found = CameraUrl::split(text);
            assert_eq!(
                (
                    &*found.url,
                    found.user.as_deref(),
                    found.password.as_deref()
                ),
                (url, user, password),
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_name_gets_a_valid_suggestion() {
        for (name, suggestion) in [
            ("annex/Back Door", "annex/Back-Door"),
            ("Büro 2 (Süd)", "Buero-2-Sued"),
            ("/site\\gate - north/", "site/gate-north"),
            ("~gate", "gate"),
            ("all", "site/gate"),
            ("正門", "site/gate"),
        ] {
            let error = check_name(name).expect_err(name);
            assert!(
                error.ends_with(&format!("{suggestion:?}")) && check_name(suggestion).is_ok(),
                "{error}"
            );
        }
    }
}
