//! Recognizes log lines that NimsForest or a server prints once but that apply for the whole run. This module does no
//! I/O.

use forest_core::reason::Reason;

use super::quote_log_line;
use crate::fault::Fault;
use crate::supervisor::ChildLogLineRetentionClass;

/// Prefix with which NimsForest marks non-fatal errors.
const WARNING_PREFIX: &str = "⚠\u{fe0f}";
const START_PATTERNS: [&str; 2] = ["Starting NimsForest", "[INF] Starting nats-server"];
const RETAINED_PATTERNS: [&str; 3] =
    [WARNING_PREFIX, "NimsForest is fully operational", "Management API at "];

/// Classifies a log line as the start of a run, as relevant for the whole run, or as transient.
pub fn classify_line(line: &str) -> ChildLogLineRetentionClass {
    let contains_any = |parts: &[&str]| parts.iter().any(|part| line.contains(part));
    if contains_any(&START_PATTERNS) {
        ChildLogLineRetentionClass::RunStart
    } else if contains_any(&RETAINED_PATTERNS) {
        ChildLogLineRetentionClass::Significant
    } else {
        ChildLogLineRetentionClass::Ordinary
    }
}

/// Returns the most severe problem of a running NimsForest, given the log lines retained from its run.
pub fn find_nimsforest_warning(retained_lines: &[String]) -> Option<Fault> {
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

    const MISSING_KEY_LINE: &str =
        "2026/12/17 20:00:00 ⚠️  Failed to create AI brain: no AI API key found (set ANTHROPIC_API_KEY)";
    const RUNTIME_FAILURE_LINE: &str = "2026/12/17 20:00:01 ⚠️  Failed to start runtime forest: failed to start tree chat: context deadline exceeded";

    #[test]
    fn most_severe_warning_in_the_nimsforest_log_is_reported_with_its_line() {
        let warning_in = |lines: &[&str]| {
            find_nimsforest_warning(&lines.iter().map(|line| (*line).to_owned()).collect::<Vec<_>>())
        };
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
