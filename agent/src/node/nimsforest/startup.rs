//! Derives the startup state of the NimsForest application from its log. Probing its embedded server is not enough,
//! because that responds long before the application works and also when it has failed. This module does no I/O.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use forest_basics::fault::Fault;
use forest_host::supervisor::RetainedRunLog;

use crate::servers::engine::nimsforest::log_patterns::{
    API_ADDRESS_PATTERN, API_ERROR_PREFIX, OPERATIONAL_PATTERN, WEBHOOK_ADDRESS_PREFIX, WEBHOOK_ERROR_PREFIX,
    find_load_error, find_startup_faults, quote_message,
};

/// Text that NimsForest logs if the runtime configured in `forest.yaml` fails to start. NimsForest keeps running and
/// still reports itself as operational.
const RUNTIME_FAILURE_MARKER: &str = "Failed to start runtime forest";

/// Startup state that NimsForest has logged in its current run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NimsforestStartupState {
    /// Whether NimsForest has reported itself as fully operational.
    pub operational: bool,
    /// Address of NimsForest's management API, which listens only if the runtime configured in `forest.yaml` runs.
    pub api_address: Option<SocketAddr>,
    /// Address on which NimsForest listens for webhooks, if it does.
    pub webhook_address: Option<SocketAddr>,
    /// A quotation of the log line that reports that the NimsForest runtime configured in `forest.yaml` failed to start.
    pub runtime_failure: Option<String>,
    /// A quotation of the first message about a part of `forest.yaml` that does not run, such as a broken script.
    pub load_error: Option<String>,
    /// The problems that NimsForest has logged during its start and keeps running with, the most severe first.
    pub faults: Vec<Fault>,
    /// Whether the lines of the start are no longer available, so that the addresses are unknown.
    pub is_log_lost: bool,
}

impl NimsforestStartupState {
    /// Parses the retained log lines of a NimsForest run. An adopted process whose start lines are no longer available
    /// counts as operational. Lines after the end of the startup are ignored, because they may quote a client.
    /// The result for a process is therefore final once it is operational.
    pub fn from_log(log: &RetainedRunLog, adopted: bool) -> Self {
        if adopted && !log.covers_start {
            return Self { operational: true, is_log_lost: true, ..Self::default() };
        }

        let operational_at = log.lines.iter().position(|line| line.raw.contains(OPERATIONAL_PATTERN));
        let lines = &log.lines[..operational_at.unwrap_or(log.lines.len())];
        let line = |marker: &str| lines.iter().find(|line| line.raw.contains(marker));
        // After an error, whatever listens on the address is another program.
        let address = |marker: &str, error: &str| {
            if line(error).is_some() {
                return None;
            }
            let (_, address) = line(marker)?.raw.split_once(marker)?;
            parse_go_listen_address(address.trim())
        };

        Self {
            operational: operational_at.is_some(),
            api_address: address(API_ADDRESS_PATTERN, API_ERROR_PREFIX),
            webhook_address: address(WEBHOOK_ADDRESS_PREFIX, WEBHOOK_ERROR_PREFIX),
            load_error: find_load_error(lines),
            runtime_failure: line(RUNTIME_FAILURE_MARKER).map(quote_message),
            faults: find_startup_faults(lines),
            is_log_lost: false,
        }
    }

    /// Returns the address to which webhooks are delivered. Without the log, it is the one that NimsForest was `assigned`.
    pub fn webhook_target(&self, assigned: SocketAddr) -> Option<SocketAddr> {
        if self.is_log_lost { Some(assigned) } else { self.webhook_address }
    }
}

/// Parses a listen address as a Go program does, which binds all IPv4 and IPv6 addresses for `:80` and `0.0.0.0:80`.
/// Returns `None` for an invalid address, and for a host name other than `localhost`.
pub fn parse_go_listen_address(text: &str) -> Option<SocketAddr> {
    match text.rsplit_once(':')? {
        ("" | "0.0.0.0", port) => Some(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port.parse().ok()?)),
        ("localhost", port) => Some(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port.parse().ok()?)),
        _ => text.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use forest_host::supervisor::RetainedLogLine;

    use super::*;

    fn run_log(lines: &[&str]) -> RetainedRunLog {
        let lines = lines.iter().map(|&line| RetainedLogLine { raw: line.into(), redacted: line.into() });
        RetainedRunLog { lines: lines.collect(), covers_start: true }
    }

    fn parse(lines: &[&str]) -> NimsforestStartupState {
        NimsforestStartupState::from_log(&run_log(lines), false)
    }

    #[test]
    fn redaction_affects_only_the_quoted_failure() {
        let mut log = run_log(&["Management API at http://:80", RUNTIME_FAILURE_MARKER, OPERATIONAL_PATTERN]);
        for line in &mut log.lines {
            line.redacted = "***".into();
        }
        let startup = NimsforestStartupState::from_log(&log, false);
        assert!(startup.operational && startup.api_address.is_some());
        assert_eq!(startup.runtime_failure.as_deref(), Some("quoted from the log: \"***\""));
    }

    #[test]
    fn only_a_failure_to_load_a_part_of_forest_yaml_is_a_load_error() {
        for (line, is_load_error) in [
            ("[Forest] Warning: failed to create tree orders: syntax error", true),
            ("⚠️  Failed to load runtime config: failed to parse config YAML", true),
            ("⚠️  Failed to create runtime forest: failed to create treehouse a", true),
            ("[WebhookServer] Server error: listen tcp [::]:8086: bind: address already in use", true),
            ("[API] Server error: listen tcp 127.0.0.1:8080: bind: address already in use", true),
            ("⚠️  Failed to create AI brain: no AI API key found", false),
            ("[Tree:orders] Error in process(): [Forest] Warning: from a client", false),
        ] {
            assert_eq!(parse(&[line, OPERATIONAL_PATTERN]).load_error.is_some(), is_load_error, "{line}");
        }
    }

    #[test]
    fn lines_after_the_start_change_nothing() {
        for line in [
            "⚠️  Failed to start runtime forest: canary",
            "[Forest] Warning: canary",
            "[WebhookServer] Server error: canary",
            "[API] Server error: canary",
        ] {
            assert!(!parse(&[line, OPERATIONAL_PATTERN]).faults.is_empty(), "{line}");
            assert_eq!(parse(&[OPERATIONAL_PATTERN, line]), parse(&[OPERATIONAL_PATTERN]), "{line}");
        }
    }

    #[test]
    fn adopted_process_without_its_start_lines_still_gets_webhooks() {
        let assigned = "127.0.0.1:8225".parse().unwrap();
        let log = RetainedRunLog { covers_start: false, ..RetainedRunLog::default() };

        assert_eq!(NimsforestStartupState::from_log(&log, true).webhook_target(assigned), Some(assigned));
        assert_eq!(parse(&[OPERATIONAL_PATTERN]).webhook_target(assigned), None);
    }

    #[test]
    fn webhook_address_is_known_only_if_nimsforest_could_bind_it() {
        let listening = "2026/12/17 22:40:09 [WebhookServer] Listening on :8081";
        let failed = "2026/12/17 22:40:09 [WebhookServer] Server error: address already in use";
        let address = |lines: &[&str]| parse(lines).webhook_address;
        assert_eq!(address(&[listening]), "[::]:8081".parse().ok());
        assert_eq!(address(&[listening, failed]), None);
        assert_eq!(parse_go_listen_address("localhost:1"), "127.0.0.1:1".parse().ok());
        assert_eq!(["example.org:1", "8081", ":x"].map(parse_go_listen_address), [None; 3]);
    }

    #[test]
    fn nimsforest_app_startup_state_is_parsed_from_its_log_lines() {
        assert_eq!(parse(&[]), NimsforestStartupState::default());
        let up = "🌲 NimsForest is fully operational!";
        let complete = parse(&["   🔧 Management API at http://127.0.0.1:8080", up]);
        assert_eq!((complete.operational, complete.api_address), (true, "127.0.0.1:8080".parse().ok()));
        assert_eq!(parse(&[up, "⚠️  Failed to start runtime forest: canary"]).runtime_failure, None);
        let partly_failed =
            parse(&["2026/12/17 22:40:09 ⚠️  Failed to start runtime forest: nats: timeout", up]);
        assert!(
            partly_failed.operational
                && partly_failed.runtime_failure.is_some_and(|line| line.contains("nats: timeout"))
        );
        assert!(
            NimsforestStartupState::from_log(&RetainedRunLog::default(), true).operational,
            "an adopted process without start lines"
        );
        assert!(!NimsforestStartupState::from_log(&run_log(&[]), true).operational);
    }
}
