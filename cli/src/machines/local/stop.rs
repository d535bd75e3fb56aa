//! Removes a local node: stops its processes, then deletes its directory.

use std::time::Duration;

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use futures::future::join_all;
use rustix::process::Signal;

use super::LocalForestProvider;
use super::process::{self, ProcessPidfdHandle};
use crate::error::CliError;
use crate::host::atomic_file;

/// Grace period for an agent to stop its children and exit.
const AGENT_STOP_TIMEOUT: Duration = Duration::from_secs(45);
/// Grace period for an orphaned child or an agent command to exit.
const CHILD_STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum wait for a process to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

impl LocalForestProvider {
    /// Stops all processes of a node, then removes its directory.
    pub(super) async fn remove_node(&self, forest: &ForestId, node: &NodeId) -> Result<(), CliError> {
        self.stop_node(forest, node).await?;
        atomic_file::remove_dir_if_exists(self.layout.node(forest, node).path())
    }

    /// Stops all processes of a node.
    pub(super) async fn stop_node(&self, forest: &ForestId, node: &NodeId) -> Result<(), CliError> {
        let dir = self.layout.node(forest, node);
        stop_processes(|| process::find_agents(&dir), AGENT_STOP_TIMEOUT, node).await?;
        stop_processes(|| process::find_agent_commands(&dir), CHILD_STOP_TIMEOUT, node).await?;
        // Stop the children that a killed agent left behind. A running agent has stopped its own.
        stop_processes(|| process::find_children(&dir), CHILD_STOP_TIMEOUT, node).await?;
        // The records of a killed agent would make this stop look like a crash. They do no other harm.
        let _ = std::fs::remove_file(dir.child_records());
        Ok(())
    }
}

/// Sends SIGTERM to all matching processes, and SIGKILL after `grace`. Repeats for processes that started in the
/// meantime.
async fn stop_processes(
    find: impl Fn() -> Vec<ProcessPidfdHandle>,
    grace: Duration,
    node: &NodeId,
) -> Result<(), CliError> {
    for _ in 0..3 {
        let processes = find();
        if processes.is_empty() {
            return Ok(());
        }
        let results = join_all(processes.iter().map(|process| stop_process(process, grace, node))).await;
        results.into_iter().collect::<Result<(), _>>()?;
    }
    match find().first() {
        None => Ok(()),
        Some(process) => {
            Err(still_running_error(process, node, "the process keeps restarting after being stopped"))
        }
    }
}

async fn stop_process(process: &ProcessPidfdHandle, grace: Duration, node: &NodeId) -> Result<(), CliError> {
    let signal_error = |err: std::io::Error| {
        still_running_error(process, node, &format!("the process could not be signalled: {err}"))
    };
    for (signal, timeout) in [(Signal::TERM, grace), (Signal::KILL, KILL_TIMEOUT)] {
        process.send_signal(signal).map_err(signal_error)?;
        if process.wait_for_exit(timeout).await {
            return Ok(());
        }
    }
    Err(still_running_error(process, node, "the process is still running after SIGKILL"))
}

fn still_running_error(process: &ProcessPidfdHandle, node: &NodeId, cause: &str) -> CliError {
    CliError::new(Reason::StillRunning, format!("failed to stop process {} of {node}: {cause}", process.pid))
}
