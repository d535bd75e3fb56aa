//! Runs `forest-agent` commands for a node, locally or over ssh. Their stderr is shown as progress, and their stdout is
//! the JSON result.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use forest_core::output::ErrorOutput;
use forest_core::reason::Reason;
use forest_core::secret::Secret;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

use super::remote_shell::command_output;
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
/// The line of stderr with which an agent command introduces its data safety plan.
const AGENT_PLAN_HEADING: &str = "forest-agent: plan:";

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

/// The result of an agent command whose caller needs only to know that it succeeded. It accepts any JSON object, so it
/// works with every version of the agent.
#[derive(Debug, Deserialize)]
pub struct IgnoredOutput {}

/// Runs an agent command and returns its JSON result, which is a type from [`forest_core::output`] or [`IgnoredOutput`].
///
/// `arguments` is used only in error messages. `input` is written to the command's standard input. Progress is shown
/// under the name `node`.
///
/// # Errors
/// Returns a [`CliError`] with the agent's own reason and message, or if the command cannot be run.
pub async fn run<T: DeserializeOwned>(
    mut command: Command,
    arguments: &[&str],
    input: Option<&Secret>,
    node: &str,
    progress: &mut ProgressReporter,
) -> Result<T, CliError> {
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
    let mut stdout_bytes = Vec::new();
    let read_stderr = async {
        let Some(stderr) = stderr else { return };
        let mut lines = BufReader::new(stderr.take(MAX_OUTPUT_BYTES)).split(b'\n');
        let mut is_in_plan = false;
        while let Ok(Some(line)) = lines.next_segment().await {
            let line = String::from_utf8_lossy(&line).trim_end().to_owned();
            // The agent's plan is its part of the one that morpheus has shown: headings, each with indented effects.
            is_in_plan =
                line == AGENT_PLAN_HEADING || (is_in_plan && (line.ends_with(':') || line.starts_with("  ")));
            if !is_in_plan {
                progress.set_status(node, line.strip_prefix("forest-agent: ").unwrap_or(&line));
            }
            last_stderr_line = line;
        }
    };
    let read_stdout = async {
        match stdout {
            Some(stdout) => stdout.take(MAX_OUTPUT_BYTES).read_to_end(&mut stdout_bytes).await.map(drop),
            None => Ok(()),
        }
    };
    let ((), stdout_result) = futures::join!(read_stderr, read_stdout);
    stdout_result.map_err(io_error)?;
    let status = child.wait().await.map_err(io_error)?;
    let stdout_text = String::from_utf8_lossy(&stdout_bytes);
    let stdout_text = command_output(&stdout_text).unwrap_or(&stdout_text);
    if status.success() {
        return serde_json::from_str(stdout_text).map_err(|err| {
            let message = format!(
                "{node}: `forest-agent {}` did not print a JSON result, so the binary may not be \
                 forest-agent ({})",
                arguments.join(" "),
                sanitize::line(&err.to_string())
            );
            CliError::new(Reason::AgentUnreachable, message)
        });
    }
    let error = serde_json::from_str(stdout_text).ok().map(|output: ErrorOutput| output.error);
    let reason = error.as_ref().and_then(|error| error.reason.known());
    let fallback_reason = if status.code() == Some(SSH_CONNECT_FAILED_EXIT_CODE) {
        Reason::SshFailed
    } else {
        Reason::AgentUnreachable
    };
    let reason = reason.unwrap_or(fallback_reason);
    let message = error.map_or(last_stderr_line, |error| error.message);
    Err(CliError::new(reason, format!("{node}: {}", sanitize::line(&message))))
}

#[cfg(test)]
mod tests {
    use forest_core::output::PromoteOutput;

    use super::*;
    use crate::ui::Ui;

    async fn run_script<T: DeserializeOwned>(stdout: &str, exit_code: u8) -> Result<T, CliError> {
        let mut command = Command::new("sh");
        command.arg("-c").arg(format!("echo '{stdout}'; echo progress >&2; exit {exit_code}"));
        run(command, &["promote"], None, "n1", &mut Ui::non_interactive().progress()).await
    }

    #[tokio::test]
    async fn agent_result_may_have_unknown_keys_but_must_have_the_expected_ones() {
        let newer = r#"{"node_id": "n1", "seconds": 1.5, "error": null, "added_later": 1}"#;
        assert_eq!(run_script::<PromoteOutput>(newer, 0).await.unwrap().seconds, Some(1.5));
        assert_eq!(run_script::<PromoteOutput>("{}", 0).await.unwrap_err().reason, Reason::AgentUnreachable);
        assert!(run_script::<IgnoredOutput>(newer, 0).await.is_ok());
        assert!(run_script::<IgnoredOutput>("welcome", 0).await.is_err());
    }

    #[tokio::test]
    async fn failed_agent_command_reports_the_agents_error_or_else_its_last_diagnostic() {
        let refusal = r#"{"status": "refused", "error": {"reason": "busy", "message": "try later"}}"#;
        let error = run_script::<IgnoredOutput>(refusal, 1).await.unwrap_err();
        assert_eq!((error.reason, error.message.as_str()), (Reason::Busy, "n1: try later"));
        let error = run_script::<IgnoredOutput>("", 255).await.unwrap_err();
        assert_eq!((error.reason, error.message.as_str()), (Reason::SshFailed, "n1: progress"));
    }
}
