//! The output of commands, apart from the results and data of `forest-agent rpc`: results go to stdout and diagnostics
//! to stderr. A closed pipe (as with `| head`) is not an error. Control characters are escaped, because logs, stream
//! names and the registry contain text from others.

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use comfy_table::Table;
use comfy_table::presets::NOTHING;
use forest_basics::build::link_docs;
use forest_basics::sanitize;
use forest_core::rpc::RpcMessage;
use serde::Serialize;

use super::ProcessEnv;
use super::suggestions::AgentSuggestionContext;
use crate::cli::CommonArgs;
use crate::commands::rpc::caller::RpcCaller;

/// Set if writing a command's result to stdout has failed.
static STDOUT_FAILED: AtomicBool = AtomicBool::new(false);

/// Set if this process serves a request of morpheus.
static HAS_RPC_CALLER: AtomicBool = AtomicBool::new(false);

static SUGGESTION_CONTEXT: OnceLock<AgentSuggestionContext> = OnceLock::new();

/// Adapts the suggested commands in all later output to `context`. Only the first call has an effect.
pub(super) fn set_suggestion_context(context: AgentSuggestionContext) {
    SUGGESTION_CONTEXT.get_or_init(|| context);
}

fn adapt_suggestions(text: &str) -> String {
    SUGGESTION_CONTEXT.get().map_or_else(|| link_docs(text), |context| context.adapt(text))
}

/// Prints a command's result as text, followed by a newline.
pub(super) fn print(text: &str) {
    print_sanitized(&sanitize::text(text));
}

/// Prints text that may contain colour codes, followed by a newline. The caller must have sanitized everything else in it.
pub(super) fn print_sanitized(text: &str) {
    print_verbatim(&adapt_suggestions(text));
}

fn print_verbatim(text: &str) {
    let mut out = io::stdout().lock();
    record_write_result(writeln!(out, "{text}").and_then(|()| out.flush()));
}

/// Records and reports a failure to write a command's result to stdout, for example on a full disk.
pub(super) fn record_write_result(result: io::Result<()>) {
    match result {
        Err(err) if err.kind() != io::ErrorKind::BrokenPipe => {
            STDOUT_FAILED.store(true, Ordering::Relaxed);
            print_diagnostic(&format!("failed to write to standard output: {err}"));
        }
        _ => {}
    }
}

/// Returns `code`, or a failure code if any command output could not be written to stdout.
pub(super) fn final_exit_code(code: ExitCode) -> ExitCode {
    if STDOUT_FAILED.load(Ordering::Relaxed) { ExitCode::FAILURE } else { code }
}

/// Prints a command's result as pretty-printed JSON.
pub(super) fn print_json(value: &impl Serialize) {
    match serde_json::to_string_pretty(value) {
        Ok(text) => print_verbatim(&sanitize::json(&text)),
        Err(err) => record_write_result(Err(err.into())),
    }
}

/// Prints the result of a command: `value` with `--json`, and otherwise the text that `render` returns.
pub(super) fn print_output(common: &CommonArgs, value: &impl Serialize, render: impl FnOnce() -> String) {
    if common.json { print_json(value) } else { print(&render()) }
}

/// Returns an empty table without borders, whose cells are styled only if `colour` is set.
pub(super) fn styled_table(colour: bool) -> Table {
    let mut table = Table::new();
    table.load_style(NOTHING);
    if colour {
        table.enforce_styling();
    } else {
        table.force_no_tty();
    }
    table
}

/// Renders a table with upper-case headers.
///
/// Clients choose the names in the cells, so control characters are replaced before they reach the terminal.
pub(super) fn render_table<const N: usize>(
    headers: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let mut table = Table::new();
    table.load_style(NOTHING).set_header(headers.map(str::to_uppercase));
    table.add_rows(rows.map(|row| row.map(|cell| cell.replace(char::is_control, "?")))).trim_fmt()
}

/// Turns all later diagnostics and warnings into messages of the rpc protocol.
pub(super) fn send_diagnostics_to_rpc_caller() {
    HAS_RPC_CALLER.store(true, Ordering::Relaxed);
}

/// Prints a command's plan. morpheus does not get it, because it is a part of the plan that morpheus has shown.
pub(super) fn print_plan(plan: &str) {
    if !HAS_RPC_CALLER.load(Ordering::Relaxed) {
        print_diagnostic(&format!("plan:\n{plan}"));
    }
}

/// Prints a diagnostic that morpheus must not replace with the next one.
pub(super) fn print_warning(text: &str) {
    print_or_send(text, RpcMessage::Warning);
}

pub(super) fn print_diagnostic(text: &str) {
    print_or_send(text, RpcMessage::Note);
}

fn print_or_send(text: &str, to_message: fn(String) -> RpcMessage) {
    if HAS_RPC_CALLER.load(Ordering::Relaxed) {
        return RpcCaller::notify(&to_message(text.to_owned()));
    }
    let _ = writeln!(io::stderr().lock(), "forest-agent: {}", adapt_suggestions(&sanitize::text(text)));
}

/// Returns whether to use colours: stdout is a terminal and `NO_COLOR` is not set.
pub(super) fn should_use_colour(environment: &ProcessEnv) -> bool {
    io::stdout().is_terminal() && !environment.no_colour
}
