//! Assertions that a clean operation reports no problem.
//!
//! On a busy machine, a normal state can last long enough to be reported. Such a report states its duration,
//! and is tolerated only if the test has really run for that long.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use forest_basics::reason::Reason;
use forest_tests::command::run_with_timeout;
use serde_json::Value;

use super::cli_host::LocalForestCliFixture;

/// Time without progress after which a command shows what it is waiting for.
const PROGRESS_NOTICE_DELAY: Duration = Duration::from_secs(30);
/// Time without progress after which a transient state becomes an event.
const EVENT_DELAY: Duration = Duration::from_secs(60);

/// Runs morpheus with piped output and returns its lines. Asserts that it succeeds, shows no reason code, and repeats no
/// progress line.
#[track_caller]
pub(crate) fn run_quietly(cli: &LocalForestCliFixture, args: &[&str]) -> Vec<String> {
    let started_at = Instant::now();
    let output = run_with_timeout(cli.raw_command(args).arg("--yes"));
    assert!(output.status.success(), "{output:?}");
    let is_slow = started_at.elapsed() >= PROGRESS_NOTICE_DELAY;
    let progress = String::from_utf8(output.stderr).unwrap();
    let mut lines = Vec::new();
    let mut seen = BTreeSet::new();
    for line in progress.lines().filter(|line| !(is_slow && line.contains("(for "))) {
        if seen.insert(line) {
            lines.push(line.to_owned());
        } else {
            // The status is shown again when a reported wait ends.
            assert!(is_slow, "`{line}` is repeated:\n{progress}");
        }
    }
    lines.extend(String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned));
    for code in Reason::ALL.iter().map(|reason| reason.code()) {
        // A code of one word, such as `starting`, is also plain English.
        let pattern = if code.contains('_') { code.to_owned() } else { format!("({code})") };
        assert!(!lines.iter().any(|line| line.contains(&pattern)), "{code} in {lines:#?}");
    }
    lines
}

/// Plants the forest `grove` with three nodes through [`run_quietly`].
#[track_caller]
pub(crate) fn plant_quietly(cli: &LocalForestCliFixture) -> Vec<String> {
    let engine = cli.engine.to_str().unwrap();
    run_quietly(
        cli,
        &["plant", "local", "medium", "--name", "grove", "--timeout", "5m", "--engine-binary", engine],
    )
}

/// Returns the events of `grove`, which was planted at `planted_at`. Asserts that none is a warning or a failure.
#[track_caller]
pub(crate) fn events_without_problems(cli: &LocalForestCliFixture, planted_at: Instant) -> Vec<Value> {
    let mut events = cli.run_ok(&["events", "grove"])["events"].as_array().unwrap().clone();
    let lasted = |event: &Value| {
        let (_, duration) = event["message"].as_str()?.rsplit_once("(for ")?;
        duration.split_once(" s)")?.0.parse().ok().map(Duration::from_secs)
    };
    let tolerated = EVENT_DELAY..=planted_at.elapsed();
    events.retain(|event| !lasted(event).is_some_and(|duration| tolerated.contains(&duration)));
    assert!(events.iter().all(|event| event["status"] == "info" || event["status"] == "pass"), "{events:#?}");
    events
}
