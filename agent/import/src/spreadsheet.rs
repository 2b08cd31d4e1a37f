//! Reads a list of cameras that was saved from a spreadsheet, and writes one for
//! `mtxfleet camera list --csv`.

mod header;
mod rows;

use std::collections::HashMap;

use mtxfleet_config::url_secrets;
use mtxfleet_config::url_secrets::HIDDEN;
use toml_edit::{ArrayOfTables, Item, Table, Value};

use self::header::{Header, is_url};
use self::rows::Row;
use super::Source;
use super::camera::{CameraEntry, CameraUrl, check_name, normalize_fingerprint};

const SEPARATORS: [char; 4] = [',', ';', '\t', '|'];

const YES: [&str; 13] = [
    "true",
    "yes",
    "y",
    "1",
    "on",
    "x",
    "ja",
    "wahr",
    "oui",
    "vrai",
    "si",
    "sí",
    "verdadero",
];
const NO: [&str; 10] = [
    "false", "no", "n", "0", "off", "nein", "falsch", "non", "faux", "falso",
];

/// Reads the cameras from the text of a spreadsheet export.
///
/// # Errors
///
/// Fails if the columns cannot be identified.
pub(super) fn read(text: &str) -> Result<Source, String> {
    let (rows, header) = find_table(text)?;
    let mut source = Source::default();
    let ignored = header.ignored();
    if !ignored.is_empty() {
        source.skipped.push(format!(
            "These columns are ignored, because they are not camera settings: {columns}.",
            columns = ignored.join(", ")
        ));
    }

    let header_line = header.row.as_ref().map_or(0, |row| row.line);
    for row in rows.iter().filter(|row| row.line > header_line) {
        let cell = |key: &str| {
            header
                .columns
                .get(key)
                .map_or("", |column| row.cell(*column).trim())
        };
        let is_repeated_header = header
            .row
            .as_ref()
            .is_some_and(|header| header.cells == row.cells);
        if is_repeated_header {
            continue;
        }

        let is_comment =
            cell("name").starts_with('#') || row.cell(0).starts_with('#') && !is_url(cell("url"));
        if is_comment || is_caption(row, cell("name"), cell("url")) {
            source.skipped.push(format!(
                "Line {number} is ignored, because it is a comment, a caption or a total.",
                number = row.line
            ));
            continue;
        }

        match camera(row, &header, &mut source.notes) {
            Ok(camera) => source.cameras.push(camera),
            Err(problem) => source.errors.push(format!("line {}: {problem}", row.line)),
        }
    }

    Ok(source)
}

/// Tries each separator, and picks the one with which the most columns are recognized.
fn find_table(text: &str) -> Result<(Vec<Row>, Header), String> {
    let mut tables = Vec::new();
    let mut errors = Vec::new();
    for separator in SEPARATORS {
        let rows = rows::split(text, separator)?;
        match Header::find(&rows) {
            Ok(header) => tables.extend(header.map(|header| (rows, header))),
            Err(error) => errors.push(error),
        }
    }

    // If any separator produced an error, discard the tables that have no header. With the wrong
    // separator, a row can look like a headerless pair of name and URL.
    tables.retain(|(_, header)| header.row.is_some() || errors.is_empty());
    let best = tables
        .into_iter()
        .rev()
        .max_by_key(|(_, header)| (header.row.is_some(), header.columns.len()));
    best.ok_or_else(|| {
        errors.into_iter().next().unwrap_or_else(|| {
            "found no cameras; the file must be a mediamtx.yml, or a CSV file with a name \
             column and a url column that holds rtsp:// URLs"
                .to_owned()
        })
    })
}

/// Whether the row is a heading for a group of cameras or a summary, as opposed to a camera whose
/// URL is missing.
fn is_caption(row: &Row, name: &str, url: &str) -> bool {
    let first = row.filled().next().unwrap_or_default().to_lowercase();
    let first_word = first
        .split(|c: char| !c.is_alphabetic())
        .next()
        .unwrap_or_default();
    let is_total = [
        "total", "totals", "subtotal", "sum", "summe", "gesamt", "count",
    ]
    .contains(&first_word);
    let is_lone_text = url.is_empty() && row.filled().count() == 1 && check_name(name).is_err();
    (is_total || is_lone_text) && !row.filled().any(|cell| cell.contains("://"))
}

fn camera(row: &Row, header: &Header, notes: &mut Vec<String>) -> Result<CameraEntry, String> {
    let cell = |key: &str| header.columns.get(key).map(|column| row.cell(*column));
    if row
        .cells
        .iter()
        .skip(header.width())
        .any(|cell| !cell.is_empty())
    {
        return Err(
            "the row has more cells than the header; put quotes around a value that contains \
             the separator"
                .to_owned(),
        );
    }

    if row.filled().any(|cell| {
        cell.lines()
            .skip(1)
            .any(|line| line.to_lowercase().contains("rtsp://"))
    }) {
        return Err(
            "a quoted cell continues into the next camera's row; add the missing closing quote"
                .to_owned(),
        );
    }

    let name = cell("name").unwrap_or_default().trim();
    // The error repeats the name, which must not reveal credentials if the cells are shifted.
    if name.contains("://") {
        return Err(
            "the name column holds a URL; check that the cells are under the right headings"
                .to_owned(),
        );
    }

    check_name(name)?;
    let CameraUrl {
        url,
        user,
        password,
    } = CameraUrl::split(cell("url").unwrap_or_default());
    if url.is_empty() {
        return Err(format!(
            "camera {name} has no URL; add one, or delete the row"
        ));
    }

    let mut camera = CameraEntry {
        place: format!("line {}", row.line),
        name: name.to_owned(),
        fields: Vec::new(),
    };
    camera.set("url", Some(url));

    let user = merge("user", user, cell("user").map(str::trim))?;
    let password = merge("password", password, cell("password"))?;
    if password.as_deref().is_some_and(is_scientific_number) {
        notes.push(format!(
            "line {number}: the password looks like a number that the spreadsheet has rounded. \
             Check it.",
            number = row.line
        ));
    }

    match (user, password) {
        (Some(user), password) => {
            camera.set("user", Some(user));
            // A row that ends before the password column may have been cut off, so its password is
            // unknown.
            let has_cell = header
                .columns
                .get("password")
                .is_some_and(|column| *column < row.cells.len());
            camera.set(
                "password",
                password
                    .as_deref()
                    .or(Some(if has_cell { "" } else { HIDDEN })),
            );
        }
        (None, Some(_)) => {
            return Err("there is a password but no user; fill in the column \"user\"".to_owned());
        }
        (None, None) if cell("user").is_some() => {
            camera.fields.extend([("user", None), ("password", None)])
        }
        (None, None) => {}
    }

    for key in header::keys().filter(|key| !["name", "url", "user", "password"].contains(key)) {
        if let Some(text) = cell(key).map(str::trim) {
            camera.set(key, option(key, text, header)?);
        }
    }
    Ok(camera)
}

/// Combines a value from the URL with the one from its own column.
fn merge(
    key: &str,
    in_url: Option<String>,
    in_column: Option<&str>,
) -> Result<Option<String>, String> {
    match (in_url, in_column.filter(|cell| !cell.is_empty())) {
        (Some(in_url), Some(cell)) if cell == HIDDEN || cell == in_url => Ok(Some(in_url)),
        (Some(in_url), Some(_)) if !in_url.is_empty() => Err(format!(
            "the {key} in the URL differs from the one in the {key} column; remove one of them"
        )),
        (in_url, cell) => Ok(cell.map(str::to_owned).or(in_url)),
    }
}

/// Whether the text looks like `1.23457E+11`.
fn is_scientific_number(text: &str) -> bool {
    text.contains("E+") && text.replace(',', ".").parse::<f64>().is_ok()
}

/// Parses the cell of an optional key. An empty cell selects the default.
fn option(key: &str, text: &str, header: &Header) -> Result<Option<Value>, String> {
    let lower = text.to_lowercase();
    Ok(Some(match key {
        _ if ["", "-", "n/a", "default"].contains(&lower.as_str()) => return Ok(None),
        "transport" => lower.into(),
        "fingerprint" => normalize_fingerprint(text).into(),
        "retention" if text.ends_with('M') => {
            return Err(format!(
                "{key}: {text:?} could mean months or minutes; use days, as in 180d"
            ));
        }
        "retention" | "segment_duration" => {
            let words = [
                ("days", "d"),
                ("day", "d"),
                ("hours", "h"),
                ("hour", "h"),
                ("minutes", "m"),
                ("min", "m"),
                (" ", ""),
            ];
            let text = words
                .iter()
                .fold(lower, |text, (word, unit)| text.replace(word, unit));
            let unit = header.unit(key).filter(|_| text.parse::<f64>().is_ok());

            (text + unit.unwrap_or_default()).into()
        }
        _ if YES.contains(&lower.as_str()) => true.into(),
        _ if NO.contains(&lower.as_str()) => false.into(),
        _ => return Err(format!("{key}: {text:?} is not valid; use yes or no")),
    }))
}

/// Formats `[[camera]]` tables and their `[[recording.camera]]` overrides as a CSV file that
/// [`read`] accepts.
pub fn write(cameras: &ArrayOfTables, overrides: &ArrayOfTables, with_secrets: bool) -> String {
    let name = |table: &Table| table.get("name").and_then(Item::as_str).map(str::to_owned);
    let overrides: HashMap<_, _> = overrides.iter().map(|table| (name(table), table)).collect();
    let mut text = rows::join(header::keys().map(str::to_owned));
    for camera in cameras {
        let item = |key: &str| {
            camera
                .get(key)
                .or_else(|| overrides.get(&name(camera))?.get(key))
        };
        let cell = |key: &str| match item(key).and_then(Item::as_value) {
            Some(_) if key == "password" && !with_secrets => HIDDEN.to_owned(),
            Some(Value::String(url)) if key == "url" && !with_secrets => {
                url_secrets::hide(url.value())
            }
            Some(Value::Boolean(flag)) => if *flag.value() { "yes" } else { "no" }.to_owned(),
            value => value.and_then(Value::as_str).unwrap_or_default().to_owned(),
        };

        text += &rows::join(header::keys().map(cell));
    }

    text
}
