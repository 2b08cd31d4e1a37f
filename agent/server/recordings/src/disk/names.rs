//! The sorted file names of one directory, at eight bytes per file.

use std::fmt;

use mtxfleet_wire::UnixMillis;

/// The names that the generated configuration gives to files. Each `0` stands for a digit.
const PATTERN: &[u8] = b"2000-00-00_00-00-00-000000.mp4";
const MILLIS_PER_YEAR: u64 = 31_556_952_000;
const MAX_ZONE_OFFSET_MILLIS: u64 = 15 * 3_600_000;
/// A clock that shows an earlier year has not been set yet.
const RELEASE_YEAR: u64 = 2027;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Name {
    Other(String),
    /// The 19 variable digits of a name that follows [`PATTERN`].
    Digits(u64),
}

impl Name {
    /// Returns `None` for a file that is not a recording.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let digits = || {
            text.bytes()
                .zip(PATTERN)
                .try_fold(0, |digits, (byte, expected)| match expected {
                    b'0' => byte
                        .is_ascii_digit()
                        .then(|| digits * 10 + u64::from(byte - b'0')),
                    _ => (byte == *expected).then_some(digits),
                })
        };
        match (text.len() == PATTERN.len()).then(digits).flatten() {
            Some(digits) => Some(Self::Digits(digits)),
            None => (text.ends_with(".mp4") || text.ends_with(".ts"))
                .then(|| Self::Other(text.to_owned())),
        }
    }

    /// Whether the name follows [`PATTERN`], with any year.
    pub(crate) fn has_own_form(&self) -> bool {
        match self {
            Self::Digits(_) => true,
            Self::Other(name) => name
                .strip_prefix(|first: char| first.is_ascii_digit())
                .is_some_and(|rest| {
                    matches!(Self::parse(&format!("2{rest}")), Some(Self::Digits(_)))
                }),
        }
    }

    /// Whether the name has a date between 2010 and next year. It avoids parsing, because a disk
    /// has millions of files.
    pub(crate) fn is_credible(&self, now: UnixMillis) -> bool {
        let Self::Digits(digits) = self else {
            return false;
        };
        let date = digits / 10_u64.pow(12);
        let this_year = (1970 + now.0 / MILLIS_PER_YEAR).max(RELEASE_YEAR);
        (2010..=this_year + 1).contains(&(2000 + date / 10_000))
            && (1..=12).contains(&(date / 100 % 100))
            && (1..=31).contains(&(date % 100))
    }

    /// Whether a file with this name can start at this time, in any time zone.
    pub(crate) fn fits(&self, start: UnixMillis) -> bool {
        self.as_utc()
            .is_none_or(|named| named.0.abs_diff(start.0) <= MAX_ZONE_OFFSET_MILLIS)
    }

    /// Returns the time in the name. It is right if MediaMTX runs in UTC, and for imported files.
    pub(crate) fn as_utc(&self) -> Option<UnixMillis> {
        mtxfleet_mediamtx::recorded::time_in_name(&self.to_string())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut digits = match self {
            Self::Other(name) => return f.write_str(name),
            Self::Digits(digits) => *digits,
        };
        let mut name = PATTERN.to_vec();
        for place in name.iter_mut().rev().filter(|place| **place == b'0') {
            *place += (digits % 10) as u8;
            digits /= 10;
        }
        f.write_str(&String::from_utf8_lossy(&name))
    }
}

/// The order is chronological, except where the clock was set back.
#[derive(Debug, Default)]
pub(super) struct Names {
    other: Vec<String>,
    digits: Vec<u64>,
}

impl Names {
    pub(super) const fn len(&self) -> usize {
        self.other.len() + self.digits.len()
    }

    pub(super) fn get(&self, at: usize) -> Name {
        match self.other.get(at) {
            Some(name) => Name::Other(name.clone()),
            None => Name::Digits(self.digits[at - self.other.len()]),
        }
    }

    pub(super) fn all(&self) -> Vec<Name> {
        (0..self.len()).map(|at| self.get(at)).collect()
    }

    pub(super) fn position(&self, name: &Name) -> Option<usize> {
        match name {
            Name::Other(name) => self.other.binary_search(name).ok(),
            Name::Digits(digits) => {
                Some(self.other.len() + self.digits.binary_search(digits).ok()?)
            }
        }
    }

    pub(super) fn set(&mut self, name: Name, exists: bool) {
        match name {
            Name::Other(name) => set(&mut self.other, name, exists),
            Name::Digits(digits) => set(&mut self.digits, digits, exists),
        }
    }

    /// Adds a name without keeping the order. Call [`Self::sort`] afterwards.
    pub(super) fn push(&mut self, name: Name) {
        match name {
            Name::Other(name) => self.other.push(name),
            Name::Digits(digits) => self.digits.push(digits),
        }
    }

    pub(super) fn sort(&mut self) {
        self.other.sort_unstable();
        self.digits.sort_unstable();
        self.digits.shrink_to_fit();
    }
}

fn set<T: Ord>(sorted: &mut Vec<T>, item: T, exists: bool) {
    match (sorted.binary_search(&item), exists) {
        (Ok(at), false) => _ = sorted.remove(at),
        (Err(at), true) => {
            // Doubling the capacity would double the agent's memory.
            if sorted.len() == sorted.capacity() {
                sorted.reserve_exact(sorted.len() / 16 + 16);
            }
            sorted.insert(at, item);
        }
        _ => {}
    }
}
