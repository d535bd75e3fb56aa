//! The error type of commands: a stable reason code, a message and at most one next step. The reason determines the
//! exit code.

use std::fmt;
use std::io;
use std::path::Path;

use forest_basics::binary::UnsuitableEngineError;
use forest_basics::error::ReportedError;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::time::InvalidDurationError;
use forest_basics::version::UnsupportedNatsVersion;
use forest_basics::yaml::ConfigError;
use forest_core::output::ErrorOutput;
use forest_core::spec::InvalidMachineSpec;
use forest_core::streams::format_name_list;

use crate::sanitize;

/// Formats an error and its sources on one line, because they may contain text from a server or a lease file.
pub fn format_error_chain(err: &dyn std::error::Error) -> String {
    sanitize::line(&forest_basics::error::format_chain(err))
}

/// The exit code of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CliExitCode {
    /// The command succeeded, or the forest is healthy.
    Success = 0,
    Failed = 1,
    /// The command line is invalid.
    Usage = 2,
    /// The forest, node, stream, user or backup does not exist.
    NotFound = 3,
    /// The command ran, but the forest is not healthy.
    Unhealthy = 4,
    /// The configuration is invalid or unreadable.
    Config = 78,
}

/// The advice that comes with an error. Each text is a lowercase fragment with its commands in backticks, in
/// which `FOREST` stands for the forest's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextStep {
    /// The advice of code that knows the cause.
    Specific(String),
    /// Advice for any failure of this kind. It gives way if a diagnosis of the forest finds the cause.
    General(String),
}

impl NextStep {
    pub fn text(&self) -> &str {
        match self {
            Self::Specific(text) | Self::General(text) => text,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.to_reported())]
pub struct CliError {
    pub reason: Reason,
    /// The failure and its cause, without advice. It never contains a secret.
    pub message: String,
    /// The problem that a diagnosis of the forest has found behind the failure.
    pub cause: Option<String>,
    pub next: Option<NextStep>,
    /// The missing or damaged file of a `backup_corrupt` error. It ends with the path that the manifest has for it.
    pub damaged_file: Option<String>,
}

impl From<InvalidMachineSpec> for CliError {
    fn from(error: InvalidMachineSpec) -> Self {
        Self::usage(format!(
            "{error}; the format is USER@HOST[:PORT][,address=IP][,data_dir=PATH][,node=NAME]"
        ))
    }
}

impl From<UnsupportedNatsVersion> for CliError {
    fn from(error: UnsupportedNatsVersion) -> Self {
        Self::with_remedy(Reason::EngineUnsupported, error)
    }
}

impl From<UnsuitableEngineError> for CliError {
    fn from(error: UnsuitableEngineError) -> Self {
        Self::with_remedy(error.reason(), error)
    }
}

impl From<Fault> for CliError {
    fn from(error: Fault) -> Self {
        let mut converted = Self::with_remedy(error.reason, sanitize::line(&error.message));
        converted.damaged_file = error.damaged_file;
        match error.remedy_override {
            Some(remedy) => converted.with_next(remedy),
            None => converted,
        }
    }
}

impl From<ReportedError> for CliError {
    /// Converts the error of an agent. Its advice counts as general, because an agent cannot see the other machines.
    fn from(error: ReportedError) -> Self {
        // An unknown code must not look like an agent that is down, whose node a caller may give up.
        let reason = error.reason.known().unwrap_or(Reason::AgentIncompatible);
        let next = error.next.map(NextStep::General);
        Self { reason, message: error.message, cause: None, next, damaged_file: error.damaged_file }
            .map_text(sanitize::line)
    }
}

impl From<InvalidDurationError> for CliError {
    fn from(error: InvalidDurationError) -> Self {
        Self::usage(error.to_string())
    }
}

impl CliError {
    /// Returns the error for an HTTP client that could not be built.
    pub(crate) fn http_client_setup(err: &reqwest::Error) -> Self {
        Self::new(
            Reason::NotSupported,
            format!("failed to create the HTTP client: {}", format_error_chain(err)),
        )
    }

    /// Creates an error without a next step.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into(), cause: None, next: None, damaged_file: None }
    }

    /// Creates an error whose next step is the usual remedy for `reason`.
    pub fn with_remedy(reason: Reason, problem: impl fmt::Display) -> Self {
        Self::new(reason, problem.to_string()).or_next(reason.remedy())
    }

    /// Sets the next step, in place of any other. Use it where the cause is known.
    #[must_use]
    pub fn with_next(mut self, step: impl Into<String>) -> Self {
        self.next = Some(NextStep::Specific(step.into()));
        self
    }

    /// Sets a general next step, unless the error already has one.
    #[must_use]
    pub fn or_next(mut self, step: impl Into<String>) -> Self {
        if self.next.is_none() {
            self.next = Some(NextStep::General(step.into()));
        }
        self
    }

    /// Extends the next step with what to do if it does not help. `fallback` starts with its own condition.
    #[must_use]
    pub fn with_fallback(self, fallback: &str) -> Self {
        let step = match self.next_step() {
            Some(step) => format!("{step}; {fallback}"),
            None => fallback.to_owned(),
        };
        self.with_next(step)
    }

    /// Puts `context` and a colon before the message, and keeps the reason and the next step.
    #[must_use]
    pub fn context(mut self, context: impl fmt::Display) -> Self {
        self.message = format!("{context}: {}", self.message);
        self
    }

    /// Adds a line to the message, such as what the failure has left behind, and keeps the reason and the next step.
    #[must_use]
    pub fn with_note(mut self, note: impl fmt::Display) -> Self {
        self.message = format!("{}\n{note}", self.message);
        self
    }

    /// Applies `adapt` to the message and to the next step, for example to fill a placeholder in their commands.
    #[must_use]
    pub fn map_text(mut self, adapt: impl Fn(&str) -> String) -> Self {
        self.message = adapt(&self.message);
        if let Some(NextStep::Specific(text) | NextStep::General(text)) = &mut self.next {
            *text = adapt(text);
        }
        self
    }

    /// Returns the text of the next step, if there is one.
    pub fn next_step(&self) -> Option<&str> {
        self.next.as_ref().map(NextStep::text)
    }

    /// Creates the error for an invalid command line.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Reason::Usage, message)
    }

    /// Reports an I/O error on a local file. `operation` is the verb for what failed on `path`.
    pub fn local_io(operation: &str, path: &Path, err: &io::Error) -> Self {
        Self::new(Reason::LocalState, format!("failed to {operation} {}: {err}", path.display()))
    }

    /// Reports that `name` is not among the `known` forests, nodes or users, depending on `reason`.
    pub fn not_found(reason: Reason, name: &str, known: &[String]) -> Self {
        let kind = match reason {
            Reason::NodeUnknown => "node",
            Reason::UserUnknown => "user",
            Reason::StreamUnknown => "stream",
            _ => "forest",
        };
        let suggestion = forest_basics::suggest::closest_match(name, known.iter().map(String::as_str))
            .map(|suggestion| format!(" (did you mean `{}`?)", sanitize::line(suggestion)))
            .unwrap_or_default();
        let known = match known.is_empty() {
            true => format!("there are no {kind}s"),
            false => format!("known {kind}s: {}", sanitize::line(&format_name_list(known))),
        };
        Self::new(reason, format!("{kind} `{}` not found{suggestion}; {known}", name.escape_default()))
    }

    /// Reports that the operating system could not provide a thread or a file descriptor.
    #[expect(clippy::needless_pass_by_value, reason = "allows passing the function directly to map_err")]
    pub fn runtime_setup(err: io::Error) -> Self {
        Self::new(Reason::LocalState, format!("failed to start the async runtime: {err}"))
    }

    /// Reports that the command panicked. The panic message has already been printed.
    pub(crate) fn panicked() -> Self {
        Self::new(
            Reason::LocalState,
            "internal error in morpheus; please report it as a bug, with the panic message above",
        )
    }

    /// Returns the exit code that corresponds to the error's reason code.
    pub fn exit_kind(&self) -> CliExitCode {
        match self.reason {
            Reason::Usage | Reason::ConfirmationNeeded => CliExitCode::Usage,
            Reason::BackupUnknown
            | Reason::ForestUnknown
            | Reason::NodeUnknown
            | Reason::StreamUnknown
            | Reason::UserUnknown => CliExitCode::NotFound,
            Reason::NotHealthy
            | Reason::ReplicasBehind
            | Reason::RevocationUnfinished
            | Reason::StreamDiverged => CliExitCode::Unhealthy,
            Reason::ConfigInvalid | Reason::ConfigUnreadable => CliExitCode::Config,
            _ => CliExitCode::Failed,
        }
    }

    /// Returns the error in the form that is part of a command's result.
    pub fn to_reported(&self) -> ReportedError {
        let cause = self.cause.as_ref().map(|cause| format!("\ncause: {cause}"));
        ReportedError {
            reason: self.reason.into(),
            message: format!("{}{}", self.message, cause.unwrap_or_default()),
            next: self.next_step().map(str::to_owned),
            damaged_file: self.damaged_file.as_deref().map(sanitize::line),
        }
    }

    /// Returns the machine-readable output of a command that failed with this error and has no result.
    pub fn to_output(&self) -> ErrorOutput {
        ErrorOutput { error: self.to_reported() }
    }
}

impl From<ConfigError> for CliError {
    fn from(err: ConfigError) -> Self {
        Self::new(err.reason(), err.to_string())
    }
}
