//! The MediaMTX versions that this release supports. `mtxfleet init` and the health summary both
//! use this check.

use std::fmt;

/// The oldest version that works in a fleet. Versions before 1.19.3 do not even start with a
/// generated `mediamtx.yml`.
pub const OLDEST_SUPPORTED: Version = Version(1, 20, 1);

/// The first version that knows every key of a generated `mediamtx.yml`.
const OLDEST_STARTING: Version = Version(1, 19, 3);

/// The major and minor number of the newest version that this release was tested with.
const NEWEST_TESTED: (u32, u32) = (1, 20);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u32, u32, u32);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// MediaMTX rejects the generated configuration and exits.
    CannotStart,
    /// MediaMTX starts, but has known faults in a fleet.
    Outdated,
    Supported,
    /// The version is newer than any that this release was tested with.
    Untested,
}

impl Version {
    /// Parses a version such as `v1.20.1`. Returns `None` for a build without a version.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text
            .trim()
            .trim_start_matches('v')
            .split(['.', '-', ' '])
            .map(|part| part.parse().ok());
        Some(Self(parts.next()??, parts.next()??, parts.next()??))
            .filter(|version| *version != Self(0, 0, 0))
    }

    /// Whether this version answers a camera's Digest challenge with `qop=auth`.
    pub fn knows_qop(self) -> bool {
        self >= Self(1, 21, 0)
    }

    pub fn support(self) -> Support {
        match self {
            _ if self < OLDEST_STARTING => Support::CannotStart,
            _ if self < OLDEST_SUPPORTED => Support::Outdated,
            Self(major, minor, _) if (major, minor) <= NEWEST_TESTED => Support::Supported,
            _ => Support::Untested,
        }
    }

    /// Explains what is wrong with this version and which versions to use. Returns `None` if it is
    /// supported.
    pub fn problem(self) -> Option<String> {
        let what = match self.support() {
            Support::CannotStart => {
                "is too old to start with the configuration that mtxfleet generates"
            }
            Support::Outdated => {
                "is too old: iPhones may get no video, and a drain may disconnect viewers"
            }
            Support::Supported => return None,
            Support::Untested => "has not been tested with this release of mtxfleet",
        };
        let (major, minor) = NEWEST_TESTED;
        Some(format!(
            "MediaMTX {self} {what}; the supported versions are {OLDEST_SUPPORTED} to \
             {major}.{minor}.x"
        ))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_number() {
        for (text, expected) in [
            ("v1.9.3", Some(Support::CannotStart)),
            ("v1.15.1 or older", Some(Support::CannotStart)),
            ("v1.19.2\n", Some(Support::CannotStart)),
            ("v1.19.3", Some(Support::Outdated)),
            ("v1.20.1", Some(Support::Supported)),
            ("1.20.12", Some(Support::Supported)),
            ("v1.21.0-rc1", Some(Support::Untested)),
            ("v2.0.0", Some(Support::Untested)),
            ("v0.0.0", None),
            ("main", None),
        ] {
            assert_eq!(
                Version::parse(text).map(Version::support),
                expected,
                "{text}"
            );
        }
    }
}
