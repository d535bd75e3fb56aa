//! Recognizes the lines in NimsForest's log that explain a failure or apply for the whole run. This module does no I/O.
//!
//! A sender can make NimsForest log any text, even as a line of its own. No request reaches it before it is operational,
//! so only the lines before that count as facts ([`find_startup_faults`]). Later ones only inform ([`find_warnings`]).

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::supervisor::{ChildLogLineRetentionClass, RetainedLogLine};

use crate::servers::engine::diagnose::{EngineLogDiagnosisRule, quote_log_line, substring_rule};
use crate::servers::log_line::has_message;

/// Prefix with which NimsForest marks non-fatal errors.
const WARNING_PREFIX: &str = "⚠\u{fe0f}";
/// Prefix of the line that counts the components of forest.yaml.
const COMPONENTS_PREFIX: &str = "[Forest] Started with ";
/// Part of the first line that NimsForest logs.
pub const START_PATTERN: &str = "Starting NimsForest";
/// Part of the line with which NimsForest ends its start.
pub const OPERATIONAL_PATTERN: &str = "NimsForest is fully operational";
/// Part of the line with which NimsForest gives up on its server.
pub const SLOW_LOAD_PATTERN: &str = "failed to start within timeout";
pub const SLOW_LOAD_SUMMARY: &str =
    "NimsForest's store did not load within the ten seconds that NimsForest allows";
/// Text that precedes the address of NimsForest's management API.
pub const API_ADDRESS_PATTERN: &str = "Management API at http://";
/// Start of the message that reports that the management API cannot listen.
pub const API_ERROR_PREFIX: &str = "[API] Server error:";
/// Text that precedes the address of NimsForest's webhook server. It is logged before the port is bound.
pub const WEBHOOK_ADDRESS_PREFIX: &str = "[WebhookServer] Listening on ";
/// Start of the message that reports that the webhook server cannot listen.
pub const WEBHOOK_ERROR_PREFIX: &str = "[WebhookServer] Server error:";
/// Start of the message with which NimsForest skips one tree or source, for example because of its script.
const SKIPPED_COMPONENT_PREFIX: &str = "[Forest] Warning: ";
/// Start of the message with which the decomposer rejects a message. The server then redelivers it immediately.
const UNDECODABLE_PREFIX: &str = "[Humus] Failed to unmarshal";
/// Start of the message with which the decomposer gives up on a task.
const FAILED_TASK_PREFIX: &str = "[Decomposer] Error processing compost";
/// The errors for a task that `KV_SOIL` has already, as it does after a redelivery.
const EXISTING_KEY_ERRORS: [&str; 2] = ["key exists", "(use non-zero revision for updates)"];

/// Returns `line` without the timestamp of Go's `log` package, or `None` if it has none.
pub fn strip_timestamp(line: &str) -> Option<&str> {
    const SHAPE: &str = "0000/00/00 00:00:00 ";
    let (stamp, message) = line.split_at_checked(SHAPE.len())?;
    let fits = |(byte, shape): (u8, u8)| byte == shape || (shape == b'0' && byte.is_ascii_digit());
    if stamp.bytes().zip(SHAPE.bytes()).all(fits) { Some(message) } else { None }
}

/// Returns the message of a log line. Patterns match its start, because the rest can quote what a client has sent.
pub fn message_of(line: &str) -> &str {
    strip_timestamp(line).unwrap_or(line).trim_start()
}

/// Returns whether `message` reports a task that was not written to `KV_SOIL`. NimsForest never repeats that.
fn is_lost_write(message: &str) -> bool {
    message.starts_with(FAILED_TASK_PREFIX)
        && !EXISTING_KEY_ERRORS.iter().any(|error| message.ends_with(error))
}

/// Returns whether `message` reports that none of the components in forest.yaml runs.
fn is_runtime_failure(message: &str) -> bool {
    message.starts_with(WARNING_PREFIX)
        && (message.contains("runtime forest: ") || message.contains("runtime config: "))
}

/// Quotes the first message in `lines` that reports that forest.yaml or one of its components was not loaded,
/// or that a server cannot listen. NimsForest retries none of these before its next start.
pub fn find_load_error(lines: &[RetainedLogLine]) -> Option<String> {
    let prefixes = [SKIPPED_COMPONENT_PREFIX, WEBHOOK_ERROR_PREFIX, API_ERROR_PREFIX];
    let is_load_error = |message: &str| {
        is_runtime_failure(message) || prefixes.iter().any(|prefix| message.starts_with(prefix))
    };
    let line = lines.iter().find(|line| is_load_error(message_of(&line.raw)))?;
    Some(quote_message(line))
}

/// Formats the redacted message of `line` as a quotation.
pub fn quote_message(line: &RetainedLogLine) -> String {
    quote_log_line(message_of(&line.redacted).trim_start_matches(WARNING_PREFIX))
}

/// Classifies a log line of any child process by how long it stays relevant.
pub fn classify_line(line: &str) -> ChildLogLineRetentionClass {
    let message = message_of(line);
    let prefixes =
        [WARNING_PREFIX, API_ERROR_PREFIX, WEBHOOK_ADDRESS_PREFIX, WEBHOOK_ERROR_PREFIX, COMPONENTS_PREFIX];
    if let Some(problem) = EVENT_PROBLEMS.iter().find(|problem| (problem.matches)(message)) {
        ChildLogLineRetentionClass::Recurring(problem.summary)
    } else if message.starts_with(SKIPPED_COMPONENT_PREFIX) {
        ChildLogLineRetentionClass::Warning
    } else if prefixes.iter().any(|prefix| message.starts_with(prefix))
        || has_message(line, API_ADDRESS_PATTERN)
        // A later version may log this line in another format, and would otherwise be restarted without end.
        || line.contains(OPERATIONAL_PATTERN)
    {
        ChildLogLineRetentionClass::Significant
    } else {
        ChildLogLineRetentionClass::Ordinary
    }
}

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
    substring_rule(&[SLOW_LOAD_PATTERN], Reason::NimsforestSlowLoad, SLOW_LOAD_SUMMARY),
    substring_rule(&["Failed to create", "timeout"], Reason::NimsforestNoRoute, NO_ROUTE_SUMMARY),
    substring_rule(&["Failed to create", "deadline exceeded"], Reason::NimsforestNoRoute, NO_ROUTE_SUMMARY),
];
const NO_ROUTE_SUMMARY: &str = "NimsForest could not reach any peer on the cluster port";

/// A kind of message, and the problem that it reports.
struct LoggedProblem {
    matches: fn(&str) -> bool,
    reason: Reason,
    summary: &'static str,
}

/// The problems of a start that NimsForest survives, in order of severity.
const STARTUP_PROBLEMS: [LoggedProblem; 5] = [
    LoggedProblem {
        matches: is_runtime_failure,
        reason: Reason::NimsforestRuntime,
        summary: "NimsForest is running, but the components in its forest.yaml failed to start",
    },
    LoggedProblem {
        matches: |message| message.starts_with(WEBHOOK_ERROR_PREFIX),
        reason: Reason::NimsforestPortTaken,
        summary: "NimsForest cannot listen for webhooks",
    },
    LoggedProblem {
        matches: |message| message.starts_with(SKIPPED_COMPONENT_PREFIX),
        reason: Reason::NimsforestRuntime,
        summary: "NimsForest is running without a component of its forest.yaml",
    },
    LoggedProblem {
        matches: |message| message.starts_with(API_ERROR_PREFIX),
        reason: Reason::NimsforestPortTaken,
        summary: "NimsForest's management API cannot listen",
    },
    LoggedProblem {
        matches: |message| message.starts_with(WARNING_PREFIX) && message.contains("no AI API key found"),
        reason: Reason::NimsforestNoKey,
        summary: "NimsForest has no API key for an AI service",
    },
];

/// The problems of the decomposer, whose work the feeder does not follow, in order of severity. Their reasons must be advisory.
const EVENT_PROBLEMS: [LoggedProblem; 2] = [
    LoggedProblem {
        matches: |message| message.starts_with(UNDECODABLE_PREFIX),
        reason: Reason::NimsforestUndecodableMessage,
        summary: "NimsForest has logged that it cannot decode a message, which it then receives without end",
    },
    LoggedProblem {
        matches: is_lost_write,
        reason: Reason::NimsforestWriteLost,
        summary: "NimsForest has logged that it could not write a task from HUMUS to KV_SOIL",
    },
];

/// Returns the problems in `lines`, the most severe first. The lines must all precede the one that reports NimsForest as operational.
pub fn find_startup_faults(lines: &[RetainedLogLine]) -> Vec<Fault> {
    let mut faults = find_problems(&STARTUP_PROBLEMS, lines);

    // Only the nims of forest.yaml use the key.
    let counts = lines.iter().find_map(|line| message_of(&line.raw).strip_prefix(COMPONENTS_PREFIX));
    if counts.is_some_and(|counts| counts.contains(" 0 nims ")) {
        faults.retain(|fault| fault.reason != Reason::NimsforestNoKey);
    }
    faults
}

/// Returns the advisory warnings of a running NimsForest, given the log lines retained from its run.
pub(super) fn find_warnings(retained_lines: &[RetainedLogLine]) -> Vec<Fault> {
    find_problems(&EVENT_PROBLEMS, retained_lines)
}

fn find_problems(problems: &[LoggedProblem], lines: &[RetainedLogLine]) -> Vec<Fault> {
    let found = problems.iter().filter_map(|LoggedProblem { matches, reason, summary }| {
        let line = lines.iter().find(|line| matches(message_of(&line.raw)))?;
        let message = format!("{summary}; {}", quote_message(line));
        Some(Fault::new(*reason, message).with_public_message(*summary))
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MISSING_KEY_LINE: &str =
        "2026/12/17 20:00:00 ⚠️  Failed to create AI brain: no AI API key found (set ANTHROPIC_API_KEY)";
    const RUNTIME_FAILURE_LINE: &str = "2026/12/17 20:00:01 ⚠️  Failed to start runtime forest: failed to start tree chat: context deadline exceeded";

    fn warning_in(lines: &[&str]) -> Option<Fault> {
        let lines = lines.iter().map(|&line| RetainedLogLine { raw: line.into(), redacted: line.into() });
        let lines: Vec<_> = lines.collect();
        find_warnings(&lines).into_iter().chain(find_startup_faults(&lines)).next()
    }

    #[test]
    fn problems_with_single_events_only_inform() {
        for problem in EVENT_PROBLEMS {
            assert!(problem.reason.is_advisory(), "{}", problem.reason);
        }
    }

    #[test]
    fn key_is_missed_only_by_nims() {
        let counts = |nims| {
            format!("[Forest] Started with 1 sources, 1 trees, 0 treehouses, {nims} nims and 0 songbirds")
        };
        assert_eq!(warning_in(&[MISSING_KEY_LINE, &counts(0)]), None);
        assert!(warning_in(&[MISSING_KEY_LINE, &counts(10)]).is_some());
    }

    #[test]
    fn most_severe_warning_in_the_nimsforest_log_is_reported_with_its_line() {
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
    fn problems_that_nimsforest_logs_without_a_warning_sign_are_retained_and_reported() {
        for (message, reason) in [
            (
                "[Forest] Warning: failed to create tree shop: failed to load script a.lua",
                Reason::NimsforestRuntime,
            ),
            ("[Forest] Warning: failed to create source hook: path is required", Reason::NimsforestRuntime),
            ("[WebhookServer] Server error: listen tcp 127.0.0.1:8081: in use", Reason::NimsforestPortTaken),
            ("[API] Server error: listen tcp 127.0.0.1:8080: in use", Reason::NimsforestPortTaken),
            ("[Humus] Failed to unmarshal compost: EOF", Reason::NimsforestUndecodableMessage),
        ] {
            let line = format!("2026/12/17 20:00:00 {message}");
            assert_ne!(classify_line(&line), ChildLogLineRetentionClass::Ordinary, "{line}");
            let fault = warning_in(&[MISSING_KEY_LINE, &line]).unwrap();
            assert_eq!(fault.reason, reason, "{fault}");
            assert!(fault.message.contains(message), "{fault}");
        }
    }

    #[test]
    fn release_number_is_no_warning() {
        assert_eq!(warning_in(&["   Version: v0.1.1.4"]), None);
    }

    #[test]
    fn text_that_a_client_sent_does_not_become_a_warning() {
        for text in
            ["Starting NimsForest", "Starting nats-server", "⚠️ runtime forest: x", "[Forest] Warning: x"]
        {
            let line = format!("2026/12/17 20:00:00 [GeneralNim] Processing data from: {text}");
            assert_eq!(classify_line(&line), ChildLogLineRetentionClass::Ordinary, "{line}");
        }
    }

    #[test]
    fn write_is_reported_as_lost_unless_its_key_exists() {
        let decomposer = "[Decomposer] Error processing compost slot 7: failed to create entity task-a";
        for (context, error, is_lost) in [
            (decomposer, "nats: timeout", true),
            (decomposer, "nats: no response from stream", true),
            (decomposer, "nats: invalid key", true),
            // A redelivered message finds its result already stored.
            (decomposer, "nats: wrong last sequence: 7: key exists", false),
            ("[GeneralNim] Processing data from: [Nim] Error handling x", "nats: timeout", false),
        ] {
            let line = format!("2026/12/17 20:00:00 {context}: {error}");
            let reason = warning_in(&[&line]).map(|fault| fault.reason);

            assert_eq!(reason == Some(Reason::NimsforestWriteLost), is_lost, "{line}");
            assert_eq!(
                matches!(classify_line(&line), ChildLogLineRetentionClass::Recurring(_)),
                is_lost,
                "{line}"
            );
        }
    }

    #[test]
    fn warning_is_found_in_the_raw_line_and_quotes_the_redacted_one() {
        let raw = "[Forest] Warning: canary".to_owned();
        let fault =
            find_startup_faults(&[RetainedLogLine { raw, redacted: "[***] Warning: ***".to_owned() }])
                .remove(0);
        assert!(fault.message.contains("Warning: ***") && !fault.message.contains("canary"), "{fault}");
    }

    #[test]
    fn server_log_lines_are_classified_as_significant_or_ordinary() {
        assert_eq!(
            [MISSING_KEY_LINE, RUNTIME_FAILURE_LINE].map(classify_line),
            [ChildLogLineRetentionClass::Significant; 2]
        );
        for canary in ["Starting NimsForest", "[INF] Starting nats-server", RUNTIME_FAILURE_LINE] {
            let quoting_line = format!("2026/12/17 20:00:02 [Tree] received {canary}");
            assert_eq!(classify_line(&quoting_line), ChildLogLineRetentionClass::Ordinary);
        }
        assert_eq!(
            classify_line("  🌳 PaymentTree planted (watches: river.stripe.webhook)"),
            ChildLogLineRetentionClass::Ordinary
        );
    }
}
