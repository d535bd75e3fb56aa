//! Notices the end of each fed NimsForest process, and reports it if nobody has asked for it.

use std::time::Duration;

use forest_basics::engine_exit::LastEngineExit;
use forest_basics::time::round_to_seconds;
use forest_core::health::NimsforestExitReport;
use forest_host::supervisor::{ChildProcessPhase, ChildProcessStatus};
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::context::NodeContext;
use crate::node::nimsforest::queue::RunEnd;

/// Time after the agent's start in which a run of NimsForest is taken to succeed one that ended while no agent ran.
const RECOVERY_TIME: Duration = Duration::from_mins(2);

/// Returns the report of an exit on `node` that has just been noticed.
pub(in crate::nimsforest) fn exit_report(
    node: &str,
    cause: &str,
    repeated: Option<u64>,
) -> NimsforestExitReport {
    let time = round_to_seconds(Timestamp::now());
    NimsforestExitReport { node: node.to_owned(), time, cause: cause.to_owned(), repeated }
}

/// Follows the status of the `engine` for the lifetime of the agent.
pub async fn follow_exits(context: NodeContext, mut engine: watch::Receiver<ChildProcessStatus>) {
    let queue = context.observed.borrow().nimsforest.queue.clone();
    let node = context.settings.node.as_str();
    let started_at = Instant::now();
    let mut known_crash = None;
    let mut has_seen_process = false;
    let mut had_unclean_stop = false;

    loop {
        let (pid, is_stopping, crash) = {
            let status = engine.borrow_and_update();
            (
                status.pid(),
                matches!(status.phase, ChildProcessPhase::Stopping { .. }),
                status.last_crash.clone(),
            )
        };
        had_unclean_stop |= !has_seen_process && crash.is_some();
        has_seen_process |= pid.is_some();

        match queue.fed_pid() {
            None => known_crash = crash,
            Some(fed) if pid == Some(fed) || is_stopping => {
                if std::mem::take(&mut had_unclean_stop) && started_at.elapsed() < RECOVERY_TIME {
                    queue.record_exit(exit_report(node, "while its agent was down", None));
                }
            }
            Some(_) => {
                let unplanned = crash.as_ref().filter(|crash| known_crash.as_ref() != Some(crash));
                let repeated =
                    queue.end_run(if unplanned.is_some() { RunEnd::Exited } else { RunEnd::Stopped });
                if let Some(exit) = unplanned {
                    queue.record_exit(exit_report(node, &describe_cause(exit), Some(repeated)));
                }
                known_crash = crash;
            }
        }

        if engine.changed().await.is_err() {
            return;
        }
    }
}

fn describe_cause(exit: &LastEngineExit) -> String {
    match (exit.signal, exit.code) {
        (Some(signal), _) => format!("signal {signal}"),
        (None, Some(code)) => format!("exit code {code}"),
        (None, None) => "cause unknown".to_owned(),
    }
}
