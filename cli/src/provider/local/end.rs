//! Removes a local node: stops its processes, then deletes its directory.

use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use futures::future::join_all;

use super::Local;
use super::process::{self, Process};
use crate::failure::Failure;
use crate::files;

/// Grace period for an agent to stop its children and exit.
const AGENT_GRACE: Duration = Duration::from_secs(45);
/// Grace period for an orphaned child or an agent command to exit.
const CHILD_GRACE: Duration = Duration::from_secs(15);
/// Maximum wait for a process to exit after SIGKILL.
const KILL_GRACE: Duration = Duration::from_secs(5);

impl Local {
    /// Stops all processes of a node, then removes its directory.
    pub(super) async fn end(&self, forest: &ForestId, node: &NodeId) -> Result<(), Failure> {
        let dir = self.layout.node(forest, node);
        end_all(|| process::agents(&dir), AGENT_GRACE, node).await?;
        end_all(|| process::commands(&dir), CHILD_GRACE, node).await?;
        // Stop the children that a killed agent left behind. A running agent has stopped its own.
        end_all(|| process::children(&dir), CHILD_GRACE, node).await?;
        files::remove_dir(dir.path())
    }
}

/// Sends SIGTERM to all matching processes, and SIGKILL after `grace`. Repeats for processes that started in the
/// meantime.
async fn end_all(find: impl Fn() -> Vec<Process>, grace: Duration, node: &NodeId) -> Result<(), Failure> {
    for _ in 0..3 {
        let found = find();
        if found.is_empty() {
            return Ok(());
        }
        let ends = join_all(found.iter().map(|process| end_one(process, grace, node))).await;
        ends.into_iter().collect::<Result<(), _>>()?;
    }
    match find().first() {
        None => Ok(()),
        Some(process) => Err(still_running(process, node, "keeps restarting after being stopped")),
    }
}

async fn end_one(process: &Process, grace: Duration, node: &NodeId) -> Result<(), Failure> {
    let refused = |err: std::io::Error| still_running(process, node, &format!("could not be signalled: {err}"));
    process.term().map_err(refused)?;
    if process.gone_within(grace).await {
        return Ok(());
    }
    process.kill().map_err(refused)?;
    if process.gone_within(KILL_GRACE).await {
        return Ok(());
    }
    Err(still_running(process, node, "is still running after SIGKILL"))
}

fn still_running(process: &Process, node: &NodeId, why: &str) -> Failure {
    Failure::new(Reason::StillRunning, format!("process {} of {node} {why}", process.pid()))
}
