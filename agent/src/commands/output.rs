//! All command output: results go to stdout and diagnostics to stderr. A closed pipe (as with `| head`) is not an
//! error.

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;

use super::Environment;

/// Set if writing a result to stdout has failed.
static UNWRITTEN: AtomicBool = AtomicBool::new(false);

/// Prints a result as text, followed by a newline.
pub(super) fn print(text: &str) {
    let mut out = io::stdout().lock();
    printed(writeln!(out, "{text}").and_then(|()| out.flush()));
}

/// Records and reports a failure to write a result, for example on a full disk.
pub(super) fn printed(result: io::Result<()>) {
    match result {
        Err(err) if err.kind() != io::ErrorKind::BrokenPipe => {
            UNWRITTEN.store(true, Ordering::Relaxed);
            explain(&format!("failed to write to standard output: {err}"));
        }
        _ => {}
    }
}

/// Returns `code`, or a failure code if any result could not be written.
pub(super) fn delivered(code: ExitCode) -> ExitCode {
    if UNWRITTEN.load(Ordering::Relaxed) { ExitCode::FAILURE } else { code }
}

/// Prints a result as pretty-printed JSON.
pub(super) fn print_json(value: &Value) {
    print(&format!("{value:#}"));
}

pub(super) fn explain(text: &str) {
    let _ = writeln!(io::stderr().lock(), "forest-agent: {text}");
}

/// Returns whether to use colours: stdout is a terminal and `NO_COLOR` is not set.
pub(super) fn is_coloured(environment: &Environment) -> bool {
    io::stdout().is_terminal() && !environment.no_colour
}
