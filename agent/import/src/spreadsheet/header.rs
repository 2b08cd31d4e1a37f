//! Finds the header row of a spreadsheet and decides which column holds which camera key.

use std::collections::{BTreeMap, BTreeSet};

use super::rows::Row;
use crate::camera::transliterate;

/// The accepted column headings for each camera key, in normalized form. If a file has several
/// headings for one key, the heading that is listed first here wins.
#[rustfmt::skip]
const HEADINGS: [(&str, &[&str]); 11] = [
    ("name", &[
        "name", "cameraname", "camname", "streamname", "pathname", "devicename", "kameraname", "nom", "nombre", "nome",
        "naam", "nazwa", "namn", "navn", "bezeichnung", "camera", "kamera", "camara", "cam", "stream", "path", "label",
        "title", "cameraid", "streamid", "id",
    ]),
    ("url", &[
        "url", "rtspurl", "urlrtsp", "streamurl", "cameraurl", "sourceurl", "mainstreamurl", "mainstream", "mainurl",
        "source", "rtsp", "uri", "rtspuri", "streamuri", "rtspaddress", "rtsplink", "link", "address", "adresse",
    ]),
    ("user", &[
        "user", "username", "login", "loginname", "userid", "adminuser",
        "account", "benutzer", "benutzername", "utilisateur", "identifiant", "usuario", "utente", "gebruiker",
        "gebruikersnaam",
    ]),
    ("password", &[
        "password", "pass", "pwd", "passwd", "pw", "loginpassword", "adminpassword", "passwort", "kennwort",
        "motdepasse", "contrasena", "clave", "senha", "wachtwoord", "haslo",
    ]),
    ("transport", &["transport", "rtsptransport"]),
    ("record", &["record", "recording", "recorded", "aufnahme", "aufzeichnung"]),
    ("retention", &["retention", "recorddeleteafter", "retentiondays", "retentionhours"]),
    ("segment_duration", &["segmentduration", "recordsegmentduration"]),
    ("single_connection", &["singleconnection"]),
    ("absolute_timestamp", &["absolutetimestamp", "useabsolutetimestamp"]),
    ("fingerprint", &["fingerprint", "sourcefingerprint"]),
];

/// Words that may precede any heading, as in `Cam Pass` and `RTSP Login`.
const QUALIFIERS: [&str; 7] = [
    "camera", "kamera", "cam", "device", "stream", "rtsp", "onvif",
];

/// The search for the header covers this many rows above the first camera, and this many filled
/// cells of each.
const SEARCH_LIMIT: usize = 50;

/// Longer text is not a heading.
const MAX_HEADING_BYTES: usize = 100;

/// The camera keys, in the order in which they are exported.
pub(super) fn keys() -> impl Iterator<Item = &'static str> + Clone {
    HEADINGS.iter().map(|(key, _)| *key)
}

#[derive(Debug)]
pub(super) struct Header {
    /// The header row, or `None` if the file has none.
    pub row: Option<Row>,
    pub columns: BTreeMap<&'static str, usize>,
}

pub(super) fn is_url(cell: &str) -> bool {
    cell.split_once("://").is_some_and(|(scheme, _)| {
        let scheme = scheme.trim().to_ascii_lowercase();
        // A column with http:// is more likely the camera's web page.
        ["rtsp", "rtmp", "srt", "whep"]
            .iter()
            .any(|start| scheme.starts_with(start))
            && !scheme.contains(' ')
            || scheme.starts_with("http") && cell.contains(".m3u8")
    })
}

/// Lowercases a heading and drops everything but letters and digits.
fn normalize(heading: &str) -> String {
    let letter = |c: char| match transliterate(c) {
        Some(ascii) => ascii.to_owned(),
        None => c.to_lowercase().filter(|c| c.is_alphanumeric()).collect(),
    };
    heading.chars().map(letter).collect()
}

/// Returns the position of the heading in `spellings`. A remark in brackets, as in `Name (unique)`,
/// is ignored. A heading that matches only without one of the [`QUALIFIERS`] ranks after all that
/// match exactly.
fn rank(heading: &str, spellings: &[&str]) -> Option<usize> {
    let without_remark = heading.split(['(', '[']).next().unwrap_or_default();
    let position = |heading: &str| spellings.iter().position(|known| *known == heading);
    let [whole, short] = [heading, without_remark].map(|text| {
        if text.len() > MAX_HEADING_BYTES {
            String::new()
        } else {
            normalize(text)
        }
    });
    let qualified = || {
        QUALIFIERS
            .iter()
            .find_map(|qualifier| position(short.strip_prefix(qualifier)?))
    };

    position(&whole)
        .or_else(|| position(&short))
        .or_else(|| Some(spellings.len() + qualified()?))
}

impl Header {
    /// Finds the header above the first camera. Returns `Ok(None)` if no cell holds a camera's URL.
    ///
    /// # Errors
    /// Fails if there is no header, or if it is ambiguous.
    pub(super) fn find(rows: &[Row]) -> Result<Option<Self>, String> {
        let has_url = |row: &Row| row.filled().count() > 1 && row.filled().any(is_url);
        let Some(first_camera) = rows.iter().position(has_url) else {
            return Ok(None);
        };

        let known = |row: &Row| {
            HEADINGS
                .iter()
                .filter(|(_, all)| {
                    row.filled()
                        .take(SEARCH_LIMIT)
                        .any(|cell| rank(cell, all).is_some())
                })
                .count()
        };
        let candidates = rows[first_camera.saturating_sub(SEARCH_LIMIT)..first_camera]
            .iter()
            .filter(|row| row.filled().count() > 1 && known(row) > 0);

        match candidates.max_by_key(|row| known(row)) {
            Some(row) => Self::from_row(row, &rows[first_camera..]).map(Some),
            None => Self::implied(&rows[first_camera]).map(Some),
        }
    }

    fn from_row(row: &Row, cameras: &[Row]) -> Result<Self, String> {
        let cells = cameras
            .iter()
            .flat_map(|camera| camera.cells.iter().take(row.cells.len()).enumerate());
        let url_columns: BTreeSet<usize> = cells
            .filter(|(_, cell)| is_url(cell))
            .map(|(column, _)| column)
            .collect();
        let mut columns = BTreeMap::new();
        for (key, spellings) in HEADINGS {
            // Headings such as `Stream` and `Address` are ambiguous, so also check the cells. The
            // `url` column must contain URLs, and the other columns must not.
            let fits = |column: &usize| url_columns.contains(column) == (key == "url");
            let ranked = (0..row.cells.len())
                .filter(fits)
                .filter_map(|column| Some((rank(row.cell(column), spellings)?, column)));
            let mut ranked: Vec<(usize, usize)> = ranked.collect();
            ranked.sort_unstable();

            if let [(best, first), (next, second), ..] = ranked[..]
                && best == next
            {
                let first = row.cell(first);
                let second = row.cell(second);
                return Err(format!(
                    "line {number}: both {first:?} and {second:?} could be the {key} column; \
                     rename one of these headings",
                    number = row.line
                ));
            }
            columns.extend(ranked.first().map(|(_, column)| (key, *column)));
        }

        if let [only] = Vec::from_iter(url_columns)[..] {
            columns.entry("url").or_insert(only);
        }
        if let Some(missing) = ["name", "url"]
            .iter()
            .find(|key| !columns.contains_key(*key))
        {
            return Err(format!(
                "line {number}: cannot tell which column has the camera's {missing}; give that \
                 column the heading {missing:?}",
                number = row.line
            ));
        }

        Ok(Self {
            row: Some(row.clone()),
            columns,
        })
    }

    /// Infers the columns of a file without a header from its first row. Only a name column and a
    /// URL column can be recognized this way.
    fn implied(first: &Row) -> Result<Self, String> {
        let filled: Vec<usize> = (0..first.cells.len())
            .filter(|column| !first.cell(*column).is_empty())
            .collect();
        let (name, url) = match filled[..] {
            [a, b] if is_url(first.cell(a)) => (b, a),
            [a, b] => (a, b),
            _ => {
                return Err(format!(
                    "line {number}: there is no header above the first camera; add a row that \
                     names the columns, such as name,url,user,password",
                    number = first.line
                ));
            }
        };

        Ok(Self {
            row: None,
            columns: [("name", name), ("url", url)].into(),
        })
    }

    /// Returns the headings of the columns that are not imported.
    pub(super) fn ignored(&self) -> Vec<String> {
        let headings = self.row.iter().flat_map(|row| row.cells.iter().enumerate());
        let is_used = |column: usize| self.columns.values().any(|used| *used == column);
        headings
            .filter(|(column, heading)| !heading.is_empty() && !is_used(*column))
            .map(|(_, heading)| format!("{heading:?}"))
            .collect()
    }

    /// Returns the unit that the heading gives for plain numbers, as in `Retention (days)`.
    pub(super) fn unit(&self, key: &str) -> Option<&'static str> {
        let heading = normalize(self.row.as_ref()?.cell(*self.columns.get(key)?));
        [("days", "d"), ("hours", "h")]
            .into_iter()
            .find(|(word, _)| heading.ends_with(word))
            .map(|(_, unit)| unit)
    }

    /// Returns the number of columns that a row may have.
    pub(super) fn width(&self) -> usize {
        let last_used = self.columns.values().max().map_or(0, |column| column + 1);
        self.row.as_ref().map_or(last_used, |row| row.cells.len())
    }
}
