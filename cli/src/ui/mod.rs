//! All terminal output. Results go to stdout and everything else goes to stderr. Output is JSON on request, and
//! colour is used only on terminals. All text is sanitized before it is printed.

pub(crate) mod colour;
pub mod interrupt;
mod log;
pub(crate) mod problems;
pub mod progress;
pub(crate) mod suggestions;
pub(crate) mod table;
pub(crate) mod terminal;
pub(crate) mod text;
pub(crate) mod warnings;
pub(crate) mod wrap;

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

use colour::Colour;
use forest_basics::reason::Reason;
use forest_core::diagnosis::ForestReach;
use forest_core::streams::format_count;
use interrupt::CtrlCHandlerState;
use parking_lot::Mutex;
use progress::{ProgressDisplayMode, ProgressReporter, SharedSpinners};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use serde::Serialize;
use serde_json::Value;
use suggestions::SuggestionContext;
use terminal::Layout;
pub use text::Text;
use tokio::signal::unix::{SignalKind, signal};

use crate::args::GlobalArgs;
use crate::error::{CliError, CliExitCode};
use crate::host::environment::EnvironmentVariables;
use crate::sanitize;

/// The escape sequence that clears the terminal and moves the cursor to the top left.
const CLEAR_SCREEN: &str = "\u{1b}[H\u{1b}[2J";

/// What every command returns: its output, or an error if it has none.
pub(crate) type CommandResult = Result<CliCommandResult, CliError>;

/// The output of a command.
#[derive(Debug, Clone, Default)]
pub struct CliCommandResult {
    /// The command's result for `--json`. Null means that the output has already been streamed.
    pub json: Value,
    /// The command's result as text, which may be empty.
    pub text: Text,
    /// An error that accompanies the command's result and determines the exit code. The JSON includes it only if its
    /// format has a field for it.
    pub error: Option<CliError>,
    /// Whether to print JSON even if it was not requested.
    always_json: bool,
    /// Whether the JSON has a file or a value, which must not be taken for a message.
    is_verbatim: bool,
    /// The exit code of a program that ran for the operator, with which morpheus exits too.
    child_exit_code: Option<u8>,
}

impl CliCommandResult {
    /// Creates the result of a command that succeeded. `output` is one of the types that `morpheus config schema`
    /// describes.
    pub fn new(output: &impl Serialize, text: impl Into<Text>) -> Self {
        Self { json: to_json(output), text: text.into(), ..Self::default() }
    }

    /// Creates the result of a command that has already printed everything.
    pub fn streamed() -> Self {
        Self::new(&Value::Null, "")
    }

    /// Creates the result of a command that gave the terminal to a program, which exited with `code`.
    pub fn from_child_exit(code: u8) -> Self {
        Self { child_exit_code: Some(code), ..Self::streamed() }
    }

    pub fn with_error(self, error: Option<CliError>) -> Self {
        Self { error, ..self }
    }

    /// Keeps the text and the JSON as they are, however narrow the terminal is and whichever commands they contain.
    pub fn verbatim(self) -> Self {
        Self { text: Text::verbatim(self.text.to_string()), is_verbatim: true, ..self }
    }

    /// Makes the result print as JSON even if that was not requested.
    pub fn always_json(self) -> Self {
        Self { always_json: true, ..self }
    }
}

/// Converts a command's output to JSON. This cannot fail, because the output types have only string keys and hold paths
/// as text.
pub(crate) fn to_json(output: &impl Serialize) -> Value {
    serde_json::to_value(output).unwrap_or_default()
}

/// The user interface: output format, prompts, progress and interruption handling.
#[derive(Debug, Clone)]
pub struct Ui {
    json: bool,
    assume_yes: bool,
    quiet: bool,
    /// Whether debug log lines share stderr, which rules out spinners.
    verbose: bool,
    logs_requests: bool,
    stderr_is_terminal: bool,
    stderr_takes_escapes: bool,
    stdout_has_colour: bool,
    spinners: SharedSpinners,
    interrupt_state: CtrlCHandlerState,
    suggestions: Arc<Mutex<SuggestionContext>>,
    /// The terminal settings at startup, which are restored after an interruption.
    initial_termios: Option<Termios>,
}

impl Ui {
    /// Configures the terminal user interface from the global options, the environment and the terminal. `args` is the
    /// full command line.
    pub fn new(
        global: &GlobalArgs,
        env: &EnvironmentVariables,
        args: impl IntoIterator<Item = OsString>,
    ) -> Self {
        let args: Vec<_> = args.into_iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
        let suggestions = SuggestionContext::new(args.first(), global.config.as_deref(), env);

        terminal::set_stderr_colour(colour::is_enabled(&io::stderr(), env));
        let logs_requests = global.verbose > 1;
        if logs_requests {
            log::init();
        }

        Self {
            json: global.json,
            assume_yes: global.yes,
            quiet: global.quiet,
            verbose: global.verbose > 0,
            logs_requests,
            stderr_is_terminal: io::stderr().is_terminal(),
            stderr_takes_escapes: colour::takes_escapes(&io::stderr(), env),
            stdout_has_colour: colour::is_enabled(&io::stdout(), env),
            spinners: SharedSpinners::default(),
            interrupt_state: CtrlCHandlerState::new(args),
            suggestions: Arc::new(Mutex::new(suggestions)),
            initial_termios: tcgetattr(io::stdin()).ok(),
        }
    }

    /// Returns the operator's command line with each of `options` set to its value.
    pub(crate) fn command_with(&self, options: &[(&str, String)]) -> String {
        self.interrupt_state.command_with(options)
    }

    /// Returns a UI that never asks a question, even if the tests run at a terminal.
    #[cfg(test)]
    pub(crate) fn non_interactive() -> Self {
        Self::new(&GlobalArgs { json: true, ..GlobalArgs::default() }, &EnvironmentVariables::default(), [])
    }

    /// Names the forest that the commands in later messages refer to.
    pub(crate) fn set_forest(&self, forest: &str) {
        self.suggestions.lock().forest = Some(forest.to_owned());
    }

    /// Returns the forest that the command has opened, if it has.
    pub(crate) fn forest(&self) -> Option<String> {
        self.suggestions.lock().forest.clone()
    }

    /// Adapts the commands in later messages to the way in which the forest's nodes are reached.
    pub(crate) fn set_forest_reach(&self, reach: ForestReach) {
        self.suggestions.lock().reach = Some(reach);
    }

    /// Sanitizes a message, and adapts the commands that it suggests.
    pub(crate) fn prepare_text(&self, text: &str) -> String {
        sanitize::text(&self.suggestions.lock().adapt(text)).into_owned()
    }

    /// Returns `text` for `layout`, with its commands adapted.
    fn render(&self, text: Text, layout: Layout) -> String {
        text.adapted(&self.suggestions.lock()).render(Layout { shows_whole_tables: self.verbose, ..layout })
    }

    /// Returns whether the output is machine-readable (JSON).
    pub fn is_machine_readable(&self) -> bool {
        self.json
    }

    /// Returns whether details were requested with `--verbose`.
    pub fn is_verbose(&self) -> bool {
        self.verbose
    }

    /// Returns whether long lists are shown in full instead of being summarized.
    pub(crate) fn shows_full_lists(&self) -> bool {
        self.verbose || self.is_machine_readable()
    }

    /// Returns the JSON of a command's result.
    fn render_json(&self, output: &CliCommandResult) -> String {
        if output.is_verbatim {
            return sanitize::json(&format!("{:#}", output.json)).into_owned();
        }
        self.serialize(&output.json)
    }

    /// Serializes a value as indented JSON, with its messages adapted.
    fn serialize(&self, value: &Value) -> String {
        let mut value = value.clone();
        self.suggestions.lock().adapt_json(&mut value);
        sanitize::json(&format!("{value:#}")).into_owned()
    }

    /// Returns a progress reporter. It shows spinners on a terminal, lines elsewhere, and nothing with `--quiet` or
    /// machine-readable output.
    pub fn progress(&self) -> ProgressReporter {
        let mode = if self.is_machine_readable() || self.quiet {
            ProgressDisplayMode::Silent
        } else if self.stderr_takes_escapes && !self.logs_requests {
            ProgressDisplayMode::Spinners(self.spinners.clone())
        } else {
            ProgressDisplayMode::Lines
        };
        ProgressReporter::new(mode, self.interrupt_state.clone())
    }

    /// Lets the command handle Ctrl-C and SIGTERM itself. The returned future completes on the first of these signals.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the signal handlers cannot be installed.
    pub fn interrupt_signal(&self) -> Result<impl Future<Output = ()> + use<>, CliError> {
        let mut interrupts = signal(SignalKind::interrupt()).map_err(CliError::runtime_setup)?;
        let mut terminations = signal(SignalKind::terminate()).map_err(CliError::runtime_setup)?;
        self.interrupt_state.mark_handled_by_command();
        Ok(async move {
            tokio::select! {
                _ = interrupts.recv() => {}
                _ = terminations.recv() => {}
            }
        })
    }

    /// Prints the resume hint of an interrupted command, and returns a guard that suppresses spinners until it is
    /// dropped. Returns `None` if the command handles signals itself.
    pub fn report_interruption(&self) -> Option<impl Drop + use<'_>> {
        let hint = self.interrupt_state.message()?;
        let spinner_guard = self.spinners.clear_and_lock();
        self.restore_echo();
        if self.is_machine_readable() {
            let error = to_json(&self.interrupt_state.to_error().to_output());
            // The process is about to exit, so a write error is ignored.
            let _ = print_stdout(&self.serialize(&error));
        } else {
            // Start a new line after the `^C` that the terminal echoed.
            write_stderr("", if self.stderr_is_terminal { "\n" } else { "" });
            if hint != Text::default() {
                self.print_message(hint);
            }
        }
        Some(spinner_guard)
    }

    /// Restores terminal echo, which is still off if the interruption came during a prompt for a secret.
    fn restore_echo(&self) {
        let has_echo = |termios: &Termios| termios.local_modes.contains(LocalModes::ECHO);
        let initial = self.initial_termios.as_ref().filter(|initial| has_echo(initial));
        if let (Some(initial), Ok(current)) = (initial, tcgetattr(io::stdin()))
            && !has_echo(&current)
        {
            // A failure to restore the terminal is left to the shell.
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, initial);
        }
    }

    /// Asks the operator to confirm by typing `expected`, unless `--yes` was given.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the session is not interactive or the answer does not match.
    pub fn confirm(&self, prompt: &str, expected: &str) -> Result<(), CliError> {
        if self.assume_yes {
            return Ok(());
        }
        if !self.can_prompt() {
            let message = format!("{prompt}; cannot ask for confirmation without a terminal");
            return Err(
                CliError::new(Reason::ConfirmationNeeded, message).with_next("rerun the command with --yes")
            );
        }
        if read_answer(&format!("{prompt}\ntype {expected} to confirm: ")).as_deref() == Some(expected) {
            return Ok(());
        }
        Err(CliError::new(Reason::ConfirmationNeeded, "not confirmed: nothing was changed"))
    }

    /// Returns whether all output is text on a terminal.
    pub(crate) fn is_on_terminal(&self) -> bool {
        !self.is_machine_readable() && self.stderr_is_terminal && io::stdout().is_terminal()
    }

    /// Returns whether prompts are allowed: the session is interactive and `--yes` was not given.
    pub fn can_prompt(&self) -> bool {
        !self.assume_yes
            && !self.is_machine_readable()
            && self.stderr_is_terminal
            && io::stdin().is_terminal()
    }

    /// Asks a yes/no question. Returns `false` without asking if the session is not interactive or `--yes` was given.
    pub fn ask_yes_no(&self, question: &str) -> bool {
        self.can_prompt()
            && matches!(read_answer(&format!("{question} [y/N] ")).as_deref(), Some("y" | "Y" | "yes"))
    }

    /// Asks a yes/no question, and treats `--yes` as consent.
    pub fn ask_unless_assume_yes(&self, question: &str) -> bool {
        self.assume_yes || self.ask_yes_no(question)
    }

    /// Returns whether `--yes` has confirmed everything in advance.
    pub(crate) fn assumes_yes(&self) -> bool {
        self.assume_yes
    }

    /// Prints an informational message to stderr, unless the output is quiet or machine-readable.
    pub fn print_info(&self, message: impl Into<Text>) {
        if !self.is_machine_readable() && !self.quiet {
            self.print_message(message.into());
        }
    }

    /// Prints `message` to stderr, whatever the output format is.
    pub(crate) fn print_message(&self, message: Text) {
        write_stderr(&self.render(message, Layout::of_stderr()), "\n");
    }

    /// Like [`Self::print_info`], for a note.
    pub(crate) fn print_note(&self, message: &str) {
        self.print_info(Text::labelled("note: ", message));
    }

    /// Like [`Self::print_info`], for a warning.
    pub(crate) fn print_warning(&self, message: &str) {
        self.print_info(Text::warning(message));
        warnings::remember(message);
    }

    /// Prints the warnings again that the operator may have missed during a long command.
    fn repeat_warnings(&self) {
        for message in warnings::take_old(Instant::now()) {
            self.print_info(Text::warning(format!("(repeated) {message}")));
        }
    }

    /// Prints one line of streamed output, such as a log.
    pub fn print_stream_item(&self, item: &impl Serialize, text: &str) -> Result<StdoutState, CliError> {
        match self.is_machine_readable() {
            true => print_stdout(&sanitize::json(&to_json(item).to_string())),
            false => print_stdout(&sanitize::text(text)),
        }
    }

    /// Returns `text` for stdout.
    fn render_text(&self, text: &Text) -> String {
        let width = terminal::width_of(io::stdout());
        self.render(text.clone(), Layout { width, has_colour: self.stdout_has_colour, ..Layout::default() })
    }

    /// Prints a command's result in place of the previous one, or below it if stdout is not a terminal.
    pub fn redraw_result(&self, output: &CliCommandResult) -> Result<StdoutState, CliError> {
        if self.is_machine_readable() {
            return print_stdout(&sanitize::json(&output.json.to_string()));
        }
        let mut text = output.text.clone();
        if let Some(error) = &output.error {
            text.extend([Text::from(&error.message), render_advice(error)]);
        }
        let clear = if io::stdout().is_terminal() { CLEAR_SCREEN } else { "" };
        print_stdout(&format!("{clear}{}", self.render_text(&text)))
    }

    /// Prints a command's result and returns the exit code. A write error is a failure, even if the command succeeded.
    pub fn print_result(&self, output: &CliCommandResult) -> ExitCode {
        let write_result = if output.json.is_null() {
            // The output has already been streamed.
            Ok(StdoutState::Open)
        } else if self.is_machine_readable() || output.always_json {
            print_stdout(&self.render_json(output))
        } else {
            let text = self.render_text(&output.text);
            let write_result = if text.is_empty() { Ok(StdoutState::Open) } else { print_stdout(&text) };
            if let Some(error) = &output.error {
                self.print_error(error);
            }
            write_result
        };

        if let Err(write_error) = write_result {
            self.print_error(&write_error);
            return ExitCode::from(write_error.exit_kind() as u8);
        }

        self.repeat_warnings();
        let exit = output.error.as_ref().map_or(CliExitCode::Success, CliError::exit_kind);
        ExitCode::from(output.child_exit_code.unwrap_or(exit as u8))
    }

    /// Prints an error and returns its exit code.
    pub fn report_error(&self, error: &CliError) -> ExitCode {
        let json = to_json(&error.to_output());
        if !self.is_machine_readable() || print_stdout(&self.serialize(&json)).is_err() {
            self.print_error(error);
        }
        ExitCode::from(error.exit_kind() as u8)
    }

    fn print_error(&self, error: &CliError) {
        // The error has the next step, so it comes last.
        self.repeat_warnings();
        let message = Text::coloured("error: ", Some(Colour::ERROR), &error.message);
        self.print_message(Text::from_iter([message, render_advice(error)]));
    }
}

/// Returns the lines that follow the message of `error`.
fn render_advice(error: &CliError) -> Text {
    let cause = error.cause.iter().map(|cause| Text::labelled("cause: ", cause));
    cause.chain(error.next_step().map(|step| Text::labelled("next: ", step))).collect()
}

/// Shows `prompt`, and returns the trimmed line that the operator types, or `None` if it cannot be read.
fn read_answer(prompt: &str) -> Option<String> {
    print_stderr(prompt, "");
    let line = io::stdin().lines().next()?.ok()?;
    Some(line.trim().to_owned())
}

/// Formats a count with its noun, such as `1 node` or `2 nodes`.
pub(crate) fn pluralize(count: usize, noun: &str) -> String {
    format_count(count as u64, noun)
}

/// Formats a list of nodes, such as `the node a` or `3 nodes (a, b, c)`.
pub(crate) fn format_node_list<T: ToString>(nodes: &[T]) -> String {
    let names: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    match names.as_slice() {
        [name] => format!("the node {name}"),
        _ => format!("{} ({})", pluralize(names.len(), "node"), names.join(", ")),
    }
}

/// Whether anything still reads the standard output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StdoutState {
    /// More output can follow.
    Open,
    /// The reader has closed the pipe, which is not an error.
    Closed,
}

/// Prints a line to stdout.
///
/// # Errors
/// Returns a [`CliError`] for any other write error, such as a full disk.
pub(crate) fn print_stdout(text: &str) -> Result<StdoutState, CliError> {
    let mut stdout = io::stdout().lock();
    match writeln!(stdout, "{text}").and_then(|()| stdout.flush()) {
        Ok(()) => Ok(StdoutState::Open),
        Err(err) if err.kind() == io::ErrorKind::BrokenPipe => Ok(StdoutState::Closed),
        Err(err) => {
            Err(CliError::new(Reason::LocalState, format!("failed to write to standard output: {err}")))
        }
    }
}

/// Prints `text` to stderr, without adapting its commands.
pub(crate) fn print_stderr(text: impl Into<Text>, terminator: &str) {
    write_stderr(&text.into().render(Layout::of_stderr()), terminator);
}

/// Writes rendered text to stderr. Errors are ignored, because they cannot be reported anywhere.
fn write_stderr(text: &str, terminator: &str) {
    let mut stderr = io::stderr().lock();
    let _ = write!(stderr, "{text}{terminator}");
    let _ = stderr.flush();
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn commands_in_a_verbatim_result_are_not_adapted() {
        const TEXT: &str = "see `morpheus status FOREST`";
        let ui = Ui::non_interactive();
        ui.set_forest("grove");
        let message = CliCommandResult::new(&json!({"message": TEXT}), TEXT);
        let file = message.clone().verbatim();

        assert!(ui.render_json(&message).contains("status grove"));
        assert!(ui.render_json(&file).contains(TEXT));
        assert_eq!(ui.render_text(&file.text), TEXT);
    }
}
