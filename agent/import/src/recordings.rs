//! Makes the recordings of a standalone MediaMTX playable on a node, by linking them into the
//! node's recording directory. The old files are never changed, so the old server can be started
//! again.
//!
//! The links get the fleet's file names, which are in UTC. The old server used its own layout and
//! time zone.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};
use mtxfleet_node::inventory::path_name;
use mtxfleet_paths::{Fields, Paths};
use mtxfleet_wire::StreamName;
use regex_lite::{Captures, Regex};
use rustix::fs::{
    AtFlags, CWD, Gid, Mode, OFlags, Uid, fchmod, fchown, linkat, mkdirat, openat, symlinkat,
};
use rustix::io::Errno;

/// The placeholders for the time in `recordPath`, with the group name and the expression for each.
#[rustfmt::skip]
const PLACEHOLDERS: [(&str, &str); 9] = [
    ("Y", r"\d{4}"), ("m", r"\d{2}"), ("d", r"\d{2}"), ("H", r"\d{2}"), ("M", r"\d{2}"),
    ("S", r"\d{2}"), ("f", r"\d{6}"), ("z", r"Z|[+-]\d{4}"), ("s", r"\d{10}"),
];

/// One recording file of the old server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    pub file: PathBuf,
    pub stream: StreamName,
    pub start: Timestamp,
    pub bytes: u64,
    /// Whether accounts other than the file's owner and group can read it.
    pub is_public: bool,
}

impl Segment {
    fn name(&self) -> String {
        format!("{}.mp4", self.start.strftime("%Y-%m-%d_%H-%M-%S-%6f"))
    }

    pub fn is_linked(&self, recording_dir: &Path) -> bool {
        recording_dir
            .join(self.stream.as_str())
            .join(self.name())
            .is_symlink()
            || recording_dir
                .join(self.stream.as_str())
                .join(self.name())
                .exists()
    }
}

/// The `recordPath` patterns under which the old server stored fMP4 recordings.
#[derive(Debug, Clone, Default)]
pub struct RecordPaths {
    pub patterns: Vec<String>,
    /// The old server's paths, each with only its `recordPath`.
    owners: Paths,
}

impl RecordPaths {
    const KEY: &str = "recordPath";

    pub(crate) fn set_owner(&mut self, path: &str, pattern: &str) {
        let fields = Fields::from_iter([(Self::KEY.to_owned(), pattern.into())]);
        self.owners.paths.insert(path.to_owned(), fields);
    }

    /// Takes each segment with the pattern that found it. A file can match several patterns under
    /// different names. The name that the old server recorded with that pattern then wins.
    pub fn resolve(&self, found: Vec<(&str, Segment)>) -> Vec<Segment> {
        let mut known = BTreeMap::new();
        let (own, others): (Vec<_>, Vec<_>) = found.into_iter().partition(|(pattern, segment)| {
            *known
                .entry((*pattern, segment.stream.clone()))
                .or_insert_with(|| {
                    let owner = self.owners.find(segment.stream.as_str());
                    owner.is_some_and(|it| self.owners.paths[it.name][Self::KEY] == *pattern)
                })
        });
        let real_path = |segment: &Segment| fs::canonicalize(&segment.file).ok();
        let taken = BTreeSet::from_iter(own.iter().filter_map(|(_, it)| real_path(it)));
        let is_free = |segment: &Segment| real_path(segment).is_some_and(|it| !taken.contains(&it));
        let others = others.into_iter().filter(|(_, it)| is_free(it));
        own.into_iter().chain(others).map(|(_, it)| it).collect()
    }
}

/// Splits a `recordPath` into the directory that holds all recordings and the pattern below it.
pub fn split(record_path: &str) -> (PathBuf, &str) {
    let fixed = &record_path[..record_path.find('%').unwrap_or(record_path.len())];
    let (directory, pattern) = record_path.split_at(fixed.rfind('/').map_or(0, |slash| slash + 1));
    (
        Path::new(directory)
            .components()
            .filter(|part| *part != Component::CurDir)
            .collect(),
        pattern,
    )
}

/// Lists the segments below `directory` whose names match `pattern`. The directory `except` is not
/// searched.
///
/// # Errors
/// Fails if a directory cannot be read.
pub fn find(
    directory: &Path,
    pattern: &str,
    except: &Path,
    zone: &TimeZone,
) -> anyhow::Result<Vec<Segment>> {
    let mut expression = regex_lite::escape(pattern);
    // After 1.20, MediaMTX's default names end in a time zone. An upgraded server has both kinds.
    expression += "(?:_%z)?";
    let repetitions = pattern.matches("%path").count();
    for index in 0..repetitions {
        expression = expression.replacen("%path", &format!("(?P<path{index}>.+?)"), 1);
    }
    for (name, matches) in PLACEHOLDERS {
        // A placeholder can appear twice, as in `%Y/%Y-%m-%d`, but a group name cannot.
        let placeholder = format!("%{name}");
        expression = expression.replacen(&placeholder, &format!("(?P<{name}>{matches})"), 1);
        expression = expression.replace(&placeholder, &format!("(?:{matches})"));
    }

    let expression =
        Regex::new(&format!(r"^{expression}\.mp4$")).context("recordPath is not valid")?;
    let except = fs::canonicalize(except).ok();
    let mut segments = Vec::new();
    let mut pending = vec![directory.to_owned()];
    while let Some(current) = pending.pop() {
        let unreadable = || format!("cannot read {}", current.display());
        for entry in fs::read_dir(&current).with_context(unreadable)? {
            let entry = entry.with_context(unreadable)?;
            // The old server may still be deleting expired files.
            let (file, Ok(metadata)) = (entry.path(), entry.metadata()) else {
                continue;
            };

            if metadata.is_dir()
                && entry.file_name() != "lost+found"
                && fs::canonicalize(&file).ok() != except
            {
                pending.push(file);
            } else if metadata.is_file() && metadata.len() > 0 {
                // Empty files are left out, because one of them makes MediaMTX fail to list the
                // whole stream.
                let name = file.strip_prefix(directory)?.to_string_lossy().into_owned();
                let Some(parts) = expression.captures(&name) else {
                    continue;
                };

                let stream = stream(&name, &parts, repetitions);
                let Some((stream, start)) = stream.zip(start(&file, &parts, zone)) else {
                    continue;
                };

                segments.push(Segment {
                    file,
                    stream,
                    start,
                    bytes: metadata.len(),
                    is_public: metadata.mode() & 0o004 != 0,
                });
            }
        }
    }

    segments.sort_by(|a, b| (&a.stream, a.start).cmp(&(&b.stream, b.start)));
    Ok(segments)
}

/// Returns the stream that `name` contains `repetitions` times. The expression may have split the
/// repetitions in the wrong place, as with `%path/%path`, but their total length is right.
fn stream(name: &str, parts: &Captures<'_>, repetitions: usize) -> Option<StreamName> {
    let start = parts.name("path0")?.start();
    let all = (0..repetitions).filter_map(|index| parts.name(&format!("path{index}")));
    let length = all.map(|it| it.len()).sum::<usize>() / repetitions;
    let stream = name.get(start..start + length)?;
    path_name(stream)
        .ok()
        .filter(|_| name.matches(stream).count() >= repetitions)
}

/// Returns a segment's start. Recent versions of MediaMTX store it in the file, which avoids
/// guessing the time zone.
fn start(file: &Path, parts: &Captures<'_>, zone: &TimeZone) -> Option<Timestamp> {
    let number = |name: &str| {
        parts
            .name(name)
            .and_then(|digits| digits.as_str().parse::<i64>().ok())
    };
    let micros = number("f").unwrap_or(0);
    if let Ok(Some((head, _))) = mtxfleet_mediamtx::recorded::head(file) {
        return Timestamp::from_microsecond(
            i64::try_from(head.start.0).ok()?.checked_mul(1000)? + micros % 1000,
        )
        .ok();
    }

    let seconds = number("s").or_else(|| {
        let [month, day, hour, minute, second] =
            ["m", "d", "H", "M", "S"].map(|name| number(name).unwrap_or(0) as i8);
        let time = DateTime::new(number("Y")? as i16, month, day, hour, minute, second, 0).ok()?;
        let written = parts.name("z").map(|_| number("z").unwrap_or(0) as i32);
        let written =
            written.and_then(|hhmm| Offset::from_seconds(hhmm / 100 * 3600 + hhmm % 100 * 60).ok());
        Some(
            written
                .map_or_else(|| zone.clone(), TimeZone::fixed)
                .to_timestamp(time)
                .ok()?
                .as_second(),
        )
    })?;

    Timestamp::from_microsecond(seconds * 1_000_000 + micros).ok()
}

/// Links a segment into `recording_dir`. Returns false if it is on another file system and got a
/// symbolic link.
///
/// # Errors
/// Fails if the link or its directory cannot be created.
pub fn link(segment: &Segment, recording_dir: &Path) -> io::Result<bool> {
    let directory = open_directory(&recording_dir.join(segment.stream.as_str()), recording_dir)?;
    let name = segment.name();
    match linkat(CWD, &segment.file, &directory, &name, AtFlags::empty()) {
        Ok(()) | Err(Errno::EXIST) => Ok(true),
        // `EPERM` means that the file system has no hard links, or that the file belongs to another
        // user.
        Err(Errno::XDEV | Errno::PERM) => {
            Ok(
                symlinkat(std::path::absolute(&segment.file)?, &directory, &name)
                    .map(|()| false)?,
            )
        }
        Err(error) => Err(error.into()),
    }
}

/// Opens the directory `path`, and creates any missing directories on the way. New directories get
/// the owner of the existing parent, which is MediaMTX's account.
///
/// Symbolic links below `trusted` are not followed, because MediaMTX's account could otherwise make
/// root write anywhere.
fn open_directory(path: &Path, trusted: &Path) -> io::Result<OwnedFd> {
    let base = trusted
        .ancestors()
        .find(|ancestor| ancestor.is_dir())
        .ok_or(io::ErrorKind::NotFound)?;
    let base_file = File::open(base)?;
    let owner = base_file.metadata()?;
    let mut current = OwnedFd::from(base_file);
    for part in path.strip_prefix(base).map_err(io::Error::other)? {
        let mode = Mode::from_raw_mode(0o750);
        let is_new = mkdirat(&current, part, mode)
            .map(|()| true)
            .or_else(|error| {
                if error == Errno::EXIST {
                    Ok(false)
                } else {
                    Err(error)
                }
            })?;
        current = openat(
            &current,
            part,
            OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        )?;

        if is_new && rustix::process::geteuid().is_root() {
            fchown(
                &current,
                Some(Uid::from_raw(owner.uid())),
                Some(Gid::from_raw(owner.gid())),
            )?;
            fchmod(&current, mode)?;
        }
    }

    Ok(current)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(directory: &Path, name: &str, contents: &str) {
        fs::create_dir_all(directory.join(name).parent().expect("a parent")).expect("created");
        fs::write(directory.join(name), contents).expect("written");
    }

    #[test]
    fn record_path_is_split_before_its_first_placeholder() {
        assert_eq!(
            split("/srv/rec/%path/%s"),
            (PathBuf::from("/srv/rec"), "%path/%s")
        );
        assert_eq!(
            split("./rec/cam-%path_%s"),
            (PathBuf::from("rec"), "cam-%path_%s")
        );
    }

    #[test]
    fn segments_of_any_layout_are_linked_under_utc_names() {
        let berlin = TimeZone::get("Europe/Berlin").expect("a zone");
        for (pattern, name) in [
            (
                "%path/%Y-%m-%d_%H-%M-%S-%f",
                "site/gate/2026-07-01_12-00-00-000250",
            ),
            (
                "%Y/%path_%Y%m%d-%H%M%S.%f%z",
                "2026/site/gate_20260701-063000.000250-0330",
            ),
            (
                "%path/%Y-%m-%d_%H-%M-%S-%f",
                "site/gate/2026-07-01_19-00-00-000250_+0900",
            ),
            (
                "%path/%Y-%m-%d_%H-%M-%S-%f",
                "site/gate/2026-07-01_10-00-00-000250_Z",
            ),
            ("%path/%s-%f", "site/gate/1782900000-000250"),
            ("%path/%path_%s-%f", "site/gate/site/gate_1782900000-000250"),
        ] {
            let old = tempfile::tempdir().expect("a directory");
            let new = old.path().join("mtxfleet");
            write(old.path(), &format!("{name}.mp4"), "video");
            write(
                old.path(),
                &format!("{}.mp4", name.replace("gate", "empty")),
                "",
            );
            write(old.path(), "notes.txt", "text");

            let found = find(old.path(), pattern, &new, &berlin).expect("readable");
            assert!(found.len() == 1 && !found[0].is_linked(&new), "{found:?}");
            assert!(link(&found[0], &new).expect("linked") && found[0].is_linked(&new));

            let linked = fs::read_to_string(new.join("site/gate/2026-07-01_10-00-00-000250.mp4"));
            assert_eq!(linked.expect(pattern), "video");
            assert_eq!(
                find(old.path(), pattern, &new, &berlin).expect("readable"),
                found,
                "links are not found again"
            );
        }
    }

    #[test]
    fn file_that_matches_two_patterns_gets_the_name_under_which_it_was_recorded() {
        let old = tempfile::tempdir().expect("a directory");
        for name in ["shop/safe", "shop/door", "removed"] {
            write(old.path(), &format!("{name}/1782900000.mp4"), "video");
        }
        let file = "pathDefaults: {record: yes, recordPath: '%path/%s'}\n\
                    paths: {shop/door: , safe: {recordPath: 'shop/%path/%s'}}";
        let source = crate::read(file.as_bytes(), &Default::default()).expect("valid");

        let mut found = Vec::new();
        for record_path in &source.record_paths.patterns {
            let (directory, pattern) = split(record_path);
            let segments = find(
                &old.path().join(directory),
                pattern,
                Path::new(""),
                &TimeZone::UTC,
            );
            found.extend(
                segments
                    .expect("readable")
                    .into_iter()
                    .map(|it| (record_path.as_str(), it)),
            );
        }
        let segments = source.record_paths.resolve(found);
        let names = Vec::from_iter(segments.iter().map(|it| it.stream.as_str()));
        assert_eq!(names, ["shop/door", "safe", "removed"]);
    }

    #[test]
    fn symbolic_link_in_the_recording_directory_is_not_followed() {
        let root = tempfile::tempdir().expect("a directory");
        let [old, new, elsewhere] = ["old", "new", "elsewhere"].map(|name| root.path().join(name));
        write(&old, "gate/1782900000.mp4", "video");
        [&new, &elsewhere]
            .into_iter()
            .for_each(|directory| fs::create_dir(directory).expect("created"));
        std::os::unix::fs::symlink(&elsewhere, new.join("gate")).expect("linked");
        let found = find(&old, "%path/%s", &new, &TimeZone::UTC).expect("readable");
        assert!(link(&found[0], &new).is_err());
        assert_eq!(fs::read_dir(elsewhere).expect("readable").count(), 0);
    }
}
