//! Derives the startup state of the NimsForest application from its log. Probing its embedded server is not enough,
//! because that responds long before the application works and also when it has failed. This module does no I/O.

use std::net::SocketAddr;

const OPERATIONAL_MARKER: &str = "NimsForest is fully operational";
const API_ADDRESS_MARKER: &str = "Management API at http://";
/// Text that NimsForest logs if the runtime configured in `forest.yaml` fails to start. NimsForest keeps running and
/// still reports itself as operational.
const RUNTIME_FAILURE_MARKER: &str = "Failed to start runtime forest";

/// The first log lines of NimsForest and of its embedded server.
const START_MARKERS: [&str; 2] = ["Starting NimsForest", "Starting nats-server"];

/// Startup state that NimsForest has logged in its current run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NimsforestStartupState {
    /// Whether NimsForest has reported itself as fully operational.
    pub operational: bool,
    /// Address of NimsForest's own `/health`, which exists only if the runtime configured in `forest.yaml` runs.
    pub api_address: Option<SocketAddr>,
    /// The log line that reports that the NimsForest runtime configured in `forest.yaml` failed to start.
    pub runtime_failure: Option<String>,
}

impl NimsforestStartupState {
    /// Parses the retained log lines of a NimsForest run. An adopted process whose start lines are no longer available
    /// counts as operational.
    pub fn from_log(lines: &[String], adopted: bool) -> Self {
        let line = |marker: &str| lines.iter().find(|line| line.contains(marker));
        let started_before_log = adopted && START_MARKERS.iter().all(|start| line(start).is_none());
        let api_address = line(API_ADDRESS_MARKER)
            .and_then(|line| line.split_once(API_ADDRESS_MARKER)?.1.trim().parse().ok());
        Self {
            operational: line(OPERATIONAL_MARKER).is_some() || started_before_log,
            api_address,
            runtime_failure: line(RUNTIME_FAILURE_MARKER).cloned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nimsforest_app_startup_state_is_parsed_from_its_log_lines() {
        let parse = |lines: &[&str]| {
            let lines: Vec<_> = lines.iter().map(|line| (*line).to_owned()).collect();
            NimsforestStartupState::from_log(&lines, false)
        };
        assert_eq!(parse(&[]), NimsforestStartupState::default());
        let up = "🌲 NimsForest is fully operational!";
        let complete = parse(&["   🔧 Management API at http://127.0.0.1:8080", up]);
        assert_eq!((complete.operational, complete.api_address), (true, "127.0.0.1:8080".parse().ok()));
        let partly_failed =
            parse(&["2026/12/17 22:40:09 ⚠️  Failed to start runtime forest: nats: timeout", up]);
        assert!(
            partly_failed.operational
                && partly_failed.runtime_failure.is_some_and(|line| line.ends_with("nats: timeout"))
        );
        assert!(
            NimsforestStartupState::from_log(&[], true).operational,
            "an adopted process without start lines"
        );
        assert!(
            !NimsforestStartupState::from_log(&["🌲 Starting NimsForest...".to_owned()], true).operational
        );
    }
}
