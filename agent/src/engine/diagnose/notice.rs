//! Recognizes log lines that NimsForest or a server prints once but that apply for the whole run. This module does no
//! I/O.

use forest_core::reason::Reason;

use super::quote;
use crate::child::Heard;
use crate::fault::Fault;

/// Prefix with which NimsForest marks non-fatal errors.
const WARNING: &str = "⚠\u{fe0f}";
const STARTS: [&str; 2] = ["Starting NimsForest", "[INF] Starting nats-server"];
const TELLING: [&str; 3] = [WARNING, "NimsForest is fully operational", "Management API at "];

/// Classifies a log line as the start of a run, as relevant for the whole run, or as transient.
pub fn hear(line: &str) -> Heard {
    let holds_any = |parts: &[&str]| parts.iter().any(|part| line.contains(part));
    if holds_any(&STARTS) {
        Heard::Start
    } else if holds_any(&TELLING) {
        Heard::Telling
    } else {
        Heard::Passing
    }
}

/// Returns the most severe problem of a running NimsForest, given the log lines retained from its run.
pub fn notice(telling: &[String]) -> Option<Fault> {
    let said = |parts: &[&str]| {
        telling.iter().find(|line| line.contains(WARNING) && parts.iter().any(|part| line.contains(part)))
    };
    let fault = |reason, says: &str, line: &String| {
        let (_, said) = line.split_once(WARNING).unwrap_or(("", line));
        Fault::new(reason, format!("{says}: {}", quote(said))).withhold(says)
    };
    let runtime = said(&["runtime forest: ", "runtime config: "]).map(|line| {
        fault(Reason::NimsforestRuntime, "NimsForest is running, but the components in its forest.yaml failed to start", line)
    });
    runtime.or_else(|| {
        let line = said(&["no AI API key found"])?;
        Some(fault(Reason::NimsforestNoKey, "NimsForest has no API key for an AI service", line))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str =
        "2026/12/17 20:00:00 ⚠️  Failed to create AI brain: no AI API key found (set ANTHROPIC_API_KEY)";
    const RUNTIME: &str = "2026/12/17 20:00:01 ⚠️  Failed to start runtime forest: failed to start tree chat: context deadline exceeded";

    #[test]
    fn most_severe_warning_is_reported_with_its_log_line() {
        let told = |lines: &[&str]| notice(&lines.iter().map(|line| (*line).to_owned()).collect::<Vec<_>>());
        assert_eq!(told(&["🌲 Starting NimsForest...", "🌲 NimsForest is fully operational!"]), None);
        let fault = told(&[KEY]).unwrap();
        assert_eq!(fault.reason, Reason::NimsforestNoKey);
        assert!(
            fault
                .message
                .ends_with("\"Failed to create AI brain: no AI API key found (set ANTHROPIC_API_KEY)\"")
        );
        let fault = told(&[KEY, RUNTIME]).unwrap();
        assert_eq!(fault.reason, Reason::NimsforestRuntime);
        assert!(fault.message.contains("tree chat: context deadline exceeded"), "{fault}");
        assert!(!fault.for_strangers().contains("chat"));
    }

    #[test]
    fn log_lines_are_classified_as_start_retained_or_transient() {
        assert_eq!(hear("🌲 Starting NimsForest..."), Heard::Start);
        assert_eq!(hear("[7] 2026/11/22 21:09:51.320897 [INF] Starting nats-server"), Heard::Start);
        assert_eq!([KEY, RUNTIME].map(hear), [Heard::Telling; 2]);
        assert_eq!(hear("  🌳 PaymentTree planted (watches: river.stripe.webhook)"), Heard::Passing);
    }
}
