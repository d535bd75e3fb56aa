//! `morpheus ssh`: opens a shell on a node, or runs a command there.
//!
//! The session is connected straight to the terminal, so this is the only output of a node that is not sanitized.

use std::io::{self, IsTerminal as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};

use clap::Args;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use rustix::process::{Pid, Signal, kill_process};

use crate::error::CliError;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::record::ForestRecord;
use crate::transport::NodeSession;
use crate::ui::{CliCommandResult, CommandResult};

/// Arguments of `morpheus ssh`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus ssh grove grove-node-2
  morpheus ssh grove grove-node-2 -- forest-agent status")]
pub struct NodeShellArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set and nothing follows
    pub forest: String,
    /// Node or host to log in to (default: the first node)
    pub node: Option<String>,
    /// Program and arguments to run instead of a shell; on a remote node, it runs as root
    #[arg(last = true)]
    pub command: Vec<String>,
}

impl NodeShellArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let node = self.select_node(&opened.record)?;
        let forest = opened.locate().await;

        let arguments: Vec<&str> = self.command.iter().map(String::as_str).collect();
        let has_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
        let session = NodeSession { command: &arguments, has_terminal };
        let mut command = forest.access(&node).await?.session_command(session);
        let program = command.as_std().get_program().to_string_lossy().into_owned();
        let to_error = |err: io::Error| {
            CliError::new(Reason::BinaryMissing, format!("failed to run {program} for {node}: {err}"))
        };

        if has_terminal && arguments.is_empty() {
            cx.ui.print_info(format!("opening a shell for {node}; type exit to leave it"));
        }
        let interrupted = cx.ui.interrupt_signal()?;
        let mut child = command.stdin(Stdio::inherit()).spawn().map_err(to_error)?;
        tokio::select! {
            _ = child.wait() => {}
            () = interrupted => {}
        }

        // A child that has exited has no id any more.
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            // An interactive shell ignores SIGTERM. The signal fails only if the child has just exited.
            let _ = kill_process(pid, if arguments.is_empty() { Signal::HUP } else { Signal::TERM });
        }
        Ok(CliCommandResult::from_child_exit(shell_exit_code(child.wait().await.map_err(to_error)?)))
    }

    /// Selects from the members, because a shell is most useful on a node that has never registered or responded.
    fn select_node(&self, record: &ForestRecord) -> Result<NodeId, CliError> {
        let members = &record.members;
        let name = self.node.as_deref();
        let id = name.map(|name| record.node_name(name)).transpose()?;

        let node = members.iter().find(|member| id.as_deref().is_none_or(|id| member.as_str() == id));
        node.cloned().ok_or_else(|| {
            let known: Vec<String> = members.iter().map(ToString::to_string).collect();
            CliError::not_found(Reason::NodeUnknown, name.unwrap_or_default(), &known)
        })
    }
}

/// Returns the exit code as a shell reports it: 128 plus the number of the signal that ended the process, if one did.
fn shell_exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}
