//! The commands of a node's agent, run for a person who sits at morpheus, here or over ssh: what it says while it works
//! is progress, what it says in the end is JSON.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::secret::Secret;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

use crate::failure::Failure;
use crate::plain;
use crate::ui::progress::Progress;

/// So long a program may take to say what it is.
const ANSWER: Duration = Duration::from_secs(5);
/// Maximum time for `forest-agent check-state`.
const CHECK_STATE_TIMEOUT: Duration = Duration::from_secs(60);
/// With this ssh says that it came to nobody.
const NOT_REACHED: i32 = 255;
/// No agent says more, in bytes; a node that was stolen may never end.
const MOST: u64 = 16 << 20;

/// Is the program at `path` a forest-agent for this machine?
pub async fn is_agent(path: &Path) -> bool {
    let mut command = Command::new(path);
    command.arg("--version").env_clear().stdin(Stdio::null()).kill_on_drop(true);
    let answer = tokio::time::timeout(ANSWER, command.output()).await;
    answer.is_ok_and(|output| output.is_ok_and(|output| output.stdout.starts_with(b"forest-agent ")))
}

/// Checks that the agent binary at `path` can read the state of `node` in `state_dir`, both on this machine.
///
/// # Errors
/// `state_format` unless `forest-agent check-state` succeeds in time. The message includes the agent's explanation.
pub async fn check_state(path: &Path, node: &str, state_dir: &Path) -> Result<(), Failure> {
    let mut command = Command::new(path);
    command.arg("check-state").arg(state_dir).env_clear().stdin(Stdio::null()).kill_on_drop(true);
    let cause = match tokio::time::timeout(CHECK_STATE_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => return Ok(()),
        Ok(Ok(output)) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            stderr.lines().next().map_or_else(|| output.status.to_string(), str::to_owned)
        }
        Ok(Err(err)) => err.to_string(),
        Err(_) => format!("no answer within {} s", CHECK_STATE_TIMEOUT.as_secs()),
    };
    let message = format!(
        "{} cannot read the state of {node} ({cause}); nothing was changed: name a forest-agent that reads its format",
        path.display()
    );
    Err(Failure::new(Reason::StateFormat, message))
}

/// Runs a command of an agent, whose `arguments` these are; its JSON. `input` is told on its standard input. Progress is shown
/// for `node`.
///
/// # Errors
/// [`Failure`] with the agent's own reason and words, or where it cannot be run.
pub async fn run(
    mut command: Command,
    arguments: &[&str],
    input: Option<&Secret>,
    node: &str,
    progress: &mut Progress,
) -> Result<Value, Failure> {
    let failed = |err: std::io::Error| {
        let message = format!("cannot run forest-agent {} for {node}: {err}", arguments.join(" "));
        Failure::new(Reason::AgentStart, message)
    };
    command.stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() });
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(failed)?;
    if let (Some(input), Some(mut stdin)) = (input, child.stdin.take()) {
        // Whoever ends before it was told everything says why.
        let _ = stdin.write_all(input.expose().as_bytes()).await;
    }
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let (mut said, mut text) = (String::new(), String::new());
    let listen = async {
        let Some(stderr) = stderr else { return };
        let mut lines = BufReader::new(stderr.take(MOST)).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            progress.at(node, &line);
            said = line;
        }
    };
    let read = async {
        match stdout {
            Some(stdout) => stdout.take(MOST).read_to_string(&mut text).await.map(drop),
            None => Ok(()),
        }
    };
    let ((), read) = futures::join!(listen, read);
    read.map_err(failed)?;
    let status = child.wait().await.map_err(failed)?;
    let value: Value = serde_json::from_str(&text).unwrap_or_default();
    if status.success() {
        if value.is_object() {
            return Ok(value);
        }
        let message =
            format!("{node}: what answered forest-agent {} is no forest-agent", arguments.join(" "));
        return Err(Failure::new(Reason::AgentUnreachable, message));
    }
    let error = &value["error"];
    let reason = error["reason"].as_str().and_then(Reason::of_code);
    let unreached =
        if status.code() == Some(NOT_REACHED) { Reason::SshFailed } else { Reason::AgentUnreachable };
    let reason = reason.unwrap_or(unreached);
    let message = error["message"].as_str().map_or(said, str::to_owned);
    Err(Failure::new(reason, format!("{node}: {}", plain::line(&message))))
}

/// Returns whether the JSON result of `leave` confirms that the node has moved or given up all its data.
pub fn emptied(result: &Value) -> bool {
    result["emptied"] == true
}

/// The streams that a `leave` has destroyed, or that nobody leads after a `forget`, by their JSON.
pub fn lost(told: &Value) -> Vec<String> {
    let names = ["lost", "leaderless"].into_iter().filter_map(|key| told[key].as_array()).flatten();
    names.filter_map(|name| name.as_str().map(str::to_owned)).collect()
}
