//! All terminal output. Results go to stdout and everything else goes to stderr. Output is JSON or YAML on request, and
//! colour is used only on terminals. All text is sanitized before it is printed.

mod colour;
pub mod interrupt;
mod log;
pub mod progress;
pub(crate) mod screen;
pub(crate) mod table;
mod yaml;

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use crate::args::{Form, Global};
use crate::environment::Environment;
use crate::failure::{Exit, Failure};
use crate::plain;
use forest_core::reason::Reason;
use interrupt::{Halfway, Interruption};
use progress::{Progress, Screen};

/// The escape sequence that clears the terminal and moves the cursor to the top left.
const CLEAR: &str = "\u{1b}[H\u{1b}[2J";

/// The output of a command.
#[derive(Debug, Clone)]
pub struct Done {
    /// The result for `--json`. Null means that the output has already been streamed.
    pub json: Value,
    /// The result as text, which may be empty.
    pub text: String,
    /// An error that accompanies the result and determines the exit code. The JSON includes it only if its format has a
    /// field for it.
    pub problem: Option<Failure>,
    /// Whether to print JSON even if it was not requested.
    pub always_json: bool,
}

impl Done {
    /// Creates a successful output.
    pub fn new(json: impl Into<Value>, text: impl Into<String>) -> Self {
        Self { json: json.into(), text: text.into(), problem: None, always_json: false }
    }

    pub fn with_problem(self, problem: Option<Failure>) -> Self {
        Self { problem, ..self }
    }
}

/// The user interface: output format, prompts, progress and interruption handling.
#[derive(Debug, Clone)]
pub struct Ui {
    form: Form,
    yes: bool,
    quiet: bool,
    /// Whether debug log lines share stderr, which rules out spinners.
    verbose: bool,
    terminal: bool,
    /// Whether full-screen drawing is allowed.
    draws: bool,
    colours: Colours,
    spinners: Screen,
    interruption: Interruption,
    /// The terminal settings at startup.
    keyboard: Option<Termios>,
}

/// Colour support of each output stream.
#[derive(Debug, Clone, Copy)]
struct Colours {
    stdout: bool,
    stderr: bool,
}

impl Ui {
    /// Configures the interface from the global options, the environment and the terminal. `args` is the full command
    /// line.
    pub fn new(global: &Global, env: &Environment, words: impl IntoIterator<Item = OsString>) -> Self {
        let words = words.into_iter().map(|word| word.to_string_lossy().into_owned());
        let form = global.form();
        if global.verbose {
            log::begin();
        }
        Self {
            form,
            yes: global.yes,
            quiet: global.quiet,
            verbose: global.verbose,
            terminal: io::stderr().is_terminal(),
            draws: !matches!(form, Form::Json | Form::Yaml)
                && env.get("TERM").is_some_and(|term| term != "dumb"),
            colours: Colours {
                stdout: colour::is_wanted(&io::stdout(), env),
                stderr: colour::is_wanted(&io::stderr(), env),
            },
            spinners: Screen::default(),
            interruption: Interruption::new(words.collect()),
            keyboard: tcgetattr(io::stdin()).ok(),
        }
    }

    /// Returns a UI that never asks a question, even if the tests run at a terminal.
    #[cfg(test)]
    pub(crate) fn non_interactive() -> Self {
        Self::new(&Global { json: true, ..Global::default() }, &Environment::default(), [])
    }

    /// Returns whether the output is machine-readable (JSON or YAML).
    pub fn json(&self) -> bool {
        matches!(self.form, Form::Json | Form::Yaml)
    }

    /// Returns whether wide output was requested.
    pub fn wide(&self) -> bool {
        self.form == Form::Wide
    }

    /// Serializes a value as YAML if that was requested, and otherwise as indented JSON.
    fn data(&self, value: &Value) -> String {
        match self.form {
            Form::Yaml => plain::text(&yaml::text(value)).into_owned(),
            _ => plain::json(&format!("{value:#}")).into_owned(),
        }
    }

    /// Serializes one item of a stream, as a YAML document or as a line of JSON.
    fn piece(&self, value: &Value) -> String {
        match self.form {
            Form::Yaml => format!("---\n{}", self.data(value)),
            _ => plain::json(&value.to_string()).into_owned(),
        }
    }

    /// Returns a progress reporter. It shows spinners on a terminal, lines elsewhere, and nothing with `--quiet` or
    /// machine-readable output.
    pub fn progress(&self) -> Progress {
        let screen = (self.terminal && !self.verbose).then(|| self.spinners.clone());
        Progress::new(screen, self.json() || self.quiet, self.interruption.clone())
    }

    /// Returns the resume hint for an interrupted upgrade.
    pub(crate) fn upgrade_leaves(&self) -> Halfway {
        Halfway {
            rest: "all nodes keep running, each with either the new or the previous binaries".to_owned(),
            next: self.interruption.again(&[]),
            undo: None,
        }
    }

    /// Lets the command handle Ctrl-C and SIGTERM itself. The returned future completes on the first of these signals.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the signal handlers cannot be installed.
    pub fn hears_interruptions(&self) -> Result<impl Future<Output = ()> + use<>, Failure> {
        let mut interrupts = signal(SignalKind::interrupt()).map_err(Failure::no_runtime)?;
        let mut terminations = signal(SignalKind::terminate()).map_err(Failure::no_runtime)?;
        self.interruption.is_heard();
        Ok(async move {
            tokio::select! {
                _ = interrupts.recv() => {}
                _ = terminations.recv() => {}
            }
        })
    }

    /// Opens the terminal in full-screen mode with keyboard input. Returns `None` if there is no suitable terminal or
    /// the output is machine-readable.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the terminal cannot be initialized.
    pub(crate) fn screen(&self) -> Result<Option<(screen::Screen, screen::Keys)>, Failure> {
        if self.draws { screen::Screen::open() } else { Ok(None) }
    }

    /// Prints the resume hint of an interrupted command, and returns a guard that suppresses spinners until it is
    /// dropped. Returns `None` if the command handles signals itself.
    pub fn interrupted(&self) -> Option<impl Drop + use<'_>> {
        let said = self.interruption.said()?;
        let quiet = self.spinners.quiet();
        self.show_typing();
        if self.json() {
            let message = if said.is_empty() { "interrupted" } else { &said };
            let error = json!({"error": Failure::new(Reason::Interrupted, message).json()});
            // The process is about to exit, so a write error is ignored.
            let _ = print(&self.data(&error));
        } else if self.terminal || !said.is_empty() {
            // Start a new line after the `^C` that the terminal echoed.
            note(if self.terminal { "\n" } else { "" }, "");
            note(&said, if said.is_empty() { "" } else { "\n" });
        }
        Some(quiet)
    }

    /// Restores terminal echo, which is still off if the interruption came during a prompt for a secret.
    fn show_typing(&self) {
        let shows = |keyboard: &Termios| keyboard.local_modes.contains(LocalModes::ECHO);
        let found = self.keyboard.as_ref().filter(|found| shows(found));
        if let (Some(found), Ok(now)) = (found, tcgetattr(io::stdin()))
            && !shows(&now)
        {
            // A failure to restore the terminal is left to the shell.
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, found);
        }
    }

    /// Asks the operator to confirm by typing `expected`, unless `--yes` was given.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the session is not interactive or the answer does not match.
    pub fn confirm(&self, what: &str, word: &str) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        if self.json() || !self.terminal || !io::stdin().is_terminal() {
            let message = format!("{what}; cannot ask for confirmation without a terminal: rerun the command with --yes");
            return Err(Failure::new(Reason::ConfirmationNeeded, message));
        }
        note(&format!("{what}\ntype {word} to confirm: "), "");
        let mut answer = String::new();
        let read = io::stdin().read_line(&mut answer);
        if read.is_ok() && answer.trim() == word {
            return Ok(());
        }
        Err(Failure::new(Reason::ConfirmationNeeded, "not confirmed: nothing was changed"))
    }

    /// Returns whether prompts are allowed: the session is interactive and `--yes` was not given.
    pub fn may_ask(&self) -> bool {
        !self.yes && !self.json() && self.terminal && io::stdin().is_terminal()
    }

    /// Asks a yes/no question. Returns `false` without asking if the session is not interactive or `--yes` was given.
    pub fn ask(&self, question: &str) -> bool {
        if !self.may_ask() {
            return false;
        }
        note(&format!("{question} [y/N] "), "");
        let mut answer = String::new();
        let read = io::stdin().read_line(&mut answer);
        read.is_ok() && matches!(answer.trim(), "y" | "Y" | "yes")
    }

    /// Asks a yes/no question, and treats `--yes` as consent.
    pub fn agrees(&self, question: &str) -> bool {
        self.yes || self.ask(question)
    }

    /// Prints an informational message to stderr, unless the output is quiet or machine-readable.
    pub fn tell(&self, what: &str) {
        if !self.json() && !self.quiet {
            note(what, "\n");
        }
    }

    /// Prints one line of a stream, such as a log. Returns `false` if the reader has closed the pipe.
    pub fn stream(&self, json: &Value, text: &str) -> Result<bool, Failure> {
        match self.json() {
            true => print(&self.piece(json)),
            false => print(&plain::text(text)),
        }
    }

    /// Prints a result in place of the previous one, or below it if stdout is not a terminal. Returns `false` if the
    /// reader has closed the pipe.
    pub fn replaces(&self, done: &Done) -> Result<bool, Failure> {
        if self.json() {
            return print(&self.piece(&done.json));
        }
        let text = plain::text(&done.text);
        let text = if self.colours.stdout { colour::painted(&text) } else { text.into_owned() };
        let problem = done.problem.as_ref().map(|problem| format!("\n{}", plain::text(&problem.message)));
        let clear = if io::stdout().is_terminal() { CLEAR } else { "" };
        print(&format!("{clear}{text}{}", problem.unwrap_or_default()))
    }

    /// Prints a result and returns the exit code. A write error is a failure, even if the command succeeded.
    pub fn done(&self, done: &Done) -> ExitCode {
        let printed = if done.json.is_null() {
            // The output has already been streamed.
            Ok(true)
        } else if self.json() || done.always_json {
            print(&self.data(&done.json))
        } else {
            let text = plain::text(&done.text);
            let printed = match (text.is_empty(), self.colours.stdout) {
                (true, _) => Ok(true),
                (false, true) => print(&colour::painted(&text)),
                (false, false) => print(&text),
            };
            done.problem.iter().for_each(|problem| self.complain(problem));
            printed
        };
        if let Err(unwritten) = printed {
            self.complain(&unwritten);
            return ExitCode::from(unwritten.exit() as u8);
        }
        let exit = done.problem.as_ref().map_or(Exit::Done, Failure::exit);
        ExitCode::from(exit as u8)
    }

    /// Prints an error and returns its exit code.
    pub fn failed(&self, failure: &Failure) -> ExitCode {
        let error = json!({"error": failure.json()});
        if !self.json() || print(&self.data(&error)).is_err() {
            self.complain(failure);
        }
        ExitCode::from(failure.exit() as u8)
    }

    fn complain(&self, failure: &Failure) {
        let head = if self.colours.stderr { colour::error() } else { "error:".to_owned() };
        let mut err = io::stderr().lock();
        // If stderr is closed, the error cannot be reported anywhere.
        let _ = writeln!(err, "{head} {}", plain::text(&failure.message));
    }
}

/// Formats a count with its noun, such as `1 node` or `2 nodes`.
pub(crate) fn counted(count: usize, what: &str) -> String {
    if count == 1 { format!("1 {what}") } else { format!("{count} {what}s") }
}

/// Formats a list of nodes, such as `the node a` or `3 nodes (a, b, c)`.
pub(crate) fn by_name<T: ToString>(nodes: &[T]) -> String {
    let names: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    match names.as_slice() {
        [name] => format!("the node {name}"),
        _ => format!("{} ({})", counted(names.len(), "node"), names.join(", ")),
    }
}

/// Prints a line to stdout. Returns `false` if the reader has closed the pipe, which is not an error.
///
/// # Errors
/// Returns a [`Failure`] for any other write error, such as a full disk.
pub(crate) fn print(text: &str) -> Result<bool, Failure> {
    let mut out = io::stdout().lock();
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(err) if err.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(err) => Err(Failure::new(Reason::LocalState, format!("failed to write to standard output: {err}"))),
    }
}

/// Prints sanitized text to stderr. Write errors are ignored, because they cannot be reported anywhere.
pub(crate) fn note(text: &str, end: &str) {
    let mut err = io::stderr().lock();
    let _ = write!(err, "{}{end}", plain::text(text));
    let _ = err.flush();
}
