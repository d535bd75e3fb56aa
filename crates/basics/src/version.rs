//! nats-server versions: the minimum supported version, and the JetStream API level of each version.
//!
//! The API levels were measured with 2.12.8, 2.14.6 and 2.15.1.

use std::fmt;
use std::io::{self, BufRead};
use std::str::FromStr;

use crate::serde_as_text;

/// The oldest nats-server that a forest may run, as its engine, its witness or inside NimsForest.
///
/// Upstream maintains only the latest two minor versions, and 2.9 loses acknowledged messages.
pub const MIN_SUPPORTED_VERSION: NatsVersion = NatsVersion::new(2, 12, 0);

/// The Go module path of nats-server. In a binary's build information, a tab and the version follow it.
const GO_MODULE: &[u8] = b"github.com/nats-io/nats-server/v2";
/// The version that Go records for a module without a release tag, such as one behind a `replace` directive.
const GO_PLACEHOLDER: NatsVersion = NatsVersion::new(2, 0, 0);

/// A binary is, or embeds, a nats-server older than [`MIN_SUPPORTED_VERSION`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{binary} contains {}, but {} or newer is required",
    .version.map_or_else(|| "an old nats-server".to_owned(), |version| format!("nats-server {version}")),
    MIN_SUPPORTED_VERSION.minor()
)]
pub struct UnsupportedNatsVersion {
    /// The path or URL of the binary whose nats-server is too old.
    pub binary: String,
    /// The nats-server version, or `None` if the binary is known to be too old but does not record its version.
    pub version: Option<NatsVersion>,
}

/// A `major.minor.patch` version. Parsing ignores any pre-release or build suffix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, displaydoc::Display)]
#[displaydoc("{major}.{minor}.{patch}")]
pub struct NatsVersion {
    major: u32,
    minor: u32,
    patch: u32,
}

/// Error returned for a string that is not a version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a version such as 2.15.1")]
pub struct ParseVersionError(String);

impl FromStr for NatsVersion {
    type Err = ParseVersionError;

    fn from_str(text: &str) -> Result<Self, ParseVersionError> {
        let parse_error = || ParseVersionError(text.chars().take(40).collect());
        let numbers = text.strip_prefix('v').unwrap_or(text);
        // Drop suffixes, as in 2.15.0-RC.1 and 2.15.1+ds.
        let numbers = numbers.split(['-', '+', ' ']).next().unwrap_or_default();
        let parts: Result<Vec<u32>, _> = numbers.split('.').map(str::parse).collect();
        match parts.as_deref() {
            Ok([major, minor, patch]) => Ok(Self::new(*major, *minor, *patch)),
            _ => Err(parse_error()),
        }
    }
}

serde_as_text! { NatsVersion }

/// The oldest version that was measured to support each JetStream API level.
const API_LEVELS: [(NatsVersion, u32); 4] = [
    (NatsVersion::new(2, 15, 1), 5),
    (NatsVersion::new(2, 14, 6), 4),
    (NatsVersion::new(2, 12, 8), 3),
    (NatsVersion::new(2, 12, 0), 2),
];

/// The recommended release of each minor version after the oldest supported one. There is no 2.13.
pub const UPGRADE_STEPS: [NatsVersion; 2] = [NatsVersion::new(2, 14, 11), RECOMMENDED_VERSION];
/// The newest of those releases.
pub const RECOMMENDED_VERSION: NatsVersion = NatsVersion::new(2, 15, 4);

impl NatsVersion {
    /// Creates a version.
    #[must_use]
    pub const fn new(major: u32, minor: u32, patch: u32) -> Self {
        Self { major, minor, patch }
    }

    /// Parses the output of `nats-server --version`.
    #[must_use]
    pub fn from_version_output(output: &str) -> Option<Self> {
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
                return Ok(if version == GO_PLACEHOLDER { None } else { Some(version) });
            }
            follows_module = field.ends_with(GO_MODULE);
        }
        Ok(None)
    }

    /// Checks this version against [`MIN_SUPPORTED_VERSION`]. `binary` is the path or URL that the error names.
    ///
    /// # Errors
    /// Returns [`UnsupportedNatsVersion`] if this version is older.
    pub fn require_supported(self, binary: impl fmt::Display) -> Result<(), UnsupportedNatsVersion> {
        if self >= MIN_SUPPORTED_VERSION {
            return Ok(());
        }
        Err(UnsupportedNatsVersion { binary: binary.to_string(), version: Some(self) })
    }

    /// Returns whether both versions have the same major and minor number.
    #[must_use]
    pub fn has_same_minor(self, other: Self) -> bool {
        (self.major, self.minor) == (other.major, other.minor)
    }

    /// Returns the release to install first if an upgrade from this version to `target` would skip a minor version, which
    /// upstream does not support.
    #[must_use]
    pub fn step_before(self, target: Self) -> Option<Self> {
        let known =
            UPGRADE_STEPS.into_iter().find(|step| step.major == self.major && step.minor > self.minor);
        let step = known.unwrap_or(Self::new(self.major, self.minor.saturating_add(1), 0));
        if target.major == step.major && target.minor > step.minor { Some(step) } else { None }
    }

    /// Returns `major.minor`, such as `2.15`.
    #[must_use]
    pub fn minor(self) -> String {
        format!("{}.{}", self.major, self.minor)
    }

    /// Returns the JetStream API level that this version is known to support. Streams record the level that they
    /// require.
    #[must_use]
    pub fn api_level(self) -> u32 {
        API_LEVELS.iter().find(|(since, _)| self >= *since).map_or(0, |(_, level)| *level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> NatsVersion {
        text.parse().unwrap()
    }

    #[test]
    fn nats_versions_parse_from_server_output_and_compare_numerically() {
        assert_eq!(NatsVersion::from_version_output("nats-server: v2.9.10\n"), Some(version("2.9.10")));
        assert_eq!(NatsVersion::from_version_output("nats-server: v2.15.0-RC.1\n"), Some(version("2.15.0")));
        assert!(version("2.9.10") < version("2.10.0"));
        for invalid in ["", "2", "2.9", "2.9.x", "latest", "1.2.3.4"] {
            assert!(invalid.parse::<NatsVersion>().is_err(), "{invalid}");
        }
        assert_eq!(NatsVersion::from_version_output("forest-agent 2.9.10"), None);
        let json = serde_json::to_string(&version("v2.15.1")).unwrap();
        assert_eq!(
            (json.as_str(), serde_json::from_str(&json).ok()),
            ("\"2.15.1\"", Some(version("2.15.1")))
        );
    }

    #[test]
    fn nats_server_version_determines_the_jetstream_api_level() {
        for (text, level) in [("2.14.6", 4), ("2.12.8", 3), ("2.12.0", 2)] {
            assert_eq!(version(text).api_level(), level, "{text}");
        }
    }

    #[test]
    fn nats_server_versions_below_the_minimum_are_refused() {
        assert_eq!(version("2.12.0").require_supported("/bin/server"), Ok(()));
        assert_eq!(version("3.0.0").require_supported("/bin/server"), Ok(()));
        let error = version("2.11.11").require_supported("/bin/server").unwrap_err();
        assert_eq!(
            error.to_string(),
            "/bin/server contains nats-server 2.11.11, but 2.12 or newer is required"
        );
    }

    #[test]
    fn nats_version_is_read_from_go_build_info_only_if_it_is_a_release_version() {
        let read = |recorded: &str| {
            let binary = format!("\0dep\tgithub.com/nats-io/nats-server/v2\t{recorded}\th1:AB=\n");
            NatsVersion::from_go_build_info(binary.as_bytes()).unwrap()
        };
        assert_eq!(read("v2.12.3"), Some(version("2.12.3")));
        assert_eq!(read("(devel)"), None);
        assert_eq!(read("v2.0.0-00010101000000-000000000000"), None);
    }

    #[test]
    fn upgrade_needs_a_step_only_if_it_skips_a_minor_version() {
        for (current, target, step) in [
            ("2.12.3", "2.12.8", None),
            ("2.12.8", "2.14.0", None),
            ("2.12.8", "2.15.1", Some("2.14.11")),
            ("2.14.0", "2.16.2", Some("2.15.4")),
            ("2.15.1", "2.17.0", Some("2.16.0")),
            ("2.15.1", "2.12.8", None),
        ] {
            let [current, target] = [current, target].map(|text| text.parse::<NatsVersion>().unwrap());
            assert_eq!(current.step_before(target).map(|step| step.to_string()).as_deref(), step);
        }
    }
}
