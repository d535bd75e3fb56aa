//! Remembers the last error that NimsForest has logged about a task in `HUMUS`. The warning about it ends after a short time.

use forest_host::supervisor::ChildProcessStatus;
use tokio::sync::watch;

use crate::context::NodeContext;
use crate::servers::engine::configured_engine;

/// Follows the retained log lines of the `engine` for the lifetime of the agent.
pub async fn follow_logged_failures(context: NodeContext, mut engine: watch::Receiver<ChildProcessStatus>) {
    let queue = context.observed.borrow().nimsforest.queue.clone();
    let mut known_lines = Vec::new();
    while engine.changed().await.is_ok() {
        let lines = engine.borrow_and_update().run_log.lines.clone();
        let new_lines: Vec<_> = lines.iter().filter(|line| !known_lines.contains(*line)).cloned().collect();
        if let Some(fault) = configured_engine(&context.settings).find_warnings(&new_lines).into_iter().next()
        {
            queue.update(|ledger| ledger.record_failure(fault.message));
        }
        known_lines = lines;
    }
}
