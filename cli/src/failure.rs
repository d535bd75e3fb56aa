//! Why a command failed: a stable code, a sentence, and the exit code that follows from the first.

use std::io;
use std::path::Path;

use forest_core::reason::Reason;
use forest_core::version::UnsupportedVersion;
use forest_core::yaml::ConfigError;
use serde_json::{Value, json};

use crate::plain;

/// An error and all its sources as a part of a sentence; servers and leases may have had a say in it.
pub fn chain(err: &dyn std::error::Error) -> String {
    plain::line(&forest_core::error::chain(err))
}

/// How the process ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// Done, or healthy.
    Done = 0,
    Failed = 1,
    /// The command line is wrong.
    Usage = 2,
    /// No such forest, node or user.
    Unknown = 3,
    /// Acted, but not healthy.
    Unhealthy = 4,
    /// The configuration is wrong.
    Config = 78,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub reason: Reason,
    /// A sentence for a person, what to do included; never a secret.
    pub message: String,
}

impl From<UnsupportedVersion> for Failure {
    fn from(error: UnsupportedVersion) -> Self {
        let reason = Reason::EngineUnsupported;
        Self::new(reason, format!("{error}; {}", reason.remedy()))
    }
}

impl Failure {
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }

    /// The laptop's own state: `doing` is what was tried with `path`.
    pub fn state(doing: &str, path: &Path, err: &io::Error) -> Self {
        Self::new(Reason::LocalState, format!("cannot {doing} {}: {err}", path.display()))
    }

    /// Reports that `name` is not among the `known` forests, nodes or users, depending on `reason`.
    pub fn unknown(reason: Reason, name: &str, known: &[String]) -> Self {
        let kind = match reason {
            Reason::NodeUnknown => "node",
            Reason::UserUnknown => "user",
            _ => "forest",
        };
        let near = forest_core::suggest::nearest(name, known.iter().map(String::as_str));
        let near = near.map(|near| format!(" (did you mean `{}`?)", plain::line(near))).unwrap_or_default();
        let known = match known.is_empty() {
            true => "there is none".to_owned(),
            false => format!("known: {}", plain::line(&known.join(", "))),
        };
        Self::new(reason, format!("no {kind} `{}`{near}; {known}", name.escape_default()))
    }

    /// The operating system gives no more threads or descriptors.
    #[expect(clippy::needless_pass_by_value, reason = "so that map_err takes it by name")]
    pub fn no_runtime(err: io::Error) -> Self {
        Self::new(Reason::LocalState, format!("cannot start: {err}"))
    }

    /// The command panicked, and has said so.
    pub(crate) fn broken() -> Self {
        Self::new(Reason::LocalState, "this is a fault of morpheus itself: please report what is said above")
    }

    /// The exit code: it follows from the reason.
    pub fn exit(&self) -> Exit {
        match self.reason {
            Reason::Usage | Reason::ConfirmationNeeded => Exit::Usage,
            Reason::ForestUnknown | Reason::NodeUnknown | Reason::UserUnknown => Exit::Unknown,
            Reason::NotHealthy | Reason::RotationUnfinished => Exit::Unhealthy,
            Reason::ConfigInvalid | Reason::ConfigUnreadable => Exit::Config,
            _ => Exit::Failed,
        }
    }

    /// `{"reason","message"}`.
    pub fn json(&self) -> Value {
        json!({"reason": self.reason.code(), "message": self.message})
    }
}

impl From<ConfigError> for Failure {
    fn from(err: ConfigError) -> Self {
        Self::new(err.reason(), err.to_string())
    }
}
