//! Determines why an engine exited from its exit status and log tail. This module does no I/O.
//!
//! Only lines from the last run are considered, and only the most informative one is quoted. If no rule matches, the
//! fault reports the exit status and the last error line.

mod log_patterns;

use std::net::IpAddr;

use forest_core::health::LastEngineExit;
use forest_core::reason::Reason;

use crate::config::EngineKind;
use crate::engine::ports::PortOwner;
use crate::fault::Fault;

pub use log_patterns::{classify_line, find_nimsforest_warning};

/// Maximum length of a quoted log line, in characters.
const MAX_QUOTE_CHARS: usize = 300;

/// Why a child process could not be started at all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpawnFailureKind {
    Missing,
    /// The engine binary cannot be executed.
    NotExecutable,
    /// The spawn failed for any other cause, such as the process limit or a missing working directory.
    Other,
}

#[derive(Debug, Clone, Copy)]
pub struct EngineExitEvidence<'a> {
    pub kind: EngineKind,
    /// The engine's exit status, or `None` if the process has not exited.
    pub exit: Option<&'a LastEngineExit>,
    /// Last lines of the engine's log, oldest first.
    pub log_tail: &'a [String],
    /// Cause of a failed spawn, with the supervisor's message.
    pub spawn_failure: Option<(SpawnFailureKind, &'a str)>,
    /// Owner of the port returned by [`find_address_in_use`], if it was looked up.
    pub port_owner: Option<&'a PortOwner>,
}

/// Returns the fault that explains why the engine is not running, given its exit status and log in `evidence`.
pub fn diagnose(evidence: &EngineExitEvidence<'_>) -> Fault {
    if let Some((kind, message)) = evidence.spawn_failure {
        let reason = match kind {
            SpawnFailureKind::Missing => Reason::EngineMissing,
            SpawnFailureKind::NotExecutable => Reason::EngineNotExecutable,
            SpawnFailureKind::Other => Reason::EngineExited,
        };
        return Fault::new(reason, message);
    }
    let run = last_run_lines(evidence.kind, evidence.log_tail);
    if let Some(in_use) = parse_address_in_use(run) {
        return Fault::new(Reason::EnginePortTaken, in_use.describe(evidence.port_owner));
    }
    match_rules(evidence.kind, run, |_| true)
        .map_or_else(|| generic_exit_fault(evidence, run), |(fault, _)| fault)
}

/// Returns a store error from the log of a running engine, together with the log line. Probes miss these errors,
/// because a server with a full store keeps responding but stores nothing.
pub fn find_store_error(kind: EngineKind, tail: &[String]) -> Option<(Fault, &str)> {
    let is_store_reason = |reason| matches!(reason, Reason::EngineStore | Reason::StandaloneStore);
    match_rules(kind, last_run_lines(kind, tail), is_store_reason)
}

/// Finds the first log diagnosis rule whose reason satisfies `is_relevant` and that matches a line of `run`. Returns
/// its fault and the latest matching line.
fn match_rules(
    kind: EngineKind,
    run: &[String],
    is_relevant: impl Fn(Reason) -> bool,
) -> Option<(Fault, &str)> {
    RULES
        .iter()
        .filter(|rule| is_relevant(rule.reason) && rule.kind.is_none_or(|rule_kind| rule_kind == kind))
        .find_map(|rule| {
            let line = run.iter().rev().find(|line| rule.matches(line))?;
            let fault = Fault::new(rule.reason, format!("{}: {}", rule.summary, quote_log_line(line)));
            Some((fault.with_public_message(rule.summary), line.as_str()))
        })
}

/// A log pattern: a line that begins with `prefix` and contains all `parts` indicates `reason`. Rules are listed from
/// most to least informative.
struct EngineLogDiagnosisRule {
    kind: Option<EngineKind>,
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

const fn any_engine_rule(
    parts: &'static [&'static str],
    reason: Reason,
    summary: &'static str,
) -> EngineLogDiagnosisRule {
    EngineLogDiagnosisRule { kind: None, prefix: "", parts, reason, summary }
}

const fn nimsforest_rule(
    parts: &'static [&'static str],
    reason: Reason,
    summary: &'static str,
) -> EngineLogDiagnosisRule {
    EngineLogDiagnosisRule { kind: Some(EngineKind::Nimsforest), ..any_engine_rule(parts, reason, summary) }
}

const fn prefix_rule(prefix: &'static str, reason: Reason, summary: &'static str) -> EngineLogDiagnosisRule {
    EngineLogDiagnosisRule { prefix, ..any_engine_rule(&[], reason, summary) }
}

const RULES: &[EngineLogDiagnosisRule] = &[
    nimsforest_rule(
        &["filtered consumer not unique on workqueue stream"],
        Reason::NimsforestWorkQueue,
        "NimsForest cannot start because consumers from its previous run still exist",
    ),
    nimsforest_rule(
        &["consumer is already bound to a subscription"],
        Reason::NimsforestConsumerBound,
        "another node in the cluster is already running NimsForest",
    ),
    nimsforest_rule(
        &["Node configuration required"],
        Reason::NimsforestNodeInfo,
        "NimsForest cannot read its node-info.json",
    ),
    nimsforest_rule(
        &["_id is required in"],
        Reason::NimsforestNodeInfo,
        "NimsForest's node-info.json lacks a required id",
    ),
    nimsforest_rule(
        &["No IPv6 address found"],
        Reason::NimsforestNoAddress,
        "NimsForest found no IPv6 address on this machine",
    ),
    any_engine_rule(
        &["[FTL]", "cannot assign requested address"],
        Reason::EngineListen,
        LISTEN_FAILED_SUMMARY,
    ),
    any_engine_rule(&["[FTL]", "bind: permission denied"], Reason::EngineListen, LISTEN_FAILED_SUMMARY),
    any_engine_rule(&["[FTL]", "listen tcp"], Reason::EngineListen, LISTEN_FAILED_SUMMARY),
    any_engine_rule(&["no space left on device"], Reason::EngineStore, "the JetStream store is full"),
    any_engine_rule(&["Can't start JetStream"], Reason::EngineStore, "JetStream cannot use its store"),
    any_engine_rule(
        &["Detected orphaned stream"],
        Reason::StandaloneStore,
        "the store was written by a standalone server",
    ),
    // "DISABLED" alone is not enough, because a peer-remove also disables JetStream.
    any_engine_rule(
        &["JetStream out of", "DISABLED"],
        Reason::EngineStore,
        "JetStream ran out of resources and was disabled",
    ),
    any_engine_rule(&["Critical write error"], Reason::EngineStore, "the JetStream store is not writable"),
    any_engine_rule(
        &[": input/output error"],
        Reason::EngineStore,
        "I/O error on the disk of the JetStream store",
    ),
    any_engine_rule(&[": read-only file system"], Reason::EngineStore, "the JetStream store is not writable"),
    any_engine_rule(&[": disk quota exceeded"], Reason::EngineStore, "the JetStream store is full"),
    nimsforest_rule(&["failed to start within timeout"], Reason::NimsforestNoRoute, NO_ROUTE_SUMMARY),
    nimsforest_rule(&["Failed to create", "timeout"], Reason::NimsforestNoRoute, NO_ROUTE_SUMMARY),
    nimsforest_rule(&["Failed to create", "deadline exceeded"], Reason::NimsforestNoRoute, NO_ROUTE_SUMMARY),
    prefix_rule("panic: ", Reason::EngineExited, "the engine panicked"),
    prefix_rule("fatal error: ", Reason::EngineExited, "the engine crashed with a fatal error"),
    prefix_rule("goroutine ", Reason::EngineExited, "the engine panicked; the cause is earlier in its log"),
    prefix_rule("nats-server: ", Reason::EngineConfigRefused, "nats-server rejected its configuration"),
];

const LISTEN_FAILED_SUMMARY: &str = "the engine cannot listen on its configured address";
const NO_ROUTE_SUMMARY: &str = "NimsForest could not reach any peer on the cluster port";

/// Returns the log lines since the engine's last start, or all lines if the start is no longer in the tail.
fn last_run_lines(kind: EngineKind, tail: &[String]) -> &[String] {
    let last_index_of = |marker: &str| tail.iter().rposition(|line| line.contains(marker));
    let nimsforest_start = last_index_of("Starting NimsForest").filter(|_| kind == EngineKind::Nimsforest);
    // NimsForest logs its own start before that of its embedded server.
    match nimsforest_start.or_else(|| last_index_of("[INF] Starting nats-server")) {
        Some(start) => &tail[start..],
        None => tail,
    }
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

/// Returns the address that the engine's last run found in use. [`crate::engine::ports::find_owner`] finds its owner.
pub fn find_address_in_use(tail: &[String]) -> Option<AddressInUse> {
    // This works for both engine kinds, because the bind error follows the server's start line in either case.
    parse_address_in_use(last_run_lines(EngineKind::NatsServer, tail))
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
    let name = evidence.kind.as_str();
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
    let message = match relevant_line {
        // SIGKILL gives no warning, so the last ordinary line is unrelated to the exit.
        Some(line) if is_killed && !is_error_line(&line) => exit_summary.clone(),
        Some(line) => format!("{exit_summary}; from its log: {}", quote_log_line(line)),
        None => format!("{exit_summary}; the engine's log is empty"),
    };
    Fault::new(Reason::EngineExited, message).with_public_message(exit_summary)
}

/// Formats a log line for quoting: removes the timestamp, truncates it, escapes control characters and adds quotation
/// marks.
fn quote_log_line(line: &str) -> String {
    let text = ["[FTL] ", "[ERR] ", "[WRN] ", "[INF] "]
        .iter()
        .find_map(|marker| line.split_once(marker))
        .map_or(line, |(_, text)| text);
    let text = text.trim().trim_start_matches("nats-server: ");
    let truncated: String = text.chars().take(MAX_QUOTE_CHARS).flat_map(escape).collect();
    let ellipsis = if text.chars().count() > MAX_QUOTE_CHARS { "…" } else { "" };
    format!("\"{truncated}{ellipsis}\"")
}

fn escape(c: char) -> impl Iterator<Item = char> {
    let (plain, escaped) = if c.is_control() { (None, Some(c.escape_default())) } else { (Some(c), None) };
    plain.into_iter().chain(escaped.into_iter().flatten())
}

#[cfg(test)]
mod tests;
