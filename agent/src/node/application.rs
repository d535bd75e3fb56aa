//! Derives the startup state of the NimsForest application from its log. Probing its embedded server is not enough,
//! because that responds long before the application works and also when it has failed. This module does no I/O.

use std::net::SocketAddr;

const OPERATIONAL: &str = "NimsForest is fully operational";
const API: &str = "Management API at http://";
/// Logged if the part configured in `forest.yaml` fails to start. NimsForest keeps running and still reports itself as
/// operational.
const HALF: &str = "Failed to start runtime forest";

/// The first log lines of NimsForest and of its embedded server.
const STARTS: [&str; 2] = ["Starting NimsForest", "Starting nats-server"];

/// Startup state that NimsForest has logged in its current run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Said {
    /// Whether it has reported itself as fully operational.
    pub operational: bool,
    /// Address of its own `/health`, which exists only if the part configured in `forest.yaml` runs.
    pub api: Option<SocketAddr>,
    /// The log line that reports that the part configured in `forest.yaml` failed to start.
    pub half: Option<String>,
}

impl Said {
    /// Parses the retained log lines of a run. An adopted process whose start lines are no longer available counts as
    /// operational.
    pub fn of(telling: &[String], adopted: bool) -> Self {
        let line = |mark: &str| telling.iter().find(|line| line.contains(mark));
        let runs_for_long = adopted && STARTS.iter().all(|start| line(start).is_none());
        let api = line(API).and_then(|line| line.split_once(API)?.1.trim().parse().ok());
        Self { operational: line(OPERATIONAL).is_some() || runs_for_long, api, half: line(HALF).cloned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn startup_state_is_parsed_from_log_lines() {
        let said = |lines: &[&str]| {
            let lines: Vec<_> = lines.iter().map(|line| (*line).to_owned()).collect();
            Said::of(&lines, false)
        };
        assert_eq!(said(&[]), Said::default());
        let up = "🌲 NimsForest is fully operational!";
        let both = said(&["   🔧 Management API at http://127.0.0.1:8080", up]);
        assert_eq!((both.operational, both.api), (true, "127.0.0.1:8080".parse().ok()));
        let half = said(&["2026/12/17 22:40:09 ⚠️  Failed to start runtime forest: nats: timeout", up]);
        assert!(half.operational && half.half.is_some_and(|line| line.ends_with("nats: timeout")));
        assert!(Said::of(&[], true).operational, "an adopted process without start lines");
        assert!(!Said::of(&["🌲 Starting NimsForest...".to_owned()], true).operational);
    }
}
