//! Determines why an engine exited from its exit status and log tail. This module does no I/O.
//!
//! Only lines from the last run are considered, and only the most informative one is quoted. If no rule matches, the
//! fault reports the exit status and the last error line.

use std::net::IpAddr;

use forest_basics::engine_exit::LastEngineExit;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

use crate::servers::engine::Engine;
use crate::servers::engine::ports::PortOwner;
use crate::servers::log_line::has_message;

/// Maximum length of a quoted log line, in characters.
const MAX_QUOTE_CHARS: usize = 300;
/// Part of the first line that a server logs.
const START_LOG_PATTERN: &str = "[INF] Starting nats-server";

#[derive(Debug, Clone, Copy)]
pub struct EngineExitEvidence<'a> {
    /// The program that ran, which may be a nats-server that repairs NimsForest's store.
    pub program: &'a dyn Engine,
    /// The engine's exit status, or `None` if the process has not exited.
    pub exit: Option<&'a LastEngineExit>,
    /// Last lines of the engine's log, oldest first.
    pub log_tail: &'a [String],
    /// Cause of a failed spawn, with the supervisor's message.
    pub spawn_failure: Option<(Reason, &'a str)>,
    /// Owner of the port returned by [`find_address_in_use`], if it was looked up.
    pub port_owner: Option<&'a PortOwner>,
}

/// Returns the fault that explains why the engine is not running, given its exit status and log in `evidence`.
pub fn explain_exit(evidence: &EngineExitEvidence<'_>) -> Fault {
    if let Some((reason, message)) = evidence.spawn_failure {
        return Fault::new(reason, message);
    }
    let run = last_run_lines(evidence.program, evidence.log_tail);
    if let Some(in_use) = parse_address_in_use(run) {
        return Fault::new(Reason::EnginePortTaken, in_use.describe(evidence.port_owner));
    }
    match_rules(evidence.program, run, |_| true).unwrap_or_else(|| generic_exit_fault(evidence, run))
}

/// Like [`explain_exit`], for a NimsForest that had become operational. A sender may have written its last lines, so they
/// are quoted, but select neither a reason nor its remedy.
pub fn explain_exit_after_start(evidence: &EngineExitEvidence<'_>) -> Fault {
    if let Some((reason, message)) = evidence.spawn_failure {
        return Fault::new(reason, message);
    }
    let run = last_run_lines(evidence.program, evidence.log_tail);
    match_rules(evidence.program, run, |reason| reason == Reason::EngineExited)
        .unwrap_or_else(|| generic_exit_fault(evidence, run))
}

/// Returns the store errors in the log of a running engine with their log lines, oldest first. They are only hints,
/// because a line may quote a client. The regular probes miss these errors: such a server keeps responding.
pub fn find_store_errors<'a>(program: &dyn Engine, tail: &'a [String]) -> Vec<(Fault, &'a str)> {
    let is_store_reason = |reason| {
        matches!(reason, Reason::EngineStore | Reason::MetaSnapshotDamaged | Reason::StandaloneStore)
    };
    let to_error = |line: &'a String| {
        Some((match_rules(program, std::slice::from_ref(line), is_store_reason)?, line.as_str()))
    };
    last_run_lines(program, tail).iter().filter_map(to_error).collect()
}

/// Finds the first log diagnosis rule whose reason satisfies `is_relevant` and that matches a line of `run`. Returns
/// its fault, which quotes the latest matching line.
fn match_rules(program: &dyn Engine, run: &[String], is_relevant: impl Fn(Reason) -> bool) -> Option<Fault> {
    let rules = program.diagnosis_rules().iter().copied().flatten();
    rules.filter(|rule| is_relevant(rule.reason)).find_map(|rule| {
        let line = run.iter().rev().find(|line| rule.matches(line))?;
        let fault = Fault::new(rule.reason, format!("{}; {}", rule.summary, quote_log_line(line)));
        Some(fault.with_public_message(rule.summary))
    })
}

/// A log pattern: a line that begins with `prefix` and contains all `parts` indicates `reason`.
#[derive(Debug)]
pub struct EngineLogDiagnosisRule {
    prefix: &'static str,
    parts: &'static [&'static str],
    reason: Reason,
    summary: &'static str,
}

impl EngineLogDiagnosisRule {
    fn matches(&self, line: &str) -> bool {
        line.starts_with(self.prefix) && self.parts.iter().all(|part| line.contains(part))
    }
}

/// Returns a rule for a line that contains all `parts`.
pub const fn substring_rule(
    parts: &'static [&'static str],
    reason: Reason,
    summary: &'static str,
) -> EngineLogDiagnosisRule {
    EngineLogDiagnosisRule { prefix: "", parts, reason, summary }
}

const fn prefix_rule(prefix: &'static str, reason: Reason, summary: &'static str) -> EngineLogDiagnosisRule {
    EngineLogDiagnosisRule { prefix, ..substring_rule(&[], reason, summary) }
}

/// Rules for the errors of a NATS server, embedded or not, from most to least informative.
pub const SERVER_RULES: &[EngineLogDiagnosisRule] = &[
    substring_rule(
        &["[FTL]", "cannot assign requested address"],
        Reason::EngineListen,
        LISTEN_FAILED_SUMMARY,
    ),
    substring_rule(&["[FTL]", "bind: permission denied"], Reason::EngineListen, LISTEN_FAILED_SUMMARY),
    substring_rule(&["[FTL]", "listen tcp"], Reason::EngineListen, LISTEN_FAILED_SUMMARY),
    substring_rule(&["no space left on device"], Reason::EngineStore, "the JetStream store is full"),
    // Only the meta group's snapshot stops the server. With a damaged snapshot of a stream, the server still starts.
    substring_rule(
        &["Can't start JetStream", "snapshot corrupt"],
        Reason::MetaSnapshotDamaged,
        "the snapshot of the JetStream meta group is damaged",
    ),
    substring_rule(&["Can't start JetStream"], Reason::EngineStore, "JetStream cannot use its store"),
    substring_rule(
        &["Detected orphaned stream"],
        Reason::StandaloneStore,
        "the store was written by a standalone server",
    ),
    // "DISABLED" alone is not enough, because a peer-remove also disables JetStream.
    substring_rule(
        &["JetStream out of", "DISABLED"],
        Reason::EngineStore,
        "JetStream ran out of resources and was disabled",
    ),
    substring_rule(&["Critical write error"], Reason::EngineStore, "the JetStream store is not writable"),
    substring_rule(
        &[": input/output error"],
        Reason::EngineStore,
        "I/O error on the disk of the JetStream store",
    ),
    substring_rule(&[": read-only file system"], Reason::EngineStore, "the JetStream store is not writable"),
    substring_rule(&[": disk quota exceeded"], Reason::EngineStore, "the JetStream store is full"),
];

/// Rules for a process that has crashed or has not started its server at all.
pub const CRASH_RULES: &[EngineLogDiagnosisRule] = &[
    prefix_rule("panic: ", Reason::EngineExited, "the engine panicked"),
    prefix_rule("fatal error: ", Reason::EngineExited, "the engine crashed with a fatal error"),
    prefix_rule("goroutine ", Reason::EngineExited, "the engine panicked; the cause is earlier in its log"),
    prefix_rule("nats-server: ", Reason::EngineConfigRefused, "nats-server rejected its configuration"),
];

const LISTEN_FAILED_SUMMARY: &str = "the engine cannot listen on its configured address";

/// Returns the log lines since the engine's last start, or all lines if the start is no longer in the tail.
fn last_run_lines<'a>(program: &dyn Engine, tail: &'a [String]) -> &'a [String] {
    &tail[program.find_run_start(tail).unwrap_or(0)..]
}

/// An address that the engine could not bind because it is in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressInUse {
    /// The IP address that failed to bind, if the engine's log names one.
    pub ip: Option<IpAddr>,
    pub port: u16,
}

impl AddressInUse {
    fn describe(&self, owner: Option<&PortOwner>) -> String {
        let port = self.port;
        let endpoint = self.ip.map_or(format!("port {port}"), |ip| format!("port {port} on {ip}"));
        match owner {
            Some(owner) => format!("{endpoint} is in use by {owner}"),
            None => format!("{endpoint} is in use by another program"),
        }
    }
}

/// Returns the address that the engine's last run found in use. [`crate::servers::engine::ports::find_owner`] finds its owner.
pub fn find_address_in_use(tail: &[String]) -> Option<AddressInUse> {
    // This works for every engine, because the bind error follows the server's start line even if it is embedded.
    parse_address_in_use(&tail[find_server_start(tail).unwrap_or(0)..])
}

fn parse_address_in_use(run: &[String]) -> Option<AddressInUse> {
    run.iter().rev().find_map(|line| {
        let (before, _) = line.split_once(": bind: address already in use")?;
        let (_, address) = before.rsplit_once("listen tcp ")?;
        let (host, port) = address.rsplit_once(':')?;
        Some(AddressInUse { ip: host.trim_matches(['[', ']']).parse().ok(), port: port.parse().ok()? })
    })
}

/// Error that a server logs when an agent probes its cluster port. It is harmless.
const PROBE_HANDSHAKE_ERROR: &str = "TLS route handshake error: EOF";

fn generic_exit_fault(evidence: &EngineExitEvidence<'_>, run: &[String]) -> Fault {
    let name = evidence.program.properties().name;
    let exit_summary = match evidence.exit {
        Some(LastEngineExit { signal: Some(9), .. }) => {
            format!("{name} was killed (signal 9), possibly by the kernel's OOM killer")
        }
        Some(LastEngineExit { signal: Some(signal), .. }) => {
            format!("{name} was terminated by signal {signal}")
        }
        Some(LastEngineExit { code: Some(code), .. }) => format!("{name} exited with code {code}"),
        Some(_) => format!("{name} exited"),
        None => format!("{name} is not running"),
    };

    let is_error_line = |line: &&String| {
        let is_marked = ["[FTL]", "[ERR]", "❌", "FATAL"].iter().any(|marker| line.contains(marker));
        is_marked && !line.contains(PROBE_HANDSHAKE_ERROR)
    };
    let is_killed = matches!(evidence.exit, Some(LastEngineExit { signal: Some(9), .. }));
    let relevant_line = run
        .iter()
        .rev()
        .find(is_error_line)
        .or_else(|| run.iter().rev().find(|line| !line.trim().is_empty()));

    let message = if is_killed {
        // SIGKILL gives no warning, so even the last error in the log is unrelated to the exit.
        exit_summary.clone()
    } else if let Some(line) = relevant_line {
        format!("{exit_summary}; {}", quote_log_line(line))
    } else {
        format!("{exit_summary}; the engine's log is empty")
    };
    Fault::new(Reason::EngineExited, message).with_public_message(exit_summary)
}

/// Marks a log line as a quotation, which is how every message must show one: a log can contain text from outside. The line
/// loses its timestamp and is truncated. It can neither end the quotation nor pass for a suggested command.
pub fn quote_log_line(line: &str) -> String {
    let text = ["[FTL] ", "[ERR] ", "[WRN] ", "[INF] "]
        .iter()
        .find_map(|marker| line.split_once(marker))
        .map_or(line, |(_, text)| text);
    let text = text.trim().trim_start_matches("nats-server: ");

    let mut quoted = String::new();
    for character in text.chars().take(MAX_QUOTE_CHARS) {
        match character {
            '"' | '`' => quoted.push('\''),
            _ if character.is_control() => quoted.extend(character.escape_default()),
            _ => quoted.push(character),
        }
    }
    let ellipsis = if text.chars().count() > MAX_QUOTE_CHARS { "…" } else { "" };
    format!("quoted from the log: \"{quoted}{ellipsis}\"")
}

/// Returns the index of the line with which the last run of a nats-server began.
pub fn find_server_start(log_tail: &[String]) -> Option<usize> {
    log_tail.iter().rposition(|line| has_message(line, START_LOG_PATTERN))
}

#[cfg(test)]
mod tests;
