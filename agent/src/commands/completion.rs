//! Shell completion. The script printed by `forest-agent completions` calls back into this program and requests
//! completions through an environment variable.

use std::process::ExitCode;

use clap::CommandFactory as _;
use clap_complete::env::Shells;
use clap_complete::{CompleteEnv, Shell};

use crate::cli::AgentCli;

/// Environment variable that marks a shell completion request.
const COMPLETION_ENV_VAR: &str = "COMPLETE";

/// Returns the script that registers this program as its own completer in `shell`.
pub fn script(shell: Shell) -> String {
    let mut script = Vec::new();
    let name = "forest-agent";
    if let Some(shell) = Shells::builtins().completer(&shell.to_string()) {
        // Writing to a vector cannot fail.
        let _ = shell.write_registration(COMPLETION_ENV_VAR, name, name, name, &mut script);
    }
    String::from_utf8_lossy(&script).trim().to_owned()
}

/// Handles a shell completion request and returns the exit code. Returns `None` if this invocation is not such a
/// request.
pub fn handle_request() -> Option<ExitCode> {
    let current_dir = std::env::current_dir().ok();
    let completer = CompleteEnv::with_factory(AgentCli::command).var(COMPLETION_ENV_VAR);
    match completer.try_complete(std::env::args_os(), current_dir.as_deref()) {
        Ok(is_handled) if is_handled => Some(ExitCode::SUCCESS),
        Ok(_) => None,
        Err(err) => {
            // If printing the error fails, there is nowhere else to report it.
            let _ = err.print();
            Some(ExitCode::FAILURE)
        }
    }
}
