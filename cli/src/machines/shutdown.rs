//! Describes a local forest that has no running process. This module does no I/O.

use forest_basics::reason::Reason;
use forest_core::diagnosis::{Problem, ProblemSubject, Remedy, RemedyAction};

use crate::error::CliError;

/// How the processes of a forest ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ForestShutdown {
    /// They were asked to stop, or the machine has rebooted.
    Stopped,
    /// They crashed or were killed.
    Crashed,
}

impl ForestShutdown {
    /// Returns the word for this state in a table.
    pub fn label(self) -> &'static str {
        self.into()
    }

    /// Returns the problem of `forest`, which explains why no node responds.
    pub fn to_problem(self, forest: &str) -> Problem {
        let start = Remedy::run(forest, RemedyAction::Start);
        let (state, remedy) = match self {
            Self::Stopped => ("is stopped", start),
            Self::Crashed => (
                "has crashed or was killed",
                start.followed_by(&format!(", and look for the cause in `morpheus logs {forest}`")),
            ),
        };
        let message = format!("forest {forest} {state}");
        Problem::new(
            ProblemSubject::Forest,
            Reason::ForestStopped,
            &message,
            "clients cannot connect",
            remedy,
        )
        .failing()
    }

    /// Returns the error of a command that needs `forest` to be running.
    pub fn to_error(self, forest: &str) -> CliError {
        let Problem { message, remedy, .. } = self.to_problem(forest);
        CliError::new(Reason::NotHealthy, message).with_next(remedy.next)
    }
}
