//! Resume hints for commands that are interrupted by Ctrl-C or SIGTERM.
//!
//! A hint says what keeps running and how to resume or undo the command. A command registers its hint before it starts
//! work that would outlast it, and the signal listener prints the hint.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::diagnosis::suggested_command::quote_if_needed;
use parking_lot::Mutex;

use crate::error::CliError;
use crate::ui::Text;

/// Maximum wait for a running registry update after an interruption, because an aborted update would block the next
/// writer.
const REGISTRY_UPDATE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Number of registry updates in progress.
static UPDATES_IN_PROGRESS: AtomicUsize = AtomicUsize::new(0);

/// A resume hint: what an interruption leaves behind, and how to continue or undo it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InterruptedCommandHint {
    /// A description of what keeps running after the command is interrupted.
    pub notice: String,
    /// The command that resumes the interrupted work.
    pub resume_command: String,
    /// The command that undoes the interrupted work, if there is one.
    pub undo_command: Option<String>,
}

impl InterruptedCommandHint {
    fn render(&self) -> Text {
        let mut text = Text::from(format!("interrupted: {}", self.notice));
        text.push(Text::command("to resume: ", &self.resume_command));
        text.extend(self.undo_command.iter().map(|undo| Text::command("to undo:   ", undo)));
        text
    }
}

/// What morpheus does if Ctrl-C or SIGTERM arrives now.
#[derive(Debug, Clone, Default)]
enum CtrlCBehaviour {
    /// An interruption would leave nothing behind, so no resume hint is printed.
    #[default]
    NoHint,
    Hint(InterruptedCommandHint),
    /// The command handles signals itself.
    HandledByCommand,
}

/// The interruption state that the command shares with the signal listener, and the command line of the process.
#[derive(Debug, Clone, Default)]
pub struct CtrlCHandlerState {
    effect: Arc<Mutex<CtrlCBehaviour>>,
    args: Arc<[String]>,
}

impl CtrlCHandlerState {
    /// Creates the Ctrl-C handling state for a process with this command line.
    pub fn new(args: Vec<String>) -> Self {
        Self { effect: Arc::default(), args: args.into() }
    }

    /// Sets the hint to print if the command is interrupted from now on.
    pub fn set_resume_hint(&self, hint: InterruptedCommandHint) {
        self.set_effect(CtrlCBehaviour::Hint(hint));
    }

    /// Records that the command handles signals itself from now on.
    pub fn mark_handled_by_command(&self) {
        self.set_effect(CtrlCBehaviour::HandledByCommand);
    }

    fn set_effect(&self, effect: CtrlCBehaviour) {
        *self.effect.lock() = effect;
    }

    /// Returns the text to print on interruption, which may be empty. Returns `None` if the command handles signals
    /// itself.
    pub(crate) fn message(&self) -> Option<Text> {
        match &*self.effect.lock() {
            CtrlCBehaviour::NoHint => Some(Text::default()),
            CtrlCBehaviour::Hint(hint) => Some(hint.render()),
            CtrlCBehaviour::HandledByCommand => None,
        }
    }

    /// Returns the interruption as an error, for machine-readable output.
    pub(super) fn to_error(&self) -> CliError {
        let effect = self.effect.lock();
        let CtrlCBehaviour::Hint(hint) = &*effect else {
            return CliError::new(Reason::Interrupted, "interrupted");
        };

        let mut next = format!("resume with `{}`", hint.resume_command);
        if let Some(undo) = &hint.undo_command {
            next.push_str(&format!(", or give up with `{undo}`"));
        }
        CliError::new(Reason::Interrupted, format!("interrupted: {}", hint.notice)).with_next(next)
    }

    /// Returns this process's command line with each of `options` set to its value, instead of any that it has.
    pub fn command_with(&self, options: &[(&str, String)]) -> String {
        let mut args = self.args.to_vec();
        for (option, value) in options {
            if let Some(index) = args.iter().position(|arg| arg.split('=').next() == Some(option)) {
                let last = index + usize::from(args[index] == *option);
                args.drain(index..=last);
            }
            args.extend([(*option).to_owned(), value.clone()]);
        }
        let words: Vec<_> = args.iter().skip(1).map(|arg| quote_if_needed(arg)).collect();
        format!("morpheus {}", words.join(" "))
    }
}

/// A guard that marks a registry update as in progress until it is dropped.
pub(crate) struct DelayExitDuringUpdateGuard(());

impl DelayExitDuringUpdateGuard {
    pub(crate) fn new() -> Self {
        UPDATES_IN_PROGRESS.fetch_add(1, Ordering::SeqCst);
        Self(())
    }
}

impl Drop for DelayExitDuringUpdateGuard {
    fn drop(&mut self) {
        UPDATES_IN_PROGRESS.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Waits for running registry updates to finish. The wait is short, because an update may itself be blocked on the
/// lease. Returns whether they have finished.
pub(crate) async fn wait_for_registry_updates() -> bool {
    let is_idle = || async { UPDATES_IN_PROGRESS.load(Ordering::SeqCst) == 0 };
    Poller::new(REGISTRY_UPDATE_TIMEOUT, POLL_INTERVAL).until_true(is_idle).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_command_line_is_quoted_and_has_each_given_option_once() {
        let state_for =
            |args: &[&str]| CtrlCHandlerState::new(args.iter().map(|arg| (*arg).to_owned()).collect());
        let plant = state_for(&["/usr/bin/morpheus", "plant", "local", "--engine-binary", "/a b/nats"]);
        assert_eq!(
            plant.command_with(&[("--name", "grove".to_owned())]),
            "morpheus plant local --engine-binary '/a b/nats' --name grove"
        );
        for args_with_name in [&["m", "plant", "--name", "elm"][..], &["m", "plant", "--name=elm"]] {
            assert_eq!(
                state_for(args_with_name).command_with(&[("--name", "grove".to_owned())]),
                "morpheus plant --name grove"
            );
        }
    }

    #[test]
    fn ctrl_c_message_shows_resume_and_undo_commands_unless_the_command_handles_signals_itself() {
        let state = CtrlCHandlerState::default();
        assert_eq!(state.message(), Some(Text::default()));
        let notice = "grove keeps running".to_owned();
        let resume_command = "morpheus a".to_owned();
        state.clone().set_resume_hint(InterruptedCommandHint {
            notice,
            resume_command,
            undo_command: Some("morpheus b".to_owned()),
        });
        let message = state.message().unwrap().to_string();
        assert_eq!(message, "interrupted: grove keeps running\nto resume: morpheus a\nto undo:   morpheus b");
        assert_eq!(
            state.to_error().next_step(),
            Some("resume with `morpheus a`, or give up with `morpheus b`")
        );
        state.mark_handled_by_command();
        assert_eq!(state.message(), None);
    }
}
