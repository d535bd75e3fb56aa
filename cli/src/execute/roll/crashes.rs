//! Collects the crashes of servers during a rolling change. An agent restarts such a server at once, so the change
//! succeeds, and nothing else would tell the operator.

use std::time::Duration;

use forest_basics::engine_exit::LastEngineExit;
use forest_basics::id::{ForestId, NodeId};
use forest_core::health::HealthReport;
use schemars::JsonSchema;
use serde::Serialize;

use crate::sanitize;
use crate::ui::Text;

/// An exit of a server that no agent had asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub(crate) struct ServerCrash {
    node_id: NodeId,
    /// `engine`, `witness` or `ingress`.
    server: String,
    exit: LastEngineExit,
}

impl ServerCrash {
    /// Returns the line for a command's result.
    pub(crate) fn render(&self, forest: &ForestId) -> Text {
        let Self { node_id, server, exit } = self;
        let cause = match (exit.signal, exit.code) {
            (Some(signal), _) => format!(" (signal {signal})"),
            (None, Some(code)) => format!(" (exit code {code})"),
            (None, None) => String::new(),
        };
        Text::warning(format!(
            "the {} process on {node_id} crashed during the change{cause}; see `morpheus logs {forest} {node_id}`",
            sanitize::line(server)
        ))
    }
}

/// Adds the crashes in `report` that have happened within the last `elapsed` to `crashes`. A report has only the latest
/// of each server.
pub(super) fn collect(crashes: &mut Vec<ServerCrash>, report: &HealthReport, elapsed: Duration) {
    let engine = report.engine.last_crash.iter().map(|crash| ("engine", crash));
    let others = report.engine.auxiliary_crashes.iter().map(|(server, crash)| (server.as_str(), crash));
    for (server, crash) in engine.chain(others) {
        // The age needs no agreement between the clocks. It is counted from a time in whole seconds.
        let is_recent = crash.age_seconds <= elapsed.as_secs() + 1;
        let crash = ServerCrash {
            node_id: report.node_id.clone(),
            server: server.to_owned(),
            exit: crash.exit.clone(),
        };
        if is_recent && !crashes.contains(&crash) {
            crashes.push(crash);
        }
    }
}

#[cfg(test)]
mod tests {
    use forest_core::health::EngineCrashReport;

    use super::*;
    use crate::observe::readiness::tests::passing_report;

    #[test]
    fn crash_is_collected_once_and_only_if_it_happened_during_the_change() {
        let exit = LastEngineExit { code: Some(2), signal: None, time: String::new() };
        let mut report = passing_report("ready");
        report.engine.last_crash = Some(EngineCrashReport { exit: exit.clone(), age_seconds: 600 });
        report
            .engine
            .auxiliary_crashes
            .insert("ingress".to_owned(), EngineCrashReport { exit, age_seconds: 5 });

        let mut crashes = Vec::new();
        for _ in 0..2 {
            collect(&mut crashes, &report, Duration::from_secs(30));
        }

        assert_eq!(Vec::from_iter(crashes.iter().map(|crash| &crash.server)), ["ingress"]);
    }
}
