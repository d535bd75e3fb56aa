//! Runs `forest-agent` commands for a node, locally or over ssh. Their stderr is shown as progress, and their stdout is
//! the JSON result.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::secret::Secret;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

use crate::error::CliError;
use crate::sanitize;
use crate::ui::progress::ProgressReporter;

/// Maximum time for `forest-agent --version`.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for `forest-agent check-state`.
const CHECK_STATE_TIMEOUT: Duration = Duration::from_secs(60);
/// The exit code with which ssh reports that it could not connect.
const SSH_CONNECT_FAILED_EXIT_CODE: i32 = 255;
/// Maximum number of bytes read from the stdout or stderr of an agent command, because a compromised node could send
/// output without end.
const MAX_OUTPUT_BYTES: u64 = 16 << 20;

/// Returns whether the binary at `path` is a forest-agent that runs on this machine.
pub async fn is_agent(path: &Path) -> bool {
    let mut command = Command::new(path);
    command.arg("--version").env_clear().stdin(Stdio::null()).kill_on_drop(true);
    let result = tokio::time::timeout(VERSION_TIMEOUT, command.output()).await;
    result.is_ok_and(|output| output.is_ok_and(|output| output.stdout.starts_with(b"forest-agent ")))
}

/// Checks that the agent binary at `path` can read the state of `node` in `state_dir`, both on this machine.
///
/// # Errors
/// `state_format` unless `forest-agent check-state` succeeds in time. The message includes the agent's explanation.
pub async fn check_state(path: &Path, node: &str, state_dir: &Path) -> Result<(), CliError> {
    let mut command = Command::new(path);
    command.arg("check-state").arg(state_dir).env_clear().stdin(Stdio::null()).kill_on_drop(true);
    let cause = match tokio::time::timeout(CHECK_STATE_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => return Ok(()),
        Ok(Ok(output)) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            stderr.lines().next().map_or_else(|| output.status.to_string(), str::to_owned)
        }
        Ok(Err(err)) => err.to_string(),
        Err(_) => format!("timed out after {} s", CHECK_STATE_TIMEOUT.as_secs()),
    };
    let message = format!(
        "{} cannot read the state of {node} ({cause}); nothing was changed; pass --agent-binary a version \
         that supports this node's state format",
        path.display()
    );
    Err(CliError::new(Reason::StateFormat, message))
}

/// Runs an agent command and returns its JSON result.
///
/// `arguments` is used only in error messages. `input` is written to the command's standard input. Progress is shown
/// under the name `node`.
///
/// # Errors
/// Returns a [`CliError`] with the agent's own reason and message, or if the command cannot be run.
pub async fn run(
    mut command: Command,
    arguments: &[&str],
    input: Option<&Secret>,
    node: &str,
    progress: &mut ProgressReporter,
) -> Result<Value, CliError> {
    let io_error = |err: std::io::Error| {
        let message = format!("failed to run `forest-agent {}` on {node}: {err}", arguments.join(" "));
        CliError::new(Reason::AgentStart, message)
    };
    command.stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() });
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(io_error)?;
    if let (Some(input), Some(mut stdin)) = (input, child.stdin.take()) {
        // If the command exits before reading its input, it reports its own error.
        let _ = stdin.write_all(input.expose().as_bytes()).await;
    }
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let mut last_stderr_line = String::new();
    let mut stdout_text = String::new();
    let read_stderr = async {
        let Some(stderr) = stderr else { return };
        let mut lines = BufReader::new(stderr.take(MAX_OUTPUT_BYTES)).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            progress.set_status(node, &line);
            last_stderr_line = line;
        }
    };
    let read_stdout = async {
        match stdout {
            Some(stdout) => stdout.take(MAX_OUTPUT_BYTES).read_to_string(&mut stdout_text).await.map(drop),
            None => Ok(()),
        }
    };
    let ((), stdout_result) = futures::join!(read_stderr, read_stdout);
    stdout_result.map_err(io_error)?;
    let status = child.wait().await.map_err(io_error)?;
    let value: Value = serde_json::from_str(&stdout_text).unwrap_or_default();
    if status.success() {
        if value.is_object() {
            return Ok(value);
        }
        let message = format!(
            "{node}: `forest-agent {}` did not print a JSON result, so the binary may not be \
                 forest-agent",
            arguments.join(" ")
        );
        return Err(CliError::new(Reason::AgentUnreachable, message));
    }
    let error = &value["error"];
    // If a different agent holds the health port, the node's own agent is unreachable as far as callers are concerned.
    let reason =
        error["reason"].as_str().and_then(Reason::from_code).filter(|reason| *reason != Reason::OtherAgent);
    let fallback_reason = if status.code() == Some(SSH_CONNECT_FAILED_EXIT_CODE) {
        Reason::SshFailed
    } else {
        Reason::AgentUnreachable
    };
    let reason = reason.unwrap_or(fallback_reason);
    let message = error["message"].as_str().map_or(last_stderr_line, str::to_owned);
    Err(CliError::new(reason, format!("{node}: {}", sanitize::line(&message))))
}

/// Returns whether the JSON result of `forest-agent leave` confirms that the node has moved or given up all its data.
pub fn is_evacuated(result: &Value) -> bool {
    result["evacuated"] == true
}

/// Returns the streams that `forest-agent leave` destroyed or that `forest-agent forget` (the peer-remove of a dead
/// node) left without a leader, from the command's JSON result.
pub fn lost_streams(result: &Value) -> Vec<String> {
    let names = ["lost", "leaderless"].into_iter().filter_map(|key| result[key].as_array()).flatten();
    names.filter_map(|name| name.as_str().map(str::to_owned)).collect()
}
