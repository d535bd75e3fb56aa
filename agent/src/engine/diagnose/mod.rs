//! Determines why an engine exited from its exit status and log tail. This module does no I/O.
//!
//! Only lines from the last run are considered, and only the most informative one is quoted. If no rule matches, the
//! fault reports the exit status and the last error line.

mod notice;

use std::net::IpAddr;

use forest_core::health::LastExit;
use forest_core::reason::Reason;

use crate::engine::ports::Holder;
use crate::fault::Fault;
use crate::settings::EngineKind;

pub use notice::{hear, notice};

/// Maximum length of a quoted log line, in characters.
const QUOTE: usize = 300;

/// Why a child could not be started at all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpawnKind {
    Missing,
    /// The binary cannot be executed.
    NotExecutable,
    /// Any other cause, such as the process limit or a missing working directory.
    Other,
}

#[derive(Debug, Clone, Copy)]
pub struct Evidence<'a> {
    pub kind: EngineKind,
    /// Exit status, or `None` if the process has not exited.
    pub exit: Option<&'a LastExit>,
    /// Last lines of the log, oldest first.
    pub tail: &'a [String],
    /// Cause of a failed spawn, with the supervisor's message.
    pub spawn: Option<(SpawnKind, &'a str)>,
    /// Owner of the port returned by [`taken_port`], if it was looked up.
    pub holder: Option<&'a Holder>,
}

/// Returns the fault that explains `evidence`.
pub fn diagnose(evidence: &Evidence<'_>) -> Fault {
    if let Some((kind, sentence)) = evidence.spawn {
        let reason = match kind {
            SpawnKind::Missing => Reason::EngineMissing,
            SpawnKind::NotExecutable => Reason::EngineNotExecutable,
            SpawnKind::Other => Reason::EngineExited,
        };
        return Fault::new(reason, sentence);
    }
    let run = last_run(evidence.kind, evidence.tail);
    if let Some(taken) = taken_in(run) {
        return Fault::new(Reason::EnginePortTaken, taken.sentence(evidence.holder));
    }
    known(evidence.kind, run, |_| true).map_or_else(|| unexplained(evidence, run), |(fault, _)| fault)
}

/// Returns a store error from the log of a running engine, together with the log line. Probes miss these errors,
/// because a server with a full store keeps responding but stores nothing.
pub fn trouble(kind: EngineKind, tail: &[String]) -> Option<(Fault, &str)> {
    let of_the_store = |reason| matches!(reason, Reason::EngineStore | Reason::StandaloneStore);
    known(kind, last_run(kind, tail), of_the_store)
}

/// Finds the first rule with a `is_relevant` reason that matches a line of `run`. Returns its fault and the latest matching
/// line.
fn known(kind: EngineKind, run: &[String], wanted: impl Fn(Reason) -> bool) -> Option<(Fault, &str)> {
    RULES.iter().filter(|rule| wanted(rule.reason) && rule.kind.is_none_or(|of| of == kind)).find_map(
        |rule| {
            let line = run.iter().rev().find(|line| rule.matches(line))?;
            let fault = Fault::new(rule.reason, format!("{}: {}", rule.says, quote(line)));
            Some((fault.withhold(rule.says), line.as_str()))
        },
    )
}

/// A log pattern: a line that begins with `prefix` and contains all `parts` indicates `reason`. Rules are listed from
/// most to least informative.
struct Rule {
    kind: Option<EngineKind>,
    start: &'static str,
    parts: &'static [&'static str],
    reason: Reason,
    says: &'static str,
}

impl Rule {
    fn matches(&self, line: &str) -> bool {
        line.starts_with(self.start) && self.parts.iter().all(|part| line.contains(part))
    }
}

const fn any(parts: &'static [&'static str], reason: Reason, says: &'static str) -> Rule {
    Rule { kind: None, start: "", parts, reason, says }
}

const fn nimsforest(parts: &'static [&'static str], reason: Reason, says: &'static str) -> Rule {
    Rule { kind: Some(EngineKind::Nimsforest), ..any(parts, reason, says) }
}

const fn begins(start: &'static str, reason: Reason, says: &'static str) -> Rule {
    Rule { start, ..any(&[], reason, says) }
}

const RULES: &[Rule] = &[
    nimsforest(
        &["filtered consumer not unique on workqueue stream"],
        Reason::NimsforestWorkQueue,
        "NimsForest cannot start because consumers from its previous run still exist",
    ),
    nimsforest(
        &["consumer is already bound to a subscription"],
        Reason::NimsforestConsumerBound,
        "another node in the cluster is already running NimsForest",
    ),
    nimsforest(
        &["Node configuration required"],
        Reason::NimsforestNodeInfo,
        "NimsForest cannot read its node-info.json",
    ),
    nimsforest(
        &["_id is required in"],
        Reason::NimsforestNodeInfo,
        "NimsForest's node-info.json lacks a required id",
    ),
    nimsforest(
        &["No IPv6 address found"],
        Reason::NimsforestNoAddress,
        "NimsForest found no IPv6 address on this machine",
    ),
    any(&["[FTL]", "cannot assign requested address"], Reason::EngineListen, LISTEN),
    any(&["[FTL]", "bind: permission denied"], Reason::EngineListen, LISTEN),
    any(&["[FTL]", "listen tcp"], Reason::EngineListen, LISTEN),
    any(&["no space left on device"], Reason::EngineStore, "the JetStream store is full"),
    any(&["Can't start JetStream"], Reason::EngineStore, "JetStream cannot use its store"),
    any(
        &["Detected orphaned stream"],
        Reason::StandaloneStore,
        "the store was written by a standalone server",
    ),
    // "DISABLED" alone is not enough, because a peer-remove also disables JetStream.
    any(&["JetStream out of", "DISABLED"], Reason::EngineStore, "JetStream ran out of resources and was disabled"),
    any(&["Critical write error"], Reason::EngineStore, "the JetStream store is not writable"),
    any(&[": input/output error"], Reason::EngineStore, "I/O error on the disk of the JetStream store"),
    any(&[": read-only file system"], Reason::EngineStore, "the JetStream store is not writable"),
    any(&[": disk quota exceeded"], Reason::EngineStore, "the JetStream store is full"),
    nimsforest(&["failed to start within timeout"], Reason::NimsforestNoRoute, NO_ROUTE),
    nimsforest(&["Failed to create", "timeout"], Reason::NimsforestNoRoute, NO_ROUTE),
    nimsforest(&["Failed to create", "deadline exceeded"], Reason::NimsforestNoRoute, NO_ROUTE),
    begins("panic: ", Reason::EngineExited, "the engine panicked"),
    begins("fatal error: ", Reason::EngineExited, "the engine crashed with a fatal error"),
    begins("goroutine ", Reason::EngineExited, "the engine panicked; the cause is earlier in its log"),
    begins("nats-server: ", Reason::EngineConfigRefused, "nats-server rejected its configuration"),
];

const LISTEN: &str = "the engine cannot listen on its configured address";
const NO_ROUTE: &str = "NimsForest could not reach any peer on the cluster port";

/// Returns the lines since the engine's last start, or all lines if the start is no longer in the tail.
fn last_run(kind: EngineKind, tail: &[String]) -> &[String] {
    let last = |mark: &str| tail.iter().rposition(|line| line.contains(mark));
    let own = last("Starting NimsForest").filter(|_| kind == EngineKind::Nimsforest);
    // NimsForest logs its own start before that of its embedded server.
    match own.or_else(|| last("[INF] Starting nats-server")) {
        Some(start) => &tail[start..],
        None => tail,
    }
}

/// An address that the engine could not bind because it is in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Taken {
    /// The IP address, if the log names one.
    pub ip: Option<IpAddr>,
    pub port: u16,
}

impl Taken {
    fn sentence(&self, holder: Option<&Holder>) -> String {
        let port = self.port;
        let place = self.ip.map_or(format!("port {port}"), |ip| format!("port {port} on {ip}"));
        match holder {
            Some(holder) => format!("{place} is in use by {holder}"),
            None => format!("{place} is in use by another program"),
        }
    }
}

/// Returns the address that the engine's last run found in use. [`crate::engine::ports::holder`] finds its owner.
pub fn taken_port(tail: &[String]) -> Option<Taken> {
    // This works for both engine kinds, because the bind error follows the server's start line in either case.
    taken_in(last_run(EngineKind::NatsServer, tail))
}

fn taken_in(run: &[String]) -> Option<Taken> {
    run.iter().rev().find_map(|line| {
        let (before, _) = line.split_once(": bind: address already in use")?;
        let (_, address) = before.rsplit_once("listen tcp ")?;
        let (host, port) = address.rsplit_once(':')?;
        Some(Taken { ip: host.trim_matches(['[', ']']).parse().ok(), port: port.parse().ok()? })
    })
}

/// Error that a server logs when an agent probes its cluster port. It is harmless.
const KNOCK: &str = "TLS route handshake error: EOF";

fn unexplained(evidence: &Evidence<'_>, run: &[String]) -> Fault {
    let name = evidence.kind.as_str();
    let ended = match evidence.exit {
        Some(LastExit { signal: Some(9), .. }) => {
            format!("{name} was killed (signal 9), possibly by the kernel's OOM killer")
        }
        Some(LastExit { signal: Some(signal), .. }) => format!("{name} was terminated by signal {signal}"),
        Some(LastExit { code: Some(code), .. }) => format!("{name} exited with code {code}"),
        Some(_) => format!("{name} exited"),
        None => format!("{name} is not running"),
    };
    let complains = |line: &&String| {
        let is_marked = ["[FTL]", "[ERR]", "❌", "FATAL"].iter().any(|mark| line.contains(mark));
        is_marked && !line.contains(KNOCK)
    };
    let is_killed = matches!(evidence.exit, Some(LastExit { signal: Some(9), .. }));
    let telling =
        run.iter().rev().find(complains).or_else(|| run.iter().rev().find(|line| !line.trim().is_empty()));
    let message = match telling {
        // SIGKILL gives no warning, so the last ordinary line is unrelated to the exit.
        Some(line) if is_killed && !complains(&line) => ended.clone(),
        Some(line) => format!("{ended}; from its log: {}", quote(line)),
        None => format!("{ended}; its log is empty"),
    };
    Fault::new(Reason::EngineExited, message).withhold(ended)
}

/// Formats a log line for quoting: removes the timestamp, truncates it, escapes control characters and adds quotation
/// marks.
fn quote(line: &str) -> String {
    let said = ["[FTL] ", "[ERR] ", "[WRN] ", "[INF] "]
        .iter()
        .find_map(|mark| line.split_once(mark))
        .map_or(line, |(_, said)| said);
    let said = said.trim().trim_start_matches("nats-server: ");
    let cut: String = said.chars().take(QUOTE).flat_map(escape).collect();
    let more = if said.chars().count() > QUOTE { "…" } else { "" };
    format!("\"{cut}{more}\"")
}

fn escape(c: char) -> impl Iterator<Item = char> {
    let (plain, escaped) = if c.is_control() { (None, Some(c.escape_default())) } else { (Some(c), None) };
    plain.into_iter().chain(escaped.into_iter().flatten())
}

#[cfg(test)]
mod tests;
