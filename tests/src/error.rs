//! Reads the `error` object in the JSON output of morpheus and forest-agent.

use serde_json::Value;

/// Returns the next step of `error`, and panics if it has none.
#[track_caller]
pub fn next_step(error: &Value) -> &str {
    error["next"].as_str().unwrap_or_else(|| panic!("the error has no next step: {error:#}"))
}

/// Returns the message of `error`, followed by a semicolon and its next step if it has one. Panics if it is no error.
#[track_caller]
pub fn error_text(error: &Value) -> String {
    let message = error["message"].as_str().unwrap_or_else(|| panic!("not an error: {error:#}"));
    match error["next"].as_str() {
        Some(next) => format!("{message}; {next}"),
        None => message.to_owned(),
    }
}

/// Returns the arguments of each command of morpheus in the next step of `error`, and panics if it has no step.
#[track_caller]
pub fn advised_commands(error: &Value) -> Vec<&str> {
    let quoted = next_step(error).split('`').skip(1).step_by(2);
    quoted.filter_map(|command| command.strip_prefix("morpheus ")).collect()
}
