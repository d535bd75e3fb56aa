//! The one printer: results to stdout, everything else to stderr; JSON where asked for, colour on terminals only. What
//! others have said goes through `plain`, with all the rest.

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

/// Takes all from a terminal, and goes to its first place.
const CLEAR: &str = "\u{1b}[H\u{1b}[2J";

/// A command's outcome.
#[derive(Debug, Clone)]
pub struct Done {
    /// What `--json` prints; null: everything was printed already.
    pub json: Value,
    /// What a person reads; may be empty.
    pub text: String,
    /// What went wrong on the way; its exit code is the process's. The result holds it where its shape has a
    /// place for it.
    pub problem: Option<Failure>,
    /// Is the result JSON whether or not it was asked for?
    pub always_json: bool,
}

impl Done {
    /// All went well.
    pub fn new(json: impl Into<Value>, text: impl Into<String>) -> Self {
        Self { json: json.into(), text: text.into(), problem: None, always_json: false }
    }

    pub fn with_problem(self, problem: Option<Failure>) -> Self {
        Self { problem, ..self }
    }
}

/// How to talk to whoever runs the program.
#[derive(Debug, Clone)]
pub struct Ui {
    form: Form,
    yes: bool,
    quiet: bool,
    /// Do its own lines stand beside others?
    verbose: bool,
    terminal: bool,
    /// May more than lines be drawn?
    draws: bool,
    colours: Colours,
    screen: Screen,
    interruption: Interruption,
    /// The terminal as it was found.
    keyboard: Option<Termios>,
}

/// Which of them shows colours.
#[derive(Debug, Clone, Copy)]
struct Colours {
    stdout: bool,
    stderr: bool,
}

impl Ui {
    /// As the command line (`words` is all of it), the environment and the terminal say.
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
            screen: Screen::default(),
            interruption: Interruption::new(words.collect()),
            keyboard: tcgetattr(io::stdin()).ok(),
        }
    }

    /// Returns a UI that never asks a question, even if the tests run at a terminal.
    #[cfg(test)]
    pub(crate) fn non_interactive() -> Self {
        Self::new(&Global { json: true, ..Global::default() }, &Environment::default(), [])
    }

    /// Is the result for a program?
    pub fn json(&self) -> bool {
        matches!(self.form, Form::Json | Form::Yaml)
    }

    /// Is all wanted that is known?
    pub fn wide(&self) -> bool {
        self.form == Form::Wide
    }

    /// A value as programs read it.
    fn data(&self, value: &Value) -> String {
        match self.form {
            Form::Yaml => plain::text(&yaml::text(value)).into_owned(),
            _ => plain::json(&format!("{value:#}")).into_owned(),
        }
    }

    /// One of several, each of which stands for itself.
    fn piece(&self, value: &Value) -> String {
        match self.form {
            Form::Yaml => format!("---\n{}", self.data(value)),
            _ => plain::json(&value.to_string()).into_owned(),
        }
    }

    /// Shows what nodes are at: spinners on a terminal, lines elsewhere, nothing beside JSON.
    pub fn progress(&self) -> Progress {
        let screen = (self.terminal && !self.verbose).then(|| self.screen.clone());
        Progress::new(screen, self.json() || self.quiet, self.interruption.clone())
    }

    /// What an interrupted upgrade leaves.
    pub(crate) fn upgrade_leaves(&self) -> Halfway {
        Halfway {
            rest: "each node runs on, with newer programs or with those of before".to_owned(),
            next: self.interruption.again(&[]),
            undo: None,
        }
    }

    /// The command listens for Ctrl-C and TERM itself: what this returns ends at the first of them.
    ///
    /// # Errors
    /// [`Failure`] where signals cannot be listened for.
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

    /// The whole of the terminal, to be drawn on, and its keys; `None`: there is none, or lines are wanted.
    ///
    /// # Errors
    /// [`Failure`] where it cannot be drawn on.
    pub(crate) fn screen(&self) -> Result<Option<(screen::Screen, screen::Keys)>, Failure> {
        if self.draws { screen::Screen::open() } else { Ok(None) }
    }

    /// Says what is left of an interrupted command, if it does not see to that itself (`None`). Nothing is drawn any more
    /// before what this returns is dropped.
    pub fn interrupted(&self) -> Option<impl Drop + use<'_>> {
        let said = self.interruption.said()?;
        let quiet = self.screen.quiet();
        self.show_typing();
        if self.json() {
            let message = if said.is_empty() { "interrupted" } else { &said };
            let error = json!({"error": Failure::new(Reason::Interrupted, message).json()});
            // A reader that went away has all it wanted.
            let _ = print(&self.data(&error));
        } else if self.terminal || !said.is_empty() {
            // Behind the terminal's own ^C.
            note(if self.terminal { "\n" } else { "" }, "");
            note(&said, if said.is_empty() { "" } else { "\n" });
        }
        Some(quiet)
    }

    /// Who was interrupted while a secret was typed would not see what he types next.
    fn show_typing(&self) {
        let shows = |keyboard: &Termios| keyboard.local_modes.contains(LocalModes::ECHO);
        let found = self.keyboard.as_ref().filter(|found| shows(found));
        if let (Some(found), Ok(now)) = (found, tcgetattr(io::stdin()))
            && !shows(&now)
        {
            // A terminal that cannot be put back is the shell's to mend.
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, found);
        }
    }

    /// Lets a person confirm by typing `word`.
    ///
    /// # Errors
    /// [`Failure`] where nobody can be asked, or the answer is another.
    pub fn confirm(&self, what: &str, word: &str) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        if self.json() || !self.terminal || !io::stdin().is_terminal() {
            let message = format!("{what}; there is no terminal to ask at: run it again with --yes");
            return Err(Failure::new(Reason::ConfirmationNeeded, message));
        }
        note(&format!("{what}\ntype {word} to go on: "), "");
        let mut answer = String::new();
        let read = io::stdin().read_line(&mut answer);
        if read.is_ok() && answer.trim() == word {
            return Ok(());
        }
        Err(Failure::new(Reason::ConfirmationNeeded, "not confirmed: nothing was done"))
    }

    /// Is there a person to ask, who did not say not to?
    pub fn may_ask(&self) -> bool {
        !self.yes && !self.json() && self.terminal && io::stdin().is_terminal()
    }

    /// Asks a question that `y` says yes to. Nobody there to ask, or told to ask nothing: no.
    pub fn ask(&self, question: &str) -> bool {
        if !self.may_ask() {
            return false;
        }
        note(&format!("{question} [y/N] "), "");
        let mut answer = String::new();
        let read = io::stdin().read_line(&mut answer);
        read.is_ok() && matches!(answer.trim(), "y" | "Y" | "yes")
    }

    /// The same, where being told to ask nothing is a yes.
    pub fn agrees(&self, question: &str) -> bool {
        self.yes || self.ask(question)
    }

    /// Tells something beside the result, on stderr.
    pub fn tell(&self, what: &str) {
        if !self.json() && !self.quiet {
            note(what, "\n");
        }
    }

    /// Prints a line of a stream, such as a log. `false`: nobody reads any more.
    pub fn stream(&self, json: &Value, text: &str) -> Result<bool, Failure> {
        match self.json() {
            true => print(&self.piece(json)),
            false => print(&plain::text(text)),
        }
    }

    /// Prints a result in the place of the one before; on what is no terminal, below it. `false`: nobody reads any more.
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

    /// Prints a result. One that cannot be written is a failure, whatever was done.
    pub fn done(&self, done: &Done) -> ExitCode {
        let printed = if done.json.is_null() {
            // Printed already, line by line.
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

    /// Prints why there is no result.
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
        // Where that is gone there is nobody to tell.
        let _ = writeln!(err, "{head} {}", plain::text(&failure.message));
    }
}

/// `1 node`, `2 nodes`.
pub(crate) fn counted(count: usize, what: &str) -> String {
    if count == 1 { format!("1 {what}") } else { format!("{count} {what}s") }
}

/// `the node a`, `3 nodes (a, b, c)`.
pub(crate) fn by_name<T: ToString>(nodes: &[T]) -> String {
    let names: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    match names.as_slice() {
        [name] => format!("the node {name}"),
        _ => format!("{} ({})", counted(names.len(), "node"), names.join(", ")),
    }
}

/// A line to stdout. `false`: nobody reads any more, and has all that was wanted.
///
/// # Errors
/// [`Failure`] where it cannot be written, as on a full disk.
pub(crate) fn print(text: &str) -> Result<bool, Failure> {
    let mut out = io::stdout().lock();
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(err) if err.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(err) => Err(Failure::new(Reason::LocalState, format!("cannot write to standard output: {err}"))),
    }
}

/// To stderr; where that is gone there is nobody to tell.
pub(crate) fn note(text: &str, end: &str) {
    let mut err = io::stderr().lock();
    let _ = write!(err, "{}{end}", plain::text(text));
    let _ = err.flush();
}
