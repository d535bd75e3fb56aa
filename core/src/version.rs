//! nats-server versions: the minimum supported version, and which version may open a store that another one wrote.
//!
//! The API levels were measured with 2.12.8, 2.14.6 and 2.15.1.

use std::fmt;
use std::io::{self, BufRead};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The oldest nats-server that a forest may run, as its engine, its witness or inside NimsForest.
///
/// Upstream maintains only the latest two minor versions, and 2.9 loses acknowledged messages.
pub const MIN_SUPPORTED: Version = Version::new(2, 12, 0);

/// The Go module path of nats-server. In a binary's build information, a tab and the version follow it.
const GO_MODULE: &[u8] = b"github.com/nats-io/nats-server/v2";
/// The version that Go records for a module without a release tag, such as one behind a `replace` directive.
const GO_PLACEHOLDER: Version = Version::new(2, 0, 0);

/// A binary is, or embeds, a nats-server older than [`MIN_SUPPORTED`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{binary} contains {}, but {} or newer is required",
    .version.map_or_else(|| "an old nats-server".to_owned(), |version| format!("nats-server {version}")),
    MIN_SUPPORTED.minor()
)]
pub struct UnsupportedVersion {
    /// The path or URL of the binary.
    pub binary: String,
    /// The nats-server version, or `None` if the binary is known to be too old but does not record its version.
    pub version: Option<Version>,
}

/// A `major.minor.patch` version. Parsing ignores any pre-release or build suffix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Version {
    major: u32,
    minor: u32,
    patch: u32,
}

/// Error returned for a string that is not a version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a version such as 2.15.1")]
pub struct NoVersion(String);

impl FromStr for Version {
    type Err = NoVersion;

    fn from_str(text: &str) -> Result<Self, NoVersion> {
        let wrong = || NoVersion(text.chars().take(40).collect());
        let numbers = text.strip_prefix('v').unwrap_or(text);
        // Drop suffixes, as in 2.15.0-RC.1 and 2.15.1+ds.
        let numbers = numbers.split(['-', '+', ' ']).next().unwrap_or_default();
        let parts: Result<Vec<u32>, _> = numbers.split('.').map(str::parse).collect();
        match parts.as_deref() {
            Ok([major, minor, patch]) => Ok(Self::new(*major, *minor, *patch)),
            _ => Err(wrong()),
        }
    }
}

impl TryFrom<String> for Version {
    type Error = NoVersion;

    fn try_from(text: String) -> Result<Self, NoVersion> {
        text.parse()
    }
}

impl From<Version> for String {
    fn from(version: Version) -> Self {
        version.to_string()
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// The compatibility of a server with a store that another version wrote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Succession {
    /// The server is at least as new as the newest version that wrote the store.
    Upward,
    /// The server is older. It cannot load streams and consumers that require more than this JetStream API level.
    Downward(u32),
}

/// The oldest version that was measured to support each JetStream API level.
const LEVELS: [(Version, u32); 4] = [
    (Version::new(2, 15, 1), 5),
    (Version::new(2, 14, 6), 4),
    (Version::new(2, 12, 8), 3),
    (Version::new(2, 12, 0), 2),
];

impl Version {
    /// Creates a version.
    #[must_use]
    pub const fn new(major: u32, minor: u32, patch: u32) -> Self {
        Self { major, minor, patch }
    }

    /// Parses the output of `nats-server --version`.
    #[must_use]
    pub fn printed(output: &str) -> Option<Self> {
        let (_, version) = output.lines().next()?.split_once("nats-server: ")?;
        version.trim().parse().ok()
    }

    /// Reads the nats-server version from the Go build information of a binary, without executing it.
    ///
    /// Returns `None` if the binary records no version. Builds from a source archive record `(devel)`.
    ///
    /// # Errors
    /// Returns the error of the reader.
    pub fn from_go_build_info(binary: impl BufRead) -> io::Result<Option<Self>> {
        let mut follows_module = false;
        for field in binary.split(b'\t') {
            let field = field?;
            if follows_module && let Ok(version) = String::from_utf8_lossy(&field).parse::<Self>() {
                return Ok((version != GO_PLACEHOLDER).then_some(version));
            }
            follows_module = field.ends_with(GO_MODULE);
        }
        Ok(None)
    }

    /// Checks this version against [`MIN_SUPPORTED`]. `binary` is the path or URL that the error names.
    ///
    /// # Errors
    /// Returns [`UnsupportedVersion`] if this version is older.
    pub fn require_supported(self, binary: impl fmt::Display) -> Result<(), UnsupportedVersion> {
        if self >= MIN_SUPPORTED {
            return Ok(());
        }
        Err(UnsupportedVersion { binary: binary.to_string(), version: Some(self) })
    }

    /// Returns whether both versions have the same major and minor number.
    #[must_use]
    pub fn is_of_minor(self, other: Self) -> bool {
        (self.major, self.minor) == (other.major, other.minor)
    }

    /// Returns `major.minor`, such as `2.15`.
    #[must_use]
    pub fn minor(self) -> String {
        format!("{}.{}", self.major, self.minor)
    }

    /// Returns the JetStream API level that this version is known to support. Streams record the level that they
    /// require.
    #[must_use]
    pub fn level(self) -> u32 {
        LEVELS.iter().find(|(since, _)| self >= *since).map_or(0, |(_, level)| *level)
    }

    /// Returns the compatibility of `next` with a store whose newest writer was this version.
    #[must_use]
    pub fn followed_by(self, next: Self) -> Succession {
        if next >= self { Succession::Upward } else { Succession::Downward(next.level()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> Version {
        text.parse().unwrap()
    }

    #[test]
    fn versions_parse_from_server_output_and_compare_numerically() {
        assert_eq!(Version::printed("nats-server: v2.9.10\n"), Some(version("2.9.10")));
        assert_eq!(Version::printed("nats-server: v2.15.0-RC.1\n"), Some(version("2.15.0")));
        assert!(version("2.9.10") < version("2.10.0"));
        for wrong in ["", "2", "2.9", "2.9.x", "latest", "1.2.3.4"] {
            assert!(wrong.parse::<Version>().is_err(), "{wrong}");
        }
        assert_eq!(Version::printed("forest-agent 2.9.10"), None);
        let json = serde_json::to_string(&version("v2.15.1")).unwrap();
        assert_eq!(
            (json.as_str(), serde_json::from_str(&json).ok()),
            ("\"2.15.1\"", Some(version("2.15.1")))
        );
    }

    #[test]
    fn older_version_is_a_downgrade_limited_to_its_api_level() {
        let follows = |writer: &str, next: &str| version(writer).followed_by(version(next));
        for (writer, next) in [("2.12.8", "2.12.8"), ("2.12.8", "2.15.1"), ("2.15.0", "2.15.1")] {
            assert_eq!(follows(writer, next), Succession::Upward);
        }
        for (next, level) in [("2.14.6", 4), ("2.12.8", 3), ("2.12.0", 2)] {
            assert_eq!(follows("2.15.1", next), Succession::Downward(level), "{next}");
        }
    }

    #[test]
    fn versions_below_the_minimum_are_refused() {
        assert_eq!(version("2.12.0").require_supported("/bin/server"), Ok(()));
        assert_eq!(version("3.0.0").require_supported("/bin/server"), Ok(()));
        let error = version("2.11.11").require_supported("/bin/server").unwrap_err();
        assert_eq!(
            error.to_string(),
            "/bin/server contains nats-server 2.11.11, but 2.12 or newer is required"
        );
    }

    #[test]
    fn go_build_info_yields_only_release_versions() {
        let read = |recorded: &str| {
            let binary = format!("\0dep\tgithub.com/nats-io/nats-server/v2\t{recorded}\th1:AB=\n");
            Version::from_go_build_info(binary.as_bytes()).unwrap()
        };
        assert_eq!(read("v2.12.3"), Some(version("2.12.3")));
        assert_eq!(read("(devel)"), None);
        assert_eq!(read("v2.0.0-00010101000000-000000000000"), None);
    }
}
