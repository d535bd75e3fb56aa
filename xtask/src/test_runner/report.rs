//! The results of a test run, read from the output of Rust's test harness.

use std::fmt;

use anyhow::ensure;

/// The outcome of one or more runs of `cargo test`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CargoTestResults {
    pub(super) passed: usize,
    /// Names of the tests that failed.
    pub(super) failed: Vec<String>,
    /// Names of the tests that failed and then passed. They count as passed.
    pub(super) flaky: Vec<String>,
    /// Descriptions of the tests that could not run on this machine, each with the reason.
    pub(super) skipped: Vec<String>,
}

impl CargoTestResults {
    /// Reads the standard output of `cargo test --no-fail-fast`, which exited with 0 if `succeeded`.
    ///
    /// # Errors
    /// Fails if the results are incomplete: the build failed, or a test binary stopped before its summary.
    pub(super) fn parse(output: &str, succeeded: bool) -> anyhow::Result<Self> {
        let mut report = Self::default();
        let mut is_running = false;
        let mut has_unfinished_binary = false;
        // The harness lists the failed tests, indented, under the last "failures:" before its summary.
        let mut failures = Vec::new();
        for line in output.lines() {
            if let Some(summary) = line.strip_prefix("test result: ") {
                report.passed += count(summary, "passed");
                if count(summary, "failed") > 0 {
                    report.failed.append(&mut failures);
                }
                is_running = false;
            } else if is_start_of_binary(line) {
                has_unfinished_binary |= is_running;
                is_running = true;
            } else if line == "failures:" {
                failures.clear();
            } else if let Some(name) = line.strip_prefix("    ") {
                failures.push(name.to_owned());
            }
        }
        // Tests that start their own binary as a child process print extra start lines, so completeness is checked only
        // for a failed run.
        let is_complete = succeeded || !(is_running || has_unfinished_binary || report.failed.is_empty());
        ensure!(is_complete, "cargo test failed before it reported every test; its output is above");
        Ok(report)
    }

    /// Merges the results of rerunning the failed tests into the report. They count as flaky only if that run accounts
    /// for all of them.
    pub(super) fn apply_retry(&mut self, retry: Self) {
        if retry.passed + retry.failed.len() < self.failed.len() {
            return;
        }
        self.flaky = std::mem::replace(&mut self.failed, retry.failed);
        self.flaky.retain(|name| !self.failed.contains(name));
        self.passed += self.flaky.len();
    }

    pub(super) fn add(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed.extend(other.failed);
        self.flaky.extend(other.flaky);
        self.skipped.extend(other.skipped);
    }
}

impl fmt::Display for CargoTestResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (label, names) in [("skipped", &self.skipped), ("flaky", &self.flaky), ("failed", &self.failed)] {
            for name in names {
                writeln!(f, "{label}: {name}")?;
            }
        }
        writeln!(f, "{} passed, {} failed, {} skipped", self.passed, self.failed.len(), self.skipped.len())
    }
}

/// Returns whether a line of `cargo test` output starts a test binary, as "running 12 tests" does.
fn is_start_of_binary(line: &str) -> bool {
    let words: Vec<&str> = line.split(' ').collect();
    matches!(words[..], ["running", number, "test" | "tests"] if number.parse::<usize>().is_ok())
}

/// Returns the number before `label` in a `cargo test` summary such as "ok. 3 passed; 0 failed; 1 ignored".
fn count(summary: &str, label: &str) -> usize {
    let field = summary.split("; ").find_map(|field| field.strip_suffix(label));
    field.and_then(|field| field.split_whitespace().last()?.parse().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSING: &str = "running 2 tests\ntest a ... ok\ntest b ... ignored, needs root\n\n\
        test result: ok. 1 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.00s\n";
    const FAILING: &str = "running 3 tests\n.FF\nfailures:\n\n---- x::c stdout ----\n    an indented log line\n\n\
        failures:\n    x::c\n    x::d\n\n\
        test result: FAILED. 1 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s\n";
    const CRASHED: &str = "running 5 tests\ntest e ... ok\n";

    fn report(passed: usize, failed: &[&str]) -> CargoTestResults {
        let failed = failed.iter().map(ToString::to_string).collect();
        CargoTestResults { passed, failed, ..CargoTestResults::default() }
    }

    #[test]
    fn test_report_sums_all_test_binaries_and_does_not_count_ignored_tests_as_passed() {
        let output = [PASSING, FAILING, PASSING].concat();
        assert_eq!(CargoTestResults::parse(&output, false).unwrap(), report(3, &["x::c", "x::d"]));
    }

    #[test]
    fn test_report_treats_a_failed_build_or_crashed_binary_as_an_error_even_among_failures() {
        for output in
            [String::new(), PASSING.to_owned(), [FAILING, CRASHED].concat(), [CRASHED, FAILING].concat()]
        {
            assert!(CargoTestResults::parse(&output, false).is_err(), "{output}");
        }
    }

    #[test]
    fn a_test_that_passes_on_retry_is_flaky_and_one_that_fails_again_stays_failed() {
        let mut first = report(1, &["c", "d"]);
        first.apply_retry(report(1, &["d"]));
        assert_eq!(first.to_string(), "flaky: c\nfailed: d\n2 passed, 1 failed, 0 skipped\n");
    }

    #[test]
    fn test_report_ignores_a_retry_that_did_not_rerun_every_failed_test() {
        let mut first = report(1, &["c", "d"]);
        first.apply_retry(report(1, &[]));
        assert_eq!(first, report(1, &["c", "d"]));
    }
}
