//! Recognizes the lines in NimsForest's log that explain a failure or apply for the whole run. This module does no I/O.

use forest_core::reason::Reason;

use crate::engine::diagnose::{EngineLogDiagnosisRule, quote_log_line, substring_rule};
use crate::fault::Fault;

/// Prefix with which NimsForest marks non-fatal errors.
const WARNING_PREFIX: &str = "⚠\u{fe0f}";
/// Part of the first line that NimsForest logs.
pub(in crate::engine) const START_PATTERN: &str = "Starting NimsForest";
/// Parts of the lines that NimsForest logs once but that apply for the whole run.
pub(in crate::engine) const RETAINED_PATTERNS: [&str; 3] =
    [WARNING_PREFIX, "NimsForest is fully operational", "Management API at "];

/// Rules for the errors of the application itself.
pub(super) const APPLICATION_RULES: &[EngineLogDiagnosisRule] = &[
    substring_rule(
        &["filtered consumer not unique on workqueue stream"],
        Reason::NimsforestWorkQueue,
        "NimsForest cannot start because consumers from its previous run still exist",
    ),
    substring_rule(
        &["consumer is already bound to a subscription"],
        Reason::NimsforestConsumerBound,
        "another node in the cluster is already running NimsForest",
    ),
    substring_rule(
        &["Node configuration required"],
        Reason::NimsforestNodeInfo,
        "NimsForest cannot read its node-info.json",
    ),
    substring_rule(
        &["_id is required in"],
        Reason::NimsforestNodeInfo,
        "NimsForest's node-info.json lacks a required id",
    ),
    substring_rule(
        &["No IPv6 address found"],
        Reason::NimsforestNoAddress,
        "NimsForest found no IPv6 address on this machine",
    ),
];

/// Rules for timeouts at startup. An error of the embedded server also causes them, and is then the better explanation.
pub(super) const TIMEOUT_RULES: &[EngineLogDiagnosisRule] = &[
    substring_rule(&["failed to start within timeout"], Reason::NimsforestNoRoute, NO_ROUTE_SUMMARY),
    substring_rule(&["Failed to create", "timeout"], Reason::NimsforestNoRoute, NO_ROUTE_SUMMARY),
    substring_rule(&["Failed to create", "deadline exceeded"], Reason::NimsforestNoRoute, NO_ROUTE_SUMMARY),
];
const NO_ROUTE_SUMMARY: &str = "NimsForest could not reach any peer on the cluster port";

/// Returns the most severe problem of a running NimsForest, given the log lines retained from its run.
pub(super) fn find_warning(retained_lines: &[String]) -> Option<Fault> {
    let warning = |parts: &[&str]| {
        retained_lines
            .iter()
            .find(|line| line.contains(WARNING_PREFIX) && parts.iter().any(|part| line.contains(part)))
    };
    let fault = |reason, summary: &str, line: &String| {
        let (_, warning) = line.split_once(WARNING_PREFIX).unwrap_or(("", line));
        Fault::new(reason, format!("{summary}: {}", quote_log_line(warning))).with_public_message(summary)
    };
    let runtime_fault = warning(&["runtime forest: ", "runtime config: "]).map(|line| {
        fault(
            Reason::NimsforestRuntime,
            "NimsForest is running, but the components in its forest.yaml failed to start",
            line,
        )
    });
    runtime_fault.or_else(|| {
        let line = warning(&["no AI API key found"])?;
        Some(fault(Reason::NimsforestNoKey, "NimsForest has no API key for an AI service", line))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::diagnose::classify_line;
    use crate::supervisor::ChildLogLineRetentionClass;

    const MISSING_KEY_LINE: &str =
        "2026/12/17 20:00:00 ⚠️  Failed to create AI brain: no AI API key found (set ANTHROPIC_API_KEY)";
    const RUNTIME_FAILURE_LINE: &str = "2026/12/17 20:00:01 ⚠️  Failed to start runtime forest: failed to start tree chat: context deadline exceeded";

    #[test]
    fn most_severe_warning_in_the_nimsforest_log_is_reported_with_its_line() {
        let warning_in =
            |lines: &[&str]| find_warning(&lines.iter().map(|line| (*line).to_owned()).collect::<Vec<_>>());
        assert_eq!(warning_in(&["🌲 Starting NimsForest...", "🌲 NimsForest is fully operational!"]), None);
        let fault = warning_in(&[MISSING_KEY_LINE]).unwrap();
        assert_eq!(fault.reason, Reason::NimsforestNoKey);
        assert!(
            fault
                .message
                .ends_with("\"Failed to create AI brain: no AI API key found (set ANTHROPIC_API_KEY)\"")
        );
        let fault = warning_in(&[MISSING_KEY_LINE, RUNTIME_FAILURE_LINE]).unwrap();
        assert_eq!(fault.reason, Reason::NimsforestRuntime);
        assert!(fault.message.contains("tree chat: context deadline exceeded"), "{fault}");
        assert!(!fault.public_message().contains("chat"));
    }

    #[test]
    fn server_log_lines_are_classified_as_run_start_significant_or_ordinary() {
        assert_eq!(classify_line("🌲 Starting NimsForest..."), ChildLogLineRetentionClass::RunStart);
        assert_eq!(
            classify_line("[7] 2026/11/22 21:09:51.320897 [INF] Starting nats-server"),
            ChildLogLineRetentionClass::RunStart
        );
        assert_eq!(
            [MISSING_KEY_LINE, RUNTIME_FAILURE_LINE].map(classify_line),
            [ChildLogLineRetentionClass::Significant; 2]
        );
        assert_eq!(
            classify_line("  🌳 PaymentTree planted (watches: river.stripe.webhook)"),
            ChildLogLineRetentionClass::Ordinary
        );
    }
}
