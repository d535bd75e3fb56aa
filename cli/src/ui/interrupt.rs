//! Resume hints for commands that are interrupted by Ctrl-C or SIGTERM.
//!
//! A hint says what keeps running and how to resume or undo the command. A command registers its hint before it starts
//! work that would outlast it, and the signal listener prints the hint.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::plain;
use crate::shell::quoted;

/// Maximum wait for a running registry update, because an aborted update would block the next writer.
const CHANGE: Duration = Duration::from_secs(3);
const LOOK: Duration = Duration::from_millis(20);

/// Number of registry updates in progress.
static CHANGES: AtomicUsize = AtomicUsize::new(0);

/// A resume hint: what an interruption leaves behind, and how to continue or undo it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Halfway {
    /// A description of what keeps running without the command.
    pub rest: String,
    /// The command that resumes the work.
    pub next: String,
    /// The command that undoes the work, if there is one.
    pub undo: Option<String>,
}

impl fmt::Display for Halfway {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "interrupted: {}\nto resume: {}", self.rest, self.next)?;
        self.undo.iter().try_for_each(|undo| write!(f, "\nto undo:   {undo}"))
    }
}

/// The current effect of an interruption.
#[derive(Debug, Clone, Default)]
enum Means {
    /// Nothing would be left behind.
    #[default]
    Nothing,
    Left(Halfway),
    /// The command handles signals itself.
    Heard,
}

/// The interruption state that the command shares with the signal listener, and the command line of the process.
#[derive(Debug, Clone, Default)]
pub struct Interruption {
    means: Arc<Mutex<Means>>,
    words: Arc<[String]>,
}

impl Interruption {
    /// Creates the state for a process with this command line.
    pub fn new(words: Vec<String>) -> Self {
        Self { means: Arc::default(), words: words.into() }
    }

    /// Sets the hint to print if the command is interrupted from now on.
    pub fn leaves(&self, halfway: Halfway) {
        self.set(Means::Left(halfway));
    }

    /// Records that the command handles signals itself from now on.
    pub fn is_heard(&self) {
        self.set(Means::Heard);
    }

    fn set(&self, means: Means) {
        *self.means.lock().unwrap_or_else(PoisonError::into_inner) = means;
    }

    /// Returns the text to print on interruption, which may be empty. Returns `None` if the command handles signals
    /// itself.
    pub(crate) fn said(&self) -> Option<String> {
        match &*self.means.lock().unwrap_or_else(PoisonError::into_inner) {
            Means::Nothing => Some(String::new()),
            Means::Left(halfway) => Some(halfway.to_string()),
            Means::Heard => None,
        }
    }

    /// Returns this process's command line for the operator to run again. Each option in `extra_options` is appended
    /// with its value, unless it is already present.
    pub fn again(&self, more: &[(&str, &str)]) -> String {
        let mut words: Vec<String> = self.words.iter().skip(1).map(|word| typed(word)).collect();
        let has = |option: &str| self.words.iter().any(|word| word.split('=').next() == Some(option));
        for (option, value) in more.iter().filter(|(option, _)| !has(option)) {
            words.extend([(*option).to_owned(), typed(value)]);
        }
        format!("morpheus {}", words.join(" "))
    }
}

/// Formats an argument for a shell, quoting it only if necessary.
fn typed(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./=:,@%+".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => plain::line(&quoted(word)),
    }
}

/// A guard that marks a registry update as in progress until it is dropped.
pub(crate) struct Change(());

impl Change {
    pub(crate) fn begin() -> Self {
        CHANGES.fetch_add(1, Ordering::SeqCst);
        Self(())
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        CHANGES.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Waits for running registry updates to finish. The wait is short, because an update may itself be blocked on the
/// lease.
pub(crate) async fn changes_end() {
    let until = Instant::now() + CHANGE;
    while CHANGES.load(Ordering::SeqCst) > 0 && Instant::now() < until {
        tokio::time::sleep(LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resume_command_adds_the_generated_name_unless_one_was_given() {
        let of = |words: &[&str]| Interruption::new(words.iter().map(|word| (*word).to_owned()).collect());
        let plant = of(&["/usr/bin/morpheus", "plant", "local", "--engine-binary", "/a b/nats"]);
        assert_eq!(
            plant.again(&[("--name", "grove")]),
            "morpheus plant local --engine-binary '/a b/nats' --name grove"
        );
        for named in [&["m", "plant", "--name", "elm"][..], &["m", "plant", "--name=elm"]] {
            assert_eq!(of(named).again(&[("--name", "grove")]), format!("morpheus {}", named[1..].join(" ")));
        }
    }

    #[test]
    fn resume_hint_is_returned_once_set_unless_the_command_handles_signals() {
        let interruption = Interruption::default();
        assert_eq!(interruption.said().as_deref(), Some(""));
        let (rest, next) = ("grove keeps running".to_owned(), "morpheus a".to_owned());
        interruption.clone().leaves(Halfway { rest, next, undo: Some("morpheus b".to_owned()) });
        let said = interruption.said().unwrap();
        assert_eq!(said, "interrupted: grove keeps running\nto resume: morpheus a\nto undo:   morpheus b");
        interruption.is_heard();
        assert_eq!(interruption.said(), None);
    }
}
