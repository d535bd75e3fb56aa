//! The last crash of a node's engine, which stays in the health report after the engine has recovered.

use forest_basics::engine_exit::LastEngineExit;
use forest_basics::time::format_duration;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::EngineProcessStatusReport;

/// Age up to which a crash is pointed out. The agent forgets it sooner if it is restarted.
const RECENT_CRASH_SECONDS: u64 = 24 * 60 * 60;

/// An exit of the engine that the agent did not ask for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EngineCrashReport {
    /// The exit. If the engine died while no agent ran, its time is that at which the next agent started.
    pub exit: LastEngineExit,
    /// Seconds since that time, by the node's clock.
    pub age_seconds: u64,
}

impl EngineProcessStatusReport {
    /// Describes a crash of the last 24 hours, such as `the engine crashed 3 min ago (signal 9)`.
    #[must_use]
    pub fn recent_crash(&self) -> Option<String> {
        let crash = self.last_crash.as_ref().filter(|crash| crash.age_seconds <= RECENT_CRASH_SECONDS)?;
        let age = format_duration(crash.age_seconds);
        Some(match (crash.exit.signal, crash.exit.code) {
            (Some(signal), _) => format!("the engine crashed {age} ago (signal {signal})"),
            (None, Some(0)) => format!("the engine exited unexpectedly {age} ago"),
            (None, Some(code)) => format!("the engine crashed {age} ago (exit code {code})"),
            (None, None) => format!("an unclean stop of the engine was detected {age} ago"),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn crash_is_described_for_one_day() {
        let describe = |age_seconds: u64| {
            let crash = json!({"exit": {"signal": 9, "time": ""}, "age_seconds": age_seconds});
            let engine = json!({"kind": "nats-server", "restarts": 1, "log_tail": [], "last_crash": crash});
            serde_json::from_value::<EngineProcessStatusReport>(engine).unwrap().recent_crash()
        };
        assert_eq!(describe(200).as_deref(), Some("the engine crashed 3 min ago (signal 9)"));
        assert_eq!(describe(RECENT_CRASH_SECONDS + 1), None);
    }
}
